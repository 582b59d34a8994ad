"""Lists the outbox in the store of an edge, for its api process and for `kvp2p outbox export`.

Keeps true: the operations of a listed write are the body of an atomic write that does the same.
In and out: a read transaction in, documents out.
"""

import heapq
import json
from base64 import b64encode
from collections.abc import Collection, Iterator
from typing import Any

from kvp2p.core.data.edges import EdgeProgress, Enrolment
from kvp2p.core.data.operations import NO_IDEMPOTENCY_KEY, Condition, Delete, Put
from kvp2p.core.data.outbox import UNKNOWN_CODE, OutboxEntry, OutboxTable, WriteId, decode_entry
from kvp2p.core.data.row import decode_headers, split_metadata
from kvp2p.core.edges.messages import EdgeCertificate, decode_signed
from kvp2p.core.edges.outbox.store import first_kept_after, outbox_tables
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.schema.outbox_documents import OutboxOrigin, QueuedWrite

_TABLE_OF_STATE = {
    "waiting": OutboxTable.WAITING,
    "applied": OutboxTable.KEPT,
    "rejected": OutboxTable.FAILED,
    "unknown": OutboxTable.FAILED,
}
STATES = tuple(_TABLE_OF_STATE)


def entries_in(
    txn: ReadTransaction, states: Collection[str], start: bytes = b""
) -> Iterator[tuple[WriteId, OutboxEntry]]:
    """Iterate over the tables that have some states, in the order of the ids, from `start` on.

    Without states, leave out only the applied writes that the readers of this store see.
    """
    starts = {_TABLE_OF_STATE[state]: start for state in states}
    if not states:
        starts = {OutboxTable.WAITING: start, OutboxTable.FAILED: start}
        if txn.keeps_applied and (unseen := first_kept_after(txn, txn.position)):
            starts[OutboxTable.KEPT] = max(start, unseen)
    scans = [txn.outbox(table, starts[table]) for table in outbox_tables(txn) if table in starts]
    return ((write, decode_entry(stored)) for write, stored in heapq.merge(*scans))


def origin_of(
    enrolment: Enrolment, progress: EdgeProgress, cluster: bytes, store_format: int
) -> tuple[str, OutboxOrigin] | None:
    """Return the name and the origin of an edge, from its last certificate if it has one."""
    signed = enrolment.certificate or enrolment.voided
    if not signed:
        return None
    certificate = decode_signed(signed, EdgeCertificate)
    return certificate.name, OutboxOrigin(
        cluster_id=cluster.hex(),
        site=certificate.site,
        public_key=certificate.public_key.hex(),
        contact_ms=max(progress.current_ms, certificate.issued_ms),
        store_format=store_format,
    )


def state_of_entry(entry: OutboxEntry) -> str:
    """Return `waiting`, `applied`, `rejected` or `unknown`."""
    if entry.applied is not None:
        return "applied"
    return {"": "waiting", UNKNOWN_CODE: "unknown"}.get(entry.code, "rejected")


def named_namespace(entry: OutboxEntry) -> str:
    """Return the title or the id that the caller has named, or "" for a destroyed write."""
    first = next(iter(entry.operations), None)
    return "" if first is None else first.by_title or first.namespace.hex()


def describe_entry(write: WriteId, entry: OutboxEntry) -> QueuedWrite:
    """Return the document of a waiting, a failed or a kept write."""
    key = entry.idempotency_key or NO_IDEMPOTENCY_KEY
    return QueuedWrite(
        id=write.hex(),
        state=state_of_entry(entry),
        min_version=entry.applied.hex() if entry.applied else "",
        namespace=named_namespace(entry),
        operations=[*map(_describe_operation, entry.operations)],
        queued_at_ms=entry.queued_ms,
        token_id=entry.token_id,
        code=entry.code,
        message=entry.message,
        idempotency_key=key.text.decode(),
        namespace_id=entry.operations[0].namespace.hex() if entry.operations else "",
        since_ms=key.since_ms,
        is_retry=key.is_retry,
        lost_ms=entry.lost_ms,
    )


def _describe_operation(operation: Put | Delete) -> dict[str, Any]:
    fields: dict[str, Any] = {"op": "delete", "key": operation.key.decode()}
    if operation.if_version is not None:
        fields["if_version"] = operation.if_version.hex()
    elif operation.condition is not Condition.ALWAYS:
        fields["if_exists"] = operation.condition is Condition.PRESENT
    if isinstance(operation, Delete):
        return fields
    metadata, header_lines = split_metadata(operation.metadata or b"")
    options = {
        "metadata": json.loads(metadata) if metadata else None,
        "headers": decode_headers(header_lines) or None,
        "expires_in": operation.expires_in or None,
        "expires_at": operation.expires_at or None,
    }
    given = {name: option for name, option in options.items() if option is not None}
    return fields | _describe_value(operation) | given


def _describe_value(put: Put) -> dict[str, Any]:
    if put.is_increment:
        return {"op": "increment", "by": int(put.value)}
    try:
        return {"op": "put", "value": put.value.decode()}
    except UnicodeDecodeError:
        return {"op": "put", "value": b64encode(put.value).decode(), "base64": True}
