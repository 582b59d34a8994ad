"""`kvp2p leader journal`: list, export or discard the rows that members lost with an epoch.

Keeps true: only --discard removes rows. A list or an export fails if a journal changes meanwhile.
In and out: one request for each slice of a journal (see `http/api/admin/journal.py`).
`tools/bulk/journal_export.py` makes the files.
"""

import json
import shlex
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final

from msgspec import to_builtins

from kvp2p.cli.admin.members import ask_members, find_member, session_with
from kvp2p.cli.options.files import path_only
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Yes, with_session
from kvp2p.core.ids import Version
from kvp2p.schema.admin_documents import JournalRow, JournalStep, MemberInfo
from kvp2p.schema.admin_requests import DiscardRequest
from kvp2p.schema.status.wording import counted, listed
from kvp2p.tools.bulk.journal_export import COLUMNS, JournalExport, cells_of
from kvp2p.tools.bulk.spool import open_spool
from kvp2p.tools.failures import REFUSED, UNKNOWN, Failure, not_written, usage
from kvp2p.tools.output import confirm, count_progress, escaped, print_json, print_table, say
from kvp2p.tools.session import Session, report
from kvp2p.tools.standard_streams import exiting_on_signals

STEP_TIMEOUT_S: Final = 120.0  # a step may carry a value of 25 MiB, and some smaller ones
_PATH: Final = "/leader/journal"


@with_session
def journal(
    session: Session,
    node: Annotated[str | None, Argument(help="Only the journal of this member.")] = None,
    export: Annotated[
        Path | None,
        Option(parser=path_only, metavar="DIR", help="Write files for `kvp2p import`."),
    ] = None,
    discard: Annotated[bool, Option("--discard", help="Drop the rows.")] = False,
    yes: Yes = False,
) -> None:
    """List, export or discard the rows that members lost when they changed their epoch.

    A row is a conflict if the surviving epoch has written its key since the fork, or may have.
    So is each row of a namespace to which a site may queue writes: its edges send them again.

    --export writes these files into an empty directory, and prints the commands to run next.
    It changes nothing in the cluster. The files are not encrypted.
      TITLE-ID.json            the lost puts and deletes of a namespace
      TITLE-ID.conflicts.json  its conflicts; remove the entries that you do not want
      by-hand.tsv              changes of tokens, members, accounts, namespaces and settings,
                               and keys whose values are missing

    With --json, the list has one line for each row.

    Examples:
      kvp2p leader journal
      kvp2p leader journal --export lost
      kvp2p leader journal n1 --discard
    """
    if export is not None and discard:
        usage("use either --export or --discard; discard a journal after you have imported it")
    journals, are_all = _journals(session, node)
    if not journals and not discard:
        empty = "No journal has rows." if are_all else "No other journal has rows."
        say(empty if node is None else f"The journal of {node} is empty.")
        return
    if discard:
        _discard(session, journals, yes=yes)
    elif export is not None:
        _export(session, journals, export.absolute())
    else:
        _list(session, journals)


def _list(session: Session, journals: list[_Journal]) -> None:
    count = conflicts = 0
    for source in journals:
        for rows in source.slices(_PATH):
            if session.as_json:
                documents = ({"node": source.name, **to_builtins(row)} for row in rows)
                sys.stdout.writelines(json.dumps(document) + "\n" for document in documents)
            else:
                cells = [(source.name, *cells_of(row)) for row in rows]
                print_table(("NODE", *COLUMNS), cells, folds="NOTE", has_header=not count)
            count += len(rows)
            conflicts += sum(row.conflict for row in rows)
    say(f"{counted(count, 'row')}, {counted(conflicts, 'conflict')}.")
    say("Nothing was changed. Next: --export DIR, or --discard.")


def _export(session: Session, journals: list[_Journal], directory: Path) -> None:
    epoch = session.status().epoch
    if apart := [source.name for source in journals if source.first.epoch != epoch]:
        message = f"the member that was asked is in another epoch than {listed(apart)}"
        raise Failure(REFUSED, "other_epoch", message, "First run `kvp2p leader rejoin`.")
    with session.client() as client:
        namespaces = client.namespaces(linearizable=True)
    taken = {name for namespace in namespaces for name in (namespace.id, namespace.title)}
    total = sum(source.first.journal_rows for source in journals)
    empty, unread = _other_journals(session, journals, epoch)
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if any(directory.iterdir()):
            usage(f"{directory} is not empty; choose a new directory")
        with exiting_on_signals(), open_spool() as spool:
            export = JournalExport(directory, spool, taken, has_all_journals=not unread)
            with count_progress("exporting", total) as advance:
                for source in (*journals, *empty):
                    left_at = Version(bytes.fromhex(source.first.left_at))
                    export.add_journal(source.exported_rows(advance), left_at)
            export.write()
    except OSError as error:
        raise not_written(directory, error) from error
    commands = [*export.commands, "# When you have all that you want:"]
    names = (shlex.quote(escaped(source.name)) for source in journals)
    commands += [f"# kvp2p leader journal {name} --discard" for name in names]
    if unread:
        say(
            f"Warning: the export lacks the writes of {listed(unread)}, so its files may bring "
            "back replaced or deleted values. Start and rejoin all members, or remove those that "
            "are gone. Then export all journals again. Until then, each command is a comment."
        )
    if session.as_json:
        print_json({"files": export.files, "commands": commands, "unread_members": unread})
    else:
        say(f"Wrote {counted(len(export.files), 'file')}. The cluster is unchanged. Next:")
        sys.stdout.writelines(f"{command}\n" for command in commands)


def _other_journals(
    session: Session, journals: list[_Journal], epoch: str
) -> tuple[list[_Journal], list[str]]:
    """Return the empty journals, and the names of the other members that may have lost writes."""
    exported = {source.node_id for source in journals}
    empty, unread = [], []
    for member in ask_members(session):
        if member.node_id in exported:
            continue
        status = member.status
        if status and status.epoch == epoch and status.bootstrapped and not status.journal_rows:
            empty.append(_Journal(session, member))
        else:
            unread.append(member.name)
    return empty, unread


def _discard(session: Session, journals: list[_Journal], *, yes: bool) -> None:
    rows = sum(source.first.journal_rows for source in journals)
    if rows and not yes:
        names = listed(source.name for source in journals)
        confirm(f"Drop {counted(rows, 'row')} of {names} for good?", "nothing was changed")
    for source in journals:
        source.forget()
    report(session, {"discarded": rows}, f"Dropped {counted(rows, 'row')}.")


class _Journal:
    """The journal of one member. `first` is the first step of its list."""

    def __init__(self, session: Session, member: MemberInfo) -> None:
        self.name = member.name
        self.node_id = member.node_id
        self._session = session_with(replace(session, timeout_s=STEP_TIMEOUT_S), member)
        self.first = self._session.ask(JournalStep, "GET", _PATH)

    def slices(self, path: str) -> Iterator[list[JournalRow]]:
        """Yield all rows that a route returns, a slice at a time."""
        query = ""
        has_more = True
        while has_more:
            step = self._session.ask(JournalStep, "GET", path + query)
            if (step.epoch, step.journal_rows) != (self.first.epoch, self.first.journal_rows):
                message = f"the journal of {self.name} has changed meanwhile"
                raise Failure(REFUSED, "changed_meanwhile", message, "Run the command again.")
            yield step.rows
            query = f"?after={step.upto}"
            has_more = step.more

    def exported_rows(self, advance: Callable[[], None]) -> Iterator[JournalRow]:
        """Yield all rows with their values. Call `advance` after each."""
        for rows in self.slices(f"{_PATH}/export"):
            for row in rows:
                yield row
                advance()

    def forget(self) -> None:
        """Remove the rows that `first` has counted, unless the member has left its epoch since."""
        document = DiscardRequest(epoch=self.first.epoch, upto=self.first.last)
        try:
            self._session.api("POST", f"{_PATH}/discard", document)
        except Failure as failure:
            if failure.status in (REFUSED, UNKNOWN):
                failure.advice = "A part may be done. It is safe to run the command again."
            raise


def _journals(session: Session, node: str | None) -> tuple[list[_Journal], bool]:
    """Return the journals that have rows, and whether all members that were asked have answered."""
    silent = []
    if node is not None:
        members = [find_member(session.members(), node)]
    else:
        results = ask_members(session)
        silent = [member for member in results if member.status is None]
        members = [member for member in results if member.status and member.status.journal_rows]
    for member in silent:
        say(f"The journal of {member.name} is unknown: {member.error}.")
    journals = [_Journal(session, member) for member in members]
    return [source for source in journals if source.first.journal_rows], not silent
