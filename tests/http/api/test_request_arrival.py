"""The api process notices when it was paused. Time that it spends computing does not count as a
pause.
"""

import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from kvp2p.http.api.app import Api
from kvp2p.http.pause_detector import PAUSE_SECONDS_MIN
from kvp2p.runtime.config import NodeConfig


def test_parsing_for_seconds_does_not_count_as_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.http.pause_detector.PAUSE_SECONDS_MIN", PAUSE_SECONDS_MIN)
    passed_ns = computed_ns = 0
    monkeypatch.setattr("kvp2p.net.clocks.MonotonicClock.with_sleep_ns", lambda _: passed_ns)
    monkeypatch.setattr(time, "thread_time_ns", lambda: computed_ns)
    nothing = cast("Any", SimpleNamespace())
    pauses = Api(
        nothing, nothing, NodeConfig(directory=Path("/n1")), nothing, nothing, nothing
    ).pauses
    passed_ns = computed_ns = 10_000_000_000
    pauses.check()
    assert pauses.ended_at < 0
    passed_ns += 10_000_000_000
    pauses.check()
    assert pauses.ended_at > 0
