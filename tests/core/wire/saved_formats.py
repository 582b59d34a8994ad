"""The formats of messages, and the file with their saved bytes."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, get_args

from kvp2p.core.data import outbox
from kvp2p.core.data.messages import Message
from kvp2p.core.data.operations import Operation
from kvp2p.core.edges import messages as edges
from kvp2p.core.edges.signatures import SIGNATURE_BYTES
from kvp2p.core.limits import HANDSHAKE_BYTES_MAX
from kvp2p.core.wire.mesh_codec import encode_message, pack, unpack_link
from kvp2p.core.wire.mesh_format import LinkMessage
from kvp2p.net.join_messages import JOIN_CODEC, JoinMessage
from kvp2p.net.members.handshake import HANDSHAKE_CODEC, HandshakeMessage
from kvp2p.runtime.ipc.messages import LocalDecoder, LocalMessage, encode_local


class Format(NamedTuple):
    kinds: tuple[type, ...]
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], object]


def signed(kind: type) -> Format:
    return Format(
        (kind,),
        edges.encode_body,
        lambda body: edges.decode_signed(bytes(SIGNATURE_BYTES) + body, kind),
    )


FORMATS = {
    "mesh": Format(
        get_args(Message | LinkMessage | Operation),
        encode_message,
        lambda data: unpack_link(pack([data]))[0],
    ),
    "socket": Format(
        get_args(LocalMessage),
        lambda message: encode_local([message]),
        lambda data: LocalDecoder().feed(data)[0],
    ),
    "handshake": Format(
        get_args(HandshakeMessage),
        HANDSHAKE_CODEC.encode,
        partial(HANDSHAKE_CODEC.decode, bytes_max=HANDSHAKE_BYTES_MAX),
    ),
    "join": Format(
        get_args(JoinMessage),
        JOIN_CODEC.encode,
        partial(JOIN_CODEC.decode, bytes_max=HANDSHAKE_BYTES_MAX),
    ),
    "edge": Format(get_args(edges.EdgeFrame), edges.encode, edges.decode_frame),
    "delta": signed(edges.Delta),
    "range": signed(edges.RangeDelta),
    "certificate": signed(edges.EdgeCertificate),
    "report": signed(edges.EdgeReport),
    "outbox": Format((outbox.OutboxEntry,), outbox.encode_stored, outbox.decode_entry),
    "applied": Format((outbox.AppliedRun,), outbox.encode_stored, outbox.decode_run),
}


def saved(protocol: str) -> dict[bytes, str]:
    lines = Path(__file__).with_name("saved_messages.txt").read_text().splitlines()
    columns = (line.split(" ", 2) for line in lines)
    return {bytes.fromhex(data): meaning for name, data, meaning in columns if name == protocol}
