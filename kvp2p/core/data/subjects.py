"""Subjects: the persons and jobs that sign in, and the names by which an admin finds them.

A sign-in exchanges a JWT for a token. An admin must later be able to find all tokens of one person.
So this module chooses the claim that names the subject, and fills the fields `subject` and `names`
of the token. It also decides which tokens a search for a name finds.

Keeps true
* An unverified name begins with `unverified:`. The mark comes first, so it is still visible when a
  list shortens the name. Names never decide whether a trust rule matches.
* A token stores only digests of the other names, because edges get its row.
* A search errs on the side of finding too many tokens. Their owners can sign in again.

Source: OpenID Connect Core 1.0 (2014), sections 5.1 and 5.7.
"""

import json
from collections.abc import Collection, Iterator, Mapping
from hashlib import blake2b
from typing import Final
from unicodedata import normalize

from kvp2p.core.data.system_rows import Token
from kvp2p.core.data.trust import claim_in
from kvp2p.core.limits import SUBJECT_CHARS_MAX

_UNVERIFIED: Final = "unverified:"
_AS: Final = " as "  # if ana signs in and adds a rule, its subjects are named like "ana as ben"
# The first of these names a person who has no verified address. Microsoft sends the last two.
_SHOWN_CLAIMS: Final = ("email", "preferred_username", "upn", "unique_name")
_NAME_CLAIMS: Final = (
    *_SHOWN_CLAIMS,
    *("sub", "oid", "name", "nickname", "username", "login", "emails"),
    *("actor", "user_login", "user_email"),  # who has started a job at GitHub or GitLab
)
_NAMES_PER_CLAIM_MAX: Final = 64  # guess


def subject_of(claims: Mapping[str, object], added_by: str = "") -> str:
    """Return the name for lists: a verified address, a marked other name, or else `sub`."""
    email = claim_in(claims, "email")
    if isinstance(email, str) and email:
        subject = email
    elif unverified := next(_names_in(claims, _SHOWN_CLAIMS), ""):
        subject = _UNVERIFIED + unverified.replace(" ", "_")  # so it cannot contain _AS
    else:
        subject = str(claims["sub"])
    subject = subject if subject.isprintable() else ascii(subject)
    return (added_by + _AS + subject if added_by else subject)[:SUBJECT_CHARS_MAX]


def name_digests(
    issuer: str, claims: Mapping[str, object], user_info: Mapping[str, object]
) -> tuple[str, ...]:
    """Return the field `names` of a token. The first digest stays the same if all names change."""
    names = {
        _folded(name) for sent in (claims, user_info) for name in _names_in(sent, _NAME_CLAIMS)
    }
    return _digest([issuer, str(claims["sub"])]), *sorted(map(_digest, names))


def own_name(subject: str) -> str:
    """Return a subject without the names of those who have added its rule."""
    return subject.rpartition(_AS)[2]


def is_unverified(subject: str) -> bool:
    """Return whether the owner of a subject may have chosen it."""
    return _UNVERIFIED in subject


def tokens_named(tokens: Collection[Token], name: str) -> list[Token]:
    """Return the tokens of all subjects that have signed in with a name, in any letter case.

    That includes their tokens from before and after a change of this name, and the anchors of the
    rules that they have added.
    """
    folded = _folded(name)
    digest = _digest(folded)
    found = [token.names for token in tokens if digest in token.names]
    identities = {names[0] for names in found}
    other_names = {each for names in found for each in names}

    def is_named(token: Token) -> bool:
        if folded and f"{_AS}{folded}{_AS}" in f"{_AS}{_folded(token.subject)}{_AS}":
            return True
        if token.names:
            return token.names[0] in identities
        return _digest(_folded(own_name(token.subject))) in other_names  # from release 0.3.0

    return [token for token in tokens if token.rule and is_named(token)]


def _names_in(claims: Mapping[str, object], wanted: tuple[str, ...]) -> Iterator[str]:
    for found in map(claims.get, wanted):
        for name in found[:_NAMES_PER_CLAIM_MAX] if isinstance(found, list) else [found]:
            if type(name) in {str, int} and str(name).strip():
                yield str(name)


def _folded(name: str) -> str:
    folded = normalize("NFKC", name).upper().casefold().replace("i\u0307", "i")  # also for Turkish
    return folded.replace(_UNVERIFIED, "").strip()


def _digest(value: object) -> str:
    return blake2b(json.dumps(value).encode(), digest_size=8).hexdigest()
