"""Reads trust rules from a store, and limits the number of signed-in tokens.

Decides: how many live tokens a subject, a rule and all rules may have.
Keeps true: I9. These tokens use neither the quota of an account nor the room for lasting tokens.
In and out: a read transaction in; rules, or RequestError, out.

The member that creates a token counts, and not the leader: it reads the rows of all tokens, and no
write should wait for that. So tokens that several members create at once may exceed a limit by one
each.
"""

from collections.abc import Iterator
from typing import NamedTuple

from kvp2p.core.data.edges import decode_row_value
from kvp2p.core.data.row import is_value, row_body, row_expires_at, row_version
from kvp2p.core.data.system_rows import TOKEN_PREFIX, Token, decode_value, token_key
from kvp2p.core.data.trust import TRUST_PREFIX, TrustRule, trust_key
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, Version
from kvp2p.core.limits import RULE_TOKENS_MAX, SIGNED_IN_TOKENS_MAX, SUBJECT_TOKENS_DEFAULT
from kvp2p.core.state.store_port import ReadTransaction, system_rows_under


class StoredRule(NamedTuple):
    """A rule as a store has it. `anchor` is None if the anchor token was revoked."""

    name: str
    rule: TrustRule
    version: Version
    anchor: Token | None

    def is_in_force(self, now_s: float) -> bool:
        return self.anchor is not None and not 0 < self.anchor.expires_at <= now_s


def find_rule(txn: ReadTransaction, name: str) -> StoredRule | None:
    """Return the rule with a valid name, even if it is not in force."""
    return _stored(txn, name, txn.row(SYSTEM_NAMESPACE, trust_key(name)))


def all_rules(txn: ReadTransaction) -> Iterator[StoredRule]:
    """Yield all rules by name, also those that are not in force."""
    for key, row in system_rows_under(txn, TRUST_PREFIX):
        if stored := _stored(txn, key.removeprefix(TRUST_PREFIX).decode("ascii", "replace"), row):
            yield stored


def _stored(txn: ReadTransaction, name: str, row: bytes | None) -> StoredRule | None:
    rule = decode_row_value(row, TrustRule)
    if row is None or rule is None:
        return None
    anchor_row = txn.row(SYSTEM_NAMESPACE, token_key(rule.anchor))
    anchor = None
    if anchor_row is not None and is_value(anchor_row):
        anchor = decode_value(row_body(anchor_row), Token, rule.anchor)
    return StoredRule(name, rule, row_version(row), anchor)


class LiveSignIn(NamedTuple):
    """Who has a token, and until which unix second."""

    rule: str
    subject: str
    expires_at: int


_decoded: dict[bytes, LiveSignIn] = {}  # by the key of its row; these fields never change


def live_sign_ins(txn: ReadTransaction, now_s: float) -> list[LiveSignIn]:
    """Return an entry for each signed-in token that has not expired."""
    found = {
        key: _decoded.get(key) or _sign_in_of(row)
        for key, row in system_rows_under(txn, TOKEN_PREFIX)
        if row_expires_at(row) > now_s
    }
    _decoded.clear()
    _decoded.update(found)
    return [sign_in for sign_in in found.values() if sign_in.expires_at > now_s]


def _sign_in_of(row: bytes) -> LiveSignIn:
    token = decode_value(row_body(row), Token, b"")
    return (
        LiveSignIn(token.rule, token.subject, token.expires_at) if token else LiveSignIn("", "", 0)
    )


def signed_in_token(txn: ReadTransaction, token_id: str) -> Token | None:
    """Return the token with an id, if it has signed in. Any text is allowed as the id."""
    start = TOKEN_PREFIX + token_id.encode(errors="replace")
    _, row = next(system_rows_under(txn, start), (b"", b""))
    has_subject = row and row_expires_at(row)  # saves decoding lasting tokens
    token = decode_value(row_body(row), Token, b"") if has_subject else None
    return token if token is not None and token.token_id == token_id and token.subject else None


def require_room(txn: ReadTransaction, token: Token, now_s: float) -> None:
    """Raise RequestError `quota_exceeded` if a new token with a subject would exceed a limit."""
    stored = find_rule(txn, token.rule)
    subject_max = SUBJECT_TOKENS_DEFAULT if stored is None else stored.rule.tokens_max
    live = live_sign_ins(txn, now_s)
    subjects = [found.subject for found in live if found.rule == token.rule]
    for owner, count, limit in (
        (f"the subject {token.subject[:80]!r}", subjects.count(token.subject), subject_max),
        (f"the rule {token.rule}", len(subjects), RULE_TOKENS_MAX),
        ("the cluster", len(live), SIGNED_IN_TOKENS_MAX),
    ):
        if count >= limit:
            raise RequestError(
                "quota_exceeded",
                f"{owner} has {count} live tokens from signing in; the limit is {limit}. Use one "
                "token for its whole life, or wait until some expire",
                limit,
            )
