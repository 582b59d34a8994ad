"""Parts of sentences about nodes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

_UNITS: Final = ("bytes", "KiB", "MiB", "GiB", "TiB")


def listed(names: Iterable[str]) -> str:
    """Return names in alphabetical order, such as "a, b and c"."""
    *first, last = sorted(names)
    return f"{', '.join(first)} and {last}" if first else last


def counted(count: int, noun: str) -> str:
    """Return a number with a noun, such as "1 row" or "2 rows"."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def shown_size(count: int) -> str:
    """Return a number of bytes with its unit, such as "12 bytes" or "1.5 MiB"."""
    power = min(max(count.bit_length() - 1, 0) // 10, len(_UNITS) - 1)
    return f"{count / 1024**power:.1f}".removesuffix(".0") + f" {_UNITS[power]}"
