"""Deletes all keys with a prefix, for `kvp2p delete --prefix` and `--all`.

Decides: the reserved keys stay, unless the prefix names them.
Keeps true: only the keys that were counted before the question are deleted.
"""

from __future__ import annotations

from pathlib import Path

from kvp2p.schema.status.wording import counted
from kvp2p.tools.bulk.import_mark import ImportMark
from kvp2p.tools.bulk.old_values import history_bytes, require_way_back, save_old_values
from kvp2p.tools.bulk.spool import open_spool
from kvp2p.tools.bulk.whole_change import write_change
from kvp2p.tools.bulk.writes import (
    RETRY_S,
    KeyWrite,
    WriteList,
    report_tally,
    say_first_keys,
    write_all,
)
from kvp2p.tools.failures import REFUSED, Failure
from kvp2p.tools.output import confirm, count_progress, escaped, say
from kvp2p.tools.reserved_keys import RESERVED_PREFIX, ROLLOUT_KEY, is_reserved, marks_incomplete
from kvp2p.tools.session import DRY_RUN_REMARK, Session, report
from kvp2p.tools.wait import PlannedWait


def delete_prefix(
    session: Session,
    namespace: str,
    prefix: str,
    wait: PlannedWait | None,
    *,
    old_values_file: Path | None,
    is_dry_run: bool,
    yes: bool,
) -> None:
    """Count the keys, ask, and delete them. Raises Failure."""
    with session.client() as client:
        found = client.find_namespace(wait.namespace if wait else namespace, linearizable=True)
    is_data = not is_reserved(prefix) and prefix != RESERVED_PREFIX.removesuffix("/")
    mark = (
        ImportMark(session, found.id, prefix, (), replaces=True, what="deletion")
        if is_data
        else None
    )
    with open_spool() as spool:
        deletes = WriteList(spool)
        old_bytes = 0
        with session.client(RETRY_S) as client, count_progress("listing", None) as advance:
            for key in client.list(found.id, prefix, values=True, linearizable=True):
                if is_data and is_reserved(key.name):
                    continue
                if key.name == ROLLOUT_KEY and marks_incomplete(key.metadata):
                    raise _half_a_rollout()
                deletes.append(KeyWrite(key.name))
                old_bytes += history_bytes(key.name, key) if is_data else 0
                advance()
        keys = counted(len(deletes), "key")
        which = f" with the prefix {escaped(prefix)!r}" if prefix else ""
        say(f"Found {keys}{which}{':' if deletes else '.'}")
        say_first_keys(deletes.names(), len(deletes))
        require_way_back(found, old_bytes, old_values_file, is_dry_run=is_dry_run)
        counts: dict[str, object] = {"delete": len(deletes)}
        if is_dry_run:
            report(session, counts, DRY_RUN_REMARK)
            return
        if deletes and not yes:
            confirm(f"Delete {keys}?", "nothing was deleted")
        save_old_values(session, found.id, deletes.names(), old_values_file)
        if mark is None:
            tally = write_all(session, found.id, deletes, spool)
        else:
            tally = write_change(session, found, mark, deletes, spool).tally
    advice = "Run the command again for the other keys."
    report_tally(session, tally, "deletion", advice, counts, wait)


def _half_a_rollout() -> Failure:
    return Failure(
        REFUSED,
        "rollout_in_progress",
        f"a rollout has written half a change, which machines would load without {ROLLOUT_KEY}",
        "Nothing was deleted. Continue or undo it first: see `kvp2p rollout --status`.",
    )
