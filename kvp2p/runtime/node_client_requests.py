"""The requests that a local process sends to its node, and how they end.

Keeps true:
* I10. A write, or an admin command, ends as *unknown* if it was sent and not answered.
  Every other unanswered request ends as *refused*.
* I9. A request drops its message when it is sent. So a value does not take up memory while this
  process waits for the answer.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from kvp2p.core.data.operations import Outcome, refused, unknown
from kvp2p.wire.local_messages import (
    AwaitVersion,
    CloseIssuer,
    ForceLeader,
    LocalMessage,
    MoveLeader,
    Query,
    RecoverToken,
    StageChunk,
    SubmitWrite,
)

MS = 1_000_000

AdminCommand = CloseIssuer | ForceLeader | MoveLeader | RecoverToken  # an admin command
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
        "kind",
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

    def end_unsent(self, code: str, message: str) -> None:
        """End a request that was never sent. Its outcome is *refused*."""
        self.callback(refused(code, message))

    def end_unanswered(self, message: str) -> None:
        """End a request that was sent but not answered.

        The outcome of a write is *unknown*, because the node may have received the write.
        """
        # All other requests change nothing that matters. The node may have stored a chunk that
        # counts as refused here. But the node removes chunks that no write names.
        is_write = self.kind in (SubmitWrite, CloseIssuer, ForceLeader, MoveLeader, RecoverToken)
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
