"""Two members with edges, behind an api process."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import trio
from msgspec import structs

from kvp2p.core.data.edges import SIGNING_KEY, EdgeRow, KeyId, SigningRow, edge_put
from kvp2p.core.data.messages import Member
from kvp2p.core.data.operations import Put
from kvp2p.core.data.sites import Rights, SiteRow, site_creation
from kvp2p.core.data.system_rows import LEADER_KEY, encode_leader, encode_value
from kvp2p.core.edges.arrival import ArrivalJudge
from kvp2p.core.edges.contacts import ContactPage, ContactQuery, LastReport
from kvp2p.core.edges.publisher.reports import signer_of
from kvp2p.core.edges.publisher.streams import state_digest
from kvp2p.core.edges.shown import shown_by_member
from kvp2p.core.edges.signatures import next_signing_row
from kvp2p.core.ids import SYSTEM_NAMESPACE, ClusterId, NodeId
from kvp2p.core.state.apply import apply_batch
from kvp2p.core.state.batches import NodeStateBatch
from kvp2p.schema.status.edges import describe_edges
from tests.http.api.cloudflare_rest.rig import TITLE, Rest, serving_rest

N2 = NodeId(b"2" * 16)
HOUR_MS = 3_600_000
SIGNING = next_signing_row(ClusterId(bytes(16)), bytes(32), bytes(32), None)
EDGES = "/admin/v1/edges"


@dataclass
class Mesh:
    """The members n1 and n2. One that is not in `reports` does not answer."""

    rest: Rest
    n1: NodeId
    reports: dict[NodeId, list[LastReport]]
    listened_ms: int = HOUR_MS
    key: KeyId | None = None
    questions: list[str] = field(default_factory=list)
    on_call: Callable[[], None] = lambda: None  # runs when edges are asked to report

    async def fetch(self, member: NodeId, name: str, _: object) -> ContactPage | None:
        await trio.lowlevel.checkpoint()
        self.questions.append(name)
        if member not in self.reports:
            return None
        query = ContactQuery.parse(name)
        if query.awaited:
            self.on_call()
        rest = self.reports[member][query.after :]
        with self.rest.replica.view() as view:
            shown = shown_by_member(view.transaction)
        upto = query.after + len(rest[:2])
        return ContactPage(self.listened_ms, rest[:2], len(rest) > 2, self.key, shown, 1, upto)

    def add(self, name: str, site: str = "alone", forget_after_s: int = 0) -> None:
        row = EdgeRow(bytes(32), site, forget_after_s=forget_after_s)
        assert self.rest.writer.write(edge_put(name, row, None)).version

    def add_shop(self, name: str, site: str) -> None:
        """Add a site that holds the namespace, with one edge."""
        self.rest.writer.write(site_creation(site, SiteRow(Rights((TITLE,)))))
        self.add(name, site)

    def report(self, member: NodeId, name: str, age_ms: int = 0, **fields: Any) -> None:
        clock_ms = int(self.rest.replica.now() * 1_000) - age_ms
        report = LastReport(
            name, b"aaaa", 0, clock_ms, age_ms, 0, "n1", "1.0", "", 0, key=SIGNING.keys[0].id
        )
        judge = ArrivalJudge()
        with self.rest.replica.view() as view:
            txn = view.transaction
            judge.update(txn)
            if name in judge.directory.edges:
                holding = judge.holding(txn, name)
                report = structs.replace(
                    report,
                    signer=signer_of(judge.directory.edges[name].row.public_key),
                    shown=shown_by_member(txn),
                    holding=holding.digest,
                    digest=state_digest(txn, holding.namespaces),
                )
        self.reports[member].append(structs.replace(report, **fields))

    def lead(self, node: NodeId) -> None:
        self.rest.writer.write(Put(SYSTEM_NAMESPACE, LEADER_KEY, encode_leader(node, 1)))

    def row(self, key: bytes) -> bytes | None:
        with self.rest.replica.view() as view:
            return view.stored_row(SYSTEM_NAMESPACE, key)

    async def listed(self, query: str = "") -> Any:
        answer = await self.rest.client.get(f"{EDGES}?{query}")
        assert answer.status_code == 200, answer.text
        return answer.json()

    async def warnings(self) -> list[str]:
        """Return what `kvp2p status` says about edges that need attention."""
        _, summary = await self.rest.api.edges.survey()
        return [text for text, needs_attention in describe_edges(summary) if needs_attention]

    def sign_with(self, signing: SigningRow) -> None:
        self.rest.writer.write(Put(SYSTEM_NAMESPACE, SIGNING_KEY, encode_value(signing)))

    async def names(self, query: str = "") -> list[str]:
        return [edge["name"] for edge in (await self.listed(query))["edges"]]


@asynccontextmanager
async def two_members(directory: Path) -> AsyncIterator[Mesh]:
    async with serving_rest(directory) as rest:
        with rest.writer.store.write() as txn:
            n1 = txn.identity.node
            named = ((n1, "n1"), (N2, "n2"))
            members = tuple(Member(node, 1, name, f"ws://{name}", "") for node, name in named)
            apply_batch(txn, NodeStateBatch(members=members))
        mesh = Mesh(rest, n1, {n1: [], N2: []})
        mesh.sign_with(SIGNING)
        rest.api.contacts.fetch = mesh.fetch
        yield mesh
