"""C20 and C21: writes go on during faults, and `status` tells the truth about them.

Decides: when a cluster must acknowledge writes. It must from the moment when a majority of the
voters is healthy, connected and up to date. Only a new fault of a voter ends that. The cluster's
own actions do not: if it chooses voters that cannot ack, that is a violation.
A pause beyond the usual time is slow, and a long one is stuck. A `status` that is wrong beyond its
usual time is slow, and one that is wrong for long is unsafe.
In and out: `Health`, `StatusShown` and the writes of clients in; violations out.
"""

from collections.abc import Callable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from itertools import combinations
from typing import Final

from kvp2p.core.limits import WRITE_DEADLINE_MS
from tests.simulator.checkers.violations import Violation, show_time
from tests.simulator.history import NO_DEADLINE_MS, Ended, Health, Invoked, Record, StatusShown
from tests.simulator.verdicts import LONG_FACTOR, Verdict, stuck_after_s
from tests.simulator.world.virtual_time import MS, SECOND

# Other refusals, such as that of a false condition, are right answers of a cluster that works.
_FAILURES: Final = ("no_leader", "unavailable", "deadline_passed", "overloaded", "disk_full")
_ANSWER_NS: Final = SECOND  # a younger write may simply be on its way


def _is_judged(write: Ended) -> bool:
    return write.ending == "refused" and write.code not in _FAILURES


class _Writes:
    """The small writes with a full deadline that clients have tried since the last ack."""

    def __init__(self) -> None:
        self._acked_ns = 0
        self._tried: dict[int, Invoked] = {}

    def note(self, record: Record) -> None:
        if isinstance(record, Invoked):
            is_large = any(operation.is_large for operation in record.operations)
            if WRITE_DEADLINE_MS <= record.deadline_ms < NO_DEADLINE_MS and not is_large:
                self._tried[record.write] = record
        elif isinstance(record, Ended) and record.ending == "acked":
            self._acked_ns = record.at_ns
            self._tried = {}
        elif isinstance(record, Ended) and _is_judged(record):
            self._tried.pop(record.write, None)

    def keep_failing(self, nodes: Sequence[str], since_ns: int, now_ns: int) -> bool:
        """Return whether no write was acknowledged in a span of time, although clients have tried
        at these nodes in both halves of it.
        """
        halves = {
            2 * write.at_ns < since_ns + now_ns
            for write in self._tried.values()
            if write.node in nodes and since_ns <= write.at_ns <= now_ns - _ANSWER_NS
        }
        return self._acked_ns < since_ns and len(halves) == 2


def _timeline(history: Sequence[Record]) -> list[Invoked | Ended | Health | StatusShown]:
    kinds = (Invoked, Ended, Health, StatusShown)
    records = [record for record in history if isinstance(record, kinds)]
    return sorted(records, key=lambda record: record.at_ns)


def healthy_majority(health: Health) -> tuple[str, ...]:
    """Return voters that are a majority, have all data, and have good links to each other.

    Return () without such a majority.
    """
    unfit = {*health.down, *health.troubled, *health.behind}
    fit = sorted(set[str]().union(*health.voters) - unfit)
    bad_links = [set(link) for link in (*health.cut_links, *health.poor_links)]
    for size in range(len(fit), 0, -1):
        for group in map(set, combinations(fit, size)):
            is_majority = all(_is_majority(group, voters) for voters in health.voters)
            if is_majority and not any(link <= group for link in bad_links):
                return tuple(sorted(group))
    return ()


def _is_majority(nodes: AbstractSet[str], voters: Sequence[str]) -> bool:
    return 2 * sum(voter in nodes for voter in voters) > len(voters)


def _has_new_fault(before: Health, health: Health, majority: Sequence[str] = ()) -> bool:
    """Return whether a fault has struck a voter, or a link between two voters.

    A voter that was far behind has not helped with the writes, so its faults excuse nothing. They
    do count if the `majority` that must acknowledge the writes is too small without such voters.
    """
    unneeded = set(before.far_behind)
    if not all(_is_majority(set(majority) - unneeded, voters) for voters in before.voters):
        unneeded -= set(majority)
    voters = set[str]().union(*before.voters, *health.voters) - unneeded
    nodes = ({*health.down} - {*before.down}) | ({*health.troubled} - {*before.troubled})
    links = {*health.cut_links} - {*before.cut_links}
    links |= {*health.poor_links} - {*before.poor_links}
    return bool(nodes & voters) or any(set(link) <= voters for link in links)


def _majority_stays_down(before: Health, health: Health) -> bool:
    down = {*before.down} & {*health.down}
    return bool(health.voters) and all(_is_majority(down, voters) for voters in health.voters)


def check_writes_go_on(history: Sequence[Record]) -> Iterator[Violation]:
    """C20: while a majority of the voters is healthy and connected, writes go on."""
    for text in _pauses(history, stuck_after_s):
        yield Violation("C20", text, Verdict.STUCK)
    for text in _pauses(history, lambda usual_s: usual_s):
        yield Violation("C20", text, Verdict.SLOW, "writes go on after a fault")


def _pauses(history: Sequence[Record], allowed_s: Callable[[float], float]) -> Iterator[str]:
    """Describe each pause that is longer than `allowed_s` of the usual one."""
    writes = _Writes()
    before = Health(0, ())
    majority: tuple[str, ...] = ()
    owed_since_ns = 0
    for record in _timeline(history):
        writes.note(record)
        if not isinstance(record, Health):
            continue
        if not majority or not record.voters or _has_new_fault(before, record, majority):
            majority = healthy_majority(record)
            owed_since_ns = record.at_ns
        majority = healthy_majority(record) or majority
        before = record
        since_ns = record.at_ns - int(allowed_s(record.pause_ms_max / 1_000) * SECOND)
        if owed_since_ns <= since_ns and writes.keep_failing(majority, since_ns, record.at_ns):
            yield (
                f"no write was acknowledged from {show_time(since_ns)} to "
                f"{show_time(record.at_ns)}, although {', '.join(majority)} had been a healthy "
                f"majority, and no fault has struck a voter since {show_time(owed_since_ns)}"
            )
            majority = ()


def _judge_status(
    history: Sequence[Record], find: Callable[[Sequence[Record], int], Iterator[str]]
) -> Iterator[Violation]:
    """`find` describes each `status` that is still wrong after a multiple of its usual time."""
    for text in find(history, LONG_FACTOR):
        yield Violation("C21", text)
    for text in find(history, 1):
        yield Violation("C21", text, Verdict.SLOW, "status notices a fault")


def check_status_reports_failing_writes(history: Sequence[Record]) -> Iterator[Violation]:
    """C21: `status` does not exit with 0 while writes keep failing.

    They must have failed before it, and go on failing after it: they may just have recovered.
    Each new fault of a voter gives `status` the time to notice it, unless older faults already
    stop the writes.
    """
    return _judge_status(history, _unreported_failures)


def _unreported_failures(history: Sequence[Record], factor: int) -> Iterator[str]:
    writes = _Writes()
    before = Health(0, ())
    suspects: list[StatusShown] = []
    struck_ns = 0
    for record in _timeline(history):
        writes.note(record)
        if isinstance(record, Ended) and record.ending == "acked":
            suspects = []
        if isinstance(record, Health):
            if _has_new_fault(before, record) and not _majority_stays_down(before, record):
                suspects = []
                struck_ns = record.at_ns
            before = record
        if not isinstance(record, StatusShown):
            continue
        notice_ns = factor * record.notice_ms_max * MS
        since_ns = record.at_ns - notice_ns
        if since_ns < struck_ns or not writes.keep_failing(record.nodes, since_ns, record.at_ns):
            continue
        if record.is_well and suspects and suspects[0].at_ns <= record.at_ns - 2 * _ANSWER_NS:
            yield (
                f"status exited with 0 at {show_time(suspects[0].at_ns)} and at "
                f"{show_time(record.at_ns)}, but all writes have failed since "
                f"{show_time(suspects[0].at_ns - notice_ns)}"
            )
            suspects = []
        elif record.is_well:
            suspects.append(record)


def _cut_between_running_nodes(health: Health) -> set[frozenset[str]]:
    """Two nodes that are down one after the other do not make one lasting cut."""
    return {frozenset(link) for link in health.cut_links if set(link).isdisjoint(health.down)}


def check_status_promises_only_safe_losses(history: Sequence[Record]) -> Iterator[Violation]:
    """C21: if `status` says that writes survive the loss of some voters, the others could go on.

    Only faults count that have lasted long enough for `status` to notice them.
    """
    return _judge_status(history, _false_promises)


def _false_promises(history: Sequence[Record], factor: int) -> Iterator[str]:
    recent: list[Health] = []  # the first one is from before the time that `status` gets
    for record in _timeline(history):
        if isinstance(record, Health):
            recent.append(record)
        if not isinstance(record, StatusShown) or not record.survives:
            continue
        since_ns = record.at_ns - factor * record.notice_ms_max * MS
        while len(recent) > 1 and recent[1].at_ns <= since_ns:
            del recent[0]
        if not recent or recent[0].at_ns > since_ns:
            continue
        unable = set.intersection(*({*health.down, *health.far_behind} for health in recent))
        cut = set.intersection(*map(_cut_between_running_nodes, recent))
        for lost in combinations(record.voters, record.survives):
            left = set(record.voters) - unable - set(lost)
            reached = ({peer for peer in left if {node, peer} not in cut} for node in left)
            if not any(_is_majority(peers, record.voters) for peers in reached):
                yield (
                    f"status promised at {show_time(record.at_ns)} that writes survive the loss of "
                    f"{', '.join(lost)}, but {sorted(unable)} could not ack, and the links "
                    f"{sorted(map(sorted, cut))} were cut"
                )
                break
