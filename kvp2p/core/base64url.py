"""Reads the text of cursors, positions and tokens: base64url without padding (RFC 4648, 2006)."""

from base64 import b64decode
from typing import Final

# The standard library would accept `+` and `/` too, with a warning.
_TO_STANDARD: Final = bytes.maketrans(b"-_+/", b"+/??")


def decode_base64url(text: str | bytes) -> bytes:
    """Return the bytes of a text. Raises ValueError for other characters, or a wrong length."""
    digits = text.encode("ascii") if isinstance(text, str) else text
    return b64decode(digits.translate(_TO_STANDARD) + b"=" * (-len(digits) % 4), validate=True)
