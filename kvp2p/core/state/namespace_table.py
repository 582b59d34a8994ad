"""The namespaces of a store in memory, by id and by title.

Decides: when reading the log suffices to follow a change, and when all rows must be read again.
Keeps true
* `following` returns a table that agrees with the transaction. The log is only a hint: the rows
  that it names must explain the whole change of the state hash. They do not after a snapshot, a
  repair or a Purge, or on an edge, whose log has no system rows.
* A table never changes, so threads can share it. A row is decoded again only if it has changed.
In and out: a read transaction in; a table out.
"""

from collections.abc import Iterable
from copy import copy
from itertools import chain, islice
from typing import Final

from kvp2p.core.data.edges import decode_row_value
from kvp2p.core.data.row import is_value, row_body, row_state_hash
from kvp2p.core.data.sites import SITE_PREFIX, SiteRow
from kvp2p.core.data.system_rows import (
    NAMESPACE_PREFIX,
    StoredNamespace,
    decode_value,
    namespace_of_key,
    shows_namespace,
)
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, AccountId, NamespaceId
from kvp2p.core.state.last_writer_wins import state_hash_seed
from kvp2p.core.state.store_port import NO_TOTALS, ReadTransaction

_POSITIONS_MIN: Final = 1_000  # of the log that are read before all rows are; guess
_Change = tuple[bytes, bytes | None, int]  # a key, its new row, and the hash of that row or 0


class NamespaceTable:
    """The namespaces that clients see, the hidden ones, and the keys of invalid rows.

    `queue_patterns` name the namespaces to which any site may queue writes.
    """

    def __init__(self) -> None:
        self.shown: dict[NamespaceId, StoredNamespace] = {}
        self.hidden: dict[NamespaceId, StoredNamespace] = {}
        self.titles: dict[tuple[AccountId, str], NamespaceId] = {}
        self.invalid: frozenset[bytes] = frozenset()
        self.queue_patterns: frozenset[str] = frozenset()
        self._site_queues: dict[bytes, tuple[str, ...]] = {}
        self._ordered: tuple[StoredNamespace, ...] | None = None
        self._row_hashes: dict[bytes, int] = {}  # of all system rows
        self._state_hash: int | None = None
        self._position = VERSION_ZERO

    @property
    def ordered(self) -> tuple[StoredNamespace, ...]:  # remembers them
        """The namespaces that clients see, in the order of their ids."""
        if self._ordered is None:
            self._ordered = tuple(map(self.shown.__getitem__, sorted(self.shown)))
        return self._ordered

    def following(self, txn: ReadTransaction) -> NamespaceTable:
        """Return the table of a transaction. It is quick if this table is of a recent one."""
        state_hash = (txn.totals(SYSTEM_NAMESPACE) or NO_TOTALS).state_hash
        if state_hash == self._state_hash:
            return self
        changed = self._changes_in_log(txn, state_hash) or self._changes_in_rows(txn)
        table = copy(self)
        table._apply(changed)  # noqa: SLF001
        table._state_hash, table._position = state_hash, txn.position  # noqa: SLF001
        return table

    def _changes_in_log(self, txn: ReadTransaction, state_hash: int) -> list[_Change]:
        """Return the changed rows, or nothing if the log does not name all of them."""
        if self._state_hash is None:
            return []
        log = islice(txn.positions(self._position), _POSITIONS_MIN + len(self._row_hashes))
        keys = sorted({key for _, (namespace, key) in log if namespace == SYSTEM_NAMESPACE})
        changed = self._changed(txn, ((key, txn.row(SYSTEM_NAMESPACE, key)) for key in keys))
        added = sum(row_hash - self._row_hashes.get(key, 0) for key, _, row_hash in changed)
        return changed if (self._state_hash + added) % 2**128 == state_hash else []

    def _changes_in_rows(self, txn: ReadTransaction) -> list[_Change]:
        rows: dict[bytes, bytes | None] = dict.fromkeys(self._row_hashes)
        rows.update(txn.rows(SYSTEM_NAMESPACE))
        return self._changed(txn, rows.items())

    def _changed(
        self, txn: ReadTransaction, rows: Iterable[tuple[bytes, bytes | None]]
    ) -> list[_Change]:
        seed = state_hash_seed(txn)
        hashed = (
            (key, row, row_state_hash(SYSTEM_NAMESPACE, key, row, seed) if row else 0)
            for key, row in rows
        )
        return [change for change in hashed if change[2] != self._row_hashes.get(change[0], 0)]

    def _apply(self, changed: list[_Change]) -> None:
        """Change a copy. It shares its dictionaries with the original, and must replace them."""
        self._row_hashes = self._row_hashes | {key: row_hash for key, _, row_hash in changed}
        for key, row, _ in changed:
            if row is None:
                del self._row_hashes[key]
        rows = {key: row for key, row, _ in changed if key.startswith(NAMESPACE_PREFIX)}
        if rows:
            self._apply_namespaces(rows)
        sites = {key: row for key, row, _ in changed if key.startswith(SITE_PREFIX)}
        if sites:
            self._apply_sites(sites)

    def _apply_sites(self, rows: dict[bytes, bytes | None]) -> None:
        self._site_queues = {key: own for key, own in self._site_queues.items() if key not in rows}
        for key, row in rows.items():
            if (site := decode_row_value(row, SiteRow)) is not None:
                self._site_queues[key] = site.rights.queue
        self.queue_patterns = frozenset(chain.from_iterable(self._site_queues.values()))

    def _apply_namespaces(self, rows: dict[bytes, bytes | None]) -> None:
        self.shown, self.hidden = self.shown.copy(), self.hidden.copy()
        self.titles, self._ordered = self.titles.copy(), None
        invalid = set(self.invalid - rows.keys())
        for namespace in filter(None, map(namespace_of_key, rows)):
            self.hidden.pop(namespace, None)
            if (before := self.shown.pop(namespace, None)) is not None:
                self.titles.pop((before.account, before.title), None)
        for key, row in rows.items():
            if row is None or not is_value(row):
                continue
            record = decode_value(row_body(row), StoredNamespace, namespace_of_key(key))
            if record is None:
                invalid |= {key} if shows_namespace(row) else set()
            elif shows_namespace(row):
                self.shown[record.namespace] = record
                self.titles[record.account, record.title] = record.namespace
            else:
                self.hidden[record.namespace] = record
        self.invalid = frozenset(invalid)
        if len(self.titles) != len(self.shown):  # a snapshot or a faulty member has doubled a title
            self.titles = {(each.account, each.title): each.namespace for each in self.ordered}


class NamespaceCache:
    """The latest table of one store, for a caller that needs it only now and then."""

    def __init__(self) -> None:
        self._table = NamespaceTable()

    def table(self, txn: ReadTransaction) -> NamespaceTable:
        """Return the table of a transaction."""
        self._table = self._table.following(txn)
        return self._table
