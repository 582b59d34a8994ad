"""What a new token inherits from its parent, the token that creates it.

Decides: the lifetime, rates, addresses, ancestors and subject of a new token.
Keeps true: a child never has more than its parent. A limit that the request leaves out is that of
the parent, and a wider limit is rejected. Permissions, namespaces and prefixes need no rule here:
only a token that may do everything in an account can create tokens for it.
In and out: the requested token in; the token to store, or RequestError, out.

A token lists all its ancestors, and not only its parent. So it still shares their rates, and is
still found as a descendant, when tokens between them are revoked.
"""

from msgspec import structs

from kvp2p.core.data.system_rows import Ancestor, Token, token_key
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import TOKEN_ADDRESSES_MAX, TOKEN_ANCESTORS_MAX
from kvp2p.core.state.store_port import ReadTransaction, system_rows_under
from kvp2p.runtime.tokens.token_limits import EXCLUDED, parse_range


def child_of(txn: ReadTransaction, parent: Token, wanted: Token) -> Token:
    """Return `wanted` as a child of `parent`. Raises RequestError if it asks for more."""
    return structs.replace(
        wanted,
        expires_at=_at_most(wanted.expires_at, parent.expires_at, "expire at the unix time {}"),
        requests_per_second=_at_most(
            wanted.requests_per_second, parent.requests_per_second, "have {} requests a second"
        ),
        bytes_per_second=_at_most(
            wanted.bytes_per_second, parent.bytes_per_second, "have {} bytes a second"
        ),
        addresses=_addresses(wanted.addresses, parent.addresses),
        ancestors=_ancestors(txn, parent),
        rule=parent.rule or wanted.rule,
        subject=parent.subject or wanted.subject,
        names=parent.names,
    )


def require_could_create(txn: ReadTransaction, caller: Token, token: Token) -> None:
    """Raise RequestError `forbidden` unless `caller` could create a token with the same limits."""
    try:
        child = child_of(txn, caller, token)
    except RequestError as error:
        why = error.message.partition(". ")[0]
    else:
        if _limits(child) == _limits(token):
            return
        why = "it lacks the expiry, a rate, an address range or the sign-in of your own token"
    raise RequestError(
        "forbidden",
        f"you may change only a token that you could create: {why}. Use a wider token",
    )


def _limits(token: Token) -> tuple[object, ...]:
    rates = token.requests_per_second, token.bytes_per_second
    return token.expires_at, rates, {*token.addresses}, token.rule, token.subject


def _at_most(wanted: int, limit: int, what: str) -> int:
    """Return the lower of two limits, of which 0 means none."""
    if 0 < limit < wanted:
        raise RequestError(
            "bad_request",
            f"the new token would {what.format(wanted)}, but the limit of your own token is "
            f"{limit}. Ask for less, or leave it out to inherit this limit",
            limit,
        )
    return wanted or limit


def _addresses(wanted: tuple[str, ...], own: tuple[str, ...]) -> tuple[str, ...]:
    """Return ranges that allow only addresses that both lists allow."""
    own_allowed = [cidr for cidr in own if not cidr.startswith(EXCLUDED)]
    allowed = [cidr for cidr in wanted if not cidr.startswith(EXCLUDED)]
    for cidr in allowed if own_allowed else ():
        if not any(_contains(outer, cidr) for outer in own_allowed):
            raise RequestError(
                "bad_request",
                f"the range {cidr} is not inside one range of your own token: "
                f"{', '.join(own_allowed)[:400]}. Leave the ranges out to inherit these",
            )
    inherited = [cidr for cidr in own if cidr.startswith(EXCLUDED) or not allowed]
    ranges = tuple(dict.fromkeys([*wanted, *inherited]))
    if len(ranges) > TOKEN_ADDRESSES_MAX:
        raise RequestError(
            "bad_request",
            f"with the ranges that it inherits, the token would have {len(ranges)}; "
            f"the limit is {TOKEN_ADDRESSES_MAX}",
            TOKEN_ADDRESSES_MAX,
        )
    return ranges


def _contains(outer: str, inner: str) -> bool:
    network = parse_range(outer)
    part = parse_range(inner)
    return part.network_address in network and part.broadcast_address in network


def _ancestors(txn: ReadTransaction, parent: Token) -> tuple[Ancestor, ...]:
    """Return the ancestors of a child of `parent`."""
    older = parent.ancestors
    requests, bytes_rate = parent.requests_per_second, parent.bytes_per_second
    newest = Ancestor(
        parent.token_id,
        0 if requests in {ancestor.requests_per_second for ancestor in older} else requests,
        0 if bytes_rate in {ancestor.bytes_per_second for ancestor in older} else bytes_rate,
    )
    if len(older) >= TOKEN_ANCESTORS_MAX:
        # Admin tokens may replace each other without end. An ancestor stays at least as long as its
        # tombstone, so that no descendant escapes while the ancestor is being revoked.
        older = tuple(
            ancestor for ancestor in older if ancestor.has_rates or _has_row(txn, ancestor.token_id)
        )
    if len(older) >= TOKEN_ANCESTORS_MAX:
        raise RequestError(
            "bad_request",
            f"the new token would have {len(older) + 1} ancestors; the limit is "
            f"{TOKEN_ANCESTORS_MAX}. Create it with a token that has fewer",
            TOKEN_ANCESTORS_MAX,
        )
    return (*older, newest)


def _has_row(txn: ReadTransaction, token_id: str) -> bool:
    # The id of a token is the start of its hash.
    return any(system_rows_under(txn, token_key(bytes.fromhex(token_id))))
