"""`kvp2p import` and `export`: copy a namespace from or to a file in Cloudflare's bulk format.

Decides: when an import asks, and whether it is one atomic write. `import_changes.py` finds what it
writes. `from_cloudflare/` has the import from Cloudflare's API, except for the end of its dry run.
Keeps true:
* An import checks the whole file before the first write (`import_formats.py`).
* An import sorts its entries in a spool. Its memory grows only with the keys it skips [I9].
* An export gives the same text for the same keys, whether from a node, a backup or an archive.
* An export holds two pages of small values, or one large value, in memory [I9].
* An export replaces an existing file only when the new one is complete.
* An export prints nothing if the namespace is missing.

The format is a JSON array of {"key", "value", "metadata"?, "headers"?, "expiration"?, "base64"?}.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

from kvp2p.cli.bulk.formats.directory import SkippedKeys, read_directory
from kvp2p.cli.bulk.formats.entries import BulkFile, DumpFormat, read_items
from kvp2p.cli.bulk.import_changes import (
    ImportChanges,
    compare,
    fits_atomic_write,
    print_diff,
    print_first_changes,
    require_flags,
)
from kvp2p.cli.bulk.import_mark import ImportMark
from kvp2p.cli.bulk.reads import find_large, pages_ahead
from kvp2p.cli.bulk.spool import Spool, open_spool
from kvp2p.cli.bulk.writes import (
    PARALLEL_DEFAULT,
    RETRY_S,
    KeyWrite,
    Tally,
    WriteList,
    Writes,
    report_tally,
    say_first_keys,
    sorted_writes,
    write_all,
)
from kvp2p.cli.commands.archive import ArchiveEpoch, ArchiveKey, read_archive
from kvp2p.cli.commands.backups import open_backup_file, warn_of_removed_values
from kvp2p.cli.commands.bucket import bucket_url
from kvp2p.cli.commands.keys import Namespace, Prefix
from kvp2p.cli.commands.local_node import MasterKey, absolute_key_file
from kvp2p.cli.commands.undo import Point, find_earlier, keys_at, point_of
from kvp2p.cli.commands.wait import Site, Timeout, Waits, plan_wait
from kvp2p.cli.failures import NOT_FOUND, NOT_WELL, REFUSED, Failure, not_written, usage
from kvp2p.cli.options.files import DASH, Output, file_or_dash
from kvp2p.cli.output import byte_progress, confirm, count_progress, say, shown
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import (
    DRY_RUN_REMARK,
    DryRun,
    Session,
    Token,
    Url,
    Yes,
    report,
    session_of,
    with_session,
)
from kvp2p.cli.standard_streams import exiting_on_signals, utf8_text
from kvp2p.client.status.wording import counted, listed
from kvp2p.core.errors import BucketError, ObjectDamaged, RequestError
from kvp2p.core.ids import NamespaceId
from kvp2p.core.state.chunk_rows import shown_row
from kvp2p.extras import require_extra
from kvp2p.store.atomic_file import replace_atomically

if TYPE_CHECKING:
    from kvp2p.runtime.objects.bucket_values import BucketObjects
    from kvp2p.store.reads.replica import Replica, StoredValue

_NAMESPACES_SHOWN_MAX: Final = 20
_IF_MOVED: Final = "If the URL of the bucket has changed since, add --bucket NEW-URL."


@with_session
def import_file(
    session: Session,
    namespace: Namespace,
    file: Annotated[
        Path | None,
        Argument(
            parser=file_or_dash,
            metavar="FILE",
            help="Directory or file; - is stdin.",
        ),
    ] = None,
    dump_format: Annotated[
        DumpFormat, Option("--format", help="The program that wrote the file.")
    ] = DumpFormat.KVP2P,
    leases: Annotated[
        str | None,
        Option(metavar="skip|keep|SECONDS", help="What to do with etcd's keys with a lease."),
    ] = None,
    from_cloudflare: Annotated[
        str | None,
        Option(metavar="NAMESPACE_ID", help="Read a namespace at Cloudflare, instead of a file."),
    ] = None,
    is_exact: Annotated[
        bool, Option("--exact", help="From Cloudflare: read singly, and keep byte order marks.")
    ] = False,
    continues: Annotated[
        bool, Option("--continue", help="From Cloudflare: continue an unfinished --replace.")
    ] = False,
    overwrites: Annotated[
        bool,
        Option("--overwrite", help="From Cloudflare: go on although others have written here."),
    ] = False,
    parallel: Annotated[
        int, Option(help="Requests in flight: batches, or large values.", min=1, max=64)
    ] = PARALLEL_DEFAULT,
    prefix: Prefix = "",
    replaces: Annotated[
        bool, Option("--replace", help="Also delete the keys that the file lacks.")
    ] = False,
    is_dry_run: DryRun = False,
    fails_on_difference: Annotated[
        bool, Option("--exit-code", help="With --dry-run: exit with 1 if a key differs.")
    ] = False,
    yes: Yes = False,
    waits: Waits = False,
    site: Site = None,
    timeout: Timeout = None,
) -> None:
    """Store the files of a directory, the entries of a file, or a namespace of Cloudflare.

    Only keys that differ in value, metadata, headers or expiry are written. --dry-run shows them.
    An entry with expiration_ttl always differs. A token that may not read writes all entries.
    Up to 256 changes with 192 KiB together are one atomic write: all are stored, or none.
    During a larger import, a reserved key makes `kvp2p sync` wait.

    In a directory, each path is a key, and its name gives the content type. .git and links that
    leave the directory are never read. --dry-run prints a diff.

    A flat JSON object has a key in each field: {"theme": "dark", "port": 8080}.

    The format kvp2p is also Cloudflare's bulk format: an array of objects with these fields.
      key             required
      value           required; a string
      base64          true if the value is encoded in base64
      metadata        any JSON
      headers         content-type, content-encoding and cache-control; Cloudflare lacks this field
      expiration      unix time in seconds; an entry that has expired counts as absent
      expiration_ttl  seconds; overrides expiration

    Two more fields delete keys, without a question. Cloudflare lacks them.
      delete             true, in place of a value
      delete_if_expired  true: if the entry has expired, delete its key and do not skip it

    The format consul is the output of `consul kv export`. Flags other than 0 become the metadata
    {"flags": N}.

    The format etcd is the output of `etcdctl get -w json`. It does not say when a lease ends. So
    keys with a lease need --leases: skip them, keep them for ever, or let them expire in SECONDS.

    The format flagd is a JSON file of flag definitions. Each flag becomes a key, and contains the
    $evaluators that it uses.

    The format env is a .env file with lines of NAME=VALUE. $NAME is not expanded. Here --prefix is
    put before each name, as `kvp2p run --prefix` removes it.

    --replace also deletes the keys that the file lacks; --prefix limits this to one prefix. The
    command asks before it deletes keys, and deletes them only after all entries are stored.
    It never deletes the key of a link or a lease that was skipped.

    The whole file is checked and sorted before the first write. That needs up to twice its size in
    TMPDIR, and 100 bytes for each key.

    --from-cloudflare needs CLOUDFLARE_API_TOKEN and CLOUDFLARE_ACCOUNT_ID, as wrangler does. It
    copies 100 keys at a time, within the limit of Cloudflare's API. If it is interrupted, the same
    command continues. For the cut-over, add --replace, which reads all keys again. It refuses a
    namespace that others have written to. See docs/guides/use/move-from-cloudflare.md.

    Examples:
      kvp2p import settings ./config --replace
      kvp2p import settings ./config --replace --dry-run --exit-code
      kvp2p import settings dump.json
      kvp2p import settings dump.json --replace --dry-run
      kvp2p import prices prices.json --wait --timeout 300
      kvp2p export settings | kvp2p import copy -
      consul kv export app/ | kvp2p import settings - --format consul
      etcdctl get --prefix /app/ -w json | kvp2p import settings - --format etcd
      kvp2p import features flags.flagd.json --format flagd
      kvp2p import settings .env --format env --prefix env/
      kvp2p import sessions --from-cloudflare 0f2ac74b498b48028cb68387c421e279
    """
    # `is_dir` may raise
    is_directory = file is not None and file != DASH and os.path.isdir(file)  # noqa: PTH112
    has_format = dump_format is not DumpFormat.KVP2P or leases is not None
    for message, is_wrong in {
        "give either a FILE or --from-cloudflare ID": (file is None) == (from_cloudflare is None),
        f"{file} is a directory; --format and --leases are only for a file": (
            is_directory and has_format
        ),
        "--format and --leases are only for a file": file is None and has_format,
        "--exact, --continue and --overwrite are only for --from-cloudflare": (
            file is not None and (is_exact or continues or overwrites)
        ),
        "a dry run reads all keys, and writes none; remove --continue and --overwrite": (
            is_dry_run and (continues or overwrites)
        ),
        "--continue is only for --replace; without that, the same command continues": (
            continues and not replaces
        ),
        "--exit-code is only for --dry-run": fails_on_difference and not is_dry_run,
    }.items():
        if is_wrong:
            usage(message)
    skipped = SkippedKeys()
    with open_spool() as spool:
        if file is None:
            from kvp2p.cli.bulk.from_cloudflare.move import MoveOptions, move, read_all
            from kvp2p.cli.bulk.from_cloudflare.source import open_source

            assert from_cloudflare is not None
            own_token = session.current_tokens()[0].text if not session.tokens.is_empty else None
            with open_source(from_cloudflare, prefix, own_token, is_exact=is_exact) as source:
                wait = plan_wait(session, namespace, site, timeout, waits=waits)
                namespace = wait.namespace if wait else session.namespace_id(namespace)
                if not is_dry_run:
                    options = MoveOptions(
                        replaces=replaces,
                        continues=continues,
                        overwrites=overwrites,
                        yes=yes,
                        parallel=parallel,
                    )
                    move(session, namespace, source, options, wait)
                    return
                writes = WriteList(spool, read_all(source, spool))
        elif is_directory:
            writes = _files_of(file, prefix, spool, skipped)
        else:
            items = read_items(file, dump_format, leases, prefix, time.time(), spool, skipped)
            writes = _with_prefix(items, prefix, spool)
        wait = plan_wait(session, namespace, site, timeout, waits=waits)
        namespace = wait.namespace if wait else namespace
        with session.client() as client:
            found = client.find_namespace(namespace, linearizable=True)
        namespace = found.id
        if found.has_flags:
            require_flags(writes)
        mark = ImportMark(session, namespace, prefix, writes.names(), replaces=replaces)
        changes = compare(
            session, namespace, prefix, writes, spool, replaces=replaces, skipped=skipped
        )
        counts: dict[str, object] = {"unchanged": changes.unchanged}
        if replaces or is_dry_run:
            counts |= changes.counts()
            say(changes.summary())
        elif changes.unchanged:
            say(f"Skipped, because they are unchanged: {changes.unchanged}")
        if is_dry_run:
            if not session.as_json:
                print_changes = print_diff if is_directory else print_first_changes
                print_changes(session, namespace, changes)
            _end_dry_run(session, changes, counts, fails_on_difference=fails_on_difference)
            return
        if replaces and (gone := changes.totals["delete"]):
            say_first_keys((write.key for write, kind in changes if kind == "delete"), gone)
            if not yes:
                confirm("Import the file, and delete these keys?", "nothing was imported")
        fits = partial(fits_atomic_write, has_flags=found.has_flags)
        is_atomic = fits(chain(changes.writes, changes.deletes))
        last: Writes = changes.deletes
        if fits(chain(changes.writes, last, mark.deletes())):
            # Within a quota, the last key may need the room of the mark.
            last = [*last, *mark.deletes()]
        try:
            if not is_atomic and len(changes) > 1:
                mark.put()
        except Failure as failure:
            tally = Tally(len(changes), cut_short=failure)
        else:
            tally = write_all(
                session, namespace, changes.writes, spool, parallel, last=last, is_atomic=is_atomic
            )
    mark.end(tally)
    advice = "Import the file again for the other keys."
    if is_atomic:
        advice = "It was one atomic write, so " + (
            "all its keys are stored, or none." if tally.unknown else "none of its keys is stored."
        )
    report_tally(session, tally, "import", advice, counts, wait)


def _end_dry_run(
    session: Session,
    changes: ImportChanges,
    counts: dict[str, object],
    *,
    fails_on_difference: bool,
) -> None:
    counts["first"] = [{"key": each.key, "change": kind} for each, kind in changes.first()]
    if fails_on_difference and changes.totals:
        message = f"the import would change {counted(changes.totals.total(), 'key')}"
        raise Failure(NOT_WELL, "keys_differ", message, DRY_RUN_REMARK, counts)
    report(session, counts, DRY_RUN_REMARK)


def _files_of(directory: Path, prefix: str, spool: Spool, skipped: SkippedKeys) -> WriteList:
    items = sorted_writes(read_directory(directory, spool, skipped), spool)
    writes = _with_prefix(items, prefix, spool)
    if not writes:
        usage(f"no path in {directory} begins with {prefix!r}; --prefix only chooses among them")
    return writes


def _with_prefix(items: Iterable[KeyWrite], prefix: str, spool: Spool) -> WriteList:
    writes = WriteList(spool)
    skipped = 0
    for item in items:
        if item.key.startswith(prefix):
            writes.append(item)
        else:
            skipped += 1
    if skipped:
        say(f"Skipped, because they lack the prefix: {skipped}")
    return writes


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

    Values that are not UTF-8 are encoded in base64. Keys of a node are read one after the
    other, so the result does not show one moment, and may have a part of an atomic write.

    --at shows exactly one moment, from the history of the node, or fails. It accepts a time, a
    version or `now`. Values that have expired since then are left out.

    --from-backup prints the keys as of the time of a backup, and needs no node and no token.
    It unpacks the backup into TMPDIR. An encrypted backup needs its --master-key.

    --from-archive needs no node either, but the credentials of the bucket and its --key. It
    restores the last state into TMPDIR. With it, --at takes a time, and no version.

    Both download the values that are in the cluster's bucket, and need its credentials for that.
    They use the bucket's URL as it was then. If it has changed since, pass --bucket.

    Examples:
      kvp2p export settings > dump.json
      kvp2p export logs --prefix 2026-11- --output november.json
      kvp2p export settings --at '10 minutes ago' > before.json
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
    if from_archive is not None:
        with (
            exiting_on_signals(),
            _bulk_file(output) as bulk,
            read_archive(from_archive, key, at, epoch) as replica,
        ):
            _copy_replica(replica, from_archive, bucket, namespace, prefix, bulk)
        return
    if from_backup is not None:
        if at is not None:
            usage("a backup has only one state; remove --at")
        if output is not None and output.resolve() == from_backup.resolve():
            usage(f"--output would replace the backup {from_backup}; choose another file")
        with exiting_on_signals(), _bulk_file(output) as bulk:
            _copy_backup(
                from_backup, absolute_key_file(master_key), bucket, namespace, prefix, bulk
            )
        return
    session = session_of(url, token, as_json=False)
    point = None if at is None else point_of(at)
    with _bulk_file(output) as bulk:
        namespace = session.namespace_id(namespace, linearizable=point is not None)
        if point is None:
            _copy_node(session, namespace, prefix, bulk)
        else:
            _copy_past(session, namespace, point, prefix, bulk)


@contextmanager
def _bulk_file(output: Path | None) -> Iterator[BulkFile]:
    """Yield the bulk file at `output` or on stdout. Complete it if the block succeeds."""
    try:
        if output is None:
            yield (bulk := BulkFile(sys.stdout))
            bulk.end()
        else:
            with replace_atomically(output) as raw:
                stream = utf8_text(raw)
                yield (bulk := BulkFile(stream))
                bulk.end()
                stream.detach()
    except OSError as error:
        raise not_written(output, error) from error
    say(counted(bulk.count, "key"))


def _copy_node(session: Session, namespace: str, prefix: str, bulk: BulkFile) -> None:
    with session.reader(RETRY_S) as client:
        for page in pages_ahead(
            lambda cursor: client.list_page(namespace, prefix, cursor=cursor, values=True)
        ):
            for key in page.keys:
                if key.value is not None:
                    bulk.add(key.name, key.value, key.metadata, key.expires_at, key.headers)
                # With the version, a node that lags does not report the key as deleted.
                elif found := find_large(client, namespace, key.name, min_version=key.version):
                    bulk.add(key.name, found.value, found.metadata, found.expires_at, found.headers)


def _copy_past(session: Session, namespace: str, point: Point, prefix: str, bulk: BulkFile) -> None:
    with open_spool() as spool:
        past = keys_at(session, namespace, point, prefix, changed=False, spool=spool)
        # On the same terminal, the bar would overwrite the entries.
        find_earlier(session, past, bulk.add_version, is_shown=not bulk.stream.isatty())


def _copy_backup(
    file: Path,
    master_key: str | None,
    bucket: str | None,
    namespace: str,
    prefix: str,
    bulk: BulkFile,
) -> None:
    from kvp2p.server.offline.restore_backup import open_backup

    with open_backup_file(file) as source, byte_progress("unpacking") as on_progress:
        replica, manifest = open_backup(source, master_key=master_key, on_progress=on_progress)
    with replica:
        say(f"Backup of node {manifest.name}, as of {manifest.made_at}")
        warn_of_removed_values(manifest)
        _copy_replica(replica, source.name, bucket, namespace, prefix, bulk)


def _copy_replica(
    replica: Replica, source: str, bucket: str | None, namespace: str, prefix: str, bulk: BulkFile
) -> None:
    from kvp2p.runtime.objects.bucket_values import BucketObjects

    chosen = _find_namespace(replica, namespace, source)
    objects = BucketObjects(replica.store, moved_to=bucket)
    total = sum(1 for _ in _keys(replica, chosen, prefix)) if sys.stderr.isatty() else 0
    # On the same terminal, the bar would overwrite the entries.
    with count_progress("exporting", total, is_shown=not bulk.stream.isatty()) as advance:
        for key in _keys(replica, chosen, prefix):
            found = _download(replica, objects, chosen, key) or replica.find(chosen, key)
            assert found is not None, "neither the store nor its clock changes"
            metadata = None if found.metadata is None else json.loads(found.metadata)
            bulk.add(key, found.value, metadata, found.expires_at or None, found.headers)
            advance()


def _download(
    replica: Replica, objects: BucketObjects, namespace: NamespaceId, key: str
) -> StoredValue | None:
    """Download the value of a key if it is in the bucket. This export has no node to do that."""
    from kvp2p.store.reads.cached_values import needs_cache
    from kvp2p.store.reads.replica import stored_value

    with replica.view() as view:
        row = shown_row(view.transaction, namespace, key.encode())
        if row is None or not needs_cache(view.transaction, row):
            return None
    if replica.is_edge:
        message = f"this backup is from an edge, which only caches the value of {shown(key)}"
        raise Failure(REFUSED, "value_unavailable", message, "Use the backup of a member.")
    try:
        value = b"".join(objects.checked_chunks(row))
    except ObjectDamaged as error:
        message = f"the value of {shown(key)} is in the bucket, but its object {error}"
        advice = f"{_IF_MOVED} Otherwise use a newer state, or export the other keys with --prefix."
        raise Failure(REFUSED, "value_unavailable", message, advice) from error
    except BucketError as error:
        raise Failure(REFUSED, "value_unavailable", str(error), _IF_MOVED) from error
    return stored_value(row, value)


def _keys(replica: Replica, namespace: NamespaceId, prefix: str) -> Iterator[str]:
    cursor = None
    while True:
        page = replica.list(namespace, prefix, cursor=cursor)
        yield from (key.name for key in page.keys)
        cursor = page.cursor
        if cursor is None:
            return


def _find_namespace(replica: Replica, namespace: str, source: str) -> NamespaceId:
    """Return the id of a namespace. Raises Failure with the namespaces that the replica has."""
    try:
        return replica.resolve(namespace)
    except RequestError as error:
        known = sorted(
            f"{shown(namespace.title)} ({namespace.namespace.hex()})"
            for namespace in replica.namespaces()
        )
        advice = "It has no namespaces."
        if known:
            left_out = len(known) - _NAMESPACES_SHOWN_MAX
            advice = f"It has {listed(known[:_NAMESPACES_SHOWN_MAX])}"
            advice += f", and {left_out} more." if left_out > 0 else "."
            advice += " Titles work only for the first account; for others, use the id."
        advice += " A deleted namespace is only in the states from before its delete."
        raise Failure(NOT_FOUND, error.code, f"{error.message} in {source}", advice) from error
