"""The text form of identifiers."""

import pytest

from kvp2p.core.ids import parse_id, parse_version


def test_id_is_parsed_from_32_hex_digits() -> None:
    assert parse_id("0a" * 16, "account") == b"\x0a" * 16


@pytest.mark.parametrize("text", ["", "0a" * 15, "0a" * 17, "0a" * 16 + "\n", "0x" * 16])
def test_invalid_id_is_rejected_with_its_name(text: str) -> None:
    with pytest.raises(ValueError, match="account must be 32 hex digits"):
        parse_id(text, "account")


def test_version_is_parsed_only_from_forty_lower_case_digits() -> None:
    assert parse_version(b"0a" * 20) == bytes([10]) * 20
    assert [parse_version(text) for text in (b"0A" * 20, b"0a" * 19, b"")] == [None] * 3
