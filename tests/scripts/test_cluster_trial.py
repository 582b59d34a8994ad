"""Programs that run a cluster of their own stop all nodes, however they end."""

import argparse
import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest
import trio

from scripts.programs import cluster_trial
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.failures import CannotError


def test_sigterm_stops_the_nodes_after_a_start_in_progress_has_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    events: list[str] = []
    monkeypatch.setattr(Cluster, "stop", lambda _: events.append("stopped"))

    def start_node() -> None:
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(0.2)
        events.append("started")

    async def measure(_directory: Path) -> dict[str, Any]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, start_node)
            await trio.sleep_forever()
        return {}

    arguments = argparse.Namespace(dir=tmp_path, keep=False, json=False)
    with pytest.raises(KeyboardInterrupt):
        cluster_trial.run_trial("soak", arguments, measure, print)
    assert events == ["started", "stopped"]


def test_cluster_error_in_a_task_is_printed_and_the_exit_status_is_1(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    stopped: list[Path] = []
    monkeypatch.setattr(Cluster, "stop", lambda cluster: stopped.append(cluster.directory))

    async def fail() -> None:
        await trio.lowlevel.checkpoint()
        raise CannotError("no node leads")

    async def measure(_directory: Path) -> dict[str, Any]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail)
        return {}

    arguments = argparse.Namespace(dir=tmp_path, keep=False, json=False)
    assert cluster_trial.run_trial("soak", arguments, measure, print) == 1
    assert stopped == [tmp_path / "cluster"]
    assert capsys.readouterr().err == "soak: no node leads\n"
