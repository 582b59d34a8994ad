"""Judges the stages of a rollout by the reports of their machines, and by `wait`.

Decides: who must confirm a change. These are the machines and edges that answered a roll call just
before it. A member that is down does not count; the machines that depend on it fall silent.
Keeps true:
* An *answer* is a report with the present version of the stage's reserved key. So no old report,
  and no clock, can let a stage pass.
* A refusal counts even if a later report has replaced it.
In and out: the methods raise StageFailed, StageLost, and the errors of the client.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

from kvp2p.cli.delivery.reports import MESSAGE_CHARS_MAX, SyncReport, parse_report
from kvp2p.cli.delivery.rollout.records import RollCall
from kvp2p.cli.delivery.rollout.stage import Stage
from kvp2p.cli.output import shown
from kvp2p.client import MissingNode, NotArrived
from kvp2p.client.status.arrival import describe_missing
from kvp2p.client.status.wording import counted
from kvp2p.core.limits import WAIT_LISTED_MAX

if TYPE_CHECKING:
    from kvp2p.client.client import Client
    from kvp2p.client.mirror import Mirror

POLL_S: Final = 0.05
_WAIT_STEP_S: Final = 1  # no refusal is noticed during one request of `wait`
_WITHOUT_CONTACT: Final = ("silent", "no_report")
# `wait` lists a limited number of missing nodes. This entry represents the rest.
_UNLISTED: Final = MissingNode(
    name="more edges", role="edge", reason="unlisted", message="not listed", silent_ms=None
)


class StageFailed(Exception):
    """A stage does not pass. `details` has a line for each machine, node or key."""

    def __init__(self, stage: Stage, message: str, details: Collection[str] = ()) -> None:
        super().__init__(f"{stage.title}: {message}")
        self.details = sorted(details)


class StageHealth:
    """The health of all stages of one rollout. `timeout_s` limits each wait."""

    def __init__(self, client: Client, timeout_s: int, show: Callable[[str], None]) -> None:
        self._client = client
        self._timeout_s = timeout_s
        self._show = show
        self._mirror: Mirror | None = None
        # The thread of the mirror writes these two, so this thread reads only copies.
        self._reports: dict[str, SyncReport] = {}
        self._refusals: dict[str, SyncReport] = {}
        self.machines: dict[Stage, set[str]] = {}  # those that must stay well
        self._closed_edges: dict[Stage, set[str]] = {}
        self._given_up: set[str] = set()  # the machines that have let a wait time out

    def follow_reports(self, namespace: str) -> None:
        """Read the reports in a namespace from now on, and require some for each stage."""
        mirror = self._client.mirror(namespace)
        mirror.on_change(self._note_reports)
        self._mirror = mirror
        for name, value in mirror.items():
            if report := parse_report(value):
                self._reports.setdefault(name, report)

    def _note_reports(self, changes: Mapping[str, bytes | None]) -> None:
        for name, value in changes.items():
            if (report := parse_report(value or b"")) is None:
                self._reports.pop(name, None)
                continue
            if report.refused:
                self._refusals[name] = report  # first, so that no answer is seen without it
            self._reports[name] = report

    def _reports_of(self, stage: Stage) -> dict[str, SyncReport]:
        reports = self._reports.copy().items()
        names = {stage.id, stage.title}
        return {name: report for name, report in reports if not names.isdisjoint(report.running)}

    def _answers(self, stage: Stage) -> set[str]:
        reports = self._reports.copy().items()
        return {name for name, report in reports if stage.version in report.rollouts.values()}

    def _missing_nodes(self, stage: Stage) -> list[MissingNode]:
        """Wait a moment for the reserved key to arrive, and return the nodes that lack it."""
        wait = partial(self._client.wait, stage.id, stage.version, timeout_s=_WAIT_STEP_S)
        try:
            stage.retrying(wait)
        except NotArrived as error:
            arrival = error.arrival
            if arrival.missing_members + arrival.missing_edges > len(arrival.missing):
                return [*arrival.missing, _UNLISTED]
            return [node for node in arrival.missing if node.reason != "no_answer"]
        return []

    def _rounds(self) -> Iterator[bool]:
        """Yield whether the time of a wait is over, until it is."""
        deadline = time.monotonic() + self._timeout_s
        while time.monotonic() < deadline:
            yield False
            time.sleep(POLL_S)
        yield True

    # --- before the change

    def call_roll(self, stage: Stage, closed_max: int) -> tuple[RollCall, list[str]]:
        """Find out who can confirm a change. Also return a line for each one that cannot.

        A closed site counts once, with all its edges and machines.
        """
        stage.touch()
        known: dict[str, SyncReport] = {}
        answers: set[str] = set()
        edges: list[MissingNode] = []
        for is_last in self._rounds():
            self.require_health()
            known |= (reporting := self._reports_of(stage))
            answers = self._answers(stage)
            self._show(f"{stage.title}: roll call; {len(answers)} of {len(known)} machines answer")
            has_all = reporting.keys() <= answers and (bool(answers) or self._mirror is None)
            if has_all or is_last:
                edges = [node for node in self._missing_nodes(stage) if node.role == "edge"]
                if all(edge.reason in _WITHOUT_CONTACT for edge in edges):
                    break
        silent = {name: report for name, report in known.items() if name not in answers}
        lines = [*map(describe_missing, edges), *map(_describe_silent, silent, silent.values())]
        closed_edges = {edge.name for edge in edges}
        closed = len({edge.site for edge in edges})
        closed += sum(report.edge not in closed_edges for report in silent.values())
        if _UNLISTED in edges:
            raise StageFailed(stage, f"over {WAIT_LISTED_MAX} edges are closed; split the stage")
        if closed > closed_max:
            message = f"closed sites and machines: {closed}; --closed-max allows {closed_max}"
            raise StageFailed(stage, message, lines)
        if self._mirror is not None and not answers:
            message = "no machine reports on this namespace; start `kvp2p sync` with --reports"
            raise StageFailed(stage, message, lines)
        return RollCall(sorted(answers), sorted(closed_edges)), lines

    # --- after the change

    def observe(self, stage: Stage, roll_call: RollCall) -> None:
        """Require the health of a stage from now on, until the end of the rollout."""
        self.machines[stage] = set(roll_call.machines)
        self._closed_edges[stage] = set(roll_call.closed_edges)

    def require_health(self) -> None:
        """Fail if a machine of any changed stage has refused the change, or has fallen silent."""
        reports, refusals = self._reports.copy(), self._refusals.copy()
        for stage, machines in self.machines.items():
            if lines := [
                _describe_refusal(name, report)
                for name, report in refusals.items()
                if not stage.changed_versions.isdisjoint(report.rollouts.values())
            ]:
                message = f"{counted(len(lines), 'machine')} refused the change"
                raise StageFailed(stage, message, lines)
            if silent := machines - reports.keys():
                if self._mirror is not None and (error := self._mirror.error):
                    raise StageFailed(stage, f"the reports cannot be read: {error}")
                lines = [_describe_silent(name, None) for name in silent]
                raise StageFailed(stage, f"{counted(len(lines), 'machine')} fell silent", lines)
            machines.update(self._answers(stage))  # a closed shop has opened

    def confirm(self, stage: Stage) -> None:
        """Wait until all machines and nodes of a stage have the present version, and are well."""
        lines = self._wait_for(stage, self.machines[stage], self.require_health)
        self.require_health()
        if lines:
            raise StageFailed(stage, f"no confirmation within {self._timeout_s} s", lines)

    def confirm_undo(self, stage: Stage) -> list[str]:
        """Wait until an undo has arrived. Return a line for each machine or node that lacks it."""
        reporting = self._reports_of(stage).keys()
        machines = self.machines.get(stage, set(reporting))
        awaited = (machines & reporting) - self._given_up
        lines = self._wait_for(stage, awaited, lambda: None)
        reports, answers = self._reports.copy(), self._answers(stage)
        lines += [
            _describe_silent(name, reports.get(name)) for name in machines - awaited - answers
        ]
        return lines + [
            _describe_refusal(name, report)
            for name, report in self._reports_of(stage).items()
            if name in answers and report.refused
        ]

    def _wait_for(self, stage: Stage, machines: set[str], check: Callable[[], None]) -> list[str]:
        """Wait for machines and nodes. Return a line for each that has not confirmed."""
        silent: set[str] = set()
        nodes: list[MissingNode] = []
        closed_edges = self._closed_edges.get(stage, ())
        for is_last in self._rounds():
            check()
            silent = machines - self._answers(stage)
            progress = f"{len(machines) - len(silent)} of {len(machines)} machines have confirmed"
            self._show(f"{stage.title}: {describe_missing(nodes[0]) if nodes else progress}")
            if silent and not is_last:
                continue
            nodes = [node for node in self._missing_nodes(stage) if node.name not in closed_edges]
            if all(node.reason == "silent" for node in nodes):
                break
        self._given_up |= silent
        lines = [_describe_silent(name, self._reports.get(name)) for name in silent]
        return [*lines, *map(describe_missing, nodes)]


def _describe_refusal(name: str, report: SyncReport) -> str:
    return shown(f"{name}: {report.refused}")[:MESSAGE_CHARS_MAX]


def _describe_silent(name: str, report: SyncReport | None) -> str:
    why = "its report has expired" if report is None else report.waiting or "it does not answer"
    return shown(f"{name}: {why}")[:MESSAGE_CHARS_MAX]
