"""Which replaced, deleted and expired values a token may read.

A secret that was deleted stays in the history for a day. A token that is made afterwards must not
find it there. So each token has a *horizon*, which is a stamp: it reads only values that existed at
its horizon or later. A token that may write a key has none for that key, because it needs the whole
history to undo a mistake.

Decides: the horizon of each kind of token.
* A stored token: the write of its row. `token grant` writes the row again, because a new right must
  not reach back either.
* A signed-in token: the creation of its rule, which its row has as `since`. A rule finds namespaces
  by their titles, so a later change of the namespace's row counts too.
* A URL token: its creation, which it carries as `since`.
Keeps true: if the history cannot show that a value existed at the horizon, the value is withheld.
In and out: a read transaction and a checked token in; a test for rows out.
"""

from typing import Final, NamedTuple

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import row_expires_at, row_version
from kvp2p.core.data.system_rows import Permission, Token, namespace_key, token_key
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId, Stamp, stamp_wall_ms, version_stamp
from kvp2p.core.state.chunk_rows import shown_of
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.tables import history

_WITHHELD: Final = (
    "was replaced or deleted before this token got its rights; use a token that may write the key"
)


class Horizon(NamedTuple):
    """A token, and the stamp from which on it may read the values of a namespace.

    `wall_ms` is the time of that stamp, but not after the present: stamps stay ahead for long after
    a wrong clock, and a value that has not expired yet cannot have been gone.
    """

    token: Token
    stamp: Stamp
    wall_ms: float

    def withholds(self, txn: StoreReadTransaction, row_key: RowKey, row: bytes) -> bool:
        """Return whether the token must not get the content, metadata or headers of a row."""
        return (
            _stamp_of(row) <= self.stamp
            and not self.token.allows(Permission.WRITE, row_key[0], None, [row_key[1]])
            and (
                0 < row_expires_at(row) * 1_000 <= self.wall_ms
                or not _has_lasted(txn, row_key, row, self.stamp)
            )
        )

    def require(self, txn: StoreReadTransaction, row_key: RowKey, row: bytes) -> None:
        """Raise RequestError `forbidden` if a row is withheld."""
        if self.withholds(txn, row_key, row):
            key = row_key[1].decode("utf-8", "replace")
            raise RequestError("forbidden", f"this value of {key[:80]!r} {_WITHHELD}")


def horizon_of(
    txn: StoreReadTransaction, token: Token, namespace: NamespaceId, now_s: float
) -> Horizon:
    """Return the horizon of a token that may read a namespace in this transaction."""

    def written(key: bytes) -> Stamp:
        row = txn.row(SYSTEM_NAMESPACE, key)
        assert row is not None, "the check of the token has found this row"
        return _stamp_of(row)

    stamp = written(token_key(token.token_hash))
    if token.since:
        stamp = Stamp(max(token.since, min(stamp, written(namespace_key(namespace)))))
    return Horizon(token, stamp, min(stamp_wall_ms(stamp), now_s * 1_000))


def _has_lasted(txn: StoreReadTransaction, row_key: RowKey, row: bytes, stamp: Stamp) -> bool:
    """Return whether a row that was written up to a stamp was not yet replaced then."""
    stored = txn.row(*row_key)
    if stored is not None and row in (stored, shown_of(txn, stored)):
        return True
    # Before its start, the history may lack the write that has really replaced the row.
    stamp = max(stamp, txn.history_start(row_key[0]))
    if stored is not None and _stamp_of(stored) <= stamp:
        return False
    last = version_stamp(max(txn.position, txn.uncovered))
    return row == history.row_before(txn.tables, b"".join(row_key), stored, stamp, last)


def _stamp_of(row: bytes) -> Stamp:
    return version_stamp(row_version(row))
