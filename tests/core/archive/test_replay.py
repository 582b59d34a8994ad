"""A restore gives the state at one position of the log, or fails."""

from collections.abc import Callable
from contextlib import nullcontext

import pytest
from msgspec.structs import force_setattr

from kvp2p.core.archive import replay
from kvp2p.core.archive.objects import Segment, StoreOrigin, epoch_folders
from kvp2p.core.archive.replay import NEWEST_MS
from kvp2p.core.data.operations import CreateNamespace, DeleteNamespace, Put
from kvp2p.core.errors import ArchiveError, BucketError
from kvp2p.core.ids import NamespaceId, version_ms
from kvp2p.core.state.batches import ChunkBatch
from kvp2p.runtime.objects.archive_reader import ArchiveReader
from kvp2p.runtime.objects.object_store import seal, unseal
from tests.core.archive.world import World, rows_of, started
from tests.core.harness import ACCOUNT, CLUSTER, SPACE, apply, large_put, new_store, shown_value
from tests.core.logs import atomic, chunk_batch, receive
from tests.simulator.features.archive.hosts import KEY
from tests.simulator.features.archive.restores import restore
from tests.simulator.world.memory_store import MemoryStore

OTHER = NamespaceId(b"T" * 16)


def test_each_millisecond_is_restored_with_its_replaced_values_and_deletes() -> None:
    world, states = started(), []
    log = world.log
    steps: list[Callable[[], object]] = [
        lambda: log.put(b"k", b"one"),
        lambda: world.put_large(b"k", b"two" * 100),
        lambda: world.put_large(b"k", b"three" * 100),
        lambda: log.write(*atomic(k=None, other=b"four")),
        log.purge,
        lambda: log.write(CreateNamespace(OTHER, ACCOUNT, "other")),
        lambda: log.write(Put(OTHER, b"k", b"five")),
        lambda: log.write(DeleteNamespace(OTHER)),
    ]
    for step in steps:
        log.clock_ms += 1
        step()
        states.append((log.clock_ms, world.rows()))
    world.settle()
    assert [world.restored(at_ms) for at_ms, _ in states] == [rows for _, rows in states]
    assert (
        shown_value(restore(world.bucket, world.folder, states[1][0]), b"k", SPACE) == b"two" * 100
    )
    assert epoch_folders(world.bucket.list("")) == {world.folder: (CLUSTER.hex(), "00000000")}


def test_entry_that_a_peer_has_cut_anew_is_restored_up_to_the_time() -> None:
    world, states = started("ab"), []
    world.down, world.behind, after = {"a"}, {"b"}, world.log.position
    for key in (b"one", b"two", b"three"):
        world.log.clock_ms += 1
        world.log.put(key)
        states.append((world.log.clock_ms, world.rows()))
    pulled = [entry.part(after, entry.position) for entry in world.log.pulled()[-1:]]
    receive(world.stores["b"], *pulled)
    world.behind = set()
    world.settle()
    assert [world.restored(at_ms) for at_ms, _ in states] == [rows for _, rows in states]


def test_write_with_several_large_values_is_cut_into_segments() -> None:
    world = started(object_bytes=1_000)
    values = [bytes([number]) * 1_000 for number in range(3)]
    for value in values:
        apply(world.log.store, chunk_batch(value))
    world.log.write(*(large_put(value[:1], value) for value in values), Put(SPACE, b"small", b"v"))
    world.settle()
    assert len(world.objects("log")) >= 4
    restored = restore(world.bucket, world.folder, NEWEST_MS)
    assert [shown_value(restored, value[:1], SPACE) for value in values] == values


def test_snapshot_is_exact_although_its_rows_change_while_it_is_read() -> None:
    world = World(object_bytes=1_000)
    log = world.log
    log.write(CreateNamespace(OTHER, ACCOUNT, "other"))
    for number in range(10):
        world.put_large(b"%d" % number, b"%d" % number * 1_000)
        log.write(Put(OTHER, b"%d" % number, b"v"))
    world.until(lambda: len(world.objects("parts")) == 6)
    for number in (0, 9):  # one is uploaded already, and one is not
        log.delete(b"%d" % number)
        world.put_large(b"%d" % abs(number - 1), b"new" * 50)
    log.write(DeleteNamespace(OTHER))
    log.purge(rows_max=2)
    world.settle()
    (snapshot,) = world.objects("snapshots")
    assert snapshot.after < snapshot.position
    assert world.restored() == world.rows()


def test_snapshot_waits_for_the_chunks_of_a_large_value() -> None:
    world = World("ab")
    world.down = {"a"}
    world.log.put_large(b"k", b"x" * 150)
    world.until(lambda: "has not arrived yet" in world.progress.problem)
    apply(world.stores["b"], ChunkBatch(contents=chunk_batch(b"x" * 150).contents))
    world.settle()
    assert world.restored() == world.rows()


def with_two_snapshots() -> World:
    """Return an archive with two snapshots, and three segments after the second."""
    world = started(replay_bytes_min=500_000, object_bytes=1_000)
    while len(world.objects("snapshots")) < 2:
        world.log.put(b"%d" % world.log.clock_ms, bytes(500))
        world.run(1.5)
    for key in (b"x", b"y", b"z"):
        world.log.put(key)
        world.run(1.5)
    return world


DAMAGE: dict[str, Callable[[dict[str, bytes], str], object]] = {
    "missing": lambda objects, name: objects.pop(name),
    "empty": lambda objects, name: objects.update({name: b""}),
    "truncated": lambda objects, name: objects.update({name: objects[name][:-1]}),
    "changed": lambda objects, name: objects.update({name: objects[name][:-1] + b"\0\1"}),
    "swapped": lambda objects, name: objects.update({name: objects[min(objects)]}),
}


@pytest.mark.long
@pytest.mark.parametrize("damage", DAMAGE)
def test_damaged_segment_fails_the_restore_and_names_the_last_good_time(damage: str) -> None:
    world = with_two_snapshots()
    *_, good, bad, _ = world.objects("log")
    rows = world.restored(version_ms(good.position))
    DAMAGE[damage](world.bucket.objects, bad.name)
    with pytest.raises(ArchiveError, match=r"cannot give its last state: .* are: --at 2026-"):
        world.restored()
    assert world.restored(version_ms(good.position)) == rows


@pytest.mark.long
@pytest.mark.parametrize("kind", ["parts", "snapshots"])
@pytest.mark.parametrize("damage", DAMAGE)
def test_damaged_snapshot_is_replaced_by_an_older_one_and_its_log(damage: str, kind: str) -> None:
    world = with_two_snapshots()
    DAMAGE[damage](world.bucket.objects, world.objects(kind)[-1].name)
    assert world.restored() == world.rows()
    DAMAGE[damage](world.bucket.objects, world.objects(kind)[0].name)
    with pytest.raises(ArchiveError, match="Use a copy of the bucket"):
        world.restored()


def test_snapshot_of_a_store_that_has_lost_a_row_is_not_restored() -> None:
    world = World()
    world.log.put(b"lost")
    with world.log.store.write() as txn:
        txn.delete_row(SPACE, b"lost")
    world.settle()
    with pytest.raises(ArchiveError, match="the snapshot lacks rows"):
        world.restored()


def change_last_segment(world: World, change: Callable[[Segment], object]) -> None:
    """Change a segment as only a member with the key could."""
    name = world.objects("log")[-1].name
    segment = unseal(KEY, name, world.bucket.objects[name], Segment)
    change(segment)
    world.bucket.objects[name] = seal(KEY, name, segment)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda segment: force_setattr(segment, "data_hash", "00"), "another state hash"),
        (lambda segment: segment.chunks.clear(), "another state hash"),
        (lambda segment: segment.entries.pop(0), "does not continue the log"),
    ],
)
def test_faulty_segment_is_noticed(change: Callable[[Segment], object], message: str) -> None:
    world = started()
    world.put_large(b"k", b"x" * 150)
    world.settle()
    change_last_segment(world, change)
    with pytest.raises(ArchiveError, match=message):
        world.restored()


def test_search_for_a_segment_that_bridges_a_break_has_a_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(replay, "_BRIDGE_SEGMENTS_MAX", 1)
    world = with_two_snapshots()
    del world.bucket.objects[world.objects("log")[-3].name]
    with pytest.raises(ArchiveError, match="the log breaks off"):
        world.restored()


def test_interrupted_restore_continues_where_it_has_stopped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, store = with_two_snapshots(), new_store(bootstrapped=False)
    get, wanted = world.bucket.get, list[str]()

    def get_one_new_object(name: str, size: int) -> bytes | None:
        if "/snapshots/" not in name and name not in wanted:
            wanted.append(name)
            if "/parts/" in name:
                raise BucketError("the network is down")
        return get(name, size)

    def open_store(_: StoreOrigin, _snapshot: str) -> nullcontext[MemoryStore]:
        return nullcontext(store)

    monkeypatch.setattr(world.bucket, "get", get_one_new_object)
    reader, attempts = ArchiveReader(world.bucket, KEY, pauses_s=(), downloads_max=1), 0
    while True:
        try:
            reader.restore(world.folder, NEWEST_MS, open_store)
            break
        except BucketError:
            attempts += 1
    parts = [name for name in wanted if "/parts/" in name]
    assert attempts == len(parts) > 2
    assert world.bucket.requests["get"] <= len(wanted) + 3 * (attempts + 1), "none is read twice"
    assert rows_of(store) == world.rows()


def test_restore_fails_if_retention_removes_its_objects_meanwhile(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = with_two_snapshots()
    old, new = world.objects("snapshots")
    get = world.bucket.get

    def remove_and_get(name: str, size: int) -> bytes | None:
        if "/parts/" in name:
            world.bucket.delete(
                [stored.name for stored in world.objects("") if stored.position < new.after]
            )
        return get(name, size)

    monkeypatch.setattr(world.bucket, "get", remove_and_get)
    with pytest.raises(ArchiveError, match=r"Retention may have removed it just now.* --at 2026"):
        world.restored(version_ms(old.position))


def test_segment_that_vanishes_after_the_plan_does_not_shorten_the_restore(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = with_two_snapshots()
    last, get = world.objects("log")[-1].name, world.bucket.get

    def remove_and_get(name: str, size: int) -> bytes | None:
        world.bucket.delete([last] if "/parts/" in name else [])
        return get(name, size)

    monkeypatch.setattr(world.bucket, "get", remove_and_get)
    with pytest.raises(ArchiveError, match="is missing"):
        world.restored()


def test_no_key_or_value_can_be_read_in_the_bucket() -> None:
    world = World()
    world.log.put(b"secret key", b"secret value")
    world.settle()
    world.log.put(b"secret key", b"other secret")
    world.settle()
    everything = b"".join(name.encode() + content for name, content in world.bucket.objects.items())
    assert not any(text in everything for text in (b"secret", b"the cluster key", SPACE))


def test_time_after_the_last_object_is_refused_because_writes_may_be_missing() -> None:
    world = started()
    last_ms, rows = version_ms(world.progress.uploaded), world.rows()
    world.down = {"a"}
    later_ms = version_ms(world.log.put(b"not uploaded"))
    with pytest.raises(ArchiveError, match=r"it ends at .* The nearest times are: --at "):
        world.restored(later_ms)
    assert world.restored(last_ms) == world.restored() == rows


def test_time_before_writes_whose_versions_lie_in_the_future_is_refused() -> None:
    world = started()
    present_ms = world.log.clock_ms
    world.log.clock_ms += 86_400_000
    world.log.put(b"of a clock that is ahead")
    world.settle()
    reader = ArchiveReader(world.bucket, KEY, present_ms=present_ms + 60_000)
    with pytest.raises(ArchiveError, match="a leader's clock was ahead"):
        reader.restore(world.folder, present_ms, lambda *_: pytest.fail("it has begun"))


def test_epoch_without_a_snapshot_is_not_passed_over_in_silence() -> None:
    world = started()
    world.bucket.put(f"{world.folder[:-9]}12345678/parts/unfinished", b"")
    reader = ArchiveReader(world.bucket, KEY)
    with pytest.raises(ArchiveError, match="12345678 has no complete snapshot"):
        reader.choose_epoch(None, NEWEST_MS)
    assert reader.choose_epoch(world.folder[-9:-1], NEWEST_MS) == world.folder


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "is_removed"), [("snapshots", True), ("log", True), ("log", False), ("parts", False)]
)
def test_check_finds_damage_that_the_last_state_does_not_need(kind: str, is_removed: bool) -> None:
    world = started(replay_bytes_min=200_000)
    for number in range(12):
        world.log.put(b"k", b"%d" % number)
        world.run(1)
    world.settle()
    spans = [(world.progress.earliest_ms, version_ms(world.progress.uploaded))]
    # The first segment ends where the first snapshot begins.
    reader, oldest = ArchiveReader(world.bucket, KEY), world.objects(kind)[kind == "log"].name
    reader.check_times(world.folder, spans, reads_all=True)
    world.bucket.objects[oldest] = world.bucket.objects[oldest][:-1]
    if is_removed:
        del world.bucket.objects[oldest]
    assert world.restored() == world.rows()
    with pytest.raises(ArchiveError):
        reader.check_times(world.folder, spans, reads_all=not is_removed)
