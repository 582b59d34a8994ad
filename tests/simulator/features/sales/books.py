"""The books: compares what callers did with the totals at the end, across all epochs.

A *sale* is one write with one idempotency key. Its caller may send it any number of times, to any
nodes. Each sale adds 1 to its own octal digit of a counter, so a total says how often it counts.
Keeps true: it reports a problem unless all of this holds [O4].
* A sale counts at most once. Of two sales with one idempotency key, at most one counts.
* It counts if a node has acknowledged it, or if an outbox shows it as applied.
* It does not count if all attempts were refused, or after a final refusal that had no retry.
* A repetition gets the first answer.
In and out: answers, outboxes and totals in; problems out. The log only decides the exemptions.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

from kvp2p.core.data.operations import Ending, IdempotencyKey, Outcome, Put
from kvp2p.core.ids import Version
from kvp2p.core.limits import WRITE_DEADLINE_MS
from tests.simulator.exemptions import Exemption
from tests.simulator.features.edges.outbox_promises import Queued
from tests.simulator.history import Issued, Purged
from tests.simulator.observers.commit_ledger import Problem
from tests.simulator.observers.recorder import to_requested
from tests.simulator.trace import show_version
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.virtual_time import MS

DIGITS: Final = 16  # of one counter
REUSED: Final = "idempotency_key_reused"
_DEADLINE_NS: Final = WRITE_DEADLINE_MS * MS
_REMEMBERED: Final = "precondition_failed"


@dataclass(slots=True, eq=False)
class Answer:
    """The end of an attempt that was not queued. Without `outcome`, its process has ended."""

    sent_ns: int
    outcome: Outcome | None = None
    seen: Version | None = None  # the last committed position at its end, unless the log has forked


@dataclass(slots=True, eq=False)
class Sale:
    """The last operation is the increment. A `twin` has the same keys, but other values."""

    number: int
    operations: tuple[Put, ...]
    key: IdempotencyKey
    twin: Sale | None = None
    answers: list[Answer] = field(default_factory=list)
    copies: list[Queued] = field(default_factory=list)  # at edges, with their retries

    @property
    def acks(self) -> list[Outcome]:
        """The answers that have acknowledged it."""
        outcomes = (answer.outcome for answer in self.answers)
        return [outcome for outcome in outcomes if outcome and outcome.ending is Ending.ACKED]

    def count_in(self, total: int) -> int:
        """Return how often it counts in a value of its counter."""
        return total // int(self.operations[-1].value) % 8

    def __str__(self) -> str:
        return f"the {'queued' if self.key.is_queued else 'direct'} sale {self.number}"


class Books:
    """Judges sales. The final log ends at `last`, and the other two are lifetimes of records."""

    def __init__(self, cluster: Cluster, last: Version, direct_s: int, keep_s: int) -> None:
        self._cluster = cluster
        self._ledger = cluster.recorder.ledger
        self._committed_ns = cluster.recorder.committed_ns
        self._final = set(self._ledger.branch(last))
        self._direct_s = direct_s
        self._keep_s = 2 * keep_s + direct_s  # a late repetition may wait for as long again
        self._clocks_ms = {
            bytes.fromhex(record.version): record.clock_ms
            for record in cluster.history
            if isinstance(record, Issued | Purged)
        }

    def commits_of(self, sale: Sale) -> list[Version]:
        """Return the versions of a sale in all epochs."""
        first = to_requested(sale.operations[0])
        found = self._cluster.recorder.repeatable.items()
        return [at for at, stored in found if first in stored and at in self._committed_ns]

    def final_commits_of(self, sale: Sale) -> list[Version]:
        """Return the versions of a sale in the final log, in order."""
        return sorted(self._final.intersection(self.commits_of(sale)))

    def check(self, sale: Sale, total: int, applied: Sequence[Queued]) -> Iterator[Problem]:
        """`total` is the final value of its counter. `applied` are the copies that must count."""
        count = sale.count_in(total)
        both = count + (sale.twin.count_in(total) if sale.twin else 0)
        if both > 1 and not self._has_outlived_its_record(sale, both):
            yield Problem("O4", f"{sale} counts {count} times, and its idempotency key {both}")
        if not count and (applied or self._is_acknowledged(sale)):
            yield Problem("O4", f"{sale} was acknowledged or applied, but does not count")
        if count and (why := self._why_refused(sale)):
            yield Problem("O4", f"{sale} counts, but {why}")
        yield from self._check_answers(sale)

    def _is_acknowledged(self, sale: Sale) -> bool:
        is_kept = any(outcome.version in self._final for outcome in sale.acks)
        is_lost = bool(sale.acks) and not is_kept
        return is_kept or (
            is_lost and not Exemption.NO_OUTBOX_HAD_IT.applies(self._ledger.may_fork)
        )

    def _why_refused(self, sale: Sale) -> str:
        outcomes = [answer.outcome for answer in sale.answers]
        are_refused = [outcome and outcome.ending is Ending.REFUSED for outcome in outcomes]
        if all(are_refused) and all(copy.is_refused for copy in sale.copies):
            return "each attempt was refused"
        if not sale.key.is_queued or any(copy.is_retry for copy in sale.copies):
            return ""
        refusals = [
            at
            for copy in sale.copies
            for at, (_, code) in copy.rejections.items()
            if code == _REMEMBERED
        ]
        refusals += [
            answer.seen
            for answer in sale.answers
            if answer.seen and answer.outcome and answer.outcome.code == _REMEMBERED
        ]
        commit = min(self.final_commits_of(sale), default=None)
        refusal = min(self._final.intersection(refusals), default=None)
        if commit is None or refusal is None:
            return ""
        # A refusal is no write, so only the start of the log bounds the age of its record.
        is_over = self._is_over(min(self._final), max(commit, refusal), self._keep_s)
        return "" if Exemption.RECORD_HAS_EXPIRED.applies(is_over) else "it was refused for good"

    def _has_outlived_its_record(self, sale: Sale, count: int) -> bool:
        sales = [sale, sale.twin] if sale.twin else [sale]
        commits = sorted(at for one_sale in sales for at in self.final_commits_of(one_sale))
        life_s = self._keep_s if sale.key.is_queued else self._direct_s
        is_over = all(self._is_over(first, second, life_s) for first, second in pairwise(commits))
        # A copy that has waited since before the first commit must end as unknown instead.
        sent_ns = [
            answer.sent_ns + _DEADLINE_NS for one_sale in sales for answer in one_sale.answers
        ]
        sent_ns += [copy.sent_ns for one_sale in sales for copy in one_sale.copies]
        is_late = len(commits) == count and max(sent_ns) >= self._committed_ns[commits[0]]
        return Exemption.RECORD_HAS_EXPIRED.applies(is_over and is_late)

    def _is_over(self, first: Version, second: Version, life_s: int) -> bool:
        """Return whether the cluster's clock has advanced so far between two versions."""
        clocks_ms = [ms for at, ms in sorted(self._clocks_ms.items()) if first <= at <= second]
        return max(clocks_ms) - clocks_ms[0] > (life_s - 1) * 1_000

    def _check_answers(self, sale: Sale) -> Iterator[Problem]:
        commits = self.commits_of(sale)
        sums: dict[Version, tuple[int, ...]] = {}
        for outcome in sale.acks:
            assert outcome.version is not None, "it is acknowledged"
            text = f"{sale} was acknowledged as {show_version(outcome.version)}"
            if outcome.version not in commits:
                yield Problem("O4", f"{text}, which is not its version")
            elif sums.setdefault(outcome.version, outcome.sums) != outcome.sums:
                yield Problem("O4", f"{text}, with {sums[outcome.version]} and {outcome.sums}")
            elif not (outcome.sums and sale.count_in(outcome.sums[0])):
                yield Problem("O4", f"{text}, but is not in its sums {outcome.sums}")
        codes = {answer.outcome.code for answer in sale.answers if answer.outcome}
        codes |= {code for copy in sale.copies for _, code in copy.rejections.values()}
        if REUSED in codes and sale.twin is None:
            yield Problem("O4", f"{sale} was refused for other values, but always had the same")
        yield from self._check_late_refusals(sale)

    def _check_late_refusals(self, sale: Sale) -> Iterator[Problem]:
        """Report a repetition that the leader has judged anew, and so refused for its condition."""
        life_s = self._keep_s if sale.key.is_queued else self._direct_s
        for commit in () if self._ledger.may_fork else self.commits_of(sale):
            for answer in sale.answers:
                is_refused = answer.outcome and answer.outcome.code == _REMEMBERED
                if is_refused and answer.sent_ns > self._committed_ns[commit]:
                    is_over = self._is_over(commit, max(self._final), life_s)
                    if not Exemption.RECORD_HAS_EXPIRED.applies(is_over):
                        yield Problem("O4", f"{sale} was applied, but a repetition is refused")
