"""Joining a cluster with a join token: the conversation on the mesh port."""

import re
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from unittest.mock import patch

import pytest
import trio
from trio.testing import MockClock

from kvp2p.core.errors import ConfigError, JoinIncomplete, JoinRefused, LinkClosed, RequestError
from kvp2p.core.wire import cbor
from kvp2p.net import joining
from kvp2p.net.edges.tunnels import Tunnels
from kvp2p.net.join_messages import JOIN_CODEC, AskAuthority, AuthorityAnswer, JoinRefusal, Welcome
from kvp2p.net.joining import (
    JoinToken,
    JoinWait,
    _answer,
    _connect,
    _join,
    _join_as_edge,
    _version_problem,
    fingerprint_of,
    parse_join_token,
)
from kvp2p.net.link_security import EdgeRequest
from kvp2p.net.members.handshake import PROTOCOL
from kvp2p.net.members.mesh import Mesh
from kvp2p.net.members.mesh_settings import MeshSettings
from kvp2p.net.tls.authority import create_authority
from kvp2p.version import CLUSTER_VERSIONS, EDGE_PROTOCOLS
from tests.net.hosts import CLUSTER, DATA_URL, KEY, RecordingHost, node_id
from tests.net.sample_joins import ENROLMENT, SECRET, WELCOME, Security
from tests.net.tls import connections
from tests.net.tls.connections import AUTHORITY

EDGE = EdgeRequest("till-1", b"p" * 32, replaces=True)


@asynccontextmanager
async def member(
    security: Security, settings: MeshSettings | None = None
) -> AsyncIterator[JoinToken]:
    """Run a mesh, and yield a token for it."""
    mesh = Mesh(
        cluster=CLUSTER,
        node=node_id("a"),
        key=KEY,
        host=RecordingHost(),
        data_url=DATA_URL,
        security=security,
        settings=settings or MeshSettings(),
    )
    async with trio.open_nursery() as nursery:
        port = await nursery.start(mesh.run, "127.0.0.1", 0)
        yield JoinToken(f"127.0.0.1:{port}", fingerprint_of(AUTHORITY.certificate), SECRET)
        nursery.cancel_scope.cancel()


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(joining, "_PAUSE_SECONDS_MAX", 0.01)


async def test_new_node_learns_what_it_needs_and_a_token_works_once() -> None:
    security = Security()
    async with member(security) as token:
        assert await _join(token, node_id("b"), b"key of b") == WELCOME
        assert security.admitted == {node_id("b"): b"key of b"}
        with pytest.raises(JoinRefused, match="cluster refuses: the join token was used already"):
            await _join(token, node_id("c"), b"key of c")


async def test_edge_asks_again_while_the_member_is_busy_or_the_answer_is_lost() -> None:
    security = Security()
    security.failures = [LinkClosed("lost"), RequestError("unavailable", "busy")]
    async with member(security) as token:
        assert (await _join_as_edge(token, EDGE)).enrolment == ENROLMENT
        assert security.edges == [EDGE] * 3
        security.failures = [RequestError("unauthorized", "it is revoked")]
        with pytest.raises(JoinRefused, match="the cluster refuses: it is revoked"):
            await _join_as_edge(token, EDGE)


@pytest.mark.parametrize("failure", [LinkClosed("lost"), RequestError("outcome_unknown", "late")])
async def test_member_does_not_repeat_a_request_with_an_unknown_outcome(failure: Exception) -> None:
    security = Security()
    security.failures = [failure] * 2
    async with member(security) as token:
        with pytest.raises(JoinIncomplete, match="used already, create a new one"):
            await _join(token, node_id("b"), b"key")
        with pytest.raises(JoinIncomplete, match="then taken, add --replace"):
            await _join_as_edge(token, EDGE, None, JoinWait(0))


async def test_new_member_waits_for_a_member_that_is_still_starting() -> None:
    security, lines = Security(), list[str]()
    security.failures = [RequestError("unavailable", "no leader")]
    failures = [LinkClosed("unknown host"), LinkClosed("reset")]

    async def connect(nursery: trio.Nursery, token: JoinToken, _via: None) -> object:
        if failures:
            raise failures.pop(0)
        return await _connect(nursery, token)

    async with member(security) as token:
        with patch.object(joining, "_connect", connect):
            assert await _join(token, node_id("b"), b"key", JoinWait(None, lines.append)) == WELCOME
    assert lines == [f"cannot join through {token.address}: unknown host. Waiting up to 30 s."]


async def test_edge_joins_through_a_relay_when_it_cannot_reach_the_address_of_its_token() -> None:
    security = Security()
    async with member(security) as token, trio.open_nursery() as nursery:
        tunnels = Tunnels(lambda: [(f"wss://{token.address}", False)], None)

        async def relay(stream: trio.SocketStream) -> None:
            with suppress(LinkClosed):
                await tunnels.serve(stream, await tunnels.read_request(stream), "")

        (listener,) = await nursery.start(partial(trio.serve_tcp, relay, 0, host="127.0.0.1"))
        via = f"127.0.0.1:{listener.socket.getsockname()[1]}"
        unreachable = token._replace(address="127.0.0.1:1")
        with pytest.raises(ConfigError, match="connection refused"):
            await _join_as_edge(unreachable, EDGE, None, JoinWait(0))
        assert (await _join_as_edge(unreachable, EDGE, via)).enrolment == ENROLMENT
        # A relay can lead to another cluster, but that gets no secret.
        with pytest.raises(JoinRefused, match="Nothing was sent"):
            await _join_as_edge(unreachable._replace(fingerprint=bytes(32)), EDGE, via)
        nursery.cancel_scope.cancel()
    assert security.edges == [EDGE]


async def test_slow_leader_may_take_longer_than_a_handshake() -> None:
    """The token is used up then, so the new node must get its answer."""
    security = Security()
    security.takes_seconds = 0.5
    async with member(security, MeshSettings(handshake_timeout_ms=200)) as token:
        assert await _join(token, node_id("b"), b"key of b") == WELCOME


def test_refusal_before_the_proof_of_the_cluster_is_shown_as_a_claim() -> None:
    with pytest.raises(JoinRefused, match="has not proved who it is, and says 'send the token'"):
        joining._answer(JOIN_CODEC.encode(JoinRefusal("send the token")), AuthorityAnswer)


async def test_refusal_cannot_change_the_terminal_of_the_operator() -> None:
    security = Security()
    security.refusal = "red: \x1b[31m"
    async with member(security) as token:
        with pytest.raises(ConfigError, match=r"cluster refuses: red: \[31m$"):
            await _join(token._replace(secret=bytes(32)), node_id("b"), b"key of b")


async def test_secret_is_not_sent_to_another_cluster() -> None:
    other = create_authority(connections.CLUSTER, connections.KEY, time.time())
    security = Security(other, shown=other)
    async with member(security) as token:
        with pytest.raises(JoinRefused, match="belongs to another cluster than the join token"):
            await _join(token, node_id("b"), b"key")
    assert security.asked == 0


async def test_secret_is_not_sent_to_somebody_who_only_shows_the_right_authority() -> None:
    """Anyone can show the authority's certificate. Only the cluster can issue others with it."""
    other = create_authority(connections.CLUSTER, connections.KEY, time.time())
    security = Security(other, shown=AUTHORITY)
    async with member(security) as token:
        with pytest.raises(JoinRefused, match="an attacker on the network poses as the cluster"):
            await _join(token, node_id("b"), b"key")
    assert security.asked == 0


async def test_member_that_is_too_old_learns_both_versions_but_an_edge_joins() -> None:
    security = Security()
    security.cluster_version = 99
    async with member(security) as token:
        both = f"refuses: .* cluster version {CLUSTER_VERSIONS}, and the cluster 99. Install"
        with pytest.raises(JoinRefused, match=both):
            await _join(token, node_id("b"), b"key")
        assert security.asked == 0
        await _join_as_edge(token._replace(is_for_edges=True), EdgeRequest("till", b"k" * 32))
    assert len(security.edges) == 1


@pytest.mark.parametrize(
    ("ask", "is_finalized", "problem"),
    [
        (AskAuthority(PROTOCOL, False, 1, 3), True, "^$"),
        (AskAuthority(PROTOCOL, False, 3, 4), False, "^$"),
        (AskAuthority(PROTOCOL, True, 1, 3), False, "^$"),
        (AskAuthority(PROTOCOL, False, 1, 3), False, "not finalized.* Install that release"),
        (AskAuthority(PROTOCOL, False, 1, 2), True, "cluster version 1 to 2, .* Install the rel"),
        (AskAuthority(PROTOCOL, True, 1, 2), True, "edge protocol 1 to 2, .* Install the release"),
    ],
)
def test_only_the_release_before_may_join_and_a_member_of_it_needs_a_finalized_cluster(
    ask: AskAuthority, is_finalized: bool, problem: str
) -> None:
    security = Security()
    security.cluster_version, security.is_finalized = 3, is_finalized
    assert re.search(problem, _version_problem(ask, security))


async def test_edge_of_a_much_later_release_learns_both_protocols() -> None:
    """Its first message has a further field, and its request has an unknown form."""
    security = Security()
    async with member(security) as token, trio.open_nursery() as nursery:
        transport = await _connect(nursery, token)
        ask = JOIN_CODEC.to_array(AskAuthority(PROTOCOL, True, 98, 99))
        await transport.send(cbor.encode([*ask, "more"]))
        _answer(await transport.receive(), AuthorityAnswer)
        await transport.send(b"unknown")
        with pytest.raises(ConfigError, match=f"l 98 to 99, and the cluster {EDGE_PROTOCOLS}. "):
            _answer(await transport.receive(), Welcome)
        await transport.close()
        nursery.cancel_scope.cancel()
    assert security.asked == 0


def test_join_without_an_answer_ends_after_its_wait_and_has_not_used_the_token() -> None:
    async def hang(*_: object) -> None:
        await trio.sleep_forever()

    token, clock = JoinToken("n1:1", bytes(32), SECRET), MockClock(autojump_threshold=0)
    error = r"n1:1: no answer .* Waited 30 s\. The token was not used"
    with patch.object(joining, "_connect", hang), pytest.raises(JoinRefused, match=error):
        trio.run(_join, token, node_id("b"), b"key", clock=clock)


@pytest.mark.parametrize("address", ["10.0.0.1:8789", "[::1]:1", "n1.example:443"])
def test_token_survives_as_text(address: str) -> None:
    token = JoinToken(address, bytes(range(32)), bytes(range(200, 232)))
    assert parse_join_token(token.text) == token
    assert parse_join_token(f" {token.text}\n") == token
    assert not token.text.startswith("-")
    for_edges = token._replace(is_for_edges=True)
    assert parse_join_token(for_edges.text) == for_edges


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("ws://10.0.0.1:8789", "is only an address"),
        ("wss://10.0.0.1:8789/", "is only an address"),
        ("", "the join token is damaged"),
        ("10.0.0.1:8789", "the join token is damaged"),
        (f"10.0.0.1:8789/{'a' * 43}", "the join token is damaged"),
        (f"10.0.0.1:8789/{'a' * 43}/{'a' * 42}", "the join token is damaged"),
        (f"10.0.0.1:8789/{'a' * 43}/{'é' * 43}", "the join token is damaged"),
        (f"10.0.0.1:8789/{'a' * 43}/other/{'a' * 43}", "the join token is damaged"),
        (f"10.0.0.1/{'a' * 43}/{'a' * 43}", "the join token is damaged"),
        (f"0.0.0.0:1/{'a' * 43}/{'a' * 43}", "no node can connect to 0.0.0.0"),
    ],
)
def test_damaged_token_is_refused_before_anything_is_sent(text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        parse_join_token(text)
