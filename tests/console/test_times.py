"""A time that is copied from the console means the same moment to a command on any machine."""

from contextlib import closing

import pytest
from playwright.sync_api import Browser

from kvp2p.tools.times import parse_time
from scripts.programs.cluster.node import Node

pytestmark = pytest.mark.long

NOON_MS = 1_772_366_400_000  # 2026-03-01T12:00:00Z


@pytest.mark.parametrize(
    ("zone", "text"),
    [
        ("America/Los_Angeles", "2026-03-01 04:00:00-08:00"),
        ("Asia/Kolkata", "2026-03-01 17:30:00+05:30"),
    ],
)
def test_time_has_its_offset_from_utc(browser: Browser, node: Node, zone: str, text: str) -> None:
    with closing(browser.new_context(ignore_https_errors=True, timezone_id=zone)) as context:
        (page := context.new_page()).goto(f"{node.url}/console/")
        script = "async (ms) => (await import('./format.js')).dateTime(ms)"
        assert page.evaluate(script, NOON_MS) == text
    assert parse_time(text, 0) == NOON_MS
