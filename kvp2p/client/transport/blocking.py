"""The transport of `Client`: `http.client`, with one connection for each request in flight.

Keeps true: a request is sent once, and no redirect is followed [I10]. A response that is cut short
is a lost connection, in its head as in its body.
In and out: `SendRequest` in; `Response`, the parts of a stream, or `ConnectionLost` out. Errors of
the caller's file and callback are raised unchanged.
"""

import http.client
import os
import socket
import threading
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from typing import Final, cast

from kvp2p.client import steps
from kvp2p.client.steps import ConnectionLost, FileBody, SendRequest
from kvp2p.client.transport import connections
from kvp2p.client.transport.connections import PART_BYTES, ConnectionPool, Trust, endpoint_of
from kvp2p.net import name_lookups
from kvp2p.net.http_response import StrictResponse
from kvp2p.schema.response import Headers, Response

_NETWORK_ERRORS: Final = (OSError, http.client.HTTPException)


class _HttpConnection:
    """One open connection to a node. The constructor raises the errors of the network."""

    def __init__(self, step: SendRequest, trust: Trust | None) -> None:
        endpoint = endpoint_of(step.url)
        host, port = endpoint.host, endpoint.port
        timeout_s = min(step.timeout_s, connections.CONNECT_TIMEOUT_S)
        assert trust or not endpoint.is_encrypted
        context = trust.context() if trust and endpoint.is_encrypted else None
        # A command has short timeouts and one attempt, and must still work with slow DNS.
        lookup_s = max(step.timeout_s, name_lookups.RESOLVER_SECONDS)
        self.http = http.client.HTTPConnection(host, port)
        self.http.response_class = StrictResponse
        self.http.auto_open = 0
        self.http.sock = self.socket = name_lookups.connect(
            host, port, context, lookup_s=lookup_s, timeout_s=timeout_s
        )
        self.response: StrictResponse | None = None

    def close(self) -> None:
        if self.response is not None:
            self.response.close()
        self.http.close()


class BlockingStream:
    """The body of a response, which is read in parts. Close it."""

    def __init__(
        self, transport: BlockingTransport, step: SendRequest, connection: _HttpConnection
    ) -> None:
        self._transport = transport
        self._step = step
        self._connection = connection
        self._has_ended = False
        transport.pool.paused.add(connection)

    def receive(self) -> bytes | ConnectionLost:
        """Return the next bytes, or b"" at the end."""
        if self._transport.process != os.getpid():
            return steps.Unanswered(f"the connection to {self._step.url} belongs to the parent")
        if not self._transport.pool.resume(self._connection):
            return connections.interrupted(self._step, connections.CLOSED)
        assert self._connection.response is not None
        try:
            part = self._connection.response.read_part(PART_BYTES)
        except _NETWORK_ERRORS as error:
            return connections.interrupted(self._step, _reason_of(error))
        self._has_ended = not part
        self._transport.pool.paused.add(self._connection)
        return part

    def close(self) -> None:
        self._transport.release(self._step, self._connection, is_reusable=self._has_ended)


class BlockingTransport:
    """The connections of one client in one process. Threads may share them.

    `last_write` becomes true when a write begins to be sent. If its body is a file, it is that
    `FileBody` instead, which knows whether its last part was sent.
    """

    def __init__(self, headers: Headers, trust: Trust | None) -> None:
        self.process = os.getpid()
        self.last_write: bool | FileBody = False
        self._headers = headers
        self._trust = trust
        self._probed: set[str] = set()  # the URLs whose probe is running
        self.pool = ConnectionPool[_HttpConnection]()
        _transports.add(self)

    def start_probe(
        self, step: SendRequest, on_result: Callable[[Response | ConnectionLost], None]
    ) -> None:
        """Send a request in a thread, which does not delay the end of the program.

        Each URL has at most one such thread [I9], even if the lookup of its name never returns.
        """

        def probe() -> None:
            try:
                result, _ = self.send(step)
            except RuntimeError:  # the client is closed
                result = connections.not_connected(step, connections.CLOSED)
            finally:
                self._probed.discard(step.url)
            on_result(result)

        if step.url not in self._probed:
            self._probed.add(step.url)
            try:
                threading.Thread(target=probe, name="kvp2p.probe", daemon=True).start()
            except RuntimeError:  # the program is ending, or may start no more threads
                probe()

    def send(self, step: SendRequest) -> tuple[Response | ConnectionLost, BlockingStream | None]:
        """Send a request. Return its result, and the stream if it has opened one."""
        try:
            connection = self.pool.take_idle(step.url) or _HttpConnection(step, self._trust)
        except _NETWORK_ERRORS as error:
            return connections.not_connected(step, _reason_of(error)), None
        if self.process != os.getpid():  # a greenlet was connecting during a `fork`
            connection.close()
            return connections.not_connected(step, connections.CLOSED), None
        self.pool.busy.add(connection)
        result = stream = None
        try:
            result = self._write(step, connection) or _read(step, connection)
            if isinstance(result, Response) and step.is_stream and result.status == 200:
                stream = BlockingStream(self, step, connection)
            return result, stream
        finally:
            if stream is None:
                self.release(step, connection, is_reusable=isinstance(result, Response))

    def _write(self, step: SendRequest, connection: _HttpConnection) -> ConnectionLost | None:
        """Send a request. Return None if a response may follow."""
        endpoint = endpoint_of(step.url)
        if connection.socket.gettimeout() != step.silent_s:
            connection.socket.settimeout(step.silent_s)
        request = connection.http
        target = endpoint.base_path + step.target
        request.putrequest(step.method, target, skip_host=True, skip_accept_encoding=True)
        for name, value in connections.request_headers(step, endpoint, self._headers):
            request.putheader(name, value)
        send_parts = (partial(request.send, part) for part in _parts_of(step.body))
        if step.is_write:
            self.last_write = step.body if isinstance(step.body, FileBody) else True
        # Only the sending is in the `try`: an error of the caller's file must reach the caller.
        for send in chain([partial(request.endheaders)], send_parts):
            try:
                send()
            except TimeoutError:
                return connections.interrupted(step, connections.TIMED_OUT)
            except OSError:
                break  # a node that refuses a body answers, and then closes the connection
        return None

    def release(self, step: SendRequest, connection: _HttpConnection, *, is_reusable: bool) -> None:
        """End the use of a connection by a request."""
        if connection.response is not None:
            connection.response.close()
        is_open = connection.http.sock is not None
        self.pool.release(step.url, connection, is_reusable=is_reusable and is_open)


_transports: Final = weakref.WeakSet[BlockingTransport]()


def _leave_connections_to_parent() -> None:
    """Put a closed connection in the place of each one that a child of `fork` has inherited.

    With gevent the child also inherits their readers, which would take bytes from the parent.
    """
    if busy := [connection for transport in _transports for connection in transport.pool.busy]:
        closed, other_end = socket.socketpair()
        other_end.close()
        with closed:
            for connection in busy:
                if (descriptor := connection.socket.fileno()) >= 0:
                    os.dup2(closed.fileno(), descriptor, inheritable=False)


if hasattr(os, "register_at_fork"):  # Windows has no `fork`
    os.register_at_fork(after_in_child=_leave_connections_to_parent)


def _parts_of(body: bytes | FileBody) -> Iterator[bytes | memoryview]:
    if isinstance(body, FileBody):
        return iter(body)
    view = memoryview(body)
    return (view[start : start + PART_BYTES] for start in range(0, len(body), PART_BYTES))


def _read(step: SendRequest, connection: _HttpConnection) -> Response | ConnectionLost:
    try:
        response = connection.response = cast("StrictResponse", connection.http.getresponse())
        body = b"" if step.is_stream and response.status == 200 else response.read()
    except _NETWORK_ERRORS as error:
        return connections.interrupted(step, _reason_of(error))
    return Response(response.status, response.raw_headers, body)


def _reason_of(error: Exception) -> str:
    if isinstance(error, http.client.IncompleteRead):
        return connections.CLOSED
    if isinstance(error, http.client.HTTPException):
        return connections.NOT_HTTP
    return connections.reason_of(error)
