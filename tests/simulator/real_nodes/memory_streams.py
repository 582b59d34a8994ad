"""Connections in memory that carry bytes as TCP does, with delays and a limited window.

Decides: how many bytes may be on their way, and which error an end gets when a connection ends.
Keeps true: the bytes of one direction arrive once and in order. After a lost byte no other byte
arrives. A sender waits while `WINDOW_BYTES` are on their way or unread. The errors are those of
trio's own streams.
In and out: bytes. The network learns of each segment that is sent, and decides when it arrives.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

import trio

from kvp2p.core.ids import NodeId
from kvp2p.net.tcp import CountingStream

WINDOW_BYTES: Final = 64 * 1024
SEGMENT_BYTES: Final = 16 * 1024


class Way:
    """One direction of a connection. An empty segment marks the end of the stream."""

    sender: MemoryStream
    receiver: MemoryStream

    def __init__(self, pair: tuple[NodeId, NodeId], carry: Callable[[Way, int], None]) -> None:
        """`send` calls `carry` with this object and the length of the segment."""
        self.pair = pair  # sender, receiver
        self.arrived: deque[bytes] = deque()
        self.room = WINDOW_BYTES
        self.changed = trio.lowlevel.ParkingLot()
        self.last_arrival_ns = 0
        self.held_back: list[int] = []  # lengths of the segments that a cut holds back
        self._flying: deque[bytes] = deque()
        self._carry = carry

    def send(self, segment: bytes) -> None:
        self.room -= len(segment)
        self._flying.append(segment)
        self._carry(self, len(segment))

    def arrive(self) -> None:
        """Deliver the oldest segment in flight. A closed or broken receiver drops it."""
        segment = self._flying.popleft()
        if self.receiver.is_open:
            self.arrived.append(segment)
            self.changed.unpark_all()


class MemoryStream(CountingStream):
    """One end of a connection."""

    def __init__(self, outgoing: Way, incoming: Way) -> None:
        self.outgoing = outgoing
        self.incoming = incoming
        outgoing.sender = incoming.receiver = self
        self.is_broken = False
        self.is_closed = False

    @property
    def is_open(self) -> bool:
        """Return whether this end is neither closed nor broken."""
        return not (self.is_broken or self.is_closed)

    def break_off(self) -> None:
        """Break this end: the connection is lost."""
        self.is_broken = True
        self._wake()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Wait for bytes and return them; b"" at the end of the stream."""
        await trio.lowlevel.checkpoint()
        self._check()
        while not self.incoming.arrived:
            await self.incoming.changed.park()
            self._check()
        segment = self.incoming.arrived[0]
        if not segment:
            return b""  # the empty segment stays, so later calls return b"", too
        self.incoming.arrived.popleft()
        if max_bytes is not None and len(segment) > max_bytes:
            self.incoming.arrived.appendleft(segment[max_bytes:])
            segment = segment[:max_bytes]
        self.received_bytes += len(segment)
        self.incoming.room += len(segment)
        self.incoming.changed.unpark_all()
        return segment

    def send_nowait(self, data: bytes) -> int:
        sent = 0
        while self.is_open and self.outgoing.room > 0 and sent < len(data):
            self.outgoing.send(data[sent : sent + SEGMENT_BYTES])
            sent += SEGMENT_BYTES
        return min(sent, len(data))

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send all bytes. Wait while the window is full."""
        left = bytes(data)
        self._check()
        while left:
            await self.wait_send_all_might_not_block()
            self.outgoing.send(left[:SEGMENT_BYTES])
            left = left[SEGMENT_BYTES:]

    async def wait_send_all_might_not_block(self) -> None:
        """Wait until the window has room."""
        while self.outgoing.room <= 0:
            await self.outgoing.changed.park()
            self._check()

    async def aclose(self) -> None:
        """Close this end. Bytes that were sent before still arrive.

        Tasks that wait to send or receive at this end get ClosedResourceError.
        """
        if self.is_open:
            self.outgoing.send(b"")
        self.is_closed = True
        self._wake()
        await trio.lowlevel.checkpoint()

    def _wake(self) -> None:
        self.incoming.changed.unpark_all()
        self.outgoing.changed.unpark_all()

    def _check(self) -> None:
        if self.is_closed:
            raise trio.ClosedResourceError("the stream is closed")
        if self.is_broken:
            raise trio.BrokenResourceError("the connection was lost")
