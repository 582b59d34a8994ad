"""The storms: hostile traffic of members, machines without a certificate, and clients. Members have
the key of the cluster. Clients have a token or none.

A storm is a function that attacks a running cluster until it is cancelled.
"""

import itertools
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from random import Random
from typing import Final

import trio
from msgspec import structs
from trio_websocket import ConnectionClosed

from kvp2p.core.data.messages import (
    Append,
    ChunkMissing,
    ChunkPart,
    ChunkPull,
    Digest,
    Forward,
    Pull,
    PullEnd,
    PullResult,
    RequestVote,
)
from kvp2p.core.data.operations import Put
from kvp2p.core.data.row import ChunkId, ChunkList, encode_chunk_list
from kvp2p.core.errors import LinkClosed
from kvp2p.core.ids import VERSION_ZERO, NodeId, moved_version
from kvp2p.core.wire.mesh_codec import encode_message, pack
from kvp2p.net.join_messages import JOIN_CODEC, SECRET_BYTES, AskAuthority, JoinAsMember
from kvp2p.net.members.handshake import PROTOCOL
from kvp2p.net.tls.contexts import joining_context
from kvp2p.version import CLUSTER_VERSIONS
from tests.fuzz.http_target import seeds
from tests.fuzz.mutation import mutate
from tests.system.bad_input.by_hand import (
    UPGRADE,
    Member,
    dialled,
    first_message,
    identity,
    member,
    reset,
    shake_hands,
    upgraded,
)
from tests.system.bad_input.cluster import LINK_TIMEOUT_S, WORDS, Cluster
from tests.system.bad_input.mesh_plays import made_entry
from tests.system.bad_input.rows import request

Storm = Callable[[Cluster], Awaitable[None]]
# How long a client waits before it attacks again. Without this pause, a client whose connection was
# closed would open the next one at once. So most storms would also be floods of new connections.
_PAUSE_S: Final = 0.01


async def _repeat(act: Callable[[], Awaitable[None]], clients: int = 1) -> None:
    """Run an attack as `clients` clients at the same time, until cancelled. When the attack of a
    client ends or its connection is closed, the client begins again.
    """

    async def attack() -> None:
        while True:
            try:
                await act()
            except* (
                ConnectionClosed,
                LinkClosed,
                OSError,
                trio.BrokenResourceError,
                trio.ClosedResourceError,
                trio.TooSlowError,
            ):
                pass
            except* AssertionError:
                pass  # the handshake was refused
            await trio.sleep(_PAUSE_S)

    async with trio.open_nursery() as nursery:
        for _ in range(clients):
            nursery.start_soon(attack)


# --- members


def _as_member(act: Callable[[Member, Digest], Awaitable[None]], members: int = 1) -> Storm:
    """Make a storm in which each member opens a link and runs `act` on it."""

    async def storm(cluster: Cluster) -> None:
        async def link() -> None:
            async with member(cluster) as bad:
                await act(bad, await bad.greets())

        await _repeat(link, members)

    return storm


async def _flood(bad: Member, digest: Digest) -> None:
    """Send made-up entries as fast as the link accepts them."""
    while True:
        await bad.say(*[made_entry(digest.position)] * 50)
        bad.heard.clear()


async def _disagree(bad: Member, digest: Digest) -> None:
    """Send the node's own digest with a wrong state hash, and digests that are behind it. Answer
    each pull without an entry.
    """
    own = structs.replace(digest, serves=False)
    behind = structs.replace(own, position=moved_version(own.position, -1))
    false_digests = [structs.replace(own, state_hash=bytes(16)), behind]
    while True:
        await bad.say(*false_digests * 10)
        asked = [message for message in bad.heard if isinstance(message, Pull)]
        bad.heard.clear()
        await bad.say(*[PullEnd(pull.after, PullResult.SERVED) for pull in asked], false_digests[0])


async def _forge(bad: Member, digest: Digest) -> None:
    """Send the leader made-up entries of its own term, and ask it for pre-votes."""
    entry = made_entry(digest.position, 600_000 << 16)
    append = Append(digest.term, 1, entry.position, entry)
    question = RequestVote(digest.term + 1, entry.position, is_pre_vote=True)
    while True:
        await bad.say(*[question] * 10, *[append] * 10)
        bad.heard.clear()


async def _abuse_chunks(bad: Member, digest: Digest) -> None:
    """Forward writes whose chunks never arrive, send chunks that no node has requested, and answer
    requests for chunks with wrong ones.
    """
    for number in itertools.count():
        ids = tuple(
            ChunkId(number.to_bytes(16, "big") + index.to_bytes(16, "big")) for index in range(10)
        )
        body = encode_chunk_list(ChunkList(10 * 256, 256, ids))
        deadline_ns = time.monotonic_ns() + 5_000_000_000
        write = Forward(
            number, digest.term, deadline_ns, (Put(WORDS, b"storm", body, is_chunked=True),)
        )
        asked = [message.chunk for message in bad.heard if isinstance(message, ChunkPull)]
        bad.heard.clear()
        wrong = [
            ChunkPart(chunk, 0, 60_000, b"x" * 60_000) if number % 2 else ChunkMissing(chunk)
            for chunk in asked[:3]
        ]
        await bad.say(write, *wrong, ChunkPart(ids[0], 0, 9, b"unwanted!"))


async def _never_read(cluster: Cluster) -> None:
    """Pull the whole log again and again, and read no answer."""

    async def link() -> None:
        who = identity(cluster)
        async with dialled(cluster, who) as link:
            assert await shake_hands(link, who) == ""
            await link.send(pack([encode_message(Digest(bootstrapped=False))]))
            question = pack([encode_message(Pull(VERSION_ZERO, 1 << 20))])
            for _ in range(9):
                await link.send(question)
            await trio.sleep_forever()

    async def for_a_while() -> None:
        with trio.move_on_after(2 * LINK_TIMEOUT_S):  # normally the node closes the link earlier
            await link()

    await _repeat(for_a_while, 8)


async def _reconnect(cluster: Cluster) -> None:
    """Open links, each with a new identity, and reset them after the handshake. At the same time,
    open connections, and reset them when only a part of the upgrade request has been sent.
    """

    async def link() -> None:
        who = identity(cluster)
        async with dialled(cluster, who) as link:
            await shake_hands(link, who)
            reset(link.stream)

    async def half() -> None:
        async with await trio.open_tcp_stream("127.0.0.1", cluster.node("n1").mesh_port) as stream:
            await stream.send_all(UPGRADE[:60])
            reset(stream)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(_repeat, link, 8)
        nursery.start_soon(_repeat, half, 8)


# --- machines without a certificate


async def _stop_in_tls(cluster: Cluster) -> None:
    """Begin TLS handshakes on the mesh port and the data port, and never end them."""
    first = first_message()

    async def act(port: int) -> None:
        async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
            await stream.send_all(first)
            while await stream.receive_some():
                pass

    async with trio.open_nursery() as nursery:
        nursery.start_soon(_repeat, partial(act, cluster.node("n1").mesh_port), 100)
        nursery.start_soon(_repeat, partial(act, cluster.node("n2").data_port), 100)


async def _guess_tokens(cluster: Cluster) -> None:
    """Try to join with random join tokens."""
    context = joining_context()
    ask = JOIN_CODEC.encode(AskAuthority(PROTOCOL, False, *CLUSTER_VERSIONS))

    async def act() -> None:
        async with upgraded(cluster, context) as link:
            await link.send(ask)
            await link.send(
                JOIN_CODEC.encode(
                    JoinAsMember(os.urandom(SECRET_BYTES), NodeId(os.urandom(16)), b"key")
                )
            )
            await link.receive()
            await link.receive()

    await _repeat(act, 20)


# --- clients of the data port


@asynccontextmanager
async def _connection(cluster: Cluster) -> AsyncIterator[trio.SocketStream]:
    async with await trio.open_tcp_stream("127.0.0.1", cluster.node("n2").data_port) as stream:
        yield stream


async def _smuggle(cluster: Cluster) -> None:
    """Send requests that two HTTP parsers may read differently, with random changes."""
    random = Random(1)
    shapes = seeds()
    token = cluster.words["admin"]

    async def act() -> None:
        async with _connection(cluster) as stream:
            for _ in range(4):
                await stream.send_all(mutate(random, shapes)[1:].replace(b"admin-token", token))
            await stream.send_eof()
            while await stream.receive_some():
                pass

    await _repeat(act, 16)


async def _drip(cluster: Cluster) -> None:
    """Send requests a few bytes at a time, over many connections."""
    message = cluster.spell(request("PUT", "/v1/words/storm", b"x" * 1_000))

    async def act() -> None:
        async with _connection(cluster) as stream:
            for at in range(0, len(message), 3):
                await stream.send_all(message[at : at + 3])
                await trio.sleep(0.1)

    await _repeat(act, 200)


async def _leave_answers(cluster: Cluster) -> None:
    """Send requests without end, and read no answer."""
    asked = cluster.spell(request("GET", "/v1/words?limit=1000")) * 100

    async def act() -> None:
        async with _connection(cluster) as stream:
            while True:
                await stream.send_all(asked)

    await _repeat(act, 50)


async def _crowd(cluster: Cluster) -> None:
    """Open connections, send half a request, and reset them."""

    async def act() -> None:
        async with _connection(cluster) as stream:
            await stream.send_all(b"GET /v1/wor")
            await trio.sleep(0.2)
            reset(stream)

    await _repeat(act, 300)


MEMBER_STORMS: Final[dict[str, Storm]] = {
    "a flood of entries": _as_member(_flood, 2),
    "digests that never agree": _as_member(_disagree, 4),
    "forged positions of the leader": _as_member(_forge, 4),
    "abuse of chunks": _as_member(_abuse_chunks, 4),
    "members that never read": _never_read,
    "links that come and go": _reconnect,
}
STRANGER_STORMS: Final[dict[str, Storm]] = {
    "TLS handshakes that never end": _stop_in_tls,
    "random join tokens": _guess_tokens,
}
CLIENT_STORMS: Final[dict[str, Storm]] = {
    "shapes of request smuggling": _smuggle,
    "slow senders": _drip,
    "clients that never read": _leave_answers,
    "crowds of connections": _crowd,
}
