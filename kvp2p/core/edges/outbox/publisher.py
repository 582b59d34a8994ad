"""Passes the batches from the outboxes of edges to the leader, and returns their receipts.

After an outage, all edges may send their queued writes at once. That must not delay other writes.
So the publisher does admission control: batches wait here in the order of their arrival, and only a
few are at the leader at a time [E7]. The leader judges them (`core/state/judge_queued.py`).

Even refusals are committed, and a site may have lost its right to queue writes. So each edge of a
site without that right can submit only one batch in a second.

Keeps true: a receipt is read from a committed row. So a repeated batch gets the same answer as the
first attempt [O3].
"""

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from kvp2p.core.data.edges import removed_sessions_key, sessions_key
from kvp2p.core.data.operations import (
    Ending,
    Operation,
    OutboxHead,
    OutboxHeadV3,
    Outcome,
    check_write,
    not_applied,
    write_bytes,
)
from kvp2p.core.data.outbox import with_first_commits
from kvp2p.core.data.outbox_sessions import OutboxReceipt, sessions_in
from kvp2p.core.data.row import row_version
from kvp2p.core.edges.connection import MS
from kvp2p.core.edges.events import PublisherEffect, Submit, Transmit
from kvp2p.core.edges.messages import OutboxRequest, OutboxResponse
from kvp2p.core.edges.publisher.directory import KnownEdge
from kvp2p.core.edges.publisher.edge_writes import LinkWrites
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.limits import WRITE_BYTES_MAX, WRITE_DEADLINE_MS
from kvp2p.core.member.events import Reply
from kvp2p.core.state.judge_queued import OTHER_EPOCH
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import cluster_version_of

PUBLISHER_QUEUED_BYTES_MAX: Final = 4 * 1024 * 1024  # batches that wait for their turn; guess
_SUBMITTED_BYTES: Final = WRITE_BYTES_MAX  # with so many at the leader, further batches wait
_OVERLOADED: Final = not_applied("overloaded", "too many queued writes wait at this member")
_BEHIND: Final = Outcome(Ending.UNKNOWN, "not_caught_up", "it does not show the writes yet")


class _PassedBatch(NamedTuple):
    writer: LinkWrites
    head: OutboxHead
    operations: tuple[Operation, ...]
    token_ids: tuple[str, ...]
    size: int


def receipt_for(txn: ReadTransaction, head: OutboxHead, outcome: Outcome) -> OutboxReceipt | None:
    """Return the receipt for a batch, if it was acknowledged and this store shows its progress.

    The row of an earlier attempt will do. A member that stays behind never shows the newest one.
    """
    removed = txn.row(SYSTEM_NAMESPACE, removed_sessions_key(head.edge, head.public_key))
    row = removed or txn.row(SYSTEM_NAMESPACE, sessions_key(head.edge))
    if outcome.ending is not Ending.ACKED or not row:
        return None
    receipt = sessions_in(row, head.public_key).receipt(head.session, row_version(row))
    return receipt if receipt.settles(max([head.first, *outcome.sums])) else None


class QueuedWrites:
    """Submits the batches of all edges, and answers each. `numbers` gives those of requests."""

    def __init__(self, emit: Callable[[PublisherEffect], None], numbers: Iterator[int]) -> None:
        self._emit = emit
        self._numbers = numbers
        self._waiting: dict[str, _PassedBatch] = {}  # by edge, in the order of arrival
        self._held: set[str] = set()  # the edges whose batches wait for `release`
        self._waiting_bytes = 0
        self._submitted: dict[int, _PassedBatch] = {}

    def on_request(
        self,
        writer: LinkWrites,
        request: OutboxRequest,
        edge: KnownEdge,
        txn: ReadTransaction,
        now_ns: int,
    ) -> None:
        """Take a batch. Raises RemoteProtocolError if no honest edge would send it."""
        token_ids, writes = zip(*request.writes, strict=True)
        lengths = tuple(map(len, writes))
        fields = (writer.name, edge.row.public_key, request.session, request.first, lengths)
        head = OutboxHeadV3(*fields, txn.epoch.id, request.keys)
        head = with_first_commits(head, request.first_commits_ms, cluster_version_of(txn))
        operations = (head, *(operation for write in writes for operation in write))
        check_write(operations)
        size = write_bytes(operations)
        if request.epoch != txn.epoch.id:
            self._refuse(writer, OTHER_EPOCH)
        elif writer.name in self._waiting or self._waiting_bytes > PUBLISHER_QUEUED_BYTES_MAX:
            self._refuse(writer, _OVERLOADED)
        else:
            self._waiting[writer.name] = _PassedBatch(writer, head, operations, token_ids, size)
            self._waiting_bytes += size
            if not edge.rights.queue:
                self._held.add(writer.name)
            self._submit_next(now_ns)

    def release(self, now_ns: int) -> None:
        """Let the batches of sites without the right take their turns. Call this each second."""
        self._held.clear()
        self._submit_next(now_ns)

    def _submit_next(self, now_ns: int) -> None:
        submitted = self._submitted
        for name in [name for name in self._waiting if name not in self._held]:
            if sum(batch.size for batch in submitted.values()) >= _SUBMITTED_BYTES:
                return
            batch = self._waiting.pop(name)
            self._waiting_bytes -= batch.size
            if batch.writer.is_linked:
                request = next(self._numbers)
                submitted[request] = batch
                self._emit(
                    Submit(
                        request,
                        batch.operations,
                        now_ns + WRITE_DEADLINE_MS * MS,
                        edge=batch.writer.name,
                        address=batch.writer.address,
                        claimed_tokens=batch.token_ids,
                    )
                )

    def on_reply(self, reply: Reply, txn: ReadTransaction, now_ns: int) -> None:
        batch = self._submitted.pop(reply.request, None)
        if batch is None:
            return
        if (receipt := receipt_for(txn, batch.head, reply.outcome)) is not None:
            self._respond(batch.writer, OutboxResponse(receipt))
        else:
            self._refuse(batch.writer, reply.outcome if reply.outcome.code else _BEHIND)
        self._submit_next(now_ns)

    def _refuse(self, writer: LinkWrites, outcome: Outcome) -> None:
        message = "".join(filter(str.isprintable, outcome.shortened().message))
        self._respond(writer, OutboxResponse(None, outcome.code, message))

    def _respond(self, writer: LinkWrites, response: OutboxResponse) -> None:
        if writer.is_linked:
            self._emit(Transmit((writer.link,), response))
