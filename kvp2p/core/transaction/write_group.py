"""Apply a group of writes on the leader, inside the write transaction.

Decides: which writes of the group are applied, which rows they store, and the frame that peers get.
Keeps true
* A write is applied completely or not at all. All its conditions, expiries and chunks are checked
  before any of it is stored.
* The rows of an atomic write all have the version of its last position.
* I7: a row that has expired by the leader's clock counts as absent, as it does for readers.
In and out: a `WriteGroup` in; an outcome for each write and the frame of the group out.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import assert_never, cast

from kvp2p.core.data import system_rows
from kvp2p.core.data.entry import (
    Entry,
    Kind,
    decode_chunk_list,
    decode_row,
    encode_plain_row,
    encode_row,
    is_tombstone,
    row_expires_at,
    row_version,
)
from kvp2p.core.data.hybrid_clock import stamp_wall_ms
from kvp2p.core.data.messages import Frame, KeyedRow, RowKey
from kvp2p.core.data.operations import (
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Ending,
    Operation,
    Outcome,
    Put,
    RenameNamespace,
    is_atomic,
    is_large,
    is_plain_put,
    refused,
)
from kvp2p.core.transaction.batches import StampedWrite, WriteGroup
from kvp2p.core.transaction.row_join import RowJoiner
from kvp2p.core.transaction.store_port import WriteTransaction, system_rows_under
from kvp2p.core.transaction.written_rows import row_to_send
from kvp2p.errors import RemoteProtocolError
from kvp2p.ids import (
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    AccountId,
    NamespaceId,
    Stamp,
    Version,
    make_version,
    version_stamp,
)
from kvp2p.limits import ATOMIC_OPERATIONS_MAX, NAMESPACES_PER_ACCOUNT_MAX, TTL_SECONDS_MIN

_DISK_FULL = refused(
    "disk_full", "the leader's disk is full; nothing was applied. Delete something to free space"
)


class GroupWriter:
    """Applies one group in a transaction."""

    def __init__(self, txn: WriteTransaction, rows: RowJoiner) -> None:
        self._txn = txn
        self._rows = rows
        self._plain_rows: dict[int, KeyedRow] = {}  # by stamp; saves reading them from the history

    def write(
        self, group: WriteGroup, *, is_full: bool
    ) -> tuple[tuple[Outcome, ...], Frame | None]:
        after = self._txn.vector.covered_upto(group.term, group.issuer)
        positions: list[tuple[Stamp, RowKey]] = []
        # Store the first group of a log even on a full disk: its few small rows fit into the
        # reserve of the store.
        has_no_room = is_full and group.designation is None
        outcomes = tuple(
            _DISK_FULL
            if has_no_room and not write.only_deletes
            else self._write(group, write, positions)
            for write in group.writes
        )
        if not positions:
            return outcomes, None
        if group.designation is not None:
            self._txn.set_designation(group.designation)
        upto = positions[-1][0]
        self._txn.put_positions(group.issuer, positions)
        self._rows.chunks.cover(group.term, group.issuer, positions)
        self._txn.set_vector(self._txn.vector.raised(make_version(group.term, upto, group.issuer)))
        placed, rows = self._rows_at(group, positions)
        return outcomes, Frame(group.term, group.issuer, after, upto, placed, rows)

    def _write(
        self, group: WriteGroup, write: StampedWrite, positions: list[tuple[Stamp, RowKey]]
    ) -> Outcome:
        """Apply all operations of one write, or none of them."""
        if len(write.operations) > 1 and any(
            isinstance(one, RenameNamespace) for one in write.operations
        ):
            # All operations are checked before the first one is applied. So the check of a rename
            # would not notice that another operation of the same write takes the new title, or
            # deletes the namespace.
            return refused(
                "bad_request",
                "a rename must be the only operation of its write; nothing was applied",
            )
        if not group.key_interval_ms and all(map(is_plain_put, write.operations)):
            return self._write_plain_puts(group, write, positions)
        has_one_version = any(map(is_atomic, write.operations))
        if has_one_version and not _may_be_atomic(write.operations):
            return refused(
                "bad_request",
                f"an atomic write must have up to {ATOMIC_OPERATIONS_MAX} puts and deletes of "
                "different keys, and no value in chunks; nothing was applied",
            )
        for operation in write.operations:
            refusal = self._refusal(operation, group)
            if refusal is not None:
                return refusal
        greatest = VERSION_ZERO
        namespace, created = None, False  # the result of the last CreateNamespace
        last = write.first_stamp + len(write.operations) - 1
        for stamp, operation in enumerate(write.operations, write.first_stamp):
            own = Stamp(last if has_one_version else stamp)
            version = make_version(group.term, own, group.issuer)
            if isinstance(operation, CreateNamespace):
                current = self._namespaces_of(operation.account).get(operation.title)
                created = current is None
                namespace = operation.namespace if current is None else current[0]
                if current is not None:
                    greatest = max(greatest, current[1])
                    continue
            row_key = self._store(operation, version, group.wall_ms)
            positions.append((Stamp(stamp), row_key))
            greatest = max(greatest, version)
        return Outcome(Ending.ACKED, version=greatest, namespace=namespace, created=created)

    def _write_plain_puts(
        self, group: WriteGroup, write: StampedWrite, positions: list[tuple[Stamp, RowKey]]
    ) -> Outcome:
        """Apply a write that has only plain puts. They are refused only if a namespace is missing.

        Gateways merge the puts of many clients into such writes, so this is the usual case.
        """
        puts = cast("tuple[Put, ...]", write.operations)
        for namespace in dict.fromkeys([put.namespace for put in puts]):
            if not self._rows.is_live(namespace):
                return _no_namespace(namespace)
        term, issuer = group.term, group.issuer
        rows: list[KeyedRow] = []
        for stamp, put in enumerate(puts, write.first_stamp):
            namespace, key = put.namespace, put.key
            version = make_version(term, Stamp(stamp), issuer)
            rows.append((namespace, key, encode_plain_row(put.value, version)))
            positions.append((Stamp(stamp), (namespace, key)))
        self._rows.join_all(rows)
        self._plain_rows.update(enumerate(rows, write.first_stamp))
        return Outcome(Ending.ACKED, version=row_version(rows[-1][2]))

    def _refusal(self, operation: Operation, group: WriteGroup) -> Outcome | None:
        match operation:
            case Put() | Delete():
                if not self._rows.is_live(operation.namespace):
                    return _no_namespace(operation.namespace)
                if isinstance(operation, Put) and (
                    operation.expires_in or operation.expires_at or operation.is_chunked
                ):
                    refusal = _expiry_refusal(operation, group.wall_ms) or self._chunks_refusal(
                        operation
                    )
                    if refusal is not None:
                        return refusal
                refusal = self._condition_refusal(operation, group.wall_ms)
                if refusal is None and group.key_interval_ms:
                    refusal = self._rate_refusal(operation, group)
                return refusal
            case DeleteNamespace(namespace=namespace):
                if namespace == SYSTEM_NAMESPACE or not self._rows.is_live(namespace):
                    return _no_namespace(namespace)
                return None
            case CreateNamespace(namespace=namespace, account=account, title=title):
                titles = self._namespaces_of(account)
                if title in titles:
                    return None
                if len(titles) >= NAMESPACES_PER_ACCOUNT_MAX:
                    count = f"the account has {len(titles)} namespaces"
                    return refused(
                        "namespace_limit", f"{count}; the limit is {NAMESPACES_PER_ACCOUNT_MAX}"
                    )
                is_used = (
                    self._txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace))
                    is not None
                )
                if is_used or namespace == SYSTEM_NAMESPACE:
                    return refused(
                        "bad_request", f"the namespace id {namespace.hex()} was used before"
                    )
                return None
            case RenameNamespace():
                return self._rename_refusal(operation)
            case _:
                assert_never(operation)

    def _rename_refusal(self, operation: RenameNamespace) -> Outcome | None:
        current = self._namespace(operation.namespace)
        if current is None:
            return _no_namespace(operation.namespace)
        holder = self._namespaces_of(current.account).get(operation.title)
        if holder is None or holder[0] == operation.namespace:
            return None
        return refused(
            "title_taken", f"the namespace {holder[0].hex()} of this account has this title"
        )

    def _chunks_refusal(self, operation: Put) -> Outcome | None:
        if not operation.is_chunked:
            return None
        if operation.namespace == SYSTEM_NAMESPACE:
            return refused(
                "bad_request",
                "a value of the system namespace cannot be in chunks; nothing was applied",
            )
        missing = self._rows.chunks.missing(decode_chunk_list(operation.value).ids)
        if missing:
            return refused(
                "bad_request",
                f"the leader lacks {len(missing)} chunks of the write; nothing was applied",
            )
        return None

    def _condition_refusal(self, operation: Put | Delete, wall_ms: int) -> Outcome | None:
        if operation.condition == Condition.ALWAYS:
            return None
        row = self._txn.row(operation.namespace, operation.key)
        current = row_version(row) if row is not None and _is_visible(row, wall_ms) else None
        match operation.condition:
            case Condition.VERSION_IS:
                is_met = current is not None and current == operation.if_version
            case Condition.ABSENT:
                is_met = current is None
            case _:
                is_met = current is not None
        if is_met:
            return None
        key = "the key"
        if operation.is_atomic:
            key += f" {operation.key.decode(errors='replace')!r}"
        what = f"has version {current.hex()}" if current else "does not exist"
        return refused("precondition_failed", f"the condition is not met: {key} {what}", current)

    def _rate_refusal(self, operation: Put | Delete, group: WriteGroup) -> Outcome | None:
        """Refuse a write to a key that was written too recently.

        If the stamp of the stored row is ahead of the clock, the time of the last write is unknown,
        and the new write is accepted.
        """
        row = None
        if operation.namespace != SYSTEM_NAMESPACE:
            row = self._txn.row(operation.namespace, operation.key)
        if row is None:
            return None
        age_ms = group.wall_ms - stamp_wall_ms(version_stamp(row_version(row)))
        if not 0 <= age_ms < group.key_interval_ms:
            return None
        limit = f"the limit is one write in {group.key_interval_ms} ms"
        return refused(
            "too_many_writes", f"the key was written {age_ms} ms ago; {limit}; nothing was applied"
        )

    def _store(self, operation: Operation, version: Version, wall_ms: int) -> RowKey:
        """Store the row of an operation, and return its key."""
        namespace = SYSTEM_NAMESPACE
        match operation:
            case Put():
                namespace, key = operation.namespace, operation.key
                kind = Kind.CHUNKED if operation.is_chunked else Kind.VALUE
                # The current time is rounded up to seconds, so that the value never expires early.
                in_s = -(-wall_ms // 1000) + operation.expires_in
                expires_at = in_s if operation.expires_in else operation.expires_at
                row = encode_row(kind, operation.value, operation.metadata, expires_at, version)
            case Delete():
                namespace, key = operation.namespace, operation.key
                row = encode_row(Kind.TOMBSTONE, b"", None, 0, version)
            case DeleteNamespace():
                key = system_rows.namespace_key(operation.namespace)
                row = encode_row(Kind.TOMBSTONE, b"", None, 0, version)
            case CreateNamespace():
                made = system_rows.Namespace(
                    operation.namespace,
                    operation.account,
                    operation.title,
                    wall_ms,
                    operation.jurisdiction,
                )
                key, text = system_rows.encode_namespace(made)
                row = encode_row(Kind.VALUE, text, None, 0, version)
            case RenameNamespace():
                current = self._namespace(operation.namespace)
                assert current is not None, (
                    "the rename was checked, and no other operation ran since"
                )
                key, text = system_rows.encode_namespace(replace(current, title=operation.title))
                row = encode_row(Kind.VALUE, text, None, 0, version)
            case _:
                assert_never(operation)
        self._rows.join(namespace, key, row)
        return namespace, key

    def _rows_at(
        self, group: WriteGroup, positions: list[tuple[Stamp, RowKey]]
    ) -> tuple[tuple[tuple[Stamp, int], ...], tuple[KeyedRow, ...]]:
        """Return the positions and rows of the frame."""
        if any(map(self._rows.is_deleted, {row_key[0] for _, row_key in positions})):
            positions = [
                (stamp, key_to_send(row_key, self._rows.is_deleted)) for stamp, row_key in positions
            ]
        index_of = {
            row_key: index
            for index, row_key in enumerate(dict.fromkeys([key for _, key in positions]))
        }
        stored = self._txn.stored_rows([namespace + key for namespace, key in index_of])
        if len(index_of) == len(positions):  # the usual case: each key was written once
            rows = tuple([(*row_key, stored[row_key[0] + row_key[1]]) for row_key in index_of])
            return tuple([(stamp, index_of[row_key]) for stamp, row_key in positions]), rows
        sent: dict[KeyedRow, int] = {}
        placed = []
        for stamp, row_key in positions:
            row = self._plain_rows.get(stamp)
            # If the namespace was deleted, the position has another key than the written row.
            if row is None or row[:2] != row_key:
                position = make_version(group.term, stamp, group.issuer)
                newest = stored[row_key[0] + row_key[1]]
                row = (*row_key, row_to_send(self._txn, position, row_key, newest))
            placed.append((stamp, sent.setdefault(row, len(sent))))
        return tuple(placed), tuple(sent)

    def _namespace(self, namespace: NamespaceId) -> system_rows.Namespace | None:
        """Return a namespace if it exists and its system row is valid."""
        if namespace == SYSTEM_NAMESPACE or not self._rows.is_live(namespace):
            return None
        key = system_rows.namespace_key(namespace)
        row = self._txn.row(SYSTEM_NAMESPACE, key)
        assert row is not None, "a live namespace has a row"
        return _decode_if_valid(decode_row(SYSTEM_NAMESPACE, key, row))

    def _namespaces_of(self, account: AccountId) -> dict[str, tuple[NamespaceId, Version]]:
        titles = {}
        for key, row in system_rows_under(self._txn, system_rows.NAMESPACE_PREFIX):
            entry = decode_row(SYSTEM_NAMESPACE, key, row)
            namespace = _decode_if_valid(entry) if entry.kind == Kind.VALUE else None
            if namespace is not None and namespace.account == account:
                titles[namespace.title] = (namespace.namespace, entry.version)
        return titles


def _may_be_atomic(operations: tuple[Operation, ...]) -> bool:
    keys = {one[:2] for one in operations if is_atomic(one)}
    return len(keys) == len(operations) <= ATOMIC_OPERATIONS_MAX and not is_large(operations)


def _no_namespace(namespace: NamespaceId) -> Outcome:
    return refused("namespace_not_found", f"there is no namespace {namespace.hex()}")


def _decode_if_valid(entry: Entry) -> system_rows.Namespace | None:
    """Return the namespace that a system row describes, or None if the row is invalid.

    Operators can write system rows directly, so a row may be invalid.
    """
    try:
        return system_rows.decode_namespace(entry.key, entry.value)
    except RemoteProtocolError:
        return None


def key_to_send(row_key: RowKey, is_deleted: Callable[[NamespaceId], bool]) -> RowKey:
    """Return the key whose row is sent for a position of the log.

    For a deleted namespace, that is the key of its tombstone [I7].
    """
    namespace = row_key[0]
    return (
        (SYSTEM_NAMESPACE, system_rows.namespace_key(namespace))
        if is_deleted(namespace)
        else row_key
    )


def _expiry_refusal(operation: Put, wall_ms: int) -> Outcome | None:
    """Return a refusal if the value would expire too soon by the leader's clock, or else None."""
    if operation.expires_in:
        is_early = operation.expires_in < TTL_SECONDS_MIN
    else:
        is_early = 0 < operation.expires_at < wall_ms // 1000 + TTL_SECONDS_MIN
    if not is_early:
        return None
    if operation.expires_in:
        when, limit = f"in {operation.expires_in} s", f"{TTL_SECONDS_MIN} s"
    else:
        earliest = wall_ms // 1000 + TTL_SECONDS_MIN
        when, limit = f"at {operation.expires_at}", f"{earliest}, {TTL_SECONDS_MIN} s from now"
    return refused(
        "bad_expiry",
        f"the value would expire {when}; the minimum is {limit}; nothing was applied",
    )


def _is_visible(row: bytes, wall_ms: int) -> bool:
    """Return whether a reader would see the row at this time [I7]."""
    expires_at = row_expires_at(row)
    return not is_tombstone(row) and (expires_at == 0 or expires_at * 1000 > wall_ms)
