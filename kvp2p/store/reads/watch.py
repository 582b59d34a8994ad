"""A watch of the keys with a prefix: first the keys that are there, then their changes.

A program that keeps a copy of some keys must miss no change, also when it reconnects. So a watch is
a change feed that begins with a snapshot. It notes the position of the log, lists the existing
keys, and then reads the log and the expiry index from that position. It sends `ready` when it has
caught up. The watcher gets its position as a text, with which it can resume at any node. If the
log cannot continue from there, the watcher gets `reset`, and starts over.

Keeps true
* A watcher that applies all events has the keys of this node when it gets `ready`, and follows them
  from then on.
* Events have `catching_up` until the watcher has the target of the node (`core/state/catch_up.py`).
  It keeps this target if the node sets the next one, so `caught_up` comes even if it always lags.
* A watch by title starts over when another namespace has the title, and pauses while none has it.
* The existing keys are read in several short transactions, so each step is limited [I9]. A key that
  changes meanwhile is left out, and arrives as a change before `ready`.
In and out: read transactions and the time in, groups of events out. The same code reads a node's
file and the stores of the simulator.
"""

import base64
from collections.abc import Callable, Iterator
from enum import Enum, StrEnum, auto
from itertools import islice, takewhile
from typing import Final, NamedTuple

from xxhash import xxh32_digest

from kvp2p.core.base64url import decode_base64url
from kvp2p.core.change_marks import BULK_MARKS, ROLLOUT_MARK, concerns, is_mark
from kvp2p.core.data.log_entry import EXPIRY_KEY_BYTES, RowKey
from kvp2p.core.data.row import is_tombstone, is_value, row_body, row_expires_at, row_version
from kvp2p.core.data.system_rows import namespace_key, shows_namespace
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_BYTES,
    VERSION_ZERO,
    NamespaceId,
    Version,
    version_stamp,
)
from kvp2p.core.limits import WATCH_TITLE_WAIT_SECONDS
from kvp2p.core.state.apply_purge import purge_at
from kvp2p.core.state.catch_up import is_old, target_of
from kvp2p.core.state.chunk_rows import shown_of
from kvp2p.core.state.log_positions import is_in_log, written_row
from kvp2p.core.state.lost_ranges import require_not_lost
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.store.reads.listing import is_hidden
from kvp2p.store.tables.layout import expiry_key

# One step of a watch reads this many rows, or rows of this size. That takes 1 to 5 ms.
WATCH_STEP_ROWS_MAX: Final = 256
WATCH_STEP_BYTES_MAX: Final = 64 * 1024
# A watch waits this long for writes that its node lacks. Guess: a pull from a peer takes less.
WATCH_WAIT_SECONDS: Final = 5.0
# The text for a watcher without a position. If it returns with this text, it starts over.
NO_POSITION: Final = "0"
_POSITION_FORMAT: Final = b"\x01"
# Says whether a watcher must not get a row of a key, in the transaction that is being read.
Withholds = Callable[[RowKey, bytes], bool]


class Watch:
    """The state of one watcher. Call `read` again and again; `progress` says why it has stopped.

    `after` is the text of the position from which the watch continues. With `skips_existing`, it
    reports only changes. One step reads up to `step_rows` rows. `bytes_of` returns how much of a
    step's bytes a row takes. The watch waits only for the large values of keys that begin with
    `awaited_prefix`. A change is `skipped` if `withholds` its row. With `has_marks`, it also
    reports the marks that concern its prefix. Raises RequestError `bad_position`.

    A watcher that keeps an earlier state sets `not_before` to the log position of that state. It
    then gets the existing keys only when the node has reached it, or has another epoch.
    """

    not_before = VERSION_ZERO

    def __init__(
        self,
        namespace: NamespaceId,
        prefix: bytes,
        after: str | None = None,
        *,
        skips_existing: bool = False,
        awaited_prefix: bytes = b"",
        withholds: Withholds | None = None,
        has_marks: bool = False,
        step_rows: int = WATCH_STEP_ROWS_MAX,
        bytes_of: Callable[[bytes], int] = len,
    ) -> None:
        self.namespace = namespace
        self.prefix = prefix
        self.progress = StopReason.MORE
        self._skips_existing = skips_existing
        self._awaited_prefix = awaited_prefix
        self._withholds = withholds
        self._has_marks = has_marks
        self._catch_up = _CatchUp()
        self._arriving: bytes | None = None  # the key whose value has stopped the last read
        self._step_rows = step_rows
        self._bytes_of = bytes_of
        self._reader: ChangeReader | None = None
        # While the existing keys are read: the last one so far, or b"" before the first.
        self._listed_upto: bytes | None = None
        self._is_ready = False
        self._lacks_keys = False  # from the first of the existing keys until `ready`
        self._title_lost_at_s: float | None = None
        self._behind_since_s: float | None = None  # since when the node lacks `not_before`
        if after is not None:
            position = decode_position(after, namespace, prefix)
            if position is None:
                self.progress = StopReason.LOST
            else:
                self.continue_after(position)

    @property
    def position(self) -> Position | None:
        """The position after the last event, or None while existing keys are still being sent."""
        if self._reader is None or self._lacks_keys:
            return None
        return self._reader.position

    def continue_after(self, position: Position) -> None:
        """Go on from a position. The watcher has all changes up to there."""
        self._reader = ChangeReader(
            position, self.wants, self._awaits, self._step_rows, self._bytes_of, self._withholds
        )

    @property
    def is_catching_up(self) -> bool:
        """Whether the state after the last event is one that the node only passes through."""
        return self._catch_up.is_under_way

    @property
    def waiting(self) -> str:
        """Why the watcher does not have the newest state that the node knows of, or ""."""
        if self._arriving is not None:
            return f"the value of {self._arriving.decode('utf-8', 'replace')!r} is still arriving"
        if self._behind_since_s is not None:
            return "the node is behind the state that this program has"
        is_held = self.is_catching_up or self.progress is StopReason.WAITING
        return "the node is catching up" if is_held else ""

    def follow_title(self, namespace: NamespaceId) -> None:
        """Go on with the namespace that has the title now. If it is another, `reset` comes next."""
        self._title_lost_at_s = None
        if namespace != self.namespace:
            self.namespace = namespace
            self.progress = StopReason.LOST
            self._reader = None

    def wait_for_title(self, txn: ReadTransaction, monotonic_s: float) -> bool:
        """Pause, because no namespace has the title. Return False if the watch must end instead.

        A delete ends it at once. An edge cannot tell a delete from a rename.
        """
        if self._title_lost_at_s is None:
            row = txn.row(SYSTEM_NAMESPACE, namespace_key(self.namespace))
            if txn.enrolment is None and not shows_namespace(row):
                return False
            self._title_lost_at_s = monotonic_s
        return monotonic_s - self._title_lost_at_s < WATCH_TITLE_WAIT_SECONDS

    @property
    def is_paused(self) -> bool:
        """Whether the watch waits for its title. The caller must not `read` meanwhile."""
        return self._title_lost_at_s is not None

    def wants(self, row_key: RowKey) -> bool:
        """Return whether the watch reports this key."""
        namespace, key = row_key
        return namespace == self.namespace and (
            key.startswith(self.prefix)
            or (self._has_marks and is_mark(key) and concerns(key, self.prefix))
        )

    def _awaits(self, row_key: RowKey) -> bool:
        """Return whether to wait for the chunks of this key's value. If so, note the key."""
        if is_awaited := row_key[1].startswith(self._awaited_prefix):
            self._arriving = row_key[1]
        return is_awaited

    def read(self, txn: ReadTransaction, now_s: float) -> list[EventGroup]:
        """Return the next events. `now_s` is the time by which values expire, in unix seconds."""
        require_not_lost(txn, self.namespace, self.prefix)  # it could miss the expiry of such a row
        self._arriving = None
        if self.progress is StopReason.LOST:
            self.progress = StopReason.MORE
            self._catch_up = _CatchUp()
            self._reader = None
            self._is_ready = False
            return [EventGroup((Event(EventKind.RESET),), None)]
        if not txn.bootstrapped:
            self.progress = StopReason.WAITING
            return []
        if self._reader is None:
            if self._waits_for_node(txn, now_s):
                return []
            self.continue_after(Position(txn.position, expiries_upto(now_s)))
            self._listed_upto = None if self._skips_existing else b""
            self._lacks_keys = not self._skips_existing
        reader = self._reader
        assert reader is not None, "the watch has a position now"
        catch_up = self._catch_up
        catch_up.follow(txn, reader.position.version)
        existing = () if self._listed_upto is None else self._existing(txn, reader, now_s)
        groups = list(map(catch_up.marked, existing))
        if self._listed_upto is not None:
            return groups
        for group in catch_up.read(reader, txn, now_s):
            if group.events[0].kind is EventKind.CAUGHT_UP and not self._is_ready:
                continue  # `ready` will say it
            groups.append(group._replace(position=None) if self._lacks_keys else group)
        self.progress = reader.progress
        if self.progress is StopReason.CAUGHT_UP and not self._is_ready:
            self._is_ready = True
            self._lacks_keys = False
            groups.append(catch_up.marked(EventGroup((Event(EventKind.READY),), reader.position)))
        return groups

    def _waits_for_node(self, txn: ReadTransaction, now_s: float) -> bool:
        """Return whether the keys of this node are older than `not_before`. Set `progress` then."""
        kept = self.not_before
        # A cluster whose disks were set back unnoticed may stay in a lower term. Its stamps pass.
        is_behind = txn.position < kept and version_stamp(txn.position) < version_stamp(kept)
        if not is_behind or txn.epoch.excludes(kept):
            self._behind_since_s = None
            return False
        if self._behind_since_s is None:
            self._behind_since_s = now_s
        is_over = now_s - self._behind_since_s >= WATCH_WAIT_SECONDS
        self.progress = StopReason.BEHIND if is_over else StopReason.WAITING
        return True

    def _existing(
        self, txn: ReadTransaction, reader: ChangeReader, now_s: float
    ) -> Iterator[EventGroup]:
        """Yield the next keys that have not changed since the position of the reader."""
        bytes_left = WATCH_STEP_BYTES_MAX
        for count, (key, row) in enumerate(self._unlisted_rows(txn)):
            if count == self._step_rows or bytes_left <= 0:
                self.progress = StopReason.MORE
                return
            version = row_version(row)
            is_unchanged = version <= reader.position.version and self.wants((self.namespace, key))
            is_pending = is_unchanged and shown_of(txn, row) is not row
            if is_pending and self._awaits((self.namespace, key)):
                self.progress = StopReason.WAITING  # for the chunks of this value [I3]
                return
            if is_unchanged and not is_hidden(row, lambda: now_s):
                bytes_left -= len(key) + self._bytes_of(row)
                yield EventGroup((Event(EventKind.PUT, self.namespace, key, version, row),), None)
            elif is_unchanged:
                reader.skip_expired(row_expires_at(row))
            self._listed_upto = key
        self._listed_upto = None

    def _unlisted_rows(self, txn: ReadTransaction) -> Iterator[tuple[bytes, bytes]]:
        """Iterate in byte order over the further rows with the prefix, and those of marks."""
        starts = {self.prefix, BULK_MARKS, ROLLOUT_MARK} if self._has_marks else {self.prefix}
        after = self._listed_upto or b""
        for start in sorted(starts):
            if not start.startswith(tuple(starts - {start})):
                first = after if after >= start else b""
                yield from txn.rows(self.namespace, start, first or None, prefix=start)


class _CatchUp:
    """The position that one watcher must reach before its state is worth using."""

    def __init__(self) -> None:
        self._target = VERSION_ZERO
        self._reached = VERSION_ZERO  # the last target. The log of an edge may lack this position
        self._late_value = VERSION_ZERO  # the first write of this catch-up whose chunks were late
        self._held_upto = VERSION_ZERO  # what the node has got while a late value held the watcher
        self._is_told = False  # whether the watcher may know of the target

    @property
    def is_under_way(self) -> bool:
        return self._target != VERSION_ZERO

    def follow(self, txn: ReadTransaction, seen: Version) -> None:
        """Take the target of the node. An earlier one counts while the node is still behind."""
        target = target_of(txn)
        if not self.is_under_way:
            target = max(target, min(self._held_upto, txn.position))
            self._target = target if target > max(seen, self._reached) else VERSION_ZERO
        elif target <= txn.position:  # a new epoch may have dropped the earlier one
            self._target = max(target, min(self._target, txn.position))
        else:
            self._target = min(self._target, target)

    def marked(self, group: EventGroup) -> EventGroup:
        if not self.is_under_way:
            return group
        self._is_told = True
        events = tuple(event._replace(is_catching_up=True) for event in group.events)
        return group._replace(events=events)

    def read(
        self, reader: ChangeReader, txn: ReadTransaction, now_s: float
    ) -> Iterator[EventGroup]:
        """Yield the next changes, and `caught_up` after the last one up to the target."""
        before = reader.position
        for group in reader.read(txn, now_s):
            while self.is_under_way and reader.position.version > self._target:
                yield from self._end(txn, before)
            yield self.marked(group)
            before = reader.position
        while self.is_under_way and (
            reader.position.version >= self._target or reader.waits_at > self._target
        ):
            yield from self._end(txn, reader.position)
        # A node also lacks a write while it lacks its chunks. Later rows pass those on the line.
        if reader.waits_at != VERSION_ZERO and is_old(reader.waits_at, int(now_s * 1_000)):
            self._held_upto = txn.position
            if self._late_value in (VERSION_ZERO, reader.waits_at):  # or it might never end
                self._target, self._late_value = max(self._target, txn.position), reader.waits_at
        self._is_told = self.is_under_way  # by a heartbeat

    def _end(self, txn: ReadTransaction, position: Position) -> Iterator[EventGroup]:
        if self._is_told:
            yield EventGroup((Event(EventKind.CAUGHT_UP),), position)
        self._reached, self._target, self._is_told = self._target, VERSION_ZERO, False
        self._late_value = VERSION_ZERO
        self.follow(txn, position.version)


class Position(NamedTuple):
    """The watcher has seen the log up to `version`, and all expiries up to `expired_upto`.

    `expired_upto` is a key of the expiry index, which is the same on every node. So every node
    understands a position.

    `awaited` is a later write that has replaced a row which the watcher got as `skipped`, or
    VERSION_ZERO. In a log without that write, the watcher would never get the value of this key.

    `skipped_until_s` is the latest expiry among the values that were left out as expired. It is
    kept until the watcher has got their `expired` events, because a node whose clock is behind
    still shows these values.
    """

    version: Version
    expired_upto: bytes
    awaited: Version = VERSION_ZERO
    skipped_until_s: int = 0


def expiries_upto(now_s: float) -> bytes:
    """Return the greatest key that the expiry index can have for a value that has expired."""
    return int(now_s).to_bytes(8, "big").ljust(EXPIRY_KEY_BYTES, b"\xff")


def has_changes_after(txn: ReadTransaction, position: Position) -> bool:
    """Return whether the log still has all writes after a position that it has reached."""
    seen = position.version
    needed = (version for version in (seen, position.awaited) if seen <= version < txn.position)
    if txn.enrolment is not None:
        # The log of an edge has every position of its own namespaces, and no others.
        return all(
            version >= txn.log_start and not txn.epoch.excludes(version) for version in needed
        )
    return all(is_in_log(txn, version) for version in needed)


def is_left_behind(txn: ReadTransaction, version: Version) -> bool:
    """Return whether a version is from a branch of the log that this store has left or passed.

    A greater version of an unknown epoch does not count: this node may be about to join that epoch.
    """
    epoch = txn.epoch
    return epoch.has_dropped(version) or (epoch.excludes(version) and version <= txn.position)


def encode_position(position: Position | None, namespace: NamespaceId, prefix: bytes) -> str:
    """Return the text of a position: base64url of these bytes.

        checksum 4 ‖ format 1 ‖ length 1 ‖ `expired_upto` without its last bytes 0xff ‖ version 20 ‖
        `awaited` 20, unless it is zero ‖ `skipped_until_s` 8, unless it is zero

    A position belongs to one namespace and prefix. With others, the watcher starts over. So it does
    with an unknown format: all formats begin with this checksum.
    """
    if position is None:
        return NO_POSITION
    expired_upto = position.expired_upto.rstrip(b"\xff")
    body = _POSITION_FORMAT + bytes([len(expired_upto)]) + expired_upto + position.version
    body += b"" if position.awaited == VERSION_ZERO else position.awaited
    body += position.skipped_until_s.to_bytes(8, "big") if position.skipped_until_s else b""
    checked = xxh32_digest(namespace + prefix + body) + body
    return base64.urlsafe_b64encode(checked).rstrip(b"=").decode("ascii")


def decode_position(text: str, namespace: NamespaceId, prefix: bytes) -> Position | None:
    """Return the position of a text, or None if the watcher must start over.

    Raises RequestError `bad_position`.
    """
    if text == NO_POSITION:
        return None
    try:
        checked = decode_base64url(text)
    except ValueError:
        checked = b""
    is_intact = checked[:4] == xxh32_digest(namespace + prefix + checked[4:])
    if is_intact and checked[4:5] != _POSITION_FORMAT:
        return None
    body = checked[5:]
    versions = body[1 + body[0] :] if body and body[0] <= EXPIRY_KEY_BYTES else b""
    skipped_until_s = 0
    if len(versions) % VERSION_BYTES == 8:
        versions, skipped_until_s = versions[:-8], int.from_bytes(versions[-8:], "big")
    if len(versions) not in (VERSION_BYTES, 2 * VERSION_BYTES):
        raise RequestError(
            "bad_position", f"invalid position {text[:80]!r}; use the id of an event"
        )
    if not is_intact:
        return None
    expired_upto = body[1 : 1 + body[0]].ljust(EXPIRY_KEY_BYTES, b"\xff")
    awaited = Version(versions[VERSION_BYTES:] or VERSION_ZERO)
    return Position(Version(versions[:VERSION_BYTES]), expired_upto, awaited, skipped_until_s)


def version_in(text: str) -> Version:
    """Return the log position in a position of any namespace and prefix, or VERSION_ZERO."""
    try:
        checked = decode_base64url(text)
    except ValueError:
        return VERSION_ZERO
    if checked[4:5] != _POSITION_FORMAT or len(checked) < 6:
        return VERSION_ZERO
    version = checked[6 + checked[5] :][:VERSION_BYTES]
    return Version(version) if len(version) == VERSION_BYTES else VERSION_ZERO


class EventKind(StrEnum):
    """The events of a watch. `docs/reference/watch.md` describes them."""

    PUT = "put"
    DELETE = "delete"
    EXPIRED = "expired"
    SKIPPED = "skipped"
    READY = "ready"
    RESET = "reset"
    CAUGHT_UP = "caught_up"


class Event(NamedTuple):
    """An event. Only `put` has a row; `ready`, `reset` and `caught_up` have no key."""

    kind: EventKind
    namespace: NamespaceId = SYSTEM_NAMESPACE
    key: bytes = b""
    version: Version = VERSION_ZERO
    row: bytes = b""
    is_catching_up: bool = False

    @property
    def small_value(self) -> bytes | None:
        """The value of a `put`, if its row has it. The rows of an atomic write always do."""
        return row_body(self.row) if self.row and is_value(self.row) else None


class EventGroup(NamedTuple):
    """One event, or those of an atomic write. `position` is the watcher's position after them."""

    events: tuple[Event, ...]
    position: Position | None


class StopReason(Enum):
    """Why a reader has stopped."""

    MORE = auto()  # it has reached its limit; the next call reads on
    CAUGHT_UP = auto()
    WAITING = auto()  # for chunks or writes that are on their way to this node
    BEHIND = auto()  # this node has lacked writes of the position for WATCH_WAIT_SECONDS
    LOST = auto()  # this node cannot continue from the position


class ChangeReader:
    """Reads the changes of the keys that `wants` accepts, from the log and the expiry index.

    * Each write is reported once. It is `skipped` if the store lacks its row, or `withholds` it.
    * Only the store is read, and never the tail. So each reported write is committed [I5].
    * A large value is reported when all its chunks are stored, so that readers see it [I3]. Later
      changes wait for it.
    * An expired value is never reported with its content [I7].
    * One call reads a limited number of positions and bytes [I9].

    If a value lacks chunks, `must_wait` is called with its key. The reader passes over the value if
    the result is False. `progress` says why the last call of `read` has ended, and `waits_at` for
    which write. One call reads up to `step_rows` rows, and counts their bytes with `bytes_of`.
    """

    def __init__(
        self,
        position: Position,
        wants: Callable[[RowKey], bool],
        must_wait: Callable[[RowKey], bool] = lambda _: True,
        step_rows: int = WATCH_STEP_ROWS_MAX,
        bytes_of: Callable[[bytes], int] = len,
        withholds: Withholds | None = None,
    ) -> None:
        self._withholds = withholds
        self.position = position
        self.progress = StopReason.MORE
        self.waits_at = VERSION_ZERO
        self._wants = wants
        self._must_wait = must_wait
        self._step_rows = step_rows
        self._bytes_of = bytes_of
        self._behind_since_s: float | None = None
        self._rows_left = self._bytes_left = 0

    def read(self, txn: ReadTransaction, now_s: float) -> Iterator[EventGroup]:
        """Yield the next changes. `now_s` is the time by which values expire, in unix seconds."""
        version, _, awaited, skipped_until_s = self.position
        self.waits_at = VERSION_ZERO
        if version > txn.position or (awaited > txn.position and awaited > txn.uncovered):
            self.progress = self._progress_when_behind(txn, now_s)
            return
        self._behind_since_s = None
        if not has_changes_after(txn, self.position):
            self.progress = StopReason.LOST
            return
        if skipped_until_s > now_s:
            is_soon = skipped_until_s <= now_s + WATCH_WAIT_SECONDS
            self.progress = StopReason.WAITING if is_soon else StopReason.LOST
            return
        if self.position.expired_upto > expiries_upto(now_s + WATCH_WAIT_SECONDS):
            # The position is from a clock that was ahead.
            if self._may_lack_live_value(txn, now_s):
                self.progress = StopReason.LOST
                return
            self.position = self.position._replace(expired_upto=expiries_upto(now_s))
        elif self._is_clock_behind(txn, now_s):
            self.progress = StopReason.WAITING
            return
        self.progress = StopReason.CAUGHT_UP
        self._rows_left = self._step_rows
        self._bytes_left = WATCH_STEP_BYTES_MAX
        yield from self._read_log(txn, now_s)
        if self.progress is not StopReason.CAUGHT_UP:
            return
        if txn.uncovered != VERSION_ZERO:
            # Readers see rows that the log has not reached, and a snapshot may have removed expired
            # rows. There is no timeout here: a key that exists must not be missing at `ready`.
            self.progress = StopReason.WAITING
            return
        yield from self._read_expiries(txn, now_s)

    def _progress_when_behind(self, txn: ReadTransaction, now_s: float) -> StopReason:
        seen = max(self.position.version, self.position.awaited)
        if is_left_behind(txn, seen):
            return StopReason.LOST
        if self._behind_since_s is None:
            self._behind_since_s = now_s
        if now_s - self._behind_since_s < WATCH_WAIT_SECONDS:
            return StopReason.WAITING
        # This node may be about to join an unknown epoch. But all nodes may also have left it.
        return StopReason.LOST if txn.epoch.excludes(seen) else StopReason.BEHIND

    # --- the log

    def _read_log(self, txn: ReadTransaction, now_s: float) -> Iterator[EventGroup]:
        read_upto = self.position.version
        for position, row_key in txn.positions(read_upto):
            if position <= read_upto:
                continue  # a part of the atomic write that was just reported
            if not self._count_row():
                self._advance(read_upto)
                return
            if not self._wants(row_key):
                purge = purge_at(row_key)
                if purge is not None and purge.expired_upto > self.position.expired_upto:
                    self.progress = StopReason.LOST  # the watcher has missed expiries
                    return
                read_upto = position
                continue
            self._advance(read_upto)
            version, row, keys = _write_at(txn, position, row_key)
            keys = [key for key in keys if self._wants(key)]
            # A snapshot removes the tombstones that its sender has purged. It ends with a reset.
            is_gone = txn.uncovered != VERSION_ZERO and any(txn.row(*key) is None for key in keys)
            if is_gone or any(
                _is_hidden(txn, key, version) and self._must_wait(key) for key in keys
            ):
                self.progress, self.waits_at = StopReason.WAITING, version
                return
            events = [
                self._event(txn, key, version, row if key == row_key else None, now_s)
                for key in keys
            ]
            self._bytes_left -= sum(len(event.key) + self._bytes_of(event.row) for event in events)
            read_upto = version
            self._advance(version)
            yield EventGroup(tuple(events), self.position)
        self._advance(txn.position)

    def _count_row(self) -> bool:
        """Count one more row. Return False if this call of `read` has reached its limit."""
        self._rows_left -= 1
        if self._rows_left < 0 or self._bytes_left <= 0:
            self.progress = StopReason.MORE
            return False
        return True

    def _advance(self, version: Version) -> None:
        _, expired_upto, awaited, skipped_until_s = self.position
        self.position = Position(
            version, expired_upto, awaited if awaited > version else VERSION_ZERO, skipped_until_s
        )

    def _event(
        self,
        txn: ReadTransaction,
        row_key: RowKey,
        version: Version,
        row: bytes | None,
        now_s: float,
    ) -> Event:
        """Return the event of a write. `row` is its row, if the caller has found it already."""
        row = row or txn.row(*row_key)
        newest = version if row is None else row_version(row)
        if newest != version:
            row = next(txn.replaced_rows(row_key, version), None)
        if row is None or row_version(row) != version:
            return self._skipped(row_key, version, newest)
        if is_tombstone(row):
            return Event(EventKind.DELETE, *row_key, version)
        expires_at = row_expires_at(row)
        if 0 < expires_at <= now_s:
            if expiry_key(expires_at, b"".join(row_key)) <= self.position.expired_upto:
                return Event(EventKind.EXPIRED, *row_key, version)
            # `_read_expiries` reports it, unless it was replaced.
            self.skip_expired(expires_at)
            return Event(EventKind.SKIPPED, *row_key, version)
        if self._withholds and self._withholds(row_key, row):
            return self._skipped(row_key, version, newest)
        return Event(EventKind.PUT, *row_key, version, row)

    def _skipped(self, row_key: RowKey, version: Version, newest: Version) -> Event:
        """Return the event of a write whose key has been written again, last at `newest`."""
        self.position = self.position._replace(awaited=max(self.position.awaited, newest))
        return Event(EventKind.SKIPPED, *row_key, version)

    # --- expiries

    def skip_expired(self, expires_at: int) -> None:
        """Note that the watcher has not got a value, because it has expired at this unix second."""
        if expiries_upto(expires_at) > self.position.expired_upto:
            until_s = max(self.position.skipped_until_s, expires_at)
            self.position = self.position._replace(skipped_until_s=until_s)

    def _is_clock_behind(self, txn: ReadTransaction, now_s: float) -> bool:
        """Return whether a value has expired for the watcher, but not for readers of this node."""
        last = expiries_upto(now_s)
        seen = self.position.expired_upto
        return last < seen and any(key <= seen for key, _ in islice(txn.expiring(last), 1))

    def _may_lack_live_value(self, txn: ReadTransaction, now_s: float) -> bool:
        """Return whether the watcher may have dropped one of its values that has not expired."""
        seen = self.position.version
        expired_upto = self.position.expired_upto
        for count, (index_key, row_key) in enumerate(txn.expiring(expiries_upto(now_s))):
            if index_key > expired_upto:
                break
            row = txn.row(*row_key) if self._wants(row_key) else None
            if count == WATCH_STEP_ROWS_MAX or (row is not None and row_version(row) <= seen):
                return True
        return False

    def _read_expiries(self, txn: ReadTransaction, now_s: float) -> Iterator[EventGroup]:
        seen = self.position.version  # at the end of the log, nothing is awaited
        read_upto = self.position.expired_upto
        last = expiries_upto(now_s)
        if last <= read_upto:
            return
        for index_key, row_key in txn.expiring(read_upto):
            if index_key > last:
                break
            if not self._count_row():
                self.position = self.position._replace(expired_upto=read_upto)
                return
            read_upto = index_key
            row = txn.row(*row_key) if self._wants(row_key) else None
            if row is not None:
                self.position = self.position._replace(expired_upto=read_upto)
                event = Event(EventKind.EXPIRED, *row_key, row_version(row))
                yield EventGroup((event,), self.position)
        self.position = Position(seen, last)


def _write_at(
    txn: ReadTransaction, position: Version, row_key: RowKey
) -> tuple[Version, bytes | None, list[RowKey]]:
    """Return the version and the row of the write at a position, and the write's remaining keys.

    Only a row says that a position belongs to an atomic write. So if the store lacks the row, the
    position is returned as the version.
    """
    stored = txn.row(*row_key)
    row = None if stored is None else written_row(txn, position, row_key, stored)
    if row is None or row_version(row) == position:
        return position, row, [row_key]
    version = row_version(row)
    following = dict(takewhile(lambda indexed: indexed[0] <= version, txn.positions(position)))
    # The log of an edge lacks the positions of system rows and of other namespaces.
    has_end = version in following or (txn.enrolment is not None and version <= txn.position)
    if not has_end or row_key in following.values():
        return position, None, [row_key]  # the row is from a later write of the same key
    return version, row, [row_key, *following.values()]


def _is_hidden(txn: ReadTransaction, row_key: RowKey, version: Version) -> bool:
    """Return whether readers see an older row of a key, because a large value lacks chunks."""
    stored = txn.row(*row_key)
    shown = None if stored is None else shown_of(txn, stored)
    return shown is not stored and (shown is None or row_version(shown) < version)
