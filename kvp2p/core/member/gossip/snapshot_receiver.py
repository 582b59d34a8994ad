"""Snapshots: copies of all rows of a peer, for a node that no log can bring up to date.

A new node, or one that was away for longer than the log reaches back, needs a state transfer. It
asks one peer for all rows, in key order and in parts. To save traffic, each request has the hashes
of this store's next *runs* of rows, and the peer leaves out the runs that are equal. If the peer
falls silent or disconnects, the snapshot starts over.

The snapshot is *fuzzy*: the peer goes on applying writes while it sends. So this store gets the
position that the peer had at the *first* part. Later parts may have newer rows. These are
*uncovered* until the log has brought the store to their position.

Keeps true
* The position rises only when the last part is stored, after all earlier parts are durable. So a
  crash cannot leave a store that lacks rows of its position [I6].
* The peer's position is not below any row of this store, and no entry is applied meanwhile. So a
  snapshot never brings back an older value or a deleted key [I6].
* The hashed rows do not change before the answer arrives: earlier parts change only earlier keys,
  or delete whole namespaces. So it is safe to skip an equal run [I6].
* The next parts are requested only when the disk keeps up [I9].

In and out: SnapshotPart in; SnapshotRequest, `HashBatch` and `SnapshotBatch` out.
"""

from collections.abc import Callable
from dataclasses import dataclass

from kvp2p.core.backoff import next_wait
from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.messages import Lane, Run, SnapshotPart, SnapshotRequest
from kvp2p.core.ids import NodeId, Version
from kvp2p.core.limits import (
    MESH_MESSAGE_BYTES_MAX,
    PERSIST_BYTES_IN_FLIGHT_MAX,
    SNAPSHOT_PARTS_MAX,
)
from kvp2p.core.member.membership.peer_selection import Membership
from kvp2p.core.member.raft.log import Log
from kvp2p.core.member.shared_state import MS, SharedState, Timer
from kvp2p.core.state.batches import BatchResult, HashBatch, SnapshotBatch

_TIMEOUT_FACTOR_MAX = 64
_PARTS_IN_FLIGHT_MAX = PERSIST_BYTES_IN_FLIGHT_MAX // MESH_MESSAGE_BYTES_MAX


@dataclass(slots=True)
class _Transfer:
    number: int
    peer: NodeId
    least: Version  # no part may be older than this position
    has_rows: bool  # this store may have rows after `after`
    request: SnapshotRequest | None = None  # the latest one; None while its runs are hashed
    after: RowKey | None = None  # the last key of the latest part
    first_position: Version | None = None  # the peer's position when it sent the first part
    last_part: SnapshotPart | None = None  # it waits for earlier parts to become durable
    parts_awaited: int = 0  # parts that were requested and have not arrived
    asked_ns: int = 0  # when they were requested
    progress_ns: int = 0  # when the timer was last set anew


class SnapshotTransfer:
    """Copies all rows of a peer, in key order and in parts."""

    def __init__(self, shared: SharedState, members: Membership, log: Log) -> None:
        self.shared = shared
        self.members = members
        self.log = log
        self._current: _Transfer | None = None
        self._started = 0
        # The time limit for a part is multiplied by this factor. It doubles after each timeout, so
        # that a snapshot from a slow peer completes in the end.
        self._timeout_factor = 1
        self._parts_in_flight = 0
        self._failed_peer: NodeId | None = None  # the last one that has not answered
        self._awaits_until_ns = shared.now.mono_ns + shared.settings.first_contact_ms * MS

    def start(self) -> None:
        """Start a snapshot if a peer is far enough ahead, and nothing is on its way to the log."""
        shared = self.shared
        least = max(shared.position, shared.store.uncovered)
        sources = self._sources(least)
        if not sources or not self.log.is_idle or self._awaits_leader():
            return
        # If a peer has a lost range, every snapshot from that peer fails.
        peer = shared.choose_source(sources, avoid=self._failed_peer)
        self._started += 1
        has_rows = shared.store.state_hash != 0
        self._current = _Transfer(self._started, peer, least, has_rows)
        self.log.is_copying = True
        reason = (
            "no log reaches back to the missing entries"
            if shared.store.bootstrapped
            else "this node has not received all rows yet"
        )
        shared.notice("snapshot_started", peer=self.members.name_of(peer), reason=reason)
        self._set_timer(self._current)
        self._continue()

    def _awaits_leader(self) -> bool:
        """Return whether this node has just started, and its link to the leader may still open.

        The leader sends entries meanwhile. Two busy links would double the queue of a thin line.
        """
        shared = self.shared
        if shared.now.mono_ns >= self._awaits_until_ns:
            return False
        digests = dict(shared.digests())
        leaders = {digest.leader for digest in digests.values()} - {None, shared.me.node}
        return bool(leaders) and leaders.isdisjoint(digests)

    def _sources(self, least: Version) -> list[NodeId]:
        shared = self.shared
        return [
            peer
            for peer, digest in shared.digests()
            if digest.is_covered and digest.position >= least and digest.position > shared.position
        ]

    def on_part(self, peer: NodeId, part: SnapshotPart) -> None:
        """Store a part, and request the next ones. Ignore parts that were not requested."""
        current = self._current
        if (
            current is None
            or (current.peer, current.number, current.after) != (peer, part.snapshot, part.after)
            or not current.parts_awaited
            or current.request is None
            or part.position < current.least
        ):
            return
        is_answered = current.request.ends_at(part.upto)
        current.parts_awaited = 0 if is_answered else current.parts_awaited - 1
        current.first_position = current.least = current.first_position or part.position
        current.after = part.upto
        self._set_timer(current)
        if part.upto is None:
            current.last_part = part
        else:
            self._persist(SnapshotBatch(part, None))
        if current.last_part is None and not current.parts_awaited and self._is_detour(current):
            self._abandon("the leader may be faster")  # the rows that have arrived stay
        else:
            self._continue()

    def _is_detour(self, transfer: _Transfer) -> bool:
        """Return whether the last request took long, and the leader could be asked instead.

        The peer may be behind a thin line. It was chosen before this node had a link to the leader.
        """
        shared = self.shared
        took_ms = (shared.now.mono_ns - transfer.asked_ns) // MS
        return (
            took_ms > shared.settings.snapshot_timeout_ms
            and shared.leader not in (transfer.peer, self._failed_peer)
            and shared.leader in self._sources(transfer.least)
        )

    def on_peer_down(self, peer: NodeId) -> None:
        """Abandon the snapshot if it came from this peer."""
        if self._current is not None and self._current.peer == peer:
            self._abandon("the peer disconnected")

    def on_timeout(self) -> None:
        """Abandon the snapshot if nothing that may precede the requested part is arriving."""
        shared, current = self.shared, self._current
        assert current is not None, "the timer ends with the snapshot"
        peer = shared.peers[current.peer]
        left_ms = self._timeout_ms - peer.silent_ms(Lane.SNAPSHOTS, current.progress_ns, shared.now)
        if not current.parts_awaited or current.request is None:
            self._set_timer(current)  # the peer has sent the part, but this node's disk is slow
        elif left_ms > 0:
            shared.set_timer(Timer.SNAPSHOT, left_ms)
        else:
            self._timeout_factor = next_wait(
                self._timeout_factor, first=1, longest=_TIMEOUT_FACTOR_MAX
            )
            self._failed_peer = current.peer
            self._abandon("the peer did not answer")

    @property
    def _timeout_ms(self) -> int:
        return self._timeout_factor * self.shared.settings.snapshot_timeout_ms

    def _set_timer(self, transfer: _Transfer) -> None:
        transfer.progress_ns = self.shared.now.mono_ns
        self.shared.set_timer(Timer.SNAPSHOT, self._timeout_ms)

    def _continue(self) -> None:
        """Request the next parts, store the last one, or let the log go on."""
        shared, current = self.shared, self._current
        if current is None:
            self.log.is_copying = self._parts_in_flight > 0
            self.log.on_store_changed()
        elif current.last_part is not None:
            if not self._parts_in_flight:
                self._current = None
                self._timeout_factor, self._failed_peer = 1, None
                shared.drop_timer(Timer.SNAPSHOT)
                shared.notice("snapshot_received", peer=self.members.name_of(current.peer))
                self._persist(SnapshotBatch(current.last_part, current.first_position))
        elif not current.parts_awaited and self._parts_in_flight <= _PARTS_IN_FLIGHT_MAX // 2:
            current.parts_awaited = SNAPSHOT_PARTS_MAX
            current.request = None
            if current.has_rows:
                self._persist(
                    HashBatch(current.after), lambda result: self._ask(current, result.runs)
                )
            else:
                self._ask(current, ())

    def _ask(self, transfer: _Transfer, runs: tuple[Run, ...]) -> None:
        if transfer is self._current:
            transfer.has_rows = bool(runs)
            request = SnapshotRequest(transfer.number, transfer.after, SNAPSHOT_PARTS_MAX, runs)
            transfer.request, transfer.asked_ns = request, self.shared.now.mono_ns
            self.shared.send(transfer.peer, request)

    def _abandon(self, reason: str) -> None:
        assert self._current is not None, "only a snapshot in progress can be abandoned"
        peer = self.members.name_of(self._current.peer)
        self.shared.notice("snapshot_abandoned", "warning", peer=peer, reason=reason)
        self._current = None
        self.shared.drop_timer(Timer.SNAPSHOT)
        self._continue()

    def _persist(
        self, batch: SnapshotBatch | HashBatch, done: Callable[[BatchResult], None] = lambda _: None
    ) -> None:
        self._parts_in_flight += 1

        def end(failure: str) -> None:
            self._parts_in_flight -= 1
            if failure:
                self.log.pause()
            if failure and self._current is not None:
                self._abandon("a part could not be stored")
            else:
                self._continue()

        def succeed(result: BatchResult) -> None:
            done(result)
            end("")

        self.shared.persist(batch, succeed, end)

    def check(self) -> None:
        assert self._current is None or self._current.peer in self.shared.peers, (
            "a snapshot comes from a connected peer"
        )
