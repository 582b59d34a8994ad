"""Opens listening sockets, TCP and unix.

Keeps true: several processes of one node can listen on the same TCP port, and the kernel
distributes the connections among them. The supervisor has checked before that no other node uses
the port. The file mode of a unix socket is set before any process can connect to the socket.
In and out: an address in; a non-blocking, listening socket out.
"""

from __future__ import annotations

import socket
from pathlib import Path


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


def open_unix_listener(path: str, *, backlog: int, mode: int) -> socket.socket:
    """Listen on a unix socket. Replace the socket file that an earlier process may have left.

    `path` may have 107 bytes at most. Raises OSError.
    """
    if Path(path).is_socket():
        Path(path).unlink()
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        listener.setblocking(False)
        listener.bind(path)
        Path(path).chmod(mode)
        listener.listen(backlog)
    except OSError:
        listener.close()
        raise
    return listener
