"""`Replica`: visible and hidden rows, lists, and invalid arguments."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

import kvp2p
from kvp2p.core.data.operations import CreateNamespace, Delete, DeleteNamespace, Operation, Put
from kvp2p.core.errors import RequestError, StoreCorrupt, StoreError
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, NamespaceId
from kvp2p.core.member.garbage_collection.leader_clock import OFFSET_CHANGE_MS_MIN
from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.batches import NamespaceSweep
from kvp2p.core.state.store_port import Identity
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.listing import Page, is_hidden
from kvp2p.store.reads.replica import Replica
from kvp2p.store.tables.layout import ROWS
from scripts.programs.cluster.bit_flips import Flip, flip_bit
from tests.store.batches import append, at, write

ROOT = Path(__file__).resolve().parents[3]
SPACE = NamespaceId(bytes.fromhex("ab" * 16))
OTHER = NamespaceId(bytes.fromhex("cd" * 16))
ACCOUNT = AccountId(b"a" * 16)
OTHER_ACCOUNT = AccountId(b"b" * 16)


@dataclass
class Node:
    """A store that a leader writes, and a `Replica` that reads it."""

    store: LmdbStore
    directory: Path
    seconds: float = 1000.0
    replica: Replica = field(init=False)

    def __post_init__(self) -> None:
        self.replica = Replica(self.directory, now=lambda: self.seconds)

    def write(self, *operations: Operation) -> bytes:
        """Apply operations in one group. Return the version of the last operation."""
        return write(self.store, *operations)

    def put(self, *keys: bytes, expires_at: int = 0, namespace: NamespaceId = SPACE) -> None:
        self.write(
            *[Put(namespace, key, b"value of " + key, expires_at=expires_at) for key in keys]
        )


@pytest.fixture
def node(tmp_path: Path, identity: Identity) -> Iterator[Node]:
    """A node with the namespace `things`."""
    store = LmdbStore.create(tmp_path / "store", identity, bootstrapped=True)
    made = Node(store, tmp_path)
    made.write(CreateNamespace(SPACE, ACCOUNT, "things"))
    yield made
    made.replica.close()
    store.close()


def names(page: Page) -> list[bytes]:
    return [listed.key for listed in page.keys]


def walk(replica: Replica, limit: int, prefix: bytes = b"") -> Iterator[Page]:
    cursor = None
    for _ in range(1000):
        page = replica.list("things", prefix, limit, cursor)
        yield page
        cursor = page.cursor
        assert page.list_complete == (cursor is None)
        if page.list_complete:
            return
    raise AssertionError("the list does not end")


@pytest.mark.long
def test_package_imports_lmdb_only_when_replica_is_used() -> None:
    code = (
        "import sys, kvp2p; assert 'lmdb' not in sys.modules; "
        "kvp2p.Replica; assert 'lmdb' in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True, timeout=30)
    with pytest.raises(AttributeError, match="Replicant"):
        _ = kvp2p.Replicant


def test_get_accepts_ids_titles_text_and_bytes(node: Node) -> None:
    version = node.write(Put(SPACE, b"key", b"", b'{"a":1}'))
    node.write(Put(SPACE, "schlüssel".encode(), b"wert"))
    for namespace in ("things", "ab" * 16, "AB" * 16, bytes(SPACE)):
        for key in ("key", b"key"):
            for _ in range(2):
                assert node.replica.get(namespace, key) == b""
            found = node.replica.find(namespace, key)
            assert found is not None
            assert (found.value, found.metadata) == (b"", b'{"a":1}')
            assert (found.expires_at, found.version) == (0, version)
    assert node.replica.get("things", "schlüssel") == b"wert"
    assert node.replica.get("things", "missing") is None
    assert node.replica.find("things", "missing") is None


class Name(str):
    __slots__ = ()


def test_key_may_be_a_subclass_of_str(node: Node) -> None:
    node.put(b"key")
    for _ in range(2):
        assert node.replica.get(Name("things"), Name("key")) == b"value of key"
        with pytest.raises(TypeError):
            node.replica.get("things", 5)


def test_get_returns_the_latest_committed_value(node: Node) -> None:
    for number in range(5):
        node.write(Put(SPACE, b"key", b"%d" % number))
        assert node.replica.get("things", "key") == b"%d" % number
        assert node.replica.get("things", "other") is None


@pytest.mark.parametrize(
    "key",
    [
        b"\x00",
        b"\xff",
        b"k" * 494,
        b"k" * 495,
        b"k" * 496,
        b"k" * 511,
        b"k" * 511 + b"\x00",
        b"k" * 511 + b"\xff",
    ],
)
def test_get_finds_keys_of_every_length_and_content(node: Node, key: bytes) -> None:
    node.put(b"k" * 512, b"k" * 497, b"other")
    assert node.replica.get("things", key) is None
    assert node.replica.get("things", key) is None
    node.put(key)
    for _ in range(2):
        assert node.replica.get("things", key) == b"value of " + key
        assert (
            node.replica.get("things", key.decode("utf-8", "surrogateescape")) == b"value of " + key
        )
    with node.replica.view() as view:
        row = view.stored_row(SPACE, key)
        assert row is not None
        assert row[48:] == b"value of " + key


def test_empty_or_too_long_key_is_rejected(node: Node) -> None:
    for _ in range(2):  # before the namespaces are cached, and afterwards
        for key in (b"", "", b"k" * 513, "k" * 513):
            for ask in (node.replica.get, node.replica.find):
                with pytest.raises(RequestError) as caught:
                    ask("things", key)
                assert caught.value.code == "bad_key"
        node.replica.get("things", "key")


@pytest.mark.parametrize(
    "namespace",
    ["nothing", "ef" * 16, b"e" * 16, "", b"", "00" * 16, bytes(SYSTEM_NAMESPACE)],
    ids=repr,
)
def test_unknown_namespace_is_rejected(namespace: Any, node: Node) -> None:
    for _ in range(2):
        with pytest.raises(RequestError) as caught:
            node.replica.get(namespace, "key")
        assert caught.value.code == "namespace_not_found"
    with pytest.raises(RequestError, match="there is no namespace"):
        node.replica.list(namespace)


def test_row_is_hidden_from_the_second_of_its_expiry(node: Node) -> None:
    node.put(b"soon", b"s" * 512, expires_at=2000)
    node.put(b"stays")
    for seconds, shown in ((1999.9, True), (2000.0, False), (2001, False), (1999.0, True)):
        node.seconds = seconds
        for key in (b"soon", b"s" * 512):
            for _ in range(2):
                assert (node.replica.get("things", key) is not None) is shown
            assert (node.replica.find("things", key) is not None) is shown
        listed = names(node.replica.list("things"))
        assert listed == ([b"soon", b"s" * 512, b"stays"] if shown else [b"stays"])


def test_replica_without_a_clock_expires_values_by_the_stored_offset_and_never_early(
    node: Node,
) -> None:
    leader_s, wall_s = 1_000.0, 1_000.0
    node.put(b"key", expires_at=1_000)
    with Replica(node.directory, wall_s=lambda: wall_s) as replica:

        def is_visible() -> bool:
            assert names(replica.list("things")) == (
                [b"key"] if replica.find("things", "key") else []
            )
            return replica.get("things", "key") is not None

        assert is_visible(), "the node does not store smaller offsets"
        wall_s = leader_s + OFFSET_CHANGE_MS_MIN / 1_000
        assert not is_visible()
        for offset_ms in (3_600_000, -3_600_000):
            with node.store.write() as txn:
                txn.set_clock_offset_ms(offset_ms)
            for seconds, expected in ((-3_600, True), (0.499, True), (0.5, False), (3_600, False)):
                wall_s = leader_s - offset_ms / 1_000 + seconds
                assert is_visible() is expected
                assert replica.leader_time_from_file() == pytest.approx(leader_s + seconds - 0.5)


def test_clock_is_read_only_for_rows_that_expire(node: Node) -> None:
    node.put(b"key")
    node.write(Put(SPACE, b"described", b"v", b"{}"))

    def no_clock() -> float:
        raise AssertionError("the clock was read")

    with Replica(node.directory, now=no_clock) as replica:
        assert replica.get("things", "key") == b"value of key"
        assert replica.get("things", "described") == b"v"
        assert names(replica.list("things")) == [b"described", b"key"]


def test_deleted_key_is_hidden_but_its_tombstone_is_stored(node: Node) -> None:
    node.put(b"a", b"b")
    node.write(Delete(SPACE, b"a"))
    assert node.replica.get("things", "a") is None
    assert node.replica.find("things", "a") is None
    assert names(node.replica.list("things")) == [b"b"]
    with node.replica.view() as view:
        row = view.stored_row(SPACE, b"a")
        assert row is not None
        assert is_hidden(row, lambda: 0.0)


def test_rows_of_a_deleted_namespace_are_hidden_before_they_are_removed(node: Node) -> None:
    node.put(b"a")
    assert node.replica.get("things", "a") is not None
    node.write(DeleteNamespace(SPACE))
    with node.replica.view() as view:
        assert view.stored_row(SPACE, b"a") is not None
    for _ in range(2):
        for namespace in ("things", "ab" * 16, bytes(SPACE)):
            with pytest.raises(RequestError):
                node.replica.get(namespace, "a")
            with pytest.raises(RequestError):
                node.replica.list(namespace)
    assert node.replica.namespaces() == ()
    with node.store.write() as writer:
        apply_batch(writer, NamespaceSweep(SPACE, 10))
    node.write(CreateNamespace(OTHER, ACCOUNT, "things"))
    assert node.replica.get("things", "a") is None
    assert node.replica.resolve("things") == OTHER


def test_list_fails_when_its_namespace_is_deleted_in_the_meantime(node: Node) -> None:
    node.put(b"a")
    resolve = node.replica.resolve

    def resolve_then_delete(namespace: str | bytes) -> NamespaceId:
        found = resolve(namespace)
        node.write(DeleteNamespace(SPACE))
        return found

    vars(node.replica)["resolve"] = resolve_then_delete
    with pytest.raises(RequestError) as caught:
        node.replica.list("things")
    assert caught.value.code == "namespace_not_found"


def test_titles_of_namespaces_are_looked_up_in_one_account(node: Node) -> None:
    node.write(CreateNamespace(OTHER, OTHER_ACCOUNT, "theirs"))
    found = [
        (record.namespace, record.title, record.account, record.created_ms)
        for record in node.replica.namespaces()
    ]
    assert found == [(SPACE, "things", ACCOUNT, 0), (OTHER, "theirs", OTHER_ACCOUNT, 0)]
    assert node.replica.resolve("cd" * 16) == OTHER
    with pytest.raises(RequestError):
        node.replica.resolve("theirs")
    with Replica(node.directory, account=OTHER_ACCOUNT) as theirs:
        assert theirs.resolve("theirs") == OTHER
        with pytest.raises(RequestError):
            theirs.resolve("things")


def test_id_of_a_namespace_wins_over_an_equal_title(node: Node) -> None:
    node.write(CreateNamespace(OTHER, ACCOUNT, "ab" * 16))
    assert node.replica.resolve("ab" * 16) == SPACE


def test_list_returns_metadata_expiry_and_version_of_keys(node: Node) -> None:
    version = node.write(Put(SPACE, b"na\xefve", b"v" * 100_000, b'{"a":1}', expires_at=5000))
    (listed,) = node.replica.list("things").keys
    assert (listed.key, listed.metadata, listed.expires_at, listed.version) == (
        b"na\xefve",
        b'{"a":1}',
        5000,
        version,
    )
    assert type(listed.version) is bytes
    assert type(listed.metadata) is bytes
    assert node.replica.get("things", listed.name) == b"v" * 100_000


@pytest.mark.parametrize("limit", [1, 2, 3, 7, 1000])
def test_pages_contain_every_key_once_in_byte_order(node: Node, limit: int) -> None:
    keys = [
        b"\x00",
        b"a",
        b"a\x00",
        b"b",
        b"k" * 494,
        b"k" * 495,
        b"k" * 512,
        b"\xff",
        b"\xff" * 512,
        b"hidden",
        b"ab",
    ]
    node.put(*keys)
    node.write(Delete(SPACE, b"hidden"))
    pages = list(walk(node.replica, limit))
    assert [key for page in pages for key in names(page)] == sorted(set(keys) - {b"hidden"})
    assert all(len(page.keys) == limit for page in pages[:-1])
    assert len(pages) == -(-10 // limit)  # no empty page follows a full last page


@pytest.mark.parametrize(
    "prefix", [b"a", b"a\xff", b"k" * 494, b"k" * 495, b"k" * 496, b"k" * 512, b"\xff", b"none"]
)
def test_list_returns_only_keys_with_the_prefix(node: Node, prefix: bytes) -> None:
    keys = [
        b"a",
        b"a\x00",
        b"a\xff",
        b"a\xff\xff",
        b"b",
        b"k",
        b"k" * 494,
        b"k" * 495,
        b"k" * 496,
        b"k" * 512,
        b"\xff" * 3,
    ]
    node.put(*keys)
    expected = sorted(key for key in keys if key.startswith(prefix))
    assert [key for page in walk(node.replica, 2, prefix) for key in names(page)] == expected
    as_text = prefix.decode("utf-8", "surrogateescape")
    assert names(node.replica.list("things", as_text)) == expected


def test_next_page_continues_after_the_last_key_despite_other_writes(node: Node) -> None:
    node.put(b"b", b"d", b"f", b"h")
    first = node.replica.list("things", limit=2)
    assert names(first) == [b"b", b"d"]
    with node.store.write() as writer:
        writer.delete_row(SPACE, b"d")  # as a Purge does: the key of the cursor has no row
    node.write(Delete(SPACE, b"f"))
    node.put(b"a", b"dd", b"g")
    assert names(node.replica.list("things", cursor=first.cursor)) == [b"dd", b"g", b"h"]


def test_cursor_can_be_used_with_another_prefix(node: Node) -> None:
    node.put(b"a1", b"a2", b"b1", b"b2", b"c1", b"c2")
    cursor = node.replica.list("things", limit=3).cursor  # the cursor is at b1, the third key
    assert names(node.replica.list("things", "a", cursor=cursor)) == []
    assert node.replica.list("things", "a", cursor=cursor).list_complete
    assert names(node.replica.list("things", "b", cursor=cursor)) == [b"b2"]
    assert names(node.replica.list("things", "c", cursor=cursor)) == [b"c1", b"c2"]


def test_invalid_cursor_limit_or_prefix_is_rejected(node: Node) -> None:
    node.write(CreateNamespace(OTHER, ACCOUNT, "others"))
    node.put(b"a", b"b")
    node.put(b"a", b"b", namespace=OTHER)
    cursor = node.replica.list("others", limit=1).cursor
    refused: list[tuple[dict[str, object], str]] = [
        ({"cursor": cursor}, "bad_cursor"),
        ({"cursor": "garbage"}, "bad_cursor"),
        ({"cursor": ""}, "bad_cursor"),
        ({"limit": 0}, "bad_limit"),
        ({"limit": 1001}, "bad_limit"),
        ({"prefix": "p" * 513}, "prefix_too_long"),
    ]
    for arguments, code in refused:
        with pytest.raises(RequestError) as caught:
            node.replica.list("things", **arguments)
        assert caught.value.code == code


def test_key_that_is_written_again_after_a_full_page_is_on_the_next_page(
    node: Node,
) -> None:
    node.put(b"2", b"4", b"5", b"6")
    node.write(Delete(SPACE, b"5"))
    first = node.replica.list("things", limit=2)
    assert names(first) == [b"2", b"4"]
    node.put(b"5")
    assert names(node.replica.list("things", cursor=first.cursor)) == [b"5", b"6"]


def test_list_with_many_hidden_rows_has_short_pages_and_ends(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.store.reads.listing.LIST_ROWS_SCANNED_MAX", 10)
    keys = [b"%03d" % number for number in range(100)]
    node.put(*keys)
    node.write(*[Delete(SPACE, key) for key in keys[5:-5]])
    pages = list(walk(node.replica, 4))
    assert [key for page in pages for key in names(page)] == [*keys[:5], *keys[-5:]]
    assert any(not page.keys for page in pages)


def test_readers_do_not_see_the_tail(node: Node) -> None:
    node.put(b"a")
    append(node.store, CreateNamespace(OTHER, ACCOUNT, "others"))
    version = append(node.store, Delete(SPACE, b"a"), Put(SPACE, b"b", b"not committed"))
    assert [node.replica.get("things", key) for key in "ab"] == [b"value of a", None]
    assert names(node.replica.list("things")) == [b"a"]
    assert [record.title for record in node.replica.namespaces()] == ["things"]
    with node.replica.view() as view:
        assert not view.has_all_chunks(version)


def test_view_has_one_state_and_a_generation_of_system_rows(node: Node) -> None:
    node.put(b"a")
    with node.replica.view() as view:
        generation = view.system_generation
        node.put(b"b")
        node.write(CreateNamespace(OTHER, ACCOUNT, "others"))
        assert view.system_generation == generation
        assert view.position == at(2)
        assert view.stored_row(SPACE, b"b") is None
        assert view.transaction.row(SPACE, b"a") == view.stored_row(SPACE, b"a")
        assert [key for key, _ in view.transaction.rows(SPACE)] == [b"a"]
    with node.replica.view() as view:
        changed = view.system_generation
        assert changed != generation
        assert view.position == at(4)
        assert type(view.stored_row(SPACE, b"b")) is bytes
    node.put(b"c")
    with node.replica.view() as view:
        assert view.system_generation == changed


def test_new_store_has_no_namespaces(tmp_path: Path, identity: Identity) -> None:
    with LmdbStore.create(tmp_path, identity, bootstrapped=False), Replica(tmp_path) as replica:
        assert replica.namespaces() == ()
        with replica.view() as view:
            assert view.system_generation == b""
        with pytest.raises(RequestError):
            replica.get("things", "key")


@pytest.mark.parametrize("byte", [17, 35, 68], ids=["key", "version", "value"])
def test_each_read_detects_a_damaged_row(node: Node, byte: int) -> None:
    node.write(Put(SPACE, b"key", b"value"))
    assert node.replica.get("things", "key") == b"value"
    flip_bit(node.store.directory, Flip(ROWS, SPACE + b"key", 8 * byte))
    for read in (node.replica.get, node.replica.find, node.replica.list):
        with pytest.raises(StoreCorrupt, match="does not match its checksum"):
            read("things", "key")


def test_path_may_be_the_data_directory_or_the_store_in_it(node: Node) -> None:
    node.put(b"key")
    for path in (node.directory, node.directory / "store", str(node.directory)):
        with Replica(path) as replica:
            assert replica.get("things", "key") == b"value of key"


def test_relative_path_stays_valid_when_the_process_changes_its_directory(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.replica.close()
    node.store.close()
    monkeypatch.chdir(node.directory)
    with Replica(".") as replica:
        monkeypatch.chdir(os.sep)
        assert replica.namespaces()
        replica.check()


def test_missing_store_and_closed_replica_raise_store_errors(
    tmp_path: Path, identity: Identity
) -> None:
    with pytest.raises(StoreError, match="kvp2p init"):
        Replica(tmp_path / "nothing")
    with LmdbStore.create(tmp_path / "apart", identity, bootstrapped=True):
        pass
    replica = Replica(tmp_path / "apart")
    replica.check()
    replica.close()
    asked: list[Callable[[], object]] = [
        lambda: replica.get("things", "key"),
        lambda: replica.list("things"),
        replica.namespaces,
        replica.check,
        lambda: replica.view().__enter__(),
    ]
    for ask in asked:
        with pytest.raises(StoreError):
            ask()


def test_check_of_a_replica_detects_a_replaced_store(
    node: Node, tmp_path: Path, identity: Identity
) -> None:
    node.replica.check()
    (tmp_path / "store").rename(tmp_path / "away")
    with pytest.raises(StoreError, match="open the store again"):
        node.replica.check()
    with (
        LmdbStore.create(tmp_path / "store", identity, bootstrapped=True),
        Replica(node.directory) as replica,
    ):
        replica.check()
        assert replica.namespaces() == ()


FORKING_READER = """
import os, sys, kvp2p
from kvp2p.store.reads.replica import Replica
replica = Replica(sys.argv[1])
with Replica(sys.argv[1]) as closed, replica.view() as ended:
    assert closed.get("things", "key") == b"value of key"
watch = replica.watch("things")
assert next(watch).key == "key"
kept = []
for read, *arguments in (replica.get, "typo", "key"), (replica.list, "typo"):
    try:
        read(*arguments)
    except kvp2p.core.errors.RequestError as error:
        kept.append(error)

def readers():
    slots = replica.store.environment.handle.readers().splitlines()[1:]
    return {int(slot.split()[0]) for slot in slots}

if not os.fork():
    assert replica.get("things", "key") == b"value of key"
    assert next(watch).event == "ready"
    print(os.getpid() in readers(), flush=True)
    replica.close()
    sys.exit()
os.wait()
print(os.getpid() in readers())
assert replica.get("things", "key") == b"value of key"
"""


@pytest.mark.long
def test_child_of_fork_has_its_own_reader_slots_and_leaves_those_of_its_parent(node: Node) -> None:
    """Without a slot of its own, a reader may get pages that the node has used again."""
    node.put(b"key")
    command = [sys.executable, "-c", FORKING_READER, str(node.directory)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == ("True\nTrue\n", "")
