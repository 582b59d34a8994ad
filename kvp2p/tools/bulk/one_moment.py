"""Reads the keys of a node as they were at one moment, for `kvp2p export`.

A watch sends the existing keys, and then each change since it began. When it is `ready`, the last
event of each key gives one state of the log. That needs no leader and no history, and works at an
edge. But the watch waits for a value that is still arriving, and at a node that is cut off, it
never arrives. A node counts as cut off if it lags and its watch has fallen silent. Such a node does
not change, so two equal lists give the state that it shows.

Keeps true
* The state is one moment, or the read fails. It has no part of a marked change, unless the node is
  cut off: the rest cannot arrive there, and a recovery needs what it has.
* Events and values wait in a spool [I9]. Each wait has an end.
In and out: the functions raise Failure, and the errors of the client.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from itertools import chain, pairwise, zip_longest
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

from kvp2p.client import Change, KeyInfo, Unavailable
from kvp2p.client.failover import Nodes, target_of
from kvp2p.client.steps import Deliver, Plan
from kvp2p.client.watching import watch_events
from kvp2p.tools.bulk.reads import pages_ahead
from kvp2p.tools.bulk.spool import Spool, SpooledList, sorted_on_disk
from kvp2p.tools.bulk.writes import RETRY_S
from kvp2p.tools.failures import REFUSED, Failure
from kvp2p.tools.output import say
from kvp2p.tools.reserved_keys import holds_back

if TYPE_CHECKING:
    from kvp2p.client.client import Client

# Guesses.
_STALLED_S: Final = 5.0  # without an event. A heartbeat shows it, and comes every 10 s
_ARRIVING_S_MAX: Final = 60.0  # the same at a current node, where a large value may be arriving
_CHANGES_S_MAX: Final = 60.0  # after the existing keys, and twice the time that these took

# A name, with its version, metadata, expiry, headers and the place of a small value.
_Record = tuple[str, tuple[Any, ...] | None]


class _Stalled(Exception):
    """The watch will not reach a whole state soon."""


class _Moment:
    """The events of one watch. `marks` are those that hold the prefix back."""

    def __init__(self, prefix: str, spool: Spool) -> None:
        self._prefix = prefix
        self._spool = spool
        self.is_cut_off = False
        self._reset()

    def _reset(self) -> None:
        self.records: SpooledList[_Record] = SpooledList(self._spool)
        self.marks: set[str] = set()
        self.is_sorted = True
        self.is_one_moment = self._is_ready = False
        self._skipped: set[str] = set()
        self._last_key = ""
        self._began_at = self._event_at = time.monotonic()
        self._deadline = math.inf

    def add(self, key: str, found: Change | KeyInfo | None) -> None:
        """Record the state of a key."""
        is_held = found is not None and holds_back(key, found.metadata, self._prefix)
        (self.marks.add if is_held else self.marks.discard)(key)
        self.is_sorted = self.is_sorted and key > self._last_key
        self._last_key = key
        if not key.startswith(self._prefix):
            return
        if found is None:
            self.records.append((key, None))
            return
        place = None if found.value is None else self._spool.add(found.value)[1:]
        fields = found.version, found.metadata, found.expires_at, dict(found.headers), place
        self.records.append((key, fields))

    def _take(self, change: Change) -> None:
        now = self._event_at = time.monotonic()
        if change.event == "reset":
            deadline = min(self._deadline, now + _CHANGES_S_MAX + 3 * (now - self._began_at))
            self._reset()
            self._deadline = deadline
        elif change.event == "ready":
            self._is_ready = True
        elif change.key:
            (self._skipped.add if change.event == "skipped" else self._skipped.discard)(change.key)
            self.add(change.key, change if change.event == "put" else None)
        self.is_one_moment = self._is_ready and not (change.has_more or self._skipped)
        if self._deadline == math.inf and (self._is_ready or not self.is_sorted):
            self._deadline = now + _CHANGES_S_MAX + 2 * (now - self._began_at)
        if now > self._deadline and not change.has_more:
            raise _Stalled

    def _note_lag(self, lag_s: float) -> None:
        may_be_arriving = not (lag_s or self.is_one_moment)
        if time.monotonic() > self._event_at + (_ARRIVING_S_MAX if may_be_arriving else _STALLED_S):
            self.is_cut_off = bool(lag_s)
            raise _Stalled

    def _note_break(self, failure: Unavailable) -> None:
        self.is_one_moment = self._is_ready = False
        if time.monotonic() > self._event_at + RETRY_S:
            raise failure

    def follow(self, nodes: Nodes, namespace: str) -> Plan[None]:
        """Take events until the state is one moment without marks. Raises _Stalled."""

        def target_after(position: str | None) -> str:
            return target_of(
                namespace, watch=True, values=True, prefix=self._prefix, after=position
            )

        headers = ((b"Prefer", b"marks"),)
        watch = watch_events(
            nodes, target_after, None, self._note_break, self._note_lag, headers=headers
        )
        step = next(watch)
        while True:
            if not isinstance(step, Deliver):
                step = watch.send((yield step))
                continue
            self._take(step.item)
            if self.is_one_moment and not self.marks:
                return
            step = next(watch)


def read_moment(client: Client, namespace: str, prefix: str, spool: Spool) -> Iterator[KeyInfo]:
    """Yield the keys of one moment in their order. Large values are missing."""
    client.list_page(namespace, prefix, limit=1)  # for the errors and the lag of an ordinary read
    moment = _Moment(prefix, spool)
    try:
        client._perform_plan(lambda nodes: moment.follow(nodes, namespace))  # noqa: SLF001
    except _Stalled:
        if not moment.is_one_moment:
            if not moment.is_cut_off:
                raise changes_too_fast() from None
            marks = moment.marks  # a list with a prefix lacks them
            moment = _list_twice(client, namespace, prefix, spool)
            moment.marks |= marks
    if moment.marks:
        message = f"the key {min(moment.marks)} marks a change of these keys as incomplete"
        if not moment.is_cut_off:
            advice = "Wait for that change, or complete it. To export it half done, add --at now."
            raise Failure(REFUSED, "incomplete", message, advice)
        say(f"Warning: {message}. The node is cut off, so the export has a part of it.")
    records = moment.records if moment.is_sorted else sorted_on_disk(moment.records, itemgetter(0))
    for (name, fields), (following, _) in pairwise(chain(records, [("", None)])):
        if fields is not None and name != following:
            version, metadata, expires_at, headers, place = fields
            value = None if place is None else spool.read(*place)
            yield KeyInfo(name, version, metadata, expires_at, headers, value)


def _list_twice(client: Client, namespace: str, prefix: str, spool: Spool) -> _Moment:
    def listed(*, values: bool) -> Iterator[KeyInfo]:
        for page in pages_ahead(
            lambda cursor: client.list_page(namespace, prefix, cursor=cursor, values=values)
        ):
            yield from page.keys

    moment = _Moment(prefix, spool)
    for key in listed(values=True):
        moment.add(key.name, key)
    first = ((name, fields and fields[0]) for name, fields in moment.records)
    second = ((key.name, key.version) for key in listed(values=False))
    if any(before != after for before, after in zip_longest(first, second)):
        raise changes_too_fast()
    moment.is_cut_off = True
    return moment


def changes_too_fast() -> Failure:
    """Return the failure of an export that cannot show one moment."""
    message = "the keys change faster than they can be read, so they would not show one moment"
    advice = "Try again, or ask a member with --at now, or export a backup with --from-backup."
    return Failure(REFUSED, "changed_meanwhile", message, advice)
