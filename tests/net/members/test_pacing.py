"""Links on thin lines: the window, fragments, and the messages that pass them."""

import pytest

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import (
    FIRST_REPAIR,
    Append,
    ChunkPart,
    Digest,
    Forward,
    Heartbeat,
    Lane,
    LaneFragment,
    Message,
    ReleaseChunks,
    SnapshotPart,
    lane_of,
)
from kvp2p.core.data.operations import Put
from kvp2p.core.data.row import ChunkId
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import VERSION_ZERO, NamespaceId
from kvp2p.core.limits import CHUNK_PART_BYTES
from kvp2p.core.wire.mesh_codec import encode_message, unpack_link
from kvp2p.core.wire.mesh_format import (
    ELEMENT_BYTES_MAX,
    LINK_MESSAGES,
    Credit,
    LinkMessage,
    Ping,
    ReceiptRequest,
)
from kvp2p.core.wire.send_window import WINDOW_BYTES_MIN
from kvp2p.net.clocks import MonotonicClock
from kvp2p.net.members.flow_control import FragmentJoiner, SendLanes

MS = 1_000_000
PART = ChunkPart(ChunkId(bytes(32)), 0, CHUNK_PART_BYTES, bytes(CHUNK_PART_BYTES))
ROWLESS = SnapshotPart(1, None, None, (), VERSION_ZERO)


def write(size: int, deadline_ms: int = 1_000_000) -> Forward:
    return Forward(1, 1, deadline_ms * MS, (Put(NamespaceId(bytes(16)), b"k", bytes(size)),))


class Sender(MonotonicClock):
    """The lanes of a link, their clock, and a peer that confirms when the test says so."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.lanes = SendLanes(self)
        self.received: list[Message | LinkMessage] = []
        self._joiner = FragmentJoiner()
        self._requests = 0

    def mono_ns(self) -> int:
        return self.now_ms * MS

    def send(self, *messages: Message | LinkMessage) -> int:
        """Queue messages, send all that the window allows, and return its bytes."""
        for message in messages:
            assert self.lanes.push(message, encode_message(message))
        sent_bytes = 0
        while (outgoing := self.lanes.next_payload()) is not None:
            lane, _, payload = outgoing
            sent_bytes += len(payload)
            if lane is not Lane.CONTROL:
                self.lanes.restore_credit(Credit(lane, len(payload)))
            for part in unpack_link(payload):
                self._requests += isinstance(part, ReceiptRequest)
                self.received += (
                    self._joiner.add(part) if isinstance(part, LaneFragment) else [part]
                )
        return sent_bytes

    def round_trip(self, took_ms: int) -> int:
        """Confirm all payloads after a time, and return the bytes that are sent then."""
        self.now_ms += took_ms
        for _ in range(self._requests):
            self.lanes.on_confirmed()
        self._requests = 0
        return self.send()

    def drain(self, round_trip_ms: int) -> None:
        while self.round_trip(round_trip_ms):
            pass

    def whole(self) -> list[Message | LinkMessage]:
        return [
            part for part in self.received if not isinstance(part, (LaneFragment, *LINK_MESSAGES))
        ]


def test_window_stays_small_on_a_full_line_and_grows_on_one_with_room() -> None:
    thin, wide = Sender(), Sender()
    for sender in (thin, wide):
        assert WINDOW_BYTES_MIN * 0.9 < sender.send(*[PART] * 30) <= WINDOW_BYTES_MIN
    assert max(thin.round_trip(2_000) for _ in range(8)) <= WINDOW_BYTES_MIN
    assert max(wide.round_trip(600) for _ in range(8)) > 20 * WINDOW_BYTES_MIN


def test_link_that_was_fast_sends_a_whole_write_at_once_after_a_pause() -> None:
    sender = Sender()
    sender.send(write(190_000), write(190_000))
    sender.drain(40)
    sender.now_ms += 60_000
    assert sender.send(write(190_000)) > 190_000
    sender.drain(5_000)  # the line has become thin
    sender.now_ms += 60_000
    assert sender.send(write(190_000)) <= WINDOW_BYTES_MIN


def test_small_writes_never_wait_for_a_confirmation_that_is_not_due() -> None:
    sender = Sender()
    for count in range(1, 100):
        sender.send(write(1_000))
        assert len(sender.whole()) == count
        sender.round_trip(1)
        sender.now_ms += 10_000


def test_write_passes_a_part_of_a_snapshot_and_a_chunk_that_have_begun() -> None:
    sender = Sender()
    part = SnapshotPart(1, None, None, (), VERSION_ZERO, chunks=((PART.chunk, PART.data),))
    sender.send(PART)
    sender.send(part)
    sender.round_trip(2_000)
    sender.send(write(100))
    sender.round_trip(2_000)
    assert sender.whole() == [write(100)]
    sender.drain(2_000)
    assert sender.whole() == [write(100), part, PART]


def test_part_of_a_repair_keeps_its_place_among_the_entries() -> None:
    assert lane_of(ROWLESS) is Lane.SNAPSHOTS
    assert lane_of(SnapshotPart(FIRST_REPAIR, None, None, (), VERSION_ZERO)) is Lane.DATA


@pytest.mark.long
def test_payload_ends_inside_a_message_while_more_is_waiting() -> None:
    for size in range(200, 400):  # with some of these, a message ends where a payload is full
        sender = Sender()
        sender.send(*[write(size)] * 200)
        for _ in range(4):
            last = sender.received[-1]
            assert isinstance(last, LaneFragment), size
            assert not last.is_last
            sender.round_trip(2_000)


def test_forward_that_expires_after_its_first_fragments_is_cancelled() -> None:
    sender = Sender()
    sender.send(write(100_000, deadline_ms=3_000), ReleaseChunks(1))
    sender.round_trip(2_000)
    assert sender.round_trip(2_000) < 100
    assert sender.received[-2:] == [LaneFragment(Lane.DATA, True, b""), ReleaseChunks(1)]
    assert sender.whole() == [ReleaseChunks(1)]


def test_probes_that_wait_one_behind_the_other_become_one() -> None:
    sender = Sender()
    probes = [
        Append(1, number, VERSION_ZERO, LogEntry(VERSION_ZERO, VERSION_ZERO)) for number in range(6)
    ]
    first = write(20_000)
    sender.send(first, *probes[:3], ReleaseChunks(1), *probes[3:])
    while not sender.lanes.is_empty:
        sender.round_trip(2_000)
    assert sender.whole() == [first, probes[2], ReleaseChunks(1), probes[5]]


def test_ping_passes_a_full_window() -> None:
    sender = Sender()
    sender.send(PART)
    sender.send(ReleaseChunks(1), Ping(1))
    assert (sender.received[-1], sender.whole()) == (Ping(1), [])


def test_slow_link_sends_only_the_latest_heartbeat_and_one_digest_a_second() -> None:
    sender = Sender()
    sender.send(PART)
    sender.now_ms += 1_000
    beats = [Heartbeat(1, number, VERSION_ZERO, True) for number in range(3)]
    sender.send(*beats, Digest(term=1), Digest(term=2))
    sender.round_trip(1_000)
    assert sender.whole() == [beats[-1], Digest(term=2)]
    sender.send(Digest(term=3))
    sender.round_trip(600)
    assert Digest(term=3) not in sender.whole()
    sender.round_trip(600)
    assert sender.whole()[-1] == Digest(term=3)


def test_held_digest_does_not_follow_a_newer_one_when_the_link_is_fast_again() -> None:
    sender = Sender()
    sender.send(PART, PART)
    sender.round_trip(600)
    sender.send(Digest(term=1))
    sender.round_trip(600)
    sender.send(Digest(term=2))
    sender.round_trip(10)
    sender.send(Digest(term=3))
    sender.drain(2_000)
    assert [part.term for part in sender.whole() if isinstance(part, Digest)] == [1, 3]


def test_confirmation_that_was_not_requested_is_rejected() -> None:
    with pytest.raises(RemoteProtocolError, match="not requested"):
        SendLanes().on_confirmed()


BAD_FRAGMENTS = {
    "another lane": ([encode_message(PART)], "another lane"),
    "a ping": ([encode_message(Ping(1))], "another lane"),
    "a fragment": ([encode_message(LaneFragment(Lane.DATA, True, b""))], "another lane"),
    "two messages": ([encode_message(ReleaseChunks(1))] * 2, ""),
    "too long": ([bytes(ELEMENT_BYTES_MAX), b"x"], "is over"),
}


@pytest.mark.parametrize(("pieces", "expected"), BAD_FRAGMENTS.values(), ids=BAD_FRAGMENTS.keys())
def test_invalid_message_in_fragments_is_rejected(pieces: list[bytes], expected: str) -> None:
    joiner = FragmentJoiner()
    for piece in pieces[:-1]:
        joiner.add(LaneFragment(Lane.DATA, False, piece))
    with pytest.raises(RemoteProtocolError) as raised:
        joiner.add(LaneFragment(Lane.DATA, True, pieces[-1]))
    assert expected in str(raised.value)
