"""Trust rules: which JWTs a member exchanges for tokens, and what these tokens may do.

A person or a job can sign in with a JWT from its identity provider, and then needs no stored token.
A *trust rule* says which claims that JWT must have. `subjects.py` decides how its owner is named.

Each rule has an *anchor*: a token without rights, whose secret was discarded. The anchor is the
child of the rule's creator, and the parent of the rule's tokens. So a rule inherits limits and is
revoked like a token. A rule is in force only while its anchor is valid.

    trust/{name}   a `TrustRule`. Only members have it. An invalid row counts as missing.

Source: OpenID Connect Core 1.0 (2014), section 5.1; JSON Pointer (RFC 6901, 2013).
"""

import json
from collections.abc import Mapping
from typing import Final

from msgspec import field

from kvp2p.core.data.operations import Condition, Put
from kvp2p.core.data.provenance import NO_PROVENANCE, Provenance
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.data.unknown_fields import Record
from kvp2p.core.ids import SYSTEM_NAMESPACE, Version

TRUST_PREFIX: Final = b"trust/"
_SHOWN_CHARS_MAX: Final = 100


class TrustRule(Record, frozen=True, omit_defaults=True):
    """A rule. Its anchor has the account, the expiry, the addresses and the rates.

    anchor       the hash of that token
    claims       each must match. A name that begins with "/" is a JSON pointer
    rights       the JSON of a `RightsRequest`, whose namespaces are patterns
    prefixes     the key prefixes of its tokens
    tokens_max   the live tokens of one subject
    keys         the issuer's key set, as JSON. Empty: members find it by discovery
    issuer_ca    the only certificates that may vouch for the issuer's servers, as PEM
    client_id    if it is set, people can sign in with a browser, and ask the issuer for `scope`
    added_by     the subject of its creator, if that has signed in. The creator chooses the issuer,
                 and so can invent any subject. So this one is put before it
    provenance   only `changed_by`: the tokens that have replaced its keys
    """

    anchor: bytes = field(name="anchor")
    issuer: str = field(name="issuer")
    audience: str = field(name="audience")
    claims: dict[str, str] = field(name="claims")
    rights: str = field(name="rights")
    lifetime_s: int = field(name="lifetime_s")
    tokens_max: int = field(name="tokens_max")
    prefixes: tuple[bytes, ...] = field(name="prefixes", default=())
    keys: str = field(name="keys", default="")
    issuer_ca: str = field(name="issuer_ca", default="")
    client_id: str = field(name="client_id", default="")
    client_secret: str = field(name="client_secret", default="")
    scope: str = field(name="scope", default="")
    added_by: str = field(name="added_by", default="")
    provenance: Provenance = field(name="provenance", default=NO_PROVENANCE)

    def why_no_match(self, claims: Mapping[str, object]) -> str:
        """Return why verified claims do not match, or "". It never names a value of the rule."""
        for name, wanted in self.claims.items():
            found = claim_in(claims, name)
            if found is None:
                is_unverified = claim_path(name) == ["email"] and "email" in claims
                return f"its claim {name} is {'not verified' if is_unverified else 'missing'}"
            if wanted not in map(_as_text, found if isinstance(found, list) else [found]):
                shown = json.dumps(found)[:_SHOWN_CHARS_MAX]
                return f"its claim {name} is {shown}, which the rule does not allow"
        return ""


def claim_path(name: str) -> list[str]:
    """Return the names of the nested objects that lead to a claim, and its own."""
    if not name.startswith("/"):
        return [name]
    return [part.replace("~1", "/").replace("~0", "~") for part in name[1:].split("/")]


def claim_in(claims: Mapping[str, object], name: str) -> object:
    """Return a claim, or None if it is missing. So is an email address that is not verified."""
    path = claim_path(name)
    if path == ["email"] and not _is_email_verified(claims):
        return None
    found: object = claims
    for part in path:
        found = found.get(part) if isinstance(found, Mapping) else None
    return found


def _is_email_verified(claims: Mapping[str, object]) -> bool:
    if claims.get("email_verified") is None:
        # Entra ID has only this optional claim: the tenant has proven that it owns the domain.
        return _as_text(claims.get("xms_edov")) in {"true", "1"}
    return _as_text(claims["email_verified"]) == "true"


def _as_text(value: object) -> str | None:
    if isinstance(value, int):  # also true and false
        return json.dumps(value)
    return value if isinstance(value, str) else None


def trust_key(name: str) -> bytes:
    """Return the key of a rule's row."""
    return TRUST_PREFIX + name.encode()


def trust_put(name: str, rule: TrustRule, replaces: Version | None) -> Put:
    """Return the write of a rule's row. It fails unless the row has this version, or is absent."""
    condition = Condition.ABSENT if replaces is None else Condition.VERSION_IS
    return Put(SYSTEM_NAMESPACE, trust_key(name), encode_value(rule), None, 0, condition, replaces)
