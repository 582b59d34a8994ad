"""C23: a watcher gets `reset` only for a reason that `docs/reference/watch.md` lists.

In and out: the Purges that leaders judge, and the position of a watcher, in; a verdict out.
"""

from kvp2p.core.ids import Version
from kvp2p.core.member.events import Judged
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.store.reads.watch import WATCH_WAIT_SECONDS, Position, expiries_upto
from tests.simulator.exemptions import Exemption
from tests.simulator.world.host import Host


class WatchResets:
    """Knows up to which time each Purge was allowed to remove expired values."""

    def __init__(self) -> None:
        self._purged_upto_s: dict[Version, float] = {}

    def on_judged(self, host: Host, event: Judged) -> None:
        """Record the leader's clock at a Purge."""
        for entry in event.judgement.entries:
            if entry.purge is not None:
                upto_ms = event.group.wall_ms - host.settings.purge_after_ms
                self._purged_upto_s[entry.position] = upto_ms / 1_000

    def has_reason(self, txn: ReadTransaction, seen: Position, now_s: float) -> bool:
        """Return whether a node may reset a watcher at this position, in a run without a fork."""
        gone_upto = max(seen.expired_upto, expiries_upto(seen.skipped_until_s))
        is_from_fast_clock = gone_upto > expiries_upto(now_s + WATCH_WAIT_SECONDS)
        was_away_too_long = any(
            seen.version < position <= txn.position and seen.expired_upto < expiries_upto(upto_s)
            for position, upto_s in self._purged_upto_s.items()
        )
        return (
            seen.version < txn.log_start
            or was_away_too_long
            or Exemption.POSITION_FROM_A_FAST_CLOCK.applies(is_from_fast_clock)
        )
