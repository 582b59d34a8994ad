"""Copies a namespace from Cloudflare: `kvp2p import --from-cloudflare`.

Cloudflare limits the rate of its API, so a copy may take hours, while the application goes on
writing there. So this is a resumable copy with a checkpoint, followed by a cut-over. A run lists
all keys, copies 100 at a time, and records its progress in a reserved key. At the cut-over, a last
run with `--replace` reads all keys again, and deletes those that are gone.

Decides: whether a run continues a pass (`pass_record.py` defines *pass* and *copy*), and when it
refuses to write. A pass with `--replace` is meant for the cut-over. It removes the record at its
end, so that a later run by mistake finds no copies, and is refused.
Keeps true:
* With `--replace`, only `--continue` skips keys, and only those of a pass with the same options.
* A run that skips keys says so at its start and its end, with the age of their values.
* Without `--overwrite`, a run stops when it finds a key that is no copy.
* A listed key that cannot be read stays as it is, and stops no other. If a second list has it and
  a second read fails too, the pass is not complete.
* Keys that Cloudflare does not list are deleted last, and only if all keys that could be read are
  stored, and if there is such a key.
* Lists of keys wait in a spool, and so do the values of one group [I9].
In and out: `import_from_cloudflare` prints the result, and raises Failure.
"""

from __future__ import annotations

import heapq
import time
from collections import Counter
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from itertools import groupby, islice
from pathlib import Path
from typing import TYPE_CHECKING

from kvp2p.client import KeyInfo, OutcomeUnknown, RequestFailed
from kvp2p.core.limits import BATCH_OPERATIONS_MAX
from kvp2p.schema.status.wording import counted, format_duration, format_time
from kvp2p.tools.bulk.formats.directory import SkippedKeys
from kvp2p.tools.bulk.from_cloudflare.pass_record import PassRecord, PassState
from kvp2p.tools.bulk.from_cloudflare.source import (
    CloudflareSource,
    ListedKey,
    open_source,
    unread_among,
    unreadable,
)
from kvp2p.tools.bulk.import_changes import ChangeKind, is_stored, kind_of
from kvp2p.tools.bulk.import_mark import ImportMark
from kvp2p.tools.bulk.import_run import ImportOptions, import_writes
from kvp2p.tools.bulk.old_values import history_bytes, require_way_back, save_old_values
from kvp2p.tools.bulk.reads import name_groups
from kvp2p.tools.bulk.spool import Spool, SpooledList, open_spool
from kvp2p.tools.bulk.writes import (
    RETRY_S,
    KeyWrite,
    Tally,
    WriteList,
    report_tally,
    say_first_keys,
    sorted_writes,
    write_all,
)
from kvp2p.tools.failures import REFUSED, Failure, interrupted, usage
from kvp2p.tools.output import confirm, escaped, say
from kvp2p.tools.reserved_keys import is_reserved
from kvp2p.tools.session import Session, failure_for
from kvp2p.tools.wait import PlannedWait, plan_wait

if TYPE_CHECKING:
    from kvp2p.client.client import Client


@dataclass(frozen=True, slots=True, kw_only=True)
class MoveOptions:
    """The options of a pass."""

    replaces: bool
    continues: bool
    overwrites: bool
    yes: bool
    parallel: int
    old_values_file: Path | None = None


@dataclass(slots=True)
class _Survey:
    """The names at Cloudflare compared with the stored ones."""

    listed: SpooledList[ListedKey]
    unread: SpooledList[ListedKey]  # those that a continued pass must still read
    unlisted: SpooledList[str]
    foreign_keys: SpooledList[str]
    stored: SpooledList[str]
    newest_version: str = ""
    stored_bytes: int = 0  # as the history counts them
    unlisted_bytes: int = 0


def _read_all(source: CloudflareSource, spool: Spool) -> Iterator[KeyWrite]:
    """Yield all keys with their values, as from a file, but not in order. This is for a dry run."""

    def read(keys: SpooledList[ListedKey]) -> Generator[KeyWrite, None, SpooledList[str]]:
        unread: SpooledList[str] = SpooledList(spool)
        for group in source.groups(keys):
            writes = source.read(group, spool)
            yield from (write for write in writes if write.value is not None)
            for name in unread_among(group, writes):
                unread.append(name)
        return unread

    existing, _ = source.settle((yield from read(source.list_keys(spool))), spool)
    if unread := (yield from read(existing)):
        raise unreadable(unread)


def import_from_cloudflare(
    session: Session,
    namespace: str,
    source_id: str,
    options: ImportOptions,
    *,
    is_exact: bool = False,
    continues: bool = False,
    overwrites: bool = False,
) -> None:
    """Copy the namespace with this id at Cloudflare. Its credentials come from the environment."""
    if options.is_dry_run and (continues or overwrites):
        usage("a dry run reads all keys, and writes none; remove --continue and --overwrite")
    if continues and not options.replaces:
        usage("--continue is only for --replace; without that, the same command continues")
    own_token = None if session.tokens.is_empty else session.current_tokens()[0].text
    with open_source(source_id, options.prefix, own_token, is_exact=is_exact) as source:
        wait = None if options.wait is None else plan_wait(session, namespace, options.wait)
        namespace = wait.namespace if wait else session.namespace_id(namespace)
        if options.is_dry_run:
            with open_spool() as spool:
                writes = WriteList(spool, sorted_writes(_read_all(source, spool), spool))
                import_writes(session, namespace, writes, spool, SkippedKeys(), options)
            return
        of_pass = MoveOptions(
            replaces=options.replaces,
            continues=continues,
            overwrites=overwrites,
            yes=options.yes,
            parallel=options.parallel,
            old_values_file=options.old_values_file,
        )
        _move(session, namespace, source, of_pass, wait)


def _move(
    session: Session,
    namespace: str,
    source: CloudflareSource,
    options: MoveOptions,
    wait: PlannedWait | None,
) -> None:
    """Begin or continue a pass into the namespace with this id."""
    with session.client(RETRY_S) as client, open_spool() as spool:
        run = _MoveRun(session, client, namespace, source, options)
        run.copy(*run.prepare(spool), spool)
    run.report(wait)


class _MoveRun:
    """The steps of a run, and its counts."""

    def __init__(
        self,
        session: Session,
        client: Client,
        namespace: str,
        source: CloudflareSource,
        options: MoveOptions,
    ) -> None:
        self._session = session
        self._client = client
        self._namespace = namespace
        self._source = source
        self._options = options
        self._record = PassRecord(client, namespace, source.namespace_id, source.prefix)
        self._mark = ImportMark(
            session, namespace, source.prefix, [self._record.key], replaces=options.replaces
        )
        self._is_marked = False
        self._tally = Tally(0)
        self._kinds: Counter[ChangeKind | None] = Counter()
        self._unchanged = self._gone = self._listed = self._read_before = 0
        self._continued = self._pass_to_continue()

    def _pass_to_continue(self) -> PassState | None:
        state, options = self._record.state, self._options
        if state is None or state.is_complete or not state.done:
            return None
        if state.is_exact != self._source.is_exact or options.replaces > state.replaces:
            say("The unfinished pass had other options, so all keys are read again.")
            return None
        if options.replaces and not options.continues:
            say(
                f"All keys are read again. To continue the pass of {_age_of(state)} instead, "
                "press Ctrl-C, and add --continue."
            )
            return None
        return state

    def prepare(self, spool: Spool) -> tuple[SpooledList[ListedKey], Iterable[str]]:
        """Ask all questions, and store the record. Return the keys to read and to delete."""
        source, options = self._source, self._options
        survey = self._survey(spool)
        self._listed = len(survey.listed)
        say(f"Cloudflare lists {counted(self._listed, 'key')}.")
        if count := len(survey.foreign_keys):
            say(f"This namespace has {counted(count, 'key')} that may be newer than Cloudflare's:")
            say_first_keys(survey.foreign_keys, count)
            if not options.overwrites:
                raise _in_use("nothing was imported, because the namespace may be in use")
            self._continued = None
        # A copy that is overwritten has only a value that Cloudflare itself has replaced.
        old_bytes = survey.unlisted_bytes if options.replaces else 0
        require_way_back(
            self._client.find_namespace(self._namespace),
            survey.stored_bytes if survey.foreign_keys else old_bytes,
            options.old_values_file,
        )
        if options.replaces and (count := len(survey.unlisted)):
            if not survey.listed:
                message = "nothing was imported, because --replace would delete all keys"
                raise Failure(REFUSED, "refused", message, "Check the id, and --prefix.")
            say(f"--replace deletes {counted(count, 'key')} that Cloudflare does not list:")
            say_first_keys(survey.unlisted, count)
            if not options.yes:
                confirm("Import from Cloudflare, and delete these keys?", "nothing was imported")
        save_old_values(self._session, self._namespace, survey.stored, options.old_values_file)
        earlier = self._continued
        self._record.store(
            PassState(
                began_ms=earlier.began_ms if earlier else time.time_ns() // 1_000_000,
                replaces=options.replaces,
                is_exact=source.is_exact,
                done=earlier.done if earlier else "",
                unread=earlier.unread if earlier else (),
                accepted=survey.newest_version,
            )
        )
        keys = survey.unread if earlier else survey.listed
        self._read_before = self._listed - len(keys)
        if earlier:
            say(f"Continuing the pass of {_age_of(earlier)}, with {counted(len(keys), 'key')}.")
        return keys, survey.unlisted if options.replaces else ()

    def _survey(self, spool: Spool) -> _Survey:
        listed = self._source.list_keys(spool)
        survey = _Survey(
            listed, SpooledList(spool), SpooledList(spool), SpooledList(spool), SpooledList(spool)
        )
        stored = self._client.list(
            self._namespace, self._source.prefix, values=True, linearizable=True
        )
        both: Iterable[ListedKey | KeyInfo] = heapq.merge(listed, stored, key=_name_of)
        for name, found in groupby(both, _name_of):
            first, *others = found
            if is_reserved(name):
                continue
            if isinstance(key := others[0] if others else first, KeyInfo):
                survey.newest_version = max(survey.newest_version, key.version)
                survey.stored.append(name)
                survey.stored_bytes += history_bytes(name, key)
                if not self._record.is_copy(key):
                    survey.foreign_keys.append(name)
            if isinstance(first, KeyInfo):
                survey.unlisted.append(name)
                survey.unlisted_bytes += history_bytes(name, first)
            elif not (others and self._continued and self._continued.has_read(name)):
                survey.unread.append(first)
        return survey

    def copy(self, keys: SpooledList[ListedKey], unlisted: Iterable[str], spool: Spool) -> None:
        """Copy the keys, and delete the unlisted ones. Record a failure in the tally."""
        tally = self._tally
        try:
            self._complete(keys, unlisted, spool)
        except Failure as failure:
            tally.cut_short = failure
        except (RequestFailed, OutcomeUnknown) as error:
            tally.cut_short = failure_for(error)
        except KeyboardInterrupt:
            tally.cut_short = interrupted()
        self._mark.end(tally)
        if self._options.replaces and self._is_well():
            self._record.remove()

    def _complete(
        self, keys: SpooledList[ListedKey], unlisted: Iterable[str], spool: Spool
    ) -> None:
        doubtful: SpooledList[str] = SpooledList(spool)
        unread: SpooledList[str] = SpooledList(spool)
        if not self._copy_keys(keys, doubtful):
            return
        existing, gone = self._source.settle(doubtful, spool)
        self._gone += len(gone)
        if not self._copy_keys(existing, unread):
            return
        deleted = heapq.merge(unlisted, gone) if self._options.replaces else iter(())
        if self._gone + len(unread) < self._listed:
            if not self._delete(deleted):
                return
        elif not unread and any(map(self._exists, deleted)):
            message = "Cloudflare has returned no value, so --replace would delete all keys"
            raise Failure(REFUSED, "refused", message, "Check the id, and --prefix.")
        if unread:
            raise unreadable(unread)
        self._record.update(is_complete=True)

    def _exists(self, name: str) -> bool:
        found = self._client.get_many(
            self._namespace, [name], large_values=False, linearizable=True
        )
        return name in found

    def _copy_keys(self, keys: SpooledList[ListedKey], unread: SpooledList[str]) -> bool:
        """Return whether all that was read is stored. Add the other keys to `unread`."""
        with closing(self._source.groups(keys)) as groups:
            for group in groups:
                with open_spool() as spool:
                    writes = self._source.read(group, spool)
                    failed = unread_among(group, writes)
                    self._gone += sum(write.value is None for write in writes)
                    if not self._options.replaces:
                        writes = [write for write in writes if write.value is not None]
                    if not self._write(writes, spool):
                        return False
                self._record.advance(group[-1][0], failed)
                for name in failed:
                    unread.append(name)
        return True

    def _delete(self, names: Iterable[str]) -> bool:
        deletes = map(KeyWrite, names)
        with open_spool() as spool:
            while group := list(islice(deletes, BATCH_OPERATIONS_MAX)):
                if not self._write(group, spool):
                    return False
        return True

    def _write(self, writes: list[KeyWrite], spool: Spool) -> bool:
        """Send those of the sorted writes that change something. Return whether all are stored."""
        changes = list(self._changes_among(writes))
        if not changes:
            return True
        if not self._is_marked:
            self._mark.put()
            self._is_marked = True
        if puts := [write.key for write, _ in changes if write.value is not None]:
            self._record.update(writing=(puts[0], puts[-1]))
        writes = [write for write, _ in changes]
        parallel = self._options.parallel
        self._tally.add(
            write_all(self._session, self._namespace, writes, spool, parallel, is_shown=False)
        )
        self._kinds.update(kind for _, kind in changes)
        return self._is_well()

    def _changes_among(
        self, writes: list[KeyWrite]
    ) -> Iterator[tuple[KeyWrite, ChangeKind | None]]:
        by_name = {write.key: write for write in writes}
        for names in name_groups(by_name):
            found = self._client.get_many(
                self._namespace, names, large_values=False, linearizable=True
            )
            for name in names:
                write, key = by_name[name], found.get(name)
                if key is None:
                    if write.value is not None:
                        yield write, kind_of(write, exists=False)
                elif not (self._options.overwrites or self._record.is_copy(key)):
                    raise _in_use(f"another program has just written the key {escaped(name)}")
                elif is_stored([self._client], self._namespace, write, key):
                    self._unchanged += 1
                else:
                    replaces = self._options.replaces and write.value is not None
                    write = write._replace(replaces=replaces)
                    yield write, kind_of(write, exists=True)

    def _is_well(self) -> bool:
        return self._tally.cut_short is None and not self._tally.failed

    def report(self, wait: PlannedWait | None) -> None:
        """Print the result. Raises Failure unless the pass is complete."""
        source, kinds, tally = self._source, self._kinds, self._tally
        calls = counted(source.api.calls, "call")
        say(f"Read {source.keys_read} of {counted(self._listed, 'key')} in {calls}.")
        if self._is_well():
            say(
                f"Created: {kinds['create']}, overwritten: {kinds['overwrite']}, "
                f"deleted: {kinds['delete']}, unchanged: {self._unchanged}."
            )
        if self._gone:
            say(f"Expired or deleted at Cloudflare since the list: {self._gone}")
        if self._continued:
            say(
                f"Not read again: {counted(self._read_before, 'key')}. They lack the changes at "
                f"Cloudflare since an earlier run of the pass of {_age_of(self._continued)}."
            )
        if self._is_well() and not self._options.replaces:
            say(
                "For the cut-over, stop the writes at Cloudflare, and run this command with "
                f"--replace. That reads all keys again, and removes {escaped(self._record.key)}."
            )
        counts: dict[str, object] = {
            **{kind: kinds[kind] for kind in ("create", "overwrite", "delete")},
            "unchanged": self._unchanged,
            "listed": self._listed,
            "read_before": self._read_before,
            "gone": self._gone,
            "calls": source.api.calls,
            **(tally.cut_short.document if tally.cut_short else {}),
        }
        how = " with --continue" if self._options.replaces else ""
        advice = f"Run the command again{how} for the other keys."
        if tally.refused and tally.cut_short is None:
            advice = f"A pass does not skip a refused key, so remove the cause. {advice}"
        if (failure := tally.cut_short) is not None and not tally.begun:
            advice = f"{failure.advice} {advice}".strip()
            raise Failure(failure.status, failure.code, failure.message, advice, counts)
        report_tally(self._session, tally, "import", advice, counts, wait)


def _name_of(key: ListedKey | KeyInfo) -> str:
    return key.name if isinstance(key, KeyInfo) else key[0]


def _age_of(state: PassState) -> str:
    age_ms = max(time.time_ns() // 1_000_000 - state.began_ms, 0)
    return f"{format_time(state.began_ms)} ({format_duration(age_ms)} ago)"


def _in_use(message: str) -> Failure:
    advice = (
        "The import would undo what programs have written or deleted here, for example after the "
        "cut-over. If Cloudflare's data should win, add --overwrite."
    )
    return Failure(REFUSED, "namespace_in_use", message, advice)
