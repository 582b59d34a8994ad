"""The check that a program can listen on a port, with an error that says what to change."""

import errno
import socket

from kvp2p.core.errors import ConfigError
from kvp2p.net.name_lookups import ADVICE


def check_port(word: str, setting: str, host: str, port: int) -> None:
    """Bind a port and release it.

    Raises ConfigError if this fails. The message calls the port "`word` port", and tells the
    operator to change `setting`.
    """
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        with socket.socket(family, kind, protocol) as claim:
            # With this option, bind ignores connections that an earlier run has left in TIME_WAIT.
            # It still fails when another program listens.
            claim.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            claim.bind(address)
            claim.listen(1)
    except OSError as error:
        name = f"{word} port {host}:{port}"
        if error.errno == socket.EAI_AGAIN:
            message = f"{name}: DNS has failed for {host} ({error.strerror}); {ADVICE}"
        elif isinstance(error, socket.gaierror) or error.errno == errno.EADDRNOTAVAIL:
            message = (
                f"{name}: {host} is not an address of this machine ({error.strerror});"
                ' set another host. In a cluster, host = "auto" follows changes of the address'
            )
        elif isinstance(error, PermissionError):
            message = (
                f"{name} is not allowed for this user ({error.strerror}); set another {setting}"
            )
        else:
            message = (
                f"{name} is in use; stop the program that listens there, or set another {setting}"
            )
        raise ConfigError(message) from error
