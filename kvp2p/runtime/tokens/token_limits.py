"""Limits of tokens: addresses, requests a second and bytes a second.

One client must not use up a node, and a stolen token should not work from everywhere. So a token
may have address ranges and rate limits. Rates are enforced with the generic cell rate algorithm, a
form of the token bucket. Its state is in memory that all processes of a node share (`SharedRates`).

Keeps true: a token with an invalid address range is refused everywhere. A token over its limit gets
429. The time in `Retry-After` is long enough if the token sends nothing else meanwhile. A rate
holds for the whole node, however many gateways it has. It also holds for a token and all its
descendants together: a request counts for each ancestor that has a rate.
In and out: `admit` before each request, `add_bytes` as soon as their number is known, and
`require_bytes` before a response that had to wait. `spend` is for a response that is ready at once.

A request is not slowed down, however large it is. The next request waits for as long as the last
one has exceeded the limit.
"""

import ipaddress
import mmap
import socket
from collections.abc import Callable, Iterable
from functools import lru_cache
from time import monotonic_ns
from typing import Final

from msgspec import structs

from kvp2p.core.data.system_rows import Permission, Token
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import TOKEN_ADDRESSES_MAX, TOKENS_MAX
from kvp2p.net.addresses import plain_address
from kvp2p.net.tls.tls_socket import TlsSocket

SECOND_NS: Final = 1_000_000_000
EXCLUDED: Final = "!"  # begins a range from which a token may not be used
# For a client whose proxy does not name it, or is not trusted. No range contains it.
UNKNOWN_ADDRESS: Final = "unknown"

Network = ipaddress.IPv4Network | ipaddress.IPv6Network


class TokenRules:
    """Checks the limits of tokens, and counts the refused requests of this process."""

    def __init__(self, rates: SharedRates, clock_ns: Callable[[], int] = monotonic_ns) -> None:
        self._rates = rates
        self._clock_ns = clock_ns
        self.refused_addresses = 0
        self.refused_rates = 0

    def admit(self, token: Token, address: str) -> None:
        """Count a request. Raises RequestError `address_not_allowed` or `rate_limited`."""
        if not allows_address(token, address):
            self.refused_addresses += 1
            raise RequestError(
                "address_not_allowed",
                f"the token {token.name!r} must not be used from {describe_address(address)}",
            )
        self.count_request(token)

    def count_request(self, token: Token) -> None:
        """Count a request, or a further key of a batch. Raises RequestError `rate_limited`."""
        if (refusal := self.spend(token)) is not None:
            raise self._over_limit(*refusal)

    def spend(self, token: Token, byte_count: int = 0) -> tuple[str, int] | None:
        """Count a request and some of its bytes, if the rates of its token allow it.

        Otherwise count nothing, and return the description of the rate and the time to wait in ns.
        """
        rates = self._rates
        now_ns = self._clock_ns()
        wait_ns = 0
        limit = ""
        costs = []
        for owner, request_rate, byte_rate in _rates_of(token):
            request_ns = request_rate and SECOND_NS // request_rate
            spare_for_requests_ns, spare_for_bytes_ns = rates.spare_ns(owner, now_ns)
            if request_rate and request_ns - spare_for_requests_ns > wait_ns:
                wait_ns = request_ns - spare_for_requests_ns
                limit = _limit(token, owner, request_rate, "request")
            if byte_rate and 1 - spare_for_bytes_ns > wait_ns:
                wait_ns = 1 - spare_for_bytes_ns
                limit = _limit(token, owner, byte_rate, "byte")
            costs.append((owner, request_ns, byte_rate and byte_count * SECOND_NS // byte_rate))
        if wait_ns:
            return limit, wait_ns
        for owner, request_ns, bytes_ns in costs:
            rates.add(owner, request_ns, bytes_ns, now_ns)
        return None

    def require_bytes(self, token: Token, own_bytes: int = 0) -> None:
        """Raise RequestError `rate_limited` if other requests have used the bytes of a token.

        `own_bytes` were counted for this request itself, so they do not stop it.
        """
        for owner, _, rate in _rates_of(token):
            if rate:
                own_ns = own_bytes * SECOND_NS // rate
                _, spare_ns = self._rates.spare_ns(owner, self._clock_ns())
                if spare_ns + own_ns < 0:
                    raise self._over_limit(_limit(token, owner, rate, "byte"), -spare_ns)

    def _over_limit(self, limit: str, wait_ns: int) -> RequestError:
        self.refused_rates += 1
        return RequestError("rate_limited", limit, retry_after_s=-(-wait_ns // SECOND_NS))

    def add_bytes(self, token: Token, count: int) -> None:
        """Count the bytes of a request and its response."""
        for owner, _, bytes_per_second in _rates_of(token):
            if bytes_per_second:
                cost_ns = count * SECOND_NS // bytes_per_second
                self._rates.add(owner, 0, cost_ns, self._clock_ns())

    def has_used_its_bytes(self, token: Token) -> bool:
        """Return whether a token must wait because of a limit for bytes."""
        return any(
            bytes_per_second and self._rates.spare_ns(owner, self._clock_ns())[1] < 1
            for owner, _, bytes_per_second in _rates_of(token)
        )

    def samples(self) -> dict[str, int]:
        """Return the metrics of this process."""
        return {
            'kvp2p_token_refused_requests_total{reason="address"}': self.refused_addresses,
            'kvp2p_token_refused_requests_total{reason="rate"}': self.refused_rates,
        }


def allows_address(token: Token, address: str) -> bool:
    """Return whether a token may be used from an address."""
    return not token.addresses or is_allowed(token.addresses, address)


def for_revocations(token: Token) -> Token:
    """Return a token with the same rates, but with a count of its own.

    A revocation uses this count. So no descendant can prevent it by using up the shared rates.
    """
    if Permission.ADMIN not in token.permissions:
        return token
    return structs.replace(token, token_hash=token.token_hash[::-1], ancestors=())


def _rates_of(token: Token) -> list[tuple[bytes, int, int]]:
    """Return the hash or id, and the two rates, of a token and of its ancestors with rates."""
    rates = [(token.token_hash, token.requests_per_second, token.bytes_per_second)]
    for ancestor in token.ancestors:
        if ancestor.has_rates:
            owner = bytes.fromhex(ancestor.token_id)
            rates.append((owner, ancestor.requests_per_second, ancestor.bytes_per_second))
    return rates


def _limit(token: Token, owner: bytes, rate: int, unit: str) -> str:
    """Describe a rate of a token, or of its ancestor `owner`."""
    text = f"the token {token.name!r} may use {rate} {unit}{'' if rate == 1 else 's'} a second"
    if owner == token.token_hash:
        return f"{text} at each node"
    return f"{text} at each node, together with the token {owner.hex()} and its other descendants"


def describe_address(address: str) -> str:
    """Return the address of a client for the message of a refusal."""
    if address == UNKNOWN_ADDRESS:
        return (
            "an unknown address (the proxy must be in trusted_proxies, and send an IP address in "
            "X-Forwarded-For)"
        )
    return f"the address {address}" if address else "a client without an IP address"


def client_address(connected: socket.socket | TlsSocket) -> str:
    """Return the IP address of a client, or "" for a client of a unix socket."""
    try:
        return "" if connected.family == socket.AF_UNIX else plain_address(connected.getpeername())
    except OSError:
        return ""  # the client has gone


@lru_cache(maxsize=1_024)
def is_allowed(ranges: tuple[str, ...], address: str) -> bool:
    """Return whether an address is in one of the ranges, and in none of the excluded ranges."""
    try:
        client = ipaddress.ip_address(address)
        allowed = [parse_range(cidr) for cidr in ranges if not cidr.startswith(EXCLUDED)]
        excluded = [parse_range(cidr[1:]) for cidr in ranges if cidr.startswith(EXCLUDED)]
    except ValueError:
        return False

    def is_in(networks: Iterable[Network]) -> bool:
        return any(client in network for network in networks)

    return (is_in(allowed) or not allowed) and not is_in(excluded)


def parse_range(text: str) -> Network:
    """Parse a range such as `10.0.0.0/8`, or one address. Raises ValueError if it is invalid."""
    network = ipaddress.ip_network(text)
    mapped = network.network_address
    if isinstance(mapped, ipaddress.IPv6Address) and mapped.ipv4_mapped:
        raise ValueError(f"{text} is an IPv4 range: write {mapped.ipv4_mapped} instead")
    return network


def parse_addresses(value: object) -> tuple[str, ...]:
    """Return the address ranges of a new token. Raises RequestError if one is invalid."""
    if value is None:
        return ()
    if not isinstance(value, list) or not 1 <= len(value) <= TOKEN_ADDRESSES_MAX:
        raise RequestError(
            "bad_request",
            f"addresses must be null, or a list of 1 to {TOKEN_ADDRESSES_MAX} ranges",
            TOKEN_ADDRESSES_MAX,
        )
    ranges = []
    for cidr in value:
        text = cidr if isinstance(cidr, str) else ""
        mark = EXCLUDED if text.startswith(EXCLUDED) else ""
        try:
            ranges.append(mark + str(parse_range(text.removeprefix(EXCLUDED))))
        except ValueError as error:
            raise RequestError(
                "bad_request",
                f"invalid address range {str(cidr)[:80]!r}; write 10.0.0.0/8 or 2001:db8::1",
            ) from error
    return tuple(ranges)


BURST_NS: Final = 1_000_000_000
REQUESTS, BYTES = 1, 2  # the rates of a token, and their places in its slot
_SLOT_NUMBERS: Final = 4  # the token, its two times, and one unused number for the alignment
_SLOTS: Final = 1 << (2 * TOKENS_MAX - 1).bit_length()  # at most half of them are in use
_PROBES_MAX: Final = 32


class SharedRates:
    """How much each limited token has used, in memory that all processes of a node share.

    The supervisor creates it before it forks. It is a hash table of a fixed size [I9], with a slot
    for each token that was used lately. When both times of a slot have passed, another token can
    use it.

    The generic cell rate algorithm (ITU-T I.371, 2004) needs one number for each token and rate:
    the time at which everything used so far is paid for. A request moves this time forward by its
    cost. A token may be ahead of the clock by BURST_NS. So a token that was idle may use its
    rate of one second at once.

    There are no locks. If two processes change the same number at the same moment, one of the two
    changes is lost. So a token can sometimes use slightly more than its rate. Each number is
    aligned and has 8 bytes, so no process reads half of a change.
    """

    def __init__(self) -> None:
        # An anonymous mapping is shared with the processes that are forked later. The kernel
        # provides memory only for the pages that are written.
        self._numbers = memoryview(mmap.mmap(-1, 8 * _SLOT_NUMBERS * _SLOTS)).cast("Q")

    def spare_ns(self, token: bytes, now_ns: int) -> tuple[int, int]:
        """Return the greatest costs that a token may add now: for requests, and for bytes.

        For a higher cost, it must wait for the difference. `token` is the hash of the token, and
        `now_ns` is a time of CLOCK_MONOTONIC. This counts nothing.
        """
        at = self._slot(token, now_ns)
        ahead_ns = now_ns + BURST_NS
        return ahead_ns - self._numbers[at + REQUESTS], ahead_ns - self._numbers[at + BYTES]

    def add(self, token: bytes, requests_ns: int, bytes_ns: int, now_ns: int) -> None:
        """Add what a token has used, even if it is over its rate. Only bytes may be refunded."""
        numbers = self._numbers
        at = self._slot(token, now_ns)
        if requests_ns:
            numbers[at + REQUESTS] = max(numbers[at + REQUESTS], now_ns) + requests_ns
        if bytes_ns:
            numbers[at + BYTES] = max(0, max(numbers[at + BYTES], now_ns) + bytes_ns)

    def _slot(self, token: bytes, now_ns: int) -> int:
        """Return where the slot of a token begins. Take a free slot if the token has none."""
        numbers = self._numbers
        owner = int.from_bytes(token[:8])
        first = owner % _SLOTS
        if numbers[first * _SLOT_NUMBERS] == owner:  # the usual case
            return first * _SLOT_NUMBERS
        free = -1
        for probe in range(_PROBES_MAX):
            at = (first + probe) % _SLOTS * _SLOT_NUMBERS
            if numbers[at] == owner:
                return at
            if free < 0 and numbers[at + REQUESTS] <= now_ns and numbers[at + BYTES] <= now_ns:
                free = at
        if free < 0:  # 32 busy tokens in a row: hardly possible, because half of the slots are free
            free = first * _SLOT_NUMBERS
        numbers[free + REQUESTS] = numbers[free + BYTES] = 0
        numbers[free] = owner
        return free
