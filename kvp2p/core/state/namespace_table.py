"""A cache of the namespaces of a store, by id and by title.

The store can find a title only by decoding the rows of all namespaces. So this table keeps them in
memory. It is copied on write: a table never changes, so threads can share it. `following` returns a
table that agrees with a transaction, and decodes only the rows that have changed.
"""

from copy import copy
from itertools import chain

from kvp2p.core.data.edges import decode_row_value
from kvp2p.core.data.row import is_value, row_body
from kvp2p.core.data.sites import SITE_PREFIX, SiteRow
from kvp2p.core.data.system_rows import (
    NAMESPACE_PREFIX,
    StoredNamespace,
    decode_value,
    namespace_of_key,
    shows_namespace,
)
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, NamespaceId
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_changes import (
    SystemMark,
    changed_system_rows,
    system_mark,
    update_hashes,
)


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
        self._mark: SystemMark | None = None

    @property
    def ordered(self) -> tuple[StoredNamespace, ...]:  # remembers them
        """The namespaces that clients see, in the order of their ids."""
        if self._ordered is None:
            self._ordered = tuple(map(self.shown.__getitem__, sorted(self.shown)))
        return self._ordered

    def following(self, txn: ReadTransaction) -> NamespaceTable:
        """Return the table of a transaction. It is quick if this table is of a recent one."""
        mark = system_mark(txn)
        if self._mark is not None and mark.state_hash == self._mark.state_hash:
            return self
        table = copy(self)
        table._apply(txn, changed_system_rows(txn, self._row_hashes, self._mark))  # noqa: SLF001
        table._mark = mark  # noqa: SLF001
        return table

    def _apply(self, txn: ReadTransaction, changed: dict[bytes, int]) -> None:
        """Change a copy. It shares its dictionaries with the original, and must replace them."""

        def rows_under(prefix: bytes) -> dict[bytes, bytes | None]:
            keys = (key for key in changed if key.startswith(prefix))
            return {key: txn.row(SYSTEM_NAMESPACE, key) for key in keys}

        self._row_hashes = self._row_hashes.copy()
        update_hashes(self._row_hashes, changed)
        if rows := rows_under(NAMESPACE_PREFIX):
            self._apply_namespaces(rows)
        if sites := rows_under(SITE_PREFIX):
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
