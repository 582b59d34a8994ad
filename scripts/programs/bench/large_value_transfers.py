"""Client processes that write or read large values through one node."""

import itertools
import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import trio

from scripts.programs import ROOT
from scripts.programs.bench.results import CannotMeasure
from scripts.programs.cluster.node import Node


@dataclass(frozen=True, slots=True)
class Transfer:
    """A value that was written or read.

    Only writes have a `version`. `ended_ns` is a time on CLOCK_MONOTONIC, which all processes of a
    machine share. `refused` counts the answers 429 and 503 before the request succeeded.
    """

    key: str
    version: str
    value_bytes: int
    seconds: float
    ended_ns: int
    refused: int

    @property
    def mb_per_s(self) -> float:
        """MB (10^6 bytes) per second."""
        return self.value_bytes / 1e6 / self.seconds


class Transfers:
    """Starts the client processes. Each of their connections writes to `keys` keys, again and
    again.
    """

    def __init__(self, node: Node, namespace: str, value_bytes: int, keys: int) -> None:
        self._task = {
            "value_bytes": value_bytes,
            "data_url": node.url,
            "token": node.token,
            "namespace": namespace,
            "keys": keys,
        }
        self._value_bytes = value_bytes
        # Each value contains a unique number. Each client process starts at one of these numbers
        # and counts up.
        self._first = itertools.count(0, 1_000_000)

    @contextmanager
    def process(self, kind: str, **task: float) -> Iterator[subprocess.Popen[str]]:
        """Start a client process, and kill it at the end of the block if it still runs.

        `kind` and `task` are fields of its task (see `move` in `large_value_client.py`).
        """
        whole = {
            "at_once": 1,
            "count": 1_000,
            "first": next(self._first),
            **self._task,
            "kind": kind,
            **task,
        }
        module = "scripts.programs.bench.large_value_client"
        process = subprocess.Popen(
            [sys.executable, "-m", module, json.dumps(whole)],
            stdout=subprocess.PIPE,
            text=True,
            cwd=ROOT,
        )
        try:
            assert process.stdout is not None
            if process.stdout.readline() != "connected\n":
                raise CannotMeasure("the client process of large values did not start, see above")
            yield process
        finally:
            process.kill()
            process.wait()

    async def run(self, kind: str, **task: float) -> list[Transfer]:
        """Start a client process, wait until it ends, and return its transfers."""
        with self.process(kind, **task) as process:
            return await self.wait(process)

    async def wait(self, process: subprocess.Popen[str]) -> list[Transfer]:
        """Wait until a client process ends, and return its transfers.

        Raises CannotMeasure when a request failed, or a value had a wrong length.
        """
        output, _ = await trio.to_thread.run_sync(process.communicate, abandon_on_cancel=True)
        if process.returncode:
            raise CannotMeasure("the client process of large values failed, see above")
        transfers = [Transfer(**fields) for fields in json.loads(output)]
        if not transfers:
            raise CannotMeasure("no large value was transferred")
        sizes = sorted({transfer.value_bytes for transfer in transfers})
        if sizes != [self._value_bytes]:
            raise CannotMeasure(f"values of {self._value_bytes} B came with {sizes} B")
        return transfers
