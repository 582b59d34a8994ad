"""A run of real nodes depends on its seed and on nothing else."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import structlog
import trio
import wsproto.frame_protocol
import wsproto.utilities
from trio._core import _run as scheduler

from tests.simulator.real_nodes.deterministic_trio import deterministic

ROOT = Path(__file__).resolve().parents[4]
PROGRAM = """
import sys
from tests.simulator.real_nodes.real_simulation import simulate
from tests.simulator.tests.real_nodes.plans import short_plan

report = simulate(7, plan=short_plan({"reset": 1.0, "crash_replica": 1.0}))
print(report.trace_digest, report.acked, "hypothesis" in sys.modules)
"""


def run_in_another_process(hash_seed: str, first: str) -> list[str]:
    """Simulate in another process, which first runs the code `first`.

    Return the trace digest, the number of acknowledged writes, and whether hypothesis was imported.
    """
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    command = [sys.executable, "-c", first + PROGRAM]
    ended = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, check=True
    )
    return ended.stdout.split()


@pytest.mark.exhaustive
def test_seed_gives_the_same_run_with_other_hash_seeds_and_with_hypothesis() -> None:
    digest, acked, has_hypothesis = run_in_another_process("1", "")
    assert (int(acked) >= 200, has_hypothesis) == (True, "False")
    assert run_in_another_process("2", "import hypothesis") == [digest, acked, "True"]


def test_run_restores_trio_websockets_and_logging() -> None:
    def state() -> list[object]:
        return [
            scheduler._ALLOW_DETERMINISTIC_SCHEDULING,
            scheduler._r,
            vars(wsproto.frame_protocol)["os"],
            vars(wsproto.utilities)["os"],
            structlog.get_config(),
        ]

    before = state()
    with pytest.raises(KeyError), deterministic(1, lambda _: None):
        assert scheduler._ALLOW_DETERMINISTIC_SCHEDULING
        trio.run(trio.sleep, 0)
        raise KeyError
    assert state() == before


def test_seed_decides_task_order_and_masks() -> None:
    def drawn(seed: int) -> list[object]:
        order: list[object] = []

        async def note(number: int) -> None:
            await trio.lowlevel.checkpoint()
            order.append(number)

        async def main() -> None:
            async with trio.open_nursery() as nursery:
                for number in range(9):
                    nursery.start_soon(note, number)

        with deterministic(seed, lambda _: None):
            trio.run(main)
            return [*order, wsproto.utilities.generate_nonce()]

    assert drawn(1) == drawn(1)
    assert drawn(1) != drawn(2)
