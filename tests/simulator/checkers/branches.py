"""I11: after a fork, the branch that stays keeps all promises, and no write is lost silently.

Decides: what remains of a history when the abandoned branches are left out, and where each of their
acknowledged writes must be at the end.
Keeps true: on the final branch, an abandoned write counts as one of unknown outcome that no client
has seen.
In and out: a history with `Forked`, `Abandoned` and `Reunited` records in; a history or violations
out.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import wraps

from kvp2p.core.data.archive_row import ARCHIVE_KEY
from kvp2p.core.data.bucket_row import BUCKET_KEY
from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY
from kvp2p.core.data.edges import SESSIONS_PREFIX
from kvp2p.core.data.system_rows import namespace_key
from kvp2p.core.ids import NamespaceId
from tests.simulator.checkers.serializability import check_serializability
from tests.simulator.checkers.violations import (
    SYSTEM,
    Checker,
    Key,
    Violation,
    show_key,
    states_of,
)
from tests.simulator.exemptions import Exemption
from tests.simulator.history import (
    Abandoned,
    Ended,
    Forked,
    Invoked,
    Issued,
    LinearizableRead,
    Read,
    Record,
    Requested,
    Reunited,
    Watched,
)

_OF_ONE_EPOCH = (ARCHIVE_KEY, BUCKET_KEY, CLUSTER_VERSION_KEY)


def on_final_branch(checker: Checker) -> Checker:
    """Return a checker that judges only the final branch.

    While the nodes are not reunited, it judges the history up to the first fork.
    """

    @wraps(checker)
    def check(history: Sequence[Record]) -> Iterator[Violation]:
        return checker(_final_branch(history))

    return check


def _final_branch(history: Sequence[Record]) -> Sequence[Record]:
    fork = next((at for at, record in enumerate(history) if isinstance(record, Forked)), None)
    if fork is None:
        return history
    reunited_ns = next((record.at_ns for record in history if isinstance(record, Reunited)), None)
    if reunited_ns is None:
        return history[:fork]
    copies = (
        record.at_ns for record in history if isinstance(record, Forked) and record.is_unmarked
    )
    copy_ns = min(copies, default=reunited_ns)
    abandoned = {record.version for record in history if isinstance(record, Abandoned)}
    kept: list[Record] = []
    for record in history:
        if isinstance(record, Ended) and abandoned.intersection(record.versions):
            kept.append(replace(record, ending="unknown", versions=(), existing=""))
        elif isinstance(record, Watched):
            events = tuple(event for event in record.events if event.version not in abandoned)
            kept += [replace(record, events=events)] if events else []
        elif isinstance(record, Read) and record.at_least and copy_ns <= record.at_ns < reunited_ns:
            Exemption.EPOCH_WITH_TWO_LOGS.applies()
        elif not (isinstance(record, Read) and {record.version, record.at_least} & abandoned):
            kept.append(record)
    return kept


def check_final_branch_is_serializable(history: Sequence[Record]) -> Iterator[Violation]:
    """C9: the writes of the final branch are strictly serializable, across all its forks.

    Refusals and linearizable reads count only after the reunion. Earlier ones may be true on
    another branch.
    """
    reunited = next((record for record in history if isinstance(record, Reunited)), None)
    if reunited is None or Exemption.EPOCH_BEGAN_WITH_FOREIGN_ROWS.applies(not reunited.is_exact):
        return
    early = {
        record.write
        for record in history
        if isinstance(record, Invoked) and record.at_ns < reunited.at_ns
    }
    kept: list[Record] = []
    for record in _final_branch(history):
        if isinstance(record, Ended) and record.write in early and _changed_nothing(record):
            kept.append(replace(record, ending="refused", code="", current="", existing=""))
        elif isinstance(record, LinearizableRead) and record.began_ns < reunited.at_ns:
            pass
        elif not isinstance(record, Forked):
            kept.append(record)
    yield from check_serializability(kept)


def _changed_nothing(end: Ended) -> bool:
    return end.ending == "refused" or bool(end.existing)


def check_nothing_vanishes_in_silence(history: Sequence[Record]) -> Iterator[Violation]:
    """I11: an acknowledged write of an abandoned branch is in the journal of some node.

    It need not be if its own branch has replaced its row, or if all disks that had it were lost. If
    its branch has purged the row, the key was absent there. Then the journal must have a delete if
    an older value of the key has come back.
    """
    abandoned = {record.version: record for record in history if isinstance(record, Abandoned)}
    following: dict[str, list[Abandoned]] = {}
    for entry in abandoned.values():
        following.setdefault(entry.after, []).append(entry)
    states = list(states_of(history))
    journal = {
        (kept.version, (kept.namespace, kept.key)) for state in states for kept in state.journal
    }
    hides = {
        record.version
        for record in history
        if isinstance(record, Issued) and _ends(record.operation)
    }
    rows = {(stored.namespace, stored.key): stored for state in states for stored in state.rows}
    invoked = {record.write: record for record in history if isinstance(record, Invoked)}
    for end in history:
        if not isinstance(end, Ended) or end.ending != "acked" or end.existing:
            continue
        for operation, version in zip(invoked[end.write].operations, end.versions, strict=True):
            position = abandoned.get(version)
            key = _row_key(operation)
            if position is None or (version, key) in journal:
                continue
            later = list(_later(version, following))
            row = rows.get(key)
            if position.is_kept or any(map(_replaces(operation), later)):
                continue
            if Exemption.ROW_OF_ONE_EPOCH.applies(_is_of_one_epoch(key)):
                continue
            if Exemption.ALL_COPIES_LOST.applies(not position.has_disk):
                continue
            if _has_purged_namespace(operation, later, hides):
                continue
            is_purged = _is_garbage(operation) and any(entry.horizon >= version for entry in later)
            is_back = row and not row.is_tombstone and _is_before(row.version, position, abandoned)
            if not is_purged or (row and is_back and (row.version, key) not in journal):
                text = f"write {end.write} of {show_key(key)} was acknowledged as {version}"
                yield Violation("I11", f"{text}, but is neither in the log nor in a journal")


def _is_of_one_epoch(key: Key) -> bool:
    name = bytes.fromhex(key[1]) if key[0] == SYSTEM else b""
    return name in _OF_ONE_EPOCH or name.startswith(SESSIONS_PREFIX)


def _ends(operation: Requested) -> bool:
    return operation.kind == "hide" and operation.expires_in_s > 0


def _has_purged_namespace(operation: Requested, later: list[Abandoned], hides: set[str]) -> bool:
    """Return whether later positions have hidden the namespace of an operation, and purged it."""
    own = [entry for entry in later if (entry.namespace, entry.key) == _namespace_row(operation)]
    last = max((entry.version for entry in own), default="")
    return last in hides and any(entry.horizon >= last for entry in later)


def _is_before(version: str, position: Abandoned, abandoned: dict[str, Abandoned]) -> bool:
    """Return whether a version of the final branch is before the fork that leads to a position."""
    while position.after in abandoned:
        position = abandoned[position.after]
    return version <= position.after


def _row_key(operation: Requested) -> Key:
    return (operation.namespace, operation.key) if operation.key else _namespace_row(operation)


def _namespace_row(operation: Requested) -> Key:
    return SYSTEM, namespace_key(NamespaceId(bytes.fromhex(operation.namespace))).hex()


def _later(version: str, following: dict[str, list[Abandoned]]) -> Iterator[Abandoned]:
    """Iterate over the positions behind a version, on all branches that have it."""
    waiting = list(following.get(version, ()))
    while waiting:
        position = waiting.pop()
        yield position
        waiting += following.get(position.version, ())


def _is_garbage(operation: Requested) -> bool:
    return operation.kind in ("delete", "drop") or operation.expires_in_s > 0


def _replaces(operation: Requested) -> Callable[[Abandoned], bool]:
    """Return whether a later position has replaced the row of an operation, or its namespace."""
    key = _row_key(operation)
    namespace = _namespace_row(operation)
    return lambda later: (
        (later.namespace, later.key) == key
        or ((later.namespace, later.key) == namespace and later.is_delete)
    )
