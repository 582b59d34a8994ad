"""Sends the export of an outbox as its edge would have: in batches, under the old ids.

Decides: which writes of an export are sent, what became of each, and what speaks against an import.
Keeps true
* O2: only the leader's sessions decide whether a write is new. So an import may be repeated, and
  the edge may send the same writes.
* O3: a write counts as applied only if a committed row proves that.
* A write that has failed at its edge is not sent, because its caller may have acted on that.
In and out: the host calls `check` once. Then it repeats `settle` and `next_batch`, and submits each
batch, until none is left or the leader refuses one.
"""

from collections.abc import Iterator, Mapping
from enum import StrEnum
from typing import Final, NamedTuple

from msgspec import structs

from kvp2p.core.data.edges import (
    EdgeRow,
    decode_row_value,
    edge_key,
    removed_sessions_key,
    sessions_key,
)
from kvp2p.core.data.idempotency import (
    IDEMPOTENCY_CLUSTER_VERSION,
    IdempotencyRecord,
    decode_record,
    fingerprint_of,
    record_key,
)
from kvp2p.core.data.operations import (
    NO_IDEMPOTENCY_KEY,
    ImportedEdge,
    Operation,
    OutboxHeadV3,
)
from kvp2p.core.data.outbox import (
    NO_WRITE_ID,
    UNKNOWN_CODE,
    OutboxEntry,
    WriteId,
    split_write_id,
    with_first_commits,
)
from kvp2p.core.data.outbox_sessions import SessionsRow, sessions_in
from kvp2p.core.data.system_rows import namespace_key
from kvp2p.core.edges.publisher.directory import Directory
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import FIRST_EPOCH, IDEMPOTENCY_NAMESPACE, SYSTEM_NAMESPACE, VERSION_ZERO
from kvp2p.core.limits import OUTBOX_BATCH_BYTES_MAX, OUTBOX_BATCH_WRITES_MAX, OUTBOX_REMOVED_S
from kvp2p.core.state.judge_queued import site_refusal
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import cluster_version_of, require_cluster_version

_FORGOTTEN: Final = "the cluster no longer knows whether it was applied. It is not sent again"


class ExportedEdge(NamedTuple):
    """The edge of an export. The operator names a `site` if the cluster lacks the edge."""

    name: str
    public_key: bytes
    contact_ms: int
    store_format: int
    site: str = ""


class Result(StrEnum):
    """What became of a write. APPLIED means that this import has sent it."""

    WAITING = "waiting"
    APPLIED = "applied"
    ALREADY_APPLIED = "already_applied"
    REJECTED = "rejected"
    UNKNOWN = "unknown"


class ImportResult(NamedTuple):
    """A result, and the leader's reason if this copy of the write has failed."""

    result: Result
    code: str = ""
    message: str = ""


class Objections(NamedTuple):
    """What an import would lose for good: the `missing` writes, and those with `problems`."""

    missing: int
    problems: list[str]


class OutboxImport:
    """The import of some writes of one edge. `results` has them in the order of their ids."""

    def __init__(
        self, edge: ExportedEdge, entries: Mapping[WriteId, OutboxEntry], directory: Directory
    ) -> None:
        """`directory` may be a new one. It saves time if several imports share it."""
        self._directory = directory
        self.entries = dict(sorted(entries.items()))
        self.results = dict.fromkeys(self.entries, ImportResult(Result.WAITING))
        self._edge = edge
        self._epoch = FIRST_EPOCH
        self._cluster_version = IDEMPOTENCY_CLUSTER_VERSION
        self._sent: set[WriteId] = set()

    def _waiting(self) -> list[WriteId]:
        return [write for write, end in self.results.items() if end.result is Result.WAITING]

    def _sessions(self, txn: ReadTransaction) -> SessionsRow | None:
        """Return the sessions that the leader will use, with the site of the edge."""
        name, public_key = self._edge.name, self._edge.public_key
        edge = decode_row_value(txn.row(SYSTEM_NAMESPACE, edge_key(name)), EdgeRow)
        if edge is not None and edge.public_key == public_key:
            row = sessions_in(txn.row(SYSTEM_NAMESPACE, sessions_key(name)), public_key)
            return structs.replace(row, site=edge.site)
        removed = txn.row(SYSTEM_NAMESPACE, removed_sessions_key(name, public_key))
        return decode_row_value(removed, SessionsRow)

    def follow_titles(self, txn: ReadTransaction) -> None:
        """Address each write that has a title to the namespace that has this title now."""
        directory = self._directory
        directory.update(txn)
        known = directory.namespaces.values()
        accounts = {stored.namespace: stored.account for stored in known}
        by_title = {(stored.account, stored.title): stored.namespace for stored in known}
        for write in [write for write, entry in self.entries.items() if entry.operations]:
            entry = self.entries[write]
            account = accounts.get(entry.operations[0].namespace, txn.identity.account)
            namespace = by_title.get((account, entry.operations[0].by_title))
            if namespace and not _has_applied_copy(txn, entry):
                moved = (structs.replace(part, namespace=namespace) for part in entry.operations)
                self.entries[write] = structs.replace(entry, operations=tuple(moved))

    def check(
        self, txn: ReadTransaction, clock_ms: int, after: WriteId = NO_WRITE_ID
    ) -> Objections:
        """Return what the import would lose. `after` is the write before these in the export.

        Raises RequestError if the cluster cannot judge the writes of this edge.
        """
        require_cluster_version(txn, IDEMPOTENCY_CLUSTER_VERSION, "the import of an outbox")
        row = self._sessions(txn) or self._first_sessions(clock_ms)
        if self._edge.site not in ("", row.site):
            message = f"{self._edge.name} belongs to the site {row.site}; do not name a site"
            raise RequestError("bad_request", message)
        missing = 0
        for write, entry in self.entries.items():
            session, number = split_write_id(write)
            progress = row.progress_of(session)
            if progress is not None and number > progress.upto:
                if entry.applied is not None and not txn.epoch.excludes(entry.applied):
                    raise self._too_late()  # this log has the write, but no longer its session
                earlier_session, earlier = split_write_id(after)
                missing += number - 1 - max(progress.upto, earlier * (earlier_session == session))
            after = write
        self.settle(txn)
        return Objections(missing, list(dict.fromkeys(self._problems(txn, row.site))))

    def _first_sessions(self, clock_ms: int) -> SessionsRow:
        """Return the sessions of an edge that this log never had. Raises RequestError."""
        edge = self._edge
        is_recent = clock_ms < edge.contact_ms + 1_000 * OUTBOX_REMOVED_S
        if edge.store_format < IDEMPOTENCY_CLUSTER_VERSION or not is_recent:
            raise self._too_late()
        if not edge.site:
            raise RequestError(
                "edge_not_found",
                f"the cluster knows no edge {edge.name} with the key of this export. If the "
                "cluster was restored to a time before the edge joined, name its site with --site",
            )
        return SessionsRow(edge.public_key, site=edge.site)

    def _too_late(self) -> RequestError:
        return RequestError(
            "edge_not_found",
            f"the cluster cannot judge which writes of {self._edge.name} it has applied. It knows "
            f"that for {OUTBOX_REMOVED_S // 86_400} days after the removal of an edge, and only "
            "from cluster version 3 on. Check their keys, and repeat the missing ones by hand",
        )

    def _problems(self, txn: ReadTransaction, site: str) -> Iterator[str]:
        """Yield why the leader would reject writes, if an operator can mend that."""
        directory = self._directory
        directory.update(txn)
        for write in self._waiting():
            if _has_applied_copy(txn, self.entries[write]):
                continue
            operations = self.entries[write].operations
            key, title = namespace_key(operations[0].namespace), operations[0].by_title
            name = repr(title[:80] or operations[0].namespace.hex())
            known = directory.namespaces.get(key)
            if known is None or title not in ("", known.title):
                yield (
                    f"the namespace {name} is missing, or has another title. Undelete or rename "
                    "it, or add --by-title to use the one that has the title now"
                )
            elif refusal := site_refusal(
                operations,
                txn.row(SYSTEM_NAMESPACE, key),
                directory.rights_of(site),
                txn.identity.account,
            ):
                reason = refusal.message.removesuffix("; nothing was applied")
                yield f"the site {site} lacks a right in {name}: {reason}"

    def settle(self, txn: ReadTransaction) -> list[WriteId]:
        """Note the results that a store proves. Return the sent writes that have got theirs."""
        self._epoch, self._cluster_version = txn.epoch.id, cluster_version_of(txn)
        row = self._sessions(txn) or SessionsRow(self._edge.public_key)
        waiting = self._waiting()
        for write in waiting:
            end = self._result_by_id(txn, row, write)
            has_failed = end.result in (Result.REJECTED, Result.UNKNOWN)
            if has_failed and _has_applied_copy(txn, self.entries[write]):  # such as its retry
                end = end._replace(result=Result.ALREADY_APPLIED)
            self.results[write] = end
        return sorted(self._sent.intersection(waiting).difference(self._waiting()))

    def _result_by_id(self, txn: ReadTransaction, row: SessionsRow, write: WriteId) -> ImportResult:
        entry = self.entries[write]
        if entry.code:
            return ImportResult(Result.UNKNOWN if entry.code == UNKNOWN_CODE else Result.REJECTED)
        if entry.applied is not None and not txn.epoch.excludes(entry.applied):
            return ImportResult(Result.ALREADY_APPLIED)
        session, number = split_write_id(write)
        receipt = row.receipt(session, VERSION_ZERO)
        if not receipt.settles(number):
            return ImportResult(Result.WAITING)
        if (failure := receipt.failure_of(number)) is None:
            return ImportResult(Result.APPLIED if write in self._sent else Result.ALREADY_APPLIED)
        if failure[0] != UNKNOWN_CODE:
            return ImportResult(Result.REJECTED, *failure)
        return ImportResult(
            Result.UNKNOWN, UNKNOWN_CODE, failure[1] if write in self._sent else _FORGOTTEN
        )

    def next_batch(self) -> tuple[Operation, ...]:
        """Return the first waiting write and those that follow it without a gap, or ()."""
        waiting = self._waiting()[:OUTBOX_BATCH_WRITES_MAX]
        if not waiting:
            return ()
        session, first = split_write_id(waiting[0])
        entries: list[OutboxEntry] = []
        size = 0
        for number, write in enumerate(waiting, first):
            size += self.entries[write].size
            if entries and (
                size > OUTBOX_BATCH_BYTES_MAX or split_write_id(write) != (session, number)
            ):
                break
            entries.append(self.entries[write])
            self._sent.add(write)
        edge = self._edge
        head = OutboxHeadV3(
            edge=edge.name,
            public_key=edge.public_key,
            session=session,
            first=first,
            lengths=tuple(len(entry.operations) for entry in entries),
            epoch=self._epoch,
            keys=tuple(entry.idempotency_key or NO_IDEMPOTENCY_KEY for entry in entries),
            imported=ImportedEdge(edge.site, edge.contact_ms),
        )
        times_ms = [entry.first_commit_ms for entry in entries]
        head = with_first_commits(head, times_ms, self._cluster_version)
        return head, *(operation for entry in entries for operation in entry.operations)


def _has_applied_copy(txn: ReadTransaction, entry: OutboxEntry) -> bool:
    """Return whether a write with the same idempotency key and values was applied."""
    if entry.idempotency_key is None or not entry.operations:
        return False
    name = record_key(entry.operations, entry.idempotency_key.text)
    record = decode_record(txn.row(IDEMPOTENCY_NAMESPACE, name), IdempotencyRecord)
    if record is None or record.code:
        return False
    return record.fingerprint == fingerprint_of(entry.operations)
