"""The text of cursors, positions and tokens."""

import pytest

from kvp2p.core.base64url import decode_base64url


def test_text_needs_no_padding() -> None:
    assert decode_base64url("-_8") == decode_base64url(b"-_8") == b"\xfb\xff"


@pytest.mark.parametrize("text", ["+_8", "-/8", "-_ 8", "é", "a"])
def test_other_characters_and_wrong_lengths_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"base64|ascii"):
        decode_base64url(text)
