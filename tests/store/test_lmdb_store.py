"""The store as an LMDB file: reopening it, other processes, full disks and invalid files."""

import errno
import gc
import signal
from collections.abc import Callable
from pathlib import Path

import lmdb
import pytest

from kvp2p import __version__
from kvp2p.core.data.log_entry import Tail
from kvp2p.core.errors import StoreError, StoreFormatError, StoreFull
from kvp2p.core.ids import NamespaceId, NodeId
from kvp2p.core.limits import STORE_RESERVE_BYTES
from kvp2p.core.state.store_port import Identity, NamespaceTotals, TermVote
from kvp2p.store import full_disk
from kvp2p.store.full_disk import DISK_FULL_BYTES
from kvp2p.store.lmdb_environment import translate
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import META
from kvp2p.store.tables.meta import FIELDS
from kvp2p.store.tables.records import with_checksums
from kvp2p.store.tables.store_format import FORMAT_KEY
from tests.store.batches import at
from tests.store.other_processes import READER, line_of, start_process
from tests.waiting import WAIT_S

MakeRow = Callable[..., bytes]

SPACE = NamespaceId(b"1" * 16)
GIBIBYTES = 1 << 30


@pytest.fixture
def directory(tmp_path: Path, identity: Identity) -> Path:
    """The directory of a closed store."""
    LmdbStore.create(tmp_path / "store", identity, bootstrapped=False).close()
    return tmp_path / "store"


def write_meta(directory: Path, key: bytes, value: bytes) -> None:
    with lmdb.open(str(directory), max_dbs=16, lib_version=0) as environment:
        table = environment.open_db(META.encode())
        with environment.begin(write=True) as transaction:
            transaction.put(key, value, db=table)


def test_reopened_store_has_all_committed_data(
    tmp_path: Path, identity: Identity, make_row: MakeRow
) -> None:
    term_vote = TermVote(1, NodeId(b"n" * 16))
    with LmdbStore.create(tmp_path / "deep" / "store", identity, bootstrapped=True) as store:
        with store.write() as writer:
            for key in (b"\x00", b"k" * 512, b"\xff"):
                writer.put_row(SPACE, key, make_row(key))
            writer.set_tail(Tail(at(3)))
            writer.set_term_vote(term_vote)
        assert store.used_bytes() > 8192
    for readonly in (True, False):
        with (
            LmdbStore.open(tmp_path / "deep" / "store", readonly=readonly) as store,
            store.read() as reader,
        ):
            assert reader.identity == identity
            assert reader.term_vote == term_vote
            assert reader.bootstrapped is True
            assert [key for key, _ in reader.rows(SPACE)] == [b"\x00", b"k" * 512, b"\xff"]
            assert reader.position == at(3)


def test_creating_a_store_does_not_overwrite_another(directory: Path, identity: Identity) -> None:
    with pytest.raises(StoreError, match="already has a store"):
        LmdbStore.create(
            directory,
            Identity(identity.cluster, identity.account, identity.node, "n2"),
            bootstrapped=True,
        )
    with LmdbStore.open(directory) as store, store.read() as reader:
        assert reader.identity.name == "n1"


def test_interrupted_creation_can_be_repeated(tmp_path: Path, identity: Identity) -> None:
    # The file exists, but nothing was ever committed to it.
    lmdb.open(str(tmp_path), max_dbs=16, lib_version=0).close()
    for readonly in (True, False):
        with pytest.raises(StoreError, match="not complete") as caught:
            LmdbStore.open(tmp_path, readonly=readonly)
        assert not isinstance(caught.value, StoreFormatError)
    with LmdbStore.create(tmp_path, identity, bootstrapped=True) as store, store.read() as reader:
        assert reader.identity == identity


@pytest.mark.parametrize("readonly", [True, False])
def test_empty_file_is_an_incomplete_store(tmp_path: Path, *, readonly: bool) -> None:
    (tmp_path / "data.mdb").touch()
    with pytest.raises(StoreError, match="not complete"):
        LmdbStore.open(tmp_path, readonly=readonly)


def test_error_for_a_missing_store_names_the_command_that_creates_one(tmp_path: Path) -> None:
    for readonly in (True, False):
        with pytest.raises(StoreError, match="kvp2p init"):
            LmdbStore.open(tmp_path / "nothing", readonly=readonly)
    assert not (tmp_path / "nothing").exists()


def test_unusable_path_raises_a_store_error(tmp_path: Path, identity: Identity) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StoreError, match="no store can be created"):
        LmdbStore.create(tmp_path / "file" / "store", identity, bootstrapped=True)
    with pytest.raises(StoreError):
        LmdbStore.open(tmp_path / "file" / "store")


@pytest.mark.parametrize("readonly", [True, False])
def test_store_from_before_the_first_release_is_rejected_with_the_next_step(
    directory: Path, *, readonly: bool
) -> None:
    record = with_checksums(META, FORMAT_KEY, b'{"format":18,"made_by":"0.1.0"}')
    write_meta(directory, FORMAT_KEY, record)
    with pytest.raises(StoreFormatError) as caught:
        LmdbStore.open(directory, readonly=readonly)
    assert str(caught.value) == (
        f"the store in {directory} is from a development version before kvp2p 0.1.0, which kvp2p"
        f" {__version__} cannot read. Export its keys with the version that made it, and import"
        " them into a new cluster; nothing was changed"
    )


@pytest.mark.parametrize(
    "value", [b"", b"1", b"[]", b'{"version":1}', b'{"version":"x","made_by":"y"}', b"\xff"]
)
def test_invalid_format_fact_is_rejected(directory: Path, value: bytes) -> None:
    write_meta(directory, FORMAT_KEY, with_checksums(META, FORMAT_KEY, value))
    with pytest.raises(StoreFormatError, match="its format is missing"):
        LmdbStore.open(directory)


def test_files_of_other_programs_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "text").mkdir()
    (tmp_path / "text" / "data.mdb").write_bytes(b"not a database" * 1000)
    with (
        lmdb.open(str(tmp_path / "plain"), lib_version=0) as environment,
        environment.begin(write=True) as transaction,
    ):
        transaction.put(b"key", b"value")
    with lmdb.open(str(tmp_path / "table"), max_dbs=2, lib_version=0) as environment:
        environment.open_db(b"meta")
    with (
        lmdb.open(str(tmp_path / "collision"), lib_version=0) as environment,
        environment.begin(write=True) as transaction,
    ):
        transaction.put(b"meta", b"value")  # this key has the name of a table, but is not a table
    for name in ("text", "plain", "table", "collision"):
        for readonly in (True, False):
            with pytest.raises(StoreFormatError):
                LmdbStore.open(tmp_path / name, readonly=readonly)


@pytest.mark.parametrize("name", ["position", "disk", "term_vote", "epoch"])
def test_invalid_fact_raises_when_it_is_read(directory: Path, name: str) -> None:
    write_meta(directory, FIELDS[name].name, with_checksums("meta", FIELDS[name].name, b"short"))
    with LmdbStore.open(directory) as store:
        for opened in (store.read, store.write):
            with pytest.raises(StoreFormatError, match=f"{name} cannot be read"), opened() as txn:
                getattr(txn, name)


@pytest.mark.slow
def test_reader_process_sees_committed_data_only(
    tmp_path: Path, identity: Identity, make_row: MakeRow
) -> None:
    map_bytes = 1 << 30
    directory = tmp_path / "store"
    (tmp_path / "kvp2p.toml").write_text(f"[store]\nmap_bytes = {map_bytes}\n")
    with (
        LmdbStore.create(directory, identity, bootstrapped=True, map_bytes=map_bytes) as store,
        start_process(READER, directory) as process,
    ):
        assert line_of(process) == "ready"
        # A reader uses the map size of the node's settings.
        assert line_of(process, "a") == f"- {map_bytes}"
        for value in (b"1", b"2"):
            with store.write() as writer:
                writer.put_row(SPACE, b"a", make_row(value))
            assert line_of(process, "a") == f"{value.decode()} {map_bytes}"
        with pytest.raises(ZeroDivisionError), store.write() as writer:
            writer.put_row(SPACE, b"a", make_row(b"3"))
            assert line_of(process, "a").startswith("2")
            _ = 1 / 0
        assert line_of(process, "a").startswith("2")


def test_slot_of_a_killed_reader_is_freed_by_reader_check(directory: Path) -> None:
    with LmdbStore.open(directory) as store:
        with start_process(READER, directory) as process:
            assert line_of(process) == "ready"
            # The process answers, and then waits inside its transaction.
            assert line_of(process, "stay").startswith("-")
            assert store.reader_check() == 0
            process.send_signal(signal.SIGKILL)
            process.wait(WAIT_S)
        assert store.reader_check() == 1
        assert store.reader_check() == 0


OTHER_WRITER = """
import sys
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.ids import moved_version
with LmdbStore.open(sys.argv[1]) as store, store.write() as writer:
    entry = LogEntry(writer.position, moved_version(writer.position, 4))
    writer.set_tail(writer.tail.appended(entry))
    writer.set_log_start(writer.position)
"""


@pytest.mark.slow
def test_writer_sees_a_commit_by_another_process(directory: Path) -> None:
    with LmdbStore.open(directory) as store:
        with store.write() as writer:
            writer.set_tail(Tail(at(1)))
        with start_process(OTHER_WRITER, directory) as process:
            assert process.wait(20) == 0
        with store.write() as writer:
            assert (writer.log_start, writer.tail.last) == (at(1), at(5))


def test_writer_sees_another_commit_after_a_transaction_without_changes(directory: Path) -> None:
    with LmdbStore.open(directory) as store, LmdbStore.open(directory) as other:
        with store.write() as writer:
            assert writer.clock_offset_ms == 0
        with other.write() as writer:
            writer.set_clock_offset_ms(5)
        with store.write() as writer:
            assert writer.clock_offset_ms == 5


def test_store_that_a_process_opens_twice_is_shared(directory: Path, make_row: MakeRow) -> None:
    writing = LmdbStore.open(directory)
    reading = LmdbStore.open(directory, readonly=True)
    with writing.write() as writer:
        writer.put_row(SPACE, b"a", make_row(b"1"))
    writing.close()
    writing.close()
    with reading.read() as reader:  # closing one store keeps the file open for the other
        assert reader.row(SPACE, b"a") == make_row(b"1")
    reading.close()
    with (
        LmdbStore.open(directory, readonly=True),
        pytest.raises(StoreError, match="open it for writing first"),
    ):
        LmdbStore.open(directory)
    LmdbStore.open(directory).close()


def test_closed_or_readonly_store_raises_store_errors(directory: Path) -> None:
    store = LmdbStore.open(directory, readonly=True)
    with pytest.raises(StoreError), store.write():
        raise AssertionError("a read-only store was written")
    store.close()
    with pytest.raises(StoreError), store.read():
        raise AssertionError("a closed store was read")
    with pytest.raises(StoreError):
        store.reader_check()
    with pytest.raises(StoreError):
        store.check_in_place()


def test_replaced_file_is_detected(directory: Path, tmp_path: Path, identity: Identity) -> None:
    with LmdbStore.open(directory, readonly=True) as store:
        store.check_in_place()
        directory.rename(tmp_path / "away")
        with pytest.raises(StoreError, match="removed or replaced"):
            store.check_in_place()
        other = Identity(identity.cluster, identity.account, identity.node, "n2")
        with LmdbStore.create(directory, other, bootstrapped=True) as new:
            with pytest.raises(StoreError, match="removed or replaced"):
                store.check_in_place()
            new.check_in_place()
            with new.read() as reader:
                assert reader.identity.name == "n2"


def test_only_readers_with_views_return_memoryviews(directory: Path, make_row: MakeRow) -> None:
    with LmdbStore.open(directory) as store:
        with store.write() as writer:
            for key in (b"a", b"k" * 512):
                writer.put_row(SPACE, key, make_row(key))
        with store.read() as reader, store.read(views=True) as viewer:
            for key in (b"a", b"k" * 512):
                assert isinstance(reader.row(SPACE, key), bytes)
                view: object = viewer.row(SPACE, key)
                assert isinstance(view, memoryview)
            fetched: list[tuple[bytes, object]] = list(viewer.rows(SPACE))
            assert [(key, bytes(row)) for key, row in fetched if isinstance(row, memoryview)] == [
                (b"a", make_row(b"a")),
                (b"k" * 512, make_row(b"k" * 512)),
            ]
            assert all(isinstance(key, bytes) for key, _ in fetched)


def test_full_map_raises_store_full_and_changes_nothing(
    tmp_path: Path, identity: Identity, make_row: MakeRow
) -> None:
    with LmdbStore.create(
        tmp_path / "store", identity, bootstrapped=True, map_bytes=1 << 20
    ) as store:
        with store.write(may_use_reserve=True) as writer:
            writer.put_row(SPACE, b"kept", make_row(b"kept"))
        with pytest.raises(StoreFull, match="map"), store.write(may_use_reserve=True) as writer:
            for number in range(100):
                writer.put_row(SPACE, b"%d" % number, make_row(b"v" * 100_000))
        with store.write(may_use_reserve=True) as writer:
            assert [key for key, _ in writer.rows(SPACE)] == [b"kept"]
            writer.put_row(SPACE, b"more", make_row(b"more"))
        with store.read() as reader:
            assert [key for key, _ in reader.rows(SPACE)] == [b"kept", b"more"]


def test_only_transactions_that_free_space_may_use_the_reserve(
    directory: Path, make_row: MakeRow
) -> None:
    with LmdbStore.open(directory, free=lambda: STORE_RESERVE_BYTES // 2) as store:
        with store.write(may_use_reserve=True) as writer:
            writer.put_row(SPACE, b"a", make_row(b"a"))
        with pytest.raises(StoreFull, match="32 MiB"), store.write():
            raise AssertionError("the reserve was used")
        with store.read() as reader:
            assert reader.row(SPACE, b"a") == make_row(b"a")


def test_deletes_make_a_store_on_a_full_disk_writable_again(
    directory: Path, make_row: MakeRow, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk stays full, but LMDB can reuse the pages that deletes free."""
    monkeypatch.setattr(full_disk, "STORE_RESERVE_BYTES", 1 << 20)
    free = GIBIBYTES
    with LmdbStore.open(directory, free=lambda: free) as store:
        with store.write() as writer:
            for number in range(20):
                writer.put_row(SPACE, b"%d" % number, make_row(b"v" * 100_000))
        free = 600_000
        with pytest.raises(StoreFull), store.write():
            raise AssertionError("the reserve was used")
        # There are two commits, because LMDB reuses freed pages only from the second commit on.
        for numbers in (range(15), range(15, 16)):
            with store.write(may_use_reserve=True) as writer:
                for number in numbers:
                    writer.put_row(SPACE, b"%d" % number, make_row(None))
        used = store.used_bytes()
        with store.write() as writer:
            writer.put_row(SPACE, b"more", make_row(b"v" * 1_000))
        assert store.used_bytes() == used, "the file did not grow"


def test_puts_use_at_most_half_of_the_reserve_while_an_old_reader_is_open(
    directory: Path, make_row: MakeRow, monkeypatch: pytest.MonkeyPatch
) -> None:
    reserve = 1 << 20
    monkeypatch.setattr(full_disk, "STORE_RESERVE_BYTES", reserve)
    disk: int = GIBIBYTES
    with LmdbStore.open(directory, free=lambda: disk - store.used_bytes()) as store:
        with store.write() as writer:
            for number in range(20):
                writer.put_row(SPACE, b"%d" % number, make_row(b"v" * 100_000))
        disk = store.used_bytes() + reserve - 1
        with store.read():
            for number in range(15):
                with store.write(may_use_reserve=True) as writer:
                    writer.put_row(SPACE, b"%d" % number, make_row(None))
            with pytest.raises(StoreFull):
                for number in range(100):
                    with store.write() as writer:
                        writer.put_row(SPACE, b"more %d" % number, make_row(b"v" * 100_000))
            assert disk - store.used_bytes() > reserve // 4
            with store.write(may_use_reserve=True) as writer:
                writer.put_row(SPACE, b"19", make_row(None))


# A file size limit causes a partial write, as a full disk does. LMDB reports EIO in both cases. The
# store raises StoreFull if the disk has little free space, and StoreError otherwise.
SHORT_WRITE = """
import resource, sys
from pathlib import Path
from kvp2p.core.data.row import Kind, encode_row
from kvp2p.core.errors import StoreError
from kvp2p.core.ids import NamespaceId, Version
from kvp2p.store.lmdb_store import LmdbStore
directory, free = Path(sys.argv[1]), [1 << 30, 1 << 30]
row = encode_row(Kind.VALUE, bytes(150_000), None, 0, Version(bytes(20)))
_, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
with LmdbStore.open(directory, free=lambda: free.pop()) as store:
    with store.write() as writer:
        writer.put_row(NamespaceId(b"1" * 16), b"kept", row)
    free[:] = [int(sys.argv[2]), 1 << 30]
    size = (directory / "data.mdb").stat().st_size
    resource.setrlimit(resource.RLIMIT_FSIZE, (size + 100_001, hard))
    try:
        with store.write() as writer:
            for number in range(20):
                writer.put_row(NamespaceId(b"1" * 16), b"%d" % number, row)
    except StoreError as error:
        print(type(error).__name__, error.__cause__.code)
    resource.setrlimit(resource.RLIMIT_FSIZE, (hard, hard))
    free[:] = [1 << 30]
    with store.write() as writer:
        writer.put_row(NamespaceId(b"1" * 16), b"later", row)
    with store.read() as reader:
        print(*[key.decode() for key, _ in reader.rows(NamespaceId(b"1" * 16))])
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("free", "error"), [(DISK_FULL_BYTES - 1, "StoreFull"), (1 << 30, "StoreError")]
)
def test_partial_write_is_undone_and_raises_by_free_space(
    directory: Path, free: int, error: str
) -> None:
    with start_process(SHORT_WRITE, directory, free) as process:
        output, _ = process.communicate(timeout=30)
        assert output.splitlines() == [f"{error} {errno.EIO}", "kept later"]


# Like SHORT_WRITE, but the store itself computes the free space below the file size limit.
LIMITED = """
import resource, sys
from pathlib import Path
from kvp2p.core.data.row import Kind, encode_row
from kvp2p.core.errors import StoreFull
from kvp2p.core.ids import NamespaceId, Version
from kvp2p.core.limits import STORE_RESERVE_BYTES
from kvp2p.store.lmdb_store import LmdbStore
directory, space = Path(sys.argv[1]), NamespaceId(b"1" * 16)
row = encode_row(Kind.VALUE, bytes(150_000), None, 0, Version(bytes(20)))
_, hard = resource.getrlimit(resource.RLIMIT_FSIZE)

def leave(more):
    size = (directory / "data.mdb").stat().st_size
    resource.setrlimit(resource.RLIMIT_FSIZE, (hard if more is None else size + more, hard))

def attempt(name, **options):
    try:
        with store.write(**options) as writer:
            writer.put_row(space, name, row)
    except StoreFull as full:
        print(getattr(full.__cause__, "code", 0), str(full).rpartition(directory.name)[2])

with LmdbStore.open(directory) as store:
    attempt(b"kept")
    leave(STORE_RESERVE_BYTES // 2 - 1)
    attempt(b"refused")
    attempt(b"into the reserve", may_use_reserve=True)
    for more in (0, 1, 100_001):  # no byte fits, or only a part
        leave(more)
        attempt(b"lost", may_use_reserve=True)
    leave(None)
    attempt(b"later")
    with store.read() as reader:
        print(*[key.decode() for key, _ in reader.rows(space)], sep=", ")
"""


def test_file_size_limit_counts_as_a_full_disk(directory: Path) -> None:
    with start_process(LIMITED, directory) as process:
        output, _ = process.communicate(timeout=30)
    refused, *cut_short, keys = output.splitlines()
    what = "has reached the file size limit (RLIMIT_FSIZE); raise it with prlimit or ulimit -f."
    assert refused == f"0  {what} Less than 32 MiB are left, and only deletes may use them"
    assert [line.split()[0] for line in cut_short] == [
        str(code) for code in (errno.EFBIG, errno.EIO, errno.EIO)
    ]
    assert all(
        f" {what} The node then continues by itself (mdb_txn_commit: " in line for line in cut_short
    )
    assert keys == "into the reserve, kept, later"


@pytest.mark.parametrize(
    ("error", "code", "free", "kind"),
    [
        (lmdb.DiskError, errno.ENOSPC, GIBIBYTES, StoreFull),
        (lmdb.Error, errno.EDQUOT, GIBIBYTES, StoreFull),
        (lmdb.Error, errno.EFBIG, GIBIBYTES, StoreFull),
        (lmdb.Error, errno.EROFS, GIBIBYTES, StoreError),
        (lmdb.Error, errno.EIO, 0, StoreFull),
        (lmdb.Error, errno.EIO, GIBIBYTES, StoreError),
        (lmdb.MapFullError, 0, GIBIBYTES, StoreFull),
        (lmdb.InvalidError, 0, GIBIBYTES, StoreFormatError),
        (lmdb.VersionMismatchError, 0, GIBIBYTES, StoreFormatError),
        (lmdb.ReadersFullError, 0, GIBIBYTES, StoreError),
        (lmdb.MapResizedError, 0, GIBIBYTES, StoreError),
    ],
)
def test_each_lmdb_error_becomes_a_store_error(
    error: type[lmdb.Error], code: int, free: int, kind: type[StoreError]
) -> None:
    raised = error("commit")
    vars(raised)["code"] = code  # py-lmdb sets the code in this way
    assert type(translate(raised, Path("store"), lambda: free)) is kind


@pytest.mark.slow
def test_transaction_translates_a_real_lmdb_error(directory: Path) -> None:
    with LmdbStore.open(directory) as store:
        handle = store.environment.handle
        with pytest.raises(StoreError) as caught, store.write() as writer:
            writer.tables.put(META, b"k" * 512, b"")  # longer than LMDB allows
        assert isinstance(caught.value.__cause__, lmdb.BadValsizeError)
        assert handle.info()["num_readers"] >= 0
    gc.collect()


def test_write_without_changes_keeps_the_decoded_totals(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    totals = NamespaceTotals(1, 1, 1)
    with LmdbStore.open(directory) as store:
        with store.write() as txn:
            txn.set_totals(SPACE, totals)
        monkeypatch.delattr("kvp2p.store.tables.layout.decode_totals")
        for _ in range(2):
            with store.write() as txn:
                assert txn.totals(SPACE) == totals
