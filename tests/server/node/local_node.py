"""The unix socket of a node, and a process that uses it."""

import json
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import trio
import trio.testing

from kvp2p.core.data.operations import Outcome
from kvp2p.core.ids import NodeId
from kvp2p.net.clocks import WallClock
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.audit.settings import AuditSettings
from kvp2p.runtime.ipc.messages import (
    AwaitVersion,
    Hello,
    LocalDecoder,
    LocalMessage,
    LocalOutcome,
    LocalStageChunk,
    Query,
    QueryAnswer,
    ReadinessReport,
    SetClock,
    SubmitWrite,
    encode_local,
)
from kvp2p.runtime.ipc.pending_requests import AdminCommand
from kvp2p.runtime.listeners import open_unix_listener
from kvp2p.server.node.ipc_server import MemberServer
from kvp2p.server.node.member_driver import MemberDriver
from kvp2p.server.node.status import CounterSums, own_counters, readiness, status_document
from kvp2p.server.node.token_recovery import TokenRecovery
from tests.server.node.fake_mesh import (
    QUICK,
    FakeDialler,
    GatedStore,
    identity_of,
    make_namespace,
    member_of,
)

NODE = NodeId(b"n" * 16)


class LocalProcess:
    """A gateway's end of a connection to the local server."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream = stream
        self._decoder = LocalDecoder()
        self._received: list[LocalMessage] = []

    async def send(self, *messages: LocalMessage) -> None:
        await self.stream.send_all(encode_local(messages))

    async def receive(self) -> LocalMessage:
        while not self._received:
            data = await self.stream.receive_some(65_536)
            if not data:
                raise EOFError
            self._received += self._decoder.feed(bytes(data))
        return self._received.pop(0)

    async def outcome(
        self,
        message: SubmitWrite | AwaitVersion | LocalStageChunk | AdminCommand | SetClock,
    ) -> Outcome:
        await self.send(message)
        answer = await self._answer()
        assert isinstance(answer, LocalOutcome)
        assert answer.request == message.request
        return answer.outcome

    async def _answer(self) -> LocalMessage:
        """Return the next message that does not report the readiness or clock of the node."""
        while isinstance(answer := await self.receive(), ReadinessReport):
            pass
        return answer

    async def query(self, what: str) -> dict[str, Any]:
        await self.send(Query(77, what))
        answer = await self._answer()
        assert isinstance(answer, QueryAnswer)
        assert answer.request == 77
        document = json.loads(answer.body)
        assert isinstance(document, dict)
        return document


@dataclass
class LocalNode:
    path: Path
    driver: MemberDriver
    counters: CounterSums
    server: MemberServer
    gone: list[None] = field(default_factory=list)

    @asynccontextmanager
    async def process(self) -> AsyncIterator[LocalProcess]:
        """Connect, and skip the two messages that every process gets first."""
        async with await trio.open_unix_socket(str(self.path)) as stream:
            process = LocalProcess(stream)
            assert await process.receive() == Hello("node", os.getpid())
            assert isinstance(await process.receive(), ReadinessReport)
            yield process


def metrics_of(driver: MemberDriver) -> dict[str, float]:
    return own_counters(driver, status_document(driver, identity_of(NODE), None, {}))


@asynccontextmanager
async def serving(
    store: GatedStore, path: Path, clock: WallClock | None = None, *, has_namespace: bool = True
) -> AsyncIterator[LocalNode]:
    """Run a node that leads alone and has a namespace. A node that follows cannot create one."""
    driver = MemberDriver(store, QUICK, member_of(NODE), (), clock)
    driver.dialler = FakeDialler()
    counters = CounterSums()
    gone: list[None] = []
    documents: dict[str, Callable[[], object]] = {
        "status": lambda: status_document(driver, identity_of(NODE), None, {}),
        "metrics": lambda: {**counters.sums(), **metrics_of(driver)},
    }
    audit = AuditLog(AuditSettings(), path.parent, "n1")
    server = MemberServer(
        driver,
        counters,
        documents,
        on_process_gone=lambda: gone.append(None),
        token_recovery=TokenRecovery(driver, identity_of(NODE), audit),
    )
    driver.on_events_handled = lambda: server.report(*readiness(driver, None, {}))
    open_unix_listener(str(path), backlog=1, mode=0o600).close()  # an earlier run left its socket
    async with trio.open_nursery() as nursery:
        await nursery.start(driver.run)
        if has_namespace:
            await make_namespace(driver)
        await nursery.start(server.run, str(path))
        yield LocalNode(path, driver, counters, server, gone)
        nursery.cancel_scope.cancel()
    audit.close()
