"""Authenticates and authorizes requests: checks their tokens, and finds the namespaces they name.

Clients send bearer tokens, and a check must not cost a request to the leader. So the hashes and
permissions of tokens are replicated as system rows, and each process looks them up in the local
store. Decoding these rows for each request would be slow, so `TokenChecker` caches the results.

Keeps true:
* A revoked token and a deleted namespace stop working at once. The caches are cleared when the
  state hash of the system namespace changes, which each request checks in its own transaction.
* A token with prefixes is refused, unless the caller names the `keys` of the request. So a new
  route is closed for such tokens. Their permissions are not cached.
* A token or a namespace with a critical unknown field gets `upgrade_required`, and is never cached
  as permitted.
* The caches have a limited size, however many tokens clients send [I9].
* Until this node has received the tokens of the cluster, every request gets 503 and not 401.
* A node that knows of its removal accepts no token, and serves no port without tokens: all get 503.

A token sees all namespaces of its account, or only those that it is restricted to. For any other
namespace the error is `namespace_not_found`. If the token sees the namespace but lacks the
permission for the request, the error is `forbidden`. An edge says `namespace_not_held` instead of
`namespace_not_found`, because it cannot know which namespaces exist. It says the same for a
write-only namespace, unless the request only writes. But if it has a namespace of the token's
account, it says `forbidden`: otherwise the operator would look for the fault in the site.
"""

import time
from collections.abc import Callable, Hashable, Iterable
from typing import Final
from urllib.parse import quote, unquote

import structlog

from kvp2p.core.data.operations import Tokens
from kvp2p.core.data.row import is_value, row_body
from kvp2p.core.data.system_rows import (
    ALL_KEYS,
    TOKEN_PREFIX,
    Permission,
    StoredNamespace,
    Token,
    account_key,
    decode_quota,
    decode_token,
    format_prefixes,
    hash_token,
    token_key,
)
from kvp2p.core.data.unknown_fields import require_supported
from kvp2p.core.errors import RemoteProtocolError, RequestError, StoreCorrupt
from kvp2p.core.ids import LOOKS_LIKE_ID, SYSTEM_NAMESPACE, AccountId, NamespaceId
from kvp2p.core.limits import ACCESS_CACHED_MAX
from kvp2p.core.state.namespace_table import NamespaceTable
from kvp2p.core.state.store_port import ReadTransaction, system_rows_under
from kvp2p.runtime.tokens.fair_shares import NO_TOKEN, Holder
from kvp2p.runtime.tokens.last_use import DAY_S
from kvp2p.runtime.tokens.url_tokens import IN_URL, StreamTokenClaims, parse_url_token
from kvp2p.runtime.url_paths import decode_name, title_in
from kvp2p.store.reads.listing import (
    missing_namespace,
    not_readable,
    still_loading,
    write_only_namespaces,
)
from kvp2p.store.reads.removal import removal_of
from kvp2p.store.reads.replica import View

_LOG = structlog.get_logger("kvp2p.gateway")

# A placeholder for `keys`: the caller passes the keys to `require_keys` before it uses them.
KEYS_LATER: Final = ()
_NAME_LINE_BYTES_MAX: Final = 1_024  # nginx refuses a response whose head has over 4 KiB
_NONE_LEFT = "all tokens of this cluster are revoked, so no client can use it or create a token"
_UNKNOWN: Final = "unknown or revoked token"
_UNKNOWN_AT_EDGE: Final = f"{_UNKNOWN}. This edge knows only the tokens for its own namespaces"
_PORT_OF_EDGE: Final = "a write through an edge needs a token; send it to the data port"


class TokenChecker:
    """Checks tokens against the system rows, and caches the results.

    `why_not_ready` returns why the node is not ready.
    """

    def __init__(
        self, why_not_ready: Callable[[], str], wall_s: Callable[[], float] = time.time
    ) -> None:
        self._why_not_ready = why_not_ready
        # The time of the last `refresh`. All checks of one request must use the same time.
        self._now_s = wall_s()
        self._wall_s = wall_s
        self._system_generation = b""
        self.generation = 0  # grows whenever a granted permission may have ended
        self.cleared_generation = 0  # after this one, only the expiry of tokens has ended any
        self._is_serving = self.is_edge = False  # whether it has the data, and was not removed
        self.removal = ""  # see `removal_of`; part of the system generation
        self._loading: tuple[NamespaceId, ...] = ()  # of an edge; part of the system generation
        self._tokens: dict[bytes, Token] = {}
        self._holders: dict[bytes, Holder] = {}  # cached for some of `_tokens`
        self._only_flags: dict[bytes, NamespaceId | None] = {}  # likewise
        self._first_expiry = 0  # the earliest expiry of a cached token in unix seconds; 0: none
        self._day = self._now_s // DAY_S
        self._namespaces = NamespaceTable()
        self._is_table_current = False
        self._write_only: dict[NamespaceId, StoredNamespace] = {}  # of an edge; not in the table
        self._write_only_titles: dict[tuple[AccountId, str], NamespaceId] = {}
        self.with_flags: set[NamespaceId] = set()  # valid after a namespace was authorized
        # The namespaces for which a permission was granted, by the Authorization header, the raw
        # namespace in the URL, the permission, and for the REST API the account. Requests to a port
        # that was started with --bind-namespace need no header; they have None in its place.
        self.permitted: dict[Hashable, NamespaceId] = {}
        self.name_lines: dict[NamespaceId, bytes] = {}  # the results of `name_line`
        # The Authorization headers of cached tokens that have no limits, ranges or prefixes.
        self.unlimited: set[bytes | None] = {None}
        self.unlimited_lasting: set[bytes | None] = {None}  # those that have not signed in
        # Gets each valid token that is not cached, with the time.
        self.on_use: Callable[[ReadTransaction, Token, float], None] = lambda *_: None

    def refresh(self, view: View) -> None:
        """Clear the caches if a system row changed or a token expired. Call this for each view."""
        self._now_s = self._wall_s()
        if 0 < self._first_expiry <= self._now_s:
            self._keep_only(self._unexpired())
        generation = view.system_generation
        if generation != self._system_generation:
            self._loading = view.transaction.edge_progress.loading if view.is_edge else ()
            self._system_generation = generation
            self._clear()
            self._is_table_current = False
            self.is_edge = view.is_edge
            self.removal = removal_of(view.transaction)
            self._is_serving = False  # a node that changes its epoch takes a new snapshot
        if not self._is_serving:
            self._is_serving = view.transaction.bootstrapped and not self.removal

    def follow_day(self) -> None:
        """Clear the caches if the day has changed, so that `on_use` gets each token again."""
        day = self._wall_s() // DAY_S
        if day != self._day:
            self._day = day
            self._clear()

    def has_expired(self, token: Token) -> bool:
        """Return whether a token had expired at the last `refresh`."""
        return 0 < token.expires_at <= self._now_s

    def _unexpired(self) -> dict[bytes, Token]:
        return {text: token for text, token in self._tokens.items() if not self.has_expired(token)}

    def _clear(self) -> None:
        self._keep_only({})
        self.cleared_generation = self.generation

    def _keep_only(self, tokens: dict[bytes, Token]) -> None:
        """Drop all other tokens, and all that was derived from any token."""
        self.generation += 1
        self.permitted.clear()
        self._tokens = tokens
        self._holders.clear()
        self._only_flags.clear()
        self.name_lines.clear()
        self.unlimited.intersection_update({None, *tokens})
        self.unlimited_lasting.intersection_update(self.unlimited)
        expiries = (token.expires_at for token in tokens.values())
        self._first_expiry = min(filter(None, expiries), default=0)

    def token(self, view: View, authorization: bytes) -> Token:
        """Return the token of an Authorization header.

        Raises RequestError `unauthorized`, `upgrade_required`, `not_ready` without any tokens, or
        `unavailable` at a removed node.
        """
        if not self._is_serving:
            raise self._not_serving()
        known = self._tokens.get(authorization)
        token = self._look_up(view, authorization) if known is None else known
        if token.expires_at and token.expires_at <= self._now_s:
            # Do not cache the expired token. If a client kept sending it, `refresh` would drop it
            # each time, and the permissions of all others.
            raise RequestError("unauthorized", "the token has expired")
        if known is None:
            if len(self._tokens) >= ACCESS_CACHED_MAX:
                self._clear()
            self._tokens[authorization] = token
            if not (token.is_restricted or token.limits_keys or authorization.startswith(IN_URL)):
                self.unlimited.add(authorization)
                if not token.subject:
                    self.unlimited_lasting.add(authorization)
            if token.expires_at:
                self._first_expiry = min(self._first_expiry or token.expires_at, token.expires_at)
            self.on_use(view.transaction, token, self._now_s)
        return token

    def tokens_of_write(self, view: View, authorization: bytes) -> Tokens:
        """Return what a write carries: the hash of its token, or on an edge its text.

        Members do not trust an edge, so they check the token themselves [E6].
        """
        token = self.token(view, authorization)
        return (authorization.partition(b" ")[2].strip() if self.is_edge else token.token_hash,)

    def find(self, view: View, authorization: bytes) -> Token | None:
        """Return the token of an Authorization header, or None if it has no valid one."""
        try:
            return self.token(view, authorization)
        except RequestError:
            return None

    def checked_token(self, authorization: bytes) -> Token:
        """Return the token of an Authorization header that has passed a check in this `generation`.

        Raises KeyError for any other header.
        """
        return self._tokens[authorization]

    def needs_verifying(self, authorization: bytes) -> bool:
        """Return whether this is a URL token that is not cached. Its signature takes long."""
        return authorization.startswith(IN_URL) and authorization not in self._tokens

    def holder(self, view: View, authorization: bytes) -> Holder:
        """Return the holder whose share is charged for requests with this Authorization header."""
        holder = self._holders.get(authorization)
        if holder is None:
            token = self.find(view, authorization)
            if token is None:
                return NO_TOKEN
            holder = Holder(token.token_hash, f"rule {token.rule}".encode() if token.rule else b"")
            if token.account != view.transaction.identity.account:
                row = view.transaction.row(SYSTEM_NAMESPACE, account_key(token.account)) or b""
                quota = decode_quota(row_body(row))
                holder = Holder(token.token_hash, token.account, quota.bytes)
            self._holders[authorization] = holder
        return holder

    def _not_serving(self) -> RequestError:
        if self.removal:
            return RequestError("unavailable", self.removal)
        return RequestError(
            "not_ready",
            "this node has not received the namespaces and tokens of the cluster yet; use another "
            f"node. The reason: {self._why_not_ready()}",
        )

    def _look_up(self, view: View, authorization: bytes) -> Token:
        if authorization.startswith(IN_URL):
            return self._look_up_url_token(view, authorization.removeprefix(IN_URL))
        scheme, _, text = authorization.partition(b" ")
        text = text.strip()
        if scheme.lower() == b"bearer" and text:
            key = token_key(hash_token(text.decode("utf-8", "surrogateescape")))
            row = view.stored_row(SYSTEM_NAMESPACE, key)
            if row is not None and is_value(row):
                token = _decoded_token(key, row)
                require_supported(token, "this token")
                return token
        has_tokens = self.is_edge or self._has_tokens(view)
        if has_tokens is None:
            raise self._not_serving()
        if not has_tokens:
            raise RequestError("unauthorized", _NONE_LEFT)
        if not authorization:
            raise RequestError(
                "unauthorized",
                "the token is missing; send the header Authorization: Bearer <token>",
            )
        if scheme.lower() != b"bearer" or not text:
            raise RequestError("unauthorized", "the Authorization header must be: Bearer <token>")
        raise RequestError("unauthorized", _UNKNOWN_AT_EDGE if self.is_edge else _UNKNOWN)

    def _look_up_url_token(self, view: View, text: bytes) -> Token:
        claims = parse_url_token(text)
        # The id of a token is the start of its hash.
        for key, row in system_rows_under(view.transaction, token_key(claims.parent_id)):
            if not is_value(row):
                continue
            parent = _decoded_token(key, row)
            if isinstance(claims, StreamTokenClaims):
                token = claims.token_of(parent, self._table(view).values())
            else:
                token = claims.token_of(view, parent)
            if token is not None:
                return token
        raise RequestError(
            "unauthorized", "the URL token is invalid, or its parent token was revoked"
        )

    def _has_tokens(self, view: View) -> bool | None:
        """Return whether the cluster has tokens that are not revoked.

        Return None if this node has no tokens, not even revoked ones: it has not received them yet.
        """
        found = None
        for _, row in system_rows_under(view.transaction, TOKEN_PREFIX):
            if is_value(row):
                return True
            found = False
        return found

    def namespaces(self, view: View, token: Token) -> list[StoredNamespace]:
        """Return the namespaces of a token that may read, in the order of their ids.

        Raises StoreCorrupt if the row of a namespace is invalid.
        """
        self._table(view)
        self._require_readable()
        seen = [namespace for namespace in self._namespaces.ordered if _sees(token, namespace)]
        return _permitting(token, Permission.READ, seen) if token.only_in else seen

    def only_namespace_of_flags(self, view: View, authorization: bytes) -> NamespaceId | None:
        """Return the namespace of flags that a valid token may evaluate, if there is just one."""
        if authorization not in self._only_flags and (token := self.find(view, authorization)):
            table = self._table(view)
            self._require_readable()
            with_flags = filter(None, map(table.get, self.with_flags))
            seen = [namespace for namespace in with_flags if _sees(token, namespace)]
            found = _permitting(token, Permission.EVALUATE, seen) or seen
            self._only_flags[authorization] = found[0].namespace if len(found) == 1 else None
        return self._only_flags.get(authorization)

    def namespace(
        self,
        view: View,
        token: Token,
        segment: bytes,
        permission: Permission,
        keys: Iterable[bytes] = ALL_KEYS,
    ) -> StoredNamespace:
        """Return the namespace that a raw path segment names by its id, or else by its title.

        Raises RequestError `bad_namespace`, `namespace_not_found` or `forbidden`. Raises
        StoreCorrupt if the namespace is not found and the row of some namespace is invalid: it may
        be the requested one.
        """
        text = decode_name(segment)
        found = self._find_namespace(view, token.account, text)
        if found is None:
            self._require_readable()
        if found is None or not _sees(token, found):
            if self.is_edge and found is not None and found.account == token.account:
                raise _no_right(token, text)
            if self.is_edge:
                raise missing_namespace(text, is_edge=True)
            raise RequestError(
                "namespace_not_found", f"there is no namespace with the id or title {text[:80]!r}"
            )
        if found.namespace in self._write_only and permission is not Permission.WRITE:
            raise not_readable(text)
        if not token.allows(permission, found.namespace, found.account, KEYS_LATER):
            raise RequestError(
                "forbidden",
                f"the token {token.name!r} does not have the permission {permission} "
                "on this namespace",
            )
        require_keys(token, permission, found.namespace, keys)
        require_supported(found, f"the namespace {text[:80]!r}")
        if permission is Permission.EVALUATE and not found.has_flags:
            raise RequestError(
                "bad_namespace",
                f"{text[:80]!r} is not a namespace of flags; see `kvp2p namespace set-flags`",
            )
        if found.namespace in self._loading:
            raise still_loading(text)
        return found

    def _find_namespace(self, view: View, account: AccountId, text: str) -> StoredNamespace | None:
        table = self._table(view)
        ids = [NamespaceId(bytes.fromhex(text))] if LOOKS_LIKE_ID.fullmatch(text) else []
        title = (account, text)
        by_title = self._namespaces.titles.get(title) or self._write_only_titles.get(title)
        for namespace in filter(None, (*ids, by_title)):
            if found := table.get(namespace) or self._write_only.get(namespace):
                return found
        return None

    def name_line(self, namespace: NamespaceId) -> bytes:
        """Return the header KV-Namespace for a write that was authorized just now, or b""."""
        found = self._namespaces.shown.get(namespace) or self._write_only[namespace]
        line = f"KV-Namespace: {namespace.hex()} {quote(found.title, safe='')}\r\n".encode()
        if len(self.name_lines) >= ACCESS_CACHED_MAX:
            self.name_lines.clear()
        self.name_lines[namespace] = line if len(line) <= _NAME_LINE_BYTES_MAX else b""
        return self.name_lines[namespace]

    def is_free_title(self, view: View, account: AccountId, segment: bytes) -> bool:
        """Return whether a raw path segment is a title that no namespace of an account has."""
        title = title_in(segment)
        return bool(title) and self._find_namespace(view, account, title) is None

    def namespace_id(self, view: View, account: AccountId, segment: bytes) -> str:
        """Return the id of the namespace that a raw path segment names, for the audit log.

        For an unknown namespace, return the decoded segment.
        """
        text = unquote(segment, errors="backslashreplace")
        found = self._find_namespace(view, account, text)
        return text if found is None else found.namespace.hex()

    def authorize(
        self,
        view: View,
        authorization: bytes | None,
        segment: bytes,
        permission: Permission,
        keys: Iterable[bytes] = ALL_KEYS,
    ) -> NamespaceId:
        """Return the namespace of a request after checking the permission, and cache the result.

        A port that was started with --bind-namespace passes no `authorization`, because requests
        need no token there. Raises as `token` and `namespace` do.
        """
        found = self.permitted.get((authorization, segment, permission))
        if found is None:
            if self.is_edge and authorization is None and permission is not Permission.READ:
                raise RequestError("unauthorized", _PORT_OF_EDGE)
            token = (
                self._token_of_port(view, segment)
                if authorization is None
                else self.token(view, authorization)
            )
            found = self.namespace(view, token, segment, permission, keys).namespace
            self.remember(token, (authorization, segment, permission), found)
        return found

    def remember(self, token: Token, access: Hashable, namespace: NamespaceId) -> None:
        """Cache a granted permission. Its token must have passed `token` in this view."""
        if token.limits_keys:
            return
        if len(self.permitted) >= ACCESS_CACHED_MAX:
            self.permitted.clear()
        self.permitted[access] = namespace

    def _token_of_port(self, view: View, segment: bytes) -> Token:
        """Return a token for requests on a port that was started with --bind-namespace.

        These requests have no token themselves. The returned token may read and write. If the port
        names its namespace by id, the namespace may be in any account. A title is looked up in the
        first account of the cluster.
        """
        if not self._is_serving:
            raise self._not_serving()
        first = view.transaction.identity.account
        named = self._find_namespace(view, first, decode_name(segment))
        account = first if named is None else named.account
        return Token(
            b"", "", "port", account, frozenset({Permission.READ, Permission.WRITE}), None, 0, 0
        )

    def _require_readable(self) -> None:
        if invalid := self._namespaces.invalid:
            raise StoreCorrupt(f"the rows of {len(invalid)} namespaces are damaged")

    def _table(self, view: View) -> dict[NamespaceId, StoredNamespace]:  # remembers it
        """Return all namespaces. An invalid row is skipped, so that the others are still served."""
        if not self._is_table_current:
            before = self._namespaces
            table = self._namespaces = before.following(view.transaction)
            self._is_table_current = True
            for key in table.invalid - before.invalid:
                reason = f"the system row {key[:80]!r} is not a namespace"
                _LOG.error("namespace_row_unreadable", reason=reason)
            write_only = write_only_namespaces(view.transaction)
            self._write_only = {record.namespace: record for record in write_only}
            self._write_only_titles = {
                (record.account, record.title): record.namespace for record in write_only
            }
            every = (*table.shown.values(), *write_only)
            self.with_flags = {record.namespace for record in every if record.has_flags}
        return self._namespaces.shown


def require_keys(
    token: Token, permission: Permission, namespace: NamespaceId | None, keys: Iterable[bytes]
) -> None:
    """Raise RequestError `forbidden` unless the prefixes of a token cover all keys or prefixes."""
    if token.limits_keys and (missed := token.missed_prefixes(permission, namespace, keys)):
        limit = "is only for" if missed == token.prefixes else "may here write only"
        raise RequestError(
            "forbidden",
            f"this token {limit} keys that begin with {format_prefixes(missed)}; "
            "name such a key or prefix, or use another token",
        )


def member_required(view: View) -> RequestError:
    """Return the error for administration on an edge."""
    enrolment = view.transaction.enrolment
    names = sorted(member.name or member.url for member in enrolment.members) if enrolment else []
    return RequestError(
        "member_required",
        f"{view.transaction.identity.name} is an edge, and only members administer the cluster; "
        f"send this request to a member{f', such as {names[0]}' if names else ''}",
    )


def _no_right(token: Token, namespace: str) -> RequestError:
    advice = f"see `kvp2p token grant {token.token_id} --help`"
    if token.rule:  # `token grant` refuses a token from signing in
        advice = f"sign in again, or check the trust rule {token.rule}"
    message = f"the token {token.name!r} has no right to the namespace {namespace[:80]!r}; {advice}"
    return RequestError("forbidden", message)


def _decoded_token(key: bytes, row: bytes) -> Token:
    try:
        return decode_token(key, row_body(row))
    except RemoteProtocolError as error:
        raise RequestError(
            "unauthorized", "the row of this token is damaged; create another token"
        ) from error


def _permitting(
    token: Token, permission: Permission, namespaces: list[StoredNamespace]
) -> list[StoredNamespace]:
    return [
        found for found in namespaces if token.allows(permission, found.namespace, None, KEYS_LATER)
    ]


def _sees(token: Token, namespace: StoredNamespace) -> bool:
    return namespace.account == token.account and (
        token.namespaces is None or namespace.namespace in token.namespaces
    )
