"""Random plays of real machines with cut links, crashes, purges, and slow or abandoned snapshots.

A ledger has all committed writes. After each transaction of each store, every key must show a
state of the ledger that is not older than the store's position, nor than what it showed before. So
a deleted key never returns, not even for a moment [I6, I8].
"""

import pytest

from kvp2p.core.data.messages import Message, SnapshotRequest
from kvp2p.core.data.operations import Delete, Put
from kvp2p.core.data.row import is_tombstone, row_version
from kvp2p.core.ids import VERSION_ZERO, NodeId, Version
from kvp2p.core.member.gossip import snapshot_receiver
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state.apply import _BatchApplier, apply_batch
from kvp2p.core.state.batches import ApplyBatch, Batch, BatchResult, SnapshotBatch
from kvp2p.core.state.serving import pulls, snapshots
from kvp2p.core.state.store_port import WriteTransaction
from tests.core import harness
from tests.core.harness import SPACE, Cluster, Node
from tests.core.logs import state

pytestmark = pytest.mark.long

KEYS = tuple(b"k%d" % number for number in range(6))
SETTINGS = ReplicaSettings(purge_interval_ms=300, purge_after_ms=100, snapshot_timeout_ms=3_000)
STEPS = 150


class Ledger:
    """Applies batches, and checks each store against the committed writes."""

    def __init__(self) -> None:
        # for each key, whether the write with a version is a delete
        self.writes = {key: {VERSION_ZERO: True} for key in KEYS}
        self.shown: dict[tuple[str, bytes], Version] = {}
        self.removing_parts = 0

    def apply(self, txn: WriteTransaction, batch: Batch, *, is_full: bool = False) -> BatchResult:
        if isinstance(batch, ApplyBatch):
            for _, key, row in (row for entry in batch.entries for row in entry.rows):
                self.writes.get(key, {})[row_version(row)] = is_tombstone(row)
        if isinstance(batch, SnapshotBatch) and batch.part.gc_horizon > txn.position:
            self.removing_parts += batch.end is None
        result = apply_batch(txn, batch, is_full=is_full)
        for key in KEYS:
            self.check(txn, key)
        return result

    def check(self, txn: WriteTransaction, key: bytes) -> None:
        writes, place, row = self.writes[key], (txn.identity.name, key), txn.row(SPACE, key)
        applied = max(at for at in writes if at <= txn.position)
        least = max(applied, self.shown.get(place, VERSION_ZERO))
        possible = [row_version(row)] if row else [at for at in writes if writes[at]]
        possible = [at for at in possible if least <= at <= max(applied, txn.uncovered)]
        assert possible, f"{place} shows an old state"
        self.shown[place] = min(possible)


class Play(Cluster):
    """Three voters and two non-voters. Requests for snapshots arrive only when a step says so."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.requests: list[tuple[Node, NodeId, Message]] | None = None

    def post(self, sender: Node, peer: NodeId, message: Message) -> None:
        if self.requests is not None and isinstance(message, SnapshotRequest):
            self.requests.append((sender, peer, message))
        else:
            super().post(sender, peer, message)

    def play(self) -> None:
        nodes = self.add_voters("abc", "de", settings=SETTINGS)
        nodes[0].make_space()
        self.requests = []
        for _ in range(STEPS):
            self.step(*self.random.sample(nodes, 2))
            self.settle()
        self.requests = None
        self.heal()
        self.pass_ms(30_000)
        self.assert_equal()
        assert all(state(node.store).garbage.tombstones == 0 for node in nodes)

    def step(self, node: Node, other: Node) -> None:
        chance, key = self.random.random(), self.random.choice(KEYS)
        # A leader that is cut off takes writes for a moment longer, but commits none.
        leader = max(self.nodes.values(), key=lambda node: (node.role == "leader", node.term))
        if chance < 0.4:
            leader.write(Delete(SPACE, key) if chance < 0.2 else Put(SPACE, key, b"v"))
        elif chance < 0.55:
            self.pass_ms(self.random.choice((100, 700)))
        elif chance < 0.75 and self.requests:
            request = self.requests.pop(0)
            super().post(*request)
            self.settle()
            if chance < 0.63:  # abandon the snapshot, and meet a peer that may be behind
                self.isolate(request[0])
                behind = [
                    node for node in self.nodes.values() if node.position > request[0].position
                ]
                if behind:
                    self.link(request[0].name, min(behind, key=lambda node: node.position).name)
        elif 0.8 < chance < 0.9 and (node.id, other.id) not in self.links:
            self.link(node.name, other.name)
        elif chance > 0.9 and (node.name in "de" or chance > 0.98):
            self.isolate(node)
            if self.random.random() < 0.3:
                node.start()


def run(seed: int, patch: pytest.MonkeyPatch) -> Ledger:
    ledger = Ledger()
    patch.setattr(harness, "apply_batch", ledger.apply)
    patch.setattr(pulls, "ENTRY_BYTES_MAX", 700)
    patch.setattr(snapshots, "ENTRY_BYTES_MAX", 700)  # a snapshot then has several parts
    patch.setattr(snapshot_receiver, "SNAPSHOT_PARTS_MAX", 1)
    Play(seed).play()
    return ledger


def test_no_key_goes_back_in_random_plays(monkeypatch: pytest.MonkeyPatch) -> None:
    assert sum(run(seed, monkeypatch).removing_parts for seed in range(10)) > 10


def test_plays_find_a_snapshot_that_removes_no_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_BatchApplier, "_remove_absent_rows", lambda *_: True)
    with pytest.raises(AssertionError, match="shows an old state"):
        for seed in range(10):
            run(seed, monkeypatch)
