"""The network between real nodes: connections that carry bytes, with the same faults as `Network`.

Decides: when a connection is made or refused, when bytes arrive, and when an end learns that the
connection is lost.
Keeps true: a cut works like a pulled cable. It holds back bytes and errors, so both ends notice the
cut only when their own timeouts pass. A killed process sends nothing more, but its bytes in flight
still arrive. A peer that sends to a killed process gets an error, because the operating
system of that process still runs.
In and out: `HostSockets`, which a mesh uses in place of real sockets. Faults use the same methods
as in `tests.simulator.world.network`.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterator
from random import Random
from typing import Final

import trio

from kvp2p.core.data.messages import Lane
from kvp2p.core.ids import NodeId
from tests.simulator.real_nodes.memory_streams import SEGMENT_BYTES, MemoryStream, Way
from tests.simulator.world.network import Network
from tests.simulator.world.network_links import Direction, Endpoint, NetworkProfile, Pair
from tests.simulator.world.virtual_time import MS, Schedule

_RESET_NOTICE_MS: Final = 200.0


class ByteNetwork(Network):
    """All connections of a run."""

    def __init__(
        self,
        schedule: Schedule,
        random: Random,
        profile: NetworkProfile,
        note: Callable[[str], None],
    ) -> None:
        super().__init__(schedule, random, profile, note)
        self.listeners: dict[str, Listener] = {}  # by URL
        # by sender, for `traffic.py`; what a cut has held back counts again
        self.sent_bytes: Counter[NodeId] = Counter()
        self.sent_segments: Counter[NodeId] = Counter()
        self._connections: list[tuple[MemoryStream, MemoryStream]] = []
        self._healed = trio.lowlevel.ParkingLot()
        # contains (node, peer) while the node has a link to the peer
        self._ups: dict[Direction, bool] = {}

    # --- connections

    async def dial(self, source: NodeId, url: str) -> MemoryStream:
        """Open a connection. If a cut separates the two nodes, wait until the cut is healed."""
        target = self.hosts.get(url)
        await trio.sleep(2 * self._delay_ms() / 1_000)
        while target is not None and self._is_cut_off(source, target.node):
            await self._healed.park()
            await trio.sleep(2 * self._delay_ms() / 1_000)
        listener = self.listeners.get(url)
        if target is None or listener is None:
            raise ConnectionRefusedError(f"no node listens at {url}")
        there, back = (
            Way((source, target.node), self._carry),
            Way((target.node, source), self._carry),
        )
        near, far = MemoryStream(there, back), MemoryStream(back, there)
        self._connections = [
            ends for ends in self._connections if ends[0].is_open or ends[1].is_open
        ]
        self._connections.append((near, far))
        listener.offer(far)
        return near

    def _is_cut_off(self, one: NodeId, other: NodeId) -> bool:
        return bool(self._cuts.get((one, other)) or self._cuts.get((other, one)))

    def _carry(self, way: Way, segment_bytes: int) -> None:
        """Deliver a segment after a delay, or hold it back if the direction is cut."""
        self.sent_bytes[way.pair[0]] += segment_bytes
        self.sent_segments[way.pair[0]] += 1
        if self._cuts.get(way.pair):
            way.held_back.append(segment_bytes)
            return
        line, now_ns = self.line_of(*way.pair), self.schedule.now_ns
        passed_ns = now_ns if line is None else line.carry(segment_bytes, now_ns)
        arrival_ns = max(passed_ns + int(self._delay_ms() * MS), way.last_arrival_ns)
        # The bytes of all lanes share one connection.
        slow_ms = self._slow_ms.get((way.pair, Lane.CONTROL))
        if slow_ms:
            self.counts["slowed"] += 1
            arrival_ns += int(slow_ms * MS * segment_bytes / SEGMENT_BYTES)
        way.last_arrival_ns = arrival_ns

        def arrive() -> None:
            if self._cuts.get(way.pair):
                # the cut began while the segment was on its way
                way.held_back.append(segment_bytes)
                return
            way.arrive()
            if not way.receiver.is_open:
                self._break_later(way.sender, self._delay_ms())

        self.schedule.at(arrival_ns, arrive)

    def _break_later(self, end: MemoryStream, after_ms: float) -> None:
        """After a delay, tell one end that its connection is lost.

        If a cut holds back everything for this end, the end notices the loss only by its own
        timeout.
        """

        def break_off() -> None:
            if end.is_open and not self._cuts.get(end.incoming.pair):
                end.break_off()

        self.schedule.after(after_ms * MS, break_off)

    # --- links, as nodes have them

    def note_link(self, node: NodeId, peer: NodeId, *, is_up: bool) -> None:
        """Record whether a node has a link to a peer."""
        if is_up:
            self._ups[node, peer] = True
        else:
            self._ups.pop((node, peer), None)

    def links_up(self) -> Iterator[Pair]:
        """Iterate over the pairs whose link is up at both ends."""
        for node, other in self._ups:
            if node < other and (other, node) in self._ups:
                yield node, other

    # --- faults

    def reset(self, one: NodeId, other: NodeId) -> bool:
        """Break the connections between two nodes. Bytes in flight may be lost. Return whether
        there was a connection.
        """
        ends = [
            end
            for connection in self._connections
            for end in connection
            if end.is_open and end.outgoing.pair in ((one, other), (other, one))
        ]
        for end in ends:
            self._break_later(end, self.random.random() * _RESET_NOTICE_MS)
        self.counts["resets"] += bool(ends)
        return bool(ends)

    def host_down(self, host: Endpoint, notice_ms: float) -> None:
        """End all connections of a killed process.

        Peers notice within `notice_ms`: they reach the end of the stream, or get an error.
        """
        self.listeners.pop(host.url, None)
        for pair in [pair for pair in self._ups if pair[0] == host.node]:
            del self._ups[pair]
        for connection in self._connections:
            for end, peers in (connection, connection[::-1]):
                if end.is_open and end.outgoing.pair[0] == host.node:
                    if self.random.random() < 0.5:
                        end.outgoing.send(b"")
                    else:
                        self._break_later(peers, self.random.random() * notice_ms)
                    end.break_off()

    def host_silent(self, host: Endpoint) -> None:
        """Do nothing. Real links notice a paused process by themselves."""

    def cut(self, directions: list[Direction]) -> None:
        """Hold back all bytes in these directions until `heal`."""
        for direction in directions:
            self._cuts[direction] = self._cuts.get(direction, 0) + 1

    def heal(self, directions: list[Direction]) -> None:
        """Let bytes pass again. Those that a cut has held back now arrive, in order."""
        for direction in directions:
            self._cuts[direction] -= 1
            if not self._cuts[direction]:
                del self._cuts[direction]
        for connection in self._connections:
            for end in connection:
                held_back, end.outgoing.held_back = end.outgoing.held_back, []
                for segment_bytes in held_back:
                    self._carry(end.outgoing, segment_bytes)
        self._healed.unpark_all()


class Listener(trio.abc.Listener[trio.abc.Stream]):
    """The listening socket of a process."""

    def __init__(self) -> None:
        self._offered: deque[MemoryStream] = deque()
        self._arrival = trio.lowlevel.ParkingLot()

    def offer(self, stream: MemoryStream) -> None:
        """Add an incoming connection."""
        self._offered.append(stream)
        self._arrival.unpark()

    async def accept(self) -> trio.abc.Stream:
        """Wait for a connection."""
        await trio.lowlevel.checkpoint()
        while not self._offered:
            await self._arrival.park()
        return self._offered.popleft()

    async def aclose(self) -> None:
        """Do nothing. The listener ends with its process."""


class HostSockets:
    """The sockets of one node's process. The mesh uses them in place of real sockets."""

    def __init__(self, network: ByteNetwork, node: NodeId, url: str) -> None:
        self._network = network
        self._node = node
        self._url = url

    async def listen(
        self, address: str, port: int
    ) -> tuple[int, list[trio.abc.Listener[trio.abc.Stream]]]:
        await trio.lowlevel.checkpoint()
        listener = self._network.listeners[self._url] = Listener()
        return port, [listener]

    async def dial(self, host: str, port: int, dial_from: str | None) -> trio.abc.Stream:
        return await self._network.dial(self._node, f"ws://{host}:{port}")

    def remote_of(self, stream: trio.abc.Stream) -> str:
        assert isinstance(stream, MemoryStream), "made by `dial`"
        return stream.incoming.pair[0].hex()[:4]
