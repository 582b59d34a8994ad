"""`kvp2p history` and `restore-key`.

Decides: the versions are those of the asked node. It asks the other members who wrote them.
Keeps true: `restore-key` writes on the condition that the key has not changed since it was read.
The write is sent once [I10].
"""

from __future__ import annotations

import json
import sys
import time
from dataclasses import asdict
from itertools import islice
from typing import TYPE_CHECKING, Annotated, Any, Final

from kvp2p.cli.options.keys import Encoded, ExpiresIn, IfVersion, Key, Namespace, key_of
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import check_version, with_session
from kvp2p.client import Found, PastVersion
from kvp2p.core.limits import INLINE_VALUE_BYTES_MAX
from kvp2p.schema.status.wording import listed
from kvp2p.tools.failures import NOT_FOUND, REFUSED, Failure, usage
from kvp2p.tools.output import (
    escaped,
    moment,
    print_json,
    print_table,
    say,
    terminal_columns,
    without_none,
)
from kvp2p.tools.session import Session

if TYPE_CHECKING:
    from kvp2p.client.client import Client


@with_session
def history(
    session: Session,
    namespace: Namespace,
    key: Key,
    limit: Annotated[int | None, Option(help="Print at most so many versions.", min=1)] = None,
    encoded: Encoded = False,
) -> None:
    """List the versions of a key, newest first, with who wrote them.

    STATE is one of these:
      current  `kvp2p get` prints this version
      kept     `kvp2p restore-key` can bring it back
      gone     the value has expired, or was replaced before this node had all of it
      deleted  the key was deleted at this time

    A node keeps old versions for up to a day. `kvp2p namespace list` says how far they reach.

    If your token may write the key, BY names the person or the job that had signed in. It names
    a lasting token only with [audit] keys = "writes". It is "unknown" if no member has the write
    in its audit files, and "?" if a member that might have it does not answer.

    Examples:
      kvp2p history settings theme
      kvp2p history settings theme --limit 10 --json
    """
    name = key_of(key, encoded=encoded)
    limit = limit or sys.maxsize
    with session.reader() as client:
        newest_first = client.history(namespace, name, authors=True)
        versions = list(islice(newest_first, min(limit + 1, sys.maxsize)))
    if not versions:
        message = (
            f"the key {escaped(key)!r} does not exist, and this node has no old versions of it"
        )
        raise Failure(NOT_FOUND, "key_not_found", message, "")
    is_complete = len(versions) <= limit
    versions = versions[:limit]
    if session.as_json:
        print_json(
            {"versions": [_described(past) for past in versions], "list_complete": is_complete}
        )
    else:
        _print_versions(versions)
        if not is_complete:
            say("There are older versions. Use a higher --limit.")
    if remark := _why_authors_are_missing(versions):
        say(remark)


def _why_authors_are_missing(versions: list[PastVersion]) -> str:
    missing = [past.silent_members for past in versions if past.by is None]
    if None in missing:
        return "To see all authors, ask a member, with a token that may write this key."
    if silent := sorted({name for names in missing for name in names or ()}):
        return f"Some authors may be missing: no answer came from {listed(silent)}."
    if missing:
        return (
            "An author is unknown if no audit file has the write. Lasting tokens are logged only "
            'with keys = "writes" under [audit] in kvp2p.toml.'
        )
    return ""


def _author(past: PastVersion) -> str:
    by = past.by
    if by is None:
        return "" if past.silent_members is None else "?" if past.silent_members else "unknown"
    if not by.subject:
        return by.token
    return f"{by.subject} ({by.rule}{', claimed by an edge' if by.is_unverified else ''})"


def _print_versions(versions: list[PastVersion]) -> None:
    rows = [_row(past) for past in versions]
    if terminal_columns() is None:
        columns = ("VERSION", "TIME", "STATE", "SIZE", "BY", "EXPIRES", "METADATA")
        print_table(columns, rows, folds="METADATA")
        return
    # A version must stay whole. So on a terminal, the last columns become one that can be wrapped.
    forms = ("{} bytes", "by {}", "expires {}", "{}")
    brief = []
    for version, written_at, state, *rest in rows:
        details = [form.format(text) for form, text in zip(forms, rest, strict=True) if text]
        brief.append((version, written_at, state, ", ".join(details)))
    print_table(("VERSION", "TIME", "STATE", "DETAILS"), brief, folds="DETAILS")


def _row(past: PastVersion) -> tuple[str, ...]:
    state = "current" if past.is_current else "kept" if past.has_value else "gone"
    return (
        past.version,
        moment(past.time_ms // 1000),
        "deleted" if past.event == "delete" else state,
        "" if past.size is None else str(past.size),
        _author(past),
        "" if past.expires_at is None else moment(past.expires_at),
        "" if past.metadata is None else json.dumps(past.metadata, ensure_ascii=False),
    )


def _described(past: PastVersion) -> dict[str, Any]:
    """Return a version with the fields that it has in the HTTP API."""
    document = {
        "version": past.version,
        "event": past.event,
        "time_ms": past.time_ms,
        "current": past.is_current,
        "size": past.size,
        "metadata": past.metadata,
        "headers": past.headers or None,
        "expires_at": past.expires_at,
        "has_value": past.has_value if past.event == "put" else None,
        "by": past.by
        and {
            name: value
            for name, value in asdict(past.by).items()
            if value or name.startswith("token")
        },
        "silent_members": past.silent_members,
    }
    return without_none(document)


@with_session
def restore_key(
    session: Session,
    namespace: Namespace,
    key: Key,
    version: Annotated[str, Argument(help="Version to restore, from `kvp2p history`.")],
    if_version: IfVersion = None,
    expires_in: ExpiresIn = None,
    never_expires: Annotated[
        bool, Option("--no-expiry", help="Drop the expiry of the old version.")
    ] = False,
    encoded: Encoded = False,
) -> None:
    """Write an old value of a key again, with its metadata. Print the new version.

    This also brings back a deleted key. The token must be allowed to read and to write.
    An old version that had an expiry keeps that time, unless you use one of the options.
    Expired values cannot be restored. For many keys, use `kvp2p undo`.

    If another write arrives while the command runs, nothing is written (exit code 3).
    To protect all writes since you looked at the history, pass its current version as --if-version.

    Examples:
      kvp2p restore-key settings theme 000000010193...
      kvp2p restore-key settings theme 000000010193... --if-version 000000010194...
    """
    if expires_in is not None and never_expires:
        usage("use either --expires-in or --no-expiry, not both")
    check_version("VERSION", version)
    check_version("--if-version", if_version)
    name = key_of(key, encoded=encoded)
    namespace = session.namespace_id(namespace)
    try:
        with session.client() as client:
            newest = next(client.history(namespace, name), None)
            present = if_version or (newest.version if newest and newest.is_current else None)
            old = _old_value(client, namespace, name, version)
            expires_at = None if expires_in or never_expires else old.expires_at
            written = client.put(
                namespace,
                name,
                old.value,
                metadata=old.metadata,
                headers=old.headers,
                expires_in_s=expires_in,
                expires_at=expires_at,
                if_version=present,
                if_exists=present is not None,
            )
    except Failure as failure:
        failure.advice = _RESTORE_ADVICE.get(failure.code, failure.advice)
        raise
    if session.as_json:
        print_json({"version": written, "restored": version, "replaced": present})
        return
    sys.stdout.write(escaped(written) + "\n")
    if expires_at is not None:
        say(f"The key expires at {moment(expires_at)}, as the old version did.")


_RESTORE_ADVICE: Final = {
    "precondition_failed": "Nothing was written. `kvp2p history` shows the newer write.",
    "bad_expiry": "The old version has just expired. Use --expires-in or --no-expiry.",
}


def _old_value(client: Client, namespace: str, key: str, version: str) -> Found:
    """Return the value that a key had at a version. Raises Failure if it cannot be read."""
    found = client.find(namespace, key, version=version)
    if found is not None:
        return found
    known = next((past for past in client.history(namespace, key) if past.version == version), None)
    if known is None:
        message = f"this node does not know the version {version} of the key {escaped(key)!r}"
        raise Failure(
            NOT_FOUND, "version_not_found", message, "`kvp2p history` lists the versions."
        )
    if known.event == "delete":
        advice = "Restore the version before it, or delete the key with `kvp2p delete`."
        raise Failure(REFUSED, "version_is_deletion", "this version is a deletion", advice)
    is_small = (known.size or 0) <= INLINE_VALUE_BYTES_MAX
    if known.expires_at is not None and (is_small or known.expires_at <= time.time()):
        reason = f"it expired at {moment(known.expires_at)}"
        advice = ""
    else:
        reason = "it was replaced before this node had received all of it"
        advice = "Another member may have it: use --url."
    message = f"the value of this version is gone: {reason}"
    raise Failure(NOT_FOUND, "version_not_found", message, advice)
