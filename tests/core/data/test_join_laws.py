"""Properties of values: joins, the hybrid clock, rows, operations and settings."""

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvp2p.core.data.operations import (
    OPERATION_OVERHEAD_BYTES,
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Put,
    RenameNamespace,
    operation_bytes,
)
from kvp2p.core.data.row import (
    FLAG_METADATA,
    FLAG_METADATA_ASCII,
    ROW_HEAD_BYTES,
    Kind,
    check_row,
    decode_row,
    encode_row,
    is_tombstone,
    is_valid_plain_row,
    is_value,
    row_checksum_holds,
    row_expires_at,
    row_version,
)
from kvp2p.core.errors import ConfigError, RemoteProtocolError
from kvp2p.core.ids import Version, next_stamp, stamp_wall_ms, version_stamp
from kvp2p.core.limits import (
    KEY_BYTES_MAX,
    ROW_METADATA_BYTES_MAX,
    ROW_VALUE_BYTES_MAX,
    STAMP_MAX,
    STAMP_OBSERVED_MAX,
)
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state.last_writer_wins import join_rows
from tests.core.harness import ACCOUNT, SPACE, value_row, version

versions = st.builds(version, st.integers(1, 5), st.integers(0, 3))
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


@given(st.lists(st.integers(0, 1 << 40), min_size=1))
def test_stamps_rise_whatever_the_clock_shows(readings: list[int]) -> None:
    last = version(1)
    for clock_ms in readings:
        stamp = next_stamp(last, 1, clock_ms)
        assert stamp > version_stamp(last)
        assert stamp_wall_ms(stamp) >= clock_ms
        last = version(stamp)


def test_new_leader_ignores_stamps_close_to_the_last_valid_one() -> None:
    for stamp in (STAMP_MAX, STAMP_OBSERVED_MAX + 1):
        assert stamp_wall_ms(next_stamp(version(stamp), 2, 1_000)) == 1_000
    assert STAMP_OBSERVED_MAX < next_stamp(version(STAMP_OBSERVED_MAX), 2, 1_000) < STAMP_MAX


@given(st.binary(min_size=1, max_size=9), rows)
def test_encoded_row_is_valid_and_is_decoded_again(key: bytes, row: bytes) -> None:
    check_row(key, row)
    assert row_checksum_holds(row)
    decoded = decode_row(SPACE, key, row)
    is_plain = (decoded.kind, decoded.metadata, decoded.expires_at) == (Kind.VALUE, None, 0)
    assert is_valid_plain_row(key, row) == is_plain
    assert (
        encode_row(
            decoded.kind, decoded.value, decoded.metadata, decoded.expires_at, decoded.version
        )
        == row
    )
    assert decoded.expires_at == row_expires_at(row)
    assert decoded.kind == row[0]
    assert (is_tombstone(row), is_value(row)) == (
        decoded.kind == Kind.TOMBSTONE,
        decoded.kind == Kind.VALUE,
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
        encode_row(Kind.VALUE, b"", b"m" * (ROW_METADATA_BYTES_MAX + 1), 0, Version(bytes(20))),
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
    assert not is_valid_plain_row(*BAD_ROWS[what]())
    with pytest.raises(RemoteProtocolError):
        check_row(*BAD_ROWS[what]())


def test_operation_bytes_counts_head_key_value_and_metadata() -> None:
    assert operation_bytes(Put(SPACE, b"key", b"value", b"{}")) == OPERATION_OVERHEAD_BYTES + 10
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
