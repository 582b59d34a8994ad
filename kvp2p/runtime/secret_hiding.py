"""Removes tokens from texts that go into a log or an error message.

A client may send a token in the wrong place, such as a key or the name of a namespace.
Decides: what looks like a secret. Each secret of kvp2p begins with a mark: `kv`, perhaps more
letters, and `_`. At least 43 characters of base64url follow.
Keeps true: a secret is found even if it was cut, or if its `-` and `_` are percent-encoded.
"""

import re
from typing import Final

_SECRET_CHARS: Final = 43
# A shorter part has less than 96 of the 256 random bits, so the rest cannot be guessed.
_PART_CHARS_MIN: Final = 16
_MARKED: Final = re.compile(
    r"(kv[a-z]{0,16}(?:_|%5[Ff])(?:\d{1,3}\.)?)"  # the mark, and the number of a later format
    rf"((?:[\w-]|%2[Dd]|%5[Ff]){{{_PART_CHARS_MIN},}})",
    re.ASCII,
)
_UNMARKED: Final = re.compile(rf"(?<![\w-])()([\w-]{{{_SECRET_CHARS}}})(?![\w-])", re.ASCII)


def hide_secrets(text: str) -> str:
    """Return the text with `kv_(hidden)` in place of each token, and of each long part of one."""
    if "kv" not in text:  # most texts; the search below takes ten times as long
        return text
    return _MARKED.sub(_hidden, text)


def hide_secrets_in_bytes(text: bytes) -> bytes:
    """Return the bytes with `kv_(hidden)` in place of each token."""
    return hide_secrets(text.decode("latin-1")).encode("latin-1")


def hide_secrets_in_name(name: str) -> str:
    """Hide also a token that lacks its mark. Do not use this for keys: many look like that."""
    name = hide_secrets(name)
    return name if len(name) < _SECRET_CHARS else _UNMARKED.sub(_hidden, name)


def _hidden(found: re.Match[str]) -> str:
    mark, rest = found.groups()
    # Names such as `kv_settings_of_the_shop` stay: random letters have both cases.
    is_random = rest not in {rest.lower(), rest.upper()}
    return f"{mark}(hidden)" if is_random or (mark and len(rest) >= _SECRET_CHARS) else found[0]
