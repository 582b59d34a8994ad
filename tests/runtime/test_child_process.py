"""What every process under the supervisor does besides its work."""

import gc
import weakref

import trio
from trio.testing import MockClock

from kvp2p.runtime.child_process import ChildProcess


class ClosedLink:
    def __init__(self) -> None:
        self.cycle = self


def test_old_cycle_is_freed_after_a_minute_although_no_objects_are_made() -> None:
    async def main() -> None:
        async with ChildProcess("node", -1, -1).supervised():
            link = ClosedLink()
            gc.collect()  # moves it to the oldest generation
            reference = weakref.ref(link)
            del link
            await trio.sleep(61)
            assert reference() is None

    trio.run(main, clock=MockClock(autojump_threshold=0))
