"""Takeovers by a node that is still storing a group of its earlier leadership, and crash loops."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvp2p.core.data.messages import Digest
from kvp2p.core.data.operations import Ending, Put
from kvp2p.core.data.system_rows import encode_issuer
from kvp2p.core.data.vector import VersionVector
from kvp2p.core.transaction.batches import NodeStateBatch, WriteGroup
from kvp2p.ids import SYSTEM_NAMESPACE, Issuer, Stamp, make_version
from kvp2p.limits import (
    ISSUER_START_PAUSE_MS,
    ISSUER_STARTS_MAX,
    ISSUER_STARTS_PERIOD_MS,
    ISSUERS_WARNING_AT,
)
from tests.core.harness import (
    SETTINGS,
    Cluster,
    Node,
    designated,
    digest_of,
    issuer_rows,
    new_store,
    put,
)


@pytest.mark.parametrize("ends", ["durable", "full"])
def test_digests_name_the_issuer_of_a_lost_takeover_until_its_group_has_ended(ends: str) -> None:
    cluster = Cluster()
    a = cluster.add("a", leads=True, knows="b")
    a.hold_disk()
    a.connect_peer("b", digest_of())
    (persist,) = a.disk
    assert isinstance(persist.batch, WriteGroup)
    assert a.role == "taking_over"
    a.receive("b", digest_of(designation=designated("b", 3)))
    assert a.role == "follower"
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    told = a.sent_to("b", Digest)[-1]
    assert told.designation == designated("b", 3)
    assert told.leads == persist.batch.issuer, "positions may still be added under this issuer"
    if ends == "full":
        a.fail()
    a.release_disk()
    assert (persist.batch.issuer in issuer_rows(a.store)) == (ends == "durable")
    cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert a.sent_to("b", Digest)[-1].leads is None


def deposed_with_a_write_in_flight() -> tuple[Node, Issuer]:
    """Return a node that was deposed and is now forced to lead again, and its old issuer.

    The last group of the old issuer is still being stored.
    """
    a = Cluster().add("a", leads=True)
    issuer = a.machine.leadership.issuer
    assert issuer is not None
    a.hold_disk()
    a.write(put(b"k"))
    a.connect_peer("b", digest_of(designation=designated("b", 3)))
    a.disconnect_peer("b")
    request = a.force_leader()
    assert (a.role, request in a.replies) == ("hearing", False)
    assert [type(persist.batch) for persist in a.disk] == [
        WriteGroup,
        NodeStateBatch,  # the designation of b
        NodeStateBatch,  # the promise to lead
    ], "the new issuer is not open yet"
    return a, issuer


def test_deposed_node_that_is_forced_to_lead_closes_its_old_issuer_after_its_last_group() -> None:
    a, issuer = deposed_with_a_write_in_flight()
    before = dict(a.machine.shared.vector.items()).get(issuer, 0)
    for _ in range(3):
        a.finish()
    assert a.role == "taking_over"
    ended = dict(a.machine.shared.vector.items())[issuer]
    assert ended > before
    opening = a.disk[-1].batch
    assert isinstance(opening, WriteGroup)
    row = replace(issuer_rows(a.store)[issuer], closed=ended)
    assert Put(SYSTEM_NAMESPACE, *encode_issuer(row)) in opening.writes[0].operations
    a.release_disk()
    assert a.role == "leading"
    assert issuer_rows(a.store)[issuer].closed == ended


def test_deposed_node_that_is_forced_to_lead_leads_after_its_last_group_has_failed() -> None:
    a, issuer = deposed_with_a_write_in_flight()
    a.fail()
    a.release_disk()
    assert a.role == "leading"
    assert issuer_rows(a.store)[issuer].closed == dict(a.machine.shared.vector.items()).get(
        issuer, 0
    )


def test_node_that_is_designated_again_waits_for_the_group_of_its_lost_takeover() -> None:
    a = Cluster().add("a", leads=True, knows="b")
    a.hold_disk()
    a.connect_peer("b", digest_of())
    (persist,) = a.disk
    assert isinstance(persist.batch, WriteGroup)
    a.receive("b", digest_of(designation=designated("a", 5)))
    assert a.role == "hearing"
    assert [type(persist.batch) for persist in a.disk].count(WriteGroup) == 1
    a.release_disk()
    assert a.role == "leading"
    rows = issuer_rows(a.store)
    assert rows[persist.batch.issuer].closed == dict(a.machine.shared.vector.items()).get(
        persist.batch.issuer, 0
    )


# --- crash loops


def leads_after_restart(node: Node) -> bool:
    """Restart a node, and return whether it leads at once."""
    node.start()
    return node.role == "leading"


def node_in_a_crash_loop() -> tuple[Cluster, Node]:
    """Make a designated leader that has just started for the tenth time in about a second."""
    cluster = Cluster()
    a = cluster.add("a", leads=True)
    for _ in range(ISSUER_STARTS_MAX):
        cluster.pass_ms(100)
        assert leads_after_restart(a)
    assert "leader_pauses" not in a.notices
    assert not leads_after_restart(a)
    return cluster, a


def test_node_that_crashes_too_often_pauses_once_before_it_leads() -> None:
    cluster, a = node_in_a_crash_loop()
    assert (a.role, a.notices.count("leader_pauses")) == ("hearing", 1)
    request = a.write(put(b"k"))
    cluster.pass_ms(ISSUER_START_PAUSE_MS - 1)
    assert a.replies[request].code == "no_leader"
    a.connect_peer("b", digest_of())
    assert a.role == "hearing", "a digest does not end the pause"
    cluster.pass_ms(1)
    assert a.role == "leading"


def test_crash_loop_is_noticed_while_the_leaders_clock_is_ahead() -> None:
    cluster = Cluster()
    a, _, _ = cluster.add_three()
    cluster.pass_ms(5_000)
    a.wall_offset_ms = 2 * 3_600_000
    for _ in range(ISSUER_STARTS_MAX + 1):
        for peer in "bc":
            cluster.cut("a", peer)
        a.start()
        for peer in "bc":
            cluster.link("a", peer)
        cluster.pass_ms(1_000)
    assert "leader_pauses" in a.notices


def test_crash_loop_starts_at_most_one_issuer_in_ten_seconds() -> None:
    cluster, a = node_in_a_crash_loop()
    for _ in range(3 * ISSUER_STARTS_MAX):
        count = len(issuer_rows(a.store))
        assert not leads_after_restart(a)
        cluster.pass_ms(100)
        assert not leads_after_restart(a), "the pause of an earlier run does not count"
        assert len(issuer_rows(a.store)) == count
        cluster.pass_ms(ISSUER_START_PAUSE_MS)
        assert a.role == "leading"


def test_node_that_has_stopped_crashing_leads_at_once() -> None:
    cluster, a = node_in_a_crash_loop()
    cluster.pass_ms(ISSUER_STARTS_PERIOD_MS)
    assert a.role == "leading"
    assert leads_after_restart(a)


def test_force_does_not_wait_for_the_pause_of_a_crash_loop() -> None:
    _, a = node_in_a_crash_loop()
    request = a.force_leader()
    assert (a.role, a.replies[request].ending) == ("leading", Ending.ACKED)


def test_issuers_of_other_nodes_do_not_count_as_a_crash_loop() -> None:
    cluster, _ = node_in_a_crash_loop()
    b = cluster.add("b", knows="a")
    cluster.link("a", "b")
    cluster.pass_ms(ISSUER_START_PAUSE_MS)
    cluster.cut("a", "b")
    assert len(issuer_rows(b.store)) > ISSUER_STARTS_MAX
    request = b.force_leader()
    cluster.pass_ms(SETTINGS.first_contact_ms)
    assert b.replies[request].ending == Ending.ACKED
    b.start()
    cluster.pass_ms(SETTINGS.first_contact_ms)
    assert (b.role, b.notices.count("leader_pauses")) == ("leading", 0)


@pytest.mark.parametrize(
    ("before", "warns"), [(ISSUERS_WARNING_AT - 2, 0), (ISSUERS_WARNING_AT - 1, 1)]
)
def test_leader_logs_once_that_half_of_the_issuers_are_used(before: int, warns: int) -> None:
    store = new_store("a", designation=designated("a"))
    with store.write() as txn:
        txn.set_vector(
            VersionVector(
                make_version(0, Stamp(1), Issuer(n.to_bytes(8, "big")))
                for n in range(1, before + 1)
            )
        )
    cluster = Cluster()
    a = cluster.add("a", store=store)
    cluster.pass_ms(10_000)
    assert a.role == "leading"
    assert a.notices.count("many_issuers") == warns
