"""The servers and clients around the guide's program."""

import http.client
import itertools
import os
import random
import re
import secrets
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import guide_page
from guide_provider import Provider, Reply

# Longer than two pauses of the guide's schedule.
PATIENCE = 150
# No other test uses this loopback address, so none can take a port between its choice and its use.
HOST = f"127.77.{os.getpid() >> 8 & 255}.{os.getpid() & 255}"
PORTS = itertools.count(20_000)
DATABASES = itertools.count()
# An instance sends this command after its sweep. The same command in a script retains the key.
TRIES_THE_JOB = r'(?<!lua)\] "SET" "lock:job:'


class Violation(AssertionError):
    """The program has broken one of the guide's promises."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise Violation(message)


def eventually(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"timed out until {what}"
        time.sleep(0.02)


def run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=PATIENCE).stdout


def psql(url: str, sql: str) -> list[str]:
    return run("psql", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c", sql, url).splitlines()


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


class Process:
    """A program that listens on `ADDRESS`."""

    def __init__(self, program: Path, environment: dict[str, str], folder: Path) -> None:
        self.program, self.port = program, next(PORTS)
        self.address = f"{HOST}:{self.port}"
        self.environment = {**environment, "ADDRESS": self.address}
        self.log = folder / f"{program.name}-{self.port}.log"
        self.spawn()

    def spawn(self) -> None:
        with self.log.open("a") as log:
            self.child = subprocess.Popen([self.program], env=self.environment, stdout=log, stderr=log)

    def is_listening(self) -> bool:
        return is_listening(self.port)

    def wait_until_listening(self) -> None:
        def has_started() -> bool:
            # The program exits if connecting to Redis takes over 1 s. A supervisor would restart it too.
            if self.child.poll() is not None:
                assert "redis" in self.log.read_text().lower(), f"{self.program.name} has exited"
                self.spawn()
            return self.is_listening()

        eventually(f"{self.program.name} listens", has_started)

    def kill(self) -> None:
        self.child.kill()
        self.child.wait()

    def request(self, path: str, json: str = "", timeout: float = 30) -> Reply:
        """Returns the status and the body. The status is 0 if no response arrives."""
        connection = http.client.HTTPConnection(HOST, self.port, timeout=timeout)
        try:
            connection.request("POST", path, json, {"Content-Type": "application/json"})
            response = connection.getresponse()
            return response.status, response.read().decode()
        except (OSError, http.client.HTTPException):
            return 0, ""
        finally:
            connection.close()


class Shop(ExitStack):
    """A database with the guide's rows, a Redis server and a provider. Leaving it stops everything."""

    def __init__(self, program: Path) -> None:
        super().__init__()
        self.program = program
        self.processes: list[Process] = []
        self.provider = Provider()
        self.is_closed = False

    def open(self) -> None:
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.clients = self.enter_context(ThreadPoolExecutor(128))
        self.callback(setattr, self, "is_closed", True)
        server, name = os.environ["DATABASE_URL"], f"shop_{os.getpid()}_{next(DATABASES)}"
        # The guide's schema changes its role's settings, so each shop has its own role.
        password, address = secrets.token_hex(), server.partition("@")[2].partition("/")[0]
        psql(server, f"CREATE ROLE {name} LOGIN PASSWORD '{password}'")
        psql(server, f"CREATE DATABASE {name} OWNER {name}")
        self.admin_url = f"{server.rpartition('/')[0]}/{name}"
        self.environment = {
            "DATABASE_URL": f"postgres://{name}:{password}@{address}/{name}",
            "REDIS_URL": f"unix://{self.folder}/redis.sock",
            "PROVIDER_URL": self.enter_context(self.provider.serve(HOST)),
        }
        psql(self.environment["DATABASE_URL"], guide_page.block("CREATE TABLE"))
        self.start_redis()

    def sql(self, sql: str) -> list[str]:
        return psql(self.admin_url, sql)

    def add_orders(self, count: int, needs_reminder: bool = False) -> range:
        rows = f"SELECT generate_series(10, {count + 9}), '{{}}', 100, {0 if needs_reminder else 1_000_000}"
        self.sql(f"INSERT INTO orders (id, cart, cents, reminded) {rows}")
        return range(10, count + 10)

    def start_pgbouncer(self) -> None:
        """Makes later instances connect through PgBouncer, with its default settings."""
        url, port = urlsplit(self.environment["DATABASE_URL"]), next(PORTS)
        settings = self.folder / "pgbouncer.ini"
        settings.write_text(
            f"[databases]\n* = host={url.hostname} port={url.port} user={url.username} password={url.password}\n"
            f"[pgbouncer]\nlisten_addr = {HOST}\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n"
        )
        # PgBouncer refuses to run as root.
        user = ["--user", "nobody"] if os.getuid() == 0 else []
        bouncer = subprocess.Popen(["pgbouncer", "--quiet", *user, settings])
        self.callback(bouncer.wait)
        self.callback(bouncer.kill)
        eventually("PgBouncer listens", lambda: is_listening(port))
        self.environment["DATABASE_URL"] = f"postgres://{url.username}@{HOST}:{port}{url.path}"

    def start_redis(self) -> None:
        """Starts an empty server, with the guide's settings."""
        path = self.folder / "redis.sock"
        path.unlink(missing_ok=True)
        command = guide_page.block("redis-server ").split()
        command += ["--port", "0", "--unixsocket", str(path), "--dir", tempfile.mkdtemp(dir=self.folder)]
        # A busy disk must not delay the replies.
        command += ["--appendfsync", "no"]
        self.redis_server = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        self.callback(self.kill_redis)

        def is_listening() -> bool:
            with socket.socket(socket.AF_UNIX) as probe:
                return probe.connect_ex(str(path)) == 0

        eventually("Redis listens", is_listening)

    def kill_redis(self) -> None:
        self.redis_server.kill()
        self.redis_server.wait()

    def redis(self, *command: str) -> str:
        return run("redis-cli", "-s", self.folder / "redis.sock", *command).strip()

    @contextmanager
    def monitor(self) -> Iterator[Callable[[str], bool]]:
        """Gives a function that returns whether Redis has since executed a command that matches a pattern."""
        path = self.folder / "commands.log"
        with path.open("w") as log:
            client = subprocess.Popen(["redis-cli", "-s", self.folder / "redis.sock", "MONITOR"], stdout=log)
        try:
            eventually("the monitor is attached", path.read_text)
            yield lambda pattern: re.search(pattern, path.read_text()) is not None
        finally:
            client.kill()
            client.wait()

    def start(self, program: Path | None = None) -> Process:
        process = Process(program or self.program, self.environment, self.folder)
        self.processes.append(process)
        self.callback(process.kill)
        process.wait_until_listening()
        return process

    def start_and_sweep(self) -> Process:
        """Starts an instance, and waits for the end of its first sweep."""
        with self.monitor() as has_executed:
            instance = self.start()
            eventually("the sweep ends", lambda: has_executed(TRIES_THE_JOB))
        return instance

    def send(self, instances: list[Process], path: str, json: str = "", first_timeout: float = 30) -> Future[Reply]:
        """Repeats a request as the guide tells clients to."""

        def client() -> Reply:
            deadline, timeout = time.monotonic() + PATIENCE, first_timeout
            while not self.is_closed and time.monotonic() < deadline:
                status, body = random.choice(instances).request(path, json, timeout)
                if status not in (0, 409) and status < 500:
                    return status, body
                timeout = 30
                time.sleep(0.25)
            raise AssertionError(f"{path} never ended")

        return self.clients.submit(client)


@contextmanager
def open_shop(program: Path) -> Iterator[Shop]:
    shop = Shop(program)
    with shop:
        try:
            shop.open()
            yield shop
        except Violation:
            raise
        except Exception as error:
            for process in shop.processes:
                error.add_note(f"{process.log.name}:\n{process.log.read_text()[-3000:]}")
            raise


def run_test(test: Callable[[Shop], None], program: Path) -> None:
    start = time.monotonic()
    with open_shop(program) as shop:
        test(shop)
    print(f"{test.__name__}: ok, {time.monotonic() - start:.0f} s", flush=True)


def assert_money_is_right(shop: Shop) -> None:
    charges, refunds = shop.provider.effects["charges"], shop.provider.effects["refunds"]
    allowed = {"paid": [(1, 0)], "cancelled": [(0, 0), (1, 1)], "open": [(0, 0)], "sold out": [(0, 0)]}
    for row in shop.sql("SELECT id, state FROM orders"):
        order, state = row.split("|")
        moved = (charges[int(order)], refunds[int(order)])
        require(moved in allowed.get(state, []), f"order {order} is {state} after (charges, refunds) = {moved}")
