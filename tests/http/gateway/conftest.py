"""Fixtures for the tests of gateways."""

from math import inf

import pytest

from kvp2p.http.gateway.connection import pipeline


@pytest.fixture
def no_slow_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a pause of the test process from delaying a request, which would split merged writes."""
    monkeypatch.setattr(pipeline, "HTTP_SLOW_REQUEST_SECONDS", inf)
