"""The order of all writes that were acknowledged or ever seen, built from what clients saw.

Decides: which writes of unknown outcome were certainly applied, and with which versions.
Keeps true: versions are only compared. The records of stores and leaders are never read.
In and out: a history in; a `WriteOrder` out, with the violations that were found on the way.

A *sighting* is a version of a key in any answer: a read, a watch event, a 412. No client may see a
write that is not committed. So each sighting belongs to an applied write. If only one write can
have produced it, this write was applied, with all its operations.

A write is *settled* when it can no longer enter the order behind a write that is sent later:

1. when it is acknowledged, or when any client sees it;
2. when its node answers that the outcome is unknown;
3. at its deadline, if the client got no answer. The node may have crashed just after it forwarded
   the write, so the end of the connection proves nothing.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Final

from kvp2p.core.data.system_rows import TOKEN_PREFIX
from tests.simulator.checkers.violations import SYSTEM, Key, show_key, show_time
from tests.simulator.history import (
    NAMESPACES,
    Ended,
    Invoked,
    LinearizableRead,
    Read,
    Record,
    Requested,
    Watched,
    WatchOpened,
)

# A write may enter the log this long after its deadline. Guess: the deadline is measured with the
# clocks of two machines, and these may differ by 2 ms after 5 s.
SLACK_MS: Final = 50
NEVER_NS: Final = 1 << 62


def key_of(operation: Requested) -> Key:
    """Return the key that an operation changes. A namespace is a key of NAMESPACES."""
    if operation.key:
        return operation.namespace, operation.key
    return NAMESPACES, operation.namespace


def value_of(operation: Requested) -> str | None:
    """Return the content or the title that an operation stores, or None if it removes its key."""
    is_removal = operation.kind in ("delete", "drop", "hide")
    return None if is_removal else operation.content or operation.title


def show_place(key: Key) -> str:
    """Return a short text that names a key or a namespace in a violation."""
    return f"namespace {key[1][:8]}" if key[0] == NAMESPACES else show_key(key)


@dataclass(slots=True, eq=False)
class Write:
    """A write that was or may have been applied.

    `versions` has an entry for each operation, or "" if no client saw the operation's version.
    `settled_by` says what happened at `settled_ns`.
    """

    invoked: Invoked
    versions: list[str]
    settled_ns: int
    settled_by: str
    is_acked: bool = False

    @property
    def version(self) -> str:
        """The least known version of the write, or "" if the write was never seen."""
        return min(filter(None, self.versions), default="")

    def __str__(self) -> str:
        outcome = "acknowledged" if self.is_acked else "unknown, but seen"
        return f"write {self.invoked.write} ({outcome} as {self.version})"


@dataclass(frozen=True, slots=True)
class _Sighting:
    """A version of a key in an answer. `kind` is "put", "delete", or "hidden" for a delete or an
    expired value.
    """

    at_ns: int
    key: Key
    version: str
    kind: str
    value: str = ""

    def fits(self, operation: Requested) -> bool:
        value = value_of(operation)
        if value is None:
            return self.kind != "put"
        if self.kind == "hidden":
            return operation.expires_in_s > 0
        return self.kind != "delete" and self.value in ("", value)

    def __str__(self) -> str:
        when = show_time(self.at_ns)
        return f"a client saw version {self.version} of {show_place(self.key)} at {when}"


class WriteOrder:
    """The writes of a history.

    `applied` are the writes that were acknowledged or seen, in the order of their versions.
    `unseen` are the other writes of unknown outcome. *Position* p lies behind the first p applied
    writes. `problems` describes the sightings that fit no write.
    """

    def __init__(self, history: Sequence[Record]) -> None:
        self.problems: list[str] = []
        self._writes = list(_writes_of(history))
        operations = [
            operation
            for record in history
            if isinstance(record, Invoked)
            for operation in record.operations
        ]
        self._written = {key_of(operation) for operation in operations}
        operations += [write.invoked.operations[0] for write in self._writes]
        self._created = {operation.namespace for operation in operations if _creates(operation)}
        self._by_version: dict[tuple[Key, str], tuple[Write, int]] = {}
        self._unknown: dict[Key, list[tuple[Write, int]]] = {}
        for write in self._writes:
            for index, operation in enumerate(write.invoked.operations):
                if write.is_acked:
                    self._by_version[key_of(operation), write.versions[index]] = write, index
                else:
                    self._unknown.setdefault(key_of(operation), []).append((write, index))
        sightings = [
            sighting for sighting in _sightings_of(history) if self.is_judged(sighting.key)
        ]
        self._sort()
        # Values identify their writes. So use them first: fewer writes then fit the rest.
        for has_value in (True, False):
            for sighting in sightings:
                if bool(sighting.value) is has_value:
                    self._attribute(sighting)
            self._sort()

    def is_judged(self, key: Key) -> bool:
        """Return whether only clients write a key. Nodes write most system rows themselves."""
        return key[0] != SYSTEM or (key[1].startswith(TOKEN_PREFIX.hex()) and key in self._written)

    def exists_at_first(self, key: Key) -> bool:
        """Return whether a key is a namespace that is older than the history."""
        return key[0] == NAMESPACES and key[1] not in self._created

    def has_version(self, key: Key, version: str) -> bool:
        """Return whether it is known which write gave a key this version."""
        return (key, version) in self._by_version

    def positions(self, began_ns: int, ended_ns: int) -> range:
        """Return the positions at which a request may have taken effect.

        They lie behind all writes that were settled before it began, and before all writes that
        were sent after it ended. If the order itself contradicts real time, the range covers both.
        """
        first = bisect_left(self._settled_ns, began_ns)
        last = bisect_right(self._sent_ns, ended_ns)
        return range(min(first, last), max(first, last) + 1)

    def _sort(self) -> None:
        self.applied = sorted((w for w in self._writes if w.version), key=lambda w: w.version)
        self.unseen = [write for write in self._writes if not write.version]
        # For each applied write: when the last one up to it was sent, and when the first one from
        # it on was settled. Both lists are sorted.
        self._sent_ns = list(accumulate((w.invoked.at_ns for w in self.applied), max))
        self._settled_ns = list(accumulate((w.settled_ns for w in self.applied[::-1]), min))[::-1]
        self._versions = [write.version for write in self.applied]

    def _attribute(self, sighting: _Sighting) -> None:
        """Find the write that a client saw. If several writes fit, all stay possible."""
        found = self._by_version.get((sighting.key, sighting.version)) or self._identify(sighting)
        if found is None:
            return
        write, index = found
        if not sighting.fits(write.invoked.operations[index]):
            self.problems.append(f"{sighting}, but not with the value of {write}")
        elif sighting.at_ns < write.settled_ns:
            write.settled_ns = sighting.at_ns
            write.settled_by = "was seen"

    def _identify(self, sighting: _Sighting) -> tuple[Write, int] | None:
        """If only one operation of unknown outcome fits a new version, assign the version to it."""
        if self.exists_at_first(sighting.key):
            return None  # the version may be older than the history
        fitting = [
            (write, index)
            for write, index in self._unknown.get(sighting.key, ())
            if not write.versions[index]
            and write.invoked.at_ns <= sighting.at_ns
            and sighting.fits(write.invoked.operations[index])
        ]
        if len(fitting) > 1:
            fitting = [
                candidate
                for candidate in fitting
                if self._is_in_time(candidate[0], sighting.version)
            ]
        if not fitting:
            self.problems.append(f"{sighting}, but no write can have this version and value")
        if len(fitting) != 1:
            return None
        write, index = fitting[0]
        operations = write.invoked.operations
        for sibling in range(len(operations)) if operations[index].is_atomic else (index,):
            write.versions[sibling] = sighting.version
            self._by_version[key_of(operations[sibling]), sighting.version] = write, sibling
        return write, index

    def _is_in_time(self, write: Write, version: str) -> bool:
        """Return whether real time allows that an operation of a write has this version."""
        positions = self.positions(write.invoked.at_ns, write.settled_ns)
        return bisect_left(self._versions, version) in positions


def _creates(operation: Requested) -> bool:
    return operation.kind == "create"


def _writes_of(history: Sequence[Record]) -> Iterator[Write]:
    """Yield the writes that were acknowledged, or whose outcome is unknown."""
    ends = {record.write: record for record in history if isinstance(record, Ended)}
    invocations = [record for record in history if isinstance(record, Invoked)]
    named = {
        operation.namespace
        for invoked in invocations
        for operation in invoked.operations
        if _creates(operation)
    }
    # For each title, the namespaces that clients found, but whose creation reported no id.
    found: dict[str, dict[str, None]] = {}
    for namespace, title in _namespaces_found(history):
        if namespace not in named:
            found.setdefault(title, {})[namespace] = None
    for invoked in invocations:
        end = ends.get(invoked.write)
        if end is not None and (end.ending == "refused" or end.existing):
            continue
        if end is not None and end.ending == "acked":
            yield Write(invoked, list(end.versions), end.at_ns, "was acknowledged", is_acked=True)
            continue
        if end is None:
            settled_ns = NEVER_NS
            settled_by = ""
        elif end.ending == "unknown":
            settled_ns = end.at_ns
            settled_by = "ended as unknown"
        else:
            deadline_ns = invoked.at_ns + (invoked.deadline_ms + SLACK_MS) * 1_000_000
            settled_ns = max(end.at_ns, deadline_ns)
            settled_by = "had passed its deadline"
        first = invoked.operations[0]
        if first.namespace:
            yield Write(
                invoked,
                [""] * len(invoked.operations),
                settled_ns=settled_ns,
                settled_by=settled_by,
            )
            continue
        for namespace in found.get(first.title, ()):  # the write may have created any of them
            operations = (replace(first, namespace=namespace),)
            yield Write(
                replace(invoked, operations=operations),
                [""],
                settled_ns=settled_ns,
                settled_by=settled_by,
            )


def _namespaces_found(history: Sequence[Record]) -> Iterator[tuple[str, str]]:
    """Yield the id and the title of each namespace in an answer."""
    invoked = {record.write: record for record in history if isinstance(record, Invoked)}
    for record in history:
        if isinstance(record, Ended) and record.existing:
            yield record.existing, invoked[record.write].operations[0].title
        elif isinstance(record, LinearizableRead) and record.namespace == NAMESPACES:
            yield from ((found.key, found.content) for found in record.found)


def reported_key(invoked: Invoked) -> Key | None:
    """Return the key whose version a 412 reports, or None if several keys have conditions."""
    keys = {key_of(operation) for operation in invoked.operations if operation.condition}
    return keys.pop() if len(keys) == 1 else None


def _sightings_of(history: Sequence[Record]) -> Iterator[_Sighting]:
    invoked = {record.write: record for record in history if isinstance(record, Invoked)}
    watched: dict[int, str] = {}  # the namespace of each watcher
    for record in history:
        if isinstance(record, Read) and record.version:
            key = (record.namespace, record.key)
            kind = "put" if record.content else "hidden"
            yield _Sighting(record.at_ns, key, record.version, kind, record.content)
        elif isinstance(record, LinearizableRead):
            for found in record.found:
                if found.version:
                    key = (record.namespace, found.key)
                    yield _Sighting(record.at_ns, key, found.version, "put", found.content)
        elif isinstance(record, WatchOpened):
            watched[record.watcher] = record.namespace
        elif isinstance(record, Watched):
            for event in record.events:
                # For an atomic write, `skipped` may name a log position instead of the version.
                if event.key and event.kind != "skipped":
                    key = (watched[record.watcher], event.key)
                    kind = "delete" if event.kind == "delete" else "put"
                    yield _Sighting(record.at_ns, key, event.version, kind, event.content)
        elif isinstance(record, Ended) and record.existing:
            key = (NAMESPACES, record.existing)
            title = invoked[record.write].operations[0].title
            yield _Sighting(record.at_ns, key, record.versions[0], "put", title)
        elif isinstance(record, Ended) and record.current:
            reported = reported_key(invoked[record.write])
            if reported is not None:
                yield _Sighting(record.at_ns, reported, record.current, "put")
