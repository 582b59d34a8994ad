"""The namespace that uses most of the history loses its own rows first."""

from collections import Counter
from pathlib import Path
from random import Random

import pytest

from kvp2p.core.data.cluster_version import SHARES_CLUSTER_VERSION, cluster_version_put
from kvp2p.core.data.operations import CreateNamespace, Delete, DeleteNamespace, Put
from kvp2p.core.data.row import row_body
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import FIRST_DISK, NamespaceId, Stamp, Version, version_stamp
from kvp2p.core.limits import HISTORY_KEY_BYTES, STAMP_MAX
from kvp2p.core.state.apply import apply_batch, write_alone
from kvp2p.store.checks.consistency import StoreCheck
from kvp2p.store.checks.salvage import salvage
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.key_history import history_rooms, keys_at
from kvp2p.store.tables import history, history_shares
from kvp2p.store.tables.layout import HISTORY, HISTORY_INDEX, HISTORY_KEYS, META, SHARE_PREFIX
from scripts.programs.cluster.bit_flips import Flip, flip_bit
from tests.core.harness import ACCOUNT, EPOCH_MS, SPACE, chunks_in, new_store
from tests.core.logs import Log, apply_all, receive
from tests.simulator.world.damaged_file import encrypt_with_a_new_key
from tests.simulator.world.memory_store import MemoryStore
from tests.store.reads.earlier_states import World

BUSY, OTHER = NamespaceId(b"b" * 16), NamespaceId(b"z" * 16)
VALUE = bytes(868)  # its row takes 1 000 bytes of the history
LIMIT = 100_000
Store = MemoryStore | LmdbStore


def finalize(log: Log) -> None:
    log.write(cluster_version_put(SHARES_CLUSTER_VERSION, None))


def new_log(*, is_finalized: bool = True) -> Log:
    log = Log()
    log.store.history_bytes_max = LIMIT
    log.write(CreateNamespace(BUSY, ACCOUNT, "busy"), CreateNamespace(OTHER, ACCOUNT, "other"))
    if is_finalized:
        finalize(log)
    return log


def overwrite(log: Log, namespace: NamespaceId, count: int) -> Version:
    for _ in range(count):
        log.write(Put(namespace, b"k", VALUE))
    return log.position


def wrong_price(log: Log) -> Version:
    good = log.put(b"price", b"420")
    log.put(b"price", b"42")
    return good


def values_at(store: Store, namespace: NamespaceId, at: Version) -> dict[bytes, bytes] | None:
    """Return None if the history does not reach back so far."""
    with store.read() as txn:
        try:
            found = list(keys_at(txn, namespace, b"", None, version_stamp(at), 0))
        except RequestError:
            return None
    return {past.key: row_body(past.then) for past in found if past.then}


def sizes(store: Store) -> Counter[bytes]:
    """Count the shares, and check that the stored sizes agree."""
    with store.read() as txn:
        counted = history.sizes_of(txn.tables)
        stored = {owner: share.kept for owner, share in history_shares.stored_shares(txn.tables)}
        assert counted.total() == txn.history_bytes
        assert Counter(stored | {history.UNDIVIDED: counted[history.UNDIVIDED]}) == counted
    return counted


def room_of(log: Log, namespace: NamespaceId) -> int:
    with log.store.read() as txn:
        return next(history_rooms(txn, [namespace], log.store.history_bytes_max))


def test_busy_namespace_uses_all_free_space_and_loses_only_its_own_rows() -> None:
    log = new_log()
    good = wrong_price(log)
    first = overwrite(log, BUSY, 150)
    overwrite(log, BUSY, 150)
    assert values_at(log.store, SPACE, good) == {b"price": b"420"}
    assert values_at(log.store, BUSY, first) is None
    assert sizes(log.store)[BUSY] == 99_000


def test_busy_namespaces_get_equal_shares_however_fast_each_writes() -> None:
    log = new_log()
    overwrite(log, SPACE, 21)
    for _ in range(50):
        log.write(*[Put(BUSY, b"k", VALUE)] * 5, Put(OTHER, b"k", VALUE))
    found = sizes(log.store)
    assert found[SPACE] == 20_000
    assert {found[BUSY], found[OTHER]} <= {39_000, 40_000}


def test_value_that_is_larger_than_the_history_pushes_out_no_other_namespace() -> None:
    log = new_log()
    log.store.history_bytes_max = 500
    good = wrong_price(log)
    overwrite(log, BUSY, 2)
    assert values_at(log.store, SPACE, good) == {b"price": b"420"}
    assert sizes(log.store)[BUSY] == 0


def test_rows_from_before_finalize_stay_and_form_one_share() -> None:
    log = new_log(is_finalized=False)
    oldest = overwrite(log, BUSY, 1)
    overwrite(log, BUSY, 90)
    good = wrong_price(log)
    assert sizes(log.store).keys() == {history.UNDIVIDED}, "0.3.0 can still use this store"
    finalize(log)
    log.put(b"price", b"4")
    assert values_at(log.store, BUSY, oldest) == {b"k": VALUE}
    overwrite(log, BUSY, 200)
    assert values_at(log.store, SPACE, good) == {b"price": b"420"}
    assert values_at(log.store, SPACE, oldest) is None
    assert 49_000 <= sizes(log.store)[history.UNDIVIDED] <= 51_000


def test_trim_drops_old_rows_of_each_share_and_shortens_only_these() -> None:
    log = new_log()
    first = overwrite(log, OTHER, 1)
    overwrite(log, BUSY, 300)
    overwrite(log, SPACE, 3)
    later = overwrite(log, SPACE, 1)
    apply_all(log.store, log.trim_batch(version_stamp(later)))
    assert sizes(log.store) == {SPACE: 1_000}
    assert values_at(log.store, OTHER, first) == {b"k": VALUE}
    apply_all(log.store, log.trim_batch())
    assert not sizes(log.store)


def test_namespace_that_is_deleted_forever_leaves_nothing_in_the_history() -> None:
    log = new_log()
    overwrite(log, BUSY, 20)
    overwrite(log, OTHER, 3)
    log.write(DeleteNamespace(BUSY))
    log.write(DeleteNamespace(OTHER, is_undoable=True))
    apply_all(log.store, log.trim_batch(older_than=1))
    assert sizes(log.store) == {OTHER: 2_000}
    with log.store.read() as txn:
        assert [owner for owner, _ in history_shares.stored_shares(txn.tables)] == [OTHER]
        assert txn.tables.count(HISTORY_INDEX) == 0


def test_full_disk_leaves_a_small_share() -> None:
    log = new_log()
    good = wrong_price(log)
    overwrite(log, BUSY, 90)
    with log.store.write() as txn:
        apply_batch(txn, log.trim_batch(older_than=1), is_full=True)
    assert sizes(log.store).total() <= LIMIT // 64
    assert values_at(log.store, SPACE, good) == {b"price": b"420"}


def test_pull_that_skips_rows_of_a_busy_namespace_shortens_only_its_history() -> None:
    log = new_log()
    good = wrong_price(log)
    first = overwrite(log, BUSY, 1)
    overwrite(log, BUSY, 150)
    follower = receive(new_store("b"), *log.pulled())
    assert values_at(follower, SPACE, good) == {b"price": b"420"}
    assert values_at(follower, BUSY, first) is None


@pytest.mark.long
@pytest.mark.parametrize(("busy", "other"), [(0, 0), (200, 0), (200, 10), (200, 200), (30, 60)])
@pytest.mark.parametrize(("excess", "can_be_undone"), [(0, True), (2, False)])
def test_change_that_fits_the_room_can_be_undone_and_a_larger_one_cannot(
    excess: int, can_be_undone: bool, busy: int, other: int
) -> None:
    log = new_log()
    before = overwrite(log, SPACE, 20)
    overwrite(log, BUSY, busy + 1)
    overwrite(log, OTHER, other + 1)
    overwrite(log, SPACE, room_of(log, SPACE) // 1_000 + excess)
    assert (values_at(log.store, SPACE, before) is not None) == can_be_undone


def test_room_is_not_too_large_if_only_some_shares_are_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    log = new_log()
    for namespace, count in ((SPACE, 11), (BUSY, 31), (OTHER, 51)):
        overwrite(log, namespace, count)
    exact = [room_of(log, namespace) for namespace in (SPACE, BUSY, OTHER)]
    assert exact == [level - level // 256 for level in (34_950, 44_950, 59_900)]
    monkeypatch.setattr(history_shares, "_SHARES_READ_MAX", 1)
    for namespace, room in zip((SPACE, BUSY, OTHER), exact, strict=True):
        assert 0 < room_of(log, namespace) <= room


def test_room_is_zero_only_without_a_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history_shares, "_SHARES_READ_MAX", 0)
    with new_log().store.read() as txn:
        rooms = [history_shares.Room(txn.tables, limit, limit) for limit in (0, 100_000)]
    assert [room.for_share(SPACE, 0) for room in rooms] == [0, 1]


def test_deleted_and_purged_key_takes_no_more_than_clients_count() -> None:
    log = new_log()
    log.write(Put(SPACE, b"name", b"value", metadata=b"123"))
    log.write(Delete(SPACE, b"name"))
    log.purge()
    assert 300 < sizes(log.store)[SPACE] <= len(b"namevalue123") + HISTORY_KEY_BYTES


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("bit", [4, 8 * (len(SHARE_PREFIX) + 16)])  # in the key, and in the value
def test_salvage_counts_a_damaged_share_again_and_claims_no_state_that_it_may_lack(
    tmp_path: Path, bit: int, *, is_encrypted: bool
) -> None:
    with new_store().read() as txn:
        identity = txn.identity
    with LmdbStore.create(tmp_path / "store", identity, bootstrapped=True) as store:
        if is_encrypted:
            encrypt_with_a_new_key(store)
        store.history_bytes_max = 5_500
        with store.write() as txn:
            write_alone(txn, [cluster_version_put(SHARES_CLUSTER_VERSION, None)], EPOCH_MS)
            write_alone(txn, [CreateNamespace(BUSY, ACCOUNT, "busy")], EPOCH_MS)
            first = txn.position
            for _ in range(10):
                write_alone(txn, [Put(BUSY, b"k", VALUE)], EPOCH_MS)
    flip_bit(tmp_path / "store", Flip(META, SHARE_PREFIX + BUSY, bit))
    with LmdbStore.open(tmp_path / "store") as store:
        assert salvage(store, FIRST_DISK) == {META: 1}
        assert sizes(store) == {BUSY: 5_000}
        assert values_at(store, BUSY, first) is None
        with store.read() as txn:
            assert StoreCheck().go_on(txn).damage == []


@pytest.mark.long
def test_earlier_state_is_exact_or_refused_beside_a_busy_namespace_and_across_finalize(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(history, "HISTORY_LINKS_MAX", 4)
    counts: Counter[bool] = Counter()
    for seed in range(10):
        world = World(Random(seed))
        log = world.log
        log.write(CreateNamespace(BUSY, ACCOUNT, "busy"))
        log.store.history_bytes_max = world.follower.history_bytes_max = 6_000
        for step in range(1, 91):
            if step == 1 + 5 * seed:
                finalize(log)
            if step % 4 == 0:
                overwrite(log, BUSY, 1)
            world.step()
            if step % 15 == 0:
                world.compare(counts)
                sizes(log.store)
                sizes(world.follower)
        for store in (log.store, world.follower):
            chunks_in(store)
            with store.write() as txn:
                while txn.trim_history(Stamp(STAMP_MAX)):
                    pass
                assert not any(map(txn.tables.count, (HISTORY, HISTORY_INDEX, HISTORY_KEYS)))
            chunks_in(store)
    assert min(counts[True], counts[False]) > 500
