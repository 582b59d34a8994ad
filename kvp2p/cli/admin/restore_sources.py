"""Opens an archive or a backup on this machine, for `restore`, `export` and `archive verify`.

Keeps true: the key of an archive is read here, and no function of this module sends it to a node.
"""

from __future__ import annotations

import shlex
import sys
import time
from collections.abc import Collection, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated, Final

from kvp2p.cli.admin.restored_access import confirm_holes, later_access_fields, say_later_access
from kvp2p.cli.options.local_node import absolute_key_file
from kvp2p.cli.parameters import Option
from kvp2p.core.errors import ArchiveError, ConfigError, MasterKeyError, ObjectTooNew
from kvp2p.core.ids import version_ms
from kvp2p.schema.status.lost_edges import notes_after_restore
from kvp2p.schema.status.wording import counted, format_time
from kvp2p.tools.failures import REFUSED, Failure, usage
from kvp2p.tools.output import byte_progress, print_json, say
from kvp2p.tools.standard_streams import DASH, open_input
from kvp2p.tools.times import parse_time

if TYPE_CHECKING:
    from kvp2p.runtime.objects.archive_reader import ArchiveReader, RestoredState
    from kvp2p.server.offline.backup import Manifest
    from kvp2p.store.reads.replica import Replica

_CLOCK_ERROR_MS_MAX: Final = 60_000  # between a leader and this machine; guess
KEY_FORMS: Final = "file:PATH|environment:NAME|command:TEXT"
KEY_HELP: Final = "Where the key of the archive is: 64 hex digits."
COPIES_OBJECTS: Final = (
    "Some values are in the bucket, so the members need its credentials. The new epoch copies "
    "their objects into a folder of its own. `kvp2p bucket status` shows the progress. If the "
    "URL of the bucket has changed since, start the node and run `kvp2p bucket set NEW-URL`."
)
ArchiveKey = Annotated[str | None, Option("--key", metavar=KEY_FORMS, help=KEY_HELP)]
ArchiveEpoch = Annotated[
    str | None,
    Option("--epoch", metavar="ID", help="Which epoch to read, if the archive has several."),
]


def restore_from_archive(
    url: str,
    key: str | None,
    at: str | None,
    epoch: str | None,
    directory: Path,
    name: str,
    settings: Mapping[str, object],
    *,
    archives: bool,
    revived: Collection[str],
    yes: bool,
    as_json: bool,
) -> None:
    """Do the work of `kvp2p restore` for an archive."""
    from kvp2p.server.offline.restore_archive import restore_archive

    reader = open_archive_reader(url, key)
    at_ms = _time_to_restore(at)
    folder = reader.choose_epoch(epoch, at_ms)
    if at is not None and not as_json:
        say(f"Restoring the state at {format_time(at_ms)}.")
    with byte_progress("restoring") as on_progress:
        place = key_place(key or "") if archives else None
        try:
            state, access = restore_archive(
                reader,
                folder,
                at_ms,
                directory,
                name,
                settings,
                place,
                on_progress,
                revived=revived,
                on_holes=(lambda _: None) if yes else confirm_holes,
                keeps_encryption=not yes,
            )
        except ObjectTooNew as error:
            advice = "To stay with this release, use --at with a time before `finalize`."
            raise Failure(REFUSED, "refused", str(error), advice) from error
    _say_detours(state)
    if state.uses_bucket:
        say(COPIES_OBJECTS)
    for note in notes_after_restore(state.queuing_edges):
        say(note)
    say_later_access(access, directory, is_backup=False)
    last_ms = version_ms(state.position)
    if as_json:
        found = {"at_ms": last_ms, "position": state.position.hex(), "keys": state.keys}
        print_json({"directory": str(directory.absolute()), **found, **later_access_fields(access)})
        return
    say(
        f"Restored {directory.absolute()}: {counted(state.keys, 'key')}, with the writes up to "
        f"{format_time(last_ms)}. The node leads a new epoch, "
        + ("with its own folder in the archive." if archives else "and has no archive.")
    )
    say(f"Next: kvp2p serve --dir {shlex.quote(str(directory))}")
    say(
        "Then add members with `kvp2p join-token create`. If the cluster has edges, run "
        "`kvp2p edge adopt`."
    )


def read_archive(url: str, key: str | None, at: str | None, epoch: str | None) -> Replica:
    """Return a reader of the keys that an archive has at a time. The caller closes it."""
    from kvp2p.server.offline.restore_archive import open_archive

    reader = open_archive_reader(url, key)
    at_ms = _time_to_restore(at)
    folder = reader.choose_epoch(epoch, at_ms)
    with byte_progress("restoring") as on_progress:
        replica, state = open_archive(reader, folder, at_ms, on_progress)
    _say_detours(state)
    say(f"The archive, with the writes up to {format_time(version_ms(state.position))}")
    return replica


def key_place(key: str) -> str:
    """Return the key's location, to store in the cluster.

    Return "" for a command, because it may contain a password.
    """
    return "" if key.startswith("command:") else absolute_key_file(key) or ""


def read_archive_key(key: str | None) -> bytes:
    """Return the key of an archive from the place that --key names. Raises Failure."""
    from kvp2p.store.encryption.master_key import read_master_key

    forms = "file:PATH, environment:NAME or command:TEXT"
    if not key:
        usage(f"say with --key where the key of the archive is: {forms}")
    try:
        return read_master_key(absolute_key_file(key) or "", Path()).key
    except ConfigError:
        usage(f"--key must be {forms}; it cannot be the key itself")
    except MasterKeyError as error:
        text = str(error).replace("master key", "archive key")
        usage(text.replace("the setting master_key", "--key").replace(" in kvp2p.toml", ""))


def open_archive_reader(url: str, key: str | None) -> ArchiveReader:
    """Return a reader of the archive at a URL. Raises Failure."""
    from kvp2p.runtime.objects.archive_reader import ArchiveReader
    from kvp2p.runtime.objects.object_store import ObjectStoreBucket

    present_ms = time.time_ns() // 1_000_000 + _CLOCK_ERROR_MS_MAX
    try:
        return ArchiveReader(ObjectStoreBucket(url), read_archive_key(key), present_ms=present_ms)
    except ArchiveError as error:
        usage(str(error))


def _time_to_restore(at: str | None) -> int:
    """Return the time that --at names, by default a time after all writes. Raises Failure."""
    from kvp2p.core.archive.replay import NEWEST_MS

    # The archive has times in the future if a leader's clock was ahead.
    return NEWEST_MS if at is None else parse_time(at, time.time_ns() // 1_000_000)


def _say_detours(state: RestoredState) -> None:
    """Report the damaged objects that a restore has skipped."""
    for detour in state.detours:
        say(f"Warning: {detour}. Other objects have led to the same state.")


def open_backup_file(file: Path) -> AbstractContextManager[IO[bytes]]:
    """Open the argument that names a backup. Raises Failure."""
    if file == DASH and sys.stdin.isatty():
        usage("stdin is a terminal; pipe a backup into the command, or name a file")
    return open_input(file)


def warn_of_removed_values(manifest: Manifest) -> None:
    """Warn if a backup is so old that the bucket may lack its values."""
    if 0 < manifest.values_kept_until_ms < time.time() * 1_000:
        say(
            "Warning: the bucket had to keep the values of this backup only until "
            f"{format_time(manifest.values_kept_until_ms)}. Those that were replaced or deleted "
            "may be gone, and reads of them get 503. `kvp2p scrub --bucket` lists their keys."
        )
