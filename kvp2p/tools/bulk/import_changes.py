"""Compares the entries of a file with a namespace, so that `kvp2p import` writes only what differs.

Decides: which entries are written, and which keys `--replace` deletes: those with the prefix that
the file lacks. A key that was skipped is not deleted.
Keeps true:
* An entry is skipped only if a linearizable read has shown its value, metadata, headers and expiry.
  Each entry that cannot be compared is written.
* Without `--replace`, the work depends on the size of the file, and not on that of the namespace.
* A large value is read only if all else is equal, and one at a time [I9].
* Entries and keys are compared in their order, so only two pages of keys are in memory [I9].
In and out: the writes of a file in; `ImportChanges` out. The functions raise Failure.
"""

from __future__ import annotations

import difflib
import heapq
import time
from collections import Counter, deque
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from io import BytesIO
from itertools import islice, tee
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from kvp2p.client import KeyInfo, Unavailable
from kvp2p.core.flags import checked_bytes, why_not_a_flag
from kvp2p.core.limits import (
    ATOMIC_BYTES_MAX,
    ATOMIC_OPERATIONS_MAX,
    BULK_GET_KEYS_MAX,
    GROUP_FLAG_BYTES_MAX,
    INLINE_VALUE_BYTES_MAX,
)
from kvp2p.schema.names import common_prefix, join_metadata
from kvp2p.schema.status.wording import counted
from kvp2p.schema.validation.json_text import encode_metadata
from kvp2p.schema.validation.value_headers import encode_headers
from kvp2p.tools.bulk.old_values import history_bytes
from kvp2p.tools.bulk.reads import name_groups, pages_ahead, unless_forbidden
from kvp2p.tools.bulk.spool import Spool, SpooledList
from kvp2p.tools.bulk.writes import KEYS_SHOWN_MAX, RETRY_S, KeyWrite, WriteList, expires_too_soon
from kvp2p.tools.failures import REFUSED, Failure
from kvp2p.tools.output import count_progress, described_value, escaped, print_table, say
from kvp2p.tools.reserved_keys import is_reserved
from kvp2p.tools.session import Session

if TYPE_CHECKING:
    from kvp2p.client.client import Client

# `write` is for an entry whose key could not be read.
ChangeKind = Literal["create", "overwrite", "delete", "write"]
_KNOWN_KINDS: Final[tuple[ChangeKind, ...]] = ("create", "overwrite", "delete")
# A list may pass so many keys for each entry. Then the other entries are read by their names, which
# takes about as much longer.
_LISTED_PER_ENTRY_MAX: Final = 3
_DIFF_BYTES_MAX: Final = 256 * 1024  # the time of difflib may grow with the square; guess


@dataclass(slots=True)
class ImportChanges:
    """The writes of an import, and what each does to its key. An entry that expires has no kind.

    `writes` are for entries, and `deletes` for the keys that the file lacks. Both are sorted.
    """

    writes: WriteList
    kinds: SpooledList[ChangeKind | None]  # one for each of `writes`
    deletes: WriteList
    totals: Counter[ChangeKind] = field(default_factory=Counter)
    unchanged: int = 0
    old_bytes: int = 0  # what the replaced and deleted values take in the history

    def __iter__(self) -> Iterator[tuple[KeyWrite, ChangeKind | None]]:
        """Yield all writes with their kinds, in the order of their keys."""
        deletes: Iterator[tuple[KeyWrite, ChangeKind]] = ((each, "delete") for each in self.deletes)
        entries = zip(self.writes, self.kinds, strict=True)
        return iter(heapq.merge(entries, deletes, key=lambda change: change[0].key))

    def __len__(self) -> int:
        return len(self.writes) + len(self.deletes)

    def counts(self) -> dict[str, int]:
        counts = self.totals
        known: dict[str, int] = {kind: counts[kind] for kind in _KNOWN_KINDS}
        return known | ({"write": counts["write"]} if counts["write"] else {})

    def first(self) -> list[tuple[KeyWrite, ChangeKind]]:
        return list(islice(((write, kind) for write, kind in self if kind), KEYS_SHOWN_MAX))

    def summary(self) -> str:
        counts = self.totals
        text = (
            f"The import creates {counted(counts['create'], 'key')}, overwrites "
            f"{counts['overwrite']}, and deletes {counts['delete']}. Unchanged: {self.unchanged}."
        )
        return (
            f"{text} Written without a comparison: {counts['write']}." if counts["write"] else text
        )


class _Pair(NamedTuple):
    """A write and the stored key of the same name. Either may be missing.

    If `is_read` is False, the stored key was not read, so it may exist.
    """

    write: KeyWrite | None
    stored: KeyInfo | None
    is_read: bool = True


def compare(
    session: Session,
    namespace: str,
    prefix: str,
    writes: WriteList,
    spool: Spool,
    *,
    replaces: bool,
    skipped: Container[str],
) -> ImportChanges:
    """Return the writes that change something. With `replaces`, add the deletes of other keys.

    `writes` are sorted, and have different keys.
    """
    changes = ImportChanges(WriteList(spool), SpooledList(spool), WriteList(spool))
    kept = 0
    with (
        session.client(RETRY_S) as client,
        session.client() as impatient,
        count_progress("comparing", None) as advance,
    ):
        for write, stored, is_read in _pairs(client, namespace, prefix, writes, replaces=replaces):
            advance()
            if write is None:
                if not replaces or stored is None or is_reserved(stored.name):
                    continue
                if stored.name in skipped:
                    kept += 1
                else:
                    changes.deletes.append(KeyWrite(stored.name))
                    changes.totals["delete"] += 1
                    changes.old_bytes += history_bytes(stored.name, stored)
            elif (
                is_read and write.value is None
                if stored is None
                else is_stored((impatient, client), namespace, write, stored)
            ):
                changes.unchanged += 1
            else:
                if replaces and write.value is not None:
                    write = write._replace(replaces=stored is not None)  # noqa: PLW2901
                kind = kind_of(write, exists=stored is not None) if is_read else "write"
                changes.writes.append(write)
                changes.kinds.append(kind)
                if kind:
                    changes.totals[kind] += 1
                    changes.old_bytes += history_bytes(write.key, stored) if stored else 0
    if kept:
        say(f"Kept as they are, because they were skipped: {kept}")
    if unread := changes.totals["write"]:
        say(f"Not compared, because the token may not read all keys of the file: {unread}")
    return changes


def kind_of(write: KeyWrite, *, exists: bool) -> ChangeKind | None:
    """Return what a write does to its key, or None if it does nothing."""
    if stores_value(write):
        return "overwrite" if exists else "create"
    return "delete" if exists and (write.value is None or write.replaces) else None


def _pairs(
    client: Client, namespace: str, prefix: str, writes: WriteList, *, replaces: bool
) -> Iterator[_Pair]:
    """Yield each write in order, with its stored key. Other stored keys may be among them.

    With `replaces`, all keys with the prefix are.
    """
    waiting = _UnreadWrites(writes)
    if replaces:
        yield from _listed(client, namespace, prefix, waiting, keys_max=None)
        return
    if not _may_read(client):
        yield from (_Pair(write, None, is_read=False) for write in writes)
        return
    if len(writes) > BULK_GET_KEYS_MAX:
        ends = [next(writes.names()), *deque(writes.names(), maxlen=1)]
        prefix = common_prefix(ends)
        keys_max = _LISTED_PER_ENTRY_MAX * len(writes)
        with unless_forbidden():  # a token with several prefixes may still read each key
            yield from _listed(client, namespace, prefix, waiting, keys_max)
    rest, named = tee(waiting.take_before(None))
    for names in name_groups(write.key for write in named):
        found = None
        with unless_forbidden():
            found = client.get_many(namespace, names, large_values=False, linearizable=True)
        for write in islice(rest, len(names)):
            yield _Pair(write, (found or {}).get(write.key), is_read=found is not None)


class _UnreadWrites:
    """Sorted writes that have not been compared yet. `first` is the next one, or None."""

    def __init__(self, writes: Iterable[KeyWrite]) -> None:
        self._others = iter(writes)
        self.first = next(self._others, None)

    def take(self) -> KeyWrite | None:
        taken, self.first = self.first, next(self._others, None)
        return taken

    def take_before(self, name: str | None) -> Iterator[KeyWrite]:
        """Take the writes whose keys sort before `name`. If `name` is None, take all writes."""
        while (write := self.first) is not None and (name is None or write.key < name):
            self.take()
            yield write


def _may_read(client: Client) -> bool:
    with unless_forbidden():
        client.namespaces()
        return True
    return False


def _listed(
    client: Client, namespace: str, prefix: str, waiting: _UnreadWrites, keys_max: int | None
) -> Iterator[_Pair]:
    """Yield the keys with a prefix, and the writes that the list passes.

    With `keys_max`, stop after about so many keys, or after the last write.
    """
    count = 0
    previous = ""
    for page in pages_ahead(
        lambda cursor: client.list_page(
            namespace, prefix, cursor=cursor, values=True, linearizable=True
        )
    ):
        for key in page.keys:
            assert previous < key.name, "in another order, a key of the file could be deleted"
            previous = key.name
            yield from (_Pair(write, None) for write in waiting.take_before(key.name))
            is_named = waiting.first is not None and waiting.first.key == key.name
            yield _Pair(waiting.take() if is_named else None, key)
        if page.cursor is None:
            yield from (_Pair(write, None) for write in waiting.take_before(None))
        count += max(len(page.keys), BULK_GET_KEYS_MAX)  # a page of deleted keys is empty
        if keys_max is not None and (count >= keys_max or waiting.first is None):
            return


def is_stored(clients: Sequence[Client], namespace: str, write: KeyWrite, key: KeyInfo) -> bool:
    """Return whether a key is as a write would leave it. A relative expiry renews it.

    A large value is read by the first of `clients`, which does not retry, and then by the second.
    """
    if write.value is None or write.expires_in_s:
        return False
    if (write.size, write.expires_at) != (key.size, key.expires_at):
        return False
    # Compare the stored forms. For Python, 1, 1.0 and True are equal.
    if _stored_form(write.metadata, write.headers) != _stored_form(key.metadata, key.headers):
        return False
    if key.value is not None:
        return key.value == write.value.read()
    found = None
    for client in clients:
        try:
            found = client.find(namespace, key.name, min_version=key.version)
            break
        except Unavailable as error:
            if error.code == "value_unavailable":  # a write repairs a value that the bucket lost
                return False
            if client is clients[-1]:
                raise
    return found is not None and (found.version, found.value) == (key.version, write.value.read())


def _stored_form(metadata: object, headers: object) -> bytes:
    encoded = None if metadata is None else encode_metadata(metadata)
    return join_metadata(encoded, encode_headers(headers or None)) or b""


def stores_value(write: KeyWrite) -> bool:
    """Return whether a key has a value after this write."""
    is_alive = bool(write.expires_in_s) or not expires_too_soon(write.expires_at)
    return write.value is not None and is_alive


def require_flags(writes: Iterable[KeyWrite]) -> None:
    """Raise Failure unless each value is a valid flag."""
    for write in writes:
        if write.value is not None and (
            why := why_not_a_flag(write.key.encode(), write.value.read())
        ):
            raise Failure(REFUSED, "bad_flag", why, "Nothing was imported. Correct the file.")


def fits_atomic_write(all_writes: Iterable[KeyWrite], *, has_flags: bool) -> bool:
    """Return whether writes are within the limits of one atomic write."""
    writes = list(islice(all_writes, ATOMIC_OPERATIONS_MAX + 1))
    if len(writes) > ATOMIC_OPERATIONS_MAX:
        return False
    size = sum(
        len(write.key.encode()) + write.size + len(_stored_form(write.metadata, write.headers))
        for write in writes
    )
    if size > ATOMIC_BYTES_MAX:
        return False
    values = (write.value.read() for write in writes if write.value is not None)
    return not has_flags or sum(map(checked_bytes, values)) <= GROUP_FLAG_BYTES_MAX


def print_first_changes(session: Session, namespace: str, changes: ImportChanges) -> None:
    """Print a table with the first keys that an import changes."""
    first = changes.first()
    kinds = {write.key: kind for write, kind in first}
    if not kinds:
        return
    now = dict.fromkeys([key for key, kind in kinds.items() if kind == "write"], "?")
    after = {write.key: _described_write(write) for write, _ in first if stores_value(write)}
    with session.client(RETRY_S) as client:
        for names in name_groups(key for key in kinds if key not in now):
            found = client.get_many(namespace, names, large_values=False, linearizable=True)
            now |= {name: _described_key(key) for name, key in found.items()}
    rows = [(key, kind, now.get(key, "-"), after.get(key, "-")) for key, kind in kinds.items()]
    print_table(("KEY", "CHANGE", "NOW", "AFTER THE IMPORT"), rows, folds="AFTER THE IMPORT")
    if more := changes.totals.total() - len(kinds):
        say(f"and {more} more")


def print_diff(session: Session, namespace: str, changes: ImportChanges) -> None:
    """Print all changes as a unified diff. Values that are large or no text are only described."""
    with session.client(RETRY_S) as client:
        for write, kind in changes:
            name = escaped(write.key)
            old = None
            if kind in ("overwrite", "delete"):
                found = client.get_many(namespace, [write.key], large_values=False)
                old = found.get(write.key)
            print("--- /dev/null" if kind == "create" else f"--- a/{name}")
            print("+++ /dev/null" if kind == "delete" else f"+++ b/{name}")
            lines = []
            if max(write.size, (old and old.size) or 0) <= _DIFF_BYTES_MAX:
                before = old and (old.value or client.get(namespace, old.name))
                lines = _hunks(before or b"", write.value.read() if write.value else b"")
            if not lines:
                lines += [f"-({_described_key(old)})"] if old else []
                lines += [f"+({_described_write(write)})"] if write.value else []
            for line in lines:
                print("\t".join(map(escaped, line.split("\t"))))


def _hunks(before: bytes, after: bytes) -> list[str]:
    """Return the lines of a unified diff without its head, or none if a value is no text."""
    try:
        texts = [[line.decode() for line in BytesIO(value)] for value in (before, after)]
    except UnicodeDecodeError:
        return []
    lines = []
    for line in list(difflib.unified_diff(texts[0], texts[1]))[2:]:
        lines += [line[:-1]] if line.endswith("\n") else [line, "\\ No newline at end of file"]
    return lines


def _described_key(key: KeyInfo) -> str:
    return described_value(key.value, key.size or 0, key.metadata, key.headers, key.expires_at)


def _described_write(write: KeyWrite) -> str:
    is_small = write.value is not None and write.size <= INLINE_VALUE_BYTES_MAX
    value = write.value.read() if write.value is not None and is_small else None
    expires_at = int(time.time()) + write.expires_in_s if write.expires_in_s else write.expires_at
    return described_value(value, write.size, write.metadata, write.headers or {}, expires_at)
