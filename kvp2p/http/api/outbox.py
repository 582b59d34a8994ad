"""The routes under /outbox: the state of queued writes, and the retry or the drop of failed ones.

Decides: who may see and change a write. That is the token that has queued it, and each token that
may read and write its keys. An edge is not trusted, so no route needs an admin token.
Keeps true: a write keeps its id when it is applied, so the pages of a list have it once.
A retry leaves the failed writes and joins the waiting ones in one transaction, so a crash cannot
lose the write [O1]. It is checked like a new write, and its title is looked up again.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final, NamedTuple
from urllib.parse import quote

from msgspec import structs
from starlette.requests import Request
from starlette.responses import Response

from kvp2p.core.data.operations import Put, without_version
from kvp2p.core.data.outbox import WRITE_ID_BYTES, OutboxEntry, WriteId, key_from_id
from kvp2p.core.data.system_rows import Permission, Token
from kvp2p.core.edges.outbox.store import FAILED, KEPT, WAITING, find_entry, find_run, outbox_state
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import NamespaceId, Version
from kvp2p.core.limits import WRITE_DEADLINE_MS
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.http.api.admin.permissions import ClusterPermissions
from kvp2p.http.api.json_responses import begin_write, json_response, require_acked
from kvp2p.runtime.ipc.messages import LocalDropWrite
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.ipc.pending_requests import OutcomeWaiter
from kvp2p.runtime.outbox_listing import (
    STATES,
    describe_entry,
    entries_in,
    named_namespace,
    origin_of,
    state_of_entry,
)
from kvp2p.runtime.tokens.token_check import KEYS_LATER
from kvp2p.schema.outbox_documents import (
    OutboxOrigin,
    OutboxPage,
    OutboxSummary,
    Queued,
    QueuedWrite,
)
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.reads.replica import View
from kvp2p.store.tables.store_format import format_in

_ID: Final = re.compile(f"[0-9a-f]{{{2 * WRITE_ID_BYTES}}}")
_PAGE_BYTES: Final = 256 * 1024  # a page ends when it has read so much; guess
_UNSTORED: Final = "the leader has judged it, but the disk of this edge is too full for the outcome"
_NOT_FOUND: Final = (
    "this edge has no such write for this token. It was queued at another edge, was retried or "
    "dropped, was applied long ago, or damage has destroyed its id; see `kvp2p outbox list`"
)


class _Query(NamedTuple):
    """What a list asks for. Without `states`, `entries_in` chooses the applied writes."""

    states: frozenset[str]
    namespace: str
    prefix: bytes
    start: bytes

    def selects(self, entry: OutboxEntry, namespace: NamespaceId | None) -> bool:
        """Return whether the list has a write. `namespace` is the id of `self.namespace`."""
        if self.states and state_of_entry(entry) not in self.states:
            return False
        if not entry.operations:
            return True  # damage has destroyed it, so it may have had any key
        if self.namespace not in ("", named_namespace(entry)) and (
            entry.operations[0].namespace != namespace
        ):
            return False
        return any(operation.key.startswith(self.prefix) for operation in entry.operations)


class OutboxRoutes:
    """The routes under /outbox."""

    def __init__(self, permissions: ClusterPermissions, node: NodeClient) -> None:
        self._permissions = permissions
        self._replica = permissions.replica
        self._node = node

    @contextmanager
    def _view(self, request: Request) -> Iterator[tuple[View, Token]]:
        with self._permissions.view_for_any_token(request) as (view, token):
            if not token.has(Permission.WRITE):
                message = f"the token {token.name!r} needs the permission write for the outbox"
                raise RequestError("forbidden", message)
            if not view.is_edge:
                raise RequestError(
                    "edge_required",
                    f"{self._replica.node_name} is a member, and only edges have an outbox; ask "
                    "the edge. `kvp2p edge list` shows at which edges writes wait",
                )
            yield view, token

    async def list(self, request: Request) -> OutboxPage:  # async is required by Endpoints
        """Return a page of the writes that the query selects, and that the token may see."""
        with self._view(request) as (view, token):
            query = _parse_query(request)
            namespace = self._id_of(view, token, query.namespace)
            page = self._empty_page(view.transaction)
            page.origin = _origin(view.transaction)
            size = 0
            for write, entry in entries_in(view.transaction, query.states, query.start):
                if size >= _PAGE_BYTES:
                    page.cursor = write.hex()
                    break
                size += entry.size + len(entry.message)
                if query.selects(entry, namespace) and _may_see(token, entry):
                    page.writes.append(self._described(token, write, entry))
        return page

    def _described(self, token: Token, write: WriteId, entry: OutboxEntry) -> QueuedWrite:
        if state_of_entry(entry) == "waiting" and write <= self._node.readiness.judged_upto:
            entry = structs.replace(entry, message=_UNSTORED)
        elif not _allows(token, Permission.READ, entry):
            entry = structs.replace(entry, message=without_version(entry.message))
        return describe_entry(write, entry)

    def _id_of(self, view: View, token: Token, title_or_id: str) -> NamespaceId | None:
        """Return the id of a namespace, or None. Writes outlast their namespace and its rights."""
        with suppress(RequestError):
            segment = quote(title_or_id, safe="").encode()
            return self._permissions.used_namespace(view, token, segment).namespace
        return None

    def _empty_page(self, txn: ReadTransaction) -> OutboxPage:
        state = outbox_state(txn)
        age_ms = max(0, int(self._replica.now() * 1_000) - state.oldest_ms) if state.waiting else 0
        summary = OutboxSummary(waiting=state.waiting, failed=state.failed, age_ms=age_ms)
        return OutboxPage(edge=self._replica.node_name, summary=summary, writes=[], cursor=None)

    async def show(self, request: Request) -> QueuedWrite:  # async is required by Endpoints
        """Return the state of one write."""
        with self._view(request) as (view, token):
            txn = view.transaction
            write = _write_in_path(request)
            kept, version = find_entry(txn, KEPT, write), _applied_version(txn, write)
            if version is None:
                return self._described(token, write, _entry(txn, token, write))
            if txn.epoch.has_dropped(version):
                raise RequestError(
                    "version_lost",
                    "the write was applied, but a recovery of the cluster may have dropped it; "
                    "check its keys",
                )
        if kept is not None and _may_see(token, kept):
            return describe_entry(write, kept)
        return QueuedWrite(id=write.hex(), state="applied", min_version=version.hex())

    async def retry(self, request: Request) -> Response:
        """Queue a rejected or unknown write again, with a new id, behind the waiting ones."""
        with self._view(request) as (view, token):
            write = _write_in_path(request)
            entry = _failed_entry(view.transaction, token, write)
            if entry.idempotency_key is None:
                entry = structs.replace(entry, idempotency_key=key_from_id(write))
            entry = self._as_new(view, token, entry)
        begin_write(request)
        waiter = OutcomeWaiter()
        self._node.queue_nowait(entry, waiter, replaces=write)
        outcome = await waiter.wait()
        require_acked(outcome)
        queued = Queued(id=outcome.message, edge=self._replica.node_name)
        return json_response(queued, 202, {"Location": f"/outbox/{queued.id}"})

    def _as_new(self, view: View, token: Token, entry: OutboxEntry) -> OutboxEntry:
        if not entry.operations:
            raise RequestError("bad_request", "damage has destroyed this write; drop it")
        segment = quote(named_namespace(entry), safe="").encode()
        authorize = partial(self._permissions.namespace, view, token, segment)
        found = authorize(Permission.WRITE, [operation.key for operation in entry.operations])
        if any(isinstance(put, Put) and put.is_increment for put in entry.operations):
            authorize(Permission.READ, KEYS_LATER)
        operations = tuple(
            structs.replace(operation, namespace=found.namespace) for operation in entry.operations
        )
        key = entry.idempotency_key and structs.replace(entry.idempotency_key, is_retry=True)
        return OutboxEntry(
            operations, token.account, token.token_id, idempotency_key=key, lost_ms=entry.lost_ms
        )

    async def drop(self, request: Request) -> Response:
        """Remove a rejected or unknown write."""
        with self._view(request) as (view, token):
            write = _write_in_path(request)
            _failed_entry(view.transaction, token, write)
        begin_write(request)
        command = partial(LocalDropWrite, write=write)
        require_acked(await self._node.admin_command(command, WRITE_DEADLINE_MS))
        return Response(status_code=204, headers={"Cache-Control": "no-store"})


def _origin(txn: StoreReadTransaction) -> OutboxOrigin | None:
    assert txn.enrolment is not None, "only edges have an outbox"
    store_format = format_in(txn.tables).version
    found = origin_of(txn.enrolment, txn.edge_progress, txn.identity.cluster, store_format)
    return found[1] if found else None


def _parse_query(request: Request) -> _Query:
    query = request.query_params
    states = frozenset(query["state"].split(",") if "state" in query else ())
    cursor = query.get("cursor", "")
    if not states.issubset(STATES):
        message = f"state must be one or more of {', '.join(STATES)}, separated by commas"
        raise RequestError("bad_query", message)
    if cursor and not _ID.fullmatch(cursor):
        raise RequestError("bad_cursor", "the cursor must be that of the page before")
    prefix = query.get("prefix", "").encode()
    return _Query(states, query.get("namespace", ""), prefix, bytes.fromhex(cursor))


def _write_in_path(request: Request) -> WriteId:
    text = request.path_params["write_id"]
    if not _ID.fullmatch(text):
        message = f"the id of a queued write has {2 * WRITE_ID_BYTES} lower-case hex digits"
        raise RequestError("bad_request", message)
    return WriteId(bytes.fromhex(text))


def _allows(token: Token, permission: Permission, entry: OutboxEntry) -> bool:
    keys = [operation.key for operation in entry.operations]
    return bool(keys) and token.allows(
        permission, entry.operations[0].namespace, entry.account, keys
    )


def _may_see(token: Token, entry: OutboxEntry) -> bool:
    if entry.token_id == token.token_id or not entry.operations:
        return True
    return _allows(token, Permission.READ, entry) and _allows(token, Permission.WRITE, entry)


def _applied_version(txn: ReadTransaction, write: WriteId) -> Version | None:
    """Return a version that includes a write, if the edge remembers that it was applied."""
    if (kept := find_entry(txn, KEPT, write)) is not None:
        return kept.applied
    run = find_run(txn, write)
    return None if run is None else run.version


def _entry(txn: ReadTransaction, token: Token, write: WriteId) -> OutboxEntry:
    entry = find_entry(txn, WAITING, write) or find_entry(txn, FAILED, write)
    if entry is None or not _may_see(token, entry):
        raise RequestError("write_not_found", _NOT_FOUND)
    return entry


def _failed_entry(txn: ReadTransaction, token: Token, write: WriteId) -> OutboxEntry:
    entry = None if _applied_version(txn, write) else _entry(txn, token, write)
    if entry is None or not entry.code:
        state = "was applied" if entry is None else "waits, and may be on its way to the leader"
        message = f"the write {state}; only a rejected or unknown one can be retried or dropped"
        raise RequestError("write_not_failed", message)
    return entry
