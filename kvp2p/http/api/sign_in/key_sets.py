"""Reads an issuer's key set, and chooses the keys that may have signed a JWT.

Decides: which algorithms and keys count. An issuer may also list keys of other kinds. They are
skipped, and a JWT that names one is refused with the reason.
Keeps true: no algorithm with a shared secret is accepted, so a public key cannot serve as one.
Source: JSON Web Key (RFC 7517, 2015).
"""

import json
import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

import jwt
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey

from kvp2p.core.limits import TRUST_RULES_MAX

ALGORITHMS: Final = (
    *(f"{family}{bits}" for family in ("RS", "PS", "ES") for bits in (256, 384, 512)),
    "EdDSA",
)
# PyJWT leaves some hostile input to the errors of `json` and of `cryptography`.
INVALID: Final = (jwt.PyJWTError, ValueError, TypeError, LookupError, RecursionError)
_RSA_BITS_MIN: Final = 2_048  # RFC 7518 (2015), section 3.3
_USES: Final = ("sig", "jwt-svid")  # the second is that of SPIFFE
_TRIED_KEYS_MAX: Final = 8  # for one JWT, which any stranger can send; guess
_ENTRA_TENANT: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class KeySet(NamedTuple):
    """The public keys for signatures, and why each other key is skipped, by its `shown` id."""

    keys: Sequence[jwt.PyJWK]
    skipped: Mapping[str, str]

    def named(self, key_id: str | None) -> list[jwt.PyJWK]:
        """Return the keys with this id."""
        return [key for key in self.keys if key_id is not None and key.key_id == key_id]

    def candidates(self, key_id: str | None) -> list[jwt.PyJWK]:
        """Return the keys to try for a JWT. The JWT or the keys may lack an id."""
        possible = [key for key in self.keys if key_id is None or key.key_id is None]
        return (self.named(key_id) or possible)[:_TRIED_KEYS_MAX]


@lru_cache(TRUST_RULES_MAX)
def key_set_in(text: str, issuer: str | None = None) -> KeySet:
    """Return the keys in a JSON text. Raises ValueError if it has none, or has a secret one."""
    try:
        listed = [
            {name: value for name, value in entry.items() if value not in (None, "", [])}
            for entry in json.loads(text)["keys"]
            if isinstance(entry, dict)
        ]
    except INVALID as error:
        raise ValueError('it is not a JSON object with the list "keys"') from error
    if any("d" in entry or "k" in entry for entry in listed):
        raise ValueError("it has a secret key; only public ones belong there")
    keys, skipped = [], {}
    for entry in listed:
        try:
            keys.append(_parse_key(entry, issuer))
        except ValueError as error:
            skipped[quoted(entry.get("kid"))] = str(error)
    if not keys:
        reasons = [f"; the key with the id {name} {why}" for name, why in skipped.items()]
        raise ValueError(f"it has no key for signatures{''.join(reasons[:3])}")
    return KeySet(keys, skipped)


def _parse_key(entry: dict[str, Any], issuer: str | None) -> jwt.PyJWK:
    """Raises ValueError, whose message continues "the key"."""
    if entry.get("use", "sig") not in _USES:
        raise ValueError(f"has the use {quoted(entry['use'])}, and not {' or '.join(_USES)}")
    # Entra ID lists keys that may sign only for another tenant, such as that of personal accounts.
    tenant = _ENTRA_TENANT.search(str(entry.get("issuer")))
    if tenant and issuer is not None and tenant[0] not in issuer:
        raise ValueError(f"is only for the issuer {quoted(entry['issuer'])}")
    try:
        key = jwt.PyJWK(entry)
    except INVALID as error:
        kind = {name: entry[name] for name in ("kty", "crv", "alg") if name in entry}
        raise ValueError(f"is incomplete, or of an unknown kind: {quoted(kind)}") from error
    if key.algorithm_name not in ALGORITHMS:
        raise ValueError(f"has the alg {quoted(key.algorithm_name)}, which is not supported")
    if isinstance(key.key, RSAPublicKey) and key.key.key_size < _RSA_BITS_MIN:
        raise ValueError(f"has {key.key.key_size} bits; RSA needs {_RSA_BITS_MIN} or more")
    return key


def quoted(value: object) -> str:
    """Return the value of a field, for a message."""
    try:
        return json.dumps(value)[:100]
    except RecursionError:
        return "too deeply nested"
