"""An api process on a unix socket, with a fake node behind it."""

import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx
import trio

from kvp2p.core.data.operations import Ending, Operation, Outcome
from kvp2p.core.ids import NamespaceId
from kvp2p.core.state.apply import apply_batch, write_alone
from kvp2p.core.state.batches import JournalTrim
from kvp2p.core.state.store_port import Identity
from kvp2p.runtime.ipc.messages import (
    LocalDecoder,
    LocalForceLeader,
    LocalForgetJournal,
    LocalMessage,
    LocalMoveLeader,
    LocalOutcome,
    LocalRejoin,
    Query,
    QueryAnswer,
    ReadinessReport,
    Report,
    SubmitWrite,
    encode_local,
)
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.replica import Replica
from kvp2p.testing.ports import choose_ports
from tests.http.api.running_api import running_api
from tests.server.offline.members import member_of

NAMESPACE = NamespaceId(b"\x07" * 16)


@dataclass
class FakeNode:
    """The leader of a cluster with one node. It applies each write to the store at once.

    A test can set `script`, a function that answers the writes instead.
    """

    store: LmdbStore
    socket: Path
    script: Callable[[SubmitWrite], LocalOutcome | None] | None = None
    writes: list[SubmitWrite] = field(default_factory=list)
    admin_commands: list[LocalMoveLeader | LocalForceLeader | LocalRejoin] = field(
        default_factory=list
    )
    reports: list[Report] = field(default_factory=list)
    documents: dict[str, bytes] = field(
        default_factory=lambda: {"status": b'{"name":"n1","leader":true}', "metrics": b"{}"}
    )

    def apply(self, operations: tuple[Operation, ...]) -> Any:
        with self.store.write() as txn:
            return write_alone(txn, operations, time.time_ns() // 1_000_000)

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        listener = trio.socket.socket(trio.socket.AF_UNIX)
        await listener.bind(str(self.socket))
        listener.listen()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.serve_listeners, self._serve, [trio.SocketListener(listener)])
            yield
            nursery.cancel_scope.cancel()
        self.socket.unlink()

    async def _serve(self, stream: trio.SocketStream) -> None:
        decoder = LocalDecoder()
        async with stream:
            await stream.send_all(encode_local([ReadinessReport(True, "")]))
            while data := await stream.receive_some(65_536):
                answers = [self._answer(message) for message in decoder.feed(bytes(data))]
                await stream.send_all(
                    encode_local([answer for answer in answers if answer is not None])
                )

    def _answer(self, message: LocalMessage) -> LocalMessage | None:
        match message:
            case SubmitWrite(number, _, operations):
                self.writes.append(message)
                return (
                    self.script(message)
                    if self.script
                    else LocalOutcome(number, self.apply(operations))
                )
            case LocalForgetJournal(number, upto):
                with self.store.write() as txn:
                    apply_batch(txn, JournalTrim(upto))
                return LocalOutcome(number, Outcome(Ending.ACKED))
            case LocalMoveLeader(number) | LocalForceLeader(number) | LocalRejoin(number):
                self.admin_commands.append(message)
                return LocalOutcome(number, Outcome(Ending.ACKED))
            case Query(number, what, member) if member is not None:
                return QueryAnswer(number, self.documents.get(f"{member.hex()}/{what}", b""))
            case Query(number, what):
                return QueryAnswer(number, self.documents[what])
            case Report():
                self.reports.append(message)
        return None


@dataclass
class Served:
    """A running api server, its store, and a client with an admin token."""

    client: httpx.AsyncClient
    node: FakeNode
    identity: Identity
    replica: Replica

    async def new_token(self, **fields: Any) -> str:
        answer = await self.client.post("/admin/v1/tokens", json={"name": "t", **fields})
        assert answer.status_code == 201, answer.text
        return str(answer.json()["token"])

    async def status_for(self, path: str, token: str | None) -> int:
        headers = {"Authorization": "" if token is None else f"Bearer {token}"}
        return (await self.client.get(path, headers=headers)).status_code


@asynccontextmanager
async def serving_api(directory: Path, *, member: bool = False) -> AsyncIterator[Served]:
    settings = {"data_port": choose_ports(1)[0]}
    created = create_cluster(directory / "n1", "n1", settings)
    token = created.admin_token
    if member:
        created = member_of(created, directory / "n2", settings)
    # Open the store for writing first, because a process that has opened it for reading cannot open
    # it for writing afterwards.
    store = LmdbStore.open(created.directory / "store")
    with Replica(created.directory) as replica:
        node = FakeNode(store, created.directory / "node.sock")
        async with node.serving(), running_api(created, replica, token) as client:
            with store.read() as txn:
                identity = txn.identity
            await until_connected(client)
            yield Served(client, node, identity, replica)
    store.close()


async def until_connected(client: httpx.AsyncClient) -> None:
    """Wait until the api process has its connection to the node process."""
    while "node_unavailable" in (await client.get("/admin/v1/status")).text:  # noqa: ASYNC110
        await trio.sleep(0.01)
