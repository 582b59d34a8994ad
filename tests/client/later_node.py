"""A proxy that adds the fields, headers, events and words of a later release to a node."""

import json
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPResponse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import urlsplit

from msgspec import Struct, structs

from kvp2p.schema import admin_documents

# A client must not mistake these for fields of its own objects.
FIELDS = {"later": {"nested": [1, None]}, "type": "later"}
# The first one looks like a delete. The last one is no JSON.
EVENTS = (
    b'event: queued\ndata: {"key":"a","version":"00"}\n\n'
    b": a comment\nlater: field\n\n"
    b"event: notice\ndata: plain text\n\n"
)
_OF_USERS = {"metadata", "headers", "values"}
_COUNTS = {"usage", "quota", "states"}
# The keys of these objects are data, and not the names of fields.
_MAPS = {
    field.name
    for kind in vars(admin_documents).values()
    if isinstance(kind, type) and issubclass(kind, Struct)
    for field in structs.fields(kind)
    if "dict[" in str(field.type)
} - _COUNTS
_WORDS = {"kind", "role", "reason", "state", "storage", "acknowledge"}
_OWN_HEADERS = {"content-length", "transfer-encoding", "connection"}


def extended(value: Any, name: str = "") -> Any:
    """Return a JSON value with more fields in each object, and with unknown words."""
    if name in _OF_USERS | _MAPS:
        return value
    if isinstance(value, list):
        return [*map(extended, value), *(["queue"] if name == "permissions" else [])]
    if isinstance(value, dict):
        added = {"later": 1} if name in _COUNTS else FIELDS
        return added | {key: extended(inner, key) for key, inner in value.items()}
    return "later" if name in _WORDS and isinstance(value, str) else value


@contextmanager
def later_node(url: str) -> Iterator[str]:
    """Serve a proxy for the node at `url`, and yield its address."""
    sockets: list[socket.socket] = []

    class Handler(BaseHTTPRequestHandler):
        def forward(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            with closing(HTTPConnection(urlsplit(url).netloc)) as node, suppress(OSError):
                node.request(self.command, self.path, body or None, dict(self.headers))
                sockets.append(node.sock)
                with node.getresponse() as response:
                    self.answer(response)

        do_GET = do_PUT = do_POST = do_DELETE = forward  # noqa: N815  as the base class needs

        def answer(self, response: HTTPResponse) -> None:
            self.send_response_only(response.status)
            for name, value in (*response.getheaders(), ("KV-Later", "1"), ("Connection", "close")):
                if name.lower() not in _OWN_HEADERS or value == "close":
                    self.send_header(name, value)
            kind = response.getheader("Content-Type", "")
            if kind.startswith("text/event-stream"):
                self.end_headers()
                self.pass_events(response)
                return
            body = response.read()
            if kind.startswith("application/json") and body:
                body = json.dumps(extended(json.loads(body))).encode()
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def pass_events(self, response: HTTPResponse) -> None:
            for line in response:
                if line.startswith(b"data: "):
                    data = json.dumps(extended(json.loads(line[6:])))
                    self.wfile.write(b"data: %b\n" % data.encode())
                else:
                    self.wfile.write(line + EVENTS if line == b"\n" else line)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()
            for connection in sockets:
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
