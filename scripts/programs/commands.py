"""Runs the command `kvp2p` as a user does, for the demo and the benchmarks."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager


@contextmanager
def running_kvp2p(
    variables: Mapping[str, str], *arguments: object, output: int = subprocess.DEVNULL
) -> Iterator[subprocess.Popen[str]]:
    """Run a command until the block ends. Its stdout and stderr both go to `output`."""
    with subprocess.Popen(
        [sys.executable, "-m", "kvp2p", *map(str, arguments)],
        env={**os.environ, **variables},
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()
