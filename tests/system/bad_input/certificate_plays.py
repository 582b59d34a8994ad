"""Runs the rows of `certificate_table.py` about certificates and TLS against a node.

Each function runs one row, checks its effects, and returns how the connection ended.
"""

import ssl
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial

import trio

from kvp2p.core.data.messages import Forward, ForwardOutcome, Roster
from kvp2p.core.data.operations import Put
from kvp2p.core.errors import LinkClosed, TlsFailed
from kvp2p.core.ids import NodeId
from kvp2p.core.wire.cbor import encode
from kvp2p.net.members.handshake import HANDSHAKE_CODEC, NONCE_BYTES, CopyRefusal, Handshake
from kvp2p.net.tcp import TcpStream
from kvp2p.net.tls.authority import create_private_key
from kvp2p.net.tls.contexts import TLS_FIRST_BYTE, joining_context, link_server_context
from tests.system.bad_input import certificates
from tests.system.bad_input.by_hand import (
    ENDS_WITHIN_S,
    UPGRADE,
    accepted,
    connected,
    dialled,
    fields_of,
    first_message,
    identity,
    member,
    read_to_end,
    shake_hands,
    trap,
    upgraded,
)
from tests.system.bad_input.certificates import BadCertificate, Certificate
from tests.system.bad_input.cluster import HANDSHAKE_TIMEOUT_S, WORDS, Cluster
from tests.system.bad_input.mesh_plays import TIMED_OUT, TRAP_NODE, Play, one_of, timed_out
from tests.waiting import until

UNKNOWN_NODE = NodeId(b"\xff" * 16)  # the cluster has not admitted it
CROWD = 200


# --- certificates


async def _tls_ending(cluster: Cluster, context: ssl.SSLContext) -> str:
    """Connect with TLS, and return why the node ends the connection.

    With TLS 1.3, a client learns only from its first read whether its certificate was accepted.
    """
    try:
        async with await connected(cluster, context) as stream:
            with trio.fail_after(ENDS_WITHIN_S):
                assert await stream.receive_some() == b""
    except LinkClosed as error:
        return str(error).removeprefix("no encrypted link is possible: ")
    except trio.BrokenResourceError as error:
        return str(error)
    return "closed"


async def _ending_with(cluster: Cluster, *kinds: BadCertificate) -> str:
    node = cluster.nodes.take()
    return one_of(
        {
            await _tls_ending(cluster, cluster.nodes.context_with(make(cluster.nodes, node)))
            for make in kinds
        }
    )


async def certificate_of_an_unknown_authority(cluster: Cluster) -> str:
    return await _ending_with(cluster, certificates.self_made, certificates.of_another_cluster)


async def expired_certificate(cluster: Cluster) -> str:
    return await _ending_with(cluster, certificates.expired)


async def certificate_that_is_not_valid_yet(cluster: Cluster) -> str:
    return await _ending_with(cluster, certificates.not_valid_yet)


async def truncated_certificate(cluster: Cluster) -> str:
    return await _ending_with(cluster, certificates.truncated)


async def strange_certificates(cluster: Cluster) -> str:
    node = cluster.nodes.take()
    with_two_names = certificates.with_two_names(cluster.nodes, node)
    assert await _refusal(cluster, with_two_names, node) == "not_admitted"
    return await _ending_with(
        cluster, certificates.with_a_hidden_key, certificates.with_a_name_that_is_no_text
    )


async def _refusal(cluster: Cluster, certificate: Certificate, node: NodeId) -> str:
    """Do the handshake as this node. Return why the leader refuses it."""
    async with upgraded(cluster, cluster.nodes.context_with(certificate)) as link:
        return await shake_hands(link, replace(identity(cluster), node=node))


async def certificate_of_an_unknown_node(cluster: Cluster) -> str:
    return await _refusal(cluster, cluster.nodes.issue(UNKNOWN_NODE), UNKNOWN_NODE)


async def certificate_with_another_key(cluster: Cluster) -> str:
    present = cluster.node_ids["n2"]
    admitted = cluster.nodes.take()
    return one_of(
        {
            await _refusal(cluster, cluster.nodes.issue(present), present),
            await _refusal(cluster, cluster.nodes.issue(admitted, create_private_key()), admitted),
            # a valid certificate with an admitted key, but the hello names another node
            await _refusal(cluster, cluster.nodes.issue(admitted), present),
        }
    )


async def removed_member(cluster: Cluster) -> str:
    async with member(cluster) as good:
        term = (await good.greets()).term
    async with member(cluster, replace(identity(cluster), node=cluster.removed)) as bad:
        assert (await bad.hears(Roster)).removed
        deadline_ns = time.monotonic_ns() + 5_000_000_000
        await bad.say(Forward(1, term, deadline_ns, (Put(WORDS, b"victim", b"bad"),)))
        ending = await bad.ending()
        assert not [message for message in bad.heard if isinstance(message, ForwardOutcome)]
    return ending


async def copy_claim_of_a_removed_member(cluster: Cluster) -> str:
    """If the leader believed the claim, it would stop leading."""
    who = replace(identity(cluster), node=cluster.removed)
    async with dialled(cluster, who) as link:
        ours = Handshake(who, is_dialler=True, nonce=bytes(NONCE_BYTES))
        hello = ours.start()
        assert hello is not None
        await link.send(hello)
        ours.receive(await link.receive())
        shown = ("10.0.0.1", "10.0.0.2")
        mac = ours._mac(True, encode([*shown]))  # the member still has the key of the cluster
        await link.send(HANDSHAKE_CODEC.encode(CopyRefusal(mac, shown)))
        assert await link.ending() in {"no link", "lost"}
    await trio.sleep(0.2)  # the time that the leader would need to stop
    assert cluster.statuses()["n1"]["takes_writes"]
    return "closed"


# --- TLS


async def handshake_without_tls(cluster: Cluster) -> str:
    async with upgraded(cluster, None) as link:
        return await shake_hands(link, identity(cluster))


async def old_version_of_tls(cluster: Cluster) -> str:
    context = cluster.nodes.context_with(cluster.nodes.issue(cluster.nodes.take()))
    _use_old_tls(context)
    return await _tls_ending(cluster, context)


def _use_old_tls(context: ssl.SSLContext) -> None:
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2


async def unfinished_tls(cluster: Cluster) -> str:
    first = first_message()

    async def encrypted(context: ssl.SSLContext, *parts: bytes) -> None:
        began = trio.current_time()
        async with await connected(cluster, context) as stream:
            for part in parts:
                await stream.send_all(part)
            await read_to_end(stream)
        assert trio.current_time() - began >= HANDSHAKE_TIMEOUT_S - 0.1

    async with trio.open_nursery() as nursery:
        for parts in ((first[:1],), (first[:-1],), (first,), [bytes([byte]) for byte in first]):
            nursery.start_soon(timed_out, cluster, *parts)
        for context in (joining_context(), cluster.nodes.client_context(cluster.nodes.take())):
            nursery.start_soon(encrypted, context)
            nursery.start_soon(encrypted, context, UPGRADE)
    return TIMED_OUT


async def crowd_of_unfinished_tls(cluster: Cluster) -> str:
    first = first_message()

    async def act() -> None:
        port = cluster.node("n1").mesh_port
        async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
            with suppress(trio.BrokenResourceError):
                await stream.send_all(first)
            await read_to_end(stream)

    async with member(cluster) as early:
        async with trio.open_nursery() as nursery:
            for _ in range(CROWD):
                nursery.start_soon(act)
        assert early.is_open
    async with member(cluster) as late:
        assert late.is_open
    return "closed"


async def garbage_in_tls(cluster: Cluster) -> str:
    """tests/net/test_unauthenticated_connections.py checks that the node waits for no timeout."""
    first = first_message()

    async def plain(data: bytes) -> None:
        port = cluster.node("n1").mesh_port
        async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
            with suppress(trio.BrokenResourceError):
                await stream.send_all(data)
            await read_to_end(stream)

    async def encrypted(context: ssl.SSLContext, *, is_plain: bool) -> None:
        async with await connected(cluster, context) as stream:
            with suppress(OSError, trio.BrokenResourceError):
                if is_plain:  # write past the TLS library, into the same connection
                    with trio.socket.fromfd(stream.socket.fileno(), 2, 1) as below:
                        await below.send(b"\x00garbage" * 100)
                else:
                    await stream.send_all(b"\x00garbage" * 100)
            await read_to_end(stream)

    async with trio.open_nursery() as nursery:
        for data in (first + b"\x00" * 1_000, first * 2, first[:5] + b"\xff" * len(first)):
            nursery.start_soon(plain, data)
        for context in (joining_context(), cluster.nodes.client_context(cluster.nodes.take())):
            for is_plain in (False, True):
                nursery.start_soon(partial(encrypted, context, is_plain=is_plain))
    return "closed"


# --- servers that a node dials


async def trap_without_tls(cluster: Cluster) -> str:
    received: list[bytes] = []

    async def serve(stream: trio.SocketStream) -> None:
        received.append(await stream.receive_some())
        await stream.send_all(b"HTTP/1.1 101 Switching Protocols\r\n\r\n")
        received.append(await stream.receive_some())

    async with trap(cluster, serve):
        with trio.fail_after(ENDS_WITHIN_S):
            await until(lambda: len(received) >= 6)
    # The node answers with nothing, or with the alert (21) that ends a TLS handshake.
    assert {message[:1] for message in received} <= {TLS_FIRST_BYTE, b"\x15", b""}
    return "the node keeps dialling"


async def trap_with_an_invalid_certificate(cluster: Cluster) -> str:
    nodes, attempts = cluster.nodes, 0
    old = nodes.server_context(TRAP_NODE)
    _use_old_tls(old)
    bad = [
        link_server_context(*make(nodes, TRAP_NODE), nodes.authority.trusted)
        for make in (
            certificates.self_made,
            certificates.of_another_cluster,
            certificates.expired,
            certificates.not_valid_yet,
            certificates.truncated,
            certificates.with_a_hidden_key,
            certificates.with_a_name_that_is_no_text,
        )
    ]

    async def serve(stream: trio.SocketStream) -> None:
        nonlocal attempts
        attempts += 1
        async with TcpStream(stream) as encrypted:
            with suppress(TlsFailed):
                await encrypted.start_tls([old, *bad][attempts % 8], server_side=True)
                assert await encrypted.receive_some() == b"", "the node trusts the server"

    async with trap(cluster, serve):
        with trio.fail_after(2 * ENDS_WITHIN_S):
            await until(lambda: attempts > 8)
    return "the node keeps dialling"


async def trap_with_another_key(cluster: Cluster) -> str:
    present = cluster.node_ids["n1"]
    context = cluster.nodes.server_context(present)
    endings: list[str] = []

    async def serve(stream: trio.SocketStream) -> None:
        async with accepted(stream, context) as link:
            hello = fields_of(await link.receive())
            await link.send(encode([*hello[:5], present, *hello[6:]]))
            endings.append(await link.ending())

    async with trap(cluster, serve):
        with trio.fail_after(ENDS_WITHIN_S):
            await until(lambda: endings != [])
    return endings[0]


PLAYS: dict[str, Play] = {
    play.__name__: play
    for play in (
        certificate_of_an_unknown_authority,
        expired_certificate,
        certificate_that_is_not_valid_yet,
        truncated_certificate,
        certificate_of_an_unknown_node,
        certificate_with_another_key,
        strange_certificates,
        removed_member,
        copy_claim_of_a_removed_member,
        handshake_without_tls,
        old_version_of_tls,
        unfinished_tls,
        crowd_of_unfinished_tls,
        garbage_in_tls,
        trap_without_tls,
        trap_with_an_invalid_certificate,
        trap_with_another_key,
    )
}
SLOW = frozenset({"unfinished_tls", "removed_member"})
