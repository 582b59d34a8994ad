"""Planted bugs of elections: forgotten votes, missing data, and writes that too few nodes have."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from kvp2p.core.data import system_rows
from kvp2p.core.data.messages import Ack
from kvp2p.core.data.operations import Acknowledge, Operation, Outcome, Put
from kvp2p.core.data.vector import VersionVector
from kvp2p.core.machine.catch_up import CatchUpTarget
from kvp2p.core.machine.events import Event, Persisted, Received, Send, Start, Write
from kvp2p.core.machine.replica import ReplicaMachine
from kvp2p.core.transaction.batches import Batch, NodeStateBatch, WriteGroup
from kvp2p.ids import FIRST_DISK, VERSION_ZERO, NodeId, version_stamp
from kvp2p.sim.host import Host


class _ReplicaHost(Host):
    @property
    def replica(self) -> ReplicaMachine:
        assert isinstance(self.machine, ReplicaMachine), "the process runs"
        return self.machine


class VoteBeforePersist(_ReplicaHost):
    """A voter answers before its vote is on its disk [I2]."""

    def persist(self, ticket: int, batch: Batch) -> None:
        super().persist(ticket, batch)
        if isinstance(batch, NodeStateBatch) and batch.promise is not None:
            self.replica.shared.durable_promise = batch.promise
            self.replica.digests.send((batch.promise.node,))
            for effect in self.replica.shared.pop_effects():
                self.perform(effect)


class AcksAfterVote(_ReplicaHost):
    """A node acks writes of its old leader after it has voted for another candidate [I2]."""

    def deliver(self, event: Event) -> None:
        super().deliver(event)
        if not self.is_paused and isinstance(event, Received | Persisted):
            self._ack()

    def _ack(self) -> None:
        shared = self.replica.shared
        leader = shared.designation
        if leader is None or leader.node not in shared.peers or leader == shared.durable_promise:
            return
        top, digest = shared.vector.top_of(leader.first_issuer), shared.peers[leader.node].digest
        if top is not None and digest is not None:
            stamp, heard_ns = version_stamp(top), digest.election.sent_ns
            ack = Ack(leader.first_issuer, stamp, stamp, heard_ns)
            self.perform(Send(leader.node, ack))


class _NoTarget(CatchUpTarget):
    def add(self, peer: NodeId, vector: VersionVector) -> None:
        pass


class LeadsBehind(_ReplicaHost):
    """An elected node leads without the entries that its voters have [I2]."""

    def deliver(self, event: Event) -> None:
        if not self.is_paused and not isinstance(event, Start):
            self.replica.leadership.candidature._target = _NoTarget()  # noqa: SLF001
        super().deliver(event)


class VotesAfterRestart(_ReplicaHost):
    """A restarted node votes at once, although the leader is well [C13]."""

    def start(self) -> None:
        super().start()
        self.replica.leadership.election._patience_ns = -1  # noqa: SLF001


class RestoredDiskVotes(Host):
    """A node with a restored disk votes again in a term in which it has voted [I2]."""

    def start(self) -> None:
        with self.disk.store.write() as txn:
            txn.set_disk(FIRST_DISK)
        super().start()


class VotersReplacedAtOnce(Host):
    """A leader replaces the voters in one step [I2]."""

    def persist(self, ticket: int, batch: Batch) -> None:
        if isinstance(batch, WriteGroup):
            writes = tuple(
                one._replace(operations=tuple(map(_without_old_set, one.operations)))
                for one in batch.writes
            )
            batch = replace(batch, writes=writes)
        super().persist(ticket, batch)


def _without_old_set(operation: Operation) -> Operation:
    if isinstance(operation, Put) and operation.key == system_rows.VOTERS_KEY:
        newest = system_rows.decode_voters(operation.value, VERSION_ZERO).sets[-1]
        return operation._replace(value=system_rows.encode_voters(newest))
    return operation


class AcknowledgedAlone(Host):
    """A write is acknowledged before most voters have it [I5]."""

    def request(
        self, make_event: Callable[[int], Event], reply: Callable[[Outcome | None], None]
    ) -> None:
        def make(request: int) -> Event:
            event = make_event(request)
            if isinstance(event, Write):
                return replace(event, acknowledge=Acknowledge.LEADER)
            return event

        super().request(make, reply)
