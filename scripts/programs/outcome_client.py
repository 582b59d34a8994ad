"""The client of the programs that load, test and measure kvp2p.

Unlike `kvp2p.Client`, it asks one node, adds no version to reads, and repeats no write. So checkers
see exactly what that node answered. It pipelines requests, and returns the outcome of a write as a
value. The rule for the outcome is that of `kvp2p.Client`. Reads raise RequestFailed.

Paths are never normalised: a key with `.`, `..` or `//` reaches the node unchanged.
"""

import json
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, ClassVar
from urllib.parse import quote, quote_from_bytes

import trio

from kvp2p.client import Found, KeyPage, Namespace, OutcomeUnknown, RequestFailed, Unavailable
from kvp2p.client.calls import put_headers
from kvp2p.client.errors import failure_of
from kvp2p.client.failover import LINEARIZABLE
from kvp2p.client.many_writes import key_ends
from kvp2p.client.steps import ConnectionLost, NotSent
from kvp2p.schema.documents import key_page
from kvp2p.schema.response import Headers, Response
from scripts.programs.pipelining import PipelineConfig, PipelinedConnection, PipelinedRequest

_NODE = "the node"


@dataclass(frozen=True, slots=True)
class Acked:
    """The write is committed: a majority of the voters has it on disk, or all if it asked for that.

    `version` (40 hex digits) can be passed as `if_match` or `min_version`. Some responses have no
    version; then it is "". `is_visible` is false if reads from this node do not show the write yet
    (`KV-Visible: pending`).
    """

    outcome: ClassVar[str] = "acked"
    version: str
    is_visible: bool = True


@dataclass(frozen=True, slots=True)
class Refused:
    """The write was not applied. `status` 0 and `code` `not_sent` mean that it was never sent."""

    outcome: ClassVar[str] = "refused"
    status: int
    code: str
    message: str
    retry_after_s: int = 0


@dataclass(frozen=True, slots=True)
class Unknown:
    """The write was sent, but may or may not have been applied. The client does not repeat it.

    `is_settled` is true after the 504 of a node: a linearizable read now shows the final outcome.
    Otherwise the write may still be applied until its deadline.
    """

    outcome: ClassVar[str] = "unknown"
    reason: str
    is_settled: bool = field(default=False, compare=False)


WriteOutcome = Acked | Refused | Unknown


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientConfig:
    """How many connections a client keeps, and what it does when it loses a connection.

    connects_at_once: open the connections at the start instead of with the first request.
    reconnects: open a lost connection again for the next request. Otherwise it stays closed until
    `reconnect` is called: reads on it raise Unavailable, and writes end as `Refused`.
    read_attempts_max: how often the client sends a read before it raises the failure. Values above
    1 need `reconnects`.
    acknowledge: when the cluster acknowledges the writes of this client: "majority" or "all" (the
    header KV-Acknowledge). None means the setting of the cluster.
    """

    connections: int = 1
    connects_at_once: bool = True
    reconnects: bool = False
    read_attempts_max: int = 1
    acknowledge: str | None = None
    connection: PipelineConfig = field(default_factory=PipelineConfig)

    def __post_init__(self) -> None:
        if self.connections < 1 or self.read_attempts_max < 1:
            raise ValueError("connections and read_attempts_max must be at least 1")
        if self.read_attempts_max > 1 and not self.reconnects:
            raise ValueError("read_attempts_max above 1 needs reconnects=True")


class OutcomeClient:
    """A client of one data port. Create it with `open_client`; any number of tasks may share it."""

    def __init__(
        self, nursery: trio.Nursery, data_url: str, token: str | None, config: ClientConfig
    ) -> None:
        self._nursery = nursery
        self._data_url = data_url
        self._token = token
        self._config = config
        self._write_headers: Headers = ()  # of every write
        if config.acknowledge is not None:
            self._write_headers = ((b"KV-Acknowledge", config.acknowledge.encode("ascii")),)
        self._connections: list[PipelinedConnection | None] = [None] * config.connections
        self._opening = [trio.Lock() for _ in range(config.connections)]
        self._next = 0
        self._paths: dict[str, bytes] = {}

    async def reconnect(self) -> None:
        """Open every closed connection. Raises Unavailable if the server cannot be reached."""
        try:
            for slot in range(len(self._connections)):
                await self._open(slot)
        except NotSent as lost:
            raise failure_of(lost, _NODE, is_write=False) from lost

    def close(self) -> None:
        """Close all connections. Unanswered writes end as `Unknown`, or as `Refused` if none of
        their bytes were sent.
        """
        for connection in self._connections:
            if connection is not None:
                connection.close()

    async def get(
        self,
        namespace: str,
        key: bytes | str,
        *,
        min_version: str | None = None,
        linearizable: bool = False,
    ) -> Found | None:
        """Return the value of a key, or None if the key does not exist.

        With `min_version`, the node first waits until it has that version. With `linearizable`, it
        waits until it has every write that ended before this call. Raises Unavailable if
        this takes too long.
        """
        request = _get(self._key_path(namespace, key), min_version, linearizable=linearizable)
        return _found(await self._read(request))

    async def get_many(
        self, namespace: str, keys: Sequence[bytes | str], *, min_version: str | None = None
    ) -> list[Found | None]:
        """Return the value of each key, in order. Raises the first failure.

        This takes less than half the processor time of single `get` calls. Failed reads are not
        repeated.
        """
        requests = [_get(self._key_path(namespace, key), min_version) for key in keys]
        try:
            connection = await self._connection()
        except NotSent as lost:
            raise failure_of(lost, _NODE, is_write=False) from lost
        return [_found(result) for result in await connection.request_many(requests)]

    async def head(
        self, namespace: str, key: bytes | str, *, min_version: str | None = None
    ) -> Response:
        """Send HEAD for a key and return the response, whatever its status.

        A 404 has no body, so it does not say whether the key or the namespace is missing.
        """
        target = self._key_path(namespace, key)
        return await self._read(_get(target, min_version)._replace(method=b"HEAD"))

    async def put(
        self,
        namespace: str,
        key: bytes | str,
        value: bytes,
        metadata: Any = None,
        *,
        if_match: str | None = None,
        if_none_match: bool = False,
        expires_in_s: int | None = None,
        expires_at: int | None = None,
    ) -> WriteOutcome:
        """Store a value, and optionally metadata: anything that JSON can express.

        The node refuses the write with 412 if the key does not have the version `if_match`, or if
        `if_none_match` is true and the key exists. `expires_in_s` (at least 60) overrides
        `expires_at` (unix seconds).
        """
        if_exists = False if if_none_match else None
        headers = put_headers(metadata, if_match, if_exists, expires_in_s, expires_at)
        return written(await self._write(b"PUT", self._key_path(namespace, key), headers, value))

    async def delete(
        self, namespace: str, key: bytes | str, *, if_match: str | None = None
    ) -> WriteOutcome:
        """Delete a key. Deleting a missing key is `Acked`, too. `if_match` works as in `put`."""
        headers: Headers = (
            () if if_match is None else ((b"If-Match", b'"%s"' % if_match.encode("ascii")),)
        )
        return written(await self._write(b"DELETE", self._key_path(namespace, key), headers, b""))

    async def write_atomically(
        self, namespace: str, operations: Sequence[Mapping[str, object]]
    ) -> WriteOutcome:
        """Apply all operations or none. `docs/reference/http-api.md` describes their fields."""
        body = json.dumps(operations).encode("ascii")
        return written(await self._write(b"POST", self._namespace_path(namespace), (), body))

    async def write_batch(
        self, namespace: str, operations: Sequence[Mapping[str, object]]
    ) -> list[WriteOutcome]:
        """Send operations as a batch, and return the outcome of each."""
        body = json.dumps(operations).encode("ascii")
        result = await self._write(b"POST", self._namespace_path(namespace) + b"?batch", (), body)
        whole = written(result)
        if not isinstance(whole, Acked):
            return [whole] * len(operations)
        assert isinstance(result, Response)
        return [
            Acked(end, whole.is_visible) if isinstance(end, str) else _failed(end)
            for end in key_ends(result, len(operations), _NODE)
        ]

    async def list_keys(
        self,
        namespace: str,
        prefix: bytes | str = b"",
        limit: int = 1000,
        cursor: str | None = None,
        *,
        linearizable: bool = False,
    ) -> KeyPage:
        """Return one page: up to `limit` keys that start with `prefix`.

        For the next page, pass the `cursor` of the previous page. `linearizable` works as in `get`.
        """
        target = self._namespace_path(namespace) + b"?limit=%d" % limit
        if prefix:
            target += b"&prefix=" + _quoted(prefix, safe="")
        if cursor is not None:
            target += b"&cursor=" + _quoted(cursor, safe="")
        return key_page(await self._read_json(_get(target, None, linearizable=linearizable)))

    async def create_namespace(self, title: str) -> Namespace | Refused | Unknown:
        """Create a namespace, or return the existing one with this title."""
        return created(await self._write(b"PUT", self._namespace_path(title), (), b""))

    async def delete_namespace(self, namespace: str) -> WriteOutcome:
        """Delete a namespace, by id or title, with all its keys."""
        target = self._namespace_path(namespace) + b"?recursive"
        return written(await self._write(b"DELETE", target, (), b""))

    async def list_namespaces(self) -> tuple[Namespace, ...]:
        """Return all namespaces that the token may see."""
        document = await self._read_json(PipelinedRequest(b"GET", b"/v1"))
        return tuple(Namespace(item["id"], item["title"]) for item in document["namespaces"])

    def _namespace_path(self, namespace: str) -> bytes:
        path = self._paths.get(namespace)
        if path is None:
            path = b"/v1/" + _quoted(namespace, safe="")
            # Cache a limited number of paths, because a program may use very many namespaces [I9].
            if len(self._paths) < 1024:
                self._paths[namespace] = path
        return path

    def _key_path(self, namespace: str, key: bytes | str) -> bytes:
        return self._namespace_path(namespace) + b"/" + _quoted(key, safe="/")

    async def _connection(self) -> PipelinedConnection:
        """Return one of the connections. Successive calls use them in turn."""
        slot = self._next = (self._next + 1) % len(self._connections)
        connection = self._connections[slot]
        if connection is not None and not (connection.is_closed and self._config.reconnects):
            return connection
        return await self._open(slot)

    async def _open(self, slot: int) -> PipelinedConnection:
        async with self._opening[slot]:
            connection = self._connections[slot]
            if connection is None or connection.is_closed:
                connection = await PipelinedConnection.open(
                    self._nursery, self._data_url, self._token, config=self._config.connection
                )
                self._connections[slot] = connection
            return connection

    async def _write(
        self, method: bytes, target: bytes, headers: Headers, body: bytes
    ) -> Response | ConnectionLost:
        """Send a write once [I10]. Return the response, or how the connection was lost."""
        try:
            connection = await self._connection()
            return await connection.request(method, target, (*headers, *self._write_headers), body)
        except ConnectionLost as lost:
            return lost

    async def _read(self, request: PipelinedRequest) -> Response:
        for _ in range(self._config.read_attempts_max - 1):
            try:
                return await (await self._connection()).request(*request)
            except ConnectionLost:
                continue  # safe to repeat: a read changes nothing
        try:
            return await (await self._connection()).request(*request)
        except ConnectionLost as lost:
            raise failure_of(lost, _NODE, is_write=False) from lost

    async def _read_json(self, request: PipelinedRequest) -> Any:
        response = await self._read(request)
        if response.status != 200:
            raise failure_of(response, _NODE, is_write=False)
        return json.loads(response.body)


@asynccontextmanager
async def open_client(
    data_url: str, token: str | None = None, *, config: ClientConfig | None = None
) -> AsyncIterator[OutcomeClient]:
    """Open a client of `data_url` (`http://host:port`), and close it at the end of the block.

    Raises Unavailable if the server cannot be reached. With `config.reconnects`, or without
    `config.connects_at_once`, the first request fails instead.
    """
    config = config or ClientConfig()
    try:
        async with trio.open_nursery() as nursery:
            client = OutcomeClient(nursery, data_url, token, config)
            try:
                if config.connects_at_once:
                    await client.reconnect()
            except Unavailable:
                if not config.reconnects:
                    raise
            yield client
            client.close()
    except BaseExceptionGroup as group:
        # The tasks of the connections raise nothing, so the exception comes from the caller's
        # block. Raise it without the group.
        if len(group.exceptions) == 1:
            raise group.exceptions[0] from group.exceptions[0].__cause__
        raise


def _quoted(text: bytes | str, *, safe: str) -> bytes:
    """Percent-encode every byte except `safe` and the unreserved characters of RFC 3986."""
    return (quote(text, safe) if isinstance(text, str) else quote_from_bytes(text, safe)).encode(
        "ascii"
    )


def _get(target: bytes, min_version: str | None, *, linearizable: bool = False) -> PipelinedRequest:
    headers = LINEARIZABLE if linearizable else ()
    if min_version is not None:
        headers += ((b"KV-Min-Version", min_version.encode("ascii")),)
    return PipelinedRequest(b"GET", target, headers)


def _found(result: Response | ConnectionLost) -> Found | None:
    if isinstance(result, Response) and result.status == 200:
        return Found(result)
    failure = failure_of(result, _NODE, is_write=False)
    if isinstance(failure, RequestFailed) and failure.code == "key_not_found":
        return None
    raise failure


def written(result: Response | ConnectionLost) -> WriteOutcome:
    """Return the outcome of a write."""
    if isinstance(result, Response) and 200 <= result.status < 300:
        version = result.headers.get(b"kv-version", b"").decode("ascii", "replace")
        return Acked(version, is_visible=result.headers.get(b"kv-visible") != b"pending")
    return _failed(failure_of(result, _NODE, is_write=True))


def _failed(failure: RequestFailed | OutcomeUnknown) -> Refused | Unknown:
    if isinstance(failure, OutcomeUnknown):
        return Unknown(failure.reason, is_settled=not failure.wait_s)
    return Refused(failure.status, failure.code, failure.message, failure.retry_after_s)


def created(result: Response | ConnectionLost) -> Namespace | Refused | Unknown:
    """Return the outcome of the creation of a namespace."""
    outcome = written(result)
    if not isinstance(outcome, Acked):
        return outcome
    assert isinstance(result, Response)
    document = json.loads(result.body)
    return Namespace(document["id"], document["title"], result.status == 201, outcome.version)
