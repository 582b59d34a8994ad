"""A TLS socket whose errors do not reach the other connections of its thread.

OpenSSL keeps one queue of errors for each thread. With OpenSSL 3.6, a write to a reset connection
leaves its error there, and CPython 3.14 and 3.15 do not clear it. The next call that would block,
on any connection, then fails with that error. So a stranger could end a link between two members.

Keeps true: a failed call leaves the queue empty.
In and out: `contexts.py` passes each context, which gets a subclass of its socket class. That is
not always `ssl.SSLSocket`: gevent has its own class, whose methods have other parameters.
Source: https://github.com/python/cpython/issues/148594 (2026). Remove this module when each
supported CPython clears the queue itself.
"""

import ssl
from collections.abc import Callable
from functools import cache
from typing import Any, Final

# These may write to the connection; a read sends alerts. The other methods call one of them.
_WRITING_METHODS: Final = ("do_handshake", "read", "send", "write", "unwrap")


def isolate_sockets(context: ssl.SSLContext) -> None:
    """Let the sockets of a context clear the queue of errors after each failed call."""
    socket_class: type = context.sslsocket_class
    context.sslsocket_class = _isolated(socket_class)


@cache
def _isolated(socket_class: type) -> type[ssl.SSLSocket]:
    methods = {name: _clearing(getattr(socket_class, name)) for name in _WRITING_METHODS}
    return type("IsolatedSocket", (socket_class,), methods)


def _clearing(method: Callable[..., Any]) -> Callable[..., Any]:
    def call(tls: ssl.SSLSocket, *arguments: Any, **options: Any) -> Any:
        try:
            return method(tls, *arguments, **options)
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise
        except OSError:
            # Python has no function for this, but it clears the queue when it creates a connection.
            unused = ssl.MemoryBIO()
            tls.context.wrap_bio(unused, unused, tls.server_side, tls.server_hostname)
            raise

    return call
