"""Fixtures for the tests of links."""

import math

import pytest

from kvp2p.core.wire import send_window
from kvp2p.net.members import pacing


@pytest.fixture
def fast_line(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let links act as on a line that has proved fast, so that only their credit limits them."""
    monkeypatch.setattr(send_window, "WINDOW_BYTES_MIN", 1 << 40)
    monkeypatch.setattr(pacing, "_SLOW_NS", math.inf)
