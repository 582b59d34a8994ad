"""Count the received rows that are on their way to the disk, and pause when the disk is full.

Decides: when a node with a full disk stops asking peers for more.
Keeps true: I9. `bytes_in_flight` counts each batch until the store has applied or refused it.
In and out: `AntiEntropy` and `Snapshot` count their batches here.
"""

from __future__ import annotations

from kvp2p.core.data.messages import KeyedRow
from kvp2p.core.machine.shared_state import SharedState
from kvp2p.limits import BATCH_BYTES_MIN, VECTOR_ISSUERS_MAX


class ReceivedRows:
    """Counts the received rows that are not durable yet."""

    def __init__(self, shared: SharedState) -> None:
        self.shared = shared
        self.bytes_in_flight = 0
        self.is_paused = False  # no rows are requested until the timer `rest` fires
        self._failures = 0  # batches that failed since the last one was stored
        self._is_limit_reported = False

    def on_stored(self, batch_bytes: int) -> None:
        """Stop counting a batch that has ended: its rows are durable, or the store refused them."""
        self._failures = 0
        self.bytes_in_flight -= batch_bytes

    def on_failed(self, batch_bytes: int) -> None:
        """Stop counting a batch that found the disk full.

        After two such batches in a row, pause.
        """
        self.bytes_in_flight -= batch_bytes
        self._failures += 1
        if self._failures > 1:
            self.pause()

    def pause(self) -> None:
        """Stop asking peers for rows until the timer `rest` fires."""
        if not self.is_paused:
            self.is_paused = True
            self.shared.set_timer("rest", self.shared.settings.digest_idle_ms)

    def on_too_many_issuers(self) -> None:
        """Handle a batch that was dropped because it names too many issuers."""
        self.shared.accepted = self.shared.vector
        self.report_too_many_issuers()

    def report_too_many_issuers(self) -> None:
        """Log once that a peer has invented issuers: real leaders never start so many."""
        if not self._is_limit_reported:
            self._is_limit_reported = True
            self.shared.notice("issuers_made_up", "error", issuers_max=VECTOR_ISSUERS_MAX)


def rows_bytes(rows: tuple[KeyedRow, ...]) -> int:
    """Return how much a batch of rows adds to `bytes_in_flight`: at least BATCH_BYTES_MIN."""
    return max(BATCH_BYTES_MIN, sum(len(key) + len(row) for _, key, row in rows))
