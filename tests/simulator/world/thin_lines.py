"""Thin lines between members: a bottleneck with a deep buffer, and the links that share it.

Decides: when a payload has passed the line of a node. The real `SendLanes` decide what is sent.
Keeps true: a line is one queue for each direction, and loses nothing. Nothing overtakes in it.
In and out: messages in; the same messages and their fragments out. `network.py` then adds its own
delays and faults.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from kvp2p.core.data.messages import Lane, LaneFragment, Message, lane_of
from kvp2p.core.wire.mesh_codec import encode_message, unpack_link
from kvp2p.core.wire.mesh_format import Credit, LinkMessage, Ping, Pong, Receipt, ReceiptRequest
from kvp2p.net.clocks import MonotonicClock
from kvp2p.net.members.flow_control import FragmentJoiner, SendLanes
from kvp2p.net.members.link import SEND_WAITS_ABOVE_BYTES
from tests.simulator.world.network_links import Endpoint
from tests.simulator.world.virtual_time import MS, SECOND, Schedule

ONE_WAY_MS: Final = 300
# A record of TLS 1.3 adds 22 bytes, and IPv4 and TCP with timestamps add 52 to each packet.
_RECORD_BYTES: Final = 22
_PACKET_HEAD_BYTES: Final = 52
_PACKET_BYTES: Final = 1_448


@dataclass(slots=True)
class Line:
    """One direction of the line of a node."""

    bytes_per_s: int
    carried_bytes: int = 0
    free_ns: int = 0  # when its queue will be empty

    def carry(self, size: int, now_ns: int) -> int:
        """Queue the bytes of one write to a socket, and return when they arrive."""
        size += _RECORD_BYTES + _PACKET_HEAD_BYTES * (1 + size // _PACKET_BYTES)
        self.carried_bytes += size
        self.free_ns = max(self.free_ns, now_ns) + size * SECOND // self.bytes_per_s
        return self.free_ns + ONE_WAY_MS * MS


class _SenderClock(MonotonicClock):
    def __init__(self, host: Endpoint, schedule: Schedule) -> None:
        self._host = host
        self._schedule = schedule

    def mono_ns(self) -> int:
        return self._host.oscillator.own_ns(self._schedule.now_ns) - self._host.booted_ns


class PacedWay:
    """One direction of a link over a line. `back` is the other direction."""

    back: PacedWay

    def __init__(
        self,
        schedule: Schedule,
        sender: Endpoint,
        line: Line,
        is_open: Callable[[], bool],
        deliver: Callable[[Message], None],
    ) -> None:
        self._schedule = schedule
        self._line = line
        self._is_open = is_open
        self._deliver = deliver
        self._lanes = SendLanes(_SenderClock(sender, schedule))
        self._fragments = FragmentJoiner()
        self._is_flushing = False
        self._is_pinging = False

    def has_room(self, message: Message) -> bool:
        """Return whether the next message of a long answer would be queued without waiting."""
        return self._lanes.waiting_bytes(lane_of(message)) <= SEND_WAITS_ABOVE_BYTES

    def send(self, message: Message) -> bool:
        """Queue a message. Return False if its lane is full."""
        if not self._is_pinging:
            self._is_pinging = True
            self._schedule.after(SECOND, self._ping)
        return self._push(message)

    def _ping(self) -> None:
        self._is_pinging = False
        self._push(Ping(0))

    def _push(self, message: Message | LinkMessage) -> bool:
        self._flush_soon()
        return self._lanes.push(message, encode_message(message))

    def _flush_soon(self) -> None:
        if not self._is_flushing:
            self._is_flushing = True
            self._schedule.after(0, self._flush)

    def _flush(self) -> None:
        self._is_flushing = False
        while self._is_open() and (outgoing := self._lanes.next_payload()) is not None:
            lane, _, payload = outgoing
            arrival_ns = self._line.carry(len(payload), self._schedule.now_ns)
            self._schedule.at(arrival_ns, partial(self._arrive, lane, payload))

    def _arrive(self, lane: Lane, payload: bytes) -> None:
        if not self._is_open():
            return
        if lane is not Lane.CONTROL:
            self._lanes.restore_credit(Credit(lane, len(payload)))
            self._flush_soon()
        for message in unpack_link(payload):
            match message:
                case Ping():
                    self.back._push(Pong(0, self._schedule.now_ns))
                case ReceiptRequest():
                    self.back._push(Receipt())
                case Receipt():
                    self.back._lanes.on_confirmed()
                    self.back._flush_soon()
                case Pong() | Credit():
                    pass
                case LaneFragment():
                    for part in self._fragments.add(message):
                        self._deliver(part)
                case _:
                    self._deliver(message)
