"""Sends many writes to one namespace: for `kvp2p import`, `undo` and `delete --prefix`.

One request for each key would be too slow, and all at once would overload the node. So this is a
pipeline with a bounded window: small writes share a batch, a few requests are in flight at a time,
and the rest wait on the disk. Each answer is counted, so a run that ends early can say how far it
came.

Decides: which writes share a request, how many requests are in flight, and after which errors no
more are sent. Callers pass the writes in the order of their keys. Then a request changes few pages
of a store, and not one or two for each key.
Keeps true:
* No write that may be stored is sent again. The report counts acknowledged, refused, unknown and
  unsent writes, even after Ctrl-C or SIGTERM [I10].
* A value that expires too soon to be stored counts as expired.
* If the state after an undo or a replacing import fits a quota, the order of keys does not matter.
* The number and the total size of the requests in flight are limited. All other values wait in a
  spool, and so may the writes themselves [I9].
In and out: writes in; a `Tally` out, which `report_tally` prints.

Each request has a thread, which only calls the client. The main thread does all the counting.
"""

from __future__ import annotations

import json
import math
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import islice
from operator import itemgetter
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvp2p.client import (
    BatchIncomplete,
    ConditionFailed,
    KeyDelete,
    KeyPut,
    OutcomeUnknown,
    RequestFailed,
    Unavailable,
)
from kvp2p.client.many_writes import BATCH_BYTES
from kvp2p.core.limits import (
    ATOMIC_BYTES_MAX,
    ATOMIC_OPERATIONS_MAX,
    BATCH_OPERATIONS_MAX,
    INLINE_VALUE_BYTES_MAX,
    TTL_SECONDS_MIN,
)
from kvp2p.schema.status.wording import counted
from kvp2p.tools.bulk.spool import Spool, SpooledList, SpooledValue, sorted_on_disk
from kvp2p.tools.failures import NOT_FOUND, REFUSED, UNKNOWN, Failure, interrupted
from kvp2p.tools.output import count_progress, escaped, print_json, say
from kvp2p.tools.session import Session, failure_for

if TYPE_CHECKING:
    from kvp2p.client.client import Client
    from kvp2p.tools.wait import PlannedWait


PARALLEL_DEFAULT: Final = 4  # so many batches fit into the share of a token
KEYS_SHOWN_MAX: Final = 10  # before a command asks, and of those that have failed
# A command stops when so many requests in a row have failed for all their keys. Guess.
FAILURES_MAX: Final = 10
RETRY_S: Final = 10.0  # as `Client` by default: long enough for a new leader
# The limit for the total size of the values that a command has in flight. A guess. Buffers make
# them take about three times as much memory.
UNDERWAY_BYTES_MAX: Final = 16 * 1024 * 1024
_HOPELESS_CODES: Final = frozenset({"namespace_not_found", "unauthorized"})
_BUSY_CODES: Final = frozenset({"overloaded", "rate_limited"})
_QUOTA: Final = frozenset({"quota_exceeded"})
_POLL_S: Final = 0.05  # how soon Ctrl-C is noticed


class KeyWrite(NamedTuple):
    """A put, or without a `value` a delete. The other fields work as in `Client.put`.

    With `replaces`, the key is deleted if the value expires too soon to be stored. A delete has
    `replaces` only if it stands for such a put.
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

    @property
    def size(self) -> int:
        return 0 if self.value is None else self.value.size


class WriteList:
    """Writes in a spool, which also has their values."""

    def __init__(self, spool: Spool, writes: Iterable[KeyWrite] = ()) -> None:
        self._spool = spool
        self._records = SpooledList(spool, map(_record_of, writes))

    def append(self, write: KeyWrite) -> None:
        self._records.append(_record_of(write))

    def __len__(self) -> int:
        return len(self._records)

    def __iter__(self) -> Iterator[KeyWrite]:
        return (_write_of(record, self._spool) for record in self._records)

    def names(self) -> Iterator[str]:
        """Return only the keys, which is faster."""
        return map(itemgetter(0), self._records)


Writes = Sequence[KeyWrite] | WriteList


def sorted_writes(writes: Iterable[KeyWrite], spool: Spool) -> Iterator[KeyWrite]:
    """Sort writes whose values are in `spool` by their keys. Equal keys stay in their order."""
    records = sorted_on_disk(map(_record_of, writes), itemgetter(0))
    return (_write_of(record, spool) for record in records)


def _record_of(write: KeyWrite) -> tuple[Any, ...]:
    headers = dict(write.headers) if write.headers else None
    return write.key, write.value and write.value[1:], (*write[2:-1], headers)


def _write_of(record: tuple[Any, ...], spool: Spool) -> KeyWrite:
    key, place, rest = record
    return KeyWrite(key, place and SpooledValue(spool, *place), *rest)


@dataclass(slots=True)
class Tally:
    """The outcomes of the writes.

    `last_key` is the last key of the request that was started last. `cut_short` is the reason why
    no more writes were started. `left_alone` has the keys that did not meet their conditions.
    `expiring` counts the puts that were skipped because they expire too soon; `total` and `begun`
    leave them out. `deleted_instead` counts such puts that have deleted their keys.
    """

    total: int
    begun: int = 0
    acked: int = 0
    refused: int = 0
    expiring: int = 0
    deleted_instead: int = 0
    last_key: str | None = None
    left_alone: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    cut_short: Failure | None = None

    @property
    def unknown(self) -> int:
        """This includes the writes without an answer."""
        return self.begun - self.acked - self.refused - len(self.left_alone)

    @property
    def failed(self) -> int:
        return self.refused + self.unknown

    def add(self, later: Tally) -> None:
        """Count the outcomes of later writes, too."""
        self.total += later.total
        self.begun += later.begun
        self.acked += later.acked
        self.refused += later.refused
        self.expiring += later.expiring
        self.deleted_instead += later.deleted_instead
        self.last_key = later.last_key or self.last_key
        self.left_alone += later.left_alone
        self.failures += later.failures
        self.cut_short = self.cut_short or later.cut_short


def expires_too_soon(expires_at: int | None) -> bool:
    """Return whether a node will probably refuse this expiry. The node uses its own clock."""
    return expires_at is not None and expires_at < time.time() + TTL_SECONDS_MIN


def write_all(
    session: Session,
    namespace: str,
    writes: Writes,
    spool: Spool,
    parallel: int = PARALLEL_DEFAULT,
    *,
    last: Writes = (),
    marks: Sequence[KeyWrite] = (),
    is_atomic: bool = False,
    is_shown: bool = True,
) -> Tally:
    """Send the writes of different keys, in batches or as one atomic write, and show the progress.

    Writes that delete or replace values may make room within a quota. If there are any, each write
    that the quota refuses is sent once more at the end. So are those that a node was too busy for,
    one request at a time.

    The deletes in `last` are sent only if no other write has failed, or if a quota needs the room.
    The deletes in `marks` are sent only if the last writes need their room, and with these.
    `spool` has the values. A caller with its own progress line clears `is_shown`.
    """
    tally = Tally(len(writes) + len(last))
    if not tally.total:
        return tally
    try:
        with (
            count_progress("writing", tally.total, is_shown=is_shown) as advance,
            session.client(RETRY_S) as client,
        ):
            sender = _KeySender(client, namespace, spool, tally, advance, is_atomic=is_atomic)
            with _calling_on_signals(sender.interrupt):
                sender.send(writes, last, marks, parallel)
    except Failure as failure:
        tally.cut_short = failure
    return tally


@contextmanager
def _calling_on_signals(callback: Callable[[], None]) -> Iterator[None]:
    """Call a function at Ctrl-C and SIGTERM. An exception could strike between two counts."""
    numbers = (signal.SIGINT, signal.SIGTERM)
    before = [signal.signal(number, lambda *_: callback()) for number in numbers]
    try:
        yield
    finally:
        for number, handler in zip(numbers, before, strict=True):
            signal.signal(number, handler)


_Errors = Mapping[str, RequestFailed | OutcomeUnknown]  # of the keys that were not acknowledged


class _WaitingRequests:
    """A queue that builds each request on demand. `first` is the next one, or empty at the end."""

    def __init__(self) -> None:
        self.first: list[KeyWrite] = []
        self._sources: list[Iterator[list[KeyWrite]]] = []  # a stack: the last is read first

    def add_first(self, requests: Iterator[list[KeyWrite]]) -> None:
        self._sources += [iter([self.first]), requests]
        self.take()

    def take(self) -> list[KeyWrite]:
        taken, self.first = self.first, []
        while self._sources and not self.first:
            self.first = next(self._sources[-1], [])
            if not self.first:
                self._sources.pop()
        return taken


class _KeySender:
    """Starts the requests, and counts their outcomes."""

    def __init__(
        self,
        client: Client,
        namespace: str,
        spool: Spool,
        tally: Tally,
        advance: Callable[[], None],
        *,
        is_atomic: bool,
    ) -> None:
        self._client = client
        self._namespace = namespace
        self._spool = spool
        self._tally = tally
        self._advance = advance
        self._is_atomic = is_atomic
        self._is_interrupted = False
        self._waiting = _WaitingRequests()
        self._ended: SimpleQueue[tuple[list[KeyWrite], _Errors | BaseException]] = SimpleQueue()
        self._postponed_codes: frozenset[str] = frozenset()
        self._postponed = WriteList(spool)
        self._held_back: Writes = ()
        self._failed_requests = 0  # in a row
        self._last_refusal: RequestFailed | None = None
        self._parallel = 1

    def interrupt(self) -> None:
        self._is_interrupted = True

    def send(self, writes: Writes, last: Writes, marks: Sequence[KeyWrite], parallel: int) -> None:
        """Send all writes, or set `cut_short`. Raises Failure after Ctrl-C, or if a spool fails."""
        if self._is_atomic:
            self._send_each([*writes, *last], 1, frozenset())
        else:
            self._held_back = last
            may_make_room = last or marks or any(w.value is None or w.replaces for w in writes)
            self._send_each(
                writes, parallel, _BUSY_CODES | _QUOTA if may_make_room else _BUSY_CODES
            )
            if self._held_back:
                self._send_each(self._postponed, 1, _QUOTA)
            if self._held_back and not self._tally.failed:
                last, self._held_back = self._held_back, ()
                self._send_each(last, parallel, _BUSY_CODES)
            if marks and not self._tally.failed:
                self._send_each(self._postponed, 1, _QUOTA)
                self._send_with(marks)
            self._send_each(self._postponed, 1, frozenset())
        refusal = self._last_refusal
        if refusal is not None and refusal.status == 403 and not self._tally.acked:
            self._tally.cut_short = self._tally.cut_short or failure_for(refusal)

    def _send_with(self, marks: Sequence[KeyWrite]) -> None:
        """Send the postponed writes as one atomic write with the deletes of marks, if they fit."""
        tally = self._tally
        rest = list(islice(self._postponed, ATOMIC_OPERATIONS_MAX))
        fits = len(rest) + len(marks) <= ATOMIC_OPERATIONS_MAX and (
            sum(map(_json_bytes, [*rest, *marks])) <= ATOMIC_BYTES_MAX
        )
        if rest and fits and not (tally.failed or tally.left_alone or tally.cut_short):
            tally.begun += len(rest)
            self._is_atomic = True
            errors = self._write(list(map(operation_of, [*rest, *marks])))
            self._is_atomic = False
            if isinstance(errors.get(rest[0].key), RequestFailed):
                tally.begun -= len(rest)  # each gets its own outcome next
            else:
                self._postponed = WriteList(self._spool)
                self._count(rest, errors)

    def _send_each(self, writes: Writes, parallel: int, postponed_codes: frozenset[str]) -> None:
        """Send writes. Those that are refused with one of the codes are left in `_postponed`."""
        self._postponed_codes = postponed_codes
        self._postponed = WriteList(self._spool)
        self._waiting = _WaitingRequests()
        self._waiting.add_first(self._requests_for(writes))
        self._parallel = parallel
        open_count = open_bytes = 0
        # Send the first request alone, so that only one fails if the token is wrong.
        open_max = 1
        while open_count or (self._waiting.first and self._tally.cut_short is None):
            if self._is_interrupted and self._ended.empty():
                raise interrupted()
            if self._waiting.first and self._tally.cut_short is None and not self._is_interrupted:
                size = _bytes_of(self._waiting.first)
                has_room = open_count < open_max and open_bytes + size <= UNDERWAY_BYTES_MAX
                if has_room or not open_count:
                    self._start(self._waiting.take())
                    open_count += 1
                    open_bytes += size
                    continue
            try:
                request, errors = self._ended.get(timeout=_POLL_S)
            except Empty:
                continue
            if isinstance(errors, BaseException):
                raise errors
            open_count -= 1
            open_bytes -= _bytes_of(request)
            self._count(request, errors)
            open_max = self._parallel

    def _requests_for(self, writes: Writes) -> Iterator[list[KeyWrite]]:
        """Group writes so that the client sends each group in one request.

        The deletes come first, because they make room within a quota.
        """
        if self._is_atomic:
            yield list(writes)
            return
        deletes = (write for write in writes if write.value is None)
        puts = (put for put in writes if put.value and put.size <= INLINE_VALUE_BYTES_MAX)
        for small in (deletes, puts):
            yield from batches_of(
                small, _json_bytes, count_max=BATCH_OPERATIONS_MAX, bytes_max=BATCH_BYTES
            )
        yield from ([put] for put in writes if put.size > INLINE_VALUE_BYTES_MAX)

    def _start(self, request: list[KeyWrite]) -> None:
        operations = list(map(operation_of, request))
        self._tally.begun += len(request)
        self._tally.last_key = request[-1].key

        def run() -> None:
            try:
                self._ended.put((request, self._write(operations)))
            except Exception as error:  # noqa: BLE001  the main thread raises it
                self._ended.put((request, error))

        threading.Thread(target=run, daemon=True).start()  # Ctrl-C does not wait for it

    def _write(self, operations: list[KeyPut | KeyDelete]) -> _Errors:
        puts = [operation for operation in operations if isinstance(operation, KeyPut)]
        deletes = [operation for operation in operations if isinstance(operation, KeyDelete)]
        try:
            if self._is_atomic:
                self._client.write(self._namespace, operations)
            elif puts:
                self._client.put_many(self._namespace, puts)
            else:
                self._client.delete_many(self._namespace, deletes)
        except BatchIncomplete as incomplete:
            return {**incomplete.refused, **incomplete.unknown}
        except (RequestFailed, OutcomeUnknown) as error:
            return dict.fromkeys([operation.key for operation in operations], error)
        return {}

    def _count(self, request: list[KeyWrite], errors: _Errors) -> None:
        tally = self._tally
        failures = []
        again = []
        # The leader does not say which value of an atomic write has expired. The earliest one has.
        earliest = min(map(_fixed_expiry, request)) if self._is_atomic else math.inf
        for write in request:
            error = errors.get(write.key)
            code = error.code if isinstance(error, RequestFailed) else ""
            if error is None:
                tally.acked += 1
                tally.deleted_instead += write.value is None and write.replaces
            elif isinstance(error, ConditionFailed):
                tally.left_alone.append(write.key)
            elif code in self._postponed_codes:
                tally.begun -= 1
                self._postponed.append(write)
                self._parallel = 1 if code in _BUSY_CODES else self._parallel
                if code in _QUOTA and self._held_back:
                    self._waiting.add_first(self._requests_for(self._held_back))
                    self._held_back = ()
                continue
            elif code == "bad_expiry" and min(earliest, _fixed_expiry(write)) < math.inf:
                tally.begun -= 1
                if _fixed_expiry(write) > earliest:
                    again.append(write)
                    continue
                if write.replaces:
                    again.append(KeyWrite(write.key, if_version=write.if_version, replaces=True))
                    continue
                tally.expiring += 1
                tally.total -= 1
            else:
                failures.append(error)
                self._count_failure(write.key, error)
            self._advance()
        self._waiting.add_first(self._requests_for(again))
        self._failed_requests = self._failed_requests + 1 if len(failures) == len(request) else 0
        if self._failed_requests and tally.cut_short is None:
            tally.cut_short = self._why_stop(failures[0])

    def _count_failure(self, key: str, error: RequestFailed | OutcomeUnknown) -> None:
        if isinstance(error, RequestFailed):
            self._tally.refused += 1
            self._last_refusal = error
            what = f"refused, {error.code}: {error.message}"
        else:
            what = f"unknown, {error.reason}"
        # The keys of an atomic write all have the error that `cut_short` reports.
        if len(self._tally.failures) < KEYS_SHOWN_MAX and not self._is_atomic:
            self._tally.failures.append(f"{escaped(key)}: {what}")

    def _why_stop(self, error: RequestFailed | OutcomeUnknown) -> Failure | None:
        """Return a failure if the next requests would probably fail like a whole earlier one."""
        is_hopeless = isinstance(error, Unavailable) or (  # the client has retried it
            isinstance(error, RequestFailed) and error.code in _HOPELESS_CODES
        )
        if is_hopeless or self._is_atomic or self._failed_requests >= FAILURES_MAX:
            return failure_for(error)
        return None


def _bytes_of(request: list[KeyWrite]) -> int:
    return sum([write.size for write in request])


def _json_bytes(write: KeyWrite) -> int:
    """Estimate the size of a write in a batch. If this is too low, the client sends two batches."""
    size = 50 + len(write.key) + write.size * 4 // 3 + (60 if write.if_version else 0)
    if write.metadata is not None or write.headers or write.expires_at or write.expires_in_s:
        size += 50 + len(json.dumps([write.metadata, dict(write.headers or {})]))
    return size


def _fixed_expiry(write: KeyWrite) -> float:
    return math.inf if write.expires_in_s or not write.expires_at else write.expires_at


def operation_of(write: KeyWrite) -> KeyPut | KeyDelete:
    """Return a write as the client takes it. This reads its value into memory."""
    if write.value is None:
        return KeyDelete(write.key, if_version=write.if_version)
    return KeyPut(
        write.key,
        write.value.read(),
        metadata=write.metadata,
        headers=write.headers,
        expires_in_s=write.expires_in_s,
        expires_at=write.expires_at,
        if_version=write.if_version,
        if_exists=write.if_exists,
    )


def report_tally(
    session: Session,
    tally: Tally,
    what: str,
    advice: str,
    document: dict[str, object],
    wait: PlannedWait | None = None,
) -> None:
    """Print the result, with the fields of `document` for --json. Raises Failure unless every write
    was acknowledged. `what` names the work, and `advice` says how to complete it. `wait` runs only
    after a complete success.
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
        if total
        else "There was nothing to write."
    )
    for key in sorted(tally.left_alone):
        say(f"  {escaped(key)}: changed meanwhile, and left alone")
    if cut_short is None and not tally.failed:
        if tally.left_alone:
            message = f"the {what} has left {counted(len(tally.left_alone), 'key')} alone"
            advice = "`kvp2p history` shows the newer writes. All other keys are done."
            raise Failure(REFUSED, "changed_meanwhile", message, advice, document)
        if wait is not None:
            document = wait.after_write(None, document)
        if session.as_json:
            print_json(document)
        return
    if tally.last_key is not None:
        say(f"The last key that was sent: {escaped(tally.last_key)}")
    for failure in tally.failures:
        say(f"  {failure}")
    status = REFUSED
    code = "incomplete"
    message = f"the {what} is not complete"
    if cut_short is not None:
        status, code = cut_short.status, cut_short.code
        if not tally.begun:
            raise Failure(status, code, cut_short.message, cut_short.advice, document)
        status = REFUSED if status == NOT_FOUND and tally.acked else status
        message = f"{message}: {cut_short.message}"
        advice = f"{cut_short.advice} {advice}" if cut_short.advice else advice
    raise Failure(UNKNOWN if tally.unknown else status, code, message, advice, document)


def say_first_keys(names: Iterable[str], count: int) -> None:
    """Print the first of the `count` keys that a command is about to delete."""
    for name in islice(names, KEYS_SHOWN_MAX):
        say(f"  {escaped(name)}")
    if count > KEYS_SHOWN_MAX:
        say(f"  and {count - KEYS_SHOWN_MAX} more")


def batches_of[Item](
    items: Iterable[Item], size_of: Callable[[Item], int], *, count_max: int, bytes_max: int
) -> Iterator[list[Item]]:
    """Yield as many items at a time as fit into one request. One that is too large goes alone."""
    batch: list[Item] = []
    batch_bytes = 0
    for item in items:
        size = size_of(item)
        if batch and (len(batch) == count_max or batch_bytes + size > bytes_max):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(item)
        batch_bytes += size
    if batch:
        yield batch
