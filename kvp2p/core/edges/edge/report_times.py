"""Decides when an edge sends a report.

Members know the state of an edge only from its reports. These should be fresh, but cost an idle
line little. So an edge reports every REPORT_NS, and sooner in these cases:

* Its problem or its upstream has changed, or its lag has begun or ended.
* Queued writes fail, meet a lasting obstacle, begin to wait for long, or no longer wait.
* A transfer has made progress.
* A client waits for a version, so the deltas carry a `ReportCall`. The edge reports as soon as its
  readers see that version. It repeats this report with a back-off, because a link may have lost it.

Keeps true: an edge sends at most four reports a second, and usually one for each call. So its
reports use little of the allowance of a link [I9].
"""

from typing import Final, NamedTuple

from kvp2p.core.backoff import next_wait
from kvp2p.core.data.outbox import OutboxReport
from kvp2p.core.edges.connection import MS, NEVER, REPORT_NS
from kvp2p.core.edges.edge.shared_state import EdgeState
from kvp2p.core.edges.messages import LONG_WAITS, ReportCall
from kvp2p.core.edges.shown import ALL_NAMESPACES, Fetching, Shown

# The pauses before a report. All are guesses.
_ANSWER_NS: Final = 250 * MS
_CHANGE_NS: Final = 1_000 * MS
_CALLED_PROGRESS_NS: Final = 2_000 * MS
_PROGRESS_NS: Final = 10_000 * MS
_DELAYED_MS: Final = 5_000  # the age of a queued write
_REPEAT_NS: Final = 8_000 * MS  # by then, the call of a successful wait has ended


class ReportFacts(NamedTuple):
    """What may cause a report. `health` has the problem, the upstream, and whether it lags."""

    health: tuple[object, ...] = ()
    shown: Shown = Shown()
    fetching: Fetching = Fetching()
    call: ReportCall | None = None
    outbox: OutboxReport = OutboxReport()
    obstacle_code: str = ""


class ReportTimes:
    """Compares the facts with those of the last report."""

    def __init__(self, state: EdgeState) -> None:
        self.state = state
        self._sent = ReportFacts()
        self._sent_ns = -NEVER
        self._called_ns = NEVER  # since when there has been a call without a report
        self._answered: tuple[object, ...] = ()
        self._repeat_ns = _REPEAT_NS

    def forget(self) -> None:
        """Make the next report due now."""
        self._sent_ns = -NEVER

    def due_or_wake(self, facts: ReportFacts) -> bool:
        """Return whether a report is due. If not, wake up when it is."""
        is_called = facts.call is not None
        self._called_ns = min(self._called_ns, self.state.now_ns) if is_called else NEVER
        return self.state.due_or_wake(min(self._due_ns(facts), self._sent_ns + REPORT_NS))

    def on_sent(self, facts: ReportFacts) -> None:
        """Note that a report with these facts was sent."""
        answer = self._answer(facts)
        is_repeated = answer == self._answered
        previous_ns = self._repeat_ns if is_repeated else 0
        self._repeat_ns = next_wait(previous_ns, first=_REPEAT_NS, longest=REPORT_NS)
        self._sent, self._sent_ns, self._answered = facts, self.state.now_ns, answer
        self._called_ns = NEVER
        self.due_or_wake(facts)  # for the next report

    def _answer(self, facts: ReportFacts) -> tuple[object, ...]:
        """Return what a report tells the caller, or () if the edge has not reached the version."""
        call, shown = facts.call, facts.shown
        if call is None or shown.upto < call.version:
            return ()
        lacking = [namespace for namespace, upto in shown.held_back if upto < call.version]
        return call, self.state.holding, *lacking

    def _due_ns(self, facts: ReportFacts) -> int:
        sent, call = self._sent, facts.call
        if call is not None and self._answer(facts) not in ((), self._answered):
            return self._sent_ns + _ANSWER_NS
        if facts.health != sent.health or _has_news(facts, sent):
            return self._sent_ns + _CHANGE_NS
        if call is not None:
            # Not at once: the disk may take a moment, and a report would delay the answer.
            has_progress = sent.shown.upto_in(ALL_NAMESPACES) < call.version and facts != sent
            return self._called_ns + (_CALLED_PROGRESS_NS if has_progress else self._repeat_ns)
        is_fetching = facts.fetching.values or not self.state.store.progress.is_complete
        return (
            self._sent_ns + _PROGRESS_NS
            if is_fetching and facts.fetching != sent.fetching
            else NEVER
        )


def _has_news(facts: ReportFacts, last: ReportFacts) -> bool:
    # The end of a long wait is no news: a share that refills lets one write pass at a time.
    if facts.obstacle_code in LONG_WAITS and facts.obstacle_code != last.obstacle_code:
        return True
    outbox, sent = facts.outbox, last.outbox
    is_drained = sent.waiting > 0 and not outbox.waiting
    return is_drained or outbox.failed != sent.failed or sent.age_ms < _DELAYED_MS <= outbox.age_ms
