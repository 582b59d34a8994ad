"""The recorder: writes down what clients ask for and what nodes do, for the checkers.

Decides: which events of a run become records of its history.
In and out: calls from the cluster and its hosts in; `history` out.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import starmap

from msgspec import structs

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Append, Heartbeat, Message, RequestVote, TimeoutNow, Vote
from kvp2p.core.data.operations import (
    MAY_BE_BY_TITLE,
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Ending,
    IdempotencyKey,
    Operation,
    OutboxHead,
    OutboxHeadV4,
    Outcome,
    Put,
    RenameNamespace,
    UndeleteNamespace,
    is_atomic,
    queued_writes,
)
from kvp2p.core.data.row import decode_row, is_tombstone
from kvp2p.core.data.system_rows import decode_namespace, namespace_of_key
from kvp2p.core.data.voters import VoterId
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    EpochId,
    Version,
    moved_version,
    with_stamp,
)
from kvp2p.core.member.events import Effect, Event, Judge, Judged, Notice, Persist, Received, Send
from kvp2p.core.member.shared_state import SharedState
from kvp2p.core.state.batches import AppendBatch, ApplyBatch, Batch, BatchResult, SnapshotBatch
from tests.simulator.exemptions import Exemption
from tests.simulator.history import (
    ABSENT_CONTENT,
    Alarm,
    Ended,
    Forked,
    Invoked,
    Issued,
    Measured,
    Purged,
    Record,
    Requested,
    content_of,
)
from tests.simulator.observers.atomic_views import AtomicViews
from tests.simulator.observers.catch_ups import CatchUps
from tests.simulator.observers.commit_ledger import CommitLedger
from tests.simulator.observers.past_states import COMPARED, PastStates
from tests.simulator.observers.true_time import TrueTime, check_start_of_lifetimes
from tests.simulator.observers.watch_resets import WatchResets
from tests.simulator.verdicts import Verdict
from tests.simulator.world.clocks import LeaderClocks
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import MS, Schedule

# Notices of a machine that report a broken rule, each with the number of the rule. They are
# expected only while a fault has damaged a store.
ALARMS = {"diverged": "I7"}


def _condition_of(operation: Put | Delete) -> str:
    """Return the condition of an operation in the form that `Requested` describes."""
    if operation.condition is Condition.VERSION_IS:
        assert operation.if_version is not None, "the condition names a version"
        return operation.if_version.hex()
    return {Condition.ALWAYS: "", Condition.ABSENT: "absent", Condition.PRESENT: "present"}[
        operation.condition
    ]


def to_requested(operation: Operation, hidden_s: int = 0) -> Requested:
    """Return an operation as the history records it. `hidden_s` is that of `ClusterPlan`."""
    assert not isinstance(operation, OutboxHead | IdempotencyKey), "it changes no key"
    if isinstance(operation, MAY_BE_BY_TITLE) and operation.by_title:
        by_id = to_requested(structs.replace(operation, by_title=""), hidden_s)
        return replace(by_id, by_title=operation.by_title)
    match operation:
        case Put(namespace=namespace, key=key) if (
            namespace == SYSTEM_NAMESPACE and namespace_of_key(key)
        ):
            # For clients, a change of the storage is a rename that keeps the title.
            stored = decode_namespace(key, operation.value)
            return to_requested(RenameNamespace(stored.namespace, stored.title))
        case Put(
            namespace=namespace, key=key, value=value, metadata=metadata, expires_in=expires_in_s
        ):
            expires_in_s = 1 if operation.expires_at else expires_in_s
            content = content_of(value, metadata)
            condition = _condition_of(operation)
            return Requested(
                kind="put",
                namespace=namespace.hex(),
                key=key.hex(),
                content=content,
                expires_in_s=expires_in_s,
                condition=condition,
                is_atomic=operation.is_atomic,
                is_large=operation.is_chunked,
                expires_at_s=operation.expires_at,
            )
        case Delete(namespace=namespace, key=key):
            return Requested(
                kind="delete",
                namespace=namespace.hex(),
                key=key.hex(),
                content=ABSENT_CONTENT,
                expires_in_s=0,
                condition=_condition_of(operation),
                is_atomic=operation.is_atomic,
            )
        case CreateNamespace(namespace=namespace, title=title):
            return Requested("create", namespace.hex(), "", ABSENT_CONTENT, title=title)
        case RenameNamespace(namespace=namespace, title=title):
            return Requested("rename", namespace.hex(), "", ABSENT_CONTENT, title=title)
        case DeleteNamespace(namespace=namespace):
            if operation.is_undoable:
                return Requested("hide", namespace.hex(), "", ABSENT_CONTENT, hidden_s)
            return Requested("drop", namespace.hex(), "", ABSENT_CONTENT)
        case UndeleteNamespace(namespace=namespace, title=title):
            return Requested("undelete", namespace.hex(), "", ABSENT_CONTENT, title=title)


def operation_versions(last: Version, operations: tuple[Operation, ...]) -> tuple[Version, ...]:
    """Return the versions of a write's operations.

    `last` is the version of the last operation. The stamps of the operations are consecutive,
    except in an atomic write: its operations all have the same version.
    """
    count = len(operations)
    if is_atomic(operations[0]):
        return (last,) * count
    return tuple(moved_version(last, -before) for before in reversed(range(count)))


class Recorder:
    """Records a run. Hosts report to it as their `Observer`."""

    def __init__(self, schedule: Schedule, hidden_s: int = 0) -> None:
        self.history: list[Record] = []
        self.hidden_s = hidden_s
        self.acked = 0  # number of acknowledged writes
        self.leader_clocks = LeaderClocks()
        self.watch_resets = WatchResets()
        self.catch_ups = CatchUps()
        self._true_time = TrueTime(schedule)
        # called when a node asks for votes, has voted or begins to lead, so that a fault can strike
        # at this moment
        self.on_election: Callable[[Host, str], None] = lambda _host, _kind: None
        self.ledger = CommitLedger()
        self.damaged: Host | None = None  # a fault has damaged its rows
        self.last_leader: Host | None = None
        # by version: the operations of the writes that are queued or have an idempotency key, and
        # have reached a disk. `committed_ns` has those versions that a store has applied
        self.repeatable: dict[Version, list[Requested]] = {}
        self.committed_ns: dict[Version, int] = {}
        self._uncommitted: list[Version] = []
        self._schedule = schedule
        # by position: the entries that leaders have made, and that no disk has yet. A leader whose
        # disk is full uses their versions again. The set has the versions of queued writes
        self._judged: dict[Version, tuple[LogEntry, list[Issued], set[Version]]] = {}
        self._purge_clocks_ms: dict[Version, int] = {}  # of such entries that are a Purge
        self._terms: dict[EpochId, int] = {}  # the latest term of each epoch
        # by process: the term and the time of the latest heartbeat of a healthy leader
        self._heard: dict[tuple[str, int], tuple[int, int]] = {}
        self._votes: dict[tuple[EpochId, int, VoterId], str] = {}  # the candidate of each vote
        self._may_ask: set[str] = set()  # nodes that have got a pre-vote or a TimeoutNow
        self._atomic_views = AtomicViews()
        self._past_states = PastStates(self.ledger)
        self._positions = {"issued": 0, "delivered": 0}

    # --- clients

    def on_invoked(
        self,
        write: int,
        session: int,
        host: Host,
        operations: tuple[Operation, ...],
        deadline_ms: int,
    ) -> None:
        """Record that a client sends a write."""
        requested = tuple(to_requested(operation, self.hidden_s) for operation in operations)
        now_ns = self._schedule.now_ns
        self.history.append(Invoked(now_ns, write, session, host.name, requested, deadline_ms))

    def on_ended(
        self,
        write: int,
        host: Host,
        outcome: Outcome | None,
        versions: tuple[Version, ...],
        *,
        is_stored: bool,
    ) -> None:
        """Record how a write ended. If the node's process ended first, there is no `outcome`.

        `versions` are the versions of the write's operations if the write was acknowledged.
        `is_stored` says whether the node that replied has the write on its disk, and its readers
        see the write.
        """
        now_ns = self._schedule.now_ns
        if outcome is None:
            self.history.append(Ended(now_ns, write, "lost", "", (), visible=False, covered=False))
            return
        self.acked += bool(versions)
        current = outcome.version if outcome.code == "precondition_failed" else None
        existing = None if outcome.created else outcome.namespace
        self.history.append(
            Ended(
                now_ns,
                write,
                outcome.ending.name.lower(),
                outcome.code,
                tuple(version.hex() for version in versions),
                outcome.visible,
                is_stored,
                host.disk.generation,
                current="" if current is None else current.hex(),
                existing="" if existing is None else existing.hex(),
            )
        )

    def on_fork(self, *, is_unmarked: bool = False) -> None:
        """Record that an operator forces a leader, or that the only voter loses its disk."""
        self.history.append(Forked(self._schedule.now_ns, is_unmarked))
        self.ledger.may_fork = True

    # --- hosts

    def on_first_term(self, epoch: EpochId, term: int) -> None:
        """Record the term of the first entries. An empty node may start before their node does."""
        self._terms[epoch] = term

    def on_applied(self, host: Host, batch: Batch, result: BatchResult) -> None:
        """Check a store after a batch. Record the operations that became durable with it."""
        for claim, text in self.ledger.on_applied(host.disk.store, batch):
            self.alarm(host, claim, text)
        is_damaged = host is self.damaged or host.disk.store.has_had_damage
        replaced = 0 if result.repaired is None else result.repaired.rows
        if replaced and not Exemption.ROWS_OF_A_DAMAGED_STORE.applies(is_damaged):
            self.alarm(host, "I7", f"replaced {replaced} rows that were not damaged")
        for text in self._atomic_views.on_applied(host, batch, result):
            self.alarm(host, "C17", text)
        for text in self._past_states.on_applied(host, batch, is_damaged=host is self.damaged):
            self.alarm(host, "C19", text)
        for text in self._true_time.on_applied(host, batch):
            self.alarm(host, "C22", text)
        self._check_catching_up(host, batch)
        for entry in batch.entries if isinstance(batch, AppendBatch | ApplyBatch) else ():
            judged = self._judged.get(entry.position)
            if judged is not None and judged[0] == entry:
                del self._judged[entry.position]
                self._positions["issued"] += len(entry.positions)
                if entry.purge is not None:
                    clock_ms = self._purge_clocks_ms.pop(entry.position)
                    now_ns = self._schedule.now_ns
                    self.history.append(Purged(now_ns, entry.position.hex(), clock_ms))
                self.history += [
                    replace(record, at_ns=self._schedule.now_ns) for record in judged[1]
                ]
                for record in judged[1]:
                    if (version := Version(bytes.fromhex(record.version))) in judged[2]:
                        self.repeatable.setdefault(version, []).append(record.operation)
                        self._uncommitted.append(version)
        for version in [*filter(self.ledger.is_committed, self._uncommitted)]:
            self._uncommitted.remove(version)
            self.committed_ns.setdefault(version, self._schedule.now_ns)

    def _check_catching_up(self, host: Host, batch: Batch) -> None:
        store = host.disk.store
        if Exemption.ROWS_OF_A_DAMAGED_STORE.applies(store.has_had_damage):
            return
        entries: Sequence[LogEntry] = ()
        told = VERSION_ZERO
        if isinstance(batch, ApplyBatch):
            entries, told = batch.entries, batch.known.position
        written = (with_stamp(entry.position, at) for entry in entries for at, _ in entry.positions)
        disk, is_snapshot = (store, host.disk.generation), isinstance(batch, SnapshotBatch)
        with store.read() as txn:
            for text in self.catch_ups.on_stored(disk, txn, written, told, is_snapshot=is_snapshot):
                self.alarm(host, "C24", text)

    def on_handled(self, host: Host, event: Event, effects: Sequence[Effect]) -> None:
        """Check a machine after an event, and remember what its leader has accepted."""
        assert host.machine is not None, "a running process has handled the event"
        shared = host.machine.shared
        self._true_time.on_event(host, event)
        self.note_clock(host)
        self._check_term(host, shared)
        for effect in effects:
            if isinstance(effect, Judge):
                for text in check_start_of_lifetimes(shared, effect.group):
                    self.alarm(host, "C22", text)
            elif isinstance(effect, Persist) and isinstance(effect.batch, ApplyBatch):
                upstream = None if isinstance(event, Received) else shared.upstream_digest()
                if upstream and effect.batch.known.position < upstream.position:
                    self.alarm(host, "C24", "does not know the position of its upstream")
        if isinstance(event, Judged):
            self._on_judged(host, event)
            self.watch_resets.on_judged(host, event)
            for text in self._true_time.on_judged(host, event):
                self.alarm(host, "C22", text)
        elif isinstance(event, Received):
            self._on_received(host, shared, event, effects)

    def note_clock(self, host: Host) -> None:
        """Record the node's wall clock. If the node leads, record and check its time."""
        self._true_time.note_wall_clock(host)
        if host.machine is not None and host.machine.shared.leads:
            self.last_leader, clock_ms = host, host.machine.shared.clock_ms()
            self.leader_clocks.note(
                host.name, host.life, host.oscillator, clock_ms, self._schedule.now_ns
            )
            for text in self._true_time.on_leader_clock(host, clock_ms):
                self.alarm(host, "C22", text)

    def _check_term(self, host: Host, shared: SharedState) -> None:
        """Within an epoch, only a node that stands begins a term, and it takes the next one."""
        epoch = shared.store.epoch.id
        latest = self._terms.setdefault(epoch, shared.term)
        if shared.term > latest:
            self._terms[epoch] = shared.term
            if shared.term > latest + 1 or shared.voted_for != host.node:
                text = f"has the term {shared.term}, but its epoch has only reached {latest}"
                self.alarm(host, "I11", text)

    def _on_judged(self, host: Host, event: Judged) -> None:
        group, (outcomes, entries) = event.group, event.judgement
        accepted = [
            (version, to_requested(operation, self.hidden_s))
            for write, outcome in zip(group.writes, outcomes, strict=True)
            if write and outcome.ending is Ending.ACKED and outcome.version is not None
            if outcome.created or not isinstance(write[0], CreateNamespace)
            if not _is_repeatable(write)
            for version, operation in zip(
                operation_versions(outcome.version, write), write, strict=True
            )
        ]
        queued = list(_accepted_repeatable(event, {at for at, _ in accepted}))
        accepted = sorted([*accepted, *queued], key=lambda pair: pair[0])
        start_ms, earlier_ms = group.lifetime_start_ms, dict(_earlier_starts_ms(event))
        for entry in entries:
            issued = [
                Issued(
                    at_ns=0,
                    node=host.name,
                    version=version.hex(),
                    operation=operation,
                    clock_ms=earlier_ms.get((version, operation), start_ms),
                    disk=host.disk.generation,
                )
                for version, operation in accepted
                if entry.after < version <= entry.position
            ]
            self._judged[entry.position] = (entry, issued, {at for at, _ in queued})
            if entry.purge is not None:
                self._purge_clocks_ms[entry.position] = group.wall_ms

    def _on_received(
        self, host: Host, shared: SharedState, event: Received, effects: Sequence[Effect]
    ) -> None:
        message = event.message
        process = (host.name, host.life)
        if isinstance(message, Heartbeat):
            # Before the first digest on a link, a node does not know the epoch of the sender.
            is_leader = shared.leader == event.peer and event.peer in dict(shared.digests())
            if message.is_healthy and is_leader and shared.term == message.term:
                self._heard[process] = (shared.term, shared.now.mono_ns)
        elif isinstance(message, LogEntry):
            self._positions["delivered"] += len(message.positions)
        elif isinstance(message, Append):
            self._positions["delivered"] += len(message.entry.positions)
        elif isinstance(message, TimeoutNow) or _is_pre_vote(message):
            self._may_ask.add(host.name)
        elif isinstance(message, Vote):
            vote = (shared.store.epoch.id, message.term, VoterId(event.peer, message.disk))
            other = self._votes.setdefault(vote, host.name)
            has_two_logs = self.ledger.may_branch(vote[0])
            if other != host.name and not Exemption.EPOCH_WITH_TWO_LOGS.applies(has_two_logs):
                self.alarm(host, "I2", f"got the vote that {other} has in term {message.term}")
        elif isinstance(message, RequestVote) and shared.leader is not None:
            term, heard_ns = self._heard.get(process, (0, 0))
            silent_ms = (shared.now.mono_ns - heard_ns) // MS
            has_leader = term == shared.term and silent_ms < host.settings.check_quorum_ms
            sent = [effect.message for effect in effects if isinstance(effect, Send)]
            if has_leader and any(map(_is_pre_vote, sent)):
                self.alarm(host, "C13", f"granted a pre-vote {silent_ms} ms after a heartbeat")

    def on_notice(self, host: Host, notice: Notice) -> None:
        """Record an alarm if the notice reports a broken rule, or an election without a reason."""
        if notice.kind in ALARMS and not Exemption.DAMAGE_WITHOUT_A_CHECKSUM.applies(self.damaged):
            self.alarm(host, ALARMS[notice.kind], f"{notice.kind} {notice.fields}")
        elif notice.kind in ("asks_for_votes", "voted", "leading"):
            if notice.kind == "asks_for_votes":
                if host.name not in self._may_ask:
                    self.alarm(host, "C13", "asks for votes without a pre-vote or a handover")
                self._may_ask.discard(host.name)
            elif notice.kind == "leading":
                with host.disk.store.read() as txn:
                    for claim, text in self.ledger.on_leading(txn):
                        self.alarm(host, claim, text)
            self.on_election(host, notice.kind)

    def alarm(self, host: Host, claim: str, text: str, verdict: Verdict = Verdict.UNSAFE) -> None:
        """Record that a node violated a claim."""
        self.history.append(Alarm(self._schedule.now_ns, host.name, claim, text, verdict))

    def slow(self, claim: str, subject: str, text: str) -> None:
        """Record that a usual time was missed. `subject` names it, the same way in all runs."""
        now_ns, text = self._schedule.now_ns, f"{subject}: {text}"
        self.history.append(Alarm(now_ns, "the cluster", claim, text, Verdict.SLOW, subject))

    # --- the whole run

    def measurements(self, queued_max: int, queue_messages_max: int) -> Iterator[Measured]:
        """Yield the length of the longest queue [C10], and how many log positions leaders have
        written and other nodes have received [C12]. Also yield how nodes have shown atomic writes.
        """
        now_ns = self._schedule.now_ns
        yield Measured(now_ns, "", "messages queued for one peer", queued_max, queue_messages_max)
        for what, count in self._positions.items():
            yield Measured(now_ns, "", f"positions {what}", count, 0)
        for what, count in self._atomic_views.counts.items():
            yield Measured(now_ns, "", what, count, 0)
        yield Measured(now_ns, "", COMPARED, self._past_states.compared, 0)


def _is_repeatable(write: tuple[Operation, ...]) -> bool:
    return isinstance(write[0], OutboxHead) or isinstance(write[-1], IdempotencyKey)


def _accepted_repeatable(
    event: Judged, others: set[Version]
) -> Iterator[tuple[Version, Requested]]:
    """Find operations by their rows: a batch has one outcome, and a repetition an old one."""
    sent = {
        (operation.namespace, operation.key, operation.content): operation
        for write in event.group.writes
        if write and _is_repeatable(write)
        for operation in (to_requested(part) for part in write if isinstance(part, Put | Delete))
    }
    for entry in event.judgement.entries if sent else ():
        for namespace, key, row in entry.rows:
            found = decode_row(namespace, key, row)
            content = (
                ABSENT_CONTENT if is_tombstone(row) else content_of(found.value, found.metadata)
            )
            operation = sent.get((namespace.hex(), key.hex(), content))
            if operation is not None and found.version not in others:
                yield found.version, operation


def _earlier_starts_ms(event: Judged) -> Iterator[tuple[tuple[Version, Requested], int]]:
    """Yield when the lifetimes of resent puts have started. `OutboxPromises` checks these times."""
    resent = [
        put
        for head, *operations in filter(None, event.group.writes)
        if isinstance(head, OutboxHeadV4)
        for write, first_ms in zip(
            queued_writes(head, (head, *operations)), head.first_commits_ms, strict=True
        )
        for put in write
        if first_ms and isinstance(put, Put) and put.expires_in
    ]
    for entry in event.judgement.entries if resent else ():
        for found in starmap(decode_row, entry.rows):
            for put in resent:
                if (put.row_key, put.metadata) == ((found.namespace, found.key), found.metadata):
                    start_s = found.expires_at - put.expires_in
                    yield (found.version, to_requested(put)), 1_000 * start_s


def _is_pre_vote(message: Message) -> bool:
    return isinstance(message, Vote) and message.is_pre_vote
