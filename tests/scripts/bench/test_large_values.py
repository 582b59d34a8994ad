"""The figures of large values, with values of 1 MB, on real processes."""

import json
from typing import Any, cast

import pytest
import trio

from kvp2p.runtime.ipc.node_client import NodeClient
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import large_value_memory, large_values
from scripts.programs.bench.figures.propagation import MarkRecorder

VALUE_BYTES = 1_000_000  # neither a multiple of a chunk nor of the pieces that a client sends
EFFORT = Effort(seconds=0.3, repetitions=1, is_quick=True)


class SlowNode:
    """A node that answers a request for its marks (the recorded times of events) only after a
    while. Like a real node, it deletes the marks that it has sent.
    """

    def __init__(self) -> None:
        self.marks = 0
        self.is_asked = trio.Event()

    async def query(self, what: str) -> bytes:
        assert what == "spans"
        marks = [["entry", number, ""] for number in range(self.marks)]
        self.marks = 0
        self.is_asked.set()
        await trio.sleep(0.05)
        return json.dumps({"marks": marks, "lost": 0}).encode()


@pytest.mark.slow
async def test_recorder_keeps_marks_that_arrive_while_it_is_cancelled() -> None:
    node = SlowNode()
    recorder = MarkRecorder({"n1": cast("NodeClient", node)})
    await recorder.start()
    node.marks, node.is_asked = 3, trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(recorder.run)
        await node.is_asked.wait()
        nursery.cancel_scope.cancel()
    assert len(recorder.found["n1"]) == 3


@pytest.mark.exhaustive
def test_report_has_the_delay_of_small_writes_and_the_throughput_of_large_values() -> None:
    figure = large_values.measure(EFFORT, nodes=3, value_bytes=VALUE_BYTES, seconds_min=0.8)
    cells: dict[str, Any] = {row.what: row.cells for row in figure.rows}
    size = "0.954 MiB"
    for phase in ("alone", f"beside {size}"):
        for what in (large_values.WRITE, large_values.STORED):
            assert cells[f"{what}: {phase}"]["p50_ms"].least > 0
        # A busy node receives several digests at once. test_write_hops.py checks the exact gaps.
        assert cells[f"{large_values.GAP}: {phase}"]["p50_ms"].median > 0
        busy = cells[f"busy: {phase}"]
        # Nodes cannot use more processor time than all processes of the machine. The 5 % are for
        # rounding errors, because both times are counted in ticks of 10 ms.
        assert 0 < busy["nodes_percent"].median <= busy["processors_percent"].median * 1.05
    with_budgets = {row.what for row in figure.rows if row.budgets}
    assert with_budgets == {
        f"{what}: added"
        for what in (large_values.WRITE, large_values.STORED, large_values.AGE, large_values.GAP)
    }
    put, everywhere = (
        cells[f"PUT of {size}"]["mb_per_s"],
        cells[f"PUT, until everywhere of {size}"]["mb_per_s"],
    )
    assert 0 < everywhere.least < put.least
    assert cells[f"GET of {size}"]["mb_per_s"].least > 0
    assert cells[f"PUT, beside small writes of {size}"]["mb_per_s"].least > 0
    assert "3 nodes" in figure.method


@pytest.mark.exhaustive
def test_report_has_the_memory_during_large_requests_and_the_refused_ones() -> None:
    figure = large_value_memory.measure(EFFORT, VALUE_BYTES, at_once=4)
    before, put, get = figure.rows
    assert put.what == "4 × PUT at once"
    assert get.what == "4 × GET at once"
    assert len(put.budgets) == len(get.budgets) == 2
    for process in ("leader_node_mb", "peer_node_mb", "gateway_mb", "api_mb"):
        assert 5 < before.cells[process].least <= put.cells[process].greatest < 200
    for row in (put, get):
        assert row.cells["refused"].greatest == 0
        assert row.cells["mb_per_s"].least > 0
