"""The rights of a token: from a request to the fields of its row, and back.

Decides: which combinations of permissions, namespaces and prefixes are valid.
Keeps true: `with_more_rights` takes no right away, and lifts no write prefix.
In and out: the functions raise RequestError.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import product
from typing import NamedTuple

from msgspec import structs

from kvp2p.core.data.sites import SITE_MARK
from kvp2p.core.data.system_rows import Permission, Token
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import AccountId, NamespaceId
from kvp2p.core.limits import (
    KEY_BYTES_MAX,
    TOKEN_NAMESPACES_MAX,
    TOKEN_PREFIXES_MAX,
    TOKEN_WRITE_PREFIXES_MAX,
)
from kvp2p.schema.admin_requests import RightsRequest
from kvp2p.store.reads.replica import Replica

# The namespaces of each permission. None means the whole account.
Scopes = Mapping[Permission, frozenset[NamespaceId] | None]
FindNamespaces = Callable[[Sequence[str]], frozenset[NamespaceId]]


class TokenRights(NamedTuple):
    """What a token may do. `system_rows.Token` explains the prefixes."""

    scopes: Scopes
    prefixes: tuple[bytes, ...] = ()
    write_prefixes: frozenset[tuple[NamespaceId, bytes]] = frozenset()


def requested_rights(asked: RightsRequest, find: FindNamespaces) -> TokenRights:
    """Return the rights in a request. `find` returns the namespaces that some of its names mean."""
    namespaces = find(asked.namespaces) if asked.namespaces else None
    scopes = dict.fromkeys(asked.permissions, namespaces)
    for name, titles in (asked.only_in or {}).items():
        if name not in scopes:
            raise RequestError(
                "bad_request", f"only_in has {name[:80]!r}, which is not one of the permissions"
            )
        there = scopes[Permission(name)] = find(titles)
        if namespaces is not None and not there <= namespaces:
            raise RequestError(
                "bad_request", f"only_in has a namespace for {name} that is not in namespaces"
            )
    by_title = {
        title: parse_prefixes(texts) for title, texts in (asked.write_prefixes or {}).items()
    }
    _require_few_prefixes(sum(map(len, by_title.values())))  # first, because `find` is slow
    if any(SITE_MARK.encode() in prefix for prefixes in by_title.values() for prefix in prefixes):
        message = f"only the write prefix of a site can have {SITE_MARK}; write the name instead"
        raise RequestError("bad_request", message)
    write_prefixes = frozenset(
        pair for title, prefixes in by_title.items() for pair in product(find([title]), prefixes)
    )
    return TokenRights(scopes, (), write_prefixes)


def by_title_or_id(replica: Replica, account: AccountId) -> FindNamespaces:
    """Return a function that finds namespaces of an account, and refuses an unknown name."""

    def find(names: Sequence[str]) -> frozenset[NamespaceId]:
        of_account = [stored for stored in replica.namespaces() if stored.account == account]
        known = {stored.title: stored.namespace for stored in of_account}
        known |= {stored.namespace.hex(): stored.namespace for stored in of_account}
        for name in names:
            if name not in known:
                message = f"the account of the token has no namespace {name[:80]!r}"
                raise RequestError("namespace_not_found", message)
        return frozenset(known[name] for name in names)

    return find


def parse_prefixes(value: object) -> tuple[bytes, ...]:
    """Return the prefixes in a JSON list. null has none."""
    if value is None:
        return ()
    if isinstance(value, list) and 1 <= len(value) <= TOKEN_PREFIXES_MAX:
        with suppress(UnicodeEncodeError):
            prefixes = {prefix.encode() if isinstance(prefix, str) else b"" for prefix in value}
            if all(1 <= len(prefix) <= KEY_BYTES_MAX for prefix in prefixes):
                return tuple(sorted(prefixes))
    raise RequestError(
        "bad_request",
        f"prefixes must be null for all keys, or a list of 1 to {TOKEN_PREFIXES_MAX} strings, "
        f"each with 1 to {KEY_BYTES_MAX} bytes of UTF-8",
    )


def with_rights(token: Token, rights: TokenRights) -> Token:
    """Return the token with these rights in place of its own."""
    scopes = rights.scopes
    limited = {permission: there for permission, there in scopes.items() if there is not None}
    namespaces = frozenset().union(*limited.values()) if len(limited) == len(scopes) else None
    only_in = {str(name): there for name, there in limited.items() if there != namespaces}
    if only_in and Permission.ADMIN in scopes:
        raise RequestError(
            "bad_request",
            "a token with the permission admin has the same rights in all its namespaces; "
            "create two tokens",
        )
    count = len(frozenset().union(*limited.values()))
    if count > TOKEN_NAMESPACES_MAX:
        raise RequestError(
            "bad_request",
            f"the token would name {count} namespaces; the limit is {TOKEN_NAMESPACES_MAX}. "
            "Give it a permission for the whole account instead",
            TOKEN_NAMESPACES_MAX,
        )
    _require_valid_prefixes(rights)
    return structs.replace(
        token,
        permissions=frozenset(scopes),
        namespaces=namespaces,
        only_in=only_in,
        prefixes=rights.prefixes,
        write_prefixes=tuple(sorted(rights.write_prefixes)),
    )


def with_more_rights(token: Token, added: TokenRights) -> Token:
    """Return the token with its own rights, and with these."""
    if not token.permissions <= set(Permission):  # their namespaces would be lost
        raise RequestError("upgrade_required", "the token has a permission of a later release")
    scopes = dict(scopes_of(token))
    written = scopes.get(Permission.WRITE, frozenset())
    limited = {namespace for namespace, _ in token.write_prefixes}
    for namespace, _ in added.write_prefixes:
        if namespace not in limited and (written is None or namespace in written):
            raise RequestError(
                "bad_request",
                f"the token may write all of the namespace {namespace.hex()}, so a write prefix "
                "would narrow it. For that, create a new token, and revoke this one",
            )
    for permission, there in added.scopes.items():
        before = scopes.get(permission, frozenset())
        scopes[permission] = None if there is None or before is None else before | there
    write_prefixes = added.write_prefixes | {*token.write_prefixes}
    return with_rights(token, TokenRights(scopes, token.prefixes, write_prefixes))


def _require_valid_prefixes(rights: TokenRights) -> None:
    scopes, pairs = rights.scopes, rights.write_prefixes
    has_admin = Permission.ADMIN in scopes
    if (rights.prefixes and (has_admin or Permission.METRICS in scopes)) or (pairs and has_admin):
        raise RequestError(
            "bad_request",
            "the permissions admin and metrics cannot be limited to prefixes; create two tokens",
        )
    written = scopes.get(Permission.WRITE, frozenset())
    if written is not None and any(namespace not in written for namespace, _ in pairs):
        message = "a write prefix is for a namespace that the token may not write; add that right"
        raise RequestError("bad_request", message)
    _require_few_prefixes(len({prefix for _, prefix in pairs}))


def _require_few_prefixes(count: int) -> None:
    if count > TOKEN_WRITE_PREFIXES_MAX:
        raise RequestError(
            "bad_request",
            f"the token would have {count} write prefixes; the limit is {TOKEN_WRITE_PREFIXES_MAX}",
            TOKEN_WRITE_PREFIXES_MAX,
        )


def scopes_of(token: Token) -> Scopes:
    """Return the namespaces of each permission that this release knows."""
    known = sorted(permission for permission in Permission if permission in token.permissions)
    return {permission: token.only_in.get(permission, token.namespaces) for permission in known}


def named_namespaces(token: Token) -> frozenset[NamespaceId]:
    """Return the namespaces in all lists of a token."""
    with_prefixes = frozenset(namespace for namespace, _ in token.write_prefixes)
    return with_prefixes.union(token.namespaces or (), *token.only_in.values())


def grouped_scopes(token: Token) -> dict[frozenset[NamespaceId] | None, list[Permission]]:
    """Return the permissions of a token, grouped by the namespaces in which they hold."""
    groups: dict[frozenset[NamespaceId] | None, list[Permission]] = {}
    for permission, there in scopes_of(token).items():
        groups.setdefault(there, []).append(permission)
    return groups
