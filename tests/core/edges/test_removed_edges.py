"""An edge stops serving only when a member has confirmed its removal."""

from kvp2p.core.data.edges import REVOKED_PREFIX, edge_key
from kvp2p.core.data.operations import Delete
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.store.reads.removal import removal_of
from tests.core.edges.world import EdgeNode, World


def removal(edge: EdgeNode) -> str:
    with edge.store.read() as txn:
        return removal_of(txn)


def test_removed_edge_stays_removed_when_its_revocation_is_gone() -> None:
    world = World()
    edge = world.add_edge("till")
    world.change_edge("till")
    world.run_until(lambda: removal(edge), 60)
    world.write(Delete(SYSTEM_NAMESPACE, REVOKED_PREFIX + b"till"))
    edge.stop()
    edge.start()
    world.run(40)
    assert "this edge was removed" in removal(edge)


def test_edge_that_the_cluster_does_not_know_reads_on_without_a_revocation() -> None:
    world = World()
    edge = world.add_edge("till")
    edge.stop()
    world.write(Delete(SYSTEM_NAMESPACE, edge_key("till")))  # as after a restore
    edge.start()
    world.run_until(lambda: "before it joined" in edge.machine.unready_reason(), 60)
    assert removal(edge) == ""
