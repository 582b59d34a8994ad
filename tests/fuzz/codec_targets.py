"""The targets `mesh`, `local` and `cbor`. `mesh` decodes bytes from a peer, `local` decodes bytes
from another process of the same node, and `cbor` decodes single CBOR items.

A codec must return values or raise RemoteProtocolError. The returned values must encode to the same
bytes again, or for `local` to the same messages.
"""

import cbor2

from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.limits import MESH_MESSAGE_BYTES_MAX
from kvp2p.core.wire.cbor import decode, encode
from kvp2p.core.wire.mesh_codec import encode_message, pack, unpack_link
from kvp2p.runtime.ipc.messages import LocalDecoder, encode_local
from tests.fuzz.member_target import run_seed

_CASES = 12  # the first inputs are the messages of this many `member` cases


def feed_mesh(data: bytes) -> None:
    """Decode the payload of a mesh message."""
    try:
        messages = unpack_link(data)
    except RemoteProtocolError:
        return
    assert pack([encode_message(message) for message in messages]) == data, (
        "a decoded message encodes to other bytes"
    )


def feed_cbor(data: bytes) -> None:
    """Decode a CBOR item. The decoder of the package cbor2 must return the same value."""
    try:
        value = decode(data, MESH_MESSAGE_BYTES_MAX)
    except RemoteProtocolError:
        return
    assert encode(value) == data, "a decoded item encodes to other bytes"
    assert cbor2.loads(data) == value, "cbor2 returns another value"


def feed_local(data: bytes) -> None:
    """Decode a stream in one piece, and again in two. The first byte of `data` is the length of the
    first piece, and the rest is the stream.
    """
    cut = data[0] if data else 0
    stream = data[1:]
    decoder = LocalDecoder()
    try:
        messages = LocalDecoder().feed(stream)
    except RemoteProtocolError:
        messages = None
    try:
        in_pieces = decoder.feed(stream[:cut]) + decoder.feed(stream[cut:])
    except RemoteProtocolError:
        in_pieces = None
    assert messages == in_pieces, "a stream that is split gives other messages"
    if messages:  # MessagePack has several encodings for one value
        assert LocalDecoder().feed(encode_local(messages)) == messages, "a message has changed"


def seeds(target: str) -> list[bytes]:
    """Return valid inputs to begin with: the messages of a few cases of the target `member`."""
    word = "local" if target == "local" else "hear"
    steps = [step for seed in range(_CASES) for step in run_seed(seed)[0][1:] if step[0] == word]
    prefix = b"\x10" if target == "local" else b""
    return [prefix + bytes.fromhex(step[-1]) for step in steps]
