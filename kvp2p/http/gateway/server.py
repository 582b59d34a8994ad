"""The gateway: accepts connections, checks their deadlines, and drains them when it stops.

Switches between tasks would slow each GET down. So the gateway is a reactor: one task waits for
all sockets, and answers the requests that have arrived. A connection has no task and no timer of
its own. One task compares the deadlines of all connections with the clock, and each listener has a
task that accepts. Two more tasks serve all watches, and all reads that wait for a change.

To *drain* is to stop gracefully: accept nothing new, and answer the requests that have begun.

Keeps true:
* At most `connections_max` connections are served [I9]. Others get 503 and are closed.
* Draining ends within REQUESTS_DRAIN_SECONDS. First the listeners are closed, then idle
  connections, then each other connection after its last response. Large values that still wait for
  other values are rejected: if the connection were just closed, the client could not know that
  nothing was written.
* Within TICK_SECONDS after a token has ended, its downloads, uploads and waiting reads end too.
"""

import errno
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Final
from urllib.parse import quote

import structlog
import trio

from kvp2p.core.errors import StoreError
from kvp2p.core.limits import EDGE_UPLOADS_MAX, STORE_DOWNLOAD_READERS_MAX, UPLOADS_MAX
from kvp2p.http.expiry_clock import ExpiryClock
from kvp2p.http.gateway.cloudflare_rest import RestHandler
from kvp2p.http.gateway.connection.connection import Connection
from kvp2p.http.gateway.connection.context import ClientPoll, ConnectionContext, ResumeQueue
from kvp2p.http.gateway.connection.forwarding import ApiProcess
from kvp2p.http.gateway.connection.new_client import NewClient, RefusedClients
from kvp2p.http.gateway.connection.repeated_get import RepeatedGets
from kvp2p.http.gateway.connection.slow_requests import SlowRequests
from kvp2p.http.gateway.counters import Counters
from kvp2p.http.gateway.current_view import CurrentView, node_lag_s
from kvp2p.http.gateway.flags.ofrep import OfrepHandler
from kvp2p.http.gateway.merged_puts import MergedPuts, RequestBatch
from kvp2p.http.gateway.native.get import GetHandler
from kvp2p.http.gateway.native.history import HistoryHandler
from kvp2p.http.gateway.native.read_router import KeyWaits, ReadRouter
from kvp2p.http.gateway.native.watch import Watchers
from kvp2p.http.gateway.request.body import BodyRules
from kvp2p.http.gateway.request.guard import DataPortGuard
from kvp2p.http.gateway.request.routes import Resolver, resolve, resolve_without_token
from kvp2p.http.gateway.response.delayed import DelayedResponses
from kvp2p.http.gateway.response.downloads import Downloads
from kvp2p.http.gateway.response.responses import refresh_heads
from kvp2p.http.gateway.response.values import ValueResponses
from kvp2p.http.gateway.router import Router
from kvp2p.http.gateway.submitter import Submitter
from kvp2p.http.gateway.workers_binding.freshness import Freshness
from kvp2p.http.gateway.workers_binding.handler import BindingHandler
from kvp2p.http.pause_detector import PauseDetector
from kvp2p.http.port_certificate import PortCertificate
from kvp2p.http.uploads import BodyMemory, LargeWriteQueue, active_bytes_max
from kvp2p.net.clocks import MONOTONIC_CLOCK, MonotonicClock
from kvp2p.net.tls.tls_socket import TlsSocket
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.audit.author_questions import AuthorQuestions
from kvp2p.runtime.cache.value_stream import ValueStreams, streams_max
from kvp2p.runtime.child_process import REQUESTS_DRAIN_SECONDS
from kvp2p.runtime.config import API_SOCKET_FILE, NodeConfig
from kvp2p.runtime.ipc.member_documents import fetch_document
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.log_output import problem_samples
from kvp2p.runtime.tokens.fair_shares import WaitingPlaces
from kvp2p.runtime.tokens.last_use import UsedTokens
from kvp2p.runtime.tokens.request_policy import RequestPolicy
from kvp2p.runtime.tokens.token_check import TokenChecker
from kvp2p.runtime.tokens.token_limits import SharedRates, TokenRules
from kvp2p.store.reads.replica import Replica

# If many clients connect at once, a gateway accepts this many connections, and then serves the open
# ones before it accepts more. Guess.
HTTP_ACCEPTS_MAX: Final = 64

_LOG = structlog.get_logger("kvp2p.gateway")

TICK_SECONDS: Final = 1.0  # the Date header also changes every second
_OUT_OF_DESCRIPTORS: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})


class Gateway:
    """One gateway. It runs in `nursery`.

    `namespace_listeners` are ports and unix sockets that serve one namespace each, by id or title.
    All gateways of a node share `rates`.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        config: NodeConfig,
        listeners: Sequence[socket.socket],
        namespace_listeners: Mapping[socket.socket, str],
        replica: Replica,
        node: NodeClient,
        certificate: PortCertificate,
        audit: AuditLog,
        rates: SharedRates,
        clock: MonotonicClock = MONOTONIC_CLOCK,
        api_socket: str = API_SOCKET_FILE,
        api_outage: Callable[[], str] = lambda: "",
    ) -> None:
        settings = config.http
        checker = TokenChecker(lambda: node.readiness.reason)
        self.token_checker = checker
        self.used_tokens = UsedTokens(replica, node)
        if not replica.is_edge:
            checker.on_use = self.used_tokens.note
        self._audit = audit
        self._rules = TokenRules(rates)
        self.streams = ValueStreams(streams_max(config.gateways))
        self._replica = replica
        self._certificate = certificate
        replica.use_clock(ExpiryClock(node, replica.leader_time_from_file).now)
        view = CurrentView(replica, checker)
        pauses = PauseDetector(clock)
        puts = MergedPuts(node, pauses, is_enabled=config.replication.key_write_interval_ms == 0)
        batch = RequestBatch(view, puts)
        resume_queue = ResumeQueue(nursery, batch)
        puts.on_ended_at_once = resume_queue.resume_all_soon
        node.on_ended = resume_queue.resume_all
        places = WaitingPlaces(settings.connections_max)
        delayed = DelayedResponses(
            nursery, view, resume_queue.resume_all, self._rules, places, self.streams.steps
        )
        counters = Counters()
        readers_max = STORE_DOWNLOAD_READERS_MAX // config.gateways
        self.downloads = Downloads(view, places, self.streams.steps, readers_max)
        values = ValueResponses(view, self.downloads, self.streams, delayed)
        memory = BodyMemory(uploads_max=UPLOADS_MAX // config.gateways)
        wait_ms = settings.min_version_wait_ms
        self._watchers = Watchers(
            view,
            self._rules,
            lambda: node_lag_s(node),
            lambda position: nursery.start_soon(node.await_version, position, wait_ms),
            places,
        )
        self._key_waits = KeyWaits(view)
        questions = AuthorQuestions(partial(fetch_document, node), config.gateways)
        self._history = HistoryHandler(view, values, audit.file_with_writes, questions)
        bucket_writes = LargeWriteQueue(active_bytes_max(config.gateways))
        # A token gets half of these. So it cannot take all uploads that an edge has at its member.
        bucket_uploads = EDGE_UPLOADS_MAX if replica.is_edge else UPLOADS_MAX // 2
        submitter = Submitter(
            batch, node, pauses, bucket_writes, max(2, bucket_uploads // config.gateways)
        )
        self._flags = OfrepHandler(values, self._watchers, node, wait_ms)
        policy = RequestPolicy(self._rules, audit)
        slow_requests = SlowRequests(nursery, view, self.streams.steps, resume_queue.resume_all)
        router = Router(
            config,
            DataPortGuard(view, policy),
            submitter,
            ReadRouter(
                view,
                GetHandler(view, values, config.store.history_bytes_max),
                self._history,
                BindingHandler(view, values, node, Freshness(view), delayed),
                self._key_waits,
                node,
                delayed,
                wait_ms,
            ),
            self._watchers,
            RestHandler(view, values, delayed),
            self._flags,
        )
        self.context = ConnectionContext(
            nursery=nursery,
            settings=settings,
            node=node,
            counters=counters,
            body_memory=memory,
            large_writes=LargeWriteQueue(active_bytes_max(config.gateways)),
            pauses=pauses,
            batch=batch,
            bodies=BodyRules(view, memory),
            api=ApiProcess(api_socket, nursery, pauses, view, api_outage),
            router=router,
            submitter=submitter,
            resume_queue=resume_queue,
            slow_requests=slow_requests,
            repeated_gets=RepeatedGets(view, self.downloads, policy, slow_requests),
            poll=ClientPoll(batch, pauses, counters),
        )
        self._listeners: dict[socket.socket, Resolver] = dict.fromkeys(listeners, resolve)
        for listener, name in namespace_listeners.items():
            namespace = quote(name).encode()
            self._listeners[listener] = partial(resolve_without_token, namespace, config.data_url)
        self._new_clients: set[NewClient] = set()
        self._refused = RefusedClients(self.context)
        self._connections: set[Connection] = set()
        self._all_closed = trio.Event()
        self._checked_generation = 0  # `TokenChecker.generation` at the last `_end_revoked`

    def start(self) -> None:
        refresh_heads(node_lag_s(self.context.node))
        for listener in self._listeners:
            self.context.nursery.start_soon(self._accept, listener)
        self.context.nursery.start_soon(self._serve_clients)
        self.context.nursery.start_soon(self._keep_time)
        self.context.nursery.start_soon(self._watchers.run)
        self.context.nursery.start_soon(self._key_waits.run)
        if not self._replica.is_edge:
            self.context.nursery.start_soon(self.used_tokens.run)

    async def drain(self) -> None:
        """Accept no more connections, and wait for the open ones to end, but not longer than
        REQUESTS_DRAIN_SECONDS. Then close the others.
        """
        self.context.is_draining = True
        for listener in self._listeners:
            # Some clients have connected, but wait in the kernel. Accept them before the listener
            # closes.
            self._accept_waiting(listener)
            trio.lowlevel.notify_closing(listener)
            listener.close()
        try:
            for client in list(self._new_clients):
                client.abort()
            for connection in list(self._connections):
                connection.drain()
        finally:
            self.context.batch.end()
        with trio.move_on_after(REQUESTS_DRAIN_SECONDS):
            while self._connections:
                self._all_closed = trio.Event()
                await self._all_closed.wait()
        _LOG.info("drained", connections_cut=len(self._connections))
        for connection in list(self._connections):
            connection.abort()  # a 504 must not be sent before the deadline of its write [I10]
        self._report()

    # --- tasks

    async def _serve_clients(self) -> None:
        try:
            await self.context.poll.run()
        finally:
            for client in list(self._new_clients):
                client.abort()
            for connection in list(self._connections):
                connection.abort()
            self.context.poll.close()

    async def _accept(self, listener: socket.socket) -> None:
        with listener:
            while listener.fileno() >= 0:  # a drain may close it before this task first runs
                try:
                    await trio.lowlevel.wait_readable(listener)
                    self._accept_waiting(listener)
                except trio.ClosedResourceError:
                    return
                except OSError as error:
                    if error.errno not in _OUT_OF_DESCRIPTORS:
                        raise
                    _LOG.warning("accept_failed", error=str(error))
                    await trio.sleep(0.1)

    def _accept_waiting(self, listener: socket.socket) -> None:
        counters = self.context.counters
        for _ in range(HTTP_ACCEPTS_MAX):
            try:
                accepted, _ = listener.accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            accepted.setblocking(False)
            if self._count() >= self.context.settings.connections_max:
                counters.connections_refused += 1
                self._refused.add(accepted, self._listeners[listener])
                continue
            if listener.family != socket.AF_UNIX:
                accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            counters.connections_accepted += 1
            if self._listeners[listener] is resolve:
                self._await_first_bytes(accepted)
            else:  # only programs on this machine reach the ports of single namespaces
                self.serve(accepted, self._listeners[listener])

    def _await_first_bytes(self, accepted: socket.socket) -> None:
        """Wait until a client shows whether it uses TLS."""

        def begin(client: NewClient, sock: socket.socket | TlsSocket, data: bytes) -> None:
            self.context.poll.ignore(client)
            self._new_clients.discard(client)
            connection = self.serve(sock)
            if data:
                connection.receive(data, None)
                connection.proceed()

        client = NewClient(self.context, accepted, self._certificate, begin, self._forget_new)
        self._new_clients.add(client)
        self.context.counters.connections_open = self._count()
        self.context.poll.watch(client)

    def serve(self, sock: socket.socket | TlsSocket, resolver: Resolver = resolve) -> Connection:
        """Serve a client that has connected."""
        connection = Connection(self.context, sock, resolver, self._forget)
        self._connections.add(connection)
        self.context.counters.connections_open = self._count()
        self.context.poll.watch(connection)
        return connection

    def _count(self) -> int:
        return len(self._connections) + len(self._new_clients)

    def _forget_new(self, client: NewClient) -> None:
        self._new_clients.discard(client)
        self.context.counters.connections_open = self._count()

    def _forget(self, connection: Connection) -> None:
        self._connections.discard(connection)
        self.context.counters.connections_open = self._count()
        if not self._connections:
            self._all_closed.set()

    async def _keep_time(self) -> None:
        """Check the deadlines, and tick every second. An idle gateway wakes only for this."""
        settings = self.context.settings
        shortest_ms = min(
            settings.head_timeout_ms, settings.body_timeout_ms, settings.idle_timeout_ms
        )
        interval = min(TICK_SECONDS, shortest_ms / 4_000)
        tick_at = monotonic()
        while True:
            self.context.pauses.check()
            now = monotonic()
            try:
                for client in [client for client in self._new_clients if client.deadline <= now]:
                    client.expire()
                for connection in [
                    connection for connection in self._connections if connection.deadline <= now
                ]:
                    connection.expire()
            finally:
                self.context.batch.end()
            if now >= tick_at:
                tick_at = now + TICK_SECONDS - interval / 2  # tolerate inexact sleeps
                self._tick()
            await trio.sleep(interval)

    def _tick(self) -> None:
        refresh_heads(node_lag_s(self.context.node))
        self._report()
        # If the store was replaced, this call ends the process. Then the supervisor starts a new
        # one.
        self._replica.check()
        self._certificate.refresh()
        self.token_checker.follow_day()
        self._flags.cache.drop_unused(monotonic())
        self.downloads.release_slow(monotonic())
        try:
            with suppress(StoreError):  # each request reports it
                self._end_revoked()
        finally:
            self.context.batch.end()

    def _end_revoked(self) -> None:
        """End the downloads, uploads and waits of tokens that were revoked or have expired."""
        if not self._connections:
            return
        view = self.context.batch.view
        view.open()
        if self._checked_generation != self.token_checker.generation:
            self._checked_generation = self.token_checker.generation
            for connection in list(self._connections):
                connection.end_revoked()

    def _report(self) -> None:
        counters = self.context.counters.samples() | self._watchers.samples() | problem_samples()
        counters |= self.context.batch.view.cache.samples()
        self.context.node.report({**counters, **self._rules.samples(), **self._audit.samples()})
