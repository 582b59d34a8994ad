"""A program: an edge that has joined a site, becomes the upstream of its neighbours, and lies.

    python -m tests.chaos.faults.lying_relay LIE DIRECTORY

`Node.launch` starts it in place of a supervisor, so its links feel the faults of the cluster. It
runs the real machine, driver and links, and changes the messages. It is honest until a neighbour
follows it. It prints HAS_LIED after its first lie.
"""

import random
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import trio
from msgspec import structs

from kvp2p.core.data.row import Kind, encode_row, row_version
from kvp2p.core.edges import messages
from kvp2p.core.edges.events import Arrived, CloseLink, Dial, Transmit
from kvp2p.core.edges.messages import Announce, Delta, EdgeMessage, Push, decode_signed, encode_body
from kvp2p.core.edges.signatures import SIGNATURE_BYTES
from kvp2p.core.ids import VERSION_ZERO
from kvp2p.net.clocks import WallClock
from kvp2p.net.edges.links import EdgeLinks, LinkEvent
from kvp2p.runtime.cache.reads import CacheReads
from kvp2p.runtime.cache.slice_server import SliceServer
from kvp2p.runtime.config import CONFIG_FILE, STORE_DIRECTORY, NodeConfig, load_config
from kvp2p.server.node.certificates import edge_credentials
from kvp2p.server.node.edge_driver import EdgeDriver
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.cached_values import CacheLayout

HAS_LIED: Final = "the relay has lied"
_TICK_SECONDS: Final = 0.2
_HONEST_DELTAS: Final = 20  # it passes on so many before it lies
_FLOOD_MESSAGES: Final = 200  # for each link and tick
_BEST_ROOT: Final = "0"  # no name comes before it


class LyingLinks(EdgeLinks):
    """The links of a liar. `lie` is one of `LIES`."""

    def __init__(
        self, nursery: trio.Nursery, driver: EdgeDriver, config: NodeConfig, lie: Lie
    ) -> None:
        self.state = driver.machine.state
        self.passed: list[Push] = []  # the deltas from the time of its honesty
        self._driver = driver
        self._lie = lie
        self._has_lied = False
        own = edge_credentials(driver.store, config, follows_address=False)
        super().__init__(
            nursery,
            self._on_link_event,
            certificate=(own.certificate, own.private_key),
            dial_from=config.mesh.dial_from,
        )

    def _is_neighbour(self, number: int) -> bool:
        link = self.state.links.get(number)
        return link is not None and link.is_open and not link.is_member

    def _on_link_event(self, event: LinkEvent) -> None:
        """Take deltas only from a member. So this edge is a root, and never below its victims."""
        if isinstance(event, Arrived) and self._is_neighbour(event.link):
            if isinstance(event.message, Push):
                return
            if isinstance(event.message, Announce):
                event = Arrived(event.link, Announce(VERSION_ZERO, None, 0))
        self._driver.handle(event)

    def perform(self, effect: Dial | Transmit | CloseLink) -> None:
        if not isinstance(effect, Transmit) or not all(map(self._is_neighbour, effect.links)):
            super().perform(effect)
            return
        message = effect.message
        if isinstance(message, Announce) and message.root is not None:
            super().perform(Transmit(effect.links, structs.replace(message, root=_BEST_ROOT)))
        elif not isinstance(message, Push):
            super().perform(effect)
        elif len(self.passed) < _HONEST_DELTAS:
            self.passed.append(message)
            super().perform(effect)
        else:
            self._tell(effect.links, message)

    async def keep_lying(self) -> None:
        """Send the lies that need no delta, also to members and to neighbours that have left."""
        while True:
            await trio.sleep(_TICK_SECONDS)
            links = tuple(link.number for link in self.state.links.values() if link.is_open)
            if links and len(self.passed) >= _HONEST_DELTAS:
                self._tell(links, None)

    def _tell(self, links: tuple[int, ...], push: Push | None) -> None:
        told = self._lie(self, push)
        for message in told:
            # A member would close the link after a delta, and the liar needs that link.
            receivers = filter(self._is_neighbour, links) if isinstance(message, Push) else links
            super().perform(Transmit(tuple(receivers), message))
        if not self._has_lied and list(told) != ([] if push is None else [push]):
            self._has_lied = True
            print(HAS_LIED, flush=True)


# A lie returns what is sent in place of a delta. At each tick it gets None.
Lie = Callable[[LyingLinks, Push | None], Sequence[EdgeMessage]]


def _forge(liar: LyingLinks, push: Push | None) -> Sequence[EdgeMessage]:
    """Invent the values of a delta. Keep the member's signature, or sign with the edge's key."""
    if push is None:
        return []
    delta = decode_signed(push.signed, Delta)
    state = liar.state
    writes = tuple(
        (namespace, key, encode_row(Kind.VALUE, b"forged", None, 0, row_version(row)), position)
        for namespace, key, row, position in delta.writes
    )
    body = encode_body(structs.replace(delta, writes=writes))
    signed = push.signed[:SIGNATURE_BYTES] + body, state.private_key.sign(state.delta_context, body)
    return [Push(random.choice(signed)) if writes else push]


def _replay(liar: LyingLinks, push: Push | None) -> Sequence[EdgeMessage]:
    """Send old deltas, in place of every third new one and between them."""
    return [random.choice(liar.passed) if push is None or random.random() < 1 / 3 else push]


def _withhold(_liar: LyingLinks, push: Push | None) -> Sequence[EdgeMessage]:
    """Pass on only heartbeats."""
    return [] if push is None or decode_signed(push.signed, Delta).writes else [push]


def _flood(_liar: LyingLinks, push: Push | None) -> Sequence[EdgeMessage]:
    """Ask for everything again and again, and send reports that nobody has signed."""
    useless = (
        messages.Graft(VERSION_ZERO),
        messages.PartRequest(None, VERSION_ZERO),
        messages.PassReport(bytes(200)),
    )
    return random.choices(useless, k=_FLOOD_MESSAGES) if push is None else [push]


LIES: Final[dict[str, Lie]] = {
    "forge": _forge,
    "replay": _replay,
    "withhold": _withhold,
    "flood": _flood,
}


async def _serve(directory: Path, lie: Lie) -> None:
    config = load_config(directory / CONFIG_FILE)
    with LmdbStore.open(directory / STORE_DIRECTORY, map_bytes=config.store.map_bytes) as store:
        driver = EdgeDriver(store, config, WallClock(None))
        async with trio.open_nursery() as nursery:
            driver.links = links = LyingLinks(nursery, driver, config, lie)
            # No process fills its cache, so it refuses all values of the bucket.
            reads = CacheReads(partial(CacheLayout, str(directory)))
            driver.slices = SliceServer(nursery, reads, links.perform)
            await nursery.start(driver.run)
            listen = partial(trio.serve_tcp, links.accept, config.mesh_port, host=config.host)
            await nursery.start(listen)
            await links.keep_lying()


if __name__ == "__main__":
    trio.run(_serve, Path(sys.argv[2]), LIES[sys.argv[1]])
