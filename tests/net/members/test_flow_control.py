"""The message queues of a link: order, payload sizes, limits and credit."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvp2p.core.data.messages import (
    LANE_OF,
    ChunkPart,
    Lane,
    Message,
    Pull,
    PullEnd,
    PullResult,
    SnapshotPart,
    lane_of,
)
from kvp2p.core.data.row import ChunkId
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import VERSION_ZERO
from kvp2p.core.limits import CHUNK_BYTES, CHUNK_PART_BYTES, MESH_MESSAGE_BYTES_MAX
from kvp2p.core.wire.mesh_codec import encode_message
from kvp2p.core.wire.mesh_format import ELEMENT_BYTES_MAX, Credit, Ping, ReceiptRequest
from kvp2p.net.members.flow_control import (
    CHUNK_PAYLOAD_BYTES_MAX,
    CONTROL_QUEUE_BYTES_MAX,
    CREDIT_BYTES_MAX,
    CREDITS_PER_WINDOW,
    DATA_CREDIT_BYTES_MAX,
    DATA_QUEUE_BYTES_MAX,
    QUEUE_BYTES_MAX,
    SHARED_PAYLOAD_BYTES_MAX,
    ReceiveLanes,
    SendLanes,
)

CONTROL = Pull(VERSION_ZERO, 1)
DATA = PullEnd(VERSION_ZERO, PullResult.SERVED)
EXAMPLES: dict[Lane, Message] = {
    Lane.CONTROL: CONTROL,
    Lane.DATA: DATA,
    Lane.SNAPSHOTS: SnapshotPart(1, None, None, (), VERSION_ZERO),
    Lane.CHUNKS: ChunkPart(ChunkId(bytes(32)), 0, 1, b"x"),
}
RECEIPT_REQUEST = encode_message(ReceiptRequest())

pytestmark = pytest.mark.usefixtures("fast_line")


def push(lanes: SendLanes, lane: Lane, element: bytes) -> bool:
    """Queue bytes as if they were a message of a lane."""
    return lanes.push(EXAMPLES[lane], element)


def test_messages_about_the_link_itself_use_the_control_lane() -> None:
    assert {lane_of(CONTROL), lane_of(Ping(1))} == {Lane.CONTROL}
    assert lane_of(DATA) is LANE_OF[PullEnd] is Lane.DATA


def test_control_is_sent_before_data_and_data_before_chunks() -> None:
    lanes = SendLanes()
    for lane in (Lane.CHUNKS, Lane.DATA, Lane.CONTROL, Lane.CHUNKS, Lane.DATA, Lane.CONTROL):
        assert push(lanes, lane, bytes([lane]))
    assert [lanes.next_payload() for _ in range(3)] == [
        (Lane.DATA, 4, b"\x84\x00\x00\x01\x01"),
        (Lane.CHUNKS, 2, b"\x82\x03\x03"),
        None,
    ]


def test_large_data_message_does_not_share_a_payload_with_control() -> None:
    lanes = SendLanes()
    assert push(lanes, Lane.DATA, bytes(SHARED_PAYLOAD_BYTES_MAX))
    assert push(lanes, Lane.CONTROL, b"\x01")
    assert lanes.next_payload() == (Lane.CONTROL, 1, b"\x81\x01")
    payload_to_send = lanes.next_payload()
    assert payload_to_send is not None
    assert payload_to_send[:2] == (Lane.DATA, 1)


def test_data_in_a_shared_payload_needs_credit_for_the_whole_payload() -> None:
    lanes = SendLanes()
    while lanes._in_flight[Lane.DATA] <= DATA_CREDIT_BYTES_MAX - 250_000:
        push(lanes, Lane.DATA, bytes(200_000))
        lanes.next_payload()
    left = DATA_CREDIT_BYTES_MAX - lanes._in_flight[Lane.DATA]
    push(lanes, Lane.DATA, bytes(left - 1_000))
    lanes.next_payload()
    push(lanes, Lane.DATA, bytes(900))
    push(lanes, Lane.CONTROL, bytes(200))
    payload_to_send = lanes.next_payload()
    assert payload_to_send is not None
    assert payload_to_send[:2] == (Lane.CONTROL, 1)


def test_chunk_payload_holds_one_full_part_or_several_small_ones() -> None:
    part = encode_message(
        ChunkPart(
            ChunkId(bytes(32)), CHUNK_BYTES - CHUNK_PART_BYTES, CHUNK_BYTES, bytes(CHUNK_PART_BYTES)
        )
    )
    lanes = SendLanes()
    for element in (part, part, *[bytes(20_000)] * 4):
        assert push(lanes, Lane.CHUNKS, element)
    counts = []
    while (payload_to_send := lanes.next_payload()) is not None:
        assert len(payload_to_send[2]) <= CHUNK_PAYLOAD_BYTES_MAX
        counts.append(payload_to_send[1])
    assert counts == [2, 2, 3, 2]  # with a ReceiptRequest after each 64 KiB


@given(st.lists(st.integers(1, ELEMENT_BYTES_MAX - 100), max_size=30))
def test_payloads_respect_the_size_limit_and_lose_no_message(sizes: list[int]) -> None:
    lanes = SendLanes()
    accepted = [size for size in sizes if push(lanes, Lane.DATA, bytes(size))]
    sent = 0
    while (payload_to_send := lanes.next_payload()) is not None:
        lane, count, payload = payload_to_send
        count -= RECEIPT_REQUEST in payload
        assert lane is Lane.DATA
        assert len(payload) <= MESH_MESSAGE_BYTES_MAX
        assert lanes._in_flight[Lane.DATA] <= DATA_CREDIT_BYTES_MAX
        sent += count
        lanes.restore_credit(Credit(Lane.DATA, len(payload)))
    assert sent == len(accepted)
    assert lanes.waiting_bytes(Lane.DATA) == 0


@pytest.mark.long
@pytest.mark.parametrize("lane", list(Lane))
def test_full_lane_rejects_messages(lane: Lane) -> None:
    lanes = SendLanes()
    assert push(lanes, lane, bytes(200_000))
    while push(lanes, lane, b"tiny"):
        assert lanes.waiting_bytes(lane) <= QUEUE_BYTES_MAX[lane]
    assert not push(lanes, lane, b"tiny")


def test_control_is_sent_when_the_data_credit_is_used_up() -> None:
    lanes = SendLanes()
    for _ in range(DATA_QUEUE_BYTES_MAX // 210_000):
        assert push(lanes, Lane.DATA, bytes(200_000))
    while lanes.next_payload() is not None:
        assert lanes._in_flight[Lane.DATA] <= DATA_CREDIT_BYTES_MAX
    assert lanes._in_flight[Lane.DATA] > DATA_CREDIT_BYTES_MAX - 210_000
    assert push(lanes, Lane.CHUNKS, b"\x02")
    assert lanes.next_payload() == (Lane.CHUNKS, 1, b"\x81\x02")
    assert push(lanes, Lane.CONTROL, b"\x01")
    assert lanes.next_payload() == (Lane.CONTROL, 1, b"\x81\x01")
    lanes.restore_credit(Credit(Lane.DATA, 200_000))
    assert lanes.next_payload() is not None


def test_credit_for_bytes_that_were_never_sent_is_rejected() -> None:
    lanes = SendLanes()
    push(lanes, Lane.DATA, bytes(100))
    lanes.next_payload()
    with pytest.raises(RemoteProtocolError, match="credit for 104 bytes, but 101 are in flight"):
        lanes.restore_credit(Credit(Lane.DATA, 104))


def test_receiver_delivers_control_first_and_keeps_the_order_of_a_lane() -> None:
    lanes = ReceiveLanes()
    lanes.push(Lane.DATA, [DATA, DATA], 100)
    lanes.push(Lane.CONTROL, [CONTROL], 10)
    lanes.push(Lane.CONTROL, [], 10)
    assert [lanes.take() for _ in range(2)] == [[CONTROL, DATA, DATA], []]


def test_credit_is_returned_in_steps_when_the_consumer_asks_for_more() -> None:
    lanes = ReceiveLanes()
    half = DATA_CREDIT_BYTES_MAX // CREDITS_PER_WINDOW // 2
    for _ in range(2):
        lanes.push(Lane.DATA, [DATA, DATA], half)
        assert lanes.take() == [DATA, DATA]
        assert lanes.credit_due() == []
    assert lanes.take() == []
    assert lanes.credit_due() == [Credit(Lane.DATA, 2 * half)]
    assert lanes.credit_due() == []


@pytest.mark.parametrize("lane", [Lane.DATA, Lane.CHUNKS])
def test_receiver_rejects_data_beyond_the_credit(lane: Lane) -> None:
    lanes = ReceiveLanes()
    lanes.push(lane, [DATA], CREDIT_BYTES_MAX[lane])
    lanes.take()  # delivers the message
    lanes.take()  # the message now counts as processed, but its credit is not returned yet
    with pytest.raises(
        RemoteProtocolError, match=f"bytes of {lane.name.lower()} messages are waiting"
    ):
        lanes.push(lane, [DATA], 1)
    assert lanes.credit_due() == [Credit(lane, CREDIT_BYTES_MAX[lane])]


def test_chunk_credit_is_small_and_returned_in_steps() -> None:
    sender, receiver = SendLanes(), ReceiveLanes()
    for _ in range(20):
        assert push(sender, Lane.CHUNKS, bytes(CHUNK_PART_BYTES))
    sent = 0
    while (payload_to_send := sender.next_payload()) is not None:
        receiver.push(Lane.CHUNKS, [DATA], len(payload_to_send[2]))
        sent += 1
    assert sent == CREDIT_BYTES_MAX[Lane.CHUNKS] // CHUNK_PART_BYTES - 1
    receiver.take()
    receiver.take()
    (credit,) = receiver.credit_due()
    sender.restore_credit(credit)
    assert sender.next_payload() is not None


def test_delivered_control_messages_count_until_they_are_processed() -> None:
    lanes = ReceiveLanes()
    lanes.push(Lane.CONTROL, [CONTROL], CONTROL_QUEUE_BYTES_MAX // 2)
    lanes.take()
    with pytest.raises(RemoteProtocolError, match="bytes of control messages are waiting"):
        lanes.push(Lane.CONTROL, [CONTROL], CONTROL_QUEUE_BYTES_MAX // 2)
    lanes = ReceiveLanes()
    for _ in range(4):
        lanes.push(Lane.CONTROL, [CONTROL], CONTROL_QUEUE_BYTES_MAX // 4)
        assert lanes.take() == [CONTROL]


def test_receiver_rejects_control_messages_beyond_the_limit() -> None:
    lanes = ReceiveLanes()
    with pytest.raises(RemoteProtocolError, match="bytes of control messages are waiting"):
        for _ in range(CONTROL_QUEUE_BYTES_MAX):
            lanes.push(Lane.CONTROL, [CONTROL], 20)


@given(st.lists(st.integers(1, ELEMENT_BYTES_MAX - 100), max_size=60))
def test_transfer_never_stalls_while_the_consumer_processes_messages(sizes: list[int]) -> None:
    sender, receiver = SendLanes(), ReceiveLanes()
    for size in sizes:
        assert push(sender, Lane.DATA, bytes(size))
        while (payload_to_send := sender.next_payload()) is not None:
            receiver.push(Lane.DATA, [DATA] * payload_to_send[1], len(payload_to_send[2]))
            # The second call shows that the messages of the first call were processed.
            for _ in range(2):
                receiver.take()
            for credit in receiver.credit_due():
                sender.restore_credit(credit)
        assert sender.waiting_bytes(Lane.DATA) == 0
