"""The rules that decide which link to a peer stays."""

import math
from collections.abc import Awaitable, Callable

import pytest
import trio
import trio.testing

from kvp2p.core.ids import NodeId
from kvp2p.core.limits import PEERS_MAX
from kvp2p.net.members.handshake import Refusal, RemoteIdentity
from kvp2p.net.members.link import Link
from kvp2p.net.members.link_registry import LinkRegistry
from kvp2p.net.members.mesh_settings import MeshSettings
from tests.net.hosts import node_id
from tests.net.pipes import pipe_pair

B = node_id("b")
FIRST_RUN, SECOND_RUN = RemoteIdentity(B, b"run....1"), RemoteIdentity(B, b"run....2")


def link() -> Link:
    return Link(B, pipe_pair()[0], MeshSettings())


def in_mock_time(main: Callable[[], Awaitable[None]]) -> None:
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("is_dialled", [False, True])
async def test_first_link_to_a_peer_is_accepted(is_dialled: bool) -> None:
    await trio.lowlevel.checkpoint()
    assert LinkRegistry(5).objection(FIRST_RUN, math.inf, is_dialled) is None


@pytest.mark.parametrize("is_dialled", [False, True])
async def test_second_link_to_the_same_instance_is_refused(is_dialled: bool) -> None:
    await trio.lowlevel.checkpoint()
    registry = LinkRegistry(5)
    registry.add(FIRST_RUN, link(), is_dialled=True)
    assert registry.objection(FIRST_RUN, math.inf, is_dialled) is Refusal.ALREADY_LINKED


@pytest.mark.parametrize("is_dialled", [False, True])
async def test_link_to_a_restarted_peer_replaces_the_old_one_at_once(is_dialled: bool) -> None:
    await trio.lowlevel.checkpoint()
    registry = LinkRegistry(5)
    old = registry.add(FIRST_RUN, link(), is_dialled=True)
    assert registry.objection(SECOND_RUN, math.inf, is_dialled) is None
    new = registry.add(SECOND_RUN, link(), is_dialled)
    assert registry.get(B) is new
    assert new.previous is old
    assert old.link.reason == "the peer has restarted"
    registry.remove(old)  # the old link ends only now, and the new one stays
    assert registry.all() == [new]


async def test_link_that_opened_during_a_handshake_stays() -> None:
    await trio.lowlevel.checkpoint()
    registry = LinkRegistry(5)
    registry.add(SECOND_RUN, link(), is_dialled=False)
    assert registry.objection(FIRST_RUN, 0, is_dialled=False) is Refusal.ALREADY_LINKED


@pytest.mark.parametrize("is_dialled", [False, True])
async def test_ended_link_does_not_block_a_new_one(is_dialled: bool) -> None:
    await trio.lowlevel.checkpoint()
    registry = LinkRegistry(5)
    registry.add(FIRST_RUN, link(), is_dialled=True).link.close("test")
    assert registry.objection(FIRST_RUN, math.inf, is_dialled) is None


def test_peer_that_dials_again_after_the_timeout_replaces_its_link() -> None:
    async def main() -> None:
        registry = LinkRegistry(5)
        old = registry.add(FIRST_RUN, link(), is_dialled=False)
        await trio.sleep(4.9)
        assert registry.objection(FIRST_RUN, math.inf, is_dialled=False) is Refusal.ALREADY_LINKED
        await trio.sleep(0.2)
        assert registry.objection(FIRST_RUN, math.inf, is_dialled=False) is None
        # This node may dial a peer that is already linked, because it does not know which peer a
        # seed leads to. So the old link may still be in use, and it stays.
        assert registry.objection(FIRST_RUN, math.inf, is_dialled=True) is Refusal.ALREADY_LINKED
        registry.add(FIRST_RUN, link(), is_dialled=False)
        assert old.link.reason == "a newer link to the peer replaced it"

    in_mock_time(main)


async def test_number_of_links_is_limited_but_a_linked_peer_may_replace_its_link() -> None:
    await trio.lowlevel.checkpoint()
    registry = LinkRegistry(5)
    for number in range(PEERS_MAX - 1):
        registry.add(
            RemoteIdentity(NodeId(number.to_bytes(16, "big")), b"run....1"),
            link(),
            is_dialled=False,
        )
    assert not registry.is_full_for(B)
    registry.add(FIRST_RUN, link(), is_dialled=False)
    assert (
        registry.objection(RemoteIdentity(node_id("c"), b"run....1"), math.inf, is_dialled=False)
        is Refusal.TOO_MANY_LINKS
    )
    assert registry.objection(SECOND_RUN, math.inf, is_dialled=False) is None


def test_until_unlinked_returns_the_age_of_the_last_link() -> None:
    async def main() -> None:
        registry = LinkRegistry(5)
        assert await registry.until_unlinked(B) == 0.0
        session = registry.add(FIRST_RUN, link(), is_dialled=False)
        async with trio.open_nursery() as nursery:

            async def end() -> None:
                await trio.sleep(7)
                # a new link of another peer does not matter
                registry.add(RemoteIdentity(node_id("c"), b"run....1"), link(), is_dialled=False)
                await trio.sleep(5)
                registry.remove(session)

            nursery.start_soon(end)
            assert await registry.until_unlinked(B) == pytest.approx(12.0)

    in_mock_time(main)
