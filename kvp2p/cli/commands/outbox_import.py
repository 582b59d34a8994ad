"""`kvp2p outbox import`: send the export of an edge's outbox through a member.

Keeps true: nothing is sent before a member has checked the whole file. The exit code is 0 only if
each write of the file is in the cluster, and no earlier one is missing.
In and out: the file may come from a tampered disk. `http/api/admin/outbox_import.py` checks it.
"""

import json
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Final
from urllib.parse import quote

import msgspec
from msgspec import structs

from kvp2p.cli.options.files import file_or_dash
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import with_session
from kvp2p.core.ids import ID_BYTES
from kvp2p.core.limits import BATCH_BODY_BYTES_MAX, OUTBOX_BATCH_WRITES_MAX
from kvp2p.schema.admin_requests import ExportedWriteRequest, OutboxImportRequest
from kvp2p.schema.outbox_documents import (
    ImportedWrite,
    OutboxExport,
    OutboxImportResult,
    OutboxOrigin,
    QueuedWrite,
)
from kvp2p.schema.status.lost_edges import KEEP_EXPORT_NOTE
from kvp2p.schema.status.wording import counted
from kvp2p.tools.failures import REFUSED, UNKNOWN, Failure, refused, usage
from kvp2p.tools.output import count_progress, escaped, print_table, say
from kvp2p.tools.session import Session, report
from kvp2p.tools.standard_streams import open_input

_RESULTS: Final = {
    "applied": "applied now",
    "already_applied": "already applied",
    "rejected": "rejected",
    "unknown": "cannot be judged",
    "waiting": "still waiting",
}
_PROBLEMS_MAX: Final = 10  # that are printed
_AGAIN: Final = "It is safe to run the command again."


@with_session
def import_writes(
    session: Session,
    edge: Annotated[str, Argument(help="Name of the edge. It may be removed or replaced.")],
    file: Annotated[
        Path,
        Argument(parser=file_or_dash, metavar="FILE", help="Its `outbox export`; - is stdin."),
    ],
    site: Annotated[
        str | None,
        Option("--site", metavar="SITE", help="Its site, if the cluster does not know the edge."),
    ] = None,
    by_title: Annotated[
        bool, Option("--by-title", help="Write to the namespaces that have the titles now.")
    ] = False,
    force: Annotated[
        bool, Option("--force", help="Go on although writes are missing, or will be rejected.")
    ] = False,
) -> None:
    """Send the export of an edge's outbox to the cluster. Run this at a member.

    It sends the waiting writes, and the applied ones that a new epoch has lost. It sends them by
    their ids, so you can repeat it, and no write counts twice. They get only the rights of the
    edge's site, and can overwrite newer values. Rejected and unknown writes are not sent.

    It sends nothing if a right, a namespace or an earlier write is missing. After --force, no
    later import can apply these writes. The exit code is 0 only if the whole file is in,
    and no write is missing.

    An export of kvp2p 0.2 lacks the key of its edge. It needs --site if the cluster knows none
    of its writes. The cluster then cannot judge whether it has applied them before.

    Examples:
      kvp2p outbox import till-1 outbox.json
      kvp2p outbox import till-9 outbox.json --site berlin
    """
    export = _read_export(file, edge)
    writes = sorted([*export.applied, *export.writes], key=lambda write: write.id)
    path = f"/edges/{quote(edge, safe='')}/import"
    origin, caveats = export.origin, list[str]()
    if origin is None:
        origin, caveats = _find_origin(session, path, writes, site, file)
    common = OutboxImportRequest(
        public_key=origin.public_key,
        cluster_id=origin.cluster_id or None,
        contact_ms=origin.contact_ms,
        store_format=origin.store_format,
        site=site,
        by_title=by_title,
        force=force,
    )
    requests = list(_requests(common, writes, file))
    checks = [structs.replace(request, dry_run=True) for request in requests]
    checked = list(_send(session, path, checks, "checking"))
    missing = sum(check.missing for check in checked)
    caveats += [caveat for check in checked for caveat in check.caveats]
    caveats = list(dict.fromkeys(caveats))
    for caveat in caveats:
        say(f"Warning: {escaped(caveat)}.")
    _require_sound(checked, missing, force=force)
    try:
        answers = list(_send(session, path, requests, "importing"))
    except Failure as failure:
        failure.advice = f"A part may be done. {_AGAIN}"
        raise
    _report(session, edge, writes, answers, missing=missing, caveats=caveats)


def _read_export(file: Path, edge: str) -> OutboxExport:
    with open_input(file) as stream:
        try:
            # Metadata may have half a surrogate pair, which the decoder of msgspec refuses.
            export = msgspec.convert(json.loads(stream.read()), OutboxExport)
        except (ValueError, RecursionError) as error:
            usage(f"{file} is not the output of `kvp2p outbox export`: {error}")
    if export.edge != edge:
        usage(f"{file} is the export of {export.edge[:80]!r}, not of {edge}; nothing was sent")
    return export


def _find_origin(
    session: Session, path: str, writes: list[QueuedWrite], site: str | None, file: Path
) -> tuple[OutboxOrigin, list[str]]:
    """Ask a member which edge has written an export without an origin. Also return the caveats.

    The member recognizes the edge by a session, which is the first part of an id. So one request
    has an id of each session, and all parts of the file then count for the same edge.
    """
    last_ids = {write.id[: 2 * ID_BYTES]: write.id for write in writes}
    samples = [QueuedWrite(id=last, state="unknown") for last in last_ids.values()]
    question = next(_requests(OutboxImportRequest(site=site, dry_run=True), samples, file))
    answer = session.ask(OutboxImportResult, "POST", path, question)
    if answer.origin is None:
        raise refused("refused", f"the member has not found the edge of {file}; nothing was sent")
    return answer.origin, answer.caveats


def _requests(
    common: OutboxImportRequest, writes: list[QueuedWrite], file: Path
) -> Iterator[OutboxImportRequest]:
    """Yield requests that have all writes. Even an empty export gets one, to check its edge."""
    some: list[ExportedWriteRequest] = []
    size, after = 0, None
    for write in writes:
        fields = msgspec.to_builtins(write)
        known = {
            name: fields[name] for name in fields.keys() & ExportedWriteRequest.__struct_fields__
        }
        write_bytes = len(json.dumps(known))
        if some and (
            size + write_bytes > BATCH_BODY_BYTES_MAX or len(some) == OUTBOX_BATCH_WRITES_MAX
        ):
            yield structs.replace(common, after=after, writes=some)
            some, size, after = [], 0, some[-1].id
        try:
            some.append(msgspec.convert(known, ExportedWriteRequest))
        except msgspec.ValidationError as error:
            usage(f"the write {write.id[:80]!r} in {file} is invalid: {error}; nothing was sent")
        size += write_bytes
    yield structs.replace(common, after=after, writes=some)


def _send(
    session: Session, path: str, requests: list[OutboxImportRequest], word: str
) -> Iterator[OutboxImportResult]:
    """Yield the answers, up to the first one whose writes have to wait."""
    with count_progress(word, sum(len(request.writes) for request in requests)) as advance:
        for request in requests:
            answer = session.ask(OutboxImportResult, "POST", path, request)
            yield answer
            if answer.code:
                return
            for _ in request.writes:
                advance()


def _require_sound(checks: list[OutboxImportResult], missing: int, *, force: bool) -> None:
    problems = list(dict.fromkeys(problem for check in checks for problem in check.problems))
    if missing:
        problems.insert(
            0,
            f"the file lacks {counted(missing, 'write')} that the cluster does not know either. "
            "If the edge still has them, export again with --dir, and without --state. "
            "After a restore, this also counts the writes that were retried or dropped",
        )
    for problem in problems[:_PROBLEMS_MAX]:
        say(f"Warning: {escaped(problem)}.")
    if problems and not force:
        raise Failure(
            REFUSED,
            "refused",
            f"the import has {counted(len(problems), 'problem')}; nothing was sent",
            "Mend them, or add --force. No later import can then apply the affected writes.",
            {"problems": problems},
        )


def _report(
    session: Session,
    edge: str,
    writes: list[QueuedWrite],
    answers: list[OutboxImportResult],
    *,
    missing: int,
    caveats: list[str],
) -> None:
    results = [result for answer in answers for result in answer.writes]
    failed = [
        result if result.code else _with_reason(result, write)
        for result, write in zip(results, writes, strict=False)
        if result.result in ("rejected", "unknown")
    ]
    counts = Counter(result.result for result in results)
    counts["waiting"] += len(writes) - len(results)
    document: dict[str, object] = {
        "edge": edge,
        **{name: counts[name] for name in _RESULTS},
        "missing": missing,
        "failed": failed,
        "caveats": caveats,
    }
    parts = [f"{counts[name]} {text}" for name, text in _RESULTS.items() if counts[name]]
    summary = f"{counted(len(writes), 'write')} of {edge}{': ' * bool(parts)}{', '.join(parts)}"
    if missing:
        summary += f"; the file lacks {counted(missing, 'earlier write')}"
    if not (failed or counts["waiting"] or missing):
        report(session, document, f"{summary}. {KEEP_EXPORT_NOTE}" if writes else f"{summary}.")
        return
    if failed and not session.as_json:
        rows = [(end.id, _RESULTS[end.result], f"{end.code}: {end.message}") for end in failed]
        print_table(("ID", "RESULT", "REASON"), rows, folds="REASON")
    if counts["waiting"]:
        last = answers[-1]
        advice = f"Remove the cause: {last.message}. {_AGAIN}"
        raise Failure(REFUSED, last.code, summary, advice, document)
    if counts["unknown"]:
        advice = "A write that cannot be judged may have been applied. Check its keys."
        raise Failure(UNKNOWN, "outcome_unknown", summary, advice, document)
    if not failed:
        advice = "Unless the edge had retried or dropped them, repeat the missing ones by hand."
        raise Failure(UNKNOWN, "outcome_unknown", summary, advice, document)
    advice = (
        "A rejected write has changed nothing. If another edge has a copy, retry it there. "
        "Otherwise repeat it by hand, unless its edge has retried it since the export."
    )
    raise Failure(REFUSED, "refused", summary, advice, document)


def _with_reason(result: ImportedWrite, write: QueuedWrite) -> ImportedWrite:
    """Return the result of a write that had already failed at its edge."""
    return structs.replace(result, code=write.code, message=write.message)
