"""The simulated cache of an edge, in place of `runtime/cache/`.

Decides: how long a request waits for a fetch, and when a fetch is given up.
Keeps true: the host's part of fetches in `kvp2p/core/edges/events.py`. It checks no hash, so that
the checks judge the machine alone.
In and out: reads and the requests of neighbours in; fetches and slices out.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Final

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import listed_chunks
from kvp2p.core.edges.events import EndFetch, Fetched, FetchValue, ServeFromCache
from kvp2p.core.edges.messages import Slice
from kvp2p.core.edges.slices import NOT_CACHED, refusal_of, slice_of
from kvp2p.core.limits import CACHE_WAIT_SECONDS
from tests.simulator.world.virtual_time import MS, SECOND

SLICE_WAIT_MS: Final = 250
_VALUES_MAX: Final = 3  # so that most reads miss

OnValue = Callable[[list[bytes], str], None]  # the chunks, or a failure


@dataclass(slots=True)
class _Fetch:
    row: bytes
    chunks: list[bytes] = field(default_factory=list)
    readers: list[OnValue] = field(default_factory=list)
    extensions: int = 0


class Cache:
    """The cache of one process. `later` runs an action after a delay, unless the process ends."""

    def __init__(
        self,
        deliver: Callable[[FetchValue | EndFetch], None],
        later: Callable[[float, Callable[[], None]], None],
    ) -> None:
        self.values: dict[bytes, list[bytes]] = {}  # by row
        self._deliver = deliver
        self._later = later
        self._fetches: dict[int, _Fetch] = {}
        self._numbers = count(1)

    def read(self, row_key: RowKey, row: bytes, reader: OnValue) -> None:
        """Call `reader` once, unless the process ends before."""
        if row in self.values:
            reader(self.values[row], "")
        elif running := [fetch for fetch in self._fetches.values() if fetch.row == row]:
            running[0].readers.append(reader)
        else:
            number = next(self._numbers)
            self._fetches[number] = _Fetch(row, readers=[reader])
            self.extend(number)
            self._deliver(FetchValue(number, row_key, row))

    def extend(self, number: int) -> None:
        """Let the time of a fetch begin again."""
        fetch = self._fetches[number]
        fetch.extensions += 1
        self._later(CACHE_WAIT_SECONDS * SECOND, partial(self._give_up, number, fetch.extensions))

    def _give_up(self, number: int, extensions: int) -> None:
        if number in self._fetches and self._fetches[number].extensions == extensions:
            self._deliver(EndFetch(number))
            self.on_fetched(Fetched(number, b"", "no answer"))

    def on_fetched(self, fetched: Fetched) -> None:
        fetch = self._fetches[fetched.fetch]
        if not fetched.failure:
            fetch.chunks.append(fetched.content)
            if len(fetch.chunks) < len(listed_chunks(fetch.row).ids):
                self.extend(fetched.fetch)
                return
            self.values = dict([*self.values.items(), (fetch.row, fetch.chunks)][-_VALUES_MAX:])
        del self._fetches[fetched.fetch]
        for reader in fetch.readers:
            reader(fetch.chunks, fetched.failure)

    def serve(self, effect: ServeFromCache, send: Callable[[Slice], None]) -> None:
        """Answer the request of a neighbour once."""
        request = effect.request
        unsent = [send]

        def answer(chunks: list[bytes], failure: str) -> None:
            piece = slice_of(request, chunks[effect.index] if chunks and not failure else b"")
            if unsent:
                unsent.pop()(refusal_of(request, failure) if failure else piece)

        if request.may_fetch or effect.row in self.values:
            self._later(SLICE_WAIT_MS * MS, lambda: answer([], ""))
            self.read(request.row_key, effect.row, answer)
        else:
            answer([], NOT_CACHED)
