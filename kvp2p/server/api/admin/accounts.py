"""Accounts: list and create.

Decides: which names are valid, and the id of a new account. Several accounts may have the same
name.
Keeps true: an account is never deleted, because namespaces and tokens refer to it.
`server/api/cloudflare/accounts.py` uses the functions of this module, too.
"""

from __future__ import annotations

import secrets

from starlette.requests import Request
from starlette.responses import Response

from kvp2p.client.admin_documents import AccountInfo, AccountList
from kvp2p.core.data import system_rows
from kvp2p.core.data.entry import ROW_HEAD_BYTES, is_value
from kvp2p.core.data.operations import Condition, Put
from kvp2p.core.data.system_rows import Account, Permission
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import ID_BYTES, SYSTEM_NAMESPACE, AccountId
from kvp2p.core.limits import ACCOUNT_NAME_CHARS_MAX, ACCOUNTS_MAX
from kvp2p.core.transaction.store_port import system_rows_under
from kvp2p.server.api.admin.permissions import ClusterPermissions
from kvp2p.server.api.guard import guarded, submit_write
from kvp2p.server.api.json_responses import json_response, parse_name, read_object, require_acked
from kvp2p.server.unix_socket.node_client import NodeClient
from kvp2p.store.reads.replica import View


class AdminAccounts:
    """The routes under /admin/v1/accounts."""

    def __init__(self, permissions: ClusterPermissions, node: NodeClient) -> None:
        self._permissions = permissions
        self._node = node

    async def list(self, request: Request) -> Response:  # async is required by Endpoints
        """Return all accounts, ordered by id."""
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            accounts = all_accounts(view)
        return json_response(AccountList(accounts=[_info(one) for one in accounts]))

    async def create(self, request: Request) -> Response:
        self._permissions.require(request, Permission.ADMIN)  # check before reading the body
        fields = await read_object(request)
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            account = new_account(view, fields.get("name"))
        guarded(request).subject = account.account.hex()
        require_acked(await submit_write(request, self._node, [account_creation(account)]))
        return json_response(_info(account), 201)


def _info(account: Account) -> AccountInfo:
    return AccountInfo(id=account.account.hex(), name=account.name)


def all_accounts(view: View) -> list[Account]:
    """Return all accounts, ordered by id."""
    return [
        system_rows.decode_account(key, bytes(row[ROW_HEAD_BYTES:]))
        for key, row in system_rows_under(view.transaction, system_rows.ACCOUNT_PREFIX)
        if is_value(row)
    ]


def new_account(view: View, name: object) -> Account:
    """Return a new account with a random id. It is not stored yet.

    Raises RequestError if the name is invalid or there are too many accounts.
    """
    name = parse_name(name, ACCOUNT_NAME_CHARS_MAX)
    if len(all_accounts(view)) >= ACCOUNTS_MAX:
        raise RequestError(
            "bad_request",
            f"the cluster has {ACCOUNTS_MAX} accounts, which is the limit",
            ACCOUNTS_MAX,
        )
    return Account(AccountId(secrets.token_bytes(ID_BYTES)), name)


def account_creation(account: Account) -> Put:
    """Return the write that creates an account."""
    key, value = system_rows.account_key(account.account), system_rows.encode_account(account.name)
    return Put(SYSTEM_NAMESPACE, key, value, condition=Condition.ABSENT)
