"""A TLS connection that breaks does not end another connection of the same thread."""

import select
import socket
import ssl
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from itertools import product

import pytest

from kvp2p.core.ids import NodeId
from kvp2p.net.tls.authority import issue
from kvp2p.net.tls.contexts import client_context, client_port_context, load_certificate
from tests.net.tls.connections import AUTHORITY, KEY, PRIVATE_KEY, contexts

NODE = NodeId(b"n" * 16)
CALLS: dict[str, Callable[[ssl.SSLSocket], object]] = {
    "send": lambda tls: tls.send(b"x"),
    "write": lambda tls: tls.write(b"x"),
    "recv": lambda tls: tls.recv(16_384),
    "recv_into": lambda tls: tls.recv_into(bytearray(16_384)),
    "unwrap": lambda tls: tls.unwrap(),
}
type Ends = tuple[ssl.SSLSocket, ssl.SSLSocket]  # the server's, and the client's
type Dial = Callable[[], Ends]


@pytest.fixture(params=["mesh port", "data port"])
def dial(request: pytest.FixtureRequest) -> Iterator[Dial]:
    """Return a function that opens a TCP connection, whose TLS handshake has not begun."""
    server, client = contexts(NODE)
    if request.param == "data port":
        server, client = client_port_context(), client_context(AUTHORITY.certificate)
        issued = issue(AUTHORITY, KEY, NODE, PRIVATE_KEY, ["n1"], time.time())
        # A failed handshake leaves an error only if it sends over 4 KiB, as with a public CA.
        load_certificate(server, issued.chain + 8 * AUTHORITY.certificate, PRIVATE_KEY)

    def open_ends() -> Ends:
        dialled = socket.create_connection(listener.getsockname())
        accepted, _ = listener.accept()
        for plain in (dialled, accepted):
            plain.setblocking(False)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        ends = (
            server.wrap_socket(accepted, server_side=True, do_handshake_on_connect=False),
            client.wrap_socket(dialled, server_hostname="n1", do_handshake_on_connect=False),
        )
        for end in ends:
            stack.enter_context(end)
        return ends

    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as stack:
        yield open_ends


def wait_for(end: ssl.SSLSocket, event: int) -> None:
    poll = select.poll()
    poll.register(end, event)
    assert poll.poll(10_000)


def connected(dial: Dial) -> Ends:
    """Open a connection, and do the three steps of a handshake of TLS 1.3."""
    server, client = dial()
    for sender, receiver in ((client, server), (server, client), (client, server)):
        with suppress(ssl.SSLWantReadError):
            sender.do_handshake()
        wait_for(receiver, select.POLLIN)
    server.do_handshake()
    return server, client


def reset(end: ssl.SSLSocket, other_end: ssl.SSLSocket) -> None:
    """Reset a connection, and wait until the kernel of the other end knows that."""
    end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    end.close()
    wait_for(other_end, select.POLLHUP)


def assert_open(healthy: ssl.SSLSocket) -> None:
    """Only a call that would block is misled by the error of another connection."""
    with pytest.raises(ssl.SSLWantReadError):
        healthy.recv(16_384)


@pytest.mark.long
@pytest.mark.parametrize("side", [0, 1], ids=["server", "client"])
def test_calls_on_a_reset_connection_do_not_end_another_one(dial: Dial, side: int) -> None:
    healthy, _ = connected(dial)
    for first, second in product(CALLS, repeat=2):
        ends = connected(dial)
        reset(ends[1 - side], ends[side])
        for name in (first, second):
            with suppress(OSError):
                CALLS[name](ends[side])
            assert_open(healthy)


def test_reset_during_a_handshake_does_not_end_another_connection(dial: Dial) -> None:
    healthy, _ = connected(dial)
    server, client = dial()
    with suppress(ssl.SSLWantReadError):
        client.do_handshake()
    wait_for(server, select.POLLIN)
    reset(client, server)
    with pytest.raises((ConnectionError, ssl.SSLEOFError)):
        server.do_handshake()
    assert_open(healthy)


def test_reset_connection_still_raises_its_own_error(dial: Dial) -> None:
    server, client = connected(dial)
    reset(client, server)
    with pytest.raises((ConnectionError, ssl.SSLEOFError)):
        server.send(b"x")
