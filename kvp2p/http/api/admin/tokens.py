"""Tokens: list, create, add rights, revoke, and tell a token what it may see and do.

Decides: which new tokens are valid, and their secret text.
Keeps true:
* Only the hash of a token is stored. Its text is only in the response to the request that creates
  it.
* Each change is written to the system namespace, and reaches every member like any other write.
* A new token never has more than the token that creates it (`runtime/tokens/inheritance.py`).
* Only a token that could create a token may add rights to it. Its row records who has done so.
`http/api/cloudflare_rest/tokens.py` uses the functions of this module, too.
"""

import re
import secrets
import time
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec
from msgspec import structs
from starlette.requests import Request
from starlette.responses import Response

from kvp2p.core.data import system_rows
from kvp2p.core.data.edges import EDGE_PREFIX
from kvp2p.core.data.operations import Acknowledge, Condition, Operation, Outcome, Put
from kvp2p.core.data.row import is_value, row_body, row_version
from kvp2p.core.data.sites import prefix_lists
from kvp2p.core.data.subjects import own_name, tokens_named
from kvp2p.core.data.system_rows import Permission, Token
from kvp2p.core.data.unknown_fields import require_supported
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, Version
from kvp2p.core.limits import (
    LISTED_TOKENS_BYTES_MAX,
    LISTED_TOKENS_MAX,
    ROW_VALUE_BYTES_MAX,
    TOKEN_NAME_CHARS_MAX,
    WRITE_DEADLINE_MS,
)
from kvp2p.core.state.store_port import ReadTransaction, system_rows_under
from kvp2p.http.api.admin.accounts import account_info, find_account
from kvp2p.http.api.admin.archive import write_rows
from kvp2p.http.api.admin.bodies import read_request
from kvp2p.http.api.admin.permissions import ClusterPermissions, Handlers
from kvp2p.http.api.admin.revocation import revoke_token, token_deletes
from kvp2p.http.api.admin.token_rights import (
    TokenRights,
    by_title_or_id,
    named_namespaces,
    parse_prefixes,
    requested_rights,
    with_more_rights,
    with_rights,
)
from kvp2p.http.api.guard import guarded, submit_write
from kvp2p.http.api.json_responses import parse_name, require_acked
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.tokens.inheritance import child_of, require_could_create
from kvp2p.runtime.tokens.last_use import DAY_S, counted_since_ms, last_used_at
from kvp2p.runtime.tokens.signed_in import require_room
from kvp2p.runtime.tokens.token_index import token_index, whole_token
from kvp2p.runtime.tokens.token_limits import parse_addresses
from kvp2p.schema.admin_documents import TokenInfo, TokenList
from kvp2p.schema.admin_requests import RightsRequest, TokenRequest
from kvp2p.schema.routes.admin_json import RightsJson
from kvp2p.schema.routes.native_json import NamespaceJson
from kvp2p.store.reads.key_history import history_since_ms
from kvp2p.store.reads.replica import Replica, View

_LIST_QUERY: Final = {
    "cursor": ("[0-9]{1,20}-[0-9a-f]{16}", "the cursor of the page before"),
    "related_to": ("[0-9a-f]{16}", "the id of a token, which has 16 hex digits"),
    "signed_in": ("true|false", "true or false"),
}
# The row of a signed-in token outlasts it by this long, for clocks that differ, and then until a
# multiple of it. So rows are purged together: each such Purge empties the caches of gateways.
_ROW_STAYS_S: Final = 60


class AdminTokens(Handlers):
    """The routes under /admin/v1/tokens."""

    async def list(self, request: Request) -> TokenList:  # async is required by Endpoints
        """Return a page of tokens, the oldest first, without their texts and hashes."""
        with self._permissions.view(request, Permission.ADMIN) as (view, caller):
            txn = view.transaction
            since_ms = counted_since_ms(txn)
            heads = _selected(listed_tokens(txn), request.query_params)
            tokens = list(_page_of(txn, heads))
            infos = [_with_use(view, token, caller, since_ms) for token in tokens]
            if any(is_value(row) for _, row in system_rows_under(txn, EDGE_PREFIX)):
                for info in infos:
                    info.is_unused = False  # edges do not report the tokens that they see
        named = {namespace for token in tokens for namespace in named_namespaces(token)}
        known = self._permissions.replica.namespaces()
        return TokenList(
            tokens=infos,
            titles={each.namespace.hex(): each.title for each in known if each.namespace in named},
            cursor="{}-{}".format(*_place(tokens[-1])) if len(tokens) < len(heads) else None,
            counted_since_ms=since_ms,
        )

    async def create(self, request: Request) -> TokenInfo:
        """Create a token. Only this response contains its text."""
        asked = await read_request(request, TokenRequest)
        if asked.namespaces or asked.only_in or asked.write_prefixes:
            require_acked(await self._node.read_index())  # this node may lack the latest titles
        with self._permissions.view(request, Permission.ADMIN) as (view, creator):
            text, token = _requested_token(asked, creator, view, self._permissions.replica)
        guarded(request).subject = token.token_id
        outcome = await submit_write(request, self._node, [token_put(token)])
        require_acked(outcome)
        await confirm_room(self._permissions.replica, self._node, token, outcome)
        version = "" if outcome.version is None else outcome.version.hex()
        return _info(token, text, version)

    async def grant(self, request: Request) -> TokenInfo:
        """Add rights to the token whose id is in the path, and return it."""
        token_id = request.path_params["token_id"]
        caller = self._permissions.token(request)
        asked = await read_request(request, RightsRequest)
        guarded(request).subject = f"{token_id} {msgspec.json.encode(asked).decode()}"
        require_acked(await self._node.read_index())  # this node may lack the token, or a title
        replica = self._permissions.replica
        changed: list[Token] = []

        def change(txn: ReadTransaction) -> list[Operation]:
            token, version = _administered_token(txn, caller, token_id)
            if token.rule:  # `kvp2p access` shows only the rights of the rule
                message = f"this token is from the trust rule {token.rule}; add another rule"
                raise RequestError("forbidden", message)
            require_could_create(txn, caller, token)
            added = requested_rights(asked, by_title_or_id(replica, token.account))
            provenance = token.provenance.changed(caller.lineage)
            changed.append(structs.replace(with_more_rights(token, added), provenance=provenance))
            return [token_put(changed[-1], version)]

        await write_rows(request, replica, self._node, change)
        return _info(changed[-1])

    async def revoke(self, request: Request) -> Response:
        """Revoke the token whose id is in the path, unless it is the last admin token.

        A token from signing in may revoke itself. A lasting one may have other users.
        """
        replica = self._permissions.replica
        token_id = request.path_params["token_id"]
        caller = self._permissions.token(request)
        is_signing_out = bool(caller.subject) and caller.token_id == token_id
        if not is_signing_out:
            self._permissions.require(request, Permission.ADMIN)
        if caller.has(Permission.ADMIN):
            outcome = await revoke_token(request, replica, self._node, caller, token_id)
        else:  # it has no children. The search for them would read all tokens
            outcome = await submit_write(
                request, self._node, token_deletes([caller]), acknowledge=Acknowledge.MAJORITY
            )
        require_acked(outcome)
        headers = {} if outcome.version is None else {"KV-Version": outcome.version.hex()}
        return Response(status_code=204, headers=headers)


def listed_tokens(txn: ReadTransaction) -> list[Token]:
    """Return the heads of the tokens that users see, the oldest first.

    Signed-in ones go when they expire.
    """
    now = time.time()
    shown = (token for token in token_index(txn).heads.values() if not token.is_anchor)
    return sorted(
        (token for token in shown if not (token.subject and token.expires_at <= now)), key=_place
    )


def _place(token: Token) -> tuple[int, str]:
    return token.created_ms, token.token_id


def _selected(tokens: list[Token], query: Mapping[str, str]) -> list[Token]:
    """Return the tokens that the query of a list asks for. Raises RequestError `bad_query`."""
    for name, (pattern, form) in _LIST_QUERY.items():
        if name in query and not re.fullmatch(pattern, query[name]):
            raise RequestError("bad_query", f"{name} must be {form}")
    if token_id := query.get("related_to"):
        subject = next((token.subject for token in tokens if token.token_id == token_id), "")
        named = tokens_named(tokens, own_name(subject)) if subject else []
        ids = {token.token_id for token in named}
        tokens = [token for token in tokens if token.token_id in ids or token_id in token.lineage]
    if signed_in := query.get("signed_in"):
        tokens = [token for token in tokens if bool(token.rule) == (signed_in == "true")]
    if cursor := query.get("cursor"):
        created_ms, _, last_id = cursor.partition("-")
        tokens = tokens[bisect_right(tokens, (int(created_ms), last_id), key=_place) :]
    return tokens


def _page_of(txn: ReadTransaction, heads: list[Token]) -> Iterator[Token]:
    """Yield the first tokens, as many as fit into a page."""
    room_bytes = LISTED_TOKENS_BYTES_MAX
    for head in heads[:LISTED_TOKENS_MAX]:
        yield whole_token(txn, head)
        room_bytes -= len(txn.row(SYSTEM_NAMESPACE, system_rows.token_key(head.token_hash)) or b"")
        if room_bytes <= 0:
            return


def new_token(
    view: View,
    parent: Token,
    name: object,
    account: AccountId,
    rights: TokenRights,
    expires_at: int,
    requests_per_second: int = 0,
    bytes_per_second: int = 0,
    addresses: tuple[str, ...] = (),
) -> tuple[str, Token]:
    """Return the secret text of a new token, and the record that the caller must store.

    `system_rows.Token` explains the parameters. Raises RequestError if the name or the rights are
    invalid, or the token would have more than `parent`. The leader checks the number of tokens.
    """
    text = f"kv_{secrets.token_urlsafe(32)}"
    token_hash = system_rows.hash_token(text)
    without_rights = Token(
        token_hash=token_hash,
        token_id=token_hash.hex()[:16],
        name=parse_name(name, TOKEN_NAME_CHARS_MAX),
        account=account,
        permissions=frozenset(),
        namespaces=frozenset(),
        expires_at=expires_at,
        created_ms=time.time_ns() // 1_000_000,
        requests_per_second=requests_per_second,
        bytes_per_second=bytes_per_second,
        addresses=addresses,
    )
    token = child_of(view.transaction, parent, with_rights(without_rights, rights))
    if token.subject:
        require_room(view.transaction, token, time.time())
    return text, token


def token_put(token: Token, replaces: Version | None = None) -> Put:
    """Return the write of a token's row. It fails unless the row has this version, or is absent.

    Raises RequestError if the row is too large.
    """
    key, value = system_rows.encode_token(token)
    if len(value) > ROW_VALUE_BYTES_MAX:
        raise RequestError(
            "bad_request",
            f"the token would take {len(value)} bytes; the limit is {ROW_VALUE_BYTES_MAX}. Give "
            "it fewer namespaces, or fewer and shorter write prefixes",
            ROW_VALUE_BYTES_MAX,
        )
    condition = Condition.ABSENT if replaces is None else Condition.VERSION_IS
    # Not `expires_at`: that would be a time of the cluster's clock, which may be ahead.
    ends_at = (token.expires_at // _ROW_STAYS_S + 2) * _ROW_STAYS_S
    life_s = max(1, ends_at - int(time.time())) if token.subject else 0
    return Put(SYSTEM_NAMESPACE, key, value, None, 0, condition, replaces, life_s)


async def confirm_room(replica: Replica, node: NodeClient, token: Token, written: Outcome) -> None:
    """Raise RequestError, and delete a new token, if its subject has no room for it after all.

    Call this after the token's write was acknowledged, and before its secret is sent.
    """
    if not token.subject:
        return  # the leader has counted it
    assert written.version is not None, "an acknowledged write has a version"
    try:
        require_acked(await node.await_version(written.version, WRITE_DEADLINE_MS))
        with replica.view() as view:
            require_room(view.transaction, token, time.time(), written.version)
    except RequestError:
        # If this fails, the token only counts until it expires.
        await node.submit(token_deletes([token]), WRITE_DEADLINE_MS, Acknowledge.MAJORITY)
        raise


def _administered_token(
    txn: ReadTransaction, caller: Token, token_id: str
) -> tuple[Token, Version]:
    """Return a token that an admin of an account may see, and the version of its row."""
    is_id = re.fullmatch("[0-9a-f]{16}", token_id)
    start = system_rows.TOKEN_PREFIX + token_id.encode(errors="replace")
    for key, row in system_rows_under(txn, start) if is_id else ():
        if is_value(row):
            token = system_rows.decode_token(key, bytes(row_body(row)))
            if caller.account in (token.account, txn.identity.account) and not token.is_anchor:
                require_supported(token, "this token")
                return token, row_version(row)
    raise RequestError("token_not_found", f"no token has the id {token_id[:80]!r}")


def _with_use(view: View, token: Token, caller: Token, since_ms: int | None) -> TokenInfo:
    info = _info(token)
    if since_ms is not None and not token.rule:
        is_own = token.token_id == caller.token_id  # its row may follow only in a minute
        today = int(time.time()) // DAY_S * DAY_S
        info.last_used_at = today if is_own else last_used_at(view.transaction, token)
        info.is_unused = info.last_used_at is None and token.created_ms >= since_ms
    return info


def _info(token: Token, text: str = "", version: str = "") -> TokenInfo:
    namespaces = token.namespaces
    return TokenInfo(
        id=token.token_id,
        name=token.name,
        account=token.account.hex(),
        permissions=sorted(token.permissions),
        namespaces=None
        if namespaces is None
        else sorted(namespace.hex() for namespace in namespaces),
        expires_at=token.expires_at or None,
        created_ms=token.created_ms,
        requests_per_second=token.requests_per_second,
        bytes_per_second=token.bytes_per_second,
        addresses=list(token.addresses),
        prefixes=[prefix.decode("utf-8", "replace") for prefix in token.prefixes],
        only_in={
            permission: sorted(namespace.hex() for namespace in there)
            for permission, there in token.only_in.items()
        },
        write_prefixes=prefix_lists(
            (namespace.hex(), prefix.decode("utf-8", "replace"))
            for namespace, prefix in token.write_prefixes
        ),
        ancestors=[ancestor.token_id for ancestor in token.ancestors],
        rule=token.rule,
        subject=token.subject,
        token=text,
        version=version,
    )


def requested_account(view: View, creator: Token, account_id: str | None) -> AccountId:
    """Return the account with this id. The default is the creator's. Raises RequestError."""
    account = creator.account if account_id is None else AccountId(bytes.fromhex(account_id))
    if account_id is not None and find_account(view, account) is None:
        raise RequestError("bad_request", f"no account has the id {account_id}")
    return account


def _requested_token(
    asked: TokenRequest, creator: Token, view: View, replica: Replica
) -> tuple[str, Token]:
    """Return the text and the record of the token that a request asks for. Raises RequestError."""
    account = requested_account(view, creator, asked.account)
    rights = requested_rights(asked, by_title_or_id(replica, account))
    if asked.expires_at is not None and asked.expires_at <= time.time():
        raise RequestError(
            "bad_request", "expires_at must be a time in the future, in unix seconds"
        )
    return new_token(
        view,
        parent=creator,
        name=asked.name,
        account=account,
        rights=rights._replace(prefixes=parse_prefixes(asked.prefixes)),
        expires_at=asked.expires_at or 0,
        requests_per_second=asked.requests_per_second or 0,
        bytes_per_second=asked.bytes_per_second or 0,
        addresses=parse_addresses(asked.addresses),
    )


def describe_token(permissions: ClusterPermissions, request: Request) -> RightsJson:
    """Return the token of a request, its account, its rights, and the namespaces that it may list.

    The console uses this to show only pages and buttons that work with the token. `?title=` selects
    one namespace.
    """
    with permissions.view_for_any_token(request) as (view, token):
        is_admin = Permission.ADMIN in token.permissions
        may_read = is_admin or Permission.READ in token.permissions
        namespaces = []
        title = request.query_params.get("title")
        for namespace in permissions.namespaces(view, token) if may_read else ():
            if title not in (None, namespace.title):
                continue
            totals = view.transaction.totals(namespace.namespace)
            keys = 0 if totals is None else totals.live
            listed = NamespaceJson(namespace.namespace.hex(), namespace.title, keys=keys)
            if namespace.has_flags:
                listed.has_flags = True
            if not view.is_edge:
                listed.history_since_ms = history_since_ms(view.transaction, namespace.namespace)
            if namespace.bucket_threshold or namespace.is_moving:
                listed.bucket_threshold = namespace.bucket_threshold
                listed.is_moving = namespace.is_moving
            namespaces.append(listed)
        own_account = view.transaction.identity.account
        uses_keys = may_read or token.has(Permission.WRITE)  # a token for flags may be public
        account = find_account(view, token.account) if uses_keys else None
        info = None if account is None else account_info(view, account)
    may = {
        "read": may_read,
        "write": is_admin or Permission.WRITE in token.permissions,
        "create_namespaces": token.allows(Permission.ADMIN, None, token.account),
        "delete_namespaces": is_admin,
        "administer_cluster": token.allows(Permission.ADMIN, None, own_account),
    }
    return RightsJson(_info(token), info, may, namespaces)
