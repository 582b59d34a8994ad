"""Checks an address that only a neighbour has announced, before an edge dials it.

Decides: it dials a loopback or link-local address only if it advertises one of that kind itself.
Services at such addresses often trust whatever connects. But a whole site may run on one machine.
Keeps true: an edge is not trusted, so the address that it announces is checked [E9]. That includes
a host name that leads to such an address.
In and out: `check` asks the name server, and raises LinkClosed or OSError.
"""

import socket
from collections.abc import Callable

import trio

from kvp2p.core.errors import LinkClosed
from kvp2p.net.addresses import local_scope, parse_mesh_url
from kvp2p.net.rate_limited_log import RateLimitedLog


class ClaimedAddresses:
    """The check of one edge. `is_claimed` returns whether a URL comes only from another edge."""

    def __init__(self, own_url: str, is_claimed: Callable[[str], bool]) -> None:
        self._own_host, _ = parse_mesh_url(own_url)
        self._is_claimed = is_claimed
        self._warnings = RateLimitedLog()

    async def check(self, url: str, host: str) -> None:
        """Raise an error unless the dial of a URL may lead to this name or IP address."""
        scopes = await _scopes_of(host) if self._is_claimed(url) else set()
        if scopes and (foreign := scopes - await _scopes_of(self._own_host)):
            reason = (
                f"a neighbour claims a {min(foreign)} address, and this edge advertises none; "
                "correct `host` or `advertise` of that neighbour, or remove it"
            )
            self._warnings.warn("neighbour_not_dialled", reason, url=url)
            raise LinkClosed(reason)


async def _scopes_of(host: str) -> set[str]:
    found = await trio.socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    return {local_scope(str(name[0])) for *_, name in found} - {""}
