"""The routes under /admin/v1/leader/journal: they judge its rows, and write the winners again.

Decides: what a `JournalStep` contains. A client repeats its request until `more` is false.
Keeps true
* I9. A request handles one slice of the journal. The first requests may return no rows, because the
  whole journal must be read once.
* Merging removes nothing. The client removes the rows up to `upto` when it has shown their results.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final, NamedTuple

import trio
from starlette.requests import Request
from starlette.responses import Response
from xxhash import xxh3_64_hexdigest

from kvp2p.client.admin_documents import JournalRow, JournalStep
from kvp2p.client.status.bucket import shown_storage
from kvp2p.core.data import system_rows
from kvp2p.core.data.edges import SIGNING_KEY
from kvp2p.core.data.log_entry import KeyedRow, RowKey
from kvp2p.core.data.operations import (
    Condition,
    CreateNamespace,
    Delete,
    Ending,
    Operation,
    Outcome,
    Put,
    RenameNamespace,
    chunked_value_bytes,
    chunks_of,
    refused,
)
from kvp2p.core.data.row import (
    ROW_HEAD_BYTES,
    ChunkId,
    Kind,
    chunk_id,
    decode_object,
    decode_row,
    encode_chunk_list,
    is_chunked,
    is_object,
    is_tombstone,
    row_chunks,
    row_expires_at,
    row_value_at,
    row_value_bytes,
    row_version,
)
from kvp2p.core.data.system_rows import Permission, StoredNamespace
from kvp2p.core.errors import BucketError, ObjectDamaged, RemoteProtocolError, RequestError
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_BYTES,
    VERSION_ZERO,
    NamespaceId,
    Stamp,
    Version,
    stamp_wall_ms,
    version_stamp,
)
from kvp2p.core.limits import (
    INLINE_VALUE_BYTES_MAX,
    JOURNAL_STEP_BYTES_MAX,
    JOURNAL_STEP_ROWS_MAX,
    NAMESPACE_TITLE_CHARS_MAX,
    TTL_SECONDS_MIN,
    WRITE_DEADLINE_MS,
)
from kvp2p.core.state.store_port import ReadTransaction, system_rows_under
from kvp2p.http.api.admin.cluster import empty_response, parse_hex
from kvp2p.http.api.admin.permissions import ClusterPermissions
from kvp2p.http.api.guard import guarded
from kvp2p.http.api.json_responses import begin_write, json_response, read_object, require_acked
from kvp2p.http.uploads import large_ms
from kvp2p.runtime.ipc.messages import LocalForgetJournal
from kvp2p.runtime.ipc.node_client import NodeClient, OutcomeWaiter
from kvp2p.store.reads.replica import Replica

if TYPE_CHECKING:
    from kvp2p.runtime.objects.bucket_values import BucketObjects

# The leader refuses a value that expires sooner than this after it was judged here.
_LIFE_SECONDS_MIN: Final = TTL_SECONDS_MIN + WRITE_DEADLINE_MS // 1_000


class Result(StrEnum):
    """What happens to a row of the journal. The API shows these names."""

    WINS = "wins"  # it will be written
    MERGED = "merged"  # it was written now
    PRESENT = "present"  # the cluster has this content already
    SUPERSEDED = "superseded"  # the journal has a newer row of the key
    LOST = "lost"  # the cluster has a newer write
    TOO_OLD = "too_old"  # a newer delete may have been purged
    EXPIRED = "expired"
    INCOMPLETE = "incomplete"  # chunks of the value are missing, or its object is
    NOT_MERGED = "not_merged"  # only an operator may repeat this change


class Verdict(NamedTuple):
    """A result with its reason. A row that wins has the operation that writes it."""

    result: Result
    reason: str = ""
    operation: Operation | None = None


_TOO_OLD: Final = Verdict(Result.TOO_OLD, "it may have been deleted later")
_PURGED: Final = Verdict(Result.TOO_OLD, "the old epoch has probably deleted this value")


def namespace_in(namespace: NamespaceId, row: bytes | None) -> StoredNamespace | None:
    """Return the namespace that a system row describes, unless it is deleted, hidden or invalid."""
    if not system_rows.shows_namespace(row):
        return None
    try:
        key = system_rows.namespace_key(namespace)
        return system_rows.decode_namespace(key, row[row_value_at(row) :])
    except RemoteProtocolError:
        return None


class RowJudge:
    """Judges rows of the journal against one state of the store.

    `now_s` is the leader's clock. With `includes_old`, rows that are too old to judge win.
    The last writer wins: the original stamp of a row is compared with the stored row of its key.

    * I11. Rows about tokens, admission, certificates, the signing key, edges, removed members and
      settings are never written. Otherwise a restored backup could bring a token, or a key that a
      removed member knows, into the cluster.
    * A namespace is never deleted. No condition could protect the writes that arrive meanwhile.
    * The storage of a namespace is never changed, because that would move all its values.
    * A put or a delete has a condition, so a value that a client writes meanwhile stays.
    * A row that was merged has a newer stamp afterwards, so merging it again changes nothing.
    """

    def __init__(
        self, txn: ReadTransaction, index: JournalIndex, now_s: float, *, includes_old: bool
    ) -> None:
        self._txn = txn
        self._index = index
        self._now_s = now_s
        self._includes_old = includes_old
        self._horizon = -1 if includes_old else version_stamp(txn.gc_horizon)
        self._absent: dict[NamespaceId, Verdict] = {}

    def verdict(self, keyed_row: KeyedRow) -> Verdict:
        """Return what happens to a row. It may win before its namespace is created again."""
        namespace, key, row = keyed_row
        if self._index.is_superseded(keyed_row):
            return Verdict(Result.SUPERSEDED, "the journal has a newer write")
        if namespace != SYSTEM_NAMESPACE:
            absent = self.absent_namespace(namespace)
            if absent is not None and absent.operation is None:
                return absent
        elif (described := system_rows.namespace_of_key(key)) is not None:
            return self._namespace_verdict(described, row)
        elif key == SIGNING_KEY:
            return Verdict(Result.NOT_MERGED, "edges that have got this key must join again")
        elif not key.startswith(system_rows.ACCOUNT_PREFIX):
            return Verdict(Result.NOT_MERGED, "repeat this change by hand if you still want it")
        return self._key_verdict(keyed_row)

    def absent_namespace(self, namespace: NamespaceId) -> Verdict | None:
        """Return None if a namespace exists. Otherwise return the verdict that creates it, or the
        verdict for all its rows.
        """
        stored = self._txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace))
        if namespace == SYSTEM_NAMESPACE or system_rows.shows_namespace(stored):
            return None
        if namespace not in self._absent:
            row = self._index.namespaces.get(namespace)
            own = None if row is None else self._namespace_verdict(namespace, row)
            if own is None or own.result not in (Result.WINS, Result.TOO_OLD):
                own = Verdict(Result.LOST, "its namespace was deleted")
            self._absent[namespace] = own
        return self._absent[namespace]

    def _key_verdict(self, keyed_row: KeyedRow) -> Verdict:
        namespace, key, row = keyed_row
        current = self._txn.row(namespace, key)
        is_beaten = current is not None and stamp_of(current) >= stamp_of(row)
        if current is not None and _is_purged_delete(row, current):
            described = self._index.namespaces.get(namespace)
            if described is not None and is_tombstone(described):
                return Verdict(Result.SUPERSEDED, "the journal has the delete of its namespace")
            delete = Delete(namespace, key, Condition.VERSION_IS, row_version(current))
            if not 0 < row_expires_at(current) <= self._now_s:
                return Verdict(Result.WINS, "", delete) if self._includes_old else _PURGED
        if current is not None and is_beaten and _has_same_content(current, row):
            return Verdict(Result.PRESENT)
        states = map(self._txn.chunk_state, row_chunks(row))
        if missing := sum(state is None or not state.is_stored for state in states):
            return Verdict(Result.INCOMPLETE, f"this node lacks {missing} of the value's chunks")
        if current is not None and is_beaten:
            return _lost_to(current, is_deleted=is_tombstone(current))
        if 0 < row_expires_at(row) < self._now_s + _LIFE_SECONDS_MIN:
            return Verdict(Result.EXPIRED, "it has expired, or will within a few seconds")
        if current is None and stamp_of(row) <= self._horizon:
            return Verdict(Result.PRESENT) if is_tombstone(row) else _TOO_OLD
        # A delete is written even if the key is absent. So it wins against the journals of others.
        condition, version = Condition.ABSENT, None
        if current and not is_tombstone(current) and not 0 < row_expires_at(current) <= self._now_s:
            condition, version = Condition.VERSION_IS, row_version(current)
        entry = decode_row(namespace, key, row)
        if entry.kind is Kind.TOMBSTONE:
            return Verdict(Result.WINS, "", Delete(namespace, key, condition, version))
        put = Put(namespace, key, entry.value, entry.metadata, entry.expires_at, condition, version)
        put = put._replace(is_chunked=is_chunked(row), is_object=is_object(row))
        return Verdict(Result.WINS, "", put)

    def _namespace_verdict(self, namespace: NamespaceId, row: bytes) -> Verdict:
        current = self._txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace))
        wanted, present = namespace_in(namespace, row), namespace_in(namespace, current)
        if wanted is None:
            if present is None:
                return Verdict(Result.PRESENT)
            return Verdict(
                Result.NOT_MERGED,
                "the namespace may have newer writes; delete it by hand if you still want that",
            )
        # Two namespaces with one title stay apart, because tokens name namespaces by their ids.
        suffix = f"-{namespace.hex()[:8]}"
        other_title = wanted.title[: NAMESPACE_TITLE_CHARS_MAX - len(suffix)] + suffix
        renamed = f"another namespace has its title, so it is called {other_title!r}"
        if present is not None and present.title in (wanted.title, other_title):
            if not (lost := _lost_settings(wanted, present)):
                return Verdict(Result.PRESENT, "" if present.title == wanted.title else renamed)
            if stamp_of(row) > stamp_of(current or row):
                return Verdict(Result.NOT_MERGED, lost)
        # The id of a deleted namespace is never used again, whatever the stamps are [I7].
        if current is not None and (present is None or stamp_of(current) >= stamp_of(row)):
            return _lost_to(current, is_deleted=present is None)
        if current is None and stamp_of(row) <= self._horizon:
            return _TOO_OLD
        title, reason = (other_title, renamed) if self._is_taken(wanted) else (wanted.title, "")
        reason = "; ".join(filter(None, (reason, _lost_settings(wanted, present))))
        if present is not None:
            return Verdict(Result.WINS, reason, RenameNamespace(namespace, title))
        creation = CreateNamespace(
            namespace, wanted.account, title, wanted.jurisdiction, wanted.mode
        )
        return Verdict(Result.WINS, reason, creation)

    def _is_taken(self, wanted: StoredNamespace) -> bool:
        for key, row in system_rows_under(self._txn, system_rows.NAMESPACE_PREFIX):
            namespace = system_rows.namespace_of_key(key)
            other = None if namespace is None else namespace_in(namespace, row)
            if other and (other.account, other.title) == (wanted.account, wanted.title):
                return True
        return False


def _is_purged_delete(row: bytes, current: bytes) -> bool:
    """Return whether `row` records that `current` was deleted, but not when.

    The tombstone of that delete was purged, so `row` is a tombstone with the version of `current`.
    """
    is_same_version = row_version(row) == row_version(current)
    return is_same_version and is_tombstone(row) and not is_tombstone(current)


def _lost_settings(wanted: StoredNamespace, present: StoredNamespace | None) -> str:
    """Return advice about the settings of a namespace that a merge does not write, or ""."""
    lost = []
    if wanted.bucket_threshold != (present.bucket_threshold if present else 0):
        lost.append((f"its storage was {shown_storage(wanted.bucket_threshold)}", "set-storage"))
    if wanted.has_flags != (present is not None and present.has_flags):
        lost.append((f"its flags were {'on' if wanted.has_flags else 'off'}", "set-flags"))
    return "; ".join(f"{was}; to choose that again, run `kvp2p namespace {to}`" for was, to in lost)


def _has_same_content(one: bytes, other: bytes) -> bool:
    """Return whether two rows differ only in their versions, and in where their values are."""

    def content(row: bytes) -> tuple[object, ...]:
        at = row_value_at(row)
        if is_object(row):
            chunks = decode_object(row[at:]).chunks.ids
        else:
            chunks = row_chunks(row) or (chunk_id(row[at:]),)
        return is_tombstone(row), row_expires_at(row), row[ROW_HEAD_BYTES:at], chunks

    return content(one) == content(other)


def _lost_to(current: bytes, *, is_deleted: bool) -> Verdict:
    verb = "deleted" if is_deleted else "replaced"
    return Verdict(Result.LOST, f"{verb} by {row_version(current).hex()}")


_INDEX_SECONDS_MAX: Final = 0.5  # for one request; a relayed request may take 2 s
_TOKEN_ID_CHARS: Final = 16  # the public part of the hash of a token
_SKIPPED: Final = Verdict(Result.SUPERSEDED, "the journal of another node has a newer write")


class JournalRoutes:
    """Lists, merges and removes the rows of this node's journal."""

    def __init__(self, permissions: ClusterPermissions, node: NodeClient) -> None:
        self._permissions = permissions
        self._replica = permissions.replica
        self._node = node
        self._index: JournalIndex | None = None
        self._merging = trio.Lock()

    async def show(self, request: Request) -> Response:
        """Return the rows after the version `after`, each with what a merge would do now."""
        self._permissions.require(request, Permission.ADMIN)
        after = _parse_version(request.query_params.get("after", VERSION_ZERO.hex()))
        index, rows = await self._slice(after)
        with self._replica.view() as view:
            judge = self._judge(index, view.transaction, includes_old=False)
            verdicts = {one: judge.verdict(one) for one in rows}
        return self._step(index, after, verdicts)

    async def merge(self, request: Request) -> Response:
        """Merge the oldest rows of the journal, and return what has happened to each.

        The rows whose ids are in `skip` count as superseded: another node's journal has newer ones.
        """
        self._permissions.require(request, Permission.ADMIN)
        fields = await read_object(request)
        self._permissions.require(request, Permission.ADMIN)  # it may have ended meanwhile
        includes_old, skipped = fields.get("include_old", False), fields.get("skip", [])
        if not isinstance(skipped, list) or not all(isinstance(one, str) for one in skipped):
            raise RequestError("bad_request", "skip must be a list of the ids of rows")
        if not isinstance(includes_old, bool):
            raise RequestError("bad_request", "include_old must be true or false")
        begin_write(request)
        async with self._merging:
            index, rows = await self._slice(VERSION_ZERO)
            judge_in = partial(self._judge, index, includes_old=includes_old)
            open_rows = [one for one in rows if _id_of(one) not in skipped]
            merge = SliceMerge(self._replica, self._node, judge_in, open_rows)
            if rows:
                guarded(request).subject = row_version(rows[-1][2]).hex()
                require_acked(await merge.run())
        verdicts = {one: merge.verdicts.get(one, _SKIPPED) for one in rows}
        return self._step(index, VERSION_ZERO, verdicts)

    async def forget(self, request: Request) -> Response:
        """Remove the rows up to the version `upto`, unless the node has left `epoch` since."""
        self._permissions.require(request, Permission.ADMIN)
        fields = await read_object(request)
        self._permissions.require(request, Permission.ADMIN)  # it may have ended meanwhile
        upto = _parse_version(fields.get("upto"))
        guarded(request).subject = upto.hex()
        with self._replica.view() as view:
            epoch = view.transaction.epoch.id.hex()
        if fields.get("epoch") != epoch:
            # The journal may have got rows that the client has not seen.
            raise RequestError("bad_request", f"the epoch is {epoch} now; list the journal again")
        begin_write(request)
        command = partial(LocalForgetJournal, upto=upto)
        return empty_response(await self._node.admin_command(command, WRITE_DEADLINE_MS))

    async def _slice(self, after: Version) -> tuple[JournalIndex, list[KeyedRow]]:
        """Work on the index for a moment. Return it, and the next rows if it is complete."""
        deadline = trio.current_time() + _INDEX_SECONDS_MAX
        while True:
            with self._replica.view() as view:
                txn = view.transaction
                if not txn.bootstrapped:
                    raise RequestError("not_ready", "this node is still copying the cluster's data")
                if self._index is None or not self._index.is_valid(txn):
                    self._index = JournalIndex(txn)
                index = self._index
                if index.is_complete:
                    return index, slice_after(txn, after)
                index.advance(txn)
            if trio.current_time() > deadline and not index.is_complete:
                return index, []
            await trio.lowlevel.checkpoint()

    def _judge(self, index: JournalIndex, txn: ReadTransaction, *, includes_old: bool) -> RowJudge:
        return RowJudge(txn, index, self._replica.now(), includes_old=includes_old)

    def _step(
        self, index: JournalIndex, after: Version, verdicts: dict[KeyedRow, Verdict]
    ) -> Response:
        upto = max((row_version(row) for _, _, row in verdicts), default=after)
        with self._replica.view() as view:
            txn = view.transaction
            if index is not self._index or not index.is_valid(txn):
                self._index = None
                raise RequestError("unavailable", "this node has changed its epoch; retry")
            last = last_version(txn)
            step = JournalStep(
                rows=[_shown_row(txn, index, *pair) for pair in verdicts.items()],
                upto=upto.hex(),
                more=upto < last,
                epoch=txn.epoch.id.hex(),
                journal_rows=txn.journal_size,
                last=last.hex(),
            )
        return json_response(step)


def _parse_version(value: object) -> Version:
    return Version(parse_hex(value, VERSION_BYTES, "version"))


def _id_of(keyed_row: KeyedRow) -> str:
    namespace, key, row = keyed_row
    return xxh3_64_hexdigest(row_version(row) + namespace + key)


def _shown_row(
    txn: ReadTransaction, index: JournalIndex, keyed_row: KeyedRow, verdict: Verdict
) -> JournalRow:
    namespace, key, row = keyed_row
    kind = "key"
    if namespace == SYSTEM_NAMESPACE:
        described = system_rows.namespace_of_key(key)
        kind, namespace = ("system", namespace) if described is None else ("namespace", described)
        if key.startswith(system_rows.TOKEN_PREFIX):
            key = key[: len(system_rows.TOKEN_PREFIX) + _TOKEN_ID_CHARS]
    return JournalRow(
        id=_id_of(keyed_row),
        time_ms=stamp_wall_ms(stamp_of(row)),
        kind=kind,
        namespace_id=None if kind == "system" else namespace.hex(),
        namespace=_title_of(txn, index, namespace),
        key=None if kind == "namespace" else key.decode("utf-8", "replace"),
        deleted=not system_rows.shows_namespace(row) if kind == "namespace" else is_tombstone(row),
        version=row_version(row).hex(),
        result=verdict.result,
        reason=verdict.reason,
    )


def _title_of(txn: ReadTransaction, index: JournalIndex, namespace: NamespaceId) -> str | None:
    stored = txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace))
    found = namespace_in(namespace, stored or index.namespaces.get(namespace))
    return None if found is None else found.title


_BYTES_PER_ROW: Final = 4  # with 32 bits for each row, at most 3 % of the keys share a bit


def stamp_of(row: bytes) -> Stamp:
    """Return the stamp of a row. Stamps of different epochs can be compared, but terms cannot."""
    return version_stamp(row_version(row))


def slice_after(txn: ReadTransaction, after: Version) -> list[KeyedRow]:
    """Return the next rows of the journal. The list is empty only at the end.

    A slice ends with the last row of a version, because rows leave the journal by version.
    """
    rows: list[KeyedRow] = []
    size, last = 0, after
    for keyed_row in txn.journal_rows(after):
        version = row_version(keyed_row[2])
        is_full = len(rows) >= JOURNAL_STEP_ROWS_MAX or size >= JOURNAL_STEP_BYTES_MAX
        if is_full and version != last:
            break
        rows.append(keyed_row)
        size, last = size + row_value_bytes(keyed_row[2]), version
    return rows


def last_version(txn: ReadTransaction) -> Version:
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


class JournalIndex:
    """What one pass over the journal has found. It stays valid while rows only leave.

    The journal is ordered by version, and may have several rows of a key. Only the newest may be
    merged: a merged row gets a new stamp, and would then win against the newer ones.
    I9. The index needs 4 bytes for each row, and an entry for each repeated key and each namespace.
    """

    def __init__(self, txn: ReadTransaction) -> None:
        self.is_complete = False
        self.namespaces: dict[NamespaceId, bytes] = {}  # the newest system row of each
        self._disk, self._size = txn.disk, txn.journal_size
        self._after = VERSION_ZERO
        self._seen = bytearray(_BYTES_PER_ROW * (txn.journal_size + 1))  # a bit for each key
        self._newest: dict[RowKey, Stamp] = {}  # for the keys whose bit was set already

    def is_valid(self, txn: ReadTransaction) -> bool:
        """Return whether no rows were added. Rows come with a new epoch, and so a new disk id."""
        size, self._size = self._size, txn.journal_size
        return txn.disk == self._disk and txn.journal_size <= size

    def advance(self, txn: ReadTransaction) -> None:
        """Read the next slice."""
        rows = slice_after(txn, self._after)
        self.is_complete = not rows
        for namespace, key, row in rows:
            self._after, row_key = row_version(row), (namespace, key)
            at, bit = divmod(hash(row_key) % (8 * len(self._seen)), 8)
            if self._seen[at] >> bit & 1:
                self._newest[row_key] = max(stamp_of(row), self._newest.get(row_key, Stamp(0)))
            self._seen[at] |= 1 << bit
            described = system_rows.namespace_of_key(key) if namespace == SYSTEM_NAMESPACE else None
            if described is not None:
                self.namespaces[described] = max(
                    row, self.namespaces.get(described, row), key=stamp_of
                )

    def is_superseded(self, keyed_row: KeyedRow) -> bool:
        """Return whether a later row of the journal has the same key and a greater stamp."""
        return stamp_of(keyed_row[2]) < self._newest.get(keyed_row[:2], 0)


# Guess: one round for namespaces, one for their rows, and the rest for races with clients.
_ROUNDS_MAX: Final = 6
# These refusals mean that the store has changed since the row was judged.
_RACES: Final = frozenset(
    {"precondition_failed", "namespace_not_found", "title_taken", "bad_expiry", "too_many_writes"}
)
_UNSETTLED: Final = refused(
    "unavailable", "some rows could not be merged, because their keys keep changing; retry"
)


class SliceMerge:
    """Writes the winning rows of a slice again. `verdicts` gets the final verdict of each row.

    * Rows are judged only after a linearizable read, so the store has every acknowledged write.
    * A namespace is created before its rows are written.
    * The object of a row may be in the folder of the abandoned epoch, which this one does not
      sweep. So its value is downloaded, and is written as a client would write it [B1, B4].
    * A slice is either settled completely, or the merge fails. It may then simply be repeated.
    """

    def __init__(
        self,
        replica: Replica,
        node: NodeClient,
        judge_in: Callable[[ReadTransaction], RowJudge],
        rows: list[KeyedRow],
    ) -> None:
        self._replica = replica
        self._node = node
        self._judge_in = judge_in
        self._open = list(rows)
        self._failure: Outcome | None = None
        self.verdicts: dict[KeyedRow, Verdict] = {}

    async def run(self) -> Outcome:
        """Merge the rows. Return *acked*, or the outcome that has stopped the merge."""
        for _ in range(_ROUNDS_MAX):
            barrier = await self._node.read_index()
            if barrier.ending is not Ending.ACKED:
                return barrier
            async with trio.open_nursery() as nursery:
                for operation, keyed_row in self._judge():
                    # Write large values one at a time, to limit the chunks in memory.
                    if keyed_row and row_value_bytes(keyed_row[2]) > INLINE_VALUE_BYTES_MAX:
                        await self._write(operation, keyed_row)
                    else:
                        nursery.start_soon(self._write, operation, keyed_row)
            if self._failure is not None or not self._open:
                return self._failure or barrier
        return _UNSETTLED

    def _judge(self) -> list[tuple[Operation, KeyedRow | None]]:
        """Judge the open rows. Return the writes of this round, each with the row that it settles.

        A write that creates a namespace settles no row (None), unless its own row is open.
        """
        writes: dict[Operation, KeyedRow | None] = {}
        written: set[RowKey] = set()
        with self._replica.view() as view:
            judge = self._judge_in(view.transaction)
            for keyed_row in list(self._open):
                verdict = self.verdicts[keyed_row] = judge.verdict(keyed_row)
                absent = judge.absent_namespace(keyed_row[0])
                if verdict.operation is None:
                    self._open.remove(keyed_row)
                elif absent is not None and absent.operation is not None:
                    writes.setdefault(absent.operation, None)
                elif keyed_row[:2] not in written:  # rows of two epochs may have one key
                    written.add(keyed_row[:2])
                    writes[verdict.operation] = keyed_row
        return list(writes.items())

    async def _write(self, operation: Operation, keyed_row: KeyedRow | None) -> None:
        if self._failure is not None:
            return
        if isinstance(operation, Put) and keyed_row is not None:
            try:
                outcome = await self._put(operation, keyed_row[2])
            except ObjectDamaged as error:
                self.verdicts[keyed_row] = Verdict(Result.INCOMPLETE, f"its object {error}")
                self._open.remove(keyed_row)
                return
            except BucketError as error:
                outcome = refused("bucket_unavailable", str(error))
        else:
            outcome = await self._node.submit([operation], WRITE_DEADLINE_MS)
        if outcome.code == "bad_flag" and keyed_row is not None:
            self.verdicts[keyed_row] = Verdict(Result.NOT_MERGED, outcome.message)
            self._open.remove(keyed_row)
        elif outcome.ending is not Ending.ACKED:
            self._failure = self._failure if outcome.code in _RACES else outcome
        elif keyed_row is not None and (outcome.created or type(operation) is not CreateNamespace):
            self.verdicts[keyed_row] = Verdict(Result.MERGED, self.verdicts[keyed_row].reason)
            self._open.remove(keyed_row)

    async def _put(self, put: Put, row: bytes) -> Outcome:
        """Write the value of a row. Raises BucketError and ObjectDamaged."""
        downloaded: dict[ChunkId, bytes] = {}
        if put.is_object:
            chunks, download = decode_object(put.value).chunks, self._objects.checked_chunks
            contents = await trio.to_thread.run_sync(download, row, abandon_on_cancel=True)
            downloaded = dict(zip(chunks.ids, contents, strict=True))
            is_large = chunks.value_bytes > INLINE_VALUE_BYTES_MAX
            value = encode_chunk_list(chunks) if is_large else b"".join(contents)
            put = put._replace(value=value, is_chunked=is_large, is_object=False)
        put = self._replica.placed(put, row_value_bytes(row))
        if put.is_chunked:
            return await self._upload(put, downloaded)
        return await self._node.submit([put], WRITE_DEADLINE_MS)

    @cached_property
    def _objects(self) -> BucketObjects:
        from kvp2p.runtime.objects.bucket_values import BucketObjects  # most merges need no bucket

        return BucketObjects(self._replica.store)

    async def _upload(self, put: Put, downloaded: dict[ChunkId, bytes]) -> Outcome:
        """Write a large value. The node needs its chunks in an upload, even the stored ones."""
        node, upload = self._node, self._node.open_upload()
        try:
            for chunk in chunks_of((put,)):
                with self._replica.view() as view:
                    content = downloaded.get(chunk) or view.transaction.chunk(chunk)
                if content is None:
                    return refused("unavailable", "the journal was discarded during the merge")
                waiter = OutcomeWaiter()
                node.stage_nowait(upload, chunk, content, waiter)
                if (outcome := await waiter.wait()).ending is not Ending.ACKED:
                    return outcome
            waiter, extra_ms = OutcomeWaiter(), large_ms(chunked_value_bytes((put,)))
            node.submit_nowait([put], WRITE_DEADLINE_MS, waiter, upload=upload, large_ms=extra_ms)
            return await waiter.wait()
        finally:
            node.end_upload(upload)
