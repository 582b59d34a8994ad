"""C24: a node says that it is catching up, from an old write until it has all that it knew of then.

Decides: nothing but alarms. A write is certainly old if the node has been told of a position whose
stamp is over 10 s later. That needs no clock, so wrong clocks excuse nothing.
Keeps true: it reports a violation unless all of this holds, at members and at edges.
* A store that gets such a write has a target at or beyond that position, or an earlier target.
* A target stays until the store has reached it, also across restarts. Only a snapshot or another
  epoch replaces it.
* A store that gets no write gets no target.
In and out: each store after each batch in; the texts of alarms out.
"""

from collections.abc import Hashable, Iterable, Iterator
from typing import NamedTuple

from kvp2p.core.ids import VERSION_ZERO, EpochId, Version, version_ms
from kvp2p.core.state.store_port import ReadTransaction
from tests.simulator.trace import show_version

OLD_MS = 10_000


class _Last(NamedTuple):
    epoch: EpochId
    position: Version
    target: Version


class CatchUps:
    """Remembers the target of each store."""

    def __init__(self) -> None:
        self._last: dict[Hashable, _Last] = {}

    def on_stored(
        self,
        store: Hashable,
        txn: ReadTransaction,
        written: Iterable[Version] = (),
        told: Version = VERSION_ZERO,
        *,
        is_snapshot: bool = False,
    ) -> Iterator[str]:
        """Check a store after a batch with the positions `written`. Its node knew of `told`."""
        now = _Last(txn.epoch.id, txn.position, txn.catch_up_target)
        last, self._last[store] = self._last.get(store), now
        if last is None or is_snapshot or last.epoch != now.epoch or now.position < last.position:
            return
        open_target = VERSION_ZERO if txn.epoch.excludes(last.target) else last.target
        if now.target != last.target:
            if now.position < open_target:
                yield f"has left its target {show_version(last.target)} before it has reached it"
            if now.position == last.position:
                yield "begins to catch up without a write"
        new = [at for at in written if max(last.position, open_target) < at <= now.position]
        if new and version_ms(min(new)) < version_ms(told) - OLD_MS and now.target < told:
            yield f"gets the old write {show_version(min(new))}, and is not catching up"
