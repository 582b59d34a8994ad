"""`kvp2p export`: prints a namespace of a running node or of a backup, in Cloudflare's bulk format.

Keeps true:
* The same keys give the same text, whether they come from a node or from a backup.
* An export holds one value in memory at a time [I9].
* An export replaces an existing file only when the new one is complete.
* Nothing is printed if the namespace is missing.

The format is a JSON array of {"key", "value", "metadata"?, "expiration"?, "base64"?}.
"""

from __future__ import annotations

import base64
import json
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, TextIO

import typer

from kvp2p.cli.commands.keys import Namespace
from kvp2p.cli.commands.local_node import MasterKey, absolute_key_file
from kvp2p.cli.failures import NOT_FOUND, Failure, not_written, usage
from kvp2p.cli.output import byte_progress, count_progress, say, shown
from kvp2p.cli.session import Token, Url, session_of
from kvp2p.cli.standard_streams import utf8_text
from kvp2p.client.status.wording import listed
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import LIST_KEYS_MAX
from kvp2p.store.atomic_file import replace_atomically

if TYPE_CHECKING:
    from kvp2p.client import Found
    from kvp2p.client.bulk_client import BulkClient
    from kvp2p.core.ids import NamespaceId
    from kvp2p.store.reads.replica import Replica

EXPORT_BATCH: Final = 64  # values requested at a time; they arrive one after the other
_NAMESPACES_SHOWN_MAX: Final = 20


class _BulkFile:
    """Writes the entries of a bulk file to a stream, one in each line."""

    def __init__(self, stream: TextIO) -> None:
        self.stream = stream
        self.count = 0

    def add(self, key: str, value: bytes, metadata: Any, expires_at: int | None) -> None:
        document: dict[str, Any] = {"key": key}
        try:
            document["value"] = value.decode("utf-8")
        except UnicodeDecodeError:
            document |= {"value": base64.b64encode(value).decode("ascii"), "base64": True}
        if metadata is not None:
            document["metadata"] = metadata
        if expires_at is not None:
            document["expiration"] = expires_at
        text = json.dumps(document, ensure_ascii=False)
        self.stream.write((",\n" if self.count else "[\n") + text)
        self.count += 1

    def end(self) -> None:
        self.stream.write("\n]\n" if self.count else "[]\n")


def export(
    context: typer.Context,
    namespace: Namespace,
    prefix: Annotated[
        str, typer.Option(help="Only keys with this prefix.", show_default=False)
    ] = "",
    output: Annotated[
        Path | None, typer.Option("--output", "-o", help="Write to a file.", show_default=False)
    ] = None,
    from_backup: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Read a file that `kvp2p backup` made, instead of a node.",
            show_default=False,
        ),
    ] = None,
    master_key: MasterKey = None,
    url: Url = None,
    token: Token = None,
) -> None:
    """Print all keys and values as a file for `kvp2p import`.

    Values that are not UTF-8 are encoded in base64. Keys of a node are read one after the
    other, so the result does not show one moment.

    --from-backup prints the keys as of the time of a backup, and needs no node and no token.
    It unpacks the backup into TMPDIR. An encrypted backup needs its --master-key, unless the
    key is still at the place that the node used.

    Examples:
      kvp2p export settings > dump.json
      kvp2p export logs --prefix 2026-11- --output november.json
      kvp2p export settings --from-backup n1-monday.backup --master-key file:master.key
    """
    if from_backup is not None:
        if url is not None or token is not None:
            usage("--from-backup asks no node; remove --url and --token")
        if output is not None and output.resolve() == from_backup.resolve():
            usage(f"--output would replace the backup {from_backup}; choose another file")
        with _exiting_on_signals(), _bulk_file(output) as bulk:
            _copy_backup(from_backup, absolute_key_file(master_key), namespace, prefix, bulk)
        return
    if master_key is not None:
        usage("--master-key is only for --from-backup; a running node already has its key")
    session = session_of(context, url, token, as_json=False)
    with _bulk_file(output) as bulk:
        session.run_bulk(lambda client: _copy_node(client, namespace, prefix, bulk))


@contextmanager
def _exiting_on_signals() -> Iterator[None]:
    """Turn SIGTERM and SIGHUP into an exception, so that the block removes its temporary files."""
    # A signal that is ignored, as under nohup, must stay ignored.
    deadly = [
        one for one in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(one) is signal.SIG_DFL
    ]
    for one in deadly:
        signal.signal(one, lambda number, _: sys.exit(128 + number))
    try:
        yield
    finally:
        for one in deadly:
            signal.signal(one, signal.SIG_DFL)


@contextmanager
def _bulk_file(output: Path | None) -> Iterator[_BulkFile]:
    """Yield the bulk file at `output` or on stdout. Complete it if the block succeeds."""
    try:
        if output is None:
            yield (bulk := _BulkFile(sys.stdout))
            bulk.end()
        else:
            with replace_atomically(output) as raw:
                stream = utf8_text(raw)
                yield (bulk := _BulkFile(stream))
                bulk.end()
                stream.detach()
    except OSError as error:
        raise not_written(output, error) from error
    say("1 key" if bulk.count == 1 else f"{bulk.count} keys")


async def _copy_node(client: BulkClient, namespace: str, prefix: str, bulk: _BulkFile) -> None:
    def add(key: str, found: Found) -> None:
        bulk.add(key, found.value, found.metadata, found.expires_at)

    cursor = None
    while True:
        page = await client.list_page(namespace, prefix, limit=LIST_KEYS_MAX, cursor=cursor)
        for start in range(0, len(page.keys), EXPORT_BATCH):
            batch = page.keys[start : start + EXPORT_BATCH]
            await client.find_each(namespace, batch, add)
        cursor = page.cursor
        if cursor is None:
            return


def _copy_backup(
    file: Path, master_key: str | None, namespace: str, prefix: str, bulk: _BulkFile
) -> None:
    from kvp2p.server.supervisor.restore import open_backup

    with byte_progress("unpacking") as on_progress:
        replica, manifest = open_backup(file, master_key=master_key, on_progress=on_progress)
    with replica:
        chosen = _find_namespace(replica, namespace, file)
        say(f"Backup of node {manifest.name}, as of {manifest.made_at}")
        total = sum(1 for _ in _keys(replica, chosen, prefix)) if sys.stderr.isatty() else 0
        # On the same terminal, the bar would overwrite the entries.
        with count_progress("exporting", total, is_shown=not bulk.stream.isatty()) as advance:
            for key in _keys(replica, chosen, prefix):
                found = replica.find(chosen, key, verify=True)
                assert found is not None, "neither the store nor its clock changes"
                metadata = None if found.metadata is None else json.loads(found.metadata)
                bulk.add(key, found.value, metadata, found.expires_at or None)
                advance()


def _keys(replica: Replica, namespace: NamespaceId, prefix: str) -> Iterator[str]:
    cursor = None
    while True:
        page = replica.list(namespace, prefix, cursor=cursor)
        yield from (one.name for one in page.keys)
        cursor = page.cursor
        if cursor is None:
            return


def _find_namespace(replica: Replica, namespace: str, file: Path) -> NamespaceId:
    """Return the id of a namespace. Raises Failure with the namespaces that the backup has."""
    try:
        return replica.resolve(namespace)
    except RequestError as error:
        known = sorted(
            f"{shown(one.title)} ({one.namespace.hex()})" for one in replica.namespaces()
        )
        advice = "It has no namespaces."
        if known:
            left_out = len(known) - _NAMESPACES_SHOWN_MAX
            advice = f"It has {listed(known[:_NAMESPACES_SHOWN_MAX])}"
            advice += f", and {left_out} more." if left_out > 0 else "."
            advice += " Titles work only for the first account; for others, use the id."
        raise Failure(NOT_FOUND, error.code, f"{error.message} in {file}", advice) from error
