"""The promises of `kvp2p/docs/guides/use/outbox.md`, judged by the committed log.

Keeps true: it raises an alarm unless all of this holds.
* O1. From its 202 on, a directory knows a write until a caller retries or drops it. A write is
  rejected or unknown only for a reason that the guide names.
* O2. A log has a write at most once, and the writes of a directory in the order of their 202s.
  A counter is the sum of its increments. The final log has each write that a directory keeps as
  applied, also if an epoch has lost it in between.
* O3. An applied write is committed by its `min_version`. A rejected or refused one never is.
* O5. A write that its edge sends again gets no new lifetime.
* E6. A write is committed only while the site of its edge may queue it, and its keys lie
  below the write prefixes of that site.
* I9. An outbox counts its bytes exactly, and stays within its limit.
In and out: what callers send and hear in. The writes also enter the history, so the checkers of the
members judge their values, conditions, titles and lifetimes. `sales/books.py` judges the commits of
writes with an idempotency key.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import Final

from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY, decode_cluster_version
from kvp2p.core.data.edges import EdgeRow
from kvp2p.core.data.idempotency import IdempotencySettings
from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.operations import (
    Condition,
    Delete,
    Ending,
    IdempotencyKey,
    Outcome,
    Put,
    write_bytes,
)
from kvp2p.core.data.outbox import OutboxEntry, OutboxTable, WriteId, decode_entry
from kvp2p.core.data.row import decode_row, is_value, row_body, row_expires_at
from kvp2p.core.data.sites import NO_RIGHTS
from kvp2p.core.data.system_rows import (
    Quota,
    account_key,
    decode_namespace,
    decode_quota,
    namespace_of_key,
)
from kvp2p.core.edges.outbox.store import (
    FAILED,
    KEPT,
    WAITING,
    EnqueueBatch,
    OutboxBatch,
    SettleBatch,
    find_run,
    outbox_tables,
)
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, Version, version_epoch, version_ms
from kvp2p.core.limits import OUTBOX_BYTES_DEFAULT
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.runtime.outbox_listing import state_of_entry
from tests.simulator.exemptions import Exemption
from tests.simulator.features.edges.committed_log import State, grant_of
from tests.simulator.features.edges.hosts import EdgeHost
from tests.simulator.features.edges.inspector import Inspector
from tests.simulator.history import NO_DEADLINE_MS, Ended, Invoked, Requested
from tests.simulator.observers.commit_ledger import Problem
from tests.simulator.observers.recorder import to_requested
from tests.simulator.trace import show_version
from tests.simulator.world.host import EPOCH_MS
from tests.simulator.world.memory_store import MemoryStore

REMEMBERED: Final = 16  # sessions and refusals of an edge, as the guide says
_FINAL_CODES: Final = (
    "forbidden",
    "idempotency_key_reused",
    "not_a_counter",  # its value has moved to the bucket
    "precondition_failed",
    "quota_exceeded",
    "title_changed",
)


@dataclass(slots=True, eq=False)
class Queued:
    """A write that a caller wants to queue. Only copies with a `key` share a first operation."""

    number: int
    edge: EdgeHost
    operations: tuple[Put | Delete, ...]
    sent_ns: int
    key: IdempotencyKey | None = None
    id: WriteId | None = None
    is_refused: bool = False  # the edge has answered with an error
    lost_ms: int = 0  # its first commit, once it waits again
    removals: int = 0  # the retries and drops that were not refused
    states: set[str] = field(default_factory=set)  # all that any directory has shown
    followers: list[Queued] = field(default_factory=list)  # queued while it was waiting or kept
    commits: list[Version] = field(default_factory=list)  # on all branches
    rejections: dict[Version, tuple[int, str]] = field(default_factory=dict)  # time and code

    @property
    def is_retry(self) -> bool:
        """Whether it may lift the final refusal of its idempotency key."""
        return self.key is not None and self.key.is_retry

    def __str__(self) -> str:
        return f"the queued write {self.number}"


def entries_of(txn: ReadTransaction, *tables: OutboxTable) -> dict[WriteId, OutboxEntry]:
    """Return the writes in some tables of an outbox."""
    stored = (pair for table in outbox_tables(txn) if table in tables for pair in txn.outbox(table))
    return {write: decode_entry(value) for write, value in stored}


class OutboxPromises:
    """Knows each queued write. `directories` has the last state of those that a store must know."""

    def __init__(self, inspector: Inspector) -> None:
        self.writes: dict[Requested, Queued] = {}  # without a key, by their first operations
        self.record_keep_s = IdempotencySettings().keep_s
        self.resends = True  # what the operator chooses after a new epoch
        self.directories = defaultdict[MemoryStore, dict[Queued, str]](dict)
        self._alarm = inspector.alarm
        self._log = inspector.log
        self._cluster = inspector.mesh.cluster
        self._ledger = self._cluster.recorder.ledger
        self._amounts = defaultdict[RowKey, dict[Version, int]](dict)
        # The next two are by the first operation of a write.
        self._commits = defaultdict[Requested, list[Version]](list)
        self._sales = defaultdict[Requested, list[Queued]](list)
        # The next three are by the key of an edge.
        self._imported: set[bytes] = set()
        self._sessions = defaultdict[bytes, set[bytes]](set)
        self._copies = defaultdict[bytes, list[MemoryStore]](list)
        self._log.on_commit = self._on_commit
        inspector.mesh.around.on_outbox_stored = self._on_stored

    def on_sent(self, write: Queued) -> None:
        """Note the request of a caller."""
        requested = tuple(map(to_requested, write.operations))
        write.commits = self._commits[requested[0]]
        if write.key is not None:
            self._sales[requested[0]].append(write)
            return
        self.writes[requested[0]] = write
        self._cluster.history.append(
            Invoked(write.sent_ns, write.number, 0, write.edge.name, requested, NO_DEADLINE_MS)
        )

    def copies_of(self, sale: tuple[Put | Delete, ...]) -> list[Queued]:
        """Return the list that gets each copy of a sale."""
        return self._sales[to_requested(sale[0])]

    def on_answer(self, write: Queued, outcome: Outcome) -> None:
        """Note a 202 or an error."""
        write.is_refused = outcome.ending is not Ending.ACKED
        if not write.is_refused:
            write.id = WriteId(bytes.fromhex(outcome.message))
            directory = self.directories[write.edge.store]
            for earlier, state in directory.items():
                if state in ("waiting", "kept") and write.key is None:
                    earlier.followers.append(write)
            directory[write] = "waiting"

    def copy_directory(self, edge: EdgeHost) -> MemoryStore:
        """Return a copy of the store of an edge, which must know the same writes."""
        copy = edge.store.copy()
        self.directories[copy] = dict(self.directories[edge.store])
        self._copies[edge.public_key] += (edge.store, copy)
        return copy

    def on_exported(self, edge: EdgeHost) -> None:
        """Note that an import may send the writes of an edge, and get their receipts."""
        self._imported.add(edge.public_key)
        self._copies[edge.public_key].append(edge.store)

    # --- the log

    def _on_commit(self, version: Version) -> None:
        for operation in self._cluster.recorder.repeatable.get(version, ()):
            if (write := self.writes.get(operation)) is not None:
                self._alarm(write.edge.name, self._check_commit(write, version))
                self._alarm(write.edge.name, self._check_counters(write, version))
                self._alarm(write.edge.name, self._check_expiries(write, version))
            self._commits[operation].append(version)

    def _share_a_log(self, version: Version, other: Version) -> bool:
        """An epoch may begin with rows of which its log knows nothing. It then counts by itself."""
        is_known = version_epoch(version) == version_epoch(other)
        is_known = is_known or not self._ledger.is_state_unknown()
        return is_known and self._ledger.is_on_branch(min(version, other), max(version, other))

    def _check_commit(self, write: Queued, version: Version) -> Iterator[Problem]:
        text = f"{write} is committed as {show_version(version)}"
        if any(self._share_a_log(version, other) for other in write.commits):
            yield Problem("O2", f"{text}, for the second time")
        if write.is_refused or any(self._share_a_log(version, at) for at in write.rejections):
            yield Problem("O3", f"{text}, but was refused or rejected")
        # A copy may still send what damage or a new epoch has taken from the original.
        is_copied = self._copies[write.edge.public_key]
        for later in () if write.states and is_copied else write.followers:
            if any(self._share_a_log(version, other) for other in later.commits):
                yield Problem("O2", f"{text}, behind {later}")
        state = self._log.states[version]
        if write.edge.public_key in self._imported:
            state = self.with_former_edge(write.edge, version)
        if not (self._ledger.is_state_unknown() or _is_permitted(write, state)):
            yield Problem("E6", f"{text}, but its site may not queue it")

    def with_former_edge(self, edge: EdgeHost, version: Version) -> State:
        """Return a state in which an edge has the last site that it had up to there."""
        states = (state for _, state in reversed(self._log.between(VERSION_ZERO, version)))
        rows = (state.edges[edge.name] for state in states if edge.name in state.edges)
        row = next((row for row in rows if row.public_key == edge.public_key), None)
        row = row or EdgeRow(edge.public_key, edge.lan)  # the operator has named the site
        return replace(self._log.states[version], edges={edge.name: row})

    def _check_counters(self, write: Queued, version: Version) -> Iterator[Problem]:
        for put in write.operations:
            if isinstance(put, Put) and put.is_increment and not self._ledger.is_state_unknown():
                amounts = self._amounts[put.row_key]
                amounts[version] = int(put.value)
                total = sum(amounts.get(at, 0) for at in self._ledger.branch(version))
                value = decode_row(*put.row_key, self._log.states[version].rows[put.row_key]).value
                if value != b"%d" % total:
                    yield Problem("O2", f"{write} counts to {value!r}, but the sum is {total}")

    def _check_expiries(self, write: Queued, version: Version) -> Iterator[Problem]:
        """A copy of the directory, or an export, may be from before the edge knew of the commit."""
        if not write.lost_ms or self._copies[write.edge.public_key]:
            return
        rows = self._log.states[version].rows
        if decode_cluster_version(rows.get((SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY))) < 4:
            return
        for put in write.operations:
            if isinstance(put, Put) and put.expires_in:
                first_s = -(-write.lost_ms // 1_000) + put.expires_in
                late_s = row_expires_at(rows[put.row_key]) - first_s
                if late_s > 0 and first_s + late_s > version_ms(version) // 1_000:
                    yield Problem("O5", f"{write} expires {late_s} s later than at first")

    # --- the outboxes

    def _on_stored(self, edge: EdgeHost, batch: OutboxBatch) -> None:
        if isinstance(batch, EnqueueBatch):
            self._sessions[edge.public_key].add(batch.session)
        receipt = batch.receipt if isinstance(batch, SettleBatch) else None
        self.look(edge, VERSION_ZERO if receipt is None else receipt.version)

    def look(self, edge: EdgeHost, receipt: Version = VERSION_ZERO) -> None:
        """Check an outbox. `receipt` is the version of the answer that it has just stored."""
        with edge.store.read() as txn:
            self._alarm(edge.name, self._check_outbox(edge, txn, receipt))

    def _check_outbox(
        self, edge: EdgeHost, txn: ReadTransaction, receipt: Version
    ) -> Iterator[Problem]:
        entries = entries_of(txn, WAITING, FAILED)
        kept = dict(txn.outbox(KEPT))
        size = sum(entry.size for entry in entries.values())
        if size != txn.outbox_totals.size or size > edge.outbox_bytes_max:
            yield Problem("I9", f"has {size} queued bytes, and counts {txn.outbox_totals.size}")
        directory = self.directories[edge.store]
        # A salvage replaces a write whose id is damaged by an empty entry with a new id.
        stand_ins = {id_ for id_, entry in entries.items() if not entry.operations}
        stand_ins -= {write.id for write in directory}
        for write, before in list(directory.items()):
            assert write.id is not None, "it has got a 202"
            run, entry = find_run(txn, write.id), entries.get(write.id)
            state = "kept" if write.id in kept else "applied" if run else "gone"
            state = state_of_entry(entry) if entry else state
            if state == before:
                continue
            directory[write] = state
            write.states.add(state)
            if state == "waiting":
                write.lost_ms = entries[write.id].lost_ms
                if before != "kept" or not self._ledger.may_fork:
                    yield Problem("O1", f"lets {write} wait again, which was {before}")
            elif entry is not None:
                yield from self._check_failed(edge, write, entry, receipt)
            elif state == "kept":
                applied = decode_entry(kept[write.id]).applied
                yield from self.check_applied(write, applied or VERSION_ZERO)
            elif run is not None:
                yield from self.check_applied(write, run.version)
                if not self._may_release(edge):
                    yield Problem("O1", f"does not keep {write}, which was {before}")
            elif edge.store.has_had_damage if before in ("applied", "kept") else write.removals:
                pass
            elif stand_ins:
                stand_ins.pop()
            else:
                yield Problem("O1", f"has lost {write}, which was {before}")

    def has_lasted(self, seconds: int) -> bool:
        """Return whether the run may have lasted so long, by the cluster's clock."""
        began_ms = EPOCH_MS + min(self._cluster.plan.clock_offsets_ms, default=0)
        return self._cluster.latest_leader_clock_ms() - began_ms >= seconds * 1_000

    def _may_release(self, edge: EdgeHost) -> bool:
        """Return whether an edge has a reason not to keep an applied write."""
        is_small = edge.outbox_bytes_max < OUTBOX_BYTES_DEFAULT
        has_reason = is_small or edge.store.has_had_damage or not self.resends
        return has_reason or self.has_lasted(edge.outbox_keep_s)

    def applied_writes(
        self, edges: Iterable[EdgeHost], imported: Iterable[Queued], last: Version
    ) -> Iterator[Queued]:
        """Yield the writes that edges or the last imports call applied. The log must have them."""
        ledger = self._ledger
        final = set(ledger.branch(last))
        states = [(write, "kept") for write in imported]
        for edge in edges:
            self.look(edge)
            states += self.directories[edge.store].items()
        for write, state in states:
            is_lost = ledger.may_fork and final.isdisjoint(write.commits)
            has_two_logs = any(ledger.may_branch(version_epoch(at)) for at in write.commits)
            if state in ("applied", "kept") and not (
                Exemption.NO_RESEND.applies(is_lost and not self.resends)
                or Exemption.WRITE_WAS_NOT_KEPT.applies(is_lost and state == "applied")
                or Exemption.EPOCH_WITH_TWO_LOGS.applies(is_lost and has_two_logs)
            ):
                yield write

    def check_applied(self, write: Queued, min_version: Version) -> Iterator[Problem]:
        """Check the claim that a write is committed by a version."""
        ledger = self._ledger
        has_two_logs = Exemption.EPOCH_WITH_TWO_LOGS.applies(
            ledger.may_branch(version_epoch(min_version))
        )
        is_one_log = not (has_two_logs or ledger.is_state_unknown())
        if not any(ledger.is_on_branch(at, min_version) or not is_one_log for at in write.commits):
            yield Problem("O3", f"calls {write} applied, but {show_version(min_version)} lacks it")

    def _check_failed(
        self, edge: EdgeHost, write: Queued, entry: OutboxEntry, receipt: Version
    ) -> Iterator[Problem]:
        if state_of_entry(entry) == "unknown":
            has_reason = (
                self._may_forget(edge, write) if entry.operations else edge.store.has_had_damage
            )
            has_reason |= write.key is not None and self.has_lasted(self.record_keep_s)
        else:
            write.rejections[receipt] = (self._cluster.schedule.now_ns, entry.code)
            if not write.key and any(self._share_a_log(receipt, at) for at in write.commits):
                yield Problem("O3", f"calls {write} rejected, but it is committed")
            has_reason = entry.code in _FINAL_CODES
            if entry.code == "forbidden" and not self._ledger.is_state_unknown():
                # A copy ends as an earlier one of its site did.
                copies = self.copies_of(write.operations) if write.key else [write]
                has_reason = any(
                    state.committed_ns >= copy.sent_ns
                    and not _is_permitted(copy, self._with_hidden_namespaces(state))
                    for _, state in reversed(self._log.between(VERSION_ZERO, receipt))
                    for copy in copies
                    if copy.edge.lan == edge.lan
                )
            elif entry.code == "quota_exceeded":
                has_reason = any(_is_larger(write, key, row) for _, key, row in self._log.rows)
        if not has_reason:
            yield Problem("O1", f"gives up {write} without a reason: {entry.code}, {entry.message}")

    def _with_hidden_namespaces(self, state: State) -> State:
        """Show the namespaces that can still be undeleted, because their writes must wait."""
        clock_s = self._cluster.latest_leader_clock_ms() // 1_000
        titles = dict(state.titles)
        for (namespace, key), row in state.rows.items():
            is_hidden = namespace == SYSTEM_NAMESPACE and row_expires_at(row) > clock_s
            if is_hidden and (hidden := namespace_of_key(key)) is not None:
                titles[hidden] = decode_namespace(key, row_body(row)).title
        return replace(state, titles=titles)

    def _may_forget(self, edge: EdgeHost, write: Queued) -> bool:
        """Return whether a directory may ask for more than the cluster remembers."""
        key = edge.public_key
        copies = (copy for sale in self._sales.values() for copy in sale)
        refusals = sum(x.edge.public_key == key and not x.commits for x in self.writes.values())
        refusals += sum(x.edge.public_key == key and bool(x.rejections) for x in copies)
        has_gap = self._ledger.may_fork or any(x.has_had_damage for x in self._copies[key])
        is_beyond = max(len(self._sessions[key]), refusals) > REMEMBERED
        if Exemption.COPIED_OUTBOX.applies(self._copies[key] and (is_beyond or has_gap)):
            return True
        if Exemption.OLD_WRITE_IS_RESENT.applies("kept" in write.states and is_beyond):
            return True
        has_lost = edge.unstored_in and (edge.unstored_in < edge.life or self._ledger.may_fork)
        return Exemption.OUTBOX_ON_A_FULL_DISK.applies(has_lost and is_beyond)

    # --- the history

    def endings(self, last: Version) -> Iterator[Ended]:
        """Yield the true outcome of each write. The final log ends at `last`.

        No earlier moment will do: after a fork, another log may judge the same write again.
        """
        final = set(self._ledger.branch(last))
        for write in self.writes.values():
            at_ns, code = min(
                write.rejections.values(), default=(self._cluster.schedule.now_ns, "")
            )
            ending, versions = "refused", tuple[str, ...]()
            if write.commits:
                version = max(write.commits, key=lambda at: (at in final, at))
                at_ns, code = self._log.states[version].committed_ns, ""
                ending, versions = "acked", (version.hex(),) * len(write.operations)
            yield Ended(at_ns, write.number, ending, code, versions, visible=False, covered=False)


def _is_permitted(write: Queued, state: State) -> bool:
    rights = state.rights_of(write.edge.name, write.edge.public_key) or NO_RIGHTS
    permitted = state.matching(rights.queue)
    for operation in write.operations:
        is_increment = isinstance(operation, Put) and operation.is_increment
        if is_increment or operation.condition is not Condition.ALWAYS:
            permitted &= state.held(grant_of(rights))
    is_within = state.is_within_prefixes(rights, write.operations)
    return is_within and write.operations[0].namespace in permitted


def _is_larger(write: Queued, key: bytes, row: bytes) -> bool:
    """Return whether a system row has a quota that a write would exceed by itself."""
    if is_value(row) and namespace_of_key(key) == write.operations[0].namespace:
        stored = decode_namespace(key, row_body(row))
        quota = Quota(stored.quota_bytes, stored.quota_keys)
    elif is_value(row) and key == account_key(write.edge.around.cluster.account):
        quota = decode_quota(row_body(row))
    else:
        return False
    puts = tuple(put for put in write.operations if isinstance(put, Put))
    needs = ((quota.keys, len(puts)), (quota.bytes, write_bytes(puts)))
    return any(limit is not None and limit < need for limit, need in needs)
