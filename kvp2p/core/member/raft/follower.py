"""A voter that follows: it appends the leader's entries to its tail, and acks them.

This is the receiving side of Raft's log replication. The *tail* has the entries that are on disk,
but not yet applied. The follower appends an entry only after the position that the entry names, and
acks it when it is durable: the leader commits by these acks [I5]. An entry that cannot be appended
yet waits in memory, for earlier entries, for its chunks, or for room on the disk.

Keeps true
* An entry is appended only when its chunks are stored here. So a committed value is on a majority
  with all its chunks, and no entry of a tail can keep its node from being elected [I3].
* An ack promises that this disk has the exact log up to a position. So a node acks nothing while it
  has rows beyond its position (*uncovered* rows), and nothing beyond a row that lacks its chunks (a
  *pending* row) [I3, I6].
* The tail and the entries that wait for it have limits [I9].

In and out: Append and Heartbeat of the current term in; `AppendBatch` and Ack out.
Source: Ongaro and Ousterhout, *Raft* (2014), section 5.3. There, the leader looks for the position
at which the logs agree. Here, a follower pulls committed entries from any peer.
"""

from collections import deque
from typing import Final

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Ack, Append, Heartbeat
from kvp2p.core.data.operations import Outcome
from kvp2p.core.ids import VERSION_ZERO, NodeId, Version, is_same_term, version_term
from kvp2p.core.limits import TAIL_BYTES_MAX, TAIL_ENTRIES_MAX
from kvp2p.core.member.large_values.staging import Staging, Stagings
from kvp2p.core.member.raft.log import Log, chunks_of_entry, stores_no_value
from kvp2p.core.member.shared_state import MS, SharedState

# A follower learns of commits later than its leader, so its tail may be this many times as long.
# It keeps as much in memory for entries that it cannot append yet. Guess.
FOLLOWER_TAIL_FACTOR: Final = 4

_BYTES_MAX = FOLLOWER_TAIL_FACTOR * TAIL_BYTES_MAX
_ENTRIES_MAX = FOLLOWER_TAIL_FACTOR * TAIL_ENTRIES_MAX


class Follower:
    """Appends and acks the entries of the current leader."""

    def __init__(self, shared: SharedState, log: Log, stagings: Stagings) -> None:
        self.shared = shared
        self.log = log
        self.stagings = stagings
        # Received entries, without a gap between them. The first cannot be appended yet: it waits
        # for committed entries before it, for its chunks, or for room.
        self._early: deque[LogEntry] = deque()
        self._early_bytes = 0
        self._waits_since_ns = 0  # when the first of them became the first
        self._staging: Staging | None = None  # pulls the chunks of the first one
        self._source: NodeId | None = None  # the node that has sent them
        self._round = 0
        # The greatest commit position that this leader has sent, and so can serve. `log.committed`
        # may be from another peer, while the leader has these entries only in its tail.
        self._commit = VERSION_ZERO
        self._acked: Ack | None = None
        # the last entry that this leader has sent, if the log had it already
        self._repeated: Version | None = None

    def reset(self) -> None:
        """Forget the leader, because the term or the epoch has changed."""
        while self._early:
            self._pop()
        self._source = None
        self._round = 0
        self._commit = VERSION_ZERO
        self._acked = None
        self._repeated = None

    def on_heartbeat(self, leader: NodeId, heartbeat: Heartbeat) -> None:
        """Apply what is committed, and answer a new round."""
        self._hear(leader, heartbeat)
        self.advance()
        self.ack()

    def on_append(self, leader: NodeId, append: Append) -> bool:
        """Append an entry or answer a probe. Return whether committed entries are missing."""
        self._hear(leader, append)
        if append.entry.after != append.entry.position:
            position = append.entry.position
            self._repeated = position if self.log.tail.has(position) else None
            self.receive(leader, append.entry)
        needed = self._early[0].after if self._early else append.entry.after
        if needed <= self.log.applying or self.log.tail.has(needed):
            return False
        if needed <= self._commit:
            return True
        self.ack(has_gap=True)
        return False

    def _hear(self, leader: NodeId, message: Append | Heartbeat) -> None:
        """Record the leader's round, and apply the tail up to its commit position."""
        self._source = leader
        self._round = max(self._round, message.round)
        self._commit = max(self._commit, message.commit)
        peer = self.shared.peers[leader]
        peer.committed = max(peer.committed, message.commit)
        self.log.commit(message.commit)

    def receive(self, source: NodeId, entry: LogEntry) -> None:
        """Append an entry now, or as soon as that is possible."""
        early = self._early
        self._source = source
        if early and entry.after != early[-1].position:
            if early[0].position <= entry.position <= early[-1].position:
                return  # the leader has sent it again
            while early:
                self._pop()
        if not early:
            self._waits_since_ns = self.shared.now.mono_ns
        early.append(entry)
        self._early_bytes += entry.size()
        while self._early_bytes > _BYTES_MAX or len(early) > _ENTRIES_MAX:
            self._pop()  # it is committed by now, since the leader's tail is shorter
        self.advance()

    def advance(self) -> None:
        """Append or apply the waiting entries, as far as possible."""
        log, early = self.log, self._early
        while early and self.shared.store.bootstrapped:
            entry = early[0]
            if entry.position <= log.applying or log.tail.has(entry.position):
                pass
            elif entry.position <= log.committed and is_same_term(entry.position, log.committed):
                # Other voters were faster, so this entry can skip the tail.
                log.commit(entry.after)
                if not entry.continues(log.applying):
                    return  # keep it: a pull alone would never catch up with a stream of writes
                log.receive(entry)
            elif not self._append(entry):
                return
            self._pop()

    def _append(self, entry: LogEntry) -> bool:
        """Append an entry, or return False if it must wait. `on_store_changed` will ack it."""
        shared, tail = self.shared, self.log.tail
        if not self.log.matches(entry):
            return False
        if tail.size >= _BYTES_MAX or len(tail.entries) >= _ENTRIES_MAX:
            return False
        may_use_reserve = stores_no_value(entry)
        if shared.disk_full_reason and not may_use_reserve:
            # The leader may have accepted this put just before all disks became full. Then it would
            # block the deletes behind it. So if no majority commits it soon, use the reserve.
            if shared.now.mono_ns - self._waits_since_ns < shared.settings.heartbeat_ms * MS:
                return False
            may_use_reserve = True
        if not self._ensure_chunks(entry):
            return False
        self.log.append((entry,), lambda _: None, may_use_reserve=may_use_reserve)
        return True

    def _ensure_chunks(self, entry: LogEntry) -> bool:
        """Return whether the chunks of an entry are staged here. If not, pull them."""
        chunks = chunks_of_entry(entry)
        if not chunks or self.stagings.has_all(chunks):
            return True
        if self._staging is None and self._source in self.shared.peers:
            self._staging = self.stagings.start(chunks, self._source, self._on_staged)
        return False

    def _on_staged(self, refusal: Outcome | None) -> None:
        if refusal is None:
            self.advance()
        else:
            # Pull the chunks again when the leader sends the entry again.
            while self._early:
                self._pop()

    def _pop(self) -> None:
        self._early_bytes -= self._early.popleft().size()
        self._waits_since_ns = self.shared.now.mono_ns
        if self._staging is not None:
            self.stagings.end(self._staging)
            self._staging = None

    def on_store_changed(self) -> None:
        """Continue with the waiting entries. Ack if the position or `has_room` has changed."""
        self.advance()
        acked = self._acked
        has_room = not self.shared.disk_full_reason
        # Do not ack only for a new round. The ack of its entry will report that round.
        if acked is None or (acked.position, acked.has_room) != (self.log.ackable, has_room):
            self.ack()

    def ack(self, *, has_gap: bool = False) -> None:
        """Send the last durable position and the round to the leader, if the ack is new."""
        shared = self.shared
        if not self._round or shared.leader is None or shared.leader not in shared.peers:
            return
        has_room = not shared.disk_full_reason
        position = self.log.ackable
        if has_gap and self._repeated is not None and version_term(position) < shared.term:
            # The leader may not know the end of this tail. It would then begin with the same
            # entries each time, and a full link would drop the others.
            position = min(position, self._repeated)
        ack = Ack(shared.term, shared.disk, position, self._round, has_room, has_gap)
        if ack != self._acked:
            self._acked = ack
            shared.send(shared.leader, ack)
