"""The links of edges: connections on a map, with delays, thin lines, cuts and silent deaths.

Decides: when a message arrives. The nodes of a LAN are close to each other. Between LANs, the delay
grows with the distance on the map. The links of a LAN share its uplink, which may be thin.
Keeps true: the host's promises about links in `kvp2p/core/edges/events.py`. Every message passes
through the real codec and a real `LinkFlow`. A cut holds messages back, as TCP does. A link can die
silently.
In and out: dials and messages in; `LinkOpened`, `Arrived`, `Progress` and `LinkEnded` out.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from random import Random
from typing import Final

from kvp2p.core.edges.events import Arrived, Dial, LinkEnded, LinkOpened, Progress
from kvp2p.core.edges.link_flow import LinkFlow
from kvp2p.core.edges.messages import Echo, EdgeMessage, Push, encode
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.limits import EDGE_MESSAGE_BYTES_MAX, EDGE_QUEUE_BYTES_MAX
from tests.simulator.world.virtual_time import MS, SECOND, Schedule

LAN_MS: Final = 0.25  # in one direction, as all delays
ACCESS_MS: Final = 5.0  # from a LAN to the Internet
JITTER: Final = 0.1  # a message takes up to this share longer
OPENING_TRIPS: Final = 3  # round trips of TCP, TLS 1.3 and the websocket's upgrade
_TLS_RECORD_BYTES: Final = 16_384
_TLS_OVERHEAD_BYTES: Final = 22  # of a record: head, type of content, and tag (RFC 8446)
_PACKET_BYTES: Final = 1_448  # of a stream, in one packet of 1 500 bytes
_PACKET_HEAD_BYTES: Final = 52  # of IP and TCP
_HANDSHAKE_BYTES: Final = 1_500  # of TLS and the upgrade, towards the dialler
# After this time without an ack, TCP sends no new data (RFC 6298; RFC 5681, section 3.1).
_RETRANSMISSION_NS: Final = 3 * SECOND

Place = tuple[float, float]  # on a map whose unit is a millisecond
LinkEvent = LinkOpened | Arrived | Progress | LinkEnded
_Carried = LinkOpened | LinkEnded | bytes


def framed_bytes(size: int, *, is_masked: bool) -> int:
    """Return the size of a message as a websocket frame (RFC 6455) in TLS records."""
    frame = size + (2 if size < 126 else 4 if size < 65_536 else 10) + 4 * is_masked
    return frame + _TLS_OVERHEAD_BYTES * math.ceil(frame / _TLS_RECORD_BYTES)


@dataclass(slots=True)
class Line:
    """One direction of an uplink. Its buffer has no limit. With the rate 0, it takes no time."""

    bytes_per_s: int = 0
    delay_ns: int = 0
    free_at_ns: int = 0
    carried_bytes: int = 0  # while it was thin, with the heads of packets

    def carry(self, size: int, now_ns: int) -> list[int]:
        """Queue some bytes of a stream. Return when each of their packets leaves the line."""
        if not self.bytes_per_s:
            return [now_ns]
        times = []
        for start in range(0, size or 1, _PACKET_BYTES):
            packet = min(size - start, _PACKET_BYTES) + _PACKET_HEAD_BYTES
            self.carried_bytes += packet
            self.free_at_ns = max(self.free_at_ns, now_ns) + packet * SECOND // self.bytes_per_s
            times.append(self.free_at_ns + self.delay_ns)
        return times


@dataclass(slots=True)
class Uplink:
    """The line between a LAN and the members."""

    up: Line = field(default_factory=Line)
    down: Line = field(default_factory=Line)

    def throttle(self, bytes_per_s: int, round_trip_ms: int) -> None:
        """Set the rate of each direction, and an additional round trip."""
        for line in (self.up, self.down):
            line.bytes_per_s, line.delay_ns = bytes_per_s, round_trip_ms * MS // 2


class Endpoint:
    """A process with links. `lan` is "" for a member. `ends` has its open links by number."""

    def __init__(self, name: str, url: str, lan: str, place: Place) -> None:
        self.name = name
        self.url = url
        self.lan = lan
        self.place = place
        self.tls_key = sha256(url.encode()).digest()
        self.is_alive = False
        self.has_uplink = True  # False: it reaches only its LAN
        self.ends: dict[int, End] = {}
        self.accepted = 0
        self.traffic_bytes = 0  # sent and received
        self.deliver: Callable[[LinkEvent], None] = lambda _: None


@dataclass(slots=True, eq=False)
class Link:
    """A connection. `places` names all nodes and uplinks on its way."""

    delay_ns: int
    places: tuple[str, ...]
    relay: Endpoint | None = None
    uplink: Uplink | None = None
    is_dead: bool = False
    held: list[tuple[End, _Carried]] = field(default_factory=list)


@dataclass(slots=True, eq=False, weakref_slot=True)
class End:
    """One end of a link. `peer` is None until the other end has accepted it."""

    node: Endpoint
    number: int
    link: Link | None = None
    peer: End | None = None
    dialled_ns: int = 0  # 0 at the end that has accepted the link
    arrival_ns: int = 0  # of the last event that is on its way to this end
    heard_ns: int = 0  # when bytes have last arrived here
    lost_since_ns: int | None = None  # when the first bytes for this end entered a dead link
    flow: LinkFlow = field(init=False)

    def __post_init__(self) -> None:
        self.flow = LinkFlow(self.number)

    @property
    def is_open(self) -> bool:
        """Whether its process still uses this end."""
        return self.node.ends.get(self.number) is self

    @property
    def is_reached(self) -> bool:
        """Whether its process gets what arrives here."""
        return self.is_open and self.link is not None and not self.link.is_dead


def uplink_of(lan: str) -> str:
    """Return the name under which the uplink of a LAN is cut."""
    return f"uplink of {lan}"


def delay_ms(one: Endpoint, other: Endpoint) -> float:
    """Return the shortest time that a message takes between two nodes."""
    if one.lan and one.lan == other.lan:
        return LAN_MS
    return math.dist(one.place, other.place) + ACCESS_MS * (bool(one.lan) + bool(other.lan))


class EdgeNetwork:
    """All links of edges. `on_sent` sees each message, with its sender's end. `on_arrived` sees
    each event of a link, with its receiver's end.
    """

    def __init__(self, schedule: Schedule, random: Random) -> None:
        self.listeners: dict[str, Endpoint] = {}
        self.member_urls: list[str] = []
        self.drop_chance = 0.0  # for each Push
        self.on_sent: Callable[[End, EdgeMessage], None] = lambda _end, _message: None
        self.on_arrived: Callable[[End, LinkEvent], None] = lambda _end, _event: None
        self._schedule = schedule
        self._random = random
        self._cuts: list[str] = []
        self._holding: dict[Link, None] = {}
        self._uplinks: dict[str, Uplink] = {}

    def uplink(self, lan: str) -> Uplink:
        """Return the uplink of a LAN."""
        return self._uplinks.setdefault(lan, Uplink())

    # --- what hosts do

    def dial(self, node: Endpoint, dial: Dial) -> None:
        """Open a link. If nothing answers, the dial does not end."""
        end = node.ends[dial.link] = End(node, dial.link, dialled_ns=self._schedule.now_ns)
        target = self.listeners.get(dial.url)
        relay = None
        if dial.is_tunnel and target is not None and target.is_alive and target.lan == node.lan:
            relay, target = target, self.listeners.get(self._random.choice(self.member_urls))
        elif dial.is_tunnel:
            return
        if target is None or (target.lan not in ("", node.lan)):
            return
        gate = relay or node
        places = (node.url, gate.url, target.url, *(() if target.lan else (uplink_of(node.lan),)))
        uplink = None if target.lan else self.uplink(node.lan)
        link = Link(int(delay_ms(node, target) * MS), places, relay, uplink)
        if target.lan or gate.has_uplink:
            after_ns = (2 * OPENING_TRIPS - 1) * link.delay_ns
            if uplink is not None:
                now_ns = self._schedule.now_ns
                there_ns = uplink.up.carry(_HANDSHAKE_BYTES // 3, now_ns)[-1] - now_ns
                back_ns = uplink.down.carry(_HANDSHAKE_BYTES, now_ns)[-1] - now_ns
                after_ns += OPENING_TRIPS * there_ns + (OPENING_TRIPS - 1) * back_ns
            self._schedule.after(after_ns, partial(self._accept, end, target, link))

    def _accept(self, end: End, target: Endpoint, link: Link) -> None:
        is_relayed = link.relay is None or link.relay.is_alive
        if not (end.is_open and target.is_alive and is_relayed) or self._is_cut(link):
            return
        target.accepted += 1
        peer = target.ends[target.accepted] = End(target, target.accepted, link, end)
        end.link = link
        end.peer = peer
        self._carry(end, LinkOpened(end.number, target.tls_key))
        target.deliver(LinkOpened(peer.number, target.tls_key, end.node.lan))

    def transmit(self, node: Endpoint, numbers: Iterable[int], message: EdgeMessage) -> None:
        """Send a message on some links of a node."""
        payload, now_ns = encode(message), self._schedule.now_ns
        for number in numbers:
            end = node.ends.get(number)
            if end is None or end.peer is None:
                continue
            if isinstance(message, Push | Echo) and (
                self._random.random() < self.drop_chance or end.flow.is_congested(now_ns)
            ):
                continue
            if end.flow.queued_bytes > EDGE_QUEUE_BYTES_MAX:
                self.reset(end, "congested")
                continue
            self.on_sent(end, message)
            end.flow.push(message, payload, now_ns)
            self._flush(end)

    def _flush(self, end: End, *, is_closing: bool = False) -> None:
        assert end.peer is not None, "the link was accepted"
        for payload in end.flow.take(self._schedule.now_ns, is_closing=is_closing):
            size = framed_bytes(len(payload), is_masked=end.number < 0)
            end.node.traffic_bytes += size
            end.peer.node.traffic_bytes += size
            self._carry(end.peer, payload)

    def close(self, node: Endpoint, number: int) -> None:
        """Close a link after the messages that are on their way."""
        end = node.ends.pop(number, None)
        if end is not None and end.peer is not None:
            self._flush(end, is_closing=True)
            self._carry(end.peer, LinkEnded(end.peer.number, "closed"))

    def _carry(self, end: End, item: _Carried) -> None:
        link, now_ns = end.link, self._schedule.now_ns
        assert link is not None, "the link was accepted"
        if link.held or (self._cuts and self._is_cut(link)):
            link.held.append((end, item))
            self._holding[link] = None
            return
        if link.is_dead:
            end.lost_since_ns = end.lost_since_ns or now_ns
            if now_ns > end.lost_since_ns + _RETRANSMISSION_NS:
                return
        delay_ns = int(link.delay_ns * (1 + JITTER * self._random.random()))
        times = [now_ns]
        if link.uplink is not None:
            line = link.uplink.down if end.node.lan else link.uplink.up
            size = framed_bytes(len(item), is_masked=end.number > 0) if type(item) is bytes else 0
            times = line.carry(size, now_ns)
        for at_ns in times[:-1]:
            self._schedule.at(max(end.arrival_ns, at_ns + delay_ns), partial(self._progress, end))
        end.arrival_ns = max(end.arrival_ns, times[-1] + delay_ns)
        self._schedule.at(end.arrival_ns, partial(self._arrive, end, item))

    def _arrive(self, end: End, item: _Carried) -> None:
        if not end.is_reached:
            return
        end.heard_ns = self._schedule.now_ns
        if not isinstance(item, bytes):
            if type(item) is LinkEnded:
                del end.node.ends[end.number]
            self.on_arrived(end, item)
            end.node.deliver(item)
            return
        try:
            event = end.flow.receive(item, EDGE_MESSAGE_BYTES_MAX, self._schedule.now_ns)
        except RemoteProtocolError as error:
            self.reset(end, str(error))
            return
        self._flush(end)
        if event is not None:
            self.on_arrived(end, event)
            end.node.deliver(event)

    def _progress(self, end: End) -> None:
        if end.is_reached:
            end.heard_ns = self._schedule.now_ns
            if (event := end.flow.progress(end.heard_ns)) is not None:
                end.node.deliver(event)

    # --- faults

    def reset(self, end: End, reason: str = "reset") -> None:
        """End a link, and tell both ends."""
        if end.peer is not None:
            for side in (end, end.peer):
                self._carry(side, LinkEnded(side.number, reason))

    def take_down(self, node: Endpoint, others: Iterable[Endpoint], *, is_silent: bool) -> None:
        """End the links of a node, and those of `others` that it tunnels."""
        node.is_alive = False
        tunnels = [
            end
            for other in others
            for end in other.ends.values()
            if end.link and end.link.relay is node
        ]
        for end in (*node.ends.values(), *tunnels):
            if end.link is not None and is_silent:
                end.link.is_dead = True
            else:
                self.reset(end)
        node.ends = {}

    def cut(self, place: str) -> None:
        """Hold back all that passes an uplink, or the node with this URL."""
        self._cuts.append(place)

    def heal(self, place: str) -> None:
        """End one cut of a place."""
        self._cuts.remove(place)
        for link in [end for end in self._holding if not self._is_cut(end)]:
            del self._holding[link]
            held, link.held = link.held, []
            for end, event in held:
                self._carry(end, event)

    def _is_cut(self, link: Link) -> bool:
        return any(place in link.places for place in self._cuts)
