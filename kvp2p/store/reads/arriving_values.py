"""Reads of a key whose first value is still arriving.

Decides: what readers get while a row is pending, and its key had no value before.
Keeps true: such a key is never reported as absent, because a later write may already name it. A
read waits for ARRIVING_WAIT_SECONDS at most, and then fails. A list leaves the key out.
In and out: a stored row in; the row that readers see, or ValueArriving, out.
"""

import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.errors import ValueArriving
from kvp2p.core.state.chunk_rows import shown_of
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.store.reads.listing import is_hidden

ARRIVING_WAIT_SECONDS: Final = 2.0  # a read waits this long for the first value of a key; guess
_POLL_SECONDS: Final = 0.05  # each waiting read polls for itself; guess


def readable_row(
    txn: ReadTransaction, at: RowKey, stored: bytes, now: Callable[[], float]
) -> bytes | None:
    """Return the row whose value readers see at a key, or None. Raises ValueArriving."""
    shown = shown_of(txn, stored)
    if shown is not None and not is_hidden(shown, now):
        return shown
    if shown is not stored and not is_hidden(stored, now):
        raise ValueArriving(at)
    return None


def is_pending(txn: ReadTransaction, at: RowKey) -> bool:
    """Return whether the stored row of a key lacks chunks."""
    stored = txn.row(*at)
    return stored is not None and shown_of(txn, stored) is not stored


def _pauses() -> Iterator[float]:
    """Yield the seconds between the attempts of one read, until it has waited long enough."""
    ends_at = time.monotonic() + ARRIVING_WAIT_SECONDS
    while time.monotonic() < ends_at:
        yield _POLL_SECONDS


def wait_until_arrived[T](read: Callable[..., T], *arguments: object) -> T:
    """Repeat a read of one key while its value is arriving. Raises ValueArriving at the end."""
    waiting = None
    while True:
        try:
            return read(*arguments)
        except ValueArriving as error:
            waiting = waiting or _pauses()
            if (seconds := next(waiting, None)) is None:
                # Its frames have a transaction, which would fail a later fork of the program.
                raise error.with_traceback(None) from None
        time.sleep(seconds)


async def read_when_arrived[T](
    read: Callable[[], Awaitable[T]],
    is_awaited: Callable[[RowKey], bool],
    sleep: Callable[[float], Awaitable[None]],
) -> T:
    """Repeat a read whenever the value that it lacks has arrived. Raises ValueArriving at the end.

    `is_awaited` is `is_pending` in a new transaction, which costs less than a read of many keys.
    """
    waiting = _pauses()
    while True:
        try:
            return await read()
        except ValueArriving as error:
            for seconds in waiting:
                if not is_awaited(error.at):
                    break
                await sleep(seconds)
            else:
                raise
