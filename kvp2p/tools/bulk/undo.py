"""Brings keys back to an earlier state, for `kvp2p undo`.

Decides: what the preview shows, and the writes that bring keys back.
Keeps true:
* The earlier state is exact, or the command fails before it writes.
* All earlier values are read before the first write. The writes of an undo fill the history, and
  could push out the values that it still needs. They wait in a spool, not in memory [I9].
* These values are also in a file until the undo is complete, because the history may drop them.
* The replaced values are in a second file. It stays unless the history is sure to keep them.
* Each write is conditional: the key must still be as the preview has shown it.
* It is atomic or marked. The mark of an undone import goes last. So `sync` never shows a part.
"""

from __future__ import annotations

import secrets
import shlex
import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from kvp2p.client import KeyAt, ValueInfo
from kvp2p.core.limits import INLINE_VALUE_BYTES_MAX
from kvp2p.schema.status.wording import counted, format_time
from kvp2p.tools.bulk.formats.bulk_file import BulkFile
from kvp2p.tools.bulk.import_mark import UndoneMarks
from kvp2p.tools.bulk.old_values import history_bytes, history_holds, saving
from kvp2p.tools.bulk.past_keys import (
    PastKeys,
    Point,
    find_earlier,
    find_versions,
    key_arguments,
    keys_at,
    with_advice_for_short_history,
)
from kvp2p.tools.bulk.spool import Spool, open_spool
from kvp2p.tools.bulk.whole_change import write_change
from kvp2p.tools.bulk.writes import (
    KEYS_SHOWN_MAX,
    RETRY_S,
    KeyWrite,
    Tally,
    expires_too_soon,
    report_tally,
)
from kvp2p.tools.failures import Failure
from kvp2p.tools.output import confirm, described_value, print_table, say
from kvp2p.tools.session import DRY_RUN_REMARK, Session, report

if TYPE_CHECKING:
    from kvp2p.client.client import Client


def undo_to(
    session: Session, namespace: str, point: Point, prefix: str, *, is_dry_run: bool, yes: bool
) -> None:
    """Show what has changed since a point, ask, and write the earlier state. Raises Failure."""
    with with_advice_for_short_history(namespace, point, prefix):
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
        "to": _format_point(point),
        **{since: counts[since] for since in ("changed", "deleted", "created")},
        "first": [{"key": key.name, "since": _since(key)} for key in keys[:KEYS_SHOWN_MAX]],
        "version_before": version,
    }
    if not keys and not marks:
        marks.end(Tally(0))
        which = f"the keys that begin with {prefix!r}" if prefix else "the keys"
        report(
            session,
            document,
            f"Nothing to undo: {which} are as they were at {_format_point(point)}.",
        )
        return
    say(
        f"Since {_format_point(point)}: {counted(counts['changed'], 'key')} changed, "
        f"{counts['deleted']} deleted, {counts['created']} created."
    )
    if marks:
        say(f"This undoes {counted(len(marks), 'unfinished change')}, so `kvp2p sync` goes on.")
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
    with session.client(RETRY_S) as client:
        found = client.find_namespace(namespace)
    with saving(saved) as earlier_file, saving(replaced) as replaced_file:
        writes = _prepare_writes(session, past, earlier_file, spool)
        present = {key.name: key.now for key in keys if key.now}
        find_versions(session, past, present, replaced_file.add_version)
        for key in keys:
            if key.now is None:
                replaced_file.add_delete(key.name)
    way_back = f"This brings them back: kvp2p import {shlex.join([namespace, str(replaced)])}"
    is_held = history_holds(found, sum(history_bytes(*key) for key in present.items()))
    if not is_held:  # say it first, because the command may be killed
        say(f"The history may lose the values that this undo replaces or deletes. {way_back}")
    tally = write_change(session, found, marks, writes, spool).tally
    command = f"kvp2p undo {key_arguments(namespace, prefix)} --to"
    advice = f"To complete it: {command} {_format_point(point)}"
    has_written = tally.acked or tally.unknown
    if has_written and _history_reaches(session, namespace, version, prefix):
        say(f"To undo this undo: {command} {version}")
    elif has_written and is_held:
        is_held = False
        say(f"The history may lack the values that this undo has replaced or deleted. {way_back}")
    if is_held:
        replaced.unlink()
    else:
        document["replaced_values"] = str(replaced)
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


def _format_point(point: Point) -> str:
    return point if isinstance(point, str) else format_time(point)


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
    return described_value(value, info.size, info.metadata, info.headers, info.expires_at)
