"""The thread that writes the store of a member or an edge, with group commit.

Decides: which batches share a transaction, and what happens when the disk is full.
In and out: batches in; their results out, after the disk is synced.
"""

import queue
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Final, Protocol

import trio

from kvp2p.core.errors import StoreFull
from kvp2p.core.state.store_port import ReadTransaction, WriteTransaction

# Batches that one sync to the disk covers. The limit exists because the first batch must wait until
# the last one is written. Guess.
BATCHES_PER_SYNC_MAX: Final = 256


class Store(Protocol):
    """The interface to the store that the driver and the writer need."""

    def read(self) -> AbstractContextManager[ReadTransaction]: ...

    def write(
        self, *, may_use_reserve: bool = False
    ) -> AbstractContextManager[WriteTransaction]: ...


class _Storable(Protocol):
    @property
    def may_use_reserve(self) -> bool: ...


class StoreWriter[B: _Storable, R](trio.abc.Instrument):
    """Applies all batches to the store, on its own thread while `run` runs.

    All batches that are queued while one transaction runs share the next transaction, so that they
    need only one sync of the disk (group commit). `on_results` gets the tickets and results of one
    transaction. It runs on the trio thread, as `submit` does. `apply` is `apply_batch` on a member,
    and `apply_store_batch` on an edge.

    * Results are reported after their transaction is synced, because the machine may ack only what
      is on the disk [I4, I5]. They keep the order of the batches.
    * If the batches of a transaction do not fit into the store, each batch gets a transaction of
      its own. A batch that still does not fit is applied with the store's reserve, if its
      `may_use_reserve` is true. If this is not allowed, or the reserve is too small, only this
      batch fails with `StoreFull`. Any other error ends the node process.
    """

    def __init__(
        self,
        store: Store,
        apply: Callable[..., R],
        on_results: Callable[[Sequence[tuple[int, R | StoreFull]]], None],
    ) -> None:
        self._store = store
        self._apply_batch = apply
        self._on_results = on_results
        self._queue: queue.SimpleQueue[tuple[int, B] | None] = queue.SimpleQueue()
        self._submitted: list[tuple[int, B]] = []  # not in the queue yet
        self._failure: Exception | None = None
        self._has_ended = trio.Event()
        self.syncs = 0

    def submit(self, ticket: int, batch: B) -> None:
        """Queue a batch. The machine limits the number of queued batches [I9]."""
        self._submitted.append((ticket, batch))

    def before_io_wait(self, timeout: float) -> None:
        """Pass the batches to the thread. trio calls this at the end of each scheduler round.

        If the thread woke earlier, it would compete with these tasks for the interpreter's lock,
        and begin a transaction without their batches.
        """
        if self._submitted:
            for item in self._submitted:
                self._queue.put(item)
            self._submitted.clear()

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the thread until this call is cancelled. Before it ends, the thread applies all
        batches that are still queued.

        If the thread fails, its error is raised.
        """
        token = trio.lowlevel.current_trio_token()
        thread = threading.Thread(
            target=self._work, args=(token,), name="store-writer", daemon=True
        )
        thread.start()
        trio.lowlevel.add_instrument(self)
        task_status.started()
        try:
            await self._has_ended.wait()
        finally:
            trio.lowlevel.remove_instrument(self)
            self.before_io_wait(0)
            self._queue.put(None)
            with trio.CancelScope(shield=True):
                await self._has_ended.wait()
        if self._failure is not None:
            raise self._failure

    def _work(self, token: trio.lowlevel.TrioToken) -> None:
        try:
            while (items := self._take()) is not None:
                token.run_sync_soon(self._on_results, self._apply(items))
        except Exception as error:  # noqa: BLE001 - `run` raises it
            self._failure = error
        token.run_sync_soon(self._has_ended.set)

    def _take(self) -> list[tuple[int, B]] | None:
        """Wait for a batch. Return the queued batches, at most BATCHES_PER_SYNC_MAX, or None if the
        thread must end.
        """
        first = self._queue.get()
        if first is None:
            return None
        items = [first]
        while len(items) < BATCHES_PER_SYNC_MAX:
            try:
                item = self._queue.get_nowait()
            except queue.Empty:
                break
            if item is None:
                self._queue.put(None)  # so that the next call of `_take` returns None
                break
            items.append(item)
        return items

    def _apply(self, items: list[tuple[int, B]]) -> list[tuple[int, R | StoreFull]]:
        self.syncs += 1
        try:
            with self._store.write() as txn:
                results = [(ticket, self._apply_batch(txn, batch)) for ticket, batch in items]
        except StoreFull as full:
            if len(items) == 1:
                ticket, batch = items[0]
                return [self._apply_into_reserve(ticket, batch, full)]
            return [outcome for item in items for outcome in self._apply([item])]
        return list(results)

    def _apply_into_reserve(
        self, ticket: int, batch: B, full: StoreFull
    ) -> tuple[int, R | StoreFull]:
        """Apply a batch that does not fit into the store, if the batch may use the reserve. The
        reserve exists so that clients can still delete data when the disk is full.
        """
        if not batch.may_use_reserve:
            return ticket, full
        try:
            with self._store.write(may_use_reserve=True) as txn:
                result = self._apply_batch(txn, batch, is_full=True)
        except StoreFull as still_full:
            return ticket, still_full
        return ticket, result
