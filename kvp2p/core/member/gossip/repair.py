"""Repair: make a damaged store equal to those of the majority, while the log goes on.

A disk can lose or change rows that were applied long ago, and the log does not send them again. So
the node copies them from a peer, by anti-entropy over ranges of keys: it sends the hashes of its
rows, and the peer answers with the ranges that differ. The state hash that a majority of the
members has decides which store is right (`state_hashes.py`).

A repair begins when a state hash differs, when a *salvage* has removed unreadable rows or chunks,
or when `kvp2p scrub` asks for it. It works in rounds. Each round asks the peers for digests, waits,
and then does the first step that applies:

1. *Recount*: compute the state hash from the rows again, unless the majority has this node's hash
   and no damage is known. The stored hash covers the rows as they were written, and a recount those
   that exist now.
2. *Copy* the lost rows from any peer, or those that differ from one with the majority's hash. Then
   recount.
3. *End*, if no damage is left and no hash differs.

Keeps true
* Damage does not spread: a node takes rows only from a peer with the majority's hash, and only if
  its own hash differs. The exception are lost rows, which replace nothing.
* No part is applied during a snapshot, which relies on the rows that it has hashed [I6].
* One batch or one request is under way at a time [I9].

In and out: `RepairStore`, digests and SnapshotPart in; DigestRequest, SnapshotRequest and batches
out. `state/repair_rows.py` applies the batches.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.messages import FIRST_REPAIR, Digest, Lane, SnapshotPart, SnapshotRequest
from kvp2p.core.data.operations import Ending, Outcome, refused
from kvp2p.core.ids import NodeId
from kvp2p.core.member.events import RepairStore, Reply
from kvp2p.core.member.gossip.state_hashes import StateHashes
from kvp2p.core.member.large_values.chunk_pulls import ChunkPulls
from kvp2p.core.member.membership.peer_selection import Membership
from kvp2p.core.member.raft.log import Log
from kvp2p.core.member.shared_state import SharedState, Timer
from kvp2p.core.state.batches import Batch, BatchResult, HashBatch, RecountBatch, RepairBatch

ROUND_MS: Final = 500  # guess: time for a digest of each peer, and to reach its position
# A round that changes nothing doubles the time of the next, up to four minutes. Guess.
_IDLE_ROUNDS_MAX: Final = 9
_UPSTREAM_ROUNDS: Final = 2  # after so many, another peer is asked for rows; guess
_PATIENT_ROUNDS: Final = 4  # after so many, or 7.5 s, the repair is reported as waiting


class RepairState(StrEnum):
    """What `status` says about the repair of this node's store."""

    NONE = "none"
    RUNNING = "running"
    WAITING = "waiting"  # for a majority, or for a peer that has intact rows and chunks


@dataclass(slots=True)
class _Copy:
    number: int
    peer: NodeId
    has_majority: bool
    is_asked: bool = False
    asked_ns: int = 0
    part: SnapshotPart | None = None  # it waits until the store has reached its position


class Repair:
    """Repairs this node's store. The public counters are for `status` and metrics."""

    def __init__(
        self, shared: SharedState, members: Membership, log: Log, chunks: ChunkPulls
    ) -> None:
        self.shared = shared
        self.members = members
        self.log = log
        self.chunks = chunks
        self.hashes = StateHashes(shared, members)
        self.repairs = 0  # that have found damage, and have ended
        self.replaced_rows = 0
        self._is_suspect = False  # a repair of this store has begun, and has not ended
        self._had_lost_rows = shared.store.has_lost_rows
        self._needs_recount = False
        self._is_persisting = False
        self._idle_rounds = 0
        self._copy: _Copy | None = None
        self._copies = 0
        self._after: RowKey | None = None  # the next copy continues after this key
        self._last_source: NodeId | None = None
        self._rows_before = self._corrections = 0  # for the log line at the end

    @property
    def state(self) -> RepairState:
        if not self._is_suspect:
            return RepairState.NONE
        is_waiting = self._idle_rounds >= _PATIENT_ROUNDS
        return RepairState.WAITING if is_waiting else RepairState.RUNNING

    # --- the beginning

    def on_command(self, command: RepairStore) -> None:
        """Begin a repair because a scrub has found damage, or reject the command."""
        outcome = Outcome(Ending.ACKED)
        if all(member.node in self.shared.removals for member in self.members.others()):
            # A recount would only hide that rows are missing.
            outcome = refused("bad_request", "the cluster has no other member to repair from")
        else:
            self.suspect("a scrub has found damage")
        self.shared.emit(Reply(command.request, outcome))

    def suspect(self, reason: str) -> None:
        """Distrust the store: recount it in the next round."""
        if not self._is_suspect:
            self.shared.notice("repair_started", reason=reason)
            self._is_suspect = True
            self._rows_before = self.replaced_rows
            self._corrections = 0
        self._needs_recount = True
        self._idle_rounds = 0
        if self._copy is None and not self._is_persisting:
            self._begin_round()

    def on_digest(self, peer: NodeId, digest: Digest, *, is_first: bool) -> None:
        """Compare a peer's hash. A new peer may be what a waiting repair needs."""
        self.hashes.on_digest(peer, digest)
        if is_first and self._idle_rounds and self._copy is None and not self._is_persisting:
            self._idle_rounds = 0
            self._begin_round()
        self._begin_if_different()

    def on_store_changed(self) -> None:
        """Handle the digests and the part that have waited for the store's new position."""
        self.hashes.on_store_changed()
        if self._had_lost_rows and not self.shared.store.has_lost_rows:
            self._had_lost_rows = False
            self.suspect("only a recount ends the repair of lost rows")
        self._apply_part()
        self._begin_if_different()

    def _begin_if_different(self) -> None:
        is_at_work = self._is_suspect or self.shared.has_timer(Timer.REPAIR)
        if not is_at_work and any(self.hashes.offsets.values()):
            self._begin_round()

    # --- rounds

    def _begin_round(self) -> None:
        self._copy = None
        self.hashes.poll()
        self.shared.set_timer(Timer.REPAIR, ROUND_MS << self._idle_rounds)

    def _begin_idle_round(self) -> None:
        self._idle_rounds = min(self._idle_rounds + 1, _IDLE_ROUNDS_MAX)
        self._begin_round()

    def on_timer(self) -> None:
        """Take the next step at the end of a round, or give up a peer that does not answer."""
        majority = self.hashes.majority()
        is_diverged = any(peer.diverged for peer in self.shared.peers.values())
        if self._copy is not None:
            self._on_copy_timeout(self._copy)
        elif self._is_suspect:
            self._take_step(majority, is_diverged=is_diverged)
        elif not is_diverged:
            self._idle_rounds = 0
        elif majority == 0:
            self._begin_idle_round()  # the damage is at a peer
        else:
            self.suspect("the majority does not have this node's state hash")

    def _on_copy_timeout(self, copy: _Copy) -> None:
        """Give up the source, unless its part, or the log up to that part, is still arriving."""
        shared, timeout_ms = self.shared, self.shared.settings.snapshot_timeout_ms
        silent_ms = shared.peers[copy.peer].silent_ms(Lane.DATA, copy.asked_ns, shared.now)
        if silent_ms < timeout_ms:
            shared.set_timer(Timer.REPAIR, timeout_ms - silent_ms)
        else:
            self._begin_idle_round()

    def _take_step(self, majority: int | None, *, is_diverged: bool) -> None:
        is_outvoted = majority not in (None, 0)
        sources = [
            peer
            for peer, offset in self.hashes.offsets.items()
            if majority in (None, offset) and peer not in self.shared.removals
        ]
        has_lost_rows = self.shared.store.has_lost_rows
        if has_lost_rows:  # this node's hash is not compared
            peers = [peer for peer, digest in self.shared.digests() if digest.bootstrapped]
            sources = [peer for peer in peers if peer not in self.shared.removals]
        wants_rows = sources and (is_outvoted or has_lost_rows)
        if self._needs_recount and not (wants_rows and self._after is not None):
            self._recount()
        elif wants_rows and not self._awaits_upstream():
            # The last source may have a damaged row that it does not know of.
            source = self.shared.choose_source(sources, avoid=self._last_source)
            self._begin_copy(source, has_majority=is_outvoted)
        elif majority == 0 and not has_lost_rows and not self.chunks.damaged:
            self._end(is_diverged=is_diverged)
        else:
            self._begin_idle_round()
            # Only a recount shows that a damaged value was overwritten meanwhile.
            self._needs_recount = self.state is RepairState.WAITING and bool(self.chunks.damaged)

    def _awaits_upstream(self) -> bool:
        """Return whether the hash of the upstream may still come. Only its part arrives in order
        with the entries. On a thin line, a Purge could pass the part of any other peer.
        """
        shared = self.shared
        is_compared = shared.store.has_lost_rows or shared.upstream in self.hashes.offsets
        is_patient = self._idle_rounds < _UPSTREAM_ROUNDS
        return shared.upstream in shared.peers and not is_compared and is_patient

    def _end(self, *, is_diverged: bool) -> None:
        self._is_suspect = False
        self._idle_rounds = 0
        self._after = self._last_source = None
        rows = self.replaced_rows - self._rows_before
        if rows or self._corrections:
            self.repairs += 1
            self.shared.notice("repaired", "warning", rows=rows, corrections=self._corrections)
        else:
            self.shared.notice("repair_not_needed")
        if is_diverged:
            self._begin_round()

    def _persist(self, batch: Batch, done: Callable[[BatchResult], None]) -> None:
        """Store a batch. If the disk is full, try again in a later round."""
        self._is_persisting = True
        self.shared.drop_timer(Timer.REPAIR)

        def end(result: BatchResult) -> None:
            self._is_persisting = False
            done(result)

        def fail(_: str) -> None:
            self._is_persisting = False
            self._needs_recount = True
            self._begin_idle_round()

        self.shared.persist(batch, end, fail)

    def _recount(self) -> None:
        def done(result: BatchResult) -> None:
            assert result.found is not None, "a recount ends with its findings"
            self._corrections += result.found.corrections
            if self.chunks.damaged and not result.found.damaged_chunks:
                self._idle_rounds = 0
            self.chunks.replace_damaged(result.found.damaged_chunks, self._on_chunk_replaced)
            self._begin_round()

        self._needs_recount = False
        self._persist(RecountBatch(), done)

    def _on_chunk_replaced(self) -> None:
        self._corrections += 1
        self._idle_rounds = 0
        if not self.chunks.damaged:
            self.suspect("a recount lists a limited number of damaged chunks")

    # --- copying

    def _begin_copy(self, peer: NodeId, *, has_majority: bool) -> None:
        self._copies += 1
        self._copy = _Copy(FIRST_REPAIR + self._copies, peer, has_majority)
        self._last_source = peer
        self._request(self._copy)

    def _request(self, copy: _Copy) -> None:
        def done(result: BatchResult) -> None:
            if copy.peer not in self.shared.peers or self.log.is_copying:
                self._begin_idle_round()
                return
            copy.is_asked, copy.asked_ns = True, self.shared.now.mono_ns
            self.shared.send(copy.peer, SnapshotRequest(copy.number, self._after, 1, result.runs))
            timeout_ms = self.shared.settings.snapshot_timeout_ms + (ROUND_MS << self._idle_rounds)
            self.shared.set_timer(Timer.REPAIR, timeout_ms)

        self._persist(HashBatch(self._after), done)

    def on_part(self, peer: NodeId, part: SnapshotPart) -> None:
        """Take the requested part. Ignore all others."""
        copy = self._copy
        if (
            copy is not None
            and copy.is_asked
            and (copy.peer, copy.number, self._after) == (peer, part.snapshot, part.after)
        ):
            copy.is_asked = False
            copy.part = part
            self._apply_part()

    def _apply_part(self) -> None:
        copy = self._copy
        if copy is None or copy.part is None or copy.part.position > self.shared.position:
            return
        if self.log.is_copying:
            self._begin_idle_round()
            return
        part, copy.part = copy.part, None

        def done(result: BatchResult) -> None:
            if result.repaired is None:
                self._begin_idle_round()
                return
            replaced, self._after = result.repaired
            self.replaced_rows += replaced
            if replaced:
                self._needs_recount = True
                self._idle_rounds = 0
            if not (copy.has_majority or self.shared.store.has_lost_rows):
                self._after = None  # the rest of the store has nothing to fill
            if self._after is not None:
                self._request(copy)
            elif self._needs_recount:
                self._copy = None
                self._recount()
            else:
                self._needs_recount = True  # the totals may be wrong again
                self._begin_idle_round()

        self._persist(RepairBatch(part, copy.has_majority), done)

    def on_peer_down(self, peer: NodeId) -> None:
        """Continue a copy of this peer in the next round. Its part may be of another epoch."""
        self.hashes.forget(peer)
        if self._copy is not None and self._copy.peer == peer and not self._is_persisting:
            self._begin_round()

    def check(self) -> None:
        has_timer = self.shared.has_timer(Timer.REPAIR)
        assert not self._is_suspect or has_timer != self._is_persisting, "a repair goes on"
        assert self.hashes.offsets.keys() <= self.shared.peers.keys(), "offsets are of peers"
