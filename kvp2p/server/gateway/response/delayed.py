"""Responses that must wait for a version or for another node.

Keeps true: a bug in one request ends only that request. All tasks share one nursery, so an
exception that leaves a task would cancel all others.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import structlog
import trio

from kvp2p.core.errors import RequestError
from kvp2p.server.gateway.current_view import CurrentView
from kvp2p.server.gateway.request.exchange import REFUSALS, Exchange, Response
from kvp2p.server.gateway.response.errors import error_response_for

_LOG = structlog.get_logger("kvp2p.gateway")


@dataclass(frozen=True, slots=True)
class DelayedResponses:
    """Runs a task in `nursery` for each waiting request.

    When the response is ready, the task calls `resume_all`, so that the connection sends it.
    """

    nursery: trio.Nursery
    view: CurrentView
    resume_all: Callable[[], None]

    def wait_for(self, exchange: Exchange, find: Callable[[], Awaitable[Response]]) -> None:
        """Answer an exchange with what `find` returns, or with the error that `find` raises."""
        self.nursery.start_soon(self._wait, exchange, find)

    async def _wait(self, exchange: Exchange, find: Callable[[], Awaitable[Response]]) -> None:
        response: Response
        try:
            response = await find()
        except REFUSALS as error:
            response = error_response_for(exchange, error)
        except Exception:  # noqa: BLE001  a bug may end this request, but not the others
            _LOG.exception("read_failed")
            bug = RequestError(
                "internal_error", "this is a bug in kvp2p; the log of the gateway has the details"
            )
            response = error_response_for(exchange, bug)
        finally:
            self.view.close()
        exchange.end(response)
        self.resume_all()
