"""Opens listening sockets, TCP and unix.

Decides: when the data port also listens at 127.0.0.1.
Keeps true: several processes of one node can listen on the same TCP port, and the kernel
distributes the connections among them. The supervisor has checked before that no other node uses
the port. The file mode of a unix socket is set before any process can connect to the socket.
In and out: an address in; a non-blocking, listening socket out.
"""

import ipaddress
import socket
from contextlib import suppress
from pathlib import Path

from kvp2p.core.limits import API_BACKLOG_MAX
from kvp2p.linux import IP_FREEBIND
from kvp2p.net.addresses import LOOPBACK, is_loopback
from kvp2p.runtime.config import NodeConfig
from kvp2p.runtime.own_address import listen_address
from kvp2p.store.reads.cached_values import CACHE_SOCKET_FILE


def data_hosts(config: NodeConfig) -> tuple[str, ...]:
    """Return the hosts of the data port: `host`, and 127.0.0.1, where commands look for a node.

    A node at another loopback address leaves 127.0.0.1 to the other nodes of its machine.
    """
    host = listen_address(config)
    with suppress(OSError):  # `check_ports` reports an unknown host
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
        address = ipaddress.ip_address(found[0][4][0])
        if not (address.is_unspecified or is_loopback(str(address))):
            return host, LOOPBACK
    return (host,)


def open_listener(host: str, port: int, *, backlog: int, is_shared: bool = False) -> socket.socket:
    """Listen on a TCP port. If `is_shared` is true, other processes can listen on it too.

    The machine may get the address later. Raises OSError.
    """
    family, kind, protocol, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    listener = socket.socket(family, kind, protocol)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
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
