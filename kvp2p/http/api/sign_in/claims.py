"""Gets the verified claims of a caller: from its JWT, or from the code that a browser brings."""

from collections.abc import Mapping

from kvp2p.core.data.trust import TrustRule, claim_in
from kvp2p.core.errors import RequestError
from kvp2p.http.api.sign_in.issuers import Issuers
from kvp2p.http.api.sign_in.jwt_check import Claims, parse_key_set, precheck, verified_claims
from kvp2p.runtime.tokens.fair_shares import stranger_at


async def claims_of_jwt(
    issuers: Issuers, rule: TrustRule, text: str, *, is_from_issuer: bool = False
) -> Claims:
    """Return the claims of a JWT that the rule's issuer has signed. Raises RequestError."""
    key_id = precheck(text, rule)
    if rule.keys:
        keys = parse_key_set(rule.keys)
    else:
        keys = await issuers.of(rule).keys(key_id, skips_pause=is_from_issuer)
    return verified_claims(text, keys, key_id)


async def claims_of_code(
    issuers: Issuers, rule: TrustRule, fields: Mapping[str, str], address: str
) -> Claims:
    """Redeem the code in a form, and return the claims of its person. Raises RequestError."""
    if not rule.client_id:
        raise RequestError("bad_request", "this rule has no client id, so it takes only JWTs")
    issuer = issuers.of(rule)
    with issuer.place_for_code(stranger_at(address)):
        redeemed = await issuer.redeem(rule, fields)
        claims = await claims_of_jwt(issuers, rule, redeemed.id_token, is_from_issuer=True)
        if all(claim_in(claims, name) is not None for name in (*rule.claims, "email")):
            return claims
        more = await issuer.user_info(redeemed.access_token)
    if more.get("sub") != claims["sub"]:
        return claims
    if "email" in more:  # an address and its confirmation must have one source
        claims |= {name: more.get(name) for name in ("email", "email_verified")}
    return {name: value for name, value in more.items() if name != "email_verified"} | claims
