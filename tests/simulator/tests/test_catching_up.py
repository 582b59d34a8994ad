"""A member that returns is catching up until it has all that it knew of."""

import pytest

from kvp2p.core.state.catch_up import target_of
from tests.simulator.tests.simulated_cluster import SimulatedCluster


@pytest.mark.long
def test_member_that_is_cut_off_amid_old_writes_stays_catching_up() -> None:
    nodes = SimulatedCluster(2, delay_ms=20)
    leader, late = nodes.node(1), nodes.node(2)

    def is_catching_up() -> bool:
        with late.disk.store.read() as txn:
            return txn.position < target_of(txn)

    nodes.connect_only([leader])
    for number in range(100):
        nodes.put(leader, b"key %d" % number, bytes(30_000))
    nodes.run(11)
    assert not is_catching_up()
    nodes.connect_only([leader, late])
    nodes.until(lambda: nodes.shows(late, b"key 0"))
    nodes.connect_only([leader])
    nodes.run(30)
    assert (is_catching_up(), nodes.shows(late, b"key 99")) == (True, False)
    nodes.connect_only([leader, late])
    nodes.until(lambda: not is_catching_up())
    assert nodes.shows(late, b"key 99")
    nodes.assert_recovered()


def test_checker_finds_a_member_that_sets_no_target(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.core.state.apply.note_writes", lambda *_: None)
    nodes = SimulatedCluster(2)
    nodes.connect_only([nodes.node(1)])
    for key in (b"old", b"new"):
        nodes.put(nodes.node(1), key, b"")
        nodes.run(11)
    assert "is not catching up" in str(nodes.violations())
