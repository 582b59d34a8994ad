"""`kvp2p export --from-backup`, with backups of a real node that has stopped."""

import errno
import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from kvp2p.server.offline.backup import make_backup
from kvp2p.store.reads.replica import Replica
from kvp2p.tools.standard_streams import Stderr
from tests.system.cluster.rig import kvp2p_at, running_cluster

pytestmark = pytest.mark.long

Run = Callable[..., Any]

ENTRIES = [
    *({"key": f"many/{number}", "value": str(number)} for number in range(1_010)),  # over a page
    {"key": "empty", "value": ""},
    {"key": "binary", "value": "/wAB", "base64": True, "metadata": {"é": [1.5, None]}},
    {"key": "large", "value": "0123456789" * 60_000},  # three chunks
    {"key": "é" * 256, "value": "the longest key"},
    {"key": "session", "value": "ends", "expiration_ttl": 3_600},
    {"key": "deleted", "value": "gone"},
]


class Backups(NamedTuple):
    """Two backups of the same data, and what `export` printed while the node ran."""

    plain: str
    encrypted: str
    master_key: Path
    namespace_id: str
    exported: bytes


@pytest.fixture(scope="module")
def backups(tmp_path_factory: pytest.TempPathFactory) -> Backups:
    folder = tmp_path_factory.mktemp("backups")
    key, entries = folder / "master.key", folder / "entries.json"
    key.touch(mode=0o600)
    key.write_text(secrets.token_hex(32))
    entries.write_text(json.dumps(ENTRIES))
    with running_cluster(1) as cluster:
        node = cluster.directory / "n1"
        created = json.loads(
            kvp2p_at(cluster.node("n1"), "namespace", "create", "settings", "--json").stdout
        )
        kvp2p_at(cluster.node("n1"), "import", "settings", str(entries))
        kvp2p_at(cluster.node("n1"), "delete", "settings", "deleted")
        exported = kvp2p_at(cluster.node("n1"), "export", "settings").stdout.encode()
        make_backup(node, folder / "plain")
        # Run these as programs, because a process remembers the master keys that it has read.
        kvp2p_at(
            cluster.node("n1"),
            "encrypt",
            "--dir",
            str(node),
            "--master-key",
            f"file:{key}",
            status=9,
        )
        kvp2p_at(cluster.node("n1"), "backup", str(node), str(folder / "encrypted"))
    moved = key.rename(folder / "moved.key")
    return Backups(str(folder / "plain"), str(folder / "encrypted"), moved, created["id"], exported)


@pytest.fixture(autouse=True)
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory for temporary files."""
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    return tmp_path / "tmp"


@pytest.mark.exhaustive
def test_backup_gives_the_same_text_as_the_running_node(
    run_command: Run, backups: Backups, temporary: Path
) -> None:
    assert len(json.loads(backups.exported)) == len(ENTRIES) - 1
    for name in ("settings", backups.namespace_id):
        result = run_command("export", name, "--from-backup", backups.plain)
        assert (result.status, result.out) == (0, backups.exported)
        assert result.err.startswith("Backup of node n1, as of 2")
        assert result.err.endswith(f"\n{len(ENTRIES) - 1} keys\n")
    assert list(temporary.iterdir()) == []


def test_prefix_selects_keys_and_expired_ones_stay(
    run_command: Run, backups: Backups, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tomorrow = time.time() + 86_400
    monkeypatch.setattr(Replica, "_leader_time_from_file", lambda *_: tomorrow)
    arguments = ("export", "settings", "--from-backup", backups.plain, "--prefix")
    assert run_command(*arguments, "s", "-o", str(tmp_path / "s.json")).out == b""
    (entry,) = json.loads((tmp_path / "s.json").read_text())
    assert (entry["key"], entry["expiration"] < tomorrow) == ("session", True)
    assert run_command(*arguments, "unknown").out == b"[]\n"


def test_encrypted_backup_needs_the_right_master_key(
    run_command: Run, backups: Backups, temporary: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WRONG_KEY", secrets.token_hex(32))
    arguments = ("export", "settings", "--from-backup", backups.encrypted)
    for options, reason in [
        ((), "needs the master key"),
        (("environment:WRONG_KEY",), "is not the key"),
    ]:
        result = run_command(*arguments, *(f"--master-key={option}" for option in options))
        assert (result.status, result.out) == (3, b"")
        assert f"{backups.encrypted} is encrypted" in result.err
        assert reason in result.err
        assert "Say with --master-key" in result.err
    monkeypatch.chdir(backups.master_key.parent)
    result = run_command(*arguments, "--master-key", "file:moved.key")
    assert (result.status, result.out) == (0, backups.exported)
    assert list(temporary.iterdir()) == []


def test_unknown_namespace_lists_those_of_the_backup(
    run_command: Run, backups: Backups, tmp_path: Path
) -> None:
    output = tmp_path / "kept.json"
    output.write_text("old")
    result = run_command("export", "flags", "--from-backup", backups.plain, "-o", str(output))
    assert (result.status, output.read_text()) == (1, "old")
    assert f"there is no namespace 'flags' in {backups.plain}" in result.err
    assert f"It has settings ({backups.namespace_id})." in result.err


def test_unusable_file_prints_nothing_and_says_why(
    run_command: Run, backups: Backups, tmp_path: Path, temporary: Path
) -> None:
    whole = Path(backups.plain).read_bytes()
    (tmp_path / "json").write_bytes(backups.exported)
    (tmp_path / "short").write_bytes(whole[: len(whole) // 2])
    (tmp_path / "changed").write_bytes(whole.replace(b"the longest key", b"the longest kex"))
    for name, status, reason in [
        ("missing", 2, "missing: No such file"),
        ("json", 3, "is not a kvp2p backup"),
        ("short", 3, "is damaged or incomplete"),
        ("changed", 3, "does not match its digest"),
    ]:
        result = run_command("export", "settings", "--from-backup", str(tmp_path / name))
        assert (result.status, result.out, reason in result.err) == (status, b"", True), result.err
    assert list(temporary.iterdir()) == []


def test_full_temporary_directory_is_named(
    run_command: Run, backups: Backups, temporary: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_descriptor: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", fail)
    result = run_command("export", "settings", "--from-backup", backups.plain)
    assert result.status == 3
    assert f"cannot be unpacked in {temporary}: No space left on device. Set TMPDIR" in result.err


def test_options_that_do_not_fit_together_are_wrong_usage(
    run_command: Run, backups: Backups
) -> None:
    for options, reason in [
        (("--from-backup", backups.plain, "--url", "http://127.0.0.1:1"), "asks no node"),
        (("--from-backup", backups.plain, "-o", backups.plain), "would replace the backup"),
        (("--from-archive", "file:///a", "--key", "file:k", "-o", "k"), "would replace the key"),
        (("--master-key", "file:key"), "only for --from-backup"),
    ]:
        result = run_command("export", "settings", *options)
        assert (result.status, reason in result.err) == (2, True)


def test_terminal_shows_progress_beside_an_unchanged_output(
    run_command: Run, backups: Backups, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Stderr, "isatty", lambda _: True)
    result = run_command("export", "settings", "--from-backup", backups.plain)
    assert result.out == backups.exported
    assert "unpacking" in result.err
    assert f"{len(ENTRIES) - 1}/{len(ENTRIES) - 1}" in result.err


@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGHUP])
def test_signal_leaves_no_unpacked_copy(
    backups: Backups, temporary: Path, ending: signal.Signals
) -> None:
    # The command for the master key runs when the backup is unpacked.
    key = f"--master-key=command:kill -{ending.value} $PPID"
    options = ("--from-backup", backups.encrypted, key, "-o", str(temporary / "out.json"))
    done = subprocess.run(
        [Path(sys.executable).with_name("kvp2p"), "export", "settings", *options],
        env=os.environ | {"TMPDIR": str(temporary)},
        preexec_fn=lambda: signal.signal(ending, signal.SIG_DFL),  # nohup may have ignored it
        check=False,
    )
    assert (list(temporary.iterdir()), done.returncode) == ([], 128 + ending)
