"""One run of `kvp2p import` for a file or a directory: compare, ask, and write.

Decides: when an import asks, and whether it is one atomic write. `import_changes.py` finds what it
writes. A dry run of `from_cloudflare/` also ends here.
Keeps true:
* An import checks the whole file before the first write (`formats/entries.py`).
* An import sorts its entries in a spool. Its memory grows only with the keys it skips [I9].
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from kvp2p.cli.bulk.formats.directory import SkippedKeys, read_directory
from kvp2p.cli.bulk.import_changes import (
    ImportChanges,
    compare,
    fits_atomic_write,
    print_diff,
    print_first_changes,
    require_flags,
)
from kvp2p.cli.bulk.import_mark import ImportMark
from kvp2p.cli.bulk.spool import Spool
from kvp2p.cli.bulk.writes import (
    KeyWrite,
    Tally,
    WriteList,
    Writes,
    say_first_keys,
    sorted_writes,
    write_all,
)
from kvp2p.cli.failures import NOT_WELL, Failure, usage
from kvp2p.cli.output import confirm, say
from kvp2p.cli.session import DRY_RUN_REMARK, Session, report
from kvp2p.client.status.wording import counted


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
    mark = ImportMark(session, namespace, prefix, writes.names(), replaces=replaces)
    changes = compare(session, namespace, prefix, writes, spool, replaces=replaces, skipped=skipped)
    counts: dict[str, object] = {"unchanged": changes.unchanged}
    if replaces or options.is_dry_run:
        counts |= changes.counts()
        say(changes.summary())
    elif changes.unchanged:
        say(f"Skipped, because they are unchanged: {changes.unchanged}")
    if options.is_dry_run:
        if not session.as_json:
            print_changes = print_diff if options.shows_diff else print_first_changes
            print_changes(session, namespace, changes)
        _end_dry_run(session, changes, counts, fails_on_difference=options.fails_on_difference)
        return None
    if replaces and (gone := changes.totals["delete"]):
        say_first_keys((write.key for write, kind in changes if kind == "delete"), gone)
        if not options.yes:
            confirm("Import the file, and delete these keys?", "nothing was imported")
    fits = partial(fits_atomic_write, has_flags=found.has_flags)
    is_atomic = fits(chain(changes.writes, changes.deletes))
    last: Writes = changes.deletes
    if fits(chain(changes.writes, last, mark.deletes())):
        # Within a quota, the last key may need the room of the mark.
        last = [*last, *mark.deletes()]
    try:
        if not is_atomic and len(changes) > 1:
            mark.put()
    except Failure as failure:
        tally = Tally(len(changes), cut_short=failure)
    else:
        tally = write_all(
            session,
            namespace,
            changes.writes,
            spool,
            options.parallel,
            last=last,
            is_atomic=is_atomic,
        )
    mark.end(tally)
    advice = "Import the file again for the other keys."
    if is_atomic:
        advice = "It was one atomic write, so " + (
            "all its keys are stored, or none." if tally.unknown else "none of its keys is stored."
        )
    return ImportOutcome(tally, advice, counts)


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


def writes_of_directory(
    directory: Path, prefix: str, spool: Spool, skipped: SkippedKeys
) -> WriteList:
    """Return a write for each file whose path has the prefix. Raises Failure if no path does."""
    items = sorted_writes(read_directory(directory, spool, skipped), spool)
    writes = writes_with_prefix(items, prefix, spool)
    if not writes:
        usage(f"no path in {directory} begins with {prefix!r}; --prefix only chooses among them")
    return writes


def writes_with_prefix(items: Iterable[KeyWrite], prefix: str, spool: Spool) -> WriteList:
    """Return the writes whose keys have the prefix, and report how many others there are."""
    writes = WriteList(spool)
    skipped = 0
    for item in items:
        if item.key.startswith(prefix):
            writes.append(item)
        else:
            skipped += 1
    if skipped:
        say(f"Skipped, because they lack the prefix: {skipped}")
    return writes
