"""Flags and tokens for tests."""

import json
from typing import Any

from kvp2p.core.data import system_rows
from kvp2p.core.data.system_rows import Permission, Token
from kvp2p.core.ids import NamespaceId
from tests.core.harness import ACCOUNT


def flag(targeting: object = None, **fields: object) -> bytes:
    """Return a definition with the variants `on` and `off`."""
    usual = {"state": "ENABLED", "variants": {"on": True, "off": False}, "defaultVariant": "off"}
    return json.dumps({**usual, "targeting": targeting or {}, **fields}).encode()


X = {"var": "x"}
DEEP = json.loads("[" * 40 + "]" * 40)


def around_quotes(operator: str) -> Any:
    """Return a rule whose text doubles at each level, if lists are written as JSON."""
    rule: Any = '"' * 3_000
    for _ in range(14):
        rule = {operator: [[rule], 0]}
    return rule


def token(permission: Permission, *, namespaces: frozenset[NamespaceId] | None = None) -> Token:
    token_hash = system_rows.hash_token("secret")
    permissions = frozenset([permission])
    return Token(token_hash, token_hash.hex()[:16], "name", ACCOUNT, permissions, namespaces, 0, 1)
