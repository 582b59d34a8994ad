"""Finds the token and the namespace of a request to Cloudflare's REST API, with its errors.

Keeps true: a token is valid only for its own account, and a namespace is named only by its id.
In and out: `headers` has names in lower case. The token is in `Authorization: Bearer`, `X-Auth-Key`
or `X-Auth-User-Service-Key`; `X-Auth-Email` is ignored. The functions raise CloudflareError, or the
RequestError of the `TokenChecker`.
"""

from collections.abc import Iterable, Mapping
from urllib.parse import unquote

from kvp2p.core.data.system_rows import ALL_KEYS, Permission, StoredNamespace, Token
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import LOOKS_LIKE_ID
from kvp2p.http.cloudflare import errors
from kvp2p.http.cloudflare.errors import CloudflareError
from kvp2p.runtime.tokens.token_check import TokenChecker
from kvp2p.store.reads.replica import View


def bearer_of(headers: Mapping[bytes, bytes]) -> bytes:
    """Return the credentials of a request as an Authorization header, or b"" if it has none."""
    key = headers.get(b"x-auth-key") or headers.get(b"x-auth-user-service-key")
    return headers.get(b"authorization") or (b"Bearer " + key if key else b"")


def token_of(checker: TokenChecker, view: View, headers: Mapping[bytes, bytes]) -> Token:
    """Return the token of a request."""
    bearer = bearer_of(headers)
    if not bearer:
        text = "Missing X-Auth-Key, X-Auth-Email or Authorization headers"
        raise CloudflareError(400, errors.NO_CREDENTIALS, text)
    if not bearer.lower().startswith(b"bearer "):
        raise CloudflareError(400, errors.BAD_HEADERS, "Invalid request headers")
    try:
        return checker.token(view, bearer)
    except RequestError as error:
        if error.code == "unauthorized" and b"authorization" not in headers:
            text = "Unknown X-Auth-Key or X-Auth-Email"
            raise CloudflareError(403, errors.UNKNOWN_KEY, text) from error
        raise


def require_account(
    token: Token, account: bytes, target: bytes, permission: Permission | None = None
) -> None:
    """Check that a token belongs to the account in the URL `target`.

    If `permission` is given, the token must also have it on the whole account.
    """
    text = account.decode("latin-1")
    if not LOOKS_LIKE_ID.fullmatch(text):
        raise errors.not_routed(target)
    is_allowed = permission is None or token.allows(permission, None, token.account)
    if token.account != bytes.fromhex(text) or not is_allowed:
        raise CloudflareError(403, errors.AUTHENTICATION, "Authentication error")


def logged_namespace(raw_id: bytes) -> str:
    """Return the id of a namespace as the audit log has it. Return anything else as it was sent."""
    digits = raw_id.replace(b"-", b"").decode("latin-1")
    is_id = LOOKS_LIKE_ID.fullmatch(digits)
    return digits.lower() if is_id else unquote(raw_id, errors="backslashreplace")


def namespace_of(
    checker: TokenChecker,
    view: View,
    token: Token,
    raw_id: bytes,
    permission: Permission,
    keys: Iterable[bytes] = ALL_KEYS,
) -> StoredNamespace:
    """Return the namespace with this id, which may contain dashes, if the token may use it."""
    digits = raw_id.replace(b"-", b"")
    if not LOOKS_LIKE_ID.fullmatch(digits.decode("latin-1")):
        shown = raw_id[:80].decode("ascii", "backslashreplace")
        raise CloudflareError(
            400,
            errors.BAD_NAMESPACE_ID,
            "could not parse UUID from request's namespace_id: "
            f"'uuid: incorrect UUID length: {shown}'",
        )
    return checker.namespace(view, token, digits, permission, keys)
