"""The figures of `scripts/bench` with little data, on real processes."""

import json
import statistics
import sys
import time
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from scripts.programs import ROOT
from scripts.programs.bench import main as bench
from scripts.programs.bench.bench_report import text_of
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import (
    catch_up,
    failover,
    other_checkout,
    propagation,
    replica,
    round_trip,
    start,
)
from scripts.programs.bench.write_hops import TO_A_PEER, TO_THE_CLIENT
from scripts.programs.failures import CannotError

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_document_has_machine_commit_method_and_a_spread_for_every_number(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(bench.FIGURES, "replica", partial(replica.measure, keys=200))
    monkeypatch.setattr(sys, "argv", ["bench", "--quick", "--json", "replica"])
    assert bench.main() == 0
    printed = capsys.readouterr()
    document = json.loads(printed.out)
    assert document["machine"]["cores"] >= 1
    assert document["commit"]
    assert document["not_measured"] == {}
    (figure,) = document["figures"]
    assert figure["name"] == "replica"
    assert figure["repetitions"] == 3
    assert figure["rows"][0]["budgets"][0]["at_least"] == 0.7
    text = text_of(document)
    assert figure["method"].split()[0] in text
    for row in figure["rows"]:
        assert row["what"] in text
        for spread in row["cells"].values():
            assert 0 < spread["least"] <= spread["median"] <= spread["greatest"]
    assert "Replica.get" in printed.err  # stderr shows the progress


@pytest.mark.long
def test_start_is_measured_with_all_keys_in_the_store() -> None:
    began = time.monotonic()
    (row,) = start.measure(Effort(repetitions=1, is_quick=True), keys=500).rows
    assert row.what == "500 keys"
    assert 0 < row.cells["seconds"].median < time.monotonic() - began
    assert row.cells["node_mb"].median > 1


@pytest.mark.exhaustive
def test_node_that_restarts_fetches_all_missed_entries() -> None:
    (row,) = catch_up.measure(Effort(repetitions=1, is_quick=True), entries=500).rows
    assert row.cells["entries_per_s"].least > 0


@pytest.mark.exhaustive
def test_delayed_put_takes_at_least_one_round_trip() -> None:
    effort = Effort(seconds=1.0, repetitions=1, is_quick=True)
    _, _, single, crowd = round_trip.measure(effort, many=16).rows
    assert single.cells["round_trips"].least >= 1
    assert crowd.cells["per_s_ratio"].least > 0


def test_move_counts_if_a_third_node_becomes_the_leader() -> None:
    members = n1, _, n3 = [SimpleNamespace(name=name) for name in ("n1", "n2", "n3")]

    def move(successor: str) -> None:
        raise CannotError(f"n1 does not hand over to {successor}")

    cluster: Any = SimpleNamespace(
        members=members,
        leader=iter([n1, n3, n1, n1]).__next__,
        move_leader=move,
        control=SimpleNamespace(wait_for_leader=lambda **_: None),
    )
    failover.move_to_next(cluster)
    with pytest.raises(CannotError, match="does not hand over to n2"):
        failover.move_to_next(cluster)


@pytest.mark.exhaustive
def test_moving_the_leadership_fails_no_write_and_a_lost_leader_is_replaced() -> None:
    began = time.monotonic()
    killed, moved, _ = failover.measure(Effort(is_quick=True), times=1).rows
    # After a kill, each node waits for at least 1.5 s.
    assert 1 < killed.cells["without_writes_ms"].median / 1_000 < time.monotonic() - began
    assert moved.cells["failed_writes"].greatest == 0


@pytest.mark.exhaustive
def test_hops_of_a_write_add_up_to_the_time_that_its_client_waited() -> None:
    effort = Effort(seconds=0.3, repetitions=1, is_quick=True)
    figure = propagation.measure(effort, nodes=3, rate_per_s=100)
    mean_ms = {row.what: row.cells["mean_ms"].median for row in figure.rows}
    hops = [mean_ms[f"hop: {name}"] for name in (*TO_THE_CLIENT, *TO_A_PEER)]
    # The last hop may be negative: a gateway can read a commit before its busy node handles it.
    assert all(ms >= 0 for ms in hops[:-1])
    assert statistics.median(hops) > 0.01
    whole = mean_ms["with marks: sent → acknowledged"]
    assert sum(hops[: len(TO_THE_CLIENT)]) == pytest.approx(whole)
    assert mean_ms["acknowledged → visible at every peer"] > 0


@pytest.mark.exhaustive
def test_checkout_is_compared_with_another_one() -> None:
    *gets, single, crowd = other_checkout.measure(
        ROOT, Effort(seconds=0.2, repetitions=1, is_quick=True)
    ).rows
    assert [row.what for row in gets] == ["GET × 1", "GET × 128"]
    assert (single.what, crowd.what) == ("PUT × 1", "PUT × 128")
    assert all(row.cells["other_per_s"].least > 0 for row in (single, crowd))
    assert single.cells["ratio"].least > 0


@pytest.mark.parametrize(
    ("more", "message"), [([], "is not a checkout of kvp2p"), (["watch"], "no figure except")]
)
def test_wrong_use_of_against_is_explained(
    more: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        bench.parse([*more, "--against", str(ROOT / "tests")])
    assert message in capsys.readouterr().err
