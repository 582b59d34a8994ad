"""`TlsSocket`: encrypted connections that are used like plain sockets."""

import os
import select
import socket
import ssl
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trio

from kvp2p.core.errors import TlsFailed
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import HTTP_RECEIVE_BYTES
from kvp2p.net.tls.authority import create_authority, issue
from kvp2p.net.tls.contexts import client_context, client_port_context, load_certificate
from kvp2p.net.tls.tls_socket import open_tls
from tests.net.tls.connections import (
    AUTHORITY,
    CLUSTER,
    KEY,
    PRIVATE_KEY,
    connect,
    connected,
    contexts,
)

NODE = NodeId(b"n" * 16)
DAY = 86_400


async def test_large_data_arrives_complete_through_small_buffers() -> None:
    sent = os.urandom(3_000_000)
    received = bytearray()
    async with connected() as (server, client), trio.open_nursery() as nursery:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4_096)

        async def send() -> None:
            left = memoryview(sent)
            while left:
                try:
                    left = left[client.send(left) :]
                except BlockingIOError:
                    await trio.lowlevel.wait_writable(client)

        nursery.start_soon(send)
        while len(received) < len(sent):
            try:
                received += server.recv(65_536)
            except BlockingIOError:
                await trio.lowlevel.wait_readable(server)
    assert received == sent


@pytest.mark.parametrize(
    "sizes",
    [
        *([1], [16_384], [16_385], [60_000], [65_536]),
        *([16_384] * 3 + [100, 16_384], [16_384, 1] * 4, [16_384] * 5),
    ],
)
async def test_no_received_bytes_stay_in_the_library(sizes: list[int]) -> None:
    """The gateway waits for the socket itself, so it would never see such bytes."""
    async with connected() as (server, client):
        for size in sizes:
            assert client.send(bytes(size)) == size
        received = 0
        while select.select([server], [], [], 0)[0]:
            received += len(server.recv(HTTP_RECEIVE_BYTES))
        assert received == sum(sizes)
        with pytest.raises(BlockingIOError):
            server.recv(HTTP_RECEIVE_BYTES)


async def test_end_is_told_and_the_other_direction_stays_open() -> None:
    async with connected() as (server, client):
        client.shutdown(socket.SHUT_WR)
        await trio.lowlevel.wait_readable(server)
        assert server.recv(10) == b""
        assert server.send(b"last words") == 10
        await trio.lowlevel.wait_readable(client)
        assert client.recv(100) == b"last words"


async def test_end_is_noticed_after_a_shutdown_with_unread_bytes() -> None:
    """The gateway rejects a client, and then waits for the client to close the connection."""
    async with connected() as (server, client):
        client.send(b"x" * 40_000)
        await trio.lowlevel.wait_readable(server)
        server.shutdown(socket.SHUT_WR)
        client.send(b"more")
        while select.select([server], [], [], 0)[0]:
            assert server.recv(HTTP_RECEIVE_BYTES), "the client has not closed the connection yet"
        assert client.recv(HTTP_RECEIVE_BYTES) == b""
        client.close()
        await trio.lowlevel.wait_readable(server)
        assert server.recv(HTTP_RECEIVE_BYTES) == b""


async def test_handshakes_of_many_clients_leave_time_for_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Rounds(trio.abc.Instrument):
        number = 0

        def after_io_wait(self, _timeout: float) -> None:
            self.number += 1

    rounds, steps = Rounds(), Counter[int]()
    socket_class = contexts(NODE)[0].sslsocket_class
    original = socket_class.do_handshake

    def do_handshake(tls: ssl.SSLSocket) -> None:
        steps[rounds.number] += 1
        original(tls)

    async def open_and_close() -> None:
        async with connected():
            pass

    monkeypatch.setattr(socket_class, "do_handshake", do_handshake)
    trio.lowlevel.add_instrument(rounds)
    async with trio.open_nursery() as nursery:
        for _ in range(10):
            nursery.start_soon(open_and_close)
    trio.lowlevel.remove_instrument(rounds)
    assert steps.total() >= 40
    assert max(steps.values()) == 1


async def test_both_ends_know_the_certificate_of_the_other() -> None:
    async with connected() as (server, client):
        assert (server.common_name, client.common_name) == ((b"c" * 16).hex(), (b"s" * 16).hex())
        assert server.certificate != client.certificate


@pytest.mark.parametrize(
    ("days", "problem"),
    [
        (-30, "its certificate has expired, or this machine's clock is wrong"),
        (30, "its certificate is not valid yet; check the clocks of both machines"),
    ],
)
async def test_wrong_clock_is_named_as_the_reason(days: int, problem: str) -> None:
    at = time.time() + days * DAY
    server, _ = contexts(NODE, at=at)
    _, client = contexts(NODE)
    with pytest.raises(TlsFailed, match=problem):
        await connect(server, client)


async def test_certificate_of_a_foreign_authority_is_refused() -> None:
    foreign = create_authority(CLUSTER, KEY, time.time())
    server, _ = contexts(NODE, foreign)
    with pytest.raises(TlsFailed, match="its certificate is from an unknown authority"):
        await connect(server, contexts(NODE)[1])


async def test_nodes_before_and_after_a_rotation_trust_each_other() -> None:
    successor = create_authority(CLUSTER, KEY, time.time(), AUTHORITY)
    third = create_authority(CLUSTER, KEY, time.time(), successor)
    old, new = contexts(NODE), contexts(NODE, third, third.trusted)
    for server, client in ((old[0], new[1]), (new[0], old[1])):
        for end in await connect(server, client):
            end.close()


async def test_client_without_tls_gets_a_clear_error() -> None:
    there, back = socket.socketpair()
    there.send(b"HTTP/1.1 400 Bad Request\r\n\r\n")
    with there, pytest.raises(TlsFailed, match="it does not use TLS"):
        await open_tls(back, contexts(NODE)[1], server_side=False)


async def test_client_of_a_port_checks_the_host_name(tmp_path: Path) -> None:
    port = client_port_context()
    issued = issue(AUTHORITY, KEY, NODE, PRIVATE_KEY, ["n1"], time.time())
    load_certificate(port, issued.chain, PRIVATE_KEY)
    ca_file = tmp_path / "ca.pem"
    ca_file.write_text(AUTHORITY.certificate)
    client = client_context(str(ca_file))
    for end in await connect(port, client, "n1"):
        end.close()
    with pytest.raises(TlsFailed, match="its certificate is for another host name"):
        await connect(port, client, "n2")


@pytest.mark.long
def test_threads_that_each_run_trio_can_connect_at_the_same_time() -> None:
    server, client = contexts(NODE)

    async def connect_often() -> None:
        for _ in range(20):
            for end in await connect(server, client):
                end.close()

    with ThreadPoolExecutor(4) as threads:
        for running in [threads.submit(trio.run, connect_often) for _ in range(4)]:
            running.result()
