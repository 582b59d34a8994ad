"""Which value leaves a full cache: S3-FIFO.

Decides: the order of eviction. A new value enters the *small* queue. At its end, a value that was
read again moves to the *main* queue, and any other leaves. So a scan passes through the small queue
only. A value that returns soon after it has left enters the main queue at once.
Keeps true: one eviction looks at a limited number of values [I9].
In and out: names and sizes in, names out. It does no I/O.
Source: Yang et al., *FIFO Queues are All You Need for Cache Eviction* (2023). They count up to
three reads of a value. Here a value has one bit, which a reader sets without asking any process.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

SMALL_PARTS: Final = 10  # the small queue has a tenth of the bytes, as in the paper
_STEPS_MAX: Final = 256  # each costs two system calls, together about 2 ms


class S3Fifo:
    """The queues of a cache.

    `take_visit(name)` returns whether a value was read since the last call. If so, the value is in
    the main queue from then on.
    """

    def __init__(self, take_visit: Callable[[str], bool]) -> None:
        self.used_bytes = 0
        self._small_bytes = 0
        self._small: OrderedDict[str, int] = OrderedDict()
        self._main: OrderedDict[str, int] = OrderedDict()
        self._ghosts: OrderedDict[str, None] = OrderedDict()
        self._take_visit = take_visit

    def __len__(self) -> int:
        return len(self._small) + len(self._main)

    def put(self, name: str, size: int, *, is_main: bool = False) -> bool:
        """Add a value, or change its size in place. Return whether it is in the main queue."""
        is_main = is_main or name in self._main or name in self._ghosts
        self._ghosts.pop(name, None)
        queue = self._main if is_main else self._small
        change = size - queue.get(name, 0)
        queue[name] = size
        self.used_bytes += change
        self._small_bytes += 0 if is_main else change
        return is_main

    def remove(self, name: str) -> int:
        """Remove a value if it is there. Return its size."""
        small = self._small.pop(name, 0)
        size = small + self._main.pop(name, 0)
        self._small_bytes -= small
        self.used_bytes -= size
        return size

    def evict(self) -> str:
        """Remove one value, and return its name. The cache must not be empty."""
        steps = 0
        while True:
            is_small = self._small_bytes * SMALL_PARTS >= self.used_bytes
            name = next(iter(self._small if is_small else self._main))
            size = self.remove(name)
            steps += 1
            if steps == _STEPS_MAX or not self._take_visit(name):
                break
            self.put(name, size, is_main=True)
        if is_small:
            self._ghosts[name] = None
        while len(self._ghosts) > len(self) + 1:
            self._ghosts.popitem(last=False)
        return name
