"""The target `http`: the bytes of one connection to the data port of a gateway.

Whatever the bytes are, a gateway must answer or close the connection. It must not raise an error or
answer a request twice, and the result must not depend on how the bytes are split into pieces. h11,
another strict parser, must see the same requests as the gateway, or reject them. Otherwise an
attacker could smuggle requests past a proxy that reads the bytes as h11 does.

The gateway and its store are real. The node process is a fake, which acknowledges everything.
"""

import socket
from binascii import hexlify
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cache
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple, cast

import h11
import trio
from msgspec import structs
from structlog.testing import capture_logs

from kvp2p.core.data.operations import CreateNamespace, Operation, Put
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.limits import HTTP_FORWARDED_MAX
from kvp2p.http.gateway.connection.connection import Connection
from kvp2p.http.gateway.request.exchange import Exchange
from kvp2p.http.gateway.server import Gateway
from kvp2p.http.port_certificate import PortCertificate
from kvp2p.net.tls.contexts import client_port_context
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.audit.settings import AuditSettings
from kvp2p.runtime.config import HttpSettings, NodeConfig
from kvp2p.runtime.tokens.token_limits import SharedRates
from kvp2p.schema.validation.bulk_items import value_of
from kvp2p.schema.validation.json_text import strict_json
from kvp2p.store.reads.replica import Replica
from tests.fuzz.fake_node import FakeNode
from tests.http.gateway.rig import ACCOUNT, ADMIN, NAMESPACE, Writer, make_store

ANSWER_SECONDS_MAX: Final = 20  # long enough for a loaded machine
_BODILESS: Final = (100, 204, 304)
AUTH: Final = b"Host: kv\r\nAuthorization: Bearer " + ADMIN.encode() + b"\r\n"
REST: Final = b"/client/v4/accounts/%b/storage/kv/namespaces/%b/" % (
    hexlify(ACCOUNT),
    hexlify(NAMESPACE),
)
_FORM: Final = b'--B\r\nContent-Disposition: form-data; name="value"\r\n\r\nhello\r\n--B--\r\n'
_BATCH: Final = (
    b'[{"op":"put","key":"a","value":"1","metadata":[1],"headers":{"content-type":"a/b"}},'
    b'{"op":"put","key":"b","value":"/w==","base64":true,"expires_in":60,"if_exists":false},'
    b'{"op":"delete","key":"k"},{"op":"delete","key":"k"},{"op":"put","key":".."}]'
)


def _record_methods(connection: Connection) -> list[bytes]:
    """Return an empty list. The gateway will add the method of each request that it has parsed."""
    methods: list[bytes] = []
    pipeline = connection.pipeline
    add = pipeline.add

    def record(exchange: Exchange) -> None:
        methods.append(exchange.method)
        add(exchange)

    def forget_rejected(exchange: Exchange, error: RequestError) -> None:
        count = len(methods)
        reject(exchange, error)
        if exchange.method != b"HEAD":  # the error for a HEAD has no body
            del methods[count:]

    reject = pipeline.reject
    vars(pipeline).update(add=record, reject=forget_rejected)
    return methods


class Seen(NamedTuple):
    """What a gateway saw in a stream: the methods of the requests, the statuses of its answers
    (without 100 Continue), and the operations that it sent to the node process.
    """

    methods: tuple[bytes, ...]
    statuses: tuple[int, ...]
    operations: tuple[Operation, ...]


def feed_http(data: bytes) -> None:
    """Send bytes in one piece, and again in several, and compare the results. The first byte of
    `data` chooses the length of the pieces, and the rest is sent.
    """
    piece_bytes = 1 + (data[0] if data else 0)
    stream = data[1:]
    whole = converse(stream, len(stream) or 1)
    _compare_with_h11(stream, whole)
    in_pieces = converse(stream, max(piece_bytes, len(stream) // 8))
    assert _comparable(whole) == _comparable(in_pieces), (
        f"whole and in pieces, the same bytes give different results: {whole}, {in_pieces}"
    )


def _comparable(seen: Seen) -> tuple[tuple[int, ...], tuple[Operation, ...]]:
    """Return the parts of the result that must be the same for the same bytes. The exact status of
    an error and the random id of a new namespace may differ.
    """
    operations = without_random_ids(seen.operations)
    return tuple(min(400, status) for status in seen.statuses), operations


def without_random_ids(operations: Iterable[Operation]) -> tuple[Operation, ...]:
    """Replace the random id of each new namespace, so that operations can be compared."""
    return tuple(
        structs.replace(operation, namespace=SYSTEM_NAMESPACE)
        if isinstance(operation, CreateNamespace)
        else operation
        for operation in operations
    )


def converse(stream: bytes, piece_bytes: int) -> Seen:
    """Send the bytes of a connection to a gateway, and read all answers."""
    with capture_logs() as logs:
        methods, answers, operations = trio.run(_converse, stream, piece_bytes)
    faults = [line for line in logs if line["event"] in ("connection_failed", "read_failed")]
    assert not faults, f"the gateway raised an error: {faults[0]}"
    return Seen(methods, _statuses(answers, methods), operations)


async def _converse(
    stream: bytes, piece_bytes: int
) -> tuple[tuple[bytes, ...], bytes, tuple[Operation, ...]]:
    pieces = [stream[at : at + piece_bytes] for at in range(0, len(stream), piece_bytes)]
    async with trio.open_nursery() as nursery:
        node = FakeNode(nursery)
        gateway = start_gateway(nursery, node)
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        methods = _record_methods(gateway.serve(ours))
        answers = await exchange(theirs, pieces, pause=3)
        nursery.cancel_scope.cancel()
    return tuple(methods), answers, tuple(node.submitted)


@cache
def audit_log() -> AuditLog:
    """Return the audit log of all gateways, whose lines are dropped."""
    return AuditLog(AuditSettings(to="file:/dev/null"), Path(), "n1")


def start_gateway(
    nursery: trio.Nursery,
    node: FakeNode,
    store: Replica | None = None,
    settings: HttpSettings | None = None,
    log: AuditLog | None = None,
) -> Gateway:
    """Run a gateway without listeners on a store, by default that of `replica`."""
    store = store or replica()
    log = log or audit_log()
    # A gateway does not use the directory.
    config = NodeConfig(directory=Path.cwd(), gateways=1, http=settings or HttpSettings())
    certificate = PortCertificate(client_port_context(), config.http, store)
    gateway = Gateway(nursery, config, [], {}, store, node, certificate, log, SharedRates())
    # There is no api process, so let its requests get 429 at once.
    for places in gateway.context.api.places.values():
        places.add(None, HTTP_FORWARDED_MAX)
    gateway.start()
    return gateway


async def exchange(socket_: socket.socket, pieces: Sequence[bytes], pause: int) -> bytes:
    """Send the pieces of a stream, and return all answers. Let other tasks run `pause` times after
    each piece.
    """
    answers = bytearray()
    client = trio.SocketStream(trio.socket.from_stdlib_socket(socket_))
    async with client, trio.open_nursery() as nursery:
        nursery.start_soon(_send, client, pieces, pause)
        with trio.move_on_after(ANSWER_SECONDS_MAX) as scope:
            try:
                while data := await client.receive_some():
                    answers += data
            except trio.BrokenResourceError:
                pass
        assert not scope.cancelled_caught, "the gateway neither answers nor closes"
        nursery.cancel_scope.cancel()
    return bytes(answers)


async def _send(client: trio.SocketStream, pieces: Sequence[bytes], pause: int) -> None:
    try:
        for piece in pieces:
            await client.send_all(piece)
            for _ in range(pause):  # let the gateway read this piece before the next one is sent
                await trio.lowlevel.checkpoint()
        await client.send_eof()
    except trio.BrokenResourceError, trio.ClosedResourceError:
        pass  # the gateway has closed the connection


def _statuses(answers: bytes, methods: Sequence[bytes]) -> tuple[int, ...]:
    """Parse the answers, and return their statuses. Each answer must be complete. There may be one
    more answer than requests if the last answer is an error: it rejects bytes that are no request.
    """
    statuses: list[int] = []
    at = 0
    while at < len(answers):
        end = answers.find(b"\r\n\r\n", at)
        assert end >= 0, "an answer ends within its headers"
        start, *lines = answers[at:end].split(b"\r\n")
        version, status, _ = start.split(b" ", 2)
        assert version == b"HTTP/1.1", "an answer is not HTTP/1.1"
        fields = dict(line.split(b": ", 1) for line in lines)
        at = end + 4
        if status == b"100":
            continue
        is_head = methods[len(statuses) : len(statuses) + 1] == (b"HEAD",)
        if not is_head and int(status) not in _BODILESS:
            at += int(fields[b"Content-Length"])
        assert at <= len(answers), "an answer ends within its body"
        statuses.append(int(status))
    assert len(statuses) <= len(methods) + 1, f"{len(statuses)} answers to {len(methods)} requests"
    assert len(statuses) <= len(methods) or statuses[-1] >= 400, (
        "an answer without a request is not an error"
    )
    return tuple(statuses)


def _compare_with_h11(stream: bytes, seen: Seen) -> None:
    """Compare the requests that the gateway saw with those that h11 sees, up to the point where one
    of the two rejects the rest.
    """
    connection = h11.Connection(h11.SERVER)
    puts = [
        operation.value
        for operation in seen.operations
        if isinstance(operation, Put) and not operation.is_chunked
    ]
    theirs: list[tuple[bytes, bytes]] = []
    method = b""
    body = bytearray()
    forms: list[bytearray] = []
    try:
        connection.receive_data(stream)
        while connection.their_state is not h11.CLOSED:
            event = connection.next_event()
            if isinstance(event, h11.Request):
                method, body = event.method, bytearray()
                if dict(event.headers).get(b"content-type", b"").lower().startswith(b"multipart/"):
                    forms.append(body)
            elif isinstance(event, h11.Data):
                body += event.data
            elif isinstance(event, h11.EndOfMessage):
                theirs.append((method, bytes(body)))
                connection.send(h11.Response(status_code=200, headers=[("content-length", "0")]))
                connection.send(h11.EndOfMessage())
                connection.start_next_cycle()
            else:
                break
    except h11.ProtocolError:
        pass
    for ours, (method, _) in zip(seen.methods, theirs, strict=False):
        assert ours == method, f"h11 sees {method!r} where the gateway sees {ours!r}"
    bodies = [body for method, body in theirs if method == b"PUT"]
    bodies += [value for method, body in theirs if method == b"POST" for value in _values_in(body)]
    if len(theirs) >= len(seen.methods):
        for value in puts:
            is_seen = value in bodies or any(b"\n" + value + b"\r" in form for form in forms)
            assert is_seen, "h11 sees another body than the gateway"


def _values_in(body: bytes) -> list[bytes]:
    """Return the values in the body of a batch or an atomic write."""
    values = []
    with suppress(ValueError, TypeError):
        for item in cast("list[Any]", strict_json(body)):
            with suppress(RequestError, AttributeError):
                values.append(value_of(item))
    return values


@cache
def replica() -> Replica:
    """Return a store with a key, a token and a namespace. It is deleted when the process ends."""
    directory = TemporaryDirectory(prefix="kvp2p-fuzz-")
    _KEPT.append(directory)
    with make_store(Path(directory.name)) as store:
        writer = Writer(store)
        writer.populate()
        writer.put(b"k", b"value", b"{}")
    return Replica(directory.name)


_KEPT: Final[list[TemporaryDirectory[str]]] = []


def seeds() -> list[bytes]:
    """Return inputs to begin with: single requests and pairs of requests. Some are valid, others
    are typical of request smuggling.
    """
    lines = [
        b"GET /v1/words/k",
        b"PUT /v1/words/k",
        b"DELETE /v1/words/k",
        b"HEAD /v1/words/k",
        b"GET /v1/words?limit=1",
        b"PUT " + REST + b"values/%6b",
        b"GET " + REST + b"values/k",
        b"PUT " + REST + b"bulk",
    ]
    bodies = [
        b"\r\n",
        b"Content-Length: 5\r\n\r\nhello",
        b"Transfer-Encoding: chunked\r\n\r\n5;e=1\r\nhello\r\n0\r\nX: 1\r\n\r\n",
        b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
        b"Transfer-Encoding : chunked\r\n\r\n0\r\n\r\n",
        b"Content-Length: 5, 5\r\n\r\nhello",
        b"Expect: 100-continue\r\nContent-Length: 5\r\n\r\nhello",
        b"Connection: close\r\n\r\n",
        b"Content-Type: multipart/form-data; boundary=B\r\n"
        b"Content-Length: %d\r\n\r\n%b" % (len(_FORM), _FORM),
        b"Connection: upgrade\r\nUpgrade: h2c\r\n\r\n",
        b"Connection: upgrade\r\nUpgrade: h2c\r\nContent-Length: 5\r\n\r\nhello",
        b"KV-Min-Version: " + b"01" * 20 + b"\r\n\r\n",
        b"If-None-Match: *\r\nContent-Length: 0\r\n\r\n",
        b"KV-Idempotency-Key: a\r\nPrefer: respond-async\r\nContent-Length: 1\r\n\r\n1",
        b"KV-Expires-In: 60\r\nKV-Metadata: {}\r\nContent-Length: 40000\r\n\r\n" + b"x" * 40_000,
    ]
    requests = [line + b" HTTP/1.1\r\n" + AUTH + body for line, body in product(lines, bodies)]
    requests += [
        b"POST /v1/%b?batch HTTP/1.1\r\n%bContent-Length: %d\r\n\r\n%b"
        % (name, AUTH, len(_BATCH), _BATCH)
        for name in (b"words", hexlify(NAMESPACE))
    ]
    behind = [
        b"\x07" + request + other for request, other in zip(requests, requests[7:], strict=False)
    ]
    return [b"\xff" + request for request in requests] + behind
