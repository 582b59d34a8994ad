"""What real machines make `kvp2p status` say when voters answer, but cannot ack."""

from types import SimpleNamespace
from typing import cast

from kvp2p.core.data.operations import Acknowledge
from kvp2p.core.data.system_rows import ClusterSettings
from kvp2p.net.clocks import WallClock
from kvp2p.schema.admin_documents import ListedMember
from kvp2p.schema.status.members import with_status
from kvp2p.schema.status.report import State, remarks_about, state_of
from kvp2p.server.node.member_driver import MemberDriver
from kvp2p.server.node.status import status_document
from tests.core.harness import Cluster
from tests.core.plays import configure, fill_disk, started, stored, write_without_chunks_at


def assert_status(cluster: Cluster, state: State, text: str) -> None:
    cluster.pass_ms(2_000)
    reports = []
    for node in cluster.nodes.values():
        driver = SimpleNamespace(
            machine=node.machine, now=node.now, store=node.store, wall_clock=WallClock(None)
        )
        with node.store.read() as txn:
            identity = txn.identity
        status = status_document(cast(MemberDriver, driver), identity, None, {})
        reports.append(with_status(ListedMember(node_id=node.id.hex(), name=node.name), status))
    assert text in " ".join(remark.text for remark in remarks_about(reports))
    assert state_of(reports) is state


def test_voter_that_lacks_chunks_is_no_spare_voter() -> None:
    cluster, (a, b, c) = started()
    assert_status(cluster, State.WELL, "writes go on if any one of them is lost")
    write_without_chunks_at(a, c)
    assert_status(cluster, State.NOT_WELL, "c cannot acknowledge writes now, and writes stop if")
    b.hold_disk()
    a.write(stored(b"k"))
    assert_status(cluster, State.READ_ONLY, "Check the links and disks of b and c")


def test_voter_with_a_full_disk_is_no_spare_voter() -> None:
    cluster, (*_, c) = started()
    fill_disk(c)
    assert_status(cluster, State.NOT_WELL, "c cannot acknowledge writes now")


def test_status_reports_an_only_voter_whose_disk_stands_still() -> None:
    cluster, (a, _) = started("a", "b")
    a.hold_disk()
    a.write(stored(b"k"))
    assert_status(cluster, State.READ_ONLY, "the leader's disk has not stored the last writes")


def test_writes_that_need_all_voters_survive_no_loss() -> None:
    cluster, (a, _, c) = started()
    configure(a, ClusterSettings(acknowledge=Acknowledge.ALL))
    assert_status(cluster, State.WELL, "each write waits for all of them, so writes stop if one")
    c.hold_disk()
    a.write(stored(b"k"))
    assert_status(cluster, State.READ_ONLY, "Check the links and disks of c")


def test_followers_without_a_link_to_each_other_do_not_survive_their_leader() -> None:
    cluster, _ = started()
    cluster.cut("b", "c")
    assert_status(cluster, State.NOT_WELL, "some lack links to each other, and writes may stop")
