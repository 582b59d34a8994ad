"""`kvp2p undo`, and the keys at an earlier time, which `kvp2p export --at` needs too.

Decides: what the preview shows, and the writes that bring keys back.
Keeps true:
* The earlier state is exact, or the command fails before it writes. The node decides that.
* All earlier values are read before the first write. The writes of an undo fill the history, and
  could push out the values that it still needs. They wait in a spool, not in memory [I9].
* These values are also in a file until the undo is complete, because the history may drop them.
* The replaced values are in a second file. It stays if the history has not kept them.
* Each write is conditional: the key must still be as the preview has shown it.
* The mark of an import that is undone goes last, so `sync` never shows a part of that import.
"""

from __future__ import annotations

import json
import secrets
import shlex
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

from kvp2p.cli.bulk.formats.entries import BulkFile
from kvp2p.cli.bulk.import_mark import UndoneMarks
from kvp2p.cli.bulk.reads import find_large, pages_ahead
from kvp2p.cli.bulk.spool import Spool, SpooledValue, open_spool
from kvp2p.cli.bulk.writes import (
    KEYS_SHOWN_MAX,
    RETRY_S,
    KeyWrite,
    Tally,
    expires_too_soon,
    report_tally,
    write_all,
)
from kvp2p.cli.commands.keys import Namespace, Prefix, moment
from kvp2p.cli.failures import REFUSED, Failure, not_written
from kvp2p.cli.options.times import parse_past_time
from kvp2p.cli.output import confirm, count_progress, print_table, say
from kvp2p.cli.parameters import Option
from kvp2p.cli.reserved_keys import is_reserved
from kvp2p.cli.session import DRY_RUN_REMARK, DryRun, Session, Yes, is_version, report, with_session
from kvp2p.cli.standard_streams import utf8_text
from kvp2p.client import KeyAt, ValueInfo
from kvp2p.client.status.wording import counted, shown_size, shown_time
from kvp2p.core.ids import Version, version_ms
from kvp2p.core.limits import INLINE_VALUE_BYTES_MAX
from kvp2p.store.atomic_file import replace_atomically

if TYPE_CHECKING:
    from kvp2p.client.client import Client

Point = int | str  # a time in unix milliseconds, or a version
_Take = Callable[[str, bytes, ValueInfo], None]  # gets a key and one of its values
_VALUE_CHARS_MAX: Final = 24  # in the preview


@with_session
def undo(
    session: Session,
    namespace: Namespace,
    to: Annotated[
        str,
        Option(
            metavar="TIME",
            help="'10 minutes ago', a time such as 2026-03-01T12:30:00Z, or a version.",
        ),
    ],
    prefix: Prefix = "",
    is_dry_run: DryRun = False,
    yes: Yes = False,
) -> None:
    """Bring keys back to their state at a time or a version.

    Changed and deleted keys return, with their metadata and expiry. Created keys are deleted.
    The command first shows the counts and the first differences, and asks.

    It makes new writes, so an undo can be undone. A key that changes while the command runs is
    reported and left alone (exit code 3). A value that has expired since does not return.
    If it undoes all of an unfinished import, `kvp2p sync` and `run` go on.

    It uses the history of the node: a day, within 64 MiB. If that does not reach back far
    enough, nothing is written. A time without a zone is in UTC.

    Examples:
      kvp2p undo settings --to '10 minutes ago'
      kvp2p undo settings --to 2026-03-01T12:30:00Z --prefix flags/ --dry-run
      kvp2p undo settings --to 000000010193... --yes
    """
    point = point_of(to)
    namespace = session.namespace_id(namespace)
    with _advising(namespace, point, prefix):
        marks = UndoneMarks(session, namespace, point, prefix)
    with open_spool() as spool:
        past = keys_at(
            session, namespace, point, prefix, changed=True, spool=None if is_dry_run else spool
        )
        _undo(session, past, marks, spool, is_dry_run=is_dry_run, yes=yes)


def _undo(
    session: Session,
    past: PastKeys,
    marks: UndoneMarks,
    spool: Spool,
    *,
    is_dry_run: bool,
    yes: bool,
) -> None:
    namespace, point, prefix = past.namespace, past.point, past.prefix
    keys, version = past.keys, past.version
    counts = Counter(map(_since, keys))
    document: dict[str, object] = {
        "to": _shown(point),
        **{since: counts[since] for since in ("changed", "deleted", "created")},
        "first": [{"key": key.name, "since": _since(key)} for key in keys[:KEYS_SHOWN_MAX]],
        "version_before": version,
    }
    if marks.was_incomplete:
        say(
            f"Warning: an import was incomplete at {_shown(point)}. An earlier time has none of it."
        )
    if not keys and not marks:
        marks.end(Tally(0))
        report(session, document, f"Nothing to undo: the keys are as they were at {_shown(point)}.")
        return
    say(
        f"Since {_shown(point)}: {counted(counts['changed'], 'key')} changed, "
        f"{counts['deleted']} deleted, {counts['created']} created."
    )
    if marks:
        say(f"This undoes {counted(len(marks), 'unfinished import')}, so `kvp2p sync` goes on.")
    if keys and counts["created"] == len(keys):
        say("If the namespace was deleted and created again, see `kvp2p namespace undelete`.")
    if keys and not session.as_json:
        _print_first(session, namespace, keys)
    if expiring := sum(1 for key in keys if key.then and not _after(key)):
        say(f"Earlier values that expire just now, and do not return: {expiring}")
    if is_dry_run:
        report(session, document, DRY_RUN_REMARK)
        return
    if not yes:
        back = counted(sum(1 for key in keys if _after(key)), "key")
        gone = sum(1 for key in keys if key.now and not _after(key))
        confirm(f"Bring {back} back, and delete {gone}?", "nothing was undone")
    saved = Path(tempfile.gettempdir(), f"kvp2p-undo-{secrets.token_hex(4)}.json")
    replaced = saved.with_suffix(".replaced.json")
    with _saving(saved) as earlier_file, _saving(replaced) as replaced_file:
        writes = _prepare_writes(session, past, earlier_file, spool)
        present = {key.name: key.now for key in keys if key.now}
        _find_versions(session, past, present, replaced_file.add_version)
    tally = write_all(session, namespace, writes, spool)
    marks.end(tally)
    command = f"kvp2p undo {_arguments(namespace, prefix)} --to"
    advice = f"To complete it: {command} {_shown(point)}"
    has_written = tally.acked or tally.unknown
    if has_written and not _history_reaches(session, namespace, version, prefix):
        document["replaced_values"] = str(replaced)
        say(
            "The history may lack the values that this undo has replaced or deleted. This brings "
            f"them back: kvp2p import {shlex.join([namespace, str(replaced)])}"
        )
    else:
        replaced.unlink()
        if has_written:
            say(f"To undo this undo: {command} {version}")
    if has_written and (tally.failed or tally.cut_short):
        document["earlier_values"] = str(saved)
        advice += (
            "\nIf the history no longer reaches that far, this brings the earlier values back: "
            f"kvp2p import {shlex.join([namespace, str(saved)])}"
        )
    else:
        saved.unlink()
    document["left_alone"] = sorted(tally.left_alone)
    report_tally(session, tally, "undo", advice, document)


def _history_reaches(session: Session, namespace: str, version: str, prefix: str) -> bool:
    """Return whether the node confirms that it knows the state at a version."""
    with suppress(Failure), session.client(RETRY_S) as client:
        client.list_at(namespace, version, prefix)
        return True
    return False


@contextmanager
def _saving(path: Path) -> Iterator[BulkFile]:
    """Yield a new file for `kvp2p import` that only this user can read. Raises Failure."""
    try:
        with replace_atomically(path, is_secret=True) as raw:
            bulk = BulkFile(stream := utf8_text(raw))
            yield bulk
            bulk.end()
            stream.detach()
    except OSError as error:
        raise not_written(path, error) from error


def point_of(text: str) -> Point:
    """Return the version or the time in an option. Raises Failure for a time in the future."""
    return text if is_version(text) else parse_past_time(text)


@dataclass(slots=True)
class PastKeys:
    """Keys at a point, and now. `version` is the latest write when the last page was read.

    The small values are not in `keys`, but in `values`, by key and version.
    """

    namespace: str
    point: Point
    prefix: str
    keys: list[KeyAt] = field(default_factory=list)
    values: dict[tuple[str, str], SpooledValue] = field(default_factory=dict)
    version: str = ""

    def lacks(self, names: list[str]) -> Failure:
        message = (
            f"the history of this node lacks the earlier value of {counted(len(names), 'key')}, "
            f"such as {names[0]!r}"
        )
        advice = _other_ways(self.namespace, self.point, self.prefix)
        return Failure(REFUSED, "history_too_short", message, advice)


def keys_at(
    session: Session,
    namespace: str,
    point: Point,
    prefix: str,
    *,
    changed: bool,
    spool: Spool | None,
) -> PastKeys:
    """Return the keys that had a value at a point, or with `changed` the keys changed since.

    With a `spool`, also read the small values. Raises Failure unless the node has each earlier one.
    """
    past = PastKeys(namespace, point, prefix)

    def spooled(name: str, info: ValueInfo | None) -> ValueInfo | None:
        if spool is None or info is None or info.value is None:
            return info
        past.values[name, info.version] = spool.add(info.value)
        return ValueInfo(
            info.version, info.size, info.metadata, info.expires_at, info.has_value, info.headers
        )

    with (
        _advising(namespace, point, prefix),
        session.client(RETRY_S) as client,
        count_progress("comparing", None) as advance,
    ):
        has_values = spool is not None
        read = partial(client.list_at, namespace, point, prefix, changed=changed, values=has_values)
        for page in pages_ahead(lambda cursor: read(cursor=cursor)):
            past.version = page.version
            for key in page.keys:
                if changed and is_reserved(key.name):
                    continue  # an undo must neither revive nor remove the state of a rollout
                now = spooled(key.name, key.now) if changed else None
                past.keys.append(KeyAt(key.name, spooled(key.name, key.then), now))
                advance()
    if lacking := [key.name for key in past.keys if key.then and not key.then.has_value]:
        raise past.lacks(lacking)
    return past


def find_earlier(session: Session, past: PastKeys, take: _Take, *, is_shown: bool = True) -> None:
    """Call `take` with each earlier value, in order. Raises Failure if the history has dropped one.

    A large value that has expired meanwhile is left out.
    """
    wanted = {key.name: key.then for key in past.keys if key.then}
    missing = _find_versions(session, past, wanted, take, is_shown=is_shown)
    if lacking := [name for name in missing if not expires_too_soon(wanted[name].expires_at)]:
        raise past.lacks(lacking)


def _find_versions(
    session: Session,
    past: PastKeys,
    wanted: Mapping[str, ValueInfo],
    take: _Take,
    *,
    is_shown: bool = True,
) -> list[str]:
    """Call `take` with the value of each version that can still be read. Return the other keys."""
    missing = []
    with (
        session.client(RETRY_S) as client,
        count_progress("reading", len(wanted), is_shown=is_shown) as advance,
    ):
        for name, info in wanted.items():
            if (small := past.values.get((name, info.version))) is not None:
                take(name, small.read(), info)
            elif found := find_large(
                client, past.namespace, name, version=info.version, min_version=info.version
            ):
                take(name, found.value, info)
            else:
                missing.append(name)
            advance()
    return missing


@contextmanager
def _advising(namespace: str, point: Point, prefix: str) -> Iterator[None]:
    """Add the other ways to the failure of a history that is too short."""
    try:
        yield
    except Failure as failure:
        if failure.code == "history_too_short":
            failure.advice = _other_ways(namespace, point, prefix)
        raise


def _other_ways(namespace: str, point: Point, prefix: str) -> str:
    if isinstance(point, str):
        point = version_ms(Version(bytes.fromhex(point)))
    keys = _arguments(namespace, prefix)
    return (
        "Nothing was changed. Another member may have more history (--url). Or use the archive:\n"
        f"  kvp2p export {keys} --at {shown_time(point)} --from-archive URL "
        "--key file:archive.key > before.json\n"
        f"  kvp2p import {keys} before.json --replace"
    )


def _arguments(namespace: str, prefix: str) -> str:
    return shlex.join([namespace, f"--prefix={prefix}"] if prefix else [namespace])


def _shown(point: Point) -> str:
    return point if isinstance(point, str) else shown_time(point)


def _since(key: KeyAt) -> str:
    """Return what has happened to a key since the earlier time."""
    return "created" if key.then is None else "deleted" if key.now is None else "changed"


def _after(key: KeyAt) -> ValueInfo | None:
    """Return the value that a key will have after the undo."""
    return None if key.then is None or expires_too_soon(key.then.expires_at) else key.then


def _prepare_writes(
    session: Session, past: PastKeys, earlier_file: BulkFile, spool: Spool
) -> list[KeyWrite]:
    """Put the earlier values into a file and a spool. Return the writes of the undo."""
    present = {key.name: key.now.version for key in past.keys if key.now}
    puts: list[KeyWrite] = []

    def add_put(key: str, value: bytes, then: ValueInfo) -> None:
        earlier_file.add_version(key, value, then)
        version = present.pop(key, None)
        put = KeyWrite(
            key,
            past.values.get((key, then.version)) or spool.add(value),
            then.metadata,
            then.expires_at,
            if_version=version,
            if_exists=None if version else False,
            replaces=version is not None,
            headers=then.headers,
        )
        puts.append(put)

    find_earlier(session, past, add_put)
    return [*(KeyWrite(key, if_version=version) for key, version in present.items()), *puts]


def _print_first(session: Session, namespace: str, keys: Sequence[KeyAt]) -> None:
    with session.client(RETRY_S) as client:
        rows = [
            (
                k.name,
                _since(k),
                *(_described(client, namespace, k.name, v) for v in (k.now, _after(k))),
            )
            for k in keys[:KEYS_SHOWN_MAX]
        ]
    print_table(("KEY", "SINCE", "NOW", "AFTER THE UNDO"), rows, folds="AFTER THE UNDO")
    if len(keys) > KEYS_SHOWN_MAX:
        say(f"and {len(keys) - KEYS_SHOWN_MAX} more")


def _described(client: Client, namespace: str, key: str, info: ValueInfo | None) -> str:
    if info is None:
        return "-"
    value = None  # a large value is described by its size
    if info.size <= INLINE_VALUE_BYTES_MAX:
        found = client.find(namespace, key, version=info.version)
        value = found.value if found else None
    return described(value, info.size, info.metadata, info.headers, info.expires_at)


def described(
    value: bytes | None,
    size: int,
    metadata: Any,
    headers: Mapping[str, str],
    expires_at: int | None,
) -> str:
    """Return the start of a text or else the size of the value, with its metadata and expiry."""
    text = "\ufffd" if value is None else value.decode("utf-8", "replace")
    parts = [shown_size(size) if "\ufffd" in text else _brief(text)]
    if metadata is not None:
        parts.append(f"metadata {_brief(metadata)}")
    parts += [f"{name} {_brief(text)}" for name, text in headers.items()]
    if expires_at is not None:
        parts.append(f"expires {moment(expires_at)}")
    return ", ".join(parts)


def _brief(document: object) -> str:
    text = json.dumps(document, ensure_ascii=False)
    return text if len(text) <= _VALUE_CHARS_MAX else text[: _VALUE_CHARS_MAX - 3] + "..."
