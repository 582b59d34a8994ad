"""`kvp2p archive`: start, check and stop the archive.

Decides: `archive start` creates the key file if it is missing. No other command does.
Keeps true: only `archive start` sends the key to a node. `archive verify` takes each step of a
restore, on this machine and with the operator's key.
"""

from __future__ import annotations

import os
import secrets
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final

from kvp2p.cli.admin.object_stores import bucket_url, put_with_consent
from kvp2p.cli.admin.restore_sources import (
    KEY_FORMS,
    KEY_HELP,
    ArchiveKey,
    key_place,
    open_archive_reader,
    read_archive_key,
)
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Yes, with_session
from kvp2p.core.errors import ArchiveError, BucketError, ObjectTooNew, StoreCorrupt
from kvp2p.core.ids import Version, version_ms
from kvp2p.core.limits import ARCHIVE_RETENTION_SECONDS_MAX, ARCHIVE_RETENTION_SECONDS_MIN
from kvp2p.schema.admin_documents import ArchiveStatus
from kvp2p.schema.admin_requests import ArchiveRequest
from kvp2p.schema.status.archive import archive_problem, describe_archive
from kvp2p.schema.status.wording import counted, format_duration, format_size, format_time
from kvp2p.tools.failures import DAMAGED, NOT_FOUND, NOT_WELL, Failure, usage
from kvp2p.tools.output import (
    byte_progress,
    confirm,
    count_progress,
    exit_code_kept,
    print_json,
    say,
)
from kvp2p.tools.session import Session, report
from kvp2p.tools.standard_streams import exiting_on_signals
from kvp2p.tools.times import parse_bounded_duration_s

_START_SECONDS_MAX: Final = 60.0  # for the check of the bucket, and again for the first snapshot
_STOP_SECONDS_MAX: Final = 3.0  # for the upload of the last writes
_RENEW: Final = "For a new snapshot, run `kvp2p archive stop`, and `start` with the same options."


@with_session
def start(
    session: Session,
    bucket: Annotated[
        str,
        Argument(metavar="URL", help="s3://, gs:// or az://BUCKET/PREFIX, or file:///PATH."),
    ],
    key: Annotated[str, Option("--key", metavar=KEY_FORMS, help=KEY_HELP)],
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
        key=read_archive_key(key).hex(),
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
    reader = open_archive_reader(found.url, key or stored)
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
            f"{format_time(version_ms(state.position))}, but the cluster had {found.data_hash} at "
            f"{format_time(found.latest_ms)}",
            _RENEW,
        )
    if state.detours:
        message = f"{state.detours[0]}. Other objects lead to the right state"
        raise Failure(DAMAGED, "damaged", message, _RENEW)
    if problem := archive_problem(found):
        message = f"the archive is right up to {format_time(found.latest_ms)}, but not current"
        raise Failure(NOT_WELL, "behind", message, problem)
    if epoch:
        say(f"{found.url} has several epochs. A restore of this one needs --epoch {epoch}.")
    if state.uses_bucket:
        say("The values in the bucket are not in the archive. `kvp2p scrub --bucket` checks them.")
    report(
        session,
        {"at_ms": found.latest_ms, "keys": state.keys, "state_hash": state.data_hash},
        f"Restored {counted(state.keys, 'key')} as of {format_time(found.latest_ms)}. The state "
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
        say(f"The writes of the last {format_duration(found.age_ms)} will not be uploaded.")
    if found.uses_bucket:
        say("Its values in the bucket stay only for the time that `kvp2p bucket status` shows.")
    if not yes:
        confirm(f"Stop uploading to {found.url}?", "the archive goes on")
    session.api("DELETE", "/archive")
    text = (
        f"Stopped. {found.url} keeps its {format_size(found.stored_bytes)} until you delete them."
    )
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


def _create_key_file(key: str) -> Path | None:
    """Create the file that --key names, if it is missing. Return its path in that case."""
    kind, _, path = key.partition(":")
    if kind != "file" or path in ("", "-") or os.path.lexists(path):
        return None
    from kvp2p.atomic_file import replace_atomically, sync_directory

    try:
        with replace_atomically(Path(path), is_secret=True) as file:
            file.write(secrets.token_hex(32).encode() + b"\n")
        sync_directory(Path(path).absolute().parent)
    except OSError as error:
        usage(f"the key file {path} cannot be created: {error.strerror}")
    say(f"Created the key {path}. Keep a copy away from the cluster: a restore needs it.")
    return Path(path)
