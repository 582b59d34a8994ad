"""The target `repeated`: requests of one client that repeat each other, with small changes.

The hot path of a gateway (`repeated_requests.py`) recognises requests that differ from the last one
only in the key and the value. The general path parses them again. Whatever the bytes are, a client
must get the same bytes from both, and both must send the same writes to the node process.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Sequence
from itertools import product
from typing import Final, NamedTuple

import trio
from structlog.testing import capture_logs

from kvp2p.core.data.operations import Operation
from kvp2p.server.gateway.request.port_rules import DataPortRules
from scripts.programs.fuzz.fake_node import FakeNode
from scripts.programs.fuzz.http_target import AUTH, exchange, start_gateway, without_random_ids

_TURNS: Final = 30  # scheduler rounds between two pieces, so that the gateway has answered
_SEPARATOR: Final = b"\0"
_PIECES_MAX: Final = 5
# the time, and the random id of a new namespace
_CHANGING: Final = re.compile(rb'\r\nDate: [^\r]*|"id":"[0-9a-f]*"')


class _Result(NamedTuple):
    answers: bytes
    operations: tuple[Operation, ...]


def feed_repeated(data: bytes) -> None:
    """Send the pieces of `data`, which are separated by NUL bytes, one after the other."""
    pieces = data.split(_SEPARATOR, _PIECES_MAX - 1)
    with capture_logs() as logs:
        hot = trio.run(_converse, pieces, True)
        general = trio.run(_converse, pieces, False)
    faults = [line for line in logs if line["event"] in ("connection_failed", "read_failed")]
    assert not faults, f"the gateway raised an error: {faults[0]}"
    assert hot == general, f"the hot path gives {hot}, the general path {general}"


async def _converse(pieces: Sequence[bytes], is_hot: bool) -> _Result:
    async with trio.open_nursery() as nursery:
        node = FakeNode(nursery)
        gateway = start_gateway(nursery, node)
        if not is_hot:
            gateway.context.poll.handle_repeated = list
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        gateway.serve(ours, DataPortRules(gateway.context.batch.view, gateway.token_checker))
        answers = await exchange(theirs, pieces, _TURNS)
        nursery.cancel_scope.cancel()
    return _Result(_CHANGING.sub(b"", answers), without_random_ids(node.submitted))


def _request(
    method: bytes, key: bytes = b"k", body: bytes = b"", lines: bytes = b"", space: bytes = b"words"
) -> bytes:
    length = b"Content-Length: %d\r\n" % len(body) if body else b""
    target = b"/v1/%b/%b" % (space, key)
    return b"%b %b HTTP/1.1\r\n%b%b%b\r\n%b" % (method, target, AUTH, lines, length, body)


def seeds() -> list[bytes]:
    """Return inputs to begin with. Most of them repeat a request with a small change."""
    keys = (b"k", b"none", b"a/b", b"", b".", b"..", b"%6b", b"k?", b"k#", b"a b", b"k" * 600)
    get, put = _request(b"GET"), _request(b"PUT", body=b"hello")
    conversations = [
        *((get, _request(b"GET", key)) for key in keys),
        *(
            (put, _request(b"PUT", key, body), get)
            for key, body in product(keys, (b"HELLO", b"hell", b"hello!", b""))
        ),
        (get, put, put, get),
        (get, get + get, get[:20], get[20:]),
    ]
    for method, body in ((b"GET", b""), (b"PUT", b"hello"), (b"GET", b"hello"), (b"DELETE", b"")):
        request = _request(method, body=body)
        conversations += [
            (request, request, get),
            (request + b"\r\n", request + b"\r\n", get),
            (request, request.replace(b"Bearer ", b"Bearer  ")),
            (request, _request(method, body=body, space=b"other")),
            *(
                (_request(method, body=body, lines=lines),) * 2 + (request,)
                for lines in (b"KV-Metadata: 1\r\n", b"Connection: close\r\n", b"X: 1\r\n")
            ),
        ]
    return [_SEPARATOR.join(pieces) for pieces in conversations]
