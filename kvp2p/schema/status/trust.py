"""A trust rule in words, for `kvp2p trust`, `kvp2p access` and `kvp2p status`."""

from collections.abc import Iterator, Sequence

from kvp2p.schema.admin_documents import RefusingRule, TrustInfo
from kvp2p.schema.status.tokens import NAMED_MAX
from kvp2p.schema.status.wording import Remark, fault, listed, warning


def format_claims(rule: TrustInfo) -> str:
    """Return the claims that must match, such as "groups=ops, email=ana@example.com"."""
    return ", ".join(f"{name}={value}" for name, value in rule.claims.items())


def format_rule_rights(rule: TrustInfo) -> str:
    """Return the rights of a rule's tokens, such as "read: config-*; write: config-*"."""
    parts = [
        f"{name}: {', '.join(rule.only_in.get(name) or rule.namespaces or ['all namespaces'])}"
        for name in rule.permissions
    ]
    parts += [f"prefix {prefix!r}" for prefix in rule.prefixes]
    for pattern, prefixes in rule.write_prefixes.items():
        parts += [f"write prefix {pattern}={prefix}" for prefix in prefixes]
    return "; ".join(parts)


def remarks_about_rules(rules: Sequence[RefusingRule]) -> Iterator[Remark]:
    """Yield a remark for each of the first rules that refuse sign-ins."""
    for rule in rules[:NAMED_MAX]:
        remark = fault if rule.is_broken else warning
        yield remark(f"The trust rule {rule.name} refuses sign-ins: {rule.reason}.")
    if others := [rule.name for rule in rules[NAMED_MAX:]]:
        yield warning(f"So do the rules {listed(others)}. `kvp2p status --json` has the reasons.")
