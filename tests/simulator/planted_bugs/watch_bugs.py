"""Planted bugs of watches and atomic writes.

Keeps true: the stores end up correct. Most of these bugs hide a part of the store from the real
`Watch`, or change the events that it returns.
"""

from typing import Any, cast

from kvp2p.core.data.log_entry import LogEntry, entry_of
from kvp2p.core.data.row import row_version
from kvp2p.core.ids import NamespaceId, with_stamp
from kvp2p.core.member.events import Effect, Send
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.store.reads.watch import NO_POSITION, EventGroup, EventKind, StopReason, Watch
from tests.simulator.world.host import Host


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


class LogStartIgnored(Host):
    """A watch continues from a position below the log start, so it misses writes [C15]."""

    def read_watch(self, watch: Watch, txn: ReadTransaction, now_s: float) -> list[EventGroup]:
        seen = watch.position
        if seen is not None and seen.version < txn.log_start:
            watch.continue_after(seen._replace(version=txn.log_start))
        return watch.read(txn, now_s)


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


class EventsRepeated(Host):
    """A watch sends the changes of each step twice [C14]."""

    def read_watch(self, watch: Watch, txn: ReadTransaction, now_s: float) -> list[EventGroup]:
        groups = watch.read(txn, now_s)
        is_live = all(events[0].kind in (EventKind.PUT, EventKind.DELETE) for events, _ in groups)
        return 2 * groups if is_live else groups


class GroupSplit(Host):
    """A watch sends each event of an atomic write as a group of its own [C17]."""

    def read_watch(self, watch: Watch, txn: ReadTransaction, now_s: float) -> list[EventGroup]:
        return [
            EventGroup((event,), position)
            for events, position in watch.read(txn, now_s)
            for event in events
        ]


class AlwaysReset(Host):
    """A node answers every position with `reset` [C23]."""

    def open_watch(
        self, namespace: NamespaceId, prefix: bytes, after: str | None, step_rows: int
    ) -> Watch:
        return super().open_watch(namespace, prefix, after and NO_POSITION, step_rows)


class EntryCutInsideWrite(Host):
    """A committed entry ends inside an atomic write, so readers see a part of the write [C17]."""

    def perform(self, effect: Effect) -> None:
        if not isinstance(effect, Send) or not isinstance(effect.message, LogEntry):
            super().perform(effect)
            return
        for entry in _cut(effect.message):
            super().perform(Send(effect.peer, entry))


def _cut(entry: LogEntry) -> list[LogEntry]:
    """Return an entry in two parts, cut after the first row of its first atomic write."""
    placed = [(stamp, entry.rows[index]) for stamp, index in entry.positions]
    versions = [row_version(row[2]) for _, row in placed]
    at = next((at for at in range(1, len(placed)) if versions[at - 1] == versions[at]), 0)
    if not at:
        return [entry]
    middle = with_stamp(entry.position, placed[at - 1][0])
    return [
        entry_of(entry.after, middle, dict(placed[:at])),
        entry_of(middle, entry.position, dict(placed[at:])),
    ]


class ResetByEarlierPurge(Host):
    """A Purge resets each watcher whose clock is behind that of any earlier Purge [C23]."""

    _purged_s = 0

    def read_watch(self, watch: Watch, txn: ReadTransaction, now_s: float) -> list[EventGroup]:
        self._purged_s = max(self._purged_s, txn.purged.expired_s)
        seen = watch.position
        is_at_purge = seen is not None and seen.version < txn.purged.position
        if is_at_purge and now_s < self._purged_s and watch.progress is not StopReason.LOST:
            watch.progress = StopReason.LOST
            return []
        return watch.read(txn, now_s)
