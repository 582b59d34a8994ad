"""Measured figures: tables of numbers with their spread over the repetitions, and budgets.

A budget is judged by the median of the repetitions.
"""

import os
import platform
import statistics
import subprocess
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import trio

from kvp2p.core.errors import KvError
from scripts.programs import ROOT
from scripts.programs.failures import CannotError, first_error
from scripts.programs.load_generator import percentile


class CannotMeasure(CannotError):
    """A figure cannot be measured; the text says why."""


@dataclass(frozen=True, slots=True)
class Spread:
    """The median, the least and the greatest number of the repetitions."""

    median: float
    least: float
    greatest: float

    @classmethod
    def of(cls, figures: Sequence[float]) -> Spread:
        return cls(statistics.median(figures), min(figures), max(figures))


@dataclass(frozen=True, slots=True)
class Budget:
    """A limit for the median of a column.

    With `is_most`, the median may be at most `limit`, otherwise it must be at least `limit`.
    """

    column: str
    limit: float
    is_most: bool

    def is_kept_by(self, spread: Spread) -> bool:
        return spread.median <= self.limit if self.is_most else spread.median >= self.limit


@dataclass(frozen=True, slots=True)
class Row:
    """A line of a table: what was measured, and the numbers by column.

    The name of a column ends with its unit, if it has one.
    """

    what: str
    cells: Mapping[str, Spread]
    budgets: tuple[Budget, ...] = ()

    def as_json(self) -> dict[str, Any]:
        return {
            "what": self.what,
            "cells": {column: asdict(spread) for column, spread in self.cells.items()},
            "budgets": [
                {
                    "column": budget.column,
                    "at_most" if budget.is_most else "at_least": budget.limit,
                    "is_kept": budget.is_kept_by(self.cells[budget.column]),
                }
                for budget in self.budgets
            ],
        }


@dataclass(frozen=True, slots=True)
class Figure:
    """A measured figure, with a description of the method."""

    name: str
    method: str
    repetitions: int
    rows: tuple[Row, ...]

    def as_json(self) -> dict[str, Any]:
        return {
            "name": self.name,
            "method": self.method,
            "repetitions": self.repetitions,
            "rows": [row.as_json() for row in self.rows],
        }


def run_async[T](measure: Callable[..., Awaitable[T]], *arguments: Any) -> T:
    """Run a function in trio.

    KeyboardInterrupt and CannotError are raised without their exception group. Errors of clients
    and nodes become CannotMeasure.
    """
    try:
        # Ctrl-C may interrupt a task only where it waits. An interrupt while the client reschedules
        # tasks would break the client.
        return trio.run(measure, *arguments, restrict_keyboard_interrupt_to_checkpoints=True)
    except (KvError, trio.TooSlowError) as error:
        raise CannotMeasure(repr(error)) from error
    except BaseExceptionGroup as group:
        for kind in (KeyboardInterrupt, CannotError, KvError, trio.TooSlowError):
            found = group.subgroup(kind)
            if found is not None:
                first = first_error(found)
                raise (
                    first
                    if kind in {KeyboardInterrupt, CannotError}
                    else CannotMeasure(repr(first))
                ) from group
        raise


def at_most(limit: float, column: str) -> Budget:
    """Return a budget that the median must not exceed."""
    return Budget(column, limit, is_most=True)


def at_least(limit: float, column: str) -> Budget:
    """Return a budget that the median must reach."""
    return Budget(column, limit, is_most=False)


def quantiles_ms(runs: Sequence[Sequence[float]]) -> dict[str, Spread]:
    """Return p50, p99 and mean of the samples of each repetition, with the spread over all
    repetitions.
    """
    ordered = [sorted(run) for run in runs if run]
    if not ordered:
        raise CannotMeasure("there were no samples")
    return {
        "p50_ms": Spread.of([percentile(run, 50) for run in ordered]),
        "p99_ms": Spread.of([percentile(run, 99) for run in ordered]),
        "mean_ms": Spread.of([statistics.fmean(run) for run in ordered]),
    }


def cores() -> int:
    """Return the number of processors that this program may use."""
    return len(os.sched_getaffinity(0))


def document_head() -> dict[str, Any]:
    """Return the machine, the commit and the time of a run.

    The machine's load is included, so call this before the first measurement adds to the load.
    """
    model = ""
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            model = line.partition(":")[2].strip()
            break
    return {
        "machine": {
            "processor": model or platform.machine(),
            "cores": cores(),
            "system": f"{platform.system()} {platform.release()}",
            "python": platform.python_version(),
            "load_average": os.getloadavg()[0],
        },
        "commit": _commit(),
        "at": datetime.now(UTC).isoformat(timespec="seconds"),
    }


def _commit() -> str:
    """Return the commit of this checkout, followed by "-dirty" when files have changed."""
    run = ["git", "describe", "--always", "--dirty", "--abbrev=12"]
    try:
        described = subprocess.run(run, cwd=ROOT, capture_output=True, text=True, check=True)
    except OSError, subprocess.CalledProcessError:
        return "no git"
    return described.stdout.strip()
