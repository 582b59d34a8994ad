"""Scrubbing: reads a whole store at a limited speed to find damage, while its node uses it.

A read notices a damaged record by its checksum. But damage in a record that is rarely read could go
unnoticed for long. So a scrub reads every record, and checks that the tables agree with each other
(`consistency.py`). It repairs nothing. If the damage needs a salvage, it reports that to the node.

Keeps true
* The check works in slices. Normally each slice has its own short transaction, because LMDB
  cannot reuse free pages while a transaction is open.
* The check reports at most SCRUB_DAMAGE_MAX damaged places, and only counts the others [I9].
* Once it finds a damaged record, the check only lists the damaged records. It can compare the
  tables again after a salvage.
In and out: a directory in, `Damage` out. `python -m kvp2p.store.checks.scrub` runs the check in a
process of its own and prints JSON lines. Damage can end this process: LMDB aborts it at certain
damaged pages (SIGABRT), and the kernel kills it when the file is truncated (SIGBUS). The program
that started it reports this as damage.
"""

import json
import struct
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

import lmdb

from kvp2p.core.data.row import decode_row, is_value
from kvp2p.core.data.system_rows import decode_namespace, namespace_key
from kvp2p.core.errors import RemoteProtocolError, StoreBeyondRepair, StoreCorrupt, StoreError
from kvp2p.core.ids import ID_BYTES, SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.limits import SCRUB_DAMAGE_MAX
from kvp2p.store.checks.consistency import Damage, StoreCheck
from kvp2p.store.checks.damage_flag import report_damage
from kvp2p.store.checks.salvage import require_own_state
from kvp2p.store.file_copy import FileCopy, open_file_copy
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.own_directory import examining
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.tables.layout import ROWS, split_key

# Bytes that a scrub reads in one transaction. This takes about 30 ms for rows of 200 bytes, and
# LMDB cannot reuse pages meanwhile. Guess.
SCRUB_SLICE_BYTES: Final = 1024 * 1024
_SLICE_SECONDS: Final = 0.1  # a slice reads at most what the speed limit allows in this time
_PROGRESS_SECONDS: Final = 0.1
# The kinds of damage that need a salvage. The node repairs the others while it runs.
_SALVAGED: Final = ("row", "tail", "tail_chunk", "chunk_references", "marker_without_rows")


class ScrubProgress(NamedTuple):
    """How far a check has come. `bytes_total` is an estimate."""

    stage: str
    bytes_seen: int
    bytes_total: int
    rows: int
    positions: int


class Finding(NamedTuple):
    """A damaged place, and the title of its namespace. The title is "" if it is unknown."""

    damage: Damage
    title: str

    def document(self) -> dict[str, str | None]:
        """Return the fields that `kvp2p scrub --json` prints."""
        what, namespace, key, message = self.damage
        return {
            "what": what,
            "namespace": namespace.hex() if namespace is not None else None,
            "title": self.title,
            "key": key.decode("utf-8", "backslashreplace") if key is not None else None,
            "message": message,
        }


class Summary(NamedTuple):
    """The result of a check.

    `not_compared` lists the namespaces whose totals could not be compared with their rows, because
    the totals changed while the rows were read.
    """

    damaged: int
    rows: int
    positions: int
    not_compared: list[NamespaceId]


def scrub(
    path: Path | str,
    *,
    on_found: Callable[[Finding], object],
    on_progress: Callable[[ScrubProgress], object] = lambda _: None,
    bytes_per_second: int | None = None,
    is_consistent: bool = False,
    sleep: Callable[[float], object] = time.sleep,
) -> Summary:
    """Check a store in slices. With `is_consistent`, all slices share one transaction.

    Raises StoreError when the store cannot be opened or is replaced during the check.
    """
    with LmdbStore.open(path, readonly=True) as store:
        state = _Scrub(store, on_found, on_progress, bytes_per_second, sleep)
        while state.check.stage:
            store.check_in_place()
            with open_file_copy(store) as file_copy:
                state.take_slice(file_copy)
                while is_consistent and state.check.stage:
                    state.pause()
                    state.take_slice(file_copy)
            state.pause()
    check = state.check
    return Summary(state.damaged, check.rows_seen, check.positions_seen, check.not_compared)


@dataclass(slots=True)
class _Scrub:
    """A check in progress. `pause` waits after a slice, to keep the speed limit."""

    store: LmdbStore
    on_found: Callable[[Finding], object]
    on_progress: Callable[[ScrubProgress], object]
    rate: int | None  # bytes per second
    sleep: Callable[[float], object]
    check: StoreCheck = field(default_factory=StoreCheck)
    damaged: int = 0
    bytes_seen: int = 0
    pause_s: float = 0.0

    def take_slice(self, file_copy: FileCopy) -> None:
        begun = time.monotonic()
        check = self.check
        reader = file_copy.reader
        bytes_in_use = file_copy.bytes_in_use
        slice_bytes = SCRUB_SLICE_BYTES
        if self.rate is not None:
            slice_bytes = max(1, min(slice_bytes, int(self.rate * _SLICE_SECONDS)))
        try:
            damage, bytes_seen = check.go_on(reader, slice_bytes)
        except lmdb.Error as error:
            check.give_up()
            message = f"LMDB cannot read the rest of the file: {error}"
            damage = [*check.damage, Damage("file", None, None, message)]
            bytes_seen = 0
        except StoreCorrupt as error:
            check.give_up()
            records = [*_damaged_records(self.store)] or [Damage("record", None, None, str(error))]
            damage = [*check.damage, *records]
            bytes_seen = 0
        if any(found.what in _SALVAGED for found in damage):
            report_damage(self.store.directory, self.store.last_commit)
        self.bytes_seen += bytes_seen
        for damaged in damage:
            self.damaged += 1
            if self.damaged <= SCRUB_DAMAGE_MAX:
                self.on_found(Finding(damaged, title_of(reader, damaged.namespace)))
        total = max(self.bytes_seen, bytes_in_use)
        self.on_progress(
            ScrubProgress(
                check.stage, self.bytes_seen, total, check.rows_seen, check.positions_seen
            )
        )
        if self.rate is not None:
            self.pause_s = bytes_seen / self.rate - (time.monotonic() - begun)

    def pause(self) -> None:
        if self.check.stage and self.pause_s > 0:
            self.sleep(self.pause_s)


def _damaged_records(store: LmdbStore) -> Iterator[Damage]:
    try:
        require_own_state(store)
    except StoreBeyondRepair as error:
        yield Damage("fact", None, None, str(error))
        return
    for record in store.damaged_records():
        if record.table == ROWS and record.has_intact_key:
            yield Damage("row", *split_key(record.key), "the row does not match its checksum")
        else:
            message = f"a record of the table {record.table} does not match its checksum"
            yield Damage("record", None, None, message)


def title_of(reader: StoreReadTransaction, namespace: NamespaceId | None) -> str:
    """Return the title of a namespace, or "" if its row cannot be read."""
    if namespace is None or len(namespace) != ID_BYTES:
        return ""
    key = namespace_key(namespace)
    try:
        row = reader.row(SYSTEM_NAMESPACE, key)
        if row is not None and is_value(row):
            return decode_namespace(key, decode_row(SYSTEM_NAMESPACE, key, row).value).title
    # lmdb.Error is raised when an earlier read has broken the transaction.
    except RemoteProtocolError, StoreCorrupt, ValueError, struct.error, lmdb.Error:
        pass
    return ""


def main() -> int:
    """Run a check. The arguments are the directory, bytes per second (0: no limit), the mode
    (`slices` or `consistent`), and the caller's setting `master_key` or "".
    """
    path = Path(sys.argv[1])
    bytes_per_second = int(sys.argv[2])
    mode = sys.argv[3]
    reported_at = 0.0

    def report(**document: Any) -> None:
        sys.stdout.write(json.dumps(document) + "\n")
        sys.stdout.flush()

    def on_progress(progress: ScrubProgress) -> None:
        nonlocal reported_at
        if time.monotonic() - reported_at > _PROGRESS_SECONDS:
            reported_at = time.monotonic()
            report(progress=progress._asdict())

    try:
        with examining(path.parent, sys.argv[4] or None):
            done = scrub(
                path,
                on_found=lambda found: report(damage=found.document()),
                on_progress=on_progress,
                bytes_per_second=bytes_per_second or None,
                is_consistent=mode == "consistent",
            )
    except StoreBeyondRepair as error:
        report(damage=Finding(Damage("fact", None, None, str(error)), "").document())
        return 0
    except StoreError as error:
        report(error=str(error))
        return 0
    report(
        done={
            **done._asdict(),
            "not_compared": [namespace.hex() for namespace in done.not_compared],
        }
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
