"""A `kvp2p.Replica` follows the store in its directory, when the node is replaced."""

import os
import shutil
import threading
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from kvp2p import Replica
from kvp2p.client import Change, RequestError, StoreError
from kvp2p.server.offline.data_directory import create_edge
from kvp2p.store.lmdb_store import LmdbStore
from scripts.programs.cluster.cluster import master_key
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.fixture(scope="module")
def office() -> Iterator[EdgeCluster]:
    with edge_cluster() as running:
        yield running


@pytest.fixture(scope="module")
def stores(office: EdgeCluster, tmp_path_factory: pytest.TempPathFactory) -> dict[bytes, Path]:
    """Return two copies of a store, by the value that `price` has in them."""
    copies = {}
    for price in (b"1", b"2"):
        office.admin.put("secrets", "price", price)
        copies[price] = tmp_path_factory.mktemp("store")
        with LmdbStore.open(office.member.directory / "store", readonly=True) as store:
            store.environment.handle.copy(str(copies[price]))
    return copies


def price_in(replica: Replica, namespace: str = "secrets") -> object:
    try:
        return replica.get(namespace, "price")
    except RequestError as error:
        return error.code
    except StoreError:
        return "no store"


def open_files_below(directory: Path) -> list[str]:
    targets = []
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            targets.append(str(descriptor.readlink()))
    return [target for target in targets if target.startswith(str(directory))]


def next_put(changes: Iterator[Change]) -> bytes | None:
    return next(change.value for change in changes if change.event == "put")


def test_till_reads_the_new_prices_after_its_edge_was_replaced(
    office: EdgeCluster, tmp_path: Path
) -> None:
    office.admin.put("menu", "price", "old")
    edge = office.join_edge("till")
    ports = {"data_port": edge.data_port, "mesh_port": edge.mesh_port}
    with ThreadPoolExecutor() as pool, Replica(edge.directory) as replica:
        get = replica.get  # a program may keep the method
        changes = replica.watch("menu")
        assert get("menu", "price") == next_put(changes) == b"old"
        watched = pool.submit(next_put, changes)
        edge.stop()
        shutil.rmtree(edge.directory)
        office.admin.put("menu", "price", "new")
        wait_until(lambda: price_in(replica, "menu") == "no store")
        with pytest.raises(StoreError):
            replica.check()

        token = office.admin.admin("POST", "/join-tokens", {"site": "till"})["join_token"]
        settings = {**ports, "master_key": master_key(tmp_path)}  # the new store is encrypted
        create_edge(edge.directory, "till", token, settings, replaces=True)
        assert price_in(replica, "menu") == "not_ready"
        edge.start()
        assert get("menu", "price") == watched.result() == b"new"


@pytest.mark.parametrize("keeps_lock_file", [False, True])
def test_each_call_notices_a_replacement_after_a_second(
    stores: dict[bytes, Path],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    keeps_lock_file: bool,
) -> None:
    now = 0.0
    monkeypatch.setattr("kvp2p.replica.monotonic", lambda: now)
    shutil.copy(stores[b"1"] / "data.mdb", tmp_path)
    with Replica(tmp_path) as replica:
        reads: tuple[Callable[[], object], ...] = (
            lambda: replica.get("secrets", "price"),
            lambda: replica.find("secrets", "price"),
            lambda: list(replica.list("secrets")),
            lambda: next_put(replica.watch("secrets")),
        )
        for read, price in zip(reads, (b"2", b"1", b"2", b"1"), strict=True):
            before = read()
            for name in ("data.mdb",) if keeps_lock_file else ("data.mdb", "lock.mdb"):
                (tmp_path / name).unlink()
            shutil.copy(stores[price] / "data.mdb", tmp_path)
            now += 1
            assert read() != before
            assert price_in(replica) == price
            assert not any("(deleted)" in name for name in open_files_below(tmp_path))
    assert not open_files_below(tmp_path)
    with pytest.raises(StoreError, match="closed"):
        replica.get("secrets", "price")


def test_threads_read_on_while_the_store_is_replaced(
    stores: dict[bytes, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.replica._CHECK_S", 0.001)
    link, is_over = tmp_path / "node", threading.Event()

    def replace_store(number: int) -> bytes:
        price = (b"1", b"2")[number % 2]
        (tmp_path / "next").symlink_to(shutil.copytree(stores[price], tmp_path / f"{number}"))
        (tmp_path / "next").rename(link)
        return price

    def shows(price: bytes) -> bool:
        return price_in(replica) == price

    def read() -> set[object]:
        found: set[object] = set()
        while not is_over.is_set():
            found |= {price_in(replica), *(key.name for key in replica.list("secrets"))}
        return found

    replace_store(0)
    with Replica(link) as replica, ThreadPoolExecutor() as pool:
        readers = [pool.submit(read) for _ in range(3)]
        try:
            for number in range(1, 11):
                price = replace_store(number)
                wait_until(partial(shows, price))
        finally:
            is_over.set()
        assert all(reader.result() <= {b"1", b"2", "price"} for reader in readers)
    assert not open_files_below(tmp_path)


@pytest.mark.parametrize("is_noticed", [False, True])
def test_child_of_a_fork_without_a_store_opens_the_next_one(
    stores: dict[bytes, Path], tmp_path: Path, is_noticed: bool
) -> None:
    directory = shutil.copytree(stores[b"1"], tmp_path / "node")
    with Replica(directory) as replica:
        shutil.rmtree(directory)
        if is_noticed:
            wait_until(lambda: price_in(replica) == "no store")
        with warnings.catch_warnings(action="ignore"):  # of the threads of other tests
            child = os.fork()
        if not child:
            status = 1
            try:
                shutil.copytree(stores[b"2"], directory)
                wait_until(lambda: price_in(replica) == b"2")
                status = 0
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0
        wait_until(lambda: price_in(replica) == b"2")


def test_member_without_a_whole_copy_reports_no_key_as_absent(
    stores: dict[bytes, Path], tmp_path: Path
) -> None:
    directory = shutil.copytree(stores[b"1"], tmp_path / "node")
    with LmdbStore.open(directory) as store:
        with store.write() as txn:
            txn.set_bootstrapped(False)
        with Replica(directory) as replica:
            assert price_in(replica) == "not_ready"
            with store.write() as txn:
                txn.set_bootstrapped(True)
            assert price_in(replica) == b"1"


def test_watch_ends_if_no_store_returns(
    stores: dict[bytes, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.replica.STORE_WAIT_S_MAX", 0)
    directory = shutil.copytree(stores[b"1"], tmp_path / "node")
    with Replica(directory) as replica:
        changes = replica.watch("secrets")
        assert next_put(changes) == b"1"
        shutil.rmtree(directory)
        with pytest.raises(StoreError, match="there is no store"):
            next_put(changes)


def test_watch_ends_if_the_next_store_stays_without_a_whole_copy(
    stores: dict[bytes, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.replica.STORE_WAIT_S_MAX", 0)
    directory = shutil.copytree(stores[b"1"], tmp_path / "node")
    following = shutil.copytree(stores[b"2"], tmp_path / "following")
    with LmdbStore.open(following) as store, store.write() as txn:
        txn.set_bootstrapped(False)
    with Replica(directory) as replica:
        changes = replica.watch("secrets")
        assert next_put(changes) == b"1"
        shutil.rmtree(directory)
        following.rename(directory)
        with pytest.raises(RequestError) as raised:
            next_put(changes)
    assert raised.value.code == "not_ready"
