"""The target `repeated`: requests of one client that repeat each other, with small changes.

A gateway answers GETs that repeat an earlier one on a shorter path (`repeated_get.py`). Whatever
the bytes are, a client must get the same bytes as from the general path, and both must send the
same writes to the node process. `tests/http/gateway/test_repeated_gets.py` compares both paths
while tokens and namespaces change.
"""

import re
import socket
from collections.abc import Sequence
from typing import Final, NamedTuple
from unittest.mock import patch

import trio
from structlog.testing import capture_logs

from kvp2p.core.data.operations import Operation
from kvp2p.http.gateway.connection.repeated_get import RepeatedGets
from tests.fuzz.fake_node import FakeNode
from tests.fuzz.http_target import (
    AUTH,
    REST,
    exchange,
    replica,
    start_gateway,
    without_random_ids,
)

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
        short = trio.run(_converse, pieces)
        with patch.object(RepeatedGets, "remember", lambda *_: None):
            general = trio.run(_converse, pieces)
    faults = [line for line in logs if line["event"] in ("connection_failed", "read_failed")]
    assert not faults, f"the gateway raised an error: {faults[0]}"
    assert short == general, f"the short path gives {short}, the general path {general}"


async def _converse(pieces: Sequence[bytes]) -> _Result:
    async with trio.open_nursery() as nursery:
        node = FakeNode(nursery)
        gateway = start_gateway(nursery, node)
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        gateway.serve(ours)
        answers = await exchange(theirs, pieces, _TURNS)
        nursery.cancel_scope.cancel()
    return _Result(_CHANGING.sub(b"", answers), without_random_ids(node.submitted))


def seeds() -> list[bytes]:
    """Return inputs to begin with. Each sends a GET twice, and then again with a small change."""
    templates = (
        b"GET /v1/words/%b HTTP/1.1\r\n" + AUTH,
        b"GET /%b?urlencoded=true HTTP/1.1\r\nX-KV-Namespace: words\r\n" + AUTH,
        b"GET /%b HTTP/1.1\r\nX-KV-Namespace: words\r\n" + AUTH,
        b"GET " + REST + b"values/%b HTTP/1.1\r\n" + AUTH,
    )
    keys = (b"none", b"a/b", b"", b"..", b"%6b", b"%6", b"k?", b"k#", b"a b", b"k" * 600)
    lines = (b"X: 1", b"X : 1", b"Connection: close", b"if-none-match: *", b"Host: other")
    with replica().view() as view:
        version = view.position.hex().encode()  # that of the key
    tag, min_version = b'If-None-Match: "%b"' % version, b"KV-Min-Version: " + version
    conditions = (tag, tag + b', "0"', b'if-none-match: W/"0"', min_version, min_version + b"0")
    more = (b"\r\nX: 1", b"%b\r\n%b" % (min_version, min_version), b"X: 1\r\n" * 98 + tag)
    conversations = []
    for template in templates:
        get = template % b"k" + b"\r\n"
        changes = [template % key + b"\r\n" for key in keys]
        changes += [template % b"k" + line + b"\r\n\r\n" for line in lines + conditions + more]
        changes += [
            get + get,
            get[:-1],
            get + b"\r\n",
            get + b"X: 1\r\n",
            get[:-2] + b"X:",
            get.replace(b"-token", b"-other"),
        ]
        changes += [get.replace(b"1.1", b"1.0"), get.replace(b"GET", b"DELETE")]
        conversations += [_SEPARATOR.join((get, get, changed, get)) for changed in changes]
        traced = template % b"k" + b"X: %b\r\nY: 1\r\n\r\n"
        for value in (b"3", b"", b"3\r\nConnection: close", b"3\r\n", b"3\n", b"\x01", b"\xff"):
            conversations.append(
                _SEPARATOR.join(traced % trace for trace in (b"0", b"1", b"2", value))
            )
    return conversations
