"""A wrangler that hangs, and a bug in the thread that watches workerd, are both reported."""

import socket
import sys
import threading
from pathlib import Path

import pytest

from kvp2p.client.tokens.sources import TokenSource
from kvp2p.net.addresses import URL_DEFAULT
from kvp2p.tools.failures import Failure
from kvp2p.tools.session import Session
from kvp2p.tools.workers import host, wrangler
from kvp2p.tools.workers.workerd import Workerd
from tests.waiting import WAIT_S


def test_build_that_hangs_ends_with_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wrangler, "_RUN_S_MAX", 0.2)
    with pytest.raises(Failure, match=r"wrangler has not ended within 0\.2 s"):
        wrangler._run(tmp_path, sys.executable, "-c", "import time; time.sleep(20)")


def test_watch_of_workerd_reports_a_bug_and_goes_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_gone_on = threading.Event()

    def check(checked: host.WorkerHost) -> None:
        if not checked.problem:
            raise LookupError("planted")
        has_gone_on.set()

    monkeypatch.setattr(host, "RESTART_PAUSE_S_MAX", 0)
    monkeypatch.setattr(host.WorkerHost, "_check_processes", check)
    with socket.socket() as listener:
        session = Session((URL_DEFAULT,), TokenSource("kv_secret"), as_json=False)
        watched = host.WorkerHost(
            Workerd("none", ""), listener, tmp_path, session, is_behind_proxy=False
        )
        with watched.running():
            assert has_gone_on.wait(WAIT_S)
    assert "planted" in watched.problem
