"""`kvp2p leader journal`: list, merge or discard the rows that nodes lost with an epoch.

Decides: which row wins if several journals have a key. The nodes cannot decide that: a merged row
gets a new stamp, and would then win against a newer row of the next journal.
Keeps true: a merged row leaves the journal only after its result was printed.
In and out: one request for each slice of a journal (see `http/api/admin/journal.py`).
"""

from __future__ import annotations

import json
import sys
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Annotated, Final, NamedTuple, TypeVar

import typer
from msgspec import structs, to_builtins

from kvp2p.cli.failures import REFUSED, UNKNOWN, Failure, usage
from kvp2p.cli.nodes import ask_members, find_member, session_with
from kvp2p.cli.output import confirm, print_table, say
from kvp2p.cli.session import Session, Yes, report, with_session
from kvp2p.cli.standard_streams import finish_output
from kvp2p.client.admin_documents import JournalRow, JournalStep, MemberInfo
from kvp2p.client.status.wording import counted, listed

STEP_TIMEOUT_S: Final = 120.0  # a step may write a value of 25 MiB, and some smaller ones
T = TypeVar("T")
_PATH: Final = "/leader/journal"
_COLUMNS: Final = ("NODE", "TIME", "NAMESPACE", "KEY", "WRITE", "RESULT")


@with_session
def journal(
    session: Session,
    node: Annotated[str | None, typer.Argument(help="Only the journal of this node.")] = None,
    merge: Annotated[bool, typer.Option("--merge", help="Write the rows again.")] = False,
    include_old: Annotated[
        bool, typer.Option("--include-old", help="With --merge: also those that are too old.")
    ] = False,
    discard: Annotated[bool, typer.Option("--discard", help="Drop the rows.")] = False,
    yes: Yes = False,
) -> None:
    """List, merge or discard the rows that nodes lost when they changed their epoch.

    The list shows what --merge would do. It compares the time of each write with that of the
    key's last write in the cluster, and the later one wins. Then it empties the journal. It
    merges each key by itself, so it may merge only a part of an atomic write.

    wins        --merge writes it again, with its metadata and expiry, and prints "merged"
    present     the cluster has it already
    superseded  a journal has a newer write of the key, or the same one
    lost        the cluster has a newer write, or the namespace is deleted
    too old     one of the epochs may have deleted the key, and has forgotten when
    expired     the value has expired
    incomplete  the node never had all parts of this large value
    not merged  tokens, members, settings, deletes of namespaces: repeat these by hand

    If --merge is interrupted, run it again. --json prints one line for each row.

    Examples:
      kvp2p leader journal
      kvp2p leader journal --merge > merged.tsv
      kvp2p leader journal n1 --discard
    """
    if merge and discard:
        usage("use either --merge or --discard")
    if include_old and not merge:
        usage("--include-old needs --merge")
    journals, are_all = _journals(session, node)
    if not journals and not discard:
        empty = "No journal has rows." if are_all else "No other journal has rows."
        say(empty if node is None else f"The journal of {node} is empty.")
        return
    rows = sum(one.first.journal_rows for one in journals)
    if rows and (merge or discard) and not yes:
        what = f"{counted(rows, 'row')} of {listed(one.name for one in journals)}"
        confirm(
            f"Drop {what} for good?" if discard else f"Merge {what}, and drop those that lose?",
            "nothing was changed",
        )
    if discard:
        for one in journals:
            one.forget(one.first.last, one.first.epoch)
        report(session, {"discarded": rows}, f"Dropped {counted(rows, 'row')}.")
        return
    printer = _Printer(as_json=session.as_json)
    winners = _Winners(journals)
    for one in journals:
        for step in one.merge(winners, include_old=include_old) if merge else one.steps():
            printer.print_rows(one.name, [winners.judged(one, row) for row in step.rows])
    results = ", ".join(f"{count} {_words(name)}" for name, count in printer.results.items())
    say(f"{counted(printer.results.total(), 'row')}: {results}.")
    if not merge:
        say("Nothing was changed. Next: --merge, or --discard.")


class _Journal:
    """The journal of one node. `first` is the first step of its list."""

    def __init__(self, session: Session, member: MemberInfo) -> None:
        self.name = member.name
        self._session = session_with(replace(session, timeout_s=STEP_TIMEOUT_S), member)
        self.first = self._session.ask(JournalStep, "GET", _PATH)

    def steps(self) -> Iterator[JournalStep]:
        """Yield the steps of the list."""
        yield (step := self.first)
        while step.more:
            yield (step := self._session.ask(JournalStep, "GET", f"{_PATH}?after={step.upto}"))

    def merge(self, winners: _Winners, *, include_old: bool) -> Iterator[JournalStep]:
        """Yield the steps of a merge. The rows of a step are removed when the caller goes on."""
        has_more = True
        while has_more:
            rows = self._session.ask(JournalStep, "GET", _PATH).rows if winners.has_rivals else ()
            skip = [row.id for row in rows if winners.rival(self, row)]
            step = self._post(JournalStep, "merge", {"include_old": include_old, "skip": skip})
            yield step
            if step.rows:
                self.forget(step.upto, step.epoch)
            has_more = step.more

    def forget(self, upto: str, epoch: str) -> None:
        """Remove the rows up to a version, unless the node has left the epoch."""
        self._post(object, "forget", {"upto": upto, "epoch": epoch})

    def _post(self, kind: type[T], action: str, document: object) -> T:
        try:
            return self._session.ask(kind, "POST", f"{_PATH}/{action}", document)
        except Failure as failure:
            if failure.status in (REFUSED, UNKNOWN):
                failure.advice = "A part may be done. It is safe to run the command again."
            raise


def _journals(session: Session, node: str | None) -> tuple[list[_Journal], bool]:
    """Return the journals that have rows, and whether all nodes that were asked have answered."""
    silent = []
    if node is not None:
        members = [find_member(session.members(), node)]
    else:
        results = ask_members(session)
        silent = [one for one in results if one.status is None]
        members = [one for one in results if one.status and one.status.journal_rows]
    for one in silent:
        say(f"The journal of {one.name} is unknown: {one.error}.")
    journals = [_Journal(session, one) for one in members]
    return [one for one in journals if one.first.journal_rows], not silent


class _Winner(NamedTuple):
    rank: tuple[str, bool]
    journal: _Journal
    is_deleted: bool  # a delete of something that the cluster lacks, too


class _Winners:
    """The newest row of each key in several journals. With one journal, it reads nothing."""

    def __init__(self, journals: list[_Journal]) -> None:
        self.has_rivals = len(journals) > 1
        self._winners: dict[tuple[str | None, str | None], _Winner] = {}
        for one in journals if self.has_rivals else ():
            say(f"Reading the journal of {one.name}.")
            for row in (row for step in one.steps() for row in step.rows):
                # The digits 8 to 24 of a version are its stamp.
                rank = (row.version[8:24], row.result != "incomplete")
                key = (row.namespace_id, row.key)
                if key not in self._winners or self._winners[key].rank < rank:
                    is_deleted = row.deleted and row.result == "present"
                    self._winners[key] = _Winner(rank, one, is_deleted)

    def rival(self, journal: _Journal, row: JournalRow) -> _Journal | None:
        """Return another journal that supersedes a row, or has deleted its namespace."""
        namespace = self._winners.get((row.namespace_id, None))
        winner = self._winners.get((row.namespace_id, row.key))
        if namespace is not None and namespace.is_deleted:
            winner = namespace
        return None if winner is None or winner.journal is journal else winner.journal

    def judged(self, journal: _Journal, row: JournalRow) -> JournalRow:
        """Return a row with the result that it has among all journals."""
        rival = self.rival(journal, row)
        if rival is None:
            return row
        return structs.replace(row, result="superseded", reason=f"see the journal of {rival.name}")


class _Printer:
    """Prints rows as they arrive, and counts their results."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self.results: Counter[str] = Counter()

    def print_rows(self, name: str, rows: list[JournalRow]) -> None:
        """Print rows of a node. Raises NotPrinted if they could not be written."""
        if self._as_json:
            sys.stdout.writelines(
                json.dumps({"node": name, **to_builtins(one)}) + "\n" for one in rows
            )
        elif rows:
            cells = [(name, *_cells(one)) for one in rows]
            print_table(_COLUMNS, cells, folds="RESULT", has_header=not self.results)
        finish_output()
        self.results.update(one.result for one in rows)


def _cells(row: JournalRow) -> tuple[str, ...]:
    return (
        time.strftime("%Y-%m-%d %H:%M:%SZ", time.gmtime(row.time_ms // 1_000)),
        row.namespace or (row.namespace_id or "")[:8] or "(cluster)",
        row.key or "(the namespace)",
        "delete" if row.deleted else "put",
        _words(row.result) + (f": {row.reason}" if row.reason else ""),
    )


def _words(result: str) -> str:
    return result.replace("_", " ")
