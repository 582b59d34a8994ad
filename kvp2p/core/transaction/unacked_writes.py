"""Unacked writes: what a deposed leader had stored, and the next leader did not have.

Decides: which writes no majority of the voters had acknowledged, and what became of each.
In and out: a read transaction in, the newest of these writes out. This module changes nothing.

The row of each issuer says how much of the previous leader's log the new leader had. Later
positions of that log came back with the deposed leader, and were joined like any other entry [I1].
So such a write is lost if its key has a newer row. A position can be listed until the log is
trimmed. A snapshot copies rows, but no positions. So a replica cannot list writes from before its
last snapshot.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import nlargest
from typing import NamedTuple

from kvp2p.core.data.entry import row_version
from kvp2p.core.data.system_rows import ISSUER_PREFIX, LEADER_KEY, VOTERS_KEY
from kvp2p.core.transaction.purge_entry import is_purge_key
from kvp2p.core.transaction.store_port import ReadTransaction
from kvp2p.core.transaction.system_state import issuers_of
from kvp2p.core.transaction.written_rows import written_row
from kvp2p.ids import (
    SYSTEM_NAMESPACE,
    NamespaceId,
    Version,
    make_version,
    version_issuer,
    version_stamp,
    version_term,
)


class UnackedWrite(NamedTuple):
    """A write of a deposed leader.

    `now` is the version that its key has now. It is None if the key has no row any more.
    """

    version: Version
    namespace: NamespaceId
    key: bytes
    now: Version | None

    @property
    def is_kept(self) -> bool:
        """Return whether the write has survived: its key still has the row that it wrote."""
        return self.now == self.version


def unacked_writes(txn: ReadTransaction, count_max: int) -> list[UnackedWrite]:
    """Return the newest unacked writes, the newest first."""
    newest = nlargest(count_max, _positions(txn), key=lambda one: version_stamp(one[0]))
    writes = []
    for position, namespace, key in newest:
        row = txn.row(namespace, key)
        written = None if row is None else written_row(txn, position, (namespace, key), row)
        version = position if written is None else row_version(written)
        now = None if row is None else row_version(row)
        writes.append(UnackedWrite(version, namespace, key, now))
    return writes


def _positions(txn: ReadTransaction) -> Iterator[tuple[Version, NamespaceId, bytes]]:
    for after in {row.after for row in issuers_of(txn) if row.after is not None}:
        issuer = version_issuer(after)
        for stamp, (namespace, key) in txn.positions(issuer, version_stamp(after)):
            if not _is_of_leader(namespace, key):
                yield make_version(version_term(after), stamp, issuer), namespace, key


def _is_of_leader(namespace: NamespaceId, key: bytes) -> bool:
    """Return whether a leader writes this row by itself."""
    return namespace == SYSTEM_NAMESPACE and (
        key in (LEADER_KEY, VOTERS_KEY)
        or key.startswith(ISSUER_PREFIX)
        or is_purge_key(namespace, key)
    )
