"""The two ends of a link between edges."""

import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import cache, partial
from typing import Any

import trio
import trio.testing
from wsproto.events import Event

from kvp2p.core.edges.events import Arrived, Dial, LinkEnded, LinkOpened, Transmit
from kvp2p.core.edges.messages import EdgeMessage, Prune
from kvp2p.core.ids import ClusterId, NodeId
from kvp2p.net.edges.links import EdgeLinks, LinkEvent
from kvp2p.net.tls.authority import create_authority, create_private_key, issue
from tests.waiting import until


@cache
def certificate(number: int) -> tuple[str, str]:
    key, secret = create_private_key(), bytes([number]) * 32
    authority = create_authority(ClusterId(bytes(16)), secret, time.time())
    return issue(authority, secret, NodeId(bytes(16)), key, ["localhost"], time.time())[0], key


class End:
    """One machine: it listens, and notes its events."""

    def __init__(self, nursery: trio.Nursery, number: int, **options: Any) -> None:
        self.events: list[LinkEvent] = []
        self.ways: list[tuple[str, bool]] = []
        self.react: Callable[[LinkEvent], None] = lambda _: None
        self.url = ""
        self.links = EdgeLinks(
            nursery, self._note, certificate=certificate(number), ways=lambda: self.ways, **options
        )

    def _note(self, event: LinkEvent) -> None:
        self.events.append(event)
        self.react(event)

    def all[T](self, kind: type[T]) -> list[T]:
        return [event for event in self.events if isinstance(event, kind)]

    def messages(self) -> list[EdgeMessage]:
        return [event.message for event in self.all(Arrived)]

    def send(self, message: EdgeMessage, *links: int) -> None:
        self.links.perform(Transmit(links, message))

    async def dial(self, other: End, number: int = -1, *, via: End | None = None) -> int:
        """Return the number of the link at the other end. Its first message has arrived."""
        before = len(other.all(Arrived))
        self.links.perform(Dial(number, (via or other).url, is_tunnel=via is not None))
        await until(lambda: any(event.link == number for event in self.all(LinkOpened)))
        self.send(Prune(), number)
        await until(lambda: len(other.all(Arrived)) > before)
        return other.all(Arrived)[-1].link

    async def send_frames(self, number: int, *events: Event) -> None:
        link = self.links._links[number]
        await link.stream.send_all(b"".join(map(link.websocket.send, events)))

    async def ending(self) -> str:
        await until(lambda: self.all(LinkEnded))
        return self.all(LinkEnded)[0].reason

    @property
    def tunnels(self) -> int:
        assert self.links.tunnels is not None
        return self.links.tunnels.count


@asynccontextmanager
async def ends(count: int = 2, **options: Any) -> AsyncIterator[list[End]]:
    async with trio.open_nursery() as nursery:
        made = [End(nursery, number, **options) for number in range(count)]
        for end in made:
            serve = partial(trio.serve_tcp, end.links.accept, 0, host="127.0.0.1")
            listeners: Any = await nursery.start(serve)
            end.url = f"wss://127.0.0.1:{listeners[0].socket.getsockname()[1]}"
        yield made
        nursery.cancel_scope.cancel()
