"""Clients that watch keys over HTTP, move from node to node, and record all events.

Decides: how long a watcher stays at a node, and how long it is away.
Keeps true: a watcher does what `kvp2p/docs/reference/watch.md` asks of clients. It accepts only
whole groups of events, and sends the last id to the next node. Several watchers often meet at one
gateway, so they also test its shared reader.
"""

import base64
import json
import random
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import trio

from kvp2p.store.reads.watch import NO_POSITION
from kvp2p.testing.state_file import HOST
from tests.chaos.clients.linearizable_reads import stored_metadata
from tests.chaos.final_state import WAIT_SECONDS_MAX
from tests.chaos.target_cluster import POLL_SECONDS, TargetCluster
from tests.simulator.history import Watched, WatchEvent, WatchFinished, WatchOpened, content_of

PREFIXES: Final = ("", "", "shared/", "shared/", "shared/0", "session/", "contested/", "session/1/")
CONNECTED_SECONDS: Final = (0.05, 1.0, 3.0, 15.0)  # at most; each connection draws one of these
AWAY_SECONDS: Final = (0.0, 0.0, 0.0, 1.0, 8.0)  # at most; the last is longer than deletes are kept


class WatchingClient:
    """One watcher. `namespace` is the id of a namespace."""

    def __init__(
        self, number: int, namespace: str, target: TargetCluster, randomness: random.Random
    ) -> None:
        self._number = number
        self._namespace = namespace
        self._prefix = PREFIXES[number % len(PREFIXES)]
        self._target = target
        self._random = randomness
        self._position = ""

    async def run(self) -> None:
        """Watch at one node after the other, until cancelled."""
        draw = self._random
        while True:
            with trio.move_on_after(draw.choice(CONNECTED_SECONDS) * draw.random()):
                await self._watch(ends_when_ready=False)
            await trio.sleep(POLL_SECONDS + draw.choice(AWAY_SECONDS) * draw.random())

    async def finish(self, since_ns: int) -> None:
        """Catch up with the nodes, whose stores were read after `since_ns`.

        Do that twice, so that the second connection resumes even if the first one got a reset.
        """
        journal = self._target.journal
        with trio.move_on_after(WAIT_SECONDS_MAX):
            for _ in range(2):
                while not await self._watch(ends_when_ready=True):  # noqa: ASYNC110  there is no event to wait for
                    await trio.sleep(POLL_SECONDS)
            within_ms = 1_000 + (journal.now_ns() - since_ns) // 1_000_000
            journal.add(WatchFinished(journal.now_ns(), self._number, within_ms))
            return
        text = f"watcher {self._number} has not caught up after {WAIT_SECONDS_MAX:.0f} s"
        journal.add_stuck("the cluster", text)

    async def _watch(self, *, ends_when_ready: bool) -> bool:
        """Watch at any node. Return True if it ends at `ready`, False if the node ends it."""
        journal = self._target.journal
        # End at a member: the checkers compare the keys of a watcher with the store of its node.
        edges = () if ends_when_ready else self._target.edges
        node = self._target.cluster.node(self._random.choice([*self._target.names, *edges]))
        request = (
            f"GET /v1/{self._namespace}?watch&values&prefix={self._prefix} HTTP/1.1\r\n"
            f"Host: {HOST}\r\nAuthorization: Bearer {node.token}\r\n"
            + (f"Last-Event-ID: {self._position}\r\n" if self._position else "")
        )
        began_ms = journal.clock_ms()
        parser = _Parser()
        with suppress(OSError, trio.BrokenResourceError):
            async with await trio.open_tcp_stream(HOST, node.data_port) as stream:
                await stream.send_all(request.encode("ascii") + b"\r\n")
                if not (data := await stream.receive_some()).startswith(b"HTTP/1.1 200"):
                    return False
                journal.add(
                    WatchOpened(
                        at_ns=journal.now_ns(),
                        watcher=self._number,
                        node=node.name,
                        namespace=self._namespace,
                        prefix=self._prefix.encode().hex(),
                    )
                )
                while data:
                    for events, position in parser.groups(data):
                        self._position = position
                        self._record(events, began_ms)
                        if ends_when_ready and events[0].kind == "ready":
                            return True
                    data = await stream.receive_some()
        return False

    def _record(self, events: tuple[WatchEvent, ...], began_ms: int) -> None:
        """Record a group of events. `began_ms` is the leader's clock before the request, or 0."""
        journal = self._target.journal
        if events[0].kind != "heartbeat":
            # The checkers compute expiries from stamps, which may round to the next second.
            clock_ms_max = journal.clock_ms() + 1_000 if began_ms else 0
            journal.add(
                Watched(
                    at_ns=journal.now_ns(),
                    watcher=self._number,
                    events=events,
                    has_position=self._position != NO_POSITION,
                    clock_ms=began_ms,
                    clock_ms_max=clock_ms_max,
                )
            )


class _Parser:
    """Reads the response of a watch. Its head and the sizes of its chunks lie between the events,
    and are ignored like unknown fields.
    """

    def __init__(self) -> None:
        self._unread = b""
        self._events: list[WatchEvent] = []

    def groups(self, data: bytes) -> Iterator[tuple[tuple[WatchEvent, ...], str]]:
        """Yield the groups of events that are complete with this data, each with its id."""
        *blocks, self._unread = (self._unread + data).split(b"\n\n")
        for block in blocks:
            fields = dict(line.partition(": ")[::2] for line in block.decode().split("\n"))
            if "event" in fields:
                self._events.append(_event_of(fields["event"], json.loads(fields["data"])))
            if "id" in fields:
                events, self._events = tuple(self._events), []
                yield events, fields["id"]


def _event_of(kind: str, data: dict[str, Any]) -> WatchEvent:
    if "key" not in data:
        return WatchEvent(kind)
    key = data["key"].encode().hex()
    if "value" not in data:
        return WatchEvent(kind=kind, key=key, version=data["version"])
    value = base64.b64decode(data["value"]) if data.get("base64") else data["value"].encode()
    return WatchEvent(
        kind=kind,
        key=key,
        version=data["version"],
        content=content_of(value, stored_metadata(data.get("metadata"))),
    )
