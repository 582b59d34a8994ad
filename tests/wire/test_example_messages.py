"""One example of each kind of message and operation, because random tests may miss a kind."""

import pytest

from kvp2p.core.data.messages import ChunkMissing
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
)
from kvp2p.errors import RemoteProtocolError
from kvp2p.ids import AccountId, NodeId
from kvp2p.wire.link_messages import Ping
from kvp2p.wire.local_codec import LocalDecoder, encode_local
from kvp2p.wire.local_messages import (
    AwaitVersion,
    CloseIssuer,
    EndUpload,
    ForceLeader,
    Hello,
    LocalMessage,
    LocalOutcome,
    MoveLeader,
    Query,
    QueryAnswer,
    Readiness,
    RecoverToken,
    Report,
    SetClock,
    StageChunk,
    SubmitWrite,
)
from kvp2p.wire.mesh_decoder import unpack
from kvp2p.wire.mesh_encoder import encode_message, pack
from kvp2p.wire.operation_codec import decode_operations, encode_operations
from tests.wire.examples import CHUNK, ISSUER, NAMESPACE, VERSION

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
]
LOCAL_MESSAGES: list[LocalMessage] = [
    Hello("gateway", 7),
    SubmitWrite(1, 2, (OPERATIONS[0],), Acknowledge.ALL),
    StageChunk(1, 2, CHUNK, b"content"),
    EndUpload(2),
    CloseIssuer(1, ISSUER),
    ForceLeader(1),
    MoveLeader(1, NODE),
    RecoverToken(1, b"h" * 32),
    RecoverToken(1, b"h" * 32, is_undone=True),
    AwaitVersion(1, VERSION, 2),
    Report((("requests", 3),)),
    Query(1, "status"),
    LocalOutcome(1, Outcome(Ending.ACKED, version=VERSION)),
    QueryAnswer(1, b"{}"),
    Readiness(False, "it catches up", 5, 6, "there is no leader"),
    SetClock(1, 5),
    SetClock(1, -5),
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


def test_decoded_mesh_message_is_equal() -> None:
    message = ChunkMissing(CHUNK)
    assert unpack(pack([encode_message(message)])) == [message]


def test_mesh_payload_with_a_link_message_is_rejected() -> None:
    with pytest.raises(RemoteProtocolError, match="a Ping is not allowed here"):
        unpack(pack([encode_message(Ping(1))]))
