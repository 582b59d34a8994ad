"""Messages between nodes: encoding, decoding and limits."""

from typing import Any

import cbor2
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvp2p.core.data.entry import ChunkId, Kind, encode_row
from kvp2p.core.data.messages import (
    Ack,
    ChunkPart,
    ChunkPull,
    Designation,
    Digest,
    ElectionState,
    Forward,
    ForwardOutcome,
    Frame,
    Lane,
    Member,
    Message,
    Pull,
    PullEnd,
    Purge,
    Roster,
    SnapshotPart,
    SnapshotRequest,
)
from kvp2p.core.data.operations import (
    Acknowledge,
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Operation,
    Outcome,
    Put,
    RenameNamespace,
    refused,
)
from kvp2p.core.data.vector import EMPTY_VECTOR, VersionVector
from kvp2p.errors import LocalProtocolError, RemoteProtocolError
from kvp2p.ids import (
    VERSION_ZERO,
    AccountId,
    DiskId,
    NodeId,
    Stamp,
    make_version,
)
from kvp2p.limits import (
    CHUNK_BYTES,
    CHUNK_PART_BYTES,
    CHUNK_PART_BYTES_MIN,
    KEY_BYTES_MAX,
    MESH_MESSAGE_BYTES_MAX,
    METADATA_BYTES_MAX,
    OPS_PER_WRITE_MAX,
    ROW_VALUE_BYTES_MAX,
    STAMP_MAX,
    TERM_MAX,
    UNCOVERED_ISSUERS_MAX,
    VECTOR_ISSUERS_MAX,
    VOTERS_MAX,
    WALL_MS_MAX,
    WRITE_BYTES_MAX,
)
from kvp2p.wire.link_messages import Credit, LinkMessage, Ping, Pong
from kvp2p.wire.mesh_decoder import unpack, unpack_link
from kvp2p.wire.mesh_encoder import encode_message, pack
from tests.wire.examples import (
    CHUNK,
    ISSUER,
    NAMESPACE,
    NEXT_NAMESPACE,
    ROW,
    VERSION,
    largest_vector,
)
from tests.wire.strategies import link_messages, messages


@pytest.mark.slow
@given(st.lists(messages, min_size=1, max_size=4))
def test_decoded_messages_are_equal_and_encode_to_the_same_bytes(sent: list[Message]) -> None:
    payload = pack([encode_message(one) for one in sent])
    received = unpack(payload)
    assert received == sent
    assert pack([encode_message(one) for one in received]) == payload


@given(link_messages)
def test_only_links_accept_link_messages(sent: LinkMessage) -> None:
    payload = pack([encode_message(sent)])
    assert unpack_link(payload) == [sent]
    with pytest.raises(RemoteProtocolError, match="not allowed here"):
        unpack(payload)


@pytest.mark.slow
@given(messages, st.data())
@settings(max_examples=100)
def test_damaged_payload_is_rejected_or_is_another_valid_payload(
    sent: Message, data: st.DataObject
) -> None:
    payload = bytearray(pack([encode_message(sent)]))
    for _ in range(data.draw(st.integers(1, 3))):
        payload[data.draw(st.integers(0, len(payload) - 1))] = data.draw(st.integers(0, 255))
    try:
        received = unpack_link(bytes(payload))
    except RemoteProtocolError:
        return
    assert pack([encode_message(one) for one in received]) == payload


anything = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(0, 9)
    | st.integers(0, (1 << 64) - 1)
    | st.binary(max_size=20)
    | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=9),
    max_leaves=10,
)


@pytest.mark.slow
@given(st.integers(0, 40), st.lists(anything, max_size=8))
@settings(max_examples=100)
def test_arbitrary_fields_are_rejected_or_encode_to_the_same_bytes(
    tag: int, fields: list[Any]
) -> None:
    payload = cbor2.dumps([[tag, *fields]])
    try:
        received = unpack_link(payload)
    except RemoteProtocolError:
        return
    assert pack([encode_message(one) for one in received]) == payload


@pytest.mark.parametrize(
    "payload", [b"\x80", b"\x01", b"\x41a", b"\xf6", b"", b"\x00" * (MESH_MESSAGE_BYTES_MAX + 1)]
)
def test_payload_that_is_not_an_array_of_messages_is_rejected(payload: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        unpack(payload)


LAST = Stamp(STAMP_MAX)
AT_LIMITS: list[Message] = [
    Frame(1, ISSUER, Stamp(0), LAST, ((LAST, 0),), ((NAMESPACE, b"k" * 512, ROW),)),
    Frame(1, ISSUER, Stamp(0), Stamp(1), (), ()),
    SnapshotPart(0, None, None, (), EMPTY_VECTOR),
    SnapshotPart(
        0, (NAMESPACE, b""), (NEXT_NAMESPACE, b""), ((NAMESPACE, b"k", ROW),), EMPTY_VECTOR
    ),
    SnapshotPart(0, (NAMESPACE, b"j"), (NAMESPACE, b"k"), ((NAMESPACE, b"k", ROW),), EMPTY_VECTOR),
    SnapshotRequest(0, (NAMESPACE, b"")),
    Forward(0, 0, (Put(NAMESPACE, b"k", bytes(ROW_VALUE_BYTES_MAX), bytes(METADATA_BYTES_MAX)),)),
    Forward(0, 0, (Put(NAMESPACE, b"k", b"", b"", 0, Condition.VERSION_IS, VERSION),)),
    Forward(0, 0, (DeleteNamespace(NAMESPACE),), Acknowledge.ALL),
    Ack(ISSUER, LAST, Stamp(0), (1 << 63) - 1),
    Roster(()),
    Roster((), removed=True),
    Roster((Member(NodeId(b"i" * 16), (1 << 63) - 1, "n1", "", "", ""),)),
    PullEnd(ISSUER, LAST, trimmed=False),
    ChunkPull(CHUNK, CHUNK_BYTES - 1, CHUNK_PART_BYTES_MIN),
    ChunkPart(CHUNK, CHUNK_BYTES - CHUNK_PART_BYTES, CHUNK_BYTES, bytes(CHUNK_PART_BYTES)),
    SnapshotPart(0, None, None, (), VersionVector([make_version(TERM_MAX, LAST, ISSUER)])),
    SnapshotPart(0, None, None, (), EMPTY_VECTOR, largest_vector(UNCOVERED_ISSUERS_MAX)),
]


@pytest.mark.parametrize("message", AT_LIMITS)
def test_message_at_its_limits_is_accepted(message: Message) -> None:
    assert unpack(pack([encode_message(message)])) == [message]


INVALID: dict[str, tuple[Message, str]] = {
    "positions that descend": (
        Frame(
            1, ISSUER, Stamp(0), Stamp(9), ((Stamp(3), 0), (Stamp(2), 0)), ((NAMESPACE, b"k", ROW),)
        ),
        "do not ascend: 2 after 3",
    ),
    "condition without its version": (
        Forward(1, 1, (Delete(NAMESPACE, b"k", Condition.VERSION_IS),)),
        "condition VERSION_IS contradicts if_version None",
    ),
    "version without its condition": (
        Forward(1, 1, (Put(NAMESPACE, b"k", b"", if_version=VERSION),)),
        "condition ALWAYS contradicts",
    ),
    "chunk pull with a short id": (
        ChunkPull(ChunkId(b"c"), 0, 300),
        "peers would reject this ChunkPull: chunk must be",
    ),
    "pull of 0 bytes": (Pull(1, ISSUER, Stamp(0), 0), "peers would reject this Pull: bytes_max"),
    "roster that is too long": (
        Roster((Member(NodeId(bytes(16)), 1, "n", *["u" * 512] * 3),) * 200),
        "an encoded Roster has .* bytes; the limit is 262139",
    ),
}


@pytest.mark.parametrize(("message", "error"), INVALID.values(), ids=INVALID.keys())
def test_encoding_an_invalid_message_raises_a_local_error(message: Message, error: str) -> None:
    with pytest.raises(LocalProtocolError, match=error):
        encode_message(message)


def test_long_explanation_of_an_outcome_is_cut() -> None:
    sent = ForwardOutcome(1, refused("bad_request", "é" * 2_000))
    assert unpack(pack([encode_message(sent)])) == [
        ForwardOutcome(1, Outcome(sent.outcome.ending, "bad_request", "é" * 1_024))
    ]


FULL_WRITES: dict[str, list[Operation]] = {
    "tiny puts": [Put(NAMESPACE, b"k", b"", None, 0)],
    "tiny conditional puts that expire": [
        Put(NAMESPACE, b"k", b"", b"", 1 << 40, Condition.VERSION_IS, VERSION)
    ],
    "puts of long keys": [
        Put(NAMESPACE, b"k" * 512, b"v" * 300, b"m" * 300, 1 << 40, Condition.VERSION_IS, VERSION)
    ],
    "deletes of long keys": [Delete(NAMESPACE, b"k" * 512, Condition.VERSION_IS, VERSION)],
    "namespaces with titles of 4-byte characters": [
        CreateNamespace(NAMESPACE, AccountId(bytes(16)), "\U0001f600" * 512, "fedramp")
    ],
    "namespaces with short titles in a jurisdiction": [
        CreateNamespace(NAMESPACE, AccountId(bytes(16)), "t", "fedramp")
    ],
    "renamed namespaces": [RenameNamespace(NAMESPACE, "t")],
    "namespaces with short titles": [CreateNamespace(NAMESPACE, AccountId(bytes(16)), "t")],
    "deleted namespaces": [DeleteNamespace(NAMESPACE)],
}


@pytest.mark.parametrize("operations", FULL_WRITES.values(), ids=FULL_WRITES.keys())
def test_every_write_within_the_limits_fits_into_one_message(operations: list[Operation]) -> None:
    from kvp2p.core.data.operations import operation_bytes

    count = min(OPS_PER_WRITE_MAX, WRITE_BYTES_MAX // operation_bytes(operations[0]))
    assert (
        len(encode_message(Forward((1 << 64) - 1, 5_000, tuple(operations * count))))
        < MESH_MESSAGE_BYTES_MAX
    )


def test_successive_plain_puts_share_a_list() -> None:
    plain = [Put(NAMESPACE, b"%d" % number, b"v") for number in range(4)]
    other = Put(NAMESPACE, b"k", b"v", b"{}")
    message = Forward(1, 5_000, (*plain[:3], other, plain[3]))
    encoded = encode_message(message)
    assert unpack(pack([encoded])) == [message]
    kinds = [operation[0] for operation in cbor2.loads(encoded)[3]]
    assert kinds == [7, 0, 0]


FULL_VECTOR = largest_vector(VECTOR_ISSUERS_MAX)
FULL_KEY = (NEXT_NAMESPACE, b"k" * KEY_BYTES_MAX)
FULL_ROW = encode_row(
    Kind.VALUE,
    bytes(ROW_VALUE_BYTES_MAX),
    b"m" * METADATA_BYTES_MAX,
    (1 << 40) - 1,
    make_version(9, LAST, ISSUER),
)
FULL_DESIGNATION = Designation(TERM_MAX, ISSUER, NodeId(bytes(16)))
LARGEST: dict[str, Message] = {
    "part of a snapshot": SnapshotPart(
        (1 << 64) - 1,
        (NAMESPACE, FULL_KEY[1]),
        FULL_KEY,
        ((*FULL_KEY, FULL_ROW),),
        FULL_VECTOR,
        largest_vector(UNCOVERED_ISSUERS_MAX),
    ),
    "digest": Digest(
        FULL_VECTOR,
        bytes(16),
        True,
        FULL_VECTOR,
        FULL_DESIGNATION,
        ISSUER,
        True,
        WALL_MS_MAX,
        WALL_MS_MAX,
        FULL_VECTOR,
        ElectionState(
            DiskId(bytes(8)),
            FULL_DESIGNATION,
            hears=(NodeId(bytes(16)),) * 2 * VOTERS_MAX,
            released=FULL_DESIGNATION,
            successor=NodeId(bytes(16)),
            sent_ns=(1 << 63) - 1,
        ),
    ),
    "purge": Frame(
        TERM_MAX,
        ISSUER,
        Stamp(0),
        LAST,
        (),
        (),
        Purge(bytes(24), FULL_VECTOR, VERSION, VERSION_ZERO),
    ),
}


@pytest.mark.parametrize("message", LARGEST.values(), ids=LARGEST.keys())
def test_messages_with_the_largest_vector_fit_into_one_message(message: Message) -> None:
    element = encode_message(message)
    assert len(element) < MESH_MESSAGE_BYTES_MAX - 4096, "at least 4 KiB remain"
    assert unpack(pack([element])) == [message]


def test_credit_and_pings_are_small() -> None:
    # An idle node of a cluster with 100 nodes may send at most 1 KB of control messages a second.
    for message in (Ping(1 << 20), Pong(1 << 20, 1 << 62), Credit(Lane.DATA, 1 << 20)):
        assert len(pack([encode_message(message)])) <= 18


@pytest.mark.parametrize("designation", [None, Designation(3, ISSUER, NodeId(bytes(16)))])
def test_digest_may_lack_a_designation(
    designation: Designation | None,
) -> None:
    digest = Digest(EMPTY_VECTOR, bytes(16), True, EMPTY_VECTOR, designation, None, True, 1)
    assert unpack(pack([encode_message(digest)])) == [digest]
