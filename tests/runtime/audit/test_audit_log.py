"""The audit log as a file: its lines, its rotation, and what happens when it is full."""

import fcntl
import json
import os
import resource
import select
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import structlog
from hypothesis import example, given
from hypothesis import strategies as st

from kvp2p.core.data.system_rows import Permission, Token
from kvp2p.core.errors import ConfigError, RequestError
from kvp2p.core.ids import AccountId
from kvp2p.core.limits import AUDIT_REFUSALS_PER_MINUTE_MAX, KEY_BYTES_MAX, TOKEN_NAME_CHARS_MAX
from kvp2p.runtime.audit import audit_log
from kvp2p.runtime.audit.audit_log import (
    AUDIT_BUFFER_BYTES_MAX,
    CREATE_NAMESPACE,
    CREATE_TOKEN,
    GET_KEY,
    LINE_BYTES_MAX,
    LIST_TOKENS,
    PUT_KEY,
    AuditLog,
    outcome_of,
)
from kvp2p.runtime.audit.outputs import FileOutput, StdoutOutput
from kvp2p.runtime.audit.settings import AuditSettings, parse_destination
from kvp2p.server.offline.data_directory import make_token
from tests.runtime.audit.logs import lines_of, opened
from tests.waiting import wait_until

ROOT = Path(__file__).resolve().parents[3]
LINES = 400  # of each process that writes
WRITER = """
import sys, time
from pathlib import Path
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.audit.audit_log import PUT_KEY
from kvp2p.runtime.audit.settings import AuditSettings
log = AuditLog(AuditSettings(), Path.cwd(), sys.argv[1])
for number in range(int(sys.argv[2])):
    log.record(PUT_KEY, "done", key=b"%d" % number)
    time.sleep(0.0005)
log.close()
"""


def token_named(name: str) -> Token:
    return Token(
        b"h" * 32, "1" * 16, name, AccountId(b"a" * 16), frozenset({Permission.READ}), None, 0, 0
    )


def test_line_says_who_did_what_with_which_outcome(tmp_path: Path) -> None:
    with opened(tmp_path) as log:
        log.record(
            PUT_KEY,
            "done",
            address="10.0.0.7",
            token=token_named("web"),
            namespace="ab" * 16,
            key="größe/ä\n".encode(),
            status=200,
        )
    (line,) = lines_of(tmp_path / "audit.log")
    assert line.pop("time").endswith("Z")
    assert line == {
        "node": "n1",
        "address": "10.0.0.7",
        "token_id": "1" * 16,
        "token_name": "web",
        "operation": "key.put",
        "namespace": "ab" * 16,
        "key": "größe/ä\n",
        "outcome": "done",
        "status": 200,
    }
    assert (tmp_path / "audit.log").stat().st_mode & 0o777 == 0o600


@pytest.mark.long
@given(
    st.binary(max_size=KEY_BYTES_MAX),
    st.text(max_size=600),
    st.text(max_size=TOKEN_NAME_CHARS_MAX),
    st.text(max_size=600),
)
@example(key=b"", namespace="𐀀" * 41, token_name="𐀀" * TOKEN_NAME_CHARS_MAX, subject="𐀀" * 81)
def test_line_is_short_ascii_json_whatever_the_names_are(
    key: bytes, namespace: str, token_name: str, subject: str
) -> None:
    lines: list[audit_log._Line] = []
    log = AuditLog(AuditSettings(), Path(), "n" * 63)
    vars(log)["_add"] = lines.append
    for logged_key in (key, b"\0" * KEY_BYTES_MAX):
        log.record(
            GET_KEY,
            "refused",
            address="2001:db8:ffff:ffff:ffff:ffff:ffff:ffff",
            token=token_named(token_name),
            namespace=namespace,
            key=logged_key,
            subject=subject,
            status=507,
        )
    log.record(GET_KEY, "refused", key=b"\0" * 8_000, status=401)
    for line, *_ in lines:
        assert len(line) <= LINE_BYTES_MAX
        assert line.isascii()
        assert line.count(b"\n") == 1
        assert line.endswith(b"\n")
        assert json.loads(line)["operation"] == "key.get"


@pytest.mark.parametrize("mark", ["kv_", "kvj_"], ids=["token", "join-token"])
def test_tokens_in_names_are_hidden(tmp_path: Path, mark: str) -> None:
    secret = make_token().replace("kv_", mark)
    with opened(tmp_path) as log:
        log.record(
            PUT_KEY,
            "done",
            token=token_named(f"for {secret}"),
            namespace=secret,
            key=f"a/{secret}/b".encode(),
            subject=f"{'x' * 60}{secret}",
        )
        log.record(PUT_KEY, "refused", key=b"k" * (KEY_BYTES_MAX - 40) + secret.encode())
    text = (tmp_path / "audit.log").read_text()
    assert secret[4:20] not in text
    assert lines_of(tmp_path / "audit.log")[0]["key"] == f"a/{mark}(hidden)/b"


@pytest.mark.long
@pytest.mark.parametrize("is_truncated", [False, True], ids=["renamed", "truncated"])
def test_file_is_rotated_while_several_processes_write(tmp_path: Path, is_truncated: bool) -> None:
    file = tmp_path / "audit.log"
    writers = [
        subprocess.Popen(
            [sys.executable, "-c", WRITER, name, str(LINES)],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
        )
        for name in ("a", "b", "c")
    ]
    rotated: list[Path] = []
    while any(writer.poll() is None for writer in writers):
        if not file.exists() or file.stat().st_size < 10_000:
            continue
        old = tmp_path / f"audit.log.{len(rotated)}"
        if is_truncated:
            old.write_bytes(file.read_bytes())
            os.truncate(file, 0)
        else:
            file.rename(old)
        rotated.append(old)
    assert len(rotated) > 3
    assert [writer.returncode for writer in writers] == [0, 0, 0]
    if is_truncated:  # the last line of a copy may be incomplete, because it was being written
        lines_of(file)
        return
    found = [
        (line["node"], int(line["key"])) for path in (*rotated, file) for line in lines_of(path)
    ]
    assert sorted(found) == [(name, number) for name in "abc" for number in range(LINES)]


def test_full_file_stops_only_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_log, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(audit_log, "AUDIT_BUFFER_BYTES_MAX", 1_000)
    file = tmp_path / "audit.log"
    with opened(tmp_path, bytes_max=4_096) as log:
        for number in range(100):
            log.record(PUT_KEY, "done", key=b"%d" % number)
            wait_until(lambda: not log._lines or log._failure)
        samples = log.samples()
        assert samples["kvp2p_audit_failing_processes"] == 1
        assert samples["kvp2p_audit_dropped_lines_total"] > 0
        assert "has reached bytes_max (4096)" in log._failure
        log.require_room()  # raises nothing: only the log has stopped
        assert 3_800 < file.stat().st_size <= 4_096
        written = len(lines_of(file))
        file.rename(tmp_path / "old")
        wait_until(lambda: not log._lines)
        kept = [int(line["key"]) for line in lines_of(file)]
        assert kept[0] == written, "the buffer has the lines after those that were written"
        assert kept == list(range(written, written + len(kept)))
        samples = log.samples()
        assert samples["kvp2p_audit_failing_processes"] == 0
        assert samples["kvp2p_audit_lines_total"] == written + len(kept)
        assert samples["kvp2p_audit_dropped_lines_total"] == 100 - written - len(kept)


def test_full_file_stops_changes_if_the_settings_say_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit_log, "RETRY_SECONDS", 0.01)
    file = tmp_path / "audit.log"
    file.write_bytes(b"{}\n" * 2_000)
    with opened(tmp_path, bytes_max=4_096, when_full="stop_writes") as log:
        wait_until(lambda: log._failure)  # it has tried to write its first line
        log.record(CREATE_TOKEN, "done", subject="kept")
        with pytest.raises(RequestError) as caught:
            log.require_room()
        assert caught.value.code == "audit_log_unavailable"
        log.record(LIST_TOKENS, "refused", status=401)
        os.truncate(file, 0)
        wait_until(lambda: not log._lines)
        log.require_room()
    assert [line["subject"] for line in lines_of(file)] == [f"process {os.getpid()}", "kept"]


@pytest.mark.long
def test_full_disk_leaves_no_incomplete_line(tmp_path: Path) -> None:
    limit = 10_000  # a limit on the file size has the same effect as a full disk
    done = subprocess.run(
        # Without -B, the limit would also cut the compiled modules that Python stores.
        [sys.executable, "-B", "-c", WRITER, "a", "200"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (limit, limit)),
        capture_output=True,
        text=True,
        check=True,
    )
    lines = lines_of(tmp_path / "audit.log")
    assert limit - 200 < (tmp_path / "audit.log").stat().st_size <= limit
    assert [int(line["key"]) for line in lines] == list(range(len(lines)))
    assert "audit_log_failed" in done.stdout
    assert f"lines={200 - len(lines)}" in done.stdout


def test_process_waits_while_another_one_writes_to_the_file(tmp_path: Path) -> None:
    output = FileOutput(tmp_path / "audit.log", 10_000)
    with (tmp_path / "audit.log").open("wb") as other, ThreadPoolExecutor(1) as thread:
        fcntl.flock(other, fcntl.LOCK_EX)
        written = thread.submit(output.write, [b"{}\n"])
        with pytest.raises(TimeoutError):
            written.result(0.05)
        fcntl.flock(other, fcntl.LOCK_UN)
        assert written.result(20) == 1
    output.close()


def test_failure_is_reported_once_a_minute_and_when_it_is_over(tmp_path: Path) -> None:
    now = 0.0
    log = AuditLog(AuditSettings(), tmp_path, "n1", lambda: now)

    def events() -> list[str]:
        with structlog.testing.capture_logs() as logs:
            log._report_failure()
        return [line["event"] for line in logs]

    assert events() == []
    log._error = "the disk is full"
    assert [events(), events()] == [["audit_log_failed"], []]
    now = 61.0
    assert events() == ["audit_log_failed"]
    log._error = ""
    assert [events(), events()] == [["audit_log_works_again"], []]


def test_changes_stop_when_half_of_the_buffer_is_used(tmp_path: Path) -> None:
    with opened(tmp_path, when_full="stop_writes") as log:
        log.require_room()
        log._buffered_bytes += AUDIT_BUFFER_BYTES_MAX // 2 + 1
        with pytest.raises(RequestError, match="cannot write its audit log"):
            log.require_room()


def test_changes_stop_while_a_write_to_the_file_does_not_return(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit_log, "WAIT_SECONDS_MAX", 0.05)
    with (tmp_path / "audit.log").open("ab") as holder:
        fcntl.flock(holder, fcntl.LOCK_EX)
        with opened(tmp_path, when_full="stop_writes") as log:
            wait_until(lambda: log.samples()["kvp2p_audit_failing_processes"])
            with pytest.raises(RequestError, match="cannot write its audit log"):
                log.require_room()
            fcntl.flock(holder, fcntl.LOCK_UN)
            wait_until(lambda: not log.samples()["kvp2p_audit_failing_processes"])
            log.require_room()


def test_buffer_is_limited(tmp_path: Path) -> None:
    with opened(tmp_path, to="file:/dev/full") as log:
        log._add(audit_log._Line(b"x" * AUDIT_BUFFER_BYTES_MAX, time.monotonic(), 0))
        log._add(audit_log._Line(b"y", time.monotonic(), 0))
        assert log.samples()["kvp2p_audit_dropped_lines_total"] == 1


def test_refused_attempts_cannot_fill_the_log(tmp_path: Path) -> None:
    now = 0.0
    log = AuditLog(AuditSettings(), tmp_path, "n1", lambda: now)
    for _ in range(1_000):
        log.record(LIST_TOKENS, "refused", status=401)
    log.record(CREATE_TOKEN, "done", status=201)
    now = 61.0
    log.record(LIST_TOKENS, "refused", status=403)
    log.close()
    lines = lines_of(tmp_path / "audit.log")
    assert len(lines) == AUDIT_REFUSALS_PER_MINUTE_MAX + 2
    assert lines[-2]["omitted_refusals"] == 1_000 - AUDIT_REFUSALS_PER_MINUTE_MAX
    assert "omitted_refusals" not in lines[-1]


def test_stdout_gets_whole_lines(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    reader, writer = os.pipe()
    with opened(tmp_path, to="stdout") as log:
        monkeypatch.setattr(log._output, "_descriptor", writer)
        for number in range(100):
            log.record(PUT_KEY, "done", key=b"%d" % number)
    os.close(writer)
    with os.fdopen(reader, "rb") as stream:
        assert [json.loads(line)["key"] for line in stream] == [
            str(number) for number in range(100)
        ]


def test_each_write_to_stdout_is_short_enough_for_a_pipe() -> None:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)  # keeps writes apart
    lines = [b"x" * 1_000 + b"\n"] * 10
    with ours, theirs:
        assert StdoutOutput(ours.fileno()).write(lines) == 10
        ours.shutdown(socket.SHUT_WR)
        pieces = list(iter(lambda: theirs.recv(1 << 16), b""))
    assert b"".join(pieces) == b"".join(lines)
    assert max(map(len, pieces)) <= select.PIPE_BUF


def test_blocked_pipe_does_not_delay_requests(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(audit_log, "CLOSE_SECONDS", 0.01)
    reader, writer = os.pipe()
    with opened(tmp_path, to="stdout") as log:
        monkeypatch.setattr(log._output, "_descriptor", writer)
        for _ in range(2_000):  # a pipe holds only 64 KiB
            log.record(PUT_KEY, "done", key=b"k")
        assert log.samples()["kvp2p_audit_lines_total"] < 2_000, "the pipe is still blocked"
    os.close(reader)  # now the write of the thread fails, and the thread ends
    assert log._thread is not None
    log._thread.join()
    os.close(writer)


@pytest.mark.parametrize(
    ("keys", "logged"), [("none", set()), ("writes", {PUT_KEY}), ("all", {GET_KEY, PUT_KEY})]
)
def test_settings_decide_which_operations_on_keys_are_logged(
    keys: str, logged: Any, tmp_path: Path
) -> None:
    with opened(tmp_path, keys=keys) as log:
        assert {operation for operation in (GET_KEY, PUT_KEY) if log.may_log(operation)} == logged
        assert log.may_log(CREATE_NAMESPACE, 201)
        assert not log.may_log(LIST_TOKENS, 200)
        assert log.may_log(LIST_TOKENS, 403)


def test_outcomes_distinguish_unknown_from_refused() -> None:
    statuses = (200, 204, 304, 401, 404, 412, 429, 500, 503, 504, 507)
    assert " ".join(map(outcome_of, statuses)) == (
        "done done done refused not_found refused refused unknown refused unknown refused"
    )


@pytest.mark.parametrize(
    "text", ["", "file:", "syslog:", "syslog:here", "syslog:h:0", "syslog:h:99999", "stdout:", "x"]
)
def test_invalid_destination_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="to must be"):
        parse_destination(text)


@pytest.mark.parametrize(
    "settings", [{"keys": "some"}, {"when_full": "panic"}, {"bytes_max": 1}, {"to": "no"}]
)
def test_invalid_settings_are_rejected(settings: dict[str, object]) -> None:
    with pytest.raises(ConfigError, match=f"{next(iter(settings))} must be"):
        AuditSettings(**settings)
