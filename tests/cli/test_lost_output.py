"""Output that cannot be written or encoded: messages, exit codes, and the fate of new tokens."""

import errno
import fcntl
import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvp2p.cli.main import _Command
from kvp2p.tools.failures import Failure
from kvp2p.tools.standard_streams import Stdout
from tests.cli.broken_outputs import DONE, FULL, closed_pipe, descriptor_replaced, full_disk
from tests.cli.command_tree import all_commands
from tests.cli.conftest import TOKEN
from tests.programs import KVP2P, output_of

Run = Callable[..., Any]
Node = Any
UNDONE = "kvp2p: nothing was created, because the result could not be printed: "


@contextmanager
def full_pipe() -> Iterator[int]:
    """Yield the non-blocking writing end of a pipe that is full, and that no program reads."""
    reader, writer = os.pipe()
    fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 4096)
    os.write(writer, bytes(4096))
    os.set_blocking(writer, False)
    yield writer
    os.close(reader)


def bad_descriptor() -> int:
    """Return a descriptor on which a write fails as on a closed one.

    Really closing stdout would give its number to the next socket of the fake node's thread.
    """
    return os.open(os.devnull, os.O_RDONLY)


def test_only_reading_commands_may_lose_output_without_a_message() -> None:
    reading = {
        " ".join(words)
        for words, command in all_commands()
        if isinstance(command, _Command) and command._listed.only_reads
    }
    groups = ("namespace", "account", "token", "member", "site", "edge", "join-token", "trust")
    assert reading == {
        *("serve", "config", "scrub", "get", "list", "export", "status", "sync", "run"),
        *("worker build", "worker serve"),
        *(f"{group} list" for group in groups),
        *("watch", "history", "token url", "token print", "deploy", "access", "completion", "wait"),
        *("cluster ca", "archive status", "archive verify", "bucket status"),
        *("outbox list", "outbox export", "local status"),
    }


@pytest.mark.parametrize(
    "line",
    ["export settings", "get settings k", "list settings --all", "list settings", "list --help"],
)
def test_reading_command_reports_a_full_disk_but_no_closed_pipe(
    kvp2p: Run, node: Node, line: str
) -> None:
    # The first write fails in the middle of a long output, or at the end of a short one.
    node.values = {b"%030d" % number: (b"v", None) for number in range(500)}
    node.values[b"k"] = (bytes(100_000), None)
    node.page_keys_max = 400
    with descriptor_replaced(1, full_disk()):
        result = kvp2p(*line.split())
    assert (result.status, result.err) == (5, f"kvp2p: cannot write to stdout: {FULL}\n")
    with descriptor_replaced(1, closed_pipe()):
        result = kvp2p(*line.split())
    assert (result.status, result.err) == (0, "")


@pytest.mark.parametrize(
    "line",
    [
        "put settings k v",
        "put settings k v --json",
        "delete settings k",
        "import settings - --json",
        "namespace create settings",
        pytest.param("account create shop", marks=pytest.mark.slow),
    ],
)
def test_change_whose_result_is_lost_exits_with_5(kvp2p: Run, node: Node, line: str) -> None:
    for stdout, reason in (
        (full_disk(), FULL),
        (closed_pipe(), "Broken pipe"),
        (bad_descriptor(), "Bad file descriptor"),
    ):
        node.values.clear()  # or the import would find nothing to change
        with descriptor_replaced(1, stdout):
            result = kvp2p(*line.split(), stdin=b'[{"key": "k", "value": "v"}]')
        assert (result.status, result.err.splitlines()[-1]) == (5, DONE + reason)
    assert len(node.writes()) == 3


def test_failure_keeps_its_exit_code_when_its_document_is_lost(kvp2p: Run, node: Node) -> None:
    node.refusal = (503, "no_leader", "nobody leads")
    with descriptor_replaced(1, full_disk()):
        result = kvp2p("put", "settings", "k", "v", "--json")
    assert result.status == 3
    assert result.err.splitlines()[0] == "kvp2p: nobody leads"


@pytest.mark.slow
def test_token_that_cannot_be_printed_is_revoked(kvp2p: Run, node: Node) -> None:
    create = ("token", "create", "web", "-p", "read")
    with descriptor_replaced(1, full_disk()):
        result = kvp2p(*create)
    assert (result.status, result.err) == (3, f"{UNDONE}{FULL}\n")
    assert node.writes() == [
        ("POST", "/admin/v1/tokens"),
        ("DELETE", f"/admin/v1/tokens/{'1' * 16}"),
    ]
    node.refuses_to_revoke = True
    with descriptor_replaced(1, closed_pipe()):
        result = kvp2p(*create, "--json")
    assert result.status == 5
    assert "the new token could neither be printed nor revoked: " in result.err
    assert f"Revoke it: kvp2p token revoke {'1' * 16}" in result.err


def test_ctrl_c_while_a_result_is_printed_counts_as_lost_output(
    kvp2p: Run, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    def select(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("kvp2p.tools.standard_streams.select", SimpleNamespace(select=select))
    with full_pipe() as stdout, descriptor_replaced(1, stdout):
        result = kvp2p("token", "create", "web", "-p", "read")
    assert (result.status, result.err) == (3, f"{UNDONE}interrupted\n")
    assert [method for method, _ in node.writes()] == ["POST", "DELETE"]
    with full_pipe() as stdout, descriptor_replaced(1, stdout):
        result = kvp2p("put", "settings", "k", "v")
    assert (result.status, result.err) == (5, f"{DONE}interrupted\n")


def test_token_is_revoked_if_its_file_cannot_be_closed(
    kvp2p: Run, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A network file system may report a full disk only when the file is closed."""

    def close_copy(stdout: Stdout) -> None:
        with stdout._errors_translated():
            raise OSError(errno.ENOSPC, FULL)

    monkeypatch.setattr(Stdout, "close_copy", close_copy)
    result = kvp2p("token", "create", "web", "-p", "read")
    assert (result.status, result.err) == (3, f"{UNDONE}{FULL}\n")
    assert [method for method, _ in node.writes()] == ["POST", "DELETE"]


def test_problem_found_by_status_or_scrub_decides_the_exit_code_of_lost_output(
    kvp2p: Run, node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.members = [{"name": "n1", "node_id": "1" * 32, "data_url": node.url}]
    node.says = {"takes_writes": False}
    monkeypatch.setattr("kvp2p.runtime.config.load_config", lambda _: None)
    damage = {"what": "row", "namespace": None, "key": None, "message": "a row is damaged"}
    monkeypatch.setattr(
        "kvp2p.cli.commands.backups._scrubbed", lambda _: iter([{"damage": damage}])
    )
    for line, status in (
        ("status", 6),
        ("status --json", 6),
        (f"scrub --dir {tmp_path}", 1),
        (f"scrub --dir {tmp_path} --json", 1),
    ):
        with descriptor_replaced(1, closed_pipe()):
            result = kvp2p(*line.split())
        assert result.status == status, line
        assert "could not be printed: Broken pipe" in result.err


def test_node_whose_token_cannot_be_printed_is_not_created(kvp2p: Run, tmp_path: Path) -> None:
    with descriptor_replaced(1, full_disk()):
        result = kvp2p("init", "--dir", str(tmp_path / "n1"), "--name", "n1")
    assert (result.status, result.err) == (3, f"{UNDONE}{FULL}\n")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("stderr", [full_disk, closed_pipe, bad_descriptor])
def test_lost_remarks_do_not_change_the_exit_code(stderr: Any, kvp2p: Run) -> None:
    with descriptor_replaced(2, stderr()):
        assert kvp2p("import", "settings", "-", stdin=b"[]").status == 0
    with descriptor_replaced(2, stderr()):
        assert kvp2p("no-such-command").status == 2


def test_full_non_blocking_pipe_delays_the_output(kvp2p: Run, node: Node) -> None:
    node.values = {b"k": (bytes(1_000_000), None)}
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    counting = subprocess.Popen(["wc", "-c"], stdin=reader, stdout=subprocess.PIPE)
    os.close(reader)
    with descriptor_replaced(1, writer):
        assert kvp2p("get", "settings", "k").status == 0
    assert counting.communicate(timeout=20)[0] == b"1000000\n"


def test_ctrl_c_ends_a_command_whose_reader_has_stopped_reading(kvp2p: Run) -> None:
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    with full_pipe() as stdout, descriptor_replaced(1, stdout):
        os.set_blocking(1, True)
        signal.setitimer(signal.ITIMER_REAL, 0.1)
        assert kvp2p("--version").status == 130


@pytest.mark.long
def test_arguments_and_output_are_utf_8_in_every_locale(node: Node) -> None:
    key = "é 😀"
    node.values = {key.encode(): ("ü".encode(), '{"half":"\\ud800"}')}
    # Python uses ASCII with these variables, as if the locale had no other characters.
    environment = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    environment |= {"PYTHONIOENCODING": "latin-1", "KVP2P_URL": node.url, "KVP2P_TOKEN": TOKEN}
    command = (*KVP2P, "export", "settings", "--prefix", "é")
    assert output_of(command, env=environment, encoding="utf-8") == (
        '[\n{"key": "é 😀", "value": "ü", "metadata": {"half": "\\ud800"}}\n]\n'
    )


def test_export_to_a_file_accepts_every_string(kvp2p: Run, node: Node, tmp_path: Path) -> None:
    node.values = {b"k": (b"v", '{"half":"\\ud800"}')}
    assert kvp2p("export", "settings", "--output", str(tmp_path / "dump")).status == 0
    assert json.loads((tmp_path / "dump").read_bytes())[0]["metadata"] == {"half": "\ud800"}


@pytest.mark.parametrize(
    "arguments",
    [
        ("namespace", "create", "\udcff"),
        ("export", "settings", "--prefix", "\udcff"),
        ("put", "settings", "k", "v", "--metadata", '"\udcff"'),
    ],
    ids=ascii,
)
def test_text_that_is_not_utf_8_is_refused(
    kvp2p: Run, node: Node, arguments: tuple[str, ...]
) -> None:
    result = kvp2p(*arguments)
    assert (result.status, node.writes()) == (2, [])
    assert "not valid" in result.err


def test_newline_follows_a_value_only_on_a_terminal(
    kvp2p: Run, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.values = {b"word": (b"dark", None), b"line": (b"dark\n", None), b"empty": (b"", None)}
    assert [kvp2p("get", "settings", key).out for key in ("word", "line")] == [b"dark", b"dark\n"]
    monkeypatch.setattr(Stdout, "isatty", lambda _: True)
    assert kvp2p("get", "settings", "word").out == b"dark\n"
    assert kvp2p("get", "settings", "line").out == b"dark\n"
    assert kvp2p("get", "settings", "empty").out == b""


def test_failure_keeps_its_exit_code_if_the_reader_of_its_json_has_gone(
    kvp2p: Run, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise Failure(1, "not_arrived", "nodes are missing", "", {"missing": ["till"] * 10_000})

    monkeypatch.setattr("kvp2p.tools.wait.PlannedWait.run", fail)
    with descriptor_replaced(1, closed_pipe()):
        assert kvp2p("wait", "settings", "--json").status == 1
