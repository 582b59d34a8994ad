"""Full lanes: which messages a link drops, and how it carries a leader's entries."""

import pytest
import trio
import trio.testing

from kvp2p.core.data.log_entry import LogEntry, entry_of
from kvp2p.core.data.messages import (
    Append,
    Digest,
    Forward,
    Heartbeat,
    Message,
    PullEnd,
    PullResult,
    ReleaseChunks,
    Roster,
    StageChunks,
    TailEntry,
)
from kvp2p.core.data.row import ChunkId, encode_plain_row
from kvp2p.core.ids import VERSION_ZERO, Stamp, with_stamp
from kvp2p.core.limits import TAIL_BYTES_MAX
from kvp2p.core.member.writes.write_queue import GROUP_BYTES_MAX
from kvp2p.net.members.link import Link
from tests.net.members.link_pairs import NAMESPACE, in_ms, links
from tests.net.pipes import Consumer

STAGE = StageChunks(1, (ChunkId(bytes(32)),))


def entry(stamp: int, value_bytes: int = 100_000) -> LogEntry:
    position = with_stamp(VERSION_ZERO, stamp)
    row = (NAMESPACE, b"k", encode_plain_row(bytes(value_bytes), position))
    return entry_of(with_stamp(position, stamp - 1), position, {Stamp(stamp): row})


def append(stamp: int, value_bytes: int = 100_000) -> Append:
    return Append(1, 1, VERSION_ZERO, entry(stamp, value_bytes))


def fill(link: Link, message: Message) -> None:
    while link.try_send(message):
        pass


@pytest.mark.parametrize(
    "message",
    [
        append(1),
        entry(1),
        TailEntry(entry(1)),
        Digest(),
        Roster(()),
        Forward(1, 1, in_ms(600_000), ()),
    ],
    ids=lambda message: type(message).__name__,
)
async def test_link_stays_open_when_a_full_lane_rejects_a_message_that_may_be_lost(
    message: Message,
) -> None:
    async with links() as (a, _, _, _):
        fill(a, append(1))
        fill(a, message)
        assert a.reason is None


@pytest.mark.parametrize(
    "message",
    [STAGE, ReleaseChunks(1), PullEnd(VERSION_ZERO, PullResult.SERVED)],
    ids=lambda message: type(message).__name__,
)
async def test_other_data_messages_use_the_reserve_and_then_end_the_link(message: Message) -> None:
    async with links() as (a, _, _, _):
        fill(a, append(1))
        fill(a, append(1, value_bytes=0))
        assert all(a.try_send(message) for _ in range(100))
        fill(a, message)
        assert a.reason == "the peer reads data messages too slowly"


@pytest.mark.usefixtures("fast_line")
async def test_longest_tail_arrives_in_order_although_it_exceeds_the_credit() -> None:
    count = (TAIL_BYTES_MAX + GROUP_BYTES_MAX) // 100_000 + 1
    sent: list[Message] = [STAGE, *map(append, range(1, count + 1)), ReleaseChunks(1)]
    heartbeat = Heartbeat(1, 2, VERSION_ZERO, is_healthy=True)
    async with links() as (a, b, _, _):
        consumer = Consumer(b)
        assert all(a.try_send(message) for message in sent)
        await trio.testing.wait_all_tasks_blocked()  # the credit is used up
        assert a.try_send(heartbeat)
        await trio.testing.wait_all_tasks_blocked()
        received = [await consumer.receive() for _ in range(len(sent) + 1)]
        assert received == [heartbeat, *sent]
