"""The steady use of a cluster during a soak. Clients write, queue, delete, read, watch and
disconnect. The last member and the last edge, called the *guests*, stop and start again and again.

Keeps true: everything that is added is removed at the same pace, so nothing may grow. Values expire
or are deleted, namespaces are deleted, and connections are closed. All nodes except the guests run
without a restart, so a slow leak in their processes can show.
"""

import json
import random
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing
from dataclasses import replace
from functools import partial
from typing import Any, Final

import trio

from kvp2p import AsyncClient
from kvp2p.client import Namespace, RequestFailed
from kvp2p.schema.response import Response
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.cluster_clients import config_for, create_namespace, open_clients
from scripts.programs.failures import CannotError
from scripts.programs.load_generator import run_open_loop
from scripts.programs.outcome_client import (
    ClientConfig,
    OutcomeClient,
    Refused,
    open_client,
    written,
)
from tests.chaos.clients.contending_sessions import ask_api
from tests.chaos.clients.queuing_clients import RESPOND_ASYNC
from tests.soak.short_retentions import BRIEF_PREFIX, NAMESPACE, OBJECTS, rotate_audit_logs

KEYS: Final = 500  # these keys are written and deleted again and again
LARGE_KEYS: Final = 20
# Large values have only these two sizes, because LMDB stores a chunk in adjacent pages. With random
# sizes the store's file would grow for an hour, to three times the size of the values, until it has
# a free gap for each size.
LARGE_BYTES: Final = (60_000, 120_000)
OBJECT_KEYS: Final = 100
OBJECT_BYTES: Final = (2_000, 20_000, 60_000)
EXPIRES_IN_S_MIN, EXPIRES_IN_S_MAX = 60, 75  # nodes accept 60 s or more
VISIT_EVERY: Final = 25  # writes for each visit, in which a client connects, reads and disconnects
NAMESPACE_EVERY: Final = 400  # writes for each namespace that is created and deleted
PAGE_KEYS: Final = 100
QUEUE_EVERY: Final = 10  # writes for each increment that each edge queues
DRAIN_SECONDS_MAX: Final = 90.0
WATCH_SECONDS: Final = 5.0
ROTATE_SECONDS: Final = 10.0
# A write of an object, or a read that misses the cache, holds up its connection.
CLIENT: Final = ClientConfig(connections=4, reconnects=True, read_attempts_max=3)
_VISITOR: Final = replace(CLIENT, connections=1)
STAYS_SECONDS = (5.0, 15.0)
# How long the guest is stopped. After the longer times, the other nodes have already trimmed the
# log positions that the guest lacks, so it must copy all rows.
AWAY_SECONDS = (1.0, 45.0)


class SteadyUse:
    """Clients and guests that use a running cluster. `counts` says how often they did what."""

    def __init__(self, cluster: Cluster, rate: float, randomness: random.Random) -> None:
        self.cluster = cluster
        self.rate = rate
        self.random = randomness
        self.counts: Counter[str] = Counter()
        self.failures: list[str] = []
        self._clients: list[OutcomeClient] = []  # one for each node except the guests

    async def run(self, seconds: float) -> None:
        """Use the cluster for `seconds`, and return when the guests run again."""
        guest, guest_edge = self.cluster.members[-1], self.cluster.edges[-1]
        staying = [node for node in self.cluster.nodes if node not in (guest, guest_edge)]
        async with AsyncExitStack() as stack:
            self._clients += (await open_clients(stack, staying, CLIENT)).values()
            await create_namespace(NAMESPACE, self._clients)
            async with trio.open_nursery() as nursery:
                until = trio.current_time() + seconds
                nursery.start_soon(self._replace_guest, guest, until)
                nursery.start_soon(self._come_and_go, guest_edge, until)
                nursery.start_soon(self._keep_watching, staying, until)
                nursery.start_soon(self._keep_rotating, until)
                for edge in self.cluster.edges:
                    nursery.start_soon(self._keep_queuing, edge, until)
                summary = await run_open_loop(self._write, rate_per_s=self.rate, duration_s=seconds)
            self.counts.update(summary.outcomes)

    # --- clients

    async def _write(self, number: int) -> str:
        """Write or delete a key through one node, and read it through another."""
        self.counts["begun"] += 1
        draw = self.random.random()
        client, other = self.random.sample(self._clients, 2)
        if number % NAMESPACE_EVERY == 0:
            await self._create_and_delete_namespace(client, f"{BRIEF_PREFIX}{number}")
        if number % VISIT_EVERY == 0:
            await self._visit()
        value = b"%d " % number + self.random.randbytes(self.random.randint(20, 400))
        if draw < 0.08:
            return await self._write_object(client, other)
        if draw < 0.45:
            key = f"session/{number}"
            expires_in_s = self.random.randint(EXPIRES_IN_S_MIN, EXPIRES_IN_S_MAX)
            outcome = await client.put(NAMESPACE, key, value, expires_in_s=expires_in_s)
            self.counts["expiring"] += outcome.outcome == "acked"
        elif draw < 0.65:
            key = f"key/{self.random.randrange(KEYS)}"
            outcome = await client.delete(NAMESPACE, key)
            self.counts["deletes"] += outcome.outcome == "acked"
        elif draw < 0.98:
            key = f"key/{self.random.randrange(KEYS)}"
            outcome = await client.put(NAMESPACE, key, value, {"number": number})
        else:
            key = f"large/{self.random.randrange(LARGE_KEYS)}"
            value = self.random.randbytes(self.random.choice(LARGE_BYTES))
            outcome = await client.put(NAMESPACE, key, value)
        await other.get(NAMESPACE, key)
        return outcome.outcome

    async def _write_object(self, client: OutcomeClient, other: OutcomeClient) -> str:
        """Write or delete a value in the bucket. Read another one, which may be in a cache."""
        key, read = (f"object/{self.random.randrange(OBJECT_KEYS)}" for _ in range(2))
        if self.random.random() < 0.1:
            outcome = await client.delete(OBJECTS, key)
        else:
            value = self.random.randbytes(self.random.choice(OBJECT_BYTES))
            expires_in_s = self.random.choice((None, EXPIRES_IN_S_MIN))
            outcome = await client.put(OBJECTS, key, value, expires_in_s=expires_in_s)
            self.counts["objects"] += outcome.outcome == "acked"
        await other.get(OBJECTS, read)
        return outcome.outcome

    async def _keep_queuing(self, edge: Node, until: float) -> None:
        """Queue increments at an edge. Then check that its counter has each of them once."""
        key, path = f"sold/{edge.name}", f"/v1/{NAMESPACE}"
        ask = partial(ask_api, edge)
        body = json.dumps([{"op": "increment", "key": key}]).encode()
        queued = possible = 0
        ends = until + DRAIN_SECONDS_MAX  # a short run may be over before the first one is queued
        while trio.current_time() < ends:
            answer = await ask(b"POST", path, body, headers=RESPOND_ASYNC)
            queued += isinstance(answer, Response) and answer.status == 202
            possible += not isinstance(written(answer), Refused)
            ends = until if queued else ends
            await trio.sleep_until(min(ends, trio.current_time() + QUEUE_EVERY / self.rate))
        self.counts["queued"] += queued
        with trio.move_on_after(DRAIN_SECONDS_MAX):
            while (total := await self._count_if_drained(edge, key)) is None:  # noqa: ASYNC110  it polls another process
                await trio.sleep(0.2)
            if not queued <= total <= possible:
                self.failures.append(f"O1, O2: {key} is {total}, not {queued} to {possible}")
            return
        self.failures.append(f"the outbox of {edge.name} does not drain in {DRAIN_SECONDS_MAX:g} s")

    async def _count_if_drained(self, edge: Node, key: str) -> int | None:
        page = await ask_api(edge, b"GET", "/outbox")
        if not isinstance(page, Response) or page.status != 200 or json.loads(page.body)["writes"]:
            return None
        try:
            found = await self._clients[0].get(NAMESPACE, key, linearizable=True)
        except RequestFailed:
            return None
        return 0 if found is None else int(found.value)

    async def _keep_watching(self, nodes: Sequence[Node], until: float) -> None:
        """Watch at one node after the other."""
        while trio.current_time() < until:
            node = self.random.choice(nodes)
            async with AsyncClient(node.url, node.token) as client:
                with trio.move_on_at(min(until, trio.current_time() + WATCH_SECONDS)):
                    async with aclosing(client.watch(NAMESPACE, "key/")) as changes:
                        async for _ in changes:
                            self.counts["events"] += 1

    async def _keep_rotating(self, until: float) -> None:
        with trio.move_on_at(until):
            while True:
                await trio.sleep(ROTATE_SECONDS)
                await trio.to_thread.run_sync(rotate_audit_logs, self.cluster)

    async def _visit(self) -> None:
        """Connect to any running node, read a page of keys with their values, and disconnect."""
        nodes = [node for node in self.cluster.nodes if node.is_alive()]
        try:
            async with self._open(self.random.choice(nodes)) as client:
                page = await client.list_keys(NAMESPACE, limit=PAGE_KEYS)
                await client.get_many(NAMESPACE, [key.name for key in page.keys])
            self.counts["visits"] += 1
        except RequestFailed:
            self.counts["visits cut short"] += 1  # a guest has just stopped or started

    def _open(self, node: Node) -> AbstractAsyncContextManager[OutcomeClient]:
        return open_client(node.url, node.token, config=config_for(node, _VISITOR))

    async def _create_and_delete_namespace(self, client: OutcomeClient, title: str) -> None:
        made = await client.create_namespace(title)
        if isinstance(made, Namespace):
            for key in range(3):
                await client.put(made.id, f"key/{key}", b"for a moment")
            await client.delete_namespace(made.id)
            self.counts["namespaces"] += 1

    # --- the guests

    async def _replace_guest(self, guest: Node, until: float) -> None:
        """Replace the guest by a new node, then stop and start this new node again and again.

        The first guest is removed from the members, because it may be a voter.
        """
        await self.attempt(self.cluster.kill, guest)
        await self.attempt(self.cluster.remove, guest)
        added = await self.attempt(self.cluster.add_member)
        if added is not None:
            guest = added
            self.counts["joins"] += 1
        await self._come_and_go(guest, until)

    async def _come_and_go(self, guest: Node, until: float) -> None:
        while trio.current_time() < until:
            with trio.move_on_at(until):
                await trio.sleep(self.random.uniform(*STAYS_SECONDS))
            if self.random.choice((True, False)):
                await self.attempt(guest.stop)
            else:
                await self.attempt(self.cluster.kill, guest)
            self.counts["leavings"] += 1
            rest = max(0.0, until - trio.current_time())
            await trio.sleep(min(self.random.uniform(*AWAY_SECONDS), rest))
            await self.attempt(self.cluster.restart, guest)

    async def attempt[Result](self, act: Callable[..., Result], *arguments: Any) -> Result | None:
        """Call a function in a thread. After an error, keep its text and return None."""
        try:
            return await trio.to_thread.run_sync(partial(act, *arguments))
        except CannotError as error:
            self.failures.append(str(error))
            return None
