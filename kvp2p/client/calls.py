"""The calls of `Client` and `AsyncClient`, written once and without I/O.

Decides: the request of each call, and what its response means.
In and out: each method is a generator of steps (`steps.py`). `clients.py` turns it into a method of
each client, with the same parameters and docstring.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import Any, Literal

from kvp2p.client.documents import (
    Change,
    Delete,
    PastVersion,
    Put,
    UrlToken,
    operation_document,
    past_version_of,
)
from kvp2p.client.failover import Nodes, target_of
from kvp2p.client.failures import RequestFailed, Unavailable
from kvp2p.client.pipelined import Found, KeyInfo, KeyPage, Namespace, Response
from kvp2p.client.pipelined.outcomes import key_page
from kvp2p.client.pipelined.request import Headers, put_headers
from kvp2p.client.steps import Deliver, Plan, Series
from kvp2p.client.watching import watch_events

Acknowledge = Literal["majority", "all"]


class Calls:
    """What a client can do. A namespace is a title or an id."""

    def __init__(self, nodes: Nodes, acknowledge: Acknowledge | None) -> None:
        self._nodes = nodes
        self._write_headers: Headers = (
            ((b"KV-Acknowledge", acknowledge.encode("ascii")),) if acknowledge else ()
        )

    def get(self, namespace: str, key: str, *, linearizable: bool = False) -> Plan[bytes | None]:
        """Return the value of a key, or None if the key does not exist.

        With `linearizable`, the read shows every write of any client that ended before this call.
        It needs the leader, and takes a round trip to it.
        """
        found = yield from self.find(namespace, key, linearizable=linearizable)
        return None if found is None else found.value

    def find(
        self,
        namespace: str,
        key: str,
        *,
        version: str | None = None,
        min_version: str | None = None,
        linearizable: bool = False,
    ) -> Plan[Found | None]:
        """Return the value of a key with its version, metadata and expiry, or None.

        With `version`, return that version from the history, or None if its value is gone. With
        `min_version`, the node first waits until it has that write, such as one of another client.
        `linearizable` works as in `get`.
        """
        try:
            target = target_of(namespace, key, version=version)
            response = yield from self._nodes.read(target, min_version, linearizable=linearizable)
            return Found(response)
        except RequestFailed as failure:
            if failure.code in ("key_not_found", "version_not_found"):
                return None
            raise

    def put(
        self,
        namespace: str,
        key: str,
        value: bytes | str,
        *,
        metadata: Any = None,
        expires_in_s: int | None = None,
        expires_at: int | None = None,
        if_version: str | None = None,
        if_exists: bool | None = None,
    ) -> Plan[str]:
        """Store a value, and return its version. Text is stored as UTF-8.

        `metadata` is anything that JSON can express, up to 1024 bytes. The key expires in
        `expires_in_s` (at least 60), or at the unix time `expires_at`. Raises ConditionFailed if
        the key does not have the version `if_version`, or does not meet `if_exists`.
        """
        headers = put_headers(metadata, if_version, if_exists is False, expires_in_s, expires_at)
        headers += _exists_header(if_version, if_exists)
        body = value.encode() if isinstance(value, str) else bytes(memoryview(value))
        return _version((yield from self._write("PUT", target_of(namespace, key), headers, body)))

    def delete(
        self,
        namespace: str,
        key: str,
        *,
        if_version: str | None = None,
        if_exists: bool | None = None,
    ) -> Plan[str]:
        """Delete a key, and return the version of the deletion.

        Conditions work as in `put`, but nodes reject `if_exists=False`.
        """
        headers = put_headers(None, if_version, if_exists is False, None, None)
        headers += _exists_header(if_version, if_exists)
        return _version((yield from self._write("DELETE", target_of(namespace, key), headers)))

    def write(self, namespace: str, operations: Iterable[Put | Delete]) -> Plan[str]:
        """Apply all operations or none, and return their common version.

        There may be 1 to 256 operations, with different keys and 192 KiB together. Raises
        ConditionFailed if one of the conditions is not met.
        """
        body = json.dumps([operation_document(one) for one in operations]).encode("ascii")
        return _version((yield from self._write("POST", target_of(namespace), (), body)))

    def list(
        self, namespace: str, prefix: str = "", *, linearizable: bool = False
    ) -> Series[KeyInfo]:
        """Yield all keys with a prefix, in byte order.

        `linearizable` works as in `get`, for each page of 1000 keys by itself.
        """
        cursor = None
        while True:
            page: KeyPage = yield from self.list_page(
                namespace, prefix, cursor=cursor, linearizable=linearizable
            )
            for key in page.keys:
                yield Deliver(key)
            if (cursor := page.cursor) is None:
                return

    def list_page(
        self,
        namespace: str,
        prefix: str = "",
        *,
        delimiter: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
        linearizable: bool = False,
    ) -> Plan[KeyPage]:
        """Return up to `limit` keys (at most 1000). Pass the page's `cursor` for the next page.

        With a `delimiter` such as "/", keys that have it after `prefix` are grouped in `prefixes`.
        `linearizable` works as in `get`.
        """
        query = {"prefix": prefix, "delimiter": delimiter, "limit": limit, "cursor": cursor}
        target = target_of(namespace, **query)
        return key_page(_document((yield from self._nodes.read(target, linearizable=linearizable))))

    def history(self, namespace: str, key: str) -> Series[PastVersion]:
        """Yield the versions of a key that the node still knows, newest first."""
        cursor = None
        while True:
            target = target_of(namespace, key, history=True, cursor=cursor)
            page = _document((yield from self._nodes.read(target)))
            for listed in page["versions"]:
                yield Deliver(past_version_of(listed))
            if page["list_complete"]:
                return
            cursor = page["cursor"]

    def watch(
        self,
        namespace: str,
        prefix: str = "",
        *,
        values: bool = False,
        after: str | None = None,
        skip_existing: bool = False,
        on_break: Callable[[Unavailable], object] | None = None,
    ) -> Series[Change]:
        """Yield a `put` for each key with a prefix, then `ready`, then every change in order.

        `values` adds values of up to 32 KiB. With `after`, the watch continues after the event that
        had this `position`. `skip_existing` leaves out the keys that exist already.

        After a break, the watch calls `on_break` for each failed connection, and continues at the
        next node. `ready` follows when it has caught up. Once it has begun, it retries without a
        time limit. It raises RequestFailed if its token or its namespace is gone.
        """

        def target_after(position: str | None) -> str:
            flags = {"watch": True, "values": values, "skip_existing": skip_existing}
            return target_of(namespace, **flags, prefix=prefix, after=position)

        return watch_events(self._nodes, target_after, after, on_break)

    def url_token(
        self, namespace: str, prefix: str = "", *, expires_in_s: int | None = None
    ) -> Plan[UrlToken]:
        """Return a token for a browser. It can get, list and watch the keys with a prefix, for 10
        to 3600 seconds (600 by default).
        """
        target = target_of(namespace, url_token=True, prefix=prefix, expires_in=expires_in_s)
        document = _document((yield from self._nodes.ask("POST", target)))  # it stores nothing
        return UrlToken(document["token"], document["expires_at"])

    def namespaces(self, *, linearizable: bool = False) -> Plan[tuple[Namespace, ...]]:
        """Return the namespaces that the token may see. `linearizable` works as in `get`."""
        document = _document((yield from self._nodes.read("/v1", linearizable=linearizable)))
        return tuple(Namespace(one["id"], one["title"]) for one in document["namespaces"])

    def create_namespace(self, title: str) -> Plan[Namespace]:
        """Create a namespace, or return the one that has this title."""
        response = yield from self._write("PUT", target_of(title))
        document = _document(response)
        return Namespace(document["id"], document["title"], created=response.status == 201)

    def delete_namespace(self, namespace: str) -> Plan[None]:
        """Delete a namespace with all its keys."""
        yield from self._write("DELETE", target_of(namespace))

    def _write(
        self, method: str, target: str, headers: Headers = (), body: bytes = b""
    ) -> Plan[Response]:
        return self._nodes.write(method, target, headers + self._write_headers, body)


def _exists_header(if_version: str | None, if_exists: bool | None) -> Headers:
    return ((b"If-Match", b"*"),) if if_exists and if_version is None else ()


def _version(response: Response) -> str:
    return response.headers.get(b"kv-version", b"").decode("ascii")


def _document(response: Response) -> Any:
    try:
        return json.loads(response.body)
    except ValueError as error:
        message = "the answer is not JSON, so it is not from a kvp2p node; check the address"
        raise RequestFailed("not_a_node", message, response.status) from error
