"""The recorder: writes down what clients ask for and what nodes do, for the checkers.

Decides: which events of a run become records of its history.
In and out: calls from the cluster and its hosts in; `history` out.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from kvp2p.core.data.operations import (
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Ending,
    Operation,
    Outcome,
    Put,
    RenameNamespace,
    is_atomic,
)
from kvp2p.core.machine.events import Notice
from kvp2p.core.transaction.batches import Batch, BatchResult, FrameBatch, WriteGroup
from kvp2p.ids import Stamp, Version, make_version, version_issuer, version_stamp, version_term
from kvp2p.sim.atomic_views import AtomicViews
from kvp2p.sim.clocks import LeaderClocks
from kvp2p.sim.history import (
    ABSENT_CONTENT,
    Alarm,
    Ended,
    Forked,
    Invoked,
    Issued,
    Measured,
    Record,
    Requested,
    content_of,
)
from kvp2p.sim.host import Host
from kvp2p.sim.virtual_time import Schedule

# Notices of a machine that report a broken rule, each with the number of the rule.
ALARMS = {"diverged": "I7"}


def _condition_of(operation: Put | Delete) -> str:
    """Return the condition of an operation in the form that `Requested` describes."""
    if operation.condition is Condition.VERSION_IS:
        assert operation.if_version is not None, "the condition names a version"
        return operation.if_version.hex()
    return {Condition.ALWAYS: "", Condition.ABSENT: "absent", Condition.PRESENT: "present"}[
        operation.condition
    ]


def to_requested(operation: Operation) -> Requested:
    """Return an operation as the history records it."""
    match operation:
        case Put(
            namespace=namespace, key=key, value=value, metadata=metadata, expires_in=expires_in_s
        ):
            content, condition = content_of(value, metadata), _condition_of(operation)
            what = (namespace.hex(), key.hex(), content, expires_in_s, condition)
            return Requested("put", *what, operation.is_atomic, operation.is_chunked)
        case Delete(namespace=namespace, key=key):
            what = (namespace.hex(), key.hex(), ABSENT_CONTENT, 0, _condition_of(operation))
            return Requested("delete", *what, operation.is_atomic)
        case CreateNamespace(namespace=namespace, title=title):
            return Requested("create", namespace.hex(), "", ABSENT_CONTENT, title=title)
        case RenameNamespace(namespace=namespace, title=title):
            return Requested("rename", namespace.hex(), "", ABSENT_CONTENT, title=title)
        case DeleteNamespace(namespace=namespace):
            return Requested("drop", namespace.hex(), "", ABSENT_CONTENT)


def operation_versions(last: Version, operations: tuple[Operation, ...]) -> tuple[Version, ...]:
    """Return the versions of a write's operations.

    `last` is the version of the last operation. The stamps of the operations are consecutive,
    except in an atomic write: its operations all have the same version.
    """
    count = len(operations)
    if is_atomic(operations[0]):
        return (last,) * count
    term, stamp, issuer = version_term(last), version_stamp(last), version_issuer(last)
    return tuple(
        make_version(term, Stamp(stamp - before), issuer) for before in reversed(range(count))
    )


class Recorder:
    """Records a run. Hosts report to it as their `Observer`."""

    def __init__(self, schedule: Schedule) -> None:
        self.history: list[Record] = []
        self.acked = 0  # number of acknowledged writes
        self.leader_clocks = LeaderClocks()
        # called when a node asks for votes, has voted or begins to lead, so that a fault can strike
        # at this moment
        self.on_election: Callable[[Host, str], None] = lambda _host, _kind: None
        self._schedule = schedule
        self._atomic_views = AtomicViews()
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
        requested = tuple(map(to_requested, operations))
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

    def on_fork(self) -> None:
        """Record that an operator forces a leader, or that the only voter loses its disk."""
        self.history.append(Forked(self._schedule.now_ns))

    # --- hosts

    def on_applied(self, host: Host, batch: Batch, result: BatchResult) -> None:
        """Record each operation that became durable on the disk of a leader. Count the log
        positions that other nodes received in frames. Check that readers see no part of an atomic
        write.
        """
        for text in self._atomic_views.on_applied(host, batch, result):
            self.alarm(host, "C17", text)
        if isinstance(batch, FrameBatch):
            self._positions["delivered"] += len(batch.frame.positions)
        if not isinstance(batch, WriteGroup):
            return
        for write, outcome in zip(batch.writes, result.outcomes, strict=True):
            if outcome.ending is not Ending.ACKED:
                continue
            last = len(write.operations) - 1
            for index, operation in enumerate(write.operations):
                if isinstance(operation, CreateNamespace) and not outcome.created:
                    # The namespace existed already, so nothing was written at this position.
                    continue
                self._positions["issued"] += 1
                self.history.append(
                    Issued(
                        self._schedule.now_ns,
                        host.name,
                        batch.issuer.hex(),
                        write.first_stamp + (last if is_atomic(operation) else index),
                        to_requested(operation),
                        batch.wall_ms,
                        host.disk.generation,
                        batch.term,
                    )
                )

    def on_handled(self, host: Host) -> None:
        """Record the node's clock if the node leads."""
        if host.machine is not None and host.machine.shared.leads:
            clock_ms = host.machine.shared.clock_ms()
            self.leader_clocks.note(
                host.name, host.life, host.oscillator, clock_ms, self._schedule.now_ns
            )

    def on_notice(self, host: Host, notice: Notice) -> None:
        """Record an alarm if the notice reports a broken rule, or a vote against a good leader."""
        if notice.kind in ALARMS:
            self.alarm(host, ALARMS[notice.kind], f"{notice.kind} {notice.fields}")
        elif notice.kind in ("asks_for_votes", "voted", "leading"):
            if notice.fields.get("why") == "the leader is silent":
                silent_ms, timeout_ms = _silent_ms(host), host.settings.election_timeout_ms
                if silent_ms < timeout_ms:
                    text = f"it voted after {silent_ms} ms without its leader, not {timeout_ms} ms"
                    self.alarm(host, "C13", text)
            self.on_election(host, notice.kind)

    def alarm(self, host: Host, claim: str, text: str) -> None:
        """Record that a node violated a claim."""
        self.history.append(Alarm(self._schedule.now_ns, host.name, claim, text))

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


def _silent_ms(host: Host) -> int:
    """Return for how long a process has run without hearing from a leader that takes writes."""
    assert host.machine is not None, "a running process has voted"
    shared = host.machine.shared
    heard_ns = host.started_ns
    for node, digest in shared.digests():
        is_leader = shared.is_leader(node) and digest.designation == shared.designation
        if is_leader and digest.election.serves:
            heard_ns = max(heard_ns, shared.peers[node].digest_ns)
    return (shared.now.uptime_ns - heard_ns) // 1_000_000
