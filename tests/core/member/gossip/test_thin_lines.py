"""A member behind a thin line: arriving bytes are progress, and nothing is asked for twice."""

from random import Random

import pytest
from msgspec import structs

from kvp2p.core.data.messages import (
    FIRST_REPAIR,
    ChunkPart,
    ChunkPull,
    Lane,
    LaneFragment,
    Pull,
    SnapshotPart,
    SnapshotRequest,
    lane_of,
)
from kvp2p.core.data.row import chunk_id
from kvp2p.core.limits import SNAPSHOT_PARTS_MAX
from kvp2p.core.member.large_values import chunk_pulls
from tests.core.harness import (
    EPOCH_MS,
    PART_BYTES,
    SETTINGS,
    Cluster,
    Node,
    chunked_row,
    chunks_of_value,
    digest_of,
    entry_with,
    log_entry,
    snapshot_part,
    version,
)
from tests.core.logs import store_with_space
from tests.core.wire.saved_formats import FORMATS, saved

LONG_MS = 10 * SETTINGS.snapshot_timeout_ms


def office() -> Node:
    """Start a member with links to the leader z, and to y."""
    a = Cluster().add("a", store=store_with_space())
    a.connect_peer("z", digest_of(leader="z"))
    a.connect_peer("y", digest_of())
    return a


def begin(a: Node, lane: Lane, peer: str = "z") -> None:
    a.receive(peer, LaneFragment(lane, False, b"first"))


def end(a: Node, lane: Lane, peer: str = "z") -> None:
    a.receive(peer, LaneFragment(lane, True, b"last"))


def requests(a: Node, kind: type) -> tuple[int, int]:
    """Return how many requests of a kind the leader has got, and how many y."""
    return len(a.sent_to("z", kind)), len(a.sent_to("y", kind))


def test_entries_that_wait_for_the_line_are_not_pulled() -> None:
    a = office()
    begin(a, Lane.DATA)
    for peer in "zy":
        a.receive(peer, digest_of(2, leader="z"))
    a.cluster.pass_ms(LONG_MS)
    assert requests(a, Pull) == (0, 0)
    a.cluster.pass_ms(SETTINGS.pull_grace_ms - 1)
    end(a, Lane.DATA)
    a.cluster.pass_ms(1)
    assert requests(a, Pull) == (0, 0), "the message of that fragment follows"
    a.receive("z", log_entry(0, 1))
    a.cluster.pass_ms(2 * SETTINGS.pull_grace_ms)
    assert requests(a, Pull) == (1, 0), "the second entry was dropped"


@pytest.mark.parametrize("is_arriving", [True, False])
def test_digest_of_another_peer_leaves_time_for_the_first_fragment(is_arriving: bool) -> None:
    a = office()
    a.receive("y", digest_of(1))
    a.cluster.pass_ms(600)
    if is_arriving:
        begin(a, Lane.DATA)
    a.cluster.pass_ms(600)
    assert requests(a, Pull) == (0, 0 if is_arriving else 1)


def test_only_the_leader_can_show_a_gap_while_its_chunks_fill_the_line() -> None:
    a = office()
    begin(a, Lane.CHUNKS)
    a.receive("y", digest_of(1))
    a.cluster.pass_ms(LONG_MS)
    assert requests(a, Pull) == (0, 0)
    a.receive("z", digest_of(1, leader="z"))
    a.cluster.pass_ms(2 * SETTINGS.pull_grace_ms)
    assert requests(a, Pull) == (1, 0)


def test_pull_times_out_only_after_the_last_fragment() -> None:
    a = office()
    a.receive("y", digest_of(2))
    a.receive("z", log_entry(1, 2))
    begin(a, Lane.DATA)
    a.cluster.pass_ms(LONG_MS + 1_000)
    end(a, Lane.DATA)
    begin(a, Lane.CHUNKS)  # the answer cannot be behind these
    a.cluster.pass_ms(SETTINGS.pull_timeout_ms - 1)
    assert requests(a, Pull) == (1, 0)
    a.cluster.pass_ms(1)
    assert requests(a, Pull) == (1, 1)


@pytest.mark.parametrize("lane", [Lane.DATA, Lane.SNAPSHOTS, Lane.CHUNKS])
def test_chunk_is_not_asked_of_a_second_peer_while_bytes_arrive(lane: Lane) -> None:
    a = office()
    a.receive("z", entry_with(0, 1, key=b"k", row=chunked_row(1, b"value")))
    begin(a, lane)
    a.cluster.pass_ms(LONG_MS)
    assert requests(a, ChunkPull) == (1, 0)


def test_parts_of_an_earlier_chunk_are_progress_of_the_later_ones() -> None:
    a, value = office(), Random(1).randbytes(200)
    a.receive("z", entry_with(0, 1, key=b"k", row=chunked_row(1, value)))
    first = value[:100]
    for offset in (0, PART_BYTES):
        a.cluster.pass_ms(SETTINGS.pull_timeout_ms - 1)
        a.receive("z", ChunkPart(chunk_id(first), offset, 100, first[offset:][:PART_BYTES]))
    assert requests(a, ChunkPull) == (2, 0)


def test_only_the_last_unfinished_chunks_keep_their_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    a, value = Cluster().add("a", store=store_with_space()), Random(1).randbytes(200)
    a.connect_peer("z", digest_of(leader="z"))
    a.receive("z", entry_with(0, 1, key=b"k", row=chunked_row(1, value)))
    for content in chunks_of_value(value):
        a.receive("z", ChunkPart(chunk_id(content), 0, 100, content[:PART_BYTES]))
    monkeypatch.setattr(chunk_pulls, "_UNFINISHED_MAX", 1)
    a.disconnect_peer("z")
    a.connect_peer("y", digest_of())
    assert sorted(pull.offset for pull in a.sent_to("y", ChunkPull)) == [0, PART_BYTES]


def joining() -> Node:
    """Start a new member that has asked y for a snapshot, and then has met the leader z."""
    a = Cluster().add("a", bootstrapped=False)
    a.connect_peer("y", digest_of(1))
    a.connect_peer("z", digest_of(1, leader="z"))
    assert requests(a, SnapshotRequest) == (0, 1)
    return a


def send_parts(a: Node, peer: str) -> None:
    number, after = a.sent_to(peer, SnapshotRequest)[-1].snapshot, None
    for key in (b"%d" % count for count in range(SNAPSHOT_PARTS_MAX)):
        a.receive(peer, snapshot_part(number, key, after, position=version(1)))
        after = key


@pytest.mark.parametrize("lane", [Lane.DATA, Lane.SNAPSHOTS])
def test_snapshot_goes_on_while_bytes_arrive(lane: Lane) -> None:
    a = joining()
    begin(a, lane, "y")
    a.cluster.pass_ms(LONG_MS)
    assert "snapshot_abandoned" not in a.notices


@pytest.mark.parametrize("has_link", [True, False])
def test_new_member_waits_a_moment_for_its_link_to_the_leader(has_link: bool) -> None:
    a = Cluster().add("a", bootstrapped=False)
    a.connect_peer("y", digest_of(9, leader="z", serves=False))
    a.cluster.pass_ms(SETTINGS.first_contact_ms // 2)
    if has_link:
        a.connect_peer("z", digest_of(9, leader="z"))
    a.cluster.pass_ms(SETTINGS.first_contact_ms)
    assert requests(a, SnapshotRequest) == ((1, 0) if has_link else (0, 1))


def test_snapshot_stays_with_a_fast_peer() -> None:
    a = joining()
    send_parts(a, "y")
    assert requests(a, SnapshotRequest) == (0, 2)


def test_slow_snapshot_moves_to_the_leader_between_two_requests_and_stays_there() -> None:
    a = joining()
    for peer in "yz":
        begin(a, Lane.SNAPSHOTS, peer)
        a.cluster.pass_ms(2 * SETTINGS.snapshot_timeout_ms)
        send_parts(a, peer)
        end(a, Lane.SNAPSHOTS, peer)
    assert (requests(a, SnapshotRequest)[1], a.notices.count("snapshot_abandoned")) == (1, 1)
    assert a.sent_to("z", SnapshotRequest)[0].runs, "the rows that have arrived are not sent again"


def test_digest_that_is_late_behind_a_transfer_is_no_clock_skew() -> None:
    a = office()
    begin(a, Lane.CHUNKS, "y")
    for _ in range(20):
        a.receive("z", digest_of(leader="z", wall_ms=EPOCH_MS - 2_000))
    assert a.machine.readiness.skew_ms == 0


def test_fragment_has_the_lane_of_its_message_and_a_part_of_a_repair_that_of_the_log() -> None:
    part = next(
        message
        for message in map(FORMATS["mesh"].decode, saved("mesh"))
        if isinstance(message, SnapshotPart)
    )
    assert lane_of(LaneFragment(Lane.CHUNKS, True, b"")) is Lane.CHUNKS
    assert lane_of(structs.replace(part, snapshot=1)) is Lane.SNAPSHOTS
    assert lane_of(structs.replace(part, snapshot=FIRST_REPAIR)) is Lane.DATA
