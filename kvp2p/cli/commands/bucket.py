"""`kvp2p bucket`: set and show the object store that has the large values of chosen namespaces.

`namespaces.py` has the commands that choose these namespaces.
"""

import shlex
import sys
from dataclasses import replace
from typing import Annotated, Final

from kvp2p.cli.admin.object_stores import bucket_url, find_bucket, put_with_consent, require_bucket
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Yes, with_session
from kvp2p.core.limits import BUCKET_KEEP_SECONDS_MAX, BUCKET_KEEP_SECONDS_MIN
from kvp2p.schema.admin_documents import BucketStatus
from kvp2p.schema.admin_requests import BucketRequest
from kvp2p.schema.status.bucket import bucket_remarks, describe_bucket
from kvp2p.tools.failures import NOT_FOUND, NOT_WELL
from kvp2p.tools.output import print_json, say
from kvp2p.tools.session import Session
from kvp2p.tools.times import parse_bounded_duration_s

_SET_SECONDS_MAX: Final = 60.0  # the member checks the bucket


@with_session
def change(
    session: Session,
    bucket: Annotated[
        str,
        Argument(metavar="URL", help="s3://, gs:// or az://BUCKET/PREFIX, or file:///PATH."),
    ],
    keep: Annotated[
        str | None,
        Option(
            metavar="DURATION",
            help="How long an object stays after its last use. [default: 30 days, or unchanged]",
        ),
    ] = None,
    yes: Yes = False,
) -> None:
    """Choose the object store in which namespaces can keep their large values.

    No value goes there until you run `kvp2p namespace set-storage NAME bucket`, or create a
    namespace with --storage bucket. Each value is encrypted. Use another prefix than the archive.

    Each member takes the credentials from its own environment: for S3, AWS_ACCESS_KEY_ID,
    AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL. A directory must be the same one at
    all members, for example on a network disk.

    A backup has only the keys of these values. So it can be restored only within --keep. This
    time is at least the retention of the archive. The command asks before it shortens the time.

    To change the URL of a bucket in use, copy all objects to the new URL, and run this command.
    Then copy the objects that were written meanwhile, and run `kvp2p scrub --bucket`.

    Examples:
      kvp2p bucket set s3://bucket/values
      kvp2p bucket set file:///mnt/nas/values --keep '7 days'
    """
    url = bucket_url(bucket)
    keep_s = parse_bounded_duration_s(
        "--keep", keep, BUCKET_KEEP_SECONDS_MIN, BUCKET_KEEP_SECONDS_MAX
    )
    before = find_bucket(session)
    patient = replace(session, timeout_s=_SET_SECONDS_MAX)
    asked = BucketRequest(url, keep_s)
    found = put_with_consent(patient, dict[str, BucketStatus], "/bucket", asked, yes=yes)["bucket"]
    _show(session, found)
    if keep_s is not None and keep_s < found.keep_s:
        say("Objects stay longer than --keep, because the retention of the archive needs them.")
    if before is not None and before.url != url:
        say(
            f"Values that were written since your copy are still in {before.url}. Copy them too, "
            "without deleting any object. Then run `kvp2p scrub --bucket`."
        )
        say(
            "Earlier backups and states of the archive name the old URL. Export them with "
            f"--bucket {shlex.quote(url)}, and repeat this command after a restore."
        )


@with_session
def status(session: Session) -> None:
    """Show the bucket, what the last sweep has found in it, and the namespaces that use it.

    Exit codes: 0 it works; 1 no bucket is set, or a sweep, a copy or a move is stuck.

    Example:
      kvp2p bucket status
    """
    found = require_bucket(session, NOT_FOUND)
    _show(session, found)
    if found.problem:
        raise SystemExit(NOT_WELL)


def _show(session: Session, found: BucketStatus) -> None:
    if session.as_json:
        print_json(found)
        return
    sys.stdout.writelines(f"{name:<10} {text}\n" for name, text in describe_bucket(found))
    for remark in bucket_remarks(found):
        say(remark.text)
