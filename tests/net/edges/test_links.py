"""`EdgeLinks` and tunnels, on real sockets."""

import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial
from typing import cast

import pytest
import trio
import trio.testing
from wsproto.events import BytesMessage, Event, Ping, TextMessage

from kvp2p.core.edges.events import CloseLink, Dial, LinkEnded, LinkOpened, Progress
from kvp2p.core.edges.messages import (
    EdgeMessage,
    Fragment,
    Goodbye,
    More,
    Part,
    Prune,
    Push,
    UnknownMessage,
    WriteResponse,
    encode,
)
from kvp2p.core.errors import LinkClosed
from kvp2p.core.limits import (
    EDGE_FIRST_BYTES_MAX,
    EDGE_MESSAGE_BYTES_MAX,
    UNAUTHENTICATED_LINKS_MAX,
)
from kvp2p.net.edges import links as edge_links
from kvp2p.net.edges import tunnels
from kvp2p.net.edges.links import EDGE_PUSH_BYTES_MAX
from kvp2p.net.edges.tunnels import TUNNEL_HOPS_MAX, open_way
from kvp2p.net.link_security import EdgeHandover
from kvp2p.net.members.mesh_settings import MeshSettings
from kvp2p.version import __version__
from tests.net.edges.link_ends import ends
from tests.net.hosts import Node, running
from tests.net.members.admission import Security
from tests.simulator.features.edges.later_release import LATER_MESSAGE, LaterMessage, grown
from tests.waiting import until

LARGE = 200_000


async def test_both_ends_get_the_key_of_the_listener_and_messages_in_order() -> None:
    async with ends(dial_from="127.0.0.7") as (edge, member):
        link = await edge.dial(member)
        sent = [Part(os.urandom(size)) for size in (1, LARGE, 20, LARGE, 16_384)]
        for message in sent:
            edge.send(message, -1)
            member.send(message, link)
        await until(lambda: edge.messages() == sent and member.messages()[1:] == sent)
        await member.dial(edge)
    here, back = edge.all(LinkOpened)
    there = member.all(LinkOpened)[0]
    assert here.tls_key == there.tls_key != back.tls_key
    assert (here.address, there.address) == ("127.0.0.1", "127.0.0.7")


async def test_closed_link_delivers_the_urgent_messages_and_ends_only_at_the_peer() -> None:
    async with ends() as (edge, member):
        link = await edge.dial(member)
        sent: list[EdgeMessage] = [
            Prune(),
            *[WriteResponse(1, bytes(LARGE))] * 8,
            Goodbye("", "bye"),
        ]
        edge.send(More(), -1)  # stays unread
        for message in sent:
            member.send(message, link)
        member.links.perform(CloseLink(link))
        assert await edge.ending() == "closed by the peer"
    assert edge.messages() == sent
    assert member.messages() == [Prune()]
    assert not member.all(LinkEnded)


async def test_failed_dial_ends_once_and_a_dial_that_is_given_up_does_not() -> None:
    async with ends() as (edge, member):
        edge.links.perform(Dial(-1, member.url))
        edge.send(Goodbye("", ""), -1)
        edge.links.perform(CloseLink(-1))
        edge.links.perform(Dial(-2, "wss://127.0.0.1:1"))
        edge.links.perform(Dial(-3, "nonsense"))
        await edge.dial(member, -4)
        await until(lambda: len(edge.all(LinkEnded)) == 2)
    assert {event.link for event in edge.events} == {-2, -3, -4}
    assert LinkEnded(-2, "connection refused") in edge.events


async def test_congested_link_loses_deltas_and_ends_with_other_messages() -> None:
    async with ends() as (edge, member):
        link = await edge.dial(member)
        for _ in range(100):  # the peer cannot read meanwhile
            member.send(Push(bytes(LARGE)), link)
        assert member.links.counters.dropped_deltas > 0
        assert member.links._links[link].flow.queued_bytes < EDGE_PUSH_BYTES_MAX + 2 * LARGE
        assert member.links.counters.congested_links == 0
        for _ in range(100):
            member.send(Part(bytes(LARGE)), link)
        assert "wait for the peer to read them" in await member.ending()


@pytest.mark.parametrize(
    ("frame", "reason"),
    [
        (BytesMessage(b"\xc1"), "a message is invalid"),
        (TextMessage("hello"), "no binary message"),
        (Ping(), "no binary message"),
        (BytesMessage(bytes(EDGE_MESSAGE_BYTES_MAX + 1), message_finished=False), "has over"),
    ],
    ids=["garbage", "text", "ping", "large"],
)
async def test_invalid_frame_ends_the_link(frame: Event, reason: str) -> None:
    async with ends() as (edge, member):
        await edge.dial(member)
        await edge.send_frames(-1, frame)
        assert reason in await member.ending()


async def test_part_of_a_tls_record_is_progress() -> None:
    async with ends() as (edge, member):
        link = await edge.dial(member)
        member.events.clear()
        head = bytes([23, 3, 3, 16, 0])  # of a record of 4 096 bytes (RFC 8446, section 5.2)
        os.write(edge.links._links[-1].stream.socket.fileno(), head + bytes(1_000))
        await until(lambda: member.events)
    assert member.events == [Progress(link, 0)]


async def test_peer_that_reads_no_confirmations_loses_its_link(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(edge_links, "EDGE_QUEUE_BYTES_MAX", 1_000)
    async with ends() as (edge, member):
        link = member.links._links[await edge.dial(member)]
        monkeypatch.setattr(link.stream, "send_nowait", lambda _: 0)
        monkeypatch.setattr(link.stream, "send_all", lambda _: trio.Event().wait())
        fragment = encode(Fragment(0, encode(Prune()), is_last=True))
        await edge.send_frames(-1, *[BytesMessage(fragment)] * 20)
        assert "wait for the peer to read them" in await member.ending()


async def test_first_message_of_a_link_must_be_small() -> None:
    async with ends() as (edge, member):
        edge.react = lambda _: edge.send(Part(bytes(EDGE_FIRST_BYTES_MAX)), -1)
        edge.links.perform(Dial(-1, member.url))
        assert await member.ending() == f"a message has over {EDGE_FIRST_BYTES_MAX} bytes"
    assert not member.messages()


async def test_flooding_link_does_not_delay_another() -> None:
    async with ends() as (edge, member):
        await edge.dial(member, -1)
        await edge.dial(member, -2)
        await edge.send_frames(-1, *[BytesMessage(encode(Prune()))] * 1_000)
        edge.send(More(), -2)
        await until(lambda: len(member.messages()) == 1_003)
    assert member.messages().index(More()) < 500


async def test_silent_connections_do_not_keep_an_edge_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(edge_links, "_PATIENCE_SECONDS", 1_000)
    async with (
        ends(handshakes_max=1) as (edge, member),
        await open_way(member.url, is_tunnel=False) as silent,
    ):
        await until(lambda: member.links._opening)
        edge.links.perform(Dial(-1, member.url))
        await edge.ending()
        member.links._opening._patience_seconds = 0
        await edge.dial(member, -2)
        assert await silent.receive_some() == b""


async def test_http_client_is_sent_to_the_data_port() -> None:
    async with (
        ends(1, data_url="https://here:8787") as (edge,),
        await open_way(edge.url, is_tunnel=False) as stream,
    ):
        await stream.send_all(b"GET / HTTP/1.1\r\nHost: here\r\n\r\n")
        assert b"the data port is https://here:8787" in await stream.receive_some()


async def test_link_through_two_relays_has_the_key_of_the_member() -> None:
    async with ends(4) as (edge, near, far, member):
        near.ways, far.ways = [(far.url, True)], [("wss://127.0.0.1:1", False), (member.url, False)]
        link = await edge.dial(member, via=near)
        member.send(Prune(), link)
        member.send(WriteResponse(1, bytes(LARGE)), link)
        member.links.perform(CloseLink(link))
        await edge.ending()
        await until(lambda: near.tunnels == far.tunnels == 0)
    assert edge.messages() == [Prune(), WriteResponse(1, bytes(LARGE))]
    assert edge.all(LinkOpened)[0].tls_key == member.all(LinkOpened)[0].tls_key
    assert near.events == far.events == []


async def test_circle_of_relays_ends_at_the_hop_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tunnels, "_NEXT_WAY_SECONDS", 1_000)
    async with ends(3) as (edge, relay, member):
        relay.ways = [(relay.url, True), (relay.url, True)]
        with pytest.raises(LinkClosed, match="it cannot reach a member"):
            await open_way(relay.url, is_tunnel=True, hops=999)
        await until(lambda: relay.tunnels == 0)
        relay.ways.append((member.url, False))
        await edge.dial(member, via=relay)
        assert relay.tunnels == TUNNEL_HOPS_MAX


async def test_dialler_cannot_choose_the_target_of_a_tunnel() -> None:
    async with ends() as (relay, member), await open_way(relay.url, is_tunnel=False) as stream:
        relay.ways = [(member.url, False)]
        await stream.send_all(
            b"CONNECT 127.0.0.1:22 HTTP/1.1\r\nKV-Tunnel: 1\r\nMax-Forwards: 8\r\n\r\n"
        )
        assert await stream.receive_some() == b""


async def test_tunnels_are_limited_in_number_and_idle_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tunnels, "TUNNELS_MAX", 1)
    async with ends(3) as (edge, relay, member):
        relay.ways = [(member.url, False)]
        await edge.dial(member, via=relay)
        with pytest.raises(LinkClosed, match="it has 1 tunnels already"):
            await open_way(relay.url, is_tunnel=True)
        monkeypatch.setattr(tunnels, "IDLE_SECONDS", 0.01)
        edge.send(More(), -1)
        await edge.ending()
        await until(lambda: relay.tunnels == 0)


async def test_one_address_cannot_keep_all_tunnels(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tunnels, "TUNNELS_MAX", 2)
    async with ends(3) as (edge, relay, member):
        relay.ways = [(member.url, False)]
        take = partial(open_way, relay.url, is_tunnel=True, dial_from="127.0.0.9")
        async with await take(), await take() as second:
            await edge.dial(member, via=relay)
            assert await second.receive_some() == b""
            with pytest.raises(LinkClosed, match="it has 2 tunnels already"):
                await take()


@asynccontextmanager
async def stalled(
    url: str, addresses: list[str], first: bytes = b"G", *, is_tunnel: bool = False
) -> AsyncIterator[None]:
    """Keep a connection from each address open, which sends only its first bytes."""
    async with AsyncExitStack() as streams:
        for address in addresses:
            with suppress(LinkClosed, trio.BrokenResourceError):
                stream = await open_way(url, is_tunnel=is_tunnel, dial_from=address)
                await streams.enter_async_context(stream)
                await stream.send_all(first)
        await trio.testing.wait_all_tasks_blocked(0.01)
        yield


@asynccontextmanager
async def patient_member() -> AsyncIterator[Node]:
    """Run a mesh that frees no place by a timeout."""
    with closing(EdgeHandover()) as edges:
        settings = MeshSettings(handshake_timeout_ms=600_000)
        member = Node("a", settings=settings, security=Security("a"), edges=edges)
        async with running(member):
            yield member


async def is_answered(stream: trio.SocketStream) -> bool:
    async with stream:
        with suppress(trio.BrokenResourceError):
            await stream.send_all(b"GET / HTTP/1.1\r\nHost: here\r\n\r\n")
            return b"this is the mesh port" in await stream.receive_some()
    return False


@pytest.mark.long
async def test_flood_of_tunnels_leaves_places_at_the_member_also_for_their_relay() -> None:
    async with patient_member() as member, ends(1) as (relay,):
        relay.ways = [(member.url, False)]
        async with stalled(relay.url, ["127.0.0.9"] * 100, is_tunnel=True):
            for _ in range(10):
                assert await is_answered(await open_way(member.url, is_tunnel=False))
            assert await is_answered(await open_way(relay.url, is_tunnel=True))


@pytest.mark.long
@pytest.mark.parametrize("first", [b"", b"G"])
async def test_flood_from_one_address_leaves_places_at_members_and_edges(
    first: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.net.members.mesh.SILENT_CONNECTIONS_MAX", UNAUTHENTICATED_LINKS_MAX)
    async with patient_member() as member, ends(1) as (edge,):
        for url in (member.url, edge.url):
            async with (
                await open_way(url, is_tunnel=False) as early,
                stalled(url, ["127.0.0.9"] * 100, first),
            ):
                assert await is_answered(await open_way(url, is_tunnel=False))
                assert await is_answered(early)


@pytest.mark.long
@pytest.mark.parametrize("address", ["127.0.0.1", "127.0.1.{}"])
async def test_flood_from_any_addresses_takes_no_place_of_a_member(address: str) -> None:
    other = Node("b", security=Security("b"))
    async with (
        patient_member() as member,
        stalled(member.url, [address.format(number) for number in range(1, 101)]),
        running(other),
    ):
        other.mesh.connect(member.id, member.url)
        await member.host.until_up(other.id)


async def test_tunnel_ends_when_the_member_has_closed_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tunnels, "_CLOSING_SECONDS", 0)
    monkeypatch.setattr(tunnels, "IDLE_SECONDS", 1_000)
    async with ends() as (relay, member):
        relay.ways = [(member.url, False)]
        async with stalled(relay.url, ["127.0.0.9"], is_tunnel=True):
            await until(lambda: relay.tunnels == 0)


async def test_busy_relay_in_a_chain_asks_to_come_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tunnels, "NEW_TUNNELS_MAX", 1)
    monkeypatch.setattr(tunnels, "_NEW_SECONDS", 1_000)
    async with ends(4) as (edge, near, far, member):
        near.ways, far.ways = [(far.url, True)], [(member.url, False)]
        await edge.dial(member, via=far)
        with pytest.raises(tunnels.RelayBusy):
            await open_way(near.url, is_tunnel=True)
        monkeypatch.setattr(tunnels, "_NEW_SECONDS", 0)
        await edge.dial(member, -2, via=near)


async def test_link_survives_the_fields_and_messages_of_a_later_release() -> None:
    async with ends() as (edge, member):
        await edge.dial(member)
        known = len(member.messages())
        for message in (LATER_MESSAGE, LaterMessage(bytes(LARGE)), grown(WriteResponse(1, b""))):
            edge.send(cast("EdgeMessage", message), -1)
        await until(lambda: len(member.messages()) == known + 3)
    assert member.messages()[known:] == [UnknownMessage(), UnknownMessage(), WriteResponse(1, b"")]


@pytest.mark.parametrize(
    ("headers", "answer"),
    [
        (b"Later: a\r\nmax-forwards: 8\r\nKV-Tunnel: 1", b"HTTP/1.1 200 OK\r\n\r\n"),
        (
            b"KV-Tunnel: 2",
            b"tunnel version 2, and kvp2p %b supports 1; upgrade" % __version__.encode(),
        ),
    ],
)
async def test_relay_ignores_unknown_headers_and_checks_the_version(
    headers: bytes, answer: bytes
) -> None:
    async with ends() as (relay, member), await open_way(relay.url, is_tunnel=False) as stream:
        relay.ways = [(member.url, False)]
        await stream.send_all(b"CONNECT member HTTP/1.1\r\n" + headers + b"\r\n\r\n")
        assert answer in await stream.receive_some()


async def test_dialler_ignores_unknown_headers_of_a_relay() -> None:
    near, far = map(trio.SocketStream, trio.socket.socketpair())
    async with near, far:
        await far.send_all(
            b"HTTP/1.1 200 OK\r\nLater: a\r\n\r\nHTTP/1.1 503 no\r\nLater: a\r\n\r\n"
        )
        await tunnels._ask(near, 1)
        with pytest.raises(LinkClosed, match=r"opens no tunnel: no$"):
            await tunnels._ask(near, 1)
