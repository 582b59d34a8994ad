"""`kvp2p import` and `export`: copy a namespace from or to a file in Cloudflare's bulk format.

Decides: how many writes an import has in flight, and after which errors it stops.
Keeps true:
* An import checks the whole file before the first write (`import_formats.py`).
* An entry that expires too soon to be stored is skipped and counted.
* No write that may be stored is sent again. The final report counts acknowledged, refused, unknown
  and unsent writes, even after Ctrl-C [I10].
* An import limits the number and the total size of the writes in flight [I9].
* An export gives the same text for the same keys, whether they come from a node or from a backup.
* An export holds one value in memory at a time [I9].
* An export replaces an existing file only when the new one is complete.
* An export prints nothing if the namespace is missing.

The format is a JSON array of {"key", "value", "metadata"?, "expiration"?, "base64"?}.
"""

from __future__ import annotations

import json
import signal
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, TextIO

import typer

from kvp2p.cli.commands.backups import open_backup_file
from kvp2p.cli.commands.import_formats import DumpFormat, Item, read_items
from kvp2p.cli.commands.keys import Namespace, Prefix, value_fields
from kvp2p.cli.commands.local_node import MasterKey, absolute_key_file
from kvp2p.cli.failures import NOT_FOUND, REFUSED, UNKNOWN, Failure, not_written, usage
from kvp2p.cli.file_arguments import DASH, Output, file_or_dash
from kvp2p.cli.output import byte_progress, count_progress, say, shown, without_none
from kvp2p.cli.session import Session, Token, Url, failure_for, print_json, session_of, with_session
from kvp2p.cli.standard_streams import utf8_text
from kvp2p.client import Found, OutcomeUnknown, RequestFailed
from kvp2p.client.status.wording import counted, listed
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import LIST_KEYS_MAX, TTL_SECONDS_MIN
from kvp2p.store.atomic_file import replace_atomically

if TYPE_CHECKING:
    from kvp2p.client.bulk_client import BulkClient
    from kvp2p.store.reads.replica import Replica

# An import stops after this many failed writes, because the others would probably fail too, for
# example when there is no leader. With several nodes, it allows more unknown outcomes: when a node
# fails, all writes in flight are unknown, but the next node can store the remaining keys.
FAILURES_MAX: Final = 10
# The limit for the total size of the values that an import has in flight. A guess: two values of
# the greatest allowed size fit.
UNDERWAY_BYTES_MAX: Final = 64 * 1024 * 1024
_HOPELESS_CODES: Final = frozenset({"namespace_not_found"})
EXPORT_BATCH: Final = 64  # values requested at a time; they arrive one after the other
_NAMESPACES_SHOWN_MAX: Final = 20


@dataclass(slots=True)
class Tally:
    """The outcomes of the writes of an import.

    `last_key` is the key of the write that was started last. Once `is_over` is true, the workers
    start no more writes. `hopeless` is an error that every other write would get, too, such as a
    missing namespace. An entry that is `expiring` does not count as `begun`.
    """

    begun: int = 0
    acked: int = 0
    refused: int = 0
    unknown: int = 0
    expiring: int = 0
    last_key: str | None = None
    failures: list[str] = field(default_factory=list)
    is_over: bool = False
    hopeless: Failure | None = None

    @property
    def failed(self) -> int:
        return self.refused + self.unknown


@with_session
def import_file(
    session: Session,
    namespace: Namespace,
    file: Annotated[
        Path,
        typer.Argument(
            parser=file_or_dash,
            metavar="FILE",
            help="JSON file; - is stdin.",
        ),
    ],
    dump_format: Annotated[
        DumpFormat, typer.Option("--format", help="The program that wrote the file.")
    ] = DumpFormat.KVP2P,
    leases: Annotated[
        str | None,
        typer.Option(metavar="skip|keep|SECONDS", help="What to do with etcd's keys with a lease."),
    ] = None,
    parallel: Annotated[int, typer.Option(help="Writes in flight.", min=1, max=1024)] = 128,
) -> None:
    """Store the entries of a JSON file.

    The format kvp2p is also Cloudflare's bulk format: an array of objects with only these fields.
      key             required
      value           required; a string
      base64          true if the value is encoded in base64
      metadata        any JSON
      expiration      unix time in seconds; expired entries are skipped
      expiration_ttl  seconds, at least 60; overrides expiration

    The format consul is the output of `consul kv export`. Flags other than 0 become the metadata
    {"flags": N}.

    The format etcd is the output of `etcdctl get -w json`. It does not say when a lease ends. So
    keys with a lease need --leases: skip them, keep them for ever, or let them expire in SECONDS.

    Examples:
      kvp2p import settings dump.json
      kvp2p export settings | kvp2p import copy -
      consul kv export app/ | kvp2p import settings - --format consul
      etcdctl get --prefix /app/ -w json | kvp2p import settings - --format etcd
    """
    items = read_items(file, dump_format, leases, time.time())
    tally = Tally()
    failed_max = FAILURES_MAX + parallel * (len(session.urls) - 1)

    with count_progress("writing", len(items)) as advance:

        async def load(client: BulkClient) -> None:
            import trio

            waiting = iter(items)
            room = _Room()

            async def work(count: int) -> None:
                for item in islice(waiting, count):
                    async with room.held(len(item.value)):
                        if tally.is_over:
                            return
                        await _write(client, namespace, item, tally)
                    if tally.refused >= FAILURES_MAX or tally.failed >= failed_max:
                        tally.is_over = True
                    advance()

            async def stop_on_interrupt(signals: AsyncIterator[int]) -> None:
                async for _ in signals:
                    # Set this before raising. The exception reaches the workers later, and until
                    # then they would start more writes.
                    tally.is_over = True
                    raise KeyboardInterrupt

            with trio.open_signal_receiver(signal.SIGINT) as signals:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(stop_on_interrupt, signals)
                    # Send the first write alone, so that only one write fails if the namespace or
                    # the token is wrong.
                    await work(1)
                    async with trio.open_nursery() as workers:
                        for _ in range(min(parallel, len(items))):
                            workers.start_soon(work, len(items))
                    nursery.cancel_scope.cancel()

        cut_short: Failure | None = None
        if items:
            try:
                session.run_bulk(load, connections=min(4, parallel))
            except Failure as failure:
                cut_short = failure
    tally.unknown = tally.begun - tally.acked - tally.refused  # includes writes without an answer
    if tally.expiring:
        say(f"Skipped, because they expire within {TTL_SECONDS_MIN} seconds: {tally.expiring}")
    _report(
        tally, len(items) - tally.expiring, cut_short or tally.hopeless, as_json=session.as_json
    )


class _Room:
    """Limits the bytes of all writes in flight. A value above the limit is sent alone."""

    def __init__(self) -> None:
        import trio

        self._waiting = trio.lowlevel.ParkingLot()
        self._bytes = 0

    @asynccontextmanager
    async def held(self, count: int) -> AsyncIterator[None]:
        """Wait until there is room for a value, and reserve this room until the block ends."""
        while self._bytes and self._bytes + count > UNDERWAY_BYTES_MAX:
            await self._waiting.park()
        self._bytes += count
        try:
            yield
        finally:
            self._bytes -= count
            self._waiting.unpark_all()


async def _write(client: BulkClient, namespace: str, item: Item, tally: Tally) -> None:
    tally.begun += 1
    tally.last_key = item.key
    try:
        await client.put(
            namespace,
            item.key,
            item.value,
            metadata=item.metadata,
            expires_in_s=item.expires_in_s,
            expires_at=item.expires_at,
        )
        tally.acked += 1
    except RequestFailed as error:
        if error.code == "bad_expiry" and item.expires_in_s is None:
            tally.begun -= 1
            tally.expiring += 1
            return
        tally.refused += 1
        is_unreachable = error.code == "not_sent" and not tally.acked
        if is_unreachable or error.code in _HOPELESS_CODES or error.status in (401, 403):
            tally.is_over = True
            tally.hopeless = failure_for(error)
        tally.failures.append(f"{shown(item.key)}: refused, {error.code}: {error.message}")
    except OutcomeUnknown as error:
        tally.unknown += 1
        tally.failures.append(f"{shown(item.key)}: unknown, {error.reason}")


def _report(tally: Tally, total: int, cut_short: Failure | None, *, as_json: bool) -> None:
    """Print the result. Raises Failure unless every write was acknowledged. `cut_short` is the
    error that ended the import early, or None.
    """
    document: dict[str, object] = {
        "total": total,
        "acked": tally.acked,
        "refused": tally.refused,
        "unknown": tally.unknown,
        "not_begun": total - tally.begun,
        "last_key": tally.last_key,
    }
    say(
        f"{tally.acked} of {total} written, {tally.refused} refused, {tally.unknown} unknown, "
        f"{total - tally.begun} not sent"
    )
    if cut_short is None and not tally.failed:
        if as_json:
            print_json(document)
        return
    if tally.last_key is not None:
        say(f"The last key that was sent, in the order of the file: {shown(tally.last_key)}")
    for one in tally.failures[:FAILURES_MAX]:
        say(f"  {one}")
    status, code, message = REFUSED, "incomplete", "the import is not complete"
    advice = "Importing the file again writes all keys again."
    if cut_short is not None:
        status, code = cut_short.status, cut_short.code
        if not tally.begun:
            raise Failure(status, code, cut_short.message, cut_short.advice, document)
        message = f"{message}: {cut_short.message}"
        advice = f"{cut_short.advice} {advice}" if cut_short.advice else advice
    raise Failure(UNKNOWN if tally.unknown else status, code, message, advice, document)


class _BulkFile:
    """Writes the entries of a bulk file to a stream, one in each line."""

    def __init__(self, stream: TextIO) -> None:
        self.stream = stream
        self.count = 0

    def add(self, key: str, value: bytes, metadata: Any, expires_at: int | None) -> None:
        document = {
            "key": key,
            **value_fields(value),
            "metadata": metadata,
            "expiration": expires_at,
        }
        text = json.dumps(without_none(document), ensure_ascii=False)
        self.stream.write((",\n" if self.count else "[\n") + text)
        self.count += 1

    def end(self) -> None:
        self.stream.write("\n]\n" if self.count else "[]\n")


def export(
    context: typer.Context,
    namespace: Namespace,
    prefix: Prefix = "",
    output: Output = None,
    from_backup: Annotated[
        Path | None,
        typer.Option(
            parser=file_or_dash,
            metavar="FILE",
            help="Read a file that `kvp2p backup` made, instead of a node; - is stdin.",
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
    output = None if output == DASH else output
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
    say(counted(bulk.count, "key"))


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

    with open_backup_file(file) as source, byte_progress("unpacking") as on_progress:
        replica, manifest = open_backup(source, master_key=master_key, on_progress=on_progress)
    with replica:
        chosen = _find_namespace(replica, namespace, source.name)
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


def _find_namespace(replica: Replica, namespace: str, file: str) -> NamespaceId:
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
