"""The client of a process that takes the writes of users. On a member, it has two connections.

Decides: which process gets a write. One with a value for the bucket goes to the bucket process, and
all others go to the node process. An edge passes all writes to its node process.
Keeps true: on both connections, a write is sent at most once, and ends as *unknown* if it gets no
answer [I10]. A write on one may overtake an earlier write on the other, so a caller that needs an
order waits for the first outcome.
In and out: as for `NodeClient`.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import trio

from kvp2p.core.data.operations import Acknowledge, Operation, Put, Tokens, goes_to_bucket
from kvp2p.core.limits import EDGE_WRITE_BYTES_PER_SECOND, EDGE_WRITE_SECONDS_MAX
from kvp2p.runtime.config import BUCKET_SOCKET_FILE
from kvp2p.runtime.heartbeat import ProcessHeartbeat
from kvp2p.runtime.ipc.messages import SubmitWrite
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.ipc.pending_requests import MS, OutcomeCallback, PendingRequest

_START_MS_MAX: Final = 15_000  # guess: for a machine that is very busy


def client_for_writes(
    path: str, role: str, heartbeat: ProcessHeartbeat, *, is_edge: bool
) -> NodeClient:
    """Return the client for the node process at `path`."""
    return (EdgeClient if is_edge else MemberClient)(path, role, heartbeat)


class EdgeClient(NodeClient):
    """Extends the deadline of a large write, so that it can cross a thin line."""

    def _write(
        self,
        operations: Sequence[Operation],
        deadline_ns: int,
        callback: OutcomeCallback,
        acknowledge: Acknowledge,
        tokens: Tokens,
    ) -> PendingRequest:
        size = sum(
            len(operation.key) + len(operation.value)
            for operation in operations
            if isinstance(operation, Put)
        )
        deadline_ns += min(size // EDGE_WRITE_BYTES_PER_SECOND, EDGE_WRITE_SECONDS_MAX) * 1_000 * MS
        return super()._write(operations, deadline_ns, callback, acknowledge, tokens)


class _BucketClient(NodeClient):
    """Connects only for a request, because most members have no bucket process."""

    async def _wait_to_connect(self, seconds: float = 0) -> None:
        await self.wait_connected()


class MemberClient(NodeClient):
    """The connections to the node process and to the bucket process of a member."""

    def __init__(self, path: str, role: str, heartbeat: ProcessHeartbeat | None = None) -> None:
        super().__init__(path, role, heartbeat)
        self._bucket = _BucketClient(str(Path(path).with_name(BUCKET_SOCKET_FILE)), role)
        self._bucket.on_ended = lambda: self.on_ended()  # noqa: PLW0108  the owner sets it later

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(self._bucket.run)
            await super().run(task_status)

    async def wait_for_bucket_process(self) -> None:
        """Wait until the bucket process answers, for a limited time. It may be starting."""
        await self._bucket.read_index(_START_MS_MAX)

    def _enqueue(self, request: PendingRequest) -> None:
        message = request.message
        if type(message) is SubmitWrite and goes_to_bucket(message.operations):
            self._bucket._enqueue(request)  # noqa: SLF001
        else:
            super()._enqueue(request)

    def _abandon(self, request: PendingRequest) -> None:
        super()._abandon(request)
        self._bucket._abandon(request)  # noqa: SLF001  both use the numbers of this client
