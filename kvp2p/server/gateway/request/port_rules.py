"""What the request parser must know: the resource of a request, and how large its body may be.

Decides: which requests use the native API and which the Workers binding protocol.
Keeps true: [I9] on the data port, a body is kept only if the request has a token with the necessary
permission. So clients without a token cannot use up the memory for bodies.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError, StoreError
from kvp2p.core.limits import ATOMIC_BODY_BYTES_MAX, BULK_GET_BODY_BYTES_MAX, VALUE_BYTES_MAX
from kvp2p.server.gateway.current_view import CurrentView
from kvp2p.server.gateway.native.url_tokens import move_token_to_headers
from kvp2p.server.gateway.request.headers import HeaderFields
from kvp2p.server.gateway.request.target import Route, Target, parse_target
from kvp2p.server.gateway.workers_binding.protocol import (
    binding_target,
    require_local_host,
    unwrap_proxy_request,
)
from kvp2p.server.tokens.token_check import TokenChecker


@dataclass(frozen=True, slots=True)
class DataPortRules:
    """The rules of the data port, which serves the native API and the Workers binding protocol."""

    view: CurrentView
    token_checker: TokenChecker
    has_native_api = True

    def resolve(
        self, method: bytes, raw_target: bytes, fields: HeaderFields
    ) -> tuple[Target, HeaderFields]:
        """Return the target and the headers of a request.

        For an envelope of Miniflare, return those of the request inside it. Raises RequestError.
        """
        namespace = fields.values.get(b"x-kv-namespace")
        if namespace is not None:
            return binding_target(method, raw_target, namespace), fields
        target = parse_target(raw_target)
        if target.route is Route.PROXY:
            return unwrap_proxy_request(method, target, fields)
        if target.query is not None:
            return move_token_to_headers(target, fields)
        return target, fields

    def body_bytes_max(self, method: bytes, target: Target, fields: HeaderFields) -> int:
        """Return the size limit of the body, or 0 if the body must be dropped."""
        bytes_max = _body_bytes_max(method, target)
        if not bytes_max:
            return 0
        try:
            token = self.token_checker.token(self.view.open(), fields.authorization)
        except (RequestError, StoreError):
            return 0  # the router will answer with the error
        permission = Permission.READ if target.route is Route.BINDING_BULK else Permission.WRITE
        may_use = permission in token.permissions or Permission.ADMIN in token.permissions
        return bytes_max if may_use else 0


@dataclass(frozen=True, slots=True)
class NamespacePortRules:
    """The rules of a port or unix socket that serves one namespace, without tokens.

    `namespace` is an id or title, percent-encoded. The error for clients that need the data port
    contains `data_url`.
    """

    namespace: bytes
    data_url: str
    has_native_api = False

    def resolve(
        self, method: bytes, raw_target: bytes, fields: HeaderFields
    ) -> tuple[Target, HeaderFields]:
        """Return the target and the headers of a request.

        Raises RequestError if `require_local_host` rejects the Host header, or if the client
        expects the native API: it sends a token, or a path such as `/v1/settings/theme`. To write
        to this path would create the key `v1/settings/theme` here. workerd escapes the slashes of
        a key.
        """
        require_local_host(fields.values.get(b"host", b""))
        if fields.authorization or raw_target.startswith(b"/v1/"):
            raise RequestError(
                "bad_request",
                "this port serves one namespace to Workers, and has no other API; "
                f"the data port is {self.data_url}",
            )
        return binding_target(method, raw_target, self.namespace)._replace(is_open=True), fields

    def body_bytes_max(self, method: bytes, target: Target, _fields: HeaderFields) -> int:
        """Return the size limit of the body, or 0 if the body must be dropped."""
        return _body_bytes_max(method, target)


PortRules = DataPortRules | NamespacePortRules


def _body_bytes_max(method: bytes, target: Target) -> int:
    if method == b"PUT":
        return VALUE_BYTES_MAX if target.key else 0
    if method == b"POST" and target.route is Route.NAMESPACE:
        return ATOMIC_BODY_BYTES_MAX
    return BULK_GET_BODY_BYTES_MAX if target.route is Route.BINDING_BULK else 0
