"""Keeps the values that a bulk change replaces or deletes, if the history cannot.

Decides: when the history is enough. Otherwise the change needs `--save-old`.
Keeps true: the file is complete, private and on the disk before the first write. It never replaces
another one, because a second attempt would lose what the first has saved.
In and out: the functions raise Failure.
"""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from kvp2p.atomic_file import replace_atomically, sync_directory
from kvp2p.client import KeyInfo, Namespace, ValueInfo
from kvp2p.core.limits import HISTORY_KEY_BYTES
from kvp2p.schema.status.wording import format_size
from kvp2p.tools.bulk.formats.bulk_file import BulkFile
from kvp2p.tools.bulk.reads import find_large, name_groups
from kvp2p.tools.bulk.writes import RETRY_S
from kvp2p.tools.failures import REFUSED, Failure, not_written, usage
from kvp2p.tools.output import count_progress, say
from kvp2p.tools.session import Session
from kvp2p.tools.standard_streams import utf8_text

# An edge does not know the history of the members. With their default, each of 32 busy namespaces
# has this much. Guess.
_UNKNOWN_ROOM_BYTES: Final = 2 * 1024 * 1024


def history_bytes(name: str, value: KeyInfo | ValueInfo) -> int:
    """Return how much of the history a value takes when it is replaced."""
    size = HISTORY_KEY_BYTES + len(name.encode()) + (value.size or 0)
    if value.metadata is not None or value.headers:
        size += len(json.dumps([value.metadata, dict(value.headers)]))
    return size


def history_holds(namespace: Namespace, old_bytes: int) -> bool:
    """Return whether the history can keep so much. Half of its room is left for later writes."""
    room = namespace.history_room_bytes
    return old_bytes <= (_UNKNOWN_ROOM_BYTES if room is None else room) // 2


def require_way_back(
    namespace: Namespace, old_bytes: int, file: Path | None, *, is_dry_run: bool = False
) -> None:
    """Refuse a change whose old values neither the history nor `file` will keep.

    A node without any history is set up to forget them. A dry run only says so.
    """
    if file is not None and os.path.isfile(file):  # noqa: PTH113  the method of Path may raise
        usage(f"{file} exists, and may have the only copy of older values; name a new file")
    if file is not None or namespace.history_room_bytes == 0 or history_holds(namespace, old_bytes):
        return
    why = "an edge or an older node cannot say whether the history holds that much"
    if namespace.history_room_bytes is not None:
        why = f"the history is sure to hold only {format_size(namespace.history_room_bytes // 2)}"
    message = f"the old values take {format_size(old_bytes)}, and {why}"
    advice = f"Add --save-old FILE. To lose them for good, add --save-old {os.devnull}."
    if not is_dry_run:
        advice = f"Nothing was changed, because `kvp2p undo` might not bring them back. {advice}"
        raise Failure(REFUSED, "history_too_short", message, advice)
    say(f"The real run will be refused: {message}. {advice}")


def save_old_values(
    session: Session, namespace: str, names: Iterable[str], file: Path | None
) -> None:
    """Write a file whose import brings these keys back to their present state."""
    if file is None or file == Path(os.devnull):
        return
    with (
        session.client(RETRY_S) as client,
        saving(file) as bulk,
        count_progress("saving", None) as advance,
    ):
        for group in name_groups(names):
            keys = client.get_many(namespace, group, large_values=False, linearizable=True)
            for name in group:
                key = keys.get(name)
                if key is not None and key.value is not None:
                    bulk.add(name, key.value, key.metadata, key.expires_at, key.headers)
                elif found := key and find_large(client, namespace, name, min_version=key.version):
                    bulk.add(name, found.value, found.metadata, found.expires_at, found.headers)
                else:
                    bulk.add_delete(name)
                advance()
    say(f"The old values are saved. To go back: kvp2p import {shlex.join([namespace, str(file)])}")


@contextmanager
def saving(path: Path) -> Iterator[BulkFile]:
    """Yield a new file for `kvp2p import` that only this user can read."""
    try:
        with replace_atomically(path) as raw:
            bulk = BulkFile(stream := utf8_text(raw))
            yield bulk
            bulk.end()
            stream.detach()
        sync_directory(path.absolute().parent)
    except OSError as error:
        raise not_written(path, error) from error
