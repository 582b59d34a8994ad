"""Streams large values from clients to the node, in a limited amount of memory.

Many values of 25 MiB may arrive at once, faster than the node can store them. The answer is
backpressure. An `Upload` cuts its value into chunks, and sends each to the node. While it has no
free buffer, the client's socket is not read, so TCP slows the client down. `BodyMemory` has the
buffers of a process, and limits how many values may arrive at the same time. When the node has all
chunks, the write waits in the `LargeWriteQueue`, so that the leader can pull them in time.

Keeps true:
* An upload holds the chunk that is arriving, and up to UPLOAD_CHUNKS_UNANSWERED_MAX chunks that the
  node has not stored yet [I9]. Each of them uses a chunk buffer of `BodyMemory`.
* Nothing is sent to the node before `begin`: the caller checks the request first.
* The node keeps the chunks until `close`. So every upload must be closed.
In and out: `feed` and `finish` bring the body. The owner calls `advance` after them, and after
`on_change` or `on_start`. Then `is_ready` or `failure` shows the result. The owner also calls
`fail` at `wait_deadline`, and `client_finished` when the client closes its side.
"""

import math
from collections.abc import Callable
from time import monotonic
from typing import Final

from msgspec import structs

from kvp2p.core.data.operations import Acknowledge, Ending, Outcome, Put, Tokens, refused
from kvp2p.core.data.row import ChunkId, ChunkList, chunk_id, encode_chunk_list
from kvp2p.core.limits import (
    CHUNK_BYTES,
    HTTP_BODY_BYTES_HELD_MAX,
    HTTP_BUFFER_WAIT_SECONDS,
    HTTP_LARGE_WRITE_BYTES_MAX,
    HTTP_LARGE_WRITE_WAIT_SECONDS,
    HTTP_RECEIVE_BYTES,
    UPLOADS_MAX,
    VALUE_BYTES_MAX,
    WRITE_DEADLINE_MS,
    WRITE_LARGE_MS_PER_MIB,
)
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.tokens.fair_shares import Holder, Shares

# The part of HTTP_BODY_BYTES_HELD_MAX that large values may use. The rest is for small bodies. This
# part has room for 153 chunks: 51 uploads with 3 chunks each, or 153 uploads with one chunk each.
HTTP_UPLOAD_BYTES_HELD_MAX: Final = 48 * 1024 * 1024
# Chunks of one upload that the node has not acknowledged: one is synced while the next is sent.
# Guess.
UPLOAD_CHUNKS_UNANSWERED_MAX: Final = 2
OVERLOADED: Final = refused(
    "overloaded",
    "this gateway is receiving too many large values; nothing was stored; retry later",
)
OVER_QUOTA: Final = refused(
    "overloaded",
    "the unfinished uploads of this account are larger than its quota; nothing was stored; "
    "send fewer large values at a time",
)
DRAINING: Final = refused(
    "unavailable",
    "this gateway is stopping, and the value was still waiting for other values; "
    "nothing was stored; retry",
)
CLIENT_FINISHED: Final = refused(
    "overloaded",
    "the client closed its side of the connection while the value was waiting for other values, "
    "or for a slow line; nothing was stored; retry later",
)


class Upload:
    """A large value that is arriving.

    `on_change` is called when the node has answered for a chunk, `on_start` when a wait for other
    uploads or writes has ended. The upload uses the share of `holder`, if there is one.
    """

    def __init__(
        self,
        node: NodeClient,
        memory: BodyMemory,
        large_writes: LargeWriteQueue,
        on_change: Callable[[], None],
        on_start: Callable[[], None],
        holder: Holder | None = None,
    ) -> None:
        self._holder = holder
        self._node = node
        self._memory = memory
        self._large_writes = large_writes
        self._uploads_max = memory.uploads_max
        self._on_change = on_change
        self._on_start = on_start
        self._buffer = bytearray()  # received bytes that are not in a chunk yet
        self._early_bytes = 0  # bytes of `_buffer` that arrived before there was a chunk buffer
        self._has_buffer = False  # whether a chunk buffer is reserved for `_buffer`
        self._is_waiting_for_buffer = False
        self._is_queued = False  # whether it waits in `_large_writes`
        self._has_started = False  # whether its write is active in `_large_writes`
        self._has_waited = False  # whether it ever waited for a buffer or for other writes
        # The error with which the upload fails instead of waiting for others. None: it may wait.
        self._wait_refusal: Outcome | None = None
        self._is_closed = False
        self._is_for_bucket = False
        self._number: int | None = None  # the upload's number at the node, once it has begun
        self._chunk_ids: list[ChunkId] = []
        self._staged_bytes = 0
        self._unanswered = 0  # how many sent chunks the node has not answered for
        self._asked_at = 0.0  # since when the next answer is awaited, in monotonic seconds
        self._node_seconds = 0.0  # how long the earlier answers took together
        self.value_bytes = 0
        self.failure: Outcome | None = None
        self.is_finished = False
        self.is_submitted = False
        # monotonic seconds; infinite unless the upload waits for others
        self.wait_deadline = math.inf

    @property
    def is_full(self) -> bool:
        """Return whether the client must wait before it sends more."""
        if self._is_closed:
            return False  # the rest of the body is dropped
        return not self._has_buffer or len(self._buffer) >= CHUNK_BYTES

    @property
    def is_ready(self) -> bool:
        """Return whether the write may be submitted."""
        return self._has_started and not self.is_submitted

    @property
    def _is_stored(self) -> bool:
        """Return whether the node has stored all chunks."""
        return self.is_finished and not (
            self._buffer or self._unanswered or self._is_closed or self._number is None
        )

    # --- from the client

    def feed(self, part: bytes) -> None:
        """Add the next part of the body."""
        self.value_bytes += len(part)
        if self._is_closed:
            return
        if not self._has_buffer and self._unanswered == 0:
            # The upload has no chunk buffer yet, so it reserves memory for each part, like a small
            # body. After a chunk was sent, this is not needed: the buffer of that chunk has room
            # for one more read from the socket.
            if not self._memory.reserve(len(part), self._holder):
                self.fail(OVERLOADED)
                return
            self._early_bytes += len(part)
        self._buffer += part

    def finish(self) -> None:
        """Mark the body as complete."""
        self.is_finished = True
        if self._has_buffer and not self._buffer:
            # Other uploads can use the empty buffer while this one waits to be written.
            self._has_buffer = False
            self._memory.return_buffer(self._holder)

    # --- to the node

    def send_to_bucket(self, bucket_writes: LargeWriteQueue, uploads_max: int) -> None:
        """Use another queue, and fewer uploads. So a slow bucket stops no local value.

        Call this before `begin`.
        """
        self._is_for_bucket = True
        self._large_writes = bucket_writes
        self._uploads_max = uploads_max

    def begin(self) -> None:
        """Begin the upload at the node. From now on chunks can be sent."""
        if self._is_closed:
            return
        assert self._number is None, "an upload begins once"
        uploads = self._memory.uploads
        uploads_max = self._uploads_max
        holder = self._holder
        if holder is not None and not uploads.allows(holder, uploads_max):
            self.fail(refused("overloaded", uploads.why_not(holder, uploads_max, "large uploads")))
            return
        uploads.add(holder)
        self._number = self._node.open_upload()
        if self._memory.take_buffer(holder):
            self._use_buffer()
        elif self._begin_wait():
            self._is_waiting_for_buffer = True
            self.wait_deadline = monotonic() + HTTP_BUFFER_WAIT_SECONDS
            self._memory.wait_for_buffer(self._take_first_buffer, holder)

    def _begin_wait(self) -> bool:
        """Return whether the upload may wait for others. If not, end it with an error."""
        if self._wait_refusal is not None:
            self.fail(self._wait_refusal)
            return False
        self._has_waited = True
        return True

    def _take_first_buffer(self) -> None:
        self._is_waiting_for_buffer = False
        self.wait_deadline = math.inf
        self._use_buffer()
        self._on_start()

    def _use_buffer(self) -> None:
        self._has_buffer = True
        early_bytes, self._early_bytes = self._early_bytes, 0
        self._memory.release(early_bytes, self._holder)

    def advance(self) -> None:
        """Send chunks. After the last one, start the write or wait for other writes."""
        self._send_chunks()
        if self._is_stored and not (self._has_started or self._is_queued):
            if self._large_writes.start(self.value_bytes):
                self._has_started = True
            elif self._begin_wait():
                self._is_queued = True
                self.wait_deadline = monotonic() + HTTP_LARGE_WRITE_WAIT_SECONDS
                self._large_writes.wait(self.value_bytes, self._start_write, self._holder)

    def _start_write(self) -> None:
        self._is_queued = False
        self._has_started = True
        self.wait_deadline = math.inf
        self._on_start()

    def _send_chunks(self) -> None:
        while (
            self._has_buffer
            and not self._is_closed
            and self._unanswered < UPLOAD_CHUNKS_UNANSWERED_MAX
        ):
            if len(self._buffer) < CHUNK_BYTES and not (self.is_finished and self._buffer):
                return
            content = bytes(memoryview(self._buffer)[:CHUNK_BYTES])
            if not self._memory.stage(self._holder, len(content)):
                self.fail(OVER_QUOTA)
                return
            self._staged_bytes += len(content)
            del self._buffer[:CHUNK_BYTES]
            if not self._unanswered:
                self._asked_at = monotonic()
            self._unanswered += 1  # the buffer stays taken until the node has answered
            self._has_buffer = self._needs_buffer and self._memory.take_buffer(self._holder)
            name = chunk_id(content)
            self._chunk_ids.append(name)
            assert self._number is not None, "an upload with a buffer has begun"
            self._node.stage_nowait(
                self._number, name, content, self._take_outcome, is_for_bucket=self._is_for_bucket
            )

    @property
    def _needs_buffer(self) -> bool:
        return bool(self._buffer) or not self.is_finished

    def _take_outcome(self, outcome: Outcome) -> None:
        if self._is_closed:
            return
        self._unanswered -= 1
        if not self._has_buffer and self._needs_buffer:
            self._has_buffer = True  # reuse the buffer of the chunk that was answered
        else:
            self._memory.return_buffer(self._holder)
        if outcome.ending is not Ending.ACKED:
            # Perhaps the node has stored the chunk, but no row lists it yet. So the client can be
            # told that nothing was written.
            code = outcome.code if outcome.ending is Ending.REFUSED else "unavailable"
            self.fail(refused(code, outcome.message))
        asked_at, self._asked_at = self._asked_at, monotonic()
        self._node_seconds += self._asked_at - asked_at
        if self._node_seconds > WRITE_DEADLINE_MS / 1_000:
            self._begin_wait()  # a slow line is a wait too: the client may have given up [I10]
        self._on_change()

    def submit(
        self,
        put: Put,
        callback: Callable[[Outcome], None],
        acknowledge: Acknowledge = Acknowledge.DEFAULT,
        tokens: Tokens = (),
    ) -> None:
        """Submit the write. `callback` works as for `NodeClient.submit_nowait`."""
        assert self.is_ready, "all chunks are stored, and the write has started"
        self.is_submitted = True
        value = encode_chunk_list(ChunkList(self.value_bytes, CHUNK_BYTES, tuple(self._chunk_ids)))

        def end(outcome: Outcome) -> None:
            self._end()
            callback(outcome)

        self._node.submit_nowait(
            (structs.replace(put, value=value, is_chunked=True),),
            WRITE_DEADLINE_MS,
            end,
            upload=self._number,
            large_ms=large_ms(self.value_bytes),
            acknowledge=acknowledge,
            tokens=tokens,
        )

    # --- the end

    def fail(self, failure: Outcome) -> None:
        """End the upload with an error. The rest of the body is counted and dropped."""
        if self.failure is None:
            self.failure = failure
        self.close()

    def forbid_waiting(self, refusal: Outcome) -> None:
        """Fail with `refusal` if the upload waits for others now, or would have to later."""
        self._wait_refusal = refusal
        if self._is_waiting_for_buffer or self._is_queued:
            self.fail(refusal)

    def client_finished(self) -> None:
        """Note that the client closed its side, and may be gone.

        The value is then written only if it never had to wait. After a wait, the write could
        replace a newer value that other clients wrote meanwhile [I10].
        """
        self.forbid_waiting(CLIENT_FINISHED)
        if self._has_waited and not (self.is_submitted or self._is_closed):
            self.fail(CLIENT_FINISHED)

    def close(self) -> None:
        """End the upload. After `submit`, do nothing: the write continues [I10]. Idempotent."""
        if not self.is_submitted:
            self._end()

    def _end(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self.wait_deadline = math.inf
        if self._is_waiting_for_buffer:
            self._is_waiting_for_buffer = False
            self._memory.stop_waiting(self._take_first_buffer)
        if self._number is not None:
            self._node.end_upload(self._number)
            self._memory.uploads.release(self._holder)
            self._memory.staged_bytes.release(self._holder, self._staged_bytes)
        self._buffer = bytearray()
        early_bytes, self._early_bytes = self._early_bytes, 0
        buffers = self._has_buffer + self._unanswered
        self._has_buffer = False
        self._unanswered = 0
        self._memory.release(early_bytes, self._holder)
        for _ in range(buffers):
            self._memory.return_buffer(self._holder)
        if self._is_queued:
            self._is_queued = False
            self._large_writes.stop_waiting(self._start_write)
        if self._has_started:
            self._has_started = False
            self._large_writes.finish(self.value_bytes)


_MIB: Final = 1024 * 1024


def large_ms(value_bytes: int) -> int:
    """Return how many more ms a write gets because its value is large."""
    return -(-value_bytes // _MIB) * WRITE_LARGE_MS_PER_MIB


_LONGEST_MS: Final = WRITE_DEADLINE_MS + large_ms(VALUE_BYTES_MAX)


def active_bytes_max(gateways: int) -> int:
    """Return how many bytes of large values each gateway of a node may write at the same time.

    The leader pulls only two chunks at a time from a node. So the limit is for the whole node, and
    its gateways share it.
    """
    return HTTP_LARGE_WRITE_BYTES_MAX // gateways


class LargeWriteQueue:
    """The large writes of one process.

    Small values (of one chunk) go before larger ones. But a larger value must not wait for ever: it
    goes next when the small values that have overtaken it add up to its own size. Apart from that,
    the values go in the order of their arrival, and the tokens alternate: when a value has
    started, the other values of its token go to the end.

    The leader must pull the chunks of each write before the deadline of the write [I9, I10]. It
    pulls the chunks of one node in the order of the writes, so each write waits for all earlier
    ones. That is why a write starts only if the total size of all values being written, including
    its own, stays within a limit. A value of 25 MiB must be written within 30 s, and its limit is
    `bytes_max`, 100 MiB. A value of up to 1 MiB must be written within 6 s, and its limit is
    20 MiB. Without these limits, the last of many simultaneous uploads would miss their deadlines
    after all their bytes were sent. If no other write is active, the next one always starts.
    """

    __slots__ = ("_holders", "_larger", "_passed_bytes", "_small", "active_bytes", "bytes_max")

    def __init__(self, bytes_max: int = HTTP_LARGE_WRITE_BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        self.active_bytes = 0
        # The `on_start` of each waiting write, in order, with the size of its value. `_small` has
        # the values of one chunk, `_larger` all others.
        self._small: dict[Callable[[], None], int] = {}
        self._larger: dict[Callable[[], None], int] = {}
        self._holders: dict[Callable[[], None], Holder] = {}  # of the waiting writes that have one
        # The total size of the small values that have started while the first of `_larger` waits.
        self._passed_bytes = 0

    def start(self, value_bytes: int) -> bool:
        """Start a write. Return False if it must wait."""
        if value_bytes <= CHUNK_BYTES:
            is_first = not self._small and not self._is_larger_due
        else:
            is_first = not self._small and not self._larger
        return is_first and self._start(value_bytes)

    @property
    def _is_larger_due(self) -> bool:
        """Return whether enough bytes of small values have passed the first larger value."""
        return bool(self._larger) and self._passed_bytes >= next(iter(self._larger.values()))

    def _start(self, value_bytes: int) -> bool:
        active_max = self.bytes_max * (WRITE_DEADLINE_MS + large_ms(value_bytes)) // _LONGEST_MS
        # When nothing else is active, start a value of any size: otherwise it could wait for ever.
        if self.active_bytes and self.active_bytes + value_bytes > active_max:
            return False
        self.active_bytes += value_bytes
        if value_bytes > CHUNK_BYTES:
            self._passed_bytes = 0
        elif self._larger:
            self._passed_bytes += value_bytes
        return True

    def wait(
        self, value_bytes: int, on_start: Callable[[], None], holder: Holder | None = None
    ) -> None:
        """Add a write to the queue. `on_start` is called when it has started."""
        if holder is not None:
            self._holders[on_start] = holder
        (self._small if value_bytes <= CHUNK_BYTES else self._larger)[on_start] = value_bytes

    def stop_waiting(self, on_start: Callable[[], None]) -> None:
        """Remove a write from the queue."""
        if on_start == next(iter(self._larger), None):
            self._passed_bytes = 0  # no small value has passed the next larger value yet
        self._small.pop(on_start, None)
        self._larger.pop(on_start, None)
        self._holders.pop(on_start, None)
        self._start_waiting()  # the write that is first now may be small enough to start

    def finish(self, value_bytes: int) -> None:
        """End an active write."""
        self.active_bytes -= value_bytes
        assert self.active_bytes >= 0, "a write ends once"
        self._start_waiting()

    def _start_waiting(self) -> None:
        while queue := self._larger if self._is_larger_due else self._small or self._larger:
            on_start, value_bytes = next(iter(queue.items()))
            if not self._start(value_bytes):
                # Do not start a smaller value instead: this one could then wait for ever.
                return
            del queue[on_start]
            if (holder := self._holders.pop(on_start, None)) is not None:
                for waiter in [waiter for waiter in queue if self._holders.get(waiter) == holder]:
                    queue[waiter] = queue.pop(waiter)
            on_start()


# One read from a socket may bring the end of a chunk and the start of the next one. So a buffer has
# room for a chunk and one more read.
BUFFER_BYTES: Final = CHUNK_BYTES + HTTP_RECEIVE_BYTES


class BodyMemory:
    """Counts the bytes that are reserved for the bodies of all connections of a process [I9].

    They include the *chunk buffers*. A large value needs one for the chunk that is arriving, and
    one for each chunk that the node has not stored yet. Uploads wait in order for their first
    buffer. They get more buffers only while no other upload waits that could have one. An upload
    with one buffer can always continue, so all uploads finish.

    A token has a share of the buffers, of the other bytes, and of the `uploads`, whose chunks the
    node keeps. An upload that waits for the share of its token lets those of other tokens pass.
    These chunks take disk space before the leader counts them, so a quota limits them here.
    """

    def __init__(
        self,
        bytes_max: int = HTTP_BODY_BYTES_HELD_MAX,
        buffers_max: int = HTTP_UPLOAD_BYTES_HELD_MAX // BUFFER_BYTES,
        uploads_max: int = UPLOADS_MAX,
    ) -> None:
        self.bytes_max = bytes_max
        self.buffers_max = buffers_max
        self.uploads_max = uploads_max
        self.uploads = Shares()
        self.staged_bytes = Shares()  # of these uploads
        self._buffers = Shares()
        self._other_bytes = Shares()
        self._waiting: dict[Callable[[], None], Holder | None] = {}  # in the order of arrival

    def stage(self, holder: Holder | None, count: int) -> bool:
        """Count the bytes of a chunk, unless the account has too many. One value always fits."""
        if holder is not None and holder.quota_bytes is not None:
            held = self.staged_bytes.held_by_account(holder)
            if held + count > max(holder.quota_bytes, VALUE_BYTES_MAX):
                return False
        self.staged_bytes.add(holder, count)
        return True

    @property
    def buffers(self) -> int:
        return self._buffers.used

    @property
    def held_bytes(self) -> int:
        return self._other_bytes.used + self._buffers.used * BUFFER_BYTES

    def reserve(self, count: int, holder: Holder | None = None) -> bool:
        """Reserve memory. Return False, and reserve nothing, if a limit would be exceeded."""
        size = self.bytes_max - self._buffers.used * BUFFER_BYTES
        if not self._other_bytes.allows(holder, size, count):
            return False
        self._other_bytes.add(holder, count)
        return True

    def release(self, count: int, holder: Holder | None = None) -> None:
        self._other_bytes.release(holder, count)
        if self._waiting:
            self._serve_waiting()

    def take_buffer(self, holder: Holder | None = None) -> bool:
        """Take a chunk buffer. Return False if none is free for this holder.

        This overtakes no upload that waits: each gets its buffer as soon as there is one for it.
        """
        if self.held_bytes + BUFFER_BYTES > self.bytes_max:
            return False
        if not self._buffers.allows(holder, self.buffers_max):
            return False
        self._buffers.add(holder)
        return True

    def _serve_waiting(self) -> None:
        without_share: set[Holder | None] = set()
        for on_buffer, holder in list(self._waiting.items()):
            if holder in without_share or on_buffer not in self._waiting:
                continue  # a callback may have served others
            if self.take_buffer(holder):
                del self._waiting[on_buffer]
                on_buffer()
            else:
                without_share.add(holder)

    def wait_for_buffer(self, on_buffer: Callable[[], None], holder: Holder | None = None) -> None:
        """Take a chunk buffer as soon as there is one for the caller, and then call `on_buffer`."""
        self._waiting[on_buffer] = holder

    def stop_waiting(self, on_buffer: Callable[[], None]) -> None:
        """Cancel `wait_for_buffer`."""
        del self._waiting[on_buffer]

    def return_buffer(self, holder: Holder | None = None) -> None:
        self._buffers.release(holder)
        self._serve_waiting()
