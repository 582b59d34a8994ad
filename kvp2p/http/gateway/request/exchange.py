"""One request and its response.

In and out: `routes.py` creates an exchange from the head of a request, and the parser adds the
body. A handler, or the outcome of the write, sets the response.
"""

from binascii import hexlify
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple, Protocol

from kvp2p.core.data.operations import Operation
from kvp2p.core.data.row import ROW_HEAD_BYTES, ROW_START, ROW_VERSION
from kvp2p.core.errors import RequestError, StoreError
from kvp2p.core.ids import NamespaceId, Version
from kvp2p.core.limits import VALUE_BYTES_MAX
from kvp2p.http.cloudflare.errors import CloudflareError
from kvp2p.http.gateway.connection.response_sender import ResponseSender
from kvp2p.http.gateway.request.client_address import Sender
from kvp2p.http.gateway.request.headers import HeaderFields
from kvp2p.http.gateway.response.downloads import Download
from kvp2p.http.gateway.response.responses import HEADS, VALUE
from kvp2p.runtime.cache.value_stream import ValueStream
from kvp2p.runtime.tokens.fair_shares import Holder
from kvp2p.schema.error_statuses import value_too_large
from kvp2p.schema.validation.json_text import ascii_metadata
from kvp2p.schema.validation.value_headers import DEFAULT_LINES

Response = bytes | Download | ValueStream
# The errors that a handler may raise. Each becomes a response.
REFUSALS: Final = (RequestError, CloudflareError, StoreError)


class Route(Enum):
    """The kinds of paths. `docs/reference/http-api.md` lists them."""

    KEY = auto()
    HISTORY = auto()  # a key with `?history`
    VERSION = auto()  # a key with `?version=`
    NAMESPACE = auto()
    KEYS = auto()  # a namespace with `?key=`
    PAST = auto()  # a namespace with `?at=`
    DELETED = auto()  # a namespace with `?deleted`
    CHANGES = auto()  # a namespace with `?changes`
    WATCH = auto()  # a namespace with `?watch`
    URL_TOKEN = auto()  # a namespace with `?url_token`
    BATCH = auto()  # a namespace with `?batch`
    NAMESPACES = auto()
    HEALTH = auto()
    READINESS = auto()
    PROXY = auto()  # Miniflare's path, without its envelope or without a namespace
    BINDING_KEY = auto()
    BINDING_LIST = auto()
    BINDING_BULK = auto()
    REST_VALUE = auto()
    REST_METADATA = auto()
    REST_KEYS = auto()
    REST_OTHER = auto()
    FLAG = auto()
    ALL_FLAGS = auto()
    FLAG_EVENTS = auto()
    FLAG_TRIAL = auto()
    ADMIN = auto()  # also the console, the metrics, and signing in
    WAIT = auto()
    OUTBOX = auto()
    NONE = auto()

    __hash__ = object.__hash__  # faster than the hash of Enum; every request uses it


BINDING: Final = frozenset({Route.BINDING_KEY, Route.BINDING_LIST, Route.BINDING_BULK})
REST: Final = frozenset({Route.REST_VALUE, Route.REST_METADATA, Route.REST_KEYS, Route.REST_OTHER})
EVALUATIONS: Final = frozenset({Route.FLAG, Route.ALL_FLAGS})
EVENT_STREAMS: Final = frozenset({Route.WATCH, Route.FLAG_EVENTS})
NATIVE_WRITES: Final = frozenset({Route.KEY, Route.NAMESPACE, Route.BATCH})
FORWARDED_WITH_CORS: Final = frozenset({Route.WAIT, Route.OUTBOX})
FORWARDED: Final = FORWARDED_WITH_CORS | {Route.REST_OTHER, Route.ADMIN}  # to the api process
_OF_OTHER_STANDARDS: Final = BINDING | REST | EVALUATIONS | {Route.PROXY}


class BodySink(Protocol):
    """Gets a body while it arrives: an `Upload` to the node, or a `Forwarding`."""

    @property
    def is_full(self) -> bool: ...

    @property
    def wait_deadline(self) -> float: ...

    def begin(self) -> None: ...

    def feed(self, part: bytes) -> None: ...

    def finish(self) -> None: ...

    def advance(self) -> None: ...

    def client_finished(self) -> None: ...

    def close(self) -> None: ...


class EventSource(Protocol):
    """Sends an endless body: a `Watcher`."""

    def start(self, sender: ResponseSender, on_closed: Callable[[], None]) -> None: ...

    def end(self, error: RequestError) -> None: ...

    def close(self) -> None: ...


class ValueFormat(NamedTuple):
    """How a protocol answers the GET of a key.

    `metadata` and `expiry` are the formats of their header lines; b"" sends none. `lines` are
    further header lines. `missing` returns the response for a key without a value. `is_outdated`
    returns whether the format may no longer be right for a request like the one that chose it.
    `headers` turns the stored header lines of a value into those of the response.
    """

    metadata: bytes
    expiry: bytes
    lines: bytes
    missing: Callable[[Exchange], bytes]
    is_ascii: bool = False  # whether the metadata must be escaped
    is_outdated: Callable[[], object] | None = None
    headers: Callable[[bytes], bytes] | None = None
    default_lines: bytes = DEFAULT_LINES  # sent if `headers` provides no lines

    def response(self, row: bytes, value_bytes: int | None = None) -> bytes:
        """Return the 200 for a row. With `value_bytes`, return only the head for such a value."""
        _, _, metadata_bytes, expires_at = ROW_START.unpack_from(row)
        version = hexlify(row[ROW_VERSION])
        value_at = ROW_HEAD_BYTES + metadata_bytes
        lines = self.lines
        kind = self.default_lines
        if metadata_bytes and self.metadata:
            metadata, _, header_lines = row[ROW_HEAD_BYTES:value_at].partition(b"\n")
            if metadata:
                lines += self.metadata % (ascii_metadata(metadata) if self.is_ascii else metadata)
            if header_lines and self.headers:
                kind = self.headers(header_lines)
        if expires_at:
            lines += self.expiry % expires_at
        value = b"" if value_bytes else row[value_at:]
        return VALUE % (HEADS[200], kind, value_bytes or len(value), version, version, lines, value)


class KeyOutcome(NamedTuple):
    """How one key of a batch has ended: with its new version, or with an error."""

    key: bytes
    is_delete: bool
    result: Version | RequestError


class Exchange:
    """A request, and its response once it is known.

    `namespace` and `key` are still percent-encoded. A URL without a `?` has no `query`.
    `authorization` is None on a port that needs no token. Most requests keep the defaults of the
    class, which cost no time.
    """

    account = b""  # in a path of the REST API
    head = b""  # as the client sent it
    sender = Sender()  # the client, or a proxy
    arrived_at = 0.0  # when the end of the request reached this machine, in monotonic seconds
    is_write = is_key_write = False
    is_received = True  # whether the whole request has arrived. The response waits for that
    is_abandoned = has_url_token = is_repetition = False
    closes = False  # whether the connection ends after the response
    body: bytes | None = b""  # the value, if the body is a form. None: it was dropped
    body_bytes = value_bytes = 0  # they differ if the body is a form
    form_metadata: bytes | None = None
    holder: Holder | None = None  # whose share of the memory the body uses
    upload: BodySink | None = None
    # Creates the operation of a value that is uploaded.
    operation_of: Callable[[Exchange], Operation] | None = None
    to_bucket = False  # whether its value is stored in the bucket
    # Submits the write. It is called when all earlier writes have ended.
    held_write: Callable[[], None] | None = None
    error: RequestError | CloudflareError | None = None  # found before the handler runs
    keys: Sequence[bytes] = ()  # the keys of a bulk get, or the keys that an atomic write puts
    deleted_keys: Sequence[bytes] = ()
    counters: Sequence[bytes] = ()  # the keys that an atomic write increments
    key_outcomes: Sequence[KeyOutcome] = ()  # of a batch
    version: Version | None = None  # of a write that was acknowledged
    name_line = b""  # the header KV-Namespace, for the response to a native write of keys
    # What the GET of a key has used: its namespace, its format, and `TokenChecker.generation`.
    read: tuple[NamespaceId, ValueFormat, int] | None = None
    response: bytes | None = None
    stream: Download | ValueStream | None = None  # the body that follows `response`, if it is large
    watcher: EventSource | None = None  # sends the body that follows `response`
    stop_waiting: Callable[[], None] | None = None  # ends the wait of a read at once
    observer: Callable[[Exchange], None] | None = None  # is called even if the client has gone
    count_body: Callable[[], None] | None = None  # counts the bytes of a request that is dropped
    on_response: Callable[[], None] | None = None

    def __init__(
        self,
        method: bytes,
        route: Route,
        fields: HeaderFields,
        namespace: bytes = b"",
        key: bytes = b"",
        query: bytes | None = None,
    ) -> None:
        self.method = method
        self.route = route
        self.fields = fields
        self.authorization: bytes | None = fields.authorization
        self.namespace = namespace
        self.key = key
        self.query = query
        if method != b"GET" and (
            method in {b"PUT", b"DELETE"} or (method == b"POST" and route is Route.NAMESPACE)
        ):
            self.is_write = True
            self.is_key_write = bool(key)

    @property
    def address(self) -> str:
        """The client's IP address."""
        return self.sender.client_of(self.head)

    @property
    def has_idempotency_key(self) -> bool:
        """The protocols of Cloudflare and OpenFeature lack Idempotency-Key, so they ignore it."""
        return self.fields.idempotency_key is not None and (
            self.route not in _OF_OTHER_STANDARDS or b"kv-idempotency-key" in self.fields.values
        )

    def value(self) -> bytes:
        """Return the body, or b"" if it is uploaded in chunks. Raises one of REFUSALS."""
        if self.error is not None:
            raise self.error
        if self.value_bytes > VALUE_BYTES_MAX:
            raise value_too_large(self.value_bytes)
        if self.body is None and self.upload is None:
            # When the head of the request arrived, this node did not have the token yet, so it
            # dropped the body. The token has arrived since.
            raise RequestError("not_ready", "the token was unknown when the request began; retry")
        return self.body or b""

    def end(self, response: Response) -> None:
        """Set the response. Call this only once."""
        assert self.response is None
        if isinstance(response, bytes):
            self.response = response
        else:
            self.response = response.head
            self.stream = response
            if self.is_abandoned:
                response.close()
        if self.observer is not None:
            self.count_body = None
            self.observer(self)
        if self.on_response is not None:
            self.on_response()

    def abandon(self) -> None:
        """Drop the exchange: the response will not be sent."""
        self.is_abandoned = True
        self.held_write = None
        count_body, self.count_body = self.count_body, None  # it refers to this exchange
        if count_body is not None:
            count_body()
        if self.stop_waiting is not None:
            self.stop_waiting()
        if self.stream is not None:
            self.stream.close()
        if self.upload is not None:
            self.upload.close()
