"""One run: a seed becomes a cluster with clients, features and faults, and a report.

Decides: the phases of a run. In the *safety* phase faults strike while clients write and read. In
the *liveness* phase there are no more faults: all nodes must become equal, and each node must
accept writes. A step that misses its usual time is slow, and one that never ends is stuck.
Keeps true: the safety phase goes on for a while if too little has happened in it.
In and out: a seed in; a `Report` out, the same on every machine.
Source: the simulator of TigerBeetle has the same two phases.
"""

import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field

from kvp2p.core.data.operations import Ending, Outcome, Put
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import CLOCK_JUMP_WAIT_MS
from tests.simulator.checkers import Figures, Violation, check, figures
from tests.simulator.checkers.run_coverage import count_client_work, idle
from tests.simulator.checkers.violations import worst_first
from tests.simulator.checkers.watch_streams import count_watching
from tests.simulator.checkers.write_outcomes import check_no_alarm
from tests.simulator.clients.administrator import Administrator
from tests.simulator.clients.chunked_uploads import UPLOAD_MS_MAX
from tests.simulator.clients.client_habits import count_habits
from tests.simulator.clients.watchers import Watchers
from tests.simulator.clients.workload import Act, Workload
from tests.simulator.exemptions import Exemption, recording_exemptions
from tests.simulator.faults.all_faults import FAULTS, SCENARIOS
from tests.simulator.faults.nemesis import Nemesis, Strike
from tests.simulator.features.all_features import FEATURES
from tests.simulator.features.feature import Stage
from tests.simulator.history import Expected, Record
from tests.simulator.observers.monitor import Monitor
from tests.simulator.run_plan import RunPlan, draw_plan
from tests.simulator.seeds import Seeds
from tests.simulator.verdicts import Verdict
from tests.simulator.world.cluster import Cluster, NotReached
from tests.simulator.world.host import Host, MachineFailed
from tests.simulator.world.virtual_time import SECOND, EndlessRun

ACKED_MIN = 200
CHANGES_MIN = 10  # that watchers receive; usually they receive some hundred
SAFETY_S_MAX = 600.0  # a run waits until then for its writes and changes
IDLE_S_MAX = 60  # it waits this long for the effects of its faults, and for a watcher that resumes
CHECK_EVERY_S = 20  # between checks while the safety phase is extended
# The next times are the usual ones.
END_WRITES_S_MAX = 15.0 + UPLOAD_MS_MAX / 1_000
BOOT_S_MAX = 30.0
CONVERGE_S_MAX = 60.0  # enough for link timeouts, retries and a snapshot; guess
PROBE_S_MAX = 30.0
# The time until all large values have all chunks. A node with an empty disk may have to pull a few
# thousand chunks, each with a round trip of 80 ms.
ALL_CHUNKS_S_MAX = 180.0
PURGE_S_MAX = 180.0
EXPIRY_S = 20.0  # how long a run waits for its values to expire; in most runs all do


@dataclass(frozen=True, slots=True)
class Part:
    """A part of a run: a shorter safety phase, with only these strikes and client actions.

    A partial run is not judged as idle.
    """

    safety_s: float
    strikes: frozenset[Strike]
    acts: frozenset[Act]


@dataclass(frozen=True, slots=True)
class Report:
    """The result of a run.

    The worst `violations` are first. `trace_digest` is the digest of the whole trace, and `lines`
    are its last lines.
    """

    seed: int
    violations: tuple[Violation, ...]
    exemptions: frozenset[Exemption]  # those that have applied
    acked: int
    unknown: int
    refused: int
    fired: dict[str, int]  # how often each fault, command, feature and client had an effect
    hidden: int  # reads that found an expired value
    nodes: int
    # from the end of all faults until all nodes were equal
    recovery_s: float
    virtual_s: float
    real_s: float
    events: int
    trace_digest: str
    figures: Figures
    safety_s: float  # length of the safety phase
    strikes: tuple[Strike, ...] = field(repr=False)
    acts: tuple[Act, ...] = field(repr=False)
    lines: tuple[str, ...] = field(repr=False)
    history: tuple[Record, ...] = field(repr=False)
    features: dict[str, dict[str, int]]  # the counts of each feature

    @property
    def failures(self) -> tuple[Violation, ...]:
        """The violations that fail the run. The others are only counted."""
        return tuple(violation for violation in self.violations if violation.verdict.fails)


class Simulation:
    """A run. `host_type` may have a planted bug. It is the class of the members, or of the
    processes of a feature.
    """

    def __init__(
        self,
        seed: int,
        *,
        plan: RunPlan | None = None,
        part: Part | None = None,
        host_type: type = Host,
        printer: Callable[[str], None] | None = None,
    ) -> None:
        seeds = Seeds(seed)
        self.seed = seed
        self.plan = plan if plan is not None else draw_plan(seeds)
        member_type = host_type if issubclass(host_type, Host) else Host
        self.cluster = Cluster(seeds, self.plan.cluster, member_type, printer)
        self.part = part
        acts, strikes = (None, None) if part is None else (part.acts, part.strikes)
        self.workload = Workload(self.cluster, seeds.child("workload"), self.plan.workload, acts)
        self.watchers = Watchers(self.cluster, seeds.child("watchers"), self.workload.namespaces)
        self.nemesis = Nemesis(
            self.cluster, seeds.child("faults"), self.plan.faults, FAULTS | SCENARIOS, strikes
        )
        stage = Stage(self.cluster, self.workload.namespaces, self.plan.names, host_type)
        self.features = stage.features
        for name, feature_type in FEATURES.items():
            if name in self.plan.features:
                self.features[name] = feature_type(stage, seeds.child(name))
        self._administrator = Administrator(self.cluster, seeds.random("administrator"))
        self._monitor = Monitor(self.cluster)
        self._reunited_ns: int | None = None
        self._safety_began_ns = 0
        self._safety_ended_ns: int | None = None
        self._violations: list[Violation] = []
        self._recovery_s = 0.0
        self._is_purged = False

    def run(self) -> Report:
        """Run all phases and all checkers."""
        began = time.perf_counter()
        with recording_exemptions() as exemptions:
            self._run_and_check()
        return self._report(time.perf_counter() - began, self.plan.exemptions | exemptions)

    def _run_and_check(self) -> None:
        try:
            self._run_phases()
            self._check()
        except MachineFailed as failure:
            where = (
                "".join(traceback.format_exception(failure.__cause__)) if failure.__cause__ else ""
            )
            self._violations.append(Violation("machine", f"{failure}\n{where}"))
        except EndlessRun as failure:
            self._violations.append(Violation("C10", str(failure), Verdict.STUCK))

    def _run_phases(self) -> None:
        try:
            self._boot()
            self._safety()
            self._liveness()
        except NotReached as failure:
            self._violations.append(Violation("L", str(failure), Verdict.STUCK))

    def _check(self) -> None:
        for feature in self.features.values():
            self.cluster.history.extend(feature.last_records())
        self.cluster.history.extend(
            self.cluster.final_records(self._reunited_ns, is_purged=self._is_purged)
        )
        self.cluster.history.extend(
            self.cluster.recorder.measurements(
                self.cluster.network.counts["queued_max"],
                self.cluster.plan.network.queue_messages_max,
            )
        )
        if self.part is None:
            faults = tuple(self.nemesis.fired)
            keeps_history = self.plan.keeps_history
            expected = Expected(faults, ACKED_MIN, CHANGES_MIN, keeps_history)
            self.cluster.history.append(expected)
            for feature in self.features.values():
                effects = feature.effects()
                kinds = (feature.NAME, *feature.kinds)
                self._violations.extend(idle(kind) for kind in kinds if not effects.get(kind))
        self._violations.extend(check(self.cluster.history))

    def _boot(self) -> None:
        cluster = self.cluster
        cluster.start()
        started = [host for host in cluster.hosts if host.is_alive]
        cluster.reach("boot", BOOT_S_MAX, lambda: cluster.are_equal(started))
        for name, feature in self.features.items():
            feature.boot()
            cluster.reach(f"boot of {name}", BOOT_S_MAX, lambda: cluster.are_equal(started))

    def _safety(self) -> None:
        cluster = self.cluster
        cluster.note(f"safety phase: {', '.join(sorted(self.plan.names))}")
        self._safety_began_ns = cluster.schedule.now_ns
        self._administrator.start()
        self._monitor.start()
        self.workload.start()
        self.watchers.start()
        self.nemesis.start()
        for feature in self.features.values():
            feature.start()
        if self.part is not None:
            cluster.run_for(self.part.safety_s)
            return
        cluster.run_for(self.plan.safety_s)
        self.nemesis.strike_missing_only()
        waited_s = 0
        while cluster.schedule.now_ns < SAFETY_S_MAX * SECOND and (
            cluster.recorder.acked < ACKED_MIN
            or self.watchers.changes() < CHANGES_MIN
            or (waited_s < IDLE_S_MAX and self._has_idle_kind())
        ):
            cluster.run_for(1.0)
            waited_s += 1
            if waited_s % CHECK_EVERY_S == 0 and self._is_unsafe():
                break  # after a violation, this loop might not end by itself

    def _has_idle_kind(self) -> bool:
        return bool(self.nemesis.missing()) or not count_watching(self.cluster.history)["resumes"]

    def _is_unsafe(self) -> bool:
        return any(found.verdict is Verdict.UNSAFE for found in check(self.cluster.history))

    def _liveness(self) -> None:
        cluster = self.cluster
        cluster.note("liveness phase: all faults have ended")
        self._safety_ended_ns = cluster.schedule.now_ns
        self._monitor.stop()
        self.workload.stop()
        self.watchers.slow_down()
        self.nemesis.stop()
        for feature in self.features.values():
            feature.stop()
        began_ns = cluster.schedule.now_ns
        backlog_s = sum(feature.backlog_s() for feature in self.features.values())
        cluster.reach("every write ends", END_WRITES_S_MAX + backlog_s, self.workload.is_idle)
        cluster.reach("all nodes are equal", CONVERGE_S_MAX + backlog_s, self._are_equal)
        self._recovery_s = (cluster.schedule.now_ns - began_ns) / SECOND
        self._probe()
        cluster.reach("all have one log", CONVERGE_S_MAX, self._are_equal)
        self._reunited_ns = cluster.schedule.now_ns
        cluster.reach("every write of a feature ends", CONVERGE_S_MAX, self._are_features_idle)
        # A run that has failed need not wait.
        if not any(alarm.verdict.fails for alarm in check_no_alarm(cluster.history)):
            self._finish_features_and_purge()
        # If this wait is stuck, the checkers find the problem in the stores.
        cluster.wait("all values have all chunks", ALL_CHUNKS_S_MAX, cluster.has_all_chunks)
        self._settle()
        self._finish_watchers()
        cluster.readers.read_everything(cluster.hosts[0])
        self.workload.contenders.check_total()

    def _are_equal(self) -> bool:
        return self.cluster.are_equal(self.cluster.hosts)

    def _are_features_idle(self) -> bool:
        return all(feature.is_idle() for feature in self.features.values())

    def _probe(self) -> None:
        """Write through every node until each one has acknowledged a write."""
        cluster = self.cluster
        namespace = NamespaceId(bytes(16))
        has_acked: dict[str, bool] = {}

        def send(host: Host) -> None:
            def on_outcome(outcome: Outcome | None) -> None:
                if outcome is not None and outcome.ending is Ending.ACKED:
                    has_acked[host.name] = True
                else:
                    cluster.schedule.after(0.5 * SECOND, lambda: send(host))

            if len(has_acked) < len(cluster.hosts) and host.is_alive:
                cluster.write(
                    host,
                    Put(namespace, b"probe of " + host.name.encode(), b"liveness"),
                    on_outcome=on_outcome,
                )

        for host in cluster.hosts:
            send(host)
        self.cluster.reach(
            "every node accepts writes", PROBE_S_MAX, lambda: len(has_acked) == len(cluster.hosts)
        )

    def _finish_features_and_purge(self) -> None:
        cluster = self.cluster
        expired_ns = cluster.schedule.now_ns + int(EXPIRY_S * SECOND)
        for feature in self.features.values():
            feature.recover()
        if self.plan.workload.expiry_share:
            # Wait until values have expired. Then observers check that clients cannot read them any
            # more [C7], and a Purge must remove them.
            cluster.run_for(max(0, expired_ns - cluster.schedule.now_ns) / SECOND)
        self._purge()
        for feature in self.features.values():
            feature.finish()
        self._purge()  # the start of an archive leaves a tombstone

    def _purge(self) -> None:
        """Wait until all garbage is purged [I8], unless that would take hours."""
        cluster = self.cluster
        if cluster.plan.settings.purge_after_ms > PURGE_S_MAX * 1_000:
            return

        def has_settled() -> bool:
            machines = [host.machine for host in cluster.alive() if host.machine is not None]
            return not any(machine.shared.settled.is_waiting for machine in machines)

        # After a jump of the only voter's clock, Purges wait [C22].
        wait_s = CLOCK_JUMP_WAIT_MS / 1_000 + 10
        cluster.wait("the time has settled", wait_s, lambda: has_settled() or cluster.is_purged())
        # A value may expire during this wait, and then stays for `purge_after_ms`.
        seconds = self.plan.workload.expires_in_s_max + PURGE_S_MAX
        cluster.wait("all garbage is purged", seconds, cluster.is_purged)
        self._is_purged = True

    def _settle(self) -> None:
        """Compare all nodes once more at rest, and let every machine check its invariants.

        First wait for several digests, because after a single digest a node may estimate the
        leader's clock too low.
        """
        self.cluster.run_for(max(5.0, 3 * self.plan.cluster.settings.digest_idle_ms / 1_000))
        for host in self.cluster.hosts:
            host.check()
        # A Purge may still be on its way, if `_purge` has not waited for it. So wait until the
        # nodes are equal again.
        self.cluster.reach("all nodes are equal at rest", CONVERGE_S_MAX, self._are_equal)

    def _finish_watchers(self) -> None:
        """Let all watchers catch up, at a moment when the nodes are equal."""
        self.cluster.reach(
            "all watchers have caught up",
            CONVERGE_S_MAX,
            lambda: (
                self._are_equal()
                and self._are_features_idle()
                and not self.cluster.open_writes
                and self.watchers.try_to_finish()
            ),
        )

    def _report(self, real_s: float, exemptions: frozenset[Exemption]) -> Report:
        cluster = self.cluster
        ended_ns = (
            cluster.schedule.now_ns if self._safety_ended_ns is None else self._safety_ended_ns
        )
        endings = [getattr(record, "ending", "") for record in cluster.history]
        fired = self.nemesis.fired | count_habits(cluster.history)
        fired |= count_client_work(cluster.history)
        for feature in self.features.values():
            fired.update(feature.effects())
        return Report(
            seed=self.seed,
            violations=worst_first(self._violations),
            exemptions=exemptions,
            acked=cluster.recorder.acked,
            unknown=endings.count("unknown") + endings.count("lost"),
            refused=endings.count("refused"),
            fired=fired,
            hidden=cluster.readers.hidden,
            nodes=cluster.plan.nodes,
            recovery_s=self._recovery_s,
            virtual_s=cluster.schedule.now_ns / SECOND,
            real_s=real_s,
            events=cluster.schedule.events_run,
            trace_digest=cluster.trace.digest(),
            figures=figures(cluster.history),
            safety_s=(ended_ns - self._safety_began_ns) / SECOND,
            strikes=tuple(self.nemesis.struck),
            acts=tuple(self.workload.acted),
            lines=tuple(cluster.trace.lines),
            history=tuple(cluster.history),
            features={name: dict(feature.counts) for name, feature in self.features.items()},
        )
