"""The audit log sends valid syslog messages, over a unix socket and over UDP."""

import json
import os
import socket
from pathlib import Path

import pytest

from kvp2p.runtime.audit import audit_log
from kvp2p.runtime.audit.audit_log import CREATE_TOKEN, PUT_KEY
from tests.runtime.audit.logs import opened
from tests.runtime.audit.syslog_grammar import SyslogMessage, parse
from tests.waiting import wait_until


def received(server: socket.socket) -> SyslogMessage:
    server.settimeout(20)
    return parse(server.recv(65_536))


def test_messages_over_a_unix_socket_follow_the_grammar(short_tmp_path: Path) -> None:
    path = short_tmp_path / "log"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as server:
        server.bind(str(path))
        with opened(short_tmp_path, to=f"syslog:{path}") as log:
            log.record(PUT_KEY, "done", key="ä\n<1>".encode())
            log.record(CREATE_TOKEN, "refused", status=403)
            first, second = received(server), received(server)
    assert (first.facility, first.severity, second.severity) == (13, 6, 4)
    assert (first.application, first.process) == ("kvp2p", str(os.getpid()))
    assert (first.message_id, second.message_id) == ("key.put", "token.create")
    document = json.loads(first.text)
    assert document["key"] == "ä\n<1>"
    assert first.time.isoformat().replace("+00:00", "Z") == document["time"]


def test_messages_are_sent_over_udp(short_tmp_path: Path) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        port = server.getsockname()[1]
        with opened(short_tmp_path, to=f"syslog:127.0.0.1:{port}") as log:
            log.record(PUT_KEY, "done", key=b"k")
            assert json.loads(received(server).text)["key"] == "k"


def test_line_waits_while_the_syslog_server_restarts(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit_log, "RETRY_SECONDS", 0.01)
    path = short_tmp_path / "log"
    with opened(short_tmp_path, to=f"syslog:{path}", when_full="stop_writes") as log:
        log.record(PUT_KEY, "done", key=b"k")
        wait_until(lambda: log._failure)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as server:
            server.bind(str(path))
            assert [received(server).message_id for _ in range(2)] == ["log.begin", "key.put"]
            wait_until(lambda: not log._failure)
