"""C7: a value is usually hidden within a second of its expiry.

Decides: a value that is shown later is slow, and one that is shown long afterwards is unsafe.
Keeps true: the leader's clock decides when a value expires [I7]. The `Issued` record of a write has
the time of that clock. Without an `Issued` record, the lifetime of the value begins at the
acknowledgement. The checker skips reads without a reliable clock (`clock_ms` 0): the leader's clock
was not known, or a fault may have changed it.
In and out: a history in; violations out.
"""

from collections.abc import Iterator, Sequence

from tests.simulator.checkers.violations import Key, Violation, show_key, show_time, states_of
from tests.simulator.checkers.watch_streams import streams_of
from tests.simulator.history import Ended, Invoked, Issued, Read, Record
from tests.simulator.verdicts import LONG_FACTOR, Verdict

LATE_MS_MAX = 1_000  # a node usually hides a value within this time of its expiry

_Place = tuple[Key, str]  # a key, and one of its versions


def _too_late(late_ms: int, text: str) -> Violation:
    if late_ms > LONG_FACTOR * LATE_MS_MAX:
        return Violation("C7", text)
    return Violation("C7", text, Verdict.SLOW, "an expired value is hidden")


def check_nothing_is_shown_after_its_expiry(history: Sequence[Record]) -> Iterator[Violation]:
    """C7: readers stop seeing a value after its expiry."""
    by_clock, by_time = _expiries(history)
    for record in history:
        if (
            not isinstance(record, Read)
            or not record.content
            or not record.version
            or not record.clock_ms
        ):
            continue
        expires_ms = by_clock.get(((record.namespace, record.key), record.version))
        if expires_ms is not None:
            late_ms = record.clock_ms - expires_ms
        elif (place := ((record.namespace, record.key), record.version)) in by_time:
            late_ms = (record.began_ns or record.at_ns) // 1_000_000 - by_time[place]
        else:
            continue
        if late_ms > LATE_MS_MAX:
            key = show_key((record.namespace, record.key))
            yield _too_late(
                late_ms,
                f"{record.node} showed {key} at {show_time(record.at_ns)}, {late_ms} ms after its "
                "expiry",
            )


def check_watched_expiries_are_on_time(history: Sequence[Record]) -> Iterator[Violation]:
    """C7: a watcher gets no value after its expiry, and no `expired` before it."""
    by_clock, _ = _expiries(history)
    for stream in streams_of(history):
        for group, event in stream.events():
            expires_ms = by_clock.get((stream.key_of(event), event.version))
            if expires_ms is None:
                continue
            late_ms, early_ms = group.clock_ms - expires_ms, expires_ms - group.clock_ms_max
            if event.kind == "put" and late_ms > LATE_MS_MAX:
                yield _too_late(
                    late_ms, f"{stream.show(group, event)}, {late_ms} ms after its expiry"
                )
            if event.kind == "expired" and group.clock_ms_max and early_ms > 0:
                yield Violation("C7", f"{stream.show(group, event)}, {early_ms} ms too early")


def _expiries(history: Sequence[Record]) -> tuple[dict[_Place, int], dict[_Place, int]]:
    """Return when each value expires at the latest, in ms, as two dictionaries.

    The first has times of the leader's clock. The second has times of the history.
    """
    by_clock = {
        ((record.operation.namespace, record.operation.key), record.version): (
            record.operation.expires_at_s
            or -(-record.clock_ms // 1_000) + record.operation.expires_in_s
        )
        * 1_000
        for record in history
        if isinstance(record, Issued) and record.operation.expires_in_s
    }
    by_time = {}
    writes = {record.write: record for record in history if isinstance(record, Invoked)}
    for record in history:
        if isinstance(record, Ended) and record.ending == "acked":
            operations = writes[record.write].operations
            for operation, version in zip(operations, record.versions, strict=True):
                if operation.expires_in_s:
                    lifetime_ms = (operation.expires_in_s + 1) * 1_000
                    place = ((operation.namespace, operation.key), version)
                    by_time[place] = record.at_ns // 1_000_000 + lifetime_ms
    return by_clock, by_time


def check_leader_clock_estimates(history: Sequence[Record]) -> Iterator[Violation]:
    """C7: at the end no node's estimate of the leader's clock is more than a second behind that
    clock.

    An estimate may be ahead of the leader's clock. For example, it may come from the clock of a
    former leader: nodes keep it, so that expired values do not become visible again. The simulator
    checks at each read that no value is hidden too early [I7].
    """
    states = states_of(history)
    leader_ms = max((state.clock_ms for state in states if state.leads), default=0)
    if states and not leader_ms:
        text = "no node leads at the end, so no clock decides what has expired"
        yield Violation("C7", text, Verdict.STUCK)
    for state in states:
        if state.clock_ms < leader_ms - LATE_MS_MAX:
            late_ms = leader_ms - state.clock_ms
            yield _too_late(late_ms, f"{state.node} would hide expired values {late_ms} ms late")
