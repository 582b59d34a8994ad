"""Reaches a member through the HTTP proxy that `HTTPS_PROXY` names.

Decides: which hosts are dialled through the proxy, and the request that opens the connection.
Keeps true
* The proxy sees only a host, a port and encrypted bytes [E4].
* No error contains the user or the password, because an edge logs and reports its errors.
In and out: the environment in; the bytes of a request out. Errors are LinkClosed.
Source: CONNECT of RFC 9110, section 9.3.6, and RFC 7617. The variables are read as curl reads them,
except that a loopback address never uses the proxy, as in Go.
"""

import base64
import ipaddress
import os
import re
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import unquote_to_bytes, urlsplit

from kvp2p.core.errors import LinkClosed
from kvp2p.net.addresses import dial_problem, is_host_name, is_loopback

ANSWER_BYTES_MAX: Final = 16 * 1024  # of the head of a proxy's answer; guess
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] ([0-9]{3})[ \r]")
_INVALID: Final = (
    "HTTPS_PROXY must be a URL such as http://proxy.example:3128 or "
    "http://USER:PASSWORD@proxy.example:3128, with %XX for special characters in the password. "
    "https:// and socks:// proxies are not supported"
)


@dataclass(frozen=True, slots=True)
class Proxy:
    """An HTTP proxy. `credentials` is USER:PASSWORD, or empty."""

    host: str
    port: int
    credentials: bytes = field(repr=False)

    def __str__(self) -> str:
        return f"the proxy {_authority(self.host, self.port)} of HTTPS_PROXY"

    def request(self, host: str, port: int) -> bytes:
        """Return the request for a connection. The proxy looks up the name."""
        target = _authority(host.encode("idna").decode(), port).encode()
        lines = [b"CONNECT %b HTTP/1.1" % target, b"Host: " + target]
        if self.credentials:
            lines.append(b"Proxy-Authorization: Basic " + base64.b64encode(self.credentials))
        return b"\r\n".join([*lines, b"", b""])

    def check_answer(self, head: bytes, host: str, port: int) -> None:
        """Raise LinkClosed unless the head of an answer says that the connection is open."""
        # Show only the status: the other words of a proxy may repeat the request.
        found = _STATUS_LINE.match(head)
        if found is None or not head.endswith(b"\r\n\r\n"):
            raise LinkClosed(f"{self} does not answer as an HTTP proxy does; check its port")
        status = int(found[1])
        if status // 100 == 2:
            return
        advice = f"check that it can reach {_authority(host, port)}, or add the host to NO_PROXY"
        if status in {401, 407}:  # tinyproxy answers a wrong password with 401
            advice = "put a valid USER:PASSWORD@ before its host; only Basic is supported"
        elif status in {403, 405}:
            advice = f"let it allow CONNECT to {_authority(host, port)}; many allow only port 443"
        raise LinkClosed(f"{self} answers {status}; {advice}")


def proxy_for(host: str, port: int) -> Proxy | None:
    """Return the proxy through which a member is dialled, or None for a direct connection."""
    url = _variable("https_proxy")
    exceptions = _variable("no_proxy").lower().replace(",", " ").split()
    if not url or is_loopback(host) or any(_excepts(entry, host, port) for entry in exceptions):
        return None
    try:
        parts = urlsplit(url if "://" in url else f"http://{url}")
        proxy_host, proxy_port = parts.hostname or "", parts.port or 80
    except ValueError:
        raise LinkClosed(_INVALID) from None  # the cause may quote the password
    # After a bare `/`, `?` or `#` in a password, the user would count as the host.
    has_more = parts.path.strip("/") or parts.query or parts.fragment
    if parts.scheme != "http" or has_more or dial_problem(proxy_host):
        raise LinkClosed(_INVALID)
    credentials = "" if parts.username is None else f"{parts.username}:{parts.password or ''}"
    return Proxy(proxy_host, proxy_port, unquote_to_bytes(os.fsencode(credentials)))


def _variable(name: str) -> str:
    return (os.environ.get(name) or os.environ.get(name.upper(), "")).strip()


def _excepts(entry: str, host: str, port: int) -> bool:
    """Return whether an entry of NO_PROXY matches: `*`, a domain, an address or a range."""
    if entry.count(":") == 1 or "]:" in entry:
        entry = entry.removesuffix(f":{port}")
    if entry == "*":
        return True
    if is_host_name(host):
        return f".{host.rstrip('.')}".endswith(f".{entry.strip('*.')}")
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry.strip("[]"), strict=False)
    except ValueError:
        return False


def _authority(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
