"""Encodes and decodes the messages between members.

Keeps true
* No payload exceeds the size limit, so a peer cannot fill the memory with one [I9].
* A payload is decoded completely or rejected completely, with RemoteProtocolError.
* A decoded message encodes to the same bytes again.
* A peer accepts every message that is encoded here. A message that it would reject raises
  LocalProtocolError.
"""

from collections.abc import Sequence
from typing import Final

from kvp2p.core.data import messages
from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Ack, Append, Forward, ForwardOutcome, Heartbeat, Message
from kvp2p.core.errors import LocalProtocolError, RemoteProtocolError
from kvp2p.core.limits import MESH_MESSAGE_BYTES_MAX
from kvp2p.core.wire.array_codec import ArrayCodec
from kvp2p.core.wire.cbor import array_head, decode, encode
from kvp2p.core.wire.mesh_format import ELEMENT_BYTES_MAX, LinkMessage
from kvp2p.core.wire.operation_codec import WRITE_PACKERS

_CODEC: Final = ArrayCodec[Message | LinkMessage](Message | LinkMessage, "a message", WRITE_PACKERS)

# Messages that are not checked here, because their contents were checked before: rows by the store,
# writes and outcomes when they arrived. These messages are so frequent that a second check took a
# quarter of a busy node's processor time.
_CHECKED_BEFORE: Final = frozenset(
    (
        Append,
        Ack,
        Heartbeat,
        LogEntry,
        messages.SnapshotPart,
        Forward,
        ForwardOutcome,
        messages.ChunkPart,
        messages.LaneFragment,
    )
)


def encode_message(message: Message | LinkMessage) -> bytes:
    """Encode one message. `pack` joins encoded messages.

    Raises LocalProtocolError when the message is too large or a peer would reject it.
    """
    if type(message) is ForwardOutcome:
        message = ForwardOutcome(message.request, message.outcome.shortened())
    array = _CODEC.to_array(message)
    element = encode(array)
    if len(element) > ELEMENT_BYTES_MAX:
        raise LocalProtocolError(
            f"an encoded {type(message).__name__} has {len(element)} bytes; "
            f"the limit is {ELEMENT_BYTES_MAX}"
        )
    if type(message) not in _CHECKED_BEFORE:
        try:
            _CODEC.from_array(array).check()
        except RemoteProtocolError as error:
            raise LocalProtocolError(
                f"peers would reject this {type(message).__name__}: {error}"
            ) from error
    return element


def pack(elements: Sequence[bytes]) -> bytes:
    """Join encoded messages into the payload of one websocket message."""
    return array_head(len(elements)) + b"".join(elements)


def unpack_link(payload: bytes) -> list[Message | LinkMessage]:
    """Decode a payload, which may contain link messages. Raises RemoteProtocolError."""
    arrays = decode(payload, MESH_MESSAGE_BYTES_MAX)
    if type(arrays) is not list or not arrays:
        raise RemoteProtocolError("a payload must be an array of one or more messages")
    received = []
    for array in arrays:
        message = _CODEC.from_array(array)
        message.check()
        received.append(message)
    return received
