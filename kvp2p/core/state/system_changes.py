"""Finds the system rows that have changed, so that a cache of them can be updated incrementally.

The log names the keys that were written, but it is only a hint. It misses the changes of a
snapshot, a repair or a Purge, and the log of an edge has no system rows. The state hash detects
that, because it is the sum of the hashes of all rows: the rows that the log names must explain its
whole change. If they do not, all system rows are read again. So the result is always complete.

In and out: a read transaction and the hashes of the known rows in; the hashes that differ out.
"""

from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Final, NamedTuple

from kvp2p.core.data.row import row_state_hash
from kvp2p.core.ids import SYSTEM_NAMESPACE, Version
from kvp2p.core.state.last_writer_wins import state_hash_seed
from kvp2p.core.state.store_port import NO_TOTALS, ReadTransaction

_POSITIONS_MIN: Final = 1_000  # of the log that are read before all rows are; guess


class SystemMark(NamedTuple):
    """The state hash of the system rows, at a position of the log."""

    state_hash: int
    position: Version


def system_mark(txn: ReadTransaction) -> SystemMark:
    """Return the mark of a transaction."""
    return SystemMark((txn.totals(SYSTEM_NAMESPACE) or NO_TOTALS).state_hash, txn.position)


def changed_system_rows(
    txn: ReadTransaction, known: Mapping[bytes, int], mark: SystemMark | None
) -> dict[bytes, int]:
    """Return the new hash of each row that has changed since a mark, or 0 if the row is gone.

    `known` has the hashes of all system rows at that mark, by their keys.
    """
    if mark is not None:
        log = islice(txn.positions(mark.position), _POSITIONS_MIN + len(known))
        keys = sorted({key for _, (namespace, key) in log if namespace == SYSTEM_NAMESPACE})
        found = _hashes(txn, ((key, txn.row(SYSTEM_NAMESPACE, key)) for key in keys))
        added = sum(row_hash - known.get(key, 0) for key, row_hash in found.items())
        if (mark.state_hash + added) % 2**128 == system_mark(txn).state_hash:
            return _differing(found, known)
    return _differing(dict.fromkeys(known, 0) | _hashes(txn, txn.rows(SYSTEM_NAMESPACE)), known)


def update_hashes(known: dict[bytes, int], changed: Mapping[bytes, int]) -> None:
    """Apply the result of `changed_system_rows` to its argument `known`."""
    for key, row_hash in changed.items():
        if row_hash:
            known[key] = row_hash
        else:
            del known[key]


def _hashes(txn: ReadTransaction, rows: Iterable[tuple[bytes, bytes | None]]) -> dict[bytes, int]:
    seed = state_hash_seed(txn)
    return {
        key: row_state_hash(SYSTEM_NAMESPACE, key, row, seed) if row else 0 for key, row in rows
    }


def _differing(found: Mapping[bytes, int], known: Mapping[bytes, int]) -> dict[bytes, int]:
    return {key: row_hash for key, row_hash in found.items() if row_hash != known.get(key, 0)}
