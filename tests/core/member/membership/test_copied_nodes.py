"""Two processes run with one node id: which of them serves writes, and what nodes report."""

import pytest

from kvp2p.core.data.messages import Forward, ForwardOutcome
from kvp2p.core.data.operations import Ending
from kvp2p.core.ids import FIRST_DISK
from kvp2p.core.member.events import CopyFound
from kvp2p.core.member.membership.copied_nodes import COPY_REPORT_MS
from tests.core.harness import MS, SETTINGS, Cluster, digest_of, node_id, put

ADDRESSES = ("10.0.0.1", "10.0.0.9")
TEXT = "two machines run a: 10.0.0.1 and 10.0.0.9; stop one"


def refused_by(peer: str) -> CopyFound:
    return CopyFound(node_id("a"), ADDRESSES, node_id(peer))


def test_refused_leader_takes_no_writes_until_the_peer_accepts_its_link() -> None:
    a = Cluster().add("a", leads=True, knows="bc")
    a.connect_peer("b", digest_of())
    term = a.term
    a.handle(refused_by("c"))
    a.receive("b", digest_of())
    refusal = a.replies[a.write(put(b"k"))]
    assert (refusal.ending, refusal.code) == (Ending.REFUSED, "no_leader")
    assert refusal.message == f"{TEXT}. Nothing was applied; reads still work"
    a.receive("b", Forward(1, term, a.cluster.mono_ns + 1_000 * MS, (put(b"k"),)))
    assert a.sent_to("b", ForwardOutcome)[-1].outcome.ending is Ending.REFUSED
    assert (a.role, a.machine.readiness.is_ready) == ("follower", False)
    assert a.machine.copied_nodes.texts() == {a.id: TEXT}
    assert a.replies[a.force_leader()].message == TEXT
    a.connect_peer("c", digest_of())
    a.commit(put(b"k"))
    assert a.term > term
    assert a.machine.shared.disk != FIRST_DISK, "the store may be the older copy"
    assert a.machine.copied_nodes.texts() == {}
    assert a.machine.readiness.is_ready


def test_candidate_that_is_refused_does_not_lead() -> None:
    a = Cluster().add("a", leads=True, knows="b")
    a.hold_disk()
    a.connect_peer("b", digest_of())
    assert a.role == "candidate"
    a.handle(refused_by("c"))
    a.release_disk()
    a.cluster.pass_ms(SETTINGS.digest_idle_ms)
    assert a.role == "follower"


@pytest.mark.parametrize("is_storing", [True, False])
def test_force_of_a_refused_node_is_rejected_unless_its_epoch_is_stored(is_storing: bool) -> None:
    cluster = Cluster()
    b = cluster.add("b", knows="a")
    b.hold_disk()
    request = b.force_leader()
    if is_storing:
        cluster.pass_ms(SETTINGS.first_contact_ms)
    b.handle(CopyFound(b.id, ADDRESSES, node_id("c")))
    b.release_disk()
    assert b.replies[request].ending is (Ending.UNKNOWN if is_storing else Ending.REFUSED)
    assert b.role == "follower"


def test_copy_of_a_leader_never_leads_without_a_peer() -> None:
    a = Cluster().add("a", leads=True, knows="b")
    a.handle(refused_by("b"))
    a.handle(refused_by("c"))
    assert a.notices.count("copied_node") == 1
    a.cluster.pass_ms(2 * COPY_REPORT_MS)
    assert (a.role, a.machine.readiness.is_ready) == ("follower", False)
    assert a.machine.copied_nodes.texts() == {}
    a.connect_peer("b", digest_of())
    assert a.role == "leader"


@pytest.mark.parametrize("ends_by", ["time", "link"])
def test_peer_of_a_copied_node_reports_it_and_takes_writes(ends_by: str) -> None:
    b = Cluster().add("b", leads=True)
    b.connect_peer("a")
    for _ in range(3):
        b.handle(CopyFound(node_id("a"), ADDRESSES))
        b.cluster.pass_ms(COPY_REPORT_MS - 1)
    assert b.notices.count("copied_node") == 1
    assert list(b.machine.copied_nodes.texts()) == [node_id("a")]
    assert b.replies[b.write(put(b"k"))].ending is Ending.ACKED
    if ends_by == "time":
        b.cluster.pass_ms(1)
    else:
        b.disconnect_peer("a")
        b.connect_peer("a")
    assert b.machine.copied_nodes.texts() == {}


def test_process_that_meets_its_copy_continues() -> None:
    a = Cluster().add("a", leads=True)
    a.handle(CopyFound(a.id, ("", "10.0.0.9")))
    assert a.machine.copied_nodes.texts() == {
        a.id: "two machines run a: this one and 10.0.0.9; stop one"
    }
    assert a.replies[a.write(put(b"k"))].ending is Ending.ACKED


def test_report_of_two_processes_with_one_address_does_not_name_two_machines() -> None:
    b = Cluster().add("b", knows="a")
    b.handle(CopyFound(node_id("a"), ("10.0.0.1", "10.0.0.1")))
    assert b.machine.copied_nodes.texts() == {
        node_id("a"): "two processes at 10.0.0.1 run a; stop one"
    }


def test_number_of_reports_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.core.member.membership.copied_nodes.ROSTER_ROWS_MAX", 2)
    b = Cluster().add("b")
    for name in "acd":
        b.handle(CopyFound(node_id(name), ADDRESSES))
    assert set(b.machine.copied_nodes.texts()) == {node_id("a"), node_id("c")}
