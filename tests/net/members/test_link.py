"""Links over an in-memory connection: lanes, credit, limits, heartbeat, and every way to end."""

import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing
from msgspec import structs

from kvp2p.core.data.messages import Forward, Lane, Message, Pull, ReleaseChunks, Roster
from kvp2p.core.data.operations import Acknowledge, DeleteNamespace, Put
from kvp2p.core.errors import LinkClosed, LocalProtocolError
from kvp2p.core.ids import VERSION_ZERO
from kvp2p.core.wire.mesh_codec import encode_message, pack, unpack_link
from kvp2p.core.wire.mesh_format import Credit, Ping, Pong
from kvp2p.net.members.flow_control import (
    CONTROL_QUEUE_BYTES_MAX,
    DATA_CREDIT_BYTES_MAX,
    DATA_QUEUE_BYTES_MAX,
    QUEUE_RESERVE_BYTES,
)
from kvp2p.net.members.link import LINK_PROGRESS_BYTES_MIN, SEND_WAITS_ABOVE_BYTES, Encoder, Link
from kvp2p.net.members.mesh_settings import MeshSettings
from kvp2p.net.websocket_transport import CODE_NORMAL, CODE_PROTOCOL_ERROR
from tests.net.members.link_pairs import NAMESPACE, PEER, SLOW_PINGS, in_ms, links
from tests.net.pipes import Consumer, MemoryPipe, pipe_pair

pytestmark = pytest.mark.usefixtures("fast_line")

CONTROL = Pull(VERSION_ZERO, 1)
SETTINGS = MeshSettings()


def big(number: int, deadline_ns: int | None = None) -> Forward:
    return Forward(number, 1, deadline_ns or in_ms(60_000), (Put(NAMESPACE, b"k", bytes(190_000)),))


@asynccontextmanager
async def link_and_remote_pipe(
    settings: MeshSettings = SLOW_PINGS,
) -> AsyncIterator[tuple[Link, MemoryPipe, MemoryPipe]]:
    """Yield a link, its own end of the connection, and the remote end, which the test controls."""
    mine, theirs = pipe_pair()
    link = Link(PEER, mine, settings)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(link.run)
        yield link, mine, theirs
        nursery.cancel_scope.cancel()


def in_mock_time(main: Callable[[], Awaitable[None]]) -> None:
    """Run a test whose sleeps take no time."""
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


async def test_messages_of_a_lane_arrive_in_order_and_are_counted() -> None:
    async with links() as (a, b, _, _):
        consumer = Consumer(b)
        await trio.testing.wait_all_tasks_blocked()  # the first ping is sent
        sent: list[Message] = [ReleaseChunks(at) for at in range(1, 200)]
        for message in sent:
            assert a.try_send(message)
        assert [await consumer.receive() for _ in sent] == sent
        assert a.traffic[Lane.DATA].sent_messages == b.traffic[Lane.DATA].received_messages == 199
        assert a.traffic[Lane.DATA].sent_bytes == b.traffic[Lane.DATA].received_bytes > 199 * 3


async def test_waiting_messages_share_one_payload() -> None:
    async with links() as (a, b, mine, _):
        await trio.testing.wait_all_tasks_blocked()
        before = len(mine.sent)
        for at in range(1, 200):
            a.try_send(ReleaseChunks(at))
        await b.receive()
        assert len(mine.sent) == before + 1


async def test_flush_sends_one_payload_at_once_and_the_writer_sends_the_rest() -> None:
    async with links() as (a, b, mine, _):
        await trio.testing.wait_all_tasks_blocked()
        before, consumer = len(mine.sent), Consumer(b)
        assert all(a.queue(big(number)) for number in range(3))
        a.flush()
        assert len(mine.sent) == before + 1
        for number in range(3):
            received = await consumer.receive()
            assert isinstance(received, Forward)
            assert received.request == number


async def test_payload_that_flush_could_not_send_precedes_later_ones() -> None:
    async with links() as (a, b, mine, _):
        await trio.testing.wait_all_tasks_blocked()
        mine.hold()
        assert a.queue(ReleaseChunks(1))
        a.flush()
        mine.may_send.set()
        assert a.queue(ReleaseChunks(2))
        a.flush()
        consumer = Consumer(b)
        assert [await consumer.receive() for _ in range(2)] == [ReleaseChunks(1), ReleaseChunks(2)]


async def test_offered_messages_return_credit_and_are_not_received_again() -> None:
    offered: list[Message] = []

    def take(messages: list[Message]) -> bool:
        offered.extend(messages)
        return True

    async with links() as (a, b, _, _), trio.open_nursery() as nursery:
        b.offer = take
        nursery.start_soon(b.receive)
        await trio.testing.wait_all_tasks_blocked()
        count = 2 * DATA_CREDIT_BYTES_MAX // 190_000
        for number in range(count):
            assert a.try_send(big(number))
            await trio.testing.wait_all_tasks_blocked()
        assert len(offered) == count
        assert nursery.child_tasks, "`receive` still waits"
        nursery.cancel_scope.cancel()


async def test_messages_are_not_offered_while_earlier_ones_are_processed() -> None:
    async with links() as (a, b, _, _):
        assert a.try_send(ReleaseChunks(1))
        assert await b.receive() == [ReleaseChunks(1)]
        b.offer = lambda _: pytest.fail("the host has not asked for more")
        assert a.try_send(ReleaseChunks(2))
        await trio.testing.wait_all_tasks_blocked()
        assert await b.receive() == [ReleaseChunks(2)]


async def test_control_messages_share_a_payload_with_small_data_messages() -> None:
    async with links() as (a, b, mine, _):
        await trio.testing.wait_all_tasks_blocked()
        before = len(mine.sent)
        data = ReleaseChunks(1)
        assert a.try_send(data)
        assert a.try_send(CONTROL)
        assert await b.receive() == [CONTROL, data]
        assert unpack_link(mine.sent[before]) == [CONTROL, data]
        assert len(mine.sent) == before + 1
        assert a.traffic[Lane.DATA].sent_messages == b.traffic[Lane.DATA].received_messages == 2


async def test_control_message_waits_for_one_big_message_at_most() -> None:
    async with links() as (a, b, mine, _):
        consumer = Consumer(b)
        await trio.testing.wait_all_tasks_blocked()
        mine.hold()
        is_queued = [a.try_send(big(number)) for number in range(25)]
        assert is_queued.count(True) == (DATA_QUEUE_BYTES_MAX - QUEUE_RESERVE_BYTES) // 190_500
        await trio.testing.wait_all_tasks_blocked()
        before = len(mine.sent)  # the first big message is being sent, and blocks the socket
        assert a.try_send(CONTROL)
        mine.may_send.set()
        await trio.testing.wait_all_tasks_blocked()
        assert unpack_link(mine.sent[before]) == [CONTROL]
        assert await consumer.receive() == CONTROL


async def test_forward_is_not_sent_after_its_deadline() -> None:
    async with links() as (a, b, mine, _):
        consumer = Consumer(b)
        await trio.testing.wait_all_tasks_blocked()
        mine.hold()
        assert a.try_send(big(0))  # blocks the socket
        await trio.testing.wait_all_tasks_blocked()
        assert a.try_send(big(1, in_ms(10)))
        assert a.try_send(Forward(2, 1, in_ms(30_000), (DeleteNamespace(NAMESPACE),)))
        assert a.try_send(big(3))
        time.sleep(0.02)  # noqa: ASYNC251  the lanes' clock is the machine's, not trio's
        mine.may_send.set()
        received = [await consumer.receive() for _ in range(3)]
    assert [message.request for message in received if isinstance(message, Forward)] == [0, 2, 3]


async def test_send_uses_the_room_of_expired_forwards() -> None:
    async with links() as (a, b, mine, _):
        consumer = Consumer(b)
        await trio.testing.wait_all_tasks_blocked()
        mine.hold()
        assert a.try_send(CONTROL)  # blocks the socket
        await trio.testing.wait_all_tasks_blocked()
        while a.try_send(big(1, in_ms(0))):
            pass
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.send, big(2))
            await trio.testing.wait_all_tasks_blocked()
            mine.may_send.set()
            assert await consumer.receive() == CONTROL
            message = await consumer.receive()
            assert isinstance(message, Forward)
            assert message.request == 2


async def test_sender_stops_when_the_receiver_does_not_process_messages() -> None:
    async with links() as (a, b, mine, _):
        consumer = Consumer(b)
        sent = 0
        while a.try_send(big(sent)):
            sent += 1
            await trio.testing.wait_all_tasks_blocked()
        in_flight = sum(map(len, mine.sent))
        assert DATA_CREDIT_BYTES_MAX - 400_000 < in_flight <= DATA_CREDIT_BYTES_MAX + 1_000
        assert a.traffic[Lane.DATA].dropped_messages == 1
        assert a.try_send(CONTROL)  # other lanes are not affected
        await trio.testing.wait_all_tasks_blocked()
        assert await consumer.receive() == CONTROL
        for number in range(sent):
            message = await consumer.receive()
            assert isinstance(message, Forward)
            assert message.request == number
        assert a.reason is b.reason is None


async def test_send_waits_for_a_short_lane_and_leaves_room_for_try_send() -> None:
    async with links() as (a, b, _, _):
        consumer = Consumer(b)
        sent = 0

        async def serve() -> None:
            nonlocal sent
            for number in range(40):
                await a.send(big(number))
                sent += 1

        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve)
            await trio.testing.wait_all_tasks_blocked()
            assert sent * 190_000 < DATA_CREDIT_BYTES_MAX + SEND_WAITS_ABOVE_BYTES + 400_000
            assert a.try_send(big(99))
            received = [await consumer.receive() for _ in range(41)]
        assert sent == 40
        assert {message.request for message in received if isinstance(message, Forward)} == {
            *range(40),
            99,
        }


async def test_send_raises_when_the_link_ends() -> None:
    async with links() as (a, _, _, _):
        while a.try_send(big(1)):
            pass
        async with trio.open_nursery() as nursery:

            async def send() -> None:
                with pytest.raises(LinkClosed, match="enough"):
                    await a.send(big(2))

            nursery.start_soon(send)
            await trio.testing.wait_all_tasks_blocked()
            a.close("enough")
        assert not a.try_send(CONTROL)
        with pytest.raises(LinkClosed, match="enough"):
            await a.send(CONTROL)


async def test_full_control_lane_ends_the_link() -> None:
    async with links() as (a, _, mine, _):
        mine.hold()
        queued = 0
        while a.try_send(CONTROL):
            queued += 1
            assert queued < CONTROL_QUEUE_BYTES_MAX // 100
        assert a.reason == "the peer reads control messages too slowly"
        assert a.traffic[Lane.CONTROL].dropped_messages == 1


@pytest.mark.slow
async def test_peer_that_sends_pings_but_reads_no_pongs_loses_the_link() -> None:
    async with link_and_remote_pipe() as (link, mine, theirs):
        mine.hold()
        pings = pack([encode_message(Ping(1))] * 1_000)
        for _ in range(CONTROL_QUEUE_BYTES_MAX // 100_000 + 2):
            await theirs.send(pings)
        await link.ended.wait()
        assert link.reason == "the peer reads control messages too slowly"


async def test_link_delivers_nothing_after_its_end() -> None:
    async with links() as (a, b, _, _):
        a.try_send(CONTROL)
        await trio.testing.wait_all_tasks_blocked()
        b.close("enough")
        with pytest.raises(LinkClosed, match="enough"):
            await b.receive()


async def test_waiting_receive_raises_when_the_link_ends() -> None:
    async with links() as (a, b, _, _), trio.open_nursery() as nursery:

        async def consume() -> None:
            with pytest.raises(LinkClosed, match="connection was lost"):
                await b.receive()

        nursery.start_soon(consume)
        await trio.testing.wait_all_tasks_blocked()
        a.close("enough")
        await b.ended.wait()
        assert b.reason == "the connection was lost"


async def test_first_closing_reason_is_kept() -> None:
    async with link_and_remote_pipe() as (link, mine, _):
        link.close("first")
        link.close("second")
        await trio.testing.wait_all_tasks_blocked()
        assert mine.closed_with == (CODE_NORMAL, "first")


DATA = encode_message(ReleaseChunks(1))
BAD_PAYLOADS = {
    "garbage": (b"\xff\x00garbage", "not allowed"),
    "no message": (b"\x80", "a payload must be"),
    "control behind data": (pack([DATA, encode_message(CONTROL)]), "messages of several lanes"),
    "link message behind data": (
        pack([DATA, encode_message(Ping(1))]),
        "messages of several lanes",
    ),
    "credit that was never spent": (
        pack([encode_message(Credit(Lane.DATA, 1))]),
        "credit for 1 bytes, but 0 are in flight",
    ),
    "message of nobody": (b"\x81\x82\x18\x63\x01", "unknown kind"),
}


@pytest.mark.parametrize(("payload", "expected"), BAD_PAYLOADS.values(), ids=BAD_PAYLOADS.keys())
async def test_invalid_payload_ends_the_link_and_is_not_delivered(
    payload: bytes, expected: str
) -> None:
    async with link_and_remote_pipe() as (link, mine, theirs):
        await theirs.send(payload)
        await link.ended.wait()
        assert link.reason is not None
        assert link.reason.startswith("protocol error: ")
        assert expected in link.reason
        with pytest.raises(LinkClosed):
            await link.receive()
        await trio.testing.wait_all_tasks_blocked()
        assert mine.closed_with == (CODE_PROTOCOL_ERROR, link.reason)


async def test_peer_that_exceeds_its_credit_loses_the_link() -> None:
    async with link_and_remote_pipe() as (link, _, theirs):
        for number in range(DATA_CREDIT_BYTES_MAX // 190_000 + 1):
            await theirs.send(pack([encode_message(big(number))]))
        await link.ended.wait()
        assert link.reason is not None
        assert "bytes of data messages are waiting" in link.reason


async def test_invalid_outgoing_message_raises_and_keeps_the_link() -> None:
    async with links() as (a, _, _, _):
        with pytest.raises(LocalProtocolError):
            a.try_send(Pull(VERSION_ZERO, 0))
        assert a.reason is None


def test_message_for_several_peers_is_encoded_once() -> None:
    encoder = Encoder()
    message, same = ReleaseChunks(1), ReleaseChunks(1)
    assert encoder.encode(message) is encoder.encode(message)
    assert encoder.encode(message) is not encoder.encode(same)
    assert encoder.encode(Roster(())) == encode_message(Roster(()))


def test_link_to_a_silent_peer_ends_after_the_timeout() -> None:
    async def main() -> None:
        begin = trio.current_time()
        async with link_and_remote_pipe(SETTINGS) as (link, mine, theirs):
            # This Pong answers no ping, but it is a message. The silence begins after it.
            await theirs.send(pack([encode_message(Pong(77, 1))]))
            await link.ended.wait()
            assert trio.current_time() - begin == pytest.approx(5.0, abs=0.01)
            assert link.reason == "the peer was silent for 5 s"
            assert [unpack_link(payload) for payload in mine.sent] == [
                [Ping(number)] for number in range(1, 6)
            ]

    in_mock_time(main)


def test_progress_of_a_large_message_keeps_the_link_open() -> None:
    async def main() -> None:
        begin = trio.current_time()
        async with link_and_remote_pipe(SETTINGS) as (link, mine, theirs):
            # These bytes arrive before the last complete message. So they do not count as progress
            # after it.
            mine.received_bytes = 1_000_000
            await theirs.send(pack([encode_message(Pong(1, 1))]))
            for bytes_in_a_period in (
                LINK_PROGRESS_BYTES_MIN,
                LINK_PROGRESS_BYTES_MIN,
                LINK_PROGRESS_BYTES_MIN - 1,
            ):
                assert link.reason is None
                await trio.sleep(2.5)
                mine.received_bytes += bytes_in_a_period
                await trio.sleep(2.5)
            await link.ended.wait()
            assert trio.current_time() - begin == pytest.approx(15.0, abs=0.1)
            assert link.reason == "the peer was silent for 5 s"

    in_mock_time(main)


@pytest.mark.long
def test_pings_keep_idle_links_open_and_measure_the_round_trip() -> None:
    async def main() -> None:
        async with links(SETTINGS) as (a, b, _, _):
            await trio.sleep(600)
            assert a.reason is b.reason is None
            assert a.rtt_ms == pytest.approx(0.0)
            assert a.traffic[Lane.CONTROL].sent_messages == pytest.approx(1_200, abs=5)

    in_mock_time(main)


@asynccontextmanager
async def one_of_twenty_links() -> AsyncIterator[tuple[Link, Link]]:
    """Yield both ends of a link between nodes with twenty links."""
    a, b = (Link(PEER, pipe, SETTINGS, count_links=lambda: 20) for pipe in pipe_pair())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(a.run)
        nursery.start_soon(b.run)
        yield a, b
        nursery.cancel_scope.cancel()


def test_quiet_link_stays_open_with_its_share_of_the_pings() -> None:
    async def main() -> None:
        async with one_of_twenty_links() as (a, b):
            await trio.sleep(200.5)
            assert a.reason is b.reason is None
            assert a.traffic[Lane.CONTROL].sent_messages == 2 * 11  # pings and pongs

    in_mock_time(main)


@pytest.mark.parametrize(("sends_at", "ends_at"), [(10.5, 14.5), (30.0, 24.0)])
def test_quiet_link_to_a_dead_peer_ends_after_a_message_or_its_next_ping(
    sends_at: float, ends_at: float
) -> None:
    async def main() -> None:
        mine, theirs = pipe_pair()
        link, begin = Link(PEER, mine, SETTINGS, count_links=lambda: 20), trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(link.run)
            await trio.sleep(0.1)
            await theirs.send(pack([encode_message(Pong(1, 1))]))
            with trio.move_on_at(begin + sends_at):
                await link.ended.wait()
            link.try_send(CONTROL)
            await link.ended.wait()
            assert trio.current_time() - begin == pytest.approx(ends_at, abs=0.01)

    in_mock_time(main)


def test_forward_on_a_quiet_link_is_delivered_after_a_new_pong() -> None:
    async def main() -> None:
        async with one_of_twenty_links() as (a, b):
            await trio.sleep(10.5)
            b.rtt_ms = None
            a.try_send(big(1))
            assert isinstance(await Consumer(b).receive(), Forward)
            assert b.rtt_ms is not None

    in_mock_time(main)


async def test_forward_waits_for_the_peers_clock_and_gets_a_local_deadline() -> None:
    far_ahead_ns = time.monotonic_ns() + (1 << 60)  # the peer's clock is far ahead
    async with link_and_remote_pipe() as (link, _, theirs):
        await theirs.send(
            pack(
                [
                    encode_message(
                        Forward(1, 1, far_ahead_ns + 60_000_000_000, (DeleteNamespace(NAMESPACE),))
                    )
                ]
            )
        )
        received: list[list[Message]] = []

        async def receive() -> None:
            received.append(await link.receive())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(receive)
            await trio.testing.wait_all_tasks_blocked()
            assert received == []
            pinged_ns = time.monotonic_ns()
            await theirs.send(pack([encode_message(Pong(1, far_ahead_ns))]))
        (forward,) = received[0]
        assert isinstance(forward, Forward)
        assert pinged_ns + 50_000_000_000 < forward.deadline_ns < pinged_ns + 60_000_000_000


def test_peer_that_answers_no_ping_loses_the_link() -> None:
    async def main() -> None:
        async with link_and_remote_pipe(SETTINGS) as (link, _, theirs):
            for number in range(1, 5):
                await theirs.send(pack([encode_message(Ping(number))]))
                await trio.sleep(1)
            assert link.reason is None
            await theirs.send(pack([encode_message(Ping(5))]))
            await trio.sleep(2)
            assert link.reason == "the peer answered no ping for 5 s"

    in_mock_time(main)


def test_peer_that_answers_one_ping_and_keeps_sending_keeps_the_link() -> None:
    async def main() -> None:
        async with link_and_remote_pipe(SETTINGS) as (link, _, theirs):
            await trio.sleep(0.5)
            await theirs.send(pack([encode_message(Pong(1, 1))]))
            for number in range(40):
                await theirs.send(pack([encode_message(Ping(number))]))
                await trio.sleep(1)
            assert link.reason is None
            assert link.rtt_ms == pytest.approx(500.0)
            assert len(link._pings) <= 16

    in_mock_time(main)


def test_link_survives_a_pause_of_the_local_process() -> None:
    clock = trio.testing.MockClock()

    async def main() -> None:
        async with link_and_remote_pipe(SETTINGS) as (link, _, theirs):
            await trio.testing.wait_all_tasks_blocked()
            await theirs.send(pack([encode_message(Pong(1, 1))]))
            await trio.testing.wait_all_tasks_blocked()
            clock.jump(60)  # as after SIGSTOP and SIGCONT
            await trio.testing.wait_all_tasks_blocked()
            assert link.reason is None
            clock.autojump_threshold = 0
            await link.ended.wait()
            assert link.reason == "the peer was silent for 5 s"

    trio.run(main, clock=clock)


def test_heartbeat_does_not_spin_when_times_round_down() -> None:
    clock = trio.testing.MockClock()

    async def main() -> None:
        clock.jump(0.1)  # with floats, 4.1 >= 0.1 + 4, but 4.1 - 0.1 < 4
        async with link_and_remote_pipe(
            MeshSettings(ping_interval_ms=2_000, link_timeout_ms=4_000)
        ) as (link, _, _):
            for _ in range(2):
                await trio.testing.wait_all_tasks_blocked()
                clock.jump(2)
            for _ in range(20):
                await trio.lowlevel.checkpoint()
            assert link.reason == "the peer was silent for 4 s"

    trio.run(main, clock=clock)


async def test_cancelled_link_closes_its_connection() -> None:
    async with link_and_remote_pipe() as (link, mine, _):
        await trio.testing.wait_all_tasks_blocked()
    assert link.reason == "this node is stopping"
    assert mine.closed_with == (CODE_NORMAL, "this node is stopping")


async def test_forwarded_write_arrives_unchanged_except_for_its_deadline() -> None:
    async with links() as (a, b, _, _):
        consumer = Consumer(b)
        sent = Forward(1, 1, in_ms(60_000), (DeleteNamespace(NAMESPACE),), Acknowledge.ALL)
        a.try_send(sent)
        received = await consumer.receive()
        assert isinstance(received, Forward)
        assert structs.replace(received, deadline_ns=sent.deadline_ns) == sent
        assert sent.deadline_ns - 5_000_000_000 < received.deadline_ns <= sent.deadline_ns, (
            "early, never late [I10]"
        )


async def test_acceptance_of_the_handshake_is_sent_first() -> None:
    mine, theirs = pipe_pair()
    link = Link(PEER, mine, SLOW_PINGS, acceptance=b"\x81\x03")
    link.try_send(CONTROL)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(link.run)
        assert await theirs.receive() == b"\x81\x03"
        assert CONTROL in unpack_link(await theirs.receive())
        nursery.cancel_scope.cancel()


async def test_peer_that_is_gone_before_the_acceptance_ends_the_link() -> None:
    mine, theirs = pipe_pair()
    await theirs.close()
    link = Link(PEER, mine, SLOW_PINGS, acceptance=b"\x81\x03")
    await link.run()
    assert mine.closed_with == (CODE_NORMAL, "the connection was lost")
