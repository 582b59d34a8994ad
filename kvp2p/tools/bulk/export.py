"""Copies keys into a bulk file, for `kvp2p export`: the present keys, or earlier ones.

`cli/admin/store_export.py` fills the same file from a backup or an archive.

Keeps true:
* An export gives the same text for the same keys, whatever its source is.
* An export shows one moment, or fails.
* An export holds a few small values, or one large value, in memory [I9].
* An export replaces an existing file only when the new one is complete.
* An export prints nothing if the namespace is missing.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from kvp2p.atomic_file import replace_atomically
from kvp2p.schema.status.wording import counted
from kvp2p.tools.bulk.formats.bulk_file import BulkFile
from kvp2p.tools.bulk.one_moment import changes_too_fast, read_moment
from kvp2p.tools.bulk.past_keys import Point, find_earlier, keys_at
from kvp2p.tools.bulk.reads import find_large
from kvp2p.tools.bulk.spool import open_spool
from kvp2p.tools.bulk.writes import RETRY_S, expires_too_soon
from kvp2p.tools.failures import not_written
from kvp2p.tools.output import say
from kvp2p.tools.session import Session
from kvp2p.tools.standard_streams import utf8_text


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
