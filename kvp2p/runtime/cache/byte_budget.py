"""A number of bytes of memory that the tasks of a process share [I9].

A task takes bytes before it uses them, and waits if there is no room. If no bytes are used, any
number fits, so a value that is larger than the budget still passes. A task that keeps bytes only in
case they are useful can give them up as soon as another one waits.
"""

import trio


class ByteBudget:
    """Bytes of memory that tasks wait for."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._used = 0
        self._waiting = trio.lowlevel.ParkingLot()  # the tasks in `take`
        self._lingering = trio.lowlevel.ParkingLot()  # the tasks in `wait_until_wanted`

    def has_room(self, size: int) -> bool:
        return not self._used or self._used + size <= self._bytes_max

    async def take(self, size: int) -> None:
        while not self.has_room(size):
            self._lingering.unpark_all()
            await self._waiting.park()
        self._used += size

    def release(self, size: int) -> None:
        self._used -= size
        self._waiting.unpark_all()

    async def wait_until_wanted(self) -> None:
        """Return when a task waits for bytes."""
        if not self._waiting:
            await self._lingering.park()
