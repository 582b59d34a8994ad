"""Large values: the uploads of local clients, and the writes that wait for their chunks.

A large value inside a log entry would delay all writes behind it. So the value is split into
content-addressed *chunks*, and its row only lists their hashes. The chunks travel beside the log. A
client first uploads them to its own node, and then sends the write. The leader pulls the chunks
from that node, and the voters pull them from the leader. The write enters the log only when a
majority has them. Other members get the row first, and pull its chunks afterwards.

`LargeValues` holds all parts of the machine that handle chunks:

    Uploads, LargeWrites         in this file
    UploadTransfers              `upload_transfers.py`: uploads on their way to the next hop
    Stagings, ChunkReferences    `staging.py`: the chunks that writes, uploads and the tail need
    ChunkPulls, ChunkDiskQueue   `chunk_pulls.py`: chunks from peers, and on their way to the disk

What happens to chunks when rows change is decided in the store's transaction (`chunk_rows.py`).
"""

from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import Final

from kvp2p.core.data.messages import ChunksStaged, ReleaseChunks, StageChunks
from kvp2p.core.data.operations import Ending, Outcome, chunks_of, not_applied, refused
from kvp2p.core.data.row import ChunkId
from kvp2p.core.data.voters import VoterId
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import (
    CHUNKS_PER_VALUE_MAX,
    CHUNKS_PER_WRITE_MAX,
    LARGE_WRITES_MAX,
    UPLOAD_BYTES_WAITING_MAX,
    UPLOADS_MAX,
)
from kvp2p.core.member.events import EndUpload, Reply, StageChunk
from kvp2p.core.member.large_values.chunk_pulls import ChunkDiskQueue, ChunkPulls, ChunkResult
from kvp2p.core.member.large_values.staging import ChunkReferences, Staging, Stagings
from kvp2p.core.member.large_values.upload_transfers import UploadTransfers
from kvp2p.core.member.shared_state import Deadlines, Peer, SharedState, Timer
from kvp2p.core.member.writes.write_queue import SubmittedWrite, WriteQueue

_OUTCOMES = {
    ChunkResult.STORED: Outcome(Ending.ACKED),
    ChunkResult.INVALID: refused(
        "bad_request", "the chunk's content does not match its id; it was not stored"
    ),
    ChunkResult.NO_ROOM: refused(
        "disk_full",
        "this node's disk is full, or its store has reached map_bytes. To free space, delete keys, "
        "or a namespace with `kvp2p namespace delete --forever`",
    ),
    ChunkResult.CANCELLED: refused("bad_request", "the upload has ended; the chunk was not stored"),
}
_LATE_AT_LEADER: Final = refused(
    "deadline_passed",
    "the write's chunks did not reach the leader before its deadline; nothing was applied. "
    "If the line has become slow, try again: the chunks then cross it before the deadline begins",
)
_LATE_AT_VOTERS: Final = not_applied(
    "deadline_passed",
    "the write's chunks did not reach a majority of the voters before its deadline",
)


class LargeValues:
    """The parts that handle chunks."""

    def __init__(self, shared: SharedState, part_bytes: int) -> None:
        self.references = ChunkReferences(shared)
        self._disk_queue = ChunkDiskQueue(shared)
        self.transfers = UploadTransfers(shared)
        self.uploads = Uploads(shared, self.references, self._disk_queue, self.transfers)
        self.pulls = ChunkPulls(shared, self._disk_queue, part_bytes)
        self.stagings = Stagings(shared, self.references, self.pulls)
        self.writes = LargeWrites(shared, self.stagings)

    def on_peer_down(self, peer: NodeId) -> None:
        """End the stagings of a closed link, and ask other peers for the missing chunks."""
        self.pulls.on_peer_down(peer)
        self.stagings.on_peer_down(peer)

    def check(self) -> None:
        for part in (self.references, self._disk_queue, self.pulls, self.writes):
            part.check()


class Uploads:
    """Large values that local clients send to this node, one chunk at a time.

    The host chooses a number for each upload. Each StageChunk gets one Reply.

    * A chunk is acknowledged only when it is durable here. The write that lists the chunks is sent
      only after that [I5].
    * The number of uploads, their chunks and the bytes that are queued for fsync have limits [I9].
    * An upload keeps its chunks only until it ends. After an acknowledged write, the row of the
      written value keeps the chunks [I4].
    """

    def __init__(
        self,
        shared: SharedState,
        references: ChunkReferences,
        disk_queue: ChunkDiskQueue,
        transfers: UploadTransfers,
    ) -> None:
        self.transfers = transfers
        self.shared = shared
        self.references = references
        self.disk_queue = disk_queue
        self._uploads: dict[int, dict[ChunkId, None]] = {}

    def __len__(self) -> int:
        return len(self._uploads)

    def stage(self, event: StageChunk) -> None:
        """Store a chunk of an upload. The first chunk starts the upload."""
        chunks = self._uploads.get(event.upload, {})
        refusal = self._refusal(event, chunks)
        if refusal is not None:
            self.shared.emit(Reply(event.request, refusal))
            return
        self._uploads[event.upload] = chunks
        if event.chunk not in chunks:
            chunks[event.chunk] = None
            self.references.add((event.chunk,))

        def ended(result: ChunkResult) -> None:
            if result is ChunkResult.STORED and is_wanted() and not event.is_for_bucket:
                size = len(event.content)
                self.transfers.on_stored(event.upload, event.request, event.chunk, size)
            else:
                self.shared.emit(Reply(event.request, _OUTCOMES[result]))

        def is_wanted() -> bool:
            return self._uploads.get(event.upload) is chunks

        self.disk_queue.add(event.chunk, event.content, ended, stage=True, is_wanted=is_wanted)

    def end(self, event: EndUpload) -> None:
        """Release the chunks of an upload."""
        chunks = self._uploads.pop(event.upload, None)
        if chunks is not None:
            # `is_wanted` is now false for the chunks of this upload that are still queued for
            # fsync. So the queue drops them, and does not stage them after this release.
            self.references.release(chunks)
            self.transfers.end(event.upload)

    def _refusal(self, event: StageChunk, chunks: dict[ChunkId, None]) -> Outcome | None:
        if self.shared.is_stopping:
            return refused("no_leader", "this node is stopping; the chunk was not stored")
        if not chunks and len(self._uploads) >= UPLOADS_MAX:
            return refused(
                "overloaded",
                f"the limit of {UPLOADS_MAX} uploads is reached; the chunk was not stored",
            )
        if len(chunks) >= CHUNKS_PER_VALUE_MAX and event.chunk not in chunks:
            return refused(
                "bad_request",
                f"the value exceeds {CHUNKS_PER_VALUE_MAX} chunks; this one was not stored",
            )
        if self.disk_queue.waiting_bytes + len(event.content) > UPLOAD_BYTES_WAITING_MAX:
            return refused(
                "overloaded", "too many chunks wait for this node's disk; the chunk was not stored"
            )
        return None


@dataclass(slots=True, eq=False)
class _LargeWrite:
    number: int
    queue: WriteQueue
    submitted: SubmittedWrite
    staging: Staging
    asked: dict[NodeId, Peer] = field(default_factory=dict)  # voters, with their links
    holders: set[VoterId] = field(default_factory=set)  # the voters that have all chunks


class LargeWrites:
    """Writes with values in chunks. Each enters the leader's queue when a majority has its chunks.

    * Small writes do not wait for large ones: a voter appends an entry only when it has its chunks,
      and by then a majority has them, and those of all earlier entries.
    * A waiting write is dropped when its deadline passes, its link closes or this node stops
      leading. It is never applied later [I10].
    * At most LARGE_WRITES_MAX writes wait, each with at most CHUNKS_PER_WRITE_MAX chunks [I9].

    Small writes can overtake a large write that waits for its chunks. So a program that promises to
    keep the order of writes must not send the next write before a large write has ended. The
    gateway does so for each connection.
    """

    def __init__(self, shared: SharedState, stagings: Stagings) -> None:
        self.shared = shared
        self.stagings = stagings
        self._waiting: dict[int, _LargeWrite] = {}
        self._queued: dict[int, _LargeWrite] = {}  # the queue has them, and they have not ended
        self._numbers = count(1)
        self._deadlines = Deadlines(shared, Timer.LARGE_WRITE, self._waiting.__contains__)

    def submit(self, queue: WriteQueue, submitted: SubmittedWrite) -> None:
        """Accept a write and stage its chunks, or refuse the write."""
        chunks = chunks_of(submitted.operations)
        refusal = queue.no_room()
        if len(chunks) > CHUNKS_PER_WRITE_MAX:
            limit = f"the write has {len(chunks)} chunks; the limit is {CHUNKS_PER_WRITE_MAX}"
            refusal = not_applied("bad_request", limit)
        elif len(self._waiting) + len(self._queued) >= LARGE_WRITES_MAX:
            refusal = not_applied("overloaded", "too many large writes wait at the leader")
        if refusal is not None:
            submitted.end(self.shared, refusal)
            return
        number = next(self._numbers)
        staging = self.stagings.start(chunks, submitted.peer, partial(self._on_staged, number))
        self._waiting[number] = _LargeWrite(number, queue, submitted, staging)
        self._deadlines.add(submitted.deadline_ns, number)

    def _on_staged(self, number: int, refusal: Outcome | None) -> None:
        if refusal is not None:
            self._refuse(self._waiting[number], refusal)

    def on_chunks_staged(self, peer: NodeId, answer: ChunksStaged) -> None:
        """Record that a voter has all chunks of a write."""
        write = self._waiting.get(answer.request) or self._queued.get(answer.request)
        digest = self.shared.peers[peer].digest
        if write is not None and digest is not None and answer.is_stored:
            write.holders.add(VoterId(peer, digest.disk))

    def advance(self) -> None:
        """Ask the voters for the chunks that this node has, and queue the writes that are ready."""
        shared = self.shared
        for write in list(self._waiting.values()):
            submitted = write.submitted
            if write.queue.closed_reason:
                self._refuse(write, not_applied("no_leader", write.queue.closed_reason))
            elif (
                submitted.peer is not None
                and shared.peers.get(submitted.peer) is not submitted.link
            ):
                self._refuse(write, _LATE_AT_LEADER)  # its link has closed, so no answer is sent
            elif not write.staging.is_complete:
                pass
            elif (refusal := write.queue.no_room()) is not None:
                self._refuse(write, refusal)
            elif shared.voters.is_majority(self._able_to_append(write) | {shared.voter_id}):
                self._queued[write.number] = self._waiting.pop(write.number)
                write.queue.submit(replace(submitted, ended=partial(self._release, write)))
            else:
                self._ask_voters(write)

    def _able_to_append(self, write: _LargeWrite) -> set[VoterId]:
        """Return the voters that have the chunks of a write, and of all writes before it."""
        commit = write.queue.replication.commit
        holders = write.holders.intersection(*(queued.holders for queued in self._queued.values()))
        return {voter for voter in holders if commit.position_of(voter.node) >= commit.position}

    def _ask_voters(self, write: _LargeWrite) -> None:
        for node in self.shared.other_voters:
            link = self.shared.peers.get(node)
            if link is not None and link.digest is not None and write.asked.get(node) is not link:
                write.asked[node] = link
                self.shared.send(node, StageChunks(write.number, write.staging.chunks))

    def on_timer(self) -> None:
        """Refuse the writes whose deadline has passed."""
        for number in self._deadlines.pop_due():
            write = self._waiting[number]
            self._refuse(write, _LATE_AT_VOTERS if write.staging.is_complete else _LATE_AT_LEADER)

    def _refuse(self, write: _LargeWrite, outcome: Outcome) -> None:
        del self._waiting[write.number]
        write.submitted.end(self.shared, outcome)
        self._release(write)

    def _release(self, write: _LargeWrite) -> None:
        self._queued.pop(write.number, None)
        self.stagings.end(write.staging)
        for node, link in write.asked.items():
            if self.shared.peers.get(node) is link:
                self.shared.send(node, ReleaseChunks(write.number))

    def check(self) -> None:
        assert len(self._waiting) + len(self._queued) <= LARGE_WRITES_MAX, (
            "the limit of large writes holds"
        )
