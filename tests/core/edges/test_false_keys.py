"""A removed member still has the old signing key, and reaches an edge before the cluster does."""

import pytest

from kvp2p.core.data.log_entry import Tail
from kvp2p.core.ids import SYSTEM_NAMESPACE, moved_version
from tests.core.edges.steps import Deception


@pytest.mark.parametrize("is_restarted", [False, True])
def test_edge_that_learns_the_new_key_drops_what_the_old_key_has_forged(is_restarted: bool) -> None:
    deception = Deception(with_false_key=False)
    world, till = deception.world, deception.till
    deception.end_at_a_real_position()
    if is_restarted:
        world.uplink_ms = 200
        world.run_until(lambda: till.noticed("signing_key_changed"))
        world.run(0.01)
        till.stop()
        till.start()
    world.run_until(lambda: till.value(b"later") and till.lag_ms() == 0)
    assert till.value(b"price") == b"10"
    assert till.value(deception.token_key, SYSTEM_NAMESPACE) is None


@pytest.mark.long
@pytest.mark.parametrize("full_s", [0.5, 10])
def test_edge_whose_full_disk_refuses_the_new_key_still_drops_the_forgery(full_s: float) -> None:
    deception = Deception(with_false_key=False)
    world, till = deception.world, deception.till
    deception.end_at_a_real_position()
    till.is_full, till.has_reserve = True, False
    world.run_until(lambda: till.noticed("signing_key_changed"))
    world.run(full_s)
    till.is_full = False
    world.run_until(lambda: till.noticed("caught_up_after_full_disk"))
    assert till.value(b"price") == b"10"
    assert till.value(deception.token_key, SYSTEM_NAMESPACE) is None
    world.put(b"last")
    world.run_until(lambda: till.value(b"last") and till.lag_ms() == 0)
    world.run(60)
    assert till.lag_ms() == 0


@pytest.mark.long
def test_edge_with_a_forged_position_ahead_of_the_cluster_reports_a_problem() -> None:
    deception = Deception(with_false_key=False)
    world, till = deception.world, deception.till
    with deception.thief.store.write() as stolen:
        stolen.set_tail(Tail(moved_version(stolen.position, 86_400_000 << 16)))
    world.run(5)
    deception.end()
    world.run(120)
    assert till.noticed("signing_key_changed")
    assert "not finished comparing" in world.member.machine.contacts["till"].report.problem
