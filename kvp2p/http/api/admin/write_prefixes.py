"""Keeps the write prefixes of sites and trust rules from going missing.

Both name a namespace by its title. If a prefix names no namespace, but a wider pattern still allows
writes, then they may write all keys. A new title or a typing error must not cause that silently.
In and out: the functions raise RequestError `bad_request`.
"""

from collections.abc import Iterator, Sequence
from typing import Final

import msgspec
from msgspec import structs

from kvp2p.core.data.edges import decode_row_value, matches
from kvp2p.core.data.sites import SITE_PREFIX, Rights, SiteRow
from kvp2p.core.data.system_rows import Permission, StoredNamespace
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import AccountId
from kvp2p.core.state.store_port import ReadTransaction, system_rows_under
from kvp2p.runtime.tokens.signed_in import all_rules
from kvp2p.schema.admin_requests import RightsRequest

_ALL: Final = ("*",)


def require_prefixes_kept(txn: ReadTransaction, namespace: StoredNamespace, title: str) -> None:
    """Refuse a new title with which a site or a rule could write all keys instead of some."""
    renamed = structs.replace(namespace, title=title)
    for writer, rights, account in _writers(txn, namespace.account):
        is_lifted = rights.prefixes_in(namespace, account) and not rights.prefixes_in(
            renamed, account
        )
        if is_lifted and rights.may_write(renamed, account):
            raise RequestError(
                "bad_request",
                f"with the title {title[:80]!r}, {writer} would lose its write prefix, and could "
                "write all keys; first give it the right and the prefix for the id "
                f"{namespace.namespace.hex()}",
            )


def require_prefixes_match(
    asked: RightsRequest, namespaces: Sequence[StoredNamespace], account: AccountId
) -> None:
    """Refuse a new rule with a write prefix for a name that may be misspelt."""
    written = _rights_of(asked).write
    own = [found for found in namespaces if found.account == account]
    for pattern in asked.write_prefixes or ():
        # A pattern that the rule also has for its writes may precede its namespaces.
        if pattern not in written and not any(matches([pattern], found, account) for found in own):
            raise RequestError(
                "bad_request",
                f"the write prefix for {pattern[:80]!r} would limit nothing, because no namespace "
                "has this name; correct it, or first create the namespace",
            )


def _writers(txn: ReadTransaction, account: AccountId) -> Iterator[tuple[str, Rights, AccountId]]:
    """Yield the sites, and the rules of an account, each with the account of its titles."""
    for key, row in system_rows_under(txn, SITE_PREFIX):
        if site := decode_row_value(row, SiteRow):
            name = key.removeprefix(SITE_PREFIX).decode("ascii", "replace")
            yield f"the site {name}", site.rights, txn.identity.account
    for name, rule, _, anchor in all_rules(txn):
        if anchor is not None and anchor.account == account:
            asked = msgspec.json.decode(rule.rights, type=RightsRequest)
            yield f"the trust rule {name}", _rights_of(asked), account


def _rights_of(asked: RightsRequest) -> Rights:
    """Return a rule's patterns for writes and its write prefixes, as a site would have them."""
    written = (asked.only_in or {}).get(Permission.WRITE) or asked.namespaces or _ALL
    prefixes = (asked.write_prefixes or {}).items()
    pairs = tuple((pattern, text) for pattern, texts in prefixes for text in texts)
    return Rights(write=tuple(written), write_prefixes=pairs)
