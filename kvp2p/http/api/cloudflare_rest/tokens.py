"""Tokens in Cloudflare's form: policies with permission groups and resources.

Decides: what a policy means in kvp2p. The permission groups of Workers KV have Cloudflare's ids, so
existing scripts work. As at Cloudflare, the group for writing includes reading. A resource is an
account or one namespace. Cloudflare has no name for a namespace as a resource, so kvp2p uses its
own: `kvp2p.namespace.{id}`. The field `prefixes` of a token is also an extension.
Keeps true:
* A token never permits more than its policies. Policies that kvp2p cannot enforce are rejected:
  denials, resources of several accounts, and conditions other than `request_ip`.
* An admin can create tokens only for accounts that the admin's own token may administer.
* The text of a token is only in the response to the request that creates it.
In and out: calls of an admin in, responses out. `verify` and `permission_groups` accept every
valid token.
Source: Cloudflare's API for tokens. `/accounts/{account}/tokens` has the tokens of one account,
`/user/tokens` those of all accounts that the caller's token sees.
"""

import time
from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final

from starlette.responses import Response

from kvp2p.core.data.operations import Ending
from kvp2p.core.data.system_rows import Permission, Token
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import AccountId, NamespaceId
from kvp2p.http.api.admin.revocation import revoke_token
from kvp2p.http.api.admin.token_rights import Scopes, TokenRights, grouped_scopes, parse_prefixes
from kvp2p.http.api.admin.tokens import confirm_room, listed_tokens, new_token, token_put
from kvp2p.http.api.cloudflare_rest.accounts import accessible_accounts, account_in_path
from kvp2p.http.api.cloudflare_rest.call import Authorizer, Call
from kvp2p.http.api.cloudflare_rest.envelope import result_response, translate_outcome
from kvp2p.http.api.cloudflare_rest.path_matching import RestRoute
from kvp2p.http.api.guard import guarded
from kvp2p.runtime.audit.audit_log import CREATE_TOKEN, LIST_TOKENS, REVOKE_TOKEN
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.tokens.token_index import whole_token
from kvp2p.runtime.tokens.token_limits import EXCLUDED, parse_addresses
from kvp2p.store.reads.replica import View

ACCOUNT_RESOURCE: Final = "com.cloudflare.api.account."
NAMESPACE_RESOURCE: Final = "kvp2p.namespace."
READ_GROUP: Final = "8b47d2786a534c08a1f94ee8f9f599ef"
WRITE_GROUP: Final = "f7f0eda5697f475c90846e879bab8666"
ADMIN_GROUP: Final = b"kvp2p admin".hex().ljust(32, "0")  # Cloudflare has no such group
METRICS_GROUP: Final = b"kvp2p metrics".hex().ljust(32, "0")
EVALUATE_GROUP: Final = b"kvp2p evaluate".hex().ljust(32, "0")
_LAST_SECOND: Final = 253_402_300_799  # the end of 9999, datetime's last year
# Fields that would restrict a token, each with the value that restricts nothing.
_UNSUPPORTED: Final = {
    "not_before": None,
    "status": "active",
    "requests_per_second": None,
    "bytes_per_second": None,
}
_GROUPS: Final = {
    READ_GROUP: ("Workers KV Storage Read", frozenset({Permission.READ})),
    WRITE_GROUP: ("Workers KV Storage Write", frozenset({Permission.READ, Permission.WRITE})),
    ADMIN_GROUP: ("kvp2p Admin", frozenset({Permission.ADMIN})),
    EVALUATE_GROUP: ("kvp2p Evaluate", frozenset({Permission.EVALUATE})),
    METRICS_GROUP: ("kvp2p Metrics", frozenset({Permission.METRICS})),
}


def token_routes(credentials: Authorizer, node: NodeClient) -> list[RestRoute]:
    """Return the routes for tokens.

    `/verify` and `/permission_groups` come before `/{token}`, which matches these paths, too.
    """
    tokens = Tokens(credentials, node)
    return [
        route
        for collection in ("accounts/{account}/tokens", "user/tokens")
        for route in (
            RestRoute("GET", collection, tokens.list, logged=LIST_TOKENS),
            RestRoute("POST", collection, tokens.create, logged=CREATE_TOKEN),
            RestRoute("GET", collection + "/verify", tokens.verify),
            RestRoute("GET", collection + "/permission_groups", tokens.permission_groups),
            RestRoute("GET", collection + "/{token}", tokens.get, logged=LIST_TOKENS),
            RestRoute("DELETE", collection + "/{token}", tokens.delete, logged=REVOKE_TOKEN),
        )
    ]


class Tokens:
    """The handlers for tokens."""

    def __init__(self, credentials: Authorizer, node: NodeClient) -> None:
        self._credentials = credentials
        self._node = node

    async def verify(self, call: Call) -> Response:  # async is required by Handler
        """Confirm that the token of the call is active. An invalid token gets an error."""
        with self._credentials.replica.view() as view:
            token = (
                self._credentials.account(view, call)
                if "account" in call.path_parameters
                else self._credentials.token(view, call)
            )
        return result_response({"id": token.token_id, "status": "active", **_expiry_as_json(token)})

    async def permission_groups(self, call: Call) -> Response:  # async is required by Handler
        """Return the permission groups that a policy may contain."""
        with self._credentials.replica.view() as view:
            self._credentials.token(view, call)
        scopes = [ACCOUNT_RESOURCE.removesuffix(".")]
        return result_response(
            [
                {"id": group_id, "name": name, "scopes": scopes}
                for group_id, (name, _) in _GROUPS.items()
            ]
        )

    async def list(self, call: Call) -> Response:  # async is required by Handler
        """Return a page of tokens, the oldest first. Expired ones need `include_expired=true`."""
        with self._credentials.replica.view() as view:
            heads = self._heads(view, call)
            if call.query.get(b"include_expired") != b"true":
                heads = [head for head in heads if not 0 < head.expires_at <= time.time()]
            txn = view.transaction
            return call.page_response(heads, lambda head: _as_json(whole_token(txn, head)))

    async def get(self, call: Call) -> Response:  # async is required by Handler
        with self._credentials.replica.view() as view:
            return result_response(_as_json(self._token_in_path(view, call)))

    async def create(self, call: Call) -> Response:
        """Create a token. Only this response contains its text."""
        with self._credentials.replica.view() as view:
            self._administered_accounts(view, call)  # check before reading the body
        fields = await call.read_object()
        with self._credentials.replica.view() as view:
            accounts = self._administered_accounts(view, call)
            for name, harmless in _UNSUPPORTED.items():
                if fields.get(name) and fields[name] != harmless:
                    raise RequestError(
                        "bad_request",
                        f"{name} is not supported here; without it the token would permit too much",
                    )
            policies = _parse_policies(fields.get("policies"))
            account, scopes = self._account_and_scopes(policies, accounts)
            expires_at = _parse_expires_at(fields.get("expires_on"))
            text, token = new_token(
                view,
                self._credentials.token(view, call),
                fields.get("name"),
                account,
                TokenRights(scopes, parse_prefixes(fields.get("prefixes"))),
                expires_at,
                addresses=_parse_condition(fields.get("condition")),
            )
        guarded(call.request).subject = token.token_id
        outcome = await call.write(self._node, [token_put(token)])
        await confirm_room(self._credentials.replica, self._node, token, outcome)
        return result_response({**_as_json(token), "value": text})

    async def delete(self, call: Call) -> Response:
        """Revoke a token. The query `with_children=true` is an extension of kvp2p."""
        replica = self._credentials.replica
        with replica.view() as view:
            token_id = call.path_parameters["token"].decode("latin-1")
            is_known = any(head.token_id == token_id for head in self._heads(view, call))
        if not is_known and (outcome := await self._node.read_index()).ending is not Ending.ACKED:
            raise translate_outcome(outcome, "")  # the token may be new
        with replica.view() as view:
            token = self._token_in_path(view, call)
            caller = self._credentials.token(view, call)
        outcome = await revoke_token(call.request, replica, self._node, caller, token.token_id)
        if outcome.ending is not Ending.ACKED:
            raise translate_outcome(outcome, "")
        return result_response({"id": token.token_id})

    def _administered_accounts(self, view: View, call: Call) -> Collection[AccountId]:
        """Return the account in the path. If the path has none, return all accounts that the
        call's token sees. Raises an error unless the token may administer them.
        """
        token = self._credentials.token(view, call)
        if not token.allows(Permission.ADMIN, None, token.account):
            raise RequestError("forbidden", "the token does not administer its account")
        seen = accessible_accounts(view, token)
        return (
            [account_in_path(call, seen).account]
            if "account" in call.path_parameters
            else [account.account for account in seen]
        )

    def _heads(self, view: View, call: Call) -> Sequence[Token]:
        accounts = self._administered_accounts(view, call)
        return [token for token in listed_tokens(view.transaction) if token.account in accounts]

    def _token_in_path(self, view: View, call: Call) -> Token:
        token_id = call.path_parameters["token"].decode("latin-1")
        found = next((head for head in self._heads(view, call) if head.token_id == token_id), None)
        if found is None:
            raise RequestError("token_not_found", f"no token has the id {token_id[:80]!r}")
        return whole_token(view.transaction, found)

    def _account_and_scopes(
        self, resources_of: Mapping[Permission, set[str]], accounts: Collection[AccountId]
    ) -> tuple[AccountId, Scopes]:
        """Translate the resources of each permission into one account and its namespaces.

        `accounts` are the accounts that the caller administers.
        """
        whole = {ACCOUNT_RESOURCE + account.hex(): account for account in accounts}
        known = {
            NAMESPACE_RESOURCE + namespace.namespace.hex(): namespace
            for namespace in self._credentials.replica.namespaces()
        }
        owners = {
            known[resource].account if resource in known else whole.get(resource)
            for resources in resources_of.values()
            for resource in resources
        }
        owner = owners.pop()
        if owners or owner is None or owner not in accounts:
            raise RequestError(
                "bad_request",
                f"all resources must be of one account that you administer: {ACCOUNT_RESOURCE}ID "
                f"for the account, or {NAMESPACE_RESOURCE}ID for one of its namespaces",
            )
        return owner, {
            permission: frozenset(known[resource].namespace for resource in resources)
            if resources.isdisjoint(whole)
            else None
            for permission, resources in resources_of.items()
        }


def _parse_policies(policies: object) -> dict[Permission, set[str]]:
    """Return the resources of each permission. Raises RequestError if a policy is invalid."""
    if not isinstance(policies, list) or not policies:
        raise RequestError("bad_request", "policies must be a non-empty list")
    resources_of: dict[Permission, set[str]] = {}
    for policy in policies:
        match policy:
            case {
                "effect": "allow",
                "permission_groups": [_, *_] as groups,
                "resources": dict() as resources,
            }:
                named = _parse_resources(resources)
                for permission in frozenset().union(*map(_parse_permissions, groups)):
                    resources_of.setdefault(permission, set()).update(named)
            case _:
                raise RequestError(
                    "bad_request",
                    "a policy must have effect: allow, permission_groups and resources",
                )
    return resources_of


def _parse_permissions(group: object) -> frozenset[Permission]:
    group_id = group.get("id") if isinstance(group, dict) else None
    if not isinstance(group_id, str) or group_id not in _GROUPS:
        raise RequestError(
            "bad_request", f"the id of a permission group must be one of {', '.join(_GROUPS)}"
        )
    return _GROUPS[group_id][1]


def _parse_resources(resources: Mapping[Any, object]) -> frozenset[str]:
    if not resources or any(scope != "*" for scope in resources.values()):
        raise RequestError(
            "bad_request", 'resources must be a non-empty object, and each value must be "*"'
        )
    return frozenset(resources)


def _parse_condition(condition: object) -> tuple[str, ...]:
    """Return the address ranges of a condition."""
    match condition or {}:
        case {"request_ip": dict() as ranges, **others} if not others and ranges.keys() <= {
            "in",
            "not_in",
        }:
            allowed, excluded = ranges.get("in") or [], ranges.get("not_in") or []
            if isinstance(allowed, list) and isinstance(excluded, list):
                listed = [*allowed, *(f"{EXCLUDED}{cidr}" for cidr in excluded)]
                return parse_addresses(listed or None)
        case {**fields} if not fields:
            return ()
    raise RequestError(
        "bad_request",
        'condition must be {"request_ip": {"in": [...], "not_in": [...]}}, with address ranges; '
        "kvp2p has no other conditions",
    )


def _condition_as_json(token: Token) -> dict[str, object]:
    excluded = [
        cidr.removeprefix(EXCLUDED) for cidr in token.addresses if cidr.startswith(EXCLUDED)
    ]
    allowed = [cidr for cidr in token.addresses if not cidr.startswith(EXCLUDED)]
    ranges = {name: found for name, found in (("in", allowed), ("not_in", excluded)) if found}
    return {"condition": {"request_ip": ranges}} if ranges else {}


def _parse_expires_at(value: object) -> int:
    if value is None:
        return 0
    try:
        moment = datetime.fromisoformat(value if isinstance(value, str) else "")
        # Without a zone, the subtraction raises TypeError. A node cannot know the caller's zone.
        expires_at = int((moment - datetime.fromtimestamp(0, UTC)).total_seconds())
    except (ValueError, OverflowError, TypeError) as error:
        raise RequestError(
            "bad_request", "expires_on must be a time with a zone, such as 2030-01-01T00:00:00Z"
        ) from error
    if expires_at <= time.time():
        raise RequestError("bad_request", "expires_on must be in the future")
    return expires_at


def _time(seconds: float) -> str:
    return datetime.fromtimestamp(min(int(seconds), _LAST_SECOND), UTC).strftime(
        "%Y-%m-%dT%H:%M:%SZ"
    )


def _expiry_as_json(token: Token) -> dict[str, object]:
    return {"expires_on": _time(token.expires_at)} if token.expires_at else {}


def _policy_as_json(
    token: Token, permissions: Collection[Permission], namespaces: frozenset[NamespaceId] | None
) -> dict[str, object]:
    """Return the policy for some permissions of a token.

    Cloudflare has no permission group for writing alone. So a token that may write but not read is
    listed with the group that permits both.
    """
    groups = [group_id for group_id, (_, granted) in _GROUPS.items() if granted <= {*permissions}]
    if Permission.ADMIN in permissions:
        groups = [ADMIN_GROUP]
    elif Permission.WRITE in permissions:
        groups = [
            WRITE_GROUP,
            *(group_id for group_id in groups if group_id not in {READ_GROUP, WRITE_GROUP}),
        ]
    if namespaces is None:
        resources = [ACCOUNT_RESOURCE + token.account.hex()]
    else:
        resources = [NAMESPACE_RESOURCE + namespace.hex() for namespace in sorted(namespaces)]
    return {
        "id": token.token_id,
        "effect": "allow",
        "permission_groups": [
            {"id": group_id, "name": _GROUPS[group_id][0]} for group_id in groups
        ],
        "resources": dict.fromkeys(resources, "*"),
    }


def _as_json(token: Token) -> dict[str, object]:
    """Return a token in Cloudflare's form."""
    prefixes = [prefix.decode("utf-8", "replace") for prefix in token.prefixes]
    return {
        "id": token.token_id,
        "name": token.name,
        "status": "expired" if 0 < token.expires_at <= time.time() else "active",
        "issued_on": _time(token.created_ms / 1000),
        **_expiry_as_json(token),
        **_condition_as_json(token),
        **({"parent": token.ancestors[-1].token_id} if token.ancestors else {}),  # only in kvp2p
        **({"prefixes": prefixes} if prefixes else {}),
        "policies": [
            _policy_as_json(token, permissions, namespaces)
            for namespaces, permissions in grouped_scopes(token).items()
        ],
    }
