"""Decides which trust rules are valid.

Keeps true: a rule has a claim that limits who matches. For GitHub, that is an id, and not a name.
"""

import re
import ssl
from collections.abc import Mapping
from typing import Final
from urllib.parse import urlsplit

from kvp2p.client.admin_requests import TrustRequest
from kvp2p.core.data.trust import claim_path
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import TRUST_CLAIMS_MAX, TRUST_TEXT_CHARS_MAX
from kvp2p.http.api.sign_in.jwt_check import parse_key_set

# Also the issuers of enterprises, which have a further path or a domain of their own.
_GITHUB: Final = re.compile(
    r"https://token\.actions\.(githubusercontent\.com|[^/]+\.ghe\.com)", re.IGNORECASE
)
_GITHUB_IDS: Final = (["repository_id"], ["repository_owner_id"])
_SAME_FOR_ALL: Final = (["iss"], ["aud"], ["email_verified"])


def why_open_to_strangers(issuer: str, claims: Mapping[str, str]) -> str:
    """Return why a stranger could match a rule with these claims, or ""."""
    paths = [claim_path(name) for name in claims]
    if all(path in _SAME_FOR_ALL for path in paths):
        return "each caller of the issuer would match; add a claim such as sub, email or groups"
    if _GITHUB.match(issuer) and not any(path in _GITHUB_IDS for path in paths):
        return (
            "a rule for GitHub needs the claim repository_id or repository_owner_id, because the "
            "name of a repository can pass to a stranger. `gh api repos/OWNER/NAME --jq .id` "
            "prints the id"
        )
    return ""


def require_valid(asked: TrustRequest) -> None:
    """Raise RequestError `bad_request` unless a new rule is valid."""
    has_discovery = asked.keys is None or asked.client_id is not None
    if len(asked.claims) > TRUST_CLAIMS_MAX or any(
        len(name) > TRUST_TEXT_CHARS_MAX for name in asked.claims
    ):
        reason = (
            f"the limit is {TRUST_CLAIMS_MAX} claims, and {TRUST_TEXT_CHARS_MAX} characters a name"
        )
    elif why := why_open_to_strangers(asked.issuer, asked.claims):
        reason = why
    elif has_discovery and not _is_issuer_url(asked.issuer):
        reason = (
            "for discovery, the issuer must be an https:// URL without a query; or give its keys"
        )
    elif asked.client_id is None and (asked.client_secret or asked.scope):
        reason = "a client secret and a scope need a client id"
    elif asked.scope is not None and "openid" not in asked.scope.split():
        reason = "the scope must contain openid"
    else:
        reason = ""
    if reason:
        raise RequestError("bad_request", f"the rule is invalid: {reason}")
    if asked.keys is not None:
        require_key_set(asked.keys)
    if asked.issuer_ca is not None:
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=asked.issuer_ca)
        except (OSError, TypeError, ValueError) as error:
            raise RequestError("bad_request", "issuer_ca must be certificates as PEM") from error


def _is_issuer_url(text: str) -> bool:
    try:
        parts = urlsplit(text)
        has_host = bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
    return has_host and re.fullmatch(r"https://[!-~]+", text) is not None and not {*"?#@"} & {*text}


def require_key_set(text: str) -> None:
    """Raise RequestError `bad_request` unless a key set has a usable key."""
    try:
        parse_key_set(text)
    except ValueError as error:
        raise RequestError("bad_request", f"the key set is invalid: {error}") from error
