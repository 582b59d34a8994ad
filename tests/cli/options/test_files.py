"""`-` in the place of a file: stdin, stdout, or a refusal, and never a file with that name."""

import inspect
import os
import pty
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, get_args

import pytest

from kvp2p.cli.options.files import file_or_dash, path_only
from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.replica import Replica
from tests.cli.command_tree import all_commands
from tests.programs import KVP2P
from tests.store.batches import NAMESPACES, write

Run = Callable[..., Any]
VALUES = {f"key {number}": os.urandom(30_000) for number in range(100)}  # more than a pipe holds


@pytest.fixture(autouse=True)
def no_file_named_dash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    yield
    assert not (tmp_path / "-").exists()


@pytest.fixture
def directory(tmp_path: Path) -> str:
    created = create_cluster(tmp_path / "n1", "n1")
    with LmdbStore.open(created.directory / "store") as store:
        write(store, CreateNamespace(NAMESPACES[0], created.account_id, "things"))
        for key, value in VALUES.items():
            write(store, Put(NAMESPACES[0], key.encode(), value))
    return str(created.directory)


def parameters() -> Iterator[tuple[str, inspect.Parameter]]:
    """Yield the parameters of all commands, each with the name of its command."""
    for _, command in all_commands():
        if command.callback is not None:
            for parameter in inspect.signature(command.callback, eval_str=True).parameters.values():
                yield str(command.name), parameter


@pytest.mark.long
def test_every_path_argument_decides_what_a_dash_means() -> None:
    parsers = [
        (f"{command} {parameter.name}", annotated[1].parser)
        for command, parameter in parameters()
        if (annotated := get_args(parameter.annotation)) and annotated[0] in (Path, Path | None)
    ]
    assert {"backup file", "get output", "recover directory"} < dict(parsers).keys()
    assert [name for name, parser in parsers if parser not in (file_or_dash, path_only)] == []


@pytest.mark.slow
@pytest.mark.long
def test_backup_goes_through_a_pipe_into_restore(directory: str) -> None:
    with subprocess.Popen([*KVP2P, "backup", directory, "-"], stdout=subprocess.PIPE) as backup:
        subprocess.run([*KVP2P, "restore", "-", "again"], stdin=backup.stdout, check=True)
    assert backup.returncode == 0
    with Replica(Path("again")) as replica:
        assert {key: replica.get("things", key) for key in VALUES} == VALUES


@pytest.mark.long
def test_backup_fails_if_its_reader_leaves_early(directory: str) -> None:
    with subprocess.Popen(
        [*KVP2P, "backup", directory, "-"], stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as backup:
        assert backup.stdout is not None
        assert backup.stderr is not None
        assert backup.stdout.read(13) == b"manifest.json"
        backup.stdout.close()
        assert b"the backup is incomplete" in backup.stderr.read()
    assert backup.returncode == 3


@pytest.mark.long
def test_backup_on_stdin_is_exported_and_refused_if_it_is_incomplete(
    kvp2p: Run, directory: str
) -> None:
    made = kvp2p("backup", directory, "-")
    assert made.err.startswith("Wrote to stdout: node n1")
    exported = kvp2p("export", "things", "--from-backup", "-", "--output", "-", stdin=made.out)
    assert [entry["key"] for entry in exported.document] == sorted(VALUES)
    for length in (0, 600, len(made.out) // 2):
        refused = kvp2p("restore", "-", "again", stdin=made.out[:length])
        assert (refused.status, "stdin is " in refused.err) == (3, True)
        assert not Path("again").exists()


def test_backup_is_not_mixed_with_json_and_not_shown_on_a_terminal(
    kvp2p: Run, directory: str
) -> None:
    result = kvp2p("backup", directory, "-", "--json")
    assert (result.status, "remove --json" in result.err) == (2, True)
    ours, theirs = pty.openpty()
    before = os.dup(1)
    try:
        os.dup2(theirs, 1)
        result = kvp2p("backup", directory, "-")
    finally:
        os.dup2(before, 1)
        for descriptor in (before, ours, theirs):
            os.close(descriptor)
    assert (result.status, "stdout is a terminal" in result.err) == (2, True)


def test_value_goes_to_stdout_for_a_dash_and_to_a_file_for_dot_slash_dash(
    kvp2p: Run, node: Any
) -> None:
    node.values = {b"k": (b"v", None)}
    assert kvp2p("get", "settings", "k", "--output", "-").out == b"v"
    assert kvp2p("get", "settings", "k", "--output", "./-").out == b""
    assert kvp2p("put", "settings", "copy", "--file", "./-", stdin=b"other").status == 0
    assert node.values[b"copy"] == (b"v", None)
    Path("-").unlink()


@pytest.mark.parametrize(
    "command",
    [
        "init --dir - --name n1",
        "init --dir n1 --name n1 --master-key file:-",
        "restore backup -",
        "dev -",
        "--ca-file - status",
    ],
)
def test_dash_is_refused_where_a_stream_cannot_be_used(kvp2p: Run, command: str) -> None:
    result = kvp2p(*command.split())
    assert (result.status, "stdin" in result.err) == (2, True)
