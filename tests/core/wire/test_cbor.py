"""The subset of CBOR: each value has one encoding, and all other bytes are rejected."""

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.wire.cbor import CBOR_DEPTH_MAX, CborValue, array_head, decode, encode

BYTES_MAX = 1 << 20

values: st.SearchStrategy[CborValue] = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(0, (1 << 64) - 1)
    | st.binary(max_size=300)
    | st.text(max_size=100),
    lambda inner: st.lists(inner, max_size=12),
    max_leaves=20,
)


def depth(value: CborValue) -> int:
    return 1 + max(map(depth, value), default=0) if isinstance(value, list) else 0


@pytest.mark.slow
@given(values)
def test_decoded_value_is_equal_unless_it_is_nested_too_deep(value: CborValue) -> None:
    data = encode(value)
    if depth(value) <= CBOR_DEPTH_MAX:
        assert decode(data, BYTES_MAX) == value
    else:
        with pytest.raises(RemoteProtocolError, match="nested"):
            decode(data, BYTES_MAX)


# Valid heads in a random order test more of the decoder than random bytes.
shuffled_cbor = st.lists(
    st.sampled_from([bytes((byte,)) for byte in range(256)])
    | st.integers(0, 1 << 70).map(cbor2.dumps)
    | st.binary(max_size=30).map(cbor2.dumps)
    | st.text(max_size=30).map(cbor2.dumps),
    max_size=20,
).map(b"".join)


@pytest.mark.slow
@given(st.binary(max_size=200) | shuffled_cbor | shuffled_cbor.map(lambda data: b"\x83" + data))
def test_arbitrary_bytes_are_rejected_or_encode_to_the_same_bytes(data: bytes) -> None:
    try:
        value = decode(data, BYTES_MAX)
    except RemoteProtocolError:
        return
    assert encode(value) == data


INVALID = {
    "empty": (b"", "ends inside"),
    "two items": (b"\x01\x02", "1 bytes follow"),
    "number cut off": (b"\x19\x01", "ends inside"),
    "number without its bytes": (b"\x1b", "ends inside"),
    "string cut off": (b"\x45abc", "ends inside"),
    "string cut off inside an array": (b"\x82\x45abc", "ends inside"),
    "array cut off": (b"\x82\x01", "ends inside"),
    "array of more items than bytes": (b"\x9b\x00\x00\x00\x01\x00\x00\x00\x00\x00", "ends inside"),
    "number 23 in two bytes": (b"\x18\x17", "shortest form"),
    "number 255 in three bytes": (b"\x19\x00\xff", "shortest form"),
    "number 65535 in five bytes": (b"\x1a\x00\x00\xff\xff", "shortest form"),
    "number 2**32-1 in nine bytes": (b"\x1b\x00\x00\x00\x00\xff\xff\xff\xff", "shortest form"),
    "string with a long length": (b"\x58\x01a", "shortest form"),
    "array with a long length": (b"\x98\x01\x00", "shortest form"),
    "indefinite byte string": (b"\x5f\x41a\xff", "indefinite"),
    "indefinite text": (b"\x7f\x61a\xff", "indefinite"),
    "indefinite array": (b"\x9f\x01\xff", "indefinite"),
    "reserved argument": (b"\x1c", "reserved"),
    "negative": (b"\x20", "a negative number"),
    "long negative": (b"\x3b" + bytes(8), "a negative number"),
    "empty map": (b"\xa0", "a map"),
    "indefinite map": (b"\xbf\xff", "a map"),
    "date": (b"\xc1\x00", "a tag"),
    "big number": (b"\xc2\x49\x01" + bytes(8), "a tag"),
    "regular expression": (b"\xd8\x23\x61a", "a tag"),
    "cyclic reference": (b"\xd8\x1c\x81\xd8\x1d\x00", "a tag"),
    "half float": (b"\xf9\x00\x00", "a float"),
    "double float": (b"\xfb" + bytes(8), "a float"),
    "undefined": (b"\xf7", "a float or an unknown simple value"),
    "simple value": (b"\xf8\x20", "a float or an unknown simple value"),
    "break": (b"\xff", "a float or an unknown simple value"),
    "text with invalid UTF-8": (b"\x62\xc3\x28", "not valid CBOR"),
    "text with a surrogate": (b"\x63\xed\xa0\x80", "not valid CBOR"),
    "nine nested arrays": (b"\x81" * 9 + b"\x00", "nested more than 8"),
    "a hundred thousand nested arrays": (b"\x81" * 100_000 + b"\x00", "nested more than 8"),
}


@pytest.mark.parametrize(("data", "error"), INVALID.values(), ids=INVALID.keys())
def test_invalid_encoding_is_rejected_with_the_reason(data: bytes, error: str) -> None:
    with pytest.raises(RemoteProtocolError, match=error):
        decode(data, BYTES_MAX)


def test_payload_above_the_limit_is_rejected() -> None:
    assert decode(b"\x42ab", 3) == b"ab"
    with pytest.raises(RemoteProtocolError, match="3 bytes; the limit is 2"):
        decode(b"\x42ab", 2)


@pytest.mark.parametrize("count", [0, 1, 23, 24, 255, 256, 65_535, 65_536])
def test_array_head_is_equal_to_that_of_cbor2(count: int) -> None:
    assert array_head(count) + b"\x00" * count == cbor2.dumps([0] * count)


def test_eight_nested_arrays_are_allowed() -> None:
    assert depth(decode(b"\x81" * 8 + b"\x00", BYTES_MAX)) == 8


@pytest.mark.parametrize("number", [0, 23, 24, (1 << 32) - 1])
def test_number_in_eight_bytes_is_rejected_if_fewer_would_do(number: int) -> None:
    with pytest.raises(RemoteProtocolError, match="shortest form"):
        decode(b"\x1b" + number.to_bytes(8, "big"), 9)
