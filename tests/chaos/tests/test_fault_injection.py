"""A fault that is planned for the leader raises an alarm if no member leads."""

from collections.abc import Awaitable
from io import StringIO
from pathlib import Path

import pytest

from kvp2p.testing.state_file import ClusterState, NodeRecord, write_state
from scripts.programs.cluster.cluster import Cluster
from tests.chaos import target_cluster
from tests.chaos.faults.fault_injection import inject_faults
from tests.chaos.faults.fault_plan import LEADER, Strike
from tests.chaos.journal import Journal
from tests.chaos.target_cluster import TargetCluster
from tests.simulator.history import Alarm


def write_through(node: str) -> Awaitable[None]:
    raise AssertionError(f"{node} was not struck")


async def test_run_goes_on_with_an_alarm_when_only_an_added_node_leads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = NodeRecord(name="n1", is_edge=False, data_dir="", data_port=1, mesh_port=2, address="")
    write_state(tmp_path, ClusterState(nodes={"n1": first}))
    target = TargetCluster(Cluster(directory=tmp_path), Journal(StringIO(), are_clocks_right=True))
    monkeypatch.setattr(target_cluster, "READY_SECONDS", 0.1)
    monkeypatch.setattr(target_cluster, "find_leader", lambda _: ("n2", {"term": 2}))
    strikes = [Strike(0, "kill", (LEADER,), 0, 0), Strike(0, "kill", ("n1",), 0, 0)]
    await inject_faults(target, strikes, write_through)
    alarms = [record for record in target.journal.records if isinstance(record, Alarm)]
    assert {alarm.node for alarm in alarms} == {LEADER, "n1"}
    assert all("no node leads" in alarm.text for alarm in alarms)
