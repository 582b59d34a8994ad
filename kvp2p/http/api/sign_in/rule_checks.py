"""Decides which trust rules are valid.

Keeps true: a rule has a claim that limits who matches. At a known issuer that all the world shares,
a stranger cannot get that claim. Where the issuer offers an id, a name is not enough.
"""

import re
import ssl
from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from kvp2p.core.data.trust import claim_path
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import TRUST_CLAIMS_MAX, TRUST_TEXT_CHARS_MAX
from kvp2p.http.api.sign_in.key_sets import key_set_in
from kvp2p.schema.admin_requests import TrustRequest

_SAME_FOR_ALL: Final = (["iss"], ["aud"], ["email_verified"], ["xms_edov"])
_ENTRA: Final = r"(login\.(microsoftonline\.(com|us)|windows\.net)|sts\.windows\.net)"


class _SharedIssuer(NamedTuple):
    """An issuer at which any stranger gets JWTs, often with an audience of their choice."""

    address: str  # a pattern for the host and the start of the path
    own_claim: str  # a pattern for NAME=VALUE of each claim that a stranger cannot get
    advice: str


_SHARED_ISSUERS: Final = (
    _SharedIssuer(
        r"token\.actions\.(githubusercontent\.com|[^/]+\.ghe\.com)",  # also of enterprises
        r"(repository|repository_owner|enterprise)_id=.*",
        "a rule for GitHub needs the claim repository_id or repository_owner_id, because the "
        "name of a repository can pass to a stranger. `gh api repos/OWNER/NAME --jq .id` "
        "prints the id",
    ),
    # The sub of a job has the path of its project. A job in a stranger's project has the user_id
    # and the groups_direct of the person who has started it.
    _SharedIssuer(
        r"gitlab\.com",
        r"((job_)?(project|namespace)_id|email|groups|https://gitlab\.org/claims/groups/\w+)=.*"
        r"|sub=\d+",
        "a rule for gitlab.com needs the claim project_id or namespace_id, because a stranger can "
        "choose a branch, and take over a path. For people, use groups, email or a numeric sub",
    ),
    _SharedIssuer(
        r"accounts\.google\.com",
        r"(hd|email|sub|google/compute_engine/(project_id|project_number|instance_id))=.*",
        "each Google account has this issuer; add the claim hd with your domain, or email or sub",
    ),
    _SharedIssuer(
        rf"{_ENTRA}/(common|organizations|consumers|\{{tenantid\}})",
        r"(?!)",  # no JWT names this issuer
        "this address of Entra ID stands for many tenants; use the issuer of your own, "
        "https://login.microsoftonline.com/TENANT_ID/v2.0",
    ),
    _SharedIssuer(
        rf"{_ENTRA}/9188040d-6c67-4c5b-b112-36a304b66dad",
        r"(oid|sub|email)=.*",
        "each personal Microsoft account has this issuer; add the claim oid or sub",
    ),
    _SharedIssuer(
        r"app(\.eu)?\.terraform\.io",
        r"terraform_(organization|project|workspace)_id=.*",
        "each customer of HCP Terraform has this issuer; add the claim terraform_organization_id, "
        "terraform_project_id or terraform_workspace_id",
    ),
    _SharedIssuer(
        r"agent\.buildkite\.com",
        r"(organization|pipeline)_id=.*",
        "each customer of Buildkite has this issuer; add the claim organization_id or pipeline_id, "
        "and ask for it with `buildkite-agent oidc request-token --claim`",
    ),
)


def why_open_to_strangers(issuer: str, claims: Mapping[str, str]) -> str:
    """Return why a stranger could match a rule with these claims, or ""."""
    if all(claim_path(name) in _SAME_FOR_ALL for name in claims):
        return "each caller of the issuer would match; add a claim such as sub, email or groups"
    for shared in _SHARED_ISSUERS:
        if re.match(rf"(https://)?{shared.address}(/|$)", issuer, re.IGNORECASE):
            pairs = (f"{'/'.join(claim_path(name))}={value}" for name, value in claims.items())
            is_limited = any(re.fullmatch(shared.own_claim, pair) for pair in pairs)
            return "" if is_limited else shared.advice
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
        key_set_in(text)
    except ValueError as error:
        raise RequestError("bad_request", f"the key set is invalid: {error}") from error
