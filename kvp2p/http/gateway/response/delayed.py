"""Responses that must wait: for a version, for another node, or until other requests have run.

Keeps true:
* A bug in one request ends only that request. All tasks share one nursery, so an exception that
  leaves a task would cancel all others.
* A waiting request keeps its connection. So each token has a share of the connections for its
  waiting requests, its watches and its downloads.
* The token and its limit of bytes are checked again after the wait. Otherwise a token could start
  many reads while it is within its limit, and get all their values.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from time import monotonic, thread_time

import structlog
import trio

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import HTTP_LISTS_AHEAD_SECONDS_MAX
from kvp2p.http.gateway.current_view import CurrentView
from kvp2p.http.gateway.request.exchange import REFUSALS, Exchange, Response
from kvp2p.http.gateway.response.errors import error_response_for
from kvp2p.runtime.tokens.fair_shares import Holder, StepQueue, WaitingPlaces
from kvp2p.runtime.tokens.token_limits import TokenRules
from kvp2p.store.reads.arriving_values import is_pending, read_when_arrived

_LOG = structlog.get_logger("kvp2p.gateway")


@dataclass(slots=True, eq=False)
class DelayedResponses:
    """Runs a task in `nursery` for each waiting request.

    When the response is ready, the task calls `resume_all`, so that the connection sends it.
    """

    _nursery: trio.Nursery
    _view: CurrentView
    _resume_all: Callable[[], None]
    _rules: TokenRules
    _places: WaitingPlaces
    _steps: StepQueue
    _paid_at: float = 0.0  # when other requests have had as much time as the costly ones

    @property
    def must_wait(self) -> bool:
        """Return whether a costly request must let other requests run first."""
        return self._paid_at - monotonic() > HTTP_LISTS_AHEAD_SECONDS_MAX

    def timed[T, R](self, work: Callable[[T], R], argument: T) -> R:
        """Do the work of a costly request, and count its processor time for `must_wait`.

        The duration of the call never counts as time for other requests, even if other processes
        used most of it.
        """
        owed_s = max(0.0, self._paid_at - monotonic())
        used_s = thread_time()
        try:
            return work(argument)
        finally:
            self._paid_at = monotonic() + owed_s + thread_time() - used_s

    def costly(
        self, handler: Callable[[Exchange], Response | None]
    ) -> Callable[[Exchange], Response | None]:
        """Return a handler that lets other requests run first, if lists have taken long."""

        def answer(exchange: Exchange) -> Response | None:
            async def answer_later() -> Response | None:
                await self.wait_for_step(exchange)
                return self.timed(handler, exchange)

            if not self.must_wait:
                return self.timed(handler, exchange)
            self.wait_for(exchange, answer_later)
            return None

        return answer

    def wait_for_value(
        self, exchange: Exchange, handler: Callable[[Exchange], Response | None]
    ) -> None:
        """Call a handler again when the value for which it has raised ValueArriving is here."""
        body = exchange.body  # the connection drops it when the handler has returned

        def is_awaited(at: RowKey) -> bool:
            try:
                return is_pending(self._view.open().transaction, at)
            finally:
                self._view.close()

        async def answer() -> Response | None:  # async is required by `read_when_arrived`
            exchange.body = body
            try:
                return handler(exchange)
            finally:
                exchange.body = None

        self.wait_for(exchange, partial(read_when_arrived, answer, is_awaited, trio.sleep))

    async def wait_for_step(self, exchange: Exchange) -> None:
        """Wait until the token of a request may do a costly step. This closes the view."""
        holder = self._view.holder(exchange.authorization)
        self._view.close()
        await self._steps.wait(holder)

    def require_half_free(self, exchange: Exchange, what: str) -> None:
        """Raise RequestError `overloaded` if a token uses half of its share of the places."""
        places = self._places
        holder = self._view.holder(exchange.authorization)
        if not places.allows(holder, places.size, (held := places.held_by(holder)) + 2):
            message = f"this token has {held} {what} at this gateway, which is its share"
            raise RequestError("overloaded", f"{message}; retry later, or use another node")

    def wait_for(self, exchange: Exchange, find: Callable[[], Awaitable[Response | None]]) -> None:
        """Answer an exchange with what `find` returns, or with the error that `find` raises.

        `find` returns None if it has called this method again. Raises one of REFUSALS.
        """
        holder = self._view.holder(exchange.authorization)
        self._places.require_one(holder)
        self._places.add(holder)
        self._nursery.start_soon(self._wait, exchange, holder, find)

    def _check_again(self, exchange: Exchange, response: Response) -> None:
        """Raise one of REFUSALS, and drop the response, if the token may no longer get it."""
        try:
            if exchange.authorization is not None:
                token = self._view.token(exchange.authorization)
                self._rules.require_bytes(token)
        except REFUSALS:
            if not isinstance(response, bytes):
                response.close()
            raise

    async def _wait(
        self, exchange: Exchange, holder: Holder, find: Callable[[], Awaitable[Response | None]]
    ) -> None:
        response: Response | None
        try:
            response = await find()
            if response is None:
                return
            self._check_again(exchange, response)
        except REFUSALS as error:
            response = error_response_for(exchange, error)
        except Exception:  # noqa: BLE001  a bug may end this request, but not the others
            _LOG.exception("read_failed")
            bug = RequestError(
                "internal_error", "this is a bug in kvp2p; the log of the gateway has the details"
            )
            response = error_response_for(exchange, bug)
        finally:
            self._view.close()
            self._places.release(holder)
        exchange.end(response)
        self._resume_all()
