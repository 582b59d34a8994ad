"""Faults that a cluster meets in weeks: restarts, long absences, cuts, forced leaders, drifting
clocks and old backups.

The faults of `nemesis.py` strike every few seconds. The faults of this module show problems that
need more time: while a node is away, the others trim their logs and purge deletes.

Decides: when each fault happens, and how long it lasts.
Keeps true: no fault may lose an acknowledged write, so a backup is restored only while all disks
have the same contents. A fault is recorded only when it had an effect.
In and out: a cluster in; `FaultEffect` records out. `repair` ends all faults.
"""

from collections.abc import Callable
from random import Random
from typing import Final

from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.ids import DISK_BYTES, DiskId
from kvp2p.core.state.apply import mark_restored
from tests.simulator.history import FaultEffect
from tests.simulator.seeds import Seeds
from tests.simulator.world.cluster import Cluster
from tests.simulator.world.host import Host
from tests.simulator.world.network_links import Direction
from tests.simulator.world.virtual_time import SECOND

HOUR_S: Final = 3_600.0
DAY_S: Final = 24 * HOUR_S
# The mean time between two faults of the same kind.
RHYTHMS_S: Final = {
    "restart_leader": 0.8 * DAY_S,
    "away": 1.5 * DAY_S,
    "cut": 2.5 * DAY_S,
    "force_leader": 2.5 * DAY_S,
    "set_clock": 0.5 * DAY_S,
    "restore": 4.0 * DAY_S,
}
NOTICE_MS: Final = 200.0


class LongTermFaults:
    """All faults of a long run.

    Call `begin` at the start of each week, and `repair` at its end. No fault happens between
    `repair` and the next `begin`.
    """

    def __init__(self, cluster: Cluster, seeds: Seeds) -> None:
        self.cluster = cluster
        # `begin` and `repair` increase this number, and so cancel all actions that were scheduled
        # before.
        self._week = 0
        self._randoms = {kind: seeds.random(kind) for kind in RHYTHMS_S}
        self._cuts: list[list[Direction]] = []
        self._kinds: dict[str, Callable[[Random], None]] = {
            "restart_leader": self._restart_leader,
            "away": self._away,
            "cut": self._cut,
            "force_leader": self._force_leader,
            "set_clock": self._set_clock,
            "restore": self._restore,
        }

    def begin(self) -> None:
        """Start the faults of a week."""
        self._week += 1
        for kind in RHYTHMS_S:
            self._strike_later(kind)

    def repair(self) -> None:
        """End the week: heal every cut and start every node."""
        self._week += 1
        while self._cuts:
            self.cluster.heal(self._cuts.pop())
        for host in self.cluster.hosts:
            self._start(host)

    # --- the rhythm

    def _after(self, seconds: float, action: Callable[[], None]) -> None:
        week = self._week

        def act() -> None:
            if week == self._week:
                action()

        self.cluster.schedule.after(seconds * SECOND, act)

    def _strike_later(self, kind: str) -> None:
        random = self._randoms[kind]

        def strike() -> None:
            self._kinds[kind](random)
            self._strike_later(kind)

        self._after(random.expovariate(1 / RHYTHMS_S[kind]), strike)

    def _struck(self, kind: str, host: Host | None, text: str) -> None:
        name = "" if host is None else host.name
        self.cluster.history.append(FaultEffect(self.cluster.schedule.now_ns, kind, name, text))
        self.cluster.note(f"{kind} {name}: {text}")

    # --- the faults

    def _start(self, host: Host) -> None:
        if not host.is_alive:
            host.start()

    def _stop_for(self, host: Host, seconds: float, random: Random) -> None:
        self.cluster.crash(host, random.choice((0.0, 1.0)), NOTICE_MS)
        self._after(seconds, lambda: self._start(host))

    def _restart_leader(self, random: Random) -> None:
        leader = self.cluster.leader()
        if leader is not None and leader.is_alive:
            self._struck("restart_leader", leader, "for a moment")
            self._stop_for(leader, random.uniform(1, 60), random)

    def _away(self, random: Random) -> None:
        """Stop a follower, sometimes for longer than the others keep deletes and logs."""
        leader = self.cluster.leader()
        others = [host for host in self.cluster.alive() if host is not leader]
        if others:
            host = random.choice(others)
            hours = random.choice((0.5, 5, 30, 90)) * random.uniform(0.7, 1.3)
            self._struck("away", host, f"for {hours:.1f} hours")
            self._stop_for(host, hours * HOUR_S, random)

    def _cut(self, random: Random) -> None:
        hosts = self.cluster.hosts
        group = random.sample(hosts, random.randint(1, len(hosts) - 1))
        hours = random.choice((0.1, 3, 30)) * random.uniform(0.7, 1.3)
        self._struck(
            "cut",
            None,
            f"{' '.join(host.name for host in group)} from the others, for {hours:.1f} hours",
        )
        directions = self.cluster.cut_off(group)
        self._cuts.append(directions)

        def heal() -> None:
            self._cuts.remove(directions)
            self.cluster.heal(directions)

        self._after(hours * HOUR_S, heal)

    def _force_leader(self, random: Random) -> None:
        """Stop the leader for hours. If no other node can be elected, an operator forces one to
        lead.
        """
        leader = self.cluster.leader()
        others = [host for host in self.cluster.alive() if host is not leader]
        if leader is None or not leader.is_alive or not others:
            return
        self._stop_for(leader, random.choice((0.2, 5, 50)) * HOUR_S, random)
        successor = random.choice(others)

        def on_outcome(outcome: Outcome | None) -> None:
            if outcome is not None and outcome.ending is Ending.ACKED:
                self._struck("force_leader", successor, f"after {leader.name}")

        def force_leader() -> None:
            if successor.is_alive:
                self.cluster.force_leader(successor, on_outcome)

        self._after(random.uniform(0.5, 1) * HOUR_S, force_leader)

    def _set_clock(self, random: Random) -> None:
        """Correct a drifted clock, as a time server does.

        One clock in ten is set to a wrong time instead.
        """
        host = random.choice(self.cluster.hosts)
        now_ns = self.cluster.schedule.now_ns
        drifted_ms = (host.oscillator.own_ns(now_ns) - now_ns) // 1_000_000
        wrong_ms = (
            random.randint(-30_000, 30_000) if random.random() < 0.1 else random.randint(-20, 20)
        )
        step_ms = wrong_ms - drifted_ms - host.clock_offset_ms
        host.clock_offset_ms += step_ms
        self._struck("set_clock", host, f"by {step_ms} ms, to {wrong_ms} ms off")

    def _restore(self, random: Random) -> None:
        """Restore a node from a backup that is up to four days old, as `kvp2p restore` does."""
        host = random.choice(self.cluster.hosts)
        copy = host.disk.store.copy()
        generation = host.disk.generation
        days = random.choice((0.1, 1, 3)) * random.uniform(0.7, 1.3)

        def put_back() -> None:
            has_copies = (
                self.cluster.are_equal(self.cluster.hosts) and self.cluster.has_all_chunks()
            )
            if host.disk.generation != generation or not has_copies:
                return
            if host.is_alive:
                self.cluster.crash(host, 0.0, NOTICE_MS)
            with copy.write() as txn:
                mark_restored(txn, DiskId(random.randbytes(DISK_BYTES)))
            self.cluster.before_disk_loss(host)
            host.disk.replace(copy)
            self.cluster.before_disk_loss(host)  # the backup may name its node as the only voter
            self._struck("restore", host, f"a backup of {days:.1f} days ago")
            self._start(host)

        self._after(days * DAY_S, put_back)
