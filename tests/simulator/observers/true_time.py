"""C22: one wrong clock destroys nothing. This module compares the nodes with true time.

The other checkers judge expiry by the leaders' clocks. They cannot notice that these are wrong.

Decides: how far the cluster's clock may be ahead. The limit is the greatest lead that the wall
clocks of a majority of the voters have had since all nodes were last stopped, plus
`leader_skew_ms_max`. It also decides from which time a lifetime must count. While a cluster has
only ever had one voter, the first jump of a clock must remove nothing for CLOCK_JUMP_WAIT_MS.
In and out: the events and batches of hosts in; the texts of alarms out.
"""

from collections.abc import Iterator

from kvp2p.core.ids import NodeId, stamp_wall_ms
from kvp2p.core.limits import CLOCK_JUMP_WAIT_MS, LEADER_SKEW_MS_MAX
from kvp2p.core.member.events import Event, Judged, Start
from kvp2p.core.member.garbage_collection.settled_time import SMALL_JUMP_MS
from kvp2p.core.member.shared_state import SharedState
from kvp2p.core.state.batches import Batch, ForkBatch, LogTrim
from kvp2p.core.state.judge import WriteGroup
from tests.simulator.exemptions import Exemption
from tests.simulator.world.host import EPOCH_MS, Host
from tests.simulator.world.virtual_time import MS, SECOND, Schedule


def check_start_of_lifetimes(shared: SharedState, group: WriteGroup) -> Iterator[str]:
    """Check that lifetimes count from the leader's clock, or from a time to which it will jump.

    Only a leader without peers follows its own wall clock, after a wait or a restart.
    """
    is_alone = shared.decides_alone and not any(peer.digest for peer in shared.peers.values())
    right_ms = max(group.wall_ms, shared.now.wall_ms) if is_alone else group.wall_ms
    if error_ms := group.lifetime_start_ms - right_ms:
        yield f"gives lifetimes that are wrong by {error_ms} ms"


class TrueTime:
    """Knows how wrong each wall clock has been."""

    def __init__(self, schedule: Schedule) -> None:
        self._schedule = schedule
        self._hosts: dict[NodeId, Host] = {}
        # The next two count since all nodes were last stopped.
        self._ahead_ms_max: dict[NodeId, int] = {}
        self._excused_ms = 0
        self._ever_excused_ms = 0
        self._has_alarmed = False
        self._has_had_several_voters = False
        # The greatest lead that a clock had at its first start, or has reached in small jumps.
        self._small_ahead_ms = 0
        self._jumped_ns: int | None = None  # when a clock was first seen far beyond that

    def on_event(self, host: Host, event: Event) -> None:
        """Notice the first start after all nodes were stopped."""
        if isinstance(event, Start):
            if host.node not in self._hosts:
                self._small_ahead_ms = max(self._small_ahead_ms, host.clock_offset_ms)
            self._hosts[host.node] = host
            if not any(other.is_alive for other in self._hosts.values() if other is not host):
                self._ahead_ms_max = {}
                self._excused_ms = 0

    def note_wall_clock(self, host: Host) -> None:
        """Record how far the clock of a running node is ahead."""
        if host.clock_offset_ms > self._ahead_ms_max.get(host.node, 0):
            self._ahead_ms_max[host.node] = host.clock_offset_ms
        # The settled time of a node may be ahead of true time by its drift.
        small_ms = max(SMALL_JUMP_MS, host.settings.leader_skew_ms_max) + LEADER_SKEW_MS_MAX
        if host.clock_offset_ms <= self._small_ahead_ms + small_ms:
            self._small_ahead_ms = max(self._small_ahead_ms, host.clock_offset_ms)
        elif self._jumped_ns is None:
            self._jumped_ns = self._schedule.now_ns
        if host.machine is not None and len(host.machine.shared.voters.nodes()) > 1:
            self._has_had_several_voters = True

    def on_judged(self, host: Host, event: Judged) -> Iterator[str]:
        """Check the time by which a leader purges."""
        if event.group.purge is not None:
            clock_ms = 1_000 * event.group.purge.expired_by_s + host.settings.purge_after_ms
            yield from self._check_first_jump(host, "purges", clock_ms)

    def _lasted_ms(self) -> int:
        return (self._schedule.now_ns - (self._jumped_ns or 0)) // MS

    def _check_first_jump(self, host: Host, action: str, clock_ms: int) -> Iterator[str]:
        is_waiting = self._jumped_ns is not None and self._lasted_ms() < 0.999 * CLOCK_JUMP_WAIT_MS
        if is_waiting and not self._has_had_several_voters:
            yield from self._check(host, action, clock_ms, self._small_ahead_ms)

    def on_leader_clock(self, host: Host, clock_ms: int) -> Iterator[str]:
        """Check the clock by which a leader judges, stamps and purges."""
        assert host.machine is not None, "a leader runs"
        if clock_ms <= self._latest_ms(self._excused_ms):
            return
        for voters in host.machine.shared.voters.sets:
            ahead_ms = sorted(self._ahead_ms_max.get(voter.node, 0) for voter in voters)
            self._excuse(ahead_ms[(len(voters) - 1) // 2])
            # A restart cures the cluster's clock for certain only if all clocks were corrected.
            self._excuse(min(self._ever_excused_ms, ahead_ms[-1]))
        yield from self._check(host, "leads", clock_ms, self._excused_ms)

    def on_applied(self, host: Host, batch: Batch) -> Iterator[str]:
        """Check the time by which a node drops its log and its history."""
        if isinstance(batch, ForkBatch):  # the node is the only voter now
            self._excuse(self._ahead_ms_max.get(host.node, 0))
        elif isinstance(batch, LogTrim):
            clock_ms = stamp_wall_ms(batch.older_than) + host.settings.log_age_ms
            yield from self._check(host, "trims its history", clock_ms, self._ever_excused_ms)
            # Later, the stamps of the jump may be old by the monotonic clock.
            if self._lasted_ms() < 0.999 * host.settings.log_age_ms:
                yield from self._check_first_jump(host, "trims its history", clock_ms)

    def _excuse(self, ahead_ms: int) -> None:
        Exemption.MAJORITY_OF_CLOCKS_AHEAD.applies(ahead_ms > LEADER_SKEW_MS_MAX)
        self._excused_ms = max(self._excused_ms, ahead_ms)
        self._ever_excused_ms = max(self._ever_excused_ms, ahead_ms)

    def _latest_ms(self, ahead_ms: int) -> int:
        now_ns = self._schedule.now_ns
        drift_ms = 1 + now_ns // SECOND  # more than any simulated clock drifts
        return EPOCH_MS + now_ns // MS + drift_ms + ahead_ms

    def _check(self, host: Host, action: str, clock_ms: int, excused_ms: int) -> Iterator[str]:
        beyond_ms = clock_ms - self._latest_ms(excused_ms)
        if beyond_ms > host.settings.leader_skew_ms_max and not self._has_alarmed:
            self._has_alarmed = True  # each later event would repeat the alarm
            yield f"{action} by a time {beyond_ms} ms beyond the clocks of a majority of the voters"
