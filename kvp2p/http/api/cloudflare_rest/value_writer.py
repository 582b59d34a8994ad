"""Sends the puts and deletes of Cloudflare's bulk requests to the node process.

A request may have 100 MB, which is far more than one write. `http/write_groups.py` divides its
operations into writes, and this module sends them in order. A value over 32 KiB is sent chunk by
chunk (`http/uploads.py`), so that no message is large [I9].

Each write is sent once, because a second one could replace a newer value [I10]. When a write of a
request has failed, or the client has disconnected, the rest of the request is not sent. At most two
writes are under way by then.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from time import monotonic
from typing import Final, NamedTuple

import trio
from starlette.requests import Request

from kvp2p.core.data.operations import Delete, Ending, Outcome, Put, Tokens, refused
from kvp2p.core.limits import CHUNK_BYTES, VALUE_BYTES_MAX, WRITE_DEADLINE_MS
from kvp2p.http.api.guard import tokens_of
from kvp2p.http.api.request_arrival import may_be_old
from kvp2p.http.uploads import OVERLOADED, BodyMemory, LargeWriteQueue, Upload
from kvp2p.http.write_groups import group_operations, is_large
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.ipc.pending_requests import OutcomeWaiter

# A write with this many operations is prepared and sent while the node stores the one before it.
# Writes of larger values would gain little, and take a second core from readers. Guess.
_OVERLAP_OPERATIONS_MIN: Final = 100
_CLIENT_GONE = refused(
    "deadline_passed",
    "the client disconnected, or the api process was paused, before this write was sent; "
    "it was not applied",
)


class RequestClient:
    """The client that sent a request.

    `on_disconnect` is called when this client disconnects, and `on_outcome` with the keys of each
    write of a bulk request and its outcome.
    """

    def __init__(self, request: Request) -> None:
        self._request = request
        self._is_disconnected = False
        self.on_disconnect: Callable[[], None] = lambda: None
        self.on_outcome: Callable[[Sequence[bytes], Outcome], None] = lambda _keys, _outcome: None

    def notice_disconnect(self) -> None:
        self._is_disconnected = True
        self.on_disconnect()

    @property
    def tokens(self) -> Tokens:
        """The hash of the request's token, which the leader checks again."""
        return tokens_of(self._request)

    @property
    def may_have_given_up(self) -> bool:
        """Whether the client disconnected, or may have given up while this process was paused."""
        return self._is_disconnected or may_be_old(self._request)


class WriteResult(NamedTuple):
    """The number of acknowledged operations, the keys of all others, and why they failed."""

    acked_count: int
    failed_keys: list[bytes]
    failure: Outcome | None


class ValueWriter:
    """Sends the writes of all requests of this process to the node."""

    def __init__(self, node: NodeClient) -> None:
        self.node = node
        self._body_memory = BodyMemory()
        # Together, the large values that this process writes at the same time may have
        # VALUE_BYTES_MAX bytes. Each gateway process has a limit of its own.
        self._large_writes = LargeWriteQueue(VALUE_BYTES_MAX)
        self._bucket_writes = LargeWriteQueue(VALUE_BYTES_MAX)

    async def store_all(
        self, operations: Iterable[Put | Delete], client: RequestClient
    ) -> WriteResult:
        """Send operations in as few writes as possible. Their keys must differ.

        Each value over 32 KiB is a write of its own. It may be sent before smaller operations that
        precede it in `operations`. Two writes with many operations may be under way together.
        """
        count = 0
        failed_keys: list[bytes] = []
        failures: list[Outcome] = []

        async def store(
            group: list[Put | Delete],
            ended: trio.Event,
            task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
        ) -> None:
            nonlocal count
            task_status.started()
            keys = [operation.key for operation in group]
            is_acked = False
            if not failures:
                outcome = (
                    _CLIENT_GONE if client.may_have_given_up else await self._store(group, client)
                )
                client.on_outcome(keys, outcome)
                is_acked = outcome.ending is Ending.ACKED
                if not is_acked:
                    failures.append(outcome)
            if is_acked:
                count += len(keys)
            else:
                failed_keys.extend(keys)
            ended.set()

        under_way: deque[trio.Event] = deque()
        async with trio.open_nursery() as nursery:
            for group in group_operations(operations):
                may_overlap = len(group) >= _OVERLAP_OPERATIONS_MIN
                while len(under_way) > (1 if may_overlap else 0):
                    await under_way.popleft().wait()
                if may_overlap:
                    under_way.append(trio.Event())
                    await nursery.start(store, group, under_way[-1])  # so they are sent in order
                else:
                    await store(group, trio.Event())
        # Report an unknown outcome first, because a refusal would mean that nothing was applied
        # [I10].
        failure = max(failures, key=lambda failure: failure.ending is Ending.UNKNOWN, default=None)
        return WriteResult(count, failed_keys, failure)

    async def _store(self, group: list[Put | Delete], client: RequestClient) -> Outcome:
        first = group[0]
        if not is_large(first):
            return await self.node.submit(group, WRITE_DEADLINE_MS, tokens=client.tokens)
        queue = self._bucket_writes if first.to_bucket else self._large_writes
        value = _LargeValue(self.node, self._body_memory, queue)
        client.on_disconnect = value.notice_disconnect
        with closing(value.upload):
            return await value.store(first, client)


class _LargeValue:
    """The upload of one value that is whole in memory. The caller must close `upload`."""

    def __init__(self, node: NodeClient, memory: BodyMemory, large_writes: LargeWriteQueue) -> None:
        self.upload = Upload(node, memory, large_writes, self._wake, self._wake)
        self._changed = trio.Event()

    async def store(self, put: Put, client: RequestClient) -> Outcome:
        """Write the value, unless the client may have given up during the upload."""
        upload = self.upload
        upload.begin()
        for at in range(0, len(put.value), CHUNK_BYTES):
            upload.feed(put.value[at : at + CHUNK_BYTES])
            await self._advance_until(lambda: not upload.is_full)
        upload.finish()
        await self._advance_until(lambda: upload.is_ready)
        if upload.failure is not None:
            return upload.failure
        if client.may_have_given_up:
            return _CLIENT_GONE
        ended = OutcomeWaiter()
        upload.submit(put, ended, tokens=client.tokens)
        return await ended.wait()

    def notice_disconnect(self) -> None:
        """Tell the upload that the client disconnected.

        The value is not written if its upload has ever waited for memory or for other large values,
        or has to wait now. A write that was already sent continues.
        """
        self.upload.client_finished()
        self._wake()

    def _wake(self) -> None:
        self._changed.set()

    async def _advance_until(self, is_done: Callable[[], bool]) -> None:
        upload = self.upload
        upload.advance()
        while upload.failure is None and not is_done():
            self._changed = trio.Event()
            with trio.move_on_at(trio.current_time() + upload.wait_deadline - monotonic()):
                await self._changed.wait()
            if monotonic() >= upload.wait_deadline:
                upload.fail(OVERLOADED)
            upload.advance()
