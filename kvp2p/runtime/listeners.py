"""Finds the addresses at which a node listens, and opens listening sockets, TCP and unix.

Decides: which address `host = "auto"` means, and when the data port also listens at 127.0.0.1.
Keeps true: several processes of one node can listen on the same TCP port, and the kernel
distributes the connections among them. The supervisor has checked before that no other node uses
the port. The file mode of a unix socket is set before any process can connect to the socket.
In and out: an address in; a non-blocking, listening socket out.
"""

from __future__ import annotations

import errno
import ipaddress
import socket
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import trio

from kvp2p.core.limits import API_BACKLOG_MAX
from kvp2p.net.addresses import LOOPBACK, is_loopback, parse_mesh_url
from kvp2p.runtime.child_process import EXIT_MOVED, ChildProcess, Drain
from kvp2p.runtime.config import AUTO, NodeConfig
from kvp2p.store.reads.cached_values import CACHE_SOCKET_FILE

ADDRESS_CHECK_SECONDS = 1.0  # guess


def with_address(config: NodeConfig) -> NodeConfig:
    """Return the settings with the present address in place of "auto".

    Without a network this is 127.0.0.1, so that programs on this machine can still read.
    """
    if config.host != AUTO:
        return config
    return replace(config, host=_address_towards(config.join) or LOOPBACK)


def has_new_address(config: NodeConfig) -> bool:
    """Return whether `with_address` has chosen an address that must now be replaced.

    A node keeps an address as long as its machine has it, whatever the routes are.
    """
    if not (is_loopback(config.host) or has_lost_address(config.host)):
        return False
    return _address_towards(config.join) not in {None, config.host}


def _address_towards(mesh_urls: tuple[str, ...]) -> str | None:
    """Return the address from which this machine reaches the first URL to which it has a route."""
    for url in mesh_urls:
        with suppress(OSError):
            found = socket.getaddrinfo(*parse_mesh_url(url), type=socket.SOCK_DGRAM)
            family, kind, _, _, address = found[0]
            with socket.socket(family, kind) as probe:
                probe.connect(address)  # this only chooses the route, and sends nothing
                return str(probe.getsockname()[0])
    return None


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


def data_hosts(config: NodeConfig) -> tuple[str, ...]:
    """Return the hosts of the data port: `host`, and 127.0.0.1, where commands look for a node.

    A node at another loopback address leaves 127.0.0.1 to the other nodes of its machine.
    """
    with suppress(OSError):  # `check_ports` reports an unknown host
        found = socket.getaddrinfo(config.host, 0, type=socket.SOCK_STREAM)
        address = ipaddress.ip_address(found[0][4][0])
        if not (address.is_unspecified or is_loopback(str(address))):
            return config.host, LOOPBACK
    return (config.host,)


def open_listener(host: str, port: int, *, backlog: int, is_shared: bool = False) -> socket.socket:
    """Listen on a TCP port. If `is_shared` is true, other processes can listen on it too.

    Raises OSError.
    """
    family, kind, protocol, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    listener = socket.socket(family, kind, protocol)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if is_shared:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        listener.setblocking(False)
        listener.bind(address)
        listener.listen(backlog)
    except OSError:
        listener.close()
        raise
    return listener


def open_unix_listener(
    path: str, *, backlog: int, mode: int, kind: int = socket.SOCK_STREAM
) -> socket.socket:
    """Listen on a unix socket. Replace the socket file that an earlier process may have left.

    `path` may have 107 bytes at most. Raises OSError.
    """
    if Path(path).is_socket():
        Path(path).unlink()
    listener = socket.socket(socket.AF_UNIX, kind)
    try:
        listener.setblocking(False)
        listener.bind(path)
        Path(path).chmod(mode)
        listener.listen(backlog)
    except OSError:
        listener.close()
        raise
    return listener


def open_cache_listener(path: str = CACHE_SOCKET_FILE) -> socket.socket:
    """Listen on the socket at which readers ask for values. Raises OSError."""
    return open_unix_listener(path, backlog=API_BACKLOG_MAX, mode=0o600, kind=socket.SOCK_SEQPACKET)


async def end_at_new_address(config: NodeConfig, process: ChildProcess, drain: Drain) -> None:
    """Let this process end with EXIT_MOVED when the machine has a new address."""
    while not drain.requested.is_set():
        await trio.sleep(ADDRESS_CHECK_SECONDS)
        # This may wait for a name server. So it needs a thread, and the supervisor has none.
        if await trio.to_thread.run_sync(has_new_address, config, abandon_on_cancel=True):
            process.exit_status = EXIT_MOVED
            drain.requested.set()
