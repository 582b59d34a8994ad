"""Measures `kvp2p sync` and `rollout` as real processes, with their defaults and limited tokens."""

import random
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from kvp2p import Client
from kvp2p.tools.failures import UNDONE
from kvp2p.tools.sync.followed_keys import QUIET_MS_DEFAULT
from kvp2p.tools.sync.reports import parse_report
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread, at_most, quantiles_ms
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.process_usage import peak_mb

FILES = 1_000
SWITCH_MS_MAX = 100  # the budget, beyond the quiet time
UNDO_MS_MAX = 3_000
STAGES = ("canary", "eu", "rest")
_WAIT_S = 120


def measure(effort: Effort) -> Figure:
    machines, writes = effort.pick(6, 200), effort.pick(2, 20)
    with Cluster(3) as running, running.leader().client() as kv:
        kv.create_namespace("health")
        bench = _DeliveryBench(running, kv, effort)
        rows = (
            bench.switch("in one folder", lambda number: f"{number}.conf", writes),
            bench.switch("in 30 folders", lambda number: f"{number % 30}/{number}.conf", writes),
            *map(bench.memory, (1_000, 1 << 20, 25 << 20)),
            bench.undo(machines),
        )
    method = (
        "three nodes; each `sync` is a process that asks a follower. p50 and p99: from the sending "
        f"of a PUT to a random key until its file has the value, less the quiet time of "
        f"{QUIET_MS_DEFAULT} ms; {writes} writes of 1 kB in a repetition. peak: VmHWM of `sync`, "
        "measured once. The rollout has three equal stages, and a change that each check refuses. "
        "From the first refusal: until the keys are back, and until the command has ended, when "
        "all machines have confirmed the undo. The later stages must keep their versions."
    )
    return Figure("delivery", method, effort.repetitions, rows)


def _wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + _WAIT_S
    while not condition():
        if time.monotonic() > deadline:
            raise CannotMeasure(f"`kvp2p sync` has made no progress within {_WAIT_S} s")
        time.sleep(0.001)


class _DeliveryBench:
    def __init__(self, running: Cluster, kv: Client, effort: Effort) -> None:
        self._running = running
        self._kv = kv
        self._effort = effort

    def _namespace(self, title: str, values: dict[str, bytes]) -> Node:
        """Make a namespace, and return the node and the token of a machine that reads it."""
        self._kv.create_namespace(title)
        self._kv.put_many(title, values)
        token = self._running.leader().new_token(
            "read", "write", namespaces=[title, "health"], only_in={"write": ["health"]}
        )
        self._kv.wait(title)
        return self._running.followers()[0].with_token(token)

    def switch(self, title: str, name_of: Callable[[int], str], writes: int) -> Row:
        self._effort.show(f"delivery: {FILES} files {title}")
        names = list(map(name_of, range(FILES)))
        node = self._namespace(title, {name: random.randbytes(1_000) for name in names})
        folder = self._running.directory / title

        def delay_ms() -> float:
            name, value = random.choice(names), random.randbytes(1_000)
            began = time.monotonic()
            self._kv.put(title, name, value)
            _wait_until(lambda: (folder / name).read_bytes() == value)
            return (time.monotonic() - began) * 1_000 - QUIET_MS_DEFAULT

        with node.running("sync", title, "--to", folder):
            _wait_until((folder / names[0]).exists)
            runs = [[delay_ms() for _ in range(writes)] for _ in range(self._effort.repetitions)]
        budget = at_most(SWITCH_MS_MAX, "p99_ms")
        return Row(f"switch, {FILES} files {title}", quantiles_ms(runs), (budget,))

    def memory(self, size: int) -> Row:
        count = self._effort.pick(1, 10)
        title = f"{count} files of {size} B"
        self._effort.show(f"delivery: {title}")
        node = self._namespace(title, {str(at): random.randbytes(size) for at in range(count)})
        folder = self._running.directory / title
        with node.running("sync", title, "--to", folder) as process:
            _wait_until((folder / "0").exists)
            return Row(f"memory, {title}", {"peak_mb": Spread.of([peak_mb(process.pid)])})

    def undo(self, machines: int) -> Row:
        nodes = {stage: self._namespace(stage, {"app.conf": b"good"}) for stage in STAGES}
        (source := self._running.directory / "config").mkdir()
        (source / "app.conf").write_text("bad")
        options = ("--reports", "health", "--check", "grep -q good {}/app.conf")
        with ExitStack() as stack:
            reports = stack.enter_context(self._kv.mirror("health"))
            for number in range(machines):
                if number % 20 == 0:
                    self._effort.show(f"delivery: {number} of {machines} machines run")
                stage, folder = STAGES[number % 3], self._running.directory / f"machine-{number}"
                command = ("sync", stage, "--to", folder, *options)
                stack.enter_context(nodes[stage].running(*command))
                _wait_until((folder / "app.conf").exists)
            _wait_until(lambda: len(reports) == machines)
            runs = [self._undo_once(source) for _ in range(self._effort.repetitions)]
        cells = {
            "keys_back_ms": Spread.of([back_ms for back_ms, _ in runs]),
            "confirmed_ms": Spread.of([confirmed_ms for _, confirmed_ms in runs]),
        }
        return Row(f"undo, {machines} machines", cells, (at_most(UNDO_MS_MAX, "confirmed_ms"),))

    def _undo_once(self, source: Path) -> tuple[float, float]:
        kv = self._kv
        times: dict[str, float] = {}

        def note_refusal(changes: dict[str, bytes | None]) -> None:
            reports = [parse_report(value or b"") for value in changes.values()]
            if any(report and report.refused for report in reports):
                times.setdefault("refused", time.monotonic())

        before = [list(kv.list(stage)) for stage in STAGES[1:]]
        options = [*(f"--stage={stage}" for stage in STAGES), "--reports", "health"]
        with kv.mirror("health") as health, kv.mirror(STAGES[0], "app.conf") as keys:
            health.on_change(note_refusal)
            keys.on_change(lambda _: times.update(written=time.monotonic()))
            with self._running.leader().running("rollout", source, *options) as rollout:
                status, ended = rollout.wait(), time.monotonic()
        if status != UNDONE or before != [list(kv.list(stage)) for stage in STAGES[1:]]:
            raise CannotMeasure(f"the bad change did not stop at the first stage: status {status}")
        return (times["written"] - times["refused"]) * 1_000, (ended - times["refused"]) * 1_000
