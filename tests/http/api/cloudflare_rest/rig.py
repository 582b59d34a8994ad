"""Runs a gateway and the api server with a real store and a fake node.

The fake node applies writes and stores chunks as a leader does.
"""

import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import trio

from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.ids import AccountId, NamespaceId
from kvp2p.http.api.app import Api
from kvp2p.http.gateway.server import Gateway
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.replica import Replica
from kvp2p.testing.ports import choose_ports
from tests.http.api.running_api import Processes, running_api
from tests.http.gateway.rig import FakeNode, Wire, Writer
from tests.waiting import until

NAMESPACE = NamespaceId(b"\x07" * 16)
MISSING = "0f2ac74b498b48028cb68387c421e279"  # no namespace has this id
TITLE = "words"
USER_TOKENS = "/client/v4/user/tokens"


async def in_parts(*pieces: bytes) -> AsyncIterator[bytes]:
    """Yield a body in parts, so that httpx sends no Content-Length."""
    for piece in pieces:
        for at in range(0, len(piece), 1 << 16):
            await trio.lowlevel.checkpoint()
            yield piece[at : at + (1 << 16)]


@dataclass
class Rest:
    """A client of Cloudflare's REST API, with the node and the store behind it."""

    client: httpx.AsyncClient
    node: FakeNode
    writer: Writer
    account: AccountId
    replica: Replica
    token: str
    api: Api
    gateway: Gateway

    @property
    def namespaces(self) -> str:
        return f"/client/v4/accounts/{self.account.hex()}/storage/kv/namespaces"

    @property
    def here(self) -> str:
        """The path of the namespace that exists at the start."""
        return f"{self.namespaces}/{NAMESPACE.hex()}"

    @asynccontextmanager
    async def wire(self) -> AsyncIterator[Wire]:
        """Open a connection for requests that a test writes byte by byte."""
        url = self.client.base_url
        async with Wire(await trio.open_tcp_stream(url.host, url.port or 0)) as wire:
            yield wire

    def put(
        self, key: bytes, value: bytes, metadata: bytes | None = None, expires_at: int = 0
    ) -> None:
        """Store a value directly, without a request to the API."""
        assert self.writer.write(Put(NAMESPACE, key, value, metadata, expires_at)).version

    async def refusal(self, method: str, path: str, **options: Any) -> tuple[int, int, str]:
        """Send a request that must fail. Return the status, code and text of its error."""
        answer = await self.client.request(method, path, **options)
        envelope = answer.json()
        assert (envelope["success"], envelope["result"], envelope["messages"]) == (
            False,
            None,
            [],
        ), answer.text
        return answer.status_code, envelope["errors"][0]["code"], envelope["errors"][0]["message"]

    async def result(self, method: str, path: str, **options: Any) -> Any:
        """Send a request that must succeed. Return its result."""
        return (await self.envelope(method, path, **options))["result"]

    async def envelope(self, method: str, path: str, **options: Any) -> Mapping[str, Any]:
        """Send a request that must succeed. Return the whole JSON object of the response."""
        answer = await self.client.request(method, path, **options)
        assert answer.status_code == 200, answer.text
        envelope: Mapping[str, Any] = answer.json()
        assert (envelope["success"], envelope["errors"]) == (True, [])
        assert envelope["messages"] == []
        return envelope


@asynccontextmanager
async def serving_rest(
    directory: Path, settings: Mapping[str, object] | None = None
) -> AsyncIterator[Rest]:
    """Run the REST API with one namespace, and a client with an admin token."""
    (port,) = choose_ports(1)
    created = create_cluster(directory / "n1", "n1", {"data_port": port, **(settings or {})})
    store = LmdbStore.open(created.directory / "store")
    writer = Writer(store)
    writer.wall_ms = time.time_ns() // 1_000_000
    with store.read() as txn:
        account = txn.identity.account
    writer.write(CreateNamespace(NAMESPACE, account, TITLE))
    writer.add_token("reader", Permission.READ, account=account)
    with Replica(created.directory) as replica:
        node = FakeNode(str(created.directory / "node.sock"), writer)
        async with trio.open_nursery() as nursery:
            await nursery.start(node.run)
            found = Processes()
            async with running_api(created, replica, created.admin_token, found) as client:
                await until(lambda: node.hello)
                yield Rest(
                    client,
                    node,
                    writer,
                    account,
                    replica,
                    created.admin_token,
                    found.api,
                    found.gateway,
                )
            node.stop()
    store.close()


def policy(group: str, *resources: str, **fields: Any) -> dict[str, Any]:
    return {
        "effect": "allow",
        "permission_groups": [{"id": group}],
        "resources": dict.fromkeys(resources, "*"),
        **fields,
    }
