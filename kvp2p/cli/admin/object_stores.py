"""Names, sets and watches the object stores of a cluster: its bucket and its archive.

Keeps true: a setting that shortens a retention is stored only with the user's consent.
"""

import time
from typing import Final

from msgspec import structs

from kvp2p.core.errors import ArchiveError
from kvp2p.runtime.objects.bucket_urls import checked_url
from kvp2p.schema.admin_documents import BucketStatus
from kvp2p.schema.admin_requests import ArchiveRequest, BucketRequest
from kvp2p.schema.status.bucket import format_move
from kvp2p.tools.failures import NOT_WELL, REFUSED, Failure, usage
from kvp2p.tools.output import confirm, say, text_progress
from kvp2p.tools.session import Session

_STUCK_SECONDS: Final = 15.0  # a move may fail this long before the wait ends; guess
_POLL_SECONDS: Final = 0.2
_MOVE_GOES_ON: Final = "The cluster continues the move. `kvp2p bucket status` shows it."


def bucket_url(text: str) -> str:
    """Return the URL of an object store in an argument. Raises Failure."""
    try:
        return checked_url(text)
    except ArchiveError as error:
        usage(str(error))


def put_with_consent[T](
    session: Session,
    kind: type[T],
    path: str,
    settings: ArchiveRequest | BucketRequest,
    *,
    yes: bool,
) -> T:
    """Send settings. If they shorten a retention, ask the user to confirm, and send them again."""
    try:
        return session.ask(kind, "PUT", path, settings)
    except Failure as failure:
        if failure.code != "shortens_time":
            raise
        say(f"Warning: {failure.message}.")
    if not yes:
        confirm("Go on?", "nothing was changed")
    return session.ask(kind, "PUT", path, structs.replace(settings, may_shorten=True))


def find_bucket(session: Session) -> BucketStatus | None:
    """Return the status of the bucket, or None if the cluster has none."""
    return session.ask(dict[str, BucketStatus | None], "GET", "/bucket")["bucket"]


def require_bucket(session: Session, exit_code: int = REFUSED) -> BucketStatus:
    """Return the status of the bucket. Raises Failure if the cluster has none."""
    found = find_bucket(session)
    if found is None:
        advice = "To set one: kvp2p bucket set --help"
        raise Failure(exit_code, "no_bucket", "the cluster has no bucket", advice)
    return found


def wait_for_move(session: Session, namespace_id: str) -> None:
    """Show the progress of a namespace's move until it ends. Raises Failure if it is stuck."""
    moved = -1
    stuck_at = 0.0
    try:
        with text_progress() as show:
            while True:
                found = require_bucket(session)
                if not any(
                    namespace.is_moving and namespace.id == namespace_id
                    for namespace in found.namespaces
                ):
                    return
                problem = found.problem if namespace_id in found.problem else ""
                if found.moved_values != moved or not problem:
                    moved = found.moved_values
                    stuck_at = time.monotonic() + _STUCK_SECONDS
                elif time.monotonic() > stuck_at:
                    raise Failure(NOT_WELL, "move_stuck", problem)
                show(problem or f"moving: {format_move(found)}")
                time.sleep(_POLL_SECONDS)
    except KeyboardInterrupt as error:
        raise Failure(NOT_WELL, "interrupted", _not_ended("interrupted"), _MOVE_GOES_ON) from error
    except Failure as failure:
        raise Failure(NOT_WELL, failure.code, _not_ended(failure.message), _MOVE_GOES_ON) from None


def _not_ended(reason: str) -> str:
    return f"the storage is set, but not all values have moved: {reason}"
