"""The routes under /admin/v1/leader/journal: list, export and forget the rows of the journal.

Decides: which rows are conflicts. Those are the rows whose keys this epoch has written since the
fork, or may have. No clock decides that, and nothing here writes a key. All rows of a namespace to
which a site may queue writes are conflicts too, because its edges send the lost ones again.
Keeps true:
* The journal may be large, so a request returns one slice of it [I9]. A client repeats it until
  `more` is false.
* The value of a system row never leaves the node, because it may be a key of the cluster [I11].
* An export sees every acknowledged write of this epoch, and removes nothing.
"""

from __future__ import annotations

from base64 import b64encode
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final

import trio
from starlette.requests import Request
from starlette.responses import Response

from kvp2p.core.data import system_rows
from kvp2p.core.data.edges import SIGNING_KEY, decode_row_value, matches
from kvp2p.core.data.log_entry import KeyedRow
from kvp2p.core.data.row import (
    is_chunked,
    is_object,
    is_tombstone,
    listed_chunks,
    row_body,
    row_expires_at,
    row_value_bytes,
    row_version,
)
from kvp2p.core.data.sites import SITE_PREFIX, SiteRow
from kvp2p.core.data.system_rows import Permission, StoredNamespace
from kvp2p.core.edges.publisher.directory import Directory
from kvp2p.core.errors import (
    BucketError,
    ObjectDamaged,
    RemoteProtocolError,
    RequestError,
    RowsLost,
)
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_BYTES,
    VERSION_ZERO,
    NamespaceId,
    Version,
    version_ms,
)
from kvp2p.core.limits import WRITE_DEADLINE_MS
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.http.api.admin.bodies import read_request
from kvp2p.http.api.admin.cluster import empty_response, parse_hex
from kvp2p.http.api.admin.permissions import ClusterPermissions
from kvp2p.http.api.guard import guarded
from kvp2p.http.api.json_responses import begin_write, require_acked
from kvp2p.runtime.ipc.messages import LocalForgetJournal
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.schema.admin_documents import JournalRow, JournalStep, JournalValue
from kvp2p.schema.admin_requests import DiscardRequest
from kvp2p.schema.status.bucket import format_storage
from kvp2p.store.reads.replica import stored_value

if TYPE_CHECKING:
    from kvp2p.runtime.objects.bucket_values import BucketObjects

# One request lists or exports about this many rows of the journal, or values of this size. Guess.
JOURNAL_STEP_ROWS_MAX: Final = 256
JOURNAL_STEP_BYTES_MAX: Final = 8 * 1024 * 1024
_TOKEN_ID_CHARS: Final = 16  # the public part of the hash of a token


class JournalRoutes:
    """Lists, exports and removes the rows of this node's journal."""

    def __init__(self, permissions: ClusterPermissions, node: NodeClient) -> None:
        self._directory = Directory()
        self._permissions = permissions
        self._replica = permissions.replica
        self._node = node

    async def show(self, request: Request) -> JournalStep:
        """Return the rows after the version `after`, without their values."""
        await trio.lowlevel.checkpoint()
        step, _ = self._step(request)
        return step

    async def export(self, request: Request) -> JournalStep:
        """Return the same rows as `show`, with the values of their keys."""
        require_acked(await self._node.read_index())
        step, rows = self._step(request)
        for described, (_, _, row) in zip(step.rows, rows, strict=True):
            if described.kind == "key" and not described.deleted:
                await self._add_value(described, row)
        return step

    async def discard(self, request: Request) -> Response:
        """Remove the rows up to the version `upto`, unless the node has left `epoch` since."""
        wanted = await read_request(request, DiscardRequest)
        self._permissions.require(request, Permission.ADMIN)  # it may have ended meanwhile
        upto = _parse_version(wanted.upto)
        guarded(request).subject = upto.hex()
        with self._replica.view() as view:
            epoch = view.transaction.epoch.id.hex()
        if wanted.epoch != epoch:
            # The journal may have got rows that the client has not seen.
            raise RequestError("bad_request", f"the epoch is {epoch} now; list the journal again")
        begin_write(request)
        command = partial(LocalForgetJournal, upto=upto)
        return empty_response(await self._node.admin_command(command, WRITE_DEADLINE_MS))

    def _step(self, request: Request) -> tuple[JournalStep, list[KeyedRow]]:
        now_s = self._replica.now()
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            txn = view.transaction
            after = _parse_version(request.query_params.get("after", VERSION_ZERO.hex()))
            if not txn.bootstrapped:
                raise RequestError("not_ready", "this node is still copying the cluster's data")
            rows = _slice_after(txn, after)
            last = _last_version(txn)
            upto = max((row_version(row) for _, _, row in rows), default=after)
            described = [_describe(txn, keyed_row, now_s) for keyed_row in rows]
            self._mark_queued(txn, described)
            step = JournalStep(
                rows=described,
                upto=upto.hex(),
                more=upto < last,
                epoch=txn.epoch.id.hex(),
                journal_rows=txn.journal_size,
                last=last.hex(),
                left_at=txn.left_at.hex(),
            )
        return step, rows

    def _mark_queued(self, txn: ReadTransaction, rows: list[JournalRow]) -> None:
        """Mark the keys of the namespaces to which a site may queue writes."""
        directory = self._directory
        directory.update(txn)
        patterns = {text for site in directory.sites.values() for text in site.row.rights.queue}
        named = {row.namespace_id for row in rows}
        queued = {
            known.namespace.hex()
            for known in directory.namespaces.values()
            if known.namespace.hex() in named and matches(patterns, known, txn.identity.account)
        }
        for row in rows:
            if row.kind == "key" and row.namespace_id in queued:
                row.conflict = row.may_be_queued = True
                row.note = "edges send queued writes again"

    async def _add_value(self, described: JournalRow, row: bytes) -> None:
        """Add the value of a row to its description, or a note that says why it is missing."""
        if is_object(row):
            try:
                download = self._objects.checked_chunks
                parts = await trio.to_thread.run_sync(download, row, abandon_on_cancel=True)
            except ObjectDamaged as error:
                described.note = f"its object in the bucket {error}"
                return
            except BucketError as error:
                raise RequestError("bucket_unavailable", str(error)) from error
        elif is_chunked(row):
            with self._replica.view() as view:
                parts = [view.transaction.chunk(chunk) or b"" for chunk in listed_chunks(row).ids]
            if not all(parts):
                described.note = "the node lacks a part of this large value"
                return
        else:
            parts = [row_body(row)]
        found = stored_value(row, b"".join(parts))
        described.value = JournalValue(
            base64=b64encode(found.value).decode(),
            metadata=None if found.metadata is None else found.metadata.decode(),
            headers=dict(found.headers),
            expires_at=found.expires_at or None,
        )

    @cached_property
    def _objects(self) -> BucketObjects:
        from kvp2p.runtime.objects.bucket_values import BucketObjects  # most exports need no bucket

        return BucketObjects(self._replica.store)


def _parse_version(value: str) -> Version:
    return Version(parse_hex(value, VERSION_BYTES, "version"))


def _may_have_written(txn: ReadTransaction, namespace: NamespaceId, key: bytes) -> bool:
    """Return False only if this epoch has certainly not written a key since the fork."""
    try:
        current = txn.row(namespace, key)
    except RowsLost:
        return True
    # An absent key may have had a tombstone with any version up to the GC horizon.
    return (txn.gc_horizon if current is None else row_version(current)) > txn.journal_fork


def _is_purged_delete(txn: ReadTransaction, keyed_row: KeyedRow) -> bool:
    """Return whether a journal row is a tombstone with the same version as the stored value."""
    namespace, key, row = keyed_row
    current = txn.ignoring_losses().row(namespace, key) if is_tombstone(row) else None
    return current is not None and current != row and row_version(current) == row_version(row)


def _describe(txn: ReadTransaction, keyed_row: KeyedRow, now_s: float) -> JournalRow:
    namespace, key, row = keyed_row
    described = JournalRow(
        kind="key",
        key=key.decode("utf-8", "replace"),
        version=row_version(row).hex(),
        time_ms=None if _is_purged_delete(txn, keyed_row) else version_ms(row_version(row)),
        # An expired value counts as a delete: the rejoin may have brought back an older value.
        deleted=is_tombstone(row) or 0 < row_expires_at(row) <= now_s,
        conflict=_may_have_written(txn, namespace, key),
    )
    if namespace != SYSTEM_NAMESPACE:
        _add_namespace(described, txn, namespace, None)
    elif (changed := system_rows.namespace_of_key(key)) is not None:
        lost = _namespace_in(changed, row) if system_rows.shows_namespace(row) else None
        described.kind = "namespace"
        described.key = None
        described.deleted = lost is None
        _add_namespace(described, txn, changed, lost)
        if lost is not None:
            flags = "on" if lost.has_flags else "off"
            described.note = f"storage {format_storage(lost.bucket_threshold)}, flags {flags}"
    else:
        described.kind = "system"
        if key.startswith(system_rows.TOKEN_PREFIX):
            public = key[: len(system_rows.TOKEN_PREFIX) + _TOKEN_ID_CHARS]
            described.key = public.decode("utf-8", "replace")
        elif key == SIGNING_KEY:
            described.note = "edges that have got this key must join again"
        elif key.startswith(SITE_PREFIX) and (site := decode_row_value(row, SiteRow)):
            described.queue_patterns = list(site.rights.queue)
    return described


def _add_namespace(
    described: JournalRow,
    txn: ReadTransaction,
    namespace: NamespaceId,
    lost: StoredNamespace | None,
) -> None:
    """Describe the namespace of a row. Prefer its state in the `lost` epoch to the present one."""
    key = system_rows.namespace_key(namespace)
    row = txn.row(SYSTEM_NAMESPACE, key)
    present = _namespace_in(namespace, row)
    described.namespace_id = namespace.hex()
    described.namespace_exists = system_rows.shows_namespace(row)
    described.can_undelete = system_rows.hides_namespace(row)
    if not described.namespace_exists and _may_have_written(txn, SYSTEM_NAMESPACE, key):
        described.conflict = True  # the delete of a namespace counts as a write of all its keys
    if known := lost or present:
        described.namespace = known.title
        if known.account != txn.identity.account:
            described.other_account = known.account.hex()


def _namespace_in(namespace: NamespaceId, row: bytes | None) -> StoredNamespace | None:
    """Return the namespace that a system row describes, also a hidden one, if it is valid."""
    if row is None or is_tombstone(row):
        return None
    try:
        key = system_rows.namespace_key(namespace)
        return system_rows.decode_namespace(key, row_body(row))
    except RemoteProtocolError:
        return None


def _slice_after(txn: ReadTransaction, after: Version) -> list[KeyedRow]:
    """Return the next rows of the journal. The list is empty only at the end.

    A slice ends with the last row of a version, because rows leave the journal by version.
    """
    rows: list[KeyedRow] = []
    size = 0
    last = after
    for keyed_row in txn.journal_rows(after):
        version = row_version(keyed_row[2])
        is_full = len(rows) >= JOURNAL_STEP_ROWS_MAX or size >= JOURNAL_STEP_BYTES_MAX
        if is_full and version != last:
            break
        rows.append(keyed_row)
        size += row_value_bytes(keyed_row[2])
        last = version
    return rows


def _last_version(txn: ReadTransaction) -> Version:
    """Return the greatest version in the journal, by binary search. VERSION_ZERO if it is empty."""
    low, high = 0, (1 << 8 * VERSION_BYTES) - 1
    while low < high:
        middle = (low + high) // 2
        found = next(txn.journal_rows(Version(middle.to_bytes(VERSION_BYTES, "big"))), None)
        if found is None:
            high = middle
        else:
            low = int.from_bytes(row_version(found[2]), "big")
    return Version(low.to_bytes(VERSION_BYTES, "big"))
