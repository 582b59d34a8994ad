"""The names for which a certificate authority vouches.

A name of an authority is a host name, or a domain such as `*.example.com`. A domain includes
`example.com` itself, and all levels below it. A certificate has host names and IP addresses.

Decides: which names of a node its certificate may have. An authority vouches for all IP addresses:
if it limited them, workerd (BoringSSL) would reject every certificate that has one.
Keeps true: each authority has a host name, `localhost`. Without one, X.509 would let it vouch for
all host names (RFC 5280, section 4.2.1.10).
In and out: texts. This module does not import `cryptography`.
"""

import re
import shlex
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from kvp2p.core.errors import ConfigError
from kvp2p.core.limits import AUTHORITY_NAMES_CHARS_MAX, AUTHORITY_NAMES_MAX

DOMAIN_MARK: Final = "*."
LOOPBACK_NAMES: Final = ("localhost", "127.0.0.1", "::1")
_HOST_FORM: Final = re.compile(r"(\*\.)?([\w-]+\.)*(?!\d+\Z)[\w-]+", re.ASCII)


def address_of(name: str) -> IPv4Address | IPv6Address | None:
    """Return the IP address without its zone, or None if the name is not an address."""
    try:
        return ip_address(name.partition("%")[0])
    except ValueError:
        return None


def spelled(name: str) -> str:
    """Return a name as certificates spell it, or "" if it is invalid."""
    if (address := address_of(name)) is not None:
        return str(address)
    try:
        host = name.removesuffix(".").encode("idna").decode("ascii").lower()
    except UnicodeError:
        return ""
    return host if _HOST_FORM.fullmatch(host) else ""


def is_covered(name: str, names: Iterable[str]) -> bool:
    """Return whether the `names` of an authority or a certificate include a name."""
    inner = spelled(name)
    return any(_includes(outer, inner) for outer in names)


def covered(wanted: Iterable[str], names: Sequence[str]) -> tuple[str, ...]:
    """Return the wanted names that an authority may certify.

    Clients would reject a certificate with any other name, whichever name they ask for.
    """
    allowed = (name for name in wanted if address_of(name) or is_covered(name, names))
    return tuple(dict.fromkeys(map(spelled, allowed)))


def authority_names(wanted: Iterable[str]) -> tuple[str, ...]:
    """Return the valid host names and domains for a new authority. Raises ConfigError."""
    hosts = (spelled(name) for name in (*LOOPBACK_NAMES, *wanted) if not address_of(name))
    names = dict.fromkeys(filter(None, hosts))
    chars = sum(len(name.removeprefix(DOMAIN_MARK)) for name in names)
    if len(names) > AUTHORITY_NAMES_MAX or chars > AUTHORITY_NAMES_CHARS_MAX:
        raise ConfigError(
            f"the certificate authority would have {len(names)} names with {chars} characters; the "
            f"limits are {AUTHORITY_NAMES_MAX} and {AUTHORITY_NAMES_CHARS_MAX}. Use a domain such "
            "as *.kv.example.com"
        )
    # X.509 cannot allow a host and only some of the names below it.
    for name in names:
        if "." not in name and name not in LOOPBACK_NAMES and is_above(name, names):
            raise ConfigError(
                f"the certificate authority cannot have both {name} and a name that ends in "
                f".{name}: it would vouch for that whole top-level domain. Remove one of them"
            )
    widened = (DOMAIN_MARK + name if is_above(name, names) else name for name in names)
    return tuple(dict.fromkeys(widened))


def is_above(host: str, names: Iterable[str]) -> bool:
    """Return whether one of the names is below `host`, as `till.shop` is below `shop`."""
    return any(name.lower().removesuffix(".").endswith(f".{host.lower()}") for name in names)


def _includes(outer: str, inner: str) -> bool:
    if outer.startswith(DOMAIN_MARK):
        return f".{inner}".endswith(outer.removeprefix("*"))
    return outer == inner


def advice_on_missing(names: Sequence[str]) -> str:
    """Return what to do about names that the certificate of a member lacks."""
    options = " ".join(f"--add-name {shlex.quote(name)}" for name in names)
    return (
        f"HTTPS to {', '.join(names)} fails, because the cluster's authority does not vouch for "
        f"that. Run `kvp2p cluster rotate-ca {options}`. All HTTPS clients of this node then need "
        "the new ca.pem at once"
    )
