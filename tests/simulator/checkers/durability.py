"""C2 and C3: no acknowledged write is lost, and no deleted key comes back.

Decides: whether an acknowledged write is missing in a store at the end of the run, and whether a
deleted key was seen again, in a store or by a reader.
Keeps true: a write is not lost if its key has a newer version, if its value has expired, or if its
key or namespace was deleted. Faults are no excuse for a lost write, because no run destroys the
only disk that has a write.
In and out: a history in; violations out.
"""

from collections.abc import Iterator, Sequence

from tests.simulator.checkers.acknowledged_writes import (
    Acked,
    greatest_acked,
    keys_maybe_gone,
    namespaces_deleted,
    namespaces_maybe_deleted,
)
from tests.simulator.checkers.violations import (
    Key,
    Violation,
    show_key,
    show_time,
    states_of,
)
from tests.simulator.exemptions import Exemption
from tests.simulator.history import Purged, Read, Record, StoreState
from tests.simulator.verdicts import Verdict


def check_no_acknowledged_write_lost(history: Sequence[Record]) -> Iterator[Violation]:
    """C2: at the end every node has the acknowledged version of each key, or a newer one."""
    acked = greatest_acked(history)
    maybe_deleted = namespaces_maybe_deleted(history)
    maybe_gone = keys_maybe_gone(history)
    purges = [record for record in history if isinstance(record, Purged)]
    states = states_of(history)
    leaders = [state for state in states if state.leads] or states
    clock_ms = max((state.clock_ms for state in leaders), default=0)
    for state in states:
        versions = {(row.namespace, row.key): row.version for row in state.rows}
        live = set(state.namespaces)
        for key, greatest in acked.items():
            if key[0] in maybe_deleted and key[0] not in live:
                # The namespace was deleted, and its keys with it [I7].
                continue
            version = versions.get(key)
            may_be_gone = greatest.is_delete or key in maybe_gone or greatest.has_expired(clock_ms)
            if version is None and (may_be_gone or _was_purged_early(greatest, purges)):
                continue
            if version is None or version < greatest.version:
                yield Violation(
                    "C2",
                    f"{state.node} has {show_key(key)} at version {version}, but write "
                    f"{greatest.write} was acknowledged as {greatest.version}",
                    _verdict(state, greatest.version, states),
                )
        for namespace, write in namespaces_deleted(history).items():
            if namespace in live:
                yield Violation(
                    "C2",
                    f"{state.node} has namespace {namespace[:8]}, which write {write} deleted",
                    _verdict(state, max(other.position for other in states), states),
                )


def _verdict(state: StoreState, version: str, states: Sequence[StoreState]) -> Verdict:
    """Judge a store that lacks a write. If only other stores have reached it, it is stuck."""
    is_behind = any(state.position < version <= other.position for other in states)
    return Verdict.STUCK if is_behind or not state.bootstrapped else Verdict.UNSAFE


def _was_purged_early(write: Acked, purges: Sequence[Purged]) -> bool:
    """Return whether a value had expired by the clock of a Purge that follows it in the log."""
    clocks_ms = (purge.clock_ms for purge in purges if purge.version > write.version)
    return Exemption.PURGED_BY_A_CLOCK_THAT_WAS_AHEAD.applies(
        any(map(write.has_expired, clocks_ms))
    )


def check_no_resurrection(history: Sequence[Record]) -> Iterator[Violation]:
    """C3: a deleted key does not come back.

    At the end no store has a value of the key that is older than the deletion. And after a node has
    shown the deletion to a reader, it never shows an older value again, unless its disk was
    replaced.
    """
    acked = greatest_acked(history)
    states = states_of(history)
    for state in states:
        for row in state.rows:
            greatest = acked.get((row.namespace, row.key))
            if greatest is None or not greatest.is_delete or row.is_tombstone:
                continue
            if row.version < greatest.version:
                yield Violation(
                    "C3",
                    f"{state.node} has {show_key((row.namespace, row.key))} again with version "
                    f"{row.version}, but write {greatest.write} deleted it as {greatest.version}",
                    _verdict(state, greatest.version, states),
                )
    tombstones: dict[tuple[str, int, Key], Read] = {}
    for record in history:
        if not isinstance(record, Read) or record.version is None:
            continue
        place = (record.node, record.disk, (record.namespace, record.key))
        before = tombstones.get(place)
        if not record.content:
            if before is None or str(before.version) < record.version:
                tombstones[place] = record
        elif before is not None and record.version < str(before.version):
            yield Violation(
                "C3",
                f"{record.node} showed {show_key(place[2])} again at {show_time(record.at_ns)} "
                f"with version {record.version}, after its deletion as {before.version}",
            )
