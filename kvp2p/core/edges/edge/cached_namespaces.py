"""Converts the store of an edge when a namespace becomes cached, or stops being cached.

An edge with a small disk need not store large values. In a *cached* namespace it has all rows, but
no chunks, and reads large values through its cache. Patterns in its settings choose these
namespaces. When the choice changes, the rows are converted, a limited number in each transaction:

* If a namespace becomes cached, its rows stop being pending, and their chunks are dropped.
* If it is no longer cached, the edge pulls the missing chunks, one row after the other. These rows
  are not pending, because readers still get their values through the cache. So they cause no lag.

Keeps true: a row lacks chunks only if it is pending, or its namespace is cached or converting.
"""

from collections.abc import Iterator
from itertools import islice

from msgspec import structs

from kvp2p.core.data.edges import Caching, matches
from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import ChunkId, row_body, row_chunks
from kvp2p.core.data.system_rows import (
    NAMESPACE_PREFIX,
    StoredNamespace,
    decode_value,
    namespace_of_key,
)
from kvp2p.core.limits import CHUNKS_SWEPT_MAX
from kvp2p.core.state.chunk_rows import ChunkRows
from kvp2p.core.state.store_port import ReadTransaction, WriteTransaction, system_rows_under


def follow_patterns(txn: WriteTransaction, patterns: tuple[str, ...]) -> None:
    """Store which namespaces the patterns match now, and which of them must be converted."""
    before = txn.edge_progress.caching
    if not (patterns or before.patterns or before.namespaces):
        return
    named = [
        record
        for key, row in system_rows_under(txn, NAMESPACE_PREFIX)
        if (record := decode_value(row_body(row), StoredNamespace, namespace_of_key(key)))
    ]
    cached = {
        record.namespace for record in named if matches(patterns, record, txn.identity.account)
    }
    # The rows of a namespace that the edge has lost will be removed. No source has their chunks.
    lost = {*before.namespaces, *before.converting} - {record.namespace for record in named}
    cached.update(namespace for namespace in lost if next(txn.rows(namespace), None))
    caching = structs.replace(before, patterns=patterns)
    if changed := cached ^ set(before.namespaces):
        # Newly cached namespaces come first, because they need no chunks from the network.
        order = sorted(
            {*before.converting, *changed},
            key=lambda namespace: (namespace not in cached, namespace),
        )
        caching = structs.replace(
            caching, namespaces=tuple(sorted(cached)), converting=tuple(order), converted_upto=b""
        )
    _store(txn, caching)


def convert_rows(txn: WriteTransaction, chunks: ChunkRows) -> None:
    """Convert the next rows. Stop before a row whose chunks must be pulled."""
    caching = txn.edge_progress.caching
    if not caching.converting:
        return
    namespace = caching.converting[0]
    upto = caching.converted_upto
    work = 0
    while work < CHUNKS_SWEPT_MAX:
        found = next(txn.rows(namespace, after=upto or None), None)
        if found is None:
            _store(
                txn, structs.replace(caching, converting=caching.converting[1:], converted_upto=b"")
            )
            return
        key, row = found
        if namespace not in caching.namespaces:
            if any(_missing_chunks(txn, row)):
                break
        else:
            chunks.drop_contents(row)
        upto = key
        work = work + 1 + len(row_chunks(row))
    _store(txn, structs.replace(caching, converted_upto=upto))


def chunks_to_pull(txn: ReadTransaction) -> list[tuple[RowKey, ChunkId]]:
    """Return the chunks for which `convert_rows` waits, each with its row."""
    caching = txn.edge_progress.caching
    if not caching.converting or (namespace := caching.converting[0]) in caching.namespaces:
        return []
    rows = islice(txn.rows(namespace, after=caching.converted_upto or None), 1)
    return [((namespace, key), chunk) for key, row in rows for chunk in _missing_chunks(txn, row)]


def _missing_chunks(txn: ReadTransaction, row: bytes) -> Iterator[ChunkId]:
    for chunk in row_chunks(row):
        if (state := txn.chunk_state(chunk)) is not None and not state.is_stored:
            yield chunk


def _store(txn: WriteTransaction, caching: Caching) -> None:
    txn.set_edge_progress(structs.replace(txn.edge_progress, caching=caching))
