"""A link: an open, authenticated connection to a peer, with lanes, credit and a heartbeat.

Votes, log entries, snapshots and large values share one connection, and a vote must not wait behind
a snapshot (head-of-line blocking). So the link multiplexes *lanes* with priorities, and sends their
messages in *payloads* of a limited size. Credit-based flow control keeps a sender from filling the
memory of its peer (`flow_control.py`). A heartbeat detects a dead peer. `PeerClock` translates the
deadlines of the peer to the local clock.

Keeps true:
* All queues are limited, and a slow peer does not delay other peers [I9]. A control message has to
  wait for at most one payload of other messages.
* After its end, a link gives the host no more messages, not even those that had arrived
  before [I10]. Otherwise a forwarded write could be applied after its sender has reported
  *unknown*.
In and out: `Message` values in both directions, in order within a lane. When the link ends, the
last messages may be lost. The host also gets the fragments of a message that the peer has cut.

`run` has three tasks:

* The reader offers received messages to the host, or else puts them into limited queues. It never
  waits for the host, because trio-websocket stops answering websocket pings when three messages
  are unread.
* The writer sends one payload at a time, as `flow_control.py` has composed it. While it has nothing
  to do, `flush` sends a payload without waking it.
* The heartbeat sends a ping every `ping_interval_ms` while the host sends messages, and closes the
  link when the peer was silent for `link_timeout_ms`. The peer counts as silent if in this time
  neither a complete payload nor LINK_PROGRESS_BYTES_MIN of an incomplete payload has arrived. So a
  link over a slow line stays open, but the link to a peer that sends only a few bytes is closed.

A link on which the host sends nothing is *quiet*. The quiet links of a node share one ping in each
`ping_interval_ms`, so their cost does not grow with their number. Silence counts only from one
interval before an unanswered ping. A ping is sent with the first message on a quiet link.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

import trio
from msgspec import structs

from kvp2p.core.data.messages import Forward, Lane, LaneFragment, Message, lane_of
from kvp2p.core.errors import LinkClosed, RemoteProtocolError
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import MESH_MESSAGE_BYTES_MAX
from kvp2p.core.wire.mesh_codec import encode_message, unpack_link
from kvp2p.core.wire.mesh_format import (
    LINK_MESSAGES,
    Credit,
    LinkMessage,
    Ping,
    Pong,
    Receipt,
    ReceiptRequest,
)
from kvp2p.net.clocks import MONOTONIC_CLOCK, MonotonicClock, Reading
from kvp2p.net.members.flow_control import FragmentJoiner, ReceiveLanes, SendLanes, may_fail
from kvp2p.net.members.mesh_settings import MeshSettings
from kvp2p.net.websocket_transport import CLOSE_GRACE_SECONDS, CODE_NORMAL, CODE_PROTOCOL_ERROR

# A peer that sends no whole payload for 5 s counts as silent, unless this many bytes of an
# unfinished one have arrived. Payloads are so long only if the line was faster before. Guess.
LINK_PROGRESS_BYTES_MIN: Final = 16 * 1024
# `send` waits while more bytes than this are queued in the lane. `send` is for the messages of long
# answers. They must not fill the queue, because `try_send` needs room in it.
SEND_WAITS_ABOVE_BYTES: Final = 2 * MESH_MESSAGE_BYTES_MAX
_PINGS_REMEMBERED: Final = 16
# After this many intervals without a ping, a Forward waits for a Pong. With an older Pong, its
# translated deadline would be much too early (`PeerClock`).
_STALE_INTERVALS: Final = 3
_DIVERGENCE_DIVISOR: Final = 5  # two clocks diverge by at most a fifth of the time, see `PeerClock`


class Pipe(Protocol):
    """The connection that a link uses. `Transport` in `websocket_transport.py` implements it."""

    @property
    def received_bytes(self) -> int:
        """The number of received bytes, including those of incomplete payloads."""

    def send_nowait(self, payload: bytes) -> bool:
        """Return whether a payload could be sent at once. If not, pass it to `send` next."""

    async def send(self, payload: bytes) -> None:
        """Send one payload. Raises LinkClosed."""

    async def receive_into(self, take: Callable[[bytes], None]) -> None:
        """Call `take` with each payload until the connection ends.

        Raises LinkClosed, RemoteProtocolError, or the error that `take` has raised.
        """

    async def close(self, code: int = CODE_NORMAL, reason: str = "") -> None:
        """Close the connection, by force if the peer does not cooperate."""


class Encoder:
    """Encodes messages. An entry is often sent to several peers in a row, so the encoder keeps the
    last result and does not encode the same message again.
    """

    __slots__ = ("_element", "_message")

    def __init__(self) -> None:
        self._message: Message | None = None
        self._element = b""

    def encode(self, message: Message) -> bytes:
        """Return the encoded message. Raises LocalProtocolError when peers would reject it."""
        if message is not self._message:
            self._element = encode_message(message)
            self._message = message
        return self._element


@dataclass(slots=True)
class Traffic:
    """What a link has sent and received in one lane. Websocket headers are not counted."""

    sent_messages: int = 0
    sent_bytes: int = 0
    received_messages: int = 0
    received_bytes: int = 0
    dropped_messages: int = 0  # rejected by `try_send` because the lane was full


class Link:
    """A link to one peer. When it ends, `ended` is set and `reason` says why.

    Messages that arrive while a task waits in `receive` are first passed to `offer`. If that
    returns True, they count as processed, and the task sleeps on. `count_links` returns how many
    links this node has.
    """

    def __init__(
        self,
        peer: NodeId,
        pipe: Pipe,
        settings: MeshSettings,
        encoder: Encoder | None = None,
        acceptance: bytes | None = None,
        clock: MonotonicClock = MONOTONIC_CLOCK,
        count_links: Callable[[], int] = lambda: 1,
    ) -> None:
        self.peer = peer
        self.ended = trio.Event()
        self.reason: str | None = None
        self.traffic = {lane: Traffic() for lane in Lane}
        self.rtt_ms: float | None = None
        self.offer: Callable[[list[Message]], bool] = lambda _: False
        self._pipe = pipe
        self._settings = settings
        self._encoder = encoder or Encoder()
        # The `accept` message of the handshake, if this node has to send it. The writer sends it
        # before all other messages.
        self._acceptance = acceptance
        self._close_code = CODE_NORMAL
        self._monotonic_clock = clock
        self._outgoing = SendLanes(clock)
        self._incoming = ReceiveLanes()
        self._fragments = FragmentJoiner()
        self._begun: bytes | None = None  # the payload that the writer must complete
        # the writer waits here until something may be sent
        self._can_send = trio.lowlevel.ParkingLot()
        self._room = trio.lowlevel.ParkingLot()  # `send` waits here until a lane has room
        self._arrival = trio.lowlevel.ParkingLot()  # `receive` waits here for messages
        self._written = trio.Event()  # set when the writer has ended
        self._received_at = trio.current_time()
        self._received_bytes = 0  # the value of `Pipe.received_bytes` at `_received_at`
        self._peer_clock = PeerClock(clock)
        # for each unanswered ping: when it was sent, by trio's clock and by the monotonic clock
        self._pings: dict[int, tuple[float, Reading]] = {}
        self._count_links = count_links
        self._interval = settings.ping_interval_ms / 1_000
        self._pinged_at = -math.inf
        self._asked_at: float | None = None  # the first ping since the peer's last payload
        self._is_used = False  # the host has sent a message since the last ping
        self._is_quiet = False  # the heartbeat has left out a ping
        self._awaits_pong = True  # no message is delivered before the next Pong
        self._last_ping = 0
        self._last_pong = 0
        self._answer = trio.lowlevel.ParkingLot()  # `answers` waits here for a Pong

    async def run(self) -> None:
        """Serve the link until it ends, then close the connection. An error that the peer causes
        ends the link and is not raised.
        """
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._read)
                nursery.start_soon(self._write)
                nursery.start_soon(self._heartbeat)
                await self.ended.wait()
                # Let the writer finish its payload. After an incomplete payload, no websocket close
                # message can be sent, and the peer would not learn why the link has ended.
                self._can_send.unpark_all()
                with trio.move_on_after(CLOSE_GRACE_SECONDS):
                    await self._written.wait()
                nursery.cancel_scope.cancel()
        finally:
            self.close("this node is stopping")
            await self._pipe.close(self._close_code, self.reason or "")

    def close(self, reason: str) -> None:
        """End the link and drop its queued messages. Later calls do not change the reason."""
        if self.reason is None:
            self.reason = reason
            self.ended.set()
            self._room.unpark_all()
            self._arrival.unpark_all()
            self._answer.unpark_all()

    async def answers(self, within_seconds: float) -> bool:
        """Send a ping, and return whether the peer answers it in time. Return False as soon as the
        link ends.
        """
        await trio.lowlevel.checkpoint()
        self._ping()
        ping = self._last_ping
        with trio.move_on_after(within_seconds):
            while self.reason is None and self._last_pong < ping:
                await self._answer.park()
        return self.reason is None and self._last_pong >= ping

    def try_send(self, message: Message) -> bool:
        """Call `queue`, and let the writer send the message."""
        self._can_send.unpark()
        return self.queue(message)

    def queue(self, message: Message) -> bool:
        """Queue a message for `flush`. Return False when its lane is full or the link has ended.

        A full lane rejects a Forward and the messages of DROPPABLE. For any other message it ends
        the link, so that both nodes notice the loss. A Forward that is still queued at its deadline
        is dropped.
        """
        element = self._encoder.encode(message)
        if self.reason is not None:
            return False
        self._use()
        if not self._outgoing.push(message, element):
            lane = lane_of(message)
            self.traffic[lane].dropped_messages += 1
            if not may_fail(message):
                self.close(f"the peer reads {lane.name.lower()} messages too slowly")
            return False
        return True

    def flush(self) -> None:
        """Send the queued messages: one payload at once if possible, and the rest by the writer."""
        # Send only while the link is open and its writer waits. A busy writer sends them itself.
        if self._can_send and self.reason is None:
            self._send_next()
            if self._begun is not None or not self._outgoing.is_empty:
                self._can_send.unpark()

    async def send(self, message: Message) -> None:
        """Queue a message. First wait while over SEND_WAITS_ABOVE_BYTES are queued in its lane.

        Raises LinkClosed.
        """
        element = self._encoder.encode(message)
        lane = lane_of(message)
        await trio.lowlevel.checkpoint()
        while self.reason is None and self._outgoing.waiting_bytes(lane) > SEND_WAITS_ABOVE_BYTES:
            await self._room.park()
        if self.reason is not None:
            raise LinkClosed(self.reason)
        self._use()
        is_queued = self._outgoing.push(message, element)
        assert is_queued, "`send` has waited until the lane has room for any message"
        self._can_send.unpark()

    def _use(self) -> None:
        if self._is_quiet:
            self._ping()
        else:
            self._is_used = True

    async def receive(self) -> list[Message]:
        """Wait for messages and return all that have arrived, control first. Raises LinkClosed.

        Only one task may call this, and only after it has processed the messages of the previous
        call, because each call gives the peer credit for the messages of the previous call.

        No message is returned before the first Pong has arrived. Without a Pong, the deadlines of
        Forwards cannot be translated to the local clock [I10].
        """
        while self.reason is None:
            messages = [] if self._awaits_pong else self._incoming.take()
            for credit in self._incoming.credit_due():
                self._push_control(credit)
            if messages:
                return self._with_local_deadlines(messages)
            await self._arrival.park()
        raise LinkClosed(self.reason)

    def _with_local_deadlines(self, messages: list[Message]) -> list[Message]:
        return [
            structs.replace(message, deadline_ns=self._peer_clock.to_local(message.deadline_ns))
            if isinstance(message, Forward)
            else message
            for message in messages
        ]

    async def _read(self) -> None:
        try:
            await self._pipe.receive_into(self._process_payload)
        except RemoteProtocolError as error:
            self._close_code = CODE_PROTOCOL_ERROR
            self.close(f"protocol error: {error}")
        except LinkClosed as error:
            self.close(str(error))

    def _process_payload(self, payload: bytes) -> None:
        self._received_at = trio.current_time()
        self._asked_at = None
        self._received_bytes = self._pipe.received_bytes
        messages = unpack_link(payload)
        lane = lane_of(messages[-1])
        traffic = self.traffic[lane]
        traffic.received_messages += len(messages)
        traffic.received_bytes += len(payload)
        control: list[Message] = []
        others: list[Message] = []
        for message in messages:
            own_lane = lane_of(message)
            if others if own_lane is Lane.CONTROL else own_lane is not lane:
                raise RemoteProtocolError(
                    "a payload has messages of several lanes in the wrong order"
                )
            if isinstance(message, LINK_MESSAGES):
                self._process_link_message(message)
            elif own_lane is Lane.CONTROL:
                control.append(message)
            elif type(message) is LaneFragment:
                others += self._fragments.add(message)
            else:
                others.append(message)
        if not (control or others):
            return
        is_stale = self._received_at - self._pinged_at > _STALE_INTERVALS * self._interval
        if is_stale and any(isinstance(message, Forward) for message in others):
            self._awaits_pong = True
            self._ping()
        # While `receive` waits and no Pong is awaited, no earlier message is queued. It does not
        # wait after the end of the link [I10].
        is_next = self._arrival and not self._awaits_pong
        if is_next and self.offer(self._with_local_deadlines(control + others)):
            if others and self._incoming.add_processed(lane, len(payload)):
                self._arrival.unpark()  # `receive` returns the credit
            return
        self._incoming.push(Lane.CONTROL, control, len(payload) if lane is Lane.CONTROL else 0)
        self._incoming.push(lane, others, len(payload))
        if self._arrival:
            self._arrival.unpark()

    def _process_link_message(self, message: LinkMessage) -> None:
        match message:
            case Ping(serial):
                self._push_control(Pong(serial, self._monotonic_clock.mono_ns()))
            case Pong(serial, clock_ns):
                self._process_pong(serial, clock_ns)
            case Credit():
                self._outgoing.restore_credit(message)
                self._can_send.unpark()
            case ReceiptRequest():
                self._push_control(Receipt())
            case Receipt():
                self._outgoing.on_confirmed()
                self._can_send.unpark()

    async def _write(self) -> None:
        try:
            if self._acceptance is not None:
                await self._pipe.send(self._acceptance)
            while self.reason is None or self._begun is not None:
                if self._begun is None and not self._send_next():
                    await self._can_send.park()
                    continue
                if self._begun is not None:
                    await self._pipe.send(self._begun)
                    self._begun = None
                if not self._outgoing.is_empty:
                    await trio.lowlevel.checkpoint()
        except LinkClosed as error:
            self.close(str(error))
        finally:
            self._written.set()

    def _send_next(self) -> bool:
        """Send the next payload, or begin to. Return False if nothing may be sent now."""
        outgoing = self._outgoing.next_payload()
        # `next_payload` may have made room even when it returns None, because it drops messages
        # whose deadline has passed.
        if self._room:
            self._room.unpark_all()
        if outgoing is None:
            return False
        lane, count, payload = outgoing
        traffic = self.traffic[lane]
        traffic.sent_messages += count
        traffic.sent_bytes += len(payload)
        if not self._pipe.send_nowait(payload):
            self._begun = payload
        return True

    async def _heartbeat(self) -> None:
        interval = self._interval
        timeout = self._settings.link_timeout_ms / 1_000
        ping_at = -math.inf
        left_out = 0  # pings, since the last one that this task has sent
        answered_by = trio.current_time() + timeout
        while True:
            if trio.current_time() >= ping_at:
                left_out = left_out + 1 if self._is_quiet else 1
                is_waiting = self._awaits_pong or self._asked_at is not None
                if self._is_used or is_waiting or left_out >= self._count_links():
                    self._ping()
                else:
                    self._is_quiet = True
                ping_at = trio.current_time() + interval
            wake_at = min(ping_at, self._silent_since() + timeout)
            await trio.sleep_until(wake_at)
            now = trio.current_time()
            if now - wake_at > interval:
                # This task woke up much too late, so this process was stopped or busy. Messages of
                # the peer may be waiting in the socket. So do not count the time until now as
                # silence of the peer.
                self._received_at = now
            elif now >= self._silent_since() + timeout:
                # Do not write the condition above as `now - self._received_at >= timeout`. Because
                # of rounding, that could be false at `wake_at`, and the loop would run again and
                # again without sleeping.
                if self._pipe.received_bytes - self._received_bytes >= LINK_PROGRESS_BYTES_MIN:
                    self._received_at = now
                    self._received_bytes = self._pipe.received_bytes
                    continue
                self.close(f"the peer was silent for {timeout:g} s")
                return
            elif now >= answered_by and not self._peer_clock.is_known:
                self.close(f"the peer answered no ping for {timeout:g} s")
                return

    def _silent_since(self) -> float:
        """Return when the peer's silence began, or infinity if no ping waits for an answer."""
        if self._asked_at is None:
            return math.inf
        return max(self._received_at, self._asked_at - self._interval)

    def _ping(self) -> None:
        self._pinged_at = trio.current_time()
        self._is_used = False
        self._is_quiet = False
        if self._asked_at is None:
            self._asked_at = self._pinged_at
        self._last_ping = serial = self._last_ping + 1
        self._pings[serial] = (self._pinged_at, self._monotonic_clock.read())
        # Forget an old ping. Otherwise a peer that answers no pings would make this table grow.
        self._pings.pop(serial - _PINGS_REMEMBERED, None)
        self._push_control(Ping(serial))

    def _process_pong(self, serial: int, clock_ns: int) -> None:
        ping = self._pings.pop(serial, None)
        if ping is not None:
            sent_at, pinged = ping
            self._last_pong = serial
            self._awaits_pong = False
            self._answer.unpark_all()
            self.rtt_ms = (trio.current_time() - sent_at) * 1_000
            self._peer_clock.update(pinged, clock_ns)
            self._arrival.unpark()

    def _push_control(self, message: LinkMessage) -> None:
        if self._outgoing.push(message, encode_message(message)):
            self._can_send.unpark()
        else:
            self.close("the peer reads control messages too slowly")


class PeerClock:
    """Translates deadlines from a peer's CLOCK_MONOTONIC to that of this node, in nanoseconds.

    Keeps true: a translated deadline is not later than the peer's own deadline, except for a moment
    after a hypervisor has paused this machine (see below) [I10]. So the leader does not apply a
    write after the sender has reported *unknown* to its client. A deadline that is too early does
    less harm: at worst, the write fails.

    The local clock shows r0 when this node sends a Ping, and r1 when the Pong arrives. The Pong
    contains s1, the time of the peer's clock when the peer answered. At that moment the local clock
    was between r0 and r1. So the difference between the two clocks has a lower and an upper bound:

        r0 − s1  <=  ours − theirs  <=  r1 − s1

    The greatest r0 − s1 of all pings is the best lower bound. The translated deadline is the peer's
    deadline plus this bound. It is too early by the travel time of the fastest Ping.

    Three things could make a deadline late:

    * The clocks run at different rates. Quartz clocks differ by 0.01 %. A clock that is being
      corrected differs more: 0.05 % with ntpd, up to 8.3 % with chronyd (its maxslewrate). Two such
      clocks diverge by 18 % at most (1.083 / 0.917), so a fifth of the bound's age is subtracted
      from the bound. With one ping each second, this makes a deadline at most 0.2 s earlier, and
      0.6 s on a quiet link. That is little, because a write has 5 s.
    * This machine was suspended. CLOCK_MONOTONIC stops during a suspension, and CLOCK_BOOTTIME
      continues, so their difference shows how long the suspension was. Each translation subtracts
      this time. So the deadlines of messages that waited in kernel buffers meanwhile are correct
      too.
    * A hypervisor paused this machine with all its clocks. The next Pong reveals the pause, because
      its upper bound is below the stored lower bound. The lower bound from this Pong then replaces
      the stored bound. Until this Pong arrives, for three seconds at most, a deadline may be late
      by the length of the pause. (During the pause this node is silent, so after 5 s its peers
      close their links.)

    If the *peer* was suspended, its deadlines become too early. Stopping a process with SIGSTOP
    does no harm, because the clocks of the machine continue.
    """

    __slots__ = ("_bound_ns", "_clock", "_pinged")

    def __init__(self, clock: MonotonicClock = MONOTONIC_CLOCK) -> None:
        self._clock = clock
        self._bound_ns = 0  # a lower bound of the local clock minus the peer's
        # When the Ping that gave `_bound_ns` was sent, by the local clock; None before any Pong.
        self._pinged: Reading | None = None

    @property
    def is_known(self) -> bool:
        """Return whether a Pong has arrived."""
        return self._pinged is not None

    def update(self, pinged: Reading, answered_ns: int) -> None:
        """Process a Pong that has just arrived. Replace the stored bound if the Pong gives a better
        one, or shows that the stored bound is wrong.

        `pinged` is the local clock when the Ping was sent. `answered_ns` is the peer's clock when
        the peer answered.
        """
        now_ns, slept_ns = self._clock.read_for_use()
        new_ns = pinged.mono_ns - answered_ns
        if self._pinged is not None:
            old_bound_ns = _reduced(self._bound_ns, self._pinged, now_ns, slept_ns)
            if _reduced(new_ns, pinged, now_ns, slept_ns) <= old_bound_ns <= now_ns - answered_ns:
                return
        self._bound_ns = new_ns
        self._pinged = pinged

    def to_local(self, peer_ns: int) -> int:
        """Translate a time of the peer's clock to the local clock. The result is never too late."""
        assert self._pinged is not None, "a link delivers no message before its first Pong"
        return peer_ns + _reduced(self._bound_ns, self._pinged, *self._clock.read_for_use())


def _reduced(bound_ns: int, since: Reading, now_ns: int, slept_ns: int) -> int:
    """Return the bound, reduced for its age and for the suspensions since it was measured."""
    return (
        bound_ns
        - (now_ns - since.mono_ns) // _DIVERGENCE_DIVISOR
        - max(0, slept_ns - since.slept_ns)
    )
