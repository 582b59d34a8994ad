"""Checks the tokens of requests that concern the whole cluster.

Decides: whether a token may use a route. The token must belong to the cluster's own account, and
must not be restricted to some namespaces. Without this rule, an admin of another account could
create a token for any account.
Keeps true:
* A token stops working as soon as this node has received its revocation, because each request
  checks its token against the store.
* Until this node has received the tokens of the cluster, every request gets 503 and not 401,
  because the token of the request may be valid.
* Views are closed before each `await`, so a slow client cannot keep a transaction open.
Errors: RequestError `unauthorized`, `forbidden` or `not_ready`.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from starlette.requests import Request

from kvp2p.core.data.system_rows import ALL_KEYS, Permission, StoredNamespace, Token
from kvp2p.core.errors import RequestError
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.tokens.token_check import KEYS_LATER, TokenChecker, require_keys
from kvp2p.schema.routes.table import Access
from kvp2p.store.reads.replica import Replica, View


class ClusterPermissions:
    """Opens views of the store for requests with sufficient permission."""

    def __init__(self, replica: Replica, node: NodeClient) -> None:
        self.replica = replica
        self._token_checker = TokenChecker(lambda: node.readiness.reason)
        self.namespace = self._token_checker.namespace

    @contextmanager
    def view(self, request: Request, permission: Permission) -> Iterator[tuple[View, Token]]:
        """Open a view of the store. Raises RequestError unless the token of the request has
        `permission` on the whole cluster.
        """
        with self.view_for_any_token(request) as (view, token):
            if not token.allows(permission, None, view.transaction.identity.account):
                raise RequestError(
                    "forbidden",
                    f"the token {token.name!r} needs the permission {permission} "
                    "on the whole cluster",
                )
            yield view, token

    @contextmanager
    def view_for_any_token(self, request: Request) -> Iterator[tuple[View, Token]]:
        """Open a view of the store. Raises RequestError unless the request has a valid token."""
        with self.replica.view() as view:
            self._token_checker.refresh(view)
            authorization = request.headers.get("authorization", "").encode("latin-1")
            yield view, self._token_checker.token(view, authorization)

    def namespaces(self, view: View, token: Token) -> list[StoredNamespace]:
        """Return the namespaces that a token may read."""
        return self._token_checker.namespaces(view, token)

    def used_namespace(self, view: View, token: Token, segment: bytes) -> StoredNamespace:
        """Return a namespace in which a token may read or write some keys. Raises RequestError."""
        find = self._token_checker.namespace
        try:
            return find(view, token, segment, Permission.WRITE, KEYS_LATER)
        except RequestError:
            return find(view, token, segment, Permission.READ, KEYS_LATER)

    def require_access(self, request: Request, access: Access) -> None:
        """Raise RequestError unless a request has the permission that its route declares.

        Where that depends on the keys or on the token in the path, the handler checks it.
        """
        if access is Access.CLUSTER_ADMIN:
            self.require(request, Permission.ADMIN)
        elif access is Access.METRICS:
            self._require_for_node(request, Permission.METRICS)
        elif access is Access.STATUS:
            self._require_for_node(request, Permission.ADMIN)
        elif access is not Access.PUBLIC:
            _require_admin_of(self.token(request), access)

    def token(self, request: Request) -> Token:
        """Return the token of a request. Raises RequestError unless it is valid."""
        with self.view_for_any_token(request) as (_, token):
            return token

    def _require_for_node(self, request: Request, permission: Permission) -> None:
        """Check the token of a request for the state of this node.

        An edge accepts any token that may read. It is not trusted, so it must not need an admin
        token.
        """
        token = self.token(request)
        if permission is Permission.METRICS and token.allows(Permission.READ, None, None):
            permission = Permission.READ  # it includes the metrics
        if not self.replica.is_edge:
            self.require(request, permission)
            return
        if token.permissions.isdisjoint({permission, Permission.READ, Permission.ADMIN}):
            needed = Permission.READ if permission is Permission.ADMIN else permission
            message = f"the token {token.name!r} needs the permission {needed}"
            raise RequestError("forbidden", message)
        require_keys(token, Permission.READ, None, ALL_KEYS)

    def require(self, request: Request, permission: Permission) -> Token:
        """Return the token of a request. Raises RequestError unless it has `permission` on the
        whole cluster.
        """
        with self.view(request, permission) as (_, token):
            return token


class Handlers:
    """Handlers that read the store through `permissions`, and write through the `node` process."""

    def __init__(self, permissions: ClusterPermissions, node: NodeClient) -> None:
        self._permissions = permissions
        self._node = node


def _require_admin_of(token: Token, access: Access) -> None:
    needs = f"the token {token.name!r} needs the permission admin"
    if access is Access.NAMESPACE_ADMIN and Permission.ADMIN not in token.permissions:
        raise RequestError("forbidden", needs)
    if access is Access.ACCOUNT_ADMIN and not token.allows(Permission.ADMIN, None, token.account):
        raise RequestError("forbidden", f"{needs} on its account")
