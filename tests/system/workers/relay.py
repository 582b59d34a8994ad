"""An HTTP relay in front of a node. It records the requests of bindings, and can break them."""

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import chain
from typing import NamedTuple

_OWN_HEADERS = ("transfer-encoding", "content-length", "connection")


class Relayed(NamedTuple):
    """A request of a binding."""

    method: str
    headers: dict[str, str]


class Fault(NamedTuple):
    """What happens to a request. With the status 0, its connection is closed without an answer."""

    is_forwarded: bool
    status: int = 0
    headers: tuple[tuple[str, str], ...] = ()


class Relay(ThreadingHTTPServer):
    """`fault_for` chooses the fault for each request of a binding, or None."""

    def __init__(self, node_url: str) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.node = node_url.removeprefix("http://")
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests: list[Relayed] = []
        self.fault_for: Callable[[Relayed], Fault | None] = lambda _: None

    def count(self, method: str) -> int:
        return sum(request.method == method for request in self.requests)

    def handle_error(self, _request: object, _address: object) -> None:
        """Workerd may close a connection at any time."""


@contextmanager
def relay_to(node_url: str) -> Iterator[Relay]:
    with Relay(node_url) as relay:
        threading.Thread(target=relay.serve_forever, args=[0.01], daemon=True).start()
        yield relay
        relay.shutdown()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Relay

    def do_GET(self) -> None:
        body, fault = self._body(), None
        request = Relayed(self.command, {name.lower(): text for name, text in self.headers.items()})
        if "x-kv-namespace" in request.headers:
            self.server.requests.append(request)
            fault = self.server.fault_for(request)
        if fault is None or fault.is_forwarded:
            with closing(HTTPConnection(self.server.node)) as node:
                headers = {n: text for n, text in request.headers.items() if n not in _OWN_HEADERS}
                node.request(self.command, self.path, body or None, headers)
                with node.getresponse() as response:
                    if fault is None:
                        parts = iter(response.read1, b"")
                        self._answer(response.status, response.reason, response.getheaders(), parts)
                        return
        if fault.status:
            self._answer(fault.status, "Fault", fault.headers, [b"Fault"])
        else:
            self.close_connection = True

    do_PUT = do_DELETE = do_POST = do_GET  # noqa: N815  the names of http.server

    def _body(self) -> bytes:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        while "Transfer-Encoding" in self.headers:
            size = int(self.rfile.readline(), 16)
            body += self.rfile.read(size + 2)[:size]
            if not size:
                break
        return body

    def _answer(
        self, status: int, reason: str, headers: Iterable[tuple[str, str]], parts: Iterable[bytes]
    ) -> None:
        self.send_response_only(status, reason)
        for name, text in headers:
            if name.lower() not in _OWN_HEADERS:
                self.send_header(name, text)
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        for part in chain(parts, [b""]):
            self.wfile.write(b"%x\r\n%b\r\n" % (len(part), part))
