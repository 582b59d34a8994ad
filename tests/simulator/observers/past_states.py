"""Asks stores for earlier states of their keys, as `kvp2p undo` does.

Decides: when a store is asked, and for which stamps: for each namespace, the first that its history
claims to reach, and one between that and its position.
Keeps true: C19. An answer must equal the state that follows from the committed log. The rows of
that log are those that the leaders have written, whatever a store has received.
In and out: the batches that disks have stored in; texts of violations and a count out.
"""

import math
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from kvp2p.core.data.log_entry import KeyedRow, RowKey
from kvp2p.core.data.row import is_tombstone, row_expires_at, row_version
from kvp2p.core.errors import RequestError, StoreCorrupt
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId, Stamp, Version, version_stamp, with_stamp
from kvp2p.core.state.batches import AppendBatch, ApplyBatch, Batch
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.reads.key_history import keys_at
from tests.simulator.exemptions import Exemption
from tests.simulator.observers.commit_ledger import CommitLedger
from tests.simulator.world.host import Host

COMPARED: Final = "earlier states compared"
_BATCHES_BETWEEN: Final = (
    101  # at least; a longer log takes more time, so it is compared less often
)


class PastStates:
    """The rows that leaders have written, and the number of states that were compared."""

    def __init__(self, ledger: CommitLedger) -> None:
        self.compared = 0
        self._ledger = ledger
        self._written: dict[Version, KeyedRow] = {}
        self._batches = 0
        self._due_at = _BATCHES_BETWEEN

    def on_applied(self, host: Host, batch: Batch, *, is_damaged: bool) -> Iterator[str]:
        """Look at the store of a host that has applied a batch. Yield the violations."""
        for entry in batch.entries if isinstance(batch, AppendBatch | ApplyBatch) else ():
            for stamp, index in entry.positions:  # the first disk has it from the leader
                self._written.setdefault(with_stamp(entry.position, stamp), entry.rows[index])
        self._batches += 1
        if self._batches < self._due_at:
            return
        if (
            Exemption.DAMAGE_WITHOUT_A_CHECKSUM.applies(is_damaged)
            or self._ledger.is_state_unknown()
        ):
            return
        self._due_at = self._batches + max(_BATCHES_BETWEEN, len(self._written))
        may_fail = Exemption.ROWS_OF_A_DAMAGED_STORE.applies(host.disk.store.is_damaged)
        errors = (StoreCorrupt,) if may_fail else ()
        with suppress(*errors), host.disk.store.read_as_node() as txn:
            if not Exemption.EPOCH_WITH_TWO_LOGS.applies(self._ledger.may_branch(txn.epoch.id)):
                yield from self._compare(txn)

    def _compare(self, txn: StoreReadTransaction) -> Iterator[str]:
        last = version_stamp(txn.position)
        log = [self._written[at] for at in self._ledger.branch(txn.position) if at in self._written]
        written = [at for _, _, row in log if (at := version_stamp(row_version(row))) <= last]
        by_start: dict[Stamp, list[NamespaceId]] = {}
        for namespace, _ in txn.all_totals():
            if namespace != SYSTEM_NAMESPACE:
                by_start.setdefault(txn.history_start(namespace), []).append(namespace)
        for start, namespaces in by_start.items():
            stamps = [at for at in written if start <= at]
            for stamp in (start, stamps[self._batches % len(stamps)]) if stamps else ():
                try:
                    found = _answer(txn, namespaces, stamp)
                except RequestError:  # the node is catching up
                    return
                self.compared += 1
                expected = _state(namespaces, log, stamp)
                for row_key in sorted(found.keys() | expected.keys()):
                    if found.get(row_key) != expected.get(row_key):
                        key = row_key[1][:24]
                        yield f"has a wrong state of the key {key!r} at the stamp {stamp}"
                        return


def _answer(
    txn: StoreReadTransaction, namespaces: list[NamespaceId], stamp: Stamp
) -> dict[RowKey, bytes]:
    """Return what the history says, as if all values with an expiry had expired."""
    return {
        (namespace, past_key.key): past_key.then
        for namespace in namespaces
        for past_key in keys_at(txn, namespace, b"", None, stamp, math.inf)
        if past_key.then is not None
    }


def _state(namespaces: list[NamespaceId], log: list[KeyedRow], stamp: Stamp) -> dict[RowKey, bytes]:
    """Return what the log says. It has the newest row first."""
    wanted = set(namespaces)
    rows = {
        (namespace, key): row
        for namespace, key, row in reversed(log)
        if namespace in wanted and version_stamp(row_version(row)) <= stamp
    }
    return {at: row for at, row in rows.items() if not (is_tombstone(row) or row_expires_at(row))}
