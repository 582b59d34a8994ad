"""Turns the rows of journals into files for `kvp2p import`, and into the commands to run next.

Decides: the file of each key. If a key has several rows from one epoch, the last one wins. Rows
whose order is unknown all go to the file of conflicts. The operator chooses among them. So does
a put that a member had got past, if the journal of this member lacks its key.
Keeps true:
* If a site may queue writes to a namespace, now or by a row of a journal, all its keys are
  conflicts. The edges send these writes again, so an import would count them twice.
* A command that needs a decision of the operator is printed as a comment.
* File names and commands contain only the letters, digits and underscores of a title.
* The keys are in memory, as in an import. The values wait in a spool [I9].
In and out: rows in, in any order; files out, which only their owner can read. Raises OSError.
"""

import json
import math
import re
import shlex
import time
from base64 import b64decode
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple, TextIO

import msgspec

from kvp2p.atomic_file import replace_atomically, sync_directory
from kvp2p.core.ids import VERSION_ZERO, EpochId, Version, version_epoch
from kvp2p.schema.admin_documents import JournalRow, JournalValue
from kvp2p.schema.names import (
    EDGE_PREFIX,
    JOIN_PREFIX,
    SITE_PREFIX,
    TOKEN_PREFIX,
    TRUST_PREFIX,
    USED_PREFIX,
    matches_title,
)
from kvp2p.schema.status.wording import counted
from kvp2p.tools.bulk.formats.bulk_file import BulkFile
from kvp2p.tools.bulk.spool import Spool, SpooledValue
from kvp2p.tools.output import escaped, say
from kvp2p.tools.standard_streams import utf8_text

COLUMNS: Final = ("TIME", "NAMESPACE", "KEY", "WRITE", "NOTE")
_BY_HAND_FILE: Final = "by-hand.tsv"
_QUEUED: Final = (
    "# Edges may queue writes to {!r}, and send the lost ones again. Import only its other keys."
)
_TITLE_CHARS_MAX: Final = 40  # in the name of a file; guess
# The commands that repeat the delete of a system row, by its key. Tokens come last, because one of
# them may be the operator's own.
_REVOCATIONS: Final = {
    "edge remove": re.compile(EDGE_PREFIX.decode() + r"([A-Za-z0-9][A-Za-z0-9._-]*)"),
    "site remove": re.compile(SITE_PREFIX.decode() + r"([A-Za-z0-9][A-Za-z0-9._-]*)"),
    "trust remove": re.compile(TRUST_PREFIX.decode() + r"([A-Za-z0-9][A-Za-z0-9._-]*)"),
    "join-token revoke": re.compile(JOIN_PREFIX.decode() + "([0-9a-f]{16})[0-9a-f]*"),
    "token revoke": re.compile(TOKEN_PREFIX.decode() + "([0-9a-f]+)"),
}


def _is_below(prefix: bytes, row: JournalRow) -> bool:
    return (row.key or "").startswith(prefix.decode())


def cells_of(row: JournalRow) -> tuple[str, ...]:
    """Return the cells of a row for COLUMNS."""
    written = "unknown"
    if row.time_ms is not None:
        written = time.strftime("%Y-%m-%d %H:%M:%SZ", time.gmtime(row.time_ms // 1_000))
    return (
        written,
        row.namespace or (row.namespace_id or "")[:8] or "(cluster)",
        row.key or f"(the namespace {row.namespace_id})",
        "delete" if row.deleted else "put",
        "; ".join(filter(None, ("conflict" if row.conflict else "", row.note))),
    )


class _Write(NamedTuple):
    row: JournalRow  # without its value
    value: SpooledValue | None


# The last write of a key in each epoch. A delete with an unknown time is stored under None, because
# it cannot be ordered.
_LastWrites = dict[EpochId | None, _Write]


class JournalExport:
    """Collects rows. After `write`, `files` has the number of entries of each file.

    `taken` has the titles and ids of the namespaces that the cluster's own account has. Unless
    the export `has_all_journals`, each command is a comment: a later write may be missing.
    """

    def __init__(
        self, directory: Path, spool: Spool, taken: set[str], *, has_all_journals: bool
    ) -> None:
        self._taken = set(taken)
        self._has_all_journals = has_all_journals
        self._directory = directory
        self._spool = spool
        # By namespace and key. System rows have no namespace, and a namespace's own row has no key.
        self._writes: dict[str | None, dict[str | None, _LastWrites]] = {}
        # For each journal: the position at which its member left the lost epoch, and its keys.
        self._journals: list[tuple[Version, set[tuple[str | None, str | None]]]] = []
        # For each delete with an unknown time: a position that it is not after.
        self._deleted_by: dict[tuple[str | None, str | None], Version] = {}
        self._by_hand: list[JournalRow] = []
        self._queue_patterns: set[str] = set()  # of the sites in the lost epochs
        self.files: dict[str, int] = {}
        self.commands: list[str] = []

    def add_journal(self, rows: Iterable[JournalRow], left_at: Version) -> None:
        """Add the journal of one member, also an empty one."""
        keys = set()
        for row in rows:
            self._add(row, left_at)
            self._queue_patterns.update(row.queue_patterns)
            keys.add((row.namespace_id, row.key))
        self._journals.append((left_at, keys))

    def _add(self, row: JournalRow, left_at: Version) -> None:
        """Keep a row, unless a later write of the same log has replaced it."""
        writes = self._writes.setdefault(row.namespace_id, {}).setdefault(row.key, {})
        epoch = None if row.time_ms is None else version_epoch(Version(bytes.fromhex(row.version)))
        if row.time_ms is None:
            key = (row.namespace_id, row.key)
            self._deleted_by[key] = max(left_at, self._deleted_by.get(key, left_at))
        if known := writes.get(epoch):
            row.conflict = known.row.conflict = row.conflict or known.row.conflict
            # Of two journals with the same row, only one may have its whole value.
            if (known.row.version, bool(known.value)) >= (row.version, bool(row.value)):
                return
        value = None if row.value is None else self._spool.add(msgspec.json.encode(row.value))
        writes[epoch] = _Write(msgspec.structs.replace(row, value=None), value)

    def write(self) -> None:
        """Write all files durably."""
        self._drop_replaced_deletes()
        system_keys = self._writes.pop(None, {}).values()
        system_rows = [write.row for writes in system_keys for write in _by_time(writes)]
        self._by_hand += [row for row in system_rows if not _is_below(USED_PREFIX, row)]
        for keys in self._writes.values():
            self._write_namespace(keys)
        self._suggest_revocations([row for row in system_rows if row.deleted])
        if any(_is_below(TRUST_PREFIX, row) and not row.deleted for row in system_rows):
            self.commands.append(
                "# The lost epoch has added trust rules, or changed their keys. A withdrawn key "
                "works again until you repeat `kvp2p trust set-keys`."
            )
        if self._by_hand:
            self._write_by_hand()
        sync_directory(self._directory)
        sync_directory(self._directory.parent)

    def _drop_replaced_deletes(self) -> None:
        """Drop each delete with an unknown time that a later write of its epoch has replaced."""
        for (namespace, key), position in self._deleted_by.items():
            writes = self._writes[namespace][key]
            later = writes.get(version_epoch(position))
            if later and position != VERSION_ZERO and later.row.version > position.hex():
                del writes[None]

    def _suggest_revocations(self, deletes: list[JournalRow]) -> None:
        revocations = [
            (f"{command} {found[1]}", row)
            for command, pattern in _REVOCATIONS.items()
            for row in deletes
            if (found := pattern.fullmatch(row.key or ""))
        ]
        if revocations:
            self.commands.append(
                "# The lost epoch has ended this access. It may include your token:"
            )
        for command, row in revocations:
            self._suggest(command, is_certain=not row.conflict)

    def _write_namespace(self, keys: dict[str | None, _LastWrites]) -> None:
        own_rows = [write.row for write in _by_time(keys.pop(None, {}))]
        self._by_hand += own_rows
        # The journal may have a delete for each key of a namespace that its epoch has deleted.
        was_deleted = any(row.deleted for row in own_rows)
        rows = (write.row for writes in keys.values() for write in writes.values())
        is_queued = self._may_be_queued([*own_rows, *rows])
        plain: list[_Write] = []
        conflicts: list[_Write] = []
        for key in sorted(keys, key=str):
            for write in _by_time(keys[key]):
                if write.value is None and not write.row.deleted:
                    self._by_hand.append(write.row)
                elif was_deleted or is_queued or len(keys[key]) > 1 or self._is_conflict(write.row):
                    conflicts.append(write)
                else:
                    plain.append(write)
        if plain or conflicts:
            about = (plain or conflicts)[0].row
            if own_rows and not about.namespace_exists:
                about = own_rows[-1]
            if is_queued:
                self.commands.append(_QUEUED.format(_plain_name(about.namespace or "")))
            self._write_imports(about, plain, conflicts)

    def _may_be_queued(self, rows: list[JournalRow]) -> bool:
        """Return whether a site of either epoch may queue writes to the namespace of these rows."""
        names = {name for row in rows for name in (row.namespace, row.namespace_id) if name}
        return any(row.may_be_queued for row in rows) or any(
            matches_title(pattern, name) for pattern in self._queue_patterns for name in names
        )

    def _is_conflict(self, row: JournalRow) -> bool:
        """Return whether the surviving epoch or the lost one may have replaced a row."""
        if row.conflict or row.deleted:
            return row.conflict
        # A member that had got past a put, and lacks its key, has purged a later delete or expiry.
        version = Version(bytes.fromhex(row.version))
        return any(
            version_epoch(left_at) == version_epoch(version)
            and left_at >= version
            and (row.namespace_id, row.key) not in keys
            for left_at, keys in self._journals
        )

    def _write_imports(
        self, about: JournalRow, plain: list[_Write], conflicts: list[_Write]
    ) -> None:
        """Write the files of the namespace that the row `about` describes."""
        title = _plain_name(about.namespace or "") or "namespace"
        target = _plain_name(about.namespace_id or "")
        stem = f"{title}-{target}"
        if about.other_account:
            self.commands.append(f"# With a token of the account {escaped(about.other_account)}:")
        is_certain = bool(plain) and not about.other_account
        if about.can_undelete:
            # A new namespace would lack the older keys, and take the title that they need.
            is_certain = False
            self.commands.append(f"# The cluster has deleted the namespace {title!r}. To keep it:")
            self._suggest(f"namespace undelete {target}", is_certain=False)
        elif not about.namespace_exists:
            # With a title that is taken, the import would overwrite keys of another namespace.
            if title in self._taken or about.other_account:
                title += f"-{target[:8]}"
            self._taken.add(target := title)
            self.commands.append(f"# The cluster lacks the namespace {about.namespace or stem!r}:")
            self._suggest(f"namespace create {target}", is_certain=is_certain)
        if plain:
            path = self._write_bulk_file(f"{stem}.json", plain)
            self._suggest(f"import {target} {path}", is_certain=is_certain)
        if conflicts:
            path = self._write_bulk_file(f"{stem}.conflicts.json", conflicts)
            count = counted(len(conflicts), "conflict")
            self.commands.append(f"# {count}. First remove the entries that you do not want:")
            self._suggest(f"import {target} {path}", is_certain=False)

    def _write_bulk_file(self, name: str, writes: list[_Write]) -> str:
        """Write a file for `kvp2p import`, and return the arguments that import it."""
        may_delete = False
        with self._file(name, len(writes)) as stream:
            bulk = BulkFile(stream)
            for row, spooled in writes:
                assert row.key is not None
                if spooled is None:
                    bulk.add_delete(row.key)
                    may_delete = True
                    continue
                value = msgspec.json.decode(spooled.read(), type=JournalValue)
                may_delete |= value.expires_at is not None
                bulk.add(
                    row.key,
                    b64decode(value.base64),
                    metadata=None if value.metadata is None else json.loads(value.metadata),
                    expires_at=value.expires_at,
                    headers=value.headers,
                    delete_if_expired=value.expires_at is not None,
                )
            bulk.end()
        return shlex.quote(str(self._directory / name)) + (" --yes" if may_delete else "")

    def _write_by_hand(self) -> None:
        with self._file(_BY_HAND_FILE, len(self._by_hand)) as stream:
            for row in self._by_hand:
                row.conflict = self._is_conflict(row)
            for cells in (COLUMNS, *map(cells_of, self._by_hand)):
                stream.write("\t".join(map(escaped, cells)) + "\n")
        count = counted(len(self._by_hand), "change")
        path = self._directory / _BY_HAND_FILE
        self.commands.append(f"# Check, and repeat by hand: {count} in {escaped(str(path))}")
        if missing := sum(row.kind == "key" for row in self._by_hand):
            say(f"Warning: {counted(missing, 'value')} could not be read; see {_BY_HAND_FILE}.")

    def _suggest(self, command: str, *, is_certain: bool) -> None:
        mark = "" if is_certain and self._has_all_journals else "# "
        self.commands.append(f"{mark}kvp2p {command}")

    @contextmanager
    def _file(self, name: str, entries: int) -> Iterator[TextIO]:
        with replace_atomically(self._directory / name, is_secret=True) as raw:
            stream = utf8_text(raw)
            yield stream
            stream.detach()
        self.files[name] = entries


def _by_time(writes: _LastWrites) -> list[_Write]:
    """Return the writes of a key with the latest at the end, where it wins in an import."""
    return sorted(writes.values(), key=lambda write: write.row.time_ms or math.inf)


def _plain_name(text: str) -> str:
    return "-".join(re.findall(r"[A-Za-z0-9_]+", text))[:_TITLE_CHARS_MAX]
