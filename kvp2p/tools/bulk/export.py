"""Copies keys into a bulk file, for `kvp2p export`: from a node, a backup or an archive.

Keeps true:
* An export gives the same text for the same keys, whatever its source is.
* An export shows one moment, or fails.
* An export holds a few small values, or one large value, in memory [I9].
* An export replaces an existing file only when the new one is complete.
* An export prints nothing if the namespace is missing.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvp2p.atomic_file import replace_atomically
from kvp2p.cli.admin.restore_sources import open_backup_file, warn_of_removed_values
from kvp2p.cli.session import Session
from kvp2p.core.errors import BucketError, ObjectDamaged, RequestError
from kvp2p.core.ids import NamespaceId
from kvp2p.core.state.chunk_rows import shown_row
from kvp2p.schema.status.wording import counted, listed
from kvp2p.tools.bulk.formats.bulk_file import BulkFile
from kvp2p.tools.bulk.one_moment import changes_too_fast, read_moment
from kvp2p.tools.bulk.past_keys import Point, find_earlier, keys_at
from kvp2p.tools.bulk.reads import find_large
from kvp2p.tools.bulk.spool import open_spool
from kvp2p.tools.bulk.writes import RETRY_S, expires_too_soon
from kvp2p.tools.failures import NOT_FOUND, REFUSED, Failure, not_written
from kvp2p.tools.output import byte_progress, count_progress, escaped, say
from kvp2p.tools.standard_streams import utf8_text

if TYPE_CHECKING:
    from kvp2p.runtime.objects.bucket_values import BucketObjects
    from kvp2p.store.reads.replica import Replica, StoredValue

_NAMESPACES_SHOWN_MAX: Final = 20
_IF_MOVED: Final = "If the URL of the bucket has changed since, add --bucket NEW-URL."


@contextmanager
def open_export(output: Path | None) -> Iterator[BulkFile]:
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


def copy_node(session: Session, namespace: str, prefix: str, bulk: BulkFile) -> None:
    """Copy the keys of a node as of one moment."""
    with session.reader(RETRY_S) as client, open_spool() as spool:
        for key in read_moment(client, namespace, prefix, spool):
            if key.value is not None:
                bulk.add(key.name, key.value, key.metadata, key.expires_at, key.headers)
                continue
            # With `min_version`, a node that lags does not report the key as deleted.
            read = partial(find_large, client, namespace, key.name, min_version=key.version)
            found = read()
            if found is None or found.version != key.version:
                found = read(version=key.version)
            if found is not None:
                bulk.add(key.name, found.value, key.metadata, key.expires_at, key.headers)
            elif not expires_too_soon(key.expires_at):
                raise changes_too_fast()


def copy_past(session: Session, namespace: str, point: Point, prefix: str, bulk: BulkFile) -> None:
    """Copy the keys as they were at one point, from the history of a node."""
    with open_spool() as spool:
        past = keys_at(session, namespace, point, prefix, changed=False, spool=spool)
        # On the same terminal, the bar would overwrite the entries.
        find_earlier(session, past, bulk.add_version, is_shown=not bulk.stream.isatty())


def copy_backup(
    file: Path,
    master_key: str | None,
    bucket: str | None,
    namespace: str,
    prefix: str,
    bulk: BulkFile,
) -> None:
    """Unpack a backup into a temporary directory, and copy its keys."""
    from kvp2p.server.offline.restore_backup import open_backup

    with open_backup_file(file) as source, byte_progress("unpacking") as on_progress:
        replica, manifest = open_backup(source, master_key=master_key, on_progress=on_progress)
    with replica:
        say(f"Backup of node {manifest.name}, as of {manifest.made_at}")
        warn_of_removed_values(manifest)
        copy_replica(replica, source.name, bucket, namespace, prefix, bulk)


def copy_replica(
    replica: Replica, source: str, bucket: str | None, namespace: str, prefix: str, bulk: BulkFile
) -> None:
    """Copy the keys of a store on this machine. `source` names it in errors."""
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
        message = f"this backup is from an edge, which only caches the value of {escaped(key)}"
        raise Failure(REFUSED, "value_unavailable", message, "Use the backup of a member.")
    try:
        value = b"".join(objects.checked_chunks(row))
    except ObjectDamaged as error:
        message = f"the value of {escaped(key)} is in the bucket, but its object {error}"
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
            f"{escaped(namespace.title)} ({namespace.namespace.hex()})"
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
