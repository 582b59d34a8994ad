"""I11: after a fork, the branch that stays keeps all promises, and nothing vanishes in silence.

Decides: what remains of a history when the abandoned branches are left out, and where each of their
acknowledged writes must be at the end.
Keeps true: on the final branch, an abandoned write counts as one of unknown outcome that no client
has seen.
In and out: a history with `Forked`, `Abandoned` and `Reunited` records in; a history or violations
out.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import wraps

from kvp2p.core.data.system_rows import namespace_key
from kvp2p.ids import NamespaceId
from kvp2p.sim.checkers.serializability import check_serializability
from kvp2p.sim.checkers.violations import SYSTEM, Checker, Key, Violation, show_key, states_of
from kvp2p.sim.history import (
    Abandoned,
    Ended,
    Forked,
    Invoked,
    LinearizableRead,
    Read,
    Record,
    Requested,
    Reunited,
    Watched,
)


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
    if not any(isinstance(record, Reunited) for record in history):
        return history[:fork]
    abandoned = {record.version for record in history if isinstance(record, Abandoned)}
    kept: list[Record] = []
    for record in history:
        if isinstance(record, Ended) and abandoned.intersection(record.versions):
            kept.append(replace(record, ending="unknown", versions=(), existing=""))
        elif isinstance(record, Watched):
            events = tuple(event for event in record.events if event.version not in abandoned)
            kept += [replace(record, events=events)] if events else []
        elif not (isinstance(record, Read) and {record.version, record.at_least} & abandoned):
            kept.append(record)
    return kept


def check_final_branch_is_serializable(history: Sequence[Record]) -> Iterator[Violation]:
    """C9: the writes of the final branch are strictly serializable, across all its forks.

    Refusals and linearizable reads count only after the reunion. Earlier ones may be true on
    another branch.
    """
    reunited = next((record for record in history if isinstance(record, Reunited)), None)
    if reunited is None or not reunited.is_exact:
        return
    early = {
        one.write for one in history if isinstance(one, Invoked) and one.at_ns < reunited.at_ns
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

    It need not be if its own branch has replaced or purged its row, or if all disks that had it
    were lost.
    """
    abandoned = {record.version: record for record in history if isinstance(record, Abandoned)}
    following: dict[str, list[Abandoned]] = {}
    for one in abandoned.values():
        following.setdefault(one.after, []).append(one)
    saved: set[tuple[str, Key]] = set()
    for state in states_of(history):
        saved.update((one.version, (one.namespace, one.key)) for one in state.journal)
        # An epoch keeps the uncovered rows of the node that began it.
        saved.update((one.version, (one.namespace, one.key)) for one in state.rows)
    invoked = {record.write: record for record in history if isinstance(record, Invoked)}
    for end in history:
        if not isinstance(end, Ended) or end.ending != "acked" or end.existing:
            continue
        for operation, version in zip(invoked[end.write].operations, end.versions, strict=True):
            position, key = abandoned.get(version), _row_key(operation)
            if position is None or not position.has_disk or (version, key) in saved:
                continue
            if not any(map(_removes(operation, version), _later(version, following))):
                text = f"write {end.write} of {show_key(key)} was acknowledged as {version}"
                yield Violation("I11", f"{text}, but is neither in the log nor in a journal")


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


def _removes(operation: Requested, version: str) -> Callable[[Abandoned], bool]:
    """Return whether a later position may have removed the row of an operation."""
    is_garbage = operation.kind in ("delete", "drop") or operation.expires_in_s > 0
    key, namespace = _row_key(operation), _namespace_row(operation)
    return lambda later: (
        (later.namespace, later.key) == key
        or ((later.namespace, later.key) == namespace and later.is_delete)
        or (is_garbage and later.horizon >= version)
    )
