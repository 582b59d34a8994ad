"""Compares the entries of a file with a namespace, so that `kvp2p import` writes only what differs.

Decides: which entries are written, and which keys `--replace` deletes: those with the prefix that
the file lacks.
Keeps true:
* An entry is skipped only if a linearizable read has shown its value, metadata, headers and expiry.
  Each entry that cannot be compared is written.
* Without `--replace`, the work depends on the size of the file, and not on that of the namespace.
* A large value is read only if all else is equal, and one at a time [I9].
In and out: the writes of a file in; `ImportChanges` out. The functions raise Failure.
"""

from __future__ import annotations

import difflib
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from io import BytesIO
from os.path import commonprefix
from typing import TYPE_CHECKING, Final, Literal

from kvp2p.cli.bulk_reads import name_groups, pages_ahead
from kvp2p.cli.bulk_writes import KEYS_SHOWN_MAX, RETRY_S, KeyWrite, expires_too_soon
from kvp2p.cli.commands.undo import described
from kvp2p.cli.failures import REFUSED, Failure
from kvp2p.cli.output import count_progress, print_table, say, shown
from kvp2p.cli.reserved_keys import is_reserved
from kvp2p.cli.session import Session
from kvp2p.client import KeyInfo, RequestFailed, Unavailable
from kvp2p.client.status.wording import counted
from kvp2p.core.data.flags import checked_bytes, why_not_a_flag
from kvp2p.core.data.row import join_metadata
from kvp2p.core.limits import (
    ATOMIC_BYTES_MAX,
    ATOMIC_OPERATIONS_MAX,
    BULK_GET_KEYS_MAX,
    GROUP_FLAG_BYTES_MAX,
    INLINE_VALUE_BYTES_MAX,
)
from kvp2p.http.json_text import encode_metadata
from kvp2p.http.value_headers import encode_headers

if TYPE_CHECKING:
    from kvp2p.client.client import Client

# `write` is for an entry whose key could not be read.
ChangeKind = Literal["create", "overwrite", "delete", "write"]
# A list may pass so many keys for each entry. Then the other entries are read by their names, which
# takes about as much longer.
_LISTED_PER_ENTRY_MAX: Final = 3
_DIFF_BYTES_MAX: Final = 256 * 1024  # the time of difflib may grow with the square; guess


@dataclass(frozen=True, slots=True)
class ImportChanges:
    """The writes of an import, and what each does to its key. An entry that expires has no kind."""

    writes: list[KeyWrite]
    kinds: dict[str, ChangeKind]
    unchanged: int

    def keys_of(self, wanted: ChangeKind) -> list[str]:
        return sorted(key for key, kind in self.kinds.items() if kind == wanted)

    def counts(self) -> dict[str, int]:
        counts = Counter(self.kinds.values())
        known: dict[str, int] = {kind: counts[kind] for kind in ("create", "overwrite", "delete")}
        return known | ({"write": counts["write"]} if counts["write"] else {})

    def first(self) -> list[dict[str, str]]:
        return [
            {"key": key, "change": self.kinds[key]} for key in sorted(self.kinds)[:KEYS_SHOWN_MAX]
        ]

    def summary(self) -> str:
        counts = Counter(self.kinds.values())
        text = (
            f"The import creates {counted(counts['create'], 'key')}, overwrites "
            f"{counts['overwrite']}, and deletes {counts['delete']}. Unchanged: {self.unchanged}."
        )
        return (
            f"{text} Written without a comparison: {counts['write']}." if counts["write"] else text
        )


def compare(
    session: Session, namespace: str, prefix: str, writes: Sequence[KeyWrite], *, replaces: bool
) -> ImportChanges:
    """Return the writes that change something. With `replaces`, add the deletes of other keys."""
    entries = {write.key: write for write in writes}
    is_same: dict[str, bool] = {}  # for each key that exists
    unread = set(entries)
    with (
        session.client(RETRY_S) as client,
        session.client() as impatient,
        count_progress("comparing", None) as advance,
    ):
        if replaces:
            stored = _listed(client, namespace, prefix, unread, keys_max=None)
        else:
            stored = _named_keys(client, namespace, unread)
        for key in stored:
            if (write := entries.get(key.name)) is not None:
                is_same[key.name] = _is_stored((impatient, client), namespace, write, key)
            elif replaces and not is_reserved(key.name):
                is_same[key.name] = False
            advance()
    if unread:
        say(f"Not compared, because the token may not read all keys of the file: {len(unread)}")
    needed = [KeyWrite(key) for key in is_same if key not in entries]
    kinds: dict[str, ChangeKind] = {write.key: "delete" for write in needed}
    unchanged = 0
    for write in writes:
        exists = write.key in is_same
        if is_same.get(write.key) or (write.value is None and not (exists or write.key in unread)):
            unchanged += 1
            continue
        if replaces and write.value is not None:
            write = write._replace(replaces=exists)  # noqa: PLW2901
        needed.append(write)
        if write.key in unread:
            kinds[write.key] = "write"
        elif _stores_value(write):
            kinds[write.key] = "overwrite" if exists else "create"
        elif exists and (write.value is None or write.replaces):
            kinds[write.key] = "delete"
    return ImportChanges(needed, kinds, unchanged)


def _named_keys(client: Client, namespace: str, unread: set[str]) -> Iterator[KeyInfo]:
    """Yield those of the `unread` keys that exist, and maybe others. Leave only those in the set
    that the token may not read.
    """
    if not _may_read(client):
        return
    if len(unread) > BULK_GET_KEYS_MAX:
        prefix = commonprefix([min(unread), max(unread)])  # noqa: RUF071  keys are no paths
        keys_max = _LISTED_PER_ENTRY_MAX * len(unread)
        with unless_forbidden():  # a token with several prefixes may still read each key
            yield from _listed(client, namespace, prefix, unread, keys_max)
    for names in name_groups(sorted(unread)):
        with unless_forbidden():
            found = client.get_many(namespace, names, large_values=False, linearizable=True)
            unread.difference_update(names)
            yield from found.values()


def _may_read(client: Client) -> bool:
    with unless_forbidden():
        client.namespaces()
        return True
    return False


@contextmanager
def unless_forbidden() -> Iterator[None]:
    """End the block without an error if the token may not make one of its reads."""
    try:
        yield
    except RequestFailed as error:
        if error.code != "forbidden":
            raise


def _listed(
    client: Client, namespace: str, prefix: str, unread: set[str], keys_max: int | None
) -> Iterator[KeyInfo]:
    """Yield the keys with a prefix, and remove all names from `unread` that the list has passed.

    With `keys_max`, stop after about so many keys, or after the last name.
    """
    has_values = bool(unread)
    names = sorted(unread, reverse=True)
    count = 0
    for page in pages_ahead(
        lambda cursor: client.list_page(
            namespace, prefix, cursor=cursor, values=has_values, linearizable=True
        )
    ):
        yield from page.keys
        while names and (page.cursor is None or (page.keys and names[-1] <= page.keys[-1].name)):
            unread.remove(names.pop())
        count += max(len(page.keys), BULK_GET_KEYS_MAX)  # a page of deleted keys is empty
        if keys_max is not None and (count >= keys_max or not names):
            return


def _is_stored(clients: Sequence[Client], namespace: str, write: KeyWrite, key: KeyInfo) -> bool:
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


def _stores_value(write: KeyWrite) -> bool:
    is_alive = bool(write.expires_in_s) or not expires_too_soon(write.expires_at)
    return write.value is not None and is_alive


def require_flags(writes: Sequence[KeyWrite]) -> None:
    """Raise Failure unless each value is a valid flag."""
    for write in writes:
        if write.value is not None and (
            why := why_not_a_flag(write.key.encode(), write.value.read())
        ):
            raise Failure(REFUSED, "bad_flag", why, "Nothing was imported. Correct the file.")


def fits_atomic_write(writes: Sequence[KeyWrite], *, has_flags: bool) -> bool:
    """Return whether writes are within the limits of one atomic write."""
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
    kinds = {change["key"]: change["change"] for change in changes.first()}
    if not kinds:
        return
    now = dict.fromkeys([key for key, kind in kinds.items() if kind == "write"], "?")
    after = {
        write.key: _described_write(write)
        for write in changes.writes
        if write.key in kinds and _stores_value(write)
    }
    with session.client(RETRY_S) as client:
        for names in name_groups(key for key in kinds if key not in now):
            found = client.get_many(namespace, names, large_values=False, linearizable=True)
            now |= {name: _described_key(key) for name, key in found.items()}
    rows = [(key, kind, now.get(key, "-"), after.get(key, "-")) for key, kind in kinds.items()]
    print_table(("KEY", "CHANGE", "NOW", "AFTER THE IMPORT"), rows, folds="AFTER THE IMPORT")
    if len(changes.kinds) > len(kinds):
        say(f"and {len(changes.kinds) - len(kinds)} more")


def print_diff(session: Session, namespace: str, changes: ImportChanges) -> None:
    """Print all changes as a unified diff. Values that are large or no text are only described."""
    with session.client(RETRY_S) as client:
        for write in sorted(changes.writes, key=lambda write: write.key):
            kind, name = changes.kinds.get(write.key), shown(write.key)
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
                print("\t".join(map(shown, line.split("\t"))))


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
    return described(key.value, key.size or 0, key.metadata, key.headers, key.expires_at)


def _described_write(write: KeyWrite) -> str:
    is_small = write.value is not None and write.size <= INLINE_VALUE_BYTES_MAX
    value = write.value.read() if write.value is not None and is_small else None
    expires_at = int(time.time()) + write.expires_in_s if write.expires_in_s else write.expires_at
    return described(value, write.size, write.metadata, write.headers or {}, expires_at)
