"""What `/readyz` and `status` say about a ready node whose clock is wrong."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

from kvp2p.server.node.replica_driver import ReplicaDriver
from kvp2p.server.node.status import readiness
from tests.core.harness import Cluster, Node

HOUR_MS = 3_600_000


def reason_of(node: Node) -> str:
    """Return what `readiness` says about a node, which must be ready."""
    node.machine.shared.now = node.now()
    is_ready, reason = readiness(
        cast(ReplicaDriver, SimpleNamespace(machine=node.machine)), None, {}
    )
    assert is_ready
    return reason


def test_leader_reports_that_the_cluster_ignores_a_jump_of_its_clock() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_three()
    cluster.pass_ms(5_000)
    assert reason_of(a) == ""
    a.wall_offset_ms = HOUR_MS
    assert reason_of(a) == (
        "this machine's clock has jumped ahead by 3600 s. The cluster ignores the jump because "
        "no majority of the clocks agrees. Correct the clocks that are wrong"
    )
    a.wall_offset_ms = 0
    assert reason_of(a) == ""
    assert [reason_of(node) for node in (b, c)] == ["", ""]


def test_only_node_follows_a_jump_after_ten_minutes_and_then_reports_that_values_expire_early() -> (
    None
):
    cluster = Cluster()
    a = cluster.add("a", leads=True)
    a.wall_offset_ms = HOUR_MS
    cluster.pass_ms(5_000)
    assert reason_of(a).endswith("The cluster ignores the jump until it has lasted for 10 minutes")
    cluster.pass_ms(600_000)
    assert reason_of(a) == ""
    a.wall_offset_ms = 0
    assert reason_of(a).startswith("values expire 3600 s too early")
    a.start()
    cluster.pass_ms(5_000)
    assert reason_of(a) == ""
