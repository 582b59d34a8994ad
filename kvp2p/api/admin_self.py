"""Tells a token what it is, and what it may see and do.

The console uses this to show only pages and buttons that work with the token.
In and out: a request with any valid token in, JSON values out.
"""

from __future__ import annotations

from starlette.requests import Request

from kvp2p.api.admin_tokens import token_as_json
from kvp2p.api.cluster_permissions import ClusterPermissions
from kvp2p.core.data.system_rows import Permission


def describe_token(permissions: ClusterPermissions, request: Request) -> dict[str, object]:
    """Return the token of a request, its rights, and the namespaces that it may list."""
    with permissions.view_for_any_token(request) as (view, token):
        is_admin = Permission.ADMIN in token.permissions
        may_read = is_admin or Permission.READ in token.permissions
        namespaces = []
        for one in permissions.namespaces(view, token) if may_read else ():
            totals = view.transaction.totals(one.namespace)
            keys = 0 if totals is None else totals.live
            namespaces.append({"id": one.namespace.hex(), "title": one.title, "keys": keys})
        own_account = view.transaction.identity.account
    return {
        "token": token_as_json(token),
        "may": {
            "read": may_read,
            "write": is_admin or Permission.WRITE in token.permissions,
            "create_namespaces": token.allows(Permission.ADMIN, None, token.account),
            "delete_namespaces": is_admin,
            "administer_cluster": token.allows(Permission.ADMIN, None, own_account),
        },
        "namespaces": namespaces,
    }
