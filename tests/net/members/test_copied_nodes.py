"""Two processes with one node id: which one keeps its link, and what both nodes report."""

import pytest
import trio

from kvp2p.core.errors import HandshakeRefused
from kvp2p.net.members.handshake import NONCE_BYTES, Handshake, LocalIdentity
from kvp2p.net.members.mesh_settings import MeshSettings
from kvp2p.net.tcp import TcpStream
from kvp2p.net.websocket_transport import upgrade_client
from kvp2p.testing.faulty_links import Faults
from tests.net.hosts import CLUSTER, KEY, Node, linked_by_proxy, node_id, running, start, until

B = node_id("b")
HOST = "127.0.0.1"


@pytest.mark.parametrize("name", ["a", "c"])
async def test_copy_is_refused_until_the_first_process_has_ended(name: str) -> None:
    peer, first, copy = Node(name), Node("b"), Node("b")
    async with running(peer, first, copy):
        first.mesh.connect(peer.id, peer.url)
        await peer.host.until_up(B)
        copy.mesh.connect(peer.id, peer.url)
        await until(lambda: copy.host.copy is not None)
        assert copy.host.copy == (B, (HOST, HOST), peer.id)
        assert peer.host.copy == (B, (HOST, HOST), None)
        assert (first.host.copy, first.host.calls) == (None, [("up", peer.id)])
        await first.stop()
        await copy.host.until_up(peer.id)


async def test_claim_that_the_host_does_not_believe_has_no_effect() -> None:
    """A removed member could stop the leader by such a claim."""
    peer, first, copy = Node("a"), Node("b"), Node("b")
    copy.host.believes_copies = False
    async with running(peer, first, copy):
        first.mesh.connect(peer.id, peer.url)
        await peer.host.until_up(B)
        copy.mesh.connect(peer.id, peer.url)
        await until(lambda: copy.host.copy is not None)
        assert not copy.mesh._opener._copies.is_copy


async def test_copy_does_not_take_the_link_of_a_process_that_restarts() -> None:
    patient = MeshSettings(backoff_ms_min=10, backoff_ms_max=2_000)
    peer, first, restarted = Node("a", settings=patient), Node("b"), Node("b")
    copy = Node("b")
    async with running(peer, first, copy) as nursery:
        first.mesh.connect(peer.id, peer.url)
        await peer.host.until_up(B)
        copy.mesh.connect(peer.id, peer.url)
        await until(lambda: copy.host.copy is not None)
        await first.stop()
        await trio.sleep(0.2)  # the copy dials at least once
        await start(nursery, restarted)
        restarted.mesh.connect(peer.id, peer.url)
        await restarted.host.until_up(peer.id)
        assert copy.host.calls == []


async def test_process_that_was_paused_is_refused_after_another_one_has_replaced_it() -> None:
    hasty = MeshSettings(handshake_timeout_ms=400, backoff_ms_min=10)
    peer, paused, new = Node("a", settings=hasty), Node("b"), Node("b")
    async with linked_by_proxy(paused, peer) as proxy, running(new):
        proxy.set(Faults(cut=True))
        new.mesh.connect(peer.id, peer.url)
        await new.host.until_up(peer.id)
        assert peer.host.copy is None, "the paused process may have ended"
        paused.mesh.connect(peer.id, peer.url)
        paused.mesh.disconnect(peer.id, "the process continues")
        await until(lambda: paused.host.copy is not None)
        assert paused.host.copy == (B, (HOST, HOST), peer.id)
        assert peer.host.copy == (B, (HOST, HOST), None)
        assert new.host.up == {peer.id}


async def test_late_handshake_of_an_ended_process_is_not_taken_for_a_copy() -> None:
    peer, new = Node("a"), Node("b")
    async with running(peer) as nursery:
        ended = Handshake(LocalIdentity(CLUSTER, B, b"run....1", KEY), True, bytes(NONCE_BYTES))
        stream = await trio.open_tcp_stream(HOST, peer.mesh.port)
        transport = await upgrade_client(nursery, TcpStream(stream), HOST)
        hello = ended.start()
        assert hello is not None
        await transport.send(hello)
        proof = ended.receive(await transport.receive())
        assert proof is not None
        await start(nursery, new)
        new.mesh.connect(peer.id, peer.url)
        await peer.host.until_up(B)
        await transport.send(proof)
        with pytest.raises(HandshakeRefused) as refused:
            ended.receive(await transport.receive())
        assert refused.value.reason == "already_linked"
        assert (peer.host.copy, new.host.copy) == (None, None)
        assert new.host.up == {peer.id}
        await transport.close()


async def test_number_of_waiting_copies_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.net.members.copied_nodes.PEERS_MAX", 2)
    peer = Node("a")
    async with running(peer):
        copies = peer.mesh._opener._copies
        for name in "bcb":
            copies._begin_wait(node_id(name))
            assert copies._is_waiting(node_id(name))
        assert set(copies._waiting_since) == {B, node_id("c")}
        copies._begin_wait(node_id("d"))
        assert copies._is_waiting(node_id("d"))
        assert set(copies._waiting_since) == {node_id("d")}


async def test_two_processes_with_one_id_that_meet_report_each_other() -> None:
    first, copy = Node("b"), Node("b")
    async with running(first, copy):
        copy.mesh.connect(None, first.url)
        await until(lambda: copy.host.copy is not None)
        assert copy.host.copy == (B, (HOST, HOST), B)
        assert first.host.copy == (B, ("", HOST), None)
        assert first.mesh.links() == copy.mesh.links() == {}
