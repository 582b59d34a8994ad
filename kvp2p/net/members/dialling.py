"""Dials peers: one task for each target, which dials whenever no link to the target is open.

Decides: when to dial, and how long to wait between two attempts.
Keeps true: a mesh has at most ROSTER_ROWS_MAX targets, the nodes that it dials [I9]. Between two
attempts to dial the same target, at least half of `backoff_ms_min` passes.
In and out: node ids and URLs in. `LinkOpener` makes each attempt, and the callback `serve` gets the
result.
"""

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random

import trio

from kvp2p.core.backoff import next_wait
from kvp2p.core.errors import LinkClosed
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import ROSTER_ROWS_MAX
from kvp2p.net.addresses import connection_failure, parse_mesh_url
from kvp2p.net.link_security import LinkSecurity, secure_outgoing
from kvp2p.net.members.handshake import Refusal, refusal_error
from kvp2p.net.members.link_opening import FailedDial, LinkOpener, Opening
from kvp2p.net.members.link_registry import LinkRegistry
from kvp2p.net.members.mesh_settings import MeshSettings
from kvp2p.net.tcp import Sockets
from kvp2p.net.websocket_transport import Transport, upgrade_client


class Backoff:
    """Computes how long to wait between attempts to dial one target.

    The waiting time doubles from `backoff_ms_min` up to `backoff_ms_max`. Each time it is shortened
    at random, by a half at most. Otherwise all nodes that have lost the same peer would dial it at
    the same moment.
    """

    def __init__(self, settings: MeshSettings, random: Random) -> None:
        self._settings = settings
        self._random = random
        self._wait_ms = 0
        self._hurried_at = -math.inf

    def next_seconds(self) -> float:
        """Return the time to wait before the next attempt."""
        self._wait_ms = next_wait(
            self._wait_ms,
            first=self._settings.backoff_ms_min,
            longest=self._settings.backoff_ms_max,
        )
        return self._wait_ms * self._random.uniform(0.5, 1.0) / 1_000

    def reset(self) -> None:
        """Start again with the shortest waiting time."""
        self._wait_ms = 0

    def hurry(self, now_seconds: float) -> None:
        """Reset the waiting time, but only once in `link_settled_ms`.

        So a node that closes every new link at once still waits longer and longer.
        """
        if now_seconds - self._hurried_at > self._settings.link_settled_ms / 1_000:
            self._hurried_at = now_seconds
            self.reset()


@dataclass(slots=True)
class DialTarget:
    """A node that the mesh dials whenever no link to it is open.

    A target is a *seed* while only its URL is known. Its `node` is then None, until a handshake has
    told which node it is.
    """

    node: NodeId | None
    url: str
    backoff: Backoff
    # cancels the task that dials this target
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class Targets:
    """All targets, each stored under its node id, or under its URL if it is a seed."""

    def __init__(self) -> None:
        self._by_key: dict[NodeId | str, DialTarget] = {}

    def all(self) -> list[DialTarget]:
        return list(self._by_key.values())

    def get(self, node: NodeId) -> DialTarget | None:
        return self._by_key.get(node)

    def add(self, target: DialTarget) -> bool:
        """Add a target. Return False if it was not added.

        If the same node is a target already, only its URL is replaced. A seed is not added if its
        URL is known. There are at most ROSTER_ROWS_MAX targets.
        """
        key = target.url if target.node is None else target.node
        present = self._by_key.get(key)
        if present is not None:
            if present.url != target.url:
                present.url = target.url
                present.backoff.reset()
            return False
        is_known_by_node = target.node is None and any(
            other.url == target.url for other in self._by_key.values()
        )
        if is_known_by_node or len(self._by_key) >= ROSTER_ROWS_MAX:
            return False
        self._by_key[key] = target
        return True

    def assign_node(self, target: DialTarget, node: NodeId) -> bool:
        """Record which node has answered at the URL of a seed. If that node is a target already,
        drop the seed and return False.
        """
        self._by_key.pop(target.url, None)
        if node in self._by_key:
            return False
        target.node = node
        self._by_key[node] = target
        return True

    def remove(self, key: NodeId | str) -> DialTarget | None:
        """Remove and return the target with this node id or seed URL, if there is one."""
        return self._by_key.pop(key, None)


@dataclass(eq=False)
class Dialler:
    """Keeps the list of targets, and dials them after `start`.

    `failures` says why the last dial of each target without a link has failed. Its keys are node
    ids, and the URLs of seeds [I9]. Incoming connections do not count: any program can make them
    fail, and that must not alarm the operator.
    """

    _opener: LinkOpener
    _registry: LinkRegistry
    _sockets: Sockets
    _settings: MeshSettings
    _random: Random
    _serve: Callable[[Opening], Awaitable[None]]
    _security: LinkSecurity | None
    _member_protocol: str

    def __post_init__(self) -> None:
        self.targets = Targets()
        self.failures: dict[NodeId | str, FailedDial] = {}
        self._nursery: trio.Nursery | None = None

    def start(self, nursery: trio.Nursery) -> None:
        """Start to dial all targets, including those that are added later."""
        self._nursery = nursery
        for target in self.targets.all():
            nursery.start_soon(self._dial, target)

    def add(self, node: NodeId | None, url: str) -> None:
        """Add a target, or replace its URL if `node` is a target already. A seed has no `node`."""
        target = DialTarget(node, url, Backoff(self._settings, self._random))
        if self.targets.add(target) and self._nursery is not None:
            self._nursery.start_soon(self._dial, target)

    def stop(self, node: NodeId) -> None:
        """Stop dialling a node. An open link to the node stays."""
        self.failures.pop(node, None)
        target = self.targets.remove(node)
        if target is not None:
            target.scope.cancel()

    async def _dial(self, target: DialTarget) -> None:
        """Dial a target whenever no link to its node is open, until the target is removed."""
        assert self._nursery is not None
        with target.scope:
            while True:
                if target.node is not None:
                    await self._registry.until_unlinked(target.node)
                opening: Opening = await self._nursery.start(self._dial_once, target)
                await trio.lowlevel.checkpoint_if_cancelled()  # `stop` may have come after the dial
                self._note_failure(target, opening)
                if target.node is None and opening.reason == Refusal.SELF:
                    self.targets.remove(target.url)
                    return
                if (
                    target.node is None
                    and opening.node is not None
                    and not self.targets.assign_node(target, opening.node)
                ):
                    return
                if target.node is not None:
                    age = await self._registry.until_unlinked(target.node)
                    if age > self._settings.link_settled_ms / 1_000:
                        target.backoff.reset()
                await trio.sleep(target.backoff.next_seconds())

    def _note_failure(self, target: DialTarget, opening: Opening) -> None:
        node = target.node
        failure = opening.failure
        if node is None:
            failure = None if opening.node else failure
        elif opening.node not in {None, node} or opening.reason == Refusal.SELF:
            failure = FailedDial(target.url, "another node has this address now")
        # The peer may have opened a link while this dial was under way.
        if failure is None or (node is not None and self._registry.get(node) is not None):
            self.failures.pop(node or target.url, None)
        else:
            self.failures[node or target.url] = failure

    async def _dial_once(
        self, target: DialTarget, *, task_status: trio.TaskStatus[Opening]
    ) -> None:
        """Try once to open a link, and pass the result to `task_status`. Then serve the link, if
        one was opened, until it ends.

        Removing the target cancels `_dial`, but not this task. So an open link stays.
        """
        async with trio.open_nursery() as nursery:
            connect = partial(self._connect, nursery, target)
            node = target.node
            url = target.url
            opening = await self._opener.dial(connect, node, url, has_failed=node in self.failures)
            task_status.started(opening)
            await self._serve(opening)
            nursery.cancel_scope.cancel()

    async def _connect(self, nursery: trio.Nursery, target: DialTarget) -> Transport:
        node = target.node or NodeId(b"")
        if self._registry.is_full_for(node):
            raise refusal_error(Refusal.TOO_MANY_LINKS, node)
        host, port = parse_mesh_url(target.url)  # valid: `Mesh.connect` rejects other URLs
        try:
            with trio.fail_after(self._settings.handshake_timeout_ms / 1_000):
                stream = await self._sockets.dial(host, port, self._settings.dial_from)
        except (OSError, UnicodeError) as error:
            # The URL may come from a peer. An impossible host name in it (UnicodeError) must end
            # only this attempt, not the node process.
            raise LinkClosed(connection_failure(error)) from error
        context = None if self._security is None else self._security.client_context(target.node)
        if context is not None:
            context.set_alpn_protocols([self._member_protocol])
        stream = await secure_outgoing(stream, context)
        return await upgrade_client(
            nursery, stream, f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        )
