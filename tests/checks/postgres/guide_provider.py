"""A mock of the guide's payment gateway, warehouse and mail server."""

import json
import re
import select
import socket
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# The status and the body.
Reply = tuple[int, str]
OK = (200, "ok")
REFUSED = (402, "refused")
# The call has not taken effect, and its key is not stored.
UNAVAILABLE = (503, "unavailable")
# In these two, the call has taken effect.
FAILED = (500, "failed")
PENDING = (200, "pending")

# A call that is older than this may have reached the program's timeout of 5 s.
LIVE_SECONDS = 4


class Provider:
    """Replays the first reply for each idempotency key, as Stripe does. Only the mail server ignores keys."""

    def __init__(self) -> None:
        self.mutex = threading.Lock()
        self.requests: list[str] = []
        # How often each kind of call has taken effect for each order.
        self.effects: defaultdict[str, Counter[int]] = defaultdict(Counter)
        self.stock: defaultdict[int, int] = defaultdict(lambda: 1)
        # The path and the reply of each key. Clearing it forgets the keys.
        self.keys: dict[str, tuple[str, Reply]] = {}
        # The reply to a new key for each path without its query, if it is not `OK`.
        self.outcomes: dict[str, Reply] = {}
        self.in_flight: dict[socket.socket, tuple[set[str], float]] = {}
        # The calls that arrived while an instance awaited another call for the same resource.
        self.overlaps: list[str] = []
        # Replies to paths with this prefix wait for `resume`.
        self.held = "none"
        self.resume = threading.Event()
        # Runs before a call takes effect, and returns whether its reply is lost.
        self.fault: Callable[[str], bool] = lambda _: False

    def count(self, prefix: str) -> int:
        return sum(path.startswith(prefix) for path in self.requests)

    def apply(self, path: str, key: str, cart: list[int]) -> Reply:
        if path == "/stock":
            return 200, json.dumps({sku: self.stock[sku] for sku in cart})
        name = path.partition("?")[0]
        _, kind, order = name.split("/")
        if kind == "mail":
            self.effects[kind][int(order)] += 1
            return OK
        if not re.fullmatch(r"[\w-]{1,36}", key):
            return 400, "invalid key"
        if key in self.keys:
            first_path, reply = self.keys[key]
            return reply if path == first_path else (400, "the key belongs to another call")
        reply = self.outcomes.get(name, OK)
        if reply != UNAVAILABLE:
            self.keys[key] = (path, reply)
        if reply not in (UNAVAILABLE, REFUSED):
            self.effects[kind][int(order)] += 1
            for sku in cart:
                self.stock[sku] += {"picks": -1, "returns": 1}.get(kind, 0)
        return reply

    def handle(self, client: socket.socket, path: str, key: str, cart: list[int]) -> Reply | None:
        if path == "/stock":
            resources = {f"product {sku}" for sku in cart}
        elif path.startswith("/mail/"):
            resources = {"mail"}
        else:
            resources = {"order " + path.partition("?")[0].split("/")[2]}
        with self.mutex:
            for other, (used, start) in self.in_flight.items():
                # The socket of a client that has left is readable.
                if used & resources and time.monotonic() - start < LIVE_SECONDS:
                    if not select.select([other], [], [], 0)[0]:
                        self.overlaps.append(path)
            self.in_flight[client] = (resources, time.monotonic())
        is_lost = self.fault(path)
        with self.mutex:
            reply = self.apply(path, key, cart)
            is_held = path.startswith(self.held)
            self.requests.append(path)
        if is_held:
            self.resume.wait()
        with self.mutex:
            del self.in_flight[client]
        return None if is_lost else reply

    @contextmanager
    def serve(self, host: str) -> Iterator[str]:
        provider = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def handle(self) -> None:
                with suppress(ConnectionError):
                    super().handle()

            def do_POST(self) -> None:
                cart = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "[]")
                reply = provider.handle(self.connection, self.path, self.headers.get("Idempotency-Key", ""), cart)
                self.close_connection = reply is None
                if reply is not None:
                    status, body = reply
                    self.wfile.write(f"HTTP/1.1 {status} -\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())

        class Server(ThreadingHTTPServer):
            request_queue_size = 512

            def server_bind(self) -> None:
                # The base class would look the address up in the DNS.
                self.socket.bind(self.server_address)

        with Server((host, 0), Handler) as server:
            threading.Thread(target=server.serve_forever, args=[0.05]).start()
            try:
                yield f"http://{host}:{server.socket.getsockname()[1]}"
            finally:
                self.resume.set()
                server.shutdown()
