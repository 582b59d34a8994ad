"""The ledger notices a store that applies an entry too early, or one of another log."""

import pytest

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.operations import Put
from kvp2p.core.ids import DiskId, EpochId, version_term
from kvp2p.core.state.batches import AppendBatch, ApplyBatch, ForkBatch
from kvp2p.core.state.judge import WriteGroup, judge
from tests.simulator.history import Alarm
from tests.simulator.tests.simulated_cluster import NAMESPACE, SimulatedCluster
from tests.simulator.world.host import EPOCH_MS, Host


def next_entries(host: Host, terms_later: int = 0) -> tuple[LogEntry, ...]:
    with host.disk.store.read() as txn:
        term = version_term(txn.position) + terms_later
        write = (Put(NAMESPACE, b"k", b"v"),)
        return judge(txn, WriteGroup(term, txn.tail, (write,), EPOCH_MS)).entries


def alarms(sim: SimulatedCluster) -> str:
    return "; ".join(record.text for record in sim.cluster.history if isinstance(record, Alarm))


def test_entry_on_a_majority_may_be_applied() -> None:
    sim = SimulatedCluster(voters=3)
    entries = next_entries(sim.node(1))
    sim.node(2).disk.apply(AppendBatch(entries, may_use_reserve=False))
    sim.node(1).disk.apply(ApplyBatch(entries, may_use_reserve=False))
    assert not alarms(sim)


def test_entry_on_one_voter_and_a_non_voter_must_not_be_applied() -> None:
    sim = SimulatedCluster(4, voters=3)
    entries = next_entries(sim.node(1))
    sim.node(4).disk.apply(AppendBatch(entries, may_use_reserve=False))
    sim.node(1).disk.apply(ApplyBatch(entries, may_use_reserve=False))
    assert "before a majority had it" in alarms(sim)


@pytest.mark.parametrize("has_majority", [True, False])
def test_entry_that_one_disk_has_skipped_is_judged_by_the_majority(has_majority: bool) -> None:
    """In seed 84506684186, a full disk refused a put, and so skipped the Purge after it."""
    sim = SimulatedCluster(voters=3)
    first = next_entries(sim.node(1))
    with sim.node(1).disk.store.read() as txn:
        write, tail = (Put(NAMESPACE, b"k", b"w"),), txn.tail._replace(entries=first)
        second = judge(
            txn, WriteGroup(version_term(txn.position), tail, (write,), EPOCH_MS)
        ).entries
    sim.node(3).disk.apply(AppendBatch(second, may_use_reserve=False))
    on_second_voter = first + second if has_majority else first
    sim.node(2).disk.apply(AppendBatch(on_second_voter, may_use_reserve=False))
    for entries in (first, second):
        sim.node(1).disk.apply(ApplyBatch(entries, may_use_reserve=False))
    assert ("before a majority had it" in alarms(sim)) != has_majority


def test_entry_awaits_its_apply_only_when_a_majority_has_it() -> None:
    """In seed 1799477776580, an edge heard of a commit before the leader's disk had applied it."""
    sim = SimulatedCluster(voters=3)
    entries = next_entries(sim.node(1))
    with sim.node(1).disk.store.read() as txn:
        epoch = txn.epoch.id
    for number in (1, 2):
        assert not sim.cluster.recorder.ledger.awaits_apply(entries[-1].position, epoch)
        sim.node(number).disk.apply(AppendBatch(entries, may_use_reserve=False))
    assert sim.cluster.recorder.ledger.awaits_apply(entries[-1].position, epoch)


def test_two_stores_of_an_epoch_must_not_apply_different_entries() -> None:
    sim = SimulatedCluster()
    for number in (1, 2):
        entries = next_entries(sim.node(number), terms_later=number)
        sim.node(number).disk.apply(ApplyBatch(entries, may_use_reserve=False))
    assert "but the log of its epoch went to" in alarms(sim)


def test_epoch_must_not_begin_without_a_reason() -> None:
    sim = SimulatedCluster()
    sim.node(2).disk.apply(ForkBatch(EpochId(b"next"), DiskId(b"new disk"), EPOCH_MS))
    assert "began an epoch without" in alarms(sim)
