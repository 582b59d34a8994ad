"""Staging: get all chunks of a write onto this node's disk, and keep them until the write ends.

The store frees a chunk that no row lists. But the chunks of a large value arrive before its row. So
they are *staged*: pinned in the store, with reference counts in memory (`ChunkReferences`). A
`Staging` pins the chunks of one write, pulls the missing ones, and reports when all are stored. The
leader stages them from the node that has the upload, and each voter from the leader. After the last
reference, a chunk is released. The store then frees its content, unless a row lists it.

Keeps true
* Two values may share a chunk. A staged chunk is kept even if the only row that lists it is deleted
  meanwhile [I4].
* A node keeps a limited number of stagings for its peers, and only while their links last [I9].
  What has arrived of an upload stays a little longer, so that it need not cross a thin line again.

In and out: lists of chunks, StageChunks and ReleaseChunks in; chunk pulls and ChunksStaged out.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Final

from kvp2p.core.data.messages import ChunksStaged, ReleaseChunks, StageChunks
from kvp2p.core.data.operations import Outcome, not_applied, refused
from kvp2p.core.data.row import ChunkId
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import LARGE_WRITES_MAX
from kvp2p.core.member.large_values.chunk_pulls import ChunkPulls
from kvp2p.core.member.shared_state import SharedState, Timer
from kvp2p.core.state.batches import BatchResult, ChunkBatch

CHUNK_REFERENCES_RELEASED_MAX: Final = 256  # chunks of ended uploads that one transaction releases
# The chunks of a peer's upload stay for this long after its link has closed, and after it has
# returned. Guesses: the restart of a router; the next request of the peer or of its client.
LOST_UPLOAD_MS: Final = 120_000
_RETURNED_MS: Final = 5_000
_REQUESTED_MAX: Final = 2 * LARGE_WRITES_MAX


class ChunkReferences:
    """Counts how many uploads, writes in progress and entries of the tail need each staged chunk.

    * The store records only whether a chunk is staged. The counts are in memory. After a restart
      only the tail is left, so all other staged chunks are released.
    * Each upload or write stages all its chunks, even those that are staged already. Batches are
      applied in order, so a release that is already on its way to the store cannot undo this.
    * Releases go out one batch at a time, with at most CHUNK_REFERENCES_RELEASED_MAX chunks. A
      release may use the reserve of a full disk [I9].
    """

    def __init__(self, shared: SharedState) -> None:
        self.shared = shared
        self._counts: dict[ChunkId, int] = {}
        self._unused: dict[ChunkId, None] = {}
        self._is_releasing = False

    def start(self, staged: Iterable[ChunkId]) -> None:
        """Release the chunks that were staged before this node started."""
        self._unused.update(dict.fromkeys(staged))
        self.release_unused()

    def add(self, chunks: Iterable[ChunkId]) -> None:
        """Count one more reference to each chunk. The caller stages the chunks in the store."""
        for chunk in chunks:
            self._counts[chunk] = self._counts.get(chunk, 0) + 1

    def release(self, chunks: Iterable[ChunkId]) -> None:
        """Remove one reference from each chunk. Release the chunks that have none left."""
        for chunk in chunks:
            count = self._counts[chunk] - 1
            if count:
                self._counts[chunk] = count
            else:
                del self._counts[chunk]
                self._unused[chunk] = None
        self.release_unused()

    def release_unused(self) -> None:
        """Release chunks without references. The timer RELEASE retries this on a full disk."""
        if self._is_releasing:
            return
        released: list[ChunkId] = []
        for chunk in list(self._unused):
            if len(released) == CHUNK_REFERENCES_RELEASED_MAX:
                break
            del self._unused[chunk]
            # Keep a chunk that is needed again. It is released when its new references end.
            if chunk not in self._counts:
                released.append(chunk)
        if not released:
            return
        self._is_releasing = True

        def done(_: BatchResult) -> None:
            self._is_releasing = False
            self.release_unused()

        def failed(_: str) -> None:
            self._is_releasing = False
            self._unused.update(dict.fromkeys(released))
            self.shared.set_timer(Timer.RELEASE, self.shared.settings.digest_idle_ms)

        self.shared.persist(ChunkBatch(release=tuple(released)), done, failed)

    def check(self) -> None:
        assert all(count > 0 for count in self._counts.values()), (
            "chunks without references are removed"
        )


@dataclass(slots=True, eq=False)
class Staging:
    """The chunks of one write. `done` is called once: with None when all are stored, or with the
    reason why they are not. It is not called after the staging has ended.
    """

    number: int
    chunks: tuple[ChunkId, ...]
    source: NodeId | None  # the peer that has the chunks; None if they were uploaded here
    done: Callable[[Outcome | None], None]
    missing: dict[ChunkId, None] = field(default_factory=dict)
    is_complete: bool = False
    is_upload: bool = False  # the source has the chunks of a write that it has not forwarded yet


class Stagings:
    """All stagings of this node."""

    def __init__(self, shared: SharedState, references: ChunkReferences, pulls: ChunkPulls) -> None:
        self.shared = shared
        self.references = references
        self.pulls = pulls
        self._open: dict[int, Staging] = {}
        self._requested: dict[tuple[NodeId, int], Staging] = {}  # by peer and request
        self._lost_uploads: dict[Staging, NodeId] = {}  # with their peers; the oldest first
        self._numbers = count(1)

    def start(
        self,
        chunks: tuple[ChunkId, ...],
        source: NodeId | None,
        done: Callable[[Outcome | None], None],
    ) -> Staging:
        """Stage chunks, and pull the missing ones. The caller must `end` the staging."""
        staging = Staging(next(self._numbers), chunks, source, done)
        self._open[staging.number] = staging
        self.references.add(chunks)

        def failed(reason: str) -> None:
            self._fail(
                staging, refused("disk_full", f"the leader could not store the write: {reason}")
            )

        self.shared.persist(ChunkBatch(stage=chunks), partial(self._on_staged, staging), failed)
        return staging

    def end(self, staging: Staging) -> None:
        """Stop pulling the chunks of a staging, and release them. It may have ended already."""
        self._lost_uploads.pop(staging, None)
        self.shared.drop_timer(Timer.LOST_UPLOAD, staging)
        if self._open.pop(staging.number, None) is not None:
            if staging.source is not None and staging.missing:
                self.pulls.cancel_for_write(staging.number, staging.source, staging.missing)
            self.references.release(staging.chunks)

    def has_all(self, chunks: Iterable[ChunkId]) -> bool:
        """Return whether these chunks are stored and staged."""
        stored = (staging.chunks for staging in self._open.values() if staging.is_complete)
        return not set(chunks).difference(*stored)

    def _on_staged(self, staging: Staging, result: BatchResult) -> None:
        missing, source = result.chunks_missing, staging.source
        if staging.number not in self._open:
            return
        if not missing:
            staging.is_complete = True
            staging.done(None)
        elif source is None:
            reason = f"{len(missing)} chunks of the write are missing here"
            self._fail(staging, not_applied("bad_request", reason))
        else:
            staging.missing = dict.fromkeys(missing)
            for chunk in missing:
                self.pulls.pull_for_write(
                    chunk, staging.number, source, partial(self._on_chunk, staging)
                )

    def _on_chunk(self, staging: Staging, chunk: ChunkId, refusal: Outcome | None) -> None:
        del staging.missing[chunk]
        if refusal is not None:
            self._fail(staging, refusal)
        elif not staging.missing:
            staging.is_complete = True
            staging.done(None)

    def _fail(self, staging: Staging, refusal: Outcome) -> None:
        if staging.number in self._open:
            self.end(staging)
            staging.done(refusal)

    def on_peer_down(self, peer: NodeId) -> None:
        """End the stagings that need a closed link. `ChunkPulls` has forgotten them already."""
        for key in [key for key in self._requested if key[0] == peer]:
            staging = self._requested.pop(key)
            staging.missing.clear()
            if staging.is_upload and staging.number in self._open:
                self._keep_lost_upload(staging, peer)
            else:
                self.end(staging)
        lost = [
            staging
            for staging in self._open.values()
            if staging.source == peer and not staging.is_complete
        ]
        for staging in lost:
            staging.missing.clear()
        for staging in lost:
            self._fail(staging, not_applied("unavailable", "a link has closed"))

    def _keep_lost_upload(self, staging: Staging, peer: NodeId) -> None:
        staging.source, staging.done = None, lambda _: None
        self._lost_uploads[staging] = peer
        self.shared.set_timer(Timer.LOST_UPLOAD, LOST_UPLOAD_MS, staging)
        if len(self._lost_uploads) > _REQUESTED_MAX:
            self.end(next(iter(self._lost_uploads)))

    def on_peer_returned(self, peer: NodeId) -> None:
        """Release the lost uploads of a peer soon. It asks again for those that still go on."""
        for staging, owner in self._lost_uploads.items():
            if owner == peer:
                self.shared.set_timer(Timer.LOST_UPLOAD, _RETURNED_MS, staging)

    # --- at a voter, or at the next hop of an upload

    def on_request(self, peer: NodeId, request: StageChunks) -> None:
        """Stage chunks for a peer, and tell it when they are stored, or cannot be."""
        key = (peer, request.request)

        def done(refusal: Outcome | None) -> None:
            self.shared.send(peer, ChunksStaged(request.request, is_stored=refusal is None))

        if key in self._requested:
            return
        if len(self._requested) >= _REQUESTED_MAX:
            self.shared.send(peer, ChunksStaged(request.request, is_stored=False))
            return
        staging = self._requested[key] = self.start(request.chunks, peer, done)
        staging.is_upload = request.is_upload

    def on_release(self, peer: NodeId, release: ReleaseChunks) -> None:
        """Release the chunks of a write that has ended. An entry in the tail keeps its own."""
        staging = self._requested.pop((peer, release.request), None)
        if staging is not None:
            self.end(staging)
