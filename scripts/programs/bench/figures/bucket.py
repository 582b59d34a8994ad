"""Measures namespaces whose values are in SeaweedFS: more data than the nodes can hold, hits,
misses, the hit ratio, and what each key costs a member.
"""

import itertools
import os
import random
import shutil
import statistics
import tempfile
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Final
from urllib.parse import urlsplit

from msgspec.structs import replace

from kvp2p.core.data.bucket_row import BUCKET_KEY, BucketProgress, bucket_put
from kvp2p.core.data.operations import Ending, Put
from kvp2p.core.data.row import (
    ChunkId,
    ChunkList,
    ValueObject,
    encode_object,
    make_object_id,
    row_version,
)
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.limits import CACHE_BYTES_DEFAULT, CHUNK_BYTES, VALUE_BYTES_MAX
from kvp2p.core.state.apply import write_alone
from kvp2p.core.state.system_state import bucket_of
from kvp2p.store.lmdb_environment import bytes_of
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.cached_values import CACHE_DIRECTORY
from kvp2p.store.reads.replica import STORE_DIRECTORY, Replica
from kvp2p.store.tables.layout import LOG, ROWS
from scripts.programs.bench.arrival_time import measure_arrival
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures.bootstrap import has_all
from scripts.programs.bench.figures.memory import NODE_MB_MAX
from scripts.programs.bench.figures.start import KEYS_PER_WRITE
from scripts.programs.bench.peers.namespaces import Namespace, status_of
from scripts.programs.bench.peers.templates import VALUE_BYTES, WORKER_GET
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread, at_least, at_most
from scripts.programs.bench.value_client import ValueClient, value_of
from scripts.programs.cluster.bucket import disk_bytes, set_storage
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.seaweedfs import BUCKET, seaweedfs
from scripts.programs.process_usage import anonymous_mb, cpu_seconds

MB: Final = 1_000_000
SIZES: Final = (20 * 1024, 100 * 1024, 1024 * 1024)
CLIENTS, READERS = 6, 16  # that fill and check a namespace; that measure hits
_SAMPLE_SECONDS: Final = 0.25
_EQUAL_SECONDS_MAX: Final = 60.0
_SWEEP_SECONDS_MAX: Final = 1_800.0
_prefixes = (f"{BUCKET}/values-{number}" for number in itertools.count())

Part = tuple[str, list[Row]]  # a method, and its results


def measure(effort: Effort, parts: Collection[str] = ()) -> Figure:
    """Measure some of PARTS, or all."""
    chosen = [PARTS[name] for name in PARTS if name in parts or not parts]
    needed = sum(effort.pick(500, megabytes) for _, megabytes in chosen)
    folder = tempfile.gettempdir()
    if (free := shutil.disk_usage(folder).free // MB) < needed:
        raise CannotMeasure(
            f"{folder} has {free} MB free; it needs {needed}. Set TMPDIR, or --part"
        )
    with seaweedfs():
        measured = [measure_part(effort) for measure_part, _ in chosen]
    method = (
        "SeaweedFS runs on the same machine, and takes processor time from the nodes. Requests are "
        "those of workerd, values are random bytes, and only the size of the caches is set. "
        + " ".join(method for method, _ in measured)
    )
    rows = tuple(row for _, rows in measured for row in rows)
    return Figure("bucket", method, effort.repetitions, rows)


@contextmanager
def _cluster_with_bucket(nodes: int, cache_bytes: int = CACHE_BYTES_DEFAULT) -> Iterator[Cluster]:
    with Cluster(nodes, settings={"store.cache_bytes_max": cache_bytes}) as running:
        running.run_json("bucket", "set", next(_prefixes))
        yield running


def _namespace(running: Cluster, title: str, storage: str = "bucket") -> Namespace:
    made = Namespace.create(status_of(running), title)
    if storage != "local":
        set_storage(running, made.address.namespace, storage)
    running.wait_until_equal(_EQUAL_SECONDS_MAX)
    return made


def _for_each_key(
    running: Cluster,
    namespace: Namespace,
    numbers: Iterable[int],
    act: Callable[[ValueClient, int], None],
    meanwhile: Callable[[], None] = lambda: None,
) -> None:
    """Act once on each key, in random order, with clients at all members."""
    waiting = iter(random.sample(listed := list(numbers), len(listed)))

    def work(host: str) -> None:
        with closing(ValueClient(namespace.address._replace(host=host))) as client:
            for number in waiting:
                act(client, number)

    hosts = itertools.cycle(urlsplit(node.url).netloc for node in running.members)
    with ThreadPoolExecutor(CLIENTS) as pool:
        try:
            clients = [pool.submit(work, next(hosts)) for _ in range(CLIENTS)]
            while wait(clients, _SAMPLE_SECONDS).not_done:
                meanwhile()
            meanwhile()
        finally:
            list(waiting)  # after Ctrl-C, the clients end
    for future in clients:
        future.result()


def _write(size: int, client: ValueClient, number: int) -> None:
    client.put(number, value_of(number, size))


def _check(size: int, client: ValueClient, number: int) -> None:
    if client.get(number)[0] != value_of(number, size):
        raise CannotMeasure(f"the key {number} has another value than was written")


def _cells(columns: Sequence[str], runs: Iterable[Sequence[float]]) -> dict[str, Spread]:
    return dict(zip(columns, map(Spread.of, zip(*runs, strict=True)), strict=True))


# --- more data than the nodes can hold


def _measure_capacity(effort: Effort) -> Part:
    members, keys, cache_mb = effort.pick(1, 3), effort.pick(30, 20_000), effort.pick(3, 500)
    rows = []
    written = 0
    with _cluster_with_bucket(members, cache_mb * MB) as running:
        namespace = _namespace(running, "bench")
        for count in (keys // 10, keys):
            effort.show(f"bucket: writing and reading {count} MB")
            peaks: dict[str, float] = {}
            run = partial(
                _for_each_key, running, namespace, meanwhile=partial(_sample, running, peaks)
            )
            began = time.monotonic()
            run(range(written, count), partial(_write, MB))
            speeds = {"put_mb_per_s": (count - written) / (time.monotonic() - began)}
            running.wait_until_equal(_EQUAL_SECONDS_MAX)
            began = time.monotonic()
            run(range(count), partial(_check, MB))
            speeds["get_mb_per_s"], written = count / (time.monotonic() - began), count
            cells = {name: Spread.of([value]) for name, value in {**peaks, **speeds}.items()}
            budgets = (at_most(cache_mb, "cache_mb"), at_most(NODE_MB_MAX, "node_mb"))
            rows.append(Row(f"{count} MB, read back equal", cells, budgets))
        rows.append(_measure_new_member(effort, running, keys))
    method = (
        f"Capacity (one run): {CLIENTS} clients write {keys} values of 1 MB to a cluster of "
        f"{members}, with caches of {cache_mb} MB, and read each; first a tenth. `cache` and "
        "`store` are the most disk of any member, and `node`, `gateway` and `bucket` the most "
        f"anonymous memory of such a process, in samples every {_SAMPLE_SECONDS:g} s. New member: "
        "`ready` is its join and start, and `copy` the transfer of the rows, against a cluster "
        f"with as many local values of {VALUE_BYTES} B."
    )
    return method, rows


def _sample(running: Cluster, peaks: dict[str, float]) -> None:
    for node in running.members:
        now: dict[str, float] = {
            "cache_mb": disk_bytes(node.directory / CACHE_DIRECTORY) / MB,
            "store_mb": disk_bytes(node.directory / STORE_DIRECTORY) / MB,
        }
        with suppress(OSError, TypeError):  # the bucket process may not run yet
            pids = node.pids()
            now["node_mb"] = anonymous_mb(pids["node"])
            now["gateway_mb"] = anonymous_mb(pids["gateways"][0])
            now["bucket_mb"] = anonymous_mb(pids.get("bucket", 0))
        peaks |= {name: max(used, peaks.get(name, 0)) for name, used in now.items()}


def _measure_new_member(effort: Effort, with_bucket: Cluster, keys: int) -> Row:
    effort.show("bucket: new members")
    runs = []
    members = len(with_bucket.members)
    with Cluster(members) as local:
        _namespace(local, "bench", "local").fill(keys)
        for number in range(members + 1, members + 1 + effort.repetitions):
            ours, theirs = (_join(running, f"n{number}") for running in (with_bucket, local))
            runs.append((ours[0] / theirs[0], *ours, *theirs))
    cells = _cells(("ready_ratio", "ready_s", "copy_s", "local_ready_s", "local_copy_s"), runs)
    return Row(f"a new member, {keys} keys", cells, (at_most(1.5, "ready_ratio"),))


def _join(running: Cluster, name: str) -> tuple[float, float]:
    began = time.monotonic()
    copy_s = measure_arrival(
        running.add_member, running.directory / name, "snapshot_started", has_all
    )
    ready_s = time.monotonic() - began
    running.remove(name)
    return ready_s, copy_s


# --- hits and misses


def _measure_hits(effort: Effort) -> Part:
    rows = []
    megabytes = effort.pick(2, 200)
    with _cluster_with_bucket(1) as running:
        for size in SIZES:
            effort.show(f"bucket: hits of {size // 1024} KiB")
            keys = megabytes * MB // size
            both = [
                _namespace(running, f"{storage}-{size}", storage) for storage in ("bucket", "local")
            ]
            for namespace, act in itertools.product(both, (_write, _check)):
                _for_each_key(running, namespace, range(keys), partial(act, size))
            _for_each_key(running, both[0], range(keys), _require_hit)
            loads = [namespace.load(WORKER_GET, keys) for namespace in both]
            runs = []
            for _ in range(effort.repetitions):
                hit, local = (load.measure(READERS, effort.seconds) for load in loads)
                ratios = hit.per_s / local.per_s, local.server_us / hit.server_us
                runs.append((*ratios, hit.per_s, local.per_s))
            cells = _cells(("ratio", "server_ratio", "hit_per_s", "local_per_s"), runs)
            budgets = (at_least(0.8, "ratio"), at_least(0.8, "server_ratio"))
            rows.append(Row(f"hit, {size // 1024} KiB", cells, budgets))
    method = (
        f"Hit: {READERS} connections read random keys of {megabytes} MB at one node, for "
        f"{effort.seconds:g} s in turn from its cache and from a local namespace. The client may "
        "limit the rate. So `server ratio` compares the requests for each second of the node's "
        "processor time."
    )
    return method, rows


def _require_hit(client: ValueClient, number: int) -> None:
    if not client.get(number)[1]:
        raise CannotMeasure(f"the key {number} is no hit, although the cache has room")


def _measure_misses(effort: Effort) -> Part:
    from obstore.store import from_url

    rows = []
    cache_mb = effort.pick(30, 50)
    counts = dict.fromkeys(SIZES, effort.pick(3, 200)) | {VALUE_BYTES_MAX: effort.pick(1, 8)}
    alone = from_url(next(_prefixes), client_options={"allow_http": True})
    with _cluster_with_bucket(1, cache_mb * MB) as running:
        for size, count in counts.items():
            effort.show(f"bucket: misses of {size // 1024} KiB")
            runs = []
            numbers = list(range(count * effort.repetitions))
            with closing(ValueClient(_namespace(running, f"bench-{size}").address)) as client:
                for number in numbers:
                    client.put(number, value := value_of(number, size))
                    alone.put(f"{size}/{number}", value, use_multipart=False)
                random.shuffle(numbers)
                for first in range(0, len(numbers), count):
                    times = []
                    for number in numbers[first : first + count]:
                        began = time.perf_counter()
                        value, is_hit = client.get(number)
                        between = time.perf_counter()
                        stored = alone.get(f"{size}/{number}").bytes()
                        times.append((between - began, time.perf_counter() - between))
                        if is_hit or value != bytes(stored):
                            raise CannotMeasure(f"the key {number} is a hit, or has another value")
                    miss_ms, alone_ms = (
                        1e3 * statistics.median(seconds) for seconds in zip(*times, strict=True)
                    )
                    runs.append((miss_ms / (1.5 * alone_ms + 3), miss_ms, alone_ms))
            cells = _cells(("share_of_goal", "miss_ms", "obstore_ms"), runs)
            rows.append(Row(f"miss, {size // 1024} KiB", cells, (at_most(1, "share_of_goal"),)))
    method = (
        f"Miss: one client reads each value once, in random order, at a node with a cache of "
        f"{cache_mb} MB. In turn, obstore reads another object of that size. Times are medians "
        "until the last byte. The goal is 1.5 times the time of obstore, plus 3 ms."
    )
    return method, rows


# --- the hit ratio


def lru_hits(trace: Iterable[int], sizes: Sequence[int], bytes_max: int) -> list[bool]:
    """Return for each read whether an LRU cache has the value. Only the values take room."""
    cached: OrderedDict[int, None] = OrderedDict()
    hits = []
    used = 0
    for number in trace:
        hits.append(number in cached)
        used += 0 if hits[-1] else sizes[number]
        cached[number] = None
        cached.move_to_end(number)
        while used > bytes_max:
            used -= sizes[cached.popitem(last=False)[0]]
    return hits


def _measure_hit_ratio(effort: Effort) -> Part:
    keys = effort.pick(60, 3_000)
    reads = 4 * keys  # before the scan, and after it
    sizes = [random.randint(*SIZES[:2]) for _ in range(keys)]
    cache_bytes = sum(sizes) // 10
    runs = []
    weights = [1 / rank**0.99 for rank in range(1, keys + 1)]
    with _cluster_with_bucket(1, cache_bytes) as running:
        namespace = _namespace(running, "bench")
        node = running.leader()
        _for_each_key(running, namespace, range(keys), lambda c, n: _write(sizes[n], c, n))
        for repetition in range(effort.repetitions):
            effort.show(f"bucket: hit ratio, {repetition + 1} of {effort.repetitions}")
            if repetition:
                shutil.rmtree(node.directory / CACHE_DIRECTORY)
                running.restart(node)
            ranked = random.sample(range(keys), keys)
            before, after = (random.choices(ranked, weights, k=reads) for _ in range(2))
            trace = [*before, *range(keys), *after]
            with closing(ValueClient(namespace.address)) as client:
                hits = [client.get(number)[1] for number in trace]
            ours, lru = (
                100 * statistics.fmean(outcomes[:reads] + outcomes[-reads:])
                for outcomes in (hits, lru_hits(trace, sizes, cache_bytes))
            )
            runs.append((ours - lru, ours, lru))
    cells = _cells(("points_above_lru", "hit_percent", "lru_percent"), runs)
    method = (
        f"Hit ratio: {keys} values of 20 to 100 KiB, and an empty cache for a tenth of their "
        f"bytes. One client reads {reads} keys (Zipf 0.99), then all keys, then {reads} more. The "
        "scan is not counted. The node's `CF-Cache-Status` is compared with an LRU of the same "
        "bytes, which has no overhead, on the same trace."
    )
    return method, [Row("Zipf 0.99 with a scan", cells, (at_least(0, "points_above_lru"),))]


# --- what a key costs


def _measure_keys(effort: Effort) -> Part:
    keys = effort.pick(5_000, 10_000_000)
    with _cluster_with_bucket(1) as running:
        namespace = NamespaceId(bytes.fromhex(_namespace(running, "bench").address.namespace))
        node = running.leader()
        node.stop()
        effort.show(f"bucket: writing {keys} rows into a store")
        with LmdbStore.open(node.directory / STORE_DIRECTORY) as store:
            _fill_store(store, namespace, keys)
            environment = store.environment
            with environment.handle.begin() as txn:
                sizes = {
                    f"{name}_bytes": bytes_of(txn.stat(environment.tables[name]))
                    for name in (ROWS, LOG)
                }
        sizes["file_bytes"] = disk_bytes(node.directory / STORE_DIRECTORY)
        effort.show("bucket: a sweep")
        sweep = Row(f"a sweep of {keys} rows", _measure_sweep(running))
    cells = {name: Spread.of([size / keys]) for name, size in sizes.items()}
    method = (
        f"Keys (one run): {keys} rows of objects are written into the store of a stopped node, in "
        f"random order. Keys have {len(_random_key())} B, and no metadata. Values have one chunk; "
        f"each further {CHUNK_BYTES // 1024} KiB adds 32 B. `rows` and `log` are the pages "
        "of these tables. A running node trims its log to `log_positions_max`; this one has all "
        "keys. `file` also has the free pages that the large transactions leave. "
        "Sweep: the node is started, until it has committed the end of a sweep. The bucket is "
        "empty, so this is only the scan of the rows. `bucket` is that process, with its start."
    )
    return method, [Row(f"for each of {keys} keys", cells), sweep]


def _measure_sweep(running: Cluster) -> dict[str, Spread]:
    (node,) = running.members
    node.start()
    began = time.monotonic()
    peaks = dict[str, float]()
    with Replica(node.directory) as replica:
        while time.monotonic() < began + _SWEEP_SECONDS_MAX:
            with replica.store.read() as txn:
                is_swept = (bucket := bucket_of(txn)) is not None and bucket.progress.swept_ms
            took_s = time.monotonic() - began
            _sample(running, peaks)
            if is_swept:
                found = (took_s, cpu_seconds([node.pids()["bucket"]]), peaks["bucket_mb"])
                return _cells(("sweep_s", "bucket_processor_s", "bucket_mb"), [found])
            time.sleep(_SAMPLE_SECONDS)
    raise CannotMeasure(f"no sweep has ended within {_SWEEP_SECONDS_MAX:g} s")


def _random_key() -> bytes:
    return b"images/%b.webp" % os.urandom(16).hex().encode()


def _fill_store(store: LmdbStore, namespace: NamespaceId, keys: int) -> None:
    now_ms = time.time_ns() // 1_000_000
    per_transaction = max(KEYS_PER_WRITE, keys // 100)
    for _ in range(keys // per_transaction):
        with store.write() as txn:
            for _ in range(per_transaction // KEYS_PER_WRITE):
                puts = []
                for _ in range(KEYS_PER_WRITE):
                    chunks = ChunkList(SIZES[1], CHUNK_BYTES, (ChunkId(os.urandom(32)),))
                    object_id = make_object_id(now_ms, os.urandom(10))
                    body = encode_object(
                        ValueObject(chunks, txn.epoch.id, object_id, os.urandom(32))
                    )
                    puts.append(Put(namespace, _random_key(), body, is_object=True))
                outcome = write_alone(txn, puts, clock_ms=now_ms)
                assert outcome.ending is Ending.ACKED, outcome
    with store.write() as txn:  # without its progress, the next sweep is due at once
        bucket = bucket_of(txn)
        row = txn.row(SYSTEM_NAMESPACE, BUCKET_KEY)
        assert bucket is not None, "it was set"
        reset = bucket_put(replace(bucket, progress=BucketProgress()), row_version(row or b""))
        assert write_alone(txn, [reset], clock_ms=now_ms).ending is Ending.ACKED


# Each part, and the MB of disk that it needs. SeaweedFS keeps all objects until the end.
PARTS: Final[dict[str, tuple[Callable[[Effort], Part], int]]] = {
    "capacity": (_measure_capacity, 24_000),
    "hit": (_measure_hits, 3_000),
    "miss": (_measure_misses, 6_000),
    "hit-ratio": (_measure_hit_ratio, 1_000),
    "keys": (_measure_keys, 8_000),
}
