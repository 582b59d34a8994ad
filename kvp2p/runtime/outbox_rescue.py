"""Reads the outbox in the data directory of an edge, for `kvp2p outbox export --dir`.

Keeps true
* Unless the edge runs, no file has to be written. So the disk may be full, or read-only.
* Damage costs only the records that it has hit. No search is made, because a damaged key could
  mislead it. The name and the key of the edge are each in two records, and one is enough.
In and out: a directory in, an `OutboxExport` out. Raises StoreError.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from kvp2p.core.data.outbox import OutboxTable, WriteId, decode_entry
from kvp2p.core.edges.signatures import PrivateKey
from kvp2p.core.errors import StoreError
from kvp2p.runtime.config import LOCK_FILE, STORE_DIRECTORY
from kvp2p.runtime.outbox_listing import describe_entry, origin_of
from kvp2p.schema.outbox_documents import OutboxExport, OutboxOrigin, QueuedWrite, export_of
from kvp2p.store.file_locks import running_supervisor
from kvp2p.store.lmdb_environment import file_key
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.lmdb_tables import LmdbTables
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.tables import meta
from kvp2p.store.tables.layout import META
from kvp2p.store.tables.store_format import FORMAT_KEY, StoreFormat


def rescue_outbox(directory: Path) -> tuple[OutboxExport, int] | None:
    """Return the export of an edge and the number of damaged writes, or None for a member."""
    with _opened(directory) as store, store.read() as txn:
        assert isinstance(txn.tables, LmdbTables), "this is a store on disk"
        facts = dict(txn.tables.intact_records(META))
        writes, damaged = rescue_writes(txn)
    enrolment = meta.decode_field(meta.ENROLMENT, facts.get(meta.ENROLMENT.name))
    if enrolment is None and not (writes or damaged):
        return None
    identity = meta.decode_field(meta.IDENTITY, facts.get(meta.IDENTITY.name))
    credentials = meta.decode_field(meta.CREDENTIALS, facts.get(meta.CREDENTIALS.name))
    progress = meta.decode_field(meta.EDGE_PROGRESS, facts.get(meta.EDGE_PROGRESS.name))
    store_format = msgspec.json.decode(facts[FORMAT_KEY], type=StoreFormat).version
    cluster = identity.cluster if identity else b""
    if enrolment and (certified := origin_of(enrolment, progress, cluster, store_format)):
        return export_of(*certified, writes), damaged
    name = identity.name if identity else ""
    if credentials is None:
        return export_of(name, None, writes), damaged
    origin = OutboxOrigin(
        cluster_id=cluster.hex(),
        site="",
        public_key=PrivateKey(credentials.cluster_key).public_key.hex(),
        contact_ms=progress.current_ms,
        store_format=store_format,
    )
    return export_of(name, origin, writes), damaged


def rescue_writes(txn: StoreReadTransaction) -> tuple[list[QueuedWrite], int]:
    """Return the intact writes in the order of their ids, and the number of the others."""
    tables = txn.tables
    assert isinstance(tables, LmdbTables), "this is a store on disk"
    names = [name for name in OutboxTable if name in tables.names and name != OutboxTable.APPLIED]
    records = sorted(record for name in names for record in tables.intact_records(name))
    writes = [describe_entry(WriteId(write), decode_entry(stored)) for write, stored in records]
    return writes, sum(map(tables.count, names)) - len(writes)


@contextmanager
def _opened(directory: Path) -> Iterator[LmdbStore]:
    path = (directory / STORE_DIRECTORY).absolute()
    # `open` also has the error for a missing or a forbidden store.
    if file_key(path) is None or running_supervisor(directory / LOCK_FILE) is not None:
        with LmdbStore.open(path, readonly=True, is_replica=True) as store:
            yield store
        return
    with LmdbStore.peek(path) as store:
        before = store.last_commit
        yield store
        if store.last_commit != before:
            raise StoreError(f"the edge in {directory} has started meanwhile; try again")
