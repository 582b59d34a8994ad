"""What a trust rule grants at present, and whether it refuses sign-ins.

Decides: the namespaces of a new token, and which rules `kvp2p status` names.
Keeps true: the status makes each check of a sign-in that does not depend on the caller or on the
issuer. It lets other requests run between two rules.
"""

import time
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec
import trio
from msgspec import structs

from kvp2p.core.data.edges import literal_of, matches
from kvp2p.core.data.system_rows import Permission, StoredNamespace, Token
from kvp2p.core.data.trust import TrustRule
from kvp2p.core.data.unknown_fields import require_supported
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import TRUST_RULES_MAX
from kvp2p.http.api.admin.token_rights import TokenRights, requested_rights, with_rights
from kvp2p.http.api.admin.tokens import token_put
from kvp2p.http.api.sign_in.rule_checks import why_open_to_strangers
from kvp2p.runtime.tokens.inheritance import child_of
from kvp2p.runtime.tokens.signed_in import all_rules, full_rules
from kvp2p.schema.admin_documents import RefusingRule
from kvp2p.schema.admin_requests import RightsRequest
from kvp2p.store.reads.replica import Replica

_LONGEST_NAMES: Final = "x" * 16_384  # room for the subject and the names of a token


def require_usable(name: str, rule: TrustRule) -> None:
    """Raise RequestError for a rule that only an earlier or a later release accepts."""
    require_supported(rule, "this rule")
    if why := why_open_to_strangers(rule.issuer, rule.claims):
        message = f"strangers could sign in by the rule {name}, so an admin must replace it: {why}"
        raise RequestError("forbidden", message)


class RuleStates:
    """Finds the rights of rules, and remembers them until a namespace changes."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._namespaces: tuple[StoredNamespace, ...] = ()
        self._searched: list[tuple[str, StoredNamespace]] = []
        self._rights: dict[bytes, TokenRights | RequestError] = {}  # by the hash of the anchor

    def rights(self, rule: TrustRule, anchor: Token) -> TokenRights:
        """Return the rights of a new token. Raises RequestError if there can be no such token."""
        namespaces = self._replica.namespaces()
        if namespaces is not self._namespaces or len(self._rights) > 2 * TRUST_RULES_MAX:
            self._namespaces, self._rights = namespaces, {}
            self._searched = [(f"{each.namespace.hex()} {each.title}", each) for each in namespaces]
        if anchor.token_hash not in self._rights:
            try:
                self._rights[anchor.token_hash] = self._find_rights(rule, anchor)
            except RequestError as error:
                self._rights[anchor.token_hash] = error.with_traceback(None)
        found = self._rights[anchor.token_hash]
        if isinstance(found, RequestError):
            raise RequestError(found.code, found.message, found.limit)
        return found

    def _find_rights(self, rule: TrustRule, anchor: Token) -> TokenRights:
        def matching(pattern: str) -> Iterator[NamespaceId]:
            literal, account = literal_of(pattern), anchor.account
            for found in [found for text, found in self._searched if literal in text]:
                if found.account == account and matches([pattern], found, account):
                    yield found.namespace

        def find(patterns: Sequence[str]) -> frozenset[NamespaceId]:
            return frozenset().union(*map(matching, patterns))

        asked = msgspec.json.decode(rule.rights, type=RightsRequest)
        try:
            rights = requested_rights(asked, find)._replace(prefixes=rule.prefixes)
            # A prefix may name the id of a namespace whose new title the rule does not match.
            if (written := rights.scopes.get(Permission.WRITE)) is not None:
                pairs = frozenset(pair for pair in rights.write_prefixes if pair[0] in written)
                rights = rights._replace(write_prefixes=pairs)
            token_put(with_rights(structs.replace(anchor, subject=_LONGEST_NAMES), rights))
        except RequestError as error:
            message = f"the rule {anchor.rule} cannot issue a token, because {error.message}"
            raise RequestError(error.code, message, error.limit) from error
        if all(there == frozenset() for there in rights.scopes.values()):
            message = f"no namespace matches the patterns of the rule {anchor.rule}; create one"
            raise RequestError("namespace_not_found", message)
        return rights

    async def refusing(self) -> list[RefusingRule]:
        """Return the rules in force that refuse some or all sign-ins, the broken ones first."""
        now = time.time()
        with self._replica.view() as view:
            rules = [stored for stored in all_rules(view.transaction) if stored.is_in_force(now)]
            found = {
                name: RefusingRule(name=name, reason=reason, is_broken=False)
                for name, reason in full_rules(view.transaction, rules, now).items()
            }
        for name, rule, _, anchor in rules:
            assert anchor is not None, "the rule is in force"
            await trio.lowlevel.checkpoint()  # the rights for 1 000 namespaces take 5 ms
            try:
                require_usable(name, rule)
                with self._replica.view() as view:
                    child_of(view.transaction, anchor, anchor)
                self.rights(rule, anchor)
            except RequestError as error:
                is_broken = error.code != "namespace_not_found"  # a rule may precede its namespaces
                found[name] = RefusingRule(name=name, reason=error.message, is_broken=is_broken)
        return sorted(found.values(), key=lambda rule: (not rule.is_broken, rule.name))
