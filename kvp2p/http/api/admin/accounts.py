"""Accounts: list and create them, and change their quotas.

Decides: which names are valid, and the id of a new account. Several accounts may have the same
name.
Keeps true: an account is never deleted, because namespaces and tokens refer to it. Only an admin of
the cluster changes a quota.
`http/api/cloudflare_rest/accounts.py` uses the functions of this module, too.
"""

import json
import secrets
from collections.abc import Mapping

from msgspec import structs
from starlette.requests import Request

from kvp2p.core.data import system_rows
from kvp2p.core.data.operations import Condition, Put
from kvp2p.core.data.row import is_value, row_body, row_version
from kvp2p.core.data.system_rows import DEFAULT_QUOTA, Account, Permission, Quota
from kvp2p.core.data.unknown_fields import with_values
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import ID_BYTES, SYSTEM_NAMESPACE, AccountId
from kvp2p.core.limits import ACCOUNT_NAME_CHARS_MAX, ACCOUNTS_MAX
from kvp2p.core.state.store_port import system_rows_under
from kvp2p.http.api.admin.bodies import read_request
from kvp2p.http.api.admin.cluster import parse_hex
from kvp2p.http.api.admin.permissions import Handlers
from kvp2p.http.api.guard import guarded, submit_write
from kvp2p.http.api.json_responses import parse_name, require_acked
from kvp2p.schema.admin_documents import AccountInfo, AccountList
from kvp2p.schema.admin_requests import AccountRequest, QuotaRequest
from kvp2p.store.reads.replica import View


class AdminAccounts(Handlers):
    """The routes under /admin/v1/accounts."""

    async def list(self, request: Request) -> AccountList:  # async is required by Endpoints
        """Return all accounts, ordered by id."""
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            accounts = [account_info(view, account) for account in all_accounts(view)]
        return AccountList(accounts=accounts)

    async def create(self, request: Request) -> AccountInfo:
        asked = await read_request(request, AccountRequest)
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            account = new_account(view, asked.name)
            info = account_info(view, account)
        guarded(request).subject = account.account.hex()
        require_acked(await submit_write(request, self._node, [account_creation(account)]))
        return info

    async def change_quota(self, request: Request) -> AccountInfo:
        """Change the fields of a quota that the request contains, and return the account."""
        changes = (await read_request(request, QuotaRequest)).changes()
        await self._node.read_index()  # this node may lack the account, or its latest quota
        account_id = AccountId(parse_hex(request.path_params["account_id"], ID_BYTES, "account id"))
        key = system_rows.account_key(account_id)
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            account = find_account(view, account_id)
            row = view.stored_row(SYSTEM_NAMESPACE, key)
            if account is None or row is None:
                raise RequestError("account_not_found", f"no account has the id {account_id.hex()}")
            if account_id == view.transaction.identity.account and "tokens" in changes:
                raise RequestError(
                    "bad_request",
                    "the first account has no quota of tokens, because its admins are those of "
                    "the cluster",
                )
            account = with_values(account, quota=_changed_quota(account.quota, changes))
            info = account_info(view, account)
        value = system_rows.encode_value(account)
        put = Put(
            SYSTEM_NAMESPACE,
            key,
            value,
            condition=Condition.VERSION_IS,
            if_version=row_version(row),
        )
        shown = (f"{name}={json.dumps(value)}" for name, value in changes.items())
        guarded(request).subject = " ".join((account_id.hex(), *shown))
        require_acked(await submit_write(request, self._node, [put]))
        return info


def _changed_quota(quota: Quota, changes: Mapping[str, object]) -> Quota:
    """Return a quota with the changes of a request. None restores the default of a field."""
    values = {
        name: getattr(DEFAULT_QUOTA, name) if value is None else value
        for name, value in changes.items()
    }
    changed = structs.replace(quota, **values)
    return DEFAULT_QUOTA if changed == DEFAULT_QUOTA else changed  # only this object is omitted


def account_info(view: View, account: Account) -> AccountInfo:
    """Return an account with its usage and its quota."""
    usage = view.transaction.usage(account.account)
    quota = structs.asdict(account.quota)
    del quota["unknown"]
    if account.account == view.transaction.identity.account:
        quota["tokens"] = None
    used = {name: getattr(usage, name) for name in quota}
    return AccountInfo(id=account.account.hex(), name=account.name, usage=used, quota=quota)


def find_account(view: View, account: AccountId) -> Account | None:
    """Return the account with this id, or None."""
    key = system_rows.account_key(account)
    row = view.stored_row(SYSTEM_NAMESPACE, key)
    if row is None or not is_value(row):
        return None
    return system_rows.decode_account(key, bytes(row_body(row)))


def all_accounts(view: View) -> list[Account]:
    """Return all accounts, ordered by id."""
    return [
        system_rows.decode_account(key, bytes(row_body(row)))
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
    key = system_rows.account_key(account.account)
    value = system_rows.encode_account(account.name)
    return Put(SYSTEM_NAMESPACE, key, value, condition=Condition.ABSENT)
