"""A node process that acknowledges everything, for the fuzz targets of the gateway."""

from collections.abc import Callable, Sequence
from typing import Final

import trio

from kvp2p.core.data.operations import (
    MAY_BE_BY_TITLE,
    Acknowledge,
    Ending,
    Operation,
    Outcome,
    Tokens,
    named_by,
)
from kvp2p.core.data.row import ChunkId
from kvp2p.core.ids import Version
from kvp2p.runtime.ipc.messages import ReadinessReport
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.ipc.pending_requests import OutcomeCallback

_DONE: Final = Outcome(Ending.ACKED, version=Version(b"\x01" * 20))


class FakeNode(NodeClient):
    """Replaces the node process. It acknowledges every write at the next checkpoint of trio."""

    def __init__(self, nursery: trio.Nursery) -> None:
        super().__init__("", "gateway")
        self.readiness = ReadinessReport(ready=True, reason="")
        self.submitted: list[Operation] = []
        self._nursery = nursery

    def submit_nowait(
        self,
        operations: Sequence[Operation],
        deadline_ms: int,
        callback: OutcomeCallback,
        *,
        upload: int | None = None,
        large_ms: int = 0,
        acknowledge: Acknowledge = Acknowledge.DEFAULT,
        tokens: Tokens = (),
        deadline_ns: int | None = None,
    ) -> None:
        # The title of the first operation guards the whole write, and puts may share a write.
        first = operations[0] if operations else None
        title = first.by_title if isinstance(first, MAY_BE_BY_TITLE) else ""
        self.submitted += (named_by(operation, title) for operation in operations)
        self._nursery.start_soon(self._answer, callback)

    def open_upload(self) -> int:
        return 1

    def stage_nowait(
        self,
        upload: int,
        chunk: ChunkId,
        content: bytes,
        callback: OutcomeCallback,
        *,
        is_for_bucket: bool = False,
    ) -> None:
        self._nursery.start_soon(self._answer, callback)

    def end_upload(self, upload: int) -> None:
        pass

    async def await_version(self, version: Version, timeout_ms: int) -> Outcome:
        await trio.lowlevel.checkpoint()
        return _DONE

    async def _answer(self, callback: Callable[[Outcome], None]) -> None:
        await trio.lowlevel.checkpoint()
        callback(_DONE)
        self.on_ended()
