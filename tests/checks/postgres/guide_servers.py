"""The servers and clients around the guide's program."""

import http.client
import itertools
import os
import random
import select
import socket
import subprocess
import tempfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import guide_page

# Longer than two pauses of the guide's schedule.
PATIENCE = 150
# No other test uses this loopback address, so none can take a port between its choice and its use.
HOST = f"127.77.{os.getpid() >> 8 & 255}.{os.getpid() & 255}"
PORTS = itertools.count(20_000)
DATABASES = itertools.count()
# A call that is older than this may have reached the program's timeout of 5 s.
LIVE_SECONDS = 4


class Violation(AssertionError):
    """The program has broken one of the guide's promises."""


def eventually(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"timed out until {what}"
        time.sleep(0.02)


def run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=PATIENCE).stdout


def psql(url: str, sql: str) -> list[str]:
    return run("psql", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c", sql, url).splitlines()


class Provider:
    """A gateway and a warehouse that honour idempotency keys, and a mail server that ignores them."""

    def __init__(self) -> None:
        self.mutex = threading.Lock()
        self.requests: list[str] = []
        # How often each kind of call has taken effect for each order.
        self.effects: defaultdict[str, Counter[int]] = defaultdict(Counter)
        self.stock: defaultdict[int, int] = defaultdict(lambda: 1)
        self.keys: set[str] = set()
        self.declined: set[int] = set()
        self.in_flight: dict[socket.socket, tuple[str, float]] = {}
        # The calls that arrived while an instance awaited another call for the same resource.
        self.overlaps: list[str] = []
        # Replies to paths with this prefix wait for `resume`.
        self.held = "none"
        self.resume = threading.Event()
        # Runs before a call takes effect, and returns whether its reply is lost.
        self.fault: Callable[[str], bool] = lambda _: False

    def count(self, prefix: str) -> int:
        return sum(path.startswith(prefix) for path in self.requests)

    def apply(self, kind: str, ids: list[int], key: str) -> str:
        if kind == "stock":
            return str(self.stock[ids[0]])
        if kind == "charges" and ids[0] in self.declined:
            return "declined"
        if kind == "mail" or key not in self.keys:
            self.keys.add(key)
            self.effects[kind][ids[0]] += 1
            if kind == "picks":
                self.stock[ids[1]] -= 1
        return "ok"

    def handle(self, client: socket.socket, path: str, key: str) -> str | None:
        kind, *rest = path.partition("?")[0].split("/")[1:]
        ids = [int(it) for it in rest]
        resource = f"order {ids[0]}" if kind in ("charges", "refunds") else f"{kind} {ids[-1]}"
        with self.mutex:
            for other, (used, start) in self.in_flight.items():
                # The socket of a client that has left is readable.
                if used == resource and time.monotonic() - start < LIVE_SECONDS:
                    if not select.select([other], [], [], 0)[0]:
                        self.overlaps.append(path)
            self.in_flight[client] = (resource, time.monotonic())
        is_lost = self.fault(path)
        with self.mutex:
            reply = self.apply(kind, ids, key)
            self.requests.append(path)
        if path.startswith(self.held):
            self.resume.wait()
        with self.mutex:
            del self.in_flight[client]
        return None if is_lost else reply

    @contextmanager
    def serve(self) -> Iterator[str]:
        provider = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def handle(self) -> None:
                with suppress(ConnectionError):
                    super().handle()

            def do_POST(self) -> None:
                reply = provider.handle(self.connection, self.path, self.headers["Idempotency-Key"])
                self.close_connection = reply is None
                if reply is not None:
                    self.wfile.write(f"HTTP/1.1 200 OK\r\nContent-Length: {len(reply)}\r\n\r\n{reply}".encode())

            do_GET = do_POST

        class Server(ThreadingHTTPServer):
            request_queue_size = 512

            def server_bind(self) -> None:
                # The base class would look the address up in the DNS.
                self.socket.bind(self.server_address)

        with Server((HOST, 0), Handler) as server:
            threading.Thread(target=server.serve_forever, args=[0.05]).start()
            try:
                yield f"http://{HOST}:{server.socket.getsockname()[1]}"
            finally:
                self.resume.set()
                server.shutdown()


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
        with socket.socket() as probe:
            return probe.connect_ex((HOST, self.port)) == 0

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

    def request(self, path: str, json: str = "", timeout: float = 30, method: str = "POST") -> tuple[int, str]:
        """Returns the status and the body. The status is 0 if no response arrives."""
        connection = http.client.HTTPConnection(HOST, self.port, timeout=timeout)
        try:
            connection.request(method, path, json, {"Content-Type": "application/json"})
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
        psql(server, f"CREATE DATABASE {name}")
        self.environment = {
            "DATABASE_URL": f"{server.rpartition('/')[0]}/{name}",
            "REDIS_URL": f"unix://{self.folder}/redis.sock",
            "PROVIDER_URL": self.enter_context(self.provider.serve()),
        }
        self.sql(guide_page.block("CREATE TABLE"))
        self.start_redis()

    def sql(self, sql: str) -> list[str]:
        return psql(self.environment["DATABASE_URL"], sql)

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

    def monitor(self) -> Path:
        """Returns a file that receives each later command of Redis."""
        path = self.folder / "commands.log"
        with path.open("w") as log:
            client = subprocess.Popen(["redis-cli", "-s", self.folder / "redis.sock", "MONITOR"], stdout=log)
        self.callback(client.wait)
        self.callback(client.kill)
        eventually("the monitor is attached", path.read_text)
        return path

    def start(self, program: Path | None = None) -> Process:
        process = Process(program or self.program, self.environment, self.folder)
        self.processes.append(process)
        self.callback(process.kill)
        process.wait_until_listening()
        return process

    def send(self, instances: list[Process], path: str, json: str = "", first_timeout: float = 30) -> Future[str]:
        """Repeats a request as the guide tells clients to, and gives the order's state."""

        def client() -> str:
            deadline, timeout = time.monotonic() + PATIENCE, first_timeout
            while not self.is_closed and time.monotonic() < deadline:
                status, body = random.choice(instances).request(path, json, timeout)
                if status not in (0, 409) and status < 500:
                    assert status == 200, f"{path}: {status} {body}"
                    return body
                timeout = 30
                time.sleep(0.25)
            raise AssertionError(f"{path} never succeeded")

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
