"""Measures what a write costs the disk, at one member of kvp2p and at one of etcd.

The numbers are those of the whole device, so other programs that write to it spoil them. The row
`idle` shows whether there are any. `write_bytes` of a process is no substitute: it counts a whole
folio of the page cache for each changed page, which can be several times too much.
Source: the kernel's document *Block layer statistics* (block/stat).
"""

import os
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from kvp2p.core.member.settings import ReplicaSettings
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.peers import servers
from scripts.programs.bench.peers.load_client import Load
from scripts.programs.bench.peers.namespaces import Namespace, status_of
from scripts.programs.bench.peers.templates import NATIVE_PUT, VALUE_BYTES_MAX, VALUE_BYTES_MIN
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread
from scripts.programs.cluster.cluster import Cluster

SECTOR_BYTES = 512  # the unit of the statistics, whatever the device has
SETTLE_SECONDS = 0.2  # etcd commits its database every 0.1 s
Counts = Mapping[str, float]  # by column


def measure(effort: Effort) -> Figure:
    keys, etcd_keys = effort.pick(2_000, 2_000_000), effort.pick(2_000, 100_000)
    device = device_of(Path(tempfile.gettempdir()))
    if device is None:
        raise CannotMeasure("the temporary directory is on no block device; set TMPDIR")
    with (
        tempfile.TemporaryDirectory(prefix="kvp2p-bench-") as directory,
        servers.etcd(Path(directory), etcd_keys) as (etcd, _),
        Cluster(1) as running,
    ):
        effort.show(f"disk: writing {keys} keys")
        namespace = Namespace.create(status_of(running), "bench")
        namespace.fill(keys)
        if not effort.is_quick:  # the node trims the log of this bulk load
            time.sleep(2 * ReplicaSettings().purge_interval_ms / 1_000)
        loads = {
            f"kvp2p, {keys} keys": namespace.load(NATIVE_PUT, keys),
            f"{etcd.name}, {etcd_keys} keys": etcd.load("PUT", etcd_keys),
        }
        rows = [row for clients in (1, 128) for row in _put_rows(loads, clients, device, effort)]
        idle = [_idle_second(device, effort.seconds) for _ in range(effort.repetitions)]
    method = (
        "one member of each server, with default settings. A client overwrites random keys with "
        f"values of {VALUE_BYTES_MIN} to {VALUE_BYTES_MAX} B, for {effort.seconds:g} s at each in "
        "turn. × N: N connections, with one write under way on each. The numbers are what the "
        "whole device has written, with the journal of the file system, for each write. `flushes`: "
        "how often it was told to empty its cache. They are valid only if `idle` is near 0."
    )
    return Figure("disk", method, effort.repetitions, (*rows, _row("idle, for each second", idle)))


def device_of(directory: Path) -> Path | None:
    """Return the file with the statistics of the block device of a directory, if it has one."""
    device = directory.stat().st_dev
    path = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return path if path.exists() else None


def counts_in(statistics: str) -> Counts:
    """Return what a device has written so far, from the text of its statistics."""
    fields = [int(field) for field in statistics.split()]
    return {"kb": fields[6] * SECTOR_BYTES / 1e3, "requests": fields[4], "flushes": fields[15]}


def _put_rows(loads: Mapping[str, Load], clients: int, device: Path, effort: Effort) -> list[Row]:
    effort.show(f"disk: PUT × {clients}")
    runs: dict[str, list[Counts]] = {name: [] for name in loads}
    for _ in range(effort.repetitions):
        for name, load in loads.items():
            with load.client(clients) as client:
                before = counts_in(device.read_text())
                writes = len(client.run(effort.seconds))
            time.sleep(SETTLE_SECONDS)
            runs[name].append(_growth(before, device, writes))
    return [_row(f"PUT × {clients}: {name}", costs) for name, costs in runs.items()]


def _idle_second(device: Path, seconds: float) -> Counts:
    before = counts_in(device.read_text())
    time.sleep(seconds)
    return _growth(before, device, seconds)


def _growth(before: Counts, device: Path, divisor: float) -> Counts:
    after = counts_in(device.read_text())
    return {column: (after[column] - before[column]) / divisor for column in before}


def _row(what: str, runs: Sequence[Counts]) -> Row:
    return Row(what, {column: Spread.of([run[column] for run in runs]) for column in runs[0]})
