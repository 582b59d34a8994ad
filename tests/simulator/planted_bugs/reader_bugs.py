"""Planted bugs of gateways: wrong values, readers that are not woken, and wrong pages.

Keeps true: the machine and the disk are correct. Only the gateway makes mistakes.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import cached_property

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.operations import Ending, refused
from kvp2p.core.data.row import is_tombstone, is_value
from kvp2p.core.ids import NamespaceId
from kvp2p.core.member.events import Await, Effect, Event, Reply
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.store.reads.listing import ListedKey, Page
from tests.simulator.world.host import Host
from tests.simulator.world.memory_store import MemoryStore


class NeverWoken(Host):
    """A reader that waits for a version is not woken when the version arrives [I3]."""

    @cached_property
    def _sleepers(self) -> dict[int, Await]:
        return {}

    def deliver(self, event: Event) -> None:
        super().deliver(event)
        if isinstance(event, Await) and event.request in self._waiting:
            self._sleepers[event.request] = event

    def perform(self, effect: Effect) -> None:
        sleeper = self._sleepers.pop(effect.request, None) if isinstance(effect, Reply) else None
        if (
            not isinstance(effect, Reply)
            or sleeper is None
            or effect.outcome.ending is not Ending.ACKED
        ):
            super().perform(effect)
            return
        late = Reply(effect.request, refused("not_caught_up", "this reader was not woken"))
        life = self.life

        def give_up() -> None:
            if self.is_alive and self.life == life:
                self.perform(late)

        self.world.schedule.after(sleeper.deadline_ns - self.now().mono_ns, give_up)


class _Waiters(Host):
    """A node that knows which reads come from clients that have waited for a version.

    Such a client reads at once, while the node is still replying to its request. `_replying_to` is
    the number of this request, or 0 when the node is not replying.
    """

    _replying_to = 0

    def perform(self, effect: Effect) -> None:
        if isinstance(effect, Reply):
            self._replying_to = effect.request
        super().perform(effect)
        self._replying_to = 0


class OldView(_Waiters):
    """After a wait for a version, a reader gets the data from before the wait [C4]."""

    @cached_property
    def _views(self) -> dict[int, MemoryStore]:
        return {}

    def deliver(self, event: Event) -> None:
        if isinstance(event, Await):
            self._views[event.request] = self.disk.store.copy()
        super().deliver(event)

    def read_row(self, txn: ReadTransaction, namespace: NamespaceId, key: bytes) -> bytes | None:
        view = self._views.get(self._replying_to)
        if view is None:
            return super().read_row(txn, namespace, key)
        with view.read() as old:
            return super().read_row(old, namespace, key)


class _Remembering(_Waiters):
    """A node with a gateway that remembers which rows it has shown."""

    @cached_property
    def _shown(self) -> dict[RowKey, bytes]:
        return {}

    @cached_property
    def _before(self) -> dict[RowKey, bytes]:
        return {}

    @cached_property
    def _reads(self) -> Counter[RowKey]:
        """Count the reads of each key since the key last changed."""
        return Counter()

    def read_row(self, txn: ReadTransaction, namespace: NamespaceId, key: bytes) -> bytes | None:
        row = super().read_row(txn, namespace, key)
        place = (namespace, key)
        shown = self._shown.get(place)
        if row is None or self._replying_to:
            return row
        if shown is not None and shown != row:
            self._before[place] = shown
            self._reads[place] = 0
        self._shown[place] = row
        self._reads[place] += 1
        before = self._before.get(place)
        return (
            before if before is not None and self.is_wrong(before, row, self._reads[place]) else row
        )

    def is_wrong(self, before: bytes, row: bytes, reads: int) -> bool:
        """Return whether a read shall wrongly show `before`, the row before the last change.

        `row` is the correct row. `reads` counts the reads since the last change, including this
        read.
        """
        raise AssertionError("each bug overrides this")


class PreviousValueShown(_Remembering):
    """When a key has changed, a gateway shows its previous value once more [C4]."""

    def is_wrong(self, before: bytes, row: bytes, reads: int) -> bool:
        return reads == 2 and not is_tombstone(before) and not is_tombstone(row)


class DeletedValueShown(_Remembering):
    """When a key was deleted, a gateway shows its value once more [C3]."""

    _is_done = False

    def is_wrong(self, before: bytes, row: bytes, reads: int) -> bool:
        # The first read after the delete shows the tombstone, and the second read the deleted
        # value.
        is_due = reads == 2 and is_value(before) and is_tombstone(row)
        is_due, self._is_done = is_due and not self._is_done, self._is_done or is_due
        return is_due


class ExpiryIgnored(Host):
    """A gateway shows expired values [C7]."""

    def read_row(self, txn: ReadTransaction, namespace: NamespaceId, key: bytes) -> bytes | None:
        row = super().read_row(txn, namespace, key)
        return None if row is None else row[:4] + bytes(8) + row[12:]  # without the expiry


def _exists(row: bytes | None) -> bool:
    return row is not None and not is_tombstone(row)


class _OtherPages(Host):
    """A node that returns wrong pages after a cursor."""

    @cached_property
    def _passed(self) -> dict[str, tuple[ListedKey, ...]]:
        """Return the keys of all pages before a cursor, for each cursor."""
        return {}

    def list_page(
        self,
        txn: ReadTransaction,
        namespace: NamespaceId,
        prefix: bytes,
        limit: int,
        cursor: str | None,
        now: Callable[[], float],
    ) -> Page:
        page = super().list_page(txn, namespace, prefix, limit, cursor, now)
        passed = self._passed.get(cursor or "", ())
        existing = tuple(listed for listed in passed if _exists(txn.row(namespace, listed.key)))
        page = replace(page, keys=self.after(existing, len(passed) - len(existing), page.keys))
        if page.cursor is not None:
            self._passed[page.cursor] = existing + page.keys
        return page

    def after(
        self, existing: tuple[ListedKey, ...], deleted: int, keys: tuple[ListedKey, ...]
    ) -> tuple[ListedKey, ...]:
        """Return the keys that the node puts on the page after a cursor.

        `keys` are the correct keys. `existing` are the keys of earlier pages that still exist, and
        `deleted` is the number of keys of earlier pages that were deleted since.
        """
        raise AssertionError("each bug overrides this")


class CursorSkips(_OtherPages):
    """For each key that was deleted before the cursor, a list skips one key after it [C8]."""

    def after(
        self, existing: tuple[ListedKey, ...], deleted: int, keys: tuple[ListedKey, ...]
    ) -> tuple[ListedKey, ...]:
        return keys[deleted:]


class CursorRepeats(_OtherPages):
    """Each page of a list begins with the last key of the previous page [C8]."""

    def after(
        self, existing: tuple[ListedKey, ...], deleted: int, keys: tuple[ListedKey, ...]
    ) -> tuple[ListedKey, ...]:
        return (*existing[-1:], *keys)
