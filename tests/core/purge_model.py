"""A model of purging: three stores, messages between them, and a ledger of all writes.

The model uses the real rules that change and read stores, and the real `PurgeSchedule` and
`IssuerCloser`. It replaces the host and the other parts of the machine: it decides which node pulls
or fetches a snapshot from which, which messages arrive, and which node is forced to lead. The
ledger contains every write. So the model knows at any time what each store must contain, and which
deleted entries must not return.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import cast

from kvp2p.core.data import system_rows
from kvp2p.core.data.entry import is_tombstone, row_expires_at, row_version
from kvp2p.core.data.hybrid_clock import HybridClock
from kvp2p.core.data.messages import (
    Designation,
    Digest,
    ElectionState,
    Frame,
    Pull,
    PullEnd,
    RowKey,
    SnapshotPart,
    SnapshotRequest,
)
from kvp2p.core.data.operations import Delete, Operation, Put
from kvp2p.core.data.vector import VersionVector
from kvp2p.core.data.voters import VoterId
from kvp2p.core.machine.events import CloseIssuer, Persist
from kvp2p.core.machine.issuer_closing import IssuerCloser, opening_rows
from kvp2p.core.machine.leader_writer import LeaderWriter
from kvp2p.core.machine.leadership import Leadership
from kvp2p.core.machine.membership import Membership
from kvp2p.core.machine.purge_schedule import PurgeSchedule
from kvp2p.core.machine.settings import ReplicaSettings
from kvp2p.core.machine.shared_state import Peer, SharedState
from kvp2p.core.transaction.apply import summarize
from kvp2p.core.transaction.batches import (
    Batch,
    BatchResult,
    FrameBatch,
    NodeStateBatch,
    PurgeBatch,
    SnapshotBatch,
    StampedWrite,
    WriteGroup,
)
from kvp2p.core.transaction.purge_entry import Obstacle
from kvp2p.ids import (
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    Issuer,
    Now,
    Stamp,
    Version,
    make_version,
    version_issuer,
    version_term,
)
from kvp2p.sim.planted_bugs.store_rules import StoreRules
from tests.core.harness import EPOCH_MS, MS, all_rows, member, new_store, node_id, recounted_hash

NAMES = "abc"
# Possible groups of voters. Each play draws one. Its other nodes are ordinary replicas.
VOTERS = ("ab", "ab", "a")
KEYS = tuple(b"k%d" % number for number in range(5))
MESSAGES_MAX = 40
ROUNDS_MAX = 60
# `heal` closes the issuers without a system row after this many rounds of repair.
OPERATOR_COMES_AFTER = 8
NEED_SNAPSHOTS = (Obstacle.UNKNOWN_ENTRIES, Obstacle.BEHIND, Obstacle.MAYBE_DELETED)


class Broken(AssertionError):
    """A store does not match the ledger."""


def claim(is_so: object, what: str) -> None:
    if not is_so:
        raise Broken(what)


@dataclass(frozen=True)
class Written:
    """A write in the ledger. With 0 for `expires_at`, the value never expires.

    `is_promised` is False for writes of a leader that was not a voter: they may be lost. An
    operator can force such a node, but a Purge waits only for voters. So the Purge may put
    its GC horizon above writes that only this leader has [I8].
    """

    version: Version
    is_delete: bool
    expires_at: int
    is_promised: bool

    def may_be_gone(self, now_ms: int) -> bool:
        return self.is_delete or 0 < self.expires_at * 1_000 <= now_ms


@dataclass
class Snapshot:
    """A snapshot from a peer. `part` is a part that the peer has sent, but that has not arrived
    yet.
    """

    peer: str
    number: int
    after: RowKey | None = None
    first: VersionVector | None = None
    part: SnapshotPart | None = None


@dataclass
class Writer:
    """Replaces `LeaderWriter`: collects what `PurgeSchedule` and `IssuerCloser` write."""

    designation: Designation
    issuer: Issuer
    clock: HybridClock
    wall_ms: int
    purges: list[PurgeBatch] = field(default_factory=list)
    rows: list[Operation] = field(default_factory=list)

    def add_batch(self, make: Callable[[Stamp], PurgeBatch], *_: object) -> None:
        self.purges.append(make(self.clock.tick(self.wall_ms)))

    def add_rows(self, operations: tuple[Operation, ...], *_: object) -> None:
        self.rows.extend(operations)


class Node:
    """A store, and the state that a `ReplicaMachine` would keep in memory."""

    def __init__(self, name: str, designation: Designation) -> None:
        self.name = name
        self.store = new_store(name, designation=designation)
        self.designation = designation
        self.clock = HybridClock()
        self.issuer: Issuer | None = None  # None unless the node leads
        self.snapshot: Snapshot | None = None
        self.heard: dict[str, Digest] = {}
        # True during a snapshot and for a while afterwards, when the rows do not match the vector
        # yet.
        self.has_uncovered = False


class Model:
    """Three nodes and the ledger. Each step checks the stores that it has changed."""

    def __init__(
        self, seed: int, rules: StoreRules | None = None, voters: str | None = None
    ) -> None:
        self.random = Random(seed)
        self.rules = rules or StoreRules()
        self.voters = voters or self.random.choice(VOTERS)
        self.settings = ReplicaSettings(
            purge_after_ms=5,
            purge_skew_ms=1,
            log_age_ms=self.random.choice((20_000, 86_400_000)),
            log_positions_max=self.random.choice((8, 1_000)),
        )
        self.mono_ms = 1_000
        self.ledger: dict[bytes, list[Written]] = {key: [] for key in KEYS}
        # For each message: the receiver, the frame, and the designation that the sender followed.
        self.messages: list[tuple[str, Frame, Designation]] = []
        self.cut: tuple[tuple[str, str], ...] = ()  # pairs without a link
        self.snapshots = self.purged = self.obstacles = 0
        first = Designation(1, Issuer(b"first   "), node_id("a"))
        self.nodes = {name: Node(name, first) for name in NAMES}
        self.write(self.lead(self.nodes["a"]), self._founding())
        self.heal()
        self.purged = 0

    def _founding(self) -> tuple[Operation, ...]:
        row = system_rows.encode_voters(VoterId(node_id(name)) for name in self.voters)
        return (Put(SYSTEM_NAMESPACE, system_rows.VOTERS_KEY, row),)

    @property
    def now_ms(self) -> int:
        return EPOCH_MS + self.mono_ms

    # --- the host

    def apply(self, node: Node, batch: Batch) -> BatchResult:
        while True:
            with node.store.write() as txn:
                result = self.rules.apply(txn, batch)
            if result.next_slice is None:
                break
            batch = result.next_slice
        self.check_store(node)
        return result

    def shared(self, node: Node) -> SharedState:
        with node.store.read() as txn:
            summary = summarize(txn)
        shared = SharedState(
            self.settings,
            self.random,
            summary,
            member(node.name),
            Now(self.mono_ms * MS, self.now_ms),
        )
        shared.designation, shared.leads = node.designation, node.issuer is not None
        shared.clock.add_reading(self.now_ms, shared.now)
        shared.peers = {node_id(name): Peer(digest=digest) for name, digest in node.heard.items()}
        return shared

    def digest(self, node: Node) -> Digest:
        shared = self.shared(node)
        late_ms = self.random.choice((0, 0, 3, 3_000))
        return Digest(
            shared.vector,
            shared.state_hash.to_bytes(16, "big"),
            shared.is_comparable,
            shared.log_start,
            node.designation,
            node.issuer,
            shared.bootstrapped,
            self.now_ms,
            self.now_ms - late_ms,
            election=ElectionState(promise=node.designation),
        )

    # --- leading

    def lead(self, node: Node) -> Node:
        """Let a node start to lead, under a new issuer."""
        shared = self.shared(node)
        for seen in (shared.vector, shared.uncovered):
            node.clock.observe(seen.latest_stamp())
        node.issuer = Issuer(self.random.randbytes(8))
        self.write(node, opening_rows(shared, self.writer(node), None))
        return node

    def writer(self, node: Node) -> LeaderWriter:
        assert node.issuer is not None
        return cast(LeaderWriter, Writer(node.designation, node.issuer, node.clock, self.now_ms))

    def force_leader(self, node: Node) -> None:
        """Force a node to lead, which may not know the latest designation."""
        node.snapshot = None
        node.designation = Designation(
            node.designation.term + 1, Issuer(self.random.randbytes(8)), node_id(node.name)
        )
        self.apply(node, NodeStateBatch(designation=node.designation))
        self.lead(node)

    def hear(self, node: Node, other: Node) -> None:
        """Deliver a digest of `other` to `node`."""
        digest = self.digest(other)
        node.heard[other.name] = digest
        self.learn(node, other.designation)
        if node.issuer is not None:
            node.clock.observe(digest.vector.latest_stamp())

    def learn(self, node: Node, designation: Designation) -> None:
        """Follow a designation if it is greater than the one that the node follows.

        This is called before each message is delivered, because on a real link the sender's digest
        arrives first.
        """
        if designation.order() > node.designation.order():
            node.designation, node.issuer = designation, None
            self.apply(node, NodeStateBatch(designation=designation))

    def write(self, node: Node, operations: tuple[Operation, ...]) -> None:
        assert node.issuer is not None
        stamp = node.clock.tick(self.now_ms)
        for _ in operations[1:]:
            node.clock.tick(self.now_ms)
        term = node.designation.term
        for number, operation in enumerate(operations):
            assert isinstance(operation, Put | Delete)
            expires_at = 0
            if isinstance(operation, Put) and operation.expires_in:
                expires_at = -(-self.now_ms // 1_000) + operation.expires_in
            version = make_version(term, Stamp(stamp + number), node.issuer)
            written = Written(
                version, isinstance(operation, Delete), expires_at, node.name in self.voters
            )
            self.ledger.setdefault(operation.key, []).append(written)
        group = WriteGroup(term, node.issuer, (StampedWrite(stamp, operations),), self.now_ms)
        self.tell(node, self.apply(node, group).frame)

    def closer(self, node: Node, writer: LeaderWriter) -> IssuerCloser:
        shared = self.shared(node)
        members = Membership(shared, tuple(map(member, NAMES)), ())
        return IssuerCloser(shared, members, writer)

    def run_schedules(self, node: Node) -> None:
        """Run `PurgeSchedule` and `IssuerCloser` once on a node."""
        shared = self.shared(node)
        writer = self.writer(node) if node.issuer is not None else None
        purge_schedule = PurgeSchedule(shared, cast(Leadership, _Leading(writer)))
        purge_schedule.on_timer()
        for effect in shared.pop_effects():
            if isinstance(effect, Persist):
                self.apply(node, effect.batch)
        if writer is None:
            return
        played = cast(Writer, writer)
        for purge in played.purges:
            frame = self.apply(node, purge).frame
            self.purged += frame is not None
            self.tell(node, frame)
        self.closer(node, writer).on_digest()
        if played.rows:
            self.write(node, tuple(played.rows))

    # --- messages

    def is_linked(self, node: Node, other: Node) -> bool:
        return (node.name, other.name) not in self.cut and (other.name, node.name) not in self.cut

    def tell(self, node: Node, frame: Frame | None) -> None:
        for name in NAMES:
            if frame is None or name == node.name:
                continue
            # Some frames arrive even without a link, as if they had been sent before it closed.
            if self.is_linked(node, self.nodes[name]) or self.random.random() < 0.2:
                self.post(name, frame, node.designation)

    def post(self, receiver: str, frame: Frame, designation: Designation) -> None:
        if len(self.messages) >= MESSAGES_MAX:
            del self.messages[self.random.randrange(MESSAGES_MAX)]  # this message is lost
        self.messages.append((receiver, frame, designation))

    def arrive(self) -> None:
        """Deliver a random frame. Sometimes the same frame is delivered again later."""
        if self.messages:
            index = self.random.randrange(len(self.messages))
            receiver, frame, designation = (
                self.messages[index] if self.random.random() < 0.3 else self.messages.pop(index)
            )
            self.learn(self.nodes[receiver], designation)
            self.take(self.nodes[receiver], frame)

    def take(self, node: Node, frame: Frame) -> Obstacle:
        if frame.issuer == node.issuer:
            return Obstacle.NONE  # a node ignores frames of its own log
        obstacle = self.apply(node, FrameBatch(frame)).obstacle
        self.obstacles += bool(obstacle)
        return obstacle

    def pull(self, node: Node, other: Node, issuer: Issuer, term: int) -> tuple[list[Frame], bool]:
        with node.store.read() as txn:
            after = txn.vector.covered_upto(term, issuer)
        with other.store.read() as txn:
            *frames, end = self.rules.serve(txn, Pull(term, issuer, after, 1_000))
        assert isinstance(end, PullEnd)
        return [frame for frame in frames if isinstance(frame, Frame)], end.trimmed

    def lacking(self, node: Node, other: Node) -> list[Version]:
        with node.store.read() as txn:
            has = txn.vector
        with other.store.read() as txn:
            return [
                top
                for top in txn.vector.tops()
                if not has.covers(top) and version_issuer(top) != node.issuer
            ]

    def ask(self, node: Node, other: Node) -> None:
        """Let a node pull a log of which it lacks entries. The answer arrives later."""
        lacking = self.lacking(node, other)
        if lacking:
            top = self.random.choice(lacking)
            frames, _ = self.pull(node, other, version_issuer(top), version_term(top))
            for frame in frames:
                self.post(node.name, frame, other.designation)

    # --- snapshots

    @staticmethod
    def may_fetch_snapshot_from(node: Node, other: Node) -> bool:
        with node.store.read() as txn, other.store.read() as others:
            return others.vector.gc_horizon >= txn.snapshot_gc_horizon

    def advance_snapshot(self, node: Node, other: Node) -> None:
        """Let the peer send a part of the snapshot, or deliver the part that it has sent.

        If the node is not fetching a snapshot, start a snapshot from `other`.
        """
        snapshot = node.snapshot
        if snapshot is None:
            if not self.may_fetch_snapshot_from(node, other):
                return
            self.snapshots += 1
            snapshot = node.snapshot = Snapshot(other.name, self.snapshots)
        if snapshot.part is None:
            self.learn(node, self.nodes[snapshot.peer].designation)
            with self.nodes[snapshot.peer].store.read() as txn:
                (part,) = self.rules.serve(txn, SnapshotRequest(snapshot.number, snapshot.after))
            assert isinstance(part, SnapshotPart)
            snapshot.part = part
            snapshot.first = snapshot.first or part.vector
            return
        part, snapshot.part = snapshot.part, None
        snapshot.after = part.upto
        if part.upto is None:
            node.snapshot = None
        self.apply(node, SnapshotBatch(part, snapshot.first if part.upto is None else None))

    # --- the ledger

    def check_store(self, node: Node) -> None:
        """Check that each key has the last write that the vector covers, or a newer write."""
        with node.store.read() as txn:
            vector, has_uncovered = txn.vector, not txn.uncovered.is_empty
            node.has_uncovered = has_uncovered
            rows = {key: txn.row(SYSTEM_NAMESPACE, key) for key in self.ledger}
            state_hash = txn.state_hash
        for key, row in rows.items():
            if row is not None:
                known = [one.version for one in self.ledger[key]]
                claim(row_version(row) in known, f"{node.name} has an unknown version of {key!r}")
            covered = [
                one for one in self.ledger[key] if one.is_promised and vector.covers(one.version)
            ]
            if not covered:
                continue
            last = max(covered, key=lambda one: one.version)
            if row is None:
                # A snapshot may remove a row before the vector covers the delete of that row.
                is_right = key.startswith(system_rows.ISSUER_PREFIX) or self._may_be_gone(
                    key, last, vector, has_uncovered
                )
            else:
                is_right = row_version(row) >= last.version
            found = "nothing" if row is None else row_version(row).hex()
            claim(is_right, f"{node.name} covers {last.version.hex()} of {key!r} and has {found}")
        claim(state_hash == recounted_hash(node.store), f"{node.name} has a wrong state hash")
        for other in self.nodes.values():
            with other.store.read() as txn:
                is_equal = txn.vector == vector and txn.uncovered.is_empty and not has_uncovered
                claim(
                    not is_equal or txn.state_hash == state_hash,
                    f"the state hashes of {node.name} and {other.name} differ",
                )

    def _may_be_gone(
        self, key: bytes, last: Written, vector: VersionVector, has_uncovered: bool
    ) -> bool:
        later = [one for one in self.ledger[key] if one.version >= last.version]
        return any(
            one.may_be_gone(self.now_ms)
            for one in later
            if has_uncovered or vector.covers(one.version)
        )

    # --- repair

    def heal(self) -> None:
        """Connect all nodes, and check all stores when they have become equal.

        Until then the nodes pull, snapshot, purge and trim.
        """
        self.messages.clear()
        self.cut = ()
        for node in self.nodes.values():
            node.snapshot = None
        for number in range(ROUNDS_MAX):
            self.mono_ms += 60_000
            for node in self.nodes.values():
                for other in self.nodes.values():
                    if other is not node:
                        self.hear(node, other)
                        self.catch_up(node, other)
            leaders = [
                node for node in self.nodes.values() if node.designation.node == node_id(node.name)
            ]
            for node in leaders:
                if node.issuer is None:
                    self.lead(node)
                elif number > OPERATOR_COMES_AFTER:
                    self.close_unknown_issuers(node)
            for node in self.nodes.values():
                self.run_schedules(node)
            if self.is_at_rest():
                break
        else:
            raise Broken("the stores go on changing")
        for key in KEYS:
            promised = [one.version for one in self.ledger[key] if one.is_promised]
            least = max(promised, default=VERSION_ZERO)
            later = [one for one in self.ledger[key] if one.version >= least]
            for node in self.nodes.values():
                with node.store.read() as txn:
                    row = txn.row(SYSTEM_NAMESPACE, key)
                if row is None:
                    is_gone = not promised or any(one.may_be_gone(self.now_ms) for one in later)
                    claim(is_gone, f"{node.name} has lost {key!r}")
                else:
                    claim(
                        row_version(row) >= least,
                        f"{node.name} has an old version of {key!r} again",
                    )

    def close_unknown_issuers(self, node: Node) -> None:
        """Close the issuers that have no system row, as an operator would.

        A Purge waits only for voters. So the system row of an issuer can be lost if its node
        was not a voter.
        """
        writer = self.writer(node)
        closer = self.closer(node, writer)
        for top in closer.shared.vector.tops():
            issuer = version_issuer(top)
            if issuer not in closer.shared.issuers and issuer != node.issuer:
                closer.close(CloseIssuer(1, issuer))
        rows = cast(Writer, writer).rows
        if rows:
            self.write(node, tuple(rows))

    def catch_up(self, node: Node, other: Node, *, may_fetch_snapshot: bool = True) -> None:
        """Pull everything that the node lacks, and fetch a snapshot if that is not enough."""
        is_stuck = False
        for top in self.lacking(node, other):
            frames, is_trimmed = self.pull(node, other, version_issuer(top), version_term(top))
            obstacles = [self.take(node, frame) for frame in frames]
            is_stuck = is_stuck or is_trimmed or any(one in NEED_SNAPSHOTS for one in obstacles)
        while is_stuck and may_fetch_snapshot:
            self.advance_snapshot(node, other)
            is_stuck = node.snapshot is not None

    def is_at_rest(self) -> bool:
        """Return whether all stores are equal and contain nothing that could be purged."""
        facts = []
        for node in self.nodes.values():
            with node.store.read() as txn:
                rows = all_rows(node.store)
                is_clean = not any(is_tombstone(row) or row_expires_at(row) for _, _, row in rows)
                issuers = [key for _, key, _ in rows if key.startswith(system_rows.ISSUER_PREFIX)]
                counts = (txn.tombstones, sum(1 for _ in txn.expiring()))
                if (
                    not is_clean
                    or counts != (0, 0)
                    or len(issuers) > 1
                    or not txn.uncovered.is_empty
                ):
                    return False
                facts.append((txn.vector, txn.state_hash))
        return len(set(facts)) == 1


@dataclass
class _Leading:
    """Replaces `Leadership` for `PurgeSchedule`, which needs only the writer."""

    writer: LeaderWriter | None
