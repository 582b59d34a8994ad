"""How long the writes of a store wait for its disk.

In and out: `LmdbStore.write` reports each transaction and each sync, from any thread. Ages and
durations come out in seconds, for `status` and the metrics.
"""

from collections import deque
from threading import get_ident
from time import monotonic
from typing import Final

_RECENT_SYNCS: Final = 2  # a write needs two; a single slow one says little about a disk
_RECENT_SECONDS: Final = 30.0  # guess


class WriteTimes:
    """The write transactions of one process."""

    def __init__(self) -> None:
        self.sync_seconds_total = 0.0
        self._began_at: dict[int, float] = {}  # by thread
        self._syncs: deque[tuple[float, float]] = deque(maxlen=_RECENT_SYNCS)  # end and duration

    def begin(self) -> None:
        """Record that this thread begins a transaction. It may first have to wait for the lock."""
        self._began_at[get_ident()] = monotonic()

    def end(self) -> None:
        """Record that the transaction of this thread has ended."""
        self._began_at.pop(get_ident(), None)

    def add_sync(self, began_at: float) -> None:
        """Record that a sync has ended now."""
        now = monotonic()
        self.sync_seconds_total += now - began_at
        self._syncs.append((now, now - began_at))

    def unfinished_s(self) -> float:
        """Return the age of the oldest unfinished transaction, or 0."""
        began = tuple(self._began_at.values())
        return monotonic() - min(began) if began else 0.0

    def recent_sync_s(self) -> float:
        """Return the shortest duration of the last syncs, or 0 if they are too few or too old."""
        since = monotonic() - _RECENT_SECONDS
        recent = [seconds for ended_at, seconds in tuple(self._syncs) if ended_at > since]
        return min(recent) if len(recent) == _RECENT_SYNCS else 0.0
