"""Makes a read wait until this node is as current as the request demands.

A node answers reads from its own store, which may lag behind the leader. A request of the native
API or of Workers can ask for more. With KV-Min-Version, it waits until the node has that version,
which gives read-your-writes. A linearizable read first asks the leader for its position, and waits
for that (ReadIndex). A long poll waits for a change. Then this module calls the read's handler.

Keeps true:
* A read waits only after its token was checked. The token is checked again afterwards.
* A linearizable read looks up its namespace and its keys only after the node has reached the
  leader's position. It uses one view, which shows a state that the log has had.
* A version that can never arrive gets `version_lost`, and not an error that asks for a retry.
In and out: an exchange in. Its response is returned, or set later. Raises RequestError and
StoreError.
Source: ReadIndex; Ongaro, *Consensus: Bridging Theory and Practice* (2014), section 6.4.
"""

import copy
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Final

import trio

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.operations import Ending
from kvp2p.core.data.row import row_version
from kvp2p.core.errors import RequestError, StoreError, ValueArriving
from kvp2p.core.ids import Version, version_term
from kvp2p.core.limits import WATCH_POLL_SECONDS, WRITE_DEADLINE_MS
from kvp2p.http.consistency import not_linearizable
from kvp2p.http.gateway.current_view import READ, CurrentView
from kvp2p.http.gateway.native import get
from kvp2p.http.gateway.native.changes import changes_page, changes_query
from kvp2p.http.gateway.native.get import GetHandler
from kvp2p.http.gateway.native.history import HistoryHandler
from kvp2p.http.gateway.request.exchange import BINDING, Exchange, Response, Route
from kvp2p.http.gateway.response.delayed import DelayedResponses
from kvp2p.http.gateway.workers_binding.handler import BindingHandler
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.store.reads.listing import is_missing_namespace
from kvp2p.store.reads.replica import View
from kvp2p.store.reads.watch import is_left_behind

_ASK_AGAIN_SECONDS: Final = 0.02  # guess: time for the node to store some chunks or rows
_ROUTES_OF_KEYS: Final = BINDING | {Route.KEY, Route.KEYS, Route.NAMESPACE}
_ROUTES_OF_ONE_KEY: Final = (Route.KEY, Route.BINDING_KEY)


@dataclass(frozen=True, slots=True)
class ReadRouter:
    """Answers reads. A read waits up to `min_version_wait_ms` for its KV-Min-Version."""

    view: CurrentView
    get_handler: GetHandler
    history: HistoryHandler
    binding: BindingHandler
    key_waits: KeyWaits
    node: NodeClient
    delayed: DelayedResponses
    min_version_wait_ms: int

    def read(
        self, answer: Callable[[Exchange], Response | None], exchange: Exchange
    ) -> Response | None:
        """Return what `answer` returns, or None if the read must wait first."""
        if not (exchange.fields.has_options and self._must_wait(exchange)):
            return answer(exchange)

        async def answer_later() -> Response | None:  # async is required by `_wait`
            return answer(exchange)

        if exchange.route in BINDING:
            self._wait(exchange, partial(self.binding.why_incomplete, exchange), answer_later)
        else:
            # A HEAD finds the errors of the request, and opens no stream.
            check = copy.copy(exchange)
            check.method = b"HEAD"
            self._wait(exchange, partial(answer, check), answer_later)
        return None

    def read_bulk(self, exchange: Exchange) -> Response | None:
        """Answer the bulk get of a Worker. Its body is gone after a wait, so it is parsed first."""
        binding = self.binding
        request = binding.parse_bulk(exchange)
        if not (exchange.fields.has_options and self._must_wait(exchange)):
            return binding.bulk(exchange, request)
        check = partial(binding.why_incomplete, exchange)
        self._wait(exchange, check, partial(binding.find_bulk, exchange, request))
        return None

    def read_history(self, exchange: Exchange) -> None:
        """Answer `?history`, which may have to wait for a search of the audit log."""
        history = self.history

        async def answer() -> Response:
            if not exchange.fields.is_linearizable():  # a linearizable read must keep its view
                await self.delayed.wait_for_step(exchange)
            return await history.versions(exchange)

        self._wait(exchange, partial(history.check, exchange), answer)

    def read_changes(self, exchange: Exchange) -> None:
        """Answer `?changes`. It needs no leader, so it also works during an incident."""
        self._require_member(exchange)
        exchange.fields.require_local("a list of changes")

        async def answer() -> Response:
            await self.delayed.wait_for_step(exchange)
            page = self.delayed.timed(partial(changes_page, self.view), exchange)
            return await self.history.with_authors(exchange, page)

        self._wait(exchange, partial(changes_query, self.view, exchange), answer)

    def read_past(self, exchange: Exchange) -> None:
        """Answer `?at=`. It is always linearizable: a node that lags would miss changes."""
        self._require_member(exchange)

        async def answer() -> Response:  # async is required by `_wait`
            return self.delayed.timed(self.history.keys_at, exchange)

        self._wait(exchange, partial(self.history.keys_at, exchange), answer)

    def _require_member(self, exchange: Exchange) -> None:
        if self.view.replica.is_edge:
            self.view.token(exchange.authorization)
            raise RequestError("member_required", "an edge has no earlier states; ask a member")

    def _must_wait(self, exchange: Exchange) -> bool:
        fields = exchange.fields
        return bool(fields.wait() or fields.is_linearizable() or not self._has_version(exchange))

    def _why_incomplete(self, exchange: Exchange) -> str:
        handler = self.binding if exchange.route in BINDING else self.get_handler
        return handler.why_incomplete(exchange)

    def _has_version(self, exchange: Exchange) -> bool:
        """Return whether a read sees all writes up to its KV-Min-Version [I3].

        The large value of another key may take minutes on a thin line, and does not concern it.
        """
        version = exchange.fields.min_version()
        if version is None or self.view.has_version(version):
            return True
        view = self.view.open()
        is_reached = version <= view.position and not view.transaction.epoch.excludes(version)
        with suppress(RequestError):  # the answer reports it
            if is_reached and exchange.route in _ROUTES_OF_KEYS:
                return not self._why_incomplete(exchange)
        return False

    def _wait(
        self,
        exchange: Exchange,
        check: Callable[[], object],
        answer: Callable[[], Awaitable[Response | None]],
    ) -> None:
        """Answer when the headers allow it. `check` raises if the request is invalid."""
        fields = exchange.fields
        version = fields.min_version()
        wait = fields.wait()
        if wait is not None and exchange.route is not Route.KEY:
            raise RequestError(
                "bad_request", "KV-Wait is for one key under /v1; for many keys, use ?watch"
            )
        if wait is not None:
            fields.require_local("a read with KV-Wait")
        is_linearizable = fields.is_linearizable() or exchange.route is Route.PAST
        has_version = self._has_version(exchange)
        try:
            if not is_linearizable:
                check()
            elif exchange.authorization is not None:
                self.view.token(exchange.authorization)
        except ValueArriving:
            pass  # the request is valid, and the value may arrive while it waits
        except RequestError as error:
            # A new namespace may arrive with the version.
            if has_version or not is_missing_namespace(error):
                raise
        done = trio.Event()
        exchange.stop_waiting = done.set

        async def read_later() -> Response | None:
            if version is not None and not has_version:
                await self._wait_for_version(exchange, version)
            if wait is not None:
                seconds, known = wait
                await self._wait_for_change(exchange, seconds, known, done)
            if is_linearizable:
                await self._wait_for_leader(exchange)
            return await answer()

        self.delayed.wait_for(exchange, read_later)

    async def _wait_for_version(self, exchange: Exchange, version: Version) -> None:
        if self.view.open().transaction.epoch.has_dropped(version):
            raise _version_lost(version)
        self.view.close()
        outcome = await self.node.await_version(version, self.min_version_wait_ms)
        # The node and this process use the same store, so a new view covers the version.
        if outcome.ending != Ending.ACKED and not self._has_version(exchange):
            if await self._is_lost(version):
                raise _version_lost(version)
            raise RequestError(
                "not_caught_up",
                f"this node did not reach KV-Min-Version within {self.min_version_wait_ms} ms: "
                f"{outcome.message}",
            )

    async def _is_lost(self, version: Version) -> bool:
        """Return whether the version that a read has waited for can never arrive.

        An unknown epoch or term may be one that this node is about to reach. Only a node that has
        caught up with its leader can rule this out.
        """
        if not _is_foreign(self.view.open(), version):
            return False
        self.view.close()
        outcome = await self.node.read_index(self.min_version_wait_ms)
        self.view.close()  # a view that is open now may be older than the node's answer
        return outcome.ending is Ending.ACKED and _is_foreign(self.view.open(), version)

    async def _wait_for_leader(self, exchange: Exchange) -> None:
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
            if exchange.route not in _ROUTES_OF_ONE_KEY:
                await self.delayed.wait_for_step(exchange)
            self.view.close()  # a view that is open now may be older than the node's answer
            # The node may have stored more since its answer, such as a part of a snapshot.
            why = self._why_incomplete(exchange)
            if not why:
                return
            self.view.close()
            await trio.sleep(_ASK_AGAIN_SECONDS)
        raise not_linearizable("not_caught_up", why)

    async def _wait_for_change(
        self, exchange: Exchange, seconds: int, known: Version | None, done: trio.Event
    ) -> None:
        row_key = get.row_key(self.view, exchange, READ)

        def has_title_moved() -> bool:
            try:
                return get.row_key(self.view, exchange, READ) != row_key
            except RequestError:  # during a swap, no namespace has the title
                return bool(self.view.token_checker.removal)

        if not self.key_waits.is_changed(row_key, known):
            self.view.close()
            await self.key_waits.wait(row_key, known, seconds, done, has_title_moved)
            exchange.arrived_at = monotonic()  # the wait does not count as latency
            if (
                known
                and self.key_waits.is_behind(row_key, known)
                and not await self._is_lost(known)
            ):
                raise RequestError(
                    "not_caught_up", "this node has not received the version in If-None-Match"
                )


def _is_foreign(view: View, version: Version) -> bool:
    """Return whether a version is from another branch of the log, or from a later term."""
    is_later = version_term(version) > version_term(view.position)
    return is_later or view.transaction.epoch.excludes(version)


def _version_lost(version: Version) -> RequestError:
    return RequestError(
        "version_lost",
        f"the version {version.hex()} will never reach this node: a restore or a forced leader has "
        "dropped it, or it is from another cluster. Read without KV-Min-Version",
    )


class KeyWaits:
    """The reads of one gateway that wait until their key changes: the header KV-Wait.

    Each connection has at most one waiting read, for at most KEY_WAIT_SECONDS_MAX [I9]. It ends
    early when its client leaves or the gateway stops.
    """

    def __init__(self, view: CurrentView) -> None:
        self._view = view
        # For each key, the events of its reads, and the version that each client has.
        self._waits: dict[RowKey, dict[trio.Event, Version | None]] = {}
        self._title_checks: dict[trio.Event, Callable[[], bool]] = {}
        self._titles_checked_at = b""  # the state of the system rows at the last check
        self._idle = trio.lowlevel.ParkingLot()
        self._checked_at = (0, 0)  # the commit and the second of the last check

    def is_changed(self, row_key: RowKey, known: Version | None) -> bool:
        """Return whether a key has changed. `known` is the client's version, or None."""
        view = self._view.open()
        return _differs(view, _version_of(view, row_key), known)

    def is_behind(self, row_key: RowKey, known: Version | None) -> bool:
        """Return whether this node has an older state of a key than the client."""
        view = self._view.open()
        version = _version_of(view, row_key)
        return version != known and not _differs(view, version, known)

    async def wait(
        self,
        row_key: RowKey,
        known: Version | None,
        seconds: int,
        done: trio.Event,
        has_title_moved: Callable[[], bool],
    ) -> None:
        """Wait until the key or its namespace has changed, the time is over, or `done` is set."""
        waits = self._waits.setdefault(row_key, {})
        waits[done] = known
        self._title_checks[done] = has_title_moved
        self._checked_at = (0, 0)
        self._idle.unpark()
        try:
            with trio.move_on_after(seconds):
                await done.wait()
        finally:
            del waits[done], self._title_checks[done]
            if not waits:
                del self._waits[row_key]

    async def run(self) -> None:
        """Poll the store until cancelled."""
        while True:
            if not self._waits:
                await self._idle.park()
            began_at = monotonic()
            try:
                self._check()
            except StoreError:  # each read finds the error again, and reports it
                for done in [wait for waits in self._waits.values() for wait in waits]:
                    done.set()
            finally:
                self._view.close()
            await trio.sleep(max(WATCH_POLL_SECONDS, 4 * (monotonic() - began_at)))

    def _check(self) -> None:
        view = self._view.open()
        moment = (view.commit, int(self._view.replica.now()))
        if moment == self._checked_at:
            return
        self._checked_at = moment
        if self._titles_checked_at != view.system_generation:
            self._titles_checked_at = view.system_generation
            for done, has_title_moved in self._title_checks.items():
                if has_title_moved():
                    done.set()
        for row_key, waits in self._waits.items():
            version = _version_of(view, row_key)
            for done, known in waits.items():
                if version != known and _differs(view, version, known):
                    done.set()


def _version_of(view: View, row_key: RowKey) -> Version | None:
    try:
        row = view.visible_row(*row_key)
    except ValueArriving:
        return None
    return None if row is None else row_version(row)


def _differs(view: View, version: Version | None, known: Version | None) -> bool:
    if version == known or known is None:
        return version != known
    # The client may have its version from a node that is ahead of this one.
    if (version is not None and version > known) or view.has_all_chunks(known):
        return True
    return is_left_behind(view.transaction, known)
