"""The nemesis: it starts all faults of a run, and ends them.

Decides: when each kind of fault strikes. Each kind has its own rhythm, and each strike its own
random generator. So adding a kind or leaving out a strike changes nothing for the other strikes.
Keeps true: faults do only what a cluster must survive (`may_lose_disk`). `fired` counts only
strikes that had an effect.
In and out: a cluster in; `fired` and a `FaultEffect` record for each effect out. `stop` ends all
faults and repairs everything.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from random import Random

from kvp2p.core.data.voters import VoterId
from kvp2p.core.ids import DiskId
from tests.simulator.exemptions import Exemption
from tests.simulator.history import FaultEffect
from tests.simulator.seeds import Seeds
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.host import Host
from tests.simulator.world.network_links import Direction
from tests.simulator.world.virtual_time import SECOND

# a kind of fault, and the number of the strike among all strikes of this kind
Strike = tuple[str, int]


@dataclass(frozen=True, slots=True)
class FaultPlan:
    """A kind of fault that strikes in a run. The time between two strikes is 0.5 to 1.5 times
    `every_s`.
    """

    kind: str
    every_s: float


@dataclass(frozen=True, slots=True)
class FaultKind:
    """A kind of fault: its function, how often it usually strikes, and which runs may have it.

    The greater `chance` is, the more runs have the fault. Only runs with at least `nodes_min` nodes
    can have it.
    """

    strike: Callable[[Nemesis, Random], None]
    every_s: float = 6.0
    chance: float = 0.4
    nodes_min: int = 2
    is_scenario: bool = False  # it needs a calm cluster, so the other faults wait for its end


class Nemesis:
    """All faults of a run.

    `only` limits the run to these strikes. `tests/simulator/shrinking.py` uses it to find out
    which strikes make a run fail.
    """

    def __init__(
        self,
        cluster: Cluster,
        seeds: Seeds,
        plans: tuple[FaultPlan, ...],
        kinds: Mapping[str, FaultKind],
        only: frozenset[Strike] | None = None,
    ) -> None:
        self.cluster = cluster
        self.fired: dict[str, int] = {plan.kind: 0 for plan in plans}
        self.struck: list[Strike] = []  # in the order of time
        self.is_stopped = False
        self.is_in_scenario = False
        # Nodes that a fault has stopped and will start again itself. Other faults must not start
        # them.
        self.kept_down: list[Host] = []
        self._only_missing = False
        self._plans = plans
        self._kinds = kinds
        self._only = only
        self._seeds = seeds
        self._rhythms = {plan.kind: seeds.random(f"rhythm of {plan.kind}") for plan in plans}
        self._repairs: list[Callable[[], None]] = []

    def start(self) -> None:
        """Let all kinds of faults begin."""
        for plan in self._plans:
            self._strike_later(plan, 0, 0.3)

    def _strike_later(self, plan: FaultPlan, number: int, factor: float) -> None:
        def strike() -> None:
            if self.is_stopped:
                return
            is_due = self._is_due(plan.kind)
            if self._only is not None:
                is_due = (plan.kind, number) in self._only
            if is_due and not self.is_in_scenario:
                self.struck.append((plan.kind, number))
                random = self._seeds.random(f"{plan.kind} {number}")
                self._kinds[plan.kind].strike(self, random)
            self._strike_later(plan, number + 1, 1.0)

        self.after(plan.every_s * (0.5 + self._rhythms[plan.kind].random()) * factor, strike)

    def _is_due(self, kind: str) -> bool:
        if self._kinds[kind].is_scenario:
            is_repeated = len(self._plans) == 1 and not self._only_missing
            return is_repeated or not self.fired[kind]
        if any(self._kinds[missing].is_scenario for missing in self.missing()):
            return False
        return not (self._only_missing and self.fired[kind])

    def strike_missing_only(self) -> None:
        """From now on, start only kinds of faults that have not had an effect yet.

        All clocks are corrected, because a node with a wrong clock cannot be forced to lead.
        """
        self._only_missing = True
        for host in self.cluster.hosts:
            host.clock_offset_ms = 0

    def missing(self) -> list[str]:
        """Return the kinds of faults that have not had an effect yet."""
        return [kind for kind, count in self.fired.items() if not count]

    def stop(self) -> None:
        """End all faults: heal every cut, repair every disk, start every stopped or paused node."""
        self.is_stopped = True
        while self._repairs:
            self._repairs.pop()()
        self.kept_down.clear()
        for host in self.cluster.hosts:
            host.disk.stall_ns = 0  # cancel a stall that has not begun
            if host.is_paused:
                host.resume()
        for host in self.cluster.hosts:
            if not host.is_alive:
                host.start()

    # --- for the faults

    def count_effect(self, kind: str) -> None:
        """Count and record that a fault had an effect."""
        self.fired[kind] = self.fired.get(kind, 0) + 1
        self.cluster.history.append(FaultEffect(self.cluster.schedule.now_ns, kind, "", ""))

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        """Call `action` after `seconds` of virtual time."""
        self.cluster.schedule.after(seconds * SECOND, action)

    def repair_after(self, seconds: float, repair: Callable[[], None]) -> None:
        """Call `repair` after `seconds`, or when `stop` ends all faults, if that is earlier."""
        self._repairs.append(repair)

        def repair_once() -> None:
            if repair in self._repairs:
                self._repairs.remove(repair)
                repair()

        self.after(seconds, repair_once)

    def cut_for(self, seconds: float, directions: list[Direction]) -> None:
        """Hold back all bytes in these directions for `seconds`."""
        self.cluster.network.cut(directions)
        self.repair_after(seconds, lambda: self.cluster.heal(directions))

    def cut_off_for(self, seconds: float, group: list[Host], one_way: str = "") -> None:
        """Cut a group off from all other nodes for `seconds`. See `Cluster.cut_off`."""
        directions = self.cluster.cut_off(group, one_way)
        self.repair_after(seconds, lambda: self.cluster.heal(directions))

    def kill(self, victim: Host, random: Random) -> None:
        """Kill a process. Of the batches in flight, none, some or all reach the disk."""
        share_kept = random.choice((0.0, 1.0, random.random()))
        # Peers notice the crash soon if only the process was killed. If the machine lost its power,
        # they notice it only after a timeout.
        self.cluster.crash(victim, share_kept, random.choice((5.0, 200.0, 3_000.0)))

    def pause_for(self, seconds: float, host: Host) -> None:
        """Pause a process for `seconds`, or until it ends."""
        life = host.life
        host.pause()

        def resume() -> None:
            if host.is_paused and host.life == life:
                host.resume()

        self.after(seconds, resume)

    def restart(self, host: Host) -> None:
        """Start a stopped process, unless another fault keeps it down."""
        if not host.is_alive and host not in self.kept_down and not self.is_stopped:
            host.start()

    def may_lose_disk(self, victim: Host) -> bool:
        """Return whether kvp2p promises that the loss of this disk loses no acknowledged write.

        That is the case if this disk and all other lost disks belong to a minority of the
        voters. A disk counts as lost until its node is a voter again. The only voter
        may lose its disk only if another disk has all its data.
        """
        cluster = self.cluster
        if Exemption.NO_FAULT_BEFORE_TWO_LOGS_MEET.applies(cluster.has_unnoticed_fork()):
            return False
        others = self._others_of_epoch(victim)
        whole = _intact_voters(others)
        for host in (victim, *others):
            for voter_ids in cluster.voters_of(host):
                if {voter_id.node for voter_id in voter_ids} == {victim.node}:
                    if not self.has_copy_elsewhere(victim):
                        return False
                elif 2 * len(voter_ids & whole) <= len(voter_ids):
                    return False
        return True

    def _others_of_epoch(self, victim: Host) -> list[Host]:
        cluster = self.cluster
        epoch = self.cluster.epoch_of(victim)
        return [
            host for host in cluster.hosts if host is not victim and cluster.epoch_of(host) == epoch
        ]

    def has_copy_elsewhere(self, victim: Host) -> bool:
        """Return whether another disk has all data of the victim's disk, including chunks."""
        with victim.disk.store.read() as txn:
            position = txn.position
        for host in self._others_of_epoch(victim):
            with host.disk.store.read() as txn:
                is_complete = txn.bootstrapped and next(txn.pending_rows(), None) is None
                if (
                    is_complete
                    and not host.disk.store.is_damaged
                    and self.cluster.recorder.ledger.is_on_branch(position, txn.position)
                ):
                    return True
        return False


def are_intact_majority(cluster: Cluster, hosts: list[Host]) -> bool:
    """Return whether the intact disks of these nodes are a majority of the voters of each node."""
    whole = _intact_voters(hosts)
    sets = (voter_ids for host in cluster.hosts for voter_ids in cluster.voters_of(host))
    return all(2 * len(voter_ids & whole) > len(voter_ids) for voter_ids in sets)


def _intact_voters(hosts: list[Host]) -> set[VoterId]:
    return {VoterId(host.node, disk) for host in hosts if (disk := _disk_of(host)) is not None}


def _disk_of(host: Host) -> DiskId | None:
    """Return the id of a host's disk, or None if the disk lacks data since its loss."""
    with host.disk.store.read() as txn:
        return txn.disk if txn.bootstrapped and not host.disk.store.is_damaged else None
