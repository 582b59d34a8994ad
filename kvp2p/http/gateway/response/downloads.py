"""Downloads: responses whose body is a value in chunks, from the store or from the cache.

Decides: what a download holds while it waits for its client, and for how long.
Keeps true:
* A download never mixes two values [I3]. It has the list of chunks of one row, and a chunk's id or
  its cipher allows only one content. If a chunk cannot be read, the connection is reset.
* At first a download from the store holds the transaction of its row, so that the value cannot go
  away. After a while it releases that, and reads each chunk by its id. So a slow client costs a
  socket, but no reader slot and no pages of the store [I9]. Few downloads keep a chunk in memory.
* Each chunk is checked right before it is sent, so no client gets damaged bytes [I12].
* A view of the store's pages is dropped before its transaction ends. The kernel copies the bytes
  during the call that sends them. With `sendfile` it could read a page after LMDB has reused it.
In and out: a row in. `connection/response_sender.py` takes the bytes with `unsent` and `advance`.
"""

from abc import ABC, abstractmethod
from time import monotonic
from typing import Final

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import ChunkList
from kvp2p.core.errors import ValueUnavailable
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.http.gateway.current_view import CurrentView
from kvp2p.runtime.cache.reads import CacheRead
from kvp2p.runtime.tokens.fair_shares import Holder, StepQueue, WaitingPlaces
from kvp2p.store.reads.large_values import ChunkReader, read_chunk

# With more downloads in a gateway, those of one token take turns, and no further one keeps its
# chunk in memory while it waits. Guess: 16 MiB of chunks.
HTTP_DOWNLOADS_CROWD: Final = 64
# A download keeps the transaction of its row for so long, in which writes cannot reuse free pages.
# Guess: enough for 25 MiB at 100 Mbit/s.
STORE_DOWNLOAD_HOLD_SECONDS: Final = 2.0
_NOTHING: Final = memoryview(b"")


class Downloads:
    """The downloads of one gateway. Together they hold at most `readers_max` transactions."""

    def __init__(
        self, view: CurrentView, places: WaitingPlaces, steps: StepQueue, readers_max: int
    ) -> None:
        self.view = view
        self.places = places
        self.steps = steps
        self.readers_max = readers_max
        self.open_count = 0
        # By their commit, oldest first: the transactions, and the downloads that share each.
        self._readers: dict[int, tuple[ChunkReader, set[StoredDownload]]] = {}

    @property
    def are_crowded(self) -> bool:
        """Whether downloads must take turns, and drop their chunk while they wait."""
        return self.open_count > HTTP_DOWNLOADS_CROWD

    def release_slow(self, now: float) -> None:
        """Release the transaction of each download that has held it for too long."""
        for download in [user for _, users in self._readers.values() for user in users]:
            if download.began_at + STORE_DOWNLOAD_HOLD_SECONDS <= now:
                download.release()

    def share_reader(self, download: StoredDownload) -> ChunkReader:
        """Return a transaction that sees the same as the open view. Raises StoreError."""
        view = self.view.open()
        commit = view.commit
        if commit not in self._readers:
            if len(self._readers) >= self.readers_max:
                _, oldest = next(iter(self._readers.values()))
                for user in list(oldest):
                    user.release()
            reader = ChunkReader.open(self.view.replica.store)
            if reader.commit != commit:  # the node has just committed, and may have dropped chunks
                reader.close()
                reader = view.as_chunk_reader()
                self.view.hand_over()
            self._readers[commit] = reader, set()
        reader, users = self._readers[commit]
        users.add(download)
        return reader

    def leave_reader(self, download: StoredDownload, reader: ChunkReader) -> None:
        """Undo `share_reader`."""
        _, users = self._readers[reader.commit]
        users.remove(download)
        if not users:
            del self._readers[reader.commit]
            reader.close()


class Download(ABC):
    """The bytes `span` of the value at `at`, or all of them. It must be closed.

    One of more than a chunk takes one of its token's places, or raises RequestError `overloaded`.
    """

    head = b""  # of the response

    def __init__(
        self,
        downloads: Downloads,
        authorization: bytes | None,
        at: RowKey,
        chunks: ChunkList,
        span: range | None,
    ) -> None:
        self._downloads = downloads
        self.authorization = authorization
        self.at = at
        self._chunks = chunks
        self._offset = span.start if span else 0
        self.body_bytes = self.unsent_bytes = len(span) if span else chunks.value_bytes
        self._piece = _NOTHING  # the unsent part of the present chunk
        self._holder: Holder | None = None
        if self.body_bytes > CHUNK_BYTES:
            self._holder = downloads.view.holder(authorization)
            downloads.places.require_one(self._holder)
            downloads.places.add(self._holder)
        downloads.open_count += 1
        self._is_closed = False

    @abstractmethod
    def _read(self, index: int) -> bytes:
        """Return a chunk, or b"" if it must be fetched first."""

    def unsent(self) -> memoryview:
        """Return the next bytes, or none if they must be fetched first. Use them before `pause`.

        Raises ValueUnavailable if the value is gone, and StoreError.
        """
        if not self._piece:
            self._cut(self._read(self._offset // self._chunks.chunk_bytes))
        return self._piece

    def _cut(self, chunk: bytes) -> None:
        start = self._offset % self._chunks.chunk_bytes
        self._piece = memoryview(chunk)[start : start + self.unsent_bytes]

    def advance(self, sent_bytes: int) -> None:
        """Note that the kernel has accepted the first bytes of `unsent`."""
        self._offset += sent_bytes
        self.unsent_bytes -= sent_bytes
        self._piece = self._piece[sent_bytes:]

    def pause(self) -> None:
        """Prepare for a wait. Call this before other tasks run."""
        if self._downloads.are_crowded:
            self._piece = _NOTHING

    async def wait(self) -> None:
        """Return when the next bytes may be sent. Raises ValueUnavailable and StoreError."""
        if self._holder is not None and self._downloads.are_crowded:
            await self._downloads.steps.wait(self._holder)

    def release(self) -> None:
        """Release the chunk, and the transaction or the file."""
        self._piece = _NOTHING

    def close(self) -> None:
        """End the download. Idempotent."""
        if not self._is_closed:
            self._is_closed = True
            self.release()
            self._downloads.open_count -= 1
            if self._holder is not None:
                self._downloads.places.release(self._holder)


class StoredDownload(Download):
    """A download from the store. Its row must be from the open view.

    It reads its first chunk at once, and raises StoreError if that is damaged. It can go on after
    `release`. `began_at` is in monotonic seconds.
    """

    _shared: ChunkReader | None = None  # sees the same commit as the row
    _own: ChunkReader | None = None  # replaces `_shared` after `release`, for one step at a time

    def __init__(
        self,
        downloads: Downloads,
        authorization: bytes | None,
        at: RowKey,
        chunks: ChunkList,
        span: range | None = None,
    ) -> None:
        super().__init__(downloads, authorization, at, chunks, span)
        self.began_at = monotonic()
        try:
            self._shared = downloads.share_reader(self)
            self.unsent()
        except Exception:
            self.close()
            raise

    def _read(self, index: int) -> bytes:
        if self._shared is not None:
            return read_chunk(self._shared.transaction, self._chunks, index)
        self._own = self._own or ChunkReader.open(self._downloads.view.replica.store)
        state = self._own.transaction.chunk_state(self._chunks.ids[index])
        if state is None or not state.is_stored:
            raise ValueUnavailable("it was replaced or deleted, and the history does not have it")
        return read_chunk(self._own.transaction, self._chunks, index)

    def pause(self) -> None:
        super().pause()
        if self._shared is None:
            self.release()

    def release(self) -> None:
        super().release()
        if self._shared is not None:
            self._downloads.leave_reader(self, self._shared)
        if self._own is not None:
            self._own.close()
        self._shared = self._own = None


class CachedDownload(Download):
    """A download from the cache. `read` has its first chunk. The download keeps and closes it."""

    def __init__(
        self,
        downloads: Downloads,
        authorization: bytes | None,
        at: RowKey,
        read: CacheRead,
        span: range | None,
    ) -> None:
        try:
            super().__init__(downloads, authorization, at, read.listed, span)
        except Exception:
            read.close()
            raise
        self._cached = read
        read.remove_deadline()  # the minimum rate of downloads limits the time instead
        self._cut(read.next_chunk())

    def _read(self, index: int) -> bytes:
        self._cached.move_to(index)
        return self._cached.next_chunk() if self._cached.try_hit() else b""

    async def wait(self) -> None:
        await super().wait()
        if not (self._is_closed or self.unsent()):
            await self._cached.wait()
            self._cut(self._cached.next_chunk())

    def release(self) -> None:
        super().release()
        self._cached.close()
