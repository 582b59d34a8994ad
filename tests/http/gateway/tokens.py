"""Tokens with limits, for tests."""

from typing import Any

from kvp2p.core.data.system_rows import Permission, Token, hash_token
from tests.http.gateway.rig import ACCOUNT


def limited_token(text: str = "limited", **limits: Any) -> Token:
    """Return a token with these limits, as `system_rows.Token` names them."""
    digest = hash_token(text)
    permissions = frozenset({Permission.READ, Permission.WRITE})
    return Token(digest, digest.hex()[:16], text, ACCOUNT, permissions, None, 0, 1, **limits)
