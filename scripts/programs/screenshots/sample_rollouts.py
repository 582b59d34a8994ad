"""Real processes of `kvp2p sync` and `rollout`, for looking at the console."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from kvp2p import Client
from scripts.programs.cluster.node import Node
from scripts.programs.screenshots.sample_data import ATTACK

REPORTS: Final = "health"
MACHINES: Final = {
    "config-canary": ("berlin/till-1", "berlin/till-2"),
    "config-rest": ("paris/till-1", "rome/till-1"),
}
_CHECK: Final = "! grep -q colur {}/till.conf || { echo 'line 1: unknown setting colur'; exit 1; }"


class SampleShops:
    """The stages of MACHINES, each with its running machines."""

    def __init__(self, node: Node, kv: Client, folder: Path, stack: ExitStack) -> None:
        self._node, self._kv, self._folder, self._stack = node, kv, folder, stack
        kv.create_namespace(REPORTS)
        for stage, names in MACHINES.items():
            kv.create_namespace(stage)
            kv.put(stage, "till.conf", "colour = blue\n")
            for name in names:
                options = ("--reports", REPORTS, "--name", name, "--check", _CHECK)
                self._start("sync", stage, "--to", name.replace("/", "-"), *options)

    def roll_out(self, content: str) -> subprocess.Popen[bytes]:
        """Start a rollout of one file."""
        (self._folder / "config").mkdir(exist_ok=True)
        (self._folder / "config/till.conf").write_text(content)
        stages = [f"--stage={stage}" for stage in MACHINES]
        return self._start("rollout", "config", *stages, "--reports", REPORTS, "--bake", "1m")

    def invent_reports(self) -> None:
        """Add a thousand machines to the last stage. Some refuse, wait, or are hostile."""
        reports = {}
        for number in range(1_000):
            refusal = f"the check exited with 1: nginx: [emerg] disk {number % 12} is full\\nfailed"
            reports[f"shop-{number}/till:/etc/till"] = {
                "refused": refusal if number % 20 == 0 else None,
                "waiting": "it gets no changes: no node answers" if number % 99 == 1 else None,
                "edge": f"shop-{number}-edge",
            }
        reports["W" * 500] = {"refused": f"<script>{ATTACK}</script>" + "w" * 2_000}
        running = {"running": {[*MACHINES][-1]: None}}
        values = {key: json.dumps(running | report) for key, report in reports.items()}
        self._kv.put_many(REPORTS, values)

    def _start(self, *arguments: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(
            [sys.executable, "-m", "kvp2p", *arguments],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd=self._folder,
            env=os.environ | self._node.environment,
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process


@contextmanager
def sample_shops(node: Node, kv: Client) -> Iterator[SampleShops]:
    """Run the machines. All processes end with the block."""
    with TemporaryDirectory() as folder, ExitStack() as stack:
        yield SampleShops(node, kv, Path(folder), stack)
