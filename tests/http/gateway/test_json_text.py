"""Strict JSON, and its limits."""

import json
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvp2p.core.limits import BULK_GET_JSON_LEVELS_MAX
from kvp2p.schema.validation.json_text import JsonCheck, encode_metadata, strict_json

VALID = (
    b"0",
    b' {"a": [1.5e3, null, true]} ',
    b'""',
    b'"\\ud800"',
    b'"\\\\ud800"',
    b'"\\ud83e\\udd13"',
    '"é"'.encode(),
)
INVALID = (
    b"",
    b"NaN",
    b"01",
    b"[1,]",
    b'{"a" 1}',
    b'"\\x"',
    b'"\x01"',
    b"1 2",
    b'"',
    b'"\\ud8"',
    b"\xef\xbb\xbf1",
    b"'a'",
)
# About the deepest JSON that CPython 3.11, 3.12 and 3.13 can parse
LEVELS_MAX = (1_000, 1_500, 10_000)
DEEP = 2 * max(LEVELS_MAX)


def is_json(text: bytes, piece_bytes: int = 32_768) -> bool:
    check = JsonCheck()
    try:
        for at in range(0, len(text), piece_bytes):
            check.feed(text[at : at + piece_bytes])
        check.finish()
    except ValueError:
        return False
    return True


DOCUMENTS = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False)
    | st.text('"\\[,ud\né\ud800'),
    lambda inner: st.lists(inner) | st.dictionaries(st.text('"{:', max_size=2), inner),
    max_leaves=12,
)


@given(DOCUMENTS, st.integers(0, 200), st.integers(0, 2), st.text('[]{},:"\\ u0e.-', max_size=2))
def test_check_in_pieces_agrees_with_the_parser_wherever_the_text_is_cut(
    document: object, at: int, removed: int, inserted: str
) -> None:
    whole = json.dumps(document).encode()
    at %= len(whole)
    for text in (whole, whole[:at] + inserted.encode() + whole[at + removed :]):
        try:
            strict_json(text)
        except ValueError:
            is_valid = False
        else:
            is_valid = True
        assert {is_json(text, size) for size in (1, 2, 3, 7, 1_000)} == {is_valid}


@pytest.mark.parametrize("text", VALID)
def test_valid_json_is_accepted_by_both_checks(text: bytes) -> None:
    assert is_json(text)
    assert strict_json(text) == json.loads(text)


@pytest.mark.parametrize("text", INVALID)
def test_invalid_json_is_rejected_by_both_checks(text: bytes) -> None:
    assert not is_json(text)
    with pytest.raises(ValueError, match=r".+"):
        strict_json(text)


@pytest.mark.parametrize(
    ("inner", "is_valid"),
    [
        (b"", True),
        (b'{"a]": "\\"["}, [[]], 1', True),
        (b"[" * 600 + b"0" + b"]" * 600 + b", []", True),
        (b"1 []", False),
        (b"[" * 600 + b"}" * 600, False),
        (b"[", False),
        (b"]", False),
        (b'"', False),
        (b"[" * BULK_GET_JSON_LEVELS_MAX + b"]" * BULK_GET_JSON_LEVELS_MAX, False),
    ],
    ids=lambda value: repr(value)[:20],
)
@pytest.mark.parametrize(("begin", "end"), [(b"[", b"]"), (b'{"a":[', b"]}")])
def test_deeply_nested_json_is_checked(
    begin: bytes, end: bytes, inner: bytes, is_valid: bool
) -> None:
    assert is_json(begin * DEEP + inner + end * DEEP) is is_valid


def test_parser_rejects_more_levels_than_the_stack_holds() -> None:
    levels = 5_000_000  # CPython 3.14 uses all of the stack
    with pytest.raises(ValueError, match="nested too deeply"):
        strict_json(b"[" * levels + b"]" * levels)


@pytest.mark.long
def test_deeply_nested_metadata_raises_only_value_error() -> None:
    for depth in (limit + offset for limit in LEVELS_MAX for offset in range(-100, 100)):
        text = b"[" * depth + b"]" * depth
        try:
            value = strict_json(text)
        except ValueError:
            continue
        with suppress(ValueError):
            assert encode_metadata(value) == text


def test_json_with_too_many_parts_is_rejected() -> None:
    assert strict_json(b'["[,{\\",",2,[3]]', 6) == ['[,{",', 2, [3]]
    with pytest.raises(ValueError, match="more than 4 parts"):
        strict_json(b'["[,{\\",",2,[3]]', 4)
