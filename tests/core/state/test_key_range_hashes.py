"""Runs cover all rows once, within the limits of a request, and their hashes miss no change."""

from collections.abc import Iterator
from itertools import count, islice

import pytest

from kvp2p.core.data.log_entry import KeyedRow
from kvp2p.core.data.messages import Run
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import RUN_BYTES_MAX, RUN_ROWS_MAX, RUNS_MAX
from kvp2p.core.state.key_range_hashes import hash_runs, run_digest

SHOP, TILL = NamespaceId(b"s" * 16), NamespaceId(b"t" * 16)


def endless_rows(row_bytes: int = 60) -> Iterator[KeyedRow]:
    return ((SHOP, b"%08d" % number, bytes(row_bytes)) for number in count())


def test_no_rows_make_no_runs() -> None:
    assert hash_runs([]) == ()


@pytest.mark.parametrize(
    ("row_bytes", "per_run"), [(60, RUN_ROWS_MAX), (RUN_BYTES_MAX // 4, 4), (RUN_BYTES_MAX * 2, 1)]
)
def test_run_ends_at_the_limit_of_rows_or_bytes_or_with_the_last_row(
    row_bytes: int, per_run: int
) -> None:
    rows = list(islice(endless_rows(row_bytes), 2 * per_run + 1))
    cut = (rows[:per_run], rows[per_run:-1], rows[-1:])
    assert hash_runs(rows) == tuple(Run(run[-1][:2], run_digest(run)) for run in cut)


def test_rows_beyond_the_last_run_of_a_request_are_not_read() -> None:
    rows = endless_rows()
    runs = hash_runs(rows)
    assert len(runs) == RUNS_MAX
    assert int(next(rows)[1]) == int(runs[-1].upto[1]) + 1 == RUNS_MAX * RUN_ROWS_MAX


def test_digest_depends_on_each_field_and_on_where_it_ends() -> None:
    row = bytes(range(100))
    variants: list[list[KeyedRow]] = [
        [],
        [(SHOP, b"ab", row)],
        [(TILL, b"ab", row)],
        [(SHOP, b"ac", row)],
        [(SHOP, b"a", b"b" + row)],
        [(SHOP, b"ab", row), (SHOP, b"c", row)],
        [(SHOP, b"ab", row + SHOP + b"c" + row)],
        *([(SHOP, b"ab", row[:at] + b"\xff" + row[at + 1 :])] for at in range(len(row))),
    ]
    digests = {run_digest(rows) for rows in variants}
    assert len(digests) == len(variants)
    assert {len(digest) for digest in digests} == {16}
