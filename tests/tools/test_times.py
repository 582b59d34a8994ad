"""Times that a user types, and times that a command prints."""

import time
from collections.abc import Callable, Iterator

import pytest

from kvp2p.schema.status.wording import format_time
from kvp2p.tools.failures import USAGE, Failure
from kvp2p.tools.times import parse_time

NOON_MS = 1_772_366_400_000  # 2026-03-01T12:00:00Z


@pytest.fixture(autouse=True)
def set_zone() -> Iterator[Callable[[str], None]]:
    """Put this process into UTC, and yield a function that changes its zone."""
    with pytest.MonkeyPatch.context() as patch:

        def set_to(zone: str) -> None:
            patch.setenv("TZ", zone)
            time.tzset()

        set_to("UTC0")
        yield set_to
    time.tzset()


@pytest.mark.parametrize(
    ("text", "after_noon_ms"),
    [
        ("now", 0),
        ("10 minutes ago", -600_000),
        (" 1 Hour ago ", -3_600_000),
        ("90s ago", -90_000),
        ("1.5 days ago", -129_600_000),
        ("2026-03-01T12:00:00Z", 0),
        ("2026-03-01T12:00:00.007Z", 7),
        ("2026-03-01 12:01", 60_000),
        ("2026-03-01 12:00:01 UTC", 1_000),
        ("2026-03-01T14:00:00+02:00", 0),
        ("2026-03-01", -43_200_000),
    ],
)
def test_time_is_relative_or_in_iso_8601(text: str, after_noon_ms: int) -> None:
    assert parse_time(text, NOON_MS) == NOON_MS + after_noon_ms


@pytest.mark.parametrize(
    "text",
    [
        "",
        "yesterday",
        "10 minutes",
        "3 moons ago",
        "20260301",
        "2026-02-30",
        "12:00",
        "2026-03-01+02:00",
    ],
)
def test_invalid_time_gets_examples(text: str) -> None:
    with pytest.raises(Failure, match=r"'10 minutes ago'.* 2026-03-01T12:00:00Z") as raised:
        parse_time(text, NOON_MS + 5)
    assert raised.value.status == USAGE


@pytest.mark.parametrize("text", ["99999 weeks ago", "0001-01-01T00:00+05:00"])
def test_time_before_1970_is_refused(text: str) -> None:
    with pytest.raises(Failure, match="before 1970"):
        parse_time(text, NOON_MS)


def test_time_needs_a_zone_only_while_the_machine_differs_from_utc(
    set_zone: Callable[[str], None],
) -> None:
    set_zone("GMT0BST,M3.5.0/1,M10.5.0")  # London
    assert parse_time("2026-03-01 12:00", 0) == NOON_MS
    for text in ("2026-07-01", "2026-10-25 01:30"):  # the clock shows the second one twice
        with pytest.raises(Failure, match=r":00\+01:00 for the time of this .*:00Z for UTC"):
            parse_time(text, NOON_MS)
    assert parse_time("2026-07-01 01:00+01:00", 0) == parse_time("2026-07-01 00:00 UTC", 0)


def test_printed_time_is_parsed_to_the_same_millisecond() -> None:
    assert format_time(NOON_MS + 1) == "2026-03-01T12:00:00.001Z"
    assert parse_time(format_time(NOON_MS + 1), 0) == NOON_MS + 1
