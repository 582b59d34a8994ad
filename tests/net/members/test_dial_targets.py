"""The waits between dials, and the targets that a node dials."""

from random import Random
from typing import Any

import pytest

from kvp2p.core.errors import ConfigError
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import ROSTER_ROWS_MAX
from kvp2p.net.members.dialling import Backoff, DialTarget, Targets
from kvp2p.net.members.mesh_settings import MeshSettings
from tests.net.hosts import Node, running, until

SETTINGS = MeshSettings()
A, B = NodeId(b"a" * 16), NodeId(b"b" * 16)


class Uniform(Random):
    """A random generator that always returns the same relative point of a range."""

    def __init__(self, point: float) -> None:
        super().__init__(0)
        self.point = point

    def uniform(self, a: float, b: float) -> float:
        return a + (b - a) * self.point


def target(node: NodeId | None, url: str) -> DialTarget:
    return DialTarget(node, url, Backoff(SETTINGS, Random(1)))


def test_waits_double_up_to_the_maximum_and_restart_after_a_reset() -> None:
    backoff = Backoff(SETTINGS, Uniform(1.0))
    assert [backoff.next_seconds() for _ in range(8)] == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0]
    backoff.reset()
    assert backoff.next_seconds() == 0.1


def test_waits_are_shortened_at_random_by_up_to_a_half() -> None:
    assert Backoff(SETTINGS, Uniform(0.0)).next_seconds() == 0.05
    drawn = {Backoff(SETTINGS, Random(seed)).next_seconds() for seed in range(20)}
    assert len(drawn) == 20
    assert all(0.05 <= wait <= 0.1 for wait in drawn)


def test_new_url_replaces_the_old_url_of_a_target() -> None:
    targets = Targets()
    first = target(A, "ws://a:1")
    assert targets.add(first)
    first.backoff.next_seconds()
    assert not targets.add(target(A, "ws://a:1"))
    assert not targets.add(target(A, "ws://a:2"))
    assert [known.url for known in targets.all()] == ["ws://a:2"]
    assert first.backoff.next_seconds() <= 0.1  # a new address starts again with the shortest wait


def test_seed_with_the_url_of_a_known_target_is_not_added() -> None:
    targets = Targets()
    assert targets.add(target(A, "ws://a:1"))
    assert not targets.add(target(None, "ws://a:1"))
    assert targets.add(target(None, "ws://b:1"))
    assert not targets.add(target(None, "ws://b:1"))


def test_seed_becomes_the_target_of_its_node_unless_that_has_one() -> None:
    targets = Targets()
    seed, other = target(None, "ws://a:1"), target(None, "ws://a:2")
    assert targets.add(seed)
    assert targets.add(other)
    assert targets.assign_node(seed, A)
    assert not targets.assign_node(other, A)
    assert targets.all() == [seed]
    assert seed.node == A
    assert targets.remove(A) is seed
    assert targets.remove(A) is None


def test_number_of_targets_is_limited() -> None:
    targets = Targets()
    added = [
        targets.add(target(NodeId(bytes(14) + at.to_bytes(2, "big")), "ws://a:1"))
        for at in range(ROSTER_ROWS_MAX + 1)
    ]
    assert added == [True] * ROSTER_ROWS_MAX + [False]
    first = targets.all()[0]
    assert not targets.add(target(first.node, "ws://b:1"))
    assert first.url == "ws://b:1", "a node that has moved is still dialled"


@pytest.mark.parametrize(
    "wrong",
    [
        {"ping_interval_ms": 0},
        {"ping_interval_ms": "1"},
        {"ping_interval_ms": 3_000},
        {"handshake_timeout_ms": 3_600_001},
        {"backoff_ms_min": 6_000},
        {"dial_from": "localhost"},
        {"dial_from": "10.0.0.1:80"},
        {"dial_from": "0.0.0.0"},
        {"dial_from": "::"},
        {"dial_from": "224.0.0.1"},
    ],
)
def test_invalid_settings_are_rejected(wrong: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=next(iter(wrong))):
        MeshSettings(**wrong)


def test_backoff_is_hurried_only_once_until_a_link_has_settled() -> None:
    backoff = Backoff(MeshSettings(), Random(1))
    waits = []
    for now_seconds in (0, 9, 11):
        for _ in range(9):
            backoff.next_seconds()
        backoff.hurry(now_seconds)
        waits.append(backoff.next_seconds())
    assert [wait <= 0.1 for wait in waits] == [True, False, True]


async def test_peer_that_was_long_unreachable_is_dialled_soon_after_a_disconnect() -> None:
    a, b = Node("a", settings=MeshSettings()), Node("b", settings=MeshSettings())
    async with running(a, b):
        a.mesh.connect(b.id, b.url)
        await until(lambda: a.host.ups == 1)
        (target,) = a.mesh._dialler.targets.all()
        for _ in range(9):
            target.backoff.next_seconds()  # as if many dials had failed
        a.mesh.disconnect(b.id, "this node is changing its epoch")
        await until(lambda: a.host.ups == 2)
        assert target.backoff.next_seconds() < 1
