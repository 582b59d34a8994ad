"""The ledger of a run: every position that any disk ever had, and which disks had it.

Decides: whether a store may show a position. It looks at each store after each batch, and knows
nothing of acks, votes or leaders.
Keeps true: it reports a violation unless all of this holds.
* I5. When the first store applies a position, a majority of the voters has had it on disk.
* I5. Within an epoch, all stores apply one log.
* I5. A disk drops a part of its tail only for entries that conflict with it.
* I2. A node that begins to lead has every committed position of its epoch.
* I3. A tail has all chunks of its entries.
* I11. A store gets only rows of its own epoch's log, and an epoch begins only for a reason.
In and out: durable batches in; texts of violations, and the abandoned positions, out.

Each position names the one before it, so all positions form a tree. A *branch* is the path from the
root to a position.
"""

from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, takewhile
from typing import NamedTuple

from kvp2p.core.data.log_entry import LogEntry, Purge, RowKey
from kvp2p.core.data.row import is_tombstone, row_chunks, row_version
from kvp2p.core.data.system_rows import VOTERS_KEY
from kvp2p.core.data.voters import VoterId, Voters
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    DiskId,
    EpochId,
    Version,
    is_same_term,
    version_term,
    with_stamp,
)
from kvp2p.core.state.batches import AppendBatch, ApplyBatch, Batch, SnapshotBatch
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import voters_in, voters_of
from tests.simulator.exemptions import Exemption
from tests.simulator.history import Abandoned
from tests.simulator.world.memory_store import MemoryStore

_VOTERS: RowKey = (SYSTEM_NAMESPACE, VOTERS_KEY)


class Problem(NamedTuple):
    """A violation that the ledger has found."""

    claim: str
    text: str


@dataclass(slots=True)
class _Position:
    """`voters` are those of the newest entry up to here.

    `holders` has a voter id and a store for each disk that has had this position.
    """

    after: Version
    written: RowKey | Purge
    voters: Voters
    is_delete: bool = False
    holders: set[Hashable] = field(default_factory=set)


@dataclass(slots=True)
class _Log:
    """The committed positions of an epoch, and the last of them."""

    positions: set[Version]
    last: Version
    # The disk of a voter went back without a mark, so this epoch may have several logs.
    may_branch: bool = False


class CommitLedger:
    """The positions of one cluster."""

    def __init__(self) -> None:
        self.may_fork = False  # an operator or a lost disk has given a reason for a new epoch
        self.is_exact = True  # see `history.Reunited`
        self.has_forked_in_a_snapshot = False
        self._in_snapshot: dict[MemoryStore, bool] = {}
        # the versions of the rows that the first node of an epoch had beyond its fork
        self.kept_at_fork: set[Version] = set()
        self._positions: dict[Version, _Position] = {}
        self._lasts: dict[tuple[MemoryStore, DiskId], Version] = {}  # the end of each disk's log
        self._logs: dict[EpochId, _Log] = {}

    def start(self, store: MemoryStore) -> None:
        """Take the first entries of a cluster from the store of its first node."""
        with store.read() as txn:
            self._begin_epoch(txn, VERSION_ZERO)

    def on_rolled_back(self, epoch: EpochId) -> None:
        """Record that a disk of this epoch was replaced by an older copy without a mark."""
        self._logs[epoch].may_branch = True

    def may_branch(self, epoch: EpochId) -> bool:
        """Return whether an unmarked copy may have given an epoch a second log."""
        return self._logs[epoch].may_branch

    def is_state_unknown(self) -> bool:
        """Return whether a check must be left out because no log explains the state."""
        return Exemption.EPOCH_BEGAN_WITH_FOREIGN_ROWS.applies(not self.is_exact)

    def on_applied(self, store: MemoryStore, batch: Batch) -> Iterator[Problem]:
        """Look at a store that has just applied a batch. Yield the violations."""
        with store.read() as txn:
            if isinstance(batch, AppendBatch | ApplyBatch):
                for entry in batch.entries:
                    yield from self._add_entry(entry)
            if txn.epoch.id not in self._logs:
                self._begin_epoch(txn, txn.epoch.forks[-1])
                self.has_forked_in_a_snapshot |= self._in_snapshot.get(store, False)
                if not self.may_fork:
                    yield Problem("I11", "began an epoch without an operator or a lost disk")
            self._in_snapshot[store] = txn.uncovered > txn.position
            for holder in (store, VoterId(txn.identity.node, txn.disk)):
                self._hold(txn.tail.last, holder)
            yield from self._check_tail(store, txn)
            yield from self._check_position(txn)
            yield from self._check_rows(txn, batch)
            yield from _check_chunks(txn)

    def on_leading(self, txn: ReadTransaction) -> Iterator[Problem]:
        """Look at the store of a node that begins to lead. Yield the violations."""
        log = self._logs[txn.epoch.id]
        term = txn.term_vote.term
        # A later term may have committed more while the votes were on their way.
        last = next(ancestor for ancestor in self.branch(log.last) if version_term(ancestor) < term)
        if not self.is_on_branch(last, txn.tail.last) and not Exemption.EPOCH_WITH_TWO_LOGS.applies(
            log.may_branch
        ):
            yield Problem("I2", f"leads without {last.hex()}, which is committed")

    def is_on_branch(self, version: Version, position: Version) -> bool:
        """Return whether a version lies on the branch that ends at a position."""
        return (
            next((ancestor for ancestor in self.branch(position) if ancestor <= version), None)
            == version
        )

    def is_committed(self, version: Version) -> bool:
        """Return whether a store of any epoch has applied a position."""
        return any(version in log.positions for log in self._logs.values())

    def awaits_apply(self, version: Version, epoch: EpochId) -> bool:
        """Return whether a majority has a position on disk that no store has applied yet.

        Its leader can then announce it as committed, while its own disk is still applying it.
        """
        new = _until(self.branch(version), self._logs[epoch].positions)
        return bool(new) and self._has_majority(self._positions[version], new[-1])

    def last_committed(self) -> Version:
        """Return the greatest position that any store has applied."""
        return max(log.last for log in self._logs.values())

    def on_journal_damage(self, store: MemoryStore, version: Version) -> None:
        """Note that a disk has lost its copy of one abandoned position."""
        if version in self._positions:
            self._positions[version].holders.discard(store)

    def abandoned(self, last: Version, stores: Sequence[MemoryStore]) -> Iterator[Abandoned]:
        """Yield the committed positions that are not on the branch to `last`.

        `stores` are those that are left at the end.
        """
        committed = set[Version]().union(*(log.positions for log in self._logs.values()))
        for version in sorted(committed.difference(self.branch(last), (VERSION_ZERO,))):
            entry = self._positions[version]
            has_disk = any(store in entry.holders for store in stores)
            is_kept = version in self.kept_at_fork
            if isinstance(entry.written, Purge):
                namespace = key = ""
                is_delete = False
                horizon = entry.written.horizon.hex()
            else:
                namespace, key = entry.written[0].hex(), entry.written[1].hex()
                is_delete = entry.is_delete
                horizon = ""
            yield Abandoned(
                version=version.hex(),
                after=entry.after.hex(),
                namespace=namespace,
                key=key,
                is_delete=is_delete,
                horizon=horizon,
                has_disk=has_disk,
                is_kept=is_kept,
            )

    # --- the tree

    def branch(self, position: Version) -> Iterator[Version]:
        """Iterate over a position and all before it, backwards."""
        while position in self._positions:
            yield position
            position = self._positions[position].after

    def _add_entry(self, entry: LogEntry) -> Iterator[Problem]:
        after = entry.after
        before = self._positions.get(after)
        voters = Voters() if before is None else before.voters
        added: dict[Version, _Position] = {}
        if entry.purge is not None:
            added[entry.position] = _Position(after, entry.purge, voters)
        for stamp, index in entry.positions:
            (namespace, key, row), position = entry.rows[index], with_stamp(entry.position, stamp)
            voters = voters_in(row) if (namespace, key) == _VOTERS else voters
            added[position] = _Position(after, (namespace, key), voters, is_tombstone(row))
            after = position
        for position, new_entry in added.items():
            known = self._positions.setdefault(position, new_entry)
            if known.after != new_entry.after:
                yield Problem("C11", f"has {position.hex()} behind another position than before")
            # The first disk that got this entry may have skipped it, because it lacked the one
            # before. The voters were unknown then.
            if not known.voters.voter_ids():
                known.voters = new_entry.voters

    def _begin_epoch(self, txn: ReadTransaction, fork: Version) -> None:
        after = fork
        for position, row_key in txn.positions(fork):
            if position not in self._positions:
                self._positions[position] = _Position(after, row_key, voters_of(txn))
                after = position
        log = _Log({VERSION_ZERO, *self.branch(txn.position)}, txn.position)
        self._logs[txn.epoch.id] = log
        self.kept_at_fork |= {row_version(row) for _, _, row in txn.all_rows()} - log.positions
        if txn.log_start > fork:  # the store had rows beyond the fork
            self.is_exact = False

    def _hold(self, last: Version, holder: Hashable) -> None:
        for position in self.branch(last):
            holders = self._positions[position].holders
            if holder in holders:
                return
            holders.add(holder)

    # --- the checks

    def _check_tail(self, store: MemoryStore, txn: ReadTransaction) -> Iterator[Problem]:
        last = txn.tail.last
        place = (store, txn.disk)
        before, self._lasts[place] = self._lasts.get(place, last), last
        if last < before and self.is_on_branch(last, before):
            yield Problem("I5", f"dropped {before.hex()} from its tail without a conflict")

    def _check_position(self, txn: ReadTransaction) -> Iterator[Problem]:
        log = self._logs[txn.epoch.id]
        position = txn.position
        if position in log.positions:
            return
        new = _until(self.branch(position), log.positions)
        if not new:
            yield Problem("I5", f"applied {position.hex()}, which no leader has written")
            return
        is_aside = self._positions[new[-1]].after != log.last
        if is_aside and not Exemption.EPOCH_WITH_TWO_LOGS.applies(log.may_branch):
            text = f"applied {position.hex()}, but the log of its epoch went to {log.last.hex()}"
            yield Problem("I5", text)
        log.positions.update(new)
        log.last = position
        # A later entry with other voters may have committed this one.
        # It is in this tail, or else among those that the same leader has written since.
        lasts = chain(
            (position, *(entry.position for entry in txn.tail.entries)),
            (at for at in self._positions if at > position and is_same_term(at, position)),
        )
        if not any(self._has_majority(self._positions[last], new[-1]) for last in lasts):
            yield Problem("I5", f"applied {position.hex()} before a majority had it on disk")

    @staticmethod
    def _has_majority(position: _Position, first_uncommitted: Version) -> bool:
        voters = position.voters
        if voters.version < first_uncommitted:
            # Once a change is committed, every later leader needs a majority of the new voters.
            voters = Voters(voters.sets[-1:])
        return voters.is_majority(voters.voter_ids() & position.holders)

    def _check_rows(self, txn: ReadTransaction, batch: Batch) -> Iterator[Problem]:
        if isinstance(batch, ApplyBatch):
            applied = [entry for entry in batch.entries if entry.position <= txn.position]
            rows = [row for entry in applied for row in entry.rows]
        else:
            rows = list(batch.part.rows) if isinstance(batch, SnapshotBatch) else []
        positions = self._logs[txn.epoch.id].positions
        for _, key, row in rows:
            version = row_version(row)
            if version not in positions and version not in self.kept_at_fork:
                text = f"stored {key[:24]!r} as {version.hex()}, which its epoch has not committed"
                yield Problem("I11", text)


def _until(positions: Iterable[Version], known: set[Version]) -> list[Version]:
    return list(takewhile(lambda position: position not in known, positions))


def _check_chunks(txn: ReadTransaction) -> Iterator[Problem]:
    for entry in txn.tail.entries:
        chunks = (chunk for _, _, row in entry.rows for chunk in row_chunks(row))
        if any(txn.chunk(chunk) is None for chunk in chunks):
            yield Problem("I3", f"has {entry.position.hex()} in its tail, but not all its chunks")
