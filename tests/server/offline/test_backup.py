"""Backups: their contents, their consistency, and the directories that are restored from them."""

import errno
import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.messages import Member, SnapshotPart
from kvp2p.core.data.operations import CreateNamespace, Delete, Put
from kvp2p.core.data.voters import VoterId
from kvp2p.core.errors import (
    ConfigError,
    StoreCorrupt,
    StoreError,
    StoreFormatError,
    StoreVersionError,
)
from kvp2p.core.ids import (
    FIRST_EPOCH,
    DiskId,
    NamespaceId,
    NodeId,
    Stamp,
    make_version,
    version_stamp,
)
from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.batches import SnapshotBatch
from kvp2p.core.state.system_state import voters_of
from kvp2p.server.offline import backup as backup_module
from kvp2p.server.offline.backup import MANIFEST_BYTES, make_backup, stream_backup
from kvp2p.server.offline.data_directory import Created, create_cluster
from kvp2p.server.offline.restore_backup import open_backup, restore_backup
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.replica import Replica
from kvp2p.version import CLUSTER_VERSIONS, __version__
from scripts.programs.cluster.bit_flips import flip_random_bit
from tests.store.batches import NAMESPACES, append, draw_whole_store, write
from tests.store.whole_check import check_store
from tests.waiting import WAIT_S

SPACE = NamespaceId(b"1" * 16)
BLOCK = 512


@pytest.fixture
def node(tmp_path: Path) -> Created:
    """Create a leader's directory whose store has rows of all kinds."""
    created = create_cluster(tmp_path / "n1", "n1", {"data_port": 20_001})
    with LmdbStore.open(created.directory / "store") as store, store.write() as txn:
        for batch in draw_whole_store(1, txn.position, 40):
            apply_batch(txn, batch)
        txn.set_clock_offset_ms(-1_234)
        txn.set_members(
            (
                Member(created.node_id, 1, "n1", "", ""),
                Member(NodeId(b"2" * 16), 1, "n2", "", ""),
            )
        )
    return created


@pytest.fixture
def backup(node: Created, tmp_path: Path) -> Path:
    return make_backup(node.directory, tmp_path / "backup").file


def contents(directory: Path) -> dict[str, dict[bytes, bytes]]:
    """Return all tables, but without the entries that `restore` changes."""
    with LmdbStore.open(directory / "store", readonly=True) as store, store.read() as reader:
        tables = {
            name: dict(reader.tables.scan(name))
            for name in ("rows", "long_keys", "log", "journal", "expiry", "hashes", "meta")
        }
    for name in (b"disk", b"clock_offset_ms"):
        tables["meta"].pop(name, None)
    return tables


def is_only_voter(directory: Path) -> bool:
    """Return whether the only voter is the node of a directory, with the disk that it has now."""
    with LmdbStore.open(directory / "store", readonly=True) as store, store.read() as reader:
        return voters_of(reader).sets == (frozenset({VoterId(reader.identity.node, reader.disk)}),)


def epoch_of(directory: Path) -> Epoch:
    with LmdbStore.open(directory / "store", readonly=True) as store, store.read() as reader:
        return reader.epoch


def disk_of(directory: Path) -> DiskId:
    with LmdbStore.open(directory / "store", readonly=True) as store, store.read() as reader:
        return reader.disk


def clock_offset_ms(directory: Path) -> int:
    with LmdbStore.open(directory / "store", readonly=True) as store, store.read() as reader:
        return reader.clock_offset_ms


def test_restored_directory_equals_the_original_except_for_its_mark(
    node: Created, backup: Path, tmp_path: Path
) -> None:
    restored = restore_backup(backup, tmp_path / "again")
    assert contents(restored.directory) == contents(node.directory)
    settings = [config.directory / "kvp2p.toml" for config in (restored, node)]
    assert settings[0].read_bytes() == settings[1].read_bytes()
    assert restored.directory.stat().st_mode & 0o777 == 0o700
    assert restored.is_marked
    assert not is_only_voter(restored.directory)
    assert is_only_voter(node.directory)
    assert check_store(restored.directory / "store") == []
    assert sorted(path.name for path in tmp_path.iterdir()) == ["again", "backup", "n1"]


@pytest.mark.parametrize("leads_alone", [False, True])
def test_restored_store_drops_the_clock_offset(
    node: Created, backup: Path, tmp_path: Path, leads_alone: bool
) -> None:
    assert clock_offset_ms(node.directory) == -1_234
    assert (
        clock_offset_ms(
            restore_backup(backup, tmp_path / "again", leads_alone=leads_alone).directory
        )
        == 0
    )


def test_restored_directory_waits_for_a_peer_or_leads_alone(backup: Path, tmp_path: Path) -> None:
    waits = restore_backup(backup, tmp_path / "waits").directory
    second = make_backup(waits, tmp_path / "second").file
    alone = restore_backup(second, tmp_path / "alone", leads_alone=True).directory
    third = make_backup(alone, tmp_path / "third").file
    assert is_only_voter(alone)
    assert epoch_of(waits).id != epoch_of(alone).id
    assert not is_only_voter(restore_backup(third, tmp_path / "waits again").directory)


def test_backup_of_a_damaged_store_is_refused(tmp_path: Path) -> None:
    node = create_cluster(tmp_path / "n1", "n1")
    flip_random_bit(node.directory / "store", Random(1), ["log"])
    with pytest.raises(StoreCorrupt, match="kvp2p scrub"):
        make_backup(node.directory, tmp_path / "backup")
    assert not (tmp_path / "backup").exists()


def test_backup_never_shows_a_row_of_the_tail(tmp_path: Path) -> None:
    node, space = create_cluster(tmp_path / "n1", "n1"), NAMESPACES[0]
    with LmdbStore.open(node.directory / "store") as store:
        write(store, CreateNamespace(space, node.account_id, "things"))
        write(store, Put(space, b"a", b"committed"), Put(space, b"b", b"committed"))
        append(store, Put(space, b"a", b"in the tail"), Delete(space, b"b"))
        append(store, Put(space, b"c", b"in the tail"))
    file = make_backup(node.directory, tmp_path / "backup").file
    waits = restore_backup(file, tmp_path / "waits").directory
    alone = restore_backup(file, tmp_path / "alone", leads_alone=True).directory
    for replica in (Replica(waits), Replica(alone), open_backup(file)[0]):
        with replica, replica.view() as view:
            assert [replica.get("things", key) for key in "abc"] == [b"committed"] * 2 + [None]
            assert (view.transaction.tail.entries, view.transaction.journal_size) == ((), 0)


def test_each_restored_directory_counts_as_a_new_disk(
    node: Created, backup: Path, tmp_path: Path
) -> None:
    # A voter with an older copy of its disk has forgotten its votes. So it must not count as a
    # voter before the leader has added it again.
    restored = [restore_backup(backup, tmp_path / name).directory for name in ("one", "two")]
    assert len({disk_of(directory) for directory in (node.directory, *restored)}) == 3


def test_backup_is_a_tar_with_a_manifest(node: Created, tmp_path: Path) -> None:
    made = make_backup(node.directory, tmp_path / "backup")
    assert made.file.stat().st_mode & 0o777 == 0o600
    assert made.file_bytes == made.file.stat().st_size
    with tarfile.open(made.file) as archive:
        assert archive.getnames() == ["manifest.json", "kvp2p.toml", "store.mdb"]
        content = archive.extractfile("manifest.json")
        assert content is not None
        manifest = json.loads(content.read())
    assert manifest == made.manifest.document()
    assert (manifest["cluster_version"], manifest["name"], manifest["other_members"]) == (
        CLUSTER_VERSIONS.newest,
        "n1",
        1,
    )
    assert (manifest["cluster_id"], manifest["node_id"]) == (
        node.cluster_id.hex(),
        node.node_id.hex(),
    )


@pytest.mark.slow
def test_backup_during_writes_is_one_committed_state(node: Created, tmp_path: Path) -> None:
    """Each write transaction gives two rows the same number. So in a backup that mixes two states,
    the numbers would differ.
    """
    stop, has_written = threading.Event(), threading.Event()
    value = b"\x01" + bytes(60_000)
    with LmdbStore.open(node.directory / "store") as store:

        def keep_writing() -> None:
            number = 1
            while not stop.is_set():
                with store.write() as writer:
                    for name in (b"first", b"second"):
                        writer.put_row(SPACE, name, b"%d" % number + value)
                    writer.put_row(SPACE, b"row %d" % (number % 50), value)
                    writer.set_log_start(make_version(9, Stamp(number), FIRST_EPOCH))
                number += 1
                has_written.set()

        thread = threading.Thread(target=keep_writing)
        thread.start()
        files = []
        try:
            for number in range(5):
                assert has_written.wait(WAIT_S)
                has_written.clear()
                files.append(make_backup(node.directory, tmp_path / f"backup-{number}").file)
        finally:
            stop.set()
            thread.join()
    seen = []
    for number, file in enumerate(files):
        directory = restore_backup(file, tmp_path / f"again-{number}").directory
        with LmdbStore.open(directory / "store", readonly=True) as store, store.read() as reader:
            first, second = reader.row(SPACE, b"first"), reader.row(SPACE, b"second")
            assert first == second
            assert first is not None
            assert int(first[: -len(value)]) == version_stamp(reader.log_start)
            seen.append(int(first[: -len(value)]))
    assert seen == sorted(seen)
    assert seen[0] < seen[-1], "the store changed between the backups"


def test_existing_file_is_replaced_only_on_request(node: Created, tmp_path: Path) -> None:
    file = tmp_path / "backup"
    file.write_text("mine")
    with pytest.raises(ConfigError, match="already exists"):
        make_backup(node.directory, file)
    assert file.read_text() == "mine"
    link, pipe = tmp_path / "link", tmp_path / "pipe"
    link.symlink_to(file)
    file.chmod(0o644)
    make_backup(node.directory, link, overwrites=True)
    assert link.is_symlink()
    assert file.stat().st_mode & 0o777 == 0o600, (
        "a backup is private, whatever the replaced file was"
    )
    restore_backup(file, tmp_path / "again")
    os.mkfifo(pipe)
    for place in (node.directory, pipe):
        with pytest.raises(ConfigError, match="exists and is not a regular file"):
            make_backup(node.directory, place, overwrites=True)
    assert pipe.is_fifo()


def test_backup_stays_when_its_directory_cannot_be_synced(
    node: Created, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: Path) -> None:
        raise OSError(errno.EIO, "bad disk")

    file = tmp_path / "backup"
    with monkeypatch.context() as patch:
        patch.setattr("kvp2p.server.offline.backup.sync_directory", fail)
        with pytest.raises(
            StoreError, match=r"is complete, but its directory cannot be synced: .*bad disk"
        ):
            make_backup(node.directory, file)
    restore_backup(file, tmp_path / "again")


def test_file_created_during_the_backup_is_not_replaced(node: Created, tmp_path: Path) -> None:
    file = tmp_path / "backup"

    def come_between(_done: int, _total: int) -> None:
        file.write_text("mine")

    with pytest.raises(ConfigError, match="in the meantime"):
        make_backup(node.directory, file, on_progress=come_between)
    assert file.read_text() == "mine"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["backup", "n1"]


def test_backup_of_a_directory_without_a_node_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="kvp2p init"):
        make_backup(tmp_path, tmp_path / "backup")
    assert list(tmp_path.iterdir()) == []


class StopError(Exception):
    pass


def test_interrupted_backup_or_restore_leaves_no_files(
    node: Created, backup: Path, tmp_path: Path
) -> None:
    def stop(_done: int, _total: int) -> None:
        raise StopError

    before = sorted(tmp_path.iterdir())
    with pytest.raises(StopError):
        make_backup(node.directory, tmp_path / "other", on_progress=stop)
    with pytest.raises(StopError):
        restore_backup(backup, tmp_path / "again", on_progress=stop)
    assert sorted(tmp_path.iterdir()) == before
    assert [thread.name for thread in threading.enumerate() if thread.name == "store-copy"] == []


def test_progress_ends_at_the_total(node: Created, backup: Path, tmp_path: Path) -> None:
    expected: list[tuple[int, int]] = []
    make_backup(node.directory, tmp_path / "other", on_progress=lambda *now: expected.append(now))
    size = (tmp_path / "other").stat().st_size
    assert [done for done, _ in expected] == sorted(done for done, _ in expected)
    assert expected[-1][0] == expected[-1][1]
    assert size - MANIFEST_BYTES - 10 * BLOCK < expected[-1][0] < size
    expected.clear()
    restore_backup(backup, tmp_path / "again", on_progress=lambda *now: expected.append(now))
    assert expected[-1][0] == expected[-1][1]


# A limit on file sizes simulates a full disk.
FULL = """
import resource, sys
from pathlib import Path
from kvp2p.core.errors import KvError
from kvp2p.server.offline.backup import make_backup
from kvp2p.server.offline.backup import MANIFEST_BYTES
from kvp2p.server.offline.restore_backup import restore_backup
_, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
resource.setrlimit(resource.RLIMIT_FSIZE, (40_000, hard))
work = {"backup": make_backup, "restore": restore_backup}[sys.argv[1]]
try:
    work(Path(sys.argv[2]), Path(sys.argv[3]))
except KvError as error:
    print(type(error).__name__, error)
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("work", "expected"), [("backup", "StoreError"), ("restore", "ConfigError")]
)
def test_full_disk_is_reported_and_leaves_no_files(
    node: Created, backup: Path, tmp_path: Path, work: str, expected: str
) -> None:
    before = sorted(tmp_path.iterdir())
    source = node.directory if work == "backup" else backup
    command = [
        sys.executable,
        "-W",
        "error",
        "-c",
        FULL,
        work,
        str(source),
        str(tmp_path / "other"),
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=True)
    assert done.stdout.startswith(f"{expected} {tmp_path / 'other'} cannot be ")
    assert "File too large" in done.stdout
    assert sorted(tmp_path.iterdir()) == before


# --- damaged and incomplete files


def restore_error(file: Path, tmp_path: Path) -> pytest.ExceptionInfo[StoreError]:
    with pytest.raises(StoreError) as caught:
        restore_backup(file, tmp_path / "again")
    assert not (tmp_path / "again").exists()
    assert list(tmp_path.glob(".*")) == []
    return caught


def is_helpful(file: Path, error: StoreError) -> bool:
    """Return whether an error is one line that names the file and the next step."""
    message = str(error)
    return (
        message.startswith(f"{file} is ")
        and message.endswith("Use another backup")
        and message.isprintable()
    )


def test_truncated_backup_is_refused(backup: Path, tmp_path: Path) -> None:
    whole = backup.read_bytes()
    end = len(whole) - 2 * BLOCK  # the last two blocks only mark the end of the tar
    for length in [
        0,
        1,
        BLOCK,
        2_000,
        BLOCK + MANIFEST_BYTES,
        *range(9_000, end, 20_011),
        end - BLOCK,
    ]:
        backup.write_bytes(whole[:length])
        assert is_helpful(backup, restore_error(backup, tmp_path).value)
    assert "damaged or incomplete: store.mdb cannot be read" in str(
        restore_error(backup, tmp_path).value
    )


def test_flipped_bit_is_refused_or_harmless(node: Created, backup: Path, tmp_path: Path) -> None:
    whole = backup.read_bytes()
    refused = 0
    for at in [*range(0, 12_000, 997), *range(12_000, len(whole), len(whole) // 20 + 1)]:
        damaged = bytearray(whole)
        damaged[at] ^= 4
        backup.write_bytes(damaged)
        try:
            directory = restore_backup(backup, tmp_path / f"again-{at}").directory
        except StoreError:
            refused += 1
        else:
            assert contents(directory) == contents(node.directory), (
                "the bit was in padding or in a date"
            )
    assert refused > 20


# The tar header and the text of the manifest are always tested byte by byte. Behind them are 7 KiB
# of spaces, of which the default run tests every 97th byte.
every_padding_byte = pytest.mark.parametrize(
    "padding_step", [97, pytest.param(1, marks=pytest.mark.long)]
)


def manifest_positions(backup: Path, padding_step: int) -> list[int]:
    end = BLOCK + MANIFEST_BYTES
    text_end = len(backup.read_bytes()[:end].rstrip(b" "))
    return [*range(text_end), *range(text_end, end, padding_step)]


@pytest.mark.long
@every_padding_byte
def test_damaged_byte_of_the_manifest_is_refused_or_harmless(
    node: Created, backup: Path, tmp_path: Path, padding_step: int
) -> None:
    """Flip one bit in each byte. Only damage to the date and the version may stay unnoticed."""
    sound = restore_backup(backup, tmp_path / "sound").manifest.document()
    whole = backup.read_bytes()
    newer: list[str] = []
    unnoticed: set[str] = set()
    with backup.open("r+b", buffering=0) as file:
        for at in manifest_positions(backup, padding_step):
            os.pwrite(file.fileno(), bytes([whole[at] ^ 1 << at % 8]), at)
            try:
                restored = restore_backup(backup, tmp_path / "again")
            except StoreError as error:
                if not is_helpful(backup, error):
                    newer.append(str(error))
                assert not (tmp_path / "again").exists()
            else:
                found = restored.manifest.document()
                unnoticed |= {name for name, value in found.items() if value != sound[name]}
                assert contents(restored.directory) == contents(node.directory)
                shutil.rmtree(restored.directory)
            os.pwrite(file.fileno(), whole[at : at + 1], at)
    assert unnoticed == {"made_at", "made_by"}
    assert len(newer) <= 1, "only the digit of the format number"
    assert all("Restore it with kvp2p" in message for message in newer)
    assert list(tmp_path.glob(".*")) == []


@pytest.mark.long
@every_padding_byte
def test_backup_truncated_in_its_manifest_is_refused(
    backup: Path, tmp_path: Path, padding_step: int
) -> None:
    lengths = [*manifest_positions(backup, padding_step), BLOCK + MANIFEST_BYTES]
    for length in reversed(lengths):
        os.truncate(backup, length)
        assert is_helpful(backup, restore_error(backup, tmp_path).value)


def with_manifest(backup: Path, change: Callable[[dict[str, object]], object]) -> Path:
    """Change the manifest of a backup."""
    data = bytearray(backup.read_bytes())
    manifest = json.loads(data[BLOCK : BLOCK + MANIFEST_BYTES])
    change(manifest)
    data[BLOCK : BLOCK + MANIFEST_BYTES] = json.dumps(manifest).encode().ljust(MANIFEST_BYTES)
    backup.write_bytes(data)
    return backup


def test_newer_format_is_refused_with_the_version_to_use(backup: Path, tmp_path: Path) -> None:
    newer = with_manifest(
        backup, lambda manifest: manifest.update(cluster_version=99, made_by="7.1.0")
    )
    caught = restore_error(newer, tmp_path)
    assert caught.type is StoreVersionError
    assert (
        f"has cluster version 99, but kvp2p {__version__} supports only {CLUSTER_VERSIONS}."
        " Upgrade to kvp2p 7.1.0 or newer" in str(caught.value)
    )


def test_backup_from_before_the_first_release_is_refused(backup: Path, tmp_path: Path) -> None:
    older = with_manifest(backup, lambda manifest: manifest.update(backup_format=2))
    assert "from a development version before" in str(restore_error(older, tmp_path).value)


@pytest.mark.parametrize("name", ["../outside", "lock", "store/data.mdb"])
def test_manifest_with_unexpected_file_names_is_refused(
    backup: Path, tmp_path: Path, name: str
) -> None:
    def add(manifest: dict[str, object]) -> None:
        files = manifest["files"]
        assert isinstance(files, dict)
        files[name] = files["kvp2p.toml"]

    assert restore_error(with_manifest(backup, add), tmp_path).type is StoreFormatError


def test_manifest_without_a_required_file_is_refused(backup: Path, tmp_path: Path) -> None:
    for names in (["kvp2p.toml"], ["store.mdb"]):

        def keep(manifest: dict[str, object], names: list[str] = names) -> None:
            files = manifest["files"]
            assert isinstance(files, dict)
            manifest["files"] = {name: files[name] for name in names}

        file = tmp_path / "changed"
        file.write_bytes(backup.read_bytes())
        assert restore_error(with_manifest(file, keep), tmp_path).type is StoreFormatError


def other_files(tmp_path: Path) -> Iterator[Path]:
    text = tmp_path / "text"
    text.write_text("not a backup " * 1_000)
    yield text
    archive = tmp_path / "archive"
    with tarfile.open(archive, "w") as made:
        made.add(text, "text")
    yield archive
    linked = tmp_path / "linked"
    with tarfile.open(linked, "w") as made:
        link = tarfile.TarInfo("manifest.json")
        link.type, link.linkname = tarfile.SYMTYPE, "text"
        made.addfile(link)
    yield linked


def test_files_that_are_not_backups_are_refused(tmp_path: Path) -> None:
    for file in other_files(tmp_path):
        caught = restore_error(file, tmp_path)
        assert caught.type is StoreFormatError
        assert file.name != "archive" or "its first file is 'text'" in str(caught.value)
    for name in ("nothing", "."):
        with pytest.raises(ConfigError, match="cannot be read"):
            restore_backup(tmp_path / name, tmp_path / "again")


def test_too_long_settings_file_is_refused(node: Created, tmp_path: Path) -> None:
    with (node.directory / "kvp2p.toml").open("a") as config:
        config.write("#" * 2**20 + "\n")
    with pytest.raises(ConfigError, match=r"kvp2p.toml is \d+ bytes; the limit is 1048576"):
        make_backup(node.directory, tmp_path / "backup")
    assert not (tmp_path / "backup").exists()


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("cluster_id", "0" * 32),
        ("node_id", "0" * 32),
        ("name", "n2"),
        ("state_hash", "0" * 32),
        ("other_members", 0),
    ],
)
def test_manifest_that_does_not_match_the_store_is_refused(
    backup: Path, tmp_path: Path, name: str, value: object
) -> None:
    caught = restore_error(
        with_manifest(backup, lambda manifest: manifest.update({name: value})), tmp_path
    )
    assert caught.type is StoreCorrupt
    assert f"its manifest and its store differ in {name}. Use another backup" in str(caught.value)


def test_read_error_of_the_backup_file_is_reported_as_such(
    backup: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    left = 0

    def read(content: tarfile.ExFileObject, size: int = -1) -> bytes:
        nonlocal left
        left -= 1
        if left < 0:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return io.BufferedReader.read(content, size)

    monkeypatch.setattr(tarfile.ExFileObject, "read", read)
    for reads in (0, 1, 3):  # reading fails in the manifest, in the settings or in the store
        left = reads
        assert (
            str(restore_error(backup, tmp_path).value)
            == f"{backup} cannot be read: Input/output error"
        )


def test_error_names_the_file_whose_digest_differs(backup: Path, tmp_path: Path) -> None:
    data = bytearray(backup.read_bytes())
    data[-3 * BLOCK] ^= 1
    backup.write_bytes(data)
    caught = restore_error(backup, tmp_path)
    assert caught.type is StoreCorrupt
    assert "store.mdb does not match its digest" in str(caught.value)


# --- places


def test_restore_into_a_directory_with_a_node_is_refused(
    node: Created, backup: Path, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match="already has a node"):
        restore_backup(backup, node.directory)
    (tmp_path / "empty").mkdir()
    restored = restore_backup(backup, tmp_path / "empty")
    assert os.listdir(restored.directory)  # noqa: PTH208  only checks that it is not empty


def test_backup_during_a_snapshot_is_refused_or_waits_for_its_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = create_cluster(tmp_path / "n1", "n1", {}).directory
    end, stream = make_version(2, Stamp(1), FIRST_EPOCH), io.BytesIO()
    with LmdbStore.open(directory / "store") as store:

        def receive(part: SnapshotPart) -> None:
            with store.write() as txn:
                apply_batch(txn, SnapshotBatch(part, None if part.upto else end))

        receive(SnapshotPart(1, (SPACE, b"a"), (SPACE, b"b"), (), end))
        monkeypatch.setattr(LmdbStore, "open", lambda *_, **__: nullcontext(store))
        with monkeypatch.context() as impatient:
            impatient.setattr(backup_module, "_WAIT_SECONDS_MAX", 0)
            with pytest.raises(StoreError, match="is catching up, so a backup would lack data"):
                make_backup(directory, tmp_path / "backup")
            with pytest.raises(StoreError, match="is catching up"):
                stream_backup(directory, stream)
        assert (list(tmp_path.iterdir()), stream.getvalue()) == ([directory], b"")
        last_part = SnapshotPart(1, (SPACE, b"b"), None, (), end)
        monkeypatch.setattr(
            backup_module, "time", Mock(wraps=time, sleep=lambda _: receive(last_part))
        )
        make_backup(directory, tmp_path / "backup")
    monkeypatch.undo()
    with open_backup(tmp_path / "backup")[0] as replica, replica.store.read() as copied:
        assert copied.position == end
