"""Planted bugs of watches and atomic writes.

Keeps true: the stores end up correct. Most of these bugs hide a part of the store from the real
`Watch`, or change the events that it returns.
"""

from __future__ import annotations

from typing import Any, cast

from kvp2p.core.data.entry import is_tombstone, row_expires_at, row_version
from kvp2p.core.data.messages import Frame
from kvp2p.core.data.vector import EMPTY_VECTOR, VersionVector
from kvp2p.core.machine.events import Effect, Send
from kvp2p.core.transaction.store_port import Purged, ReadTransaction
from kvp2p.ids import SYSTEM_NAMESPACE, NamespaceId, Version
from kvp2p.sim.host import Host
from kvp2p.store.change_reader import Event, EventGroup, EventKind
from kvp2p.store.watch import Watch
from kvp2p.store.watch_position import NO_POSITION


class _Changed:
    """A read transaction in which some attributes are replaced."""

    def __init__(self, txn: ReadTransaction, replaced: dict[str, object]) -> None:
        self._txn = txn
        vars(self).update(replaced)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._txn, name)


class _Misinformed(Host):
    """A node whose watches see other attributes of the store than it has."""

    def replaced(self, txn: ReadTransaction) -> dict[str, object]:
        """Return the attributes that are replaced, by their names."""
        return {}

    def read_watch(self, watch: Watch, txn: ReadTransaction, now_s: float) -> list[EventGroup]:
        return watch.read(cast("ReadTransaction", _Changed(txn, self.replaced(txn))), now_s)


class LogStartIgnored(_Misinformed):
    """A watch continues from a position below the log start, so it misses writes [C15]."""

    def replaced(self, txn: ReadTransaction) -> dict[str, object]:
        return {"log_start": EMPTY_VECTOR}


class _NoneMissed(VersionVector):
    """Purged positions that never cause a reset: they are empty, but they cover each version."""

    def covers(self, version: Version) -> bool:
        return True


class PurgesIgnored(_Misinformed):
    """A watch continues from a position although later deletes and expiries are purged [C16]."""

    def replaced(self, txn: ReadTransaction) -> dict[str, object]:
        return {"purged": Purged(_NoneMissed(), 0)}


class PreviousLogIgnored(_Misinformed):
    """A watch reads the log of a new leader before the rest of the previous log arrives [C14]."""

    def replaced(self, txn: ReadTransaction) -> dict[str, object]:
        def rows(namespace: NamespaceId, start: bytes = b"", after: bytes | None = None) -> object:
            return iter(()) if namespace == SYSTEM_NAMESPACE else txn.rows(namespace, start, after)

        return {"rows": rows}


class HistoryIgnored(_Misinformed):
    """A watch skips each write that was replaced, although the history has its row [C15]."""

    def replaced(self, txn: ReadTransaction) -> dict[str, object]:
        return {"replaced_rows": lambda *_: iter(())}


class ExpiriesIgnored(_Misinformed):
    """A watch does not report that values expire [C16]."""

    def replaced(self, txn: ReadTransaction) -> dict[str, object]:
        return {"expiring": lambda *_: iter(())}


class WatchClockAhead(Host):
    """A watch reports expiries two seconds before readers see them [C7]."""

    def read_watch(self, watch: Watch, txn: ReadTransaction, now_s: float) -> list[EventGroup]:
        return watch.read(txn, now_s + 2)


class LateWriteDelivered(Host):
    """A watch delivers a late write of a deposed leader after a newer version of its key [C14]."""

    def read_watch(self, watch: Watch, txn: ReadTransaction, now_s: float) -> list[EventGroup]:
        return [
            EventGroup(tuple(self._delivered(txn, event) for event in events), position)
            for events, position in watch.read(txn, now_s)
        ]

    @staticmethod
    def _delivered(txn: ReadTransaction, event: Event) -> Event:
        if event.kind is not EventKind.SKIPPED:
            return event
        row = next(txn.replaced_rows((event.namespace, event.key), event.version), None)
        if row is None or row_version(row) != event.version or row_expires_at(row):
            return event
        if is_tombstone(row):
            return event._replace(kind=EventKind.DELETE)
        return event._replace(kind=EventKind.PUT, row=row)


class GroupSplit(Host):
    """A watch sends each event of an atomic write as a group of its own [C17]."""

    def read_watch(self, watch: Watch, txn: ReadTransaction, now_s: float) -> list[EventGroup]:
        return [
            EventGroup((event,), position)
            for events, position in watch.read(txn, now_s)
            for event in events
        ]


class AlwaysReset(Host):
    """A node answers every position with `reset` [C15]."""

    def open_watch(
        self, namespace: NamespaceId, prefix: bytes, after: str | None, step_rows: int
    ) -> Watch:
        return super().open_watch(namespace, prefix, after and NO_POSITION, step_rows)


class FrameCutInsideWrite(Host):
    """A frame ends inside an atomic write, so readers see a part of the write [C17]."""

    def perform(self, effect: Effect) -> None:
        if not isinstance(effect, Send) or not isinstance(effect.message, Frame):
            super().perform(effect)
            return
        for frame in _cut(effect.message):
            super().perform(Send(effect.peer, frame))


def _cut(frame: Frame) -> list[Frame]:
    """Return a frame in two parts, cut after the first row of its first atomic write."""
    placed = [(stamp, frame.rows[index]) for stamp, index in frame.positions]
    versions = [row_version(row[2]) for _, row in placed]
    at = next((at for at in range(1, len(placed)) if versions[at - 1] == versions[at]), 0)
    if not at:
        return [frame]
    frames = []
    for after, part in ((frame.after, placed[:at]), (placed[at - 1][0], placed[at:])):
        rows = tuple(dict.fromkeys(row for _, row in part))
        positions = tuple((stamp, rows.index(row)) for stamp, row in part)
        frames.append(Frame(frame.term, frame.issuer, after, part[-1][0], positions, rows))
    return frames
