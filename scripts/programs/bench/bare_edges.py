"""Many edges in one process. Each has a real link to a member, and none stores anything.

Keeps true: an edge authenticates, subscribes and reports as a real one does. Each distinct delta is
verified once. A delta that leaves a gap is an error.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

import trio

from kvp2p.core.data.edges import (
    SIGNING_KEY,
    EdgeRow,
    SigningRow,
    decode_row_value,
    edge_put,
    stream_of,
)
from kvp2p.core.data.operations import Put
from kvp2p.core.edges import messages
from kvp2p.core.edges.connection import REPORT_NS, dialler_context, listener_context
from kvp2p.core.edges.events import Arrived, Dial, LinkOpened, Transmit
from kvp2p.core.edges.messages import Delta, EdgeMessage
from kvp2p.core.edges.signatures import PrivateKey, Purpose, context, is_signed
from kvp2p.core.ids import SYSTEM_NAMESPACE, Version
from kvp2p.net.edge_links import EdgeLinks, LinkEvent
from kvp2p.store.reads.replica import Replica
from scripts.programs.bench.results import CannotMeasure


def admission(name: str, patterns: Sequence[str], *, is_writable: bool = False) -> Put:
    """Return the write that admits a bare edge."""
    row = EdgeRow(PrivateKey(name.encode()).public_key, tuple(patterns), is_writable=is_writable)
    return edge_put(name, row, None)


@dataclass(slots=True, eq=False)
class BareEdge:
    """`head` is None until the first delta. `inbox` has all messages except deltas."""

    name: str
    link: int
    key: PrivateKey
    tls_key: bytes = b""
    head: Version | None = None
    inbox: list[EdgeMessage] = field(default_factory=list)
    ending: str = ""


class BareEdges:
    """Edges with the same patterns, at the member with this data directory and mesh URL.

    `arrivals` has for each key how many edges have got it, and `time.monotonic()` at the last one.
    `latest` is the last delta that any edge has got. `deltas` counts those of all edges.
    """

    def __init__(
        self, nursery: trio.Nursery, directory: Path, url: str, patterns: Iterable[str]
    ) -> None:
        with Replica(directory) as replica, replica.store.read() as txn:
            self._cluster = txn.identity.cluster
            signing = decode_row_value(txn.row(SYSTEM_NAMESPACE, SIGNING_KEY), SigningRow)
        if signing is None:
            raise CannotMeasure("the cluster has no signing key")
        self.edges: dict[int, BareEdge] = {}
        self.arrivals: dict[bytes, tuple[int, float]] = {}
        self.latest: Delta | None = None
        self.deltas = 0
        self._public_key = signing.keys[-1].public_key
        self._covered = context(Purpose.DELTA, self._cluster, stream_of(patterns))
        self._verified: dict[bytes, Delta] = {}
        self._url = url
        self._numbers = count(-1, -1)
        self._links = EdgeLinks(nursery, self._on_event)

    def dial(self, name: str) -> BareEdge:
        """Begin to open the link of an edge."""
        edge = BareEdge(name, next(self._numbers), PrivateKey(name.encode()))
        self.edges[edge.link] = edge
        self._links.perform(Dial(edge.link, self._url))
        return edge

    def send(self, edge: BareEdge, message: EdgeMessage) -> None:
        self._links.perform(Transmit((edge.link,), message))

    async def report_regularly(self) -> None:
        """Send the reports of the edges, evenly spread, until cancelled."""
        covered = context(Purpose.REPORT, self._cluster)
        while True:
            for edge in list(self.edges.values()):
                await trio.sleep(REPORT_NS / 1e9 / len(self.edges))
                if edge.head is not None and self.latest is not None:
                    facts = (self.latest.clock_ms, edge.head, 0, "", "", "")
                    body = messages.encode(messages.EdgeReport(edge.name, bytes(4), *facts))
                    self.send(edge, messages.PassReport(edge.key.sign(covered, body)))
            await trio.lowlevel.checkpoint()

    def _on_event(self, event: LinkEvent) -> None:
        edge = self.edges[event.link]
        if isinstance(event, LinkOpened):
            edge.tls_key = event.tls_key
        elif not isinstance(event, Arrived):
            edge.ending = event.reason
        elif isinstance(event.message, messages.Push):
            self._on_delta(edge, event.message.signed)
        else:
            self._on_message(edge, event.message)

    def _on_message(self, edge: BareEdge, message: EdgeMessage) -> None:
        edge.inbox.append(message)
        if isinstance(message, messages.Challenge):
            covered = listener_context(self._cluster, edge.tls_key)
            if not is_signed(self._public_key, covered, message.proof):
                raise CannotMeasure("the proof of the member is invalid")
            proof = edge.key.sign(dialler_context(self._cluster, edge.tls_key, message.nonce))
            self.send(edge, messages.EdgeProof(edge.name, proof, ""))
        elif isinstance(message, messages.Renewal):
            self.send(edge, messages.Graft(None))

    def _on_delta(self, edge: BareEdge, signed: bytes) -> None:
        delta = self._verified.get(signed)
        if delta is None:
            if not is_signed(self._public_key, self._covered, signed):
                raise CannotMeasure("the signature of a delta is invalid")
            delta = self.latest = self._verified[signed] = messages.decode_signed(signed, Delta)
        if edge.head is not None and delta.after > edge.head:
            raise CannotMeasure(f"{edge.name} has missed a delta")
        for _, key, _, _ in delta.writes:
            self.arrivals[key] = (self.arrivals.get(key, (0,))[0] + 1, time.monotonic())
        edge.head = delta.upto
        self.deltas += 1
