"""Gets the verified claims of a caller: from its JWT, or from the code that a browser brings.

Decides: UserInfo is asked only if the ID token lacks a claim of the rule, or a verified address.
Keeps true:
* UserInfo only adds claims. If it fails, the ID token alone must match the rule.
* An address and its confirmation come from one source.
Source: OpenID Connect Core 1.0 (2014), sections 5.3 and 5.6.2.
"""

from collections.abc import Mapping
from functools import partial
from typing import Final

import structlog

from kvp2p.core.data.trust import TrustRule, claim_in, claim_path
from kvp2p.core.errors import RequestError
from kvp2p.http.api.sign_in.issuers import Issuers
from kvp2p.http.api.sign_in.jwt_check import (
    REFUSED,
    Claims,
    has_key_for,
    precheck,
    precheck_user_info,
    refused,
    subject_in,
    verified_claims,
)
from kvp2p.http.api.sign_in.key_sets import key_set_in, quoted
from kvp2p.runtime.tokens.fair_shares import stranger_at

_LOG = structlog.get_logger("kvp2p.api")
_ADDRESS: Final = ("email", "email_verified", "xms_edov")


async def claims_of_jwt(issuers: Issuers, rule: TrustRule, text: str) -> Claims:
    """Return the claims of a JWT that the rule's issuer has signed. Raises RequestError."""
    claims = await _verified(issuers, rule, text, precheck(text, rule), is_from_issuer=False)
    _refuse_if_left_out(rule, claims)
    return claims


async def claims_of_code(
    issuers: Issuers, rule: TrustRule, fields: Mapping[str, str], address: str
) -> tuple[Claims, Claims]:
    """Redeem the code in a form. Raises RequestError.

    Return the claims of its person, and the answer of UserInfo, which may have further names.
    """
    if not rule.client_id:
        raise RequestError("bad_request", "this rule has no client id, so it takes only JWTs")
    issuer = issuers.of(rule)
    async with issuer.slot_for_code(stranger_at(address)):
        text, access_token = await issuer.redeem(rule, fields)
        claims = await _verified(issuers, rule, text, precheck(text, rule), is_from_issuer=True)
        if all(claim_in(claims, name) is not None for name in (*rule.claims, "email")):
            return claims, {}
        more: Claims = {}
        try:
            more = await _user_info(issuers, rule, access_token, claims["sub"])
        except RequestError as error:
            why = error.message.removeprefix(REFUSED)
            _LOG.warning("user_info_failed", issuer=rule.issuer, reason=why)
            # Never `issuer_unavailable`: a client would retry, and the code is spent.
            if reason := rule.why_no_match(claims):
                _refuse_if_left_out(rule, claims)
                failure = f"UserInfo has failed for the sub {quoted(claims['sub'])}: {why}"
                raise refused(f"{reason}, and {failure}") from error
    claims = _merged(claims, more)
    _refuse_if_left_out(rule, claims)
    return claims, more


async def _verified(
    issuers: Issuers, rule: TrustRule, text: str, key_id: str | None, *, is_from_issuer: bool
) -> Claims:
    if not rule.keys:
        suffices = partial(has_key_for, text, key_id)
        keys = await issuers.of(rule).keys(suffices, skips_pause=is_from_issuer)
        return verified_claims(text, key_id, keys)
    try:
        keys = key_set_in(rule.keys, rule.issuer)
    except ValueError as error:
        raise refused(f"the rule's key set is invalid: {error}") from error
    return verified_claims(text, key_id, keys)


async def _user_info(issuers: Issuers, rule: TrustRule, access_token: str, subject: str) -> Claims:
    more = await issuers.of(rule).user_info(access_token)
    if more is None:
        return {}
    if isinstance(more, str):
        key_id = precheck_user_info(more, rule)
        more = await _verified(issuers, rule, more, key_id, is_from_issuer=True)
    if subject_in(more) != subject:
        raise refused(f"its claim sub is {quoted(more.get('sub'))}")
    return more


def _merged(claims: Claims, more: Claims) -> Claims:
    """Return the claims of an ID token, and those of UserInfo that it lacks."""
    own, other = claims.get("email"), more.get("email")
    is_same = str(own).casefold() == str(other).casefold()
    confirms = is_same and claim_in(more, "email") and not claim_in(claims, "email")
    source = more if other and (confirms or not own) else claims
    return {
        name: value
        for found in (more, claims)
        for name, value in found.items()
        if value is not None and (name not in _ADDRESS or found is source)
    }


def _refuse_if_left_out(rule: TrustRule, claims: Claims) -> None:
    """Explain a claim that the issuer offers elsewhere, as Entra ID does for over 200 groups."""
    names = claims.get("_claim_names")
    elsewhere = {*names} if isinstance(names, dict) else set()
    if claims.get("hasgroups"):
        elsewhere.add("groups")
    for name in rule.claims:
        if claim_path(name)[0] in elsewhere and claim_in(claims, name) is None:
            raise refused(
                f"its claim {name} is missing: for the sub {quoted(claims['sub'])}, "
                "the issuer only "
                "refers to another source, as Entra ID does for over 200 groups; let it send "
                "fewer, or use a rule for roles"
            )
