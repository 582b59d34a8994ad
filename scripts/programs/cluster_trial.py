"""The common part of programs that run an experiment on a new cluster and report violations.

Keeps true: the cluster stops however the experiment ends, also after Ctrl-C, except with --keep.
With --keep or after a failure, its directory stays, so that a person can examine the data.
Otherwise a temporary directory is deleted.
"""

import argparse
import json
import shutil
import signal
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import trio

from kvp2p.testing.state_file import STATE_FILE, changing
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.command_line import interrupt_on, program_parser
from scripts.programs.failures import CannotError, first_error

VIOLATIONS_SHOWN = 10


def make_parser(name: str, text: str | None) -> argparse.ArgumentParser:
    """Return a parser for scripts/`name` with the common options. `text` is the help text."""
    parser = program_parser(name, text)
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


@contextmanager
def directory_for_cluster(
    name: str, arguments: argparse.Namespace, is_needed: Callable[[], bool] = lambda: False
) -> Iterator[Path]:
    """Yield a directory for a new cluster, and stop that cluster after the block.

    `arguments` has --dir and --keep. A temporary directory is deleted unless it `is_needed` then.
    """
    parent = Path(arguments.dir or tempfile.mkdtemp(prefix=f"kvp2p-{name}-")).resolve()
    directory = parent / "cluster"
    if (directory / STATE_FILE).exists():
        raise CannotError(f"{parent} already has a cluster; name a new directory")
    parent.mkdir(parents=True, exist_ok=True)
    try:
        yield directory
    finally:
        if not arguments.keep:
            Cluster(directory=directory).stop()
        elif (directory / STATE_FILE).exists():
            with changing(directory) as state:
                state.owner = None  # or else the nodes would end with this program
            print(f"to stop the cluster: scripts/cluster stop --dir {directory}", file=sys.stderr)
        if not (arguments.keep or arguments.dir or is_needed()):
            shutil.rmtree(parent)


def run_trial(
    name: str,
    arguments: argparse.Namespace,
    measure: Callable[[Path], Awaitable[dict[str, Any]]],
    show: Callable[[dict[str, Any]], None],
) -> int:
    """Run `measure` with the directory for its cluster, and print the document that it returns.
    Return the exit status: 0 if the list `violations` of the document is empty, else 1.
    """
    # trio raises KeyboardInterrupt only after the functions in its threads have ended. So a node
    # that such a function is starting is stopped too.
    interrupt_on(signal.SIGTERM)
    document: dict[str, Any] = {}

    def has_failed() -> bool:
        return not document or bool(document["violations"])

    try:
        with directory_for_cluster(name, arguments, is_needed=has_failed) as directory:
            document = trio.run(measure, directory)
        if arguments.json:
            print(json.dumps(document, indent=1))
        else:
            show(document)
            if directory.parent.exists():
                print(directory.parent)
    except CannotError as error:
        print(f"{name}: {error}", file=sys.stderr)
    except BaseExceptionGroup as group:
        if group.subgroup(KeyboardInterrupt) is not None:
            raise KeyboardInterrupt from None
        failed = group.subgroup(CannotError)
        if failed is None:
            raise
        print(f"{name}: {first_error(failed)}", file=sys.stderr)
    return 1 if has_failed() else 0
