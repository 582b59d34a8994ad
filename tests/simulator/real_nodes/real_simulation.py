"""One run with real nodes. `tests.simulator.simulation` runs its phases and judges it.

Decides: how the plan of a seed is reduced, because real nodes are slow.
Keeps true: the same seed gives the same run in every process, to the last log line.
In and out: a seed in; a `Report` out.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final

from kvp2p.server.node import member_driver
from kvp2p.server.node.member_driver import INBOX_EVENTS_MAX
from tests.simulator.faults.scenarios import scenario_plan
from tests.simulator.features.thin_line import ThinLine
from tests.simulator.real_nodes.deterministic_trio import deterministic, replacing
from tests.simulator.real_nodes.real_host import RealHost
from tests.simulator.real_nodes.trio_schedule import TrioSchedule
from tests.simulator.run_plan import RunPlan, draw_plan
from tests.simulator.seeds import Seeds
from tests.simulator.simulation import Part, Report, Simulation

# Only this share of the planned large values is written, because each of them takes up to 60
# messages to every node.
CHUNKED_SHARE: Final = 0.25
# A real node takes a hundred times as much processor time as a simulated one. So no run has more
# nodes than a scenario needs.
NODES_MAX: Final = scenario_plan.NODES
# left out: TCP does not lose or delay single messages
# TCP does not lose single messages, and no supervisor restarts these nodes for a salvage.
FAULTS_LEFT_OUT: Final = ("drop", "datagrams", "flip_bits")
# How many events the inbox of a driver can hold. Each run uses one of these numbers. With a small
# inbox, senders often have to wait.
INBOXES: Final = (
    2,
    30,
    INBOX_EVENTS_MAX,
)


def draw_real_plan(seeds: Seeds) -> RunPlan:
    """Draw the plan of a run with real nodes."""
    plan = draw_plan(seeds)
    network = replace(
        plan.cluster.network, queue_messages_max=seeds.random("inbox").choice(INBOXES)
    )
    nodes = min(plan.cluster.nodes, NODES_MAX)
    return replace(
        plan,
        cluster=replace(
            plan.cluster,
            nodes=nodes,
            voters=min(plan.cluster.voters, nodes),
            network=network,
        ),
        workload=replace(plan.workload, chunked_share=plan.workload.chunked_share * CHUNKED_SHARE),
        faults=tuple(fault for fault in plan.faults if fault.kind not in FAULTS_LEFT_OUT),
        # The other features need simulated members.
        features=tuple(name for name in plan.features if name == ThinLine.NAME),
    )


def simulate(
    seed: int,
    *,
    plan: RunPlan | None = None,
    part: Part | None = None,
    host_type: type[RealHost] = RealHost,
    printer: Callable[[str], None] | None = None,
) -> Report:
    """Simulate one seed. `host_type` is the class of the nodes: `RealHost`, or a subclass with a
    planted bug.
    """
    with prepared(
        seed, plan or draw_real_plan(Seeds(seed).child("real")), part, host_type, printer
    ) as simulation:
        return simulation.run()


@contextmanager
def prepared(
    seed: int,
    plan: RunPlan,
    part: Part | None = None,
    host_type: type[RealHost] = RealHost,
    printer: Callable[[str], None] | None = None,
) -> Iterator[Simulation]:
    """Provide a run that has not started. Its nodes live until the `with` block ends."""

    def on_log_line(line: str) -> None:
        cluster.trace.add(cluster.schedule.now_ns, line)

    inbox_events_max = plan.cluster.network.queue_messages_max
    with (
        deterministic(seed, on_log_line),
        replacing(member_driver, "INBOX_EVENTS_MAX", inbox_events_max),
    ):
        simulation = Simulation(seed, plan=plan, part=part, host_type=host_type, printer=printer)
        cluster = simulation.cluster
        schedule = cluster.schedule
        assert isinstance(schedule, TrioSchedule), "a RealHost needs it"
        try:
            yield simulation
        finally:
            schedule.close()
