"""Chunk references: which chunks the tail, uploads and writes in progress need.

Decides: when a staged chunk is released. The store then frees its content, unless a row lists it.
Keeps true
* The store records only whether a chunk is staged. How many uploads and writes need the chunk is
  counted here, in memory. After a restart only the tail is left, so all other staged chunks are
  released.
* Each upload or write stages all its chunks, even those that are staged already. Batches are
  applied in order, so a release that is already on its way to the store cannot undo this.
* I9. Releases go out one batch at a time, with at most CHUNK_REFERENCES_RELEASED_MAX chunks.
In and out: references in; `ChunkBatch` out. A release may use the reserve of a full disk.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvp2p.core.data.entry import ChunkId
from kvp2p.core.limits import CHUNK_REFERENCES_RELEASED_MAX
from kvp2p.core.machine.shared_state import SharedState, Timer
from kvp2p.core.transaction.batches import BatchResult, ChunkBatch


class ChunkReferences:
    """Counts how many uploads and writes in progress need each staged chunk."""

    def __init__(self, shared: SharedState) -> None:
        self.shared = shared
        self._counts: dict[ChunkId, int] = {}
        self._unused: dict[ChunkId, None] = {}
        self._is_releasing = False

    def start(self, staged: Iterable[ChunkId]) -> None:
        """Release the chunks that were staged before this node started."""
        self._unused.update(dict.fromkeys(staged))
        self._release_unused()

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
        self._release_unused()

    def on_timer(self) -> None:
        """Try again to release chunks after the disk was full."""
        self._release_unused()

    def _release_unused(self) -> None:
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
            self._release_unused()

        def failed(_: str) -> None:
            self._is_releasing = False
            self._unused.update(dict.fromkeys(released))
            self.shared.set_timer(Timer.RELEASE, self.shared.settings.digest_idle_ms)

        self.shared.persist(ChunkBatch(release=tuple(released)), done, failed)

    def check(self) -> None:
        """Assert what must hold between two events."""
        assert all(count > 0 for count in self._counts.values()), (
            "chunks without references are removed"
        )
