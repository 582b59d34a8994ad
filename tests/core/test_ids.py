"""The text form of identifiers."""

import pytest

from kvp2p.core.ids import parse_id


def test_id_is_parsed_from_32_hex_digits() -> None:
    assert parse_id("0a" * 16, "account") == b"\x0a" * 16


@pytest.mark.parametrize("text", ["", "0a" * 15, "0a" * 17, "0a" * 16 + "\n", "0x" * 16])
def test_invalid_id_is_rejected_with_its_name(text: str) -> None:
    with pytest.raises(ValueError, match="account must be 32 hex digits"):
        parse_id(text, "account")
