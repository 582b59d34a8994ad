"""Measures what `kvp2p import` of keys in random order writes to the disk, against sorted ones."""

import json
import math
import random
import time
from contextlib import suppress
from itertools import cycle
from pathlib import Path
from typing import NamedTuple

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.peers.templates import KEYS, VALUES
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread, at_most
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.process_usage import disk_use, peak_mb

RATIO_MAX = 1.3


class _Run(NamedTuple):
    written_mb: float
    write_calls: int
    temporary_mb: float
    command_mb: float
    seconds: float


def measure(effort: Effort) -> Figure:
    keys = effort.pick(20_000, KEYS)
    in_order, at_random = [], []
    for repetition in range(effort.repetitions):
        effort.show(f"import: repetition {repetition + 1} of {effort.repetitions}")
        names = [random.randbytes(16).hex() for _ in range(keys)]
        at_random.append(_import(names))
        in_order.append(_import(sorted(names)))
    pairs = zip(at_random, in_order, strict=True)
    ratio = Spread.of(
        [first.written_mb / (second.written_mb or math.inf) for first, second in pairs]
    )
    cells = {"written_to_sorted": ratio, **_cells(at_random)}
    rows = (
        Row("random order", cells, (at_most(RATIO_MAX, "written_to_sorted"),)),
        Row("sorted", _cells(in_order)),
    )
    method = (
        f"`kvp2p import` stores {keys} random keys with values of about 200 B in a new node. "
        "`written_mb` and `write_calls` are those of the node process; its calls include those for "
        "sockets. `temporary_mb` is what the command writes, and `command_mb` its greatest memory."
    )
    return Figure("import", method, effort.repetitions, rows)


def _cells(runs: list[_Run]) -> dict[str, Spread]:
    return dict(zip(_Run._fields, map(Spread.of, zip(*runs, strict=True)), strict=True))


def _import(names: list[str]) -> _Run:
    with Cluster(1) as running:
        node = running.leader()
        file = Path(running.directory, "keys.json")
        values = cycle([value.decode() for value in VALUES])
        file.write_text(json.dumps([{"key": name, "value": next(values)} for name in names]))
        node.command("namespace", "create", "bench")
        writers = [node.pids()["node"]]
        before, began = disk_use(writers), time.perf_counter()
        memory_mb = temporary_mb = 0.0
        with node.running("import", "bench", file) as command:
            while command.poll() is None:
                with suppress(IndexError, OSError):  # it has just ended
                    memory_mb = peak_mb(command.pid)
                    temporary_mb = disk_use([command.pid]).written_bytes / 1e6
                time.sleep(0.01)
            seconds = time.perf_counter() - began
            if command.returncode:
                raise CannotMeasure(f"the import has exited with {command.returncode}")
        after = disk_use(writers)
    written_bytes = after.written_bytes - before.written_bytes
    calls = after.write_calls - before.write_calls
    return _Run(written_bytes / 1e6, calls, temporary_mb, memory_mb, seconds)
