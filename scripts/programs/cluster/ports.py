"""Ports for new nodes and for tests.

A port is bound some time after it is chosen, and a stopped node needs its ports again. So "free
now" is not enough. All processes of one user share a counter file, and a port is chosen again only
after all others of the range were. Linux takes the ports of outgoing connections from 32768 up.
"""

from __future__ import annotations

import fcntl
import os
import socket
from collections.abc import Container
from pathlib import Path

from scripts.programs.cluster.state_file import HOST, CannotError, UsageError

PORT_MIN, PORT_MAX = 20_000, 32_000
PORTS_PER_NODE = 2  # with `start --faults` each node has a third port
# The lowest ports are left for `--base-port 20000`, which the README uses.
_CHOSEN_PORT_MIN = 20_100
# Not in $TMPDIR, because processes with different environments share the ports too.
_COUNTER = Path(f"/tmp/kvp2p-next-port-{os.getuid()}")  # noqa: S108  opened with O_NOFOLLOW


def is_free(port: int) -> bool:
    """Return whether a node could listen on a port."""
    with socket.socket() as candidate:
        # SO_REUSEPORT stays off, as in the supervisor, so that two nodes cannot share a port.
        candidate.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            candidate.bind((HOST, port))
        except OSError:
            return False
    return True


def choose_ports(count: int, *, taken: Container[int] = ()) -> list[int]:
    """Return `count` adjacent free ports that no other call has returned lately."""
    counter = os.open(_COUNTER, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.flock(counter, fcntl.LOCK_EX)
        first = int.from_bytes(os.pread(counter, 2, 0), "big")
        for _ in range(PORT_MAX - PORT_MIN):
            if not _CHOSEN_PORT_MIN <= first <= PORT_MAX + 1 - count:
                first = _CHOSEN_PORT_MIN
            ports = list(range(first, first + count))
            if all(port not in taken and is_free(port) for port in ports):
                os.pwrite(counter, (first + count).to_bytes(2, "big"), 0)
                return ports
            first += 1
    finally:
        os.close(counter)
    raise CannotError(f"found no {count} adjacent free ports within {PORT_MIN} to {PORT_MAX}")


def ports_from(base: int, count: int) -> list[int]:
    """Return `count` adjacent ports from `base` on. Raise an error if one of them is not free."""
    ports = list(range(base, base + count))
    if base < PORT_MIN or ports[-1] > PORT_MAX:
        raise UsageError(f"ports {base} to {ports[-1]} are not within {PORT_MIN} to {PORT_MAX}")
    taken = [port for port in ports if not is_free(port)]
    if taken:
        raise CannotError(f"port {taken[0]} is taken; choose another --base-port")
    return ports
