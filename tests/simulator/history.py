"""The history of a run: a list of records, from which the checkers judge the run.

Decides: what a checker may know. No record shows the inner state of a member machine. The records
contain requests and outcomes as clients saw them, reads and watches as a gateway answered them,
writes that became durable on a disk, and all stores at the end of the run.
Keeps true: a record contains only numbers, text, booleans, null and lists. So it does not change
when it is written to a file and read again.
In and out: `to_line` and `from_line` convert records to lines of JSON and back. Ids, keys, versions
and contents are lower-case hex, so versions can be compared as text.
"""

import json
from dataclasses import asdict, dataclass, fields
from hashlib import blake2b
from typing import Any, Literal, get_args

from kvp2p.core.limits import WRITE_DEADLINE_MS
from tests.simulator.verdicts import Verdict

ABSENT_CONTENT = ""  # the content of a tombstone or an expired value
NAMESPACES = "namespaces"  # in place of a namespace's id: the list of all namespaces
PAUSE_MS_MAX = 6_000  # writes usually go on within this time [C20]
NOTICE_MS_MAX = 3_000  # `status` usually knows a problem that has lasted for this time [C21]
NO_DEADLINE_MS = 1 << 40  # marks a write that its edge or its caller may send again at any time
# The metadata of an increment begins with this. Its client cannot know the value that it stores.
INCREMENT_MARK = b'{"increment":'


def content_of(value: bytes, metadata: bytes | None) -> str:
    """Return 24 hex digits that identify a value with its metadata."""
    if metadata is not None and metadata.startswith(INCREMENT_MARK):
        value = b""  # `counters.py` checks the sums
    marked = b"\x00" if metadata is None else b"\x01" + len(metadata).to_bytes(4, "big") + metadata
    return blake2b(marked + value, digest_size=12).hexdigest()


@dataclass(frozen=True, slots=True)
class Requested:
    """One operation of a write, as the client requested it.

    Operations on namespaces have no `key`, and only puts have `content`. With 0 for `expires_in_s`,
    the value never expires. `condition` is "absent", "present", the version that the key must have,
    or "" for no condition. A value that `is_large` is stored in chunks.

    Only `create`, `rename` and `undelete` have a `title`. A `create` has no `namespace` if its
    client does not know which id the node has drawn. `drop` deletes a namespace forever, and `hide`
    so that it can be undeleted. A `hide` has `expires_in_s` if that may end during the run.

    With `by_title`, the client has named this title, and its node has chosen `namespace`.
    """

    kind: Literal["put", "delete", "create", "rename", "drop", "hide", "undelete"]
    namespace: str
    key: str
    content: str
    expires_in_s: int = 0
    condition: str = ""
    is_atomic: bool = False
    is_large: bool = False
    title: str = ""
    by_title: str = ""
    expires_at_s: int = 0  # an absolute expiry; `expires_in_s` is then 1


@dataclass(frozen=True, slots=True)
class Invoked:
    """A client sent a write to a node.

    The write must not be applied later than `deadline_ms` after `at_ns` [I10].
    """

    at_ns: int
    write: int
    session: int
    node: str
    operations: tuple[Requested, ...]
    deadline_ms: int = WRITE_DEADLINE_MS


@dataclass(frozen=True, slots=True)
class Ended:
    """A write ended: acked, refused, unknown, or lost. With `unknown`, the node answered that it
    does not know the outcome. With `lost`, the client got no answer from the node.

    `versions` has one version for each operation of an acknowledged write. `visible` is true if the
    node told the client that the write is visible there. `covered` is true if it really was. `disk`
    counts how often the node's disk had been replaced before.

    `current` is the version of the key that a 412 reported, if any. If a `create` found a namespace
    with its title, it wrote nothing. Then `existing` is that namespace, and `versions` has the
    version of that namespace.
    """

    at_ns: int
    write: int
    ending: str
    code: str
    versions: tuple[str, ...]
    visible: bool
    covered: bool
    disk: int = 0
    current: str = ""
    existing: str = ""


@dataclass(frozen=True, slots=True)
class Read:
    """A client read a key at a node.

    A read that found no row has no `version`. One that found a tombstone or an expired value has a
    version, but no `content`. Readers without a session have `session` 0. `at_least` is the version
    that the reader waited for (`KV-Min-Version`), or "".

    `began_ns` is the time of the request, and `at_ns` the time of the answer. A read that took no
    time has 0 for `began_ns`. `clock_ms` is a lower bound of the leader's clock at the time of the
    request, or 0 if none is known. `disk` counts how often the node's disk had been replaced
    before.
    """

    at_ns: int
    node: str
    disk: int
    namespace: str
    key: str
    version: str | None
    content: str
    session: int = 0
    at_least: str = ""
    began_ns: int = 0
    clock_ms: int = 0


@dataclass(frozen=True, slots=True)
class Listing:
    """A client listed keys page by page. `keys` are in the order of the pages.

    `is_whole` is False if the client did not get the last page. `prefix` and `keys` are hex.
    """

    at_ns: int
    began_ns: int
    session: int
    node: str
    disk: int
    namespace: str
    prefix: str
    keys: tuple[str, ...]
    is_whole: bool


@dataclass(frozen=True, slots=True)
class FoundKey:
    """A key that has a value. `version` or `content` is "" if the answer does not contain it."""

    key: str
    version: str = ""
    content: str = ""


@dataclass(frozen=True, slots=True)
class LinearizableRead:
    """A client got the answer to a linearizable GET, or one page of a linearizable list.

    The answer covers the keys that start with `prefix`, from `first` to `last`, both included. Of
    these keys, exactly those in `found` have a value. For a GET, `first` and `last` are its key. A
    page that follows the key k has k + "00" as `first`. The last page has None as `last`.
    `has_namespace` is False if the node answered that the namespace does not exist.

    In a list of NAMESPACES, the keys are ids and the contents are titles. The final reads of a run
    are recorded in this form too: when all nodes are equal and at rest, every read is linearizable.
    """

    at_ns: int
    began_ns: int
    node: str
    namespace: str
    found: tuple[FoundKey, ...]
    prefix: str = ""
    first: str = ""
    last: str | None = None
    has_namespace: bool = True


@dataclass(frozen=True, slots=True)
class WatchOpened:
    """A watcher connected to a node. It resumes if it has connected before. `prefix` is hex."""

    at_ns: int
    watcher: int
    node: str
    namespace: str
    prefix: str


@dataclass(frozen=True, slots=True)
class WatchEvent:
    """An event of a watch. Only a `put` has `content`, and that of a large value may be unknown."""

    kind: str
    key: str = ""
    version: str = ""
    content: str = ABSENT_CONTENT


@dataclass(frozen=True, slots=True)
class Watched:
    """A watcher received a group of events. The keys of the first state come without a position.

    When the node read the events, the clock by which its values expire was between `clock_ms` and
    `clock_ms_max`. A bound that is not known is 0.
    """

    at_ns: int
    watcher: int
    events: tuple[WatchEvent, ...]
    has_position: bool = True
    clock_ms: int = 0
    clock_ms_max: int = 0


@dataclass(frozen=True, slots=True)
class WatchFinished:
    """At the end of the run, a watcher has received all events that its node has.

    That was at most `within_ms` before or after the `StoreState` of this node was read.
    """

    at_ns: int
    watcher: int
    within_ms: int = 0


@dataclass(frozen=True, slots=True)
class Measured:
    """A number that was measured, such as the length of a queue.

    `limit` is the greatest allowed value [I9], or 0 if there is no limit.
    """

    at_ns: int
    node: str
    what: str
    value: int
    limit: int


@dataclass(frozen=True, slots=True)
class FaultEffect:
    """A fault had an effect. `node` is the name of the node that it struck, or "" if the fault does
    not say.
    """

    at_ns: int
    kind: str
    node: str
    text: str


@dataclass(frozen=True, slots=True)
class Health:
    """How the nodes really are, as the program that injects the faults knows it.

    voters      one set of names, or several during a change. Empty if the log has branches
    down        nodes that cannot ack: stopped, paused, or with a full, stalled or lost disk
    troubled    nodes with another fault, which may or may not keep them from acking
    behind      nodes that lack a committed entry, or a chunk of any entry
    far_behind  nodes that have lacked one for seconds
    cut_links   pairs of nodes without an open link
    poor_links  pairs whose link is open, but delays or loses messages
    """

    at_ns: int
    voters: tuple[tuple[str, ...], ...]
    down: tuple[str, ...] = ()
    troubled: tuple[str, ...] = ()
    behind: tuple[str, ...] = ()
    far_behind: tuple[str, ...] = ()
    cut_links: tuple[tuple[str, str], ...] = ()
    poor_links: tuple[tuple[str, str], ...] = ()
    pause_ms_max: int = PAUSE_MS_MAX


@dataclass(frozen=True, slots=True)
class StatusShown:
    """An operator ran `kvp2p status`, which listed `nodes`. With `is_well`, it exited with 0.

    It promised that writes go on if any `survives` of the `voters` are lost.
    """

    at_ns: int
    nodes: tuple[str, ...]
    is_well: bool
    voters: tuple[str, ...] = ()
    survives: int = 0
    notice_ms_max: int = NOTICE_MS_MAX


@dataclass(frozen=True, slots=True)
class Expected:
    """What must have happened in a run. Otherwise the run has tested too little.

    Each of `faults` must have had an effect, and at least `acked_min` writes must have been
    acknowledged. Watchers must have received at least `changes_min` changes. With
    `keeps_history`, no node has a reason to drop replaced rows during the run.
    """

    faults: tuple[str, ...]
    acked_min: int
    changes_min: int = 0
    keeps_history: bool = False


@dataclass(frozen=True, slots=True)
class Forked:
    """An operator began to force a leader, or the only voter lost its disk.

    Writes are not serializable across this moment. With `is_unmarked`, the disk was replaced by an
    older copy without `kvp2p restore`, so its node may not notice.
    """

    at_ns: int
    is_unmarked: bool = False


@dataclass(frozen=True, slots=True)
class Reunited:
    """After the last fork, all nodes have had one epoch and one log since this moment.

    `is_exact` is False if a node began an epoch while it had rows beyond the fork. Its store
    was then not the result of any sequence of writes.
    """

    at_ns: int
    is_exact: bool = True


@dataclass(frozen=True, slots=True)
class Abandoned:
    """A position that was committed on a branch which the final log has left.

    `after` is the position before it. A Purge has a `horizon` instead of a key. `has_disk` is False
    if all disks that ever had the position were lost. With `is_kept`, a node had the row when it
    began an epoch at an earlier position, so the row is in that epoch too.
    """

    version: str
    after: str
    namespace: str
    key: str
    is_delete: bool = False
    horizon: str = ""
    has_disk: bool = True
    is_kept: bool = False


@dataclass(frozen=True, slots=True)
class Issued:
    """An operation that the leader `node` has accepted became durable, in a tail or in a store.

    `clock_ms` is the time of the leader's clock from which the lifetime of the value counts. `disk`
    counts how often the node's data had been replaced before.
    """

    at_ns: int
    node: str
    version: str
    operation: Requested
    clock_ms: int = 0
    disk: int = 0


@dataclass(frozen=True, slots=True)
class Purged:
    """A Purge at `version` became durable. The leader's clock showed `clock_ms` when it began."""

    at_ns: int
    version: str
    clock_ms: int


@dataclass(frozen=True, slots=True)
class Alarm:
    """A node violated a claim, and the run itself noticed it, before any checker.

    `verdict` and `subject` are those of a `Violation`.
    """

    at_ns: int
    node: str
    claim: str
    text: str
    verdict: str = Verdict.UNSAFE
    subject: str = ""


@dataclass(frozen=True, slots=True)
class StoredRow:
    """A row of a store at the end of a run. With 0 for `expires_at_s`, it never expires."""

    namespace: str
    key: str
    version: str
    content: str
    is_tombstone: bool
    expires_at_s: int = 0


@dataclass(frozen=True, slots=True)
class StoredPosition:
    """A position in a node's log at the end of a run, and the key that was written there.

    If the namespace was deleted, `namespace` and `key` are those of the namespace's tombstone.
    """

    version: str
    namespace: str
    key: str


@dataclass(frozen=True, slots=True)
class StoreState:
    """The store of one node at the end of a run.

    Rows of deleted namespaces are left out, because the state hash does not contain them [I7].

    `state_hash` is the hash that the store keeps, and `recount` the same hash computed from the
    rows. `namespaces` lists the namespaces that are not deleted. `clock_ms` is the node's estimate
    of the leader's clock, or that clock itself if the node `leads`.

    `tombstones` and `expiring` count the entries of the table of tombstones and of the expiry
    index. `is_purged` is true if the run waited until nothing was left to purge.

    `chunks` has for each chunk its id, the number of references that the store has counted, and
    whether the content is there and correct. `chunks_named` has for each chunk its id and the
    number of references that the rows really contain. This includes rows of deleted namespaces and
    of the `journal`, and rows that readers see in place of a pending row. `staged` and `pending`
    count staged chunks and pending rows.
    """

    node: str
    bootstrapped: bool
    epoch: str
    position: str
    gc_horizon: str
    log_start: str
    state_hash: str
    recount: str
    namespaces: tuple[str, ...]
    rows: tuple[StoredRow, ...]
    log: tuple[StoredPosition, ...]
    journal: tuple[StoredPosition, ...] = ()
    clock_ms: int = 0
    leads: bool = False
    tombstones: int = 0
    expiring: int = 0
    is_purged: bool = False
    chunks: tuple[tuple[str, int, bool], ...] = ()
    chunks_named: tuple[tuple[str, int], ...] = ()
    staged: int = 0
    pending: int = 0


Record = (
    Invoked
    | Ended
    | Read
    | Listing
    | LinearizableRead
    | WatchOpened
    | Watched
    | WatchFinished
    | Measured
    | Issued
    | Purged
    | Alarm
    | FaultEffect
    | Health
    | StatusShown
    | Expected
    | Forked
    | Reunited
    | Abandoned
    | StoreState
)
_TYPES = {kind.__name__: kind for kind in get_args(Record)}
_NESTED: dict[str, type] = {
    "operations": Requested,
    "operation": Requested,
    "events": WatchEvent,
    "found": FoundKey,
    "rows": StoredRow,
    "log": StoredPosition,
    "journal": StoredPosition,
}


def to_line(record: Record) -> str:
    """Return a record as one line of JSON."""
    return json.dumps({"record": type(record).__name__, **asdict(record)}, separators=(",", ":"))


def from_line(line: str) -> Record:
    """Return the record in a line of JSON. Raises ValueError if the line is not a record."""
    try:
        raw = json.loads(line)
        kind = _TYPES[raw.pop("record")]
        names = {field.name for field in fields(kind)}
        if set(raw) != names:
            raise ValueError(f"{kind.__name__} has the fields {sorted(names)}, not {sorted(raw)}")
        record: Record = kind(**{name: _restore(name, value) for name, value in raw.items()})
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"not a record of a history: {line[:200]!r}") from error
    return record


def _restore(name: str, value: Any) -> Any:
    """Convert a value from JSON: lists to tuples, and dictionaries to the record types inside
    records.
    """
    if isinstance(value, list):
        return tuple(_restore(name, element) for element in value)
    return _NESTED[name](**value) if isinstance(value, dict) else value
