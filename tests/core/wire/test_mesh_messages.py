"""Messages between members: encoding, decoding and limits."""

from collections.abc import Callable
from typing import Any

import cbor2
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import structs

from kvp2p.core.data.log_entry import LogEntry, Tail, entry_of
from kvp2p.core.data.messages import (
    CHUNK_PART_BYTES_MIN,
    Ack,
    Append,
    ChunkPart,
    ChunkPull,
    Forward,
    ForwardOutcome,
    Lane,
    Member,
    Message,
    Pull,
    PullEnd,
    PullResult,
    Roster,
    SnapshotPart,
    SnapshotRequest,
    StageChunks,
)
from kvp2p.core.data.operations import (
    Acknowledge,
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Ending,
    Operation,
    Outcome,
    Put,
    operation_bytes,
    refused,
)
from kvp2p.core.data.row import ChunkId, Kind, encode_row
from kvp2p.core.errors import LocalProtocolError, RemoteProtocolError
from kvp2p.core.ids import VERSION_ZERO, AccountId, ClusterId, NamespaceId, NodeId, Stamp
from kvp2p.core.limits import (
    CHUNK_BYTES,
    CHUNK_PART_BYTES,
    CHUNKS_PER_WRITE_MAX,
    ENTRY_POSITIONS_MAX,
    KEY_BYTES_MAX,
    MESH_MESSAGE_BYTES_MAX,
    NAMESPACE_TITLE_CHARS_MAX,
    OPS_PER_WRITE_MAX,
    ROW_METADATA_BYTES_MAX,
    ROW_VALUE_BYTES_MAX,
    STAMP_MAX,
    TERM_MAX,
    WALL_MS_MAX,
    WRITE_BYTES_MAX,
)
from kvp2p.core.state.apply import write_alone
from kvp2p.core.state.judge import WriteGroup, judge
from kvp2p.core.state.store_port import Identity
from kvp2p.core.wire.mesh_codec import encode_message, pack, unpack_link
from kvp2p.core.wire.mesh_format import Credit, LinkMessage, Ping, Pong
from tests.core.wire.examples import CHUNK, DISK, NAMESPACE, NEXT_NAMESPACE, ROW, VERSION, at
from tests.core.wire.strategies import link_messages, messages
from tests.simulator.world.memory_store import MemoryStore
from tests.simulator.world.network import unpack


@pytest.mark.long
@given(st.lists(messages, min_size=1, max_size=4))
def test_decoded_messages_are_equal_and_encode_to_the_same_bytes(sent: list[Message]) -> None:
    payload = pack([encode_message(message) for message in sent])
    received = unpack(payload)
    assert received == sent
    assert pack([encode_message(message) for message in received]) == payload


@given(link_messages)
def test_only_links_accept_link_messages(sent: LinkMessage) -> None:
    payload = pack([encode_message(sent)])
    assert unpack_link(payload) == [sent]
    with pytest.raises(RemoteProtocolError, match="not allowed here"):
        unpack(payload)


@pytest.mark.long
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
    assert pack([encode_message(message) for message in received]) == payload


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


@pytest.mark.long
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
    assert pack([encode_message(message) for message in received]) == payload


@pytest.mark.parametrize(
    "payload", [b"\x80", b"\x01", b"\x41a", b"\xf6", b"", b"\x00" * (MESH_MESSAGE_BYTES_MAX + 1)]
)
def test_payload_that_is_not_an_array_of_messages_is_rejected(payload: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        unpack(payload)


LAST = at(STAMP_MAX, TERM_MAX)
KEYED_ROW = (NAMESPACE, b"k", ROW)
LAST_ROW = encode_row(Kind.VALUE, b"", None, 0, LAST)
AT_LIMITS: list[Message] = [
    entry_of(VERSION_ZERO, LAST, {Stamp(STAMP_MAX): (NAMESPACE, b"k" * 512, LAST_ROW)}),
    entry_of(at(STAMP_MAX), at(1, term=2), {Stamp(1): KEYED_ROW}),  # stamps fall across terms
    LogEntry(
        at(0),
        at(ENTRY_POSITIONS_MAX),
        tuple((Stamp(stamp + 1), 0) for stamp in range(ENTRY_POSITIONS_MAX)),
        (KEYED_ROW,),
    ),
    StageChunks(
        0, tuple(ChunkId(number.to_bytes(32, "big")) for number in range(CHUNKS_PER_WRITE_MAX))
    ),
    SnapshotPart(0, None, None, (), VERSION_ZERO),
    SnapshotPart(0, (NAMESPACE, b""), (NEXT_NAMESPACE, b""), (KEYED_ROW,), LAST, LAST, LAST),
    SnapshotPart(0, (NAMESPACE, b"j"), (NAMESPACE, b"k"), (KEYED_ROW,), LAST),
    SnapshotRequest(0, (NAMESPACE, b"")),
    Forward(
        0, 0, 0, (Put(NAMESPACE, b"k", bytes(ROW_VALUE_BYTES_MAX), bytes(ROW_METADATA_BYTES_MAX)),)
    ),
    Forward(0, 0, 0, (Put(NAMESPACE, b"k", b"", b"", 0, Condition.VERSION_IS, VERSION),)),
    Forward(0, 0, 0, (DeleteNamespace(NAMESPACE),), Acknowledge.ALL),
    Ack(TERM_MAX, DISK, LAST, (1 << 63) - 1),
    Roster(()),
    Roster((), removed=True),
    Roster((Member(NodeId(b"i" * 16), (1 << 63) - 1, "n1", "", ""),)),
    PullEnd(LAST, PullResult.SERVED),
    ChunkPull(CHUNK, CHUNK_BYTES - 1, CHUNK_PART_BYTES_MIN),
    ChunkPart(CHUNK, CHUNK_BYTES - CHUNK_PART_BYTES, CHUNK_BYTES, bytes(CHUNK_PART_BYTES)),
]


@pytest.mark.parametrize("message", AT_LIMITS)
def test_message_at_its_limits_is_accepted(message: Message) -> None:
    assert unpack(pack([encode_message(message)])) == [message]


INVALID: dict[str, tuple[Message, str]] = {
    "positions that descend": (
        LogEntry(at(0), at(2), ((Stamp(3), 0), (Stamp(2), 0)), (KEYED_ROW,)),
        "do not ascend: 2 after 3",
    ),
    "condition without its version": (
        Forward(1, 1, 1, (Delete(NAMESPACE, b"k", Condition.VERSION_IS),)),
        "condition VERSION_IS contradicts if_version None",
    ),
    "version without its condition": (
        Forward(1, 1, 1, (Put(NAMESPACE, b"k", b"", if_version=VERSION),)),
        "condition ALWAYS contradicts",
    ),
    "chunk pull with a short id": (
        ChunkPull(ChunkId(b"c"), 0, 300),
        "peers would reject this ChunkPull: ChunkPull.chunk",
    ),
    "pull of 0 bytes": (Pull(at(0), 0), "peers would reject this Pull: Pull.bytes_max"),
    "roster that is too long": (
        Roster((Member(NodeId(bytes(16)), 1, "n", *["u" * 512] * 2),) * 300),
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


ACCOUNT = AccountId(bytes(16))
LONG_TITLE = "\U0001f600" * (NAMESPACE_TITLE_CHARS_MAX - 4)
EXPIRES_AT = 1 << 40


def numbered(number: int) -> NamespaceId:
    return NamespaceId((number + 1).to_bytes(16, "big"))


# For each kind of write: a function that returns its operation with a number.
FULL_WRITES: dict[str, Callable[[int], Operation]] = {
    "tiny puts": lambda _: Put(NAMESPACE, b"k", b""),
    "tiny deletes": lambda _: Delete(NAMESPACE, b"k"),
    "tiny conditional puts that expire": lambda _: Put(
        NAMESPACE, b"k", b"", b"", EXPIRES_AT, Condition.VERSION_IS, at(0)
    ),
    "puts whose lengths need long heads": lambda _: Put(NAMESPACE, b"k" * 256, b"v" * 256, b"m"),
    "the largest puts": lambda _: Put(
        NAMESPACE,
        b"k" * KEY_BYTES_MAX,
        bytes(WRITE_BYTES_MAX // 2 - 2_048),
        b"m" * ROW_METADATA_BYTES_MAX,
    ),
    "deletes of long keys": lambda _: Delete(NAMESPACE, b"k" * 512),
    "namespaces with titles of 4-byte characters": lambda number: CreateNamespace(
        numbered(number), ACCOUNT, f"{LONG_TITLE}{number}", "fedramp"
    ),
    "namespaces of many accounts": lambda number: CreateNamespace(
        numbered(number), AccountId(numbered(number)), "\U0001f600" * 100, "fedramp"
    ),
    "deleted namespaces": lambda _: DeleteNamespace(NAMESPACE),
}


def largest_write(make: Callable[[int], Operation]) -> tuple[Operation, ...]:
    """Return as many operations as the limits of a write allow."""
    operations: list[Operation] = []
    size = 0
    for operation in map(make, range(OPS_PER_WRITE_MAX)):
        size += operation_bytes(operation)
        if size > WRITE_BYTES_MAX:
            break
        operations.append(operation)
    return tuple(operations)


@pytest.mark.parametrize("make", FULL_WRITES.values(), ids=FULL_WRITES.keys())
def test_largest_write_fits_into_one_forward(make: Callable[[int], Operation]) -> None:
    forward = Forward((1 << 64) - 1, TERM_MAX, (1 << 63) - 1, largest_write(make))
    assert unpack(pack([encode_message(forward)])) == [forward]


@pytest.mark.slow
@pytest.mark.parametrize("make", FULL_WRITES.values(), ids=FULL_WRITES.keys())
def test_largest_write_fits_into_one_append(make: Callable[[int], Operation]) -> None:
    store = MemoryStore(Identity(ClusterId(bytes(16)), ACCOUNT, NodeId(bytes(16)), "n1"))
    wall_ms = WALL_MS_MAX - 1
    with store.write() as txn:
        write_alone(txn, [CreateNamespace(NAMESPACE, ACCOUNT, "title")], wall_ms)
        # Conditions take no room in an entry.
        write = tuple(
            structs.replace(operation, condition=Condition.ALWAYS)
            if isinstance(operation, Put)
            else operation
            for operation in largest_write(make)
        )
        judged = judge(txn, WriteGroup(TERM_MAX, Tail(txn.position), (write,), wall_ms))
    assert judged.outcomes[0].ending is Ending.ACKED
    (entry,) = judged.entries
    assert len(entry.rows) == len(write)
    assert entry.size() <= sum(map(operation_bytes, write))
    append = Append(TERM_MAX, (1 << 63) - 1, entry.after, entry)
    assert unpack(pack([encode_message(append)])) == [append]


def test_successive_plain_puts_share_a_list() -> None:
    plain = [Put(NAMESPACE, b"%d" % number, b"v") for number in range(4)]
    other = Put(NAMESPACE, b"k", b"v", b"{}")
    message = Forward(1, 1, 5_000, (*plain[:3], other, plain[3]))
    encoded = encode_message(message)
    assert unpack(pack([encoded])) == [message]
    kinds = [operation[0] for operation in cbor2.loads(encoded)[4]]
    assert kinds == [7, 0, 7]


def test_snapshot_part_with_the_largest_row_fits_into_one_message() -> None:
    key = (NEXT_NAMESPACE, b"k" * KEY_BYTES_MAX)
    row = encode_row(Kind.VALUE, bytes(ROW_VALUE_BYTES_MAX), b"m" * ROW_METADATA_BYTES_MAX, 0, LAST)
    part = SnapshotPart((1 << 64) - 1, (NAMESPACE, key[1]), key, ((*key, row),), LAST)
    assert unpack(pack([encode_message(part)])) == [part]


@pytest.mark.parametrize(
    "message",
    [Ping(1 << 20), Pong(1 << 20, 1 << 62), Credit(Lane.DATA, 1 << 20)],
    ids=["ping", "pong", "credit"],
)
def test_credit_and_pings_are_small(message: Any) -> None:
    # An idle node of a cluster with 100 nodes may send at most 1 KB of control messages a second.
    assert len(pack([encode_message(message)])) <= 18
