"""A steady load of writes, and how many of them are acknowledged in each second.

Decides: which seconds are judged. When the leader is lost, or a majority of the voters were away,
the nodes have 6 s to elect a leader. These seconds are not judged. During a partition, only writes
on the side with a majority of the voters count. The first second of a partition and the 5 s after
it are not judged. At all other times every write counts.
Keeps true: writes are due at fixed times, whatever the pace of the nodes. So when a node stalls,
the writes that are due meanwhile wait too, and their latency shows this.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Any, NamedTuple

import trio

from scripts.programs.load_generator import LatencySummary, percentile, run_open_loop
from scripts.programs.outcome_client import Acked, Refused
from tests.chaos.clients.client_sessions import Session
from tests.chaos.target_cluster import Outage, TargetCluster

PREFIX = "load/"
KEYS_MAX = 1_000  # so that a run writes each key many times
VALUE = b"." * 60
ACKED_SHARE_MIN = 0.95
WRITES_MAX = 2_000  # the most writes under way at the same time
# The most writes under way at one node. Writes at a node that is cut off wait for 5 s. Without this
# limit they would use up WRITES_MAX, and no writes would go to the other nodes.
WRITES_PER_NODE_MAX = 256
DRAIN_SECONDS = 30.0  # longer than a client waits for an answer
ELECTION_SECONDS_MAX = 6.0  # claim C13 of kvp2p/docs/explanation/testing.md
ON_THE_WAY_SECONDS = 1.0  # writes that are on their way when a fault begins take this long at most
SETTLE_SECONDS = 5.0  # after a partition nodes connect again and exchange what they missed
SIDE_WRITES_MIN = 40  # a second of a partition is judged only if at least this many writes count


class Sample(NamedTuple):
    """A write of the load. It was due `due_s` seconds after the load began."""

    node: str
    due_s: float
    latency_ms: float
    is_acked: bool


class Second(NamedTuple):
    """The writes that were due in one second: how many count (`offered`), and how many of these
    were acknowledged.

    `is_cut` means that there was a partition, so only writes on one side count.
    """

    acked: int
    offered: int
    is_cut: bool


class SteadyLoad:
    """Writes at a fixed rate through all nodes."""

    def __init__(
        self, target: TargetCluster, sessions: Mapping[str, Session], writes_per_s: float
    ) -> None:
        self.writes_per_s = writes_per_s
        self.samples: list[Sample] = []
        self.codes: Counter[str] = Counter()
        self.began_at = 0.0
        self.summary: LatencySummary | None = None
        self._target = target
        self._sessions = sessions
        self._under_way: Counter[str] = Counter()

    @property
    def keys(self) -> list[str]:
        return [f"{PREFIX}{number}" for number in range(min(KEYS_MAX, len(self.samples)))]

    @property
    def newest(self) -> str:
        """Return the greatest acknowledged version."""
        return max(session.newest for session in self._sessions.values())

    async def run(self, seconds: float) -> None:
        """Start writes for `seconds`, and return when all of them have ended."""
        self.began_at = trio.current_time()
        self.summary = await run_open_loop(
            self._write,
            rate_per_s=self.writes_per_s,
            duration_s=seconds,
            outstanding_max=WRITES_MAX,
            drain_s=DRAIN_SECONDS,
        )

    async def _write(self, number: int) -> str:
        name = self._choose_node(number)
        due_s = number / self.writes_per_s
        self._under_way[name] += 1
        try:
            outcome = await self._sessions[name].put(f"{PREFIX}{number % KEYS_MAX}", body=VALUE)
        finally:
            self._under_way[name] -= 1
        latency_ms = 1_000 * (trio.current_time() - self.began_at - due_s)
        is_acked = isinstance(outcome, Acked)
        self.samples.append(Sample(name, due_s, latency_ms, is_acked))
        if not isinstance(outcome, Acked):
            code = outcome.code if isinstance(outcome, Refused) else outcome.reason
            self.codes[f"{outcome.outcome} {code.partition(':')[0]}"] += 1
        return outcome.outcome

    def _choose_node(self, number: int) -> str:
        """Choose a node in turn. Prefer nodes without a fault, and with few writes under way."""
        names = list(self._sessions)
        running = [name for name in names if not self._target.locks[name].locked()] or names
        free = [name for name in running if self._under_way[name] < WRITES_PER_NODE_MAX]
        voters = free or running
        return voters[number % len(voters)]

    def outages(self) -> list[Outage]:
        """Return the faults of the run, in seconds since the load began."""
        return [
            outage._replace(
                began_at=outage.began_at - self.began_at, ended_at=outage.ended_at - self.began_at
            )
            for outage in sorted(self._target.outages, key=lambda outage: outage.began_at)
        ]


def judged_seconds(
    samples: Sequence[Sample],
    outages: Sequence[Outage],
    voters: AbstractSet[str],
    seconds: int,
) -> dict[int, Second]:
    """Return the writes of each second that is judged. `voters` are names of nodes."""
    # the nodes whose writes count in each second; None means all nodes
    nodes_of: dict[int, AbstractSet[str] | None] = {}
    everyone = voters | {sample.node for sample in samples}
    # times without a leader
    elections = [
        (outage.began_at - ON_THE_WAY_SECONDS, outage.began_at + ELECTION_SECONDS_MAX)
        for outage in outages
        if _hits_the_leader(outage, voters)
    ]
    for second in range(seconds):
        begun = [outage for outage in outages if outage.began_at < second + 1]
        active = [outage for outage in begun if outage.ended_at > second]
        down = {name for outage in active if outage.kind != "cut" for name in outage.nodes}
        side: AbstractSet[str] = everyone - down
        for cut in active:
            if cut.kind == "cut":
                side &= _greater_side(cut, everyone, voters)
        if 2 * len(side & voters) <= len(voters):
            elections.append((second, second + 1 + ELECTION_SECONDS_MAX))
        if any(began_at < second + 1 and second < ended_at for began_at, ended_at in elections):
            continue
        cuts = [
            outage
            for outage in begun
            if outage.kind == "cut" and outage.ended_at + SETTLE_SECONDS > second
        ]
        if not cuts:
            nodes_of[second] = None
        elif any(
            outage.began_at + ON_THE_WAY_SECONDS <= second and second + 1 <= outage.ended_at
            for outage in cuts
        ):
            nodes_of[second] = side
    counts = {second: [0, 0] for second in nodes_of}
    for sample in samples:
        second = int(sample.due_s)
        if second not in nodes_of:
            continue
        counted = nodes_of[second]
        if counted is None or sample.node in counted:
            counts[second][0] += sample.is_acked
            counts[second][1] += 1
    return {
        second: Second(acked, offered, nodes_of[second] is not None)
        for second, (acked, offered) in counts.items()
        if nodes_of[second] is None or offered >= SIDE_WRITES_MIN
    }


def _greater_side(
    cut: Outage, everyone: AbstractSet[str], voters: AbstractSet[str]
) -> AbstractSet[str]:
    """Return the nodes on the side of a partition that has a majority of the voters."""
    side = frozenset(cut.nodes)
    return side if 2 * len(side & voters) > len(voters) else everyone - side


def _hits_the_leader(outage: Outage, voters: AbstractSet[str]) -> bool:
    """Return whether a fault takes the leader away from a majority of the voters."""
    if outage.kind == "cut":
        everyone = voters | {outage.leader, *outage.nodes}
        return outage.leader not in _greater_side(outage, everyone, voters)
    return outage.leader in outage.nodes


def find_violations(judged: Mapping[int, Second]) -> Iterator[str]:
    """Yield a text for each second in which too few writes were acknowledged."""
    for number, second in judged.items():
        if second.acked < ACKED_SHARE_MIN * second.offered:
            where = " on the greater side of a partition" if second.is_cut else ""
            yield (
                f"{second.acked} of {second.offered} writes{where} were acknowledged in second "
                f"{number}; a majority was ready, so at least {ACKED_SHARE_MIN:.0%} are "
                "required"
            )
    if len(judged) < 2:
        yield f"only {len(judged)} seconds without an election can be judged; 2 are required"


def describe_load(load: SteadyLoad, judged: Mapping[int, Second]) -> dict[str, Any]:
    """Return the figures of the load."""
    assert load.summary is not None, "the load has ended"
    whole = {number: second for number, second in judged.items() if not second.is_cut}
    cut = [second for second in judged.values() if second.is_cut]
    latencies_ms = sorted(
        sample.latency_ms
        for sample in load.samples
        if sample.is_acked and int(sample.due_s) in whole
    )
    acked = [second.acked for second in whole.values()]
    return {
        "writes_per_s": load.writes_per_s,
        "not_acknowledged": dict(load.codes),
        "start_lag_ms_max": round(load.summary.start_lag_ms_max, 1),
        "outages": [outage._asdict() for outage in load.outages()],
        "judged_seconds": len(whole),
        "acked_per_s_min": min(acked, default=0),
        "acked_per_s_mean": round(sum(acked) / max(len(acked), 1), 1),
        "p50_ms": round(percentile(latencies_ms, 50), 2),
        "p99_ms": round(percentile(latencies_ms, 99), 2),
        "partition_seconds": len(cut),
        "partition_acked": sum(second.acked for second in cut),
        "partition_offered": sum(second.offered for second in cut),
    }


def load_lines(figures: Mapping[str, Any] | None) -> list[tuple[str, object]]:
    """Return the figures of the load as lines of the report. A run without a load has none."""
    if figures is None:
        return []
    outages = ", ".join(
        f"{outage['kind']} {' '.join(outage['nodes'])} at {outage['began_at']:.1f} to "
        f"{outage['ended_at']:.1f} s"
        for outage in figures["outages"]
    )
    codes = ", ".join(f"{count} {code}" for code, count in figures["not_acknowledged"].items())
    return [
        ("load", f"{figures['writes_per_s']:g} writes/s through all nodes"),
        ("not acknowledged", codes or "none"),
        ("faults, with recovery", outages or "none"),
        (
            "acknowledged",
            (
                f"{figures['acked_per_s_mean']:.0f}/s on average, {figures['acked_per_s_min']}/s "
                f"at least, in {figures['judged_seconds']} whole seconds without an election or a "
                "partition"
            ),
        ),
        ("latency in these", f"p50 {figures['p50_ms']} ms, p99 {figures['p99_ms']} ms"),
        (
            "during partitions",
            (
                f"{figures['partition_acked']} of {figures['partition_offered']} writes on the "
                f"greater side acknowledged, in {figures['partition_seconds']} whole seconds"
            ),
        ),
        ("load generator", f"late by {figures['start_lag_ms_max']} ms at most"),
        ("read at the end", f"{figures['values_read']} values, all keys at every node"),
    ]
