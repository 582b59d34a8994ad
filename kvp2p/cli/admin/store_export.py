"""Copies keys from a backup or an archive into a bulk file, for `kvp2p export`.

Both are first unpacked into a temporary store. Only the code of a node can read a store, so this
part of the export is not in `tools/bulk/`. It fills the same `BulkFile` as an export from a node.
The functions import the extra `server` when they run, because the help page needs this module too.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvp2p.cli.admin.restore_sources import open_backup_file, warn_of_removed_values
from kvp2p.core.errors import BucketError, ObjectDamaged, RequestError
from kvp2p.core.ids import NamespaceId
from kvp2p.core.state.chunk_rows import shown_row
from kvp2p.schema.status.wording import listed
from kvp2p.tools.bulk.formats.bulk_file import BulkFile
from kvp2p.tools.failures import NOT_FOUND, REFUSED, Failure
from kvp2p.tools.output import byte_progress, count_progress, escaped, say

if TYPE_CHECKING:
    from kvp2p.runtime.objects.bucket_values import BucketObjects
    from kvp2p.store.reads.replica import Replica, StoredValue

_NAMESPACES_SHOWN_MAX: Final = 20
_IF_MOVED: Final = "If the URL of the bucket has changed since, add --bucket NEW-URL."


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
