"""Runs each seed in two processes, and compares the traces, because a seed must always give the
same events. The two processes have different hash seeds of Python, so each iterates over sets in
another order. This reveals code that depends on the order.
"""

import os
import subprocess
import sys
from collections.abc import Iterable

HASH_SEEDS = ("1", "4294967295")
PROGRAM = (
    "import sys; from tests.simulator.command.run_seeds import run_seed; "
    "print(run_seed(int(sys.argv[1]), None).trace_digest)"
)


def trace_digests(seed: int) -> list[str]:
    """Run a seed in one process for each hash seed, all at the same time. Return the digest of each
    trace.
    """
    processes = [
        subprocess.Popen(
            [sys.executable, "-c", PROGRAM, str(seed)],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            stdout=subprocess.PIPE,
            text=True,
        )
        for hash_seed in HASH_SEEDS
    ]
    return [process.communicate()[0].strip() for process in processes]


def compare(seeds: Iterable[int]) -> int:
    """Print a line for each seed, and return how many seeds gave two different runs."""
    different = 0
    for seed in seeds:
        first, second = trace_digests(seed)
        is_same = first == second != ""
        different += not is_same
        result = f"the same twice, {first}" if is_same else f"DIFFERS: {first} and {second}"
        print(f"seed {seed}: {result}", flush=True)
    print(f"{different} differ")
    return different
