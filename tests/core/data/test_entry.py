"""Rows: their kind, and which of two rows of a key stays."""

from kvp2p.core.data.entry import Kind, encode_row, join_rows
from kvp2p.core.ids import FIRST_EPOCH, Stamp, make_version

OLDER, NEWER = (
    encode_row(Kind.VALUE, b"value", None, 0, make_version(1, Stamp(stamp), FIRST_EPOCH))
    for stamp in (1, 2)
)


def test_row_has_the_kind_that_was_encoded() -> None:
    assert OLDER[0] == Kind.VALUE


def test_row_with_the_greater_version_stays() -> None:
    assert join_rows(None, OLDER) == OLDER
    assert join_rows(OLDER, NEWER) == join_rows(NEWER, OLDER) == NEWER
