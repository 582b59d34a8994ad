"""Takes the snapshot that makes the store of an edge equal to its stream at a member.

An edge needs a snapshot when deltas cannot continue its store: for example when it is new, was away
for long, or holds other namespaces now. It often has most rows already. So, like rsync, it fetches
only the differences. The store hashes its next rows in *runs*, and a request names these hashes.
The answer is a signed *part*: the rows of a range of keys, without the runs that are equal. One set
of runs may serve for several parts. The edge applies the parts in the order of their keys.

            begin               the store has             a part uses up the runs,
    IDLE ----------> HASHING --- hashed ---> FETCHING --- or is a patch, or the last ---> STORING
     ^                  ^                                                                  |  |
     |                  '------------- all is stored, and keys remain ---------------------'  |
     '-------------------------------- all is stored, and that was the last part -------------'

1. The first part moves the *head*, the position of the edge, to that of the part. From there,
   deltas apply as usual. So a long snapshot does not fall behind the log.
2. Each further part waits until the deltas have brought the head to its position. Otherwise the
   edge could have a row, but lack a revocation that came before it [E2].
3. Parts go to the disk while the next ones arrive, as long as the same runs serve.
4. A *patch* is a part that also leaves out the old rows of runs that differ (`patches.py`). If the
   store lacks these rows, the edge asks for that range again, and takes no patch for it.

In and out: kept parts in; batches for the store, and the next request out.
"""

from enum import Enum, auto
from itertools import accumulate, chain
from typing import Final

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.messages import Run
from kvp2p.core.edges.connection import MS
from kvp2p.core.edges.edge.broadcast_tree import Tree
from kvp2p.core.edges.edge.shared_state import EdgeState
from kvp2p.core.edges.edge.store import EdgeResult, PartBatch, SnapshotEnd
from kvp2p.core.edges.edge.transfers.asker import Asker
from kvp2p.core.edges.edge.transfers.kept_parts import KeptPart, KeptParts
from kvp2p.core.edges.messages import KnownRows, PartRequest, RangeDelta
from kvp2p.core.edges.publisher.streams import sent_bytes
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, version_ms
from kvp2p.core.limits import DELTA_BYTES, EDGE_ANSWER_PARTS_MAX
from kvp2p.core.state.batches import HashBatch

EDGE_UNSTORED_PARTS_MAX: Final = 2 * EDGE_ANSWER_PARTS_MAX  # parts that wait for its disk
_LOG_NS: Final = 10_000 * MS  # between two lines about the progress; guess
# Where a snapshot is after its last part. It is not None, so that a new holding still restarts it.
_END: Final = (SYSTEM_NAMESPACE, b"")


class _SnapshotPhase(Enum):
    IDLE = auto()
    HASHING = auto()  # waits for the store to hash the next rows
    FETCHING = auto()  # has their runs, and waits for parts
    STORING = auto()  # waits for the store to write the applied parts


class OwnSnapshot:
    """The progress of this edge's snapshot."""

    def __init__(self, state: EdgeState, tree: Tree, kept: KeptParts, asker: Asker) -> None:
        self.state = state
        self.tree = tree
        self._kept = kept
        self._asker = asker
        self._phase = _SnapshotPhase.IDLE
        self._attempt = 0  # results of the store for an earlier attempt are ignored
        self._unstored = 0  # applied parts that wait for the disk
        # --- the next request
        self._after: RowKey | None = None  # the end of the applied parts. None before the first
        self._least = VERSION_ZERO  # the oldest position that a further part may have
        self._runs: tuple[Run, ...] = ()  # valid while FETCHING
        self._known: KnownRows | None = None  # the same. With it, the answer may be a patch
        self._failed_upto: RowKey | None = None  # the end of the last patch that has failed
        # --- for the end, and for the log
        self._written_ms = 0  # the time of the last write before the newest applied part
        self._parts = self._began_ns = self._logged_ns = 0

    @property
    def is_running(self) -> bool:
        return self._phase is not _SnapshotPhase.IDLE

    @property
    def must_begin(self) -> bool:
        """Whether deltas do not continue the store, and no first part is on its way to mend it."""
        awaits_first_part = self.is_running and self._after is None
        return not self.state.is_following and not awaits_first_part

    def begin(self) -> None:
        state = self.state
        # A relay that claims a slow line has used a part of its time for the deltas.
        is_slow = state.is_slow(state.upstream)
        self._asker.begin_waiting(self.tree.heard_ns if is_slow else state.now_ns)
        self._after = None
        if not state.has_stored_key:
            # A new key marks the store as incomplete, so it must not arrive after the snapshot.
            state.store_enrolment()
        self._hash_next_rows()

    def give_up(self) -> None:
        if self.is_running:
            self.tree.stop_following("the snapshot starts over")
        self._phase = _SnapshotPhase.IDLE
        self._attempt += 1
        self._unstored = 0
        self._failed_upto = None

    def on_delta(self) -> None:
        """Note that the head has moved."""
        if self.is_running and not self.tree.has_all_revocations:
            # An older part could bring back a revoked token. Or it could lack a row that the store
            # has dropped, because the row of its namespace had not arrived.
            self._least = self.state.head

    # --- HASHING

    def _hash_next_rows(self) -> None:
        attempt = self._attempt
        self._phase = _SnapshotPhase.HASHING

        def on_hashed(result: EdgeResult) -> None:
            if attempt == self._attempt:
                self._phase, self._runs = _SnapshotPhase.FETCHING, result.runs
                self._known = None if self._is_in_failed_patch() else result.known

        self.state.persist(HashBatch(self._after), on_hashed)

    def _is_in_failed_patch(self) -> bool:
        """Return whether the next part begins in the range of a patch that has failed."""
        after, upto = self._after, self._failed_upto
        return after is not None and upto is not None and (upto == _END or after < upto)

    # --- FETCHING

    def apply_kept_parts(self) -> None:
        """Apply the next parts, as far as they have arrived and the disk keeps up."""
        while self._phase is _SnapshotPhase.FETCHING and self._unstored < EDGE_UNSTORED_PARTS_MAX:
            request = self._next_request()
            kept = self._applicable_part(request)
            if kept is None:
                return
            self._apply(self._kept.take_decoded(kept), request)

    def request_to_send(self) -> PartRequest | None:
        """Return the request for further parts, or None if the edge waits for something else."""
        has_room = self._unstored + EDGE_ANSWER_PARTS_MAX <= EDGE_UNSTORED_PARTS_MAX
        if self._phase is not _SnapshotPhase.FETCHING or not has_room:
            return None
        request = self._next_request()
        awaits_head = any(kept.position > self.state.head for kept in self._kept.answering(request))
        return None if awaits_head else request

    def _next_request(self) -> PartRequest:
        least = self._least
        if self._after is None:
            # A relay could restart the snapshot for ever with a first part of the old holding.
            least = max(self.state.head, self.tree.snapshot_least)
        return PartRequest(self._after, least, self._runs, known=self._known)

    def _applicable_part(self, request: PartRequest) -> KeptPart | None:
        """Return the newest first part, or the oldest further one that the head has reached."""
        state, parts = self.state, self._kept.answering(request)
        if request.after is None:
            return parts[-1] if parts else None
        of_holding = (kept for kept in parts if kept.holding == state.holding)
        return next((kept for kept in of_holding if kept.position <= state.head), None)

    def _apply(self, part: RangeDelta, request: PartRequest) -> None:
        state, tree = self.state, self.tree
        attempt, runs = self._attempt, self._runs
        if part.after is None:
            self._follow_from(part)
        tree.links.on_signed_rows(part.clock_ms, () if tree.has_all_revocations else part.rows)
        tree.has_all_revocations = part.upto is None or part.upto[0] != SYSTEM_NAMESPACE
        self._after = part.upto or _END
        if part.patch is not None or not request.holds_after(part.upto):
            self._phase = _SnapshotPhase.STORING
        # The member may be behind, so only the time of the last write is certain [E5].
        self._written_ms = min(part.clock_ms, version_ms(part.position))
        self._unstored += 1
        self._parts += 1
        state.counters.parts += 1
        # The store may reject a patch. So a part with a patch is progress only once it is stored.
        if part.patch is None:
            self._count_progress(part, runs)

        def on_stored(result: EdgeResult) -> None:
            if attempt != self._attempt or not state.is_following:
                return
            if result.has_failed_patch:
                self._go_back_before(part)
            elif part.patch is not None:
                self._count_progress(part, runs)
            self._on_part_stored()

        state.persist(PartBatch(part, runs), on_stored)

    def _follow_from(self, first: RangeDelta) -> None:
        """Let deltas continue from the position of the first part."""
        state, source = self.state, self._kept.last_source
        state.holding, state.is_following = first.holding, True
        self._least = first.position
        self.tree.kept.forget()
        self.tree.restart_at(first.position)
        self._parts, self._began_ns, self._logged_ns = 0, state.now_ns, state.now_ns
        state.notice("snapshot_started", peer=source and source.name)

    def _count_progress(self, part: RangeDelta, runs: tuple[Run, ...]) -> None:
        if _is_full(part, runs):
            self._asker.on_progress(self._kept.last_source)

    # --- STORING

    def _go_back_before(self, failed: RangeDelta) -> None:
        self._after, self._failed_upto = failed.after, failed.upto or _END
        # An older part could bring back a key whose tombstone the patch has removed.
        self._least = failed.position

    def _on_part_stored(self) -> None:
        self._unstored -= 1
        if self.state.now_ns >= self._logged_ns + _LOG_NS:
            self._logged_ns = self.state.now_ns
            self._log("snapshot_progress")
        if self._phase is not _SnapshotPhase.STORING or self._unstored:
            return
        if self._after == _END:
            self._finish()
        else:
            self._hash_next_rows()

    def _finish(self) -> None:
        state = self.state
        self._phase = _SnapshotPhase.IDLE
        state.counters.snapshots += 1
        self._log("snapshot_finished", position=state.head.hex())
        # The clock may have jumped, so only an edge that knows no other time uses the part's [E5].
        current_ms = self.tree.head_current_ms or state.current_ms or self._written_ms
        state.persist(SnapshotEnd(state.head, min(current_ms, state.clock_ms())))

    def _log(self, kind: str, **fields: str) -> None:
        state = self.state
        seconds = (state.now_ns - self._began_ns) // (1_000 * MS)
        rows = state.store.fetching.rows
        state.notice(kind, parts=self._parts, stored_rows=rows, seconds=seconds, **fields)


def _is_full(part: RangeDelta, runs: tuple[Run, ...]) -> bool:
    """Return whether a part is as large as a member makes it. A relay can ask for tiny ones."""
    is_past_runs = part.upto is None or (bool(runs) and part.upto >= runs[-1].upto)
    listed = ((*row_key, b"") for row_key in (part.patch.keys if part.patch else ()))
    sizes = accumulate(sent_bytes(key, row) for _, key, row in chain(part.rows, listed))
    return is_past_runs or any(size >= DELTA_BYTES for size in sizes)
