"""Trust rules: list, add and remove them, and replace their keys.

`core/data/trust.py` explains a rule and its anchor.
Keeps true:
* No response and no line of the audit log has the secret of a client.
* A rule's row goes only after all its tokens, so an interrupted removal can be repeated.
"""

import json
import re
import time
from collections.abc import Iterable, Sequence
from functools import partial
from hashlib import blake2b
from typing import Final

import msgspec
from msgspec import structs
from starlette.requests import Request
from starlette.responses import Response

from kvp2p.core.data.edges import NAME_PATTERN, matches_title, normal_pattern
from kvp2p.core.data.operations import Acknowledge, Condition, Delete, Ending, Put, unknown
from kvp2p.core.data.system_rows import Permission, Token, token_key
from kvp2p.core.data.trust import TrustRule, trust_key, trust_put
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import ID_BYTES, LOOKS_LIKE_ID, SYSTEM_NAMESPACE, NamespaceId, Version
from kvp2p.core.limits import INLINE_VALUE_BYTES_MAX, TRUST_RULES_MAX
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.http.api.admin.bodies import read_request
from kvp2p.http.api.admin.cluster import empty_response
from kvp2p.http.api.admin.permissions import Handlers
from kvp2p.http.api.admin.revocation import revoke_token
from kvp2p.http.api.admin.token_rights import (
    TokenRights,
    parse_prefixes,
    requested_rights,
    with_rights,
)
from kvp2p.http.api.admin.tokens import new_token, requested_account, token_put
from kvp2p.http.api.admin.write_prefixes import require_prefixes_match
from kvp2p.http.api.guard import guarded, submit_write
from kvp2p.http.api.json_responses import require_acked
from kvp2p.http.api.sign_in.exchange import rule_not_found
from kvp2p.http.api.sign_in.key_sets import key_set_in
from kvp2p.http.api.sign_in.rule_checks import require_key_set, require_valid
from kvp2p.runtime.tokens.inheritance import require_could_create
from kvp2p.runtime.tokens.signed_in import StoredRule, all_rules, find_rule
from kvp2p.runtime.tokens.token_index import token_index
from kvp2p.schema.admin_documents import TrustInfo, TrustList
from kvp2p.schema.admin_requests import RightsRequest, TrustKeysRequest, TrustRequest

_DEFAULT_SCOPE: Final = "openid email profile"
_SWEPT_MAX: Final = 50  # ended rules that one new rule removes; guess


class AdminTrust(Handlers):
    """The routes under /admin/v1/trust."""

    async def list(self, request: Request) -> TrustList:  # async is required by Endpoints
        """Return the rules that are not revoked, ordered by name."""
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            index, now = token_index(view.transaction), time.time()
            rules = [
                trust_info(stored.rule, stored.anchor, index.count_live((stored.name,), now))
                for stored in all_rules(view.transaction)
                if stored.anchor is not None
            ]
        return TrustList(rules=rules)

    async def add(self, request: Request) -> TrustInfo:
        """Create a rule. The same write removes some rules that have ended."""
        asked = await read_request(request, TrustRequest)
        guarded(request).subject = f"{asked.name} {asked.issuer} {json.dumps(asked.claims)}"
        require_valid(asked)
        require_acked(await self._node.read_index())  # this node may lack the latest rules
        with self._permissions.view(request, Permission.ADMIN) as (view, creator):
            txn = view.transaction
            account = requested_account(view, creator, asked.account)
            _, child = new_token(view, creator, asked.name, account, TokenRights({}), 0)
            anchor = structs.replace(child, rule=asked.name, subject="")  # it keeps the names
            rule = _rule_of(asked, anchor, txn.identity.cluster.hex(), creator.subject)
            require_prefixes_match(asked, self._permissions.replica.namespaces(), account)
            writes = _making_room(asked.name, txn)
            replaced = find_rule(txn, asked.name)
        put = _put_of(asked.name, rule, None if replaced is None else replaced.version)
        require_acked(await submit_write(request, self._node, [*writes, token_put(anchor), put]))
        return trust_info(rule, anchor, 0)

    async def set_keys(self, request: Request) -> Response:
        """Replace the key set of a rule. Its tokens stay."""
        keys = (await read_request(request, TrustKeysRequest)).keys
        require_key_set(keys)
        stored = await self._find(request)
        if stored.anchor is None:
            raise rule_not_found(stored.name)
        if not stored.rule.keys:
            message = f"members find the keys of the rule {stored.name} by discovery; it needs none"
            raise RequestError("bad_request", message)
        with self._permissions.view(request, Permission.ADMIN) as (view, caller):
            require_could_create(view.transaction, caller, stored.anchor)
        provenance = stored.rule.provenance.changed(caller.lineage)
        rule = structs.replace(stored.rule, keys=keys, provenance=provenance)
        put = _put_of(stored.name, rule, stored.version)
        return empty_response(
            await submit_write(request, self._node, [put], acknowledge=Acknowledge.MAJORITY)
        )

    async def remove(self, request: Request) -> Response:
        """Remove a rule, with its tokens and all that they have created."""
        caller = self._permissions.require(request, Permission.ADMIN)
        stored = await self._find(request)
        replica, anchor_id = self._permissions.replica, stored.rule.anchor.hex()[:16]
        try:
            outcome = await revoke_token(
                request, replica, self._node, caller, anchor_id, with_children=True
            )
            if outcome.ending is Ending.UNKNOWN:
                advice = f"repeat `kvp2p trust remove {stored.name}`"
                outcome = unknown(f"some tokens of the rule may still work; {advice}")
            require_acked(outcome)
        except RequestError as error:
            if error.code != "token_not_found":  # otherwise an earlier request has revoked all
                raise
        # The rule has ended. This only tidies up, and fails if the caller had signed in by it.
        await submit_write(
            request, self._node, [_removal(stored)], acknowledge=Acknowledge.MAJORITY
        )
        return Response(status_code=204)

    async def _find(self, request: Request) -> StoredRule:
        name = request.path_params["rule"]
        require_acked(await self._node.read_index())  # the rule may be new
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            stored = find_rule(view.transaction, name) if re.match(NAME_PATTERN, name) else None
        if stored is None:
            raise rule_not_found(name)
        return stored


def _rule_of(asked: TrustRequest, anchor: Token, cluster_id: str, added_by: str) -> TrustRule:
    rights = RightsRequest(asked.permissions, asked.namespaces, asked.only_in, asked.write_prefixes)
    prefixes = parse_prefixes(asked.prefixes)
    # This refuses the rights now if each sign-in would.
    find = partial(_one_for_each, asked.write_prefixes or ())
    with_rights(anchor, requested_rights(rights, find)._replace(prefixes=prefixes))
    return TrustRule(
        anchor=anchor.token_hash,
        issuer=asked.issuer,
        audience=asked.audience or asked.client_id or cluster_id,
        claims=asked.claims,
        rights=msgspec.json.encode(rights).decode(),
        lifetime_s=asked.lifetime_s,
        tokens_max=asked.tokens_max,
        prefixes=prefixes,
        keys=asked.keys or "",
        issuer_ca=asked.issuer_ca or "",
        client_id=asked.client_id or "",
        client_secret=asked.client_secret or "",
        scope=asked.scope or (_DEFAULT_SCOPE if asked.client_id else ""),
        added_by=added_by,
    )


def _one_for_each(titles: Iterable[str], patterns: Sequence[str]) -> frozenset[NamespaceId]:
    """Return ids as if each pattern matched one namespace of its own, and some of `titles`."""
    matched = [
        title
        for title in titles
        for each in patterns
        if matches_title(each, title) or ("*" in each and LOOKS_LIKE_ID.fullmatch(title))
    ]
    texts = (normal_pattern(name).encode(errors="replace") for name in (*patterns, *matched))
    return frozenset(NamespaceId(blake2b(text, digest_size=ID_BYTES).digest()) for text in texts)


def _put_of(name: str, rule: TrustRule, replaces: Version | None) -> Put:
    put = trust_put(name, rule, replaces)
    if len(put.value) > INLINE_VALUE_BYTES_MAX:
        raise RequestError(
            "value_too_large",
            f"the rule takes {len(put.value)} bytes; the limit is {INLINE_VALUE_BYTES_MAX}. Leave "
            "out old keys and certificates",
            INLINE_VALUE_BYTES_MAX,
        )
    return put


def _making_room(name: str, txn: ReadTransaction) -> list[Delete]:
    """Return the deletes of rules that have ended. Raises RequestError if `name` has no room."""
    now = time.time()
    rules = list(all_rules(txn))
    index = token_index(txn)
    in_force = {
        stored.name
        for stored in rules
        # After an interrupted removal, a rule still has tokens.
        if stored.is_in_force(now) or index.count_live((stored.name,), now)
    }
    if name in in_force:
        message = f"there is a rule {name} already; use another name, or first remove it"
        raise RequestError("rule_exists", message)
    if len(in_force) >= TRUST_RULES_MAX:
        message = f"the cluster has {TRUST_RULES_MAX} trust rules, which is the limit; remove some"
        raise RequestError("quota_exceeded", message, TRUST_RULES_MAX)
    ended = [stored for stored in rules if stored.name not in in_force]
    ended = sorted(ended, key=lambda stored: stored.name != name)[:_SWEPT_MAX]
    return [
        *(_removal(stored) for stored in ended if stored.name != name),
        *(Delete(SYSTEM_NAMESPACE, token_key(old.rule.anchor)) for old in ended if old.anchor),
    ]


def _removal(stored: StoredRule) -> Delete:
    return Delete(SYSTEM_NAMESPACE, trust_key(stored.name), Condition.VERSION_IS, stored.version)


def trust_info(rule: TrustRule, anchor: Token, live_tokens: int) -> TrustInfo:
    """Return a rule as the API shows it."""
    rights = msgspec.json.decode(rule.rights, type=RightsRequest)
    return TrustInfo(
        name=anchor.rule,
        id=anchor.token_id,
        issuer=rule.issuer,
        audience=rule.audience,
        claims=rule.claims,
        account=anchor.account.hex(),
        permissions=[*map(str, rights.permissions)],
        namespaces=rights.namespaces,
        only_in=rights.only_in or {},
        write_prefixes=rights.write_prefixes or {},
        prefixes=[prefix.decode("utf-8", "replace") for prefix in rule.prefixes],
        lifetime_s=rule.lifetime_s,
        tokens_max=rule.tokens_max,
        live_tokens=live_tokens,
        key_ids=[str(key.key_id) for key in key_set_in(rule.keys).keys] if rule.keys else None,
        client_id=rule.client_id or None,
        expires_at=anchor.expires_at or None,
        ancestors=list(anchor.lineage[:-1]),
    )
