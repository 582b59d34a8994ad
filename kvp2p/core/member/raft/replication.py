"""Replication: a leader sends its entries to the voters, and finds out which are committed.

Decides: which entries each peer gets, when an entry is committed, whether a majority of the
voters still answers this leader, and which voters keep up.
Keeps true
* I5. An entry of this leader's term is committed when a majority has it on disk, and so are all
  entries before it. Entries of earlier terms are never counted.
* I10. A round is confirmed when a majority has answered it. Then no later leader had been elected
  when the round began.
In and out: entries and acks in; Append, Heartbeat and committed entries out.
Source: Ongaro, *Consensus: Bridging Theory and Practice* (2014): commit (3.6), check-quorum (6.2),
ReadIndex (6.4), and sending while the leader's own disk syncs (10.2.1).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from kvp2p.core.data.log_entry import KeyedRow, LogEntry, entry_of
from kvp2p.core.data.messages import Ack, Append, Heartbeat
from kvp2p.core.data.row import Kind, encode_row
from kvp2p.core.data.system_rows import VOTERS_KEY
from kvp2p.core.data.voters import VoterId
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    NodeId,
    Stamp,
    Version,
    make_version,
    next_stamp,
    version_term,
)
from kvp2p.core.member.raft.log import Ended, Log
from kvp2p.core.member.shared_state import MS, SharedState, Timer

_STREAM_MS: Final = 50  # commits that are closer than this are a stream; guess
_COMMIT_NOTICE_MS: Final = 10  # the commits of a stream are announced this often; guess
OVERDUE_HEARTBEATS: Final = 6  # about one election timeout


@dataclass(slots=True)
class VoterProgress:
    """What the leader knows of a voter. The fields are those of its acks."""

    voter_id: VoterId
    position: Version = VERSION_ZERO  # the greatest of this term
    latest: Version = VERSION_ZERO  # that of the latest ack; missing chunks may set it back
    round: int = 0
    has_room: bool = True
    resent_round: int = 0  # the round in which the tail was last sent again


class Replication:
    """The log of one leader. It exists only while this node leads."""

    def __init__(self, shared: SharedState, log: Log, nonce: bytes) -> None:
        self.shared = shared
        self.log = log
        self.term = shared.term
        self._nonce = nonce
        self.commit = shared.position
        self.awaited_by_peer = VERSION_ZERO  # a forwarded write waits for this at its node
        self._announced = self.commit  # the last commit position that the voters have got
        self._announced_ns = self._committed_ns = 0
        self.round = 0
        self.confirmed_round = 0
        self.is_storing = False  # entries are on their way to this node's disk
        self.has_failed = False  # its disk had no room for entries that were already sent
        self.progress: dict[NodeId, VoterProgress] = {}
        self._sent_early: Sequence[LogEntry] = ()  # sent, and not yet on this node's disk
        self._check_quorum_ns = int(shared.settings.check_quorum_ms * MS)
        self._quorum_until_ns = shared.now.uptime_ns + self._check_quorum_ns
        shared.confirmed_ns = shared.now.mono_ns
        # Entries that non-voters get once this node has applied them.
        self._unpushed = deque(log.tail.entries)
        # the end of the log at each of the last heartbeats
        self.recent_lasts = deque([shared.position], maxlen=OVERDUE_HEARTBEATS)

    @property
    def is_healthy(self) -> bool:
        """Return whether a majority has answered lately, and this node's disk works."""
        shared = self.shared
        if shared.decides_alone:
            # Start the time anew, so that voters that are added later have time to answer.
            self._quorum_until_ns = shared.now.uptime_ns + self._check_quorum_ns
            shared.confirmed_ns = shared.now.mono_ns
            return True
        return (
            shared.now.uptime_ns < self._quorum_until_ns
            and shared.disk_waits_ms() * MS <= self._check_quorum_ns
        )

    @property
    def is_established(self) -> bool:
        """Return whether the store has an entry of this term, and so all of earlier terms."""
        return version_term(self.shared.position) == self.term

    @property
    def overdue(self) -> Version:
        """Return the position up to which all voters have had enough time to ack."""
        return self.recent_lasts[0]

    @property
    def is_stalled(self) -> bool:
        """Return whether writes wait for too long: for the acks of a majority, or for this disk."""
        shared = self.shared
        return (
            shared.position < self.overdue
            or shared.disk_waits_ms() > shared.settings.election_timeout_ms
        )

    def new_round(self) -> int:
        """Begin a round, and return its number. The next Append or Heartbeat carries it."""
        self.round = max(self.round + 1, self.shared.now.uptime_ns)
        return self.round

    # --- entries

    def append(self, entries: Sequence[LogEntry], *, syncs_first: bool = False) -> None:
        """Add entries to the tail, and send them to the voters while the disk syncs."""
        self.is_storing = True
        self._unpushed += entries

        def ended(failure: str) -> None:
            self.is_storing, self._sent_early = False, ()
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
        self.new_round()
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
                self.commit = entries[-1].position
                self._unpushed += entries
            ended(failure)

        self.log.apply(entries, end, may_use_reserve=may_use_reserve)

    def _send(self, entries: Sequence[LogEntry]) -> None:
        now_ns = self.shared.now.mono_ns
        if now_ns - self._announced_ns >= _COMMIT_NOTICE_MS * MS:
            self._announced, self._announced_ns = self.commit, now_ns
        for entry in entries:
            self.shared.send_to_voters(Append(self.term, self.round, self._announced, entry))

    def push_applied(self) -> None:
        """Send the entries that this node has applied to the peers that do not vote."""
        shared, unpushed = self.shared, self._unpushed
        # A digest may have shown that entries of earlier terms are committed.
        self.commit = max(self.commit, shared.position)
        while unpushed and unpushed[0].position <= shared.position:
            entry = unpushed.popleft()
            for node, digest in shared.digests():
                if digest.bootstrapped and node not in shared.other_voters:
                    shared.send(node, entry)

    # --- heartbeats and acks

    def on_heartbeat(self) -> None:
        """Begin a round, and find out what the voters lack."""
        self.recent_lasts.append(self.shared.store.tail.last)
        self.new_round()
        self.send_heartbeats()
        self.probe()

    def send_heartbeats(self) -> None:
        """Tell the voters the commit position and the round."""
        self._announced = self.commit
        self.shared.send_to_voters(Heartbeat(self.term, self.round, self.commit, self.is_healthy))
        if self.shared.decides_alone:
            self.confirmed_round = self.round

    def probe(self) -> None:
        """Ask the voters that lack entries whether an Append was lost."""
        shared, last = self.shared, self.shared.store.tail.last
        for node in shared.other_voters:
            if node in shared.peers and self.position_of(node) < last:
                shared.send(node, Append(self.term, self.round, self.commit, LogEntry(last, last)))

    def on_ack(self, peer: NodeId, ack: Ack) -> None:
        """Record what a voter has, and commit what a majority has."""
        shared = self.shared
        if ack.round > self.round or peer not in shared.other_voters:
            return
        progress = self.progress.get(peer)
        if progress is None or progress.voter_id.disk != ack.disk:
            progress = self.progress[peer] = VoterProgress(VoterId(peer, ack.disk))
        progress.round, progress.has_room = max(progress.round, ack.round), ack.has_room
        progress.latest = ack.position
        # A position of an earlier term may be from a tail that went another way.
        if version_term(ack.position) == self.term and ack.position <= self.log.tail.last:
            progress.position = max(progress.position, ack.position)
        if ack.has_gap and ack.round >= progress.resent_round:
            # Acks of earlier rounds were sent before these entries arrived, and are ignored.
            progress.resent_round = self.new_round()
            # Begin where the voter's log ends. A full link drops the rest, and if the same entries
            # came first each time, a long tail of an earlier term would never arrive.
            tail = shared.store.tail
            has_upto = max(
                progress.position, ack.position if tail.has(ack.position) else tail.position
            )
            # Without the entries that are still syncing, the next Append would find a new gap.
            for entry in (*tail.entries, *self._sent_early):
                if entry.position > has_upto:
                    shared.send(peer, Append(self.term, self.round, self.commit, entry))
        if progress.round > self.confirmed_round or progress.position > self.commit:
            self._count_acks()

    def _count_acks(self) -> None:
        shared, acks = self.shared, self.progress.values()
        rounds = {one.voter_id: one.round for one in acks} | {shared.voter_id: self.round}
        self.confirmed_round = max(self.confirmed_round, shared.voters.reached(rounds, 0))
        until_ns = self.confirmed_round + self._check_quorum_ns
        if until_ns > self._quorum_until_ns:
            self._quorum_until_ns = until_ns
            shared.confirmed_ns = shared.now.mono_ns - (shared.now.uptime_ns - self.confirmed_round)
        reached = shared.voters.reached(self._positions(), VERSION_ZERO)
        # Voters commit nothing without the entry that names them.
        has_voters = reached >= shared.voters.version
        if reached > self.commit and version_term(reached) == self.term and has_voters:
            self.commit = reached
            self.log.commit(reached)
            self._announce_commit()

    def _announce_commit(self) -> None:
        """Tell the voters the commit position. In a stream of writes, a later Append does that.

        A voter then applies several entries and appends the next in one transaction, with one sync.
        """
        shared, now_ns = self.shared, self.shared.now.mono_ns
        is_stream = now_ns - self._committed_ns < _STREAM_MS * MS
        self._committed_ns = now_ns
        if not is_stream or self._announced < self.awaited_by_peer:
            self.send_heartbeats()
        else:  # each commit replaces the timer, so it fires only when the stream pauses
            shared.set_timer(Timer.COMMIT, _COMMIT_NOTICE_MS)

    def on_commit_timer(self) -> None:
        """Announce the commit position, unless an Append has done so."""
        if self._announced < self.commit:
            self.send_heartbeats()

    def _positions(self) -> dict[VoterId, Version]:
        """Return the last position on the disk of this node, and of each voter that has acked."""
        acked = {one.voter_id: one.position for one in self.progress.values()}
        return acked | {self.shared.voter_id: self.shared.store.tail.last}

    def holders_of(self, position: Version) -> set[VoterId]:
        """Return the voters that have acked a position of this term, and this node."""
        return {voter_id for voter_id, last in self._positions().items() if last >= position}

    def position_of(self, node: NodeId) -> Version:
        """Return the last position of this term that another voter has acked."""
        progress = self.progress.get(node)
        return VERSION_ZERO if progress is None else progress.position

    def position_of_all(self) -> Version:
        """Return the last position that all voters have on their disks."""
        positions = self._positions()
        voter_ids = self.shared.voters.voter_ids()  # none, if their row cannot be read
        return min((positions.get(one, VERSION_ZERO) for one in voter_ids), default=VERSION_ZERO)

    def answering(self) -> list[VoterProgress]:
        """Return the other voters that have answered lately."""
        shared = self.shared
        since_ns = shared.now.uptime_ns - self._check_quorum_ns
        acks = (self.progress.get(node) for node in shared.other_voters if node in shared.peers)
        return [one for one in acks if one is not None and one.round > since_ns]

    def keeping_up(self) -> list[VoterProgress]:
        """Return the other voters that answer, and have acked all that is overdue."""
        return [voter for voter in self.answering() if voter.latest >= self.overdue]

    def able_voters(self) -> set[VoterId]:
        """Return the voters that would ack a put now, this node included.

        Only the ack of an entry of this term proves that a voter's disk works.
        """
        proven = (voter for voter in self.keeping_up() if voter.position != VERSION_ZERO)
        able = {voter.voter_id for voter in proven if voter.has_room}
        return able if self.shared.disk_full_reason else able | {self.shared.voter_id}

    def has_majority_room(self) -> bool:
        """Return False if full disks leave too few voters that can store values."""
        if all(one.has_room for one in self.progress.values()):
            return True
        answering = self.answering()
        with_room = {one.voter_id for one in answering if one.has_room}
        return len(with_room) == len(answering) or self.shared.voters.is_majority(
            with_room | {self.shared.voter_id}
        )
