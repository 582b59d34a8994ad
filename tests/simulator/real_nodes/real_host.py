"""A host that runs the real driver, mesh, links and websockets on a simulated disk and network.

Decides: how a simulated process is built from these parts, and how it ends.
Keeps true: the parts start in the same order as in `kvp2p/server/node/main.py`. First the mesh
listens, then the machine starts, then writes are accepted. While trio ends the tasks of a killed
process, these tasks no longer reach the disk, peers or clients. An exception that would end a real
node ends the run.
In and out: the same as in `tests.simulator.world.host`, so the same clients, faults and checkers
work. There is no unix socket: clients call the driver directly.
"""

from collections.abc import Awaitable, Callable
from contextvars import copy_context
from functools import partial
from random import Random
from typing import cast

import trio

from kvp2p.core.data.messages import Message
from kvp2p.core.data.operations import Outcome
from kvp2p.core.errors import StoreFull
from kvp2p.core.ids import NodeId, Now
from kvp2p.core.member.events import (
    Effect,
    EndUpload,
    Event,
    Notice,
    Persisted,
    PersistFailed,
    Reply,
    Start,
)
from kvp2p.core.member.machine import MemberMachine
from kvp2p.core.state.batches import Batch
from kvp2p.net.clocks import MonotonicClock, WallClock
from kvp2p.net.members.mesh import Mesh
from kvp2p.net.members.mesh_settings import MeshSettings
from kvp2p.server.node import member_driver
from kvp2p.server.node.member_driver import MemberDriver
from tests.simulator.real_nodes.byte_network import ByteNetwork, HostSockets
from tests.simulator.real_nodes.deterministic_trio import OWNER
from tests.simulator.real_nodes.trio_schedule import TrioSchedule
from tests.simulator.trace import show_event, show_outcome
from tests.simulator.world.host import CHECK_EVERY, Host, MachineFailed

PORT = 8789


class SimulatedDriver(MemberDriver):
    """The real driver. In addition, it accepts any event from clients, and records the greatest
    length of its inbox.
    """

    counts: dict[str, int]

    def _add_message(self, peer: NodeId, message: Message) -> None:
        super()._add_message(peer, message)
        # Peers and clients wait until the inbox has room [I9], but events of timers and of the disk
        # are added even if it is full. So note the length only after a message of a peer.
        self.counts["queued_max"] = max(len(self._inbox), self.counts["queued_max"])

    async def request(
        self, make_event: Callable[[int], Event], reply: member_driver.OutcomeCallback
    ) -> None:
        """Add a client's event to the inbox. `reply` is called once, with the outcome."""
        await self._wait_for_room()
        self._inbox.append(make_event(self._register(reply)))
        self.handle_events()


class RealHost(Host):
    """One node that runs the real driver."""

    schedule_type = TrioSchedule
    network_type = ByteNetwork
    driver_type: type[SimulatedDriver] = SimulatedDriver  # only planted bugs replace it

    _process: _Process | None = None

    def make_machine(self) -> MemberMachine:
        """Return a machine that adds what it does to the trace."""
        return _WatchedMachine(self)

    def deliver(self, event: Event) -> None:
        """Start the process if the event is `Start`. Pass all other events to the driver."""
        if isinstance(event, Start):
            self._process = _Process(self, event, cast("MemberMachine", self.machine))
            # The machine has no state until it handles its first event. Then it sets
            # `self.machine`.
            self.machine = None
            cast("TrioSchedule", self.world.schedule).nursery.start_soon(self._process.run)
            return
        assert self._process is not None, "a process that has ended receives no events"
        driver = self._process.driver
        match event:
            case Persisted(ticket=ticket, result=result):
                driver.on_batch_done(ticket, result)
            case PersistFailed(ticket=ticket, reason=reason):
                driver.on_batch_done(ticket, StoreFull(reason))
            case EndUpload(upload=upload):
                driver.end_upload(upload)
            case _:
                raise AssertionError(f"{type(event).__name__} must be sent by `request`")

    def request(
        self, make_event: Callable[[int], Event], reply: Callable[[Outcome | None], None]
    ) -> None:
        """Pass a client's request to the driver.

        `reply` gets the outcome, or None if the process ends first.
        """
        assert self._process is not None, "a client finds no process"
        request, self._next_request = self._next_request, self._next_request + 1
        self._waiting[request] = reply

        def on_outcome(outcome: Outcome) -> None:
            reply = self._waiting.pop(request, None)
            if reply is not None:  # None if the process ended first
                reply(outcome)

        self._process.request(make_event, on_outcome)

    def crash(self, share_kept: float, notice_ms: float) -> None:
        """End the process at once."""
        super().crash(share_kept, notice_ms)
        assert self._process is not None, "a running host has a process"
        self._process.scope.cancel()
        self._process = None


class _Process:
    """One process of a node, from its start to its end."""

    def __init__(self, host: RealHost, start: Start, machine: MemberMachine) -> None:
        self.scope = trio.CancelScope()
        self._host = host
        clock = _HostClock(host)
        self.driver = host.driver_type(
            host.disk.store, host.settings, start.me, start.seeds, _HostWallClock(host)
        )
        self.driver.machine = machine
        self.driver.monotonic_clock = clock
        self.driver.writer = _DiskWriter(host)
        network = cast("ByteNetwork", host.world.network)
        with host.disk.store.read() as txn:
            cluster = txn.identity.cluster
        timeout_ms = int(network.profile.timeout_ms)
        self.mesh = Mesh(
            cluster=cluster,
            node=host.node,
            key=2 * cluster,
            host=_Links(self.driver, network, host.node),
            data_url="",
            settings=MeshSettings(ping_interval_ms=timeout_ms // 5, link_timeout_ms=timeout_ms),
            random=Random(host.random.random()),
            token_bytes=host.random.randbytes,
            clock=clock,
            sockets=HostSockets(network, host.node, host.url),
        )
        self.driver.dialler = self.mesh
        self.driver.counts = network.counts
        self._nursery: trio.Nursery | None = None
        # requests that came before `run` had a nursery
        self._early_requests: list[Callable[[], Awaitable[None]]] = []

    async def run(self) -> None:
        """Run until killed."""
        OWNER.set(self._host)
        self._context = copy_context()
        try:
            with self.scope:
                async with trio.open_nursery() as self._nursery:
                    for request in self._early_requests:
                        self._nursery.start_soon(request)
                    await self._nursery.start(self.mesh.run, self._host.name, PORT)
                    await self._nursery.start(self.driver.run)
        except Exception as error:  # noqa: BLE001  any exception ends a node
            if not self.scope.cancel_called:
                self._fail(error)

    def _fail(self, error: Exception) -> None:
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        failure = MachineFailed(f"{self._host.name}: {type(error).__name__}: {error}")
        failure.__cause__ = error
        cast("TrioSchedule", self._host.world.schedule).fail(failure)

    def request(
        self, make_event: Callable[[int], Event], reply: member_driver.OutcomeCallback
    ) -> None:
        """Pass a client's request to the driver, in a task of this process."""
        request = partial(self.driver.request, make_event, reply)
        if self._nursery is None:
            self._early_requests.append(request)
        else:
            # A task belongs to the process in whose context it starts. The caller may belong to
            # another process, so start the task in the context of this process.
            self._context.run(self._nursery.start_soon, request)


class _WatchedMachine(MemberMachine):
    """The real machine. It also adds a line to the trace for each event.

    After the end of its process it does nothing.
    """

    def __init__(self, host: RealHost) -> None:
        super().__init__(host.settings, host.random, host.chunk_part_bytes)
        self._host = host
        self._life = host.life

    def handle(self, event: Event, now: Now) -> list[Effect]:
        host = self._host
        if not host.is_alive or host.life != self._life:
            return []
        host.count_event()
        host.note(f"< {show_event(event)}")
        effects = super().handle(event, now)
        host.machine = self
        if host.events_handled % CHECK_EVERY == 0:
            host.check()
        for effect in effects:
            if isinstance(effect, Notice):
                host.world.observer.on_notice(host, effect)
            elif isinstance(effect, Reply):
                host.note(f"> Reply {effect.request} {show_outcome(effect.outcome)}")
        host.world.observer.on_handled(host, event, effects)
        return effects


class _DiskWriter:
    """Passes batches to the simulated disk."""

    def __init__(self, host: RealHost) -> None:
        self.syncs = 0
        self._host = host

    def submit(self, ticket: int, batch: Batch) -> None:
        self._host.persist(ticket, batch)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        await trio.sleep_forever()


class _Links:
    """Passes the calls of the mesh to the driver, and tells the network which links are up."""

    def __init__(self, driver: MemberDriver, network: ByteNetwork, node: NodeId) -> None:
        self._driver = driver
        self._network = network
        self._node = node
        self.on_messages = driver.on_messages
        self.offer_messages = driver.offer_messages
        self.name_of = driver.name_of

    async def on_link_up(self, peer: NodeId, link: member_driver.LinkPort) -> None:
        self._network.note_link(self._node, peer, is_up=True)
        await self._driver.on_link_up(peer, link)

    async def on_link_down(self, peer: NodeId, reason: str) -> None:
        self._network.note_link(self._node, peer, is_up=False)
        await self._driver.on_link_down(peer, reason)

    async def on_copy(
        self, node: NodeId, addresses: tuple[str, str], refused_by: NodeId | None
    ) -> bool:
        await trio.lowlevel.checkpoint()
        raise AssertionError("no node is copied, but a node was taken for a copy")


class _HostClock(MonotonicClock):
    """The monotonic clock of a host.

    Simulated computers never sleep, so `with_sleep_ns` returns the same time as `mono_ns`.
    """

    def __init__(self, host: Host) -> None:
        self._host = host

    def mono_ns(self) -> int:
        return self._host.now().mono_ns

    def with_sleep_ns(self) -> int:
        return self._host.now().mono_ns


class _HostWallClock(WallClock):
    """The wall clock of a host."""

    def __init__(self, host: Host) -> None:
        super().__init__()
        self._host = host

    def now_ms(self) -> int:
        return self._host.now().wall_ms
