"""Properties of values: joins, version vectors, the hybrid clock, rows, operations and settings."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvp2p.core.data.entry import (
    FLAG_METADATA,
    FLAG_METADATA_ASCII,
    ROW_HEAD_BYTES,
    Kind,
    check_row,
    decode_row,
    encode_row,
    is_tombstone,
    is_value,
    join_rows,
    row_checksum_holds,
    row_expires_at,
    row_kind,
    row_version,
)
from kvp2p.core.data.hybrid_clock import HybridClock, stamp_wall_ms
from kvp2p.core.data.operations import (
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Put,
    RenameNamespace,
    operation_bytes,
)
from kvp2p.core.data.vector import EMPTY_VECTOR, VersionVector
from kvp2p.core.machine.settings import ReplicaSettings
from kvp2p.errors import ConfigError, RemoteProtocolError
from kvp2p.ids import Issuer, Stamp, Version, make_version, version_issuer, version_term
from kvp2p.limits import (
    KEY_BYTES_MAX,
    METADATA_BYTES_MAX,
    ROW_VALUE_BYTES_MAX,
    STAMP_MAX,
    STAMP_OBSERVED_MAX,
    VECTOR_ISSUERS_MAX,
)
from tests.core.harness import ACCOUNT, SPACE, value_row, vector

issuers = st.sampled_from([Issuer(bytes([n]) * 8) for n in range(1, 5)])
stamps = st.integers(1, 5).map(Stamp)
versions = st.builds(make_version, st.integers(0, 3), stamps, issuers)
# These are versions in which each issuer has only one term, as in a real cluster.
issued = st.builds(
    lambda stamp, issuer: make_version(issuer[0] % 3, stamp, issuer), stamps, issuers
)
vectors = st.builds(VersionVector, st.lists(issued), st.one_of(issued, versions))
every_version = [
    make_version(term, Stamp(stamp), Issuer(bytes([n]) * 8))
    for term in range(5)
    for stamp in range(1, 7)
    for n in range(6)
]
metadata = st.one_of(st.none(), st.sampled_from([b"{}", '{"a":"ä"}'.encode()]))
rows = st.one_of(
    st.builds(
        encode_row,
        st.just(Kind.VALUE),
        st.binary(max_size=3),
        metadata,
        st.integers(0, 9),
        versions,
    ),
    st.builds(encode_row, st.just(Kind.TOMBSTONE), st.just(b""), st.none(), st.just(0), versions),
)


@given(rows, rows, rows)
def test_join_of_rows_is_commutative_associative_and_idempotent(
    a: bytes, b: bytes, c: bytes
) -> None:
    assert join_rows(a, b) == join_rows(b, a)
    assert join_rows(join_rows(a, b), c) == join_rows(a, join_rows(b, c))
    assert join_rows(a, a) == a
    assert join_rows(None, a) == a


@given(rows, rows)
def test_join_keeps_the_greater_version(a: bytes, b: bytes) -> None:
    assert row_version(join_rows(a, b)) == max(row_version(a), row_version(b))


@given(vectors, vectors, vectors)
def test_join_of_vectors_is_the_least_upper_bound(
    a: VersionVector, b: VersionVector, c: VersionVector
) -> None:
    joined = a.join(b)
    assert joined == b.join(a)
    assert hash(joined) == hash(b.join(a))
    assert joined.join(c) == a.join(b.join(c))
    assert a.join(a) == a
    assert joined.covers_vector(a)
    assert joined.covers_vector(b)
    if c.covers_vector(a) and c.covers_vector(b):
        assert c.covers_vector(joined)


@given(vectors, vectors, versions)
def test_vector_that_covers_another_covers_its_versions(
    a: VersionVector, b: VersionVector, v: Version
) -> None:
    if a.covers_vector(b) and b.covers(v):
        assert a.covers(v)
    else:
        assert a.covers_vector(b) == all(map(a.covers, b.tops())) & (a.gc_horizon >= b.gc_horizon)
    assert not EMPTY_VECTOR.covers(v)


def test_raising_a_vector_to_stamp_0_changes_nothing() -> None:
    raised = vector(a=16).raised(make_version(1, Stamp(0), Issuer(b"b" * 8)))
    assert raised == vector(a=16) == VersionVector.decode(raised.encode())


@given(vectors, issued)
def test_raised_vector_covers_the_version(a: VersionVector, version: Version) -> None:
    raised = a.raised(version)
    assert raised.covers_vector(a)
    assert raised.covers(version)
    assert (raised is a) == a.covers(version)
    assert len(raised) == len(list(raised.items())) >= len(a)
    assert list(raised.items()) == sorted(raised.items())


@given(vectors, versions)
def test_vector_covers_everything_below_its_gc_horizon(
    a: VersionVector, gc_horizon: Version
) -> None:
    with_gc_horizon = a.with_gc_horizon(gc_horizon)
    for version in every_version:
        assert with_gc_horizon.covers(version) == (a.covers(version) or version < gc_horizon)


@given(vectors)
def test_covered_upto_is_the_last_covered_stamp(a: VersionVector) -> None:
    """Each issuer has only one term. If the vector lists the issuer, the test uses the term from
    the vector.
    """
    for n in range(6):
        issuer = Issuer(bytes([n]) * 8)
        top = a.top_of(issuer)
        for term in range(5) if top is None else [version_term(top)]:
            stamps_covered = [
                stamp for stamp in range(1, 7) if a.covers(make_version(term, Stamp(stamp), issuer))
            ]
            assert min(a.covered_upto(term, issuer), 6) == len(stamps_covered)
            assert stamps_covered == list(range(1, len(stamps_covered) + 1))
        assert a.only(issuer) == (EMPTY_VECTOR if top is None else VersionVector([top]))


@given(vectors, vectors)
def test_minimum_covers_exactly_what_both_vectors_cover(a: VersionVector, b: VersionVector) -> None:
    least = a.minimum(b)
    for version in every_version:
        if version_term(version) == version_issuer(version)[0] % 3:
            assert least.covers(version) == (a.covers(version) and b.covers(version))


@given(vectors, vectors)
def test_vectors_that_cover_the_same_versions_are_equal(a: VersionVector, b: VersionVector) -> None:
    assert (a == b) == (a.covers_vector(b) and b.covers_vector(a))
    assert a.is_empty == (a == EMPTY_VECTOR)


@pytest.mark.slow
@given(vectors, vectors)
def test_issuers_of_a_vector_are_always_sorted(a: VersionVector, b: VersionVector) -> None:
    """Because of this order, equal vectors have equal bytes."""
    joined = a.join(b)
    assert list(joined.items()) == sorted(joined.items())
    assert VersionVector.decode(joined.encode()).join(a) == joined
    assert (joined is a) == (joined == a), "an unchanged vector is not copied"


@given(vectors)
def test_encoded_vector_is_decoded_again(a: VersionVector) -> None:
    assert VersionVector.decode(a.encode()) == a


@pytest.mark.parametrize(
    "data",
    [
        b"",
        bytes(19),
        bytes(21),
        b"".join(
            [bytes(20), *(b"\1" * 16 + n.to_bytes(4, "big") for n in range(VECTOR_ISSUERS_MAX + 1))]
        ),
        bytes(20) + b"\2" * 20 + b"\1" * 20,
        bytes(20) + b"\2" * 20 + b"\2" * 20,
        bytes(20) + b"\2" * 4 + bytes(8) + b"\2" * 8,
        b"\3" * 20 + b"\2" * 20,
    ],
)
def test_malformed_vector_is_refused(data: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        VersionVector.decode(data)


def test_repr_of_a_vector_shows_issuers_and_gc_horizon() -> None:
    assert repr(EMPTY_VECTOR) == "<empty>"
    assert repr(vector(a=16)) == "<6161:1.10>"
    assert "GC horizon" in repr(VersionVector((), Version(b"\1" * 20)))
    assert EMPTY_VECTOR != "<empty>"


@given(
    st.lists(
        st.one_of(st.integers(0, 1 << 40), st.integers(0, STAMP_OBSERVED_MAX).map(lambda n: -n)),
        min_size=1,
    )
)
def test_stamps_always_rise(readings: list[int]) -> None:
    """`readings` mixes two events. A negative number -n: the clock observes the stamp n of another
    node. Any other number: the clock issues a stamp at this wall time.
    """
    clock = HybridClock()
    seen = 0
    for reading in readings:
        if reading < 0:
            clock.observe(Stamp(-reading))
            seen = max(seen, -reading)
        else:
            stamp = clock.tick(reading)
            assert stamp > seen
            assert stamp_wall_ms(stamp) >= reading
            seen = stamp


def test_clock_ignores_stamps_close_to_the_last_valid_one() -> None:
    clock = HybridClock()
    for stamp in (STAMP_MAX, STAMP_OBSERVED_MAX + 1):
        clock.observe(Stamp(stamp))
        assert clock.latest == 0
    clock.observe(Stamp(STAMP_OBSERVED_MAX))
    assert STAMP_OBSERVED_MAX < clock.tick(1_000) < STAMP_MAX


@given(st.binary(min_size=1, max_size=9), rows)
def test_encoded_row_is_valid_and_is_decoded_again(key: bytes, row: bytes) -> None:
    check_row(key, row)
    assert row_checksum_holds(row)
    entry = decode_row(SPACE, key, row)
    assert (
        encode_row(entry.kind, entry.value, entry.metadata, entry.expires_at, entry.version) == row
    )
    assert entry.expires_at == row_expires_at(row)
    assert entry.kind == row_kind(row)
    assert (is_tombstone(row), is_value(row)) == (
        entry.kind == Kind.TOMBSTONE,
        entry.kind == Kind.VALUE,
    )


def _with_head(row: bytes, at: int, replaced: bytes) -> bytes:
    return row[:at] + replaced + row[at + len(replaced) :]


ASCII = encode_row(Kind.VALUE, b"v", b"{}", 0, Version(b"\1" * 20))
BAD_ROWS: dict[str, Callable[[], tuple[bytes, bytes]]] = {
    "an empty key": lambda: (b"", ASCII),
    "a long key": lambda: (b"k" * (KEY_BYTES_MAX + 1), ASCII),
    "a short row": lambda: (b"k", ASCII[: ROW_HEAD_BYTES - 1]),
    "an unknown kind": lambda: (b"k", _with_head(ASCII, 0, b"\7")),
    "a chunked row": lambda: (b"k", _with_head(ASCII, 0, b"\2")),
    "long metadata": lambda: (
        b"k",
        encode_row(Kind.VALUE, b"", b"m" * (METADATA_BYTES_MAX + 1), 0, Version(bytes(20))),
    ),
    "a long value": lambda: (
        b"k",
        encode_row(Kind.VALUE, bytes(ROW_VALUE_BYTES_MAX + 1), None, 0, Version(bytes(20))),
    ),
    "metadata past the end": lambda: (b"k", _with_head(ASCII, 2, b"\0\x09")),
    "metadata without its flag": lambda: (b"k", _with_head(ASCII, 1, b"\0")),
    "a wrong ascii flag": lambda: (b"k", _with_head(ASCII, 1, bytes([FLAG_METADATA]))),
    "unknown flags": lambda: (
        b"k",
        _with_head(ASCII, 1, bytes([FLAG_METADATA | FLAG_METADATA_ASCII | 4])),
    ),
    "a tombstone with a value": lambda: (b"k", _with_head(value_row(1), 0, b"\0")),
    "a damaged value": lambda: (b"k", ASCII[:-1] + b"w"),
    "a changed expiry": lambda: (b"k", _with_head(ASCII, 4, b"\1")),
}


@pytest.mark.parametrize("what", BAD_ROWS)
def test_invalid_row_is_refused(what: str) -> None:
    check_row(b"k", ASCII)
    with pytest.raises(RemoteProtocolError):
        check_row(*BAD_ROWS[what]())


def test_operation_bytes_counts_head_key_value_and_metadata() -> None:
    assert operation_bytes(Put(SPACE, b"key", b"value", b"{}")) == ROW_HEAD_BYTES + 3 + 5 + 2
    assert operation_bytes(Delete(SPACE, b"key")) > ROW_HEAD_BYTES + 3
    assert operation_bytes(CreateNamespace(SPACE, ACCOUNT, "t")) > ROW_HEAD_BYTES
    assert operation_bytes(RenameNamespace(SPACE, "t")) > ROW_HEAD_BYTES
    assert operation_bytes(DeleteNamespace(SPACE)) > ROW_HEAD_BYTES


@pytest.mark.parametrize(
    "settings",
    [{"hold_ms": 0}, {"hold_ms": 3_600_001}, {"hold_ms": 1.5}, {"digest_busy_ms": 3_000}],
)
def test_invalid_settings_are_refused(settings: dict[str, int]) -> None:
    with pytest.raises(ConfigError):
        ReplicaSettings(**settings)
