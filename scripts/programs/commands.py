"""Runs the command `kvp2p` as a user does, for the demo and the benchmarks."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from scripts.programs.cluster.node import Node


@contextmanager
def running_kvp2p(
    node: Node, *arguments: object, output: int = subprocess.DEVNULL
) -> Iterator[subprocess.Popen[str]]:
    """Run a command against a node until the block ends. stdout and stderr go to `output`."""
    with subprocess.Popen(
        [sys.executable, "-m", "kvp2p", *map(str, arguments)],
        env={**os.environ, **node.environment},
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()
