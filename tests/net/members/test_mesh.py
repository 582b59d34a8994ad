"""Meshes on real loopback sockets: one link for each pair, also after simultaneous dials, restarts,
dead connections and refused nodes.
"""

import ssl
import time
from collections.abc import MutableMapping, Sequence
from dataclasses import replace
from random import Random
from typing import Any

import pytest
import structlog
import trio
import trio.testing

from kvp2p.core.data.messages import Forward, Lane, Message
from kvp2p.core.data.operations import Put
from kvp2p.core.ids import ClusterId, NamespaceId, NodeId
from kvp2p.net import rate_limited_log
from kvp2p.net.join_messages import EdgeWelcome, Welcome
from kvp2p.net.link_security import EdgeRequest
from kvp2p.net.members import link_registry
from kvp2p.net.members.flow_control import DATA_CREDIT_BYTES_MAX, DATA_QUEUE_BYTES_MAX
from kvp2p.net.members.handshake import CHECKS, Refusal
from kvp2p.net.members.link import LINK_PROGRESS_BYTES_MIN
from kvp2p.net.members.link_opening import FailedDial
from kvp2p.net.members.mesh_settings import MeshSettings
from kvp2p.net.tcp import PeerCertificate
from kvp2p.testing.faulty_links import Faults
from kvp2p.testing.ports import choose_ports
from kvp2p.version import CLUSTER_VERSIONS, VersionRange
from tests.net.hosts import (
    Node,
    RecordingHost,
    TcpProxy,
    linked_by_proxy,
    node_id,
    numbered,
    running,
    start,
    until,
)
from tests.net.tls.connections import contexts

A, B, C = node_id("a"), node_id("b"), node_id("c")


def warnings(logs: list[MutableMapping[str, Any]]) -> list[tuple[Any, Any]]:
    return [(log["event"], log.get("reason")) for log in logs if log["log_level"] == "warning"]


def big(number: int) -> Forward:
    return Forward(
        number,
        1,
        time.monotonic_ns() + 60_000_000_000,
        (Put(NamespaceId(b"n" * 16), b"k", bytes(190_000)),),
    )


async def test_one_dial_opens_a_link_for_messages_in_both_directions() -> None:
    a, b = Node("a"), Node("b")
    async with running(a, b):
        a.mesh.connect(B, b.url)
        await a.host.until_up(B)
        await b.host.until_up(A)
        assert a.mesh.try_send(B, numbered(1))
        assert b.mesh.try_send(A, numbered(2))
        await b.host.until_messages(1)
        await a.host.until_messages(1)
        assert (a.host.messages, b.host.messages) == ([numbered(2)], [numbered(1)])
        assert set(a.mesh.links()) == {B}
        assert not a.mesh.try_send(C, numbered(3))


async def test_target_added_before_the_start_is_dialled() -> None:
    a, b = Node("a"), Node("b")
    async with running(b) as nursery:
        a.mesh.connect(None, b.url)
        await start(nursery, a)
        await a.host.until_up(B)


@pytest.mark.long
@pytest.mark.parametrize("repeat", range(15))
@pytest.mark.parametrize("are_seeds", [False, True])
async def test_simultaneous_dials_keep_the_link_dialled_by_the_smaller_id(
    repeat: int, are_seeds: bool
) -> None:
    a, b = Node("a"), Node("b")
    async with running(a, b):
        first, second = (a, b) if repeat % 2 else (b, a)
        first.mesh.connect(None if are_seeds else second.id, second.url)
        second.mesh.connect(None if are_seeds else first.id, first.url)
        await a.host.until_up(B)
        await b.host.until_up(A)
        # Leave time for the second dial to end, and for an unwanted second link to appear.
        await trio.sleep(0.05)
        assert (a.host.ups, b.host.ups) == (1, 1)
        sessions = a.mesh._registry.get(B), b.mesh._registry.get(A)
        if not are_seeds:
            assert [session.is_dialled for session in sessions if session] == [True, False]
        assert a.mesh.try_send(B, numbered(1))
        await b.host.until_messages(1)


async def test_full_mesh_of_five_has_one_link_for_each_pair() -> None:
    nodes = [Node(name) for name in "abcde"]
    async with running(*nodes):
        for node in nodes:
            for other in nodes:
                node.mesh.connect(other.id, other.url)
        for node in nodes:
            await node.host.until_up(*(other.id for other in nodes if other is not node))
        await trio.sleep(0.1)
        assert [node.host.ups for node in nodes] == [4] * 5


async def test_lost_link_is_dialled_again() -> None:
    a, b = Node("a"), Node("b")
    async with running(a, b):
        a.mesh.connect(B, b.url)
        await b.host.until_up(A)
        for _ in range(3):
            b.mesh.disconnect(A, "test")
            await b.host.until_down(A)
            await b.host.until_up(A)
        await a.host.until_up(B)
        assert a.host.reasons == ["closed by the peer: test"] * 3


@pytest.mark.usefixtures("fast_line")
async def test_traffic_counters_keep_the_bytes_of_closed_links() -> None:
    a, b = Node("a"), Node("b")
    async with running(a, b):
        a.mesh.connect(B, b.url)
        for round_number in range(1, 4):
            await b.host.until_up(A)
            await a.host.until_up(B)
            assert a.mesh.try_send(B, big(round_number))
            await b.host.until_messages(round_number)
            sent, received = (node.mesh.traffic.sums()[Lane.DATA] for node in (a, b))
            assert sent.sent_messages == received.received_messages >= round_number
            assert sent.sent_bytes == received.received_bytes > round_number * 190_000
            b.mesh.disconnect(A, "test")
            await b.host.until_down(A)
            assert b.mesh.traffic.sums()[Lane.DATA] == received
        # Each of the three links has sent a ping.
        assert a.mesh.traffic.sums()[Lane.CONTROL].sent_messages >= 3


async def test_stop_dialling_keeps_the_open_link() -> None:
    a, b = Node("a"), Node("b")
    async with running(a, b):
        a.mesh.connect(B, b.url)
        await a.host.until_up(B)
        a.mesh.stop_dialling(B)
        a.mesh.stop_dialling(B)
        await trio.sleep(0.05)
        assert B in a.mesh.links()
        a.mesh.disconnect(B, "test")
        await a.host.until_down(B)
        await trio.sleep(0.15)
        assert a.mesh.links() == {}
        a.mesh.disconnect(B, "no link")


async def test_node_that_starts_later_is_dialled_again() -> None:
    (port,) = choose_ports(1)
    a, b = Node("a"), Node("b")
    async with running(a) as nursery:
        a.mesh.connect(B, f"ws://127.0.0.1:{port}")
        await trio.sleep(0.15)
        assert a.host.calls == []
        await start(nursery, b, port)
        await a.host.until_up(B)


async def test_links_are_dialled_from_the_configured_address() -> None:
    callers: list[str] = []

    async def note(stream: trio.SocketStream) -> None:
        callers.append(stream.socket.getpeername()[0])
        await stream.aclose()

    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(trio.serve_tcp, note, 0)
        url = f"ws://127.0.0.1:{listeners[0].socket.getsockname()[1]}"
        for address in ("127.0.0.77", None):
            async with running(a := Node("a", settings=MeshSettings(dial_from=address))):
                seen = len(callers)
                a.mesh.connect(None, url)
                await until(lambda seen=seen: len(callers) > seen)
        nursery.cancel_scope.cancel()
    assert callers[0] == "127.0.0.77"
    assert callers[-1] == "127.0.0.1"


async def test_log_says_that_a_dialled_port_is_not_a_mesh_port() -> None:
    async def answer(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        await stream.send_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")

    a = Node("a")
    with structlog.testing.capture_logs() as logs:
        async with running(a) as nursery:
            listeners = await nursery.start(trio.serve_tcp, answer, 0)
            a.mesh.connect(None, f"ws://127.0.0.1:{listeners[0].socket.getsockname()[1]}")
            await until(lambda: bool(warnings(logs)))
    (detail,) = (line["detail"] for line in logs if line["log_level"] == "warning")
    assert detail.startswith(
        "this is not a mesh port, because it refused the websocket upgrade with HTTP status 404"
    )


async def test_node_with_other_links_logs_an_unreachable_member_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rate_limited_log, "NOTICE_SECONDS", 0.0)
    attempts = 0

    async def hang_up(stream: trio.SocketStream) -> None:
        nonlocal attempts
        attempts += 1
        await stream.aclose()

    a, b = Node("a"), Node("b")
    with structlog.testing.capture_logs() as logs:
        async with running(a, b) as nursery:
            a.mesh.connect(node_id("b"), b.url)
            await until(lambda: bool(a.mesh.links()))
            listeners = await nursery.start(trio.serve_tcp, hang_up, 0)
            a.mesh.connect(node_id("c"), f"ws://127.0.0.1:{listeners[0].socket.getsockname()[1]}")
            await until(lambda: attempts >= 4)
    assert [event for event, _ in warnings(logs)] == ["dial_failed"]


async def test_failed_dials_are_repeated_with_back_off() -> None:
    attempts = 0

    async def hang_up(stream: trio.SocketStream) -> None:
        nonlocal attempts
        attempts += 1
        await stream.aclose()

    a = Node("a", settings=MeshSettings(backoff_ms_min=40, backoff_ms_max=80))
    async with running(a) as nursery:
        listeners = await nursery.start(trio.serve_tcp, hang_up, 0)
        a.mesh.connect(None, f"ws://127.0.0.1:{listeners[0].socket.getsockname()[1]}")
        begin = trio.current_time()
        await until(lambda: attempts >= 6)
    # Between the six dials there was one wait of 20 to 40 ms, and then four of 40 to 80 ms.
    assert trio.current_time() - begin >= 0.18


@pytest.mark.slow
@pytest.mark.parametrize(("restarted", "stays"), [("b", "a"), ("a", "b")])
async def test_restarted_peer_replaces_its_dead_link_at_once(restarted: str, stays: str) -> None:
    """The old connection of a killed peer still looks alive.

    The node with the smaller id decides which link stays. So this test runs twice, and kills the
    other node the second time.
    """
    patient = MeshSettings(link_timeout_ms=60_000, handshake_timeout_ms=400, backoff_ms_min=10)
    other, old, new = (Node(name, settings=patient) for name in (stays, restarted, restarted))
    async with running(other, old) as nursery:
        proxy = TcpProxy(other.mesh.port)
        await nursery.start(proxy.run)
        old.mesh.connect(other.id, proxy.url)
        await other.host.until_up(old.id)
        proxy.set(Faults(cut=True))
        await old.stop()
        await trio.sleep(0.05)
        assert other.host.up == {old.id}
        await start(nursery, new)
        new.mesh.connect(other.id, other.url)
        await new.host.until_up(other.id)
        await until(lambda: other.host.ups == 2)
        assert other.host.reasons == ["the peer has restarted"]
        assert [word for word, _ in other.host.calls] == ["up", "down", "up"]
        assert other.mesh.try_send(old.id, numbered(1))
        await new.host.until_messages(1)


@pytest.mark.slow
async def test_peer_that_noticed_a_dead_connection_first_gets_a_new_link() -> None:
    short_timeouts = MeshSettings(
        ping_interval_ms=50, link_timeout_ms=400, backoff_ms_min=10, backoff_ms_max=50
    )
    a, b = Node("a", settings=short_timeouts), Node("b", settings=short_timeouts)
    async with linked_by_proxy(b, a) as proxy:
        proxy.set(Faults(cut=True))
        # Node b dials this address, without the proxy, when it has noticed that the connection is
        # dead.
        b.mesh.connect(A, a.url)
        await b.host.until_down(A)
        await b.host.until_up(A)
        await until(lambda: a.host.ups == 2)
        assert [word for word, _ in a.host.calls] == ["up", "down", "up"]


@pytest.mark.slow
async def test_large_message_arrives_over_a_slow_connection() -> None:
    short_timeouts = MeshSettings(ping_interval_ms=50, link_timeout_ms=500)
    a, b = Node("a", settings=short_timeouts), Node("b", settings=short_timeouts)
    async with linked_by_proxy(a, b) as proxy:
        links = a.mesh.links()[B], b.mesh.links()[A]
        await until(lambda: all(link.rtt_ms is not None for link in links))
        rate_bytes = 6 * LINK_PROGRESS_BYTES_MIN  # three times the required rate
        proxy.set(Faults(rate_kbps=8 * rate_bytes // 1_000))
        began = trio.current_time()
        value = Put(NamespaceId(b"n" * 16), b"k", bytes(190_000))
        assert a.mesh.try_send(B, Forward(1, 1, time.monotonic_ns() + 60_000_000_000, (value,)))
        await b.host.until_messages(1)
        assert trio.current_time() - began > 3 * 0.5
        assert a.host.reasons == b.host.reasons == []


@pytest.mark.slow
async def test_both_nodes_notice_a_dead_connection() -> None:
    short_timeouts = MeshSettings(ping_interval_ms=50, link_timeout_ms=300)
    a, b = Node("a", settings=short_timeouts), Node("b", settings=short_timeouts)
    async with linked_by_proxy(a, b) as proxy:
        a.mesh.stop_dialling(B)
        # A link that dies before its first pong is closed with another reason.
        links = a.mesh.links()[B], b.mesh.links()[A]
        await until(lambda: all(link.rtt_ms is not None for link in links))
        proxy.set(Faults(cut=True))
        await a.host.until_down(B)
        await b.host.until_down(A)
        assert a.host.reasons == b.host.reasons == ["the peer was silent for 0.3 s"]


async def test_seed_that_leads_to_the_node_itself_is_dropped() -> None:
    a = Node("a")
    async with running(a):
        a.mesh.connect(None, a.url)
        a.mesh.connect(A, a.url)
        await until(lambda: not a.mesh._dialler.targets.all())
        assert a.host.calls == []


async def test_seed_becomes_a_target_with_a_node_id() -> None:
    a, b = Node("a"), Node("b")
    async with running(a, b):
        a.mesh.connect(None, b.url)
        await b.host.until_up(A)
        a.mesh.connect(B, b.url)
        a.mesh.connect(None, b.url)
        assert [target.node for target in a.mesh._dialler.targets.all()] == [B]
        b.mesh.disconnect(A, "test")
        await a.host.until_down(B)
        await a.host.until_up(B)


async def test_seed_that_leads_to_a_linked_node_is_dropped() -> None:
    a, b = Node("a"), Node("b")
    async with running(a, b) as nursery:
        proxy = TcpProxy(b.mesh.port)
        await nursery.start(proxy.run)
        a.mesh.connect(B, b.url)
        await a.host.until_up(B)
        a.mesh.connect(None, proxy.url)
        await until(lambda: len(a.mesh._dialler.targets.all()) == 1)
        assert a.host.ups == 1


async def test_invalid_urls_are_ignored() -> None:
    a = Node("a")
    a.mesh.connect(B, "http://127.0.0.1:1")
    a.mesh.connect(B, "ws://127.0.0.1")
    assert a.mesh._dialler.targets.all() == []
    async with running(a):
        a.mesh.connect(B, "ws://" + "ü" * 70 + ":1")  # not a valid host name for the resolver
        await trio.sleep(0.05)
        assert a.host.calls == []


@pytest.mark.parametrize(
    ("changes", "reason"),
    [({"key": b"x" * 32}, "wrong_key"), ({"cluster": ClusterId(b"d" * 16)}, "other_cluster")],
)
@pytest.mark.parametrize("name", ["0", "z"])
async def test_node_with_a_wrong_key_or_cluster_is_refused_and_both_nodes_log_why(
    changes: dict[str, bytes], reason: str, name: str
) -> None:
    a, refused_node = Node("a"), Node(name, **changes)
    with structlog.testing.capture_logs() as logs:
        async with running(a, refused_node):
            refused_node.mesh.connect(None, a.url)
            await until(lambda: len(warnings(logs)) >= 2)
            await trio.sleep(0.1)  # time for more attempts
            assert a.mesh.links() == refused_node.mesh.links() == {}
    # Each node logs the refusal once, not at each attempt.
    assert warnings(logs) == [("handshake_refused", reason)] * 2
    assert {line["check"] for line in logs if line["log_level"] == "warning"} == {CHECKS[reason]}
    assert a.mesh.failed_dials == {}
    assert refused_node.mesh.failed_dials == {a.url: FailedDial(a.url, CHECKS[reason])}
    assert "kkk" not in str(logs)
    assert "xxx" not in str(logs)


async def test_failed_dial_is_kept_until_its_node_has_a_link_or_is_removed() -> None:
    a, b, refused_node = Node("a"), Node("b"), Node("z", key=b"x" * 32)
    async with running(a, b, refused_node):
        failed = a.mesh.failed_dials
        a.mesh.connect(refused_node.id, refused_node.url)
        a.mesh.connect(B, "ws://127.0.0.1:1")
        a.mesh.connect(None, a.url)
        await until(lambda: len(failed) == 3)
        assert failed[B].problem == "connection refused"
        assert "the URL leads to this node itself" in failed[a.url].problem
        b.mesh.connect(a.id, a.url)
        await a.host.until_up(B)
        assert failed.keys() == {refused_node.id, a.url}
        a.mesh.stop_dialling(refused_node.id)
        a.mesh.connect(C, b.url)
        await until(lambda: C in failed and "another node has this address" in failed[C].problem)
        assert failed.keys() == {C, a.url}


async def test_dial_that_fails_just_as_its_node_is_removed_is_not_kept() -> None:
    a, removed = Node("a"), trio.Event()

    async def remove(_opening: object) -> None:
        a.mesh.stop_dialling(B)
        removed.set()
        await trio.lowlevel.checkpoint()

    a.mesh._dialler._serve = remove  # it runs right after each dial
    async with running(a):
        a.mesh.connect(B, "ws://127.0.0.1:1")
        await removed.wait()
        await trio.testing.wait_all_tasks_blocked()
        assert a.mesh.failed_dials == {}


async def test_versions_of_a_peer_count_only_with_the_certificate_of_the_member() -> None:
    """Node b has applied version 98, and also answers at the address of c."""
    finalized = Members(B)
    finalized.cluster_version = 98
    a, b = Node("a", security=Members(node_id("a"))), Node("b", security=finalized)
    b.mesh._opener._identity = replace(b.mesh._opener._identity, versions=VersionRange(1, 99))
    async with running(a, b):
        failed = a.mesh.failed_dials
        a.mesh.connect(B, b.url)
        a.mesh.connect(C, b.url)
        both = f"the peer needs cluster version 98 to 99, and this node {CLUSTER_VERSIONS}"
        await until(lambda: sum(both in target.problem for target in failed.values()) == 2)
        assert (failed[B].versions, failed[C].versions) == ((98, 99), None)
        assert b.mesh.failed_dials == {}, "incoming connections do not count"


class Members:
    """Admits each node that has a certificate of the cluster with its own id."""

    authority_certificate = ""
    cluster_version = CLUSTER_VERSIONS.oldest
    is_finalized = True

    def __init__(self, node: NodeId) -> None:
        self.server_context, self._client_context = contexts(node)

    def client_context(self, node: NodeId | None) -> ssl.SSLContext:
        return self._client_context

    def objection(
        self, node: NodeId, certificate: PeerCertificate | None, *, is_dialled: bool
    ) -> Refusal | None:
        return None if certificate and certificate.name == node.hex() else Refusal.NOT_ADMITTED

    async def admit(  # async is required by LinkSecurity
        self, secret: bytes, node: NodeId, public_key: bytes, remote: str
    ) -> Welcome:
        raise AssertionError("no machine joins")

    async def admit_edge(self, secret: bytes, edge: EdgeRequest, remote: str) -> EdgeWelcome:
        await trio.lowlevel.checkpoint()
        raise AssertionError("no machine joins")


@pytest.mark.slow
async def test_number_of_links_of_a_mesh_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_registry, "PEERS_MAX", 2)
    nodes = [Node(name) for name in "abcd"]
    a, b, c, d = nodes
    async with running(*nodes):
        a.mesh.connect(B, b.url)
        a.mesh.connect(C, c.url)
        await a.host.until_up(B, C)
        a.mesh.connect(d.id, d.url)  # not dialled: too many links
        d.mesh.connect(A, a.url)  # refused: too many links
        await trio.sleep(0.2)
        assert set(a.mesh.links()) == {B, C}
        assert d.mesh.links() == {}
        a.mesh.stop_dialling(B)
        a.mesh.disconnect(B, "makes room")
        await a.host.until_up(d.id)


@pytest.mark.slow
async def test_sender_stops_while_the_host_does_not_process_messages() -> None:
    a, b = Node("a"), Node("b")
    b.host.gate = trio.Event()
    async with running(a, b):
        a.mesh.connect(B, b.url)
        await a.host.until_up(B)
        sent = 0
        with trio.move_on_after(5):
            while a.mesh.try_send(B, big(sent)):
                sent += 1
                await trio.sleep(0.02)
        # The three numbers are the limits for bytes in flight, for queued bytes and for delivered
        # bytes.
        assert sent * 190_000 < DATA_CREDIT_BYTES_MAX + DATA_QUEUE_BYTES_MAX + 600_000
        assert A in b.mesh.links()
        b.host.gate.set()
        await b.host.until_messages(sent)
        assert [
            message.request for message in b.host.messages if isinstance(message, Forward)
        ] == list(range(sent))


async def test_message_that_waits_for_the_host_is_dropped_with_its_link() -> None:
    a, b = Node("a"), Node("b")
    b.host.gate = trio.Event()
    async with running(a, b):
        a.mesh.connect(B, b.url)
        await b.host.until_up(A)
        a.mesh.stop_dialling(B)
        a.mesh.try_send(B, numbered(1))
        await trio.sleep(0.05)
        a.mesh.disconnect(B, "test")
        await b.host.until_down(A)
        b.host.gate.set()
        await trio.sleep(0.05)
        assert b.host.messages == []


class FailingHost(RecordingHost):
    """A host that fails when a message arrives."""

    def offer_messages(self, peer: NodeId, messages: Sequence[Message]) -> bool:
        if self.gate is None:
            raise ZeroDivisionError
        return False

    async def on_messages(self, peer: NodeId, messages: Sequence[Message]) -> None:
        await trio.lowlevel.checkpoint()
        raise ZeroDivisionError


@pytest.mark.parametrize("takes_offers", [True, False])
async def test_error_of_the_host_ends_the_mesh(takes_offers: bool) -> None:
    a, b = Node("a"), Node("b", host=FailingHost())
    b.host.gate = None if takes_offers else trio.Event()
    with pytest.RaisesGroup(pytest.RaisesExc(ZeroDivisionError), flatten_subgroups=True):
        async with running(a, b):
            a.mesh.connect(B, b.url)
            await a.host.until_up(B)
            a.mesh.try_send(B, numbered(1))
            await trio.sleep(5)


async def test_stopped_mesh_closes_its_links_and_its_port() -> None:
    a, b = Node("a"), Node("b")
    async with running(a, b):
        a.mesh.connect(B, b.url)
        a.mesh.connect(None, "ws://127.0.0.1:1")
        await b.host.until_up(A)
        with trio.fail_after(10):
            await a.stop()
        await b.host.until_down(A)
        # If the stop interrupts the sending of a payload, the reason cannot be sent.
        assert b.host.reasons[0] in {
            "closed by the peer: this node is stopping",
            "the connection was lost",
        }
        with pytest.raises(OSError, match="connect"):
            await trio.open_tcp_stream("127.0.0.1", a.mesh.port)


async def test_start_fails_when_the_port_is_in_use() -> None:
    a, b = Node("a"), Node("b")
    async with running(a):
        with pytest.raises(OSError, match="in use"):
            await b.mesh.run("127.0.0.1", a.mesh.port)


@pytest.mark.long
async def test_links_recover_from_random_restarts_and_disconnects() -> None:
    """At the end, all pairs must be linked again. `RecordingHost` checks the order of all calls."""
    random = Random(7)
    names = "abcd"
    async with trio.open_nursery() as nursery:
        nodes = {name: await start(nursery, Node(name)) for name in names}
        ports = {name: node.mesh.port for name, node in nodes.items()}

        def connect_all(node: Node) -> None:
            for name in names:
                node.mesh.connect(node_id(name), f"ws://127.0.0.1:{ports[name]}")

        for node in nodes.values():
            connect_all(node)
        for number in range(1_000):
            # On a busy machine, fewer links come up between two faults.
            if number >= 60 and sum(node.host.ups for node in nodes.values()) > 20:
                break
            await trio.sleep(random.uniform(0.0, 0.04))
            name = random.choice(names)
            node = nodes[name]
            if random.random() < 0.3:
                await node.stop()
                nodes[name] = await start(nursery, Node(name), ports[name])
                connect_all(nodes[name])
            else:
                node.mesh.disconnect(node_id(random.choice(names)), "chaos")
            for other in names:
                node.mesh.try_send(node_id(other), numbered(number))
        for name, node in nodes.items():
            await node.host.until_up(*(node_id(other) for other in names if other != name))
        await trio.sleep(0.3)  # the links must also stay
        assert all(len(node.mesh.links()) == 3 for node in nodes.values())
        assert {node.host.copy for node in nodes.values()} == {None}, "a restart makes no copy"
        assert sum(node.host.ups for node in nodes.values()) > 20
        nursery.cancel_scope.cancel()
