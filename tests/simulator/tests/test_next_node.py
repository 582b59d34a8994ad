"""How soon after the answer to a write all voters show it, in virtual time."""

import pytest

from kvp2p.core.data.operations import Ending, Outcome, Put
from kvp2p.core.member.writes.write_queue import LOAD_OPS_MIN
from tests.simulator.tests.simulated_cluster import NAMESPACE, SYNC_MS, SimulatedCluster

pytestmark = pytest.mark.long

DELAY_MS = 1.0


@pytest.mark.parametrize("clients", [1, 4 * LOAD_OPS_MIN])
def test_voters_show_the_last_write_of_a_burst_after_one_way_and_two_syncs(clients: int) -> None:
    simulated = SimulatedCluster(voters=3, delay_ms=DELAY_MS)
    outcomes: list[Outcome | None] = []

    def write(client: int, left: int) -> None:
        def on_outcome(outcome: Outcome | None) -> None:
            outcomes.append(outcome)
            if left > 1:
                write(client, left - 1)

        put = Put(NAMESPACE, b"%d/%d" % (client, left), b"value")
        simulated.cluster.write(simulated.node(1), put, on_outcome=on_outcome)

    for client in range(clients):
        write(client, 5)
    simulated.until(lambda: len(outcomes) == 5 * clients)
    simulated.run((DELAY_MS + 2 * 1.5 * SYNC_MS) / 1_000)  # a sync takes up to 1.5 times SYNC_MS
    assert {outcome and outcome.ending for outcome in outcomes} == {Ending.ACKED}
    for host in simulated.cluster.hosts:
        assert all(simulated.shows(host, b"%d/1" % client) for client in range(clients))
    simulated.assert_recovered()
