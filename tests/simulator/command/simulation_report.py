"""Prints the results of simulations: a run that failed, and totals over all runs."""

import shlex
import subprocess
from collections import Counter
from collections.abc import Sequence
from statistics import median

from scripts.programs import ROOT
from tests.simulator.checkers.watch_streams import describe_watching
from tests.simulator.command.run_seeds import AnyReport
from tests.simulator.command.tally import seeds_by_subject
from tests.simulator.exemptions import Exemption
from tests.simulator.features.all_features import FEATURES
from tests.simulator.observers.atomic_views import PART_IN_SNAPSHOT, PART_WITHOUT_HISTORY, WHOLE
from tests.simulator.pairs import describe_pairs
from tests.simulator.run_plan import NAMES, can_meet
from tests.simulator.simulation import Report
from tests.simulator.verdicts import Verdict

TRACE_LINES_SHOWN = 60
_NEXT_LINE = "\n" + 13 * " "


def commit() -> str:
    """Return the commit of this code, as git describes it. Reports show the commit, because the
    same seed may give another run at another commit.
    """
    command = ["git", "-C", str(ROOT), "describe", "--always", "--dirty=, changed since"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.stdout.strip() or "unknown"


def command_for(seed: int, planted: str | None, *, is_real: bool = False, weeks: int = 0) -> str:
    """Return the command that runs a seed again, with the same planted bug."""
    options = f"{'--real ' if is_real else ''}{f'--weeks {weeks} ' if weeks else ''}--seed {seed}"
    bug = f" --planted {shlex.quote(planted)}" if planted else ""
    return f"scripts/simulate {options}{bug}"


def show_failure(
    report: AnyReport,
    *,
    is_traced: bool,
    is_real: bool = False,
    planted: str | None = None,
    weeks: int = 0,
) -> None:
    """Print the violations of a run, its last events, and the command that repeats it."""
    worst = report.violations[0]
    print(f"seed {report.seed} is {worst.verdict}: it violates {worst.claim} (commit {commit()}):")
    for violation in report.violations:
        print(f"  {violation}")
    if not is_traced:
        print("the last events:")
        for line in report.lines[-TRACE_LINES_SHOWN:]:
            print(f"  {line}")
    command = command_for(report.seed, planted, is_real=is_real, weeks=weeks)
    print(f"reproduce: {command} --trace", flush=True)
    if not is_real and not weeks:
        print(f"reduce to what the violation needs: {command} --shrink", flush=True)


def show_totals(reports: Sequence[Report], seconds: float) -> None:
    """Print figures over all runs, which took `seconds` together."""
    effects: Counter[str] = Counter()
    watching: Counter[str] = Counter()
    for report in reports:
        effects.update(report.fired)
        watching.update(report.figures.watching)
    processor_s = sum(report.real_s for report in reports)
    hours = sum(report.virtual_s for report in reports) / 3600
    node_hours = sum(report.virtual_s * report.nodes for report in reports) / 3600
    bad = [report.seed for report in reports if report.failures]
    sizes = sorted({report.nodes for report in reports})
    recoveries_s = sorted(report.recovery_s for report in reports)
    lines = {
        "nodes": f"{sizes[0]} to {sizes[-1]}",
        "writes": f"{sum(report.acked for report in reports)} acked, "
        f"{sum(report.refused for report in reports)} refused, "
        f"{sum(report.unknown for report in reports)} unknown; "
        f"{sum(report.hidden for report in reports)} reads found an expired value",
        "readers": _describe_readers(reports),
        "watchers": describe_watching(watching),
        "atomic": _describe_atomic_views(reports),
        **{
            name: _describe_counts(
                [report.features[name] for report in reports if name in report.features]
            )
            for name in FEATURES
        },
        "effects": ", ".join(f"{kind} {count}" for kind, count in sorted(effects.items())),
        "recovery": f"until all nodes were equal: median {median(recoveries_s):.1f} s, "
        f"maximum {recoveries_s[-1]:.1f} s",
        "simulated": f"{hours:.2f} cluster-hours, {node_hours:.2f} node-hours in {seconds:.1f} s: "
        f"{hours / seconds * 60:.2f} cluster-hours ({node_hours / seconds * 60:.2f} node-hours) "
        f"per minute, {hours / processor_s * 60:.2f} per minute of one process",
        "exemptions": _describe_exemptions(reports),
        "idle": _describe_subjects(reports, Verdict.IDLE),
        "slow": _describe_subjects(reports, Verdict.SLOW),
        "seeds": f"{len(reports)} ({reports[0].seed} to {reports[-1].seed}), {len(bad)} "
        f"unsafe or stuck{f': {bad[:20]}' if bad else ''}",
    }
    if len(reports) > 1:
        runs = [{name for name in NAMES if report.fired.get(name)} for report in reports]
        lines = {"pairs": "\n  ".join(describe_pairs(NAMES, runs, can_meet)), **lines}
    for name, text in lines.items():
        print(f"{name:<12} {text}")


def _describe_exemptions(reports: Sequence[Report]) -> str:
    """Return in how many runs each exemption has applied, the most frequent one first."""
    runs = {kind: sum(kind in report.exemptions for report in reports) for kind in Exemption}
    lines = [
        f"{kind.name}: {runs[kind]} of {len(reports)} runs"
        for kind in sorted(runs, key=lambda kind: -runs[kind])
        if runs[kind]
    ]
    unused = sum(not count for count in runs.values())
    return _NEXT_LINE.join(
        [*lines, f"{unused} others in no run; see tests/simulator/exemptions.py"]
    )


def _describe_subjects(reports: Sequence[Report], verdict: Verdict) -> str:
    """Return how many runs have missed each usual time, or have had each idle fault."""
    lines = [
        f"{subject}: {len(seeds)} of {len(reports)} runs, such as seed {seeds[0]}"
        for subject, seeds in seeds_by_subject(reports, verdict).items()
    ]
    return _NEXT_LINE.join(lines) or "no run"


def _describe_atomic_views(reports: Sequence[Report]) -> str:
    """Return how often nodes have shown all of an atomic write, and how often a part [C17]."""
    whole, in_snapshot, without_history = (
        sum(report.figures.total(what) for report in reports)
        for what in (WHOLE, PART_IN_SNAPSHOT, PART_WITHOUT_HISTORY)
    )
    return (
        f"nodes showed a received write {whole} times as a whole; in part {in_snapshot} times "
        f"during a snapshot, and {without_history} times because the sender lacked a replaced row"
    )


def _describe_counts(runs: list[dict[str, int]]) -> str:
    counts = sorted(sum(map(Counter, runs), Counter[str]()).items())
    return f"in {len(runs)} runs" + "".join(f", {what} {n}" for what, n in counts)


def _describe_readers(reports: Sequence[Report]) -> str:
    """Return how old the data was that readers saw, and how often each log position was sent to
    each node [C12].
    """
    reads = sum(report.figures.reads for report in reports)
    stale = sum(report.figures.stale_reads for report in reports)
    behind_ms = [report.figures.stale_ms_p50 for report in reports if report.figures.stale_reads]
    needed = sum(
        report.figures.total("positions issued") * (report.nodes - 1) for report in reports
    )
    sent = sum(report.figures.total("positions delivered") for report in reports)
    listings = sum(report.figures.listings for report in reports)
    return (
        f"{reads} reads, {100 * stale / max(1, reads):.1f} % stale (median "
        f"{median(behind_ms or [0]):.0f} ms old); {listings} lists read page by page; "
        f"each log position was sent {sent / max(1, needed):.2f} times to each other node"
    )
