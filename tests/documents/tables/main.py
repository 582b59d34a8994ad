"""Print the tables that are part of documents, or write them into the documents.

    bad-input      what a node answers to bad input: the rows of tests/system/bad_input
    compatibility  Cloudflare's behaviour and that of kvp2p: the cases of tests/system/conformance
    error-codes    all error codes: kvp2p/schema/error_statuses.py
    limits         the limits that users can meet: kvp2p/core/limits.py
    settings       all settings: the `#:` comments of the settings classes
    metrics        all metrics and alerts: metrics.py and alerts.yml in kvp2p/
    routes         the admin routes: kvp2p/schema/routes/table.py

Exit status: 0 done; 1 the tests of `compatibility` failed, and nothing was written; 2 wrong usage.
"""

import argparse
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from kvp2p.tools.standard_streams import run_program
from scripts.programs import ROOT
from scripts.programs.command_line import program_parser
from tests.documents.tables import limits_table, metrics_table, reference_tables, routes_table
from tests.system.bad_input import table as bad_input
from tests.system.conformance import table as compatibility


class Table(NamedTuple):
    """A table, and the document that shows it between two markers."""

    document: Path
    markdown: Callable[[], str]
    put_into: Callable[[str], str]


TABLES: Final = {
    "bad-input": Table(
        ROOT / "kvp2p/docs/reference/bad-input.md", bad_input.markdown, bad_input.put_into
    ),
    "compatibility": Table(
        ROOT / "kvp2p/docs/reference/compatibility.md",
        compatibility.markdown,
        compatibility.put_into,
    ),
    "error-codes": Table(
        ROOT / "kvp2p/docs/reference/error-codes.md",
        reference_tables.error_codes,
        reference_tables.put_error_codes_into,
    ),
    "limits": Table(
        ROOT / "kvp2p/docs/reference/limits.md", limits_table.markdown, limits_table.put_into
    ),
    "settings": Table(
        ROOT / "kvp2p/docs/reference/settings.md",
        reference_tables.settings,
        reference_tables.put_settings_into,
    ),
    "metrics": Table(
        ROOT / "kvp2p/docs/reference/metrics.md", metrics_table.markdown, metrics_table.put_into
    ),
    "routes": Table(
        ROOT / "kvp2p/docs/reference/http-api.md", routes_table.markdown, routes_table.put_into
    ),
}


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = program_parser("docs_tables", __doc__)
    parser.add_argument("tables", nargs="*", metavar="TABLE", help="which tables (default: all)")
    parser.add_argument(
        "--write",
        action="store_true",
        help="write each table into its document; for `compatibility`, first run its tests, which "
        "need Node.js",
    )
    parsed = parser.parse_args(arguments)
    if unknown := set(parsed.tables) - TABLES.keys():
        parser.error(f"unknown table {', '.join(sorted(unknown))}; there are {', '.join(TABLES)}")
    return parsed


def conformance_passes() -> bool:
    """Run the tests of the conformance cases, and return whether they pass.

    Some cases need Node.js, and are normally skipped on a machine without it. CI=true makes them
    fail there instead, so that no untested case gets into the document.
    """
    command = [sys.executable, "-m", "pytest", "-q", "tests/system/conformance"]
    tested = subprocess.run(
        [*command, "--ignore=tests/system/conformance/test_table.py"],
        cwd=ROOT,
        env={**os.environ, "CI": "true"},
        check=False,
    )
    return tested.returncode == 0


def main() -> int:
    arguments = parse(sys.argv[1:])
    names = arguments.tables or list(TABLES)
    if arguments.write and "compatibility" in names and not conformance_passes():
        return 1
    for name in names:
        table = TABLES[name]
        if arguments.write:
            text = table.document.read_text(encoding="utf-8")
            table.document.write_text(table.put_into(text), encoding="utf-8")
        else:
            sys.stdout.write(table.markdown())
    return 0


if __name__ == "__main__":
    run_program("docs_tables", main)
