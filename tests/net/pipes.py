"""In-memory connections for links, and a consumer that receives messages one by one."""

import math
from collections import deque
from collections.abc import Callable

import trio

from kvp2p.core.data.messages import LaneFragment, Message
from kvp2p.core.errors import LinkClosed
from kvp2p.net.members.link import Link
from kvp2p.net.websocket_transport import CODE_NORMAL


class MemoryPipe:
    """One end of a connection. `sent` records the payloads.

    After `hold`, the next `send` blocks until the test sets `may_send`, as with a full socket.
    """

    def __init__(
        self, outgoing: trio.MemorySendChannel[bytes], incoming: trio.MemoryReceiveChannel[bytes]
    ) -> None:
        self._outgoing = outgoing
        self._incoming = incoming
        self.sent: list[bytes] = []
        self.may_send = trio.Event()
        self.may_send.set()
        self.closed_with: tuple[int, str] | None = None
        self.received_bytes = 0  # a test increases it to simulate an incomplete payload

    def send_nowait(self, payload: bytes) -> bool:
        if not self.may_send.is_set():
            return False
        try:
            self._outgoing.send_nowait(payload)
        except trio.BrokenResourceError:
            return False
        self.sent.append(payload)
        return True

    async def send(self, payload: bytes) -> None:
        self.sent.append(payload)
        await self.may_send.wait()
        try:
            await self._outgoing.send(payload)
        except trio.BrokenResourceError as error:
            raise LinkClosed("the connection was lost") from error

    async def receive(self) -> bytes:
        try:
            return await self._incoming.receive()
        except trio.EndOfChannel as error:
            raise LinkClosed("the connection was lost") from error

    async def receive_into(self, take: Callable[[bytes], None]) -> None:
        while True:
            take(await self.receive())

    async def close(
        self, code: int = CODE_NORMAL, reason: str = ""
    ) -> None:  # async is required by Pipe
        self.closed_with = (code, reason)
        self._outgoing.close()
        self._incoming.close()

    def hold(self) -> None:
        """Block the next payload inside `send`, until the test sets `may_send`."""
        self.may_send = trio.Event()


def pipe_pair() -> tuple[MemoryPipe, MemoryPipe]:
    """Return both ends of a connection that loses nothing."""
    there_send, there_receive = trio.open_memory_channel[bytes](math.inf)
    back_send, back_receive = trio.open_memory_channel[bytes](math.inf)
    return MemoryPipe(there_send, back_receive), MemoryPipe(back_send, there_receive)


class Consumer:
    """Receives the whole messages of a link one by one."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._waiting: deque[Message] = deque()

    async def receive(self) -> Message:
        while not self._waiting:
            messages = await self._link.receive()
            self._waiting.extend(part for part in messages if not isinstance(part, LaneFragment))
        return self._waiting.popleft()
