"""Remarks about nodes, and parts of their sentences."""

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

_UNITS: Final = ("bytes", "KiB", "MiB", "GiB", "TiB")


class Remark(NamedTuple):
    """A few sentences about a cluster or a node. A fault is also a problem."""

    text: str
    is_problem: bool
    is_fault: bool

    def __str__(self) -> str:
        label = "Fault: " if self.is_fault else "Warning: " if self.is_problem else ""
        return label + self.text


def fact(text: str) -> Remark:
    """Return a remark that needs no attention."""
    return Remark(text, is_problem=False, is_fault=False)


def warning(text: str) -> Remark:
    """Return a remark that needs attention, although all parts work."""
    return Remark(text, is_problem=True, is_fault=False)


def fault(text: str) -> Remark:
    """Return a remark about a part that does not work now. With one, `status` exits with 1."""
    return Remark(text, is_problem=True, is_fault=True)


def listed(names: Iterable[str]) -> str:
    """Return names in alphabetical order, such as "a, b and c"."""
    *first, last = sorted(names)
    return f"{', '.join(first)} and {last}" if first else last


def counted(count: int, noun: str) -> str:
    """Return a number with a noun, such as "1 row" or "2 rows"."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def format_size(count: int) -> str:
    """Return a number of bytes with its unit, such as "12 bytes" or "1.5 MiB"."""
    power = min(max(count.bit_length() - 1, 0) // 10, len(_UNITS) - 1)
    return f"{count / 1024**power:.1f}".removesuffix(".0") + f" {_UNITS[power]}"


def format_time(time_ms: int) -> str:
    """Return unix milliseconds as text in UTC, such as 2026-03-01T12:30:05.250Z."""
    moment = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time_ms)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def format_day(seconds: int) -> str:
    """Return unix seconds as a day in UTC, such as 2026-03-01."""
    return format_time(1_000 * seconds).partition("T")[0]


def format_duration(milliseconds: int) -> str:
    """Return a time in whole units, rounded down, such as "0 ms", "90 s" or "3 days"."""
    for unit, length in (("days", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000)):
        if milliseconds >= 2 * length:
            return f"{milliseconds // length} {unit}"
    return f"{milliseconds} ms"
