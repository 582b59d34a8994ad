"""The leader's clock, which decides when values expire. Each member estimates it.

If each replica used its own wall clock, one with a fast clock would hide values too early. So only
the leader's clock counts. Each digest has its sender's estimate of that clock, a *reading*. A
digest takes time to arrive, so a reading is a lower bound, and a member uses the greatest of the
latest ones. Between readings, the estimate runs a little slower than the monotonic clock: it loses
at least as much time as two clocks drift apart. So a replica never hides a value before its leader
would [I7]. Within a term, the estimate never steps back, so an expired value stays hidden.

At the leader, the estimate is the wall clock, without its backward steps. A forward jump would hide
and purge values too early, and for good. So a leader uses its wall clock only within
`leader_skew_ms_max` of the time that a majority of the voters has reached. Otherwise it uses that
time. The only voter without peers follows a jump after CLOCK_JUMP_WAIT_MS. Lifetimes that it gives
meanwhile count from the end of the jump, which would otherwise skip them.

Why slower: each node sends its estimate to all peers, so readings also come from followers. If the
estimates ran at full speed, two followers with fast clocks could push each other further and
further ahead of the leader. The price is that a follower without contact to the leader hides
expired values too late: after an hour without contact, by less than two seconds.

Until the first reading, the estimate is provisional: the wall clock plus the offset that was stored
last. The wall clock may be far off after a start. So the first reading replaces the estimate, even
with an earlier time. Nothing is removed by a provisional estimate. A node that leads without any
reading ignores the stored offset, which may be from a time when a clock was wrong. The estimate is
provisional again when the node joins the epoch of a peer.

A leader may have missed the jump of its predecessor. Its followers must not keep that time, or they
would hide new values for good. So each estimate has the term of the leader from which it comes. It
steps back if it is far ahead of both a later term's reading and this node's wall clock. A reading
of an earlier term causes no jump.

In and out: readings from digests, and this node's wall clock and monotonic clock, in; milliseconds
since 1970 out.
Source: Cristian, *Probabilistic clock synchronization* (1989). kvp2p uses only the lower bound of
that method.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from kvp2p.core.ids import NodeId, Now
from kvp2p.core.limits import CLOCK_JUMP_WAIT_MS, LEADER_CLOCK_MS_MAX, LEADER_SKEW_MS_MAX

_NS_PER_MS: Final = 1_000_000
# How many readings are kept. Four peers send this many in a few seconds. Older readings must be
# dropped, because the leader's clock may be slowed down on purpose, and the estimate must follow
# it.
_READINGS: Final = 16
# Readings that arrive within this time count as one. Otherwise the old digests that a stalled link
# delivers all at once would push out every good reading. Guess.
_READING_NS: Final = 250 * _NS_PER_MS
# While another node leads, the estimate runs slower than the monotonic clock by 1 / DRIFT_PARTS,
# which is 500 ppm. The leader's clock may be slower by about as much: to correct a clock, Linux
# slows it down by at most 500 ppm. Uncorrected clocks drift apart by 200 ppm at most.
DRIFT_PARTS: Final = 2_000
OFFSET_CHANGE_MS_MIN: Final = 500  # a smaller change of the offset is not stored; guess


def majority_time_ms(
    groups: Iterable[Iterable[NodeId]], walls_ms: Mapping[NodeId, int], past_ms: int
) -> int:
    """Return the latest time that the wall clocks of a majority of each group have reached.

    `past_ms` is a time that the cluster's clock has reached, or 0. It stands in for each absent
    node, and breaks a tie. So one clock that is behind cannot pull the result below it.
    """
    past_ms = min(past_ms, max(walls_ms.values()))  # all clocks may have been corrected since
    medians_ms = []
    for group in groups:
        times_ms = [walls_ms.get(node, past_ms) for node in group]
        if len(times_ms) % 2 == 0:
            times_ms.append(past_ms)
        medians_ms.append(sorted(times_ms)[len(times_ms) // 2])
    return min(medians_ms)


class LeaderClock:
    """An estimate of the leader's clock. At the leader itself it is exact."""

    __slots__ = (
        "_ahead_ns",
        "_compare_at_ns",
        "_jump_ms_max",
        "_jumped_ns",
        "_latest_ms",
        "_leads",
        "_reading_ends_ns",
        "_readings",
        "is_known",
        "term",
    )

    def __init__(self, offset_ms: int, now: Now, jump_ms_max: int = LEADER_SKEW_MS_MAX) -> None:
        """Start with the wall clock plus the offset that was stored last."""
        self._jump_ms_max = jump_ms_max
        self._leads = False
        # the estimate minus `_elapsed_ns`
        self._ahead_ns = (now.wall_ms + offset_ms) * _NS_PER_MS - self._elapsed_ns(now)
        self._latest_ms = 0
        self._compare_at_ns = 0
        # Since when a leader without peers has ignored a jump of its wall clock; monotonic.
        self._jumped_ns: int | None = None
        self._readings: deque[int] = deque(maxlen=_READINGS)
        self._reading_ends_ns = 0
        self.is_known = False
        self.term = 0  # of the leader whose clock this is

    def add_reading(self, clock_ms: int, now: Now, term: int = 0) -> None:
        """Add a reading of the leader's clock. Ignore a reading above LEADER_CLOCK_MS_MAX."""
        if clock_ms > LEADER_CLOCK_MS_MAX:
            return
        self.follow(now)
        if self.is_known and term < self.term and clock_ms > self.read(now) + self._jump_ms_max:
            return
        if term > self.term:
            self._follow_term(term, clock_ms, now)
        ahead_ns = clock_ms * _NS_PER_MS - self._elapsed_ns(now)
        if self._readings and now.uptime_ns < self._reading_ends_ns:
            self._readings[-1] = max(self._readings[-1], ahead_ns)
        else:
            self._readings.append(ahead_ns)
            self._reading_ends_ns = now.uptime_ns + _READING_NS
        self._ahead_ns = max(self._readings)
        self.is_known = True

    def _follow_term(self, term: int, clock_ms: int, now: Now) -> None:
        earliest_ms = self.read(now) - self._jump_ms_max
        if self.is_known and clock_ms < earliest_ms:
            if now.wall_ms >= earliest_ms:
                return  # the reading may only be late
            self.distrust()
        self.term = term

    def lead(self, now: Now, majority_ms: Callable[[], int | None] = lambda: None) -> None:
        """Take the time from wall clocks, because this node leads. The estimate never steps back.

        `majority_ms` returns the result of `majority_time_ms`, or None if this node decides alone
        and has no peers.
        """
        self._set_role(now, leads=True)
        self._readings.clear()
        has_stepped = now.wall_ms * _NS_PER_MS > self._ahead_ns + self._elapsed_ns(now)
        if self.is_known and not has_stepped and now.mono_ns < self._compare_at_ns:
            return  # to compare all clocks at each event would slow writes down
        self._compare_at_ns = now.mono_ns + _READING_NS
        ahead_ns = self._trusted_ms(now, majority_ms()) * _NS_PER_MS - self._elapsed_ns(now)
        self._ahead_ns = max(self._ahead_ns, ahead_ns) if self.is_known else ahead_ns
        self.is_known = True

    def _trusted_ms(self, now: Now, majority_ms: int | None) -> int:
        """Return a time to which the estimate of a leader may advance."""
        jumped_ns, self._jumped_ns = self._jumped_ns, None
        if majority_ms is not None:
            is_close = abs(now.wall_ms - majority_ms) <= self._jump_ms_max
            return now.wall_ms if is_close else majority_ms
        if not self.is_known or now.wall_ms <= self.read(now) + self._jump_ms_max:
            return now.wall_ms
        jumped_ns = now.mono_ns if jumped_ns is None else jumped_ns
        if now.mono_ns >= jumped_ns + CLOCK_JUMP_WAIT_MS * _NS_PER_MS:
            return now.wall_ms
        self._jumped_ns = jumped_ns
        return 0

    def coming_jump_ms(self, now: Now) -> int:
        """Return the jump that a leader without peers waits to follow, or 0. Call `lead` first."""
        return 0 if self._jumped_ns is None else max(0, now.wall_ms - self.read(now))

    def follow(self, now: Now) -> None:
        """Estimate the clock of another node, because that node leads.

        The estimate continues from its current value.
        """
        self._set_role(now, leads=False)

    def distrust(self) -> None:
        """Make the estimate provisional again, because it is that of another leader."""
        self._readings.clear()
        self._latest_ms = 0
        self.is_known = False
        self.term = 0

    def _set_role(self, now: Now, *, leads: bool) -> None:
        if leads != self._leads:
            estimate_ns = self._ahead_ns + self._elapsed_ns(now)
            self._leads = leads
            self._ahead_ns = estimate_ns - self._elapsed_ns(now)

    def _elapsed_ns(self, now: Now) -> int:
        """Return the time since the start of this machine, slowed down while another node leads."""
        return now.uptime_ns if self._leads else now.uptime_ns - now.uptime_ns // DRIFT_PARTS

    def read(self, now: Now) -> int:
        """Return the estimate in milliseconds since 1970."""
        estimate_ms = (self._ahead_ns + self._elapsed_ns(now)) // _NS_PER_MS
        if self.is_known:  # a provisional estimate may step back
            estimate_ms = self._latest_ms = max(self._latest_ms, estimate_ms)
        return estimate_ms

    def offset_ms(self, now: Now) -> int:
        """Return the estimate minus the wall clock."""
        return self.read(now) - now.wall_ms

    def ahead_ms(self, now: Now) -> int:
        """Return the estimate minus the monotonic clock, or 0 while the estimate is provisional.

        Other processes of this node add the result to their own reading of the monotonic clock. The
        clocks are subtracted in nanoseconds: the difference of two times in whole milliseconds
        would jump between two values. The result is at least 1, because 0 means that the leader's
        clock is unknown. The true difference can be less than 1: a leader without a hardware clock
        starts in 1970, and its clock may then show less than the uptime of this machine.
        """
        if not self.is_known:
            return 0
        held_ms = self.read(now) - now.mono_ns // _NS_PER_MS - 1
        return max(1, held_ms, (self._ahead_ns + self._elapsed_ns(now) - now.mono_ns) // _NS_PER_MS)
