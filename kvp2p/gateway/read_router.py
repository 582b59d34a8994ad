"""Routes the reads of the native API, and lets them wait for a version or for a change.

Decides: which handler answers a read, and when.
Keeps true: a read waits only after its token was checked. The token is checked again afterwards.
In and out: an exchange in. Its response is returned, or set later. Raises RequestError and
StoreError.
"""

from __future__ import annotations

from dataclasses import dataclass
from time import monotonic

import trio

from kvp2p.core.data.operations import Ending
from kvp2p.errors import RequestError
from kvp2p.gateway.current_view import CurrentView
from kvp2p.gateway.delayed_responses import DelayedResponses, Response
from kvp2p.gateway.exchange import Exchange
from kvp2p.gateway.get_handler import GetHandler
from kvp2p.gateway.header_fields import HeaderFields
from kvp2p.gateway.history_handler import HistoryHandler
from kvp2p.gateway.request_target import Route
from kvp2p.gateway.watch.key_waits import KeyWaits
from kvp2p.ids import Version
from kvp2p.runtime.node_client import NodeClient


@dataclass(frozen=True, slots=True)
class ReadRouter:
    """Answers reads. A read waits up to `min_version_wait_ms` for its KV-Min-Version."""

    view: CurrentView
    get_handler: GetHandler
    history: HistoryHandler
    key_waits: KeyWaits
    node: NodeClient
    delayed: DelayedResponses
    min_version_wait_ms: int

    def read(self, exchange: Exchange, fields: HeaderFields) -> Response | None:
        """Return the response to GET or HEAD, or None if it comes later."""
        target = exchange.target
        version, wait = fields.min_version(), fields.wait()
        if wait is not None and target.route is not Route.KEY:
            raise RequestError("bad_request", "KV-Wait is for one key; for many keys, use ?watch")
        has_version = version is None or self.get_handler.has_version(version)
        if has_version and wait is None and target.route is not Route.HISTORY:
            return self._read_now(exchange, fields, wants_body=exchange.method == b"GET")
        try:
            self._check(exchange, fields)
        except RequestError as error:
            # A new namespace may arrive with the version.
            if has_version or error.code != "namespace_not_found":
                raise
        done = trio.Event()
        exchange.stop_waiting = done.set

        async def read_later() -> Response:
            if version is not None and not has_version:
                await self._wait_for_version(version)
            if wait is not None:
                await self._wait_for_change(exchange, fields, *wait, done)
            if target.route is Route.HISTORY:
                return await self.history.versions(target, fields)
            return self._read_now(exchange, fields, wants_body=exchange.method == b"GET")

        self.delayed.wait_for(exchange, read_later)
        return None

    def _check(self, exchange: Exchange, fields: HeaderFields) -> None:
        """Raise RequestError if a request is invalid or not allowed, so that it does not wait."""
        if exchange.target.route is Route.HISTORY:
            self.history.check(exchange.target, fields)
        else:
            self._read_now(exchange, fields, wants_body=False)

    def _read_now(self, exchange: Exchange, fields: HeaderFields, *, wants_body: bool) -> Response:
        target = exchange.target
        if target.route is Route.KEY:
            return self.get_handler.value(target, fields, wants_body=wants_body)
        if target.route is Route.VERSION:
            return self.history.value(target, fields, wants_body=wants_body)
        if target.route is Route.NAMESPACE:
            return self.get_handler.keys(target, fields)
        return self.get_handler.namespaces(target, fields)

    async def _wait_for_version(self, version: Version) -> None:
        outcome = await self.node.await_version(version, self.min_version_wait_ms)
        # The node and this process use the same store, so a new view covers the version.
        if outcome.ending != Ending.ACKED and not self.get_handler.has_version(version):
            raise RequestError(
                "not_caught_up",
                f"this node did not reach KV-Min-Version within {self.min_version_wait_ms} ms: "
                f"{outcome.message}",
            )

    async def _wait_for_change(
        self,
        exchange: Exchange,
        fields: HeaderFields,
        seconds: int,
        known: Version | None,
        done: trio.Event,
    ) -> None:
        row_key = self.get_handler.row_key(exchange.target, fields)
        if not self.key_waits.is_changed(row_key, known):
            self.view.close()
            await self.key_waits.wait(row_key, known, seconds, done)
            exchange.received_at = monotonic()  # the wait does not count as latency
            if self.key_waits.is_behind(row_key, known):
                raise RequestError(
                    "not_caught_up", "this node has not received the version in If-None-Match"
                )
