"""Random plays on the model of purging: late, lost, repeated and reordered messages, cut links,
abandoned snapshots and forced leaders.

The seed decides everything that happens in a play. Each play draws a weight for every action, so
some plays have hardly any snapshots, and others have hardly anything else.
"""

from __future__ import annotations

import pytest

from kvp2p.core.data.operations import Delete, Operation, Put
from kvp2p.core.transaction import serve as serving
from kvp2p.ids import SYSTEM_NAMESPACE
from kvp2p.sim.planted_bugs.store_rules import StoreRules
from tests.core.harness import node_id
from tests.core.purge_model import KEYS, NAMES, Model, Node

PAIRS = (("a", "b"), ("a", "c"), ("b", "c"))
PART_BYTES = 400  # a part of a snapshot then has only one or two rows
WEIGHTS: dict[str, tuple[float, ...]] = {  # each play draws one of these weights for each action
    "write": (10, 20),
    "arrive": (5, 20),
    "hear": (5, 10),
    "exchange": (6, 16),
    "ask": (3, 10),
    "snapshot": (2, 10, 30),
    "run schedules": (10, 20),
    "force_leader": (0, 2, 5),
    "restart": (0, 2),
}


class Play(Model):
    """One random play. Every step checks the stores that it has changed."""

    def __init__(self, seed: int, rules: StoreRules | None = None) -> None:
        super().__init__(seed, rules)
        self.weights = {act: self.random.choice(weights) for act, weights in WEIGHTS.items()}

    def play(self, steps: int) -> None:
        """Do random steps. Then connect all nodes, and check that their stores become equal."""
        if self.voters == "a":
            self.cut_off_replicas()
        for _ in range(steps):
            self.step()
        self.heal()

    def cut_off_replicas(self) -> None:
        """Cut off the replicas b and c, b for longer than c, while the leader purges."""
        weights = self.weights
        for cut, acts in (
            ((), ("write", "exchange", "arrive")),
            ((("a", "b"), ("b", "c")), ("write", "exchange", "arrive")),
            ((("a", "b"), ("a", "c")), ("write", "write", "run schedules")),
        ):
            self.weights = dict.fromkeys(acts, 1.0)
            for _ in range(15):
                self.cut = cut
                self.step()
        self.weights, self.cut = weights, (("a", "b"),)

    def step(self) -> None:
        random = self.random
        node, other = self.pair()
        self.mono_ms += random.choice((1, 10, 10, 50_000))
        if random.random() < 0.08:
            self.cut = tuple(pair for pair in PAIRS if random.random() < 0.4)
        is_linked = self.is_linked(node, other)
        (act,) = random.choices(tuple(self.weights), tuple(self.weights.values()))
        if act == "write":
            leaders = [one for one in self.nodes.values() if one.issuer is not None]
            if leaders:
                self.write(random.choice(leaders), (self.operation(),))
        elif act == "arrive":
            self.arrive()
        elif act == "run schedules":
            self.run_schedules(node)
        elif act == "snapshot":
            self.continue_snapshot(node, other)
        elif act == "force_leader":
            if node.name in self.voters or random.random() < 0.3:
                self.force_leader(node)
        elif act == "restart":
            if node.designation.node == node_id(node.name):
                node.snapshot = None
                self.lead(node)
        elif is_linked:
            self.hear(node, other)
            if act == "ask":
                self.ask(node, other)
            elif act == "exchange" and node.snapshot is None:
                self.hear(other, node)
                self.catch_up(node, other, may_fetch_snapshot=False)

    def pair(self) -> tuple[Node, Node]:
        """Return two random nodes. The second one is often a node that is fetching a snapshot."""
        node, other, third = (self.nodes[name] for name in self.random.sample(NAMES, 3))
        is_odd = third.has_uncovered and self.random.random() < 0.6
        return node, third if is_odd else other

    def continue_snapshot(self, node: Node, other: Node) -> None:
        snapshot = node.snapshot
        if snapshot is None:
            if not self.is_linked(node, other) or self.random.random() < 0.6:
                return
        elif not self.is_linked(node, self.nodes[snapshot.peer]) or self.random.random() < 0.2:
            node.snapshot = None  # the link closed
            return
        for _ in range(self.random.choice((2, 3, 4, 40))):
            self.advance_snapshot(node, other)
            if node.snapshot is None:
                break

    def operation(self) -> Operation:
        key = self.random.choice(KEYS)
        kind = self.random.random()
        if kind < 0.4:
            return Delete(SYSTEM_NAMESPACE, key)
        return Put(SYSTEM_NAMESPACE, key, b"v", expires_in=60 if kind > 0.8 else 0)


def run(seed: int, rules: StoreRules | None = None, steps: int = 120) -> Play:
    """Run one play. It raises Broken if a store does not match the ledger."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(serving, "FRAME_BYTES_MAX", PART_BYTES)
        play = Play(seed, rules)
        play.play(steps)
    return play
