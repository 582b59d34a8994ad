"""A trust rule in words, for `kvp2p trust` and `kvp2p access`."""

from kvp2p.client.admin_documents import TrustInfo


def shown_claims(rule: TrustInfo) -> str:
    """Return the claims that must match, such as "groups=ops, email=ana@example.com"."""
    return ", ".join(f"{name}={value}" for name, value in rule.claims.items())


def shown_rule_rights(rule: TrustInfo) -> str:
    """Return the rights of a rule's tokens, such as "read: config-*; write: config-*"."""
    parts = [
        f"{name}: {', '.join(rule.only_in.get(name) or rule.namespaces or ['all namespaces'])}"
        for name in rule.permissions
    ]
    parts += [f"prefix {prefix!r}" for prefix in rule.prefixes]
    for pattern, prefixes in rule.write_prefixes.items():
        parts += [f"write prefix {pattern}={prefix}" for prefix in prefixes]
    return "; ".join(parts)
