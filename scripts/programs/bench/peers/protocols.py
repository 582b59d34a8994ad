"""The requests that `load_client.py` sends to each kind of server, and how their responses end.

All servers get the keys and values of `templates.py`. `kind` is "GET" or "PUT", and `numbers` has
the numbers of the keys, in the order in which they are used.
"""

import json
import re
import struct
from base64 import b64encode
from collections.abc import Callable, Iterator
from itertools import count, cycle, islice, repeat, starmap
from typing import NamedTuple

from scripts.programs.bench.peers.templates import KEY, VALUE_BYTES_MIN, VALUES, Address, Template

_KEY = KEY.encode()


class WrongResponseError(Exception):
    """A server has sent an error, or something that this module does not know."""


class Conversation(NamedTuple):
    """What a client and a server send each other.

    `requests(connection)` yields the requests of the connection with that number. Each is sent
    after the response to the one before. `is_complete(data)` returns whether `data` is a complete
    response. It raises WrongResponseError if that is not the expected one. Before its requests, a
    connection sends `greeting(connection)`, and reads up to `greeting_end`.
    """

    requests: Callable[[int], Iterator[bytes]]
    is_complete: Callable[[bytes], bool]
    greeting: Callable[[int], bytes] = lambda _: b""
    greeting_end: bytes = b""


def _pairs(numbers: Iterator[int]) -> Iterator[tuple[bytes, bytes]]:
    return zip(map(_KEY.__mod__, numbers), cycle(VALUES), strict=False)


def _delimited(start: bytes, end: bytes) -> Callable[[bytes], bool]:
    """Return an `is_complete` for responses that always start and end with the same bytes."""

    def is_complete(data: bytes) -> bool:
        if not data.startswith(start) and not start.startswith(data):
            raise WrongResponseError(data[:300].decode("utf-8", "replace"))
        return data.endswith(end)

    return is_complete


# --- HTTP/1.1: kvp2p, Workers, and the JSON API of etcd

_CONTENT_LENGTH = re.compile(rb"ontent-[Ll]ength: (\d+)\r")


def http(requests: Iterator[bytes], body_bytes_min: int = 0, status: int = 200) -> Conversation:
    """Requests whose responses must have this status, and at least `body_bytes_min`."""
    start = b"HTTP/1.1 %d" % status

    def is_complete(data: bytes) -> bool:
        head_bytes = data.find(b"\r\n\r\n") + 4
        if head_bytes < 4:
            return False
        length = _CONTENT_LENGTH.search(data, 0, head_bytes)
        body_bytes = int(length[1]) if length else -1
        if body_bytes < body_bytes_min or not data.startswith(start):
            raise WrongResponseError(data[:600].decode("utf-8", "replace"))
        return len(data) >= head_bytes + body_bytes

    return Conversation(lambda _: requests, is_complete)


def kvp2p(template: Template, address: Address, numbers: Iterator[int]) -> Conversation:
    """The requests of one of the clients in `templates.py`."""
    conversation = http(
        template.requests(address, numbers), 0 if template.body else VALUE_BYTES_MIN
    )
    parse = conversation.is_complete

    def is_complete(data: bytes) -> bool:
        # The end of a value is found faster than the length in the head.
        return (data[-1:] == b"." and data[9:12] == b"200" and b"\r\n\r\n" in data) or parse(data)

    return conversation._replace(is_complete=is_complete)


def kvp2p_gets(requests: Callable[[int], Iterator[bytes]], status: int) -> Conversation:
    """GETs that each connection has for itself. All responses have the status 200, or all 304."""
    is_complete = _delimited(b"HTTP/1.1 %d" % status, b"\r\n\r\n" if status == 304 else b".")
    return Conversation(requests, is_complete)


def etcd_json(kind: str, numbers: Iterator[int]) -> Conversation:
    """Serializable ranges of one key, and puts."""
    post = b"POST /v3/kv/%b HTTP/1.1\r\nHost: etcd\r\nContent-Length: %d\r\n\r\n%b"

    def request(key: bytes, value: bytes) -> bytes:
        if kind == "GET":
            path = b"range"
            body = b'{"key":"%b","serializable":true}' % b64encode(key)
        else:
            path = b"put"
            body = b'{"key":"%b","value":"%b"}' % (b64encode(key), b64encode(value))
        return post % (path, len(body), body)

    # The response for a missing key has the status 200 too, and about 120 bytes.
    return http(starmap(request, _pairs(numbers)), 250 if kind == "GET" else 0)


# --- Redis: its protocol RESP2


def redis(kind: str, numbers: Iterator[int]) -> Conversation:
    """GET and SET."""

    def request(key: bytes, value: bytes) -> bytes:
        if kind == "GET":
            return b"*2\r\n$3\r\nGET\r\n$%d\r\n%b\r\n" % (len(key), key)
        return b"*3\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n" % (len(key), key, len(value), value)

    requests = starmap(request, _pairs(numbers))
    is_complete = _is_redis_value if kind == "GET" else _delimited(b"+OK", b"\r\n")
    return Conversation(lambda _: requests, is_complete)


def _is_redis_value(data: bytes) -> bool:
    if data.startswith((b"$-", b"-")):
        raise WrongResponseError(data[:300].decode("utf-8", "replace"))
    return data.endswith(b".\r\n")


# --- the text protocol of NATS, with its key-value bucket `bench`

_NATS_CONNECT = (
    b'CONNECT {"verbose":false,"headers":true,"no_responders":true}\r\nSUB answers.%d 1\r\nPING\r\n'
)
_NATS_PUBLISH = b"PUB %b answers.%d %d\r\n%b\r\n"
_NATS_BUCKET = {
    "name": "KV_bench",
    "subjects": ["$KV.bench.>"],
    "storage": "file",
    "max_msgs_per_subject": 1,
    "discard": "new",
    "allow_direct": True,
    "allow_rollup_hdrs": True,
}


def nats_create_bucket() -> Conversation:
    """One request that creates the bucket."""
    message = b"$JS.API.STREAM.CREATE.KV_bench", json.dumps(_NATS_BUCKET).encode()
    return _nats(repeat(message), _nats_acknowledged)


def nats(kind: str, numbers: Iterator[int]) -> Conversation:
    """Direct reads, and publishing with an acknowledgement."""
    if kind == "GET":
        subject = b"$JS.API.DIRECT.GET.KV_bench.$KV.bench."
        return _nats(((subject + key, b"") for key, _ in _pairs(numbers)), _nats_value)
    puts = ((b"$KV.bench." + key, value) for key, value in _pairs(numbers))
    return _nats(puts, _nats_acknowledged)


def _nats(
    messages: Iterator[tuple[bytes, bytes]], is_complete: Callable[[bytes], bool]
) -> Conversation:
    def requests(connection: int) -> Iterator[bytes]:
        return (_NATS_PUBLISH % (to, connection, len(body), body) for to, body in messages)

    return Conversation(requests, is_complete, _NATS_CONNECT.__mod__, b"PONG\r\n")


_is_nats_value = _delimited(b"HMSG", b".\r\n")
_is_nats_acknowledgement = _delimited(b"MSG", b"}\r\n")


def _nats_value(data: bytes) -> bool:
    return _is_nats_value(data.replace(b"PING\r\n", b""))  # needs no answer for some minutes


def _nats_acknowledged(data: bytes) -> bool:
    if b'"error"' in data:
        raise WrongResponseError(data[:300].decode("utf-8", "replace"))
    return _is_nats_acknowledgement(data.replace(b"PING\r\n", b""))


# --- gRPC (etcd): HTTP/2 of RFC 9113, with headers that RFC 7541 calls "literal, never indexed"

_DATA = 0
_HEADERS = 1
_SETTINGS = 4
_WINDOW_UPDATE = 8
_END_STREAM, _END_HEADERS = 1, 4
ETCD_TXN_PUTS = 40  # they fit into one frame of 16 KiB
_WINDOW_BYTES = 2**31 - 1  # the server never has to wait for the client


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


def _field(number: int, content: bytes) -> bytes:
    """Return a field of Protocol Buffers. Its length is below 2^14."""
    size = len(content)
    if size < 128:
        return b"%c%c%b" % (number << 3 | 2, size, content)
    return b"%c%c%c%b" % (number << 3 | 2, size & 127 | 128, size >> 7, content)


def _etcd_puts(numbers: Iterator[int]) -> Iterator[bytes]:
    return (_field(1, key) + _field(2, value) for key, value in _pairs(numbers))


def etcd_grpc(kind: str, numbers: Iterator[int]) -> Conversation:
    """Serializable ranges of one key, and puts."""
    if kind == "GET":  # field 7 says that this member may answer alone
        return _grpc("Range", (_field(1, key) + b"\x38\x01" for key, _ in _pairs(numbers)))
    return _grpc("Put", _etcd_puts(numbers))


def etcd_transactions(numbers: Iterator[int]) -> Conversation:
    """Transactions with ETCD_TXN_PUTS puts each, which fill etcd faster than single puts."""
    puts = (_field(2, _field(2, put)) for put in _etcd_puts(numbers))
    return _grpc("Txn", (b"".join(islice(puts, ETCD_TXN_PUTS)) for _ in count()))


def _grpc(method: str, messages: Iterator[bytes]) -> Conversation:
    window = struct.pack(">HI", 4, _WINDOW_BYTES)  # SETTINGS_INITIAL_WINDOW_SIZE
    greeting = (
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
        + _frame(_SETTINGS, 0, 0, window)
        + _frame(_WINDOW_UPDATE, 0, 0, struct.pack(">I", _WINDOW_BYTES - 65_535))
        + _frame(_SETTINGS, 1, 0, b"")
    )
    headers = {
        ":method": "POST",
        ":scheme": "http",
        ":path": f"/etcdserverpb.KV/{method}",
        ":authority": "etcd",
        "content-type": "application/grpc",
        "te": "trailers",
    }
    block = b"".join(
        b"\x10%c%b%c%b" % (len(name), name.encode(), len(text), text.encode())
        for name, text in headers.items()
    )

    def requests(_connection: int) -> Iterator[bytes]:
        for stream, message in zip(count(1, 2), messages, strict=False):
            body = struct.pack(">BI", 0, len(message)) + message
            yield _frame(_HEADERS, _END_HEADERS, stream, block) + _frame(
                _DATA, _END_STREAM, stream, body
            )

    return Conversation(requests, _grpc_ended, lambda _: greeting)


def _grpc_ended(data: bytes) -> bool:
    """Return whether `data` has the end of a stream. An error has no message before it."""
    at, has_message = 0, False
    while at + 9 <= len(data):
        kind, flags = data[at + 3], data[at + 4]
        end = at + 9 + int.from_bytes(data[at : at + 3], "big")
        if end > len(data):
            return False
        if kind == _DATA:
            has_message = True
        elif kind == _HEADERS and flags & _END_STREAM:
            if not has_message:
                raise WrongResponseError(f"an error of gRPC: {data[at:end]!r}")
            return True
        at = end
    return False
