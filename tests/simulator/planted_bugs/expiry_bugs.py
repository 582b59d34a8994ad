"""Planted bugs of expiry: nodes that use the wrong clock."""

from collections.abc import Callable
from typing import ClassVar

from kvp2p.core.ids import Now
from kvp2p.core.member.events import Event, Start
from kvp2p.core.member.garbage_collection.leader_clock import LeaderClock
from kvp2p.core.member.garbage_collection.settled_time import SettledTime
from tests.simulator.world.host import Host


class _WallClock(LeaderClock):
    """The wall clock of this node, used in place of the leader's clock."""

    __slots__ = ()

    def add_reading(self, clock_ms: int, now: Now, term: int = 0) -> None:
        self.is_known = True

    def lead(self, now: Now, majority_ms: object = None) -> None:
        self.is_known = True

    def read(self, now: Now) -> int:
        return now.wall_ms


class _LateClock(LeaderClock):
    """The leader's clock, but 5 s slow."""

    __slots__ = ()

    def add_reading(self, clock_ms: int, now: Now, term: int = 0) -> None:
        super().add_reading(clock_ms - 5_000, now, term)


class _TrustingClock(LeaderClock):
    """A leader's clock that begins with the wall clock."""

    __slots__ = ()

    def lead(self, now: Now, majority_ms: Callable[[], int | None] = lambda: None) -> None:
        super().lead(now, majority_ms if self.is_known else lambda: None)


class OtherClock(Host):
    """A node whose values expire by a wrong clock. Each bug chooses the clock."""

    clock: ClassVar[type[LeaderClock]]

    def deliver(self, event: Event) -> None:
        super().deliver(event)
        if isinstance(event, Start) and self.machine is not None:
            self.machine.shared.clock = self.clock(0, self.now())


class ExpiryByOwnClock(OtherClock):
    """Values expire by the clock of the node that a client reads from, not by the leader's [I7]."""

    clock = _WallClock


class ExpiryLate(OtherClock):
    """Values are shown for 5 s after their expiry [C7]."""

    clock = _LateClock


class ClockTrustedAtStart(OtherClock):
    """A node that leads after its start takes its wall clock without asking the voters [C22]."""

    clock = _TrustingClock


class JumpSettlesAtOnce(Host):
    """The only voter purges and trims by the clock with which it starts [C22]."""

    def deliver(self, event: Event) -> None:
        super().deliver(event)
        if isinstance(event, Start) and self.machine is not None:
            self.machine.shared.settled = SettledTime(0, self.now())
