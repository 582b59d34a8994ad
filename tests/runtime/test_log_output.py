"""Which lines of the log `status` and the metrics repeat."""

import io
import logging

import pytest

from kvp2p.runtime import log_output
from kvp2p.runtime.log_output import logged_problems, problem_samples


def test_warnings_and_errors_are_reported_for_an_hour(monkeypatch: pytest.MonkeyPatch) -> None:
    logged_at: dict[str, float] = {}
    monkeypatch.setattr(log_output, "_logged_at", logged_at)
    monkeypatch.setattr(logging.root, "handlers", [])
    monkeypatch.setattr(logging.root, "level", logging.root.level)
    log_output.configure("info", "json", "node", io.StringIO())
    log = log_output.get_logger("kvp2p.test")
    log.info("serving")
    log.warning("handshake_refused")  # a stranger can cause it
    assert logged_problems(problem_samples()) == []
    log.warning("accept_failed")
    log.error("value_damaged")
    log.error("read_failed")
    assert logged_problems(problem_samples()) == ["accept_failed", "read_failed", "value_damaged"]
    logged_at["accept_failed"] -= 3_601
    assert logged_problems(problem_samples()) == ["read_failed", "value_damaged"]
