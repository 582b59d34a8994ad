"""The requests of a `NodeClient` that wait to be sent, or for their outcomes.

Decides: how a request ends that gets no answer, and in which order chunks are sent.
"""

from collections.abc import Callable
from typing import Final

import trio

from kvp2p.core.data.operations import Outcome, refused, unknown
from kvp2p.runtime.ipc.messages import (
    AwaitVersion,
    LocalDropWrite,
    LocalEndUpload,
    LocalForceLeader,
    LocalForgetJournal,
    LocalMessage,
    LocalMoveLeader,
    LocalQueueWrite,
    LocalRejoin,
    LocalRepair,
    LocalStageChunk,
    Query,
    RecoverToken,
    SubmitWrite,
)

LOCAL_CHUNKS_QUEUED_MAX: Final = 256  # chunks of one local process that are not stored yet; guess
# Chunks that a local process has sent and the node has not stored yet. They take 4 MiB of the
# node's memory for each gateway. Guess.
LOCAL_CHUNKS_IN_FLIGHT_MAX: Final = 16

MS = 1_000_000
TOO_LATE = "the node process was too busy to accept the request; nothing was sent; retry"
TOO_MANY = "this node has too many open requests; nothing was sent; retry later"
NOT_REACHED = "this process has not reached the node process yet"
UPLOAD_LOST = (
    "the connection to the node process ended during the upload; nothing was stored; retry"
)
_PENDING = unknown("the request is under way")

AdminCommand = (
    LocalForceLeader
    | LocalMoveLeader
    | LocalRejoin
    | LocalForgetJournal
    | LocalRepair
    | RecoverToken
    | LocalDropWrite
)
_Change = SubmitWrite | LocalQueueWrite | AdminCommand
OutcomeCallback = Callable[[Outcome], None]


class PendingRequest:
    """A request that waits for its outcome.

    The client sends it by `deadline_ns`, or refuses it. After sending it, the client waits for the
    answer until `answer_by_ns`. Both are times of CLOCK_MONOTONIC, which the node process uses,
    too.

    * A write, or an admin command, ends as *unknown* if it was sent and not answered [I10]. Every
      other unanswered request ends as *refused*.
    * A write ends as *unknown* only after its deadline, also if its connection is lost
      earlier [I10]. Until then the write may still enter a tail, so a linearizable read could miss
      it.
    * A request drops its message when it is sent [I9]. So a value does not take up memory while
      this process waits for the answer.
    """

    __slots__ = (
        "answer_by_ns",
        "body",
        "callback",
        "deadline_ns",
        "estimated_bytes",
        "is_reader",
        "kind",
        "lost_reason",
        "message",
        "number",
    )

    def __init__(
        self,
        message: _Change | LocalStageChunk | AwaitVersion | Query,
        deadline_ns: int,
        grace_ms: int,
        estimated_bytes: int,
        callback: OutcomeCallback,
    ) -> None:
        self.number = message.request
        self.kind = type(message)
        # A SubmitWrite without operations is a linearizable read.
        self.is_reader = (
            not message.operations if type(message) is SubmitWrite else self.kind is AwaitVersion
        )
        self.lost_reason = ""  # why no answer can come
        # None after the request was sent
        self.message: LocalMessage | None = message
        self.deadline_ns = deadline_ns
        self.answer_by_ns = deadline_ns + grace_ms * MS
        self.estimated_bytes = estimated_bytes
        self.callback = callback
        self.body: bytes | None = None  # the answer to a Query

    @property
    def is_sent(self) -> bool:
        """Return whether the request was sent. If so, the node may have acted on it."""
        return self.message is None

    def hold(self, reason: str) -> bool:
        """Note that no answer can come. Return whether the request must wait for its deadline."""
        self.lost_reason = self.lost_reason or f"{reason} after the request was sent"
        self.answer_by_ns = self.deadline_ns
        return self.is_sent and self.kind is SubmitWrite and not self.is_reader

    def end(self, reason: str) -> None:
        """End a request whose connection is lost, whether it was sent or not."""
        if self.is_sent:
            self.end_unanswered()
        else:
            self.end_unsent("node_unavailable", f"{reason}; nothing was sent; retry")

    def end_unsent(self, code: str, message: str) -> None:
        """End a request that was never sent. Its outcome is *refused*."""
        self.callback(refused(code, message))

    def end_unanswered(self) -> None:
        """End a request that was sent but not answered.

        The outcome of a write is *unknown*, because the node may have received the write.
        """
        # All other requests change nothing that matters. The node may have stored a chunk that
        # counts as refused here. But the node removes chunks that no write names.
        is_write = issubclass(self.kind, _Change) and not self.is_reader
        message = self.lost_reason or "the node did not answer in time"
        self.callback(unknown(message) if is_write else refused("node_unavailable", message))


class OutcomeWaiter:
    """A callback with which a task can wait for the outcome of a request."""

    def __init__(self) -> None:
        self._outcome = _PENDING
        self._event = trio.Event()

    def __call__(self, outcome: Outcome) -> None:
        self._outcome = outcome
        self._event.set()

    async def wait(self) -> Outcome:
        await self._event.wait()
        return self._outcome


class ChunkQueue:
    """The chunks that a process sends to its node, in order. Those of one write form an upload.

    * At most LOCAL_CHUNKS_QUEUED_MAX chunks wait for their outcome [I9]. At most
      LOCAL_CHUNKS_IN_FLIGHT_MAX of them were sent, because the node holds them in memory until they
      are stored.
    * An upload belongs to one connection. When the connection ends, the node drops the chunks of
      the upload, and this process sends no more of them.
    """

    def __init__(self) -> None:
        self._open: set[int] = set()
        self._ended: list[LocalEndUpload] = []  # messages that were not sent yet
        # for each chunk without an outcome, by request number: the request and its upload
        self._chunks: dict[int, tuple[PendingRequest, int]] = {}
        # the chunks that were not sent yet, in the order in which they will be sent
        self._queue: dict[int, PendingRequest] = {}
        self._sent = 0  # number of chunks that were sent and have no outcome yet

    @property
    def waiting(self) -> list[PendingRequest]:
        """Return the requests of all chunks that have no outcome yet."""
        return [request for request, _ in self._chunks.values()]

    @property
    def has_next(self) -> bool:
        """Return whether a chunk or the end of an upload can be sent now."""
        return bool(self._ended or (self._queue and self._sent < LOCAL_CHUNKS_IN_FLIGHT_MAX))

    def open(self, upload: int) -> None:
        """Register an upload that begins on the present connection."""
        self._open.add(upload)

    def is_open(self, upload: int) -> bool:
        """Return whether an upload is open. The node keeps all chunks of an open upload."""
        return upload in self._open

    def push(self, request: PendingRequest, upload: int) -> bool:
        """Queue a chunk. If its upload is lost or too many chunks are waiting, refuse the chunk and
        return False.
        """
        if upload not in self._open:
            request.end_unsent("node_unavailable", UPLOAD_LOST)
        elif len(self._chunks) >= LOCAL_CHUNKS_QUEUED_MAX:
            request.end_unsent(
                "overloaded", "this node is storing too many large values; nothing was stored"
            )
        else:
            self._chunks[request.number] = request, upload
            self._queue[request.number] = request
            return True
        return False

    def end(self, upload: int) -> bool:
        """End an upload and drop its chunks. Return False if the upload was not open any more."""
        if upload not in self._open:
            return False
        self._open.discard(upload)
        for number in [number for number, (_, owner) in self._chunks.items() if owner == upload]:
            request = self._chunks[number][0]
            if request.is_sent:
                request.callback = _ignore  # the chunk counts in `_sent` until the node answers
            else:
                del self._chunks[number]
                self._queue.pop(number, None)
        self._ended.append(LocalEndUpload(upload))
        return True

    def pop(self, number: int) -> PendingRequest | None:
        """Remove a chunk that was answered or has timed out, and return its request.

        Return None if no chunk has this request number.
        """
        found = self._chunks.pop(number, None)
        if found is None:
            return None
        self._sent -= found[0].is_sent
        # A chunk that has timed out may still be in the queue. Remove it, to free its memory.
        self._queue.pop(number, None)
        return found[0]

    def take_ended(self) -> list[LocalEndUpload]:
        """Remove and return the messages that tell the node which uploads have ended."""
        ended, self._ended = self._ended, []
        return ended

    def take_chunk(self, now_ns: int) -> list[LocalMessage]:
        """Remove the next chunk from the queue, and return a list with its message.

        Return an empty list if no chunk can be sent now. Chunks whose deadline has passed are not
        sent.
        """
        while self._queue and self._sent < LOCAL_CHUNKS_IN_FLIGHT_MAX:
            request = self._queue.pop(next(iter(self._queue)))
            message = request.message
            assert message is not None, "the queue has unsent chunks only"
            if now_ns <= request.deadline_ns:
                request.message = None
                self._sent += 1
                return [message]
        return []

    def clear(self) -> list[PendingRequest]:
        """Forget all uploads, because the connection has ended. Return the requests of their
        chunks.
        """
        requests = self.waiting
        self._open.clear()
        self._ended.clear()
        self._chunks.clear()
        self._queue.clear()
        self._sent = 0
        return requests


def _ignore(_: Outcome) -> None:
    """The callback of chunks whose upload has ended. It ignores the outcome."""
