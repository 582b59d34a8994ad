"""Members with rows to damage, and the check that they are repaired."""

from kvp2p.core.data.operations import Delete, Put
from kvp2p.core.member.gossip.repair import ROUND_MS, RepairState
from kvp2p.store.checks.consistency import StoreCheck
from tests.core.harness import SETTINGS, SPACE, Cluster, Node, put

LARGE = bytes(range(250))
REPAIR_MS = 12 * ROUND_MS


def filled(names: str = "abc") -> list[Node]:
    """Start linked nodes that have a row of each kind. The first one leads."""
    nodes = Cluster().add_voters(
        names if len(names) > 2 else names[0], names[1:] * (len(names) == 2)
    )
    a = nodes[0]
    a.make_space()
    a.commit(*(put(b"key%d" % number, namespace=SPACE) for number in range(8)))
    a.commit(put(b"plain", namespace=SPACE), put(b"deleted", namespace=SPACE))
    a.commit(Delete(SPACE, b"deleted"))
    a.commit(Put(SPACE, b"expiring", b"value", expires_in=86_400))
    upload = a.write_large(b"large", LARGE)
    a.cluster.pass_ms(SETTINGS.digest_idle_ms)
    a.end_upload(upload)
    a.cluster.pass_ms(SETTINGS.digest_idle_ms)
    return nodes


def scrub(node: Node) -> list[str]:
    with node.store.read() as txn:
        return [damage.what for damage in StoreCheck().go_on(txn).damage]


def assert_repaired(*nodes: Node) -> None:
    """Assert that these nodes have repaired their stores, and that no other store has changed."""
    cluster = nodes[0].cluster
    cluster.assert_equal()
    for node in cluster.nodes.values():
        assert scrub(node) == []
        assert ("repaired" in node.notices) == (node in nodes)
        assert node in nodes or node.machine.repair.replaced_rows == 0
        assert node.machine.repair.state is RepairState.NONE
        assert not node.machine.readiness.is_diverged
