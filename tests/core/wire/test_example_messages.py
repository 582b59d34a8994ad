"""One example of each kind of message and operation, because random tests may miss a kind."""

import pytest

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.log_entry import LogEntry, Purge, entry_of
from kvp2p.core.data.messages import (
    LANE_OF,
    Ack,
    Append,
    ChunkMissing,
    ChunkPart,
    ChunkPull,
    ChunksStaged,
    Digest,
    DigestRequest,
    Forward,
    ForwardOutcome,
    Heartbeat,
    Lane,
    LaneFragment,
    Member,
    MemberAnswer,
    Message,
    Pull,
    PullEnd,
    PullResult,
    Question,
    ReleaseChunks,
    RequestVote,
    Roster,
    Run,
    SnapshotPart,
    SnapshotRequest,
    StageChunks,
    TailEntry,
    TailPull,
    TimeoutNow,
    Vote,
)
from kvp2p.core.data.operations import (
    JURISDICTIONS,
    Acknowledge,
    Condition,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Ending,
    Operation,
    Outcome,
    Put,
    RenameNamespace,
    UndeleteNamespace,
)
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import AccountId, NodeId, Stamp
from kvp2p.core.wire.mesh_codec import encode_message, pack
from kvp2p.core.wire.mesh_format import Ping
from kvp2p.core.wire.operation_codec import decode_operations, encode_operations
from kvp2p.runtime.ipc.messages import (
    AwaitVersion,
    Hello,
    LocalDecoder,
    LocalEndUpload,
    LocalForceLeader,
    LocalForgetJournal,
    LocalMessage,
    LocalMoveLeader,
    LocalOutcome,
    LocalRejoin,
    LocalRepair,
    LocalStageChunk,
    Query,
    QueryAnswer,
    ReadinessReport,
    RecoverToken,
    Report,
    SetClock,
    SubmitWrite,
    encode_local,
)
from tests.core.wire.examples import CHUNK, DISK, EPOCH, NAMESPACE, ROW, VERSION, at
from tests.simulator.world.network import unpack

ACCOUNT = AccountId(b"a" * 16)
NODE = NodeId(b"m" * 16)
OPERATIONS: list[Operation] = [
    Put(NAMESPACE, b"key", b"value", b'{"a":1}', expires_in=60),
    Delete(NAMESPACE, b"key"),
    Delete(NAMESPACE, b"key", Condition.PRESENT),
    Delete(NAMESPACE, b"key", Condition.VERSION_IS, VERSION),
    CreateNamespace(NAMESPACE, ACCOUNT, "title"),
    CreateNamespace(NAMESPACE, ACCOUNT, "title", JURISDICTIONS[1]),
    RenameNamespace(NAMESPACE, "title"),
    DeleteNamespace(NAMESPACE),
    DeleteNamespace(NAMESPACE, is_undoable=True),
    UndeleteNamespace(NAMESPACE, "other title"),
]
LOCAL_MESSAGES: list[LocalMessage] = [
    Hello("gateway", 7),
    SubmitWrite(1, 2, (OPERATIONS[0],), Acknowledge.ALL),
    LocalStageChunk(1, 2, CHUNK, b"content"),
    LocalEndUpload(2),
    SubmitWrite(1, 2, ()),
    LocalRejoin(1, NODE),
    LocalForgetJournal(1, VERSION),
    LocalRepair(1),
    LocalForceLeader(1),
    LocalMoveLeader(1, NODE),
    RecoverToken(1, b"h" * 32),
    RecoverToken(1, b"h" * 32, is_undone=True),
    AwaitVersion(1, VERSION, 2),
    Report((("requests", 3),)),
    Query(1, "status"),
    LocalOutcome(1, Outcome(Ending.ACKED, version=VERSION)),
    QueryAnswer(1, b"{}"),
    ReadinessReport(False, "it catches up", 5, 6, "there is no leader"),
    SetClock(1, 5),
    SetClock(1, -5),
]
ENTRY = entry_of(at(1), at(3), {Stamp(2): (NAMESPACE, b"j", ROW), Stamp(3): (NAMESPACE, b"k", ROW)})
MESH_MESSAGES: list[Message] = [
    RequestVote(2, at(1), is_pre_vote=True),
    Vote(2, DISK, is_pre_vote=False),
    TimeoutNow(2),
    Heartbeat(2, 3, at(1), is_healthy=True),
    Append(2, 3, at(1), ENTRY),
    Append(2, 3, at(1), LogEntry(at(3), at(3))),
    Ack(2, DISK, at(1), 3, has_room=False, has_gap=True),
    StageChunks(1, (CHUNK,)),
    ChunksStaged(1),
    ReleaseChunks(1),
    TailPull(),
    TailEntry(ENTRY),
    ENTRY,
    LogEntry(at(2), at(3), purge=Purge(at(2), b"e" * 24)),
    Digest(),
    Digest(
        Epoch(EPOCH, (at(1), at(2))),
        at(4),
        at(5),
        at(6),
        at(3),
        b"h" * 16,
        False,
        DISK,
        7,
        NODE,
        True,
        8,
        9,
        route=(NODE,),
        lag_ms=10,
        ackable=at(1),
        clock_term=2,
    ),
    Pull(at(1), 2),
    PullEnd(at(1), PullResult.FORKED),
    SnapshotRequest(1, None, 2),
    SnapshotRequest(
        1, None, 2, tuple(Run((NAMESPACE, key), bytes(16)) for key in (b"a", b"ab", b"b"))
    ),
    SnapshotPart(1, None, None, (), at(2), equal=((None, (NAMESPACE, b"a")),)),
    DigestRequest(),
    SnapshotPart(1, None, None, ENTRY.rows, at(2), at(3), at(1), ((CHUNK, b"content"),)),
    Forward(1, 2, 3, (OPERATIONS[0],), Acknowledge.ALL),
    Forward(1, 2, 3, (), hops=4),
    ForwardOutcome(1, Outcome(Ending.ACKED, version=VERSION)),
    Roster((Member(NODE, 1, "n1", "ws://a:1", ""),), True, EPOCH),
    Question(1, NODE, "status", (NODE,)),
    MemberAnswer(1, b"document"),
    ChunkPull(CHUNK, 1, 256),
    ChunkPart(CHUNK, 1, 9, b"part"),
    ChunkMissing(CHUNK),
    LaneFragment(Lane.DATA, True, b"rest"),
]


@pytest.mark.parametrize("operation", OPERATIONS, ids=lambda operation: type(operation).__name__)
def test_decoded_operation_is_equal(operation: Operation) -> None:
    assert decode_operations(encode_operations((operation,))) == (operation,)


@pytest.mark.parametrize("message", LOCAL_MESSAGES, ids=lambda message: type(message).__name__)
def test_local_message_is_decoded_when_its_last_byte_arrives(message: LocalMessage) -> None:
    decoder = LocalDecoder()
    stream = encode_local([message])
    assert decoder.feed(stream[:-1]) == []
    assert decoder.feed(stream[-1:]) == [message]


def test_every_kind_of_mesh_message_has_an_example() -> None:
    assert {type(message) for message in MESH_MESSAGES} == {*LANE_OF, LaneFragment}


@pytest.mark.parametrize("message", MESH_MESSAGES, ids=lambda message: type(message).__name__)
def test_decoded_mesh_message_is_equal(message: Message) -> None:
    assert unpack(pack([encode_message(message)])) == [message]


def test_mesh_payload_with_a_link_message_is_rejected() -> None:
    with pytest.raises(RemoteProtocolError, match="a Ping is not allowed here"):
        unpack(pack([encode_message(Ping(1))]))


def test_fragment_of_the_control_lane_is_rejected() -> None:
    with pytest.raises(RemoteProtocolError, match="the control lane has no fragments"):
        unpack(pack([encode_message(LaneFragment(Lane.CONTROL, True, b""))]))


def test_operations_that_are_not_an_array_are_rejected() -> None:
    with pytest.raises(RemoteProtocolError, match="must be an array"):
        decode_operations(1)
