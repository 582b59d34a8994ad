"""Looks up host names for all connections of a process, also if DNS is slow or silent.

Decides: how long a connection waits for DNS, and which addresses it gets.
1. A lookup runs in a thread of its own, and outlasts its caller. Callers share it.
2. The last answer for each name is kept. So the next attempt succeeds, however slow DNS is.
3. Each connection asks DNS again. If the name has recent addresses, it waits only FRESH_SECONDS.
   Older ones may belong to a stranger by now. They are used only when the caller's time is over,
   or if DNS has just failed.
4. A name loses its addresses when DNS says that it has none, or after STALE_SECONDS of failures.
Keeps true: the numbers of names and of threads are limited [I9]. Each error names DNS. Threads
share the state without a lock, which a child of `fork` could inherit locked. A race costs a lookup.
In and out: a host in; its IP addresses or `socket.gaierror` out. An IP address needs no thread.
Source: rules 2 to 4 are those of RFC 8767, "Serving Stale Data".
"""

import math
import os
import socket
import ssl
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

FRESH_SECONDS: Final = 0.25  # guess: a working name server answers sooner
RECENT_SECONDS: Final = 60.0  # guess: a common TTL
STALE_SECONDS: Final = 3 * 86_400.0  # RFC 8767 suggests one to three days
SLOW_SECONDS: Final = 2.0  # guess; by default, the resolver loses 5 s at each dead name server
RESOLVER_SECONDS: Final = 30.0  # by default, it gives up on three dead ones after this time
SILENT: Final = "DNS has not answered"
ADVICE: Final = "check the name servers in /etc/resolv.conf"
NAMES_MAX: Final = 1_024
THREADS_MAX: Final = 128  # guess
_POLL_SECONDS_MIN: Final = 0.001
_NO_ADDRESS: Final = (socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME))


class DnsAnswer(NamedTuple):
    """The IP addresses of a host. `problem` says why there are none, or that DNS needs care."""

    addresses: tuple[str, ...]
    problem: str = ""
    found_at: float = -math.inf
    failed_at: float = -math.inf


@dataclass(eq=False)
class _Lookup:
    host: str
    began: float = field(default_factory=time.monotonic)
    ended: threading.Event = field(default_factory=threading.Event)


_answers: Final[dict[str, DnsAnswer]] = {}  # by name, the oldest first
_running: Final[list[_Lookup]] = []
if hasattr(os, "register_at_fork"):  # Windows has no `fork`
    os.register_at_fork(after_in_child=_running.clear)  # the child has none of the threads


def look_up(host: str, timeout_s: float) -> DnsAnswer:
    """Return an answer with at least one address. Raises `socket.gaierror` or UnicodeError."""
    if _is_address(host):
        return DnsAnswer((host,))
    lookup, until = _begin(host, timeout_s, RECENT_SECONDS)
    lookup.ended.wait(min(max(0, until - time.monotonic()), threading.TIMEOUT_MAX))
    return _answer_of(lookup, timeout_s)


async def await_look_up(
    host: str,
    timeout_s: float,
    sleep: Callable[[float], Awaitable[object]],
    recent_s: float = RECENT_SECONDS,
) -> DnsAnswer:
    """Do the same in the event loop that `sleep` belongs to."""
    if _is_address(host):
        return DnsAnswer((host,))
    lookup, until = _begin(host, timeout_s, recent_s)
    # Polling works in each event loop, and needs no further thread.
    while not lookup.ended.is_set() and (now := time.monotonic()) < until:
        pause_s = min((now - lookup.began) / 8, FRESH_SECONDS, until - now)
        await sleep(max(_POLL_SECONDS_MIN, pause_s))
    return _answer_of(lookup, timeout_s)


def connect(
    host: str, port: int, context: ssl.SSLContext | None, *, lookup_s: float, timeout_s: float
) -> socket.socket:
    """Return a blocking connection. Try each address for `timeout_s`. Raises OSError."""
    *first_addresses, last_address = look_up(host, lookup_s).addresses
    for address in first_addresses:
        with suppress(OSError):
            opened = socket.create_connection((address, port), timeout_s)
            break
    else:
        opened = socket.create_connection((last_address, port), timeout_s)
    try:
        opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return context.wrap_socket(opened, server_hostname=host) if context else opened
    except BaseException:
        opened.close()
        raise


def _is_address(host: str) -> bool:
    """Return whether a host is an IP address. Raises UnicodeError for an impossible name."""
    try:
        socket.getaddrinfo(host, 0, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        return False
    return True


def _begin(host: str, timeout_s: float, recent_s: float) -> tuple[_Lookup, float]:
    """Return a lookup of a name, and the time until which its caller waits."""
    now = time.monotonic()
    shared = (known for known in tuple(_running) if now < known.began + RESOLVER_SECONDS)
    lookup = next((known for known in shared if known.host == host), None)
    if lookup is None:
        lookup = _Lookup(host)
        if len(_running) >= THREADS_MAX:
            lookup.ended.set()
        else:
            _running.append(lookup)
            try:
                threading.Thread(target=_run, args=(lookup,), name="kvp2p.dns", daemon=True).start()
            except RuntimeError:  # the program is ending, or may start no more threads
                _run(lookup)
    last = _last_answer(host)
    is_recent = last and last.addresses and now - max(last.found_at, last.failed_at) < recent_s
    return lookup, lookup.began + FRESH_SECONDS if is_recent else now + timeout_s


def _last_answer(host: str) -> DnsAnswer | None:
    """Return the answer that is kept for a name, unless its addresses are too old."""
    answer = _answers.get(host)
    is_stale = answer and answer.addresses and time.monotonic() > answer.found_at + STALE_SECONDS
    return None if is_stale else answer


def _run(lookup: _Lookup) -> None:
    try:
        answer = _ask(lookup)
        _answers[lookup.host] = answer
        for host in tuple(_answers)[:-NAMES_MAX]:
            _answers.pop(host, None)
    finally:
        with suppress(ValueError):
            _running.remove(lookup)
        lookup.ended.set()


def _ask(lookup: _Lookup) -> DnsAnswer:
    host = lookup.host
    try:
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except OSError as error:
        if error.errno in _NO_ADDRESS:
            return DnsAnswer((), f"DNS has no address for {host}; check the name")
        problem = f"DNS has failed for {host} ({error.strerror}); {ADVICE}"
        last = _last_answer(host) or DnsAnswer(())
        return last._replace(problem=problem, failed_at=time.monotonic())
    addresses = tuple(
        f"{name[0]}%{name[-1]!s}" if family == socket.AF_INET6 and name[-1] else str(name[0])
        for family, *_, name in found
    )
    seconds = time.monotonic() - lookup.began
    problem = f"DNS took {seconds:.0f} s for {host}; {ADVICE}" if seconds >= SLOW_SECONDS else ""
    return DnsAnswer(addresses, problem, time.monotonic())


def _answer_of(lookup: _Lookup, timeout_s: float) -> DnsAnswer:
    has_ended, answer = lookup.ended.is_set(), _last_answer(lookup.host)
    if answer is None:
        reason = f"for {lookup.host} within {timeout_s:g} s"
        if has_ended:
            reason = f"{THREADS_MAX} lookups, so {lookup.host} was not looked up"
        answer = DnsAnswer((), f"{SILENT} {reason}; {ADVICE}")
    if not answer.addresses:
        raise socket.gaierror(socket.EAI_AGAIN, answer.problem)
    return answer
