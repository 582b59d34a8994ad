"""Messages on the unix socket: encoding, decoding and limits."""

from typing import Any

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvp2p.core.data.operations import DeleteNamespace
from kvp2p.core.errors import LocalProtocolError, RemoteProtocolError
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import CLOCK_OFFSET_MS_MAX, LOCAL_MESSAGE_BYTES_MAX
from kvp2p.server.unix_socket.codec import LocalDecoder, encode_local
from kvp2p.server.unix_socket.messages import (
    Hello,
    LocalMessage,
    Query,
    QueryAnswer,
    Readiness,
    Report,
)
from tests.core.wire.strategies import local_messages

WRITE = [[3, bytes(16)]]


def packet(value: object) -> bytes:
    body = cbor2.dumps(value)
    return len(body).to_bytes(4, "big") + body


@given(st.lists(local_messages, max_size=6), st.integers(1, 64))
def test_messages_are_decoded_from_a_stream_in_pieces_of_any_size(
    sent: list[LocalMessage], piece_bytes: int
) -> None:
    stream = encode_local(sent)
    decoder = LocalDecoder()
    received: list[LocalMessage] = []
    for at in range(0, len(stream), piece_bytes):
        received += decoder.feed(stream[at : at + piece_bytes])
    assert received == sent
    assert encode_local(received) == stream


@given(st.lists(local_messages, min_size=1, max_size=4), st.data())
def test_damaged_stream_is_rejected_or_is_another_valid_stream(
    sent: list[LocalMessage], data: st.DataObject
) -> None:
    stream = bytearray(encode_local(sent))
    stream[data.draw(st.integers(0, len(stream) - 1))] = data.draw(st.integers(0, 255))
    decoder = LocalDecoder()
    try:
        received = decoder.feed(bytes(stream))
    except RemoteProtocolError:
        return
    whole = encode_local(received)
    assert not whole or stream[4 : len(whole)] == whole[4:]


def test_several_packets_in_one_piece_are_decoded() -> None:
    first, second = Hello("gateway", 7), Query(1, "status")
    assert LocalDecoder().feed(encode_local([first]) + encode_local([second])) == [first, second]


def test_many_messages_are_split_into_several_packets() -> None:
    sent = [QueryAnswer(number, bytes(300_000)) for number in range(7)]
    stream = encode_local(sent)
    assert int.from_bytes(stream[:4], "big") <= LOCAL_MESSAGE_BYTES_MAX
    assert LocalDecoder().feed(stream) == sent


def test_no_messages_encode_to_no_bytes() -> None:
    assert encode_local([]) == b""


def test_packet_above_the_limit_is_rejected_when_its_length_arrives() -> None:
    decoder = LocalDecoder()
    assert decoder.feed(b"\x00\x10\x00") == []
    with pytest.raises(RemoteProtocolError, match="1048577 bytes; the limit is 1048576"):
        decoder.feed(b"\x01")


INVALID: dict[str, tuple[Any, str]] = {
    "number as a packet": (1, "a packet must be an array"),
    "packet without messages": ([], "a packet must be an array of 1"),
    "unknown number": ([[99, 1]], "unknown kind"),
    "True as the number": ([[True, "gateway", 1]], "unknown kind"),
    "array as the number": ([[[], 1]], "unknown kind"),
    "role as bytes": ([[1, b"gateway", 1]], "role must be"),
    "process id of 33 bits": ([[1, "gateway", 1 << 32]], "process_id must be"),
    "write with a number as its operations": ([[2, 1, 1, 0, 0, []]], "operations must be"),
    "write with a boolean as its deadline": ([[2, 1, True, WRITE, 0, []]], "deadline_ns must be"),
    "write with an unknown acknowledgement": ([[2, 1, 1, WRITE, 3, []]], "acknowledge must be"),
    "short version": ([[3, 1, bytes(19), 1]], "version must be 20 bytes"),
    "wait with text as its deadline": ([[3, 1, bytes(20), "1"]], "deadline_ns must be"),
    "counter without its value": ([[4, ["a"]]], "pairs"),
    "counter without a name": ([[4, ["", 1]]], "name must be"),
    "counter with bytes as its value": ([[4, ["a", b""]]], "value must be"),
    "query with a long name": ([[5, 1, "w" * 65]], "what must be"),
    "truncated outcome": ([[6, 1, [0, "", ""]]], "an Outcome must be"),
    "answer as text": ([[7, 1, "{}"]], "body must be"),
    "number as readiness": ([[8, 1, "", 0, 0, ""]], "ready must be"),
    "readiness with a clock of 64 bits": (
        [[8, True, "", 1 << 63, 0, ""]],
        "clock_ahead_ms must be",
    ),
    "chunk with a short id": ([[9, 1, 1, bytes(16), b"c"]], "chunk must be 32 bytes"),
    "empty chunk": ([[9, 1, 1, bytes(32), b""]], "content must be 1 to 262144"),
    "chunk that is too long": (
        [[9, 1, 1, bytes(32), bytes(262_145)]],
        "content must be 1 to 262144",
    ),
    "upload without a number": ([[10, None]], "upload must be"),
    "move to a node with a short id": ([[13, 1, bytes(8)]], "successor must be 16 bytes"),
    "rejoin of a peer with a short id": ([[11, 1, bytes(8)]], "peer must be 16 bytes"),
    "journal with a short version": ([[15, 1, bytes(19)]], "upto must be 20 bytes"),
    "offset without a sign": ([[20, 1, 0, 5]], "behind must be"),
    "offset of zero with a sign": ([[20, 1, True, 0]], "milliseconds must be a number from 1"),
    "offset of more than a year": (
        [[20, 1, False, CLOCK_OFFSET_MS_MAX + 1]],
        "milliseconds must be a number from 0",
    ),
}


@pytest.mark.parametrize(("value", "error"), INVALID.values(), ids=INVALID.keys())
def test_invalid_field_is_rejected_with_its_name(value: object, error: str) -> None:
    with pytest.raises(RemoteProtocolError, match=error):
        LocalDecoder().feed(packet(value))


INVALID_TO_SEND: dict[str, tuple[LocalMessage, str]] = {
    "counter below zero": (Report((("a", -1),)), "value must be"),
    "answer above the limit of a packet": (
        QueryAnswer(1, bytes(LOCAL_MESSAGE_BYTES_MAX)),
        "the limit is 1048571",
    ),
}


@pytest.mark.parametrize(("message", "error"), INVALID_TO_SEND.values(), ids=INVALID_TO_SEND.keys())
def test_encoding_an_invalid_message_raises_a_local_error(
    message: LocalMessage, error: str
) -> None:
    with pytest.raises(LocalProtocolError, match=error):
        encode_local([message])


def test_long_reason_is_cut() -> None:
    assert LocalDecoder().feed(encode_local([Readiness(False, "x" * 2_000)])) == [
        Readiness(False, "x" * 1_024)
    ]


def test_operations_have_the_format_of_the_mesh() -> None:
    (message,) = LocalDecoder().feed(packet([[2, 1, 1, WRITE, 0, []]]))
    assert message.operations == (DeleteNamespace(NamespaceId(bytes(16))),)  # type: ignore[union-attr]
