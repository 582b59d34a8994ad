"""Which of the addresses that a neighbour announces an edge dials, on real sockets."""

import socket
from collections.abc import Iterator
from typing import Any

import pytest
import trio

from kvp2p.core.edges.events import Dial
from kvp2p.core.errors import LinkClosed
from kvp2p.net.edges.claimed_addresses import ClaimedAddresses
from kvp2p.net.edges.tunnels import open_way
from tests.net.edges.link_ends import ends


def edge_at(host: str, *, is_claimed: bool = True) -> ClaimedAddresses:
    return ClaimedAddresses(f"wss://{host}:8789", lambda _: is_claimed)


@pytest.fixture
def service() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        yield listener


@pytest.mark.parametrize("host", ["127.0.0.1", "0x7f.1", "localhost", "[::ffff:127.0.0.1]"])
async def test_neither_link_nor_tunnel_leads_to_loopback(service: socket.socket, host: str) -> None:
    url = f"wss://{host}:{service.getsockname()[1]}"
    async with ends(1, claims=edge_at("192.0.2.1")) as (edge,):
        edge.links.perform(Dial(-1, url))
        assert "claims a loopback address" in await edge.ending()
        edge.ways = [(url, True)]
        with pytest.raises(LinkClosed, match="cannot reach a member"):
            await open_way(edge.url, is_tunnel=True)
    with pytest.raises(BlockingIOError):
        service.accept()


@pytest.mark.parametrize(("own", "is_claimed"), [("localhost", True), ("192.0.2.1", False)])
async def test_site_on_one_machine_and_own_settings_may_use_loopback(
    own: str, is_claimed: bool
) -> None:
    async with ends(claims=edge_at(own, is_claimed=is_claimed)) as (edge, other):
        assert await edge.dial(other)


async def test_link_local_address_needs_an_edge_that_has_one() -> None:
    await edge_at("169.254.0.7").check("", "169.254.0.8")
    await edge_at("127.0.0.1").check("", "192.0.2.1")
    with pytest.raises(LinkClosed, match="link-local"):
        await edge_at("127.0.0.1").check("", "169.254.0.8")


async def test_name_that_turns_to_loopback_after_its_check_gets_no_byte(
    service: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers, resolve = iter(["192.0.2.9"]), trio.socket.getaddrinfo

    async def lie_once(host: str, port: int, **options: Any) -> Any:
        return await resolve(next(answers, host), port, **options)

    monkeypatch.setattr(trio.socket, "getaddrinfo", lie_once)
    url = f"wss://localhost:{service.getsockname()[1]}"
    with trio.fail_after(10), pytest.raises(LinkClosed, match="loopback"):
        await open_way(url, is_tunnel=True, claims=edge_at("192.0.2.1"))
    service.settimeout(10)
    with service.accept()[0] as connection:
        assert connection.recv(100) == b""
