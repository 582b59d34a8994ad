"""Peers that send invented positions, or stamps far ahead."""

from random import Random

import pytest

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import (
    Ack,
    Append,
    Forward,
    Heartbeat,
    Message,
    Pull,
    PullEnd,
    PullResult,
    RequestVote,
    SnapshotPart,
    TailEntry,
    TailPull,
    TimeoutNow,
    Vote,
)
from kvp2p.core.ids import FIRST_DISK, VERSION_ZERO, version_stamp, version_term
from kvp2p.core.member.gossip.readiness import STAMP_AHEAD_WARNING_MS
from tests.core.harness import (
    EPOCH_MS,
    MS,
    Cluster,
    Node,
    digest_of,
    log_entry,
    put,
    value_at,
    version,
)
from tests.core.plays import played_leader, played_voter, tail_of, win

NOW = EPOCH_MS << 16
FAR = NOW + (86_400_000 << 16)


@pytest.mark.parametrize(
    ("stamp", "notices"), [(FAR, 1), (NOW + (STAMP_AHEAD_WARNING_MS << 16), 0)]
)
def test_stamps_far_ahead_are_logged_once_for_each_link(stamp: int, notices: int) -> None:
    a = Cluster().add("a")
    for links in (1, 2):
        a.connect_peer("z")
        for _ in range(3):
            a.receive("z", digest_of(stamp))
        assert a.notices.count("stamps_ahead") == links * notices
        a.disconnect_peer("z")
    assert a.disconnects == []


def test_entries_with_stamps_a_day_ahead_are_applied_and_later_writes_win_over_them() -> None:
    b = played_voter()
    b.receive("a", log_entry(b.position, FAR))
    assert value_at(b.store, b"key%d" % FAR) == b"value"
    win(b)
    b.ack("a")
    assert b.position[4:] > version(FAR)[4:]


def test_messages_before_the_first_digest_of_a_link_are_ignored() -> None:
    a = Cluster().add("a")
    a.connect_peer("z")
    a.receive("z", log_entry(0, 1))
    a.receive("z", Pull(VERSION_ZERO, 1))
    assert (a.position, a.served) == (VERSION_ZERO, [])


def random_message(random: Random, node: Node) -> Message:
    """Return a message with terms and positions that are close to the node's own."""
    term = max(1, node.term + random.choice((-1, 0, 0, 0, 0, 1)))
    stamp = version_stamp(node.machine.log.last)
    near = [node.position, *tail_of(node), version(stamp + 1, term), version(stamp + 9, term)]
    position, other = random.choice(near), random.choice(near)
    entry = log_entry(position, version_stamp(position) + 2, term=max(term, version_term(position)))
    flag, number = random.random() < 0.5, node.now().uptime_ns
    messages: list[Message] = [
        RequestVote(term, position, flag),
        Vote(term, FIRST_DISK, flag),
        TimeoutNow(term),
        Heartbeat(term, number, position, flag),
        Append(term, number, other, entry),
        Append(term, number, other, LogEntry(position, position)),
        Ack(term, FIRST_DISK, position, number, flag, flag),
        entry,
        TailPull(),
        TailEntry(entry),
        digest_of(position, leader=random.choice(("", "a", "c")), term=term, serves=flag),
        PullEnd(position, random.choice((PullResult.SERVED, PullResult.TRIMMED))),
        SnapshotPart(1, None, None, (), position),
        Forward(1, term, number + 100 * MS, (put(b"k"),)),
    ]
    return random.choice(messages)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
def test_no_order_of_invented_messages_breaks_the_machine(seed: int) -> None:
    random, b = Random(seed), played_leader()
    for _ in range(300):
        b.is_disk_held = random.random() < 0.5
        b.receive(random.choice("ac"), random_message(random, b))
        b.cluster.pass_ms(random.choice((0, 0, 0, 300)))
