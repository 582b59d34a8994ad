"""Addresses of nodes: which hosts can be dialled, which URLs are valid, why a connection failed.

Decides: what `host`, `advertise`, `join`, the mesh URLs of members and `--url` may contain.
In and out: texts and errors in, texts out; no I/O. This module never asks a name server, because a
host name that is unknown today may be known tomorrow.
"""

import ipaddress
import os
import re
import socket
import ssl
from typing import Final
from urllib.parse import unquote, urlsplit

LOOPBACK: Final = "127.0.0.1"  # only this address has ports without tokens
URL_DEFAULT: Final = "http://127.0.0.1:8787"  # where commands and clients look for a node
CONSOLE_PATH: Final = "/console/"

_IPV4_NOWHERE: Final = ipaddress.IPv4Network("0.0.0.0/8")  # RFC 1122, section 3.2.1.3
_IPV4_BROADCAST: Final = ipaddress.IPv4Address("255.255.255.255")
# The path under which a proxy serves a node: segments that need no escapes.
_BASE_PATH: Final = re.compile(r"(/([\w.~!$&'()*+;=:@-]|%[0-9A-Fa-f]{2})+)*", re.ASCII)
_OWN_PATH: Final = re.compile(r"/(v1|client/v4|admin/v1|console)(/.*)?")
# What to tell people about errors of the TLS library, by a part of its message.
_PROBLEMS: Final = (
    ("certificate has expired", "its certificate has expired, or this machine's clock is wrong"),
    ("not yet valid", "its certificate is not valid yet; check the clocks of both machines"),
    ("self-signed", "its certificate is from an unknown authority"),
    ("unable to get", "its certificate is from an unknown authority"),
    ("subtree violation", "its certificate has a name for which the CA file does not vouch"),
    ("mismatch", "its certificate is for another host name"),
    ("not valid for", "its certificate is for another host name"),
    ("ALERT_UNKNOWN_CA", "it does not know the authority of this machine's certificate"),
    (
        "CERTIFICATE_EXPIRED",
        "it says that this machine's certificate has expired; check the clocks",
    ),
    ("CERTIFICATE_REQUIRED", "it demands a certificate"),
    ("ALERT_BAD_CERTIFICATE", "it does not accept this machine's certificate"),
    ("ALERT_CERTIFICATE_UNKNOWN", "it does not accept this machine's certificate"),
    ("WRONG_VERSION_NUMBER", "it does not use TLS"),
    ("HTTP_REQUEST", "it does not use TLS"),
    ("PROTOCOL_VERSION", "it needs another version of TLS"),
    ("UNSUPPORTED_PROTOCOL", "it needs another version of TLS"),
)


def dial_problem(host: str) -> str:
    """Return why no other machine can connect to a host, or "" if nothing is wrong with it.

    Loopback addresses are fine: all nodes of a cluster may run on one machine.
    """
    address = _ip_address(host)
    if address is None:
        return "" if _is_name(host) else "it is neither an IP address nor a host name"
    if address.is_unspecified or address in _IPV4_NOWHERE:
        return "it means all addresses of a machine"
    if address.is_multicast or address == _IPV4_BROADCAST:
        return "it is a multicast or broadcast address"
    if address.version == 6 and address.is_link_local and "%" not in host:
        return "it is a link-local address without a zone, such as %eth0"
    return ""


def is_loopback(host: str) -> bool:
    """Return whether only this machine can reach a host."""
    address = _ip_address(host)
    return host == "localhost" if address is None else address.is_loopback


def is_host_name(host: str) -> bool:
    """Return whether a host may need a name server: it is neither an IP address nor localhost."""
    return host != "localhost" and _ip_address(host) is None


def local_scope(host: str) -> str:
    """Return "loopback" or "link-local" for such an IP address, and "" for any other host."""
    address = _ip_address(host)
    if address is None:
        return ""
    if address.is_loopback or address.is_unspecified:  # Linux connects both to this machine
        return "loopback"
    return "link-local" if address.is_link_local else ""


def parse_url(url: str, scheme: str, expected: str) -> tuple[str, int | None]:
    """Return the host and the port of a URL, such as `http://10.0.0.1:8787`.

    For a URL without a port, return None as the port. The URL may also have the encrypted form of
    the scheme, such as `https`. Raises ValueError if it has another scheme, or more parts, such as
    a path. The error message says what to change. `expected` describes a valid URL for this
    message.
    """
    try:
        parts = urlsplit(url)
        host, port = parts.hostname, parts.port
    except ValueError:
        raise ValueError(f"it must be {expected}") from None
    is_bare = parts.path in {"", "/"} and not (parts.query or parts.fragment or parts.username)
    if parts.scheme not in {scheme, f"{scheme}s"} or not host or port == 0 or not is_bare:
        raise ValueError(f"it must be {expected}")
    return host, port


def parse_data_url(url: str) -> tuple[str, int | None, str]:
    """Return the host, the port or None, and the path of a URL for clients.

    A path is that under which a proxy serves the data port. It is returned without a slash at its
    end. Raises ValueError, whose message says what to change.
    """
    expected = f"the URL of a data port, such as {URL_DEFAULT} or https://proxy.example/kv"
    scheme, mark, rest = url.partition("://")
    authority, slash, path = rest.partition("/")
    host, port = parse_url(scheme + mark + authority, "http", expected)
    path = (slash + path).rstrip("/")
    decoded = unquote(path)
    has_plain_segments = {"", ".", ".."}.isdisjoint(decoded.split("/")[1:])
    if not (_BASE_PATH.fullmatch(path) and has_plain_segments and decoded.isprintable()):
        raise ValueError(f"it must be {expected}")
    if _OWN_PATH.fullmatch(decoded):
        raise ValueError(f"it must be {expected}; leave out {path}")
    return host, port, path


def parse_mesh_url(url: str) -> tuple[str, int]:
    """Return the host and port of a mesh URL. Raises ValueError if no node can connect to it."""
    expected = "the URL of a mesh port, such as wss://10.0.0.1:8789"
    host, port = parse_url(url, "ws", expected)
    if port is None:
        raise ValueError(f"it must be {expected}")
    problem = dial_problem(host)
    if problem:
        raise ValueError(f"no node can connect to {host}: {problem}")
    return host, port


def connection_failure(error: BaseException) -> str:
    """Return why a connection failed, such as "connection refused".

    Libraries raise their own errors, whose causes contain the error of the operating system.
    """
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, BaseExceptionGroup):  # one error for each address of a host
            cause = cause.exceptions[0]
        elif isinstance(cause, ssl.SSLError):
            return tls_problem(cause)
        elif isinstance(cause, socket.gaierror):
            text = str(cause.strerror)
            return text if text.startswith("DNS") else f"DNS has failed ({text})"
        elif isinstance(cause, OSError) and cause.errno:
            text = os.strerror(cause.errno)
            return text[:1].lower() + text[1:]
        else:
            cause = cause.__cause__ or cause.__context__
    return str(error)


def tls_problem(error: OSError) -> str:
    """Return in plain words why a TLS connection failed."""
    text = str(error)
    for part, problem in _PROBLEMS:
        if part in text:
            return problem
    if isinstance(error, ssl.SSLEOFError | ConnectionError):
        return "it closed the connection during the TLS handshake"
    return f"the TLS handshake failed: {text}"


def plain_address(name: object) -> str:
    """Return the IP address in the name of a socket: a tuple of host, port and perhaps more.

    An IPv4 client of an IPv6 port gets its IPv4 address. Return "" if there is no IP address.
    """
    host = str(name[0]) if isinstance(name, tuple | list) and name else ""
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return ""
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return str(mapped or address)


def _ip_address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address in any spelling that the system accepts. Return None for a host name."""
    try:
        # Python does this before it connects. It turns wide dots and digits into ASCII.
        bare = host.partition("%")[0].encode("idna").decode()
        if ":" not in bare:
            # This also accepts "0", "0x7f.1" and "127.1", as the system does when it connects.
            return ipaddress.IPv4Address(socket.inet_aton(bare))
        address = ipaddress.IPv6Address(bare)
    except OSError, ValueError:
        return None
    return address.ipv4_mapped or address


def _is_name(host: str) -> bool:
    """Return whether a host that is not an IP address can be the name of a machine."""
    last = host.rstrip(".").rpartition(".")[2]
    try:
        host.encode("idna")  # raises an error if a part is empty or too long
    except UnicodeError:
        return False
    # No top-level domain is a number. So 10.0.0.256 is an invalid address, and not a name.
    return bool(last) and not last.isdecimal() and ":" not in host
