"""`kvp2p outbox`: list, export, retry and drop the queued writes of an edge.

Keeps true: a command says so if its token does not see all writes, and an export never passes
for whole if it is not. `retry` queues the writes in their old order, and stops at the first
failure. `retry` and `drop` check all ids before they begin.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from typing import Annotated, Final, Literal

from kvp2p.atomic_file import replace_atomically
from kvp2p.cli.options.files import Output, path_only
from kvp2p.cli.options.local_node import ExaminedKey, absolute_key_file
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Yes, with_session
from kvp2p.client import OutboxPage, QueuedWrite
from kvp2p.extras import require_extra
from kvp2p.schema.outbox_documents import OutboxExport, export_of
from kvp2p.schema.status.edges import format_outbox
from kvp2p.schema.status.wording import counted, format_time
from kvp2p.tools.failures import DAMAGED, REFUSED, Failure, not_written, refused, usage
from kvp2p.tools.output import confirm, count_progress, escaped, print_json, print_table, say
from kvp2p.tools.session import Session, report
from kvp2p.tools.standard_streams import DASH, utf8_text

_RETRY_S: Final = 2  # guess. With it, a command also waits for the rate of its token
_State = Annotated[
    Literal["waiting", "rejected", "unknown"] | None, Option(help="Only the writes in this state.")
]
_Ids = Annotated[
    list[str] | None, Argument(metavar="ID", help="Id of a write, from `kvp2p outbox list`.")
]
_Rejected = Annotated[bool, Option("--rejected", help="All rejected writes, in place of ID.")]


@with_session
def list_writes(
    session: Session,
    state: Annotated[
        Literal["waiting", "applied", "rejected", "unknown"] | None,
        Option(help="Only the writes in this state."),
    ] = None,
    namespace: Annotated[
        str, Option(metavar="NAMESPACE", help="Only the writes to this namespace.")
    ] = "",
    prefix: Annotated[
        str, Option(metavar="TEXT", help="Only the writes with a key that begins with this.")
    ] = "",
) -> None:
    """List the queued writes that reads at an edge do not show, oldest first.

    STATE  waiting: the edge sends it when it can
           applied: it is committed. With --state, you get all that the edge keeps
           rejected: the leader has refused it for good; REASON says why
           unknown: it may have been applied

    A token sees the writes that it has queued, and those whose keys it may read and write.

    Examples:
      kvp2p outbox list --state rejected
      kvp2p outbox list --state applied --namespace orders --prefix till-1/
    """
    found = _fetch(session, state, namespace, prefix)
    if session.as_json:
        print_json({"edge": found.edge, "summary": found.summary, "writes": found.writes})
        return
    columns = ("ID", "STATE", "QUEUED", "NAMESPACE", "WRITE", "REASON")
    print_table(columns, map(_row, found.writes), folds="REASON")
    rest = "no write waits or has failed" if found.writes else "empty"
    say(f"The outbox of {found.edge}: {format_outbox(found.summary) or rest}.")


@with_session
def export(
    session: Session,
    state: _State = None,
    directory: Annotated[
        Path | None,
        Option("--dir", "-d", parser=path_only, metavar="DIR", help="Read this data directory."),
    ] = None,
    master_key: ExaminedKey = None,
    output: Output = None,
) -> None:
    """Print the outbox as JSON, with the applied writes that it keeps. Nothing is removed.

    `kvp2p outbox import` sends the file to the cluster. Do not send its writes by hand: the leader
    may have applied a waiting or an unknown write already.

    Without --state, the token must see all waiting and failed writes.
    With --dir, the command needs no token, and gets all writes. The edge may be running or not.
    If not, the disk may be full, read-only or damaged. If damage has destroyed writes, the
    command prints the others, and exits with 1.
    The directory may come from another machine: the command runs nothing that it names.

    Examples:
      kvp2p outbox export --output outbox.json
      kvp2p outbox export --dir ./till-1 --output outbox.json
      kvp2p outbox export --dir /mnt/returned/till-2 --master-key file:till-2.key
    """
    if directory is None:
        if master_key is not None:
            usage("--master-key is only for --dir; a running edge already has its key")
        found, damaged = _fetch_export(session, state), 0
    else:
        found, damaged = _read_store(directory, absolute_key_file(master_key))
    if state is not None:
        found.applied = []
        found.writes = [write for write in found.writes if write.state == state]
    if output is None or output == DASH:
        print_json(found)
    else:
        _save(found, output)
    if found.origin is None and found.writes:
        say("Warning: this export lacks the key of the edge, so its import may need --site.")
    if not session.as_json:
        applied = f", and {len(found.applied)} applied" if found.applied else ""
        say(f"Exported {counted(len(found.writes), 'write')} of {found.edge}{applied}.")
    if damaged:
        say(f"The export lacks {counted(damaged, 'write')} that damage has destroyed.")
        raise SystemExit(DAMAGED)


def _save(found: OutboxExport, output: Path) -> None:
    try:
        with replace_atomically(output) as raw, redirect_stdout(utf8_text(raw)) as stream:
            print_json(found)
            stream.detach()
    except OSError as error:
        raise not_written(output, error) from error


@with_session
def retry(
    session: Session, ids: _Ids = None, rejected: _Rejected = False, yes: Yes = False
) -> None:
    """Queue rejected or unknown writes again, in their old order, and print their new ids.

    They keep their conditions, and follow the waiting writes. For an unknown write, the command
    asks first: it may have been applied, so check its keys.

    Example:
      kvp2p outbox retry --rejected
    """
    states = _choose(session, ids, rejected=rejected)
    chosen = list(states)
    if (unknown := list(states.values()).count("unknown")) and not yes:
        question = f"{counted(unknown, 'write')} may have been applied, and would count twice."
        confirm(f"{question} Retry all the same?", "nothing was retried")
    done: list[object] = []
    with (
        _counted_on_failure("retried", done, chosen),
        session.client(_RETRY_S) as client,
        count_progress("retrying", len(chosen)) as advance,
    ):
        new_ids = []
        for write_id in chosen:
            new_ids.append(client.retry_queued(write_id).id)
            done.append({"id": write_id, "new_id": new_ids[-1]})
            advance()
    if not session.as_json:
        sys.stdout.write("".join(f"{escaped(new_id)}\n" for new_id in new_ids))
    report(session, {"retried": done}, f"Queued {counted(len(done), 'write')} again.")


@with_session
def drop(session: Session, ids: _Ids = None, rejected: _Rejected = False, yes: Yes = False) -> None:
    """Remove rejected or unknown writes for good. `kvp2p outbox export` can save them first.

    Example:
      kvp2p outbox drop --rejected
    """
    chosen = list(_choose(session, ids, rejected=rejected))
    if chosen and not yes:
        confirm(f"Drop {counted(len(chosen), 'write')} for good?", "nothing was dropped")
    done: list[object] = []
    with (
        _counted_on_failure("dropped", done, chosen),
        session.client(_RETRY_S) as client,
        count_progress("dropping", len(chosen)) as advance,
    ):
        for write_id in chosen:
            client.drop_queued(write_id)
            done.append(write_id)
            advance()
    report(session, {"dropped": done}, f"Dropped {counted(len(done), 'write')}.")


def _fetch(
    session: Session,
    state: str | None,
    namespace: str = "",
    prefix: str = "",
    *,
    needs_all: bool = False,
) -> OutboxPage:
    """Return the writes in a state as one page.

    This reads all waiting and failed writes, because the summary does not count the rejected ones
    by themselves. It does not count applied ones, nor those with a prefix.
    """
    asked = state if state == "applied" else None
    with session.client(_RETRY_S) as client:
        pages = list(client.outbox(state=asked, namespace=namespace, prefix=prefix))
    found = pages[-1]
    writes = [write for page in pages for write in page.writes]
    # Writes come and go between the pages, so only the lowest count must have been seen.
    total = min(page.summary.waiting + page.summary.failed for page in pages)
    seen = sum(write.state != "applied" for write in writes)
    if seen < total and not (asked or namespace or prefix):
        lack = f"this token sees only {seen} of {counted(total, 'write')}"
        advice = f"For all, run `kvp2p outbox export --dir DIR` on the machine of {found.edge}."
        if needs_all:
            raise Failure(REFUSED, "forbidden", f"{lack}; nothing was exported", advice)
        say(f"Warning: {lack}. {advice}")
    if len(session.urls) > 1:
        say(f"This concerns only {found.edge}. For another edge, name it with --url.")
    found.writes = [write for write in writes if state in (None, write.state)]
    return found


def _fetch_export(session: Session, state: str | None) -> OutboxExport:
    """Read the applied writes last. So a write that is applied meanwhile is not left out."""
    found = _fetch(session, state, needs_all=state is None)
    writes = {write.id: write for write in found.writes}
    if state is None:
        with session.client(_RETRY_S) as client:
            for page in client.outbox(state="applied"):
                if page.edge != found.edge:
                    raise refused("changed_meanwhile", f"{page.edge} answered for {found.edge}")
                writes |= {write.id: write for write in page.writes}
    return export_of(found.edge, found.origin, [writes[write] for write in sorted(writes)])


def _read_store(directory: Path, master_key: str | None) -> tuple[OutboxExport, int]:
    """Return the export of a directory, and the number of its damaged writes."""
    require_extra("server", "an export from a data directory")
    from kvp2p.runtime.outbox_rescue import rescue_outbox
    from kvp2p.store.own_directory import examining

    with examining(directory, master_key):
        rescued = rescue_outbox(directory)
    if rescued is None:
        usage(f"{directory} is the directory of a member, and only edges have an outbox")
    return rescued


def _row(write: QueuedWrite) -> tuple[str, ...]:
    first = "".join(f"{operation['op']} {operation['key']}" for operation in write.operations[:1])
    more = len(write.operations[1:])
    return (
        write.id,
        write.state,
        format_time(write.queued_at_ms) if write.queued_at_ms else "-",
        write.namespace or "-",
        f"{first} and {more} more" if more else first or "-",
        f"{write.code}: {write.message}" if write.code else "-",
    )


def _choose(session: Session, ids: list[str] | None, *, rejected: bool) -> dict[str, str]:
    """Return the ids and states of the failed writes that the arguments name, oldest first."""
    if bool(ids) == rejected:
        usage("either name some ids, or use --rejected")
    if not ids:
        return {write.id: write.state for write in _fetch(session, "rejected").writes}
    states = {}
    with session.client(_RETRY_S) as client:
        for write in map(client.queued_write, sorted(set(ids))):
            states[write.id] = write.state
            if write.state in ("waiting", "applied"):
                message = f"the write {write.id} is {write.state}, not rejected or unknown"
                raise refused("write_not_failed", f"{message}; nothing was changed")
    return states


@contextmanager
def _counted_on_failure(verb: str, done: list[object], chosen: list[str]) -> Iterator[None]:
    """Let a Failure say how far the command has got."""
    try:
        yield
    except Failure as failure:
        if len(done) == len(chosen):
            raise
        failure.message += f". Before that, {len(done)} of {len(chosen)} writes were {verb}"
        failure.advice = (
            f"It stopped at the write {chosen[len(done)]}. If that fails again, export and drop "
            "it. `kvp2p outbox list` shows the others."
        )
        failure.document[verb] = done
        raise
