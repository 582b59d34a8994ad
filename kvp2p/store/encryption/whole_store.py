"""Encrypts a whole store while its node uses it: for the first time, or again with a new key.

This is online key rotation. New writes use the new data key at once, while a pass over the tables
encrypts the existing values in short transactions. Further stages then overwrite the old bytes that
LMDB has left in the file. The store records the progress.

Keeps true
* A process can be killed at any moment. The store can then be read with the master key that
  `kvp2p.toml` names, and the same calls continue the work.
* As soon as `begin` has ended, all writes are encrypted with the new data key. So one pass over
  each table is enough.
* The old data key is removed as soon as no value needs it.
* The store has a record of unfinished work from `begin` until `finish`.
In and out: an open store and master keys in. The caller calls `begin`, stores the setting
`master_key`, and runs `steps` for each stage (`server/offline/encrypt_node.py`).

The first stage encrypts all values. The others overwrite the old values, which are still in unused
parts of the file. There are two kinds of these parts:
* Free pages. LMDB writes a changed page to another place, and does not clear the old one.
* The free end of a page in use. LMDB does not clear it when it replaces a value.

    encrypt    encrypt the values of each table
    rewrite    put all values again, as they are: LMDB then copies their pages without the free end
    fill       put zeros into the table `meta`, until there are no free pages
    free       remove the zeros

LMDB copies pages into memory that it has used before, and writes this memory to the free end of the
new page. So a process must open the store again before the stage `rewrite`, and this stage also
covers the indexes, which have no secret values of their own.
The memory of a running node can still have old values, and a long read transaction protects old
pages. The caller calls `finish` only if it has seen neither. So only the first stage can be
continued: an interrupted caller has not recorded what it has seen.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec import field
from msgspec.structs import replace

from kvp2p.core.errors import StoreFormatError
from kvp2p.core.formats import MapStruct
from kvp2p.core.limits import STORE_RESERVE_BYTES
from kvp2p.store.encryption.data_keys import (
    RING_NAME,
    KeyRing,
    add_data_key,
    decode_ring,
    make_ring,
    unwrap,
)
from kvp2p.store.encryption.encrypted_tables import CONTEXTS, EncryptedTables
from kvp2p.store.encryption.master_key import MasterKey
from kvp2p.store.full_disk import open_readers
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.tables.layout import META, ReadableTables, WritableTables
from kvp2p.store.tables.records import CHECKSUMS_BYTES

# Bytes that `kvp2p encrypt` encrypts in one transaction. Meanwhile the writes of the node wait, for
# about 15 ms with rows of 200 bytes. Guess.
ENCRYPTION_SLICE_BYTES: Final = 512 * 1024
ENCRYPT: Final = "encrypt"
REWRITE: Final = "rewrite"
FILL: Final = "fill"
FREE: Final = "free"
DONE: Final = ""
_STAGES: Final = (ENCRYPT, REWRITE, FILL, FREE, DONE)
_RECORD_NAME: Final = b"encryption"  # in the table `meta`, while the work is unfinished
_ZEROS_NAME: Final = b"\xffzeros"  # begins the names of the zeros, after all other names in `meta`
_TABLES: Final = tuple(CONTEXTS)
_PAGE_HEAD_BYTES: Final = 16
_PAGES_FREED: Final = 1_000  # in one transaction; guess
_READERS_WAIT_SECONDS: Final = 10  # guess
_POLLS_PER_SECOND: Final = 20


class EncryptionProgress(MapStruct, frozen=True):
    """How far the work has come.

    `table` and `after` are the place where `encrypt` or `rewrite` continues, and `pages` counts the
    pages that have zeros. `bytes_total` is an estimate. `has_remains` is True if free pages still
    have old values, because the disk had too little space for zeros.
    """

    stage: str = field(name="stage")
    table: str = field(name="table")
    after: bytes = field(name="after")
    pages: int = field(name="pages")
    bytes_done: int = field(name="bytes_done")
    bytes_total: int = field(name="bytes_total")
    has_remains: bool = field(name="has_remains", default=False)

    def encode(self) -> bytes:
        """Return the record for the table `meta`."""
        return msgspec.json.encode(self)


class EncryptionState(NamedTuple):
    """Whether a store is encrypted, and about how many bytes are left to encrypt or to overwrite.

    The number is at least 1 while old values may be readable in the file.
    """

    is_encrypted: bool
    bytes_left: int


def encryption_state(reader: StoreReadTransaction) -> EncryptionState:
    """Return whether a store is encrypted, and how much is missing."""
    progress = _progress_in(reader.tables)
    return EncryptionState(
        reader.tables.get(META, RING_NAME) is not None,
        0 if progress is None else max(1, progress.bytes_total - progress.bytes_done),
    )


def key_ring(store: LmdbStore) -> KeyRing | None:
    """Return the key ring of a store, or None if the store is not encrypted."""
    with store.read() as reader:
        raw = reader.tables.get(META, RING_NAME)
    return None if raw is None else decode_ring(raw)


def begin(store: LmdbStore, masters: Sequence[MasterKey]) -> EncryptionProgress:
    """Draw a new data key, and encrypt all data keys with each of the master keys.

    From now on, all writes are encrypted. If earlier work has not encrypted all values, continue it
    instead of drawing another data key. For an encrypted store, `masters` must include a present
    one.
    """
    with store.read() as reader:
        earlier = _progress_in(reader.tables)
    while earlier is not None and earlier.pages:  # the zeros of an interrupted run
        with store.write(may_use_reserve=True) as writer:
            earlier = _free(writer.tables, replace(earlier, stage=FREE))
            _store_record(writer.tables, earlier)
    progress = earlier if earlier is not None and earlier.stage == ENCRYPT else None
    bytes_total = 2 * store.bytes_in_use() + store.used_bytes()
    with store.write() as writer:
        tables = writer.tables
        ring = tables.get(META, RING_NAME)
        data_keys: dict[int, bytes] = {}
        current = None
        has_plain = True
        if ring is not None:
            decoded = decode_ring(ring)
            present = next(
                master for master in masters if master.fingerprint in decoded.fingerprints()
            )
            data_keys = unwrap(decoded, present)
            current = decoded.current
            has_plain = decoded.has_plain
        if current is None or progress is None:
            current, data_keys = add_data_key(data_keys, current)
        progress = progress or EncryptionProgress(ENCRYPT, _TABLES[0], b"", 0, 0, bytes_total)
        made = make_ring(data_keys, current, masters, has_plain=has_plain)
        tables.put(META, RING_NAME, made.encode())
        tables.put(META, _RECORD_NAME, progress.encode())
    return progress


def keep_master_key(store: LmdbStore, master: MasterKey) -> None:
    """Remove all other master keys from the key ring."""
    with store.write(may_use_reserve=True) as writer:
        ring = decode_ring(writer.tables.get(META, RING_NAME) or b"")
        if ring.fingerprints() != [master.fingerprint]:
            writer.tables.put(META, RING_NAME, ring.with_master_key(master).encode())


def encrypt_new_store(store: LmdbStore, master: MasterKey) -> None:
    """Encrypt a store that has no values yet."""
    begin(store, [master])
    with store.write() as writer:
        writer.set_lost_ranges(())  # the one secret value that a new store has
        _keep_current_data_key(writer.tables)
        writer.tables.delete(META, _RECORD_NAME)


def steps(store: LmdbStore, progress: EncryptionProgress) -> Iterator[EncryptionProgress]:
    """Do the rest of one stage, and yield after each step.

    Before the stage `rewrite`, the process must open the store again.
    """
    stage = progress.stage
    if stage == REWRITE:
        yield from _rewrite_indexes(store, progress)
    while progress.stage == stage:
        progress = advance(store)
        yield progress


def wait_for_old_readers(store: LmdbStore, sleep: Callable[[float], object]) -> list[int]:
    """Wait for the read transactions that are open now. Call this before the stage `fill`.

    Return the ids of the processes that still have one after 10 s. They protect old pages.
    """
    last_old_commit = store.last_commit
    with store.write(may_use_reserve=True) as writer:  # so that new readers see a later commit
        writer.tables.put(META, _RECORD_NAME, writer.tables.get(META, _RECORD_NAME) or b"")
    old = set[int]()
    for _ in range(_READERS_WAIT_SECONDS * _POLLS_PER_SECOND):
        store.reader_check()
        readers = open_readers(store.environment.handle)
        if not (old := {process for process, commit in readers if commit <= last_old_commit}):
            break
        sleep(1 / _POLLS_PER_SECOND)
    return sorted(old)


def finish(store: LmdbStore) -> None:
    """Store that the file has no old values any more."""
    with store.write(may_use_reserve=True) as writer:
        writer.tables.delete(META, _RECORD_NAME)


def _rewrite_indexes(
    store: LmdbStore, progress: EncryptionProgress
) -> Iterator[EncryptionProgress]:
    """Rewrite the tables that are not encrypted.

    After an interruption this begins again, because the stored progress names no such table.
    """
    for table in [name for name in store.environment.tables if name not in CONTEXTS]:
        after: bytes | None = b""
        while after is not None:
            with store.write() as writer:
                tables = writer.tables
                assert isinstance(tables, EncryptedTables), "`begin` has written a key ring"
                after, bytes_seen = tables.rewrite_slice(table, after, ENCRYPTION_SLICE_BYTES)
                progress = _count(progress, bytes_seen)
                _store_record(tables, progress)
            yield progress


def advance(store: LmdbStore) -> EncryptionProgress:
    """Do the next step in one transaction. At the end, the stage is DONE."""
    has_room = store.free_bytes() >= 2 * STORE_RESERVE_BYTES
    with store.read() as reader:
        progress = _progress_in(reader.tables)
    frees_space = progress is not None and progress.stage in (FILL, FREE) and not has_room
    with store.write(may_use_reserve=frees_space) as writer:
        tables = writer.tables
        progress = _progress_in(tables)
        assert progress is not None, "`begin` has written the record"
        file_bytes = store.used_bytes()
        own_commit = store.last_commit + 1
        if progress.stage == FILL:
            progress = _fill(tables, progress, store.page_bytes, has_room=has_room)
        elif progress.stage == FREE:
            progress = _free(tables, progress)
        else:
            assert isinstance(tables, EncryptedTables), "`begin` has written a key ring"
            progress = _go_on(tables, progress)
        _store_record(tables, progress)
    # LMDB reuses a page only from the second commit after the one that has freed it. So the first
    # zeros cannot reach the last pages of `rewrite`.
    is_later_step = progress.pages > ENCRYPTION_SLICE_BYTES // store.page_bytes
    # A large value of the node may extend the file although single pages are free.
    has_grown = store.used_bytes() > file_bytes and store.last_commit == own_commit
    if progress.stage == FILL and is_later_step and has_grown:  # there are no more free pages
        progress = _next_stage(progress)
        with store.write(may_use_reserve=True) as writer:
            _store_record(writer.tables, progress)
    return progress


def _progress_in(tables: ReadableTables) -> EncryptionProgress | None:
    """Return the record of unfinished work, or None."""
    raw = tables.get(META, _RECORD_NAME)
    if raw is None:
        return None
    try:
        return msgspec.json.decode(raw, type=EncryptionProgress)
    except ValueError as error:
        raise StoreFormatError(f"the record of the encryption is damaged: {error}") from error


def _store_record(tables: WritableTables, progress: EncryptionProgress) -> None:
    # DONE is stored as FREE, so that older releases also report unfinished work.
    stored = replace(progress, stage=FREE) if progress.stage == DONE else progress
    tables.put(META, _RECORD_NAME, stored.encode())


def _next_stage(progress: EncryptionProgress) -> EncryptionProgress:
    following = _STAGES[_STAGES.index(progress.stage) + 1]
    return replace(progress, stage=following, table=_TABLES[0], after=b"")


def _go_on(tables: EncryptedTables, progress: EncryptionProgress) -> EncryptionProgress:
    """Encrypt or rewrite the next values."""
    is_first = progress.stage == ENCRYPT
    work = tables.encrypt_slice if is_first else tables.rewrite_slice
    done = work(progress.table, progress.after, ENCRYPTION_SLICE_BYTES)
    progress = _count(progress, done.bytes_seen)
    if done.last is not None:
        return replace(progress, after=done.last)
    for table in _TABLES[_TABLES.index(progress.table) + 1 :]:
        if table in tables.names:  # a store of an older format lacks some
            return replace(progress, table=table, after=b"")
    if is_first:
        _keep_current_data_key(tables)
    return _next_stage(progress)


def _keep_current_data_key(tables: WritableTables) -> None:
    """Store that all values are encrypted with the current data key."""
    ring = decode_ring(tables.get(META, RING_NAME) or b"")
    tables.put(META, RING_NAME, ring.with_current_only().encode())


def _fill(
    tables: WritableTables, progress: EncryptionProgress, page_bytes: int, *, has_room: bool
) -> EncryptionProgress:
    """Fill free pages with zeros, unless the node may need them."""
    if not has_room:
        return replace(_next_stage(progress), has_remains=True)
    count = ENCRYPTION_SLICE_BYTES // page_bytes
    zeros = bytes(page_bytes - _PAGE_HEAD_BYTES - CHECKSUMS_BYTES)  # it fills one page
    pages = range(progress.pages, progress.pages + count)
    tables.put_many(META, [(_ZEROS_NAME + page.to_bytes(8, "big"), zeros) for page in pages])
    return replace(_count(progress, ENCRYPTION_SLICE_BYTES), pages=pages.stop)


def _free(tables: WritableTables, progress: EncryptionProgress) -> EncryptionProgress:
    """Remove zeros."""
    pages = max(0, progress.pages - _PAGES_FREED)
    for page in range(pages, progress.pages):
        tables.delete(META, _ZEROS_NAME + page.to_bytes(8, "big"))
    progress = replace(progress, pages=pages)
    return progress if pages else _next_stage(progress)


def _count(progress: EncryptionProgress, bytes_seen: int) -> EncryptionProgress:
    done = progress.bytes_done + bytes_seen
    return replace(progress, bytes_done=done, bytes_total=max(done, progress.bytes_total))
