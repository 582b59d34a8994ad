"""The backlog: applied entries that a member keeps until the archive has them.

The archive needs each write, but the log stores only keys, and a later write may replace a row
before it is uploaded. So each member copies the entries that it applies into the backlog, and keeps
their chunks. It drops them when the system row `archive` says that they are uploaded.

Keeps true
* Each entry has the rows that were written at its positions, so a restore can stop at any of them.
  An entry in which a peer has sent newer rows is left out, so the backlog has a *hole* there. A
  snapshot from a peer also leaves a hole [A2].
* No write waits for the archive. So the backlog has a size limit, and beyond it the oldest entries
  are dropped [A5].

`core/archive/DESIGN.md` explains the archive and its rules.
"""

from collections import Counter
from typing import Final

from kvp2p.core.data.archive_row import ARCHIVE_KEY, ArchiveRow, decode_archive_row
from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.row import ROW_VERSION, counted_bytes, is_chunked
from kvp2p.core.ids import LAST_POSITION, SYSTEM_NAMESPACE, Version
from kvp2p.core.state.chunk_rows import ChunkRows
from kvp2p.core.state.store_port import ReadTransaction, WriteTransaction

ARCHIVE_ROW: Final = (SYSTEM_NAMESPACE, ARCHIVE_KEY)


def archive_of(txn: ReadTransaction) -> ArchiveRow | None:
    """Return the archive of the cluster, or None if it has none."""
    return decode_archive_row(txn.row(*ARCHIVE_ROW))


def keep_for_archive(txn: WriteTransaction, chunks: ChunkRows, entry: LogEntry) -> None:
    """Add the unapplied part of an entry to the backlog, if the cluster has an archive.

    Call this before the entry is applied, because its rows may replace each other.
    """
    if archive_of(txn) is None:
        return
    if entry.after < txn.position:
        entry = entry.part(txn.position, entry.position)
    if _has_written_rows(entry):
        large = [row for _, _, row in entry.rows if is_chunked(row)]
        for row in large:
            chunks.add_references(row)
        txn.add_to_backlog(entry, sum(counted_bytes(b"", row) for row in large))


def _has_written_rows(entry: LogEntry) -> bool:
    """Return False if a peer has sent a newer row in place of one that it no longer had.

    The position of that newer row is in this entry too, or beyond it. The row `archive` does not
    count: it is replaced each second, and a restored cluster writes its own.
    """
    rows, last = entry.rows, entry.position
    if len(rows) == len(entry.positions) and not any(row[ROW_VERSION] > last for _, _, row in rows):
        return True
    uses = Counter(index for _, index in entry.positions)
    return all(
        (uses[index] == 1 and row[ROW_VERSION] <= last) or (namespace, key) == ARCHIVE_ROW
        for index, (namespace, key, row) in enumerate(rows)
    )


def trim_backlog(txn: WriteTransaction, chunks: ChunkRows) -> None:
    """Drop some entries that are uploaded, or that exceed the size limit."""
    if txn.backlog_bytes:
        archive = archive_of(txn)
        _drop(txn, chunks, LAST_POSITION if archive is None else archive.progress.uploaded)


def clear_backlog(txn: WriteTransaction, chunks: ChunkRows) -> None:
    """Drop all entries, because the store leaves their epoch."""
    while txn.backlog_bytes:
        _drop(txn, chunks, LAST_POSITION)


def _drop(txn: WriteTransaction, chunks: ChunkRows, upto: Version) -> None:
    for entry in txn.drop_from_backlog(upto):
        for _, _, row in entry.rows:
            chunks.drop_references(row)
