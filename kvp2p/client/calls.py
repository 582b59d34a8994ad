"""The calls of `Client` and `AsyncClient`: the request of each, and what its response means.

A blocking and an async client would need each call twice, with all its retries. So the calls are
written once, in the style known as sans-IO. Each method is a generator that yields steps, such as
"send this request" (`steps.py`), and gets their results back. `client.py` performs the steps, and
turns each generator into a method of each client, with the same parameters and docstring.
"""

import builtins
import json
import math
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from itertools import starmap
from typing import IO, Any, Literal, cast
from urllib.parse import quote, urlencode

import msgspec
from msgspec import UNSET

from kvp2p.client import steps
from kvp2p.client.errors import NotArrived, RequestFailed, Unavailable, failure_of
from kvp2p.client.failover import PAUSE_S_MAX, Nodes, target_of
from kvp2p.client.idempotency import KeyedWrite
from kvp2p.client.many_writes import ManyWrites
from kvp2p.client.steps import FileBody, Plan, Series
from kvp2p.client.watching import ValueFetcher, watch_events
from kvp2p.core.data.row import VALUE_HEADERS
from kvp2p.core.ids import LOOKS_LIKE_ID
from kvp2p.core.limits import ATOMIC_BYTES_MAX, BUCKET_THRESHOLD_BYTES_DEFAULT, VALUE_BYTES_MAX
from kvp2p.schema.admin_documents import (
    EdgeList,
    EdgeSettings,
    Health,
    ListedMember,
    NodeStatus,
    SiteList,
    SiteSettings,
)
from kvp2p.schema.admin_requests import EdgeChangeRequest, EpochRequest, SiteRequest
from kvp2p.schema.documents import (
    Arrival,
    Change,
    Found,
    KeyDelete,
    KeyIncrement,
    KeyInfo,
    KeyOperation,
    KeyPage,
    KeyPut,
    Namespace,
    NamespaceSites,
    PageAt,
    PastVersion,
    SiteAccess,
    UrlToken,
    WrittenVersion,
    key_page,
    operation_document,
    page_at,
    past_version_of,
)
from kvp2p.schema.outbox_documents import OutboxPage, Queued, QueuedWrite
from kvp2p.schema.response import Headers, OnProgress, Response

Acknowledge = Literal["majority", "all"]
_GET_MANY_ATTEMPTS = 5  # guess: large values seldom change
_WAIT_STEP_S = 1  # each request of a wait brings its progress
_STATES = ("applied", "waiting", "unknown", "rejected")  # of two copies, the earlier state counts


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
        """Return the value of a key with its version, metadata, headers and expiry, or None.

        With `version`, return that version from the history, or None if its value is gone. With
        `min_version`, the node first waits until it has that write, such as one of another client.
        If a recovery has dropped it, the call raises RequestFailed `version_lost`.
        `linearizable` works as in `get`.
        """
        try:
            target = target_of(namespace, key, version=version, raw=True)
            response = yield from self._nodes.read(
                namespace, target, min_version, linearizable=linearizable
            )
            return _found(response)
        except RequestFailed as failure:
            if failure.code in ("key_not_found", "version_not_found"):
                return None
            raise

    def get_many(
        self,
        namespace: str,
        keys: Iterable[str],
        *,
        large_values: bool = True,
        linearizable: bool = False,
    ) -> Plan[dict[str, KeyInfo]]:
        """Read up to 100 keys as of one moment. Return the existing ones, each with its `value`.

        Each large value takes a request of its own. If one has changed by then, the call begins
        again, and after a few attempts raises Unavailable. Without `large_values`, such keys, and
        those after the first MiB, have only a `size`. `linearizable` works as in `get`.
        """
        if isinstance(keys, str):
            raise TypeError("keys must be a list of keys, not one text")
        if not (query := "&".join(f"key={quote(key, safe='')}" for key in keys)):
            return {}
        for _ in range(_GET_MANY_ATTEMPTS):
            target = f"{target_of(namespace)}?{query}"
            response = yield from self._nodes.read(namespace, target, linearizable=linearizable)
            found = {}
            for key in key_page(_document(response), response.lag_s).keys:
                whole = (yield from self._with_value(namespace, key)) if large_values else key
                if whole is None or whole.version != key.version:
                    break
                found[key.name] = whole
            else:
                return found
        raise Unavailable("changed_meanwhile", "large values changed while they were read; retry")

    def _with_value(self, namespace: str, key: KeyInfo) -> Plan[KeyInfo | None]:
        """Return a listed key with its value. For a large value, this may be a newer state."""
        if key.value is not None:
            return key
        fetched = yield from self.find(namespace, key.name, min_version=key.version)
        if fetched is None:
            return None
        return KeyInfo(
            key.name,
            fetched.version,
            fetched.metadata,
            fetched.expires_at,
            fetched.headers,
            fetched.value,
            fetched.lag_s,
            len(fetched.value),
        )

    def download(
        self,
        namespace: str,
        key: str,
        write: Callable[[bytes], object],
        *,
        min_version: str | None = None,
        linearizable: bool = False,
        on_progress: OnProgress | None = None,
    ) -> Plan[KeyInfo | None]:
        """Pass a value in parts to `write`, such as the method of a file. Return its version,
        metadata and expiry, or None if the key does not exist.

        If the connection ends within the value, the call raises Unavailable, and the parts so far
        are not the whole value. The options work as in `find` and `put`.
        """
        try:
            response = yield from self._nodes.read(
                namespace,
                target_of(namespace, key, raw=True),
                min_version,
                linearizable=linearizable,
                is_stream=True,
            )
        except RequestFailed as failure:
            if failure.code == "key_not_found":
                return None
            raise
        head = _found(response)
        done = 0
        total = int(response.headers.get(b"content-length", 0))
        while part := (yield steps.Receive()):
            if isinstance(part, steps.ConnectionLost):
                lost = f"the connection was lost after {done} of {total} bytes: {part.reason}"
                raise Unavailable("connection_lost", lost)
            write(part)
            done += len(part)
            if on_progress is not None:
                on_progress(done, total)
        return KeyInfo(
            key, head.version, head.metadata, head.expires_at, head.headers, lag_s=head.lag_s
        )

    def put(
        self,
        namespace: str,
        key: str,
        value: bytes | str | IO[bytes],
        *,
        metadata: Any = None,
        headers: Mapping[str, str] | None = None,
        expires_in_s: int | None = None,
        expires_at: int | None = None,
        if_version: str | None = None,
        if_exists: bool | None = None,
        on_progress: OnProgress | None = None,
        idempotency_key: str | None = None,
    ) -> Plan[WrittenVersion]:
        """Store a value, and return its version. Text is stored as UTF-8.

        A seekable binary file is sent in parts, from its position to its end. After each part,
        `on_progress` gets the bytes that are done and the total; if it raises after the last part,
        the value may be stored. If the file changes its size meanwhile, nothing is stored, and
        FileChanged is raised.

        `metadata` is anything that JSON can express, up to 1024 bytes. The key expires in
        `expires_in_s` seconds, or at the unix time `expires_at`. Raises ConditionFailed if
        the key does not have the version `if_version`, or does not meet `if_exists`.

        `headers` may have `content-type`, `content-encoding` and `cache-control`. The value keeps
        them, and a browser gets them with it.

        `idempotency_key` works as in `write`, and limits the value to 192 KiB. The client makes one
        only if the put has a condition, and its value has at most 16 KiB.
        """
        sent = put_headers(metadata, if_version, if_exists, expires_in_s, expires_at)
        for name, text in (headers or {}).items():
            if name.lower() not in VALUE_HEADERS:
                raise ValueError(f"a value keeps {', '.join(VALUE_HEADERS)}, but not {name!r}")
            sent += ((name.encode(), text.strip().encode()),)
        body = _body_of(value, on_progress)
        if idempotency_key is not None and len(body) > ATOMIC_BYTES_MAX:
            limit = f"with an idempotency key, the limit is {ATOMIC_BYTES_MAX}"
            raise RequestFailed("value_too_large", f"the value has {len(body)} bytes; {limit}")
        keyed = None
        # A key would keep a larger value out of the bucket, if its namespace uses that.
        if idempotency_key is not None or len(body) <= BUCKET_THRESHOLD_BYTES_DEFAULT:
            keyed = _keyed_write(namespace, idempotency_key, if_version, if_exists)
        if keyed and isinstance(body, FileBody):  # a file may change between two attempts
            body = b"".join(body)
        target = target_of(namespace, key)
        return _version((yield from self._write("PUT", target, sent, body, keyed)))

    def delete(
        self,
        namespace: str,
        key: str,
        *,
        if_version: str | None = None,
        if_exists: bool | None = None,
        idempotency_key: str | None = None,
    ) -> Plan[WrittenVersion]:
        """Delete a key, and return the version of the deletion.

        Conditions and `idempotency_key` work as in `put`, but nodes reject `if_exists=False`.
        """
        headers = put_headers(None, if_version, if_exists, None, None)
        keyed = _keyed_write(namespace, idempotency_key, if_version, if_exists)
        target = target_of(namespace, key)
        return _version((yield from self._write("DELETE", target, headers, keyed=keyed)))

    def put_many(
        self, namespace: str, values: Mapping[str, bytes | str] | Iterable[KeyPut]
    ) -> Plan[dict[str, str]]:
        """Store any number of values of any size, and return the version of each key.

        Pass a mapping, or an `KeyPut` for each key to give it options. The call is not atomic:
        a key that is refused does not stop the others. Unless all are written, it raises
        BatchIncomplete, which has the outcome of each key. A title is looked up once, at the start;
        that may raise RequestFailed.
        """
        puts = starmap(KeyPut, values.items()) if isinstance(values, Mapping) else values
        return self._write_many(namespace, puts)

    def delete_many(self, namespace: str, keys: Iterable[str | KeyDelete]) -> Plan[dict[str, str]]:
        """Delete any number of keys, and return the version of each deletion.

        An `KeyDelete` gives a key a condition. Errors are those of `put_many`.
        """
        if isinstance(keys, str):
            raise TypeError("keys must be a list of keys, not one text")
        deletes = (KeyDelete(key) if isinstance(key, str) else key for key in keys)
        return self._write_many(namespace, deletes)

    def _write_many(
        self, namespace: str, operations: Iterable[KeyPut | KeyDelete]
    ) -> Plan[dict[str, str]]:
        many = ManyWrites(self._nodes, self._write_headers, operations)
        if many.keys and not LOOKS_LIKE_ID.fullmatch(namespace):
            namespace = yield from self.namespace_id(namespace, linearizable=True)

        def put_large(put: KeyPut) -> Plan[WrittenVersion]:
            return self.put(
                namespace,
                put.key,
                put.value,
                metadata=put.metadata,
                headers=put.headers,
                expires_in_s=put.expires_in_s,
                expires_at=put.expires_at,
                if_version=put.if_version,
                if_exists=put.if_exists,
            )

        return (yield from many.send(namespace, put_large))

    def write(
        self,
        namespace: str,
        operations: Iterable[KeyOperation],
        *,
        idempotency_key: str | None = None,
    ) -> Plan[WrittenVersion]:
        """Apply all operations or none, and return their common version, with the new `values` of
        the counters.

        There may be 1 to 256 operations, with different keys and 192 KiB together. Raises
        ConditionFailed if one of the conditions is not met.

        For 10 minutes, a repetition with the same `idempotency_key`, such as a UUID, changes
        nothing, and gets the first result. Without one, the client makes one for its own retries.
        """
        body, keyed = _atomic_write(namespace, operations, idempotency_key, is_queued=False)
        response = yield from self._write("POST", target_of(namespace), (), body, keyed)
        return _atomic_version(response)

    def queue(
        self,
        namespace: str,
        operations: Iterable[KeyOperation],
        *,
        idempotency_key: str | None = None,
        copies: int = 1,
    ) -> Plan[Queued | WrittenVersion]:
        """Let an edge store an atomic write, also without an uplink. A member just does the write.

        Reads do not show a `Queued` write yet. `acknowledge` does not apply. `idempotency_key`
        works as in `write`, but for 30 days. After OutcomeUnknown, the write may be queued, and be
        applied at any later time: repeat it with the `idempotency_key` of the error.

        With `copies=2`, a second edge among the addresses stores the write, too. The call succeeds
        if one edge has it, and `copies` of the result says how many have confirmed it.
        """
        if copies < 1:
            raise ValueError(f"copies is {copies}; it must be at least 1")
        nodes, target = self._nodes, target_of(namespace)
        body, keyed = _atomic_write(namespace, operations, idempotency_key, is_queued=True)
        response = yield from nodes.queue(target, body, keyed)
        if response.status != 202:
            return _atomic_version(response)
        queued, first = _written(response, Queued), nodes.queuing
        edges = {queued.edge}  # two addresses may lead to one edge
        for node in range(len(nodes.urls)):
            if node != first and len(edges) < copies:
                copy = yield from nodes.queue_copy(node, target, body, keyed)
                with suppress(RequestFailed):
                    edges |= {_typed(_document(copy), Queued).edge} if copy else set()
        queued.copies = len(edges)
        return queued

    def queued_writes(
        self,
        namespace: str,
        prefix: str = "",
        *,
        states: Iterable[str] = ("waiting", "applied"),
        on_failure: Callable[[RequestFailed], object] | None = None,
    ) -> Series[QueuedWrite]:
        """Yield the queued writes that have a key with a prefix, from all edges among the
        addresses, oldest first. The copies of a write count once.

        `states` may also have `rejected` and `unknown`. If an address fails, and is not known to be
        a member, the call raises its error. With `on_failure`, it passes the error to this function
        instead, and lists the writes of the other edges. It raises if no edge answers.
        """
        if not (wanted := set(states)) <= set(_STATES):
            raise ValueError(f"states must be a list of some of {', '.join(_STATES)}")
        query = {"namespace": namespace, "prefix": prefix, "state": ",".join(_STATES)}
        pages: list[OutboxPage] = []
        failure = RequestFailed("edge_required", "no address is an edge with an outbox; name one")
        for node in range(len(self._nodes.urls)):
            try:
                pages += yield from self._outbox_at(node, query)
            except RequestFailed as error:
                if on_failure is None:
                    raise
                on_failure(failure := error)
        if not pages:
            raise failure
        for write in _each_once(write for page in pages for write in page.writes):
            if write.state in wanted:
                yield steps.Deliver(write)

    def _outbox_at(self, node: int, query: dict[str, str]) -> Plan[builtins.list[OutboxPage]]:
        """Return all pages of one address. A member has none."""
        pages: list[OutboxPage] = []
        while response := (yield from self._nodes.read_outbox_at(node, urlencode(query))):
            pages.append(page := _typed(_document(response), OutboxPage))
            _require_same_edge(pages[0].edge, page)
            if page.cursor is None:
                break
            query = query | {"cursor": page.cursor}
        return pages

    def queued_write(self, write_id: str) -> Plan[QueuedWrite]:
        """Return the state of a queued write. Raises RequestFailed `write_not_found`."""
        response = yield from self._nodes.ask_outbox("GET", _last_segment(write_id))
        return _typed(_document(response), QueuedWrite)

    def outbox(
        self, *, state: str | None = None, namespace: str = "", prefix: str = ""
    ) -> Series[OutboxPage]:
        """Yield pages with the queued writes of one edge that its reads do not show.

        With `state`, they have the writes in this state instead. `namespace` and `prefix` select
        the writes that have such a key.
        """
        given = {"state": state, "namespace": namespace, "prefix": prefix}
        query, edge = {name: value for name, value in given.items() if value}, None
        while True:
            response = yield from self._nodes.ask_outbox("GET", f"?{urlencode(query)}")
            page = _typed(_document(response), OutboxPage)
            _require_same_edge(edge or page.edge, page)
            yield steps.Deliver(page)
            if page.cursor is None:
                return
            query["cursor"], edge = page.cursor, page.edge

    def retry_queued(self, write_id: str) -> Plan[Queued]:
        """Queue a rejected or unknown write again. An unknown one may then be applied twice."""
        response = yield from self._nodes.ask_outbox("POST", f"{_last_segment(write_id)}/retry")
        return _written(response, Queued)

    def drop_queued(self, write_id: str) -> Plan[None]:
        """Remove a rejected or unknown write for good."""
        yield from self._nodes.ask_outbox("DELETE", _last_segment(write_id))

    def increment(
        self,
        namespace: str,
        key: str,
        by: int = 1,
        *,
        expires_in_s: int | None = None,
        idempotency_key: str | None = None,
    ) -> Plan[int]:
        """Add to a counter, and return its new value. The token must also be allowed to read.

        An absent key counts as 0, and gets the lifetime `expires_in_s`. A counter that exists keeps
        its expiry. Raises RequestFailed `not_a_counter` if the value is no whole number.
        `idempotency_key` works as in `write`.
        """
        operation = KeyIncrement(key, by, expires_in_s=expires_in_s)
        version = yield from self.write(namespace, [operation], idempotency_key=idempotency_key)
        return version.values[key]

    def list(
        self, namespace: str, prefix: str = "", *, values: bool = False, linearizable: bool = False
    ) -> Series[KeyInfo]:
        """Yield all keys with a prefix, in byte order.

        `values` adds the values; each large one takes a request of its own.
        `linearizable` works as in `get`, for each page of 1000 keys by itself.
        """
        cursor = None
        while True:
            page: KeyPage = yield from self.list_page(
                namespace, prefix, cursor=cursor, values=values, linearizable=linearizable
            )
            for key in page.keys:
                whole = (yield from self._with_value(namespace, key)) if values else key
                if whole is not None:
                    yield steps.Deliver(whole)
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
        values: bool = False,
        linearizable: bool = False,
    ) -> Plan[KeyPage]:
        """Return up to `limit` keys (at most 1000). Pass the page's `cursor` for the next page.

        With a `delimiter` such as "/", keys that have it after `prefix` are grouped in `prefixes`.
        `values` adds all but large values. `linearizable` works as in `get`.
        """
        target = target_of(
            namespace, prefix=prefix, delimiter=delimiter, limit=limit, cursor=cursor, values=values
        )
        response = yield from self._nodes.read(namespace, target, linearizable=linearizable)
        return key_page(_document(response), response.lag_s)

    def history(self, namespace: str, key: str, *, authors: bool = False) -> Series[PastVersion]:
        """Yield the versions of a key that the node still knows, newest first.

        With `authors`, a member asks all members who wrote them. That may take 4 s for each 100.
        """
        cursor = None
        while True:
            target = target_of(namespace, key, history=True, authors=authors, cursor=cursor)
            page = _document((yield from self._nodes.read(namespace, target)))
            for listed in page["versions"]:
                yield steps.Deliver(past_version_of(listed))
            if page["list_complete"]:
                return
            cursor = page["cursor"]

    def list_at(
        self,
        namespace: str,
        at: int | str,
        prefix: str = "",
        *,
        changed: bool = False,
        values: bool = False,
        cursor: str | None = None,
    ) -> Plan[PageAt]:
        """Return a page of the keys as they were at a time in unix milliseconds, or at a version.

        With `changed`, it has only the keys that differ now. `values` adds all but large
        values, to `now` only where it differs. `find` reads any value by its version.
        Raises RequestFailed `history_too_short` unless the node knows the exact state.
        """
        target = target_of(
            namespace, at=str(at), changed=changed, values=values, prefix=prefix, cursor=cursor
        )
        return page_at(_document((yield from self._nodes.read(namespace, target))))

    def watch(
        self,
        namespace: str,
        prefix: str = "",
        *,
        values: bool = False,
        large_values: bool = True,
        after: str | None = None,
        skip_existing: bool = False,
        on_break: Callable[[Unavailable], object] | None = None,
    ) -> Series[Change]:
        """Yield a `put` for each key with a prefix, then `ready`, then every change in order.

        `values` adds the values. Each one over 32 KiB takes a request of its own, and its event is
        left out if the key has changed again by then. Without `large_values`, such events have no
        value. With `after`, the watch continues after the event that had this `position`.
        `skip_existing` leaves out the keys that exist already.

        After a break, the watch calls `on_break` for each failed connection, and continues at the
        best node. `ready` follows when it has caught up. Once it has begun, it retries without a
        time limit. It raises RequestFailed if its token or its namespace is gone. If another
        namespace gets the title, `reset` and its keys follow.
        """

        def target_after(position: str | None) -> str:
            return target_of(
                namespace,
                watch=True,
                values=values,
                skip_existing=skip_existing,
                prefix=prefix,
                after=position,
            )

        events = watch_events(self._nodes, target_after, after, on_break)
        if values and large_values:
            return ValueFetcher(self._nodes, namespace, on_break).add_to(events)
        return events

    def wait(
        self,
        namespace: str,
        version: str | None = None,
        *,
        site: str | None = None,
        timeout_s: float = 60,
        on_progress: Callable[[Arrival], object] | None = None,
    ) -> Plan[Arrival]:
        """Wait until each member, and each edge that holds the namespace, shows all its writes up
        to a version, large values included. Without `version`, wait for all writes so far.

        `site` chooses the edges by their site; `*` matches any text. `on_progress` is called about
        once a second. Raises NotArrived after `timeout_s`. This needs a member, and a token that
        may read or write in the namespace. After the first answer, the call retries failures
        until its time is over.
        """
        deadline = time.monotonic() + timeout_s
        arrival = None
        while True:
            step_s = math.ceil(min(_WAIT_STEP_S, max(0, deadline - time.monotonic())))
            try:
                arrival = yield from self._arrival(namespace, version, site, step_s)
            except Unavailable as failure:
                pause_s = max(PAUSE_S_MAX, failure.retry_after_s)
                if arrival is None or time.monotonic() + pause_s >= deadline:
                    raise
                yield steps.Pause(pause_s)
                continue
            if on_progress is not None:
                on_progress(arrival)
            if arrival.complete:
                return arrival
            if time.monotonic() >= deadline:
                raise NotArrived(arrival)
            namespace, version = arrival.namespace, arrival.version

    def arrival(
        self, namespace: str, version: str | None = None, *, site: str | None = None
    ) -> Plan[Arrival]:
        """Return which nodes have confirmed a version so far. The parameters are those of `wait`.

        Unless a client waits, an edge confirms a write only with its next report, within 30 s.
        """
        return self._arrival(namespace, version, site, 0)

    def _arrival(
        self, namespace: str, version: str | None, site: str | None, timeout_s: int
    ) -> Plan[Arrival]:
        fields = {"namespace": namespace, "version": version, "site": site, "timeout": timeout_s}
        query = urlencode({name: value for name, value in fields.items() if value is not None})
        return _typed(_document((yield from self._nodes.ask("GET", f"/wait?{query}"))), Arrival)

    def url_token(
        self,
        namespace: str,
        prefix: str | None = None,
        *,
        key: str | None = None,
        expires_in_s: int | None = None,
    ) -> Plan[UrlToken]:
        """Return a token for a browser. It can get, list and watch the keys with a prefix, for 10
        to 3600 seconds (600 by default). With `key`, it can only get that key.
        """
        if key == "":
            raise RequestFailed("bad_key", "the key is empty")
        if prefix == "":
            raise RequestFailed("bad_query", "the prefix is empty; to open all keys, leave it out")
        target = target_of(
            namespace, url_token=True, prefix=prefix, key=key, expires_in=expires_in_s
        )
        document = _document((yield from self._nodes.ask("POST", target)))  # it stores nothing
        return UrlToken(document["token"], document["expires_at"])

    def namespaces(self, *, linearizable: bool = False) -> Plan[tuple[Namespace, ...]]:
        """Return the namespaces that the token may read. `linearizable` works as in `get`."""
        listed, target = [], "/v1"
        while target:
            page = _document((yield from self._nodes.read(None, target, linearizable=linearizable)))
            listed += page["namespaces"]
            target = f"/v1?cursor={page['cursor']}" if "cursor" in page else ""
        return tuple(
            Namespace(
                fields["id"],
                fields["title"],
                bucket_threshold=fields.get("bucket_threshold", 0),
                has_flags=fields.get("has_flags", False),
                history_since_ms=fields.get("history_since_ms"),
                history_room_bytes=fields.get("history_room_bytes"),
            )
            for fields in listed
        )

    def namespace_id(self, namespace: str, *, linearizable: bool = False) -> Plan[str]:
        """Return the id of a namespace. Unlike a title, an id never passes to another namespace.

        `linearizable` works as in `get`.
        """
        return (yield from self.find_namespace(namespace, linearizable=linearizable)).id

    def find_namespace(self, namespace: str, *, linearizable: bool = False) -> Plan[Namespace]:
        """Return one namespace as `namespaces` does. The token must read or write there."""
        target = f"/v1?name={quote(namespace, safe='')}"
        document = _document(
            (yield from self._nodes.read(namespace, target, linearizable=linearizable))
        )
        return _typed(document.get("namespaces"), tuple[Namespace])[0]

    def create_namespace(self, title: str) -> Plan[Namespace]:
        """Create a namespace, or return the one that has this title."""
        response = yield from self._nodes.write(
            "PUT", target_of(title), self._write_headers, b"", may_exist=True
        )
        found = _written(response, Namespace)
        version = response.headers.get(b"kv-version", b"").decode("ascii", "replace")
        return Namespace(found.id, found.title, response.status == 201, version)

    def delete_namespace(self, namespace: str) -> Plan[WrittenVersion]:
        """Delete a namespace with all its keys, and return the version of the deletion.

        `kvp2p namespace undelete` can bring it back, by default for seven days.
        """
        return _version((yield from self._write("DELETE", target_of(namespace, recursive=True))))

    def health(self) -> Plan[Health]:
        """Return the name, the ids and the address of a node. This needs no token."""
        response = yield from self._nodes.ask("GET", "/healthz", has_token=False)
        return _typed(_document(response), Health)

    def status(self) -> Plan[NodeStatus]:
        """Return the state of a node. This needs an admin token."""
        return _typed((yield from self.admin("GET", "/status")), NodeStatus)

    def members(self) -> Plan[builtins.list[ListedMember]]:
        """Return the members that a node knows, ordered by name. This needs an admin token."""
        document = yield from self.admin("GET", "/members")
        members = _typed(document.get("members"), list[ListedMember])
        return sorted(members, key=lambda member: (member.name, member.node_id))

    def sites(self, *, linearizable: bool = False) -> Plan[builtins.list[SiteSettings]]:
        """Return the sites with their rights, ordered by name. This needs an admin token."""
        response = yield from self._nodes.read(None, "/admin/v1/sites", linearizable=linearizable)
        return _typed(_document(response), SiteList).sites

    def namespace_sites(
        self, namespace: str, *, linearizable: bool = False
    ) -> Plan[builtins.list[SiteAccess]]:
        """Return the sites that hold or may write a namespace. The token must read all of it."""
        target = f"/sites?{urlencode({'namespace': namespace})}"
        response = yield from self._nodes.read(None, target, linearizable=linearizable)
        return _typed(_document(response), NamespaceSites).sites

    def set_site(
        self,
        name: str,
        *,
        read: Iterable[str] = (),
        write: Iterable[str] = (),
        write_only: Iterable[str] = (),
        queue: Iterable[str] | None = None,
        write_prefixes: Mapping[str, Iterable[str]] | None = None,
    ) -> Plan[SiteSettings]:
        """Create a site, or replace all its rights. This needs an admin token.

        Without `queue`, a site keeps that right, and can lose no other. `queue=[]` withdraws it.
        `write_prefixes` limits the writes to a pattern, as in `{"sales": ["{site}/"]}`. Without
        it, a site keeps its prefixes.
        """
        rights = _site_request(read, write, write_only, queue, write_prefixes)
        return _typed((yield from self.admin("PUT", _path("sites", name), rights)), SiteSettings)

    def grant_to_site(
        self,
        site: str,
        *,
        read: Iterable[str] = (),
        write: Iterable[str] = (),
        write_only: Iterable[str] = (),
        queue: Iterable[str] = (),
        write_prefixes: Mapping[str, Iterable[str]] | None = None,
    ) -> Plan[SiteSettings]:
        """Add rights to a site, or create it with them. This needs an admin token."""
        rights = _site_request(read, write, write_only, queue, write_prefixes)
        path = f"{_path('sites', site)}/grant"
        return _typed((yield from self.admin("POST", path, rights)), SiteSettings)

    def remove_site(self, name: str) -> Plan[None]:
        """Remove a site without edges, and revoke its join tokens. This needs an admin token."""
        yield from self.admin("DELETE", _path("sites", name))

    def edges(self, *, site: str | None = None, linearizable: bool = False) -> Plan[EdgeList]:
        """Return the edges with their last reports, ordered by name. This needs an admin token."""
        query = "" if site is None else f"?site={quote(site, safe='')}"
        found = yield from self.admin("GET", f"/edges{query}", linearizable=linearizable)
        return _typed(found, EdgeList)

    def set_edge(
        self, name: str, *, site: str | None = None, forget_after_s: int | None = None
    ) -> Plan[EdgeSettings]:
        """Change the settings of an edge that are not None, and return all of them.

        This needs an admin token.
        """
        changes = EdgeChangeRequest(
            site=UNSET if site is None else site,
            forget_after_s=UNSET if forget_after_s is None else forget_after_s,
        )
        return _typed((yield from self.admin("PUT", _path("edges", name), changes)), EdgeSettings)

    def remove_edge(self, name: str) -> Plan[None]:
        """Remove an edge from the cluster for good. This needs an admin token."""
        yield from self.admin("DELETE", _path("edges", name))

    def rewind_edges(self, epoch: str, *, resend: bool = True) -> Plan[None]:
        """Let each edge drop its data if it has writes that the present epoch lacks.

        `epoch` must be that of `edges()`. Without `resend`, the edges do not send the queued
        writes again that this epoch has lost. This needs an admin token.
        """
        yield from self.admin("POST", "/rewind-edges", EpochRequest(epoch, resend))

    def adopt_edges(self, epoch: str, *, resend: bool = True) -> Plan[None]:
        """Let the edges of the original follow this cluster, which was restored from an archive.

        `epoch` must be that of `edges()`. Without `resend`, the edges do not send the queued
        writes again that this epoch has lost. This needs an admin token.
        """
        yield from self.admin("POST", "/adopt-edges", EpochRequest(epoch, resend))

    def admin(
        self, method: str, path: str, document: object = None, *, linearizable: bool = False
    ) -> Plan[dict[str, Any]]:
        """Send a request to /admin/v1 plus `path`, and return the JSON of the response, or {}.

        Paths below /leader/ act on the node that gets them, so they need a client of one node.
        With `linearizable`, the node first waits until it has all earlier writes.
        """
        if path.startswith("/leader/") and len(self._nodes.urls) > 1:
            raise ValueError(f"{path} concerns one node; use a client that has only this node")
        body = (
            b"" if document is None else json.dumps(msgspec.to_builtins(document)).encode("ascii")
        )
        is_write = method != "GET"
        target = f"/admin/v1{path}"
        headers = ((b"KV-Consistency", b"linearizable"),) if linearizable else ()
        response = yield from self._nodes.ask(method, target, headers, body, is_write=is_write)
        try:
            return {} if response.status == 204 else _document(response)
        except RequestFailed:
            raise failure_of(response, "the server", is_write=is_write) from None

    def _write(
        self,
        method: str,
        target: str,
        headers: Headers = (),
        body: bytes | FileBody = b"",
        keyed: KeyedWrite | None = None,
    ) -> Plan[Response]:
        return self._nodes.write(method, target, headers + self._write_headers, body, keyed=keyed)


def _site_request(
    read: Iterable[str],
    write: Iterable[str],
    write_only: Iterable[str],
    queue: Iterable[str] | None,
    write_prefixes: Mapping[str, Iterable[str]] | None,
) -> SiteRequest:
    given = write_prefixes or {}
    if any(isinstance(texts, str) for texts in (read, write, write_only, queue, *given.values())):
        raise TypeError("each right must be a list of patterns or prefixes, not one text")
    queued = UNSET if queue is None else tuple(queue)
    prefixes = UNSET if write_prefixes is None else {name: [*given[name]] for name in given}
    return SiteRequest(tuple(read), tuple(write), tuple(write_only), queued, prefixes)


def _path(kind: str, name: str) -> str:
    return f"/{kind}{_last_segment(name)}"


def _last_segment(name: str) -> str:
    return "/" + quote(name, safe="").replace(".", "%2E")  # `..` must not leave the path


def put_headers(
    metadata: Any,
    if_version: str | None,
    if_exists: bool | None,
    expires_in_s: int | None,
    expires_at: int | None,
) -> Headers:
    """Return the headers for the metadata, the condition and the expiry of a write."""
    headers: list[tuple[bytes, bytes]] = []
    if metadata is not None:
        headers.append(
            (b"KV-Metadata", json.dumps(metadata, separators=(",", ":")).encode("ascii"))
        )
    if if_version is not None:
        headers.append((b"If-Match", b'"%s"' % if_version.encode("ascii")))
    elif if_exists:
        headers.append((b"If-Match", b"*"))
    if if_exists is False:
        headers.append((b"If-None-Match", b"*"))
    if expires_in_s is not None:
        headers.append((b"KV-Expires-In", b"%d" % expires_in_s))
    if expires_at is not None:
        headers.append((b"KV-Expires-At", b"%d" % expires_at))
    return tuple(headers)


def _body_of(value: bytes | str | IO[bytes], on_progress: OnProgress | None) -> bytes | FileBody:
    if isinstance(value, str):
        return value.encode()
    with suppress(TypeError):  # a file is no buffer
        return bytes(memoryview(cast("bytes", value)))
    if not hasattr(value, "seek"):
        raise TypeError(f"a value must be bytes, text or a binary file, not {type(value).__name__}")
    body = FileBody(cast("IO[bytes]", value), on_progress)
    # A node would close the connection during the upload, which may destroy its answer.
    if len(body) > VALUE_BYTES_MAX:
        message = f"the value has {len(body)} bytes; the limit is {VALUE_BYTES_MAX}"
        raise RequestFailed("value_too_large", message)
    return body if len(body) else b""


def _found(response: Response) -> Found:
    if b"kv-version" not in response.headers:
        message = "the answer has no version, so it is not from a kvp2p node; check the address"
        raise RequestFailed("not_a_node", message, response.status)
    return Found(response)


def _version(response: Response) -> WrittenVersion:
    """Return the version of an acknowledged write. Only a node knows that it is committed."""
    if b"kv-version" not in response.headers:
        raise failure_of(response, "the server", is_write=True)
    version = WrittenVersion(response.headers[b"kv-version"].decode("ascii", "replace"))
    version.is_visible = response.headers.get(b"kv-visible") != b"pending"
    return version


def _keyed_write(
    namespace: str, key: str | None, if_version: str | None, if_exists: bool | None
) -> KeyedWrite | None:
    """Return None for a put or a delete that has neither an idempotency key nor a condition."""
    if key is None and if_version is None and if_exists is None:
        return None
    return KeyedWrite(namespace, key, checks_only_versions=if_exists is None)


def _atomic_write(
    namespace: str, operations: Iterable[KeyOperation], key: str | None, *, is_queued: bool
) -> tuple[bytes, KeyedWrite]:
    documents = [*map(operation_document, operations)]
    only_versions = all("if_exists" not in document for document in documents)
    keyed = KeyedWrite(namespace, key, checks_only_versions=only_versions, is_queued=is_queued)
    return json.dumps(documents).encode("ascii"), keyed


def _require_same_edge(edge: str, page: OutboxPage) -> None:
    if page.edge != edge:
        raise Unavailable("changed_meanwhile", f"{page.edge} answered for {edge}; retry")


def _each_once(copies: Iterable[QueuedWrite]) -> list[QueuedWrite]:
    """Return one copy of each write to a namespace, in the order of their first copies."""
    writes: dict[object, QueuedWrite] = {}
    for copy in sorted(copies, key=lambda copy: copy.queued_at_ms):
        keys = frozenset(operation["key"] for operation in copy.operations)
        name = (copy.idempotency_key, keys) if copy.idempotency_key else copy.id
        known = writes.get(name, copy)
        writes[name] = min(known, copy, key=lambda write: _STATES.index(write.state))
    return [*writes.values()]


def _atomic_version(response: Response) -> WrittenVersion:
    version = _version(response)
    version.values = _written(response, dict[str, Any]).get("values", {})
    return version


def _written[T](response: Response, kind: type[T]) -> T:
    """Return the answer to a write. An invalid one leaves the outcome unknown."""
    try:
        return _typed(_document(response), kind)
    except RequestFailed:
        raise failure_of(response, "the server", is_write=True) from None


def _document(response: Response) -> dict[str, Any]:
    with suppress(ValueError):
        if isinstance(document := json.loads(response.body), dict):
            return document
    message = "the answer is not JSON, so it is not from a kvp2p node; check the address"
    raise RequestFailed("not_a_node", message, response.status)


def _typed[T](document: object, kind: type[T]) -> T:
    try:
        return msgspec.convert(document, kind)
    except msgspec.ValidationError as error:
        message = f"the answer is not from a kvp2p node ({error}); check the address"
        raise RequestFailed("not_a_node", message) from error
