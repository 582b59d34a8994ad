"""Limits the connections that are not authenticated yet, fairly between their addresses.

Anybody can open such connections, so their number must be limited [I9]. But with a plain limit, one
machine could lock out all others. So when all *places* are taken, a connection of the address with
the most places is closed. An address may still use all free places, because many machines may be
behind one NAT. One machine may have a whole IPv6 network, so networks are compared first, and
addresses last.

In and out: a new connection with its address and the time in; the connection to close out.
Source: the buffer stealing of McKenney, "Stochastic Fairness Queueing", 1990.
"""

from collections import Counter
from ipaddress import IPv6Address, IPv6Network
from typing import Final, NamedTuple

_PREFIX_BITS: Final = (48, 64, 128)  # a site (RFC 6177), a link, and an address


class _Place(NamedTuple):
    networks: tuple[str, ...]  # one for each of _PREFIX_BITS
    since_seconds: float


class Places[Holder]:
    """At most `count_max` places.

    For `patience_seconds`, a connection keeps its place against new ones from addresses with as
    many places. Otherwise the handshakes of a crowd would end each other, and none would finish.
    """

    def __init__(self, count_max: int, patience_seconds: float = 0) -> None:
        self._count_max = count_max
        self._patience_seconds = patience_seconds
        self._taken: dict[Holder, _Place] = {}  # oldest first

    def __len__(self) -> int:
        return len(self._taken)

    def take(self, holder: Holder, address: str, now_seconds: float = 0) -> Holder | None:
        """Add a connection. Return the connection to close, if any. It may be `holder`."""
        self._taken[holder] = _Place(_networks_of(address), now_seconds)
        if len(self._taken) <= self._count_max:
            return None
        crowd = self._largest_crowd()
        is_overdue = now_seconds - self._taken[crowd[0]].since_seconds >= self._patience_seconds
        loser = crowd[0] if is_overdue else crowd[-1]
        del self._taken[loser]
        return loser

    def release(self, holder: Holder) -> None:
        """Free the place of a connection, if it has one."""
        self._taken.pop(holder, None)

    def count_since(self, address: str, since_seconds: float) -> int:
        """Return how many places an address, or its /64, has taken after a time and still has."""
        link = _networks_of(address)[:-1]
        return sum(
            place.networks[:-1] == link and place.since_seconds > since_seconds
            for place in self._taken.values()
        )

    def _largest_crowd(self) -> list[Holder]:
        """Return the connections of the addresses with the most places, oldest first."""
        crowd = list(self._taken)
        for level in range(len(_PREFIX_BITS)):
            networks = {holder: self._taken[holder].networks[level] for holder in crowd}
            counts = Counter(networks.values())
            most = max(counts.values())
            crowd = [holder for holder, network in networks.items() if counts[network] == most]
        return crowd


def _networks_of(address: str) -> tuple[str, ...]:
    try:
        parsed = IPv6Address(address)
    except ValueError:
        return (address,) * len(_PREFIX_BITS)
    if parsed.ipv4_mapped is not None:
        return _networks_of(str(parsed.ipv4_mapped))
    return tuple(str(IPv6Network((int(parsed), bits), strict=False)) for bits in _PREFIX_BITS)
