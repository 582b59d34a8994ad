"""The exponential back-off."""

import pytest

from kvp2p.core.backoff import next_wait, nth_wait


@pytest.mark.parametrize(("previous", "expected"), [(0, 3), (3, 6), (6, 10), (10, 10)])
def test_wait_begins_with_the_first_and_doubles_up_to_the_longest(previous, expected):
    assert next_wait(previous, first=3, longest=10) == expected


@pytest.mark.parametrize(("failures", "expected"), [(0, 0.5), (1, 1.0), (3, 4.0), (10**12, 5.0)])
def test_wait_follows_from_any_number_of_failures(failures, expected):
    assert nth_wait(failures, first=0.5, longest=5.0) == expected
