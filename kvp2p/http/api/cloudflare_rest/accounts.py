"""Accounts, memberships and the user. Clients such as wrangler request them to find their account.

Decides: which accounts a token sees. An admin token of the cluster sees all accounts, any other
token only its own. `/memberships` lists only the token's own account, even for an admin: wrangler
uses the accounts that `/accounts` and `/memberships` have in common, and fails if there are
several.
Keeps true: only an admin of the cluster creates accounts.
kvp2p has no users, so `/user` describes the token. The email address in this response is in a
domain that cannot exist (RFC 2606).
"""

from collections.abc import Sequence

from starlette.responses import Response

from kvp2p.core.data.system_rows import Account, Permission, Token
from kvp2p.core.errors import RequestError
from kvp2p.http.api.admin.accounts import account_creation, all_accounts, new_account
from kvp2p.http.api.cloudflare_rest.call import Authorizer, Call
from kvp2p.http.api.cloudflare_rest.envelope import result_response
from kvp2p.http.api.cloudflare_rest.path_matching import RestRoute
from kvp2p.http.api.guard import guarded
from kvp2p.http.cloudflare.errors import AUTHENTICATION, CloudflareError
from kvp2p.runtime.audit.audit_log import CREATE_ACCOUNT, LIST_ACCOUNTS
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.store.reads.replica import View


def account_routes(credentials: Authorizer, node: NodeClient) -> list[RestRoute]:
    """Return the routes of this module."""
    accounts = Accounts(credentials, node)
    return [
        RestRoute("GET", "accounts", accounts.list, logged=LIST_ACCOUNTS),
        RestRoute("POST", "accounts", accounts.create, logged=CREATE_ACCOUNT),
        RestRoute("GET", "accounts/{account}", accounts.get, logged=LIST_ACCOUNTS),
        RestRoute("GET", "memberships", accounts.memberships),
        RestRoute("GET", "user", accounts.user),
    ]


class Accounts:
    """The handlers for accounts, memberships and the user."""

    def __init__(self, credentials: Authorizer, node: NodeClient) -> None:
        self._credentials = credentials
        self._node = node

    async def list(self, call: Call) -> Response:  # async is required by Handler
        """Return a page of the accounts that the token sees, filtered by `name`."""
        with self._credentials.replica.view() as view:
            accounts = accessible_accounts(view, self._credentials.token(view, call))
        name = call.query.get(b"name", b"").decode("utf-8", "replace")
        return call.page_response(
            [_as_json(account) for account in accounts if name in ("", account.name)]
        )

    async def get(self, call: Call) -> Response:  # async is required by Handler
        with self._credentials.replica.view() as view:
            accounts = accessible_accounts(view, self._credentials.token(view, call))
        return result_response(_as_json(account_in_path(call, accounts)))

    async def create(self, call: Call) -> Response:
        with self._credentials.replica.view() as view:
            self._require_cluster_admin(view, call)  # check before reading the body
        fields = await call.read_object()
        with self._credentials.replica.view() as view:
            self._require_cluster_admin(view, call)
            account = new_account(view, fields.get("name"))
        guarded(call.request).subject = account.account.hex()
        await call.write(self._node, [account_creation(account)])
        return result_response(_as_json(account))

    async def memberships(self, call: Call) -> Response:  # async is required by Handler
        """Return the account of the token, in the form of a membership."""
        with self._credentials.replica.view() as view:
            token = self._credentials.token(view, call)
            own = [
                account
                for account in accessible_accounts(view, token)
                if account.account == token.account
            ]
        return call.page_response(
            [
                {"id": account.account.hex(), "status": "accepted", "account": _as_json(account)}
                for account in own
            ]
        )

    async def user(self, call: Call) -> Response:  # async is required by Handler
        """Return a description of the token, in the form of a user."""
        with self._credentials.replica.view() as view:
            token = self._credentials.token(view, call)
        return result_response({"id": token.token_id, "email": f"{token.token_id}@kvp2p.invalid"})

    def _require_cluster_admin(self, view: View, call: Call) -> None:
        if not _is_cluster_admin(view, self._credentials.token(view, call)):
            raise RequestError("forbidden", "only an admin of the cluster may create accounts")


def accessible_accounts(view: View, token: Token) -> Sequence[Account]:
    """Return the accounts that a token sees, ordered by id."""
    if view.is_edge:  # an edge has no rows of accounts
        return [Account(token.account, token.account.hex())]
    sees_all = _is_cluster_admin(view, token)
    return [
        account for account in all_accounts(view) if sees_all or account.account == token.account
    ]


def account_in_path(call: Call, accounts: Sequence[Account]) -> Account:
    """Return the account in the path of a call. Raises CloudflareError if `accounts` lacks it."""
    account_id = call.path_parameters["account"].decode("latin-1").lower()
    found = next((account for account in accounts if account.account.hex() == account_id), None)
    if found is None:
        raise CloudflareError(403, AUTHENTICATION, "Authentication error")
    return found


def _is_cluster_admin(view: View, token: Token) -> bool:
    return token.allows(Permission.ADMIN, None, view.transaction.identity.account)


def _as_json(account: Account) -> dict[str, object]:
    return {"id": account.account.hex(), "name": account.name, "type": "standard", "settings": {}}
