"""The targets of a mesh (the nodes that it dials), and the waiting time between two attempts.

Decides: how long to wait between two attempts.
Keeps true: a mesh has at most MEMBERS_MAX targets [I9]. Between two attempts to dial the same
target, at least half of `backoff_ms_min` passes.
In and out: no I/O. The caller passes the random generator.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from random import Random

import trio

from kvp2p.ids import NodeId
from kvp2p.limits import MEMBERS_MAX
from kvp2p.net.mesh_settings import MeshSettings


class Backoff:
    """Computes how long to wait between attempts to dial one target.

    The waiting time doubles from `backoff_ms_min` up to `backoff_ms_max`. Each time it is shortened
    at random, by a half at most. Otherwise all nodes that have lost the same peer would dial it at
    the same moment.
    """

    def __init__(self, settings: MeshSettings, random: Random) -> None:
        self._settings = settings
        self._random = random
        self._next_ms = settings.backoff_ms_min
        self._hurried_at = -math.inf

    def next_seconds(self) -> float:
        """Return the time to wait before the next attempt."""
        wait_ms = self._next_ms
        self._next_ms = min(2 * wait_ms, self._settings.backoff_ms_max)
        return wait_ms * self._random.uniform(0.5, 1.0) / 1_000

    def reset(self) -> None:
        """Start again with the shortest waiting time."""
        self._next_ms = self._settings.backoff_ms_min

    def hurry(self, now_seconds: float) -> None:
        """Reset the waiting time, but only once in `link_settled_ms`.

        So a node that closes every new link at once still waits longer and longer.
        """
        if now_seconds - self._hurried_at > self._settings.link_settled_ms / 1_000:
            self._hurried_at = now_seconds
            self.reset()


@dataclass(slots=True)
class Target:
    """A node that the mesh dials whenever no link to it is open.

    A target is a *seed* while only its URL is known. Its `node` is then None, until a handshake has
    told which node it is.
    """

    node: NodeId | None
    url: str
    backoff: Backoff
    # cancels the task that dials this target
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class Targets:
    """All targets, each stored under its node id, or under its URL if it is a seed."""

    def __init__(self) -> None:
        self._by_key: dict[NodeId | str, Target] = {}

    def all(self) -> list[Target]:
        """Return all targets."""
        return list(self._by_key.values())

    def get(self, node: NodeId) -> Target | None:
        """Return the target with this node id, if there is one."""
        return self._by_key.get(node)

    def add(self, target: Target) -> bool:
        """Add a target. Return False if it was not added.

        If the same node is a target already, only its URL is replaced. A seed is not added if its
        URL is known. There are at most MEMBERS_MAX targets.
        """
        present = self._by_key.get(target.url if target.node is None else target.node)
        if present is not None:
            if present.url != target.url:
                present.url = target.url
                present.backoff.reset()
            return False
        is_known_by_node = target.node is None and any(
            other.url == target.url for other in self._by_key.values()
        )
        if is_known_by_node or len(self._by_key) >= MEMBERS_MAX:
            return False
        self._by_key[target.url if target.node is None else target.node] = target
        return True

    def assign_node(self, target: Target, node: NodeId) -> bool:
        """Record which node has answered at the URL of a seed. If that node is a target already,
        drop the seed and return False.
        """
        self._by_key.pop(target.url, None)
        if node in self._by_key:
            return False
        target.node = node
        self._by_key[node] = target
        return True

    def remove(self, key: NodeId | str) -> Target | None:
        """Remove and return the target with this node id or seed URL, if there is one."""
        return self._by_key.pop(key, None)
