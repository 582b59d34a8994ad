"""After a slow request, further requests with its token and route let other requests run first.

Decides: which requests wait before they start. It uses measured time, and knows no handler.
Keeps true:
* In one step of the `StepQueue`, the slow requests of a token on one route take at most
  HTTP_SLOW_STEP_SECONDS, plus the time of one request [I9]. The number of its connections does not
  matter.
* A waiting request has not started. So it keeps its order, and its token is checked afterwards.
In and out: a `Pipeline` asks for the queue of each request, and opens one after a slow request.

Without a queue, a request is timed by the monotonic clock, which is cheap. But that clock also
counts the time of other processes. So only the processor time within a queue makes requests wait.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from time import monotonic, thread_time

import trio

from kvp2p.core.errors import StoreError
from kvp2p.core.limits import HTTP_ROUND_SECONDS, HTTP_SLOW_REQUEST_SECONDS, HTTP_SLOW_STEP_SECONDS
from kvp2p.http.gateway.current_view import CurrentView
from kvp2p.http.gateway.request.exchange import Exchange, Route
from kvp2p.runtime.tokens.fair_shares import NO_TOKEN, Holder, StepQueue

Wake = Callable[[], None]  # adds a connection to the `ResumeQueue`


@dataclass(slots=True)
class SlowQueue:
    """The waiting connections of one token and route, in their order."""

    waiting: dict[Wake, None] = field(default_factory=dict)
    used_s: float = 0.0  # the processor time of slow requests in this step

    @property
    def must_wait(self) -> bool:
        return self.used_s >= HTTP_SLOW_STEP_SECONDS

    def timed(self, start: Callable[[Exchange], None], exchange: Exchange) -> None:
        """Start a request, and count its processor time if it is slow."""
        began_s = thread_time()
        start(exchange)
        if (used_s := thread_time() - began_s) > HTTP_SLOW_REQUEST_SECONDS:
            self.used_s += used_s


@dataclass(slots=True, eq=False)
class SlowRequests:
    """Runs a task for each queue. The queue ends after a step without slow requests."""

    _nursery: trio.Nursery
    _view: CurrentView
    _steps: StepQueue
    _resume_all: Callable[[], None]
    queues: dict[tuple[Holder, Route], SlowQueue] = field(default_factory=dict)

    def queue_of(self, exchange: Exchange) -> SlowQueue | None:
        return self.queues.get((self._holder(exchange), exchange.route))

    def open_queue(self, exchange: Exchange) -> None:
        """Time the next requests that have the token and the route of this one."""
        holder = self._holder(exchange)
        name = holder, exchange.route
        if name not in self.queues:
            self.queues[name] = SlowQueue()
            self._nursery.start_soon(self._serve, holder, exchange.route)

    def forget(self, wake: Wake) -> None:
        """Remove a connection that ends."""
        for queue in self.queues.values():
            queue.waiting.pop(wake, None)

    def _holder(self, exchange: Exchange) -> Holder:
        if self._view.token_checker.needs_verifying(exchange.authorization or b""):
            return NO_TOKEN  # verify the signature later, while the request is timed
        try:
            return self._view.holder(exchange.authorization)
        except StoreError:  # the handler reports it
            return NO_TOKEN

    async def _serve(self, holder: Holder, route: Route) -> None:
        queue = self.queues[holder, route]
        while queue.used_s or queue.waiting:
            await self._steps.wait(holder)
            queue.used_s = 0.0
            ends_at = monotonic() + HTTP_ROUND_SECONDS
            while queue.waiting and not queue.must_wait and monotonic() < ends_at:
                wake = next(iter(queue.waiting))
                del queue.waiting[wake]
                wake()
                self._resume_all()
        del self.queues[holder, route]
