"""Ports for new nodes and for tests.

A port is bound some time after it is chosen, and a stopped node needs its ports again. So "free
now" is not enough. All processes of one user share a counter file, and a port is chosen again only
after all others of the range were. Linux takes the ports of outgoing connections from 32768 up.
"""

import fcntl
import os
import random
import socket
from collections.abc import Container
from pathlib import Path

from kvp2p.core.errors import ConfigError
from kvp2p.testing.state_file import HOST, LocalClusterError

PORT_MIN, PORT_MAX = 20_100, 32_000  # a tutorial uses `--base-port 20000`
# Not in $TMPDIR, because processes with different environments share the ports too.
_COUNTER = Path(f"/tmp/kvp2p-next-port-{os.getuid()}")  # noqa: S108  opened with O_NOFOLLOW


def is_free(port: int) -> bool:
    """Return whether a node could listen on a port."""
    try:  # without SO_REUSEPORT, as in the supervisor, so that two nodes cannot share a port
        socket.create_server((HOST, port)).close()
    except OSError:
        return False
    return True


def choose_ports(count: int, *, taken: Container[int] = ()) -> list[int]:
    """Return `count` adjacent free ports that no other call has returned lately."""
    counter = os.open(_COUNTER, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.flock(counter, fcntl.LOCK_EX)
        first = int.from_bytes(os.pread(counter, 2, 0), "big")
        first = first or random.randrange(PORT_MIN, PORT_MAX)  # other users have their own counter
        for _ in range(PORT_MAX - PORT_MIN):
            if not PORT_MIN <= first <= PORT_MAX + 1 - count:
                first = PORT_MIN
            ports = list(range(first, first + count))
            if all(port not in taken and is_free(port) for port in ports):
                os.pwrite(counter, (first + count).to_bytes(2, "big"), 0)
                return ports
            first += 1
    finally:
        os.close(counter)
    raise LocalClusterError(f"found no {count} adjacent free ports within {PORT_MIN} to {PORT_MAX}")


def ports_from(base: int, count: int) -> list[int]:
    """Return `count` adjacent ports from `base` on. Raise an error if one of them is not free."""
    ports = list(range(base, base + count))
    if base < 1_024 or ports[-1] > 65_535:
        raise ConfigError(f"ports {base} to {ports[-1]} are not within 1024 to 65535")
    taken = [port for port in ports if not is_free(port)]
    if taken:
        raise LocalClusterError(f"port {taken[0]} is taken; choose another base port")
    return ports
