"""Which connection ends when all places are taken."""

import math

import pytest

from kvp2p.core.places import Places


@pytest.mark.parametrize("patience_seconds", [0, 2, math.inf])
@pytest.mark.parametrize(
    ("flood", "honest"),
    [
        ("10.0.0.1", "10.0.0.2"),
        ("::ffff:10.0.0.1", "::ffff:10.0.0.2"),
        ("2001:db8::1", "2001:db8::2"),
        ("2001:db8::{:x}", "2001:db8:0:1::1"),
        ("2001:db8:0:{:x}::1", "2001:db8:1::1"),
        ("fe80::{:x}%eth0", "10.0.0.2"),
    ],
)
def test_flood_neither_blocks_nor_ends_the_connections_of_others(
    flood: str, honest: str, patience_seconds: float
) -> None:
    places = Places[int](8, patience_seconds)
    assert [places.take(number, flood.format(number)) for number in range(8)] == [None] * 8
    losers = [places.take(-number, honest) for number in range(1, 5)]
    losers += [places.take(number, flood.format(number), number) for number in range(8, 40)]
    assert all(loser is not None and loser >= 0 for loser in losers)
    assert len(places) == 8


@pytest.mark.parametrize("address", ["10.0.0.1", "10.0.0.{}"])
def test_connection_keeps_its_place_against_equals_for_a_time(address: str) -> None:
    places = Places[int](2, patience_seconds=3)
    losers = [places.take(second, address.format(second), second) for second in range(4)]
    assert losers == [None, None, 2, 0]


def test_only_recent_places_that_a_link_still_has_are_counted() -> None:
    places = Places[int](9)
    for second in range(4):
        places.take(second, f"2001:db8::{second}", second)
    places.take(4, "2001:db8:0:1::1", 4)
    places.release(3)
    assert places.count_since("2001:db8::99", 0.5) == 2
