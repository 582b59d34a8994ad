"""Routes the reads of the native API, and lets them wait for a version, a change or the leader.

Decides: which handler answers a read, and when.
Keeps true:
* A read waits only after its token was checked. The token is checked again afterwards.
* A linearizable read looks up its namespace and its keys only after the node has reached the
  leader's position. It uses one view, which shows a state that the log has had.
In and out: an exchange in. Its response is returned, or set later. Raises RequestError and
StoreError.
Source: ReadIndex; Ongaro, *Consensus: Bridging Theory and Practice* (2014), section 6.4.
"""

from __future__ import annotations

from dataclasses import dataclass
from time import monotonic
from typing import Final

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
from kvp2p.http.consistency import not_linearizable
from kvp2p.ids import Version
from kvp2p.limits import WRITE_DEADLINE_MS
from kvp2p.runtime.node_client import NodeClient

_ASK_AGAIN_SECONDS: Final = 0.02  # guess: time for the node to store some chunks or rows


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
        if wait is not None:
            fields.require_local("a read with KV-Wait")
        is_linearizable = fields.is_linearizable()
        has_version = version is None or self.get_handler.has_version(version)
        if (
            has_version
            and wait is None
            and not is_linearizable
            and target.route is not Route.HISTORY
        ):
            return self._read_now(exchange, fields, wants_body=exchange.method == b"GET")
        try:
            if is_linearizable:
                self.get_handler.require_token(fields)
            else:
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
            if is_linearizable:
                await self._wait_for_leader(exchange, fields)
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

    async def _wait_for_leader(self, exchange: Exchange, fields: HeaderFields) -> None:
        """Return with an open view that shows every write that had ended before this call."""
        deadline = monotonic() + WRITE_DEADLINE_MS / 1_000
        why = ""  # why the last view could not be used
        while (left_ms := int((deadline - monotonic()) * 1_000)) > 0:
            self.view.close()
            outcome = await self.node.read_index(left_ms)
            if outcome.ending is not Ending.ACKED:
                if why and monotonic() >= deadline - _ASK_AGAIN_SECONDS:
                    break
                raise not_linearizable(outcome.code, outcome.message)
            self.view.close()  # a view that is open now may be older than the node's answer
            # The node may have stored more since its answer, such as a part of a snapshot.
            why = self.get_handler.why_incomplete(exchange.target, fields)
            if not why:
                return
            self.view.close()
            await trio.sleep(_ASK_AGAIN_SECONDS)
        raise not_linearizable("not_caught_up", why)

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
