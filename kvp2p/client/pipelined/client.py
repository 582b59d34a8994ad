"""The operations of the data port, over one or a few pipelined connections.

Decides: how a key becomes a path, and which connection sends a request.
Keeps true: a write is sent at most once [I10]. A read is sent at most `read_attempts_max` times.
At most `connections` times `pipeline_depth_max` requests are unanswered [I9].
In and out: keys and values in, outcomes (`outcomes.py`) out. Reads raise `ClientError`.

Paths are never normalised: a key with `.`, `..` or `//` reaches the node unchanged.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote, quote_from_bytes

import trio

from kvp2p.client.pipelined.connection import Connection, ConnectionConfig, Request
from kvp2p.client.pipelined.failures import ConnectionLost, NotSent
from kvp2p.client.pipelined.outcomes import (
    Found,
    KeyPage,
    Namespace,
    Refused,
    Unknown,
    WriteOutcome,
    created,
    is_missing_key,
    key_page,
    read_failure,
    written,
)
from kvp2p.client.pipelined.request import LINEARIZABLE, Headers, put_headers
from kvp2p.client.pipelined.response import Response
from kvp2p.client.pipelined.streaming import StreamedValue, streamed_get, streamed_put


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientConfig:
    """How many connections a client keeps, and what it does when it loses a connection.

    connects_at_once: open the connections at the start instead of with the first request.
    reconnects: open a lost connection again for the next request. Otherwise it stays closed until
    `reconnect` is called: reads on it raise `NotSent`, and writes end as `Refused`.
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
    connection: ConnectionConfig = field(default_factory=ConnectionConfig)

    def __post_init__(self) -> None:
        if self.connections < 1 or self.read_attempts_max < 1:
            raise ValueError("connections and read_attempts_max must be at least 1")
        if self.read_attempts_max > 1 and not self.reconnects:
            raise ValueError("read_attempts_max above 1 needs reconnects=True")


class Client:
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
        self._connections: list[Connection | None] = [None] * config.connections
        self._opening = [trio.Lock() for _ in range(config.connections)]
        self._next = 0
        self._paths: dict[str, bytes] = {}

    async def reconnect(self) -> None:
        """Open every closed connection. Raises `NotSent` if the server cannot be reached."""
        for slot in range(len(self._connections)):
            await self._open(slot)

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
        waits until it has every write that ended before this call. Raises `ReadUnavailable` if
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
        found: list[Found | None] = []
        for result in await (await self._connection()).request_many(requests):
            if isinstance(result, ConnectionLost):
                raise result
            found.append(_found(result))
        return found

    async def get_each(
        self, namespace: str, keys: Sequence[bytes | str], take: Callable[[int, Found | None], None]
    ) -> None:
        """Call `take(index, value)` for each key, in order, as the values arrive.

        Only one value is in memory at a time. After the first failure, the client drops all further
        values. It raises the failure when the last response has arrived.
        """
        requests = [_get(self._key_path(namespace, key), None) for key in keys]

        def take_result(index: int, result: Response | ConnectionLost) -> None:
            if isinstance(result, ConnectionLost):
                raise result
            take(index, _found(result))

        await (await self._connection()).request_each(requests, take_result)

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
        headers = put_headers(metadata, if_match, if_none_match, expires_in_s, expires_at)
        return written(await self._write(b"PUT", self._key_path(namespace, key), headers, value))

    async def put_from(
        self,
        namespace: str,
        key: bytes | str,
        source: Iterable[bytes],
        value_bytes: int,
        metadata: Any = None,
        *,
        if_match: str | None = None,
        if_none_match: bool = False,
        expires_in_s: int | None = None,
        expires_at: int | None = None,
        on_sent: Callable[[], None] = lambda: None,
    ) -> WriteOutcome:
        """Store a large value, part by part, over a separate connection. The other parameters
        work as in `put`.

        `source` must yield parts that have `value_bytes` bytes together, and at least one byte.
        Otherwise nothing is stored, and ValueError is raised. Further parts are ignored. `on_sent`
        is called just before the last part is sent. If the connection is lost earlier, nothing was
        stored, and the outcome is `Refused`.
        """
        headers = put_headers(metadata, if_match, if_none_match, expires_in_s, expires_at)
        result = await streamed_put(
            self._data_url,
            self._token,
            self._key_path(namespace, key),
            (*headers, *self._write_headers),
            source,
            value_bytes,
            on_sent,
            self._config.connection,
        )
        return result if isinstance(result, Refused) else written(result)

    @asynccontextmanager
    async def open_value(
        self,
        namespace: str,
        key: bytes | str,
        *,
        min_version: str | None = None,
        linearizable: bool = False,
    ) -> AsyncIterator[StreamedValue | None]:
        """Open a value, to read it part by part over a separate connection. Yields None if the key
        does not exist.

        `next_part` raises `ConnectionLost` if the node closes the connection before the end of the
        value. `min_version` and `linearizable` work as in `get`.
        """
        request = _get(self._key_path(namespace, key), min_version, linearizable=linearizable)
        reading = streamed_get(
            self._data_url, self._token, request.target, request.headers, self._config.connection
        )
        async with reading as value:
            if isinstance(value, StreamedValue):
                yield value
            else:
                _found(value)  # raises an error, except for a missing key
                yield None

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
        """Apply all operations or none. `docs/http-api.md` describes their fields."""
        body = json.dumps(operations).encode("ascii")
        return written(await self._write(b"POST", self._namespace_path(namespace), (), body))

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
        return written(await self._write(b"DELETE", self._namespace_path(namespace), (), b""))

    async def list_namespaces(self) -> tuple[Namespace, ...]:
        """Return all namespaces that the token may see."""
        document = await self._read_json(Request(b"GET", b"/v1"))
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

    async def _connection(self) -> Connection:
        """Return one of the connections. Successive calls use them in turn."""
        slot = self._next = (self._next + 1) % len(self._connections)
        connection = self._connections[slot]
        if connection is not None and not (connection.is_closed and self._config.reconnects):
            return connection
        return await self._open(slot)

    async def _open(self, slot: int) -> Connection:
        async with self._opening[slot]:
            connection = self._connections[slot]
            if connection is None or connection.is_closed:
                connection = await Connection.open(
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

    async def _read(self, request: Request) -> Response:
        for _ in range(self._config.read_attempts_max - 1):
            try:
                return await (await self._connection()).request(*request)
            except ConnectionLost:
                continue  # safe to repeat: a read changes nothing
        return await (await self._connection()).request(*request)

    async def _read_json(self, request: Request) -> Any:
        response = await self._read(request)
        if response.status != 200:
            raise read_failure(response)
        return json.loads(response.body)


@asynccontextmanager
async def open_client(
    data_url: str, token: str | None = None, *, config: ClientConfig | None = None
) -> AsyncIterator[Client]:
    """Open a client of `data_url` (`http://host:port`), and close it at the end of the block.

    Raises `NotSent` if the server cannot be reached. With `config.reconnects`, or without
    `config.connects_at_once`, the first request fails instead.
    """
    config = config or ClientConfig()
    try:
        async with trio.open_nursery() as nursery:
            client = Client(nursery, data_url, token, config)
            try:
                if config.connects_at_once:
                    await client.reconnect()
            except NotSent:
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


def _get(target: bytes, min_version: str | None, *, linearizable: bool = False) -> Request:
    headers = LINEARIZABLE if linearizable else ()
    if min_version is not None:
        headers += ((b"KV-Min-Version", min_version.encode("ascii")),)
    return Request(b"GET", target, headers)


def _found(response: Response) -> Found | None:
    if response.status == 200:
        return Found(response)
    if is_missing_key(response):
        return None
    raise read_failure(response)
