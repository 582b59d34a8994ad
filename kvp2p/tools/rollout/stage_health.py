"""Judges the stages of a rollout by the reports of their machines, and by `wait`.

Decides: who must confirm a change. These are the machines and edges that answered a roll call just
before it. A member that is down does not count; the machines that depend on it fall silent.
After the change, a machine is *closed* if it has reported the change as running, and then it or its
edge has announced a clean end. Each other silence is a failure, except in a repair. A machine that
starts again without having announced its end counts as closed too.
Keeps true:
* An *answer* is a report with the present version of the stage's reserved key. So no old report,
  and no clock, can let a stage pass.
* A refusal counts even if a later report has replaced it.
* Only the reports in the scope of a stage decide about it (`report_scope.py`). Those that are in no
  scope are dropped as they arrive, and so are large values.
In and out: the methods raise StageFailed, StageLost, and the errors of the client.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from kvp2p.client import Arrival, MissingNode, NotArrived, RequestFailed
from kvp2p.core.limits import WAIT_LISTED_MAX
from kvp2p.schema.status.arrival import describe_missing
from kvp2p.schema.status.wording import counted
from kvp2p.tools.output import escaped
from kvp2p.tools.rollout.records import RollCall, tolerated_of
from kvp2p.tools.rollout.report_scope import ReportScope, scope_of, sites_of
from kvp2p.tools.rollout.stage import Stage
from kvp2p.tools.sync.reports import MESSAGE_CHARS_MAX, SyncReport, parse_report

if TYPE_CHECKING:
    from kvp2p.client.client import Client
    from kvp2p.client.mirror import Mirror

POLL_S: Final = 0.05
_WAIT_STEP_S: Final = 1  # no refusal is noticed during one request of `wait`
_SCOPE_AGE_S_MAX: Final = 10.0  # shorter than the report of a removed site lives by default
_NO_SCOPE: Final = ReportScope(requires_sites=False)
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


@dataclass(slots=True)
class _WatchedStage:
    """A stage that has the change. `machines` must stay well, unless they close."""

    machines: set[str]
    closed_edges: set[str]  # before the change, like `closed_machines`
    closed_machines: set[str]
    since: float = field(default_factory=time.monotonic)
    shut_down_edges: set[str] = field(default_factory=set)
    closed_lines: dict[str, str] = field(default_factory=dict)  # since the change


class StageHealth:
    """The health of all stages of one rollout. `timeout_s` limits each wait."""

    def __init__(self, client: Client, timeout_s: int, show: Callable[[str], None]) -> None:
        self._client = client
        self._timeout_s = timeout_s
        self._show = show
        self._mirror: Mirror | None = None
        self._namespace = ""  # of the reports
        self._scopes: dict[Stage, ReportScope] = {}  # replaced as a whole: the mirror reads it
        self._scopes_read_at = 0.0
        # The thread of the mirror writes these five, so this thread reads only copies.
        self._reports: dict[str, SyncReport] = {}
        self._last_reports: dict[str, SyncReport] = {}  # also those that have expired
        self._refusals: dict[str, SyncReport] = {}
        self._running_since: dict[str, float] = {}  # without an end, and without an expiry
        self._restarted_at: dict[str, float] = {}  # without a clean end before
        self._watched: dict[Stage, _WatchedStage] = {}
        self._edge_counts: dict[Stage, int] = {}
        # The last report of each machine at the time when its edge was found to be shut down.
        self._cut_off: dict[str, SyncReport] = {}
        self._given_up: set[str] = set()  # the machines that have let a wait time out

    def follow_reports(
        self, namespace: str, stages: Sequence[Stage], *, requires_sites: bool
    ) -> None:
        """Read the reports in a namespace from now on, and require some for each stage.

        Without `requires_sites`, a stage demands sites if its own record does.
        """
        self._namespace = namespace
        self._scopes = {
            stage: ReportScope(requires_sites or stage.rules.requires_sites) for stage in stages
        }
        self._read_scopes(stages)
        mirror = self._client._follow_small_values(namespace, self._counts_anywhere)  # noqa: SLF001
        mirror.on_change(self._note_reports)
        self._mirror = mirror
        for name, value in mirror.items():
            if report := parse_report(value):
                self._last_reports.setdefault(name, report)
                self._reports.setdefault(name, report)
                if not report.has_ended:
                    self._running_since.setdefault(name, time.monotonic())

    def _read_scopes(self, stages: Collection[Stage]) -> None:
        """Ask which sites hold some stages now. An edge cannot say, and changes no scope."""
        if not (self._scopes and stages):
            return
        self._scopes_read_at = time.monotonic()
        if (of_reports := sites_of(self._client, self._namespace)) is None:
            return
        for stage in stages:
            if (of_stage := sites_of(self._client, stage.id)) is not None:
                requires_sites = self._scopes[stage].requires_sites
                scope = scope_of(of_stage, of_reports, requires_sites=requires_sites)
                self._scopes = self._scopes | {stage: scope}

    def _counts_anywhere(self, name: str) -> bool:
        return any(scope.counts(name) for scope in self._scopes.values())

    def _counting(self, stage: Stage, names: Iterable[str]) -> set[str]:
        return set(filter(self._scopes.get(stage, _NO_SCOPE).counts, names))

    def _note_reports(self, changes: Mapping[str, bytes | None]) -> None:
        for name, value in changes.items():
            report = parse_report(value or b"")
            if report is not None and self._is_restart(name, report):
                self._restarted_at[name] = time.monotonic()
            if report is None or report.has_ended:
                self._running_since.pop(name, None)
            else:
                self._running_since.setdefault(name, time.monotonic())
            if report is None:
                self._reports.pop(name, None)
                continue
            if report.refused:
                self._refusals[name] = report  # first, so that no answer is seen without it
            self._last_reports[name] = report
            self._reports[name] = report

    def _is_restart(self, name: str, report: SyncReport) -> bool:
        last = self._reports.get(name)
        if last is None or last.has_ended or self._cut_off.get(name) is last:
            return False
        return bool(last.process and report.process) and last.process != report.process

    def _restarted(self, watched: _WatchedStage) -> set[str]:
        times = self._restarted_at
        return {name for name in watched.machines if times.get(name, -math.inf) >= watched.since}

    def _reports_of(self, stage: Stage) -> dict[str, SyncReport]:
        """Return the reports of the machines that use a stage, and have not ended."""
        reports = self._reports.copy()
        names = (name for name, report in reports.items() if stage.is_in(report))
        return {
            name: reports[name]
            for name in self._counting(stage, names)
            if not reports[name].has_ended
        }

    def _answers(self, stage: Stage) -> set[str]:
        reports = self._reports.copy().items()
        names = (name for name, report in reports if stage.version in report.rollouts.values())
        return self._counting(stage, names)

    def _missing_nodes(self, stage: Stage) -> list[MissingNode]:
        """Wait a moment for the reserved key to arrive, and return the nodes that lack it."""
        wait = partial(self._client.wait, stage.id, stage.version, timeout_s=_WAIT_STEP_S)
        try:
            arrival: Arrival = stage.retrying(wait)
        except NotArrived as error:
            arrival = error.arrival
        self._edge_counts[stage] = arrival.edges
        if watched := self._watched.get(stage):
            shut_down = {node.name for node in arrival.missing if node.is_shut_down}
            watched.shut_down_edges &= {node.name for node in arrival.missing}  # others are back
            watched.shut_down_edges |= shut_down
            reports = self._last_reports.copy().items()
            self._cut_off |= {name: report for name, report in reports if report.edge in shut_down}
        if arrival.missing_members + arrival.missing_edges > len(arrival.missing):
            return [*arrival.missing, _UNLISTED]
        return [node for node in arrival.missing if node.reason != "no_answer"]

    def _edges_of(self, machines: Collection[str]) -> set[str]:
        reports = map(self._last_reports.get, machines)
        return {report.edge for report in reports if report and report.edge}

    def _excess(
        self, stage: Stage, machines: set[str], closed: set[str], edges: list[MissingNode]
    ) -> str:
        """Return why the `closed` ones of all `machines`, and closed `edges`, are too many, or "".

        In a count, a site is one, with all its edges and machines. In a percentage, each machine is
        one, and so is each edge without a known machine.
        """
        tolerance, names = stage.rules.closed_max, {edge.name for edge in edges}
        used = self._edges_of(machines)
        total = len(machines) + max(0, self._edge_counts.get(stage, 0) - len(used))
        if tolerance.endswith("%"):
            count = len(closed) + len(names - self._edges_of(closed))
            what = f"closed machines: {count} of {total}"
        else:
            count = len({edge.site for edge in edges})
            count += sum(names.isdisjoint(self._edges_of([name])) for name in closed)
            what = f"closed sites and machines: {count}"
        if count <= (count_max := tolerated_of(tolerance, total)):
            return ""
        rounded = f", which is {count_max}" if tolerance.endswith("%") else ""
        return f"{what}; --closed-max allows {tolerance}{rounded}"

    def _needs_machine(self, stage: Stage) -> bool:
        """A repair with a check needs none: the faulty files may have stopped them all."""
        is_excused = stage.rules.is_repair and stage.own_record.has_check
        return self._mirror is not None and not is_excused

    def _rounds(self) -> Iterator[bool]:
        """Yield whether the time of a wait is over, until it is."""
        deadline = time.monotonic() + self._timeout_s
        while time.monotonic() < deadline:
            yield False
            time.sleep(POLL_S)
        yield True

    # --- before the change

    def call_roll(self, stage: Stage) -> tuple[RollCall, list[str]]:
        """Find out who can confirm a change. Also return a line for each one that cannot."""
        stage.retrying(lambda: self._read_scopes([stage]))
        stage.touch()
        known: set[str] = set()
        answers: set[str] = set()
        edges: list[MissingNode] = []
        for is_last in self._rounds():
            self.require_health()
            known |= (reporting := self._reports_of(stage).keys())
            answers = self._answers(stage)
            self._show(f"{stage.title}: roll call; {len(answers)} of {len(known)} machines answer")
            has_all = reporting <= answers and (bool(answers) or self._mirror is None)
            if has_all or is_last:
                edges = [node for node in self._missing_nodes(stage) if node.role == "edge"]
                if all(edge.reason in _WITHOUT_CONTACT for edge in edges):
                    break
        answers -= {name for name in answers if self._last_reports[name].has_ended}
        silent = known - answers
        lines = [*map(describe_missing, edges), *map(self._describe_silent, silent)]
        if _UNLISTED in edges:
            raise StageFailed(stage, f"over {WAIT_LISTED_MAX} edges are closed; split the stage")
        if excess := self._excess(stage, known | answers, silent, edges):
            raise StageFailed(stage, excess, lines)
        if self._needs_machine(stage) and not answers:
            raise StageFailed(stage, self._why_no_machine(stage), lines)
        return RollCall(sorted(answers), sorted(edge.name for edge in edges), sorted(silent)), lines

    def _why_no_machine(self, stage: Stage) -> str:
        if self._scopes.get(stage, _NO_SCOPE).requires_sites:
            return (
                "no machine reports on this namespace from a site that holds it, as "
                "--require-sites demands; leave that out for machines at members, or give each a "
                "site with `kvp2p site grant` and --name SITE/NAME. `kvp2p rollout --status "
                "--reports NAMESPACE --require-sites` lists the reports that do not count"
            )
        return (
            "no machine reports on this namespace; start `kvp2p sync` or `kvp2p worker serve` with "
            "--reports, or see `kvp2p rollout --status --reports NAMESPACE` for reports that do "
            "not count"
        )

    # --- after the change

    @property
    def stages(self) -> list[Stage]:
        """The stages that must stay well."""
        return list(self._watched)

    def observe(self, stage: Stage, roll_call: RollCall) -> None:
        """Require the health of a stage from now on, until the end of the rollout."""
        self._watched[stage] = _WatchedStage(
            self._counting(stage, roll_call.machines),
            set(roll_call.closed_edges),
            self._counting(stage, roll_call.closed_machines or ()),
        )

    def open_machines(self, stage: Stage) -> int:
        """Return how many machines have given the last confirmation."""
        watched = self._watched[stage]
        return len(watched.machines - watched.closed_lines.keys())

    def closed_lines(self, stage: Stage) -> list[str]:
        """Return a line for each machine or edge that has closed since the change."""
        return sorted(self._watched[stage].closed_lines.values())

    def _is_closed(self, stage: Stage, name: str) -> bool:
        if stage.rules.is_repair and name not in self._reports:
            return True
        report = self._last_reports.get(name)
        if report is None or not (report.has_ended or self._cut_off.get(name) is report):
            return False
        return stage.rules.is_repair or stage.runs_change(report)

    def _may_be_cut_off(self, stage: Stage, name: str) -> bool:
        """Return whether a machine would be closed if its edge had been shut down."""
        report = self._last_reports.get(name)
        return report is not None and report.edge is not None and stage.runs_change(report)

    def require_health(self) -> None:
        """Fail if a machine of any changed stage has refused the change, or has fallen silent."""
        if time.monotonic() > self._scopes_read_at + _SCOPE_AGE_S_MAX:
            self._drop_withdrawn_sites()
        reports, refusals = self._reports.copy(), self._refusals.copy()
        for stage, watched in self._watched.items():
            if lines := [
                _describe_refusal(name, refusals[name])
                for name in self._counting(stage, refusals)
                if not stage.changed_versions.isdisjoint(refusals[name].rollouts.values())
            ]:
                message = f"{counted(len(lines), 'machine')} refused the change"
                raise StageFailed(stage, message, lines)
            if expired := watched.machines - reports.keys():
                self._require_closed(stage, expired)
            watched.machines.update(self._answers(stage))  # a closed shop has opened

    def _drop_withdrawn_sites(self) -> None:
        """Stop watching the machines of each site that no longer holds their stage."""
        with suppress(RequestFailed):  # the last scopes stay
            self._read_scopes(self.stages)
        for stage, watched in self._watched.items():
            watched.machines = self._counting(stage, watched.machines)
            watched.closed_machines = self._counting(stage, watched.closed_machines)

    def _require_closed(self, stage: Stage, expired: set[str]) -> None:
        silent = {name for name in expired if not self._is_closed(stage, name)}
        if silent and self._mirror is not None and (error := self._mirror.error):
            raise StageFailed(stage, f"the reports cannot be read: {error}")
        if silent and all(self._may_be_cut_off(stage, name) for name in silent):
            stage.touch()  # `wait` describes only the edges that lack a version
            self._missing_nodes(stage)
        if lines := [
            self._describe_silent(name) for name in silent if not self._is_closed(stage, name)
        ]:
            raise StageFailed(stage, f"{counted(len(lines), 'machine')} fell silent", lines)

    def confirm(self, stage: Stage) -> None:
        """Wait until each machine and node of a stage has the present version, or is closed.

        While too many are closed, wait for them too: they may only be restarting.
        """
        watched = self._watched[stage]
        ask_at = 0.0
        for is_last in self._rounds():
            self.require_health()
            lacking = watched.machines - self._answers(stage)
            awaited = [name for name in lacking if not self._is_closed(stage, name)]
            self._show_confirmed(stage, watched.machines, lacking)
            may_end = all(self._may_be_cut_off(stage, name) for name in awaited)
            if is_last or (may_end and time.monotonic() >= ask_at):
                ask_at = time.monotonic() + _WAIT_STEP_S if lacking else 0.0
                failure, is_final = self._judge(stage, self._missing_nodes(stage), is_last=is_last)
                if is_final:
                    self.require_health()
                    if failure:
                        raise failure
                    return

    def _judge(
        self, stage: Stage, nodes: list[MissingNode], *, is_last: bool
    ) -> tuple[StageFailed | None, bool]:
        """Return why a stage is not confirmed, if so, and whether more waiting is useless."""
        watched, answers = self._watched[stage], self._answers(stage)
        lacking = watched.machines - answers
        gives_up = is_last and stage.rules.is_repair
        closed = {name for name in lacking if gives_up or self._is_closed(stage, name)}
        excused = watched.closed_edges | watched.shut_down_edges | self._edges_of(closed)
        edges = [
            node
            for node in nodes
            if node.role == "edge" and node is not _UNLISTED and (gives_up or node.name in excused)
        ]
        names = {edge.name for edge in edges}
        others = [node for node in nodes if node.name not in names]
        if lines := [*map(self._describe_silent, lacking - closed), *map(describe_missing, others)]:
            if others:
                self._show(f"{stage.title}: {describe_missing(others[0])}")
            self._given_up |= lacking if is_last else set()
            is_hopeless = lacking == closed and all(node.reason == "silent" for node in others)
            failure = StageFailed(stage, f"no confirmation within {self._timeout_s} s", lines)
            return failure, is_last or (is_hopeless and not stage.rules.is_repair)
        restarted = self._restarted(watched) - closed
        watched.closed_lines = {name: self._describe_silent(name) for name in closed} | {
            f"edge {edge.name}": describe_missing(edge)
            for edge in edges
            if edge.name not in watched.closed_edges
        }
        for name in restarted:
            watched.closed_lines[name] = escaped(
                f"{name}: it has started again without a clean end"
            )
        closed |= restarted | (watched.closed_machines - answers)
        machines = watched.machines | watched.closed_machines
        if watched.closed_lines and (excess := self._excess(stage, machines, closed, edges)):
            return StageFailed(stage, excess, watched.closed_lines.values()), is_last
        return None, True

    def require_whole_bake(self, stage: Stage, began_at: float) -> None:
        """Fail unless a machine has run from this monotonic time to the last confirmation."""
        watched = self._watched[stage]
        are_open = watched.machines - watched.closed_lines.keys()
        has_baked = any(self._running_since.get(name, math.inf) <= began_at for name in are_open)
        if (watched.machines or self._needs_machine(stage)) and not has_baked:
            lines = [escaped(f"{name}: it was off for a part of the bake") for name in are_open]
            lines += self.closed_lines(stage)
            raise StageFailed(stage, "no machine has finished the bake", lines)

    def confirm_undo(self, stage: Stage) -> list[str]:
        """Wait until an undo has arrived. Return a line for each machine or node that lacks it."""
        reporting = self._reports_of(stage).keys()
        watched = self._watched.get(stage) or _WatchedStage(set(reporting), set(), set())
        closed = {name for name in watched.machines if self._is_closed(stage, name)}
        awaited = (watched.machines & reporting) - self._given_up - closed
        nodes: list[MissingNode] = []
        for is_last in self._rounds():
            lacking = (awaited & self._reports_of(stage).keys()) - self._answers(stage)
            self._show_confirmed(stage, awaited, lacking)
            if lacking and not is_last:
                continue
            nodes = [
                node for node in self._missing_nodes(stage) if node.name not in watched.closed_edges
            ]
            if all(node.reason == "silent" or node.is_shut_down for node in nodes):
                break
            self._show(f"{stage.title}: {describe_missing(nodes[0])}")
        answers = self._answers(stage)
        return [
            *map(self._describe_silent, watched.machines - answers),
            *map(describe_missing, nodes),
            *(
                _describe_refusal(name, report)
                for name, report in self._reports_of(stage).items()
                if name in answers and report.refused
            ),
        ]

    def _show_confirmed(self, stage: Stage, machines: set[str], lacking: set[str]) -> None:
        count = len(machines) - len(lacking)
        self._show(f"{stage.title}: {count} of {len(machines)} machines have confirmed")

    def _describe_silent(self, name: str) -> str:
        report = self._last_reports.get(name)
        if report is not None and report.has_ended:
            why = "it has ended"
        elif report is not None and self._cut_off.get(name) is report:
            why = "its edge was shut down"
        elif report is None or name not in self._reports:
            why = "its report has expired"
        else:
            why = report.waiting or "it does not answer"
        return escaped(f"{name}: {why}")[:MESSAGE_CHARS_MAX]


def _describe_refusal(name: str, report: SyncReport) -> str:
    return escaped(f"{name}: {report.refused}")[:MESSAGE_CHARS_MAX]
