"""`kvp2p encrypt`, and the option --master-key of `init` and `restore`."""

import secrets
import tempfile
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.limits import STORE_RESERVE_BYTES
from kvp2p.store.encryption import whole_store
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import ROWS

Run = Callable[..., Any]


@pytest.fixture
def directory(kvp2p: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The data directory of a plain node. The working directory has a master key."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "master.key").touch(mode=0o600)
    (tmp_path / "master.key").write_text(secrets.token_hex(32))
    assert kvp2p("init", "--dir", "n1", "--name", "n1").status == 0
    return tmp_path / "n1"


def setting_of(directory: Path) -> object:
    return tomllib.loads((directory / "kvp2p.toml").read_text())["master_key"]


def test_encrypt_stores_the_absolute_path_of_the_key(kvp2p: Run, directory: Path) -> None:
    refused = kvp2p("encrypt", "--dir", "n1")
    assert (refused.status, "pass --master-key file:PATH" in refused.err) == (2, True)
    done = kvp2p("encrypt", "--dir", "n1", "--master-key", "file:master.key")
    assert (done.status, done.out, done.err.splitlines()[1:]) == (0, b"", ["n1 is encrypted."])
    assert setting_of(directory) == f"file:{directory.parent}/master.key"
    again = kvp2p("encrypt", "--dir", "n1", "--json")
    assert again.document == {
        "directory": str(directory),
        "was_encrypted": True,
        "has_remains": False,
        "needs_second_run": False,
    }


def test_compact_prints_the_sizes_of_an_encrypted_store(kvp2p: Run, directory: Path) -> None:
    assert kvp2p("encrypt", "--dir", "n1", "--master-key", "file:master.key").status == 0
    file = directory / "store" / "data.mdb"
    before = file.stat().st_size
    assert "use --yes" in kvp2p("compact", "--dir", "n1", "--drop-history").err
    assert kvp2p("compact", "--dir", "n1", "--drop-history", "--yes", "--json").document == {
        "directory": str(directory),
        "bytes_before": before,
        "bytes_after": file.stat().st_size,
        "history_bytes": 0,
    }


def test_encrypt_says_when_old_values_are_left(
    kvp2p: Run, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LmdbStore, "free_bytes", lambda _: 2 * STORE_RESERVE_BYTES - 1)
    done = kvp2p("encrypt", "--dir", str(directory), "--master-key", "file:master.key")
    assert (done.status, "Free some space on the disk" in done.err) == (9, True)
    assert "is encrypted" not in done.err
    told = kvp2p("encrypt", "--dir", str(directory), "--json").document
    assert (told["has_remains"], told["needs_second_run"]) == (True, True)


def test_interrupted_encrypt_says_how_to_continue(
    kvp2p: Run, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(_store: LmdbStore) -> None:
        raise KeyboardInterrupt

    arguments = ("encrypt", "--dir", str(directory), "--master-key", "file:master.key")
    with monkeypatch.context() as patched:
        patched.setattr(whole_store, "advance", interrupt)
        told = kvp2p(*arguments)
    assert (told.status, "Run the command again" in told.err) == (130, True)
    assert kvp2p(*arguments).status == 0


def test_encrypt_stops_at_a_damaged_value(kvp2p: Run, directory: Path) -> None:
    kvp2p("encrypt", "--dir", "n1", "--master-key", "file:master.key")
    with LmdbStore.open(directory / "store") as store:
        table = store.environment.tables[ROWS]
        with store.environment.handle.begin(db=table, write=True) as transaction:
            row = transaction.get(SYSTEM_NAMESPACE + b"voters")
            assert row is not None
            transaction.put(SYSTEM_NAMESPACE + b"voters", row[:-1] + bytes([row[-1] ^ 1]))
    done = kvp2p("encrypt", "--dir", "n1")
    assert done.status == 3
    assert "`kvp2p scrub` shows the result" in done.err


def test_new_and_restored_nodes_take_the_place_of_the_key(kvp2p: Run, directory: Path) -> None:
    made = kvp2p("init", "--dir", "n2", "--name", "n2", "--master-key", "file:master.key")
    assert made.status == 0
    place = directory.parent
    assert setting_of(place / "n2") == f"file:{place}/master.key"
    assert kvp2p("backup", "n2", "n2.backup").status == 0
    (place / "moved.key").write_bytes((place / "master.key").read_bytes())
    (place / "moved.key").chmod(0o600)
    restored = kvp2p("restore", "n2.backup", "n3", "--master-key", "file:moved.key")
    assert restored.status == 0
    assert setting_of(place / "n3") == f"file:{place}/moved.key"


def test_key_on_the_disk_of_the_node_causes_a_warning(kvp2p: Run, directory: Path) -> None:
    warning = "Warning: the master key is on the same disk as the node"
    assert warning in kvp2p("encrypt", "--dir", "n1", "--master-key", "file:master.key").err
    assert warning in kvp2p("init", "--dir", "n2", "--master-key", "file:master.key").err
    assert kvp2p("backup", "n2", "b").status == 0
    assert warning in kvp2p("restore", "b", "n3", "--master-key", "file:master.key").err
    with tempfile.NamedTemporaryFile("w", dir="/dev/shm") as key:
        key.write(secrets.token_hex(32))
        key.flush()
        elsewhere = kvp2p("encrypt", "--dir", "n1", "--master-key", f"file:{key.name}")
    assert (elsewhere.status, elsewhere.err) == (0, "n1 is encrypted with new keys.\n")
