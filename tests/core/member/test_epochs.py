"""Epochs: `leader force`, backups that lead alone, `rejoin` and the journal [I11]."""

from itertools import product

import pytest

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.messages import Digest, Heartbeat, SnapshotPart, TailEntry
from kvp2p.core.data.operations import Ending
from kvp2p.core.ids import FIRST_EPOCH, SYSTEM_NAMESPACE, DiskId, EpochId, Version
from kvp2p.core.limits import CLOCK_JUMP_WAIT_MS, TERM_MAX
from kvp2p.core.member.events import Stop
from kvp2p.core.state.batches import ForkBatch
from tests.core.harness import (
    EPOCH_MS,
    SETTINGS,
    SPACE,
    Cluster,
    Node,
    apply,
    digest_of,
    entry_with,
    log_entry,
    node_id,
    put,
    put_removal,
    shown_value,
    value_at,
    value_row,
    version,
)
from tests.core.lost_rows import lose_row
from tests.core.plays import (
    journal_of,
    mend,
    outcome_of,
    played_voter,
    shown,
    started,
    stored,
    tail_of,
)


def epoch_of(node: Node) -> EpochId:
    return node.machine.shared.store.epoch.id


def force(node: Node) -> None:
    request = node.force_leader()
    node.cluster.pass_ms(SETTINGS.first_contact_ms + 100)
    assert node.replies[request].ending is Ending.ACKED


def rejoin(node: Node, peer: str) -> None:
    request = node.rejoin(peer)
    node.cluster.settle()
    assert node.replies[request].ending is Ending.ACKED


def split() -> tuple[Cluster, list[Node]]:
    """Force c to lead while it is cut off. Both sides write a key, and are linked again."""
    cluster, (a, b, c) = started()
    cluster.isolate(c)
    force(c)
    a.commit(stored(b"old side"))
    c.commit(stored(b"new side"))
    mend(cluster)
    return cluster, [a, b, c]


# --- leader force


@pytest.mark.parametrize("is_large", [False, True])
def test_force_fetches_an_acknowledged_write_that_is_only_in_the_tail_of_a_peer(
    is_large: bool,
) -> None:
    cluster, (a, b, c, d) = started("abc", "d")
    cluster.crash(c)
    cluster.cut("a", "d")
    a.commit(stored(b"committed"))
    cluster.lost = (Heartbeat, Digest)
    value = bytes(range(250))
    request = a.write_large(b"k", value) if is_large else a.write(stored(b"k", value))
    cluster.settle()
    assert (a.replies[request].ending, len(tail_of(b))) == (Ending.ACKED, 1)
    cluster.crash(a)
    cluster.lost = ()
    cluster.pass_ms(250)
    force(d)
    mend(cluster)
    assert (shown(cluster, b"k"), shown(cluster, b"committed")) == ({value}, {b"value"})
    assert (epoch_of(b), journal_of(b)) == (epoch_of(d), [])
    b.commit(stored(b"later"))
    cluster.assert_equal()


def test_force_right_after_a_start_waits_for_a_peer() -> None:
    cluster, (a, b, c, d) = started("abc", "d")
    cluster.crash(d)
    a.commit(stored(b"k"))
    for node in (a, c):
        cluster.crash(node)
    d = cluster.add("d", store=d.store)
    request = d.force_leader()
    mend(cluster)
    assert d.replies[request].ending is Ending.ACKED
    assert (shown(cluster, b"k"), epoch_of(b)) == ({b"value"}, epoch_of(d))


def test_force_waits_only_for_a_moment_for_entries_that_do_not_arrive() -> None:
    b = played_voter()
    b.receive("a", digest_of(version(9, 2)))
    request = b.force_leader()
    assert "already changing" in b.replies[b.force_leader()].message
    b.cluster.pass_ms(SETTINGS.first_contact_ms - 1)
    assert request not in b.replies
    b.cluster.pass_ms(1)
    assert (b.replies[request].ending, b.voters) == (Ending.ACKED, ["b"])


def test_new_epoch_is_durable_before_a_peer_hears_of_it() -> None:
    b = played_voter()
    b.hold_disk()
    request = b.force_leader()
    b.connect_peer("d", digest_of())
    assert [peer for peer, _ in b.disconnects] == [node_id(name) for name in "acd"]
    assert (request in b.replies, b.sent_to("d", Digest)) == (False, [])
    b.release_disk()
    assert b.replies[request].ending is Ending.ACKED


def test_force_on_a_full_disk_is_refused_and_changes_nothing() -> None:
    b = played_voter()
    b.hold_disk()
    request = b.force_leader()
    b.fail()
    assert (b.replies[request].code, epoch_of(b), b.voters) == ("disk_full", FIRST_EPOCH, ["abc"])


def test_force_that_cannot_be_stored_moves_no_clock() -> None:
    cluster, (a, b, c) = started()
    cluster.isolate(c)
    c.wall_offset_ms = 5_000
    cluster.pass_ms(10_000)
    c.hold_disk()
    request = c.force_leader()
    c.fail()
    c.release_disk()
    assert c.replies[request].code == "disk_full"
    mend(cluster)
    for node in (b, c):
        assert abs(node.machine.shared.clock_ms() - a.machine.shared.clock_ms()) < 1_000


def test_force_changes_nothing_while_the_cluster_has_a_leader() -> None:
    _, (a, b, _) = started()
    assert a.replies[a.force_leader()].ending is Ending.ACKED
    assert "a leads and takes writes" in b.replies[b.force_leader()].message
    assert epoch_of(a) == epoch_of(b) == FIRST_EPOCH


@pytest.mark.parametrize("idle_ms", range(10_000, 12_000, 400))
def test_non_voter_is_not_forced_to_lead_while_it_hears_an_idle_leader(idle_ms: int) -> None:
    cluster, (_, b) = started("a", "b")
    cluster.pass_ms(idle_ms)
    assert "a leads and takes writes" in b.replies[b.force_leader()].message


@pytest.mark.parametrize("reason", ["leads and takes writes", "stopping"])
def test_force_is_refused_when_a_leader_appears_or_the_node_stops(reason: str) -> None:
    b = played_voter()
    b.receive("a", digest_of(version(9, 2)))
    request = b.force_leader()
    if reason == "stopping":
        b.handle(Stop())
    else:
        b.receive("a", digest_of(version(9, 2), leader="a"))
    b.cluster.pass_ms(SETTINGS.first_contact_ms)
    assert (reason in b.replies[request].message, epoch_of(b)) == (True, FIRST_EPOCH)


@pytest.mark.parametrize(
    ("digest", "reason"),
    [
        (None, "has not received the cluster's data"),
        (digest_of(term=TERM_MAX), "the last term"),
        (digest_of(wall_ms=EPOCH_MS + 3_600_000), "3600000 ms behind"),
        (digest_of(wall_ms=EPOCH_MS - 3_600_000), "3600000 ms ahead of"),
    ],
)
def test_unfit_node_is_not_forced_to_lead(digest: Digest | None, reason: str) -> None:
    a = Cluster().add("a", bootstrapped=digest is not None)
    a.connect_peer("b", digest)
    assert reason in a.replies[a.force_leader()].message


def test_force_is_refused_if_the_last_batch_brings_the_last_term() -> None:
    b = played_voter()
    b.hold_disk()
    row = value_row(1, term=TERM_MAX)
    b.receive("a", entry_with(b.position, 1, key=b"k", row=row, term=2, namespace=SYSTEM_NAMESPACE))
    request = b.force_leader()
    b.release_disk()
    assert ("the last term" in b.replies[request].message, epoch_of(b)) == (True, FIRST_EPOCH)


def test_tail_entry_that_was_not_requested_is_ignored() -> None:
    b = played_voter()
    b.receive("a", TailEntry(log_entry(b.position, 1, term=2)))
    assert tail_of(b) == []


# --- two epochs


def test_epochs_exchange_neither_rows_nor_terms() -> None:
    cluster, (a, b, c) = split()
    term = a.term
    for _ in range(3):
        cluster.crash(c)
        cluster.restart(c)
        cluster.pass_ms(4_000)
    a.receive("c", Heartbeat(99, 1, c.position, is_healthy=True))
    a.receive("c", log_entry(a.position, 1, term=99))
    assert (a.role, a.term, c.term > term) == ("leader", term, True)
    assert [shown_value(node.store, b"new side") for node in (a, b, c)] == [None, None, b"value"]
    assert [shown_value(node.store, b"old side") for node in (a, b, c)] == [b"value"] * 2 + [None]
    assert a.notices.count("other_epoch") == 4, "once for each link"


def test_backup_that_leads_alone_neither_deposes_nor_attracts_a_healthy_cluster() -> None:
    cluster, (a, b, c, d) = started("abc", "d")
    cluster.crash(d)
    apply(d.store, ForkBatch(EpochId(b"next"), DiskId(b"new disk"), EPOCH_MS))
    cluster.restart(d)
    mend(cluster)
    d.commit(put(b"token"), put_removal("a"))
    mend(cluster)
    assert (a.machine.election.serves, a.machine.shared.exclusion) == (True, "")
    assert {(epoch_of(node), value_at(node.store, b"token")) for node in (a, b, c)} == {
        (FIRST_EPOCH, None)
    }
    cluster.crash(a)
    mend(cluster)
    assert (epoch_of(b), b.machine.forwarder.why_no_leader()) == (FIRST_EPOCH, "")


def test_member_without_a_leader_keeps_its_epoch_if_it_has_more_than_the_fork() -> None:
    cluster, (a, b, _) = split()
    cluster.crash(a)
    mend(cluster)
    assert epoch_of(b) == FIRST_EPOCH
    assert "c cannot vote from another epoch" in outcome_of(b, put(b"k")).message


def test_former_only_voter_follows_the_node_that_was_forced_to_lead() -> None:
    cluster, (a, b) = started("a", "b")
    cluster.crash(a)
    force(b)
    b.commit(stored(b"k"))
    cluster.restart(a)
    mend(cluster)
    assert (epoch_of(a), shown(cluster, b"k")) == (epoch_of(b), {b"value"})


def test_node_does_not_join_an_epoch_whose_peer_names_no_other_leader() -> None:
    a = Cluster().add("a", leads=True, knows="b")
    other = Epoch().forked(EpochId(b"next"), a.position)
    a.connect_peer("b", digest_of(epoch=other))
    a.receive("b", digest_of(epoch=other, leader="a"))
    assert epoch_of(a) == FIRST_EPOCH


def test_new_node_takes_the_epoch_of_the_first_peer_with_data() -> None:
    cluster, (_, _, c) = split()
    d = cluster.add("d", bootstrapped=False)
    cluster.link("c", "d")
    cluster.link("c", "d")
    mend(cluster)
    assert (epoch_of(d), shown_value(d.store, b"new side")) == (epoch_of(c), b"value")


# --- rejoin and the journal


def test_node_that_rejoins_keeps_the_rows_that_it_loses_in_its_journal() -> None:
    cluster, (a, _, c) = split()
    rejoin(c, "a")
    assert not c.machine.readiness.is_ready
    mend(cluster)
    assert (shown(cluster, b"new side"), shown(cluster, b"old side")) == ({None}, {b"value"})
    assert (journal_of(c), c.machine.readiness.is_ready) == ([b"new side"], True)
    cluster.assert_equal()
    cluster.crash(a)
    cluster.elect().commit(stored(b"c is a voter again"))
    c.hold_disk()
    request = c.forget_journal(c.position)
    c.fail()
    c.release_disk()
    assert (c.replies[request].code, len(journal_of(c))) == ("disk_full", 1)
    assert c.replies[c.forget_journal(Version(b"\xff" * 20))].ending is Ending.ACKED
    assert journal_of(c) == []


@pytest.mark.long
def test_node_that_rejoins_does_not_bring_the_wrong_clock_of_its_epoch() -> None:
    cluster, (a, b, c) = split()
    cluster.isolate(c)
    c.wall_offset_ms = 86_400_000
    cluster.pass_ms(CLOCK_JUMP_WAIT_MS + 10_000)
    assert c.machine.shared.clock_ms() > a.machine.shared.clock_ms() + 86_000_000
    mend(cluster)
    rejoin(c, "a")
    mend(cluster)
    for node in (b, c):
        assert abs(node.machine.shared.clock_ms() - a.machine.shared.clock_ms()) < 1_000


def test_only_voter_that_forks_by_itself_does_not_spread_its_wrong_clock() -> None:
    cluster, (a, b, c) = started("a", "bc")
    for node in (a, b, c):
        cluster.crash(node)
    with a.store.write() as txn:
        txn.set_disk(DiskId(b"z" * len(txn.disk)))
    a.wall_offset_ms = 86_400_000
    for node in (c, b, a):
        cluster.restart(node)
    mend(cluster)
    cluster.pass_ms(15_000)
    mend(cluster)
    a.commit(put(b"k"))
    assert abs(a.machine.shared.clock_ms() - b.machine.shared.now.wall_ms) < 10_000


def test_node_that_rejoins_does_not_return_to_the_epoch_that_it_has_left() -> None:
    cluster, (a, b, c) = split()
    rejoin(b, "c")
    cluster.link("a", "b")
    assert epoch_of(b) == epoch_of(c)
    mend(cluster)
    rejoin(a, "c")
    mend(cluster)
    assert (shown(cluster, b"new side"), shown(cluster, b"old side")) == ({b"value"}, {None})
    assert journal_of(a) == journal_of(b) == [b"old side"]


def test_former_only_voter_starts_no_epoch_while_it_takes_the_snapshot_of_a_rejoin() -> None:
    cluster, (_, _, c) = split()
    rejoin(c, "a")
    cluster.lost = (SnapshotPart,)
    cluster.link("b", "c")
    cluster.pass_ms(2 * SETTINGS.first_contact_ms)
    assert epoch_of(c) == FIRST_EPOCH


def test_node_with_only_a_tail_beyond_the_fork_rejoins_without_a_snapshot() -> None:
    cluster, (a, b, c) = started()
    cluster.crash(b)
    cluster.isolate(a)
    a.write(stored(b"k"))
    force(c)
    mend(cluster)
    assert epoch_of(a) == FIRST_EPOCH
    rejoin(a, "c")
    mend(cluster)
    assert (journal_of(a), shown(cluster, b"k")) == ([b"k"], {None})
    assert "snapshot_started" not in a.notices
    cluster.assert_equal()


def test_tail_that_a_forced_node_has_applied_is_in_its_journal_and_never_in_the_old_epoch() -> None:
    cluster, (a, b, c, d, e) = started("abcde")
    for first, other in product("ab", "cde"):
        cluster.cut(first, other)
    a.write(stored(b"k"))
    cluster.settle()
    cluster.cut("a", "b")
    cluster.pass_ms(5_500)
    (leader,) = (node for node in (c, d, e) if node.role == "leader")
    force(a)
    assert (shown_value(a.store, b"k"), len(tail_of(b))) == (b"value", 1)
    cluster.link("a", leader.name)
    rejoin(a, leader.name)
    cluster.link("a", "b")
    assert shown_value(b.store, b"k") is None
    mend(cluster)
    assert (journal_of(a), shown(cluster, b"k")) == ([b"k"], {None})


def test_rejoin_without_room_for_the_journal_is_refused_and_loses_nothing() -> None:
    cluster, (_, _, c) = split()
    c.is_disk_full = True
    assert c.replies[c.rejoin("a")].code == "disk_full"
    c.is_disk_full = False
    mend(cluster)
    assert (c.role, shown_value(c.store, b"new side")) == ("leader", b"value")


def split_with_a_lost_row() -> tuple[Cluster, Node, Node]:
    """Return a node of the first epoch, and the only node of the other, which has lost a row."""
    cluster, (a, _, c) = split()
    cluster.crash(c)
    lose_row(c.store, SPACE, b"new side")
    cluster.restart(c)
    mend(cluster)
    return cluster, a, c


def test_rejoin_with_a_peer_that_has_lost_rows_is_refused_until_they_are_repaired() -> None:
    cluster, a, c = split_with_a_lost_row()
    refusal = a.replies[a.rejoin("c")].message
    assert "c has lost rows" in refusal
    assert "write or delete its key" in refusal
    assert (a.machine.readiness.is_ready, journal_of(a)) == (True, [])
    c.commit(stored(b"new side"))
    cluster.pass_ms(2 * SETTINGS.digest_idle_ms)
    rejoin(a, "c")
    mend(cluster)
    assert (a.machine.readiness.is_ready, shown_value(a.store, b"new side")) == (True, b"value")


def test_rejoin_is_refused_if_another_member_of_the_chosen_epoch_has_lost_rows() -> None:
    cluster, (_, b, c) = split()
    cluster.crash(b)
    lose_row(b.store, SPACE, b"old side")
    cluster.restart(b)
    cluster.link("b", "c")
    assert "b has lost rows" in c.replies[c.rejoin("a")].message


def test_node_that_has_lost_rows_can_rejoin_an_intact_epoch() -> None:
    cluster, _, c = split_with_a_lost_row()
    rejoin(c, "a")
    mend(cluster)
    assert (c.machine.readiness.is_ready, c.machine.shared.store.has_lost_rows) == (True, False)
    cluster.assert_equal()


def test_node_that_needs_no_snapshot_rejoins_a_peer_with_lost_rows_and_repairs_it() -> None:
    cluster, (a, b, c) = started()
    a.commit(stored(b"k"))
    mend(cluster)
    cluster.crash(b)
    cluster.isolate(a)
    a.write(stored(b"only in the tail"))
    force(c)
    cluster.crash(c)
    lose_row(c.store, SPACE, b"k")
    cluster.restart(c)
    mend(cluster)
    assert (epoch_of(a), c.machine.shared.store.has_lost_rows) == (FIRST_EPOCH, True)
    rejoin(a, "c")
    mend(cluster)
    assert shown(cluster, b"k") == {b"value"}


def test_rejoin_needs_a_connected_peer_and_a_running_node() -> None:
    _, (a, *_) = split()
    assert [a.replies[a.rejoin(name)].code for name in "bx"] == ["", "unavailable"]
    a.handle(Stop())
    assert "stopping" in a.replies[a.rejoin("c")].message
