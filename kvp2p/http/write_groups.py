"""Packs many puts and deletes into few writes, for batches and for Cloudflare's bulk requests.

The leader needs one log entry and one round trip for a write, however many keys it has. So each
write takes operations, in their order, until the next one would not fit into an entry. A large
value travels in chunks, and needs a write of its own.

The callers send the writes, because their interfaces promise different things after a refusal. A
batch goes on, and finds an outcome for each key. A bulk request stops.
"""

from collections.abc import Iterable, Iterator
from typing import TypeGuard

from kvp2p.core.data.operations import Delete, Put, operation_bytes
from kvp2p.core.limits import INLINE_VALUE_BYTES_MAX, OPS_PER_WRITE_MAX, WRITE_BYTES_MAX

type WriteGroup = list[Put | Delete]


def is_large(operation: Put | Delete) -> TypeGuard[Put]:
    """Return whether an operation has a value that must be sent in chunks."""
    return isinstance(operation, Put) and len(operation.value) > INLINE_VALUE_BYTES_MAX


def group_operations(operations: Iterable[Put | Delete]) -> Iterator[WriteGroup]:
    """Yield groups that fit into one write. A large value may overtake smaller operations."""
    group: WriteGroup = []
    group_bytes = 0
    for operation in operations:
        size = operation_bytes(operation)
        if size > INLINE_VALUE_BYTES_MAX and is_large(operation):
            yield [operation]
            continue
        if group and (group_bytes + size > WRITE_BYTES_MAX or len(group) == OPS_PER_WRITE_MAX):
            yield group
            group = []
            group_bytes = 0
        group.append(operation)
        group_bytes += size
    if group:
        yield group
