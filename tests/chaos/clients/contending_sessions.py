"""Sessions whose writes depend on each other: transfers, locks, namespaces and tokens.

Decides: the mix of these operations. All these sessions use the same few accounts and titles.
Keeps true: the accounts have the same total after every transfer. The creation of a namespace or a
token is recorded when it has ended, because only the answer contains the id.
"""

import json
import random
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Final

import trio

from kvp2p.client import Namespace
from kvp2p.client.steps import ConnectionLost
from kvp2p.core.data.system_rows import hash_token, token_key
from kvp2p.schema.response import Headers, Response
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.outcome_client import Acked, OutcomeClient, WriteOutcome, written
from scripts.programs.pipelining import PipelinedConnection
from tests.chaos.clients.client_sessions import CLIENT, Session
from tests.chaos.journal import Journal
from tests.simulator.checkers.violations import SYSTEM
from tests.simulator.history import ABSENT_CONTENT, Requested, content_of

ACCOUNTS: Final = tuple(f"account/{number}" for number in range(5))
OPENING_BALANCE: Final = 100
LOCKS: Final = tuple(f"lock/{number}" for number in range(8))
TITLES: Final = tuple(f"passing-{number}" for number in range(5))
TOKENS_MAX: Final = 3  # of one session
TOKENS_PATH: Final = "/admin/v1/tokens"


def balance_of(value: bytes) -> int:
    """Return the balance in the value of an account."""
    return int(value.partition(b" ")[0])


async def ask_api(
    node: Node, method: bytes, path: str, body: bytes = b"", *, headers: Headers = ()
) -> Response | ConnectionLost:
    """Send one request to a node. Unlike `Node.ask`, this can be cancelled."""
    async with trio.open_nursery() as nursery:
        try:
            connection = await PipelinedConnection.open(
                nursery, node.url, node.token, config=CLIENT.connection
            )
        except ConnectionLost as lost:
            return lost
        try:
            return await connection.request(method, path.encode("ascii"), headers, body)
        except ConnectionLost as lost:
            return lost
        finally:
            connection.close()


class ContendingSession(Session):
    """A session that competes with others for accounts, locks and titles."""

    def __init__(
        self,
        number: int,
        namespace: str,
        clients: Mapping[str, OutcomeClient],
        journal: Journal,
        randomness: random.Random,
        cluster: Cluster,
    ) -> None:
        super().__init__(number, namespace, clients, journal, randomness)
        self._cluster = cluster
        self._tokens: dict[str, str] = {}  # the key of each token's system row, by its id

    def _weights(self) -> dict[Callable[[], Awaitable[None]], int]:
        return {self._transfer: 8, self._use_lock: 6, self._use_namespace: 3, self._use_token: 1}

    async def _transfer(self) -> None:
        """Move an amount between two accounts, unless one has changed since it was read."""
        amount = self._random.randint(1, 20)
        balances = {}
        for key, change in zip(self._random.sample(ACCOUNTS, 2), (-amount, amount), strict=True):
            found = await self._read(self._node, key)
            if found is None:
                await self._set_balances(dict.fromkeys(ACCOUNTS, (OPENING_BALANCE, "absent")))
                return
            balances[key] = (balance_of(found.value) + change, found.version)
        await self._set_balances(balances)

    async def _set_balances(self, balances: Mapping[str, tuple[int, str]]) -> None:
        """Write accounts atomically. Each has a new balance and a condition."""
        sent: list[dict[str, object]] = []
        requested = []
        for key, (balance, condition) in balances.items():
            value = f"{balance} {self._unique_text()}"
            only_if = {"if_exists": False} if condition == "absent" else {"if_version": condition}
            sent.append({"op": "put", "key": key, "value": value, **only_if})
            requested.append(
                Requested(
                    kind="put",
                    namespace=self._namespace,
                    key=key.encode().hex(),
                    content=content_of(value.encode(), None),
                    condition=condition,
                    is_atomic=True,
                )
            )
        await self._write(
            tuple(requested), 0, lambda client: client.write_atomically(self._namespace, sent)
        )

    async def _use_lock(self) -> None:
        """Try to create a key, and read it at the same node. Often delete the version found."""
        key = self._random.choice(LOCKS)
        node = self._node
        await self.put(key, condition="absent")
        found = await self._read(node, key, is_own=False)
        if found is not None and self._random.random() < 0.6:
            await self._write(
                (
                    Requested(
                        kind="delete",
                        namespace=self._namespace,
                        key=key.encode().hex(),
                        content=ABSENT_CONTENT,
                        condition=found.version,
                    ),
                ),
                0,
                lambda client: client.delete(self._namespace, key, if_match=found.version),
            )

    async def _use_namespace(self) -> None:
        """Create or find a namespace, and write a few keys to it. Often delete it."""
        namespace = await self._create(self._random.choice(TITLES))
        if not namespace:
            self._change_node()
            return
        for index in range(3):
            await self.put(f"key/{index}", namespace=namespace)
        if self._random.random() < 0.6:
            requested = Requested("hide", namespace, "", ABSENT_CONTENT)
            await self._write((requested,), 0, lambda client: client.delete_namespace(namespace))

    async def _create(self, title: str) -> str:
        """Return the id of the new or existing namespace with a title, or "" after a failure."""
        journal, node = self._journal, self._node
        began_ns = journal.now_ns()
        disk = journal.disks[node]
        made = await self._clients[node].create_namespace(title)
        new = made.id if isinstance(made, Namespace) and made.created else ""
        requested = Requested("create", new, "", ABSENT_CONTENT, title=title)
        number = self._record_request(began_ns, node, (requested,))
        if not isinstance(made, Namespace):
            journal.add(self._end_of(number, 1, made, disk))
            return ""
        end = self._end_of(number, 1, Acked(made.version, is_visible=False), disk)
        journal.add(replace(end, existing="" if new else made.id))
        return made.id

    async def _use_token(self) -> None:
        """Create a token, or revoke one."""
        if len(self._tokens) < self._random.randint(1, TOKENS_MAX):
            await self._create_token()
            return
        token_id = self._random.choice(list(self._tokens))
        node = self._cluster.node(self._node)
        requested = Requested("delete", SYSTEM, self._tokens.pop(token_id), ABSENT_CONTENT)

        async def send(_: OutcomeClient) -> WriteOutcome:
            return written(await ask_api(node, b"DELETE", f"{TOKENS_PATH}/{token_id}"))

        await self._write((requested,), 0, send)

    async def _create_token(self) -> None:
        """Create a token. A failure is not recorded, because no client learns the token then."""
        journal, node = self._journal, self._node
        began_ns = journal.now_ns()
        disk = journal.disks[node]
        body = json.dumps({"name": self._unique_text(), "permissions": ["read"]}).encode()
        answer = await ask_api(self._cluster.node(node), b"POST", TOKENS_PATH, body)
        if isinstance(answer, Response) and answer.status == 201:
            token = json.loads(answer.body)
            key = self._tokens[token["id"]] = token_key(hash_token(token["token"])).hex()
            requested = Requested("put", SYSTEM, key, token["id"], condition="absent")
            number = self._record_request(began_ns, node, (requested,))
            journal.add(self._end_of(number, 1, Acked(token["version"], is_visible=False), disk))
