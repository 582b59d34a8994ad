"""The figures of a run, as a document and as text.

Keeps true: the figures come only from the history. So the saved history of a run gives the same
figures as the run itself. The report names the faults that the run left out.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from statistics import median
from typing import Any

from scripts.programs.cluster_trial import VIOLATIONS_SHOWN, print_lines
from tests.chaos.clients.bucket_clients import BUCKET_FIGURES
from tests.chaos.clients.old_clients import OLD_CLIENTS
from tests.chaos.clients.queuing_clients import OUTBOX
from tests.chaos.clients.steady_load import load_lines
from tests.chaos.faults.fault_injection import NO_EFFECT, RECOVERED
from tests.chaos.faults.fault_plan import ALL_KINDS
from tests.chaos.faults.impossible_faults import NEVER_MADE
from tests.chaos.faults.lost_machines import ARCHIVE_FIGURES
from tests.chaos.final_state import EDGE_ROWS, EQUAL_AFTER
from tests.chaos.journal import Journal
from tests.chaos.target_cluster import LEADER_LOST
from tests.chaos.upgrade import UPGRADE
from tests.simulator.checkers import Violation
from tests.simulator.checkers.acknowledged_writes import term_of
from tests.simulator.checkers.availability import healthy_majority
from tests.simulator.checkers.run_coverage import count_client_work
from tests.simulator.checkers.violations import worst_first
from tests.simulator.checkers.watch_streams import count_watching, describe_watching
from tests.simulator.history import (
    Ended,
    Expected,
    FaultEffect,
    Health,
    Invoked,
    LinearizableRead,
    Listing,
    Measured,
    Read,
    Record,
    StatusShown,
    StoreState,
    WatchOpened,
)
from tests.simulator.verdicts import Verdict

OPERATIONS = (Invoked, Read, Listing, LinearizableRead)
# The report counts the periods without an acknowledged write that are at least this long. Usually
# some twenty writes are acknowledged in a second.
GAP_SECONDS_MIN = 1.0


def describe(history: Sequence[Record], violations: Sequence[Violation]) -> dict[str, Any]:
    """Return all figures of a history."""
    effects = Counter(record.kind for record in history if isinstance(record, FaultEffect))
    measured = [record for record in history if isinstance(record, Measured)]
    enabled = {kind for record in history if isinstance(record, Expected) for kind in record.faults}
    ended = [record for record in history if isinstance(record, Ended)]
    return {
        "seconds": round(max((record.at_ns for record in ended), default=0) / 1e9, 1),
        "operations": sum(isinstance(record, OPERATIONS) for record in history),
        "outcomes": dict(Counter(record.ending for record in ended)),
        "reads": sum(isinstance(record, Read) for record in history),
        "listings": sum(isinstance(record, Listing) for record in history),
        "linearizable_reads": sum(isinstance(record, LinearizableRead) for record in history),
        "watching": dict(count_watching(history)),
        "faults": {kind: effects[kind] for kind in ALL_KINDS if kind in enabled},
        "clients": count_client_work(history),
        "without_effect": dict(
            Counter(
                record.what.removeprefix(NO_EFFECT)
                for record in measured
                if record.what.startswith(NO_EFFECT)
            )
        ),
        "not_made": [kind for kind in ALL_KINDS if kind not in enabled],
        "recovered_s": {
            kind: _spread(_seconds(measured, RECOVERED + kind))
            for kind in ALL_KINDS
            if kind in enabled
        },
        "without_leader_s": _spread(_seconds_without_leader(history)),
        "windows_without_writes_s": _gaps([record for record in ended if record.ending == "acked"]),
        "equal_after_s": next(iter(_seconds(measured, EQUAL_AFTER)), None),
        "rows_compared": sum(
            len(record.rows) for record in history if isinstance(record, StoreState)
        ),
        "edges": _describe_edges(history, measured),
        "availability": _describe_availability(history),
        "archive": {
            record.what: record.value for record in measured if record.what in ARCHIVE_FIGURES
        },
        "bucket": {
            record.what: record.value for record in measured if record.what in BUCKET_FIGURES
        },
        "outbox": _with_prefix(measured, OUTBOX),
        "upgrade": _with_prefix(measured, UPGRADE),
        "old_clients": _with_prefix(measured, OLD_CLIENTS),
        "slow": [str(found) for found in violations if found.verdict is Verdict.SLOW],
        "idle": [found.subject for found in violations if found.verdict is Verdict.IDLE],
        "violations": [str(found) for found in worst_first(violations) if found.verdict.fails],
    }


def find_useless_faults(documents: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return a violation for each kind that is idle in the last round, and had no effect before."""
    return [
        f"idle harness: {kind} never had an effect"
        for kind in documents[-1]["idle"]
        if not any((document["faults"] | document["clients"]).get(kind) for document in documents)
    ]


def _with_prefix(measured: Sequence[Measured], prefix: str) -> dict[str, int]:
    return {
        record.what.removeprefix(prefix): record.value
        for record in measured
        if record.what.startswith(prefix)
    }


def _describe_edges(history: Sequence[Record], measured: Sequence[Measured]) -> dict[str, int]:
    """Return what clients did at the edges, and how many of their rows were compared."""
    rows = {record.node: record.value for record in measured if record.what == EDGE_ROWS}
    writes = {
        record.write for record in history if isinstance(record, Invoked) and record.node in rows
    }
    counts = {
        "acked writes": sum(
            isinstance(record, Ended) and record.ending == "acked" and record.write in writes
            for record in history
        ),
        "reads": sum(
            isinstance(record, Read | Listing | LinearizableRead) and record.node in rows
            for record in history
        ),
        "watches": sum(
            isinstance(record, WatchOpened) and record.node in rows for record in history
        ),
        "rows compared": sum(rows.values()),
    }
    return counts if rows else {}


def _describe_availability(history: Sequence[Record]) -> dict[str, int]:
    """Return how much the checkers of C20 and C21 had to judge."""
    looks = [record for record in history if isinstance(record, Health)]
    shown = [record for record in history if isinstance(record, StatusShown)]
    counts = {
        "looks": len(looks),
        "with a healthy majority": sum(bool(healthy_majority(health)) for health in looks),
        "runs of status": len(shown),
        "with exit code 0": sum(status.is_well for status in shown),
        "promising to survive a loss": sum(status.survives > 0 for status in shown),
    }
    return counts if looks else {}


def show_counts(journal: Journal) -> str:
    """Return the numbers of operations and faults so far, as text."""
    operations = sum(journal.counts[kind] for kind in OPERATIONS)
    faults = journal.counts[FaultEffect]
    return f"{operations} operations, {faults} {'fault' if faults == 1 else 'faults'}"


def _seconds(measured: Sequence[Measured], what: str) -> list[float]:
    return [record.value / 1_000 for record in measured if record.what == what]


def _seconds_without_leader(history: Sequence[Record]) -> list[float]:
    """Return for each lost leader how long it took until its successor acknowledged a write.

    The term of the successor is greater.
    """
    found = []
    lost: Measured | None = None
    for record in history:
        if isinstance(record, Measured) and record.what == LEADER_LOST:
            lost = record
        elif (
            lost is not None
            and isinstance(record, Ended)
            and record.versions
            and term_of(record.versions[0]) > lost.value
        ):
            found.append((record.at_ns - lost.at_ns) / 1e9)
            lost = None
    return found


def _spread(values: Sequence[float]) -> dict[str, float] | None:
    return (
        {"median": round(median(values), 2), "greatest": round(max(values), 2)} if values else None
    )


def _gaps(acked: Sequence[Ended]) -> list[float]:
    """Return the lengths of the long periods in which no write was acknowledged at any node."""
    gaps = [(later.at_ns - earlier.at_ns) / 1e9 for earlier, later in pairwise(acked)]
    return [round(gap, 1) for gap in gaps if gap >= GAP_SECONDS_MIN]


def print_table(document: Mapping[str, Any]) -> None:
    """Print the figures as text."""
    gaps, equal = document["windows_without_writes_s"], document["equal_after_s"]
    lost = document["without_leader_s"]
    # The history calls a write "lost" if its answer was lost. That is no loss of data.
    outcomes = {name.replace("lost", "unanswered"): n for name, n in document["outcomes"].items()}
    lines: list[tuple[str, object]] = [
        *((name, document[name]) for name in ("seed",) if name in document),
        *_round_lines(document),
        ("operations", f"{document['operations']} in {document['seconds']:g} s"),
        ("writes", _show(dict(sorted(outcomes.items())))),
        ("reads", f"{document['reads']} of single keys, {document['listings']} of whole lists"),
        ("linearizable reads", document["linearizable_reads"]),
        *([("watchers", describe_watching(document["watching"]))] if document["watching"] else []),
        *([("at edges", _show(document["edges"]))] if document["edges"] else []),
        *(
            (name.replace("_", " "), _show(document[name]))
            for name in ("outbox", "archive", "bucket", "upgrade", "old_clients", "availability")
            if document[name]
        ),
        *load_lines(document.get("load")),
        ("faults with an effect", _show(document["faults"])),
        ("without an effect", _show(document["without_effect"])),
        ("not made", ", ".join(document["not_made"]) or "none"),
        *(("", f"{kind}: {reason}") for kind, reason in document.get("obstacles", {}).items()),
        ("never made", NEVER_MADE),
        *(
            (
                f"after {kind}",
                (
                    f"the repaired node takes writes in {spread['median']} s (median), "
                    f"{spread['greatest']} s at most"
                ),
            )
            for kind, spread in document["recovered_s"].items()
            if spread
        ),
        (
            "after a lost leader",
            (
                f"writes go on without it in {lost['median']} s (median), {lost['greatest']} s at "
                "most"
                if lost
                else "no leader was lost"
            ),
        ),
        (
            "gaps without writes",
            f"{len(gaps)} longer than {GAP_SECONDS_MIN:g} s, the longest {max(gaps, default=0)} s",
        ),
        ("nodes equal after", "never" if equal is None else f"{equal:.2f} s"),
        ("rows compared", document["rows_compared"]),
        ("usual times missed", len(document["slow"])),
        *(("", text) for text in document["slow"][:VIOLATIONS_SHOWN]),
    ]
    print_lines(lines, document["violations"])


def _round_lines(document: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    """Yield the lines about all rounds, if the run had rounds."""
    if "rounds" not in document:
        return
    for number, figures in enumerate(document["rounds"], start=1):
        faults = sum(figures["faults"].values())
        yield f"round {number}", f"{figures['operations']} operations, {faults} faults and commands"
        yield "", figures["options"]
    for index, line in enumerate(document["pairs"]):
        yield "" if index else "pairs", line
    yield "in the last round:", ""


def _show(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{name} {count}" for name, count in counts.items()) or "none"
