"""The steps of the demo in which a site of edges is cut off, keeps selling, and catches up.

They have a cluster of their own, because only links through the fault proxy can be cut. That proxy
would slow down the earlier steps.
"""

from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import trio

from kvp2p import AsyncClient
from kvp2p.client import KeyIncrement, KeyPut, Queued, RequestFailed
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.cluster_clients import create_namespace, open_clients
from scripts.programs.demo.output import Summary, console, heading
from scripts.programs.demo.rollout import show_rollout
from scripts.programs.demo.steps import CLIENT, WAIT_SECONDS_MAX, StepFailed, in_parallel
from scripts.programs.outcome_client import Acked, OutcomeClient

EDGES = 3
POLL_SECONDS = 0.02
PRICES, PAYROLL, ORDERS = "prices", "payroll", "orders"
SALES, CENTS = 50, 420  # at each edge, and for each sale
KEYS = [f"item/{number}" for number in range(100)]
OLD_PRICE, NEW_PRICE = b"4.20", b"4.50"

_Statuses = dict[str, dict[str, Any]]  # by the name of the edge


def show_shop(directory: Path, settings: Mapping[str, object], summary: Summary) -> None:
    """Run these steps, and those of the rollout, on a new cluster in `directory`, and stop it."""
    heading(f"8  Another cluster: one member, and a shop with {EDGES} edges that hold {PRICES!r}")
    with Cluster(1, has_faults=True, directory=directory, settings=settings) as cluster:
        trio.run(_Shop(cluster, summary).run)
        show_rollout(cluster, summary)


class _Shop:
    def __init__(self, cluster: Cluster, summary: Summary) -> None:
        self._cluster = cluster
        self._summary = summary
        self._edges: dict[str, OutcomeClient] = {}

    async def run(self) -> None:
        # This unwraps an error from the nurseries of the clients.
        await in_parallel([self._run])

    async def _run(self) -> None:
        async with AsyncExitStack() as stack:
            (member,) = (await open_clients(stack, self._cluster.members, CLIENT)).values()
            for title in (PRICES, PAYROLL, ORDERS):
                await create_namespace(title, [member])
            await _set_prices(member, OLD_PRICE)
            admin = await stack.enter_async_context(_client(self._cluster.members[0]))
            token = self._cluster.members[0].new_token("read", "write", name="till")
            add = partial(self._cluster.add_edge, read=[PRICES], queue=[ORDERS], site="shop")
            edges = [await trio.to_thread.run_sync(add) for _ in range(EDGES)]
            self._edges = await open_clients(stack, edges, CLIENT)
            await self._show_tree()
            await self._cut_off(member)
            await in_parallel([partial(self._sell, edge.with_token(token)) for edge in edges])
            await self._catch_up()
            await self._check_totals(admin)

    async def _show_tree(self) -> None:
        def has_one_root(statuses: _Statuses) -> bool:
            upstreams = [status["upstream"] for status in statuses.values()]
            return all(upstreams) and upstreams.count("n1") == 1

        for name, status in (await self._wait_for("formed one tree", has_one_root)).items():
            console.print(f"  {name} gets its writes from {status['upstream']}")
        console.print("  So a write crosses the line to the shop once. Nobody has configured this.")
        try:
            await self._edges["e1"].get(PAYROLL, "anna")
        except RequestFailed as error:
            console.print(f"  A read of {PAYROLL!r} at e1 is refused: {error.code}")
        else:
            raise StepFailed(f"e1 answers for {PAYROLL!r}, which it must not hold")

    async def _cut_off(self, member: OutcomeClient) -> None:
        heading(f"9  Cut the line to the shop. Meanwhile the member raises all {len(KEYS)} prices")
        await trio.to_thread.run_sync(self._cluster.partition, *self._edges)
        await _set_prices(member, NEW_PRICE)
        statuses = await self._wait_for(
            "noticed the cut", lambda found: all(status["lag_ms"] for status in found.values())
        )
        counts = await self._count(OLD_PRICE)
        for name, count in counts.items():
            console.print(
                f"  {name} answers {count} reads with the old price, and reports a lag of "
                f"{statuses[name]['lag_ms'] / 1_000:.1f} s"
            )
        answered = sum(counts.values())
        asked = EDGES * len(KEYS)
        self._summary.add(
            "reads at edges that are cut off", f"{answered} of {asked}", good=answered == asked
        )

    async def _sell(self, edge: Node) -> None:
        async with _client(edge) as till:
            for number in range(SALES):
                receipt = KeyPut(f"receipt/{edge.name}/{number}", str(CENTS))
                sale = await till.queue(ORDERS, [receipt, KeyIncrement("cents", CENTS)])
                if not isinstance(sale, Queued):
                    raise StepFailed(f"{edge.name} has not queued a sale")
        console.print(f"  {edge.name} queues {SALES} sales: each is a receipt, and adds to a total")

    async def _check_totals(self, member: AsyncClient) -> None:
        await self._wait_for(
            "sent their sales",
            lambda found: not any(status["outbox"]["waiting"] for status in found.values()),
        )
        receipts = len((await member.list_page(ORDERS, "receipt/")).keys)
        cents = int(await member.get(ORDERS, "cents") or 0)
        sold = EDGES * SALES
        console.print(f"  The member has {receipts} receipts, and a total of {cents} cents.")
        self._summary.add(
            "sales while the shop was cut off",
            f"{receipts} of {sold}; {cents} of {sold * CENTS} cents",
            good=(receipts, cents) == (sold, sold * CENTS),
        )

    async def _catch_up(self) -> None:
        heading("10  Repair the line")
        await trio.to_thread.run_sync(self._cluster.mend_links)
        began = trio.current_time()
        await self._wait_for(
            "caught up", lambda found: not any(status["lag_ms"] for status in found.values())
        )
        seconds = trio.current_time() - began
        new = sum((await self._count(NEW_PRICE)).values())
        asked = EDGES * len(KEYS)
        console.print(f"  After {seconds:.1f} s no edge lags, and {new} reads get the new price.")
        self._summary.add(
            "new prices at the edges", f"{new} of {asked}, after {seconds:.1f} s", good=new == asked
        )

    async def _count(self, price: bytes) -> dict[str, int]:
        """Read all keys at each edge, and return how many have this price."""
        return {
            name: sum(
                found is not None and found.value == price
                for found in await client.get_many(PRICES, KEYS)
            )
            for name, client in self._edges.items()
        }

    async def _wait_for(self, what: str, condition: Callable[[_Statuses], bool]) -> _Statuses:
        with trio.move_on_after(WAIT_SECONDS_MAX):
            while True:
                statuses = await trio.to_thread.run_sync(
                    lambda: {edge.name: edge.quick_status() for edge in self._cluster.edges}
                )
                if all(statuses.values()) and condition(statuses):
                    return statuses
                await trio.sleep(POLL_SECONDS)
        raise StepFailed(f"the edges have not {what} within {WAIT_SECONDS_MAX:.0f} s")


def _client(node: Node) -> AsyncClient:
    return AsyncClient(node.url, node.token, ca_file=node.ca_file)


async def _set_prices(member: OutcomeClient, price: bytes) -> None:
    async def put(key: str) -> None:
        outcome = await member.put(PRICES, key, price)
        if not isinstance(outcome, Acked):
            raise StepFailed(f"the write of {key!r} was not acknowledged: {outcome}")

    await in_parallel([partial(put, key) for key in KEYS])
