"""Writes whose values go to the bucket: it uploads each value, and then passes the write on.

A committed row must never name an object that does not exist. So such a write takes a detour
through the bucket process. The process uploads the values, replaces each by a reference to its
object, and sends the write to the node process only after the bucket has confirmed all of these
objects [B1].

Keeps true
* The write keeps its deadline, and is sent again only after the leader has refused it. So it is
  never applied late or twice [I10].
* An object is removed here only if its write was refused. If the outcome is unknown, a row may name
  the object, so it is left to the sweep.
* The waiting writes, the requests and their bytes are limited [I9].

In and out: `SubmitWrite` in and `LocalOutcome` out, as on the socket of the node process. The
sender keeps the chunks of a large value staged until it has the outcome.
"""

import socket
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Final

import trio
from msgspec import structs

from kvp2p.core.data.operations import (
    Acknowledge,
    Ending,
    Operation,
    Outcome,
    Put,
    Tokens,
    not_applied,
    write_bytes,
)
from kvp2p.core.data.row import decode_chunk_list, encode_object
from kvp2p.core.errors import BucketError, RemoteProtocolError, StoreError
from kvp2p.core.limits import BUCKET_UPLOADS_MAX, BUCKET_WRITES_MAX
from kvp2p.core.state.judge import NOT_IN_BUCKET
from kvp2p.net.rate_limited_log import RateLimitedLog
from kvp2p.runtime.cache.byte_budget import ByteBudget
from kvp2p.runtime.ipc.messages import LocalDecoder, SubmitWrite
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.ipc.pending_requests import OutcomeWaiter
from kvp2p.runtime.objects.bucket_values import BucketObjects, UploadedObject
from kvp2p.server.node.ipc_server import LocalConnection

BUCKET_UPLOAD_BYTES_MAX: Final = 64 * 1024 * 1024  # their objects, which are in memory; guess
BUCKET_WRITE_BYTES_MAX: Final = 32 * 1024 * 1024  # their values, without those in chunks; guess
_COMMIT_SECONDS: Final = 1.0  # the end of a write's time is for its commit; guess
_UPLOADS_PER_WRITE_MAX: Final = BUCKET_UPLOADS_MAX // 2
_TOO_MANY: Final = not_applied("overloaded", "too many writes wait for the bucket")
_TOO_SLOW: Final = not_applied("bucket_unavailable", "the bucket has not stored the value in time")
# The text of the error names the bucket. So only the log has it.
_FAILED: Final = not_applied(
    "bucket_unavailable", "the bucket has not stored the value; the log of the node says why"
)
_CHUNKS_LOST: Final = not_applied("unavailable", "this node has lost the chunks of the value")


class BucketWrites:
    """The writes of one member. Its tasks run in `nursery`. `clock_s` is the leader's clock."""

    def __init__(
        self,
        nursery: trio.Nursery,
        node: NodeClient,
        objects: BucketObjects,
        clock_s: Callable[[], float],
    ) -> None:
        self.open_writes = self.uploads = self.failed_uploads = self.uploaded_bytes = 0
        self._nursery = nursery
        self._node = node
        self._objects = objects
        self._clock_s = clock_s
        self._open_bytes = 0
        self._threads = trio.CapacityLimiter(BUCKET_UPLOADS_MAX)
        self._removals = trio.CapacityLimiter(BUCKET_UPLOADS_MAX)
        self._memory = ByteBudget(BUCKET_UPLOAD_BYTES_MAX)
        self._warnings = RateLimitedLog()

    async def serve(self, listener: socket.socket) -> None:
        """Accept the writes of local processes until cancelled."""
        with trio.socket.from_stdlib_socket(listener.dup()) as accepting:
            await trio.serve_listeners(self._serve, [trio.SocketListener(accepting)])

    async def _serve(self, accepted: trio.SocketStream) -> None:
        connection = LocalConnection(0, socket.socket(fileno=accepted.socket.detach()))
        decoder = LocalDecoder()
        with closing(connection.stream) as stream, connection.cancel_scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_push, connection)
                with suppress(OSError, RemoteProtocolError):
                    while data := await stream.receive():
                        for message in decoder.feed(data):
                            if isinstance(message, SubmitWrite):
                                self._nursery.start_soon(self._answer, connection, message)
                nursery.cancel_scope.cancel()

    async def _answer(self, connection: LocalConnection, write: SubmitWrite) -> None:
        reply = connection.answer(write.request)
        outcome = await self.write(
            write.operations,
            deadline_ns=write.deadline_ns,
            acknowledge=write.acknowledge,
            tokens=write.tokens,
        )
        reply(outcome)
        connection.send_answers()

    async def write(
        self,
        operations: tuple[Operation, ...],
        deadline_ns: int,
        acknowledge: Acknowledge = Acknowledge.DEFAULT,
        tokens: Tokens = (),
    ) -> Outcome:
        """Upload the values with `to_bucket`, send the write, and return its outcome."""
        size = write_bytes(operations)
        if (
            self.open_writes >= BUCKET_WRITES_MAX
            or self._open_bytes + size > BUCKET_WRITE_BYTES_MAX
        ):
            return _TOO_MANY

        async def submit(placed: tuple[Operation, ...]) -> Outcome:
            ended = OutcomeWaiter()
            self._node.submit_nowait(
                placed, 0, ended, acknowledge=acknowledge, tokens=tokens, deadline_ns=deadline_ns
            )
            return await ended.wait()

        uploaded: dict[int, UploadedObject] = {}
        self.open_writes += 1
        self._open_bytes += size
        try:
            outcome = await self._condition_refusal(
                operations, tokens, deadline_ns
            ) or await self._upload_all(operations, uploaded, deadline_ns / 1e9)
            if outcome is None:
                named = (
                    _naming(operation, uploaded.get(at)) for at, operation in enumerate(operations)
                )
                outcome = await submit(tuple(named))
            if outcome.ending is Ending.REFUSED and uploaded:
                self._nursery.start_soon(self._remove, list(uploaded.values()))
            if outcome.code == NOT_IN_BUCKET.code:
                outcome = await submit(tuple(_naming(operation, None) for operation in operations))
        finally:
            self.open_writes -= 1
            self._open_bytes -= size
        return outcome

    async def _condition_refusal(
        self, operations: tuple[Operation, ...], tokens: Tokens, deadline_ns: int
    ) -> Outcome | None:
        """Refuse a put before its upload, if its condition fails in a linearizable read."""
        put = operations[0] if len(operations) == 1 else None
        if not isinstance(put, Put) or not put.condition:
            return None

        def refusal() -> Outcome | None:
            with suppress(StoreError):
                return self._objects.condition_refusal(put, tokens, int(self._clock_s() * 1_000))
            return None

        if refusal() is None:
            return None
        left_ms = max(0, deadline_ns - time.monotonic_ns()) // 1_000_000
        read = await self._node.read_index(left_ms)
        return refusal() if read.ending is Ending.ACKED else not_applied(read.code, read.message)

    async def _upload_all(
        self,
        operations: tuple[Operation, ...],
        uploaded: dict[int, UploadedObject],
        deadline: float,
    ) -> Outcome | None:
        """Fill `uploaded` by the index of the operation. Return a refusal if an upload fails."""
        puts = [
            (at, operation)
            for at, operation in enumerate(operations)
            if isinstance(operation, Put) and operation.to_bucket
        ]
        waiting = iter(puts)
        failures = []
        deadline = deadline - _COMMIT_SECONDS

        async def upload_next() -> None:
            for at, put in waiting:
                result = await self._upload(put, deadline)
                if isinstance(result, Outcome):
                    failures.append(result)
                    nursery.cancel_scope.cancel()
                    return
                uploaded[at] = result

        with trio.move_on_after(max(0.0, deadline - time.monotonic())):
            async with trio.open_nursery() as nursery:
                for _ in puts[:_UPLOADS_PER_WRITE_MAX]:
                    nursery.start_soon(upload_next)
        if len(uploaded) == len(puts):
            return None
        self.failed_uploads += 1
        if not failures:
            self._warnings.warn("value_not_uploaded", "the bucket is slow, or does not answer")
        return failures[0] if failures else _TOO_SLOW

    async def _upload(self, put: Put, deadline: float) -> UploadedObject | Outcome:
        """Upload one value, or return the refusal.

        If this call is cancelled, its thread goes on, and still counts towards the limits.
        """
        size = decode_chunk_list(put.value).value_bytes if put.is_chunked else len(put.value)
        results: list[UploadedObject | Outcome] = []
        ended = trio.Event()

        async def run() -> None:
            clock_ms = int(self._clock_s() * 1_000)
            try:
                upload = partial(self._objects.upload, put, clock_ms, deadline)
                results.append(await trio.to_thread.run_sync(upload, abandon_on_cancel=True))
                self.uploads += 1
                self.uploaded_bytes += size
            except BucketError as error:
                self._warnings.warn("value_not_uploaded", "request_failed", detail=str(error))
                results.append(_FAILED)
            except StoreError:
                results.append(_CHUNKS_LOST)
            finally:
                self._memory.release(size)
                self._threads.release_on_behalf_of(ended)
                ended.set()

        await self._threads.acquire_on_behalf_of(ended)
        try:
            await self._memory.take(size)
        except trio.Cancelled:
            self._threads.release_on_behalf_of(ended)
            raise
        self._nursery.start_soon(run)
        await ended.wait()
        return results[0]

    async def _remove(self, uploaded: list[UploadedObject]) -> None:
        """Remove the objects of a refused write. If that is not possible now, a sweep does it."""
        if self._removals.available_tokens:
            with suppress(BucketError):
                await trio.to_thread.run_sync(
                    uploaded[0].bucket.delete,
                    [stored.name for stored in uploaded],
                    abandon_on_cancel=True,
                    limiter=self._removals,
                )

    def samples(self) -> dict[str, int]:
        return {
            "kvp2p_bucket_uploads_total": self.uploads,
            "kvp2p_bucket_failed_uploads_total": self.failed_uploads,
            "kvp2p_bucket_uploaded_bytes_total": self.uploaded_bytes,
        }


async def _push(connection: LocalConnection) -> None:
    with suppress(OSError):
        await connection.stream.push()
    connection.cancel_scope.cancel()


def _naming(operation: Operation, uploaded: UploadedObject | None) -> Operation:
    """Return a put that names its object. Without an object, its value stays local."""
    if not isinstance(operation, Put):
        return operation
    if uploaded is None:
        return structs.replace(operation, to_bucket=False)
    value = encode_object(uploaded.stored)
    return structs.replace(
        operation, value=value, is_chunked=False, to_bucket=False, is_object=True
    )
