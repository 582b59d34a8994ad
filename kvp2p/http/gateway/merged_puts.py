"""Merges the puts that arrive together into one write.

Decides: which puts share a write: those of one token to one namespace that arrive in one
`RequestBatch` and have no condition, no time of expiry and no KV-Acknowledge. The node then
handles one message instead of dozens. They must all name the same title, or all the id.
Keeps true:
* Each client gets the outcome of its own put, with the version of its own row [I10]. All puts of a
  write are applied, or none. If this process was paused since the first put arrived, none is sent.
* Writes are sent in the order in which they were added.

The leader refuses such a put only for reasons that concern all puts of a namespace, such as a full
disk. There is one exception: with `key_write_interval_ms` it also refuses puts of keys that were
written too recently. So nodes with this setting do not merge puts. If only the leader has it, the
first refusal stops the merging for a minute. A quota refuses all puts of a write, although some may
fit. So does the write prefix of an edge's site. That stops the merging for a minute, too, but only
for this namespace. Flags are never merged, because one of them may be invalid.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Final, TypeGuard

import structlog

from kvp2p.core.data.operations import (
    Ending,
    Operation,
    Outcome,
    Put,
    Tokens,
    by_title_bytes,
    named_by,
    operation_bytes,
    refused,
    unknown,
)
from kvp2p.core.ids import NamespaceId, version_stamp, with_stamp
from kvp2p.core.limits import ACCESS_CACHED_MAX, WRITE_BYTES_MAX, WRITE_DEADLINE_MS
from kvp2p.http.gateway.current_view import CurrentView
from kvp2p.http.pause_detector import PauseDetector
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.ipc.pending_requests import OutcomeCallback

_LOG = structlog.get_logger("kvp2p.gateway")

UNMERGED_SECONDS: Final = 60.0  # how long puts are sent one by one after such a refusal; guess
PAUSED: Final = refused(
    "deadline_passed",
    "the gateway process was paused after the request arrived; nothing was written; retry",
)


def may_merge(operation: Operation) -> TypeGuard[Put]:
    """Return whether an operation is a put that cannot make the other puts of its write fail."""
    return type(operation) is Put and not (operation.condition or operation.expires_at)


class MergedPuts:
    """The puts of the current `RequestBatch`. `submit` must be called before it ends.

    `on_ended_at_once` is called when the puts end before `submit` returns, because the node client
    refuses them.
    """

    def __init__(self, node: NodeClient, pauses: PauseDetector, *, is_enabled: bool = True) -> None:
        self._node = node
        self._pauses = pauses
        self._is_enabled = is_enabled
        self.on_ended_at_once: Callable[[], None] = lambda: None
        self._unmerged_until = 0.0
        self._partly_refused: dict[NamespaceId, float] = {}  # until when they are not merged
        self._began_at = 0.0  # when the first put was added
        self._puts: list[Put] = []
        self._callbacks: list[OutcomeCallback] = []
        self._tokens: Tokens = ()
        self._title = ""
        self._bytes = 0
        self._is_submitting = False

    def add(
        self, put: Put, callback: OutcomeCallback, tokens: Tokens = (), title: str = ""
    ) -> None:
        """Add a put that `may_merge`. `callback` gets its outcome once, after `submit`.

        `title` is the one that its request has named.
        """
        put_bytes = operation_bytes(put)
        puts = self._puts
        if puts and (
            put.namespace != puts[0].namespace
            or tokens != self._tokens
            or title != self._title
            or self._bytes + put_bytes > WRITE_BYTES_MAX
        ):
            self.submit()
            puts = self._puts
        if not puts:
            self._began_at = monotonic()
            self._tokens = tokens
            self._title = title
            self._bytes = by_title_bytes(title)
        puts.append(put)
        self._callbacks.append(callback)
        self._bytes += put_bytes
        unmerged_until = self._partly_refused.get(put.namespace, self._unmerged_until)
        if not self._is_enabled or self._began_at < unmerged_until:
            self.submit()

    def submit(self) -> None:
        """Send the puts as one write."""
        if not self._puts:
            return
        puts = (named_by(self._puts[0], self._title), *self._puts[1:])
        callbacks = self._callbacks
        self._puts = []
        self._callbacks = []
        self._bytes = 0
        namespace = puts[0].namespace
        self._is_submitting = True
        if self._pauses.has_paused_since(self._began_at):
            self._end(namespace, callbacks, PAUSED)
        else:
            try:
                self._node.submit_nowait(
                    puts,
                    WRITE_DEADLINE_MS,
                    partial(self._end, namespace, callbacks),
                    tokens=self._tokens,
                )
            except Exception:  # noqa: BLE001  a bug may end these puts, but not the gateway
                _LOG.exception("write_failed")
                self._end(
                    namespace,
                    callbacks,
                    unknown("this is a bug in kvp2p; see the log of the gateway"),
                )
        self._is_submitting = False

    def _end(
        self, namespace: NamespaceId, waiting: list[OutcomeCallback], outcome: Outcome
    ) -> None:
        callbacks = waiting.copy()
        waiting.clear()  # each is called once, even if `submit_nowait` has failed halfway
        version = outcome.version
        if len(callbacks) == 1 or outcome.ending is not Ending.ACKED or version is None:
            if outcome.code == "too_many_writes":
                self._unmerged_until = monotonic() + UNMERGED_SECONDS
                self._partly_refused.clear()
            elif outcome.code in {"quota_exceeded", "forbidden"}:
                if len(self._partly_refused) >= ACCESS_CACHED_MAX:
                    self._partly_refused.clear()
                self._partly_refused[namespace] = monotonic() + UNMERGED_SECONDS
            for callback in callbacks:
                callback(outcome)
        else:
            # The outcome has the version of the last row. The rows have successive stamps.
            visible = outcome.visible
            first = version_stamp(version) - len(callbacks) + 1
            for stamp, callback in enumerate(callbacks, first):
                own = with_stamp(version, stamp)
                callback(Outcome(Ending.ACKED, "", "", own, None, False, visible))
        if self._is_submitting:
            self.on_ended_at_once()


@dataclass(frozen=True, slots=True)
class RequestBatch:
    """What a gateway does until its current task waits. No other task runs meanwhile.

    All requests of a batch share one read transaction and one write. A task that answers requests
    must call `end` before it waits for anything.
    """

    view: CurrentView
    puts: MergedPuts

    def end(self) -> None:
        """Send the puts of this batch, and end the read transaction."""
        try:
            self.puts.submit()
        finally:
            self.view.close()
