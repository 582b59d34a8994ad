"""Fixtures for the tests of the api process."""

import pytest


@pytest.fixture(autouse=True)
def _ignore_short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the API ignore pauses of less than a minute. Normally it refuses writes after its process
    was paused for some seconds. On a busy machine, that can happen to the process of the tests.
    """
    monkeypatch.setattr("kvp2p.http.pause_detector.PAUSE_SECONDS_MIN", 60)
