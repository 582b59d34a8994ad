"""Sample edges for the console, without processes. They have real rows and signed reports."""

from collections.abc import Sequence
from typing import Final, NamedTuple

import trio

from kvp2p import __version__
from kvp2p.core.data.edges import EdgeRow, KeyId, edge_put
from kvp2p.core.data.operations import Put
from kvp2p.core.data.outbox import OutboxReport
from kvp2p.core.data.sites import Rights, SiteRow, site_key
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.edges import messages
from kvp2p.core.edges.arrival import ArrivalJudge
from kvp2p.core.edges.publisher.streams import state_digest
from kvp2p.core.edges.shown import Fetching, shown_by_member
from kvp2p.core.edges.signatures import PrivateKey, Purpose, context
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, Version
from kvp2p.core.limits import ATOMIC_OPERATIONS_MAX
from kvp2p.store.reads.replica import Replica
from scripts.programs.bench.bare_edges import BareEdge, BareEdges
from scripts.programs.cluster.node import Node
from scripts.programs.failures import CannotError

PATTERNS: Final = ("settings", "menu-*")
_CITIES: Final = ("berlin", "paris", "lisbon", "oslo", "vienna", "dublin", "turin", "gdansk")
_REPORTS_PER_LINK: Final = 500  # a member limits what one link may send
_FULL: Final = "the disk is too full for new writes: 0 bytes are free"


class SampleEdge(NamedTuple):
    """An edge, and what it reports to `member`. The report is `age_ms` old."""

    name: str
    site: str
    member: str
    upstream: str
    lag_ms: int = 0
    age_ms: int = 0
    problem: str = ""
    position: Version = VERSION_ZERO
    key: KeyId | None = None  # None: the present signing key
    fetching: Fetching = Fetching()
    outbox: OutboxReport = OutboxReport()


def sample_mesh(members: Sequence[str], sites: int, edges_per_site: int) -> list[SampleEdge]:
    """Return sites in which each edge feeds two others. Of 40 sites, one has an edge with a full
    disk, one is closed, and one has a branch that is behind.
    """
    edges = []
    for number in range(sites):
        site = f"{_CITIES[number % len(_CITIES)]}-{number // len(_CITIES) + 1}"
        member = members[number % len(members)]
        kind = number % 40
        for till in range(1, edges_per_site + 1):
            upstream = member if till == 1 else f"{site}-till-{till // 2}"
            edge = SampleEdge(f"{site}-till-{till}", site, member, upstream)
            if kind == 1 and till == 3:
                edge = edge._replace(lag_ms=540_000, problem=_FULL)
            elif kind == 2 or (kind, till) == (1, edges_per_site):
                edge = edge._replace(age_ms=5 * 3_600_000)
            elif kind == 3 and till % 2 == 0:
                edge = edge._replace(lag_ms=12_000, fetching=Fetching(0, 2, 5 << 20, till << 17))
            edges.append(edge)
    return edges


def admit(node: Node, edges: Sequence[SampleEdge]) -> None:
    """Write the rows of edges, and those of their sites."""
    site = encode_value(SiteRow(Rights(PATTERNS)))
    rows = [Put(SYSTEM_NAMESPACE, site_key(name), site) for name in {edge.site for edge in edges}]
    rows += [edge_put(edge.name, EdgeRow(_key(edge).public_key, edge.site), None) for edge in edges]
    for start in range(0, len(rows), ATOMIC_OPERATIONS_MAX):
        outcome = node.submit(*rows[start : start + ATOMIC_OPERATIONS_MAX])
        if outcome.version is None:
            raise CannotError(f"the rows of edges were not written: {outcome.message}")


def report(nodes: Sequence[Node], edges: Sequence[SampleEdge], instance: bytes = b"1234") -> None:
    """Send one report of each edge, and wait until the members have read them."""
    for node in nodes:
        trio.run(_report, node, [edge for edge in edges if edge.member == node.name], instance)


def _key(edge: SampleEdge) -> PrivateKey:
    return PrivateKey(edge.name.encode())  # as `BareEdges` expects


async def _report(node: Node, edges: Sequence[SampleEdge], instance: bytes) -> None:
    async with trio.open_nursery() as nursery:
        links = BareEdges(nursery, node.directory, node.mesh_url, PATTERNS)
        for start in range(0, len(edges), _REPORTS_PER_LINK):
            some = edges[start : start + _REPORTS_PER_LINK]
            with trio.fail_after(60):
                relay = links.dial(some[-1].name)
                while not (renewal := await _next_renewal(relay)):
                    relay = links.dial(some[-1].name)  # the member may lack the row for a moment
                judge = ArrivalJudge()
                with Replica(node.directory) as replica, replica.store.read() as txn:
                    covered = context(Purpose.REPORT, txn.identity.cluster)
                    judge.update(txn)
                    holding = judge.holding(txn, relay.name)  # all sample edges have the same
                    shown, digest = shown_by_member(txn), state_digest(txn, holding.namespaces)
                for edge in some:
                    key = edge.key or links.signing_key.id
                    body = messages.encode_body(
                        messages.EdgeReport(
                            name=edge.name,
                            instance=instance,
                            clock_ms=renewal.clock_ms - edge.age_ms,
                            position=edge.position,
                            lag_ms=edge.lag_ms,
                            upstream=edge.upstream,
                            version=__version__,
                            problem=edge.problem,
                            key=key,
                            shown=shown,
                            holding=holding.digest,
                            digest=digest,
                            fetching=edge.fetching,
                            outbox=edge.outbox,
                        )
                    )
                    links.send(relay, messages.PassReport(_key(edge).sign(covered, body)))
                links.send(relay, messages.Renew())  # its answer follows the reports
                if not await _next_renewal(relay):
                    raise CannotError(f"{node.name} has closed the link: {relay.ending}")
                links.send(relay, messages.Goodbye("", ""))
        nursery.cancel_scope.cancel()


async def _next_renewal(relay: BareEdge) -> messages.Renewal | None:
    """Wait for a Renewal. Return None if the link ends before."""
    while not relay.ending:
        await trio.sleep(0.02)
        while relay.inbox:
            if isinstance(message := relay.inbox.pop(0), messages.Renewal):
                return message
    return None
