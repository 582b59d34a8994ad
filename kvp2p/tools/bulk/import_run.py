"""Copies a file or a directory into a namespace: `kvp2p import`.

An import should be safe to repeat, and leave nothing half done. So it works like a plan and an
apply. It reads and checks the whole source, compares it with the namespace, and writes only the
difference. It asks before it deletes keys, and refuses if the old values could not be brought back.
A dry run stops after the plan.

Each source has its own function; that for Cloudflare is in `from_cloudflare/move.py`.
`import_changes.py` finds the difference, and `whole_change.py` writes it.
Keeps true:
* An input of which nothing is left deletes nothing.
* An import sorts its entries in a spool. Its memory grows only with the keys it skips [I9].
In and out: the functions print their result, and raise Failure unless all writes were stored.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from kvp2p.schema.names import common_prefix
from kvp2p.schema.status.wording import counted
from kvp2p.tools.bulk.formats.directory import SkippedKeys, patterns_of, read_directory
from kvp2p.tools.bulk.formats.entries import DumpFormat, read_items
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
from kvp2p.tools.bulk.spool import Spool, open_spool
from kvp2p.tools.bulk.whole_change import write_change
from kvp2p.tools.bulk.writes import (
    PARALLEL_DEFAULT,
    KeyWrite,
    WriteList,
    report_tally,
    say_first_keys,
    sorted_writes,
)
from kvp2p.tools.failures import NOT_WELL, REFUSED, Failure, usage
from kvp2p.tools.output import confirm, say
from kvp2p.tools.session import DRY_RUN_REMARK, Session, report
from kvp2p.tools.wait import WaitOptions, plan_wait


@dataclass(frozen=True, kw_only=True, slots=True)
class ImportOptions:
    """The options of `kvp2p import` that all sources share.

    Without `yes`, an import asks on the terminal before it deletes keys. `old_values_file` is
    --save-old, and `fails_on_difference` is --exit-code.
    """

    prefix: str = ""
    replaces: bool = False
    is_dry_run: bool = False
    fails_on_difference: bool = False
    yes: bool = False
    parallel: int = PARALLEL_DEFAULT
    old_values_file: Path | None = None
    wait: WaitOptions | None = None


def import_file(
    session: Session,
    namespace: str,
    file: Path,
    options: ImportOptions,
    *,
    dump_format: DumpFormat = DumpFormat.KVP2P,
    leases: str | None = None,
) -> None:
    """Copy the entries of a file, or of stdin for DASH. `leases` is for the format of etcd."""
    skipped = SkippedKeys()
    with open_spool() as spool:
        items = read_items(file, dump_format, leases, options.prefix, time.time(), spool, skipped)
        writes = _writes_with_prefix(items, options.prefix, spool)
        import_writes(session, namespace, writes, spool, skipped, options)


def import_directory(
    session: Session,
    namespace: str,
    directory: Path,
    options: ImportOptions,
    *,
    exclude: Sequence[str] | None = None,
    include: Sequence[str] | None = None,
) -> None:
    """Copy each file of a directory to the key of its path. The patterns are as in .gitignore."""
    saved = options.old_values_file
    if saved is not None and Path(os.path.realpath(saved)).is_relative_to(directory.resolve()):
        usage("the next import would publish the file of --save-old; put it outside the directory")
    skipped = SkippedKeys(excluded=patterns_of(exclude))
    with open_spool() as spool:
        files = read_directory(directory, spool, skipped, include, options.prefix)
        writes = WriteList(spool, sorted_writes(files, spool))
        import_writes(session, namespace, writes, spool, skipped, options, shows_diff=True)


def import_writes(
    session: Session,
    namespace: str,
    writes: WriteList,
    spool: Spool,
    skipped: SkippedKeys,
    options: ImportOptions,
    *,
    shows_diff: bool = False,
) -> None:
    """Send the writes that change the namespace, and print the result.

    A dry run only prints them: as a table, or with `shows_diff` as a diff.
    """
    wait = None if options.wait is None else plan_wait(session, namespace, options.wait)
    prefix, replaces = options.prefix, options.replaces
    with session.client() as client:
        found = client.find_namespace(wait.namespace if wait else namespace, linearizable=True)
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
            print_changes = print_diff if shows_diff else print_first_changes
            print_changes(session, namespace, changes)
        _end_dry_run(session, changes, counts, fails_on_difference=options.fails_on_difference)
        return
    if gone := changes.totals["delete"]:
        say_first_keys((write.key for write, kind in changes if kind == "delete"), gone)
        if not options.yes:
            confirm("Import the file, and delete these keys?", "nothing was imported")
    save_old_values(session, namespace, (write.key for write, _ in changes), file)
    written = write_change(
        session, found, mark, changes.writes, spool, options.parallel, last=changes.deletes
    )
    advice = written.advice("Import the file again for the other keys.")
    report_tally(session, written.tally, "import", advice, counts, wait)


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


def _writes_with_prefix(items: Iterable[KeyWrite], prefix: str, spool: Spool) -> WriteList:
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
