"""`kvp2p archive`: start, check and stop the archive.

`kvp2p restore` and `kvp2p export` also read an archive through this module.

Decides: `archive start` creates the key file if it is missing. No other command does.
Keeps true: only `archive start` sends the key to a node. `archive verify` takes each step of a
restore, on this machine and with the operator's key.
"""

from __future__ import annotations

import os
import secrets
import shlex
import sys
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

from kvp2p.cli.commands.bucket import bucket_url, put_with_consent
from kvp2p.cli.commands.local_node import absolute_key_file
from kvp2p.cli.failures import DAMAGED, NOT_FOUND, NOT_WELL, REFUSED, Failure, usage
from kvp2p.cli.options.times import parse_bounded_duration_s, parse_time
from kvp2p.cli.output import byte_progress, confirm, count_progress, exit_code_kept, say
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Session, Yes, print_json, report, with_session
from kvp2p.cli.standard_streams import exiting_on_signals
from kvp2p.client.admin_documents import ArchiveStatus
from kvp2p.client.admin_requests import ArchiveRequest
from kvp2p.client.status.archive import archive_problem, describe_archive
from kvp2p.client.status.lost_edges import notes_after_restore
from kvp2p.client.status.wording import counted, shown_duration, shown_size, shown_time
from kvp2p.core.errors import (
    ArchiveError,
    BucketError,
    ConfigError,
    MasterKeyError,
    ObjectTooNew,
    StoreCorrupt,
)
from kvp2p.core.ids import Version, version_ms
from kvp2p.core.limits import ARCHIVE_RETENTION_SECONDS_MAX, ARCHIVE_RETENTION_SECONDS_MIN

if TYPE_CHECKING:
    from kvp2p.runtime.objects.archive_reader import ArchiveReader, RestoredState
    from kvp2p.store.reads.replica import Replica

_START_SECONDS_MAX: Final = 60.0  # for the check of the bucket, and again for the first snapshot
_STOP_SECONDS_MAX: Final = 3.0  # for the upload of the last writes
_CLOCK_ERROR_MS_MAX: Final = 60_000  # between a leader and this machine; guess
_KEY_FORMS: Final = "file:PATH|environment:NAME|command:TEXT"
_RENEW: Final = "For a new snapshot, run `kvp2p archive stop`, and `start` with the same options."
COPIES_OBJECTS: Final = (
    "Some values are in the bucket, so the members need its credentials. The new epoch copies "
    "their objects into a folder of its own. `kvp2p bucket status` shows the progress. If the "
    "URL of the bucket has changed since, start the node and run `kvp2p bucket set NEW-URL`."
)
_KEY_HELP: Final = "Where the key of the archive is: 64 hex digits."

ArchiveKey = Annotated[str | None, Option("--key", metavar=_KEY_FORMS, help=_KEY_HELP)]
ArchiveEpoch = Annotated[
    str | None,
    Option("--epoch", metavar="ID", help="Which epoch to read, if the archive has several."),
]


@with_session
def start(
    session: Session,
    bucket: Annotated[
        str,
        Argument(metavar="URL", help="s3://, gs:// or az://BUCKET/PREFIX, or file:///PATH."),
    ],
    key: Annotated[str, Option("--key", metavar=_KEY_FORMS, help=_KEY_HELP)],
    retention: Annotated[
        str | None,
        Option(
            metavar="DURATION",
            help="How far back a restore can go. [default: 30 days, or unchanged]",
        ),
    ] = None,
    is_append_only: Annotated[
        bool | None,
        Option(
            "--append-only/--no-append-only",
            help="Delete no object, however old. [default: no for a new archive, or unchanged]",
        ),
    ] = None,
    yes: Yes = False,
) -> None:
    """Upload all data to an object store, and then each write within about a second.

    Everything is encrypted with the key. If its file does not exist, this command creates it.
    Keep a copy away from the cluster: without it, the archive cannot be read. The archive lacks the
    values that are in the bucket of `kvp2p bucket set`; it has their keys.

    Each member takes the credentials from its own environment: for S3, AWS_ACCESS_KEY_ID,
    AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL. A directory must be the same one at
    all members, for example on a network disk. Run the command again to change the retention.
    It asks before it shortens the retention, and raises `kvp2p bucket set --keep` if that is less.

    The exit code is 1 if the archive is set up, but its uploads fail or its state is unknown.

    Examples:
      kvp2p archive start s3://bucket/kv --key file:archive.key
      kvp2p archive start file:///mnt/nas/kv --key file:archive.key --retention '7 days'
    """
    bucket = bucket_url(bucket)
    retention_s = parse_bounded_duration_s(
        "--retention", retention, ARCHIVE_RETENTION_SECONDS_MIN, ARCHIVE_RETENTION_SECONDS_MAX
    )
    created = _create_key_file(key) if session.status().archive is None else None
    asked = ArchiveRequest(
        url=bucket,
        key=_read_key(key).hex(),
        key_place=key_place(key),
        retention_s=retention_s,
        is_append_only=is_append_only,
    )
    patient = replace(session, timeout_s=_START_SECONDS_MAX)
    try:
        put_with_consent(patient, object, "/archive", asked, yes=yes)
    except Failure as failure:
        if created is not None and failure.code == "bad_archive":  # no archive has this key
            created.unlink()
            say(f"Removed {created} again.")
        raise
    try:
        found = _wait_for_snapshot(session)
    except Failure as failure:
        message = f"the archive is set up, but its state is unknown: {failure.message}"
        advice = "Run `kvp2p archive status`, at another member with --url."
        raise Failure(NOT_WELL, failure.code, message, advice) from failure
    _show(session, found)
    if found.problem:
        raise SystemExit(NOT_WELL)


def _wait_for_snapshot(session: Session) -> ArchiveStatus:
    found = _status(session)
    until = time.monotonic() + _START_SECONDS_MAX
    with byte_progress("uploading") as on_progress:
        total = session.status().store_bytes  # compression makes the snapshot smaller
        while found.needs_snapshot and not found.problem and time.monotonic() < until:
            on_progress(found.stored_bytes, max(total, found.stored_bytes))
            time.sleep(0.2)
            found = _status(session)
    return found


@with_session
def status(session: Session) -> None:
    """Show how far back the archive reaches, how current it is, and how large.

    Exit codes: 0 it is current; 1 there is none, it fails, it is over 10 s behind, or this member
    is cut off.

    Example:
      kvp2p archive status
    """
    found = _status(session, needs_leader=True)
    code = NOT_WELL if archive_problem(found) else 0
    with exit_code_kept(code, "the status of the archive could not be printed"):
        _show(session, found)
    raise SystemExit(code)


@with_session
def verify(
    session: Session,
    key: ArchiveKey = None,
    reads_all: Annotated[
        bool, Option("--all", help="Also download and decrypt all older objects.")
    ] = False,
) -> None:
    """Restore the archive into a temporary directory, and compare its state hash.

    For the earlier times that the status shows, it checks that the bucket lists their snapshots
    and their log.

    This machine needs the credentials of the bucket, the key, and room in TMPDIR for all data.
    By default, the key is read from the place that `archive start` was given.

    Exit codes: 0 equal; 1 objects are missing or damaged, the hashes differ, or uploads fail;
    3 the bucket or the cluster cannot be reached, or the archive needs a newer kvp2p.

    Example:
      kvp2p archive verify
    """
    from kvp2p.core.archive.replay import NEWEST_MS
    from kvp2p.server.offline.restore_archive import rehearse_restore

    found = _status(session, needs_leader=True)
    if found.needs_snapshot:
        raise Failure(DAMAGED, "incomplete", archive_problem(found), "Try again later.")
    # Never run a command that a node has named.
    stored = None if found.key_place.startswith("command:") else found.key_place
    reader = _open_reader(found.url, key or stored)
    upto = Version(bytes.fromhex(found.position))
    ends = [found.earliest_ms, *(end for gap in found.gaps for end in gap), found.latest_ms]
    spans = zip(ends[::2], ends[1::2], strict=True)
    try:
        epoch = f"{session.health.cluster_id}-{found.epoch}" if len(reader.epochs()) > 1 else None
        folder = reader.choose_epoch(epoch, NEWEST_MS)
        reader.check_key(folder)
        with count_progress("checking", None) as advance:
            reader.check_times(folder, spans, reads_all=reads_all, advance=advance)
        with exiting_on_signals(), byte_progress("restoring") as on_progress:
            state = rehearse_restore(reader, folder, upto, on_progress)
    except BucketError, ObjectTooNew:
        raise
    except (ArchiveError, StoreCorrupt) as error:
        raise Failure(DAMAGED, "damaged", str(error), archive_problem(found) or _RENEW) from error
    # A member that is still catching up records no hash. In that case, the restore has already
    # checked the last hash in the archived log.
    if state.position != upto or found.data_hash not in ("", state.data_hash):
        raise Failure(
            DAMAGED,
            "damaged",
            f"the archive leads to the state hash {state.data_hash} at "
            f"{shown_time(version_ms(state.position))}, but the cluster had {found.data_hash} at "
            f"{shown_time(found.latest_ms)}",
            _RENEW,
        )
    if state.detours:
        message = f"{state.detours[0]}. Other objects lead to the right state"
        raise Failure(DAMAGED, "damaged", message, _RENEW)
    if problem := archive_problem(found):
        message = f"the archive is right up to {shown_time(found.latest_ms)}, but not current"
        raise Failure(NOT_WELL, "behind", message, problem)
    if epoch:
        say(f"{found.url} has several epochs. A restore of this one needs --epoch {epoch}.")
    if state.uses_bucket:
        say("The values in the bucket are not in the archive. `kvp2p scrub --bucket` checks them.")
    report(
        session,
        {"at_ms": found.latest_ms, "keys": state.keys, "state_hash": state.data_hash},
        f"Restored {counted(state.keys, 'key')} as of {shown_time(found.latest_ms)}. The state "
        f"hash, {state.data_hash[:8]}, is the one that the cluster had.",
    )


@with_session
def stop(session: Session, yes: Yes = False) -> None:
    """Stop the archive. Its objects stay in the bucket, and can still be restored.

    The time of `kvp2p bucket set --keep` does not change, so backups keep their values too.

    Example:
      kvp2p archive stop
    """
    found = _status(session)
    until = time.monotonic() + _STOP_SECONDS_MAX
    while found.age_ms and time.monotonic() < until:
        time.sleep(0.2)
        found = _status(session)
    if found.age_ms:
        say(f"The writes of the last {shown_duration(found.age_ms)} will not be uploaded.")
    if found.uses_bucket:
        say("Its values in the bucket stay only for the time that `kvp2p bucket status` shows.")
    if not yes:
        confirm(f"Stop uploading to {found.url}?", "the archive goes on")
    session.api("DELETE", "/archive")
    text = f"Stopped. {found.url} keeps its {shown_size(found.stored_bytes)} until you delete them."
    report(session, {"url": found.url}, text)


def _status(session: Session, *, needs_leader: bool = False) -> ArchiveStatus:
    node = session.status()
    if node.role == "edge":
        raise Failure(NOT_FOUND, "member_required", "an edge does not know the archive")
    if node.archive is None:
        advice = "To start one: kvp2p archive start --help"
        raise Failure(NOT_FOUND, "no_archive", "the cluster has no archive", advice)
    if needs_leader and not node.takes_writes and not archive_problem(node.archive):
        message = f"{node.name} takes no writes, so it cannot tell whether the archive is current"
        advice = "Ask another member with --url, or see `kvp2p status`."
        raise Failure(NOT_WELL, "not_current", message, advice)
    return node.archive


def _show(session: Session, found: ArchiveStatus) -> None:
    if session.as_json:
        print_json(found)
        return
    sys.stdout.writelines(f"{name:<10} {text}\n" for name, text in describe_archive(found))
    if problem := archive_problem(found):
        say(problem)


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
    as_json: bool,
) -> None:
    """Do the work of `kvp2p restore` for an archive."""
    from kvp2p.server.offline.restore_archive import restore_archive

    reader = _open_reader(url, key)
    at_ms = _time_to_restore(at)
    folder = reader.choose_epoch(epoch, at_ms)
    if at is not None and not as_json:
        say(f"Restoring the state at {shown_time(at_ms)}.")
    with byte_progress("restoring") as on_progress:
        place = key_place(key or "") if archives else None
        try:
            state = restore_archive(
                reader, folder, at_ms, directory, name, settings, place, on_progress
            )
        except ObjectTooNew as error:
            advice = "To stay with this release, use --at with a time before `finalize`."
            raise Failure(REFUSED, "refused", str(error), advice) from error
    _say_detours(state)
    if state.uses_bucket:
        say(COPIES_OBJECTS)
    for note in notes_after_restore(state.queuing_edges):
        say(note)
    last_ms = version_ms(state.position)
    if as_json:
        found = {"at_ms": last_ms, "position": state.position.hex(), "keys": state.keys}
        print_json({"directory": str(directory.absolute()), **found})
        return
    say(
        f"Restored {directory.absolute()}: {counted(state.keys, 'key')}, with the writes up to "
        f"{shown_time(last_ms)}. The node leads a new epoch, "
        + ("with its own folder in the bucket." if archives else "and has no archive.")
    )
    say(f"Next: kvp2p serve --dir {shlex.quote(str(directory))}")
    say(
        "Then add members with `kvp2p join-token create`. If the cluster has edges, run "
        "`kvp2p edge adopt`. Tokens that were revoked after the restored time work again."
    )


def read_archive(url: str, key: str | None, at: str | None, epoch: str | None) -> Replica:
    """Return a reader of the keys that an archive has at a time. The caller closes it."""
    from kvp2p.server.offline.restore_archive import open_archive

    reader = _open_reader(url, key)
    at_ms = _time_to_restore(at)
    folder = reader.choose_epoch(epoch, at_ms)
    with byte_progress("restoring") as on_progress:
        replica, state = open_archive(reader, folder, at_ms, on_progress)
    _say_detours(state)
    say(f"The archive, with the writes up to {shown_time(version_ms(state.position))}")
    return replica


# --- for all commands that read an archive


def key_place(key: str) -> str:
    """Return the key's location, to store in the cluster.

    Return "" for a command, because it may contain a password.
    """
    return "" if key.startswith("command:") else absolute_key_file(key) or ""


def _create_key_file(key: str) -> Path | None:
    """Create the file that --key names, if it is missing. Return its path in that case."""
    kind, _, path = key.partition(":")
    if kind != "file" or path in ("", "-") or os.path.lexists(path):
        return None
    from kvp2p.store.atomic_file import replace_atomically, sync_directory

    try:
        with replace_atomically(Path(path), is_secret=True) as file:
            file.write(secrets.token_hex(32).encode() + b"\n")
        sync_directory(Path(path).absolute().parent)
    except OSError as error:
        usage(f"the key file {path} cannot be created: {error.strerror}")
    say(f"Created the key {path}. Keep a copy away from the cluster: a restore needs it.")
    return Path(path)


def _read_key(key: str | None) -> bytes:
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


def _open_reader(url: str, key: str | None) -> ArchiveReader:
    """Return a reader of the archive at a URL. Raises Failure."""
    from kvp2p.runtime.objects.archive_reader import ArchiveReader
    from kvp2p.runtime.objects.object_store import ObjectStoreBucket

    present_ms = time.time_ns() // 1_000_000 + _CLOCK_ERROR_MS_MAX
    try:
        return ArchiveReader(ObjectStoreBucket(url), _read_key(key), present_ms=present_ms)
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
