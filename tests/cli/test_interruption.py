"""Ctrl-C and failing proxies: how the command line reports writes without an answer."""

import _thread
import array
import fcntl
import json
import os
import signal
import subprocess
import sys
import termios
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from kvp2p import Client
from kvp2p.cli.main import main
from kvp2p.tools.standard_streams import parts_of
from tests.programs import KVP2P
from tests.waiting import WAIT_S, wait_until

Run = Callable[..., Any]
Node = Any
TOKEN = "kv_secret"


def interrupted(
    node: Node,
    *arguments: str,
    stdin: int = subprocess.DEVNULL,
    is_due: Callable[[], bool] | None = None,
) -> tuple[int, bytes, str]:
    """Run a command, and press Ctrl-C when `is_due` returns true (default: when the node stops
    answering). Return exit code, stdout and stderr.
    """
    process = subprocess.Popen(
        [*KVP2P, *arguments],
        stdin=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**os.environ, "KVP2P_URL": node.url, "KVP2P_TOKEN": TOKEN},
    )
    wait_until(is_due or node.is_silent.is_set)
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=20)
    return process.returncode, out, err.decode()


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        ("put", "settings", "k", "v"),
        ("delete", "settings", "k"),
        ("namespace", "create", "settings"),
        ("namespace", "delete", "settings", "--yes"),
        ("token", "create", "web", "-p", "read"),
        ("token", "revoke", "3f2a9c0d11e84b57"),
    ],
    ids=" ".join,
)
@pytest.mark.long
def test_interrupted_write_exits_with_4_if_it_was_sent(
    node: Node, arguments: tuple[str, ...]
) -> None:
    node.writes_answered_max = 0
    status, out, err = interrupted(node, *arguments)
    assert (status, out) == (4, b"")
    assert "the write may or may not have been applied: interrupted before the answer came" in err
    assert "check with `kvp2p get --linearizable`" in err


@pytest.mark.slow
def test_interrupted_write_exits_with_130_if_it_was_not_sent(node: Node) -> None:
    reader, writer = os.pipe()
    os.write(writer, b"half of a value")

    def has_read() -> bool:
        left = array.array("i", [0])
        fcntl.ioctl(reader, termios.FIONREAD, left)
        return left[0] == 0

    status, out, err = interrupted(node, "put", "settings", "k", stdin=reader, is_due=has_read)
    os.close(reader)
    os.close(writer)
    assert (status, out) == (130, b"")
    assert "Traceback" not in err
    assert node.writes() == []


@pytest.mark.long
@pytest.mark.parametrize(
    ("typed", "expected"), [(b"\x03", 130), (b"\x04", 3), (b"n\n", 3), (b"y\n", 0)]
)
def test_namespace_is_deleted_only_after_the_answer_yes(
    node: Node, typed: bytes, expected: int
) -> None:
    ours, theirs = os.openpty()
    process = subprocess.Popen(
        [*KVP2P, "namespace", "delete", "settings"],
        stdin=theirs,
        stdout=subprocess.PIPE,
        stderr=theirs,
        env={**os.environ, "KVP2P_URL": node.url, "KVP2P_TOKEN": TOKEN},
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),  # noqa: PLW1509  no threads in the child
    )
    os.close(theirs)
    said = b""
    while b"[y/N]:" not in said:
        said += os.read(ours, 1024)
    os.write(ours, typed)
    out, _ = process.communicate(timeout=20)
    with suppress(OSError):  # when the command has ended, reading its terminal raises an error
        while more := os.read(ours, 1024):
            said += more
    os.close(ours)
    assert (process.returncode, out) == (expected, b"")
    assert b"Traceback" not in said
    assert len(node.writes()) == (expected == 0)


@pytest.mark.slow
@pytest.mark.parametrize("parallel", [1, 5])
@pytest.mark.long
def test_interrupted_import_reports_its_progress(node: Node, tmp_path: Path, parallel: int) -> None:
    node.writes_answered_max = 20
    large = "v" * 40_000  # each takes a request
    file = tmp_path / "bulk.json"
    file.write_text(json.dumps([{"key": f"k{number:03}", "value": large} for number in range(100)]))
    status, out, err = interrupted(
        node, "import", "settings", str(file), "--parallel", str(parallel), "--json"
    )
    assert status == 4
    told = json.loads(out)
    # With several writes in flight, Ctrl-C may come before an answer that the node has already
    # sent. This write then counts as unknown.
    begun = told["acked"] + told["unknown"]
    assert (told["total"], told["refused"]) == (100, 0)
    assert 20 - parallel < told["acked"] <= 20
    assert 1 <= told["unknown"] <= parallel
    assert told["not_begun"] == 100 - begun
    assert told["last_key"] == f"k{begun - 1:03}"
    assert told["error"]["code"] == "interrupted"
    assert f"{told['acked']} of 100 done, 0 refused, {told['unknown']} unknown" in err
    assert f"The last key that was sent: {told['last_key']}" in err


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_import_starts_no_more_writes(
    kvp2p: Run, node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    file = tmp_path / "bulk.json"
    file.write_text(json.dumps([{"key": f"k{index}", "value": "v"} for index in range(5_000)]))
    batches = []

    def put_many(_client: Client, _namespace: str, puts: list[object]) -> None:
        batches.append(puts)
        if len(batches) == 3:
            os.kill(os.getpid(), number)
            node.is_over.wait(30)

    monkeypatch.setattr(Client, "put_many", put_many)
    result = kvp2p("import", "settings", str(file), "--json", "--parallel", "1")
    told = result.document
    assert (result.status, told["refused"], told["error"]["code"]) == (4, 0, "interrupted")
    assert (told["acked"], told["unknown"], told["not_begun"]) == (2_000, 1_000, 2_000)
    assert len(batches) == 3


@pytest.mark.slow
@pytest.mark.parametrize("status", [200, 500, 502, 503, 504])
@pytest.mark.parametrize(
    "arguments",
    [
        ("token", "create", "web", "-p", "read"),
        ("token", "revoke", "3f2a9c0d11e84b57"),
    ],
    ids=repr,
)
def test_error_page_of_a_proxy_leaves_a_token_write_unknown(
    arguments: Any, kvp2p: Run, node: Node, status: int
) -> None:
    node.page = (status, b"<html>Bad Gateway</html>")
    result = kvp2p(*arguments)
    assert (result.status, result.out) == (4, b"")
    assert f"answered {status}, but not like a kvp2p node" in result.err


@pytest.mark.parametrize("status", [502, 503, 504])
def test_error_page_of_a_proxy_leaves_a_key_write_unknown(
    kvp2p: Run, node: Node, status: int
) -> None:
    node.page = (status, b"<html>Bad Gateway</html>")
    assert kvp2p("put", "settings", "k", "v").status == 4
    assert kvp2p("delete", "settings", "k").status == 4
    assert kvp2p("namespace", "delete", "settings", "--yes").status == 4


def test_json_of_another_program_leaves_a_token_write_unknown(kvp2p: Run, node: Node) -> None:
    node.page = (200, b'{"ok": true}')
    result = kvp2p("token", "create", "web", "-p", "read")
    assert (result.status, result.out) == (4, b"")
    assert "not from a kvp2p node" in result.err


@pytest.mark.parametrize(
    "arguments",
    [("namespace", "delete", "settings"), ("put", "settings", "k"), ("import", "settings", "-")],
    ids=" ".join,
)
def test_ctrl_c_that_interrupts_no_system_call_ends_the_wait_for_stdin(
    node: Node, monkeypatch: pytest.MonkeyPatch, arguments: tuple[str, ...]
) -> None:
    """A signal that arrives just before `read` only sets a flag, as `interrupt_main` does."""
    ours, theirs = os.openpty()
    has_ended, was_stuck = threading.Event(), threading.Event()
    command = threading.get_ident()

    def press_ctrl_c() -> None:
        deadline = time.monotonic() + 20
        while time.monotonic() < deadline and not has_ended.wait(0.01):
            if sys._current_frames()[command].f_code is parts_of.__code__:
                _thread.interrupt_main()
                break
        if not has_ended.wait(WAIT_S):
            was_stuck.set()
            os.write(ours, b"\x04")  # Ctrl-D ends the command, so that the test fails

    monkeypatch.setenv("KVP2P_URL", node.url)
    monkeypatch.setenv("KVP2P_TOKEN", TOKEN)
    monkeypatch.setattr(sys, "argv", ["kvp2p", *arguments])
    user = threading.Thread(target=press_ctrl_c)
    with os.fdopen(theirs) as terminal, os.fdopen(ours):
        monkeypatch.setattr(sys, "stdin", terminal)
        user.start()
        with pytest.raises(SystemExit) as ended:
            main()
        has_ended.set()
        user.join()
    assert (ended.value.code, was_stuck.is_set(), node.writes()) == (130, False, [])


def test_page_of_another_program_is_not_taken_for_a_value(kvp2p: Run, node: Node) -> None:
    node.page = (200, b"<html>Sign in</html>")
    result = kvp2p("get", "settings", "page")
    assert (result.status, result.out) == (3, b"")
    assert "not from a kvp2p node" in result.err


def test_error_page_with_403_leaves_the_outcome_unknown(kvp2p: Run, node: Node) -> None:
    node.page = (403, b"<html>Forbidden</html>")
    result = kvp2p("token", "create", "web", "-p", "read")
    assert result.status == 4
    assert "answered 403, but not like a kvp2p node" in result.err
