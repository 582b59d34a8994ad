"""The requests that a local process sends to its node, and how they end.

Keeps true:
* I10. A write, or an admin command, ends as *unknown* if it was sent and not answered.
  Every other unanswered request ends as *refused*.
* I10. A write ends as *unknown* only after its deadline, also if its connection is lost earlier.
  Until then the write may still enter a tail, so a linearizable read could miss it.
* I9. A request drops its message when it is sent. So a value does not take up memory while this
  process waits for the answer.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from kvp2p.core.data.operations import Outcome, refused, unknown
from kvp2p.wire.local_messages import (
    AwaitVersion,
    ForceLeader,
    ForgetJournal,
    LocalMessage,
    MoveLeader,
    Query,
    RecoverToken,
    Rejoin,
    StageChunk,
    SubmitWrite,
)

MS = 1_000_000

AdminCommand = ForceLeader | MoveLeader | Rejoin | ForgetJournal | RecoverToken
OutcomeCallback = Callable[[Outcome], None]

_PENDING = unknown("the request is under way")


class Request:
    """A request that waits for its outcome.

    The client sends it by `deadline_ns`, or refuses it. After sending it, the client waits for the
    answer until `answer_by_ns`. Both are times of CLOCK_MONOTONIC, which the node process uses,
    too.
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
        message: SubmitWrite | StageChunk | AdminCommand | AwaitVersion | Query,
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
        is_write = issubclass(self.kind, SubmitWrite | AdminCommand) and not self.is_reader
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
        """Wait until the request has ended, and return its outcome."""
        await self._event.wait()
        return self._outcome
