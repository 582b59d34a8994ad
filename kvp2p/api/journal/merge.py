"""Writes the winning rows of one slice of the journal again.

Decides: the order of the writes, and which refusals lead to a new judgement.
Keeps true
* Rows are judged only after a linearizable read, so the store has every acknowledged write.
* A namespace is created before its rows are written.
* A slice is either settled completely, or the merge fails. It may then simply be repeated.
In and out: rows of the journal in; writes to the node process, and a verdict for each row, out.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

from kvp2p.api.journal.verdicts import Result, RowJudge, Verdict
from kvp2p.core.data.log_entry import KeyedRow, RowKey
from kvp2p.core.data.operations import (
    CreateNamespace,
    Ending,
    Operation,
    Outcome,
    Put,
    chunked_value_bytes,
    chunks_of,
    is_large,
    refused,
)
from kvp2p.core.transaction.store_port import ReadTransaction
from kvp2p.http.large_write_queue import large_ms
from kvp2p.limits import WRITE_DEADLINE_MS
from kvp2p.runtime.node_client import NodeClient
from kvp2p.runtime.node_client_requests import OutcomeWaiter
from kvp2p.store.replica_reader import Replica

# Guess: one round for namespaces, one for their rows, and the rest for races with clients.
_ROUNDS_MAX: Final = 6
# These refusals mean that the store has changed since the row was judged.
_RACES: Final = frozenset(
    {"precondition_failed", "namespace_not_found", "title_taken", "bad_expiry", "too_many_writes"}
)
_UNSETTLED: Final = refused(
    "unavailable", "some rows could not be merged, because their keys keep changing; retry"
)


class SliceMerge:
    """The merge of one slice. `verdicts` gets the final verdict of each of the `rows`."""

    def __init__(
        self,
        replica: Replica,
        node: NodeClient,
        judge_in: Callable[[ReadTransaction], RowJudge],
        rows: list[KeyedRow],
    ) -> None:
        self._replica = replica
        self._node = node
        self._judge_in = judge_in
        self._open = list(rows)
        self._failure: Outcome | None = None
        self.verdicts: dict[KeyedRow, Verdict] = {}

    async def run(self) -> Outcome:
        """Merge the rows. Return *acked*, or the outcome that has stopped the merge."""
        for _ in range(_ROUNDS_MAX):
            barrier = await self._node.read_index()
            if barrier.ending is not Ending.ACKED:
                return barrier
            async with trio.open_nursery() as nursery:
                for operation, keyed_row in self._judge():
                    if is_large((operation,)):  # one at a time, to limit the chunks in memory
                        await self._write(operation, keyed_row)
                    else:
                        nursery.start_soon(self._write, operation, keyed_row)
            if self._failure is not None or not self._open:
                return self._failure or barrier
        return _UNSETTLED

    def _judge(self) -> list[tuple[Operation, KeyedRow | None]]:
        """Judge the open rows. Return the writes of this round, each with the row that it settles.

        A write that creates a namespace settles no row (None), unless its own row is open.
        """
        writes: dict[Operation, KeyedRow | None] = {}
        written: set[RowKey] = set()
        with self._replica.view() as view:
            judge = self._judge_in(view.transaction)
            for keyed_row in list(self._open):
                verdict = self.verdicts[keyed_row] = judge.verdict(keyed_row)
                absent = judge.absent_namespace(keyed_row[0])
                if verdict.operation is None:
                    self._open.remove(keyed_row)
                elif absent is not None and absent.operation is not None:
                    writes.setdefault(absent.operation, None)
                elif keyed_row[:2] not in written:  # rows of two epochs may have one key
                    written.add(keyed_row[:2])
                    writes[verdict.operation] = keyed_row
        return list(writes.items())

    async def _write(self, operation: Operation, keyed_row: KeyedRow | None) -> None:
        if self._failure is not None:
            return
        if isinstance(operation, Put) and operation.is_chunked:
            outcome = await self._upload(operation)
        else:
            outcome = await self._node.submit([operation], WRITE_DEADLINE_MS)
        if outcome.ending is not Ending.ACKED:
            self._failure = self._failure if outcome.code in _RACES else outcome
        elif keyed_row is not None and (outcome.created or type(operation) is not CreateNamespace):
            self.verdicts[keyed_row] = Verdict(Result.MERGED, self.verdicts[keyed_row].reason)
            self._open.remove(keyed_row)

    async def _upload(self, put: Put) -> Outcome:
        """Write a large value. Its chunks are stored, but the node needs them in an upload."""
        node, upload = self._node, self._node.open_upload()
        try:
            for chunk in chunks_of((put,)):
                with self._replica.view() as view:
                    content = view.transaction.chunk(chunk)
                if content is None:
                    return refused("unavailable", "the journal was discarded during the merge")
                waiter = OutcomeWaiter()
                node.stage_nowait(upload, chunk, content, waiter)
                if (outcome := await waiter.wait()).ending is not Ending.ACKED:
                    return outcome
            waiter, extra_ms = OutcomeWaiter(), large_ms(chunked_value_bytes((put,)))
            node.submit_nowait([put], WRITE_DEADLINE_MS, waiter, upload=upload, large_ms=extra_ms)
            return await waiter.wait()
        finally:
            node.end_upload(upload)
