"""Times that a user types, such as '10 minutes ago'.

Decides: a time without a zone is accepted only if this machine's zone and UTC agree about it. The
user may have read it from a clock on the wall, or from a log in UTC.
Keeps true: `parse_time` accepts what `format_time` returns, and loses no millisecond.
In and out: text in, unix milliseconds out.
"""

import re
import time
from datetime import UTC, datetime, timedelta
from fractions import Fraction
from typing import Final

from kvp2p.schema.status.wording import format_duration, format_time
from kvp2p.tools.failures import usage

_START: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)
_TIME_MS_MAX: Final = (datetime.max.replace(tzinfo=UTC) - _START) // _MILLISECOND
_UNIT_MS: Final = {
    name: length_ms
    for length_ms, names in (
        (1_000, "s sec secs second seconds"),
        (60_000, "m min mins minute minutes"),
        (3_600_000, "h hour hours"),
        (86_400_000, "d day days"),
        (604_800_000, "w week weeks"),
    )
    for name in names.split()
}
_DURATION: Final = re.compile(r"([0-9]{1,12}(?:\.[0-9]{1,6})?) *([a-z]+) *")
# `fromisoformat` would also read a plain number as a date, and a zone after a date as an hour.
_DATE: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}(?:[t _]|\Z)")


def parse_time(text: str, now_ms: int) -> int:
    """Return a time in unix milliseconds. It may be in the future.

    `text` is 'now', like '10 minutes ago', or in ISO 8601. Raises Failure for any other text, for
    an ambiguous time, and for a time before 1970 or after 9999.
    """
    time_ms = _parsed(text.strip().lower(), now_ms)
    if time_ms is None:
        usage(
            f"invalid time {text!r}; write it like '10 minutes ago', '2 hours ago' or "
            f"{format_time(now_ms // 1_000 * 1_000).replace('.000', '')}"
        )
    if time_ms < 0:
        usage(f"the time {text!r} is before 1970; use a later one")
    if time_ms > _TIME_MS_MAX:
        usage(f"the time {text!r} is after the year 9999; use an earlier one")
    return time_ms


def parse_past_time(text: str) -> int:
    """Return a time like `parse_time`. Raises Failure also if it is in the future."""
    now_ms = time.time_ns() // 1_000_000
    time_ms = parse_time(text, now_ms)
    if time_ms > now_ms:
        usage(
            f"{format_time(time_ms)} is in the future; it is {format_time(now_ms)} now. "
            "Use an earlier time"
        )
    return time_ms


def parse_duration_s(text: str) -> int:
    """Return '0' or a text like '7 days' in whole seconds, rounded up. Raises Failure."""
    duration_ms = 0 if text == "0" else _duration_ms(text.strip().lower())
    if duration_ms is None:
        usage(f"invalid duration {text!r}; write it like '7 days', 12h or 90s")
    return -(-duration_ms // 1_000)


def parse_bounded_duration_s(
    option: str, text: str | None, least_s: int, greatest_s: int
) -> int | None:
    """Return the duration of an option, or None if it is not given. Raises Failure."""
    seconds = None if text is None else parse_duration_s(text)
    if seconds is not None and not least_s <= seconds <= greatest_s:
        longest = format_duration(1_000 * greatest_s)
        usage(f"invalid {option} {text!r}: it must be {least_s} s to {longest}")
    return seconds


def _duration_ms(text: str) -> int | None:
    match = _DURATION.fullmatch(text)
    return int(Fraction(match[1]) * _UNIT_MS[match[2]]) if match and match[2] in _UNIT_MS else None


def _parsed(text: str, now_ms: int) -> int | None:
    if text == "now":
        return now_ms
    if text.endswith(" ago") and (ago_ms := _duration_ms(text.removesuffix(" ago"))) is not None:
        return now_ms - ago_ms
    if not _DATE.match(text):
        return None
    try:
        moment = datetime.fromisoformat(text.upper().replace(" UTC", "Z"))
    except ValueError:
        return None
    return ((moment if moment.tzinfo else _only_reading(moment)) - _START) // _MILLISECOND


def _only_reading(moment: datetime) -> datetime:
    """Return a time without a zone as UTC. Raises Failure if it can also mean another time."""
    in_utc = moment.replace(tzinfo=UTC)
    try:
        local = moment.astimezone()
    except ValueError, OverflowError:  # at the ends of the calendar, where no zone matters
        return in_utc
    if local != in_utc:
        usage(
            f"the time {moment.isoformat()} has no zone, and this machine is not in UTC. Write "
            f"{local.isoformat()} for the time of this machine, or {moment.isoformat()}Z for UTC"
        )
    return in_utc
