"""C9 and C6: writes are strictly serializable, as far as clients can tell.

Decides: whether one order of the writes explains every answer that a client got.
Keeps true: the checker knows only requests, answers and their times. It reports a violation only if
no choice of outcomes for the unseen writes explains an answer.
In and out: a history in; violations out. Records from the first `Forked` on are ignored.
Source: Herlihy and Wing, *Linearizability* (1990). No search is needed here, because the order of
the versions is the linearization.

`write_order.py` orders the writes that were acknowledged or seen. This module replays them on a
dictionary, in which a namespace is a key with its title as the value. The rules:

1. Every version that a client saw belongs to a write of this key and value.
2. The operations of a write are next to each other in the order.
3. A write that was settled before another one was sent has the smaller version.
4. At the position of an applied write, its conditions hold, its namespace exists, and no other
   namespace has its title. An undelete needs a hidden namespace instead, and a drop takes either.
   A write that names a title has changed the namespace that has this title there.
5. A refusal by the leader, and a linearizable read, is true at one position that real time allows.

Two things make the dictionary uncertain. A value with an expiry may be absent at any time; C7
judges when. And an unseen write of unknown outcome may have been applied before it was settled,
unless a later answer excludes that. Each answer may choose among these possibilities by itself. So
the checker misses a history in which two answers need contrary choices and neither shows a version.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from tests.simulator.checkers.violations import Key, Violation, show_time
from tests.simulator.checkers.write_order import (
    NEVER_NS,
    Write,
    WriteOrder,
    key_of,
    reported_key,
    show_place,
    value_of,
)
from tests.simulator.history import (
    NAMESPACES,
    Ended,
    Forked,
    Invoked,
    LinearizableRead,
    Record,
    Requested,
)


@dataclass(frozen=True, slots=True)
class _Fact:
    """The statement that a key has a value, or with `is_true` False, the opposite statement.

    If `version` or `value` is set, the statement is about a value with this version or content.
    With `is_hidden`, it says that a namespace can be undeleted.
    """

    key: Key
    version: str = ""
    value: str = ""
    is_true: bool = True
    is_hidden: bool = False

    def negated(self) -> _Fact:
        return replace(self, is_true=not self.is_true)

    def __str__(self) -> str:
        if self.is_hidden:
            what = f"is {'' if self.is_true else 'not '}hidden"
        elif self.version:
            what = f"has {'' if self.is_true else 'not '}version {self.version}"
        elif self.value:
            what = f"is {'' if self.is_true else 'not '}{self.value!r}"
        else:
            what = "exists" if self.is_true else "does not exist"
        return f"{show_place(self.key)} {what}"


@dataclass(frozen=True, slots=True)
class _Answer:
    """What an answer says: at one of `positions`, all `facts` hold, and one of `reasons` if any."""

    text: str
    began_ns: int
    ended_ns: int
    positions: range
    facts: Sequence[_Fact]
    reasons: Sequence[_Fact] = ()


@dataclass(frozen=True, slots=True)
class _Change:
    """An operation of a write. The write lies at one of `positions`."""

    write: Write
    operation: Requested
    version: str
    positions: range


def check_serializability(history: Sequence[Record]) -> Iterator[Violation]:
    """C9, C6: one order of whole writes explains all that clients saw, and follows real time."""
    fork_ns = min(
        (record.at_ns for record in history if isinstance(record, Forked)), default=NEVER_NS
    )
    history = [record for record in history if getattr(record, "at_ns", NEVER_NS) < fork_ns]
    order = WriteOrder(history)
    for texts in (
        dict.fromkeys(order.problems),
        _torn_writes(order.applied),
        _writes_against_real_time(order.applied),
        _shared_titles(history),
        _Replay(order, history).contradictions(),
    ):
        for text in texts:
            yield Violation("C9", text)


def _torn_writes(applied: Sequence[Write]) -> Iterator[str]:
    for write, following in pairwise(applied):
        if max(write.versions) >= following.version:
            yield f"{following} lies inside {write}, or has the same version"


def _writes_against_real_time(applied: Sequence[Write]) -> Iterator[str]:
    latest: Write | None = None  # of the writes so far, the one that was sent last
    for write in applied:
        if latest is None or write.invoked.at_ns > latest.invoked.at_ns:
            latest = write
        if write.settled_ns < latest.invoked.at_ns:
            yield (
                f"{write} {write.settled_by} at {show_time(write.settled_ns)}, but follows "
                f"{latest}, which was sent at {show_time(latest.invoked.at_ns)}"
            )


def _shared_titles(history: Sequence[Record]) -> Iterator[str]:
    for record in history:
        if isinstance(record, LinearizableRead) and record.namespace == NAMESPACES:
            for title, count in Counter(found.content for found in record.found).items():
                if count > 1:
                    yield f"{_show_read(record)} found {count} namespaces with the title {title!r}"


def _show_read(read: LinearizableRead) -> str:
    return f"a linearizable read at {read.node} at {show_time(read.at_ns)}"


def _condition_of(operation: Requested) -> _Fact:
    if operation.condition in ("absent", "present"):
        return _Fact(key_of(operation), is_true=operation.condition == "present")
    return _Fact(key_of(operation), operation.condition)


def _namespaces_exist(operations: Sequence[Requested]) -> list[_Fact]:
    facts = (
        _Fact((NAMESPACES, operation.namespace), is_hidden=operation.kind == "undelete")
        for operation in operations
        if operation.kind != "create"
    )
    return list(dict.fromkeys(facts))


def _titles_hold(operations: Sequence[Requested]) -> list[_Fact]:
    return [
        _Fact((NAMESPACES, operation.namespace), value=operation.by_title)
        for operation in operations
        if operation.by_title
    ]


def _may_be_dropped(operations: Sequence[Requested]) -> list[_Fact]:
    """For a write that only drops a namespace, return the two states of which it needs one."""
    if [operation.kind for operation in operations] != ["drop"]:
        return []
    return [_Fact(key_of(operations[0]), is_hidden=is_hidden) for is_hidden in (False, True)]


class _Replay:
    """The dictionary at each position of the order, and the answers that must fit it."""

    def __init__(self, order: WriteOrder, history: Sequence[Record]) -> None:
        self._order = order
        self._applied: dict[Key, list[_Change]] = {}  # in the order of positions
        self._unseen: dict[Key, list[_Change]] = {}
        self._keys: dict[str, dict[str, None]] = {}  # of each namespace, all that were written
        self._holders: dict[str, dict[Key, None]] = {}  # of each title, at any time
        for position, write in enumerate(order.applied):
            self._add(self._applied, write, range(position, position + 1))
        for write in order.unseen:
            self._add(self._unseen, write, order.positions(write.invoked.at_ns, write.settled_ns))
        self._answers = list(self._answers_of(history))
        # For a key and a version: when the last request began that found this version. With "" as
        # the version: that found any value.
        self._found_ns: dict[tuple[Key, str], int] = {}
        for answer in self._answers:
            for fact in answer.facts:
                for version in (fact.version, "") if fact.is_true else ():
                    found_ns = self._found_ns.get((fact.key, version), 0)
                    self._found_ns[fact.key, version] = max(found_ns, answer.began_ns)
        excluded = {write for write in order.unseen if self._is_excluded(write)}
        for changes in self._unseen.values():
            changes[:] = [change for change in changes if change.write not in excluded]

    def _add(self, changes: dict[Key, list[_Change]], write: Write, positions: range) -> None:
        for operation, version in zip(write.invoked.operations, write.versions, strict=True):
            key = key_of(operation)
            changes.setdefault(key, []).append(_Change(write, operation, version, positions))
            self._keys.setdefault(key[0], {})[key[1]] = None
            if operation.title:
                self._holders.setdefault(operation.title, {})[key] = None

    # --- what the answers say

    def _answers_of(self, history: Sequence[Record]) -> Iterator[_Answer]:
        for position, write in enumerate(self._order.applied):
            yield self._as_applied(write, range(position, position + 1))
        invoked = {record.write: record for record in history if isinstance(record, Invoked)}
        for record in history:
            if isinstance(record, LinearizableRead):
                yield _Answer(
                    text=_show_read(record),
                    began_ns=record.began_ns,
                    ended_ns=record.at_ns,
                    positions=self._order.positions(record.began_ns, record.at_ns),
                    facts=self._facts_of(record),
                )
            elif isinstance(record, Ended) and (record.ending == "refused" or record.existing):
                yield self._as_not_applied(invoked[record.write], record)

    def _as_applied(self, write: Write, positions: range) -> _Answer:
        """Return what must be true if a write is applied at one of these positions."""
        operations = write.invoked.operations
        reasons = _may_be_dropped(operations)
        facts = [] if reasons else _namespaces_exist(operations)
        facts += _titles_hold(operations)
        facts += [_condition_of(operation) for operation in operations if operation.condition]
        facts += [
            fact.negated() for operation in operations for fact in self._title_is_taken(operation)
        ]
        return _Answer(
            text=str(write),
            began_ns=write.invoked.at_ns,
            ended_ns=write.settled_ns,
            positions=positions,
            facts=facts,
            reasons=reasons,
        )

    def _as_not_applied(self, invoked: Invoked, end: Ended) -> _Answer:
        """Return what a write has found that changed nothing. Most refusals say nothing."""
        operations = invoked.operations
        facts: list[_Fact] = []
        reasons: list[_Fact] = []
        if end.existing:
            facts = [_Fact((NAMESPACES, end.existing), end.versions[0], operations[0].title)]
        elif end.code == "precondition_failed":
            conditional = [operation for operation in operations if operation.condition]
            reasons = [_condition_of(operation).negated() for operation in conditional]
            # The leader stops at the first operation that fails, so it may not check later ones.
            facts = _namespaces_exist(conditional[:1]) + _titles_hold(operations)
            if end.current and (key := reported_key(invoked)) is not None:
                facts.append(_Fact(key, end.current))
        elif end.code == "namespace_not_found":
            facts = [fact.negated() for fact in _may_be_dropped(operations)]
            reasons = [fact.negated() for fact in _namespaces_exist(operations)]
        elif end.code == "title_changed":
            reasons = [fact.negated() for fact in _titles_hold(operations)]
        elif end.code == "title_taken":
            reasons = self._title_is_taken(operations[0])
        text = f"the answer `{end.code or 'exists'}` to write {end.write} at {show_time(end.at_ns)}"
        return _Answer(
            text=text,
            began_ns=invoked.at_ns,
            ended_ns=end.at_ns,
            positions=self._order.positions(invoked.at_ns, end.at_ns),
            facts=facts,
            reasons=reasons,
        )

    def _title_is_taken(self, operation: Requested) -> list[_Fact]:
        """Return, for each other namespace that may ever have the title, the fact that it does."""
        holders = self._holders.get(operation.title, ())
        return [_Fact(key, value=operation.title) for key in holders if key != key_of(operation)]

    def _facts_of(self, read: LinearizableRead) -> list[_Fact]:
        namespace = _Fact((NAMESPACES, read.namespace))
        if not read.has_namespace:
            return [namespace.negated()]
        found = {found_key.key for found_key in read.found}
        keys = (read.first,) if read.first == read.last else self._keys.get(read.namespace, ())
        return [
            namespace,
            *(
                _Fact((read.namespace, found_key.key), found_key.version, found_key.content)
                for found_key in read.found
            ),
            *(
                _Fact((read.namespace, key), is_true=False)
                for key in keys
                if key not in found
                and key.startswith(read.prefix)
                and read.first <= key
                and (read.last is None or key <= read.last)
            ),
        ]

    # --- what the dictionary may contain

    def _last_change(self, key: Key, position: int) -> _Change | None:
        """Return the last change of a key by an applied write before a position."""
        changes = self._applied.get(key, ())
        count = bisect_left(changes, position, key=lambda change: change.positions[0])
        return changes[count - 1] if count else None

    def _has_outlasted(self, change: _Change | None, write: Write) -> bool:
        """Return whether a request found the version of a change after a write was settled."""
        if change is None or not change.version:
            return False
        return self._found_ns.get((key_of(change.operation), change.version), 0) > write.settled_ns

    def _is_excluded(self, write: Write) -> bool:
        """Return whether the answers prove that an unseen write was never applied."""
        positions = self._order.positions(write.invoked.at_ns, write.settled_ns)
        for operation in write.invoked.operations:
            key = key_of(operation)
            if self._has_outlasted(self._last_change(key, positions[0]), write):
                return True
            # The id of a deleted namespace is never used again.
            if operation.kind == "drop" and self._found_ns.get((key, ""), 0) > write.settled_ns:
                return True
        return not self._is_possible(self._as_applied(write, positions))

    def _is_possible(self, answer: _Answer) -> bool:
        return any(self._first_false(answer, position) is None for position in answer.positions)

    def _first_false(self, answer: _Answer, position: int) -> _Fact | None:
        """Return a statement of an answer that is false at a position, or None if it may fit."""
        for fact in answer.facts:
            if not self._may_hold(fact, position, answer.ended_ns):
                return fact
        if any(self._may_hold(fact, position, answer.ended_ns) for fact in answer.reasons):
            return None
        return answer.reasons[0] if answer.reasons else None

    def _may_hold(self, fact: _Fact, position: int, at_ns: int) -> bool:
        last = self._last_change(fact.key, position)
        if not self._order.is_judged(fact.key) or self._fits(fact, last):
            return True
        return any(
            change.write.invoked.at_ns <= at_ns
            and change.positions[0] <= position
            and (last is None or last.positions[0] < change.positions[-1])
            and not self._has_outlasted(last, change.write)
            and self._fits(fact, change)
            for change in self._unseen.get(fact.key, ())
        )

    def _fits(self, fact: _Fact, last: _Change | None) -> bool:
        """Return whether a fact may hold if `last` is the last change of its key."""
        if fact.is_hidden:
            if last is None or last.operation.kind != "hide":
                return not fact.is_true
            return fact.is_true or last.operation.expires_in_s > 0
        if last is None and self._order.exists_at_first(fact.key):
            return fact.is_true or bool(fact.value)  # its title is unknown
        value = None if last is None else value_of(last.operation)
        if last is None or value is None or fact.value not in ("", value):
            return not fact.is_true
        if fact.version and not last.version:
            return not fact.is_true or not self._order.has_version(fact.key, fact.version)
        if fact.version not in ("", last.version):
            return not fact.is_true
        return fact.is_true or last.operation.expires_in_s > 0

    # --- the verdict

    def contradictions(self) -> Iterator[str]:
        """Describe each answer that fits no position."""
        for answer in self._answers:
            if self._is_possible(answer):
                continue
            fact = self._first_false(answer, answer.positions[0])
            assert fact is not None, "the answer fits no position"
            last = self._last_change(fact.key, answer.positions[0])
            if last is None:
                state = "no write that was acknowledged or seen had changed it"
            else:
                state = f"its last change was the {last.operation.kind} of {last.write}"
            yield f"{answer.text} requires that {fact}, but {state}"
