"""S3-FIFO keeps the values that are read again, whatever passes through the cache."""

from collections import OrderedDict
from itertools import accumulate
from random import Random

from kvp2p.runtime.cache.eviction import S3Fifo


class Cache:
    """A cache of values that have one byte each."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.visited: dict[str, bool] = {}
        self.queues = S3Fifo(self.take_visit)
        self.looks = 0

    def take_visit(self, name: str) -> bool:
        self.looks += 1
        was_visited, self.visited[name] = self.visited[name], False
        return was_visited

    def read(self, name: str) -> bool:
        is_hit = name in self.visited
        if not is_hit:
            if self.queues.used_bytes == self.size:
                del self.visited[self.queues.evict()]
            self.queues.put(name, 1)
        self.visited[name] = is_hit
        return is_hit


def lru_hits(trace: list[str], size: int) -> int:
    cached, hits = OrderedDict[str, None](), 0
    for name in trace:
        hits += name in cached
        cached[name] = None
        cached.move_to_end(name)
        if len(cached) > size:
            cached.popitem(last=False)
    return hits


def test_scan_leaves_nine_tenths_of_a_cache_whose_values_were_all_read_again() -> None:
    cache, hot = Cache(100), [f"hot {number}" for number in range(100)]
    for name in [*hot, *hot, *map(str, range(10_000))]:
        cache.read(name)
    assert sum(name in cache.visited for name in hot) >= 90


def test_zipf_reads_around_a_scan_hit_more_often_than_with_lru() -> None:
    names = [str(number) for number in range(2_000)]
    weights = list(accumulate(rank**-0.99 for rank in range(1, len(names) + 1)))
    reads = Random(1).choices(names, cum_weights=weights, k=20_000)
    trace = [*reads[:10_000], *names, *reads[10_000:]]
    assert sum(map(Cache(200).read, trace)) > 1.05 * lru_hits(trace, 200)


def test_value_that_returns_soon_after_its_eviction_survives_a_scan() -> None:
    cache = Cache(100)
    for name in ["again", *map(str, range(110)), "again", *map(str, range(1_000, 2_000))]:
        cache.read(name)
    assert cache.read("again")


def test_one_eviction_looks_at_a_limited_number_of_values() -> None:
    cache = Cache(5_000)
    for name in [*map(str, range(5_000))] * 2 + ["new"]:
        cache.read(name)
    assert cache.looks < 300


def test_value_keeps_its_place_when_its_size_changes() -> None:
    queues = S3Fifo(lambda _: False)
    for name, size in (("a", 1), ("b", 2), ("a", 5)):
        queues.put(name, size)
    assert (queues.used_bytes, queues.evict(), queues.used_bytes) == (7, "a", 2)
