"""I10 and I3: what clients were told about their writes is true."""

from collections.abc import Iterator, Sequence

from tests.simulator.checkers.violations import Violation, show_time
from tests.simulator.history import Alarm, Ended, Invoked, Record
from tests.simulator.verdicts import Verdict


def check_outcomes_are_honest(history: Sequence[Record]) -> Iterator[Violation]:
    """I10, I3: every write ends exactly once. A node that reports a write as visible has this write
    on its disk.
    """
    open_writes: dict[int, Invoked] = {}
    for record in history:
        if isinstance(record, Invoked):
            open_writes[record.write] = record
        elif isinstance(record, Ended):
            if open_writes.pop(record.write, None) is None:
                yield Violation("I10", f"write {record.write} ended twice")
            if record.ending == "acked" and record.visible and not record.covered:
                yield Violation(
                    "I3", f"a node reported write {record.write} as visible, but does not have it"
                )
    for write in open_writes.values():
        yield Violation(
            "I10",
            f"write {write.write} at {write.node} of {show_time(write.at_ns)} never ended",
            Verdict.STUCK,
        )


def check_no_alarm(history: Sequence[Record]) -> Iterator[Violation]:
    """No alarm was raised during the run.

    An alarm is a violation that the run itself has noticed, before any checker. For example, two
    nodes had equal positions but different state hashes.
    """
    for record in history:
        if isinstance(record, Alarm):
            text = f"{record.node} at {show_time(record.at_ns)}: {record.text}"
            yield Violation(record.claim, text, Verdict(record.verdict), record.subject)
