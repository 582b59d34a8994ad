"""What `/readyz` and `status` say about a wrong clock, and about other cluster versions."""

from types import SimpleNamespace
from typing import cast

import pytest

from kvp2p.net.members.link_opening import FailedDial
from kvp2p.server.node.member_driver import MemberDriver
from kvp2p.server.node.status import FailedDials, readiness, skew_problem
from kvp2p.version import VersionRange
from tests.core.harness import Cluster, Node

HOUR_MS = 3_600_000


def reason_of(node: Node) -> str:
    """Return what `readiness` says about a node, which must be ready."""
    node.machine.shared.now = node.now()
    is_ready, reason = readiness(
        cast(MemberDriver, SimpleNamespace(machine=node.machine)), None, {}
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


def test_follower_reports_a_clock_that_differs_from_the_leaders() -> None:
    cluster = Cluster()
    a, b, c = cluster.add_three()
    c.wall_offset_ms = 5_000
    cluster.pass_ms(30_000)
    machines = (node.machine for node in (a, b, c))
    *others, (problem,) = (
        list(skew_problem(machine.readiness.skew_ms, machine.shared.settings))
        for machine in machines
    )
    assert others == [[], []]
    assert problem.startswith("its clock is 5.0 s ahead of the leader's")


@pytest.mark.long
@pytest.mark.parametrize(
    ("members", "versions", "is_ready"),
    [
        pytest.param("abc", {"a": 99, "b": 99}, False, id="the others have one version"),
        pytest.param("abc", {"a": 99}, True, id="one odd node"),
        pytest.param("abc", {"a": 99, "b": None}, True, id="one odd node, one cut off"),
        pytest.param("abc", {"a": None, "b": None}, True, id="partition"),
        pytest.param("abc", {"a": 98, "b": 99}, True, id="three versions"),
        pytest.param("abcde", {"a": 99, "b": 99}, True, id="most voters, but few members"),
        pytest.param("abcde", dict.fromkeys("ade", 99), True, id="most members, but few voters"),
        pytest.param("abcde", dict.fromkeys("abd", 99), False, id="most voters and members"),
    ],
)
def test_node_is_unready_only_if_most_voters_and_members_have_one_other_cluster_version(
    members: str, versions: dict[str, int | None], is_ready: bool
) -> None:
    cluster = Cluster()
    nodes = dict(zip("abc", cluster.add_three(), strict=True))
    for name in members[3:]:
        nodes[name] = cluster.add(name)
        cluster.link(name, "a")
    cluster.pass_ms(5_000)
    machine = nodes["c"].machine
    assert (len(machine.members.all()), len(machine.shared.voters.nodes())) == (len(members), 3)
    failed: FailedDials = {
        nodes[name].machine.shared.me.node: FailedDial(
            "", "", VersionRange(version, version) if version else None
        )
        for name, version in versions.items()
    }
    found, reason = readiness(cast(MemberDriver, SimpleNamespace(machine=machine)), None, failed)
    assert (found, "cluster version 99" in reason) == (is_ready, not is_ready)
