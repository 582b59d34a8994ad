"""The marks that put a test into a tier. `tests/DESIGN.md` says what each tier has."""

from collections.abc import Iterable

import pytest


def sample(series: Iterable[object], *, in_ci: Iterable[object]) -> list[object]:
    """Return the parameters of a series of tests. Only `--all` runs those that are not `in_ci`."""
    values, kept = list(series), list(in_ci)
    assert kept, "CI runs a part of each series"
    assert all(value in values for value in kept), f"{kept} are not all in the series"
    return [
        value if value in kept else pytest.param(value, marks=pytest.mark.exhaustive)
        for value in values
    ]
