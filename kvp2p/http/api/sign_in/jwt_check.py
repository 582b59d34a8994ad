"""Checks a JWT against a trust rule and the keys of its issuer. PyJWT does all of JOSE.

Decides: the order of the checks, and which deviations of real issuers are harmless.
Keeps true:
* A key comes only from the rule's key set. The headers `jku`, `x5u` and `jwk` are never read.
* `precheck` needs no key and no signature. So most invalid JWTs cost only their parsing.
* A refusal names the field and its value. No error repeats the JWT, or a key.
In and out: the functions raise RequestError `sign_in_refused`.
Source: JWT Best Current Practices (RFC 8725, 2020), section 3; OpenID Connect Core 1.0 (2014),
sections 3.1.3.7 and 5.3.2.
"""

import json
import time
from contextlib import suppress
from typing import Any, Final

import jwt

from kvp2p.core.data.trust import TrustRule, claim_path
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import JWT_BYTES_MAX, JWT_LEEWAY_SECONDS
from kvp2p.http.api.sign_in.key_sets import ALGORITHMS, INVALID, KeySet, quoted

Claims = dict[str, Any]
REFUSED: Final = "the JWT is refused, because "
_OTHER_NAMES: Final = {"https://accounts.google.com": "accounts.google.com"}  # Google sends both
_ENCRYPTED_DOTS: Final = 4  # RFC 7516 (2015), section 9


def refused(reason: str) -> RequestError:
    """Return the error for a JWT. `reason` continues "the JWT is refused, because"."""
    return RequestError("sign_in_refused", REFUSED + reason)


def precheck(text: str, rule: TrustRule) -> str | None:
    """Check the algorithm, issuer, audience, times and subject of a JWT. Return its key's id."""
    if len(text) > JWT_BYTES_MAX:
        raise refused(f"it has {len(text)} bytes; the limit is {JWT_BYTES_MAX}")
    key_id, claims = _parse(text)
    _check_parties(claims, rule, rule.audience)
    _check_times(claims)
    if "sub" not in claims:
        raise refused("its claim sub is missing")
    if not subject_in(claims):
        raise refused(f"its claim sub is {quoted(claims['sub'])}; it must be a text or an integer")
    return key_id


def precheck_user_info(text: str, rule: TrustRule) -> str | None:
    """Like `precheck`, for a signed answer of UserInfo. It need not name its parties."""
    key_id, claims = _parse(text)
    _check_parties({"iss": rule.issuer, "aud": rule.client_id} | claims, rule, rule.client_id)
    return key_id


def subject_in(claims: Claims) -> str:
    """Return the claim `sub`, or "" if it is invalid. Some issuers send a number."""
    subject = claims.get("sub")
    return str(subject) if type(subject) in (str, int) else ""


def _parse(text: str) -> tuple[str | None, Claims]:
    if text.count(".") == _ENCRYPTED_DOTS:
        raise refused("it is encrypted; let the issuer only sign it")
    try:
        parts = jwt.decode_complete(text, options={"verify_signature": False})
    except jwt.PyJWTError as error:
        raise refused(f"it is malformed: {quoted(str(error))}") from error
    except INVALID as error:
        raise refused("it is malformed") from error
    if (algorithm := parts["header"].get("alg")) not in ALGORITHMS:
        raise refused(f"its algorithm is {quoted(algorithm)}; use one of {', '.join(ALGORITHMS)}")
    return parts["header"].get("kid"), parts["payload"]


def _check_parties(claims: Claims, rule: TrustRule, wanted: str) -> None:
    if claims.get("iss") not in (rule.issuer, _OTHER_NAMES.get(rule.issuer, rule.issuer)):
        raise refused(f"its issuer is {quoted(claims.get('iss'))}, and not {rule.issuer}")
    audience = claims.get("aud")
    if wanted not in (audience if isinstance(audience, list) else [audience]):
        raise refused(f"its audience is {quoted(audience)}, and not {wanted}")
    # Another client of the issuer may get JWTs that also list ours as an audience.
    is_foreign = wanted == rule.client_id and claims.get("azp") not in (None, "", wanted)
    if is_foreign and ["azp"] not in map(claim_path, rule.claims):
        raise refused(f"its claim azp is {quoted(claims['azp'])}, and not the client {wanted}")


def _check_times(claims: Claims) -> None:
    if claims.get("exp") is None:
        raise refused("its claim exp is missing")
    now = int(time.time())
    for name in ("exp", "nbf", "iat"):
        if (value := claims.get(name)) is None:
            continue
        try:
            ahead_s = int(value) - now
        except (TypeError, ValueError, OverflowError) as error:
            raise refused(f"its claim {name} is {quoted(value)}, which is not a time") from error
        times = f"{name} is {quoted(value)}, and the time here is {now}"
        if name == "exp" and ahead_s <= -JWT_LEEWAY_SECONDS:
            raise refused(f"it has expired ({times}); get a new one, and check the clocks")
        if name != "exp" and ahead_s > JWT_LEEWAY_SECONDS:
            raise refused(f"it is not valid yet ({times}); check the clocks")


def has_key_for(text: str, key_id: str | None, keys: KeySet) -> bool:
    """Return whether a key set knows the key of a JWT. Without an id, only the signature tells."""
    return bool(keys.named(key_id)) or _signed_claims(text, key_id, keys) is not None


def verified_claims(text: str, key_id: str | None, keys: KeySet) -> Claims:
    """Return the claims of a JWT that has passed `precheck`, if one of the keys has signed it."""
    if (claims := _signed_claims(text, key_id, keys)) is not None:
        return claims | {"sub": subject_in(claims)}
    if key_id is None:
        tried = len(keys.candidates(None))
        raise refused(
            f"it names no kid, and its signature fits none of the {tried} keys that were tried"
        )
    if named := keys.named(key_id):
        algorithm = jwt.get_unverified_header(text)["alg"]
        raise refused(
            f"its signature with {algorithm} is invalid for the key {quoted(key_id)}, whose "
            f"algorithm is {named[0].algorithm_name}"
        )
    if why := keys.skipped.get(quoted(key_id)):
        raise refused(f"its key {quoted(key_id)} {why}")
    raise refused(f"the issuer has no key with the id {quoted(key_id)}")


def _signed_claims(text: str, key_id: str | None, keys: KeySet) -> Claims | None:
    for key in keys.candidates(key_id):
        with suppress(*INVALID):
            claims: Claims = json.loads(jwt.api_jws.decode(text, key, ALGORITHMS))
            return claims
    return None
