"""The committed log knows up to which position an edge may get rows."""

from functools import partial

import pytest

from kvp2p.core.data.edges import EdgeRow, edge_key, edge_put
from kvp2p.core.data.operations import Delete, Operation, Put
from kvp2p.core.data.sites import Rights, SiteRow, site_creation
from kvp2p.core.ids import SYSTEM_NAMESPACE
from tests.simulator.features.edges.committed_log import CommittedLog, grant_of
from tests.simulator.tests.simulated_cluster import NAMESPACE, SimulatedCluster

PUBLIC_KEY = bytes(32)
RIGHTS = Rights(read=("title",))
ADMISSION = edge_put("till", EdgeRow(PUBLIC_KEY, "shop"), None)
REMOVAL = Delete(SYSTEM_NAMESPACE, edge_key("till"))
WRITE = Put(NAMESPACE, b"key", b"value")


@pytest.mark.parametrize(
    ("copied", "lost", "later", "is_allowed"),
    [
        ([], [ADMISSION], [WRITE], True),
        ([], [ADMISSION, REMOVAL], [WRITE, WRITE], False),
        ([ADMISSION], [WRITE, WRITE], [REMOVAL, WRITE], False),
    ],
    ids=["never removed", "removed in the lost log", "removed in the second log"],
)
def test_edge_of_a_lost_log_may_get_rows_unless_it_was_removed(
    copied: list[Operation], lost: list[Operation], later: list[Operation], is_allowed: bool
) -> None:
    sim = SimulatedCluster(1)
    cluster, leader = sim.cluster, sim.node(1)
    log = CommittedLog(leader, [grant_of(RIGHTS)])
    leader.after_each_batch(partial(log.on_applied, leader))

    def commit_each_in_a_new_term(operations: list[Operation]) -> None:
        for operation in operations:
            leader.start()
            cluster.commit(operation)
            cluster.crash(leader)

    cluster.crash(leader)
    commit_each_in_a_new_term([site_creation("shop", SiteRow(RIGHTS)), *copied])
    copy = leader.disk.store.copy()
    commit_each_in_a_new_term(lost)
    cluster.roll_back(leader, copy)
    commit_each_in_a_new_term(later)
    with leader.disk.store.read() as txn:
        assert (log.allowed_upto(PUBLIC_KEY, NAMESPACE, keys=True) >= txn.position) == is_allowed
