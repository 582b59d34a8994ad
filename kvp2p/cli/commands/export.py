"""`kvp2p export`: copy a namespace to a file in Cloudflare's bulk format.

Decides: which options fit together, and which source they name. `tools/bulk/export.py` reads
a node, and `admin/store_export.py` a backup or an archive.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from kvp2p.cli.admin.object_stores import bucket_url
from kvp2p.cli.admin.restore_sources import ArchiveEpoch, ArchiveKey, read_archive
from kvp2p.cli.admin.store_export import copy_backup, copy_replica
from kvp2p.cli.options.files import Output, file_or_dash
from kvp2p.cli.options.keys import Namespace, Prefix
from kvp2p.cli.options.local_node import MasterKey, absolute_key_file
from kvp2p.cli.parameters import Option
from kvp2p.cli.session import Token, Url, session_of
from kvp2p.extras import require_extra
from kvp2p.tools.bulk.export import copy_node, copy_past, open_export
from kvp2p.tools.bulk.past_keys import point_of
from kvp2p.tools.failures import usage
from kvp2p.tools.standard_streams import DASH, exiting_on_signals


def export(
    namespace: Namespace,
    prefix: Prefix = "",
    output: Output = None,
    at: Annotated[
        str | None,
        Option(metavar="TIME", help="Print the keys as they were at a time or a version."),
    ] = None,
    from_backup: Annotated[
        Path | None,
        Option(
            parser=file_or_dash,
            metavar="FILE",
            help="Read a file that `kvp2p backup` made, instead of a node; - is stdin.",
        ),
    ] = None,
    master_key: MasterKey = None,
    from_archive: Annotated[
        str | None, Option(metavar="URL", help="Read an archive, instead of a node.")
    ] = None,
    key: ArchiveKey = None,
    epoch: ArchiveEpoch = None,
    bucket: Annotated[
        str | None,
        Option(metavar="URL", help="Where the bucket is now, if its URL has changed since."),
    ] = None,
    url: Url = None,
    token: Token = None,
) -> None:
    """Print all keys and values as a file for `kvp2p import`.

    Values that are not UTF-8 are encoded in base64. The keys are those of one moment, also at an
    edge or without a leader. It waits while a large import is under way. Small values wait in
    TMPDIR.

    --at reads the history of a member, and needs a leader. It accepts a time, a
    version or `now`. Values that have expired since then are left out.

    --from-backup prints the keys as of the time of a backup, and needs no node and no token.
    It unpacks the backup into TMPDIR. An encrypted backup needs its --master-key.

    --from-archive needs no node either, but the credentials of the bucket and its --key. It
    restores the last state into TMPDIR. With it, --at takes a time, and no version.

    Both download the values that are in the cluster's bucket, and need its credentials for that.
    They use the bucket's URL as it was then. If it has changed since, pass --bucket.

    Examples:
      kvp2p export settings --output dump.json
      kvp2p export logs --prefix 2026-11- --output november.json
      kvp2p export settings --at '10 minutes ago' --output before.json
      kvp2p export settings --from-backup n1-monday.backup --master-key file:master.key
      kvp2p export settings --at '3 days ago' --from-archive s3://bucket/kv --key file:archive.key
    """
    output = None if output == DASH else output
    if from_backup is not None and from_archive is not None:
        usage("give only one of --from-backup and --from-archive")
    if (from_backup, from_archive) != (None, None) and (url, token) != (None, None):
        source = "--from-backup" if from_archive is None else "--from-archive"
        usage(f"{source} asks no node; remove --url and --token")
    if from_backup is None and master_key is not None:
        usage("--master-key is only for --from-backup; a running node already has its key")
    if from_archive is None and (key, epoch) != (None, None):
        usage("--key and --epoch are only for --from-archive")
    if bucket is not None:
        if (from_backup, from_archive) == (None, None):
            usage("--bucket is only for --from-backup and --from-archive")
        bucket = bucket_url(bucket)
    if (from_backup, from_archive) != (None, None):
        require_extra("server", "an export from a backup or an archive")
    keys = [
        Path(place.removeprefix("file:"))
        for place in (key, master_key)
        if place and place.startswith("file:")
    ]
    if output is not None and any(output.resolve() == file.resolve() for file in keys):
        usage(f"--output would replace the key {output}; choose another file")
    if from_archive is not None:
        with (
            exiting_on_signals(),
            open_export(output) as bulk,
            read_archive(from_archive, key, at, epoch) as replica,
        ):
            copy_replica(replica, from_archive, bucket, namespace, prefix, bulk)
        return
    if from_backup is not None:
        if at is not None:
            usage("a backup has only one state; remove --at")
        if output is not None and output.resolve() == from_backup.resolve():
            usage(f"--output would replace the backup {from_backup}; choose another file")
        with exiting_on_signals(), open_export(output) as bulk:
            copy_backup(from_backup, absolute_key_file(master_key), bucket, namespace, prefix, bulk)
        return
    session = session_of(url, token, as_json=False)
    point = None if at is None else point_of(at)
    with open_export(output) as bulk:
        namespace = session.namespace_id(namespace, linearizable=point is not None)
        if point is None:
            copy_node(session, namespace, prefix, bulk)
        else:
            copy_past(session, namespace, point, prefix, bulk)
