"""An operation keeps its title on the wire, and the title counts for its size."""

import pytest

from kvp2p.core.data.operations import (
    Delete,
    DeleteNamespace,
    Operation,
    Put,
    named_by,
    write_bytes,
)
from kvp2p.core.limits import NAMESPACE_TITLE_CHARS_MAX
from kvp2p.core.wire import cbor
from kvp2p.core.wire.operation_codec import decode_operations, encode_operations
from tests.core.harness import SPACE


@pytest.mark.parametrize(
    "operation",
    [
        Put(SPACE, b"k", b"v"),
        Delete(SPACE, b"k"),
        DeleteNamespace(SPACE),
        DeleteNamespace(SPACE, if_empty=True),
    ],
)
def test_longest_title_arrives_and_fits_the_estimated_size(operation: Operation) -> None:
    write = (named_by(operation, "\U0001f600" * NAMESPACE_TITLE_CHARS_MAX), operation, operation)
    encoded = encode_operations(write)
    assert decode_operations(encoded) == write
    assert len(cbor.encode(encoded)) <= write_bytes(write)
