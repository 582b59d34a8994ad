"""One run of `kvp2p import` for a file or a directory: compare, ask, and write.

Decides: when an import asks, and when it is refused. `import_changes.py` finds what it
writes. A dry run of `from_cloudflare/` also ends here.
Keeps true:
* An import checks the whole file before the first write (`formats/entries.py`).
* An input of which nothing is left deletes nothing.
* An import sorts its entries in a spool. Its memory grows only with the keys it skips [I9].
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from kvp2p.schema.names import common_prefix
from kvp2p.schema.status.wording import counted
from kvp2p.tools.bulk.formats.directory import SkippedKeys
from kvp2p.tools.bulk.import_changes import (
    ImportChanges,
    compare,
    print_diff,
    print_first_changes,
    require_flags,
    stores_value,
)
from kvp2p.tools.bulk.import_mark import ImportMark
from kvp2p.tools.bulk.old_values import require_way_back, save_old_values
from kvp2p.tools.bulk.spool import Spool
from kvp2p.tools.bulk.whole_change import write_change
from kvp2p.tools.bulk.writes import (
    KeyWrite,
    Tally,
    WriteList,
    say_first_keys,
)
from kvp2p.tools.failures import NOT_WELL, REFUSED, Failure, usage
from kvp2p.tools.output import confirm, say
from kvp2p.tools.session import DRY_RUN_REMARK, Session, report


@dataclass(frozen=True, kw_only=True, slots=True)
class ImportOptions:
    """The options of `kvp2p import` that apply after its source is read."""

    prefix: str
    replaces: bool
    is_dry_run: bool
    shows_diff: bool  # in a dry run, instead of a table
    fails_on_difference: bool
    yes: bool
    parallel: int
    old_values_file: Path | None = None


class ImportOutcome(NamedTuple):
    """How the writes of an import have ended. `advice` is for the case that some have failed."""

    tally: Tally
    advice: str
    counts: dict[str, object]


def import_writes(
    session: Session,
    namespace: str,
    writes: WriteList,
    spool: Spool,
    skipped: SkippedKeys,
    options: ImportOptions,
) -> ImportOutcome | None:
    """Send the writes that change the namespace. A dry run prints them, and returns None."""
    prefix, replaces = options.prefix, options.replaces
    with session.client() as client:
        found = client.find_namespace(namespace, linearizable=True)
    namespace = found.id
    if found.has_flags:
        require_flags(writes)
    ends = [*islice(writes.names(), 1), *deque(writes.names(), maxlen=1)]
    scope = common_prefix(ends) if ends and not replaces else prefix
    mark = ImportMark(session, namespace, prefix, writes.names(), replaces=replaces, scope=scope)
    changes = compare(session, namespace, prefix, writes, spool, replaces=replaces, skipped=skipped)
    if changes.deletes and not any(map(stores_value, writes)):
        raise _nothing_left(len(changes.deletes), prefix)
    counts: dict[str, object] = {"unchanged": changes.unchanged}
    if replaces or options.is_dry_run:
        counts |= changes.counts()
        say(changes.summary())
    elif changes.unchanged:
        say(f"Skipped, because they are unchanged: {changes.unchanged}")
    file = options.old_values_file
    require_way_back(found, changes.old_bytes, file, is_dry_run=options.is_dry_run)
    if options.is_dry_run:
        if not session.as_json:
            print_changes = print_diff if options.shows_diff else print_first_changes
            print_changes(session, namespace, changes)
        _end_dry_run(session, changes, counts, fails_on_difference=options.fails_on_difference)
        return None
    if gone := changes.totals["delete"]:
        say_first_keys((write.key for write, kind in changes if kind == "delete"), gone)
        if not options.yes:
            confirm("Import the file, and delete these keys?", "nothing was imported")
    save_old_values(session, namespace, (write.key for write, _ in changes), file)
    written = write_change(
        session, found, mark, changes.writes, spool, options.parallel, last=changes.deletes
    )
    advice = written.advice("Import the file again for the other keys.")
    return ImportOutcome(written.tally, advice, counts)


def _nothing_left(deletes: int, prefix: str) -> Failure:
    message = (
        f"the input has no value to store, so --replace would delete {counted(deletes, 'key')}"
    )
    advice = (
        "Nothing was changed. Check the input: it is empty, or all of it was skipped, excluded or "
        f"has expired. To delete these keys, use `kvp2p delete --{'prefix' if prefix else 'all'}`."
    )
    return Failure(REFUSED, "refused", message, advice)


def _end_dry_run(
    session: Session,
    changes: ImportChanges,
    counts: dict[str, object],
    *,
    fails_on_difference: bool,
) -> None:
    counts["first"] = [{"key": each.key, "change": kind} for each, kind in changes.first()]
    if fails_on_difference and changes.totals:
        message = f"the import would change {counted(changes.totals.total(), 'key')}"
        raise Failure(NOT_WELL, "keys_differ", message, DRY_RUN_REMARK, counts)
    report(session, counts, DRY_RUN_REMARK)


def writes_with_prefix(items: Iterable[KeyWrite], prefix: str, spool: Spool) -> WriteList:
    """Return the writes with the prefix, and count the others. Raises Failure if none has it."""
    writes = WriteList(spool)
    skipped = 0
    for item in items:
        if item.key.startswith(prefix):
            writes.append(item)
        else:
            skipped += 1
    if skipped and not writes:
        usage(f"no key of the input begins with {prefix!r}; --prefix only chooses among them")
    if skipped:
        say(f"Skipped, because they lack the prefix: {skipped}")
    return writes
