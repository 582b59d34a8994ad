"""Sends many writes to one namespace: for `kvp2p import`, `undo` and `delete --prefix`.

Decides: how many writes are in flight, and after which errors no more are sent.
Keeps true:
* No write that may be stored is sent again. The report counts acknowledged, refused, unknown and
  unsent writes, even after Ctrl-C or SIGTERM [I10].
* A value that expires too soon to be stored counts as expired.
* If the state after an undo or a replacing import fits a quota, the order of keys does not matter.
* The number and the total size of the writes in flight are limited. All other values wait in a
  spool [I9].
In and out: writes in; a `Tally` out, which `report_tally` prints.
"""

from __future__ import annotations

import signal
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from kvp2p.cli.failures import REFUSED, UNKNOWN, Failure
from kvp2p.cli.output import count_progress, say, shown
from kvp2p.cli.session import Session, failure_for, print_json
from kvp2p.cli.spool import SpooledValue
from kvp2p.client import ConditionFailed, OutcomeUnknown, RequestFailed
from kvp2p.client.status.wording import counted
from kvp2p.core.limits import TTL_SECONDS_MIN

if TYPE_CHECKING:
    from kvp2p.client.bulk_client import BulkClient

PARALLEL_DEFAULT: Final = 128
KEYS_SHOWN_MAX: Final = 10  # before a command asks
# A command stops after this many failed writes, because the others would probably fail too, for
# example when there is no leader. With several nodes, it allows more unknown outcomes: when a node
# fails, all writes in flight are unknown, but the next node can store the remaining keys.
FAILURES_MAX: Final = 10
# The limit for the total size of the values that a command has in flight. A guess. Buffers make
# them take about three times as much memory.
UNDERWAY_BYTES_MAX: Final = 16 * 1024 * 1024
_HOPELESS_CODES: Final = frozenset({"namespace_not_found"})


@dataclass(frozen=True, slots=True)
class KeyWrite:
    """A put, or without a `value` a delete. The other fields work as in `Client.put`.

    With `replaces`, the key is deleted if the value expires too soon to be stored.
    """

    key: str
    value: SpooledValue | None = None
    metadata: Any = None
    expires_at: int | None = None
    expires_in_s: int | None = None
    if_version: str | None = None
    if_exists: bool | None = None
    replaces: bool = False
    headers: Mapping[str, str] | None = None


_Postponed = dict[str, list[KeyWrite]]  # writes to send again, by the code of their refusal


@dataclass(slots=True)
class Tally:
    """The outcomes of the writes.

    `last_key` is the key of the write that was started last. Once `is_over` is true, the workers
    start no more writes. `cut_short` is an error that every other write would get, too, such as a
    missing namespace. `left_alone` has the keys that did not meet their conditions. `expiring`
    counts the puts that were skipped because they expire too soon; `total` and `begun` leave them
    out. `deleted_instead` counts such puts that have deleted their keys.
    """

    total: int
    begun: int = 0
    acked: int = 0
    refused: int = 0
    unknown: int = 0
    expiring: int = 0
    deleted_instead: int = 0
    last_key: str | None = None
    left_alone: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    is_over: bool = False
    cut_short: Failure | None = None

    @property
    def failed(self) -> int:
        return self.refused + self.unknown


def expires_too_soon(expires_at: int | None) -> bool:
    """Return whether a node will probably refuse this expiry. The node uses its own clock."""
    return expires_at is not None and expires_at < time.time() + TTL_SECONDS_MIN


def write_all(
    session: Session, namespace: str, writes: Sequence[KeyWrite], parallel: int = PARALLEL_DEFAULT
) -> Tally:
    """Send the writes in their order, and show the progress.

    Writes that delete or replace values may make room within a quota. If there are any, each write
    that the quota refuses is sent once more at the end. Writes that were refused as `overloaded`
    are also sent once more, one at a time. Many large flags can cause that refusal.
    """
    may_make_room = any(write.value is None or write.replaces for write in writes)
    tally = Tally(len(writes))
    failed_max = FAILURES_MAX + parallel * (len(session.urls) - 1)

    async def send(client: BulkClient, advance: Callable[[], None]) -> None:
        import trio

        room = _Room()
        postponed: _Postponed = {"overloaded": []}
        if may_make_room:
            postponed["quota_exceeded"] = []

        async def work(waiting: Iterator[KeyWrite], postponed: _Postponed) -> None:
            for write in waiting:
                async with room.held(write.value.size if write.value else 0):
                    if tally.is_over:
                        return
                    if not await _write(client, namespace, write, tally, postponed):
                        continue
                if tally.refused >= FAILURES_MAX or tally.failed >= failed_max:
                    tally.is_over = True
                advance()

        async def work_in_parallel(waiting: Iterator[KeyWrite], postponed: _Postponed) -> None:
            async with trio.open_nursery() as workers:
                for _ in range(min(parallel, len(writes))):
                    workers.start_soon(work, waiting, postponed)

        async def stop_on_interrupt(signals: AsyncIterator[int]) -> None:
            async for _ in signals:
                # Set this before raising. The exception reaches the workers later, and until then
                # they would start more writes.
                tally.is_over = True
                raise KeyboardInterrupt

        with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(stop_on_interrupt, signals)
                # Send the first write alone, so that only one write fails if the namespace or the
                # token is wrong.
                waiting = iter(writes)
                await work(islice(waiting, 1), postponed)
                await work_in_parallel(waiting, postponed)
                await work(iter(postponed.pop("overloaded")), postponed)
                await work_in_parallel(iter(postponed.get("quota_exceeded", ())), {})
                nursery.cancel_scope.cancel()

    with count_progress("writing", len(writes)) as advance:
        try:
            if writes:
                session.run_bulk(lambda client: send(client, advance), min(4, parallel))
        except Failure as failure:
            tally.cut_short = failure
    # This includes the writes without an answer.
    tally.unknown = tally.begun - tally.acked - tally.refused - len(tally.left_alone)
    return tally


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


async def _write(
    client: BulkClient,
    namespace: str,
    write: KeyWrite,
    tally: Tally,
    postponed: _Postponed,
) -> bool:
    """Send a write, and count its outcome. Return False if it was added to `postponed` instead."""
    value = None if write.value is None else write.value.read()
    tally.begun += 1
    tally.last_key = write.key
    try:
        if value is not None and await _put(client, namespace, write, value):
            tally.acked += 1
        elif write.value is None or write.replaces:
            await client.delete(namespace, write.key, if_version=write.if_version)
            tally.acked += 1
            tally.deleted_instead += write.value is not None
        else:
            tally.expiring += 1
            tally.begun -= 1
            tally.total -= 1
    except ConditionFailed:
        tally.left_alone.append(write.key)
    except RequestFailed as error:
        if error.code in postponed:
            postponed[error.code].append(write)
            tally.begun -= 1
            return False
        tally.refused += 1
        is_unreachable = error.code == "not_sent" and not tally.acked
        if is_unreachable or error.code in _HOPELESS_CODES or error.status in (401, 403):
            tally.is_over = True
            tally.cut_short = failure_for(error)
        tally.failures.append(f"{shown(write.key)}: refused, {error.code}: {error.message}")
    except OutcomeUnknown as error:
        tally.unknown += 1
        tally.failures.append(f"{shown(write.key)}: unknown, {error.reason}")
    return True


async def _put(client: BulkClient, namespace: str, write: KeyWrite, value: bytes) -> bool:
    """Store a value. Return False if it expires too soon for that."""
    try:
        await client.put(
            namespace,
            write.key,
            value,
            metadata=write.metadata,
            headers=write.headers,
            expires_in_s=write.expires_in_s,
            expires_at=write.expires_at,
            if_version=write.if_version,
            if_exists=write.if_exists,
        )
    except RequestFailed as error:
        if error.code == "bad_expiry" and write.expires_in_s is None:
            return False
        raise
    return True


def report_tally(
    session: Session, tally: Tally, what: str, advice: str, document: dict[str, object]
) -> None:
    """Print the result, with the fields of `document` for --json. Raises Failure unless every write
    was acknowledged. `what` names the work, and `advice` says how to complete it.
    """
    total = tally.total
    cut_short = tally.cut_short
    document = document | {
        "total": total,
        "acked": tally.acked,
        "refused": tally.refused,
        "unknown": tally.unknown,
        "not_begun": total - tally.begun,
        "last_key": tally.last_key,
    }
    if tally.expiring:
        say(f"Skipped, because they have expired meanwhile: {tally.expiring}")
    if deleted := tally.deleted_instead:
        say(f"Deleted, because their new values have expired meanwhile: {deleted}")
    say(
        f"{tally.acked} of {total} done, {tally.refused} refused, {tally.unknown} unknown, "
        f"{total - tally.begun} not sent"
    )
    for key in sorted(tally.left_alone):
        say(f"  {shown(key)}: changed meanwhile, and left alone")
    if cut_short is None and not tally.failed:
        if tally.left_alone:
            message = f"the {what} has left {counted(len(tally.left_alone), 'key')} alone"
            advice = "`kvp2p history` shows the newer writes. All other keys are done."
            raise Failure(REFUSED, "changed_meanwhile", message, advice, document)
        if session.as_json:
            print_json(document)
        return
    if tally.last_key is not None:
        say(f"The last key that was sent: {shown(tally.last_key)}")
    for failure in tally.failures[:FAILURES_MAX]:
        say(f"  {failure}")
    status = REFUSED
    code = "incomplete"
    message = f"the {what} is not complete"
    if cut_short is not None:
        status, code = cut_short.status, cut_short.code
        if not tally.begun:
            raise Failure(status, code, cut_short.message, cut_short.advice, document)
        message = f"{message}: {cut_short.message}"
        advice = f"{cut_short.advice} {advice}" if cut_short.advice else advice
    raise Failure(UNKNOWN if tally.unknown else status, code, message, advice, document)


def existing_keys(session: Session, namespace: str, prefix: str) -> list[str]:
    """Return all keys with a prefix, also those that the asked node does not show yet."""
    names = []
    with session.client() as client, count_progress("listing", None) as advance:
        for key in client.list(namespace, prefix, linearizable=True):
            names.append(key.name)
            advance()
    return names


def say_first_keys(names: Sequence[str]) -> None:
    """Print the first of the keys that a command is about to delete."""
    for name in names[:KEYS_SHOWN_MAX]:
        say(f"  {shown(name)}")
    if len(names) > KEYS_SHOWN_MAX:
        say(f"  and {len(names) - KEYS_SHOWN_MAX} more")
