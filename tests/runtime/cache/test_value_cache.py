"""A cache with its real files, socket and readers. Only its source is a fake."""

import errno
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from kvp2p.core.data.operations import Delete
from kvp2p.core.data.row import row_version
from kvp2p.core.errors import StoreError, ValueUnavailable
from kvp2p.core.limits import CACHE_FETCHES_MAX, CHUNK_BYTES
from kvp2p.runtime.cache.files import CACHE_FREE_BYTES_MIN
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.cached_values import CacheLayout
from kvp2p.store.reads.replica import Replica
from tests.runtime.cache.cache_node import SMALL, SPACE, Node
from tests.store.batches import IDENTITY, NAMESPACES, write
from tests.waiting import until

LARGE = 2 * CHUNK_BYTES + 1


@pytest.fixture
def node(short_tmp_path: Path) -> Iterator[Node]:
    with LmdbStore.create(short_tmp_path / "store", IDENTITY, bootstrapped=True) as store:
        yield Node(short_tmp_path, store)


async def test_second_read_is_a_hit_that_needs_no_other_process(node: Node) -> None:
    value = node.put(b"a", LARGE)
    async with node.running():
        assert await node.read(b"a") == value
    assert await node.read(b"a") == value
    assert (node.reads.misses, node.reads.hits, node.reads.hit_bytes) == (1, 1, LARGE)
    assert value[:32] not in node.file(b"a").read_bytes()


async def test_file_of_another_format_is_a_miss_and_is_removed(node: Node) -> None:
    value = node.put(b"a")
    async with node.running():
        await node.read(b"a")
    other = node.file(b"a").rename(node.file(b"a").with_suffix(".99"))
    async with node.running():
        assert not other.exists()
        assert await node.read(b"a") == value
    assert node.fetched == [b"a", b"a"]


async def test_reader_of_another_format_gets_both_versions(node: Node) -> None:
    node.put(b"a")
    node.layout = CacheLayout(str(node.directory), format=99)
    async with node.running():
        with pytest.raises(ValueUnavailable, match=r"cache format 99, .* format 1\. Use the same"):
            await node.read(b"a")
    assert node.fetched == []


@pytest.mark.parametrize("bytes_max", [10_000_000, 0])
async def test_many_readers_share_one_fetch_and_get_chunks_while_it_arrives(
    node: Node, bytes_max: int
) -> None:
    value, node.chunks_allowed = node.put(b"a", LARGE), 1
    bodies = [bytearray() for _ in range(30)]

    async def read(body: bytearray) -> None:
        with closing(node.reads.open((SPACE, b"a"), node.rows[b"a"])) as read:
            for _ in range(read.chunks):
                await read.wait()
                body += read.next_chunk()

    async with node.running(bytes_max), trio.open_nursery() as nursery:
        for body in bodies:
            nursery.start_soon(read, body)
        await until(lambda: all(len(body) == CHUNK_BYTES for body in bodies))
        node.chunks_allowed = 3
    assert all(body == value for body in bodies)
    assert node.fetched == [b"a"]


async def test_chunk_with_another_hash_reaches_no_reader_and_no_file(node: Node) -> None:
    damaged = bytearray(node.put(b"a", LARGE))
    damaged[CHUNK_BYTES] ^= 1
    node.values[node.rows[b"a"]] = bytes(damaged)
    async with node.running():
        with closing(node.reads.open((SPACE, b"a"), node.rows[b"a"], 1)) as read:  # noqa: SIM117
            with pytest.raises(ValueUnavailable, match="does not match its hash"):
                await read.wait()
        assert (node.disk_bytes(), node.cache.samples().bytes, node.reads.failures) == (0, 0, 1)


async def test_fetch_that_makes_no_progress_ends(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.runtime.cache.fetch.CACHE_WAIT_SECONDS", 0.05)
    node.put(b"a")
    node.chunks_allowed = 0
    async with node.running():
        with pytest.raises(ValueUnavailable, match="the source does not answer"):
            await node.read(b"a")


async def test_fetch_goes_on_while_bytes_arrive_also_after_its_reader_has_given_up(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    value, node.chunks_allowed = node.put(b"a"), 0
    monkeypatch.setattr("kvp2p.store.reads.cached_values.CACHE_READ_SECONDS_MAX", 0.1)

    async def trickle() -> None:
        while not node.chunks_allowed:
            for fetch in node.cache._fetches.values():
                fetch.extend()
            await trio.sleep(0.01)

    async with node.running(), trio.open_nursery() as nursery:
        nursery.start_soon(trickle)
        with pytest.raises(ValueUnavailable, match="still arriving over a slow line"):
            await node.read(b"a")
        monkeypatch.undo()
        node.chunks_allowed = 1
        assert await node.read(b"a") == value
    assert node.fetched == [b"a"]


def flip_a_bit(file: Path) -> None:
    content = bytearray(file.read_bytes())
    content[CHUNK_BYTES + 100] ^= 1
    file.write_bytes(content)


@pytest.mark.parametrize(
    "damage",
    [
        flip_a_bit,
        lambda file: os.truncate(file, CHUNK_BYTES + 16),
        lambda file: file.write_bytes(b""),
        Path.unlink,
        lambda file: shutil.rmtree(file.parent),
    ],
)
async def test_damaged_or_deleted_file_is_fetched_again(
    node: Node, damage: Callable[[Path], object]
) -> None:
    value = node.put(b"a", LARGE)
    async with node.running():
        await node.read(b"a")
        damage(node.file(b"a"))
        assert await node.read(b"a") == await node.read(b"a") == value
    assert node.fetched == [b"a", b"a"]


async def test_files_stay_within_the_limit_and_a_restart_and_a_scan_keep_the_hot_ones(
    node: Node,
) -> None:
    hot, cold = (
        [b"hot %d" % number for number in range(5)],
        [b"%d" % number for number in range(40)],
    )
    for key in hot + cold:
        node.put(key)
    for keys in (hot + hot + cold[:20], cold[20:]):
        async with node.running(210_000):
            for key in keys:
                await node.read(key)
                assert node.disk_bytes() <= 210_000
    assert all(node.file(key).exists() for key in hot)
    async with node.running(50_000):
        await until(lambda: node.cache.samples().values == 2)
        assert node.disk_bytes() <= 50_000


@pytest.mark.long
@pytest.mark.parametrize(("chunks_allowed", "lost_max"), [(0, 0), (1, 30)])
async def test_misses_that_hang_do_not_flush_the_cache(
    node: Node, chunks_allowed: int, lost_max: int
) -> None:
    hot, missed = (
        [b"hot %d" % number for number in range(60)],
        [b"%d" % number for number in range(10)],
    )
    for key in hot + missed:
        node.put(key, LARGE if key in missed else SMALL)
    async with node.running(1_300_000), trio.open_nursery() as nursery:
        for key in hot + hot:
            await node.read(key)
        node.chunks_allowed = chunks_allowed
        reads = [node.reads.open((SPACE, key), node.rows[key]) for key in missed]
        for read in reads:
            await read.wait() if chunks_allowed else nursery.start_soon(read.wait)
        await until(lambda: len(node.fetched) == len(hot + missed))
        nursery.cancel_scope.cancel()
    for read in reads:
        read.close()
    assert sum(not node.file(key).exists() for key in hot) <= lost_max


@pytest.mark.long
async def test_slow_fetches_of_one_namespace_leave_room_for_another(node: Node) -> None:
    value, slow = node.put(b"small"), [b"%d" % number for number in range(CACHE_FETCHES_MAX)]
    node.put(b"large", LARGE)
    node.chunks_allowed = 1
    async with node.running(), trio.open_nursery() as nursery:
        for key in slow:
            nursery.start_soon(node.reads.whole, (NAMESPACES[1], key), node.rows[b"large"])
        await until(lambda: node.cache.samples().fetches_total == len(slow))
        assert await node.read(b"small") == value
        assert len(node.fetched) == len(slow) // 2 + 1
        nursery.cancel_scope.cancel()


async def test_number_of_files_is_limited(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.runtime.cache.files.CACHE_VALUES_MAX", 3)
    async with node.running():
        for key in (b"%d" % number for number in range(6)):
            node.put(key)
            await node.read(key)
            assert len(list(node.directory.glob("cache/*"))) <= 3


async def test_store_that_cannot_be_read_for_a_while_does_not_end_the_cache(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail() -> None:
        raise StoreError("all reader slots are taken")

    _, value = node.put(b"a"), node.put(b"b")
    async with node.running():
        await node.read(b"a")
        with monkeypatch.context() as patch:
            patch.setattr(type(node.store), "read", lambda _: fail())
            assert await node.read(b"b") == value
            await trio.sleep(0.1)
        node.put(b"a")
        await until(node.file(b"a").exists)


async def test_value_that_is_larger_than_the_cache_is_served_and_evicts_nothing(node: Node) -> None:
    _, value = node.put(b"small"), node.put(b"large", LARGE)
    async with node.running(100_000):
        await node.read(b"small")
        assert await node.read(b"large") == value
    assert list(node.directory.glob("cache/*")) == [node.file(b"small")]


async def test_slow_readers_that_hold_the_memory_delay_no_other_value(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.runtime.cache.value_cache.CACHE_MEMORY_BYTES_MAX", SMALL)
    monkeypatch.setattr("kvp2p.runtime.cache.value_cache._LINGER_SECONDS", 0.01)
    values = {key: node.put(key) for key in (b"a", b"b", b"c")}
    async with node.running(0):
        with ExitStack() as stack:
            for key, value in values.items():
                read = stack.enter_context(closing(node.reads.open((SPACE, key), node.rows[key])))
                await read.wait()
                assert read.next_chunk() == value
            assert 2 * SMALL < node.cache._unnamed_bytes < 3 * SMALL
            assert node.cache.files.create_unnamed(SMALL, others_bytes=2**60) is None
        await until(lambda: node.cache._unnamed_bytes == 0)
        assert not list(node.directory.glob("cache/*"))


async def test_values_take_turns_in_memory_while_the_disk_is_full(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.runtime.cache.files.CACHE_FREE_BYTES_MIN", 2**60)
    monkeypatch.setattr("kvp2p.runtime.cache.value_cache.CACHE_MEMORY_BYTES_MAX", SMALL)
    monkeypatch.setattr("kvp2p.runtime.cache.value_cache._LINGER_SECONDS", 1_000)
    _, value = node.put(b"a"), node.put(b"b")
    async with node.running(0):
        first, second = (node.reads.open((SPACE, key), node.rows[key]) for key in (b"a", b"b"))
        with closing(second):
            async with trio.open_nursery() as nursery:
                await first.wait()
                nursery.start_soon(second.wait)
                await until(lambda: node.cache.samples().fetches_total == 2)
                await trio.sleep(0.05)
                assert node.cache.samples().fetched_bytes_total == SMALL
                first.close()
            assert second.next_chunk() == value


async def test_full_disk_does_not_fail_a_read(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "posix_fallocate", fail)
    value = node.put(b"a")
    async with node.running():
        assert await node.read(b"a") == value
        assert (node.disk_bytes(), node.cache.samples().disk_errors_total) == (0, 1)


async def test_cache_shrinks_when_the_store_needs_the_disk(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    value = node.put(b"a")
    async with node.running():
        await node.read(b"a")
        disk = SimpleNamespace(f_bavail=CACHE_FREE_BYTES_MIN - 1, f_frsize=1)
        monkeypatch.setattr(os, "statvfs", lambda _: disk)
        await until(lambda: not node.file(b"a").exists())
        assert await node.read(b"a") == value
        assert node.disk_bytes() == 0


async def test_changed_key_is_fetched_again_only_if_it_is_cached(node: Node) -> None:
    for key in (b"unread", b"read", b"deleted"):
        node.put(key)
    async with node.running():
        await node.read(b"read")
        await node.read(b"deleted")
        node.put(b"unread")
        write(node.store, Delete(SPACE, b"deleted"))
        value = node.put(b"read")
        await until(lambda: list(node.directory.glob("cache/*")) == [node.file(b"read")])
    assert await node.read(b"read") == value
    assert node.fetched == [b"read", b"deleted", b"read"]


async def test_key_that_changed_while_the_node_was_down_is_fetched_when_its_source_is_back(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.runtime.cache.refresher._REFRESH_PAUSE_SECONDS", 0.05)
    monkeypatch.setattr("kvp2p.runtime.cache.refresher._REFRESH_ATTEMPTS_MAX", 10_000)
    node.put(b"a")
    async with node.running():
        await node.read(b"a")
    node.put(b"a")
    node.is_down = True
    async with node.running():
        await until(lambda: node.cache.samples().failed_fetches_total)
        with pytest.raises(ValueUnavailable, match="the source is down"):
            await node.read(b"a")  # the earlier value is still in its file
        node.is_down = False
        await until(node.file(b"a").exists)


async def test_earlier_version_is_served_without_replacing_the_file_of_its_key(node: Node) -> None:
    earlier, row = node.put(b"a"), node.rows[b"a"]
    node.put(b"a")
    async with node.running():
        await node.read(b"a")
        assert await node.reads.whole((SPACE, b"a"), row) == earlier
        assert list(node.directory.glob("cache/*")) == [node.file(b"a")]


async def test_replica_fetches_through_its_node_or_says_that_it_is_not_running(node: Node) -> None:
    value, _ = node.put(b"a", LARGE), node.put(b"b")
    with Replica(node.directory) as replica:
        async with node.running():
            assert await trio.to_thread.run_sync(replica.get, "space", "a") == value
        assert replica.get("space", "a") == next(replica.watch("space", "a")).value == value
        with pytest.raises(ValueUnavailable, match="not cached, and the node is not running"):
            replica.get("space", "b")
        with pytest.raises(ValueUnavailable):
            next(replica.watch("space", "b"))


async def test_replica_returns_the_newer_value_if_the_one_that_it_waits_for_is_lost(
    node: Node,
) -> None:
    node.put(b"a")
    node.chunks_allowed, lost = 0, node.rows[b"a"]
    node.values[lost] = b"another value"

    async def replace() -> None:
        await until(lambda: node.fetched)
        node.put(b"a")
        node.chunks_allowed = 1

    with Replica(node.directory) as replica:
        async with node.running(), trio.open_nursery() as nursery:
            nursery.start_soon(replace)
            found = await trio.to_thread.run_sync(replica.find, "space", "a")
    assert found is not None
    row = node.rows[b"a"]
    assert (found.value, found.version) == (node.values[row], row_version(row))
