"""How simulated clients send large values: in chunks, before the write.

Decides: how a value is split, and when its chunks are sent. The client sends a chunk, and waits for
its acknowledgement before it sends the next one. After the last chunk it sends the write. When the
write has ended, the client ends the upload.
In and out: writes of clients, with their large values, in; chunks out, and then the write, which
has a list of chunks in place of each large value.
"""

from collections.abc import Callable

from msgspec import structs

from kvp2p.core import limits
from kvp2p.core.data.operations import Ending, Operation, Outcome, Put, refused
from kvp2p.core.data.row import ChunkId, ChunkList, chunk_id, encode_chunk_list
from kvp2p.core.member.events import EndUpload, StageChunk
from tests.simulator.world.host import Host
from tests.simulator.world.virtual_time import MS

CHUNK_BYTES = 1024
PART_BYTES = 400  # nodes send a chunk in parts of this size, so a full chunk takes three messages
UPLOAD_MS_MAX = 30_000  # a client gives up an upload that takes longer; guess
GIVEN_UP = refused("given_up", "the client left before it had sent the value")


def is_chunked(operation: Operation) -> bool:
    """Return whether a client sends the value of an operation in chunks."""
    return isinstance(operation, Put) and operation.is_chunked


def split_in_chunks(
    operation: Operation, chunk_bytes: int = CHUNK_BYTES
) -> tuple[Operation, list[tuple[ChunkId, bytes]]]:
    """Split the value of an operation. Return the operation with a list of chunks as its value, and
    the chunks themselves.

    If the value is not sent in chunks, return the unchanged operation and an empty list.
    """
    if not isinstance(operation, Put) or not operation.is_chunked:
        return operation, []
    value = operation.value
    is_huge = len(value) > limits.CHUNKS_PER_VALUE_MAX * chunk_bytes
    size = limits.CHUNK_BYTES if is_huge else chunk_bytes
    contents = [value[at : at + size] for at in range(0, len(value), size)]
    chunks = [(chunk_id(content), content) for content in contents]
    body = encode_chunk_list(ChunkList(len(value), size, tuple(chunk for chunk, _ in chunks)))
    return structs.replace(operation, value=body), chunks


class Upload:
    """Sends one write that has large values, chunk by chunk."""

    def __init__(
        self,
        host: Host,
        number: int,
        operations: tuple[Operation, ...],
        write: Callable[[tuple[Operation, ...], Callable[[Outcome | None], None]], None],
        on_outcome: Callable[[Outcome | None], None],
        gives_up_after: int | None,
        upload_ms_max: int = UPLOAD_MS_MAX,
        chunk_bytes: int = CHUNK_BYTES,
    ) -> None:
        """Start to send the chunks.

        `write` must send the final write to the host. `on_outcome` gets the outcome of the write,
        or None if the node's process ended first.
        If `gives_up_after` is not None, the client leaves after this many chunks and does not send
        the write.
        """
        self._host = host
        self._life = host.life
        self._number = number
        self._write = write
        self._on_outcome = on_outcome
        split = [split_in_chunks(operation, chunk_bytes) for operation in operations]
        self._operations = tuple(operation for operation, _ in split)
        self._chunks = [chunk for _, chunks in split for chunk in chunks]
        self._sent = 0
        self._ends_ns = host.world.schedule.now_ns + upload_ms_max * MS
        self._gives_up_after = len(self._chunks) + 1 if gives_up_after is None else gives_up_after
        self._send_next()

    def _send_next(self) -> None:
        if self._sent >= self._gives_up_after or self._host.world.schedule.now_ns > self._ends_ns:
            self._end(GIVEN_UP)
        elif self._sent < len(self._chunks):
            chunk, content = self._chunks[self._sent]
            self._sent += 1
            self._host.request(
                lambda request: StageChunk(request, self._number, chunk, content), self._staged
            )
        else:
            self._write(self._operations, self._end)

    def _staged(self, outcome: Outcome | None) -> None:
        if outcome is None or outcome.ending is not Ending.ACKED:
            self._end(outcome)
        else:
            self._send_next()

    def _end(self, outcome: Outcome | None) -> None:
        # The node may still be handling the event that has ended the write. So end the upload in a
        # separate event afterwards, as on a real node.
        self._host.world.schedule.after(0, self._end_upload)
        self._on_outcome(outcome)

    def _end_upload(self) -> None:
        if self._host.is_alive and self._host.life == self._life:
            self._host.deliver(EndUpload(self._number))
