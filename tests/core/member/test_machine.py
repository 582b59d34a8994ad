"""The member machine as a whole: roster, readiness, state hashes, lag, clock skew and sweeps."""

from dataclasses import replace

import pytest
from msgspec import structs

from kvp2p.core.data.messages import LANE_OF, Digest, Lane, Member, PullEnd, Roster
from kvp2p.core.data.operations import CreateNamespace, DeleteNamespace, Put
from kvp2p.core.errors import ConfigError
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import INCARNATION_MAX, URL_CHARS_MAX
from kvp2p.core.member.events import Connect, TimerFired
from kvp2p.core.member.membership import peer_selection
from kvp2p.core.member.membership.peer_selection import INCARNATION_OBSERVED_MAX
from kvp2p.core.state.batches import NamespaceSweep
from kvp2p.core.state.last_writer_wins import join_rows
from kvp2p.core.wire.mesh_codec import encode_message
from tests.core.harness import (
    ACCOUNT,
    EPOCH_MS,
    SETTINGS,
    SPACE,
    Cluster,
    Node,
    digest_of,
    log_entry,
    member,
    new_store,
    node_id,
    put,
    recounted_hash,
    value_row,
    version,
)
from tests.core.logs import receive


def rows(node: Node) -> list[tuple[str, int]]:
    return [(row.name, row.incarnation) for row in node.machine.members.all()]


# --- the roster


def test_node_dials_members_and_join_urls() -> None:
    cluster = Cluster()
    a = cluster.add("a", knows="bc")
    a.start(seeds=("ws://seed",))
    assert a.connects == [
        Connect(node_id("b"), "ws://b"),
        Connect(node_id("c"), "ws://c"),
        Connect(None, "ws://seed"),
    ]


def test_rosters_spread_until_all_members_know_each_other() -> None:
    cluster = Cluster()
    a, b, c = (cluster.add(name) for name in "abc")
    cluster.link("a", "b")
    cluster.link("b", "c")
    assert rows(a) == rows(b) == rows(c) == [("a", 1), ("b", 1), ("c", 1)]
    assert Connect(c.id, "ws://c") in a.connects
    with a.store.read() as txn:
        assert len(txn.members) == 3


def test_member_is_named_by_its_id_until_its_name_is_known() -> None:
    a = Cluster().add("a")
    a.connect_peer("b")
    assert a.machine.members.name_of(node_id("b")) == node_id("b").hex()
    a.receive("b", Roster((member("b"),)))
    assert a.machine.members.name_of(node_id("b")) == "b"


def test_row_with_the_greater_incarnation_stays() -> None:
    a = Cluster().add("a")
    a.connect_peer("b")
    a.receive("b", Roster((member("b", 3),)))
    a.receive("b", Roster((member("b", 2),)))
    assert rows(a) == [("a", 1), ("b", 3)]
    dialled = len(a.connects)
    a.receive("b", Roster((member("b", 4),)))
    assert len(a.connects) == dialled, "the mesh URL has not changed"
    a.receive("b", Roster((Member(node_id("b"), 5, "b", "ws://elsewhere", ""),)))
    assert a.connects[-1] == Connect(node_id("b"), "ws://elsewhere")


def test_node_raises_its_incarnation_above_that_of_an_earlier_run() -> None:
    a = Cluster().add("a")
    a.connect_peer("b")
    a.receive("b", Roster((member("a", 1),)))
    assert rows(a) == [("a", 1)]
    a.receive("b", Roster((member("a", 7),)))
    a.cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert rows(a) == [("a", 8)]
    assert a.sent_to("b", Roster)[-1].members[0].incarnation == 8


def test_two_processes_with_one_id_renew_their_rows_slowly() -> None:
    a = Cluster().add("a")
    a.connect_peer("b")
    sent = len(a.sent_to("b", Roster))
    for number in range(1, 50):
        a.receive("b", Roster((structs.replace(member("a", number), mesh_url="ws://copy"),)))
    assert (rows(a), len(a.sent_to("b", Roster))) == ([("a", 1)], sent)
    a.cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert (rows(a), len(a.sent_to("b", Roster))) == ([("a", 50)], sent + 1)


@pytest.mark.parametrize(
    "incarnation", [1, 50, INCARNATION_OBSERVED_MAX, INCARNATION_OBSERVED_MAX + 9, INCARNATION_MAX]
)
def test_member_replaces_an_invented_row_about_itself(incarnation: int) -> None:
    cluster = Cluster()
    a, b, c = (cluster.add(name) for name in "abc")
    cluster.link("a", "b")
    a.connect_peer("z")
    a.receive("z", Roster((Member(c.id, incarnation, "nobody", "ws://elsewhere", ""),)))
    cluster.settle()
    cluster.link("b", "c")
    cluster.link("a", "c")
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert {
        row.mesh_url for node in (a, b, c) for row in node.machine.members.all() if row.node == c.id
    } == {"ws://c"}
    assert rows(a) == rows(b) == rows(c)
    c.start(me=member("c", rows(c)[2][1] + 1))
    for other in "ab":
        cluster.cut(other, "c")
        cluster.link(other, "c")
    assert rows(a) == rows(b) == rows(c), "its next incarnation spreads like any other"


def test_size_of_the_roster_is_limited_and_equal_names_are_logged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(peer_selection, "ROSTER_ROWS_MAX", 2)
    a = Cluster().add("a")
    a.connect_peer("b")
    namesake = Member(node_id("b"), 1, "a", "", "")
    a.receive("b", Roster((namesake, member("c"))))
    assert rows(a) == [("a", 1), ("a", 1)]
    assert ("two_members_with_one_name" in a.notices, "roster_full" in a.notices) == (True, True)


def test_invented_incarnation_leaves_room_for_later_ones() -> None:
    a = Cluster().add("a")
    a.connect_peer("b")
    a.receive("b", Roster((member("a", INCARNATION_OBSERVED_MAX + 1),)))
    assert rows(a) == [("a", 1)]
    a.receive("b", Roster((member("a", INCARNATION_OBSERVED_MAX),)))
    a.cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert rows(a) == [("a", INCARNATION_OBSERVED_MAX + 1)]
    a.start(me=member("a", INCARNATION_OBSERVED_MAX + 2))
    a.connect_peer("b")
    encode_message(a.sent_to("b", Roster)[-1])


def test_roster_fits_one_message_whatever_the_names_of_members() -> None:
    a = Cluster().add("a")
    a.connect_peer("b")
    url = "\U0001f41f" * URL_CHARS_MAX
    for number in range(90):
        node = NodeId(number.to_bytes(16, "big"))
        a.receive("b", Roster((Member(node, 1, f"n{number}", url, url),)))
    assert "roster_full" in a.notices
    assert 45 < len(rows(a)) < 90
    known = a.machine.members.others()[0]
    a.receive("b", Roster((structs.replace(known, incarnation=2, mesh_url="ws://b"),)))
    assert a.machine.members.others()[0].mesh_url == "ws://b", (
        "the row of a known member may become shorter"
    )
    a.connect_peer("c")
    encode_message(a.sent_to("c", Roster)[0])


def test_roster_with_many_equal_names_is_logged_once() -> None:
    a = Cluster().add("a")
    a.connect_peer("b")
    a.receive(
        "b",
        Roster(
            tuple(
                Member(NodeId(number.to_bytes(16, "big")), 1, "n", "", "") for number in range(500)
            )
        ),
    )
    assert a.notices.count("two_members_with_one_name") == 1


def test_roster_is_stored_after_a_full_disk() -> None:
    cluster = Cluster()
    a = cluster.add("a")
    a.connect_peer("b")
    a.hold_disk()
    a.receive("b", Roster((member("b"),)))
    a.fail()
    a.release_disk()
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    with a.store.read() as txn:
        assert {member.name for member in txn.members} == {"a", "b"}


# --- readiness


def test_node_without_other_members_is_ready_at_once() -> None:
    assert Cluster().add("a").machine.readiness.is_ready


def test_node_is_ready_when_it_has_what_its_peers_showed_at_first_contact() -> None:
    a = Cluster().add("a", knows="b")
    a.connect_peer("b", digest_of(1))
    assert not a.machine.readiness.is_ready
    a.receive("b", log_entry(0, 1))
    assert a.machine.readiness.is_ready
    a.receive("b", digest_of(2))
    a.disconnect_peer("b")
    assert a.machine.readiness.is_ready, "a ready node logs it once"


def test_readiness_does_not_wait_for_entries_shown_after_first_contact() -> None:
    a = Cluster().add("a", knows="b")
    a.connect_peer("b", digest_of(1))
    a.receive("b", digest_of(2))
    a.disconnect_peer("b")
    a.connect_peer("b", digest_of(3))
    a.connect_peer("c", digest_of(1))
    assert not a.machine.readiness.is_ready
    a.receive("c", log_entry(0, 1))
    assert a.machine.readiness.is_ready


def test_readiness_waits_for_the_first_digest_of_each_peer() -> None:
    a = Cluster().add("a", knows="b")
    first = recounted_hash(receive(new_store(), log_entry(0, 1)))
    a.connect_peer("b", digest_of(1, state_hash=first))
    a.connect_peer("c", digest_of(2))
    a.receive("b", log_entry(0, 1))
    assert not a.machine.readiness.is_ready
    a.receive("c", log_entry(1, 2))
    assert a.machine.readiness.is_ready


def test_node_without_first_contact_is_ready_after_a_timeout() -> None:
    cluster = Cluster()
    a, b, c = (
        cluster.add("a", knows="z"),
        cluster.add("b", knows="z"),
        cluster.add("c", knows="z", bootstrapped=False),
    )
    b.connect_peer("z", digest_of(1))
    cluster.pass_ms(SETTINGS.first_contact_ms)
    assert [node.machine.readiness.is_ready for node in (a, b, c)] == [True, False, False]


def test_different_state_hash_is_logged_once_and_keeps_a_node_unready() -> None:
    a = Cluster().add("a", knows="b")
    a.connect_peer("b", digest_of(state_hash=5))
    a.receive("b", digest_of(state_hash=5))
    assert a.notices.count("diverged") == 1
    assert a.machine.readiness.is_diverged
    assert not a.machine.readiness.is_ready
    a.receive("b", digest_of(state_hash=6, uncovered=version(1)))
    assert a.machine.readiness.is_diverged, "a store with uncovered rows is not compared"
    a.receive("b", digest_of())
    assert a.machine.readiness.is_ready


# --- lag and skew


def test_lag_starts_at_the_last_digest_of_a_silent_leader_whose_link_is_still_open() -> None:
    cluster = Cluster()
    a = cluster.add("a")
    a.connect_peer("z", digest_of(leader="z"))
    for passed_ms, lag_ms in ((2_400, 0), (200, 2_600)):
        cluster.pass_ms(passed_ms)
        a.handle(TimerFired(10_000))
        assert a.machine.readiness.lag_ms() == lag_ms


def test_lag_starts_when_an_entry_is_missing() -> None:
    cluster = Cluster()
    a = cluster.add("a")
    readiness = a.machine.readiness
    a.connect_peer("z", digest_of(leader="z"))
    assert readiness.lag_ms() == 0
    a.receive("z", digest_of(1, leader="z"))
    cluster.pass_ms(100)
    a.receive("z", digest_of(2, leader="z"))
    assert readiness.lag_ms() == 100
    a.receive("z", log_entry(0, 1, 2))
    a.receive("z", digest_of(2, leader="z", wall_ms=EPOCH_MS + 100))
    assert readiness.lag_ms() == 0
    a.disconnect_peer("z")
    cluster.pass_ms(50)
    a.handle(TimerFired(10_000))
    assert readiness.lag_ms() == 50, "the lag starts at the leader's last digest"


def test_leader_has_no_lag_and_a_node_without_a_leader_lags_since_its_start() -> None:
    cluster = Cluster()
    a, b = cluster.add("a", leads=True), cluster.add("b")
    cluster.pass_ms(SETTINGS.digest_busy_ms)
    assert (a.machine.readiness.lag_ms(), b.machine.readiness.lag_ms()) == (
        0,
        SETTINGS.digest_busy_ms,
    )


@pytest.mark.long
def test_member_that_starts_offline_lags_since_it_was_last_current() -> None:
    cluster = Cluster()
    nodes = cluster.add_three()
    cluster.pass_ms(150_000)  # without writes, so the position does not show the time
    for node in nodes:
        cluster.crash(node)
    cluster.pass_ms(20 * 86_400_000)
    cluster.restart(nodes[1])
    assert 0 <= nodes[1].machine.readiness.lag_ms() - 20 * 86_400_000 < 65_000


def test_suspension_of_a_node_causes_no_clock_skew() -> None:
    a = Cluster().add("a")
    a.connect_peer("b", digest_of())
    before = a.machine.shared.peers_skew_ms()
    a.slept_ms = a.wall_offset_ms = 60_000
    a.cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert a.machine.shared.peers_skew_ms() == before


def test_clock_skew_is_logged_when_it_begins_and_when_it_ends() -> None:
    a = Cluster().add("a")
    assert a.machine.readiness.skew_ms is None
    behind = digest_of(leader="z", wall_ms=EPOCH_MS - 5_000)
    a.connect_peer("z", behind)
    a.receive("z", behind)
    assert a.notices.count("clock_skewed") == 1
    a.receive("z", digest_of(leader="z", wall_ms=EPOCH_MS - 3))
    assert a.notices.count("clock_skew_over") == 1
    assert a.machine.readiness.skew_ms == -3, "the sample with the shortest delay counts"


def test_clock_skew_is_measured_anew_for_a_new_leader() -> None:
    a = Cluster().add("a")
    a.connect_peer("z", digest_of(leader="z", wall_ms=EPOCH_MS + 5_000))
    assert a.machine.readiness.skew_ms == 5_000
    a.connect_peer("y", structs.replace(digest_of(leader="y", wall_ms=EPOCH_MS - 3), term=9))
    assert a.machine.readiness.skew_ms == -3


HOUR_MS = 3_600_000


@pytest.mark.parametrize(
    ("peers_ms", "leaders_skew_ms"),
    [
        ([], None),
        ([HOUR_MS], HOUR_MS),
        ([-HOUR_MS], -HOUR_MS),
        ([0, HOUR_MS], 0),
        ([-HOUR_MS, 0], 0),
        ([HOUR_MS, HOUR_MS + 1], HOUR_MS),
        ([-HOUR_MS, -HOUR_MS - 1], -HOUR_MS),
        ([0, 0, HOUR_MS], 0),
        ([0, 1, HOUR_MS, HOUR_MS], 1),
    ],
)
def test_leader_reports_clock_skew_only_when_most_peers_show_it(
    peers_ms: list[int], leaders_skew_ms: int | None
) -> None:
    a = Cluster().add("a", leads=True)
    for name, skew_ms in zip("wxyz", peers_ms, strict=False):
        a.connect_peer(name, digest_of(wall_ms=EPOCH_MS + skew_ms))
    assert a.machine.shared.peers_skew_ms() == leaders_skew_ms
    assert a.machine.readiness.skew_ms == 0, "the leader has no skew against itself"
    skew_ms = leaders_skew_ms or 0
    assert a.notices.count("clock_skewed") - a.notices.count("clock_skew_over") == (
        abs(skew_ms) > 1_000
    )


def test_node_counts_the_batches_that_wait_for_its_disk() -> None:
    a = Cluster().add("a", leads=True)
    a.hold_disk()
    a.write(put(b"k"))
    assert a.machine.shared.batches_in_flight() == 1


# --- digests


def test_busy_digests_cannot_be_rarer_than_idle_ones() -> None:
    with pytest.raises(ConfigError, match="digest_busy_ms must not exceed digest_idle_ms"):
        replace(SETTINGS, digest_busy_ms=SETTINGS.digest_idle_ms + 1)


def test_digests_are_sent_often_while_data_changes_and_seldom_otherwise() -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True)
    a.connect_peer("b", digest_of())
    cluster.pass_ms(60_000)
    a.sent.clear()
    cluster.pass_ms(10 * SETTINGS.digest_idle_ms)
    assert len(a.sent_to("b", Digest)) == 10
    a.sent.clear()
    a.write(put(b"k"))
    a.write(put(b"l"))
    cluster.pass_ms(SETTINGS.busy_ms - 1)
    assert len(a.sent_to("b", Digest)) == (SETTINGS.busy_ms - 1) // SETTINGS.digest_busy_ms
    assert a.sent_to("b", Digest)[-1].position == a.position


def test_timer_with_an_old_token_is_ignored() -> None:
    a = Cluster().add("a")
    a.handle(TimerFired(10_000))
    assert a.sent == []


def test_message_of_a_peer_without_a_link_is_ignored() -> None:
    a = Cluster().add("a")
    a.receive("b", log_entry(0, 1))
    a.disconnect_peer("b")
    assert a.position == version(0)


# --- deleted namespaces


def test_deleted_namespace_is_swept_in_slices_and_again_after_a_failure() -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True)
    a.write(CreateNamespace(SPACE, ACCOUNT, "t"))
    a.write(*[Put(SPACE, b"%d" % n, b"v") for n in range(600)])
    a.hold_disk()
    a.write(DeleteNamespace(SPACE))
    a.finish()
    assert [type(persist.batch) for persist in a.disk] == [NamespaceSweep]
    a.fail()
    a.release_disk()
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    with a.store.read() as txn:
        assert next(txn.rows(SPACE), None) is None


def test_sweep_continues_after_a_restart() -> None:
    a = Cluster().add("a", leads=True)
    a.write(CreateNamespace(SPACE, ACCOUNT, "t"))
    a.write(Put(SPACE, b"k", b"v"))
    a.hold_disk()
    a.write(DeleteNamespace(SPACE))
    a.finish()
    a.start()
    assert [type(persist.batch) for persist in a.disk].count(NamespaceSweep) == 1
    a.release_disk()
    with a.store.read() as read:
        assert next(read.rows(SPACE), None) is None


def test_namespace_has_only_one_sweep_at_a_time() -> None:
    a = Cluster().add("a", leads=True)
    a.write(CreateNamespace(SPACE, ACCOUNT, "t"))
    a.hold_disk()
    a.write(DeleteNamespace(SPACE), DeleteNamespace(SPACE))
    a.finish()
    assert [type(persist.batch) for persist in a.disk].count(NamespaceSweep) == 1
    a.release_disk()


# --- message lanes and joins


def test_control_messages_are_sent_before_data() -> None:
    assert LANE_OF[Digest] is Lane.CONTROL
    assert LANE_OF[PullEnd] is Lane.DATA, "a PullEnd must not overtake its entries"


def test_of_two_rows_with_equal_versions_the_greater_bytes_win() -> None:
    one, other = value_row(1, b"1"), value_row(1, b"2")
    assert join_rows(one, other) == join_rows(other, one) == max(one, other)
