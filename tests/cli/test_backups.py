"""`kvp2p backup`, `restore` and `scrub`: their output and exit codes."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvp2p.core.data.messages import Member
from kvp2p.core.ids import SYSTEM_NAMESPACE, NodeId
from kvp2p.core.state.system_state import voters_of
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.layout import ROWS
from kvp2p.tools.standard_streams import Stderr

Run = Callable[..., Any]


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return create_cluster(tmp_path / "n1", "n1").directory


def is_marked(directory: Path) -> bool:
    with LmdbStore.open(directory / "store", readonly=True) as store, store.read() as reader:
        return reader.disk not in {voter.disk for voter in voters_of(reader).voter_ids()}


@pytest.mark.slow
def test_backup_prints_its_file_and_warns_that_it_is_secret(
    kvp2p: Run, directory: Path, tmp_path: Path
) -> None:
    result = kvp2p("backup", str(directory), str(tmp_path / "b"))
    assert (result.status, result.out) == (0, b"")
    assert f"Wrote {tmp_path}/b: " in result.err
    assert "Keep it secret" in result.err
    document = kvp2p("backup", str(directory), str(tmp_path / "c"), "--json").document
    assert (document["file"], document["name"], list(document["files"])) == (
        str(tmp_path / "c"),
        "n1",
        ["kvp2p.toml", "store.mdb"],
    )
    assert document["bytes"] == (tmp_path / "c").stat().st_size


@pytest.mark.slow
def test_backup_replaces_a_file_only_with_overwrite(
    kvp2p: Run, directory: Path, tmp_path: Path
) -> None:
    arguments = ("backup", str(directory), str(tmp_path / "b"))
    assert kvp2p(*arguments).status == 0
    refused = kvp2p(*arguments)
    assert (refused.status, "--overwrite" in refused.err) == (2, True)
    assert kvp2p(*arguments, "--overwrite").status == 0


def test_restore_of_the_only_node_recommends_to_lead_alone(
    kvp2p: Run, directory: Path, tmp_path: Path
) -> None:
    kvp2p("backup", str(directory), str(tmp_path / "b"))
    result = kvp2p("restore", str(tmp_path / "b"), str(tmp_path / "again"))
    assert result.status == 0
    assert "restore again with --lead-alone" in result.err
    assert "Make sure that the original n1 does not run" in result.err
    assert f"Next: kvp2p serve --dir {tmp_path}/again" in result.err
    assert is_marked(tmp_path / "again")
    document = kvp2p(
        "restore", "--lead-alone", str(tmp_path / "b"), str(tmp_path / "alone"), "--json"
    ).document
    assert (document["directory"], document["waits_for_a_peer"]) == (str(tmp_path / "alone"), False)
    assert not is_marked(tmp_path / "alone")


def test_dry_run_of_a_restore_checks_the_backup_and_leaves_no_node(
    kvp2p: Run, directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (temporary := tmp_path / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))
    kvp2p("backup", str(directory), file := str(tmp_path / "b"))
    for unchecked in (str(tmp_path / "again"), "--lead-alone"):
        assert "checks only the backup" in kvp2p("restore", file, unchecked, "--dry-run").err
    result = kvp2p("restore", file, "--dry-run")
    assert (result.status, "can be restored: node n1" in result.err) == (0, True)
    assert kvp2p("restore", file, "--dry-run", "--json").document["name"] == "n1"
    whole = Path(file).read_bytes()
    cut = kvp2p("restore", "-", "--dry-run", stdin=whole[: len(whole) // 2])
    assert (cut.status, "damaged or incomplete" in cut.err) == (3, True)
    assert [*temporary.iterdir(), *tmp_path.glob("again")] == []


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (["n1.backup"], "DIR is missing"),
        (["file:///archive"], "an archive needs a DIR"),
        (["file:///archive", "n1", "--dry-run"], "kvp2p archive verify"),
    ],
    ids=repr,
)
def test_restore_needs_a_directory_and_an_archive_has_no_dry_run(
    arguments: Any, advice: str, kvp2p: Run
) -> None:
    result = kvp2p("restore", *arguments)
    assert (result.status, advice in result.err) == (2, True)


def test_restore_of_a_member_explains_that_it_catches_up_first(
    kvp2p: Run, directory: Path, tmp_path: Path
) -> None:
    with LmdbStore.open(directory / "store") as store, store.write() as writer:
        writer.set_members((Member(NodeId(b"2" * 16), 1, "n2", "", ""),))
    kvp2p("backup", str(directory), str(tmp_path / "b"))
    told = kvp2p("restore", str(tmp_path / "b"), str(tmp_path / "again")).err
    assert "until it has caught up with another member" in told
    assert "--lead-alone" not in told


def test_restore_exits_with_3_for_a_damaged_file_and_2_for_a_used_directory(
    kvp2p: Run, directory: Path, tmp_path: Path
) -> None:
    kvp2p("backup", str(directory), str(tmp_path / "b"))
    assert kvp2p("restore", str(tmp_path / "b"), str(directory)).status == 2
    assert kvp2p("restore", str(tmp_path / "none"), str(tmp_path / "again")).status == 2
    data = bytearray((tmp_path / "b").read_bytes())
    data[-5_000] ^= 1
    (tmp_path / "b").write_bytes(data)
    refused = kvp2p("restore", str(tmp_path / "b"), str(tmp_path / "again"))
    assert (refused.status, "does not match its digest" in refused.err) == (3, True)


def test_progress_is_shown_on_a_terminal(
    kvp2p: Run, directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Stderr, "isatty", lambda _: True)
    assert "copying" in kvp2p("backup", str(directory), str(tmp_path / "b")).err
    assert "restoring" in kvp2p("restore", str(tmp_path / "b"), str(tmp_path / "again")).err


def test_help_warns_of_secrets_and_data_loss(kvp2p: Run) -> None:
    assert "Keep it secret" in kvp2p("backup", "--help").out.decode()
    told = kvp2p("restore", "--help").out.decode()
    assert "WARNING: with --lead-alone" in told
    assert "The original node must not run" in told


# --- scrub


def spoil(directory: Path, key: bytes) -> None:
    """Flip a bit in the value of a system row."""
    with LmdbStore.open(directory / "store") as store, store.write() as writer:
        row = writer.row(SYSTEM_NAMESPACE, key)
        assert row is not None
        writer.tables.put(ROWS, SYSTEM_NAMESPACE + key, row[:-1] + bytes([row[-1] ^ 1]))


@pytest.mark.long
def test_scrub_of_an_undamaged_store_prints_what_it_read(kvp2p: Run, directory: Path) -> None:
    result = kvp2p("scrub", "--dir", str(directory))
    assert (result.status, result.out) == (0, b"")
    assert result.err == "7 rows and 7 log entries: no damage found.\n"
    document = kvp2p(
        "scrub", "--dir", str(directory), "--consistent", "--mib-per-second", "0", "--json"
    ).document
    assert document == {
        "damage": [],
        "damaged": 0,
        "rows": 7,
        "positions": 7,
        "not_compared": [],
        "repair": None,
    }


@pytest.mark.long
def test_scrub_names_the_damaged_row_and_exits_with_1(kvp2p: Run, directory: Path) -> None:
    spoil(directory, b"voters")
    result = kvp2p("scrub", "--dir", str(directory))
    assert result.status == 1
    assert (
        result.out.decode()
        == f"row\t{SYSTEM_NAMESPACE.hex()}/voters\ta row does not match its checksum\n"
    )
    assert "damage in 1 place" in result.err
    assert "Not repaired: the node does not run" in result.err
    asked_for_json = kvp2p("scrub", "--dir", str(directory), "--json")
    assert asked_for_json.status == 1
    (damage,) = asked_for_json.document["damage"]
    assert (damage["what"], damage["key"], damage["title"]) == ("row", "voters", "")


@pytest.mark.long
def test_scrub_reports_a_truncated_file_that_crashes_its_reader(
    kvp2p: Run, directory: Path
) -> None:
    os.truncate(directory / "store" / "data.mdb", 20_000)
    result = kvp2p("scrub", "--dir", str(directory))
    assert result.status == 1
    assert "the file is truncated or has damaged pages" in result.out.decode()
    document = kvp2p("scrub", "--dir", str(directory), "--json").document
    assert ([damage["what"] for damage in document["damage"]], document["rows"]) == (["file"], None)


@pytest.mark.long
def test_scrub_refuses_a_directory_without_a_store(
    kvp2p: Run, directory: Path, tmp_path: Path
) -> None:
    assert kvp2p("scrub", "--dir", str(tmp_path / "nothing")).status == 2
    (directory / "store" / "data.mdb").unlink()
    refused = kvp2p("scrub", "--dir", str(directory))
    assert (refused.status, "there is no store" in refused.err) == (3, True)
    assert kvp2p("scrub", "--dir", str(directory), "--mib-per-second", "-1").status == 2


def test_killed_scrub_is_not_reported_as_damage(
    kvp2p: Run, directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "python"
    program.write_text("#!/bin/sh\necho complaint >&2\nkill -KILL $$\n")
    program.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(program))
    result = kvp2p("scrub", "--dir", str(directory))
    assert result.status == 3
    assert "ended by SIGKILL before it was complete. complaint" in result.err


@pytest.mark.long
def test_scrub_shows_progress_on_a_terminal(
    kvp2p: Run, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Stderr, "isatty", lambda _: True)
    assert "scrubbing" in kvp2p("scrub", "--dir", str(directory)).err


@pytest.mark.long
def test_backup_to_stdout_makes_the_file_of_a_redirection_private(
    directory: Path, tmp_path: Path
) -> None:
    with (file := tmp_path / "backup").open("wb") as stdout:
        file.chmod(0o644)
        command = [sys.executable, "-m", "kvp2p", "backup", str(directory), "-"]
        subprocess.run(command, stdout=stdout, check=True)
    assert file.stat().st_mode & 0o777 == 0o600
