"""Read-your-writes: a reply is held until the store of this member shows the write.

The leader may acknowledge a write before the client's own member has applied it. The client's next
read there would then miss it. So the member delays the reply until its readers see the write. A
linearizable read, and a reader that asks for a minimum version, wait in the same way. If the
deadline passes first, a writer gets its acknowledgement with `visible=False`, and a reader gets
`not_caught_up`.

In and out: outcomes of writes and the versions of waiting readers in; replies out.
"""

import heapq
from typing import Final, NamedTuple

from msgspec import structs

from kvp2p.core.data.operations import Ending, Operation, Outcome, refused
from kvp2p.core.ids import Version
from kvp2p.core.member.events import Reply
from kvp2p.core.member.shared_state import Deadlines, SharedState, Timer

HELD_REPLIES_MAX: Final = 16_384  # held replies, and waiting reads with KV-Min-Version
_NOT_CAUGHT_UP: Final = refused(
    "not_caught_up", "this node does not show all writes up to the requested version yet"
)


class _Held(NamedTuple):
    """A waiting writer with its `operations`, or a reader with none."""

    version: Version
    outcome: Outcome
    operations: tuple[Operation, ...]
    is_linearizable: bool


class HeldReplies:
    """Requests that get their reply only when this replica shows a write.

    * A write is reported as visible only when readers of this replica see it [I3].
    * Every waiting request has a deadline, and at most HELD_REPLIES_MAX requests wait [I9].

    A writer waits only for its own keys, so the large value of another client does not delay it. A
    reader may read any key, so it waits until all writes up to its version are visible.
    """

    def __init__(self, shared: SharedState) -> None:
        self.shared = shared
        self._waiting: dict[int, _Held] = {}
        self._ahead: list[tuple[Version, int]] = []  # a heap of those beyond the store's position
        self._hidden: list[int] = []  # the others: they wait for chunks, or for uncovered rows
        self._deadlines = Deadlines(shared, Timer.HOLD, self._waiting.__contains__)

    def __len__(self) -> int:
        return len(self._waiting)

    def hold_writer(
        self, request: int, outcome: Outcome, operations: tuple[Operation, ...], deadline_ns: int
    ) -> None:
        """Pass on an acknowledgement when the write is visible, or else at the deadline."""
        assert outcome.version is not None, "an acknowledged write has a version"
        self._hold(request, _Held(outcome.version, outcome, operations, False), deadline_ns)

    def hold_reader(
        self, request: int, version: Version, deadline_ns: int, *, is_linearizable: bool = False
    ) -> None:
        """Reply when all writes up to a version are visible. Refuse at the deadline."""
        outcome = Outcome(Ending.ACKED, version=version)
        self._hold(request, _Held(version, outcome, (), is_linearizable), deadline_ns)

    def _hold(self, request: int, held: _Held, deadline_ns: int) -> None:
        if self._is_visible(held):
            self.shared.emit(Reply(request, held.outcome))
        elif len(self._waiting) >= HELD_REPLIES_MAX:
            self.shared.emit(Reply(request, _late(held)))
        else:
            self._waiting[request] = held
            heapq.heappush(self._ahead, (held.version, request))
            self._deadlines.add(deadline_ns, request)

    def _is_visible(self, held: _Held) -> bool:
        shared, pending = self.shared, self.shared.pending
        if held.version > shared.position or (held.is_linearizable and not shared.is_covered):
            return False
        if shared.store.epoch.excludes(held.version):
            return False
        if held.version <= shared.visible:
            return True
        return bool(held.operations) and not pending.hides(held.version, held.operations)

    def on_store_changed(self) -> None:
        """Reply to the requests whose version has become visible."""
        reached, self._hidden = self._hidden, []
        while self._ahead and self._ahead[0][0] <= self.shared.position:
            reached.append(heapq.heappop(self._ahead)[1])
        for request in reached:
            held = self._waiting.get(request)
            if held is not None and self._is_visible(held):
                self.shared.emit(Reply(request, self._waiting.pop(request).outcome))
            elif held is not None:
                self._hidden.append(request)

    def on_timer(self) -> None:
        """Reply to the requests whose deadline has passed."""
        for request in self._deadlines.pop_due():
            self.shared.emit(Reply(request, _late(self._waiting.pop(request))))
        if len(self._ahead) > 2 * len(self._waiting):
            # A reader may wait for a version that will never exist. Without this clean-up, its
            # request would stay in the heap for ever [I9].
            self._ahead = sorted(
                (version, request) for version, request in self._ahead if request in self._waiting
            )


def _late(held: _Held) -> Outcome:
    return structs.replace(held.outcome, visible=False) if held.operations else _NOT_CAUGHT_UP
