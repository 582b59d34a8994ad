"""C4: at one node, a client never sees an older value after a newer one, and sees its own writes.

Keeps true: a session that changes to another node may see older values there, unless it waits for a
version (`KV-Min-Version`). A session may also see older values after the disk of its node was
replaced. A key may be missing if its value has expired, or if the key or its namespace was deleted.
In and out: a history in; violations out. Each read is compared with the reads and writes that had
ended when it began.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence

from tests.simulator.checkers.possible_changes import (
    PossibleChanges,
    in_order_of_time,
    may_remove,
)
from tests.simulator.checkers.violations import Key, Violation, show_key, show_time
from tests.simulator.exemptions import Exemption
from tests.simulator.history import Ended, Invoked, Read, Record

_Place = tuple[int, str, int, Key]  # session, node, number of the node's disk, key


def check_sessions_go_forward(history: Sequence[Record]) -> Iterator[Violation]:
    """C4: at one node, a session never reads a version of a key that is older than the newest
    version that it knows.

    A session knows the versions that it has read at this node. It also knows the versions of its
    own writes that this node has reported as visible.
    """
    removals = PossibleChanges(may_remove)
    known: dict[_Place, tuple[str, str]] = {}  # version, and how the session knows it
    # for each read that has begun, by its index in the history: what the session knew then
    expected: dict[int, tuple[str, str] | None] = {}
    writes: dict[int, Invoked] = {}
    for index, record, begins in in_order_of_time(history):
        removals.add(record)
        if isinstance(record, Invoked):
            writes[record.write] = record
        elif isinstance(record, Ended) and record.ending == "acked":
            if Exemption.WRITE_NOT_YET_VISIBLE.applies(not record.visible):
                continue
            invoked = writes[record.write]
            for operation, version in zip(invoked.operations, record.versions, strict=True):
                key = (operation.namespace, operation.key)
                place = (invoked.session, invoked.node, record.disk, key)
                _learn(known, place, version, f"its write {record.write}")
        elif isinstance(record, Read) and record.session:
            key = (record.namespace, record.key)
            place = (record.session, record.node, record.disk, key)
            if begins:
                expected[index] = known.get(place)
                continue
            before = expected.pop(index)
            if before is not None and _is_older(record, before[0], removals):
                yield Violation(
                    "C4",
                    f"session {record.session} read version {record.version} of {show_key(key)} at "
                    f"{record.node} at {show_time(record.at_ns)}, but knew version {before[0]} "
                    f"from {before[1]}",
                )
            if record.version is not None:
                _learn(known, place, record.version, f"its read at {show_time(record.at_ns)}")


def check_waiting_readers_see_all(history: Sequence[Record]) -> Iterator[Violation]:
    """C4, I3: a reader that has waited for a version sees all acknowledged writes up to this
    version.

    This is true at every node.
    """
    logs: dict[Key, list[str]] = {}  # the acknowledged versions of each key
    writes = {record.write: record for record in history if isinstance(record, Invoked)}
    for record in history:
        if isinstance(record, Ended) and record.ending == "acked":
            operations = writes[record.write].operations
            for operation, version in zip(operations, record.versions, strict=True):
                if operation.key:
                    key = (operation.namespace, operation.key)
                    logs.setdefault(key, []).append(version)
    for log in logs.values():
        log.sort()
    removals = PossibleChanges(may_remove)
    for _, record, begins in in_order_of_time(history):
        removals.add(record)
        if not isinstance(record, Read) or begins or not record.at_least:
            continue
        key = (record.namespace, record.key)
        log = logs.get(key, [])
        count = bisect_right(log, record.at_least)
        if count and _is_older(record, log[count - 1], removals):
            yield Violation(
                "C4",
                f"a reader at {record.node} waited for {record.at_least} until "
                f"{show_time(record.at_ns)} and then read version {record.version} of "
                f"{show_key(key)}, not {log[count - 1]}",
            )


def _is_older(read: Read, version: str, removals: PossibleChanges) -> bool:
    """Return whether a read missed a version that it had to see.

    Either it returned an older version. Or it returned no value, although no delete or expiry can
    have removed the key.
    """
    if read.version is not None:
        return read.version < version
    return not removals.may_follow((read.namespace, read.key), version)


def _learn(known: dict[_Place, tuple[str, str]], place: _Place, version: str, source: str) -> None:
    before = known.get(place)
    if before is None or before[0] < version:
        known[place] = (version, source)
