"""The simulated network: links between hosts, with delays, losses and cuts.

Links behave like TCP connections. But the fault `datagrams` can make them as unreliable as
datagrams for a while.

Decides: when a link comes up, when a message arrives, and which messages are lost when a link ends
or a queue is full.
Keeps true: the promises of `kvp2p/core/member/events.py` about links. `PeerUp` and `PeerDown`
alternate. Messages of one lane arrive in order. When a link ends, the last messages of each lane
may be lost, and nothing arrives after `PeerDown`. A pair of nodes gets a new link only when the old
one is down at both ends. The deadline of a `Forward` is converted to the receiver's clock.
In and out: requests to connect and messages in; events at hosts out. A *cut* holds back all bytes
of one direction. If the cut is healed soon enough, they arrive late. Otherwise the link times out.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Final

from msgspec import structs

from kvp2p.core.data.messages import (
    DROPPABLE,
    ChunkMissing,
    ChunkPart,
    ChunkPull,
    ChunksStaged,
    Forward,
    Lane,
    LaneFragment,
    Message,
    ReleaseChunks,
    StageChunks,
    lane_of,
)
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import NodeId
from kvp2p.core.member.events import Event, PeerDown, PeerUp, Received, SendFailed
from kvp2p.core.wire.mesh_codec import encode_message, pack, unpack_link
from kvp2p.core.wire.mesh_format import LINK_MESSAGES
from tests.simulator.world.network_links import (
    QUEUE_RESERVE,
    Datagrams,
    Direction,
    Endpoint,
    Link,
    LinkEnd,
    NetworkProfile,
    Pair,
    pair_of,
)
from tests.simulator.world.thin_lines import Line, PacedWay
from tests.simulator.world.virtual_time import MS, SECOND, Schedule

# These messages are never treated as datagrams, because each of them must arrive once and in order:
# the machine counts the parts of a chunk, and a Forward that arrives twice would be two writes
# [I10].
_NEVER_STRAYED: Final = (
    Forward,
    LaneFragment,
    ChunkPull,
    ChunkPart,
    ChunkMissing,
    StageChunks,
    ChunksStaged,
    ReleaseChunks,
)
_LOSE_ALL: Final = -1  # `lost_after_ns` of an end that is down: all messages to it are lost


def unpack(payload: bytes) -> list[Message]:
    """Decode a payload that must not contain link messages. Raises RemoteProtocolError."""
    messages: list[Message] = []
    for message in unpack_link(payload):
        if isinstance(message, LINK_MESSAGES):
            raise RemoteProtocolError(f"a {type(message).__name__} is not allowed here")
        messages.append(message)
    return messages


class Network:
    """All links of a run."""

    def __init__(
        self,
        schedule: Schedule,
        random: Random,
        profile: NetworkProfile,
        note: Callable[[str], None],
    ) -> None:
        self.schedule = schedule
        self.random = random
        self.profile = profile
        self.drop_chance = profile.drop_chance
        self.hosts: dict[str, Endpoint] = {}  # by URL
        self.counts: dict[str, int] = dict.fromkeys(
            (
                "sent",
                "delivered",
                "dropped",
                "overflowed",
                "lost",
                "held_back",
                "slowed",
                "strayed",
                "link_timeouts",
                "resets",
                "links",
                "queued_max",
            ),
            0,
        )
        self.datagrams: Datagrams | None = None
        self.distances_ms: dict[Direction, float] = {}  # added to the delays of the profile
        # The nodes behind thin lines, with the line from each and the line to it.
        self.lines: dict[NodeId, tuple[Line, Line]] = {}
        self._ways: dict[int, dict[NodeId, PacedWay]] = {}  # over these, by link and sender
        self._note = note
        self._links: dict[Pair, Link] = {}
        # (node, URL) -> `life` of the process that dials
        self._wanted: dict[tuple[NodeId, str], int] = {}
        self._dialling: dict[tuple[NodeId, str], bool] = {}
        self._cuts: dict[Direction, int] = {}  # how many cuts hold back each direction
        self._slow_ms: dict[tuple[Direction, Lane], float] = {}  # extra time for each message
        # How often each direction was healed. A cut notes this number when it begins. If the number
        # is still the same after `timeout_ms`, the cut has lasted too long and the link times out.
        self._heals: dict[Direction, int] = {}

    # --- dialling

    def connect(self, host: Endpoint, url: str) -> None:
        """Dial a URL, and dial again whenever the link has ended, until the host's process ends."""
        self._wanted[host.node, url] = host.life
        self._dial_later(host, url, 1 + 20 * self.random.random())

    def stop_dialling(self, host: Endpoint, node: NodeId) -> None:
        """Stop dialling a node; an open link stays."""
        for url, target in self.hosts.items():
            if target.node == node:
                self._wanted.pop((host.node, url), None)

    def _dial_later(self, host: Endpoint, url: str, delay_ms: float) -> None:
        if self._dialling.get((host.node, url)):
            return
        self._dialling[host.node, url] = True

        def dial() -> None:
            self._dialling[host.node, url] = False
            self._dial(host, url)

        self.schedule.after(delay_ms * MS, dial)

    def _dial(self, host: Endpoint, url: str) -> None:
        target = self.hosts.get(url)
        if not host.is_alive or self._wanted.get((host.node, url)) != host.life or target is host:
            return
        if target is not None and pair_of(host.node, target.node) in self._links:
            return  # there is a link; `_end_link` dials again when it is down at both ends
        is_reachable = (
            target is not None
            and target.is_alive
            and not (target.is_paused or host.is_paused)  # a paused process completes no handshake
            and not self._cuts.get((host.node, target.node))
            and not self._cuts.get((target.node, host.node))
        )
        if not is_reachable or target is None:
            self._dial_later(
                host, url, 100 + (self.profile.redial_ms_max - 100) * self.random.random()
            )
            return
        self.counts["links"] += 1
        link = Link(
            self.counts["links"],
            {side.node: LinkEnd(side, side.life, side.booted_ns) for side in (host, target)},
        )
        self._links[pair_of(host.node, target.node)] = link
        handshake_ms = 4 * self.profile.delay_ms
        for end in link.ends.values():
            end.up_ns = self.schedule.now_ns + int((handshake_ms + self._delay_ms()) * MS)
            self.schedule.at(end.up_ns, self._peer_up(link, end))

    def _peer_up(self, link: Link, end: LinkEnd) -> Callable[[], None]:
        def come_up() -> None:
            if link.is_broken or not end.is_alive:
                return
            end.is_up = True
            end.host.deliver(PeerUp(link.other(end.host.node).host.node))

        return come_up

    # --- messages

    def _delay_ms(self) -> float:
        delay_ms = self.profile.delay_ms + self.random.expovariate(1.0) * self.profile.jitter_ms
        # TCP loses one packet in 500 and sends it again, which takes longer.
        is_lost = self.random.random() < 0.002
        return delay_ms * 20 if is_lost else delay_ms

    def link_number(self, host: Endpoint, peer: NodeId) -> int | None:
        """Return the number of the link to a peer, or None if the link is not up at `host`.

        A host uses the number to send an answer only on the link on which the request arrived.
        """
        link = self._links.get(pair_of(host.node, peer))
        if link is None or link.is_broken or not link.ends[host.node].is_up:
            return None
        return link.number

    def send(self, host: Endpoint, peer: NodeId, message: Message) -> None:
        """Send a message to a peer. If there is no link, the message is lost."""
        link = self._links.get(pair_of(host.node, peer))
        if link is None or link.is_broken or not link.ends[host.node].is_up:
            return
        self.counts["sent"] += 1
        to = link.ends[peer]
        lane = lane_of(message)
        queued = len(to.queues[lane]) + 1
        # As on real links, the end of a queue is kept for messages whose loss would end the link.
        may_fail = isinstance(message, (Forward, *DROPPABLE))
        way = self._way(link, host.node, peer)
        is_full = not way and queued > host.queue_messages_max + (0 if may_fail else QUEUE_RESERVE)
        if is_full:
            self.counts["overflowed"] += 1
        is_dropped = is_full or (self.drop_chance > 0 and self.random.random() < self.drop_chance)
        if is_dropped and self._drop(link, host, peer, message, is_full=is_full):
            return
        if way is None:
            if may_fail:
                self.counts["queued_max"] = max(queued, self.counts["queued_max"])
            self._pass_on(link, to, message)
        elif not way.send(message):
            self.counts["overflowed"] += 1
            self._drop(link, host, peer, message, is_full=True)

    def line_of(self, sender: NodeId, receiver: NodeId) -> Line | None:
        """Return the thin line that bytes pass on their way, if there is one."""
        if receiver in self.lines:
            return self.lines[receiver][1]
        return self.lines[sender][0] if sender in self.lines else None

    def _way(self, link: Link, sender: NodeId, receiver: NodeId) -> PacedWay | None:
        """Return the sender's side of a link over a thin line, or None for another link."""
        if self.line_of(sender, receiver) is None:
            return None
        if link.number not in self._ways:
            there, back = self._new_way(link, sender), self._new_way(link, receiver)
            there.back, back.back = back, there
            self._ways[link.number] = {sender: there, receiver: back}
        return self._ways[link.number][sender]

    def _new_way(self, link: Link, sender: NodeId) -> PacedWay:
        to = link.other(sender)
        line = self.line_of(sender, to.host.node)
        assert line is not None, "a line has two directions"
        deliver = partial(self._pass_on, link, to)
        host = link.ends[sender].host
        return PacedWay(self.schedule, host, line, lambda: not link.is_broken, deliver)

    def _pass_on(self, link: Link, to: LinkEnd, message: Message) -> None:
        lane = lane_of(message)
        payload = pack([encode_message(message)]) if self.profile.is_encoded else message
        copies = (
            1
            if self.datagrams is None or isinstance(message, _NEVER_STRAYED)
            else self._stray(link, to, payload)
        )
        for _ in range(copies):
            to.queues[lane].append(payload)
            self._transmit(link, to, lane)

    def has_room(self, host: Endpoint, peer: NodeId, message: Message) -> bool:
        """Return whether the queue for a message to a peer has room."""
        link = self._links.get(pair_of(host.node, peer))
        if link is None:
            return True
        if (way := self._way(link, host.node, peer)) is not None:
            return way.has_room(message)
        return len(link.ends[peer].queues[lane_of(message)]) < host.queue_messages_max

    def _stray(self, link: Link, to: LinkEnd, payload: Message | bytes) -> int:
        """Treat a message as a datagram: it may be lost, doubled or delivered out of order. Return
        how many copies of it the caller must send in the usual way.
        """
        assert self.datagrams is not None
        chance = self.random.random()
        if chance < self.datagrams.lost:
            self.counts["strayed"] += 1
            return 0
        chance -= self.datagrams.lost
        if chance < self.datagrams.doubled:
            self.counts["strayed"] += 1
            return 2
        if chance >= self.datagrams.doubled + self.datagrams.strayed:
            return 1
        self.counts["strayed"] += 1
        source = link.other(to.host.node)

        def arrive() -> None:
            is_cut = self._cuts.get((source.host.node, to.host.node))
            if to.is_up and not link.is_broken and not is_cut and to.is_alive:
                self._arrive(to, source, payload)

        self.schedule.after(self._delay_ms() * MS + self.random.random() ** 3 * SECOND, arrive)
        return 0

    def _drop(
        self, link: Link, host: Endpoint, peer: NodeId, message: Message, *, is_full: bool
    ) -> bool:
        """Treat a message as if its queue were full: drop it, return it to the sender or end the
        link. Return False if the message must be sent after all.
        """
        self.counts["dropped"] += 1
        if isinstance(message, Forward):
            self.schedule.after(
                0, self._deliver_later(link.ends[host.node], SendFailed(peer, message))
            )
        elif not isinstance(message, DROPPABLE):
            # For all other messages, a full queue ends the link. This is rare on real links. So if
            # a fault only pretends that the queue is full, send most of these messages.
            if not is_full and self.random.random() < 0.7:
                self.counts["dropped"] -= 1
                return False
            self._break(link, "a queue is full")
        return True

    def _transmit(self, link: Link, to: LinkEnd, lane: Lane) -> None:
        """Schedule one arrival on a lane.

        Each arrival delivers the first message that is left in the queue. So messages arrive in
        the order in which they were sent.
        """
        source = link.other(to.host.node)
        sender = source.host.node
        if self._cuts.get((sender, to.host.node)):
            self._hold_back(to, lane)
            return
        # The messages that have crossed a thin line in one payload arrive together.
        delay_ms = self.profile.delay_ms if link.number in self._ways else self._delay_ms()
        delay_ms += self.distances_ms.get((sender, to.host.node), 0.0)
        arrival_ns = self.schedule.now_ns + int(delay_ms * MS)
        slow_ms = self._slow_ms.get(((sender, to.host.node), lane))
        if slow_ms:
            self.counts["slowed"] += 1
            arrival_ns = max(arrival_ns, to.last_arrival_ns.get(lane, 0)) + int(slow_ms * MS)
        arrival_ns = max(arrival_ns, to.up_ns + 1, to.last_arrival_ns.get(lane, 0) + 1)
        to.last_arrival_ns[lane] = arrival_ns
        speed_ups = to.speed_ups[lane]

        def arrive() -> None:
            if to.speed_ups[lane] != speed_ups:
                return
            is_late = to.lost_after_ns is not None and self.schedule.now_ns > to.lost_after_ns
            is_cut = bool(self._cuts.get((sender, to.host.node)))
            if not to.is_up or is_late or not to.is_alive or (is_cut and link.is_broken):
                self.counts["lost"] += 1
                # When a message is lost, all later messages to this end are lost, too. Both 0 and
                # `_LOSE_ALL` have this effect, but `_LOSE_ALL` also says that the end is down.
                to.lost_after_ns = _LOSE_ALL if to.lost_after_ns == _LOSE_ALL else 0
            elif is_cut:
                self._hold_back(to, lane)  # the cut began while the message was on its way
            else:
                self._arrive(to, source, to.queues[lane].popleft())

        self.schedule.at(arrival_ns, arrive)

    def _hold_back(self, to: LinkEnd, lane: Lane) -> None:
        self.counts["held_back"] += 1
        to.held_back[lane] += 1

    def _arrive(self, to: LinkEnd, source: LinkEnd, payload: Message | bytes) -> None:
        self.counts["delivered"] += 1
        for message in unpack(payload) if isinstance(payload, bytes) else (payload,):
            received = (
                self._with_local_deadline(to, source, message)
                if isinstance(message, Forward)
                else message
            )
            to.host.deliver(Received(source.host.node, received))

    def _with_local_deadline(self, to: LinkEnd, source: LinkEnd, forward: Forward) -> Forward:
        """Convert the deadline of a `Forward` to the receiver's clock.

        The result is too early by the shortest delay of the network, and never too late [I10]. On
        real links it is too early by the travel time of the fastest Ping.
        """
        now_ns = self.schedule.now_ns
        receivers_ns = to.host.oscillator.own_ns(now_ns) - to.booted_ns
        senders_ns = source.host.oscillator.own_ns(now_ns) - source.booted_ns
        ahead_ns = receivers_ns - senders_ns - int(self.profile.delay_ms * MS)
        return structs.replace(forward, deadline_ns=forward.deadline_ns + ahead_ns)

    @staticmethod
    def _deliver_later(end: LinkEnd, event: Event) -> Callable[[], None]:
        def deliver() -> None:
            if end.is_up and end.is_alive:
                end.host.deliver(event)

        return deliver

    # --- ends of links

    def links_up(self) -> Iterator[Pair]:
        """Iterate over the pairs whose link is up at both ends."""
        for pair, link in self._links.items():
            if not link.is_broken and all(end.is_up for end in link.ends.values()):
                yield pair

    def reset(self, one: NodeId, other: NodeId) -> bool:
        """Break a link. Messages on their way may be lost. Return whether there was a link."""
        link = self._links.get(pair_of(one, other))
        if link is None or link.is_broken:
            return False
        self.counts["resets"] += 1
        self._break(link, "reset")
        return True

    def disconnect(self, host: Endpoint, peer: NodeId, reason: str) -> None:
        """Close the link to a peer on a host's request."""
        link = self._links.get(pair_of(host.node, peer))
        if link is not None and not link.is_broken:
            self._break(link, reason)

    def host_down(self, host: Endpoint, notice_ms: float) -> None:
        """End all links of a host whose process has ended. Peers notice within `notice_ms`."""
        for pair, link in list(self._links.items()):
            if host.node in pair:
                link.ends[host.node].is_up = False
                self._break(link, "the peer went away", notice_ms)

    def host_silent(self, host: Endpoint) -> None:
        """End all links of a host that has answered no ping for `timeout_ms`."""
        for pair, link in list(self._links.items()):
            if host.node in pair and not link.is_broken:
                self.counts["link_timeouts"] += 1
                self._break(link, "timeout", 1_000.0)

    def _break(self, link: Link, reason: str, notice_ms: float = 200.0) -> None:
        """End a link.

        Each end notices this after a random time of up to `notice_ms`. Until then it may still
        receive some of the messages that were on their way.
        """
        if link.is_broken:
            return
        link.is_broken = True
        for end in link.ends.values():
            noticed_ns = self.schedule.now_ns + int(self.random.random() * notice_ms * MS)
            end.lost_after_ns = self.schedule.now_ns + int(
                self.random.random() * (noticed_ns - self.schedule.now_ns)
            )
            self.counts["lost"] += sum(end.held_back.values())
            self.schedule.at(noticed_ns, self._peer_down(link, end, reason))

    def _peer_down(self, link: Link, end: LinkEnd, reason: str) -> Callable[[], None]:
        node, peer = end.host.node, link.other(end.host.node).host.node

        def go_down() -> None:
            if end.is_up and end.is_alive:
                end.is_up = False
                end.host.deliver(PeerDown(peer, reason))
            end.is_up = False
            end.lost_after_ns = _LOSE_ALL
            if all(side.lost_after_ns == _LOSE_ALL for side in link.ends.values()):
                self._end_link(pair_of(node, peer), link)

        return go_down

    def _end_link(self, pair: Pair, link: Link) -> None:
        del self._links[pair]
        self._ways.pop(link.number, None)
        for end in link.ends.values():
            other = link.other(end.host.node).host
            if self._wanted.get((end.host.node, other.url)) == end.host.life:
                self._dial_later(end.host, other.url, 50 + 450 * self.random.random())

    # --- cuts and slow links

    def cut(self, directions: list[Direction]) -> None:
        """Hold back all bytes in these directions until `heal`."""
        for direction in directions:
            self._cuts[direction] = self._cuts.get(direction, 0) + 1
            if self._cuts[direction] == 1:
                self._time_out_later(direction)

    def _time_out_later(self, direction: Direction) -> None:
        heals = self._heals.get(direction, 0)
        cut_link = self._links.get(pair_of(*direction))

        def time_out() -> None:
            link = self._links.get(pair_of(*direction))
            if self._heals.get(direction, 0) == heals and link is cut_link and link is not None:
                if not link.is_broken:
                    self.counts["link_timeouts"] += 1
                    self._note(f"link timeout {direction[0].hex()[:4]} -> {direction[1].hex()[:4]}")
                self._break(link, "timeout", 1_000.0)

        self.schedule.after(self.profile.timeout_ms * MS, time_out)

    def heal(self, directions: list[Direction]) -> None:
        """Let bytes pass again. Those that a cut has held back now arrive, in order."""
        for direction in directions:
            self._cuts[direction] -= 1
            if self._cuts[direction]:
                continue
            del self._cuts[direction]
            self._heals[direction] = self._heals.get(direction, 0) + 1
            link = self._links.get(pair_of(*direction))
            if link is not None and not link.is_broken:
                end = link.ends[direction[1]]
                held_back, end.held_back = end.held_back, dict.fromkeys(Lane, 0)
                for lane, arrivals in held_back.items():
                    for _ in range(arrivals):
                        self._transmit(link, end, lane)

    def is_cut(self) -> bool:
        """Return whether any direction is cut now."""
        return bool(self._cuts)

    def is_disturbed(self, pair: Pair) -> bool:
        """Return whether a fault holds back, delays or loses messages of a link.

        A link that is only slow for chunks has no fault.
        """
        is_thin = self.line_of(*pair) is not None
        return bool(is_thin or self.drop_chance or self.datagrams) or any(
            direction in self._cuts or self._slow_ms.get((direction, lane))
            for direction in (pair, pair[::-1])
            for lane in (Lane.CONTROL, Lane.DATA)
        )

    @contextmanager
    def cut_during(self, directions: list[Direction]) -> Iterator[None]:
        """Cut these directions while a `with` block runs."""
        self.cut(directions)
        yield
        self.heal(directions)

    def slow(
        self,
        directions: list[Direction],
        message_ms: float,
        lanes: Iterable[Lane] = tuple(Lane),
    ) -> None:
        """Delay each message in these directions by `message_ms`; 0 ends the delay.

        Each message of a lane waits until the previous message has arrived, so the delays add up.
        When the delay ends, the messages that still wait travel at full speed.
        """
        for direction in directions:
            for lane in lanes:
                was_slow = self._slow_ms.get((direction, lane))
                self._slow_ms[direction, lane] = message_ms
                link = self._links.get(pair_of(*direction))
                if was_slow and not message_ms and link is not None and not link.is_broken:
                    self._speed_up(link, link.ends[direction[1]], lane)

    def _speed_up(self, link: Link, to: LinkEnd, lane: Lane) -> None:
        """Cancel the arrivals that are scheduled on a lane, and schedule them again."""
        to.speed_ups[lane] += 1
        to.last_arrival_ns[lane] = 0
        for _ in range(len(to.queues[lane]) - to.held_back[lane]):
            self._transmit(link, to, lane)
