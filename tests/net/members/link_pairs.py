"""Two ends of a link between members."""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio
import trio.testing

from kvp2p.core.ids import NamespaceId, NodeId
from kvp2p.net.members.link import Link
from kvp2p.net.members.mesh_settings import MeshSettings
from tests.net.pipes import MemoryPipe, pipe_pair

PEER = NodeId(b"p" * 16)
NAMESPACE = NamespaceId(b"n" * 16)
SLOW_PINGS = MeshSettings(ping_interval_ms=1_000_000, link_timeout_ms=2_000_000)


def in_ms(milliseconds: int) -> int:
    return time.monotonic_ns() + milliseconds * 1_000_000


@asynccontextmanager
async def links(
    settings: MeshSettings = SLOW_PINGS,
) -> AsyncIterator[tuple[Link, Link, MemoryPipe, MemoryPipe]]:
    mine, theirs = pipe_pair()
    a, b = Link(PEER, mine, settings), Link(PEER, theirs, settings)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(a.run)
        nursery.start_soon(b.run)
        yield a, b, mine, theirs
        nursery.cancel_scope.cancel()
