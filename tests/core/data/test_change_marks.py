"""Which readers and writers a mark concerns."""

import pytest

from kvp2p.core.change_marks import concerns, is_mark, may_read, may_write

HASH = b"0123456789abcdef"


def mark_in(scope: bytes) -> bytes:
    return b".kvp2p/import/in/%b.%b" % (scope, HASH)


def test_mark_concerns_the_readers_whose_keys_overlap_its_scope() -> None:
    prefixes = (b"", b"app/", b"app/a/", b"app/a/b", b"app/b", b"other/")
    assert [concerns(mark_in(b"app/a/"), each) for each in prefixes] == [1, 1, 1, 1, 0, 0]
    for mark in (b".kvp2p/rollout", b".kvp2p/import/" + HASH):
        assert is_mark(mark)
        assert all(concerns(mark, prefix) for prefix in prefixes)
    assert not is_mark(b".kvp2p/saved/" + HASH)


@pytest.mark.parametrize(
    ("key", "is_allowed"),
    [
        (b"a.0/key", True),
        (mark_in(b"a.0"), True),
        (mark_in(b"a.0/\nmore"), True),
        (mark_in(b"a"), False),  # its name goes on as the prefix does, but it concerns more keys
        (mark_in(b"b"), False),
        (b".kvp2p/import/in/a.0/without-hash", False),
        (b".kvp2p/import/" + HASH, False),
        (b".kvp2p/rollout", False),
    ],
)
def test_prefix_allows_only_the_marks_within_it(key: bytes, is_allowed: bool) -> None:
    assert may_write((b"a.0",), key) == is_allowed


def test_prefix_allows_a_list_of_the_marks_within_it() -> None:
    lists = (b"app/", b".kvp2p/import/in/app/", b".kvp2p/import/in/", b".kvp2p/import/in/b")
    assert [may_read((b"app/",), prefix) for prefix in lists] == [True, True, False, False]
