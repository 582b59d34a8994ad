"""TCP for the mesh: listeners, and a stream with optional TLS that is cheaper than trio's own.

trio's own stream lets other tasks run after each call, even if the call did not have to wait. For
links with thousands of small payloads a second, that took a tenth of a node's processor time.

Keeps true: the stream raises the same errors as trio's streams. Each read lets other tasks run, so
one sender cannot block the process. A write lets other tasks run only when the kernel has no room.
So a task that writes in a loop must call a checkpoint itself.
"""

import errno
import math
import socket
import ssl
from abc import abstractmethod
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple, Protocol

import trio

from kvp2p.core.errors import TlsFailed
from kvp2p.core.limits import NOT_SENT_BYTES_MAX
from kvp2p.linux import IP_FREEBIND, TCP_NOTSENT_LOWAT
from kvp2p.net.addresses import tls_problem
from kvp2p.net.name_lookups import RESOLVER_SECONDS, SLOW_SECONDS, await_look_up
from kvp2p.net.tls.contexts import public_key_in
from kvp2p.net.tls.tls_socket import TlsSocket, open_tls

_RECEIVE_BYTES: Final = 64 * 1024


class PeerCertificate(NamedTuple):
    """The certificate of the other node: the node's id in hex, its public key, and all of it."""

    name: str
    public_key: bytes
    certificate: bytes


class CountingStream(trio.abc.Stream):
    """A stream that counts received bytes, so that a link can distinguish a slow peer from a dead
    one.

    `is_encrypted` is True if the stream uses TLS. The other side may have no certificate: then it
    is a machine that wants to join.
    """

    received_bytes = 0
    is_encrypted = False
    peer_certificate: PeerCertificate | None = None

    @abstractmethod
    def send_nowait(self, data: bytes) -> int:
        """Write as many bytes as there is room for, and return their number.

        Pass the rest to `send_all`. That call also raises the error of a broken stream.
        """


class TcpStream(CountingStream):
    """Takes the socket of a connected `trio.SocketStream`, which cannot be used afterwards.

    `socket` is non-blocking, and encrypted after `start_tls`. `on_partial_record` is called when
    bytes have arrived that do not complete a TLS record.
    """

    def __init__(self, stream: trio.SocketStream) -> None:
        plain = socket.socket(fileno=stream.socket.detach())
        plain.setblocking(False)
        with suppress(OSError):  # the connection may have ended already
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            plain.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, NOT_SENT_BYTES_MAX)
        self.socket: socket.socket | TlsSocket = plain
        # True when the last read filled its buffer, so that more bytes are probably waiting
        self._is_more_likely = False
        self._peeked = b""
        self.on_partial_record: Callable[[], None] = lambda: None

    async def start_tls(
        self, context: ssl.SSLContext, *, server_side: bool, host: str | None = None
    ) -> None:
        """Encrypt the connection. Raises TlsFailed, and then the socket is closed."""
        plain = self.socket
        assert isinstance(plain, socket.socket), "the connection is encrypted already"
        encrypted = await open_tls(plain, context, server_side=server_side, host=host)
        self.socket = encrypted
        self.is_encrypted = True
        certificate = encrypted.certificate
        if certificate is None:
            return
        try:
            self.peer_certificate = PeerCertificate(
                encrypted.common_name, public_key_in(certificate), certificate
            )
        except (OSError, ValueError) as error:  # the TLS library accepts strange certificates
            encrypted.close()
            raise TlsFailed(f"its certificate has an invalid form: {error}") from error

    async def peek(self) -> bytes:
        """Wait for bytes and return them. `receive_some` returns them again."""
        self._peeked = self._peeked or await self.receive_some()
        return self._peeked

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Wait for bytes and return them; return b"" at the end of the stream."""
        wanted = max_bytes or _RECEIVE_BYTES
        if self._peeked:
            await trio.lowlevel.checkpoint()
            data, self._peeked = self._peeked[:wanted], self._peeked[wanted:]
            return data
        while True:
            if self._is_more_likely:
                await trio.lowlevel.checkpoint()
            else:
                await trio.lowlevel.wait_readable(self._open_socket())
            was_readable, self._is_more_likely = not self._is_more_likely, False
            try:
                data = self.socket.recv(wanted)
            except BlockingIOError:
                if was_readable:
                    self.on_partial_record()
                continue
            except OSError as error:
                raise self._broken("read", error) from error
            self._is_more_likely = len(data) == wanted
            self.received_bytes += len(data)
            return data

    def send_nowait(self, data: bytes) -> int:
        try:
            return self.socket.send(data)
        except OSError:
            return 0

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Write all bytes. Wait while the kernel has no room."""
        left = memoryview(data)
        while left:
            try:
                left = left[self.socket.send(left) :]
            except BlockingIOError:
                await trio.lowlevel.wait_writable(self._open_socket())
            except OSError as error:
                raise self._broken("written", error) from error

    async def wait_send_all_might_not_block(self) -> None:
        """Wait until the kernel has room."""
        await trio.lowlevel.wait_writable(self._open_socket())

    async def send_eof(self) -> None:
        """Tell the other side that no more data follows."""
        await trio.lowlevel.checkpoint()
        with suppress(OSError):
            self.socket.shutdown(socket.SHUT_WR)

    async def aclose(self) -> None:
        """Close the socket. Tasks that are waiting to read or write get ClosedResourceError."""
        if self.socket.fileno() >= 0:
            trio.lowlevel.notify_closing(self.socket)
            self.socket.close()
        await trio.lowlevel.checkpoint()

    def _open_socket(self) -> socket.socket | TlsSocket:
        if self.socket.fileno() < 0:
            raise trio.ClosedResourceError("the stream is closed")
        return self.socket

    def _broken(self, done: str, error: OSError) -> Exception:
        if error.errno == errno.EBADF:
            return trio.ClosedResourceError("the stream is closed")
        if isinstance(error, ssl.SSLError):
            return trio.BrokenResourceError(tls_problem(error))
        return trio.BrokenResourceError(f"the socket cannot be {done}: {error}")


class Sockets(Protocol):
    """The mesh's interface to the network. Simulations replace it.

    Every failure is an OSError, or a UnicodeError for an impossible host name.
    """

    async def listen(
        self, address: str, port: int
    ) -> tuple[int, list[trio.abc.Listener[trio.abc.Stream]]]:
        """Listen, and return the port and its listeners. For `port` 0 the system chooses a port."""

    async def dial(self, host: str, port: int, dial_from: str | None) -> trio.abc.Stream:
        """Connect to a host. `dial_from` is the local address to use. None allows any address."""

    def remote_of(self, stream: trio.abc.Stream) -> str:
        """Return the remote address of a connection, for logs."""


class TcpSockets:
    """The network of this machine."""

    async def listen(self, address: str, port: int) -> tuple[int, list[trio.abc.Listener[Any]]]:
        try:
            listeners = await trio.open_tcp_listeners(port, host=address)
        except OSError as error:
            if error.errno != errno.EADDRNOTAVAIL:
                raise
            listeners = [await _listen_ahead(address, port)]
        return listeners[0].socket.getsockname()[1], [*listeners]

    async def dial(self, host: str, port: int, dial_from: str | None) -> trio.abc.Stream:
        return await trio.open_tcp_stream(host, port, local_address=dial_from)

    def remote_of(self, stream: trio.abc.Stream) -> str:
        assert isinstance(stream, trio.SocketStream), (
            "`remote_of` is only for connections that a listener of `listen` has accepted"
        )
        try:
            host, port, *_ = stream.socket.getpeername()
        except OSError:
            return "closed connection"
        return f"{host}:{port}"


async def _listen_ahead(address: str, port: int) -> trio.SocketListener:
    """Listen at an address that this machine will get later, for example by DHCP."""
    listener = trio.socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
        await listener.bind((address, port))
        listener.listen(socket.SOMAXCONN)
    except OSError:
        listener.close()
        raise
    return trio.SocketListener(listener)


class NameLookups(trio.abc.HostnameResolver):
    """Makes trio use `name_lookups.py`. `warn` gets the problems of DNS.

    A dial waits `timeout_s` for DNS. The default is shorter than the limit of each dial, so that
    its failure names DNS.
    """

    def __init__(
        self, timeout_s: float = SLOW_SECONDS, *, warn: Callable[[str], None] = lambda _: None
    ) -> None:
        self._timeout_s = timeout_s
        self._warn = warn

    async def getaddrinfo(
        self,
        host: bytes | None,
        port: bytes | str | int | None,
        family: int = 0,
        type: int = 0,  # noqa: A002
        proto: int = 0,
        flags: int = 0,
    ) -> Any:
        # A listener has no next attempt.
        timeout_s = RESOLVER_SECONDS if flags & socket.AI_PASSIVE else self._timeout_s
        name = (host or b"").decode("ascii", "replace")
        try:
            # A dial does not wait for DNS if it has an address: TLS finds a wrong peer.
            answer = await await_look_up(name, timeout_s, trio.sleep, recent_s=math.inf)
        except socket.gaierror as error:
            self._warn(str(error.strerror))
            raise
        if answer.problem:
            self._warn(answer.problem)
        flags |= socket.AI_NUMERICHOST
        found = []
        for address in answer.addresses:
            with suppress(socket.gaierror):  # it is of another family
                found += socket.getaddrinfo(address, port, family, type, proto, flags)
        if not found:
            raise socket.gaierror(socket.EAI_NONAME, f"DNS has no address of this kind for {name}")
        return found

    async def getnameinfo(self, sockaddr: Any, flags: int) -> Any:
        return await trio.to_thread.run_sync(socket.getnameinfo, sockaddr, flags)
