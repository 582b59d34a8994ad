"""Planted bugs of commits: entries that are shown too early, and tails that are ignored or lost."""

from dataclasses import replace

from msgspec import structs

from kvp2p.core.data.log_entry import LogEntry, Tail
from kvp2p.core.data.messages import Ack, Digest
from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.ids import version_term
from kvp2p.core.member.events import Event, Received, Reply, Write
from kvp2p.core.state.apply import apply_batch, state_of
from kvp2p.core.state.batches import ApplyBatch, Batch, BatchResult
from kvp2p.core.state.judge import Judgement, WriteGroup
from kvp2p.core.state.store_port import ReadTransaction, WriteTransaction
from tests.simulator.planted_bugs.store_rules import StoreRules
from tests.simulator.world.host import Host


class _Leading(Host):
    """A node that commits positions which its machine would not."""

    def commit_too_early(self, event: Event) -> None:
        """Look at an event that a leader has handled."""

    def deliver(self, event: Event) -> None:
        super().deliver(event)
        if not self.is_paused and self.machine is not None and self.machine.shared.leads:
            self.commit_too_early(event)


class ShownBeforeCommit(_Leading):
    """A leader applies an entry as soon as it is in its own tail [I5]."""

    def commit_too_early(self, event: Event) -> None:
        assert self.machine is not None, "the process runs"
        self.machine.election.log.commit(self.machine.shared.store.tail.last)


class OldTermCounted(_Leading):
    """A leader commits an entry of an earlier term because a majority has it [I5]."""

    def commit_too_early(self, event: Event) -> None:
        assert self.machine is not None, "the process runs"
        shared = self.machine.shared
        if isinstance(event, Received) and isinstance(event.message, Ack | Digest):
            peers = {node: digest.last for node, digest in shared.digests()}
            if isinstance(event.message, Ack):
                peers[event.peer] = event.message.position
            lasts = {
                voter: peers.get(voter.node, shared.position) for voter in shared.voters.voter_ids()
            }
            reached = shared.voters.reached(
                lasts | {shared.voter_id: shared.store.tail.last}, shared.position
            )
            if version_term(reached) < shared.term and shared.store.tail.has(reached):
                self.machine.election.log.commit(reached)


class TailIgnored(Host):
    """A leader checks conditions against its store, but not against its tail [I5]."""

    def judge(self, txn: ReadTransaction, group: WriteGroup) -> Judgement:
        return super().judge(txn, group._replace(tail=Tail(group.tail.last)))


class RestartDropsTail(Host):
    """A node loses its tail when it restarts [I5]."""

    def start(self) -> None:
        with self.disk.store.write() as txn:
            txn.set_tail(Tail(txn.position))
        super().start()


class CommitDropsTail(StoreRules):
    """A committed entry removes the whole tail, also the entries that follow it [I5]."""

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        result = apply_batch(txn, batch, is_full=is_full)
        if isinstance(batch, ApplyBatch):
            txn.set_tail(Tail(txn.position))
        return result._replace(state=state_of(txn))


class ReadWithoutLeader(Host):
    """A node answers a linearizable read without asking the leader [C9]."""

    def deliver(self, event: Event) -> None:
        if isinstance(event, Write) and not event.operations and self.machine is not None:
            outcome = Outcome(Ending.ACKED, version=self.machine.shared.position)
            self.perform(Reply(event.request, outcome))
        else:
            super().deliver(event)


class GapIgnored(Host):
    """A committed entry is applied although earlier positions are missing [I3]."""

    def deliver(self, event: Event) -> None:
        if isinstance(event, Received) and isinstance(event.message, LogEntry) and self.machine:
            applying = self.machine.election.log.applying
            if applying < event.message.after:
                event = replace(event, message=structs.replace(event.message, after=applying))
        super().deliver(event)
