"""Repairs the store of an edge by anti-entropy: it compares its rows with a snapshot.

A disk can lose or change rows, and no delta brings them again. A repair begins after a salvage or a
scrub has found damage. It also begins when the state hash in the deltas keeps differing from that
of the store. At the first difference the edge only waits, and a root changes its member, because
the member may be the damaged one.

The steps are those of a member (`member/gossip/repair.py`), but signed parts need no majority.

1. *Count* the rows again, so that the totals name all namespaces that have rows.
2. *Copy* the rows that differ, with a snapshot.
3. *Recount*, to check the chunks of the rows that have come back.
4. *Fetch* the chunks that the recount has found damaged.

A mark in the store makes the repair go on after a restart. It also goes on when a full disk has
room again. Only a count that misses no chunk removes the mark. So the edge may count once more,
when it has all its large values.
"""

from enum import Enum, auto
from typing import Final

from msgspec import structs

from kvp2p.core.backoff import next_wait
from kvp2p.core.edges.connection import MS
from kvp2p.core.edges.edge.broadcast_tree import Tree
from kvp2p.core.edges.edge.shared_state import EdgeState
from kvp2p.core.edges.edge.store import EdgeResult
from kvp2p.core.edges.messages import Delta
from kvp2p.core.state.batches import RecountBatch

# The member may be the damaged one, and needs time for its own repair. Both are guesses.
_DIFFERENT_NS: Final = 30_000 * MS  # it doubles with each repair that does not help
_DIFFERENT_NS_MAX: Final = 600_000 * MS
_DIFFERS: Final = "its state hash differs from that of a member"


class _RepairStep(Enum):
    NONE = auto()
    DUE = auto()
    STORING = auto()  # one of the counts
    COPYING = auto()
    FETCHING = auto()


class EdgeRepair:
    """Repairs the store. `rows` counts the rows that all repairs have changed."""

    def __init__(self, state: EdgeState, tree: Tree, *, is_due: bool) -> None:
        self.state = state
        self.tree = tree
        self.rows = 0
        self._step = _RepairStep.DUE if is_due else _RepairStep.NONE
        self._snapshots = self._part_rows = 0  # the counters when the copy began
        self._is_still_marked = False
        self._expected: Delta | None = None  # the last one with a digest, until it is stored
        self._repair_at_ns = self._patience_ns = 0  # 0 while the state hash is the member's

    @property
    def is_running(self) -> bool:
        return self._step is not _RepairStep.NONE

    @property
    def problem(self) -> str:
        """Why the rows of this edge may be wrong, or ""."""
        if self.is_running:
            return "it repairs its store"
        return _DIFFERS if self._patience_ns else ""

    def begin(self, reason: str) -> None:
        """Begin a repair, unless one is running."""
        if not self.is_running:
            self.state.notice("repair_started", reason=reason)
            self._step = _RepairStep.DUE

    def on_disk_full(self) -> None:
        """Start over, because the results of the waiting batches are lost."""
        if self.is_running:
            self._step = _RepairStep.DUE

    def on_delta(self, delta: Delta) -> None:
        """Note a delta that the edge has accepted."""
        if delta.digest is not None:
            self._expected = structs.replace(delta, writes=(), purge=None)

    def _compare(self, delta: Delta) -> None:
        state, store = self.state, self.state.store
        position = self.tree.kept.position
        is_comparable = (position, store.progress.holding) == (delta.upto, delta.holding)
        if self.is_running or not (is_comparable and store.progress.is_complete):
            return
        if store.digest == delta.digest:
            self._repair_at_ns = self._patience_ns = 0
        elif state.now_ns >= self._repair_at_ns:
            if self._patience_ns:
                self.begin(_DIFFERS)
            else:
                state.notice("edge_diverged", "warning", position=store.position.hex())
                if state.upstream is not None and state.upstream.is_member:
                    self.tree.links.leave_member(state.upstream, "it has another state hash")
            self._patience_ns = next_wait(
                self._patience_ns, first=_DIFFERENT_NS, longest=_DIFFERENT_NS_MAX
            )
            self._repair_at_ns = state.now_ns + self._patience_ns

    def advance(self) -> None:
        if self._expected is not None and self._expected.upto <= self.tree.kept.position:
            self._compare(self._expected)
            self._expected = None
        state, step = self.state, self._step
        if step is _RepairStep.DUE and state.due_or_wake(state.paused_until_ns):
            self._step = _RepairStep.STORING
            state.persist(RecountBatch(), self._copy)
        elif (
            step is _RepairStep.COPYING
            and state.counters.snapshots > self._snapshots
            and not state.store.has_lost_rows
        ):
            self._step = _RepairStep.STORING
            self.rows += state.counters.part_rows - self._part_rows
            state.persist(RecountBatch(), self._fetch)
        elif step is _RepairStep.FETCHING and not state.damaged_chunks:
            self._step = _RepairStep.NONE
            state.notice("repaired", "warning", rows=state.counters.part_rows - self._part_rows)
            self._is_still_marked = state.store.is_recounting
        elif step is _RepairStep.NONE and self._is_still_marked and not state.store.pending.since:
            self._step = _RepairStep.STORING
            self._is_still_marked = False
            state.persist(RecountBatch(), self._end)

    def _copy(self, _: EdgeResult) -> None:
        counters = self.state.counters
        self._step = _RepairStep.COPYING
        self._snapshots = counters.snapshots
        self._part_rows = counters.part_rows
        self.tree.stop_following("the store is damaged")

    def _fetch(self, _: EdgeResult) -> None:
        self._step = _RepairStep.FETCHING

    def _end(self, _: EdgeResult) -> None:
        self._step = _RepairStep.NONE
