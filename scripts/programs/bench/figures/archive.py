"""Measures the archive, with SeaweedFS as its object store.

The figures are the writes that are missing after all machines are lost, the slowdown for clients,
the price of the requests, and the time of a restore.
"""

import itertools
import multiprocessing
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from kvp2p import Replica
from kvp2p.core.archive.uploader import UploaderSettings
from kvp2p.runtime.objects.object_store import ObjectStoreBucket
from scripts.programs.bench.arrival_time import measure_arrival
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures.bootstrap import has_all
from scripts.programs.bench.peers.load_client import Measured
from scripts.programs.bench.peers.namespaces import Namespace, status_of
from scripts.programs.bench.peers.templates import (
    KEY,
    KEYS,
    NATIVE_GET,
    NATIVE_PUT,
    VALUE_BYTES,
    VALUES,
)
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread, at_least, at_most
from scripts.programs.cluster.archive import (
    delete_members,
    key_of,
    restore_first_member,
    start_archive,
    wait_until_archived,
)
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.cluster.seaweedfs import BUCKET, seaweedfs
from scripts.programs.process_usage import anonymous_mb

WRITERS, READERS = 128, 16
WRITES_PER_S: Final = 100  # beside the reads, and before the loss
MONTH_S: Final = 30 * 86_400
DOLLARS_PER_REQUEST: Final = 0.005 / 1_000  # PUT and LIST of S3 Standard in us-east-1
_LISTS_PER_CHECK: Final = 3
_LISTS_PER_LOG_CHECK: Final = 2  # with one hour of log since the newest snapshot
_prefixes = (f"{BUCKET}/bench-{number}" for number in itertools.count())


def measure(effort: Effort) -> Figure:
    keys, many_keys = effort.pick(2_000, KEYS), effort.pick(20_000, 1_000_000)
    seconds = 3 * effort.seconds  # longer than usual, so that each run has several uploads
    with seaweedfs():
        rows = [
            _measure_loss(effort),
            *_measure_clients(effort, keys, seconds),
            _measure_restore(effort, many_keys),
            *_measure_requests(effort, seconds),
        ]
    method = (
        "SeaweedFS runs on the same machine, and takes processor time from the nodes. Values have "
        f"{VALUE_BYTES} B (mean). Loss: a client writes {WRITES_PER_S} keys a second to three "
        "nodes; at a random moment all are killed and deleted; `lost_s` is the time from the "
        "acknowledgement of the oldest write that the restore lacks until then. Clients: two "
        f"clusters of three nodes with {keys} keys, one with an archive, are measured in turn for "
        f"{seconds:g} s each, with random keys. The archive has caught up before each run. GET "
        f"runs beside {WRITES_PER_S} writes a second. Restore: the whole command `kvp2p restore`, "
        "against a new member from the start of its copy until it has all data; `peak_mb` is "
        f"anonymous memory. Requests: the objects that appear in {seconds:g} s, and the lists of "
        f"the regular checks, for 30 days at ${1_000 * DOLLARS_PER_REQUEST:g} for 1000. Snapshots "
        "add less than 2 %."
    )
    return Figure("archive", method, effort.repetitions, tuple(rows))


def _write_steadily(
    node: Node, namespace: str, per_s: float, seconds: float, keys: int = 0
) -> list[float]:
    """Write new keys, or random ones of `keys`. Return when each write was acknowledged."""
    acked: list[float] = []
    with node.client() as client:
        began = time.monotonic()
        while (now := time.monotonic()) < began + seconds:
            time.sleep(max(0.0, began + len(acked) / per_s - now))
            number = random.randrange(keys) if keys else len(acked)
            client.put(namespace, KEY % number, random.choice(VALUES))
            acked.append(time.monotonic())
    return acked


def _measure_loss(effort: Effort) -> Row:
    lost_s, lost_writes = [], []
    for _ in range(effort.repetitions):
        effort.show("archive: losing all machines")
        with Cluster(3) as running:
            url = next(_prefixes)
            start_archive(running, url)
            namespace = Namespace.create(status_of(running), "bench").address.namespace
            acked = _write_steadily(
                running.leader(), namespace, WRITES_PER_S, random.uniform(2.0, 3.0)
            )
            for node in running.members:  # the uploader is the first
                running.kill(node)
            delete_members(running)
            restore_first_member(running, url)
            with Replica(running.members[0].directory) as replica:
                found = [replica.get(namespace, KEY % n) is not None for n in range(len(acked))]
        kept = sum(found)
        if not all(found[:kept]):
            raise CannotMeasure("the restore lacks a write, but has a later one")
        lost_s.append(acked[-1] - acked[min(kept, len(acked) - 1)])
        lost_writes.append(len(acked) - kept)
    cells = {"lost_s": Spread.of(lost_s), "lost_writes": Spread.of(lost_writes)}
    cells["greatest_lost_s"] = Spread.of([max(lost_s)])
    return Row("all machines are lost", cells, (at_most(2, "greatest_lost_s"),))


@contextmanager
def _writes_beside(running: Cluster, namespace: str, keys: int, seconds: float) -> Iterator[None]:
    arguments = (running.leader(), namespace, WRITES_PER_S, seconds, keys)
    writer = multiprocessing.get_context("spawn").Process(target=_write_steadily, args=arguments)
    writer.start()
    try:
        time.sleep(1.0)  # its imports must not disturb the measurement
        yield
    finally:
        writer.kill()
        writer.join()


def _measure_clients(effort: Effort, keys: int, seconds: float) -> Iterator[Row]:
    with Cluster(3) as off, Cluster(3) as on:
        start_archive(on, next(_prefixes))
        namespaces = {
            measured: Namespace.create(status_of(measured), "bench") for measured in (off, on)
        }
        for namespace in namespaces.values():
            namespace.fill(keys)

        def run(running: Cluster, *, reads: bool) -> Measured:
            namespace = namespaces[running]
            wait_until_archived(on)
            if not reads:
                return namespace.load(NATIVE_PUT, keys).measure(WRITERS, seconds)
            with _writes_beside(running, namespace.address.namespace, keys, seconds + 10):
                return namespace.load(NATIVE_GET, keys).measure(READERS, seconds)

        for what, field, budget in (
            (f"PUT × {WRITERS}", "per_s", at_least(0.9, "ratio")),
            (f"GET × {READERS}", "p99_ms", at_most(1.2, "ratio")),
        ):
            effort.show(f"archive: {what}, with and without")
            runs = [
                [getattr(run(measured, reads=field == "p99_ms"), field) for measured in (off, on)]
                for _ in range(effort.repetitions)
            ]
            cells = {
                "ratio": Spread.of([with_it / without for without, with_it in runs]),
                f"off_{field}": Spread.of([without for without, _ in runs]),
                f"on_{field}": Spread.of([with_it for _, with_it in runs]),
            }
            yield Row(what, cells, (budget,))


def _measure_restore(effort: Effort, keys: int) -> Row:
    with Cluster(1) as running:
        effort.show(f"archive: writing {keys} keys")
        directory = running.directory
        url = next(_prefixes)
        Namespace.create(status_of(running), "bench").fill(keys)
        start_archive(running, url)
        runs = []
        for number in range(2, effort.repetitions + 2):
            effort.show("archive: a restore, and a new member")
            command = [sys.executable, "-m", "kvp2p", "restore", url, f"{directory}/r{number}"]
            restore_s, peak_mb = _timed([*command, "--key", key_of(running)])
            name = f"n{number}"
            copy_s = measure_arrival(
                running.add_member, directory / name, "snapshot_started", has_all
            )
            running.remove(name)
            runs.append((restore_s / copy_s, restore_s, copy_s, peak_mb))
    columns = ("ratio", "restore_s", "copy_s", "peak_mb")
    cells = dict(zip(columns, map(Spread.of, zip(*runs, strict=True)), strict=True))
    return Row(f"restore of {keys} keys", cells, (at_most(1.5, "ratio"),))


def _timed(command: list[str]) -> tuple[float, float]:
    """Run a command. Return its seconds, and the most anonymous memory that it had, in MB."""
    began = time.monotonic()
    peak_mb = 0.0
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        while process.poll() is None:
            with suppress(OSError):
                peak_mb = max(peak_mb, anonymous_mb(process.pid))
            time.sleep(0.01)
        took_s, (_, complaint) = time.monotonic() - began, process.communicate()
    if process.returncode:
        raise CannotMeasure(f"the restore has failed: {complaint}")
    return took_s, peak_mb


def _measure_requests(effort: Effort, seconds: float) -> Iterator[Row]:
    lists = _LISTS_PER_CHECK * MONTH_S / (UploaderSettings().check_ms / 1_000)
    lists += _LISTS_PER_LOG_CHECK * MONTH_S / 86_400
    with Cluster(3) as running:
        bucket = ObjectStoreBucket(next(_prefixes))
        start_archive(running, bucket.url)
        namespace = Namespace.create(status_of(running), "bench").address.namespace

        def count(folder: str = "") -> int:
            listing = bucket.list(folder)
            return len(listing.sizes) + sum(map(count, listing.folders))

        for per_s in (0, 10):
            effort.show(f"archive: requests at {per_s} writes a second")
            wait_until_archived(running)
            before = count()
            if per_s:
                _write_steadily(running.leader(), namespace, per_s, seconds)
            else:
                time.sleep(seconds)
            requests = (count() - before) / seconds * MONTH_S + lists
            cells = {"requests": requests, "dollars": requests * DOLLARS_PER_REQUEST}
            what = f"a month at {per_s} writes a second"
            yield Row(what, {name: Spread.of([value]) for name, value in cells.items()})
