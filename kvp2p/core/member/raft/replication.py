"""Replication: the leader adds entries to its log, sends them, and handles the acks.

This is the sending side of Raft's log replication. The leader sends each new entry to the voters
while its own disk syncs, and does not wait for the acks of earlier ones. If a voter reports a gap,
the leader sends its *tail* again: the entries that it has not applied yet. The voter pulls older
ones by itself. `commit.py` decides from the acks what is committed, and the leader announces that
position in a Heartbeat or in the next Append.

An entry passes `append`, then `follower.py` at each other voter, then `on_ack` and `_count_acks`.

Keeps true: the leader only appends to its log. Non-voters apply an entry at once, so they get only
committed ones [I5].
In and out: entries and acks in; Append, Heartbeat and committed entries out.
Source: Ongaro, *Consensus: Bridging Theory and Practice* (2014): replication (3.5), and sending
while the leader's own disk syncs (10.2.1).
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from kvp2p.core.data.log_entry import KeyedRow, LogEntry, entry_of
from kvp2p.core.data.messages import Ack, Append, Heartbeat
from kvp2p.core.data.row import Kind, encode_row
from kvp2p.core.data.system_rows import VOTERS_KEY
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, NodeId, Stamp, make_version, next_stamp
from kvp2p.core.member.raft.check_quorum import CheckQuorum
from kvp2p.core.member.raft.commit import Commit, VoterProgress
from kvp2p.core.member.raft.log import Ended, Log
from kvp2p.core.member.raft.read_index import ReadIndex
from kvp2p.core.member.shared_state import MS, SharedState, Timer

_COMMIT_NOTICE_MS: Final = 10  # under load, a commit is announced within this time; guess


class Replication:
    """Sends the log of one leader. It exists only while this node leads."""

    def __init__(self, shared: SharedState, log: Log, nonce: bytes) -> None:
        self.shared = shared
        self.log = log
        self.term = shared.term
        self._nonce = nonce
        self.commit = Commit(shared, log)
        self.read_index = ReadIndex(shared)
        self.quorum = CheckQuorum(shared, self.commit)
        self.awaited_by_peer = VERSION_ZERO  # a forwarded write waits for this at its node
        # whether many writes wait behind the commit position; `write_queue.py` sets it
        self.is_loaded: Callable[[], bool] = lambda: False
        self._announced = self.commit.position  # the last one that was sent to the voters
        self._announced_ns = 0
        self.is_storing = False  # entries are on their way to this node's disk
        self.has_failed = False  # its disk had no room for entries that were already sent
        self._sent_early: Sequence[LogEntry] = ()  # sent, and not yet on this node's disk
        # Entries that non-voters get once this node has applied them.
        self._unpushed = deque(log.tail.entries)

    # --- entries

    def append(self, entries: Sequence[LogEntry], *, syncs_first: bool = False) -> None:
        """Add entries to the tail, and send them to the voters while the disk syncs."""
        self.is_storing = True
        self._unpushed += entries

        def ended(failure: str) -> None:
            self.is_storing = False
            self._sent_early = ()
            self.has_failed = bool(failure)
            if not failure and self.shared.leads and self.shared.term == self.term:
                if syncs_first:
                    self._send(entries)
                self._count_acks()

        self.log.append(entries, ended, may_use_reserve=True)
        if not syncs_first:
            self._sent_early = entries
            self._send(entries)

    def append_system_rows(self, values: dict[bytes, bytes]) -> None:
        """Add an entry that the leader writes by itself. It needs no judging."""
        shared, after = self.shared, self.log.tail.last
        rows: dict[Stamp, KeyedRow] = {}
        position = after
        for key, value in values.items():
            stamp = next_stamp(position, self.term, shared.clock_ms())
            position = make_version(self.term, stamp, shared.store.epoch.id, self._nonce)
            rows[stamp] = (SYSTEM_NAMESPACE, key, encode_row(Kind.VALUE, value, None, 0, position))
        self.read_index.new_round()
        # A leader that was the only voter may undo a change of the voters unless its own disk says
        # that the change is complete. So no other node may have that entry first [I2].
        self.append([entry_of(after, position, rows)], syncs_first=VOTERS_KEY in values)

    def apply_alone(
        self, entries: Sequence[LogEntry], ended: Ended, *, may_use_reserve: bool
    ) -> None:
        """Commit entries by applying them. The only voter needs no tail."""
        self.is_storing = True

        def end(failure: str) -> None:
            self.is_storing = False
            if not failure:
                self.commit.position = entries[-1].position
                self._unpushed += entries
            ended(failure)

        self.read_index.confirm_alone()
        self.log.apply(entries, end, may_use_reserve=may_use_reserve)

    def _send(self, entries: Sequence[LogEntry]) -> None:
        if self.shared.now.mono_ns - self._announced_ns >= _COMMIT_NOTICE_MS * MS:
            self._record_announcement()
        for entry in entries:
            self.shared.send_to_voters(
                Append(self.term, self.read_index.round, self._announced, entry)
            )

    def _send_to(self, voter: NodeId, entry: LogEntry) -> None:
        append = Append(self.term, self.read_index.round, self.commit.position, entry)
        self.shared.send(voter, append)

    def push_applied(self) -> None:
        """Send the entries that this node has applied to the peers that do not vote."""
        shared, unpushed = self.shared, self._unpushed
        # A digest may have revealed that entries of earlier terms are committed.
        self.commit.position = max(self.commit.position, shared.position)
        while unpushed and unpushed[0].position <= shared.position:
            entry = unpushed.popleft()
            for node, digest in shared.digests():
                if digest.bootstrapped and node not in shared.other_voters:
                    shared.send(node, entry)

    # --- heartbeats and acks

    def on_heartbeat_timer(self) -> None:
        """Begin a round, and find out what the voters lack."""
        self.quorum.on_heartbeat_timer()
        self.read_index.new_round()
        self.send_heartbeats()
        self.probe()

    def send_heartbeats(self) -> None:
        """Send the commit position and the round to the voters."""
        self._record_announcement()
        self.shared.send_to_voters(
            Heartbeat(
                self.term, self.read_index.round, self.commit.position, self.quorum.is_healthy
            )
        )
        if self.shared.decides_alone:
            self.read_index.confirm_alone()

    def probe(self) -> None:
        """Send an empty Append to each voter that is behind, so that it notices a lost one."""
        shared, last = self.shared, self.shared.store.tail.last
        for node in shared.other_voters:
            peer = shared.peers.get(node)
            if peer is None or self.commit.position_of(node) >= last:
                continue
            # A voter may wait for a snapshot, or have the entries and wait for their chunks. On a
            # thin line, probes would only delay those.
            digest = peer.digest
            is_waiting = digest is not None and (digest.last == last or not digest.bootstrapped)
            if not (is_waiting and node in self.commit.progress):
                self._send_to(node, LogEntry(last, last))

    def on_ack(self, peer: NodeId, ack: Ack) -> None:
        """Record an ack of this term, and commit the entries that a majority has."""
        read_index = self.read_index
        if ack.round > read_index.round or peer not in self.shared.other_voters:
            return
        progress = self.commit.record(peer, ack)
        if ack.has_gap and ack.round >= progress.resent_round:
            self._resend_tail(progress)
        if progress.round > read_index.confirmed_round or progress.position > self.commit.position:
            self._count_acks()

    def _resend_tail(self, voter: VoterProgress) -> None:
        """Send the uncommitted entries again to a voter that has reported a gap."""
        # Acks of earlier rounds were sent before these entries arrived, so their gaps are ignored.
        voter.resent_round = self.read_index.new_round()
        # Begin where the voter's log ends. A full link drops the rest, and if the same entries
        # came first each time, a long tail of an earlier term would never arrive.
        tail = self.shared.store.tail
        has_upto = max(voter.position, voter.latest if tail.has(voter.latest) else tail.position)
        # Without the entries that are still syncing, the next Append would find a new gap.
        for entry in (*tail.entries, *self._sent_early):
            if entry.position > has_upto:
                self._send_to(voter.voter_id.node, entry)

    def _count_acks(self) -> None:
        """Confirm rounds and commit entries, after an ack or a sync of the leader's own disk."""
        self.read_index.confirm(self.commit.progress.values())
        self.quorum.on_confirmed(self.read_index.confirmed_round)
        if self.commit.advance():
            self.log.commit(self.commit.position)
            self._announce_commit()

    def _announce_commit(self) -> None:
        """Send the commit position. Under load, leave that to a later Append, or to the timer.

        A voter then applies several entries and appends the next in one transaction, with one sync.
        """
        if not self.is_loaded() or self._announced < self.awaited_by_peer:
            self.send_heartbeats()
        elif not self.shared.has_timer(Timer.COMMIT):
            self.shared.set_timer(Timer.COMMIT, _COMMIT_NOTICE_MS)

    def _record_announcement(self) -> None:
        """Record that the message which is sent next has the commit position."""
        self._announced, self._announced_ns = self.commit.position, self.shared.now.mono_ns
        self.shared.drop_timer(Timer.COMMIT)
