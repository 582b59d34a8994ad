"""A till at each edge queues sales while faults strike. `guides/use/outbox.md` has the promises.

A sale adds 1 to a key of its own, and to a total. So the value of its key says how often it was
applied, and the version says when. The checkers of the history do not know these writes, so their
namespace is deleted before the stores are read.

Keeps true: the journal gets an alarm unless each outbox drains after the faults, and
* O1: a sale that got 202 is applied. If its condition fails, its edge keeps it as rejected;
* O2: no sale is applied twice, and those with a 202 from one edge are applied in their order;
* O3: no refused or rejected sale is applied, and no other sale is listed as failed.
"""

import json
import random
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final, NamedTuple

import trio

from kvp2p import Replica
from kvp2p.schema.response import Response
from scripts.programs.failures import CannotError
from scripts.programs.outcome_client import Refused, written
from tests.chaos.clients.client_sessions import PAUSE_SECONDS_MAX, RETRY_SECONDS
from tests.chaos.clients.contending_sessions import ask_api
from tests.chaos.clients.patient_client import PatientClient
from tests.chaos.faults.fault_plan import Strike
from tests.chaos.final_state import wait_until_equal
from tests.chaos.target_cluster import PATTERNS, READY_SECONDS, SITE, TargetCluster
from tests.simulator.history import Measured
from tests.system.cluster.rig import in_thread

OUTBOX: Final = "outbox: "  # the names of `Measured` records begin with this
SALES: Final = "sales"  # the edges hold this namespace only through the right to queue
TOTAL: Final = "total"
SITE_PATH: Final = f"/admin/v1/sites/{SITE}"
RIGHTS: Final = {"write": PATTERNS, "queue": [SALES]}
RESPOND_ASYNC: Final = ((b"prefer", b"respond-async"),)
QUEUED, REFUSED, UNANSWERED = "queued", "refused", "unanswered"
_CLAIM_OF: Final = {"lost": "O1", "doubled": "O2", "reordered": "O2", "misreported": "O3"}
_FALSE_CONDITION_EVERY: Final = 7  # sales; a long outage then has more than the 16 of one receipt


class Sale(NamedTuple):
    """What a till knows. `answer` is QUEUED, REFUSED or UNANSWERED."""

    key: str
    answer: str
    has_false_condition: bool = False


class Stored(NamedTuple):
    """The value and the version of a key."""

    times: int
    version: str


def judge_sales(
    sales: Sequence[Sale], stored: Mapping[str, Stored], failed: Mapping[str, str]
) -> Iterator[tuple[str, str]]:
    """Yield the kind and the text of each violation by the sales of one edge, oldest first.

    `failed` has the state of each sale that is left in the drained outbox, by its key.
    """
    newest = ""
    for key, answer, has_false_condition in sales:
        times, version = stored.get(key, (0, ""))
        state = failed.get(key)
        if times > 1:
            yield "doubled", f"{key} was applied {times} times"
        if answer == QUEUED and not (times or state):
            yield "lost", f"{key} got 202, but is neither applied nor in the outbox"
        if answer == REFUSED and (times or state):
            yield "misreported", f"{key} was refused, and yet queued"
        if times and has_false_condition:
            yield "misreported", f"{key} was applied, although its condition is false"
        if state and not (state == "rejected" and has_false_condition):
            yield "misreported", f"{key} is {state} without a cause"
        if answer == QUEUED and times:  # an unanswered request may have reached the edge late
            if version <= newest:
                yield "reordered", f"{key} has version {version}, and an earlier sale {newest}"
            newest = version


def judge_total(stored: Mapping[str, Stored]) -> Iterator[tuple[str, str]]:
    """Yield a violation unless the total is the sum of the sales of all edges."""
    total, _ = stored.get(TOTAL, (0, ""))
    applied = sum(times for key, (times, _) in stored.items() if key != TOTAL)
    if total != applied:
        yield "lost" if total < applied else "doubled", f"the total of {applied} sales is {total}"


class QueuingClients:
    """The tills. Each begins when its edge is added to `edges`."""

    def __init__(self, target: TargetCluster, seed: int) -> None:
        self.edges: set[str] = set()
        self._target = target
        self._admin = PatientClient(target, Strike(0, SALES, (), 0, 0))
        self._random = random.Random(f"{seed}/sales")
        self._sales: defaultdict[str, list[Sale]] = defaultdict(list)
        self._namespace = ""
        self._has_ended = False

    async def permit(self, edges: Sequence[str]) -> None:
        """Give the site the right to queue, and begin at these edges. Raises CannotError."""
        if not self._target.edges:
            return
        self._namespace = (await self._admin.insist("PUT", f"/v1/{SALES}")).document["id"]
        await self._admin.insist("PUT", SITE_PATH, RIGHTS)
        self.edges.update(edges)

    def queued_at(self, edge: str) -> list[str]:
        """Return the keys of the sales that an edge has queued, and the leader must apply."""
        sales = self._sales[edge]
        return [
            sale.key for sale in sales if sale.answer == QUEUED and not sale.has_false_condition
        ]

    @asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        """Sell during the block. Then wait for the last request of each till."""
        async with trio.open_nursery() as nursery:
            for edge in self._target.edges:
                nursery.start_soon(self._keep_selling, edge)
            yield
            self._has_ended = True

    async def _keep_selling(self, edge: str) -> None:
        while not self._has_ended:
            if edge in self.edges:
                await self._sell(edge)
            await trio.sleep(self._random.uniform(0, 2 * PAUSE_SECONDS_MAX))

    async def _sell(self, edge: str) -> str:
        number = len(self._sales[edge]) + 1
        sale = Sale(f"{edge}/{number}", UNANSWERED, number % _FALSE_CONDITION_EVERY == 0)
        condition = {"if_exists": True} if sale.has_false_condition else {}
        operations = [
            {"op": "increment", "key": sale.key, **condition},
            {"op": "increment", "key": TOTAL},
        ]
        node, body = self._target.cluster.node(edge), json.dumps(operations).encode()
        answer = await ask_api(node, b"POST", f"/v1/{SALES}", body, headers=RESPOND_ASYNC)
        if isinstance(answer, Response) and answer.status == 202:
            sale = sale._replace(answer=QUEUED)
        elif isinstance(written(answer), Refused):
            sale = sale._replace(answer=REFUSED)
        self._sales[edge].append(sale)
        return sale.answer

    async def finish(self) -> None:
        """Let the outboxes drain, judge all sales, and delete the namespace.

        All other writers must have ended, because the members must become equal.
        """
        if not self._namespace:
            return
        try:
            failed = {edge: await self._drain(edge) for edge in sorted(self.edges)}
            await wait_until_equal(self._target)
            self._judge(await in_thread(self._read_sales), failed)
            path = f"/admin/v1/namespaces/{self._namespace}"
            await self._admin.change_existence("DELETE", path, self._namespace, exists=False)
        except CannotError as error:
            self._target.journal.add_stuck("the tills", str(error))

    async def _drain(self, edge: str) -> dict[str, str]:
        """Queue a last sale, and wait for it. Return the state of each failed sale, by its key."""
        with trio.move_on_after(READY_SECONDS):
            while await self._sell(edge) != QUEUED:  # noqa: ASYNC110  it retries
                await trio.sleep(RETRY_SECONDS)
            while (page := await self._page(edge))["summary"]["waiting"]:  # noqa: ASYNC110  it polls another process
                await trio.sleep(RETRY_SECONDS)
            writes = page["writes"]
            while page["cursor"]:
                page = await self._page(edge, f"?cursor={page['cursor']}")
                writes += page["writes"]
            return {write["operations"][0]["key"]: write["state"] for write in writes}
        status = await self._target.status(edge)
        raise CannotError(f"{edge} does not queue and drain in {READY_SECONDS:.0f} s: {status}")

    async def _page(self, edge: str, query: str = "") -> Any:
        while True:
            reply = await self._admin.send("GET", f"/outbox{query}", node=edge)
            if reply.is_done:
                return reply.document
            await trio.sleep(RETRY_SECONDS)

    def _read_sales(self) -> dict[str, Stored]:
        with Replica(self._target.cluster.node(self._target.names[0]).directory) as replica:
            return {
                key.name: Stored(int(replica.get(SALES, key.name) or 0), key.version)
                for key in replica.list(SALES)
            }

    def _judge(self, stored: Mapping[str, Stored], failed: Mapping[str, Mapping[str, str]]) -> None:
        journal = self._target.journal
        counts = Counter(sale.answer for sales in self._sales.values() for sale in sales)
        counts["applied"] = len(stored.keys() - {TOTAL})
        counts["rejected"] = sum(map(len, failed.values()))
        violations = list(judge_total(stored))
        for edge, states in failed.items():
            violations += judge_sales(self._sales[edge], stored, states)
        for kind, text in violations:
            counts[kind] += 1
            journal.add_alarm("the tills", _CLAIM_OF[kind], text)
        for what in (QUEUED, REFUSED, UNANSWERED, "applied", "rejected", *_CLAIM_OF):
            journal.add(Measured(journal.now_ns(), "", OUTBOX + what, counts[what], 0))
