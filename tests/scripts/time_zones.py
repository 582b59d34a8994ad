"""Time zones for tests that depend on the hour of the day."""

import time


def zone_with_midnight_at(unix_s: float) -> str:
    """Return a value for TZ. With it, a day does not end in the middle of a test."""
    return time.strftime("SHOP+%H:%M:%S", time.gmtime(unix_s))
