"""Reads trust rules from a store, and limits the number of signed-in tokens.

Decides: how many live tokens a subject, a rule and all rules may have.
Keeps true: sign-ins cannot fill the store with tokens [I9]. These tokens use neither the quota of
an account nor the room for lasting tokens.
In and out: a read transaction in; rules, or RequestError, out.

The member that creates a token counts, and not the leader, whose other writes should not wait for
that. A member counts twice: before it writes a token, and again when it has all earlier writes.
Only then does the caller get the secret. So sign-ins need no lock, and the limits hold even if
several members create tokens at once.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from kvp2p.core.data.edges import decode_row_value
from kvp2p.core.data.row import is_value, row_body, row_expires_at, row_version
from kvp2p.core.data.system_rows import TOKEN_PREFIX, Token, decode_value, token_key
from kvp2p.core.data.trust import TRUST_PREFIX, TrustRule, trust_key
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, Version
from kvp2p.core.limits import RULE_TOKENS_MAX, SIGNED_IN_TOKENS_MAX, SUBJECT_TOKENS_DEFAULT
from kvp2p.core.state.store_port import ReadTransaction, system_rows_under
from kvp2p.runtime.tokens.token_index import TokenIndex, owners_of, token_index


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


def signed_in_token(txn: ReadTransaction, token_id: str) -> Token | None:
    """Return the token with an id, if it has signed in. Any text is allowed as the id."""
    start = TOKEN_PREFIX + token_id.encode(errors="replace")
    _, row = next(system_rows_under(txn, start), (b"", b""))
    has_subject = row and row_expires_at(row)  # saves decoding lasting tokens
    token = decode_value(row_body(row), Token, b"") if has_subject else None
    return token if token is not None and token.token_id == token_id and token.subject else None


def require_room(
    txn: ReadTransaction, token: Token, now_s: float, written: Version | None = None
) -> None:
    """Raise RequestError `quota_exceeded` if a new token with a subject exceeds a limit.

    If the token is stored already, `written` is its version. Later tokens do not count against it.
    """
    stored = find_rule(txn, token.rule)
    subject_max = SUBJECT_TOKENS_DEFAULT if stored is None else stored.rule.tokens_max
    if refusal := _refusal(token_index(txn), token, subject_max, now_s, written):
        raise refusal


def full_rules(txn: ReadTransaction, rules: Sequence[StoredRule], now_s: float) -> dict[str, str]:
    """Return the reason for each of these rules that has a subject which cannot sign in again."""
    if not rules:
        return {}
    index = token_index(txn)
    is_full = index.count_live((), now_s) >= SIGNED_IN_TOKENS_MAX
    limits = {
        name: rule.tokens_max
        for name, rule, *_ in rules
        if is_full or index.count_live((name,), now_s) >= min(rule.tokens_max, RULE_TOKENS_MAX)
    }
    one_each = {
        owners_of(head): head
        for head in index.heads.values()
        if head.subject and head.rule in limits
    }
    return {
        token.rule: refusal.message
        for token in one_each.values()
        if (refusal := _refusal(index, token, limits[token.rule], now_s))
    }


def _refusal(
    index: TokenIndex, token: Token, subject_max: int, now_s: float, written: Version | None = None
) -> RequestError | None:
    limits = (subject_max, RULE_TOKENS_MAX, SIGNED_IN_TOKENS_MAX)
    for owner, limit in zip(owners_of(token), limits, strict=True):
        count = index.count_live(owner, now_s)
        if count >= limit and written is not None:
            count = index.count_live_before(owner, now_s, written)
        if count >= limit:
            names = ("the cluster", f"the rule {token.rule}", f"the subject {token.subject[:80]!r}")
            return RequestError(
                "quota_exceeded",
                f"{names[len(owner)]} has reached its limit of {limit} live tokens from signing "
                "in. Use one token for its whole life, or wait until some expire",
                limit,
            )
    return None
