"""Two `LinkFlow`s, and the payloads between them."""

from random import Random

import pytest

from kvp2p.core.data.row import chunk_id
from kvp2p.core.edges import messages
from kvp2p.core.edges.events import Arrived, Progress
from kvp2p.core.edges.link_flow import FRAGMENT_BYTES_MIN, EdgeLane, LinkFlow, lane_of
from kvp2p.core.edges.messages import Confirm, EdgeMessage, Fragment, Part, Push, encode
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import VERSION_ZERO
from kvp2p.core.limits import EDGE_MESSAGE_BYTES_MAX
from kvp2p.core.wire.send_window import WINDOW_BYTES_MIN
from tests.simulator.world.virtual_time import MS, SECOND

LARGE = Random(0).randbytes(100_000)


class Link:
    def __init__(self) -> None:
        self.sender, self.receiver = LinkFlow(1), LinkFlow(1)
        self.now_ns = 0
        self.has_moved = False  # the sender has got Progress
        self.arrived: list[EdgeMessage] = []

    def push(self, *sent: EdgeMessage) -> None:
        for message in sent:
            self.sender.push(message, encode(message), self.now_ns)

    def round_trip(self, *, is_closing: bool = False) -> int:
        """Return the bytes that were sent."""
        payloads = self.sender.take(self.now_ns, is_closing=is_closing)
        for payload in payloads:
            event = self.receiver.receive(payload, EDGE_MESSAGE_BYTES_MAX, self.now_ns)
            if isinstance(event, Arrived):
                self.arrived.append(event.message)
        for payload in self.receiver.take(self.now_ns):
            self.to_sender(payload)
        return sum(map(len, payloads))

    def to_sender(self, payload: bytes) -> None:
        event = self.sender.receive(payload, EDGE_MESSAGE_BYTES_MAX, self.now_ns)
        self.has_moved |= isinstance(event, Progress)

    def drain(self) -> list[EdgeMessage]:
        while self.round_trip():
            pass
        assert self.sender.queued_bytes == 0
        return self.arrived


def test_writes_and_deltas_pass_slices_and_parts_that_have_begun() -> None:
    link = Link()
    miss = messages.Slice(chunk_id(b""), 0, len(LARGE), LARGE, request=1)
    response = messages.WriteResponse(1, b"")
    link.push(Part(LARGE), messages.UploadEnd(1))
    assert link.round_trip() < WINDOW_BYTES_MIN + 100
    link.push(miss, Push(LARGE), messages.More(), response)
    passed = [response, Push(LARGE), messages.More(), miss, Part(LARGE), messages.UploadEnd(1)]
    assert link.drain() == passed


def test_delta_does_not_pass_system_rows() -> None:
    first = messages.PartRequest(None, VERSION_ZERO)
    assert lane_of(first.answer(b"")) is lane_of(Push(b"")) is EdgeLane.DELTAS


def test_heartbeats_are_sent_whole_and_are_never_confirmed() -> None:
    flow, heartbeat = LinkFlow(1), Push(bytes(120))
    for second in range(0, 200, 2):
        flow.push(heartbeat, encode(heartbeat), second * SECOND)
        assert flow.take(second * SECOND) == [encode(heartbeat)]


def test_small_messages_wait_for_the_window_too() -> None:
    link = Link()
    link.push(*[Push(bytes(100))] * 1_000)
    assert link.round_trip() < WINDOW_BYTES_MIN + 2 * FRAGMENT_BYTES_MIN
    assert not link.sender.is_congested(5 * SECOND)
    assert link.sender.is_congested(6 * SECOND)
    assert len(link.drain()) == 1_000
    assert not link.sender.is_congested(6 * SECOND)


@pytest.mark.parametrize(
    ("request_", "deltas"),
    [
        (messages.Graft(None, is_once=True), [Push(LARGE), Push(b"next")]),
        (messages.Graft(None), [Push(LARGE)]),
        (messages.Prune(), []),
    ],
    ids=["pull", "graft", "prune"],
)
def test_deltas_that_are_no_longer_wanted_are_dropped(
    request_: EdgeMessage, deltas: list[Push]
) -> None:
    link = Link()
    link.push(Push(LARGE), Push(b"next"), messages.Lacks())
    link.round_trip()
    link.to_sender(encode(request_))
    assert link.drain() == [*deltas, messages.Lacks()]
    link.to_sender(encode(request_))
    link.push(Push(LARGE))
    assert link.drain()[-1] == Push(LARGE)


def test_urgent_messages_do_not_wait_at_the_end_of_a_link() -> None:
    link = Link()
    urgent: list[EdgeMessage] = [messages.WriteResponse(1, LARGE), messages.Goodbye("", "bye")]
    link.push(Part(LARGE), *urgent)
    link.round_trip(is_closing=True)
    assert link.arrived == urgent


def test_progress_tells_how_long_a_message_is_arriving() -> None:
    link = Link()
    assert link.receiver.progress(0) == Progress(1, 0)
    link.push(Part(LARGE))
    link.now_ns = 100 * MS
    link.round_trip()
    events = [link.receiver.progress(ms * MS) for ms in (200, 900, 1_000)]
    assert events == [None, Progress(1, 800), None]
    assert link.has_moved


def test_confirmed_small_messages_are_no_progress() -> None:
    link = Link()
    link.push(*[messages.Renew()] * 10_000)
    link.drain()
    assert not link.has_moved


@pytest.mark.parametrize(
    ("frames", "reason"),
    [
        ([Confirm()], "not sent"),
        ([Fragment(0, b"", is_last=True)], "has not begun"),
        ([Fragment(0, b"a", is_last=False)], "a fragment has under"),
        ([Fragment(0, LARGE, is_last=False)] * 4, "a message has over"),
        ([Fragment(0, encode(Confirm()), is_last=True)], "invalid"),
        ([Fragment(len(EdgeLane), LARGE, is_last=False)], "invalid"),
    ],
    ids=["confirmation", "withdrawal", "tiny", "large", "nested", "lane"],
)
def test_invalid_frames_are_rejected(frames: list[object], reason: str) -> None:
    link = Link()
    for frame in frames[:-1]:
        link.to_sender(encode(frame))
    with pytest.raises(RemoteProtocolError, match=reason):
        link.to_sender(encode(frames[-1]))
