"""Appends, acks and commits, from the side of the leader and of a follower [I5]."""

import pytest
from msgspec import structs

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import (
    Ack,
    Append,
    ChunkPart,
    Digest,
    Forward,
    Heartbeat,
    Pull,
    SnapshotPart,
)
from kvp2p.core.data.operations import Condition, Delete, Ending
from kvp2p.core.ids import FIRST_DISK, SYSTEM_NAMESPACE, DiskId, Version
from kvp2p.core.member.events import Received
from kvp2p.core.member.raft import follower as follower_acks
from kvp2p.core.member.shared_state import MS
from kvp2p.core.member.writes.write_queue import LOAD_OPS_MIN
from kvp2p.core.state.batches import AppendBatch, ApplyBatch, SnapshotBatch
from tests.core.harness import (
    SETTINGS,
    SPACE,
    Node,
    apply,
    digest_of,
    log_entry,
    put,
    shown_value,
    value_at,
    version,
)
from tests.core.plays import (
    append,
    ending_of,
    fill_disk,
    mend,
    outcome_of,
    played_leader,
    played_voter,
    shown,
    started,
    stored,
    tail_of,
    win,
)


def acks(node: Node) -> list[Version]:
    return [ack.position for ack in node.sent_to("a", Ack)]


def chain(after: Version, count: int, term: int = 2) -> list[LogEntry]:
    return [log_entry(stamp or after, stamp + 1, term=term) for stamp in range(count)]


def heartbeat(commit: Version, term: int = 2) -> Heartbeat:
    return Heartbeat(term, 2, commit, is_healthy=True)


# --- the leader


def test_write_is_shown_pushed_and_acknowledged_only_when_a_majority_has_it() -> None:
    b = played_leader()
    b.connect_peer("y", digest_of(b.position))
    b.connect_peer("z", digest_of(bootstrapped=False))
    request = b.write(put(b"k"))
    b.ack("y")
    assert (request in b.replies, value_at(b.store, b"k"), b.sent_to("y", LogEntry)) == (
        False,
        None,
        [],
    )
    b.ack("c")
    assert (b.replies[request].version, value_at(b.store, b"k")) == (b.position, b"value")
    assert [len(b.sent_to(name, LogEntry)) for name in "acyz"] == [0, 0, 1, 0]
    assert b.sent_to("y", Append) == []


def test_leader_sends_while_its_disk_syncs_and_counts_itself_only_afterwards() -> None:
    b = played_leader()
    before = b.position
    b.hold_disk()
    request = b.write(put(b"k"))
    assert b.sent_to("a", Append)[-1].entry.after == before
    b.ack("a")
    assert b.sent_to("a", Heartbeat)[-1].commit == before
    b.release_disk()
    assert b.replies[request].ending is Ending.ACKED


def test_several_entries_are_under_way_and_are_acknowledged_in_order() -> None:
    b = played_leader()
    requests = [b.write(put(b"%d" % number)) for number in range(3)]
    assert [append.entry.position for append in b.sent_to("a", Append)[-3:]] == tail_of(b)
    b.ack("a")
    assert (list(b.replies), tail_of(b)) == (requests, [])


def test_new_leader_judges_nothing_before_its_first_entry_is_committed() -> None:
    b = played_voter()
    b.receive("a", append(log_entry(b.position, 1, term=2)))
    win(b)
    request = b.write(structs.replace(put(b"key1"), condition=Condition.ABSENT))
    assert len(tail_of(b)) == 2
    b.ack("a")
    b.ack("a")
    assert b.replies[request].code == "precondition_failed"


def test_new_leader_passes_on_that_entries_of_an_earlier_term_are_committed() -> None:
    b = played_voter()
    entry = log_entry(b.position, 1, term=2)
    b.receive("a", append(entry))
    win(b)
    b.receive("a", digest_of(entry.position, term=3))
    b.cluster.pass_ms(250)
    assert b.sent_to("c", Append)[-1].commit == b.position == entry.position


def test_ack_of_another_term_disk_round_or_position_commits_nothing() -> None:
    b = played_leader()
    request = b.write(put(b"k"))
    sent = b.sent_to("a", Append)[-1]
    right = Ack(b.term, FIRST_DISK, sent.entry.position, sent.round)
    for wrong in (
        structs.replace(right, term=1),
        structs.replace(right, disk=DiskId(b"new disk")),
        structs.replace(right, round=sent.round + 1),
        structs.replace(right, position=version(2**63, b.term)),
    ):
        b.receive("a", wrong)
    assert request not in b.replies
    b.receive("a", right)
    assert request in b.replies


@pytest.mark.parametrize("is_last", [True, False])
def test_lost_append_is_sent_again(is_last: bool) -> None:
    cluster, (a, *_) = started()
    cluster.lost = (Append,)
    request = a.write(stored(b"k"))
    cluster.lost = ()
    if is_last:
        cluster.pass_ms(250)
    else:
        a.commit(stored(b"l"))
    assert a.replies[request].ending is Ending.ACKED
    assert shown(cluster, b"k") == {b"value"}


@pytest.mark.parametrize("lacks", ["the entry", "chunks", "a snapshot"])
def test_voter_that_does_not_ack_is_probed_only_if_it_may_lack_an_entry(lacks: str) -> None:
    b = played_leader()
    b.write(put(b"k"))
    b.ack("a")
    digest = b.sent_to("c", Digest)[-1]
    last = b.position if lacks == "chunks" else digest.last
    b.receive("c", structs.replace(digest, last=last, bootstrapped=lacks != "a snapshot"))
    b.sent.clear()
    b.cluster.pass_ms(500)
    assert bool(b.sent_to("c", Append)) == (lacks == "the entry")


def test_unacked_part_of_the_tail_is_sent_again_once_for_the_acks_of_one_gap() -> None:
    b = played_leader()
    b.hold_disk()
    for key in (b"k", b"l"):
        b.write(put(key))
        b.finish()
    first, second = b.sent_to("c", Append)[-2:]
    b.sent.clear()
    for _ in range(3):
        b.receive("c", Ack(b.term, FIRST_DISK, first.entry.position, second.round, has_gap=True))
    assert [append.entry for append in b.sent_to("c", Append)] == [second.entry]


def test_entry_that_the_leader_still_syncs_is_sent_again_with_the_tail() -> None:
    # Without it, the next entry would find a new gap, and the whole tail would be sent once more.
    b = played_leader()
    b.hold_disk()
    b.write(put(b"durable"))
    b.finish()
    b.write(put(b"syncing"))
    durable, syncing = b.sent_to("c", Append)[-2:]
    b.sent.clear()
    b.receive("c", Ack(b.term, FIRST_DISK, b.position, syncing.round, has_gap=True))
    assert [append.entry for append in b.sent_to("c", Append)] == [durable.entry, syncing.entry]


@pytest.mark.long
def test_voter_that_catches_up_while_writes_go_on_receives_each_write_about_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster, (a, *_, c) = started()
    cluster.isolate(c)
    monkeypatch.setattr(cluster, "settle", lambda: None)  # each message takes one step below
    a.hold_disk()  # each ack finds the leader in a sync, and its applies lag behind
    writes, rows = 150, 0
    for step in range(writes + 50):
        if step == 50:
            cluster.heal()
        while any(isinstance(persist.batch, AppendBatch) for persist in a.disk):
            a.finish()
        if step < writes:
            a.write(stored(b"key%d" % step))
        for _ in range(len(cluster.messages)):
            sender, receiver, message = cluster.messages.popleft()
            cluster.nodes[receiver].handle(Received(sender, message))
            entry = message.entry if isinstance(message, Append) else message
            if receiver == c.id and isinstance(entry, LogEntry):
                rows += len(entry.rows)
        cluster.pass_ms(1)
    assert writes <= rows <= 1.1 * writes  # the budget of `scripts/bench catch-up-bytes`
    a.release_disk()
    cluster.assert_equal()


def test_tail_of_an_earlier_term_is_sent_again_only_from_where_the_voter_has_got() -> None:
    b = played_voter()
    entries = chain(b.position, 3)
    for entry in entries:
        b.receive("a", append(entry))
    win(b)
    last_round = b.sent_to("c", Append)[-1].round
    b.sent.clear()
    b.receive("c", Ack(b.term, FIRST_DISK, entries[1].position, last_round, has_gap=True))
    assert b.sent_to("c", Append)[0].entry == entries[2]


@pytest.mark.long
@pytest.mark.parametrize("writer", "abcde")
def test_writes_in_a_row_are_shown_by_all_members_without_any_timer(writer: str) -> None:
    """A leads, b and c vote, d does not, and e reaches them only through b."""
    cluster, nodes = started("abc", "de")
    for name in "acd":
        cluster.cut(name, "e")
    cluster.pass_ms(2 * SETTINGS.digest_idle_ms)
    assert nodes[4].machine.shared.transit_peer == nodes[1].id
    for key in (b"first", b"second", b"third"):
        assert outcome_of(nodes["abcde".index(writer)], stored(key)).visible
        assert shown(cluster, key) == {b"value"}


def leader_with_writes(count: int) -> tuple[Node, list[Append]]:
    """Return a played leader with an uncommitted entry for each write, and their Appends."""
    b = played_leader()
    b.sent.clear()
    for number in range(count):
        b.write(put(b"%d" % number))
    return b, b.sent_to("a", Append)


def ack_of_c(b: Node, sent: Append) -> None:
    b.receive("c", Ack(b.term, FIRST_DISK, sent.entry.position, sent.round))


def announced(b: Node) -> list[Version]:
    return [heartbeat.commit for heartbeat in b.sent_to("a", Heartbeat)]


def test_commit_with_few_writes_behind_it_is_announced_at_once() -> None:
    b, appends = leader_with_writes(LOAD_OPS_MIN)
    for sent in appends:
        ack_of_c(b, sent)
    assert announced(b) == [sent.entry.position for sent in appends]


def test_load_delays_an_announcement_by_10_ms_at_most_and_never_the_last_one() -> None:
    b, appends = leader_with_writes(LOAD_OPS_MIN + 2)
    ack_of_c(b, appends[0])
    b.cluster.pass_ms(9)
    ack_of_c(b, appends[1])
    assert announced(b) == []
    b.cluster.pass_ms(1)
    ack_of_c(b, appends[-1])
    assert announced(b) == [appends[1].entry.position, appends[-1].entry.position]


def test_keys_of_one_write_count_as_load_for_earlier_commits_but_not_for_their_own() -> None:
    b, (first,) = leader_with_writes(1)
    b.write(*[put(b"merged %d" % number) for number in range(LOAD_OPS_MIN)])
    last = b.sent_to("a", Append)[-1]
    ack_of_c(b, first)
    ack_of_c(b, last)
    assert announced(b) == [last.entry.position]


def test_writes_that_wait_for_the_disk_of_the_leader_count_as_load() -> None:
    b, (first,) = leader_with_writes(1)
    b.hold_disk()
    for number in range(LOAD_OPS_MIN):
        b.write(put(b"later %d" % number))
    ack_of_c(b, first)
    assert (b.machine.log.committed, announced(b)) == (first.entry.position, [])


def test_under_load_an_append_announces_the_commits_of_10_ms() -> None:
    b, _ = leader_with_writes(LOAD_OPS_MIN)
    for number in range(30):
        b.write(put(b"later %d" % number))
        b.cluster.pass_ms(1)
        ack_of_c(b, b.sent_to("a", Append)[number])
    assert len({sent.commit for sent in b.sent_to("a", Append)}) == 3
    assert announced(b) == []


def test_replaced_leader_does_not_announce_a_delayed_commit() -> None:
    b, appends = leader_with_writes(LOAD_OPS_MIN + 1)
    ack_of_c(b, appends[0])
    b.receive("c", heartbeat(b.position, b.term + 1))
    b.cluster.pass_ms(10)
    assert (b.role, announced(b)) == ("follower", [])


def test_load_does_not_delay_the_commit_of_a_forwarded_write() -> None:
    b = played_leader()
    b.sent.clear()
    b.receive("a", Forward(1, b.term, b.now().mono_ns + 1_000 * MS, (put(b"forwarded"),)))
    for number in range(LOAD_OPS_MIN):
        b.write(put(b"%d" % number))
    forwarded = b.sent_to("a", Append)[0]
    ack_of_c(b, forwarded)
    assert announced(b) == [forwarded.entry.position]


def test_voter_that_was_away_pulls_the_committed_entries_and_acks_the_rest() -> None:
    cluster, (a, b, c) = started()
    cluster.isolate(c)
    a.commit(stored(b"k"))
    cluster.crash(b)
    request = a.write(stored(b"l"))
    cluster.heal()
    cluster.pass_ms(300)
    assert a.replies[request].ending is Ending.ACKED
    cluster.assert_equal()


def test_leader_ignores_committed_entries_and_positions_that_it_has_not_issued() -> None:
    b = played_leader()
    b.write(put(b"k"))
    before, invented = b.position, log_entry(b.position, 2**63, term=b.term)
    b.receive("a", invented)
    b.receive("a", digest_of(invented.position))
    b.receive("a", append(invented, b.term))
    b.receive("a", heartbeat(invented.position, b.term))
    assert (b.position, b.role) == (before, "leader")


# --- a follower


def test_follower_acks_an_entry_when_it_is_durable_and_shows_it_when_it_is_committed() -> None:
    b = played_voter()
    before, (entry,) = b.position, chain(b.position, 1)
    b.hold_disk()
    b.receive("a", append(entry))
    b.receive("a", heartbeat(before))
    assert acks(b) == [before]
    b.release_disk()
    assert (acks(b)[-1], value_at(b.store, b"key1")) == (entry.position, None)
    b.receive("a", heartbeat(entry.position))
    assert (value_at(b.store, b"key1"), tail_of(b)) == (b"value", [])


def test_follower_ignores_the_leader_of_an_earlier_term() -> None:
    b = played_voter()
    b.receive("c", digest_of(b.position, term=3))
    b.receive("a", append(log_entry(b.position, 1, term=2)))
    b.receive("a", heartbeat(version(1, 2)))
    assert (tail_of(b), acks(b)) == ([], [])


def test_follower_reports_a_gap_and_appends_nothing_behind_it() -> None:
    b = played_voter()
    entries = chain(b.position, 3)
    for entry in (entries[1], entries[2], entries[1]):
        b.receive("a", append(entry))
    assert (tail_of(b), b.sent_to("a", Ack)[-1].has_gap) == ([], True)
    for entry in (*entries, entries[0]):
        b.receive("a", append(entry))
    assert tail_of(b) == [entry.position for entry in entries]


def test_follower_reports_no_gap_that_its_leader_has_committed() -> None:
    b = played_voter()
    before, (first, second, third) = b.position, chain(b.position, 3)
    b.receive("a", Append(2, 1, first.position, second))
    b.receive("a", Append(2, 2, before, third))  # in a stream, this commit position may be older
    assert [ack for ack in b.sent_to("a", Ack) if ack.has_gap] == []


def test_follower_reports_a_gap_that_only_an_earlier_leader_knew_to_be_committed() -> None:
    # The new leader may have these entries only in its tail, where no pull finds them.
    b = played_voter()
    first, second = chain(b.position, 2)
    b.receive("a", heartbeat(first.position))
    b.receive("c", append(second, 3))
    assert b.sent_to("c", Ack)[-1].has_gap


def test_follower_forgets_the_waiting_entries_of_an_earlier_leader() -> None:
    b = played_voter()
    first, second = chain(b.position, 2)
    b.receive("a", append(second))
    b.receive("c", append(first, 3))
    assert tail_of(b) == [first.position]


def test_follower_pulls_committed_entries_before_an_append_from_the_leader() -> None:
    b = played_voter()
    before, (first, second, third) = b.position, chain(b.position, 3)
    b.receive("a", append(second, commit=first.position))
    b.receive("a", append(third, commit=second.position))
    assert [pull.after for pull in b.sent_to("a", Pull)] == [before]
    b.receive("a", first)
    assert (b.position, tail_of(b)) == (second.position, [third.position])


def test_committed_entry_of_a_peer_removes_a_matching_part_or_a_conflicting_tail() -> None:
    b = played_voter()
    entries = chain(b.position, 3)
    for entry in entries:
        b.receive("a", append(entry))
    b.receive("c", entries[0])
    assert len(tail_of(b)) == 2
    b.receive("c", log_entry(entries[0].position, 9, term=3))
    assert (tail_of(b), value_at(b.store, b"key2"), b.term) == ([], None, 3)


def test_deposed_leader_cannot_make_a_node_with_a_full_disk_apply_an_uncommitted_entry() -> None:
    b = played_voter()
    committed, other = log_entry(b.position, 1, term=3), log_entry(b.position, 2, term=2)
    b.receive("a", append(committed, 3))
    b.hold_disk()
    b.receive("c", committed)
    b.fail()
    b.release_disk()
    b.receive("c", append(other, 4))
    b.cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert value_at(b.store, b"key2") is None


def test_tail_and_waiting_entries_of_a_follower_are_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(follower_acks, "_ENTRIES_MAX", 2)
    b = played_voter()
    entries = chain(b.position, 6)
    for entry in entries:
        b.receive("a", append(entry))
    assert len(tail_of(b)) == 2
    b.receive("a", heartbeat(entries[1].position))
    assert tail_of(b) == [], "the oldest waiting entries were dropped"
    for entry in entries[2:4]:
        b.receive("c", entry)
    assert tail_of(b) == [entry.position for entry in entries[4:]]


def test_follower_appends_a_large_value_only_when_it_has_pulled_its_chunks() -> None:
    cluster, (a, b, c) = started()
    cluster.isolate(c)
    cluster.lost = (Append,)
    request = a.write_large(b"k", bytes(range(250)))
    cluster.settle()
    cluster.crash(b)
    cluster.lost = (ChunkPart,)
    mend(cluster, 600)
    assert (tail_of(c), request in a.replies) == ([], False)
    cluster.cut("a", "c")
    cluster.lost = ()
    mend(cluster, 600)
    assert a.replies[request].ending is Ending.ACKED
    assert shown(cluster, b"k") == {bytes(range(250))}


@pytest.mark.parametrize("is_tail_enough", [True, False])
def test_tail_is_applied_behind_an_unfinished_snapshot_only_if_it_covers_it(
    is_tail_enough: bool,
) -> None:
    b = played_voter()
    before, entries = b.position, chain(b.position, 2)
    for entry in entries:
        b.receive("a", append(entry))
    ahead = entries[1].position if is_tail_enough else version(9, 2)
    part = SnapshotPart(
        1, None, (SYSTEM_NAMESPACE, b"\0"), (), ahead, gc_horizon=entries[0].position
    )
    apply(b.store, SnapshotBatch(part, None))
    b.start()
    assert b.position == (ahead if is_tail_enough else before)


# --- full disks


def test_puts_are_refused_and_deletes_work_when_a_majority_has_full_disks() -> None:
    cluster, (a, b, c) = started()
    a.commit(stored(b"k"))
    fill_disk(b)
    fill_disk(c)
    assert "too many voters have a full disk" in outcome_of(b, stored(b"l")).message
    a.commit(Delete(SPACE, b"k"))
    cluster.pass_ms(10)
    assert shown(cluster, b"k") == {None}
    b.is_disk_full = False
    cluster.pass_ms(1_100)
    a.commit(stored(b"l"))


def test_put_that_was_accepted_as_the_disks_became_full_does_not_hold_up_deletes() -> None:
    cluster, (a, b, c) = started()
    b.is_disk_full = c.is_disk_full = True
    requests = [a.write(stored(b"k")), a.write(Delete(SPACE, b"l"))]
    cluster.pass_ms(1_000)
    assert [ending_of(a, request) for request in requests] == [Ending.ACKED] * 2


def test_one_full_disk_stops_no_writes_and_catches_up_later() -> None:
    cluster, (a, b, _) = started()
    fill_disk(b)
    a.commit(stored(b"k"))
    assert shown_value(b.store, b"k") is None
    b.is_disk_full = False
    cluster.pass_ms(5_000)
    cluster.assert_equal()


def test_leader_with_a_full_disk_refuses_puts_and_hands_over() -> None:
    cluster, (a, b, c) = started()
    fill_disk(c)
    fill_disk(a)
    assert "the leader's disk is full" in outcome_of(a, stored(b"k")).message
    cluster.pass_ms(300)
    assert cluster.leader() is b


@pytest.mark.parametrize("batch", [AppendBatch, ApplyBatch])
def test_leader_whose_reserve_is_used_up_steps_down(batch: type) -> None:
    cluster, (a, *_) = started()
    a.hold_disk()
    request = a.write(stored(b"k"))
    cluster.settle()
    while not isinstance(a.disk[0].batch, batch):
        a.finish()
    a.fail()
    assert (a.role, a.replies[request].ending) == ("follower", Ending.ACKED)
    a.release_disk()
    cluster.elect()
    cluster.pass_ms(3_000)
    assert shown(cluster, b"k") == {b"value"}


def test_stream_takes_one_ack_for_each_entry() -> None:
    cluster, (a, b, _) = started()
    for key in (b"first", b"second"):
        outcome_of(a, stored(key))
    a.sent.clear()
    b.sent.clear()
    for number in range(30):
        outcome_of(a, stored(b"%d" % number))
        cluster.pass_ms(1)
    assert len(b.sent_to("a", Ack)) in (30, 31)  # a heartbeat may be due


def test_voter_whose_tail_went_another_way_reports_how_far_the_logs_agree() -> None:
    b = played_voter()
    common = log_entry(b.position, 1, term=2)
    b.receive("a", append(common))
    b.receive("a", append(log_entry(common.position, 2, term=2)))
    b.receive("c", append(common, 3))  # a full link drops the entries that follow
    b.receive("c", append(LogEntry(version(9, 3), version(9, 3)), 3))
    ack = b.sent_to("c", Ack)[-1]
    assert (ack.position, ack.has_gap) == (common.position, True)
