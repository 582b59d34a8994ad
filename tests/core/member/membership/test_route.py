"""Members without a link to the leader choose a transit peer, and digests go to few peers."""

from itertools import pairwise

import pytest

from kvp2p.core.data.admission import AUTHORITY_KEY
from kvp2p.core.data.edges import SIGNING_KEY
from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Digest, Pull
from kvp2p.core.data.operations import Ending, Put
from kvp2p.core.data.system_rows import SETTINGS_KEY, ClusterSettings, encode_settings
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.limits import LEADERLESS_MS_MAX, TRANSIT_HOPS_MAX
from kvp2p.core.member.gossip.log_anti_entropy import GOSSIP_PEERS
from tests.core.harness import (
    SETTINGS,
    Cluster,
    Node,
    digest_of,
    log_entry,
    node_id,
    put,
    value_at,
)
from tests.core.routes import offer, routed_cluster


def transit_peer_of(node: Node) -> str:
    transit_peer = node.machine.shared.transit_peer
    return "" if transit_peer is None else chr(transit_peer[0])


def test_entry_is_pushed_once_along_a_chain_without_any_wait() -> None:
    cluster, nodes = routed_cluster("bd", "de", "ef", "df")
    assert [transit_peer_of(nodes[name]) for name in "abcdef"] == ["", "", "", "b", "d", "d"]
    for node in nodes.values():
        node.sent.clear()
    nodes["a"].commit(put(b"k"))
    cluster.assert_equal()
    pushes = [
        (name, chr(peer[0]))
        for name, node in nodes.items()
        for peer, message in node.sent
        if isinstance(message, LogEntry | Pull)
    ]
    assert pushes == [("b", "d"), ("d", "e"), ("d", "f")]


@pytest.mark.parametrize("key", [AUTHORITY_KEY, SIGNING_KEY])
def test_new_key_of_the_cluster_is_pulled_from_a_transit_peer_and_never_pushed(key: bytes) -> None:
    """A transit peer pushes before it has stored earlier entries, which may remove the peer."""
    cluster, nodes = routed_cluster("bd")
    for node in nodes.values():
        node.sent.clear()
    nodes["a"].commit(Put(SYSTEM_NAMESPACE, key, b"new"))
    assert not any(isinstance(message, LogEntry) for _, message in nodes["b"].sent)
    cluster.pass_ms(2 * SETTINGS.digest_idle_ms)
    cluster.assert_equal()
    assert any(isinstance(message, Pull) for _, message in nodes["d"].sent)


def test_member_behind_a_transit_peer_knows_the_leader_and_is_ready_without_lag() -> None:
    cluster, nodes = routed_cluster("bd", "de")
    cluster.pass_ms(60_000)
    machine = nodes["e"].machine
    assert machine.shared.leader == nodes["a"].id
    assert (machine.readiness.is_ready, machine.readiness.lag_ms()) == (True, 0)
    assert machine.takes_writes
    assert machine.shared.clock.is_known
    assert nodes["e"].notices.count("transit_peer_chosen") == 1
    assert nodes["e"].replies[nodes["e"].force_leader()].message.startswith("a leads")


def test_member_behind_a_transit_peer_does_not_become_a_voter() -> None:
    cluster, nodes = routed_cluster("bd", "be")
    nodes["a"].commit(put(SETTINGS_KEY, encode_settings(ClusterSettings(5))))
    cluster.pass_ms(5_000)
    assert nodes["a"].voters == ["abc"]
    cluster.heal()
    cluster.pass_ms(5_000)
    assert nodes["a"].voters == ["abcde"]
    assert transit_peer_of(nodes["d"]) == ""


def test_voter_without_a_link_to_the_leader_is_served_by_another_voter() -> None:
    cluster, nodes = routed_cluster()
    cluster.cut("a", "c")
    cluster.pass_ms(10_000)
    nodes["c"].commit(put(b"k"))
    assert cluster.leader() is nodes["a"]
    cluster.assert_equal()


def test_member_takes_another_transit_peer_at_once_when_it_loses_one() -> None:
    cluster, nodes = routed_cluster("bd", "cd")
    first = transit_peer_of(nodes["d"])
    cluster.cut(first, "d")
    assert {first, transit_peer_of(nodes["d"])} == {"b", "c"}
    nodes["d"].commit(put(b"k"))


def test_members_that_lose_the_leader_do_not_route_through_each_other() -> None:
    cluster, nodes = routed_cluster("bd", "de", "ef", "df")
    cluster.pass_ms(3_000)
    cluster.cut("b", "d")
    cluster.pass_ms(LEADERLESS_MS_MAX + 1_000)
    for name in "def":
        node = nodes[name]
        assert (node.machine.shared.route, node.machine.shared.leader) == (None, None)
        assert node.machine.readiness.lag_ms() > LEADERLESS_MS_MAX
        assert node.replies[node.write(put(b"k"))].code == "no_leader"


def test_write_behind_a_transit_peer_waits_for_an_election() -> None:
    cluster, nodes = routed_cluster("bd", "de")
    cluster.crash(nodes["a"])
    request = nodes["e"].write(put(b"k"))
    cluster.elect()
    assert nodes["e"].replies[request].ending is Ending.ACKED
    assert value_at(nodes["e"].store, b"k") == b"value"


def test_write_is_refused_at_once_after_the_offer_of_a_dead_leaders_peer() -> None:
    a = Cluster().add("a")
    a.connect_peer("y", offer())
    a.receive("y", digest_of(term=1))
    assert a.replies[a.write(put(b"k"))].code == "no_leader"


def test_member_pauses_after_a_route_that_has_ended_at_once() -> None:
    a = Cluster().add("a")
    a.connect_peer("y", offer())
    a.receive("y", digest_of(term=1))
    a.connect_peer("x", offer())
    assert transit_peer_of(a) == ""
    a.cluster.pass_ms(500)
    assert transit_peer_of(a) == "x"


def test_silent_transit_peer_is_given_up_before_its_link_closes() -> None:
    a = Cluster().add("a")
    a.connect_peer("y", offer())
    assert transit_peer_of(a) == "y"
    a.cluster.pass_ms(3 * SETTINGS.digest_idle_ms)
    assert transit_peer_of(a) == ""


def test_route_through_this_node_or_too_many_hops_is_not_taken() -> None:
    a = Cluster().add("a")
    a.connect_peer("y", offer("xa"))
    a.connect_peer("x", offer("p" * TRANSIT_HOPS_MAX))
    assert transit_peer_of(a) == ""
    a.receive("x", offer("p" * (TRANSIT_HOPS_MAX - 1)))
    assert transit_peer_of(a) == "x"


def test_member_reports_the_lag_of_its_transit_peer_and_prefers_a_current_one() -> None:
    a = Cluster().add("a")
    a.connect_peer("y", offer(lag_ms=7_000, has_room=False))
    assert a.machine.readiness.lag_ms() == 7_000
    sent = a.sent_to("y", Digest)[-1]
    assert (sent.lag_ms, sent.has_room) == (7_000, False)
    a.connect_peer("x", offer("pq"))
    assert (transit_peer_of(a), a.machine.readiness.lag_ms()) == ("x", 0)


def test_transit_peer_pushes_no_entry_that_the_peer_has() -> None:
    a = Cluster().add("a")
    a.connect_peer("z", digest_of(leader="z"))
    a.connect_peer("y", offer("a", position=1))
    for before, stamp in pairwise(range(3)):
        a.receive("z", log_entry(before, stamp))
    assert a.sent_to("y", LogEntry) == [log_entry(1, 2)]


def test_digests_go_to_the_leader_and_to_the_other_peers_in_turn() -> None:
    cluster = Cluster()
    others = "defghijk"
    *_, last = cluster.add_voters("abc", others + "l")
    cluster.pass_ms(3 * SETTINGS.digest_idle_ms)
    last.sent.clear()
    rounds = len("bc" + others) // GOSSIP_PEERS
    cluster.pass_ms(rounds * SETTINGS.digest_idle_ms)
    assert len(last.sent_to("a", Digest)) == rounds
    assert {len(last.sent_to(name, Digest)) for name in "bc" + others} == {1}


def test_all_peers_get_each_digest_while_there_is_no_leader() -> None:
    cluster = Cluster()
    leader, *_, last = cluster.add_voters("a", "bcdefgh")
    cluster.crash(leader)
    cluster.pass_ms(2 * SETTINGS.digest_idle_ms)
    last.sent.clear()
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert {peer for peer, _ in last.sent} == set(map(node_id, "bcdefg"))
