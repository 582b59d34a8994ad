"""I8, I4 and I3: at the end of a run a store has only live entries, and only the chunks that they
name.

In and out: the `StoreState`s of a history in; violations out.
"""

from collections.abc import Iterator, Sequence

from tests.simulator.checkers.violations import Violation, show_key, states_of
from tests.simulator.history import Record
from tests.simulator.verdicts import Verdict

# An expired value may stay in a store for this long. This is longer than the time between two
# Purges in any run.
PURGED_WITHIN_MS = 60_000


def check_garbage_is_collected(history: Sequence[Record]) -> Iterator[Violation]:
    """I8: a store that had time to purge has no tombstones or expired rows."""
    for state in states_of(history):
        if not state.is_purged:
            continue
        for row in state.rows:
            name = show_key((row.namespace, row.key))
            if row.is_tombstone:
                yield Violation(
                    "I8", f"{state.node} still has the tombstone of {name}", Verdict.STUCK
                )
            elif 0 < row.expires_at_s * 1_000 <= state.clock_ms - PURGED_WITHIN_MS:
                yield Violation(
                    "I8", f"{state.node} still has the expired value of {name}", Verdict.STUCK
                )
        if state.tombstones:
            yield Violation(
                "I8", f"{state.node} still indexes {state.tombstones} tombstones", Verdict.STUCK
            )
        expiring = sum(row.expires_at_s > 0 for row in state.rows)
        if state.expiring != expiring:
            yield Violation(
                "I8",
                f"{state.node} indexes {state.expiring} rows that expire, but has {expiring}",
            )


def check_chunk_counts(history: Sequence[Record]) -> Iterator[Violation]:
    """I3, I4: a store has exactly the chunks that its rows name, with correct counts.

    No chunk is left over from an upload whose write has ended, and no row lacks a chunk that it
    names.
    """
    for state in states_of(history):
        if state.staged:
            yield Violation(
                "I4",
                f"{state.node} keeps {state.staged} chunks for writes that have ended",
                Verdict.STUCK,
            )
        if state.pending:
            yield Violation(
                "I3", f"{state.node} has {state.pending} rows that miss chunks", Verdict.STUCK
            )
        counted = {chunk: count for chunk, count, _ in state.chunks}
        named = dict(state.chunks_named)
        for chunk in sorted(counted.keys() | named.keys()):
            if counted.get(chunk, 0) != named.get(chunk, 0):
                yield Violation(
                    "I4",
                    f"{state.node} counts {counted.get(chunk, 0)} references to chunk "
                    f"{chunk[:16]}, but its rows have {named.get(chunk, 0)}",
                )
        for chunk, _, is_sound in state.chunks:
            if not is_sound:
                yield Violation("I4", f"{state.node} has lost or damaged chunk {chunk[:16]}")
