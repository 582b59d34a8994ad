"""Messages on the unix socket: encoding, decoding and limits."""

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvp2p.core.data.operations import Delete, DeleteNamespace
from kvp2p.core.errors import LocalProtocolError, RemoteProtocolError
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId
from kvp2p.core.limits import CLOCK_OFFSET_MS_MAX
from kvp2p.runtime.ipc.messages import (
    LOCAL_MESSAGE_BYTES_MAX,
    SOCKET_VERSION,
    Hello,
    LocalDecoder,
    LocalMessage,
    Query,
    QueryAnswer,
    Report,
    encode_local,
)
from tests.core.wire.strategies import local_messages

WRITE = [[3, bytes(16), False, False, ""]]


def packet(value: object) -> bytes:
    body = msgspec.msgpack.encode(value)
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
    assert LocalDecoder().feed(encode_local(received)) == received


def test_several_packets_in_one_piece_are_decoded() -> None:
    first, second = Hello("gateway", 7), Query(1, "status")
    assert LocalDecoder().feed(encode_local([first]) + encode_local([second])) == [first, second]


def test_hello_of_a_later_release_may_have_more_fields() -> None:
    body = msgspec.msgpack.encode([1, "node", 7, SOCKET_VERSION, "7.1.0", {"more": []}])
    assert LocalDecoder().feed(len(body).to_bytes(4, "big") + body) == [
        Hello("node", 7, release="7.1.0")
    ]


def test_no_messages_encode_to_no_bytes() -> None:
    assert encode_local([]) == b""


def test_packet_above_the_limit_is_rejected_when_its_length_arrives() -> None:
    decoder = LocalDecoder()
    assert decoder.feed(b"\x00\x10\x00") == []
    with pytest.raises(RemoteProtocolError, match="1048577 bytes; the limit is 1048576"):
        decoder.feed(b"\x01")


INVALID: dict[str, tuple[Any, str]] = {
    "number as a message": (1, "Expected `array`"),
    "unknown kind": ([99, 1], "Invalid value 99"),
    "field too many": ([8, 1, 2], "at most length"),
    "role as bytes": ([1, b"gateway", 1], "Expected `str`"),
    "write with a number as its operations": ([2, 1, 1, 0, 0, []], "Expected `array`"),
    "write with a boolean as its deadline": ([2, 1, True, WRITE, 0, []], "got `bool`"),
    "write with an unknown acknowledgement": ([2, 1, 1, WRITE, 3, []], "enum value 3"),
    "write with a short token hash": ([2, 1, 1, WRITE, 0, [b"h"]], "must be 32 bytes"),
    "truncated operation": ([2, 1, 1, [WRITE[0][:2]], 0, []], "lacks a field"),
    "invalid operation": ([2, 1, 1, [Delete(SYSTEM_NAMESPACE, b"\0")], 0, []], "reserved for"),
    "short version": ([11, 1, bytes(19), 1], "length >= 20"),
    "counter without a name": ([12, [["", 1]]], "length >= 1"),
    "query with a long name": ([13, 1, "w" * 5281], "length <= 5280"),
    "truncated outcome": ([14, 1, [0, "", ""]], "lacks a field"),
    "chunk with a short id": ([3, 1, 1, bytes(16), b"c"], "length >= 32"),
    "empty chunk": ([3, 1, 1, bytes(32), b""], "length >= 1"),
    "chunk that is too long": ([3, 1, 1, bytes(32), bytes(262_145)], "<= 262144"),
    "move to a node with a short id": ([9, 1, bytes(8)], "length >= 16"),
    "offset of more than a year": ([17, 1, CLOCK_OFFSET_MS_MAX + 1], "Expected `int` <="),
}


@pytest.mark.parametrize(("value", "error"), INVALID.values(), ids=INVALID.keys())
def test_invalid_field_is_rejected(value: object, error: str) -> None:
    with pytest.raises(RemoteProtocolError, match=error):
        LocalDecoder().feed(packet(value))


INVALID_TO_SEND: dict[str, tuple[LocalMessage, str]] = {
    "counter below zero": (Report((("a", -1),)), "Expected `int` >= 0"),
    "answer above the limit of a packet": (
        QueryAnswer(1, bytes(LOCAL_MESSAGE_BYTES_MAX)),
        "the limit is 1048576",
    ),
}


@pytest.mark.parametrize(("message", "error"), INVALID_TO_SEND.values(), ids=INVALID_TO_SEND.keys())
def test_encoding_an_invalid_message_raises_a_local_error(
    message: LocalMessage, error: str
) -> None:
    with pytest.raises(LocalProtocolError, match=error):
        encode_local([message])


def test_operations_have_the_fields_of_the_mesh() -> None:
    (message,) = LocalDecoder().feed(packet([2, 1, 1, WRITE, 0, []]))
    assert message.operations == (DeleteNamespace(NamespaceId(bytes(16))),)


def test_edge_accepts_the_text_of_only_one_token() -> None:
    assert LocalDecoder(is_edge=True).feed(packet([2, 1, 1, WRITE, 0, [b"text"]]))
    with pytest.raises(RemoteProtocolError, match="the limit of an edge is 1"):
        LocalDecoder(is_edge=True).feed(packet([2, 1, 1, WRITE, 0, [b"text"] * 2]))
