"""Finds the address of a request's client, which may be behind a proxy.

Decides: when the header X-Forwarded-For is believed, and which of its entries names the client.
Keeps true:
* Only a proxy in `trusted_proxies` can name a client. The list is read from its end, where each
  proxy adds an entry, so the entries that a client has sent itself are never reached.
* The address belongs to one request. A proxy sends the requests of many clients on one connection.
* The client of any other proxy on this machine does not count as this machine.
In and out: the head of a request in, which llhttp has checked; an address out. Only requests that
are logged, limited or sent to the api process need it, so other reads do not pay for it.
Source: RFC 7239 (2014), sections 6.2, 7.4 and 8.1.
"""

import re
from typing import Final, NamedTuple

from kvp2p.net.addresses import is_loopback, plain_address
from kvp2p.runtime.tokens.token_limits import UNKNOWN_ADDRESS, is_allowed

_HEADER: Final = re.compile(rb"\nx-forwarded-for:([^\r]*)", re.IGNORECASE)
# Some load balancers add the client's port: 192.0.2.1:4711 or [2001:db8::1]:4711.
_WITH_PORT: Final = re.compile(r"([0-9.]+):[0-9]+|\[(.+)\](?::[0-9]+)?")
_PROXIES_MAX: Final = 16  # in a row; guess


class Sender(NamedTuple):
    """The other end of a connection. `address` is "" for a unix socket."""

    address: str = ""
    trusted_proxies: tuple[str, ...] = ()

    def client_of(self, head: bytes) -> str:
        """Return the IP address of the client of a request, or UNKNOWN_ADDRESS."""
        lines = _HEADER.findall(head)
        if not lines:
            return self.address
        if not self._is_trusted(self.address):
            return UNKNOWN_ADDRESS if is_loopback(self.address) else self.address
        entries = b",".join(lines).decode("latin-1").split(",")
        for count, entry in enumerate(reversed(entries[-_PROXIES_MAX:]), 1):
            address = _address_in(entry.strip(" \t"))
            if count == len(entries) or not self._is_trusted(address):
                return address
        return UNKNOWN_ADDRESS

    def _is_trusted(self, address: str) -> bool:
        return bool(self.trusted_proxies) and is_allowed(self.trusted_proxies, address)


def is_from_proxy(head: bytes) -> bool:
    """Return whether a request says that it has passed a proxy, trusted or not."""
    return _HEADER.search(head) is not None


def _address_in(entry: str) -> str:
    found = _WITH_PORT.fullmatch(entry)
    return plain_address((found[1] or found[2] if found else entry,)) or UNKNOWN_ADDRESS
