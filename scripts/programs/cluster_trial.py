"""The common part of programs that run an experiment on a new cluster and report violations.

Keeps true: the cluster stops however the experiment ends, also after Ctrl-C, except with --keep.
With --keep or after a failure, its directory stays, so that a person can examine the data.
Otherwise a temporary directory is deleted.
"""

from __future__ import annotations

import argparse
import json
import shutil
import signal
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import trio

from kvp2p.testing.state_file import STATE_FILE, changing
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.failures import CannotError

VIOLATIONS_SHOWN = 10


def make_parser(name: str, text: str | None) -> argparse.ArgumentParser:
    """Return a parser for scripts/`name` with the common options. `text` is the help text."""
    summary, _, rest = (text or "").partition("\n")
    parser = argparse.ArgumentParser(
        prog=f"scripts/{name}",
        description=summary,
        epilog=rest,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument(
        "--dir",
        type=Path,
        metavar="DIR",
        help="a new directory for the cluster (default: a temporary one, which is deleted after a "
        "run without violations)",
    )
    parser.add_argument(
        "--json", action="store_true", help="print one JSON document and nothing else"
    )
    parser.add_argument(
        "--keep", action="store_true", help="keep the directory, and leave the cluster running"
    )
    return parser


def print_lines(lines: Iterable[tuple[str, object]], violations: Sequence[str]) -> None:
    """Print named figures, the number of violations, and the first few violations."""
    for name, text in (*lines, ("violations", len(violations))):
        print(f"{name:<22} {text}")
    for violation in violations[:VIOLATIONS_SHOWN]:
        print(f"    {violation}")


def run_trial(
    name: str,
    arguments: argparse.Namespace,
    measure: Callable[[Path], Awaitable[dict[str, Any]]],
    show: Callable[[dict[str, Any]], None],
) -> int:
    """Run `measure` with the directory for its cluster, and print the document that it returns.
    Return the exit status: 0 if the list `violations` of the document is empty, else 1.
    """
    # Turn SIGTERM into KeyboardInterrupt, so that the nodes are stopped after SIGTERM as after
    # Ctrl-C. Set the handler of SIGINT too, because a shell starts background programs with SIGINT
    # ignored. trio raises KeyboardInterrupt only after the functions in its threads have ended. So
    # a node that such a function is starting is stopped too.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda _number, _frame: signal.raise_signal(signal.SIGINT))
    parent = (
        arguments.dir.resolve()
        if arguments.dir
        else Path(tempfile.mkdtemp(prefix=f"kvp2p-{name}-"))
    )
    directory = parent / "cluster"
    if (directory / STATE_FILE).exists():
        print(f"{name}: {parent} already has a cluster; name a new directory", file=sys.stderr)
        return 1
    document: dict[str, Any] | None = None
    try:
        parent.mkdir(parents=True, exist_ok=True)
        document = trio.run(measure, directory)
    except CannotError as error:
        print(f"{name}: {error}", file=sys.stderr)
    except BaseExceptionGroup as group:
        if group.subgroup(KeyboardInterrupt) is not None:
            raise KeyboardInterrupt from None
        failed = group.subgroup(CannotError)
        if failed is None:
            raise
        print(f"{name}: {first_error(failed)}", file=sys.stderr)
    finally:
        if not arguments.keep:
            Cluster(directory=directory).stop()
        elif (directory / STATE_FILE).exists():
            with changing(directory) as state:
                state.owner = None  # or else the nodes would end with this program
        is_good = document is not None and not document["violations"]
        if is_good and not arguments.keep and not arguments.dir:
            shutil.rmtree(parent)
    if document is None:
        return 1
    if arguments.json:
        print(json.dumps(document, indent=1))
    else:
        show(document)
        if parent.exists():
            print(parent)
    return 1 if document["violations"] else 0


def first_error(error: BaseException) -> BaseException:
    """Return the first exception in nested groups."""
    return first_error(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error
