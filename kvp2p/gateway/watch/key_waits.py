"""Reads that wait until their key changes: the header KV-Wait.

Decides: when such a read is answered.
Keeps true: I9. Each connection has at most one waiting read, for at most KEY_WAIT_SECONDS_MAX. It
ends early when its client leaves or the gateway stops.
In and out: a key and the version that the client has in; `wait` returns when the answer is due.
"""

from __future__ import annotations

from time import monotonic

import trio

from kvp2p.core.data.entry import row_version
from kvp2p.core.data.log_entry import RowKey
from kvp2p.errors import StoreError
from kvp2p.gateway.current_view import CurrentView
from kvp2p.ids import Version
from kvp2p.limits import WATCH_POLL_SECONDS
from kvp2p.store.replica_reader import View
from kvp2p.store.watch_position import is_left_behind


class KeyWaits:
    """The waiting reads of one gateway."""

    def __init__(self, view: CurrentView) -> None:
        self._view = view
        # For each key, the events of its reads, and the version that each client has.
        self._waits: dict[RowKey, dict[trio.Event, Version | None]] = {}
        self._idle = trio.lowlevel.ParkingLot()
        self._checked_at = (0, 0)  # the commit and the second of the last check

    def is_changed(self, row_key: RowKey, known: Version | None) -> bool:
        """Return whether a key has changed. `known` is the client's version, or None."""
        view = self._view.open()
        return _differs(view, _version_of(view, row_key), known)

    def is_behind(self, row_key: RowKey, known: Version | None) -> bool:
        """Return whether this node has an older state of a key than the client."""
        view = self._view.open()
        version = _version_of(view, row_key)
        return version != known and not _differs(view, version, known)

    async def wait(
        self, row_key: RowKey, known: Version | None, seconds: int, done: trio.Event
    ) -> None:
        """Wait until the key has changed, the time is over, or the caller sets `done`."""
        waits = self._waits.setdefault(row_key, {})
        waits[done] = known
        self._checked_at = (0, 0)
        self._idle.unpark()
        try:
            with trio.move_on_after(seconds):
                await done.wait()
        finally:
            del waits[done]
            if not waits:
                del self._waits[row_key]

    async def run(self) -> None:
        """Poll the store until cancelled."""
        while True:
            if not self._waits:
                await self._idle.park()
            began_at = monotonic()
            try:
                self._check()
            except StoreError:  # each read finds the error again, and reports it
                for done in [one for waits in self._waits.values() for one in waits]:
                    done.set()
            finally:
                self._view.close()
            await trio.sleep(max(WATCH_POLL_SECONDS, 4 * (monotonic() - began_at)))

    def _check(self) -> None:
        view = self._view.open()
        moment = (view.commit, int(self._view.replica.now()))
        if moment == self._checked_at:
            return
        self._checked_at = moment
        for row_key, waits in self._waits.items():
            version = _version_of(view, row_key)
            for done, known in waits.items():
                if version != known and _differs(view, version, known):
                    done.set()


def _version_of(view: View, row_key: RowKey) -> Version | None:
    row = view.shown_row(*row_key)
    return None if row is None or view.is_hidden(row) else row_version(row)


def _differs(view: View, version: Version | None, known: Version | None) -> bool:
    if version == known or known is None:
        return version != known
    # The client may have its version from a node that is ahead of this one.
    if (version is not None and version > known) or view.has_all_chunks(known):
        return True
    return is_left_behind(view.transaction, known)
