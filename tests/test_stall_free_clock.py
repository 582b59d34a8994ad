"""The clock of the tests counts computing and sleeping, but not stalls."""

import time

import pytest

from kvp2p.http import pause_detector
from tests.stall_free_clock import StallFreeClock, stall_free_clock


def test_stall_counts_only_if_the_loop_wanted_to_sleep() -> None:
    clock = StallFreeClock()
    began = clock.current_time()
    computed_s = time.process_time()
    time.sleep(0.1)
    after_stall = clock.current_time()
    assert after_stall - began < 0.05 + time.process_time() - computed_s
    time.sleep(clock.deadline_to_sleep_time(after_stall + 0.1))
    assert clock.current_time() - after_stall >= 0.099


def test_time_of_computing_counts_in_full() -> None:
    clock = StallFreeClock()
    began = clock.current_time()
    ends_at = time.thread_time() + 0.1
    while time.thread_time() < ends_at:
        pass
    assert clock.current_time() - began >= 0.099


def test_name_that_a_test_patches_too_gets_its_value_back() -> None:
    before = pause_detector.PAUSE_SECONDS_MIN
    with pytest.MonkeyPatch.context() as test_patches, stall_free_clock(test_patches):
        test_patches.setattr(pause_detector, "PAUSE_SECONDS_MIN", 30)
    assert before == pause_detector.PAUSE_SECONDS_MIN
