"""Runs the rows of `certificate_table.py` about joining against a node.

Each function runs one row, checks its effects, and returns the answer that the new machine gets.
"""

import os
import time
from functools import wraps

import trio

from kvp2p.core.data.admission import JoinTerms, admitted_key, join_token_creation
from kvp2p.core.data.edges import EdgeTerms
from kvp2p.core.data.messages import Pull
from kvp2p.core.data.operations import Delete
from kvp2p.core.data.row import row_expires_at
from kvp2p.core.data.system_rows import removed_key
from kvp2p.core.errors import ConfigError
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, NodeId
from kvp2p.core.wire.cbor import encode
from kvp2p.core.wire.mesh_codec import encode_message, pack
from kvp2p.net.join_messages import SECRET_BYTES, AskAuthority, JoinAsEdge, JoinAsMember, Welcome
from kvp2p.net.joining import JoinToken, _join, fingerprint_of
from kvp2p.net.members.handshake import PROTOCOL
from kvp2p.net.tls.authority import create_private_key, public_key_of
from kvp2p.net.tls.contexts import joining_context
from kvp2p.version import CLUSTER_VERSIONS
from tests.system.bad_input.by_hand import identity, shake_hands, upgraded
from tests.system.bad_input.cluster import EXPIRING_KEY, EXPIRING_SECRET, Cluster, write
from tests.system.bad_input.mesh_plays import Play, one_of

_ASK, _JOIN, _JOIN_EDGE = (
    kind.__struct_config__.tag for kind in (AskAuthority, JoinAsMember, JoinAsEdge)
)

MACHINES = 10


def _token(cluster: Cluster, secret: bytes) -> JoinToken:
    address = f"127.0.0.1:{cluster.node('n1').mesh_port}"
    return JoinToken(address, fingerprint_of(cluster.nodes.authority.certificate), secret)


async def _new_token(cluster: Cluster) -> JoinToken:
    secret = os.urandom(SECRET_BYTES)
    await write(cluster, [join_token_creation(secret)])
    return _token(cluster, secret)


async def _answer(token: JoinToken, node: NodeId | None = None) -> str:
    """Join as a new machine. Return "joined", or why that is not possible."""
    public_key = public_key_of(create_private_key())
    try:
        joined = await _join(token, node or NodeId(os.urandom(16)), public_key)
    except ConfigError as error:
        return str(error)
    assert isinstance(joined, Welcome)
    return "joined"


def _with_room(play: Play) -> Play:
    """Remove the hand-made members during a play, because they fill the cluster."""

    @wraps(play)
    async def with_room(cluster: Cluster) -> str:
        removals = [
            removal
            for removal in cluster.nodes.removals()
            if removal.key != removed_key(cluster.removed)
        ]
        await write(cluster, removals)
        ending = await play(cluster)
        await write(cluster, [Delete(put.namespace, put.key) for put in removals])
        return ending

    return with_room


async def one_member_too_many(cluster: Cluster) -> str:
    token = await _new_token(cluster)
    return one_of({await _answer(token), await _answer(token)})


@_with_room
async def token_used_twice(cluster: Cluster) -> str:
    token = await _new_token(cluster)
    assert await _answer(token) == "joined"
    return await _answer(token)


@_with_room
async def token_used_by_many_at_once(cluster: Cluster) -> str:
    token = await _new_token(cluster)
    answers = []

    async def act() -> None:
        answers.append(await _answer(token))

    async with trio.open_nursery() as nursery:
        for _ in range(MACHINES):
            nursery.start_soon(act)
    assert len(answers) == MACHINES
    assert answers.count("joined") == 1
    assert len(set(answers)) == 2, answers
    return "one of them joins"


async def expired_token(cluster: Cluster) -> str:
    row = cluster.row("n1", SYSTEM_NAMESPACE, EXPIRING_KEY)
    assert row is not None, "the token is still stored"
    await trio.sleep(max(0, row_expires_at(row) + 1 - time.time()))
    return await _answer(_token(cluster, EXPIRING_SECRET))


async def member_with_a_token_for_edges(cluster: Cluster) -> str:
    secret = os.urandom(SECRET_BYTES)
    await write(cluster, [join_token_creation(secret, JoinTerms(edge=EdgeTerms("shop")))])
    return await _answer(_token(cluster, secret))


async def damaged_token(cluster: Cluster) -> str:
    return await _answer(_token(cluster, bytes(SECRET_BYTES)))


async def token_of_another_cluster(cluster: Cluster) -> str:
    return await _answer(_token(cluster, bytes(SECRET_BYTES))._replace(fingerprint=bytes(32)))


@_with_room
async def join_as_another_member(cluster: Cluster) -> str:
    token = await _new_token(cluster)
    node = cluster.node_ids["n2"]
    before = cluster.row("n1", SYSTEM_NAMESPACE, admitted_key(node))
    ending = await _answer(token, node)
    assert before is not None
    assert cluster.row("n1", SYSTEM_NAMESPACE, admitted_key(node)) == before
    assert await _answer(token) == "joined", "the refused request has used up the token"
    return ending


async def invalid_join_requests(cluster: Cluster) -> str:
    ask = encode([_ASK, PROTOCOL, False, *CLUSTER_VERSIONS])
    secret = bytes(SECRET_BYTES)
    node = bytes(16)
    key = b"key"
    endings = set()
    for messages in (
        (b"",),
        (b"garbage",),
        (bytes(513),),
        (ask[:-1],),
        (encode([_ASK, "other", False, *CLUSTER_VERSIONS]),),
        (encode([_ASK, PROTOCOL]),),
        (encode([_JOIN, secret, node, key]),),
        (ask, ask),
        (ask, b"garbage"),
        (ask, encode([_JOIN, secret[1:], node, key])),
        (ask, encode([_JOIN, secret, node[1:], key])),
        (ask, encode([_JOIN, secret, node, b""])),
        (ask, encode([_JOIN, secret, node, bytes(257)])),
        (ask, encode([_JOIN, secret, node, "text"])),
        (ask, encode([_JOIN, secret, node])),
        (ask, encode([_JOIN_EDGE, secret, "a/b", "", bytes(32)])),
        (ask, encode([_JOIN_EDGE, secret, "a", "b\n", bytes(32)])),
        (ask, encode([_JOIN_EDGE, secret, "a", "", key])),
    ):
        async with upgraded(cluster, joining_context()) as link:
            for message in messages:
                await link.send(message)
            endings.add(await link.ending())
    return one_of(endings)


async def link_without_a_certificate(cluster: Cluster) -> str:
    async with upgraded(cluster, joining_context()) as link:
        refused = await shake_hands(link, identity(cluster))
    async with upgraded(cluster, joining_context()) as link:
        await link.send(pack([encode_message(Pull(VERSION_ZERO, 1))]))
        return one_of({refused, await link.ending()})


PLAYS: dict[str, Play] = {
    play.__name__: play
    for play in (
        one_member_too_many,
        token_used_twice,
        token_used_by_many_at_once,
        expired_token,
        damaged_token,
        member_with_a_token_for_edges,
        token_of_another_cluster,
        join_as_another_member,
        invalid_join_requests,
        link_without_a_certificate,
    )
}
CHANGING = frozenset(
    {
        "one_member_too_many",
        "token_used_twice",
        "token_used_by_many_at_once",
        "join_as_another_member",
        "member_with_a_token_for_edges",
    }
)
