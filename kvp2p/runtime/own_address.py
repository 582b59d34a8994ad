"""Finds the address at which a node listens, also without a name server or a network.

Decides: which address `host = "auto"` or a host name means, and when a node moves to another.
Keeps true
* Each lookup of a start ends after LOOK_UP_SECONDS, unless its name has never had an address.
* A node that has once had an address needs nothing outside its machine to start. ADDRESSES_FILE has
  the last address to which each of the settings `host` and `dial_from` has led.
In and out: settings in, addresses out. The file is only a hint, so its errors are ignored.
"""

import errno
import json
import socket
import subprocess
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

import trio

from kvp2p.atomic_file import replace_atomically
from kvp2p.core.errors import LinkClosed
from kvp2p.net.addresses import LOOPBACK, is_host_name, is_loopback, parse_mesh_url
from kvp2p.net.edges.proxy import proxy_for
from kvp2p.net.name_lookups import RESOLVER_SECONDS
from kvp2p.runtime.child_process import EXIT_MOVED, ChildProcess, Drain
from kvp2p.runtime.config import AUTO, NodeConfig

ADDRESSES_FILE: Final = "addresses.json"
LOOK_UP_SECONDS: Final = 2.0  # guess
_CHECK_SECONDS: Final = 1.0  # guess
# Addresses for documentation (RFC 5737 and 3849). Only a default route leads to them.
_ELSEWHERE: Final = ("203.0.113.1", "2001:db8::1")
_LOOK_UP: Final = """import socket, sys
for name in sys.argv[1:]:
    try:
        print(socket.getaddrinfo(name, 0, type=socket.SOCK_STREAM)[0][4][0], flush=True)
    except OSError:
        pass
"""


def with_address(config: NodeConfig) -> NodeConfig:
    """Return the settings with the present address in place of "auto", and store the addresses.

    Without a network this is 127.0.0.1, so that programs on this machine can still read.
    """
    for setting in filter(None, (config.host, config.mesh.dial_from)):
        if setting != AUTO and not is_loopback(setting):
            seconds = LOOK_UP_SECONDS if was_own(config, setting) else RESOLVER_SECONDS
            found = _look_up([setting], seconds)
            if found and not has_lost_address(found[0]):
                _remember(config, setting, found[0])
    if config.host != AUTO:
        return config
    if address := _address_towards(_look_up(_join_hosts(config), LOOK_UP_SECONDS)):
        _remember(config, AUTO, address)
    address = address or _address_without_names(config)
    # The network of a proxy may have no default route, and no name server that knows a member.
    proxies = [] if address else _look_up(_proxy_hosts(config), LOOK_UP_SECONDS)
    if not address and (address := _address_towards(proxies)):
        _remember(config, AUTO, address)
    return replace(config, host=address or LOOPBACK)


def listen_address(config: NodeConfig) -> str:
    """Return `host`, or the address that `with_address` has stored for this name."""
    is_name = is_host_name(config.host)
    return _remembered(config).get(config.host, config.host) if is_name else config.host


def was_own(config: NodeConfig, setting: str) -> bool:
    """Return whether a host has led to this machine before. DHCP may bring its address back."""
    return setting in _remembered(config)


def has_lost_address(host: str) -> bool:
    """Return whether `host` is an IP address that this machine does not have.

    Return False for a name, because a name server may take long to answer.
    """
    try:
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)
        family, kind, _, _, address = found[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


async def end_at_new_address(config: NodeConfig, process: ChildProcess, drain: Drain) -> None:
    """Let this process end with EXIT_MOVED when "auto" or a name must lead to another address.

    A node keeps an address as long as its machine has it, whatever the routes and DNS say.
    """
    check_if_moved = _check_if_name_moved if is_host_name(config.host) else _check_if_auto_moved
    while not drain.requested.is_set():
        await trio.sleep(_CHECK_SECONDS)
        if await check_if_moved(config):
            process.exit_status = EXIT_MOVED
            drain.requested.set()


async def _check_if_name_moved(config: NodeConfig) -> bool:
    """Store the new address of `host`, which DNS may have been too slow to tell the supervisor."""
    if not has_lost_address(last := listen_address(config)):
        return False
    for address in await _await_addresses([config.host]):
        if not has_lost_address(address):
            _remember(config, config.host, address)
    return listen_address(config) != last


async def _check_if_auto_moved(config: NodeConfig) -> bool:
    if not (is_loopback(config.host) or has_lost_address(config.host)):
        return False
    if address := _address_towards(await _await_addresses(_join_hosts(config))):
        _remember(config, AUTO, address)  # the name server may not answer the supervisor
    return (address or _address_without_names(config)) not in {None, config.host}


async def _await_addresses(hosts: Sequence[str]) -> list[str]:
    """Return an address for each of those hosts that are found in time."""
    found = []
    with trio.move_on_after(LOOK_UP_SECONDS):
        for host in hosts:
            with suppress(OSError):
                answers = await trio.socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
                found.append(str(answers[0][4][0]))
    return found


def _join_hosts(config: NodeConfig) -> list[str]:
    return [parse_mesh_url(url)[0] for url in config.join]


def _proxy_hosts(config: NodeConfig) -> list[str]:
    try:
        proxy = proxy_for(*parse_mesh_url(config.join[0]))
    except LinkClosed:  # each dial reports it
        return []
    return [] if proxy is None or is_loopback(proxy.host) else [proxy.host]


def _look_up(hosts: Sequence[str], seconds: float) -> list[str]:
    """Return the addresses of those hosts that are found in time.

    Another process asks, because a lookup cannot be cancelled, and the supervisor has no threads.
    """
    if not any(map(is_host_name, hosts)):
        return list(hosts)
    command = [sys.executable, "-I", "-S", "-c", _LOOK_UP, *hosts]
    try:
        done = subprocess.run(command, capture_output=True, timeout=seconds, check=False)
    except subprocess.TimeoutExpired as late:
        return (late.stdout or b"").decode().split()
    return done.stdout.decode().split()


def _address_without_names(config: NodeConfig) -> str | None:
    """Return the address that is nearest to `join`, as far as the routes of this machine tell.

    The route to the last address gives that address, or else a new one in the same network.
    """
    numeric = [host for host in _join_hosts(config) if not is_host_name(host)]
    last = _remembered(config).get(AUTO)
    return _address_towards([*numeric, *([last] if last else []), *_ELSEWHERE])


def _address_towards(addresses: Iterable[str]) -> str | None:
    """Return the address from which this machine reaches the first one to which it has a route."""
    for target in addresses:
        with suppress(OSError):
            family, kind, _, _, address = socket.getaddrinfo(target, 1, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as probe:
                probe.connect(address)  # this only chooses the route, and sends nothing
                return str(probe.getsockname()[0])
    return None


def _remembered(config: NodeConfig) -> dict[str, str]:
    try:
        stored = json.loads((config.directory / ADDRESSES_FILE).read_bytes())
        return {setting: found for setting, found in stored.items() if not is_host_name(found)}
    except OSError, ValueError, AttributeError:
        return {}


def _remember(config: NodeConfig, setting: str, address: str) -> None:
    known = _remembered(config)
    if known.get(setting) != address:
        with suppress(OSError), replace_atomically(config.directory / ADDRESSES_FILE) as file:
            file.write(json.dumps({**known, setting: address}).encode())
