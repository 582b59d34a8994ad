"""Checks a JWT against a trust rule and the keys of its issuer. PyJWT does all of JOSE.

Decides: which algorithms and keys count, and the order of the checks.
Keeps true:
* A key comes only from the rule's key set. The headers `jku`, `x5u` and `jwk` are never read.
* No algorithm with a shared secret is accepted, so a public key cannot serve as one.
* `precheck` needs no key and no signature. So most invalid JWTs cost only their parsing.
* No error repeats the JWT, or a key.
In and out: the functions raise RequestError `sign_in_refused`, except for `parse_key_set`.
Source: JWT Best Current Practices (RFC 8725, 2020), section 3.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from typing import Any, Final

import jwt
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey

from kvp2p.core.data.trust import TrustRule
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import JWT_BYTES_MAX, JWT_LEEWAY_SECONDS, TRUST_RULES_MAX

Claims = dict[str, Any]
_ALGORITHMS: Final = (
    *(f"{family}{bits}" for family in ("RS", "PS", "ES") for bits in (256, 384, 512)),
    "EdDSA",
)
_RSA_BITS_MIN: Final = 2_048  # RFC 7518 (2015), section 3.3
_KEYS_MAX: Final = 64  # of an issuer; guess
# PyJWT leaves some hostile input to the errors of `json` and of `cryptography`.
_INVALID: Final = (jwt.PyJWTError, ValueError, TypeError, LookupError, RecursionError)


def refused(reason: str) -> RequestError:
    """Return the error for a JWT. `reason` continues "the JWT is refused, because"."""
    return RequestError("sign_in_refused", f"the JWT is refused, because {reason}")


@lru_cache(TRUST_RULES_MAX)
def parse_key_set(text: str) -> Sequence[jwt.PyJWK]:
    """Return the public keys for signatures in a key set (RFC 7517). Raises ValueError."""
    try:
        listed = [{**entry} for entry in json.loads(text)["keys"]]
    except _INVALID as error:
        raise ValueError('it is not a JSON object with the list "keys"') from error
    if any("d" in entry or "k" in entry for entry in listed):
        raise ValueError("it has a secret key; only public ones belong there")
    keys = []
    for entry in listed[:_KEYS_MAX]:
        with suppress(*_INVALID):  # an issuer may also list keys of other kinds
            key = jwt.PyJWK(entry)
            is_weak = isinstance(key.key, RSAPublicKey) and key.key.key_size < _RSA_BITS_MIN
            is_for_signatures = key.public_key_use in (None, "sig")
            if key.algorithm_name in _ALGORITHMS and is_for_signatures and not is_weak:
                keys.append(key)
    if not keys:
        raise ValueError(
            f"it has no key for {', '.join(_ALGORITHMS)}, with RSA of 2048 bits or more"
        )
    return keys


def precheck(text: str, rule: TrustRule) -> str | None:
    """Check the algorithm, issuer, audience and times of a JWT. Return the id of its key."""
    if len(text) > JWT_BYTES_MAX:
        raise refused(f"it has {len(text)} bytes; the limit is {JWT_BYTES_MAX}")
    with _refusing():
        header = jwt.get_unverified_header(text)
        if header.get("alg") not in _ALGORITHMS:
            shown = _shown(header.get("alg"))
            raise refused(f"its algorithm is {shown}; use one of {', '.join(_ALGORITHMS)}")
        claims = jwt.decode(text, options={"verify_signature": False})
        if claims.get("iss") != rule.issuer:
            raise refused(f"its issuer is {_shown(claims.get('iss'))}, and not {rule.issuer}")
        audience = claims.get("aud")
        if rule.audience not in (audience if isinstance(audience, list) else [audience]):
            raise refused(f"its audience is {_shown(audience)}, and not {rule.audience}")
        jwt.decode(
            text,
            options={
                "verify_signature": False,
                "require": ["exp", "sub"],
                "verify_exp": True,
                "verify_nbf": True,
                "verify_iat": True,
                "verify_sub": True,
            },
            leeway=JWT_LEEWAY_SECONDS,
        )
    if not claims["sub"]:
        raise refused("its claim sub is empty")
    key_id: str | None = header.get("kid")
    return key_id


def keys_with_id(keys: Sequence[jwt.PyJWK], key_id: str | None) -> list[jwt.PyJWK]:
    """Return the keys that may have signed a JWT. Without an id, the issuer must have only one."""
    if key_id is None:
        return [*keys] if len(keys) == 1 else []
    return [key for key in keys if key.key_id == key_id]


def verified_claims(text: str, keys: Sequence[jwt.PyJWK], key_id: str | None) -> Claims:
    """Return the claims of a JWT that has passed `precheck`, if one of the keys has signed it."""
    candidates = keys_with_id(keys, key_id)
    if not candidates:
        raise refused(f"the issuer has no key with the id {_shown(key_id)}")
    for key in candidates:
        with suppress(*_INVALID):
            claims: Claims = json.loads(jwt.api_jws.decode(text, key, _ALGORITHMS))
            return claims
    raise refused("its signature is invalid")


@contextmanager
def _refusing() -> Iterator[None]:
    try:
        yield
    except RequestError:
        raise
    except jwt.ExpiredSignatureError as error:
        raise refused("it has expired; get a new one, and check the clocks") from error
    except jwt.ImmatureSignatureError as error:
        raise refused("it is not valid yet; check the clocks") from error
    except jwt.MissingRequiredClaimError as error:
        raise refused(f"its claim {error.claim} is missing") from error
    except _INVALID as error:
        raise refused("it is malformed") from error


def _shown(value: object) -> str:
    return json.dumps(value)[:100]
