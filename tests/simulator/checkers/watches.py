"""C14 to C17: a watcher gets each change once and in order, and ends with the keys of the store.

Decides: which acknowledged writes a stream must have, and in which order. `watch_streams.py` says
what a stream is.
Keeps true: a write counts as *after the start* of a stream if its client sent it after the stream's
first event had arrived.
In and out: a history in; violations out.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tests.simulator.checkers.acknowledged_writes import stamp_of
from tests.simulator.checkers.violations import Key, Violation, has_fork, show_key, states_of
from tests.simulator.checkers.watch_streams import Stream, streams_of
from tests.simulator.exemptions import Exemption
from tests.simulator.history import (
    Ended,
    Expected,
    Invoked,
    Record,
    Requested,
    Watched,
    WatchEvent,
)

_ANY_VERSION = "f" * 40  # no version is greater

_Change = tuple[Key, str]  # a key and one of its versions


@dataclass(frozen=True, slots=True, eq=False)
class _Acked:
    """An acknowledged put or delete."""

    key: Key
    version: str
    operation: Requested
    write: Invoked


def _acked_changes(history: Sequence[Record]) -> dict[_Change, _Acked]:
    """Return the acknowledged puts and deletes by each version that an event may have for them.

    If a node lacks the row of an atomic write, it does not know its version either. Its `skipped`
    then has the version of the operation's own position in the log.
    """
    writes = {record.write: record for record in history if isinstance(record, Invoked)}
    changes = {}
    for record in history:
        if not isinstance(record, Ended) or record.ending != "acked":
            continue
        write = writes[record.write]
        for index, (operation, version) in enumerate(
            zip(write.operations, record.versions, strict=True)
        ):
            if not operation.key:
                continue  # it changes a namespace
            acked = _Acked((operation.namespace, operation.key), version, operation, write)
            changes[acked.key, version] = acked
            if operation.is_atomic:
                stamp = stamp_of(version) - (len(write.operations) - 1 - index)
                changes[acked.key, f"{version[:8]}{stamp:016x}{version[24:]}"] = acked
    return changes


def check_watched_versions_rise(history: Sequence[Record]) -> Iterator[Violation]:
    """C14: in a stream the versions of a key only rise, and no write is reported twice.

    `expired` has the version of its value, so it may follow another event with this version.
    """
    for stream in streams_of(history):
        newest: dict[str, WatchEvent] = {}
        reported: set[tuple[str, str, bool]] = set()
        for group, event in stream.events():
            report = (event.key, event.version, event.kind == "expired")
            before = newest.get(event.key)
            if report in reported:
                yield Violation("C14", f"{stream.show(group, event)} for the second time")
            elif event.kind == "skipped":
                pass
            elif before is None or _rank(before) < _rank(event):
                newest[event.key] = event
            else:
                text = f"after `{before.kind}` with version {before.version}"
                yield Violation("C14", f"{stream.show(group, event)}, {text}")
            reported.add(report)


def _rank(event: WatchEvent) -> tuple[str, bool]:
    return event.version, event.kind == "expired"


def check_watched_writes_are_in_order(history: Sequence[Record]) -> Iterator[Violation]:
    """C14: writes come in the order of their versions, whatever their keys."""
    for stream in streams_of(history):
        newest = ""
        for group, event in stream.changes():
            if event.version < newest:
                yield Violation("C14", f"{stream.show(group, event)}, after version {newest}")
            newest = max(newest, event.version)


def check_watchers_miss_no_write(history: Sequence[Record]) -> Iterator[Violation]:
    """C15: a stream has an event for each acknowledged write after its start.

    If a reset or the loss of the watcher ends the stream early, it must have the writes up to the
    last one that it has.
    """
    acked = _acked_changes(history)
    for stream in streams_of(history):
        versions = [event.version for _, event in stream.changes()]
        first, last = (versions[0], versions[-1]) if versions else (_ANY_VERSION, "")
        reported = {
            acked.get((stream.key_of(event), event.version)) for _, event in stream.events()
        }
        for (key, version), change in acked.items() if stream.groups else ():
            if version != change.version or not stream.has_key(key):
                continue
            has_begun = version > first or stream.is_after_start(change.write.at_ns)
            is_due = stream.finished is not None or version < last
            if has_begun and is_due and change not in reported:
                yield Violation(
                    "C15",
                    f"watcher {stream.opened.watcher} missed write {change.write.write} of "
                    f"{show_key(key)}, which was acknowledged as {version}",
                )


def check_skips_have_a_reason(history: Sequence[Record]) -> Iterator[Violation]:
    """C15: an acknowledged write is `skipped` only if its value expires, or if its key may have a
    newer version and the node may lack the replaced row.

    Without a fork and with enough history, a node lacks only the rows of large values.
    """
    acked = _acked_changes(history)
    keeps_all = not Exemption.AFTER_A_FORK.applies(has_fork(history)) and any(
        isinstance(record, Expected) and record.keeps_history for record in history
    )
    newest = _newest_possible(history)
    for stream in streams_of(history):
        for group, event in stream.changes():
            change = acked.get((stream.key_of(event), event.version))
            if event.kind != "skipped" or change is None or change.operation.expires_in_s:
                continue
            if newest[change.key] <= change.version:
                yield Violation("C15", f"{stream.show(group, event)}, but nothing replaced it")
            elif (
                keeps_all
                and not change.operation.is_large
                and stream.is_after_start(change.write.at_ns)
            ):
                yield Violation("C15", f"{stream.show(group, event)}, but the history must have it")


def _newest_possible(history: Sequence[Record]) -> dict[Key, str]:
    """Return for each key an upper bound of its versions."""
    ends = {record.write: record for record in history if isinstance(record, Ended)}
    newest: dict[Key, str] = {}
    for write in history:
        if not isinstance(write, Invoked):
            continue
        end = ends.get(write.write)
        if end is not None and end.ending == "refused":
            continue
        for index, operation in enumerate(write.operations):
            key = (operation.namespace, operation.key)
            version = end.versions[index] if end is not None and end.versions else _ANY_VERSION
            newest[key] = max(version, newest.get(key, ""))
    return newest


def check_watchers_end_with_the_stored_keys(history: Sequence[Record]) -> Iterator[Violation]:
    """C16: a watcher that has applied all events has the keys and versions that readers see."""
    states = {state.node: state for state in states_of(history)}
    for stream in streams_of(history):
        state = states.get(stream.opened.node)
        if stream.finished is None or state is None:
            continue
        built = _keys_after(stream)
        stored = {}
        for row in state.rows:
            if row.is_tombstone or not stream.has_key((row.namespace, row.key)):
                continue
            left_ms = row.expires_at_s * 1_000 - state.clock_ms
            if row.expires_at_s and abs(left_ms) < stream.finished.within_ms:
                built.pop(row.key, None)  # the watcher may have got its expiry or not
            elif not row.expires_at_s or left_ms > 0:
                stored[row.key] = row.version
        for key in sorted(built.keys() | stored.keys()):
            if built.get(key) != stored.get(key):
                yield Violation(
                    "C16",
                    f"watcher {stream.opened.watcher} ends with version {built.get(key)} of "
                    f"{show_key((stream.opened.namespace, key))}, but readers of {state.node} see "
                    f"{stored.get(key)}",
                )


def _keys_after(stream: Stream) -> dict[str, str]:
    """Return the version of each key that a client has after it has applied a stream."""
    versions = {}
    for _, event in stream.events():
        if event.kind == "put":
            versions[event.key] = event.version
        elif event.kind != "skipped":
            versions.pop(event.key, None)
    return versions


def check_atomic_writes_are_one_group(history: Sequence[Record]) -> Iterator[Violation]:
    """C17: the puts and deletes of an atomic write come in one group, and a group has one write.

    Only its operations that are `skipped` or `expired` may come apart from the group.
    """
    writes = {record.write: record for record in history if isinstance(record, Invoked)}
    plain = {
        version
        for record in history
        if isinstance(record, Ended)
        for version in record.versions
        if not writes[record.write].operations[0].is_atomic
    }
    for stream in streams_of(history):
        groups: dict[str, Watched] = {}
        for group, event in stream.changes():
            versions = {received.version for received in group.events}
            if len(versions) > 1 or (len(group.events) > 1 and event.version in plain):
                yield Violation(
                    "C17", f"{stream.show(group, event)}, in a group with another write"
                )
            elif event.kind != "skipped" and groups.setdefault(event.version, group) is not group:
                yield Violation("C17", f"{stream.show(group, event)}, apart from its atomic write")
