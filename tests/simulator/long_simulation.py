"""Simulates clusters that live for weeks, to find problems that appear only after a long time.

The runs of `simulation.py` last half a minute, with many faults at the same time, and find races.
The runs of this module find data that grows without limit, and data that is removed too early.

Decides: how such a cluster is built, what happens in its weeks, and when it is judged: at the end
of each week, when all nodes are back and all garbage is purged.
Keeps true: the member machines are the real ones. As in production, they keep deletes for an hour
and logs for a day. Only digests and searches for garbage are less frequent, because they would take
most of the processor time. An idle node sends a digest every two minutes, and searches for garbage
every ten minutes.
In and out: a seed and a number of weeks in; a `LongReport` out, the same on every machine.
"""

import time
import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from kvp2p.core.ids import NamespaceId
from kvp2p.core.member.settings import ReplicaSettings
from tests.simulator.checkers import Violation, check
from tests.simulator.checkers.violations import worst_first
from tests.simulator.clients.administrator import Administrator
from tests.simulator.clients.workload import Workload, WorkloadPlan
from tests.simulator.faults.long_term_faults import DAY_S, HOUR_S, LongTermFaults
from tests.simulator.history import Expected, FaultEffect
from tests.simulator.seeds import Seeds
from tests.simulator.verdicts import Verdict
from tests.simulator.world.cluster import Cluster, ClusterPlan
from tests.simulator.world.host import Host, MachineFailed
from tests.simulator.world.network_links import NetworkProfile
from tests.simulator.world.virtual_time import SECOND, EndlessRun

ACKED_MIN: Final = 10
WEEK_S: Final = 7 * DAY_S
IDLE_MS: Final = 120_000
SETTINGS: Final = ReplicaSettings(
    digest_busy_ms=10_000,
    digest_idle_ms=IDLE_MS,
    purge_interval_ms=600_000,
    election_timeout_ms=6 * IDLE_MS,
)
# A cluster needs more than an hour until all garbage is purged: deletes are kept for one hour, and
# the clock that measures this hour may have been set back.
REST_S_MAX: Final = 5 * HOUR_S
STEP_S: Final = 20.0
LOOK_S: Final = 300.0  # how often the administrator looks at the cluster
DRIFT_PPM_MAX: Final = 100


@dataclass(frozen=True, slots=True)
class LongReport:
    """The result of a long run.

    `struck` counts the effects of each fault. `lines` are the last lines of the trace.
    """

    seed: int
    violations: tuple[Violation, ...]
    nodes: int
    days: float
    acked: int
    struck: dict[str, int]
    processor_s: float
    trace_digest: str
    lines: tuple[str, ...] = field(repr=False)


class LongSimulation:
    """A long run. `host_type` is the class of its nodes: `Host`, or a subclass with a planted
    bug.
    """

    def __init__(
        self,
        seed: int,
        weeks: int,
        *,
        host_type: type[Host] = Host,
        printer: Callable[[str], None] | None = None,
    ) -> None:
        self.seed = seed
        self.weeks = weeks
        self._seeds = Seeds(seed).child("age")
        random = self._seeds.random("plan")
        nodes = random.choice((3, 4, 5))
        plan = ClusterPlan(
            nodes=nodes,
            voters=random.choice((1, 3)),
            drifts_ppm=tuple(random.randint(-DRIFT_PPM_MAX, DRIFT_PPM_MAX) for _ in range(nodes)),
            network=NetworkProfile(redial_ms_max=IDLE_MS),
            settings=SETTINGS,
        )
        self._clients = WorkloadPlan(
            sessions=3,
            think_ms=random.choice((0.5, 2.0, 8.0)) * HOUR_S * 1_000,
            keys=random.choice((8, 40)),
            delete_share=0.25,
            expiry_share=0.4,
            expires_in_s_max=int(random.choice((HOUR_S, 3 * DAY_S))),
            chunked_share=0.1,
        )
        self.cluster = Cluster(self._seeds, plan, host_type, printer)
        self._faults = LongTermFaults(self.cluster, self._seeds.child("fates"))
        self._namespaces: list[NamespaceId] = []  # the clients of all weeks use the same namespaces
        self._violations: list[Violation] = []

    def run(self) -> LongReport:
        """Run all weeks, but stop after the first week that fails."""
        began = time.process_time()
        try:
            self.cluster.start()
            Administrator(self.cluster, self._seeds.random("administrator"), LOOK_S).start()
            self.cluster.history.append(Expected(("restart_leader", "set_clock"), ACKED_MIN))
            for week in range(self.weeks):
                self._live(week)
                final = self.cluster.final_records(self.cluster.schedule.now_ns, is_purged=True)
                self._violations += check([*self.cluster.history, *final])
                if any(violation.verdict.fails for violation in self._violations):
                    break
        except MachineFailed as failure:
            where = (
                "".join(traceback.format_exception(failure.__cause__)) if failure.__cause__ else ""
            )
            self._violations.append(Violation("machine", f"{failure}\n{where}"))
        except EndlessRun as failure:
            self._violations.append(Violation("C10", str(failure), Verdict.STUCK))
        return self._report(time.process_time() - began)

    def _live(self, week: int) -> None:
        """Run one week with clients and faults. Then end both, and wait until the cluster is at
        rest.
        """
        cluster = self.cluster
        cluster.note(f"week {week + 1}")
        first = 1 + week * self._clients.sessions
        clients = Workload(
            cluster, self._seeds.child("clients"), self._clients, first_session=first
        )
        clients.namespaces = self._namespaces
        clients.start()
        self._faults.begin()
        cluster.run_for(WEEK_S)
        clients.stop()
        self._faults.repair()
        self._rest(clients)

    def _rest(self, clients: Workload) -> None:
        """Wait until the cluster is idle, has a leader, has converged and has purged its garbage.

        All conditions must be true at the same moment: when a value expires, there is garbage
        again.
        """
        cluster = self.cluster
        conditions: dict[str, Callable[[], bool]] = {
            "every write has ended": clients.is_idle,
            "all nodes hear a leader": self._is_leader_heard,
            "all nodes are equal": lambda: cluster.are_equal(cluster.hosts),
            "all values have all chunks": cluster.has_all_chunks,
            "all garbage is purged": cluster.is_purged,
        }
        for _ in range(int(REST_S_MAX / STEP_S)):
            if all(condition() for condition in conditions.values()):
                break
            cluster.run_for(STEP_S)
        if all(condition() for condition in conditions.values()):
            cluster.readers.read_everything(cluster.hosts[0])
        for what, condition in conditions.items():
            if not condition():
                text = f"after {REST_S_MAX / HOUR_S:g} hours of rest this is still not true: {what}"
                self._violations.append(Violation("L", text, Verdict.STUCK))
        for host in cluster.hosts:
            host.check()

    def _is_leader_heard(self) -> bool:
        """Return whether the leader has told every other node that it serves."""
        leader = self.cluster.running_leader()
        return leader is not None and all(
            host.machine is not None
            and any(
                node == leader.node and digest.serves
                for node, digest in host.machine.shared.digests()
            )
            for host in self.cluster.hosts
            if host is not leader
        )

    def _report(self, processor_s: float) -> LongReport:
        cluster = self.cluster
        return LongReport(
            seed=self.seed,
            violations=worst_first(dict.fromkeys(self._violations)),
            nodes=len(cluster.hosts),
            days=cluster.schedule.now_ns / SECOND / DAY_S,
            acked=cluster.recorder.acked,
            struck=dict(
                Counter(
                    record.kind for record in cluster.history if isinstance(record, FaultEffect)
                )
            ),
            processor_s=processor_s,
            trace_digest=cluster.trace.digest(),
            lines=tuple(cluster.trace.lines),
        )
