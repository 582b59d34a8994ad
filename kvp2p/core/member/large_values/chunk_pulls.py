"""Chunk pulls: fetch missing chunks from peers, for rows and for writes in progress.

The row of a large value only lists its chunks, and no peer pushes them. So a node pulls those that
it lacks, a few at a time. The id of a chunk is the hash of its content. So any peer can serve it,
and a second peer can continue where a silent one has stopped. Pulled and uploaded chunks reach the
store through one queue (`ChunkDiskQueue`).

For rows, this node first asks its next hop. The leader has every chunk of its own writes. If that
is not possible, it asks any bootstrapped peer. A transit peer pushes a row before it has the
chunks, so it is soon asked again. For a write, the leader asks only the node that forwarded it,
because that node has staged the chunks.

Chunks for rows give way to other work. If other entries arrived while a chunk was on its way, fewer
chunks are pulled at a time, and each pull is followed by a pause of the same length. So chunks use
about half of the time of a processor, disk or link. A pause is never longer than
CHUNK_PAUSE_MS_MAX, so a busy cluster delays large values but never stops them.

Keeps true
* At most CHUNK_PULLS_MAX chunks are pulled at a time for rows, and WRITE_CHUNK_PULLS_MAX from each
  peer for writes. So memory is limited, and the slow link of one node does not delay the writes of
  others [I9].
* A peer is not asked for a chunk again while a request for it is open. Each request ends with an
  answer, or when the link closes. No second peer is asked while bytes of the first are arriving.
* A chunk is stored only if the hash of its content is its id. The store's thread checks that. A
  peer that sent wrong parts, or lacks the chunk, is not asked for it again for `pull_timeout_ms`.
* Pulling continues after a restart, because the store reports which chunks are missing
  (`PendingSummary.wanted`). Only the parts of unfinished chunks are lost.
* Chunks that are no longer needed are not pulled. The parts of the last few unfinished chunks stay
  in memory. So a pull goes on after a link was lost, or when a row needs the chunk of a write.

In and out: missing chunks and parts in; ChunkPull, and chunks for the disk queue, out.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from itertools import islice
from typing import Final

from kvp2p.core.data.messages import ChunkMissing, ChunkPart, ChunkPull, Lane
from kvp2p.core.data.operations import Outcome, not_applied
from kvp2p.core.data.row import ChunkId
from kvp2p.core.ids import NodeId, Version
from kvp2p.core.limits import (
    CHUNK_BYTES,
    MISSING_CHUNKS_FIRST_MAX,
    MISSING_CHUNKS_MAX,
    PEERS_MAX,
    STORE_REQUESTS_PER_PEER_MAX,
)
from kvp2p.core.member.shared_state import MS, SharedState, Timer
from kvp2p.core.state.batches import BatchResult, ChunkBatch

# Bytes of chunks that are being written to the disk. A small write may wait for them. Guess.
CHUNK_BYTES_UNSYNCED_MAX: Final = 2 * CHUNK_BYTES
# Chunks for pending rows that a replica pulls at the same time. They take 1.5 MiB of memory. Guess.
CHUNK_PULLS_MAX: Final = 6
# Replaces CHUNK_PULLS_MAX while other entries arrive. Pulling four chunks at a time delayed small
# writes twice as much as pulling two (measured with `scripts/bench large`).
CHUNK_PULLS_BUSY_MAX: Final = 2
# While other entries arrive, each pull of a chunk is followed by a pause. The pause is as long as
# the pull was, but not longer than this. Guess.
CHUNK_PAUSE_MS_MAX: Final = 200
# Chunks that the leader pulls from each peer at a time, for writes that wait for them. With
# PEERS_MAX peers they take 16 MiB of memory. Guess.
WRITE_CHUNK_PULLS_MAX: Final = 2

_REQUESTS_PER_PEER_MAX = CHUNK_PULLS_MAX + WRITE_CHUNK_PULLS_MAX  # open requests at one peer
assert _REQUESTS_PER_PEER_MAX <= STORE_REQUESTS_PER_PEER_MAX, (
    "a peer closes the link after more requests at once"
)
_UNFINISHED_MAX = _REQUESTS_PER_PEER_MAX  # chunks whose parts stay when a link closes [I9]
# Called when a write no longer waits for a chunk: with None if the chunk was stored, else with the
# outcome of the refused write.
Ended = Callable[[ChunkId, Outcome | None], None]


@dataclass(slots=True)
class _ChunkPull:
    """A chunk that is being pulled, from one peer or from several."""

    started_ns: int
    progress_ns: int
    # this node's position at the start; if it has risen later, other entries arrived
    position: Version
    is_for_write: bool
    parts: list[bytes] = field(default_factory=list)
    received: int = 0
    total: int = 0  # the size of the chunk in bytes; 0 until the first part arrives
    senders: dict[NodeId, None] = field(default_factory=dict)
    is_storing: bool = False  # all parts have arrived; the chunk is queued for fsync


class ChunkPulls:
    """Pulls chunks. The public counters are for `status` and metrics."""

    def __init__(self, shared: SharedState, disk_queue: ChunkDiskQueue, part_bytes: int) -> None:
        self.shared = shared
        self.disk_queue = disk_queue
        self.pulled = 0
        self.received_bytes = 0  # the size of all parts that have arrived, wanted or not
        self.refused = 0  # chunks whose content did not match their id
        self.damaged: dict[ChunkId, None] = {}  # chunks of stored rows that a repair needs
        self._on_replaced: Callable[[], None] = lambda: None
        self._part_bytes = part_bytes
        self._pulls: dict[ChunkId, _ChunkPull] = {}
        self._unfinished: dict[ChunkId, _ChunkPull] = {}  # dropped with parts; the oldest first
        self._requests: dict[NodeId, dict[ChunkId, None]] = {}  # open requests, by peer
        # for each peer, the chunks that it has staged, and the writes that wait for them
        self._waits: dict[NodeId, dict[ChunkId, dict[int, Ended]]] = {}
        # do not ask the peer for the chunk before this monotonic time
        self._avoided: dict[tuple[ChunkId, NodeId], int] = {}
        self._is_busy = False  # other entries arrived during the latest pull for a row
        self._paused_slots = 0
        self._is_disk_full = False
        # True while no peer can be asked; the timer CHUNK_RETRY then tries again
        self._is_waiting = False

    # --- missing chunks

    def pull_for_write(self, chunk: ChunkId, write: int, peer: NodeId, ended: Ended) -> None:
        """Pull a chunk for a write from the peer that has staged it, then call `ended` once."""
        self._waits.setdefault(peer, {}).setdefault(chunk, {})[write] = ended
        # the peer has the chunk now, even if it lacked it for an earlier write
        self._avoided.pop((chunk, peer), None)
        self.pull()

    def cancel_for_write(self, write: int, peer: NodeId, chunks: Iterable[ChunkId]) -> None:
        """Stop pulling chunks for a write. The write's `ended` is not called."""
        for chunk in chunks:
            self._remove_wait(chunk, write, peer)
        self.on_pending()

    def _remove_wait(self, chunk: ChunkId, write: int, peer: NodeId) -> None:
        waits = self._waits[peer]
        del waits[chunk][write]
        if not waits[chunk]:
            del waits[chunk]
        if not waits:
            del self._waits[peer]

    def on_pending(self) -> None:
        """Drop pulls that are no longer needed, and start new ones."""
        for chunk, pull in list(self._pulls.items()):
            if not pull.is_storing and not self._is_wanted(chunk):
                self._drop(chunk)
        self.pull()

    def replace_damaged(self, chunks: Iterable[ChunkId], on_replaced: Callable[[], None]) -> None:
        """Pull these chunks in place of the earlier ones. Call `on_replaced` after each."""
        self.damaged = dict.fromkeys(chunks)
        self._on_replaced = on_replaced
        self.on_pending()

    def _for_rows(self) -> tuple[ChunkId, ...]:
        return (*self.shared.pending.wanted, *islice(self.damaged, MISSING_CHUNKS_MAX))

    def _is_wanted(self, chunk: ChunkId) -> bool:
        wanted = self._for_rows()
        # The store lists only the first missing chunks. If that list is full, this chunk may be
        # missing although it is not listed.
        return (
            chunk in wanted
            or len(wanted) >= MISSING_CHUNKS_FIRST_MAX
            or bool(self._staging_peers(chunk))
        )

    def _staging_peers(self, chunk: ChunkId) -> list[NodeId]:
        """Return the peers that have staged this chunk for writes that are waiting for it."""
        return [peer for peer, waits in self._waits.items() if chunk in waits]

    def pull(self) -> None:
        """Request missing chunks, as far as limits and peers allow."""
        for waits in self._waits.values():
            for chunk in islice(waits, WRITE_CHUNK_PULLS_MAX):
                self._start(chunk, is_for_write=True)
        if self._is_disk_full:
            return
        slots = CHUNK_PULLS_BUSY_MAX if self._is_busy else CHUNK_PULLS_MAX
        for chunk in self._for_rows():
            for_rows = sum(not pull.is_for_write for pull in self._pulls.values())
            if self._paused_slots + for_rows >= slots:
                return
            self._start(chunk, is_for_write=False)

    def _start(self, chunk: ChunkId, *, is_for_write: bool) -> None:
        """Start to pull a chunk, or set a timer if no peer can be asked."""
        if chunk in self._pulls:
            return
        # A peer may still be answering a request of an earlier pull that was dropped. Use that
        # answer.
        if self._has_open_request(chunk):
            self._begin(chunk, is_for_write=is_for_write)
            self.shared.set_timer(Timer.CHUNK, self.shared.settings.pull_timeout_ms, chunk)
        elif (peer := self._source(chunk)) is not None:
            self._begin(chunk, is_for_write=is_for_write)
            self._request(chunk, peer)
        elif not self._is_waiting:
            self._is_waiting = True
            self.shared.set_timer(Timer.CHUNK_RETRY, self._retry_ms(self.shared.transit_peer))

    def _begin(self, chunk: ChunkId, *, is_for_write: bool) -> None:
        now_ns = self.shared.now.mono_ns
        pull = self._pulls[chunk] = _ChunkPull(now_ns, now_ns, self.shared.position, is_for_write)
        if (earlier := self._unfinished.pop(chunk, None)) is not None:
            pull.parts, pull.senders = earlier.parts, earlier.senders
            pull.received, pull.total = earlier.received, earlier.total

    def _retry_ms(self, peer: NodeId | None) -> int:
        settings = self.shared.settings
        is_transit = peer is not None and peer == self.shared.transit_peer
        return settings.pull_grace_ms if is_transit else settings.pull_timeout_ms

    # --- sources

    def _source(self, chunk: ChunkId) -> NodeId | None:
        """Return a peer to ask for a chunk, or None if no peer can be asked now."""
        for peer in self._staging_peers(chunk):
            if self._may_ask(chunk, peer):
                return peer
        if chunk not in self._for_rows():
            return None
        sources = [
            peer
            for peer, digest in self.shared.digests()
            if digest.bootstrapped and self._may_ask(chunk, peer)
        ]
        return self.shared.choose_source(sources) if sources else None

    def _may_ask(self, chunk: ChunkId, peer: NodeId) -> bool:
        requests = self._requests.get(peer, {})
        return (
            chunk not in requests
            and len(requests) < _REQUESTS_PER_PEER_MAX
            and not self._is_avoided(chunk, peer)
        )

    def _has_open_request(self, chunk: ChunkId) -> bool:
        """Return whether a peer is answering a request for a chunk. Avoided peers do not count."""
        return any(
            chunk in requests and not self._is_avoided(chunk, peer)
            for peer, requests in self._requests.items()
        )

    def _request(self, chunk: ChunkId, peer: NodeId) -> None:
        pull = self._pulls[chunk]
        pull.progress_ns = self.shared.now.mono_ns
        self._requests.setdefault(peer, {})[chunk] = None
        self.shared.set_timer(Timer.CHUNK, self.shared.settings.pull_timeout_ms, chunk)
        self.shared.send(peer, ChunkPull(chunk, pull.received, self._part_bytes))

    def _drop(self, chunk: ChunkId) -> None:
        pull = self._pulls.pop(chunk)
        self.shared.drop_timer(Timer.CHUNK, chunk)
        if pull.parts:
            self._unfinished[chunk] = pull
            if len(self._unfinished) > _UNFINISHED_MAX:
                del self._unfinished[next(iter(self._unfinished))]

    def _avoid(self, chunk: ChunkId, peer: NodeId, for_ms: int) -> None:
        now_ns = self.shared.now.mono_ns
        self._avoided = {place: until for place, until in self._avoided.items() if until > now_ns}
        self._avoided[chunk, peer] = now_ns + for_ms * MS

    def _is_avoided(self, chunk: ChunkId, peer: NodeId) -> bool:
        return self._avoided.get((chunk, peer), 0) > self.shared.now.mono_ns

    # --- answers

    def on_part(self, peer: NodeId, part: ChunkPart) -> None:
        """Add a part if it continues its chunk. Drop parts that are late or were not requested."""
        self.received_bytes += len(part.data)
        requests = self._requests.get(peer, {})
        if part.chunk not in requests:
            return
        if part.offset + len(part.data) == part.total_bytes:
            del requests[part.chunk]  # this was the last part of the answer
        # The peer answers in order, so its other chunks have come closer too.
        for chunk in requests.keys() & self._pulls.keys():
            self._pulls[chunk].progress_ns = self.shared.now.mono_ns
        pull = self._pulls.get(part.chunk)
        if pull is not None and not pull.is_storing and not self._is_avoided(part.chunk, peer):
            pull.progress_ns = self.shared.now.mono_ns
            self._add_part(peer, part, pull)
        if part.chunk not in requests:
            self._continue(part.chunk)

    def _add_part(self, peer: NodeId, part: ChunkPart, pull: _ChunkPull) -> None:
        upto = part.offset + len(part.data)
        if not part.offset <= pull.received < upto:
            return
        pull.senders[peer] = None
        if pull.received and part.total_bytes != pull.total:
            self._reject(part.chunk, pull)
            return
        pull.total = part.total_bytes
        pull.parts.append(part.data[pull.received - part.offset :])
        pull.received = upto
        if upto == pull.total:
            self._store(part.chunk, pull)

    def on_missing(self, peer: NodeId, missing: ChunkMissing) -> None:
        """Refuse the writes that needed this chunk from the peer, and ask another peer for it."""
        chunk = missing.chunk
        requests = self._requests.get(peer, {})
        if chunk not in requests:
            return
        del requests[chunk]
        self._avoid(chunk, peer, self._retry_ms(peer))
        reason = "the node that forwarded the write lacks one of its chunks"
        self._end_waits(chunk, (peer,), not_applied("bad_request", reason))
        self._continue(chunk)

    def on_peer_down(self, peer: NodeId) -> None:
        """Forget the writes that the peer forwarded. Ask others for the chunks it has not sent."""
        self._waits.pop(peer, None)
        for chunk in self._requests.pop(peer, {}):
            self._continue(chunk)
        self.on_pending()

    def _continue(self, chunk: ChunkId) -> None:
        """Pull the rest of a chunk from another peer if no request for it is open."""
        pull = self._pulls.get(chunk)
        if pull is None or pull.is_storing:
            self.pull()  # the peer that has answered can take another request
        elif not self._has_open_request(chunk):
            peer = self._source(chunk)
            if peer is not None:
                self._request(chunk, peer)
            else:
                self._drop(chunk)
                self.pull()

    def on_timeout(self, chunk: ChunkId) -> None:
        """If the asked peers have sent nothing for `pull_timeout_ms`, also ask another peer."""
        shared, progress_ns = self.shared, self._pulls[chunk].progress_ns
        silent_ms = min(
            shared.peers[peer].silent_ms(Lane.CHUNKS, progress_ns, shared.now)
            for peer, requests in self._requests.items()
            if chunk in requests
        )
        timeout_ms = self.shared.settings.pull_timeout_ms
        if silent_ms >= timeout_ms:
            peer = self._source(chunk)
            if peer is not None:
                self._request(chunk, peer)
                return
            silent_ms = 0  # there is no other peer: wait until this one answers or its link closes
        self.shared.set_timer(Timer.CHUNK, timeout_ms - silent_ms, chunk)

    def on_retry(self) -> None:
        """Look again for peers to ask."""
        self._is_waiting = False
        self.pull()

    def on_slot_pause_over(self) -> None:
        """End the pause after a pull, and let another pull take its place."""
        self._paused_slots -= 1
        self.pull()

    def on_disk_retry(self) -> None:
        """Pull chunks for rows again: the full disk may have room now."""
        self._is_disk_full = False
        self.pull()

    # --- the store

    def _store(self, chunk: ChunkId, pull: _ChunkPull) -> None:
        pull.is_storing = True
        self.shared.drop_timer(Timer.CHUNK, chunk)

        def ended(result: ChunkResult) -> None:
            if result is ChunkResult.INVALID:
                self._reject(chunk, pull)
                return
            del self._pulls[chunk]
            if result is ChunkResult.NO_ROOM:
                self._wait_for_disk()
                refusal = not_applied("disk_full", "the leader's disk is full")
                self._end_waits(chunk, self._staging_peers(chunk), refusal)
            else:
                self.pulled += 1
                if chunk in self.damaged:
                    del self.damaged[chunk]
                    self._on_replaced()
                self._pause_slot(pull)
                self._end_waits(chunk, self._staging_peers(chunk), None)

        self.disk_queue.add(chunk, b"".join(pull.parts), ended)
        pull.parts.clear()

    def _pause_slot(self, pull: _ChunkPull) -> None:
        """Pause after a pull for a row if other entries arrived during the pull.

        Until the pause is over, no other pull takes the place of the finished one.
        """
        if pull.is_for_write:
            return
        self._is_busy = pull.position != self.shared.position
        took_ms = (self.shared.now.mono_ns - pull.started_ns) / MS
        if self._is_busy and took_ms >= 1:
            self._paused_slots += 1
            # `pulled` is different after each pull, so each timer gets its own key
            self.shared.set_timer(Timer.CHUNK_SLOT, min(took_ms, CHUNK_PAUSE_MS_MAX), self.pulled)

    def _wait_for_disk(self) -> None:
        if not self._is_disk_full:
            self._is_disk_full = True
            self.shared.set_timer(Timer.CHUNK_DISK, self.shared.settings.digest_idle_ms)

    def _reject(self, chunk: ChunkId, pull: _ChunkPull) -> None:
        """Drop a chunk with wrong content.

        Avoid all peers that have sent parts of it, because any of them may have sent a wrong part.
        """
        self.refused += 1
        senders = ", ".join(peer.hex() for peer in pull.senders)
        self.shared.notice("chunk_refused", "warning", chunk=chunk.hex(), senders=senders)
        pull.parts.clear()
        self._drop(chunk)
        for peer in pull.senders:
            self._avoid(chunk, peer, self.shared.settings.pull_timeout_ms)
        reason = "the content of one of the write's chunks does not match its id"
        self._end_waits(chunk, tuple(pull.senders), not_applied("bad_request", reason))

    def _end_waits(self, chunk: ChunkId, peers: Sequence[NodeId], refusal: Outcome | None) -> None:
        """Tell the writes that wait for a chunk from these peers that it is stored.

        With a `refusal`, the chunk is not available: refuse these writes instead.
        """
        for peer in peers:
            for write, ended in list(self._waits.get(peer, {}).get(chunk, {}).items()):
                self._remove_wait(chunk, write, peer)
                ended(chunk, refusal)
        self.on_pending()

    def check(self) -> None:
        for_writes = sum(pull.is_for_write for pull in self._pulls.values())
        assert for_writes <= WRITE_CHUNK_PULLS_MAX * PEERS_MAX, (
            "the limit of chunk pulls for writes holds"
        )
        assert 0 <= self._paused_slots <= CHUNK_PULLS_MAX, "the number of paused slots is right"
        assert len(self._pulls) - for_writes + self._paused_slots <= CHUNK_PULLS_MAX, (
            "the limit of chunk pulls for rows holds"
        )
        for chunk, pull in self._pulls.items():
            assert sum(map(len, pull.parts)) <= CHUNK_BYTES, (
                "the parts of a chunk fit its size limit"
            )
            is_asked = any(chunk in requests for requests in self._requests.values())
            assert pull.is_storing or is_asked, "each pull has an open request"
        for peer, requests in self._requests.items():
            assert peer in self.shared.peers, "chunks are pulled from connected peers"
            assert len(requests) <= _REQUESTS_PER_PEER_MAX, (
                "the limit of open requests at a peer holds"
            )
        for peer, waits in self._waits.items():
            assert peer in self.shared.peers, "a write waits only for a connected peer"
            assert waits, "peers without waits are removed"
            assert all(waits.values()), "chunks without waits are removed"


class ChunkResult(Enum):
    """What the queue did with a chunk."""

    STORED = 0  # also if the store dropped the chunk, because no row or write needs it any more
    INVALID = 1  # its content does not match its id
    NO_ROOM = 2
    CANCELLED = 3  # the chunk was no longer wanted when it left the queue


@dataclass(slots=True)
class _Content:
    chunk: ChunkId
    content: bytes
    stage: bool
    is_wanted: Callable[[], bool]
    ended: Callable[[ChunkResult], None]


class ChunkDiskQueue:
    """Chunks that are queued for fsync. They go in the order of arrival, each in its own batch.

    At most CHUNK_BYTES_UNSYNCED_MAX bytes are on their way to the disk, so a small write does not
    wait long behind them. Callers check `waiting_bytes` before they add more [I9].
    """

    def __init__(self, shared: SharedState) -> None:
        self.shared = shared
        self.waiting_bytes = 0
        self._waiting: deque[_Content] = deque()
        self._bytes_to_disk = 0

    def add(
        self,
        chunk: ChunkId,
        content: bytes,
        ended: Callable[[ChunkResult], None],
        *,
        stage: bool = False,
        is_wanted: Callable[[], bool] = lambda: True,
    ) -> None:
        """Store a chunk when it is first in the queue, if `is_wanted()` is still true then.

        With `stage`, the store keeps the chunk for a write in progress, even if no row lists it.
        """
        self._waiting.append(_Content(chunk, content, stage, is_wanted, ended))
        self.waiting_bytes += len(content)
        self.flush()

    def flush(self) -> None:
        """Send chunks to the store as far as the limit allows; drop those no longer wanted."""
        while self._waiting:
            first = self._waiting[0]
            size = len(first.content)
            is_wanted = first.is_wanted()
            if is_wanted and self._bytes_to_disk + size > CHUNK_BYTES_UNSYNCED_MAX:
                return
            self._waiting.popleft()
            self.waiting_bytes -= size
            if is_wanted:
                self._persist(first)
            else:
                first.ended(ChunkResult.CANCELLED)

    def _persist(self, content: _Content) -> None:
        size = len(content.content)
        self._bytes_to_disk += size

        def end(result: ChunkResult) -> None:
            self._bytes_to_disk -= size
            content.ended(result)
            self.flush()

        def done(result: BatchResult) -> None:
            end(ChunkResult.INVALID if result.chunks_refused else ChunkResult.STORED)

        stage = (content.chunk,) if content.stage else ()
        batch = ChunkBatch(stage, ((content.chunk, content.content),))
        self.shared.persist(batch, done, lambda _: end(ChunkResult.NO_ROOM))

    def check(self) -> None:
        assert 0 <= self._bytes_to_disk <= CHUNK_BYTES_UNSYNCED_MAX, (
            "the limit of bytes in flight holds"
        )
        assert self.waiting_bytes == sum(len(chunk.content) for chunk in self._waiting), (
            "`waiting_bytes` is the sum of the queue"
        )
