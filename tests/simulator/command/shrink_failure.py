"""Reduces a failing run to the few faults and client operations that it needs, and prints them.

Decides: the printed list of events ends where the history first shows the violation, and leaves out
the routine events of nodes.
Keeps true: the printed command repeats exactly the reduced run.
"""

import re
from collections.abc import Iterable, Iterator, Sequence

from scripts.programs.progress import progress
from tests.simulator.checkers import Violation, check
from tests.simulator.checkers.violations import show_key
from tests.simulator.command.run_seeds import run_seed
from tests.simulator.command.simulation_report import command_for, commit
from tests.simulator.history import Ended, FaultEffect, Invoked, Record
from tests.simulator.shrinking import Shrinking
from tests.simulator.simulation import Part, Report
from tests.simulator.world.virtual_time import SECOND

LINES_SHOWN_MAX = 30  # the length of each list, so that faults and events fit on one screen

# Matches routine events in a trace. Each line has a time, a node, a direction and an event.
_ROUTINE = re.compile(r" (?:< TimerFired |> Persist \d+ (?:LogTrim|Settle)|< \w+: Roster )")
_PERSIST = re.compile(r" (\w+) > Persist (\d+) ")
_PERSISTED = re.compile(r" (\w+) < Persisted (\d+) ")
_DIGEST = re.compile(r" < \w+: (Digest .*)")


def shrink(report: Report, planted: str | None) -> None:
    """Find the smallest part of a run that still fails, and print it."""
    steps = [f"looking for the smallest part of seed {report.seed} that fails"]
    shrinking = Shrinking(
        report, lambda part: run_seed(report.seed, planted, part=part), steps.append
    )
    with progress("simulate") as shown:
        shown.begin(lambda: steps[-1])
        shrinking.go()
    trace: list[str] = []
    smallest = run_seed(report.seed, planted, trace.append, part=shrinking.part)
    _print_result(report, smallest, shrinking, trace, planted)


def _print_result(
    report: Report,
    smallest: Report,
    shrinking: Shrinking,
    trace: Sequence[str],
    planted: str | None,
) -> None:
    claim = str(shrinking.claim)
    part = shrinking.part
    history = history_until_violation(smallest.history, claim)
    until_s = (
        max((record.at_ns for record in history if hasattr(record, "at_ns")), default=0) / SECOND
    )
    print(f"seed {report.seed} violates {claim} (commit {commit()}):")
    print(f"  {violation_of(smallest, history, claim)}")
    print(
        f"the violation needs {len(smallest.strikes)} of {len(report.strikes)} faults, "
        f"{len(smallest.acts)} of {len(report.acts)} client operations, and {part.safety_s:.1f} of "
        f"{report.safety_s:.1f} s (found in {shrinking.tries} tries)"
    )
    _print_list(
        "faults and writes up to the violation",
        [f"{at:11.6f} {text}" for at, text in _acts(history)],
    )
    _print_list(
        "the last events up to the violation",
        [line for line in without_routine(trace) if float(line[:11]) <= until_s],
    )
    command = command_for(report.seed, planted)
    print(f"reproduce: {command} --part {write_part(part)} --trace", flush=True)


def _print_list(head: str, lines: Sequence[str]) -> None:
    print(f"{head}:" if lines else f"{head}: nothing")
    for line in lines[-LINES_SHOWN_MAX:]:
        print(f"  {line}")


def history_until_violation(history: Sequence[Record], claim: str) -> Sequence[Record]:
    """Return a history up to the first record that shows a violation of a claim. Return the whole
    history if no record does.
    """
    # I10 says that every write ends. Each shorter history seems to violate it, because its last
    # writes have not ended yet. So return the whole history.
    if claim == "I10" or not _shows(history, claim):
        return history
    good = 0
    bad = len(history)
    while bad - good > 1:
        middle = (good + bad) // 2
        if _shows(history[:middle], claim):
            bad = middle
        else:
            good = middle
    return history[:bad]


def _shows(history: Sequence[Record], claim: str) -> bool:
    return any(violation.claim == claim for violation in check(history))


def violation_of(report: Report, history: Sequence[Record], claim: str) -> Violation:
    """Return the violation of a claim that the checkers find in the history. If they find none,
    return the one that the simulation noticed while it ran.
    """
    return next(
        violation for violation in (*check(history), *report.violations) if violation.claim == claim
    )


def _acts(history: Sequence[Record]) -> Iterator[tuple[float, str]]:
    """Yield the faults, the writes and their outcomes, each with its time in seconds."""
    for record in history:
        match record:
            case FaultEffect(kind=kind, node=node, text=text):
                yield (
                    record.at_ns / SECOND,
                    " ".join(word for word in ("fault", kind, node, text) if word),
                )
            case Invoked(session=session, node=node, write=write, operations=operations):
                who = f"session {session}" if session else "the run itself"
                what = ", ".join(
                    f"{operation.kind} {show_key((operation.namespace, operation.key))}"
                    for operation in operations
                )
                yield record.at_ns / SECOND, f"{who} asks {node} for write {write}: {what}"
            case Ended(write=write, ending=ending, code=code):
                yield record.at_ns / SECOND, f"write {write} is {ending} {code}".rstrip()


def without_routine(trace: Iterable[str]) -> Iterator[str]:
    """Yield the lines of a trace, without timers, routine changes of the store, and digests that
    repeat an earlier one.
    """
    routine: set[tuple[str, ...]] = set()
    digests: set[str] = set()
    for line in trace:
        persisted, digest = _PERSISTED.search(line), _DIGEST.search(line)
        if _ROUTINE.search(line):
            if persist := _PERSIST.search(line):
                routine.add(persist.groups())
        elif persisted is not None and persisted.groups() in routine:
            routine.discard(persisted.groups())
        elif digest is None or digest[1] not in digests:
            digests.update(digest.groups() if digest is not None else ())
            yield line


def write_part(part: Part) -> str:
    """Return a part of a run as a word for the command line, such as 2.5,reset:3,1:17. This means
    a safety phase of 2.5 s with only fault number 3 of the kind `reset`, and operation 17 of client
    session 1.
    """
    return ",".join(
        [
            repr(part.safety_s),
            *(f"{who}:{number}" for who, number in (*sorted(part.strikes), *sorted(part.acts))),
        ]
    )


def read_part(text: str) -> Part:
    """Parse what `write_part` has written. Raises ValueError."""
    seconds, *others = text.split(",")
    pairs = [(who, int(number)) for who, _, number in (line.partition(":") for line in others)]
    return Part(
        float(seconds),
        frozenset((who, number) for who, number in pairs if not who.isdecimal()),
        frozenset((int(who), number) for who, number in pairs if who.isdecimal()),
    )
