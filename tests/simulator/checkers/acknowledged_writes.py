"""What clients know about their writes, key by key. Several checkers use it.

Decides: which acknowledged write of a key is the newest, and which keys and namespaces may have
been deleted.
In and out: a history in; dictionaries out, in linear time.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from tests.simulator.checkers.violations import Key
from tests.simulator.history import Ended, Invoked, Issued, Record


@dataclass(frozen=True, slots=True)
class Acked:
    """The newest acknowledged write of a key: the one with the greatest version."""

    version: str
    write: int
    is_delete: bool
    expires_ms: int | None  # a time of the leader's clock; None: the value never expires

    def has_expired(self, clock_ms: int) -> bool:
        """Return whether the value may have expired when the leader's clock shows `clock_ms`."""
        return self.expires_ms is not None and self.expires_ms <= clock_ms


def greatest_acked(history: Sequence[Record]) -> dict[Key, Acked]:
    """Return the acknowledged write with the greatest version for each key."""
    invoked = {record.write: record for record in history if isinstance(record, Invoked)}
    clocks = {record.version: record.clock_ms for record in history if isinstance(record, Issued)}
    greatest: dict[Key, Acked] = {}
    for record in history:
        if not isinstance(record, Ended) or record.ending != "acked":
            continue
        operations = invoked[record.write].operations
        for operation, version in zip(operations, record.versions, strict=True):
            if operation.kind not in ("put", "delete"):
                continue
            key = (operation.namespace, operation.key)
            before = greatest.get(key)
            if before is not None and before.version >= version:
                continue
            expires_ms = None
            if operation.expires_at_s:
                expires_ms = operation.expires_at_s * 1_000
            elif operation.expires_in_s:
                clock_ms = clocks.get(version)
                # A write without a clock was on no leader's disk, so it is lost. Let it never
                # expire, because the checker reports no loss of expired values.
                expires_ms = None if clock_ms is None else clock_ms + operation.expires_in_s * 1_000
            greatest[key] = Acked(version, record.write, operation.kind == "delete", expires_ms)
    return greatest


def keys_maybe_gone(history: Sequence[Record]) -> set[Key]:
    """Return the keys that a write of unknown outcome may have removed.

    These are the keys that the write deletes, or to which it writes a value that expires.
    """
    known = {
        record.write
        for record in history
        if isinstance(record, Ended) and record.ending in ("acked", "refused")
    }
    return {
        (operation.namespace, operation.key)
        for record in history
        if isinstance(record, Invoked) and record.write not in known
        for operation in record.operations
        if operation.kind == "delete" or operation.expires_in_s
    }


def namespaces_maybe_deleted(history: Sequence[Record]) -> set[str]:
    """Return the namespaces that a client wanted to delete, unless the deletion was refused.

    A hidden namespace must keep its keys, unless its time may end during the run.
    """
    refused = {
        record.write
        for record in history
        if isinstance(record, Ended) and record.ending == "refused"
    }
    return {
        operation.namespace
        for record in history
        if isinstance(record, Invoked) and record.write not in refused
        for operation in record.operations
        if operation.kind == "drop" or (operation.kind == "hide" and operation.expires_in_s)
    }


def namespaces_deleted(history: Sequence[Record]) -> dict[str, int]:
    """Return the namespaces whose deletion was acknowledged, and the number of the write that has
    deleted each of them.
    """
    acked = {
        record.write for record in history if isinstance(record, Ended) and record.ending == "acked"
    }
    return {
        operation.namespace: record.write
        for record in history
        if isinstance(record, Invoked) and record.write in acked
        for operation in record.operations
        if operation.kind == "drop"
    }


def term_of(version: str) -> int:
    """Return the term of a version."""
    return int(version[:8], 16)


def epoch_of(version: str) -> str:
    """Return the epoch of a version, in hex."""
    return version[24:32]


def nonce_of(version: str) -> str:
    """Return the nonce of a version, in hex."""
    return version[32:]


def stamp_of(version: str) -> int:
    """Return the stamp of a version."""
    return int(version[8:24], 16)
