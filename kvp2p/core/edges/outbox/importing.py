"""Imports the export of an outbox at a member, when its edge cannot send the writes itself.

Some of these writes may be applied already, and must not count twice. So the import sends them as
their edge would have: in batches, under their old ids. The leader recognizes a repeated id by the
*sessions* that it stores for each edge. So an import may be repeated, and the edge may still send
the same writes [O2]. If the cluster may have lost these sessions, it cannot detect repetitions. The
operator must then name the site, and gets a warning.

Keeps true
* A write counts as applied only if a committed row proves that [O3].
* A write that has failed at its edge is not sent, because its caller may have acted on the failure.

In and out: the host calls `check` once, which returns what the import would lose. Then it repeats
`settle` and `next_batch`, and submits each batch, until none is left or the leader refuses one.
"""

from collections.abc import Iterator, Mapping
from enum import StrEnum
from hashlib import blake2b
from typing import Final, NamedTuple

from msgspec import structs

from kvp2p.core.data.edges import (
    EdgeRow,
    decode_row_value,
    edge_key,
    removed_sessions_key,
    sessions_key,
)
from kvp2p.core.data.idempotency import IdempotencyRecord, decode_record, fingerprint_of, record_key
from kvp2p.core.data.operations import NO_IDEMPOTENCY_KEY, ImportedEdge, Operation, OutboxHeadV3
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
from kvp2p.core.ids import (
    FIRST_EPOCH,
    IDEMPOTENCY_NAMESPACE,
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    NamespaceId,
)
from kvp2p.core.limits import OUTBOX_BATCH_BYTES_MAX, OUTBOX_BATCH_WRITES_MAX, OUTBOX_REMOVED_S
from kvp2p.core.state.judge_queued import site_refusal
from kvp2p.core.state.store_port import ReadTransaction, system_rows_under
from kvp2p.core.state.system_state import cluster_version_of

_FORGOTTEN: Final = "the cluster no longer knows whether it was applied. It is not sent again"
# Stands for the namespace of a write whose export has only a title. No namespace has this id.
KNOWN_BY_TITLE: Final = NamespaceId(b"known by a title")
_MAY_COUNT_TWICE: Final = (
    "the cluster has no record of these writes, so it cannot judge whether it has applied some "
    "before. They count twice if their edge had sent them without getting an answer, and was then "
    f"removed or replaced under kvp2p 0.2, or over {OUTBOX_REMOVED_S // 86_400} days ago"
)
_TITLES_ASSUMED: Final = (
    "the export names namespaces only by their titles, so the cluster cannot judge whether a title "
    "has passed to another namespace. The writes go to those that have the titles now"
)


class ExportedEdge(NamedTuple):
    """The edge of an export. The operator names a `site` if the cluster lacks the edge.

    `public_key` is empty if the export has no origin: it is from kvp2p 0.2, or from a damaged disk.
    """

    name: str
    public_key: bytes
    contact_ms: int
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
    """The import of some writes of one edge. `results` has them in the order of their ids.

    After `check`, `edge` has a key, and `caveats` says what the cluster cannot judge.
    """

    def __init__(
        self, edge: ExportedEdge, entries: Mapping[WriteId, OutboxEntry], directory: Directory
    ) -> None:
        """`directory` may be a new one. It saves time if several imports share it."""
        self._directory = directory
        self.entries = dict(sorted(entries.items()))
        self.results = dict.fromkeys(self.entries, ImportResult(Result.WAITING))
        self.caveats: list[str] = []
        self.edge = edge
        self._epoch = FIRST_EPOCH
        self._cluster_version = 0  # until `settle` reads it
        self._sent: set[WriteId] = set()

    def _waiting(self) -> list[WriteId]:
        return [write for write, end in self.results.items() if end.result is Result.WAITING]

    def _sessions(self, txn: ReadTransaction) -> SessionsRow | None:
        """Return the sessions that the leader will use, with the site of the edge."""
        name, public_key = self.edge.name, self.edge.public_key
        edge = decode_row_value(txn.row(SYSTEM_NAMESPACE, edge_key(name)), EdgeRow)
        if edge is not None and edge.public_key == public_key:
            row = sessions_in(txn.row(SYSTEM_NAMESPACE, sessions_key(name)), public_key)
            return structs.replace(row, site=edge.site)
        removed = txn.row(SYSTEM_NAMESPACE, removed_sessions_key(name, public_key))
        return decode_row_value(removed, SessionsRow)

    def _find_edge(self, txn: ReadTransaction, clock_ms: int) -> ExportedEdge:
        """Return the edge whose row counts the writes of the export. Raises RequestError.

        Several machines may have had the name. A session id is random, so a row that has a session
        of the export is the right one. That may be another machine's row, if an earlier export
        lacked its key. Without such a row and without a key, the operator must name the site.
        """
        edge = self.edge
        machines = list(_machines_named(txn, edge.name))
        sessions = {split_write_id(write)[0] for write in self.entries}
        for row in sorted(machines, key=lambda row: row.public_key != edge.public_key):
            if any(known.session in sessions for known in row.sessions):
                return edge._replace(public_key=row.public_key)
        if edge.public_key:
            return edge
        if not edge.site:
            sites = " or ".join(sorted({row.site for row in machines}))
            raise RequestError(
                "edge_not_found",
                f"{_MAY_COUNT_TWICE}. To import them all the same, name the site with --site"
                + (f" ({edge.name} has belonged to {sites})" if sites else ""),
            )
        self.caveats.append(_MAY_COUNT_TWICE)
        # First comes a machine that may have dropped a session: those writes are then not sent.
        # Next comes the present edge, because only that can still send the same writes itself.
        machines.sort(key=lambda row: (all(map(row.progress_of, sessions)), row.site != edge.site))
        if machines:
            return edge._replace(public_key=machines[0].public_key)
        # The key only names the row of the sessions. A repeated import finds that row above.
        stand_in = blake2b(edge.name.encode(), digest_size=32).digest()
        return edge._replace(public_key=stand_in, contact_ms=clock_ms)

    def _find_namespaces(self, txn: ReadTransaction, site: str) -> None:
        """Address the writes that have only a title. Raises RequestError if that is ambiguous."""
        untargeted = {
            write: entry
            for write, entry in self.entries.items()
            if entry.operations and entry.operations[0].namespace == KNOWN_BY_TITLE
        }
        if not untargeted:
            return
        self.caveats.append(_TITLES_ASSUMED)
        titles = {entry.operations[0].by_title for entry in untargeted.values()}
        found = {title: self._namespace_titled(txn, title, site) for title in sorted(titles)}
        for write, entry in untargeted.items():
            self.entries[write] = _moved(entry, found[entry.operations[0].by_title])

    def _namespace_titled(self, txn: ReadTransaction, title: str, site: str) -> NamespaceId:
        """Each account has its own titles. So prefer the namespace that the site may queue to."""
        directory = self._directory
        directory.update(txn)
        rights = directory.rights_of(site)
        titled = [stored for stored in directory.namespaces.values() if stored.title == title]
        granted = [stored for stored in titled if rights.may_queue(stored, txn.identity.account)]
        if len(granted) > 1:
            raise RequestError(
                "bad_request",
                f"the site {site} may queue to {len(granted)} namespaces with the title "
                f"{title[:80]!r}. Add the right `namespace_id` to each such write in the file",
            )
        return next((stored.namespace for stored in granted or titled), KNOWN_BY_TITLE)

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
                self.entries[write] = _moved(entry, namespace)

    def check(
        self, txn: ReadTransaction, clock_ms: int, after: WriteId = NO_WRITE_ID
    ) -> Objections:
        """Return what the import would lose. `after` is the write before these in the export.

        Raises RequestError if the cluster cannot judge the writes of this edge.
        """
        self.edge = self._find_edge(txn, clock_ms)
        row = self._sessions(txn) or self._first_sessions(clock_ms)
        if self.edge.site not in ("", row.site):
            raise RequestError(
                "bad_request",
                f"{self.edge.name} belongs to the site {row.site}, so its writes get the rights of "
                f"that site; use --site {row.site}. If the export is from an earlier machine in "
                "another site, change the name in its field `edge` to an unused one",
            )
        self._find_namespaces(txn, row.site)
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
        edge = self.edge
        if clock_ms >= edge.contact_ms + 1_000 * OUTBOX_REMOVED_S:
            raise self._too_late()
        if not edge.site:
            raise RequestError(
                "edge_not_found",
                f"the cluster knows no edge {edge.name} with the key of this export. If the "
                "cluster was restored to a time before the edge joined, name its site with --site. "
                f"But {_MAY_COUNT_TWICE}",
            )
        # The export does not say under which release its edge was removed.
        self.caveats.append(_MAY_COUNT_TWICE)
        return SessionsRow(edge.public_key, site=edge.site)

    def _too_late(self) -> RequestError:
        return RequestError(
            "edge_not_found",
            f"the cluster cannot judge which writes of {self.edge.name} it has applied. It knows "
            f"that for {OUTBOX_REMOVED_S // 86_400} days after the removal of an edge. Check "
            "their keys, and repeat the missing ones by hand",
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
        row = self._sessions(txn) or SessionsRow(self.edge.public_key)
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
        edge = self.edge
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


def _machines_named(txn: ReadTransaction, name: str) -> Iterator[SessionsRow]:
    """Yield the sessions and the site of the edge with a name, and then those of earlier ones."""
    if (edge := decode_row_value(txn.row(SYSTEM_NAMESPACE, edge_key(name)), EdgeRow)) is not None:
        present = sessions_in(txn.row(SYSTEM_NAMESPACE, sessions_key(name)), edge.public_key)
        yield structs.replace(present, site=edge.site)
    removed = system_rows_under(txn, removed_sessions_key(name, b""))
    yield from filter(None, (decode_row_value(row, SessionsRow) for _, row in removed))


def _moved(entry: OutboxEntry, namespace: NamespaceId) -> OutboxEntry:
    operations = (structs.replace(part, namespace=namespace) for part in entry.operations)
    return structs.replace(entry, operations=tuple(operations))


def _has_applied_copy(txn: ReadTransaction, entry: OutboxEntry) -> bool:
    """Return whether a write with the same idempotency key and values was applied."""
    if entry.idempotency_key is None or not entry.operations:
        return False
    name = record_key(entry.operations, entry.idempotency_key.text)
    record = decode_record(txn.row(IDEMPOTENCY_NAMESPACE, name), IdempotencyRecord)
    if record is None or record.code:
        return False
    return record.fingerprint == fingerprint_of(entry.operations)
