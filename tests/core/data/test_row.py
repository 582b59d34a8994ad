"""Rows: their kind, and which of two rows of a key stays."""

import pytest

from kvp2p.core.data.row import (
    ChunkList,
    Kind,
    ValueObject,
    chunk_id,
    decode_headers,
    encode_object,
    encode_row,
    has_same_content,
    join_metadata,
    row_header_lines,
    split_metadata,
)
from kvp2p.core.ids import FIRST_EPOCH, LAST_POSITION, VERSION_ZERO, Stamp, make_version
from kvp2p.core.state.last_writer_wins import join_rows

OLDER, NEWER = (
    encode_row(Kind.VALUE, b"value", None, 0, make_version(1, Stamp(stamp), FIRST_EPOCH))
    for stamp in (1, 2)
)


def test_row_has_the_kind_that_was_encoded() -> None:
    assert OLDER[0] == Kind.VALUE


def test_row_with_the_greater_version_stays() -> None:
    assert join_rows(None, OLDER) == OLDER
    assert join_rows(OLDER, NEWER) == join_rows(NEWER, OLDER) == NEWER


@pytest.mark.parametrize("custom", [None, b'"a\\nb"'])
def test_metadata_keeps_the_json_of_the_client_apart_from_the_headers(custom: bytes | None) -> None:
    lines = b"Cache-Control: a: b\r\nContent-Type: text/css\r\n"
    assert join_metadata(custom, b"") == custom
    assert split_metadata(join_metadata(custom, lines)) == (custom, lines)
    assert decode_headers(lines) == {"cache-control": "a: b", "content-type": "text/css"}
    row = encode_row(Kind.VALUE, b"a\nvalue", join_metadata(custom, lines), 0, VERSION_ZERO)
    assert row_header_lines(row) == lines


def test_content_of_a_row_does_not_depend_on_its_version_or_its_storage() -> None:
    stored = ValueObject(ChunkList(3, 3, (chunk_id(b"tea"),)), FIRST_EPOCH, bytes(16), bytes(32))
    for kind, body in ((Kind.VALUE, b"tea"), (Kind.OBJECT, encode_object(stored))):
        row = encode_row(kind, body, b"1", 7, LAST_POSITION)
        assert has_same_content(row, encode_row(Kind.VALUE, b"tea", b"1", 7, VERSION_ZERO))
        assert not has_same_content(row, encode_row(Kind.VALUE, b"pea", b"1", 7, VERSION_ZERO))
        assert not has_same_content(row, encode_row(Kind.VALUE, b"tea", b"2", 7, VERSION_ZERO))
        assert not has_same_content(row, encode_row(Kind.VALUE, b"tea", b"1", 8, VERSION_ZERO))
