"""Many edges in one process. Each has a real link to a member, and none stores anything.

Keeps true: an edge authenticates, subscribes and reports as a real one does. Each distinct delta is
verified once. A delta that leaves a gap is an error.

The edges share the processors with the member that is measured. So one task reads all sockets, and
parses their frames itself: with `EdgeLinks`, they would need four times as long as the publisher.
"""

import hashlib
import select
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import trio
from wsproto import WSConnection
from wsproto.connection import CLIENT, Connection
from wsproto.events import BytesMessage, Request

from kvp2p.core.data.edges import (
    SIGNING_KEY,
    EdgeRow,
    SigningRow,
    decode_row_value,
    edge_put,
    stream_of,
)
from kvp2p.core.data.operations import Put
from kvp2p.core.data.sites import Rights, SiteRow, site_key
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.edges import messages
from kvp2p.core.edges.connection import REPORT_NS, dialler_context, listener_context
from kvp2p.core.edges.events import Arrived
from kvp2p.core.edges.link_flow import LinkFlow
from kvp2p.core.edges.messages import Delta, EdgeMessage
from kvp2p.core.edges.signatures import PrivateKey, Purpose, context, is_signed
from kvp2p.core.errors import TlsFailed
from kvp2p.core.ids import SYSTEM_NAMESPACE, Version
from kvp2p.core.limits import EDGE_MESSAGE_BYTES_MAX
from kvp2p.net.edges.tunnels import open_way
from kvp2p.net.tcp import TcpStream
from kvp2p.net.tls.contexts import edge_client_context
from kvp2p.store.reads.replica import Replica
from kvp2p.version import EDGE_PROTOCOLS
from scripts.programs.bench.results import CannotMeasure

_RECEIVE_BYTES = 65_536
_HEAD_BYTES = {126: 4, 127: 10}  # of a frame, by its second byte


def admission(name: str, patterns: Sequence[str], *, is_writable: bool = False) -> tuple[Put, Put]:
    """Return the writes that admit a bare edge, as the only one of a site with its name."""
    rights = Rights(write=tuple(patterns)) if is_writable else Rights(tuple(patterns))
    site = Put(SYSTEM_NAMESPACE, site_key(name), encode_value(SiteRow(rights)))
    return site, edge_put(name, EdgeRow(PrivateKey(name.encode()).public_key, name), None)


@dataclass(slots=True, eq=False)
class BareEdge:
    """`head` is None until the first delta. `inbox` has all messages except deltas.

    An edge with a stream of its own has `covered`, the context of its signatures. `silence_s` is
    the longest time between two of its deltas.
    """

    name: str
    key: PrivateKey
    stream: TcpStream = field(init=False)
    flow: LinkFlow = field(default_factory=lambda: LinkFlow(-1))  # only for receiving
    unread: bytes = b""
    tls_key: bytes = b""
    head: Version | None = None
    inbox: list[EdgeMessage] = field(default_factory=list)
    ending: str = ""
    covered: bytes = b""
    heard_at: float | None = None
    silence_s: float = 0.0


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
        self.edges: list[BareEdge] = []
        self.arrivals: dict[bytes, tuple[int, float]] = {}
        self.latest: Delta | None = None
        self.deltas = 0
        self.signing_key = signing.keys[-1]
        self._covered = context(Purpose.DELTA, self._cluster, stream_of(patterns))
        self._verified: dict[bytes, Delta] = {}
        self._unverified: list[tuple[bytes, bytes]] = []
        self._url = url
        self._nursery = nursery
        self._framer = Connection(CLIENT)
        self._poll = select.epoll()
        self._by_descriptor: dict[int, BareEdge] = {}
        nursery.start_soon(self._read_all)

    def dial(self, name: str, patterns: Sequence[str] = ()) -> BareEdge:
        """Begin to open the link of an edge. It may have `patterns` of its own."""
        edge = BareEdge(name, PrivateKey(name.encode()))
        if patterns:
            edge.covered = context(Purpose.DELTA, self._cluster, stream_of(patterns))
        self.edges.append(edge)
        self._nursery.start_soon(self._open, edge)
        return edge

    def send(self, edge: BareEdge, message: EdgeMessage) -> None:
        """Send a message. This blocks while the kernel has no room."""
        self._send_payload(edge, messages.encode(message))

    def _send_payload(self, edge: BareEdge, payload: bytes) -> None:
        frame = self._framer.send(BytesMessage(payload))
        while frame:
            try:
                frame = frame[edge.stream.socket.send(frame) :]
            except BlockingIOError:
                time.sleep(0.001)

    def verify_own_streams(self) -> None:
        """Verify the deltas of the edges with patterns of their own.

        Real edges do that at once, each on its own machine. Here it would delay all others.
        """
        while self._unverified:
            self._verify(*self._unverified.pop())

    def _verify(self, covered: bytes, signed: bytes) -> None:
        if not is_signed(self.signing_key.public_key, covered, signed):
            raise CannotMeasure("the signature of a delta is invalid")

    async def report_regularly(self) -> None:
        """Send the reports of the edges, evenly spread, until cancelled."""
        covered = context(Purpose.REPORT, self._cluster)
        while True:
            for edge in list(self.edges):
                await trio.sleep(REPORT_NS / 1e9 / len(self.edges))
                if edge.head is not None and self.latest is not None:
                    body = messages.encode_body(
                        messages.EdgeReport(
                            name=edge.name,
                            instance=bytes(4),
                            clock_ms=self.latest.clock_ms,
                            position=edge.head,
                            lag_ms=0,
                            upstream="",
                            version="",
                            problem="",
                            key=self.signing_key.id,
                        )
                    )
                    self.send(edge, messages.PassReport(edge.key.sign(covered, body)))
            await trio.lowlevel.checkpoint()

    async def _open(self, edge: BareEdge) -> None:
        async with TcpStream(await open_way(self._url, is_tunnel=False)) as edge.stream:
            try:
                await edge.stream.start_tls(edge_client_context(), server_side=False)
                await edge.stream.send_all(WSConnection(CLIENT).send(Request("kvp2p", "/")))
                response = await edge.stream.receive_some()  # one TLS record
            except (TlsFailed, trio.BrokenResourceError) as error:
                response = str(error).encode()
            if not response.startswith(b"HTTP/1.1 101") or edge.stream.peer_certificate is None:
                edge.ending = f"no websocket: {response!r}"
                return
            edge.tls_key = hashlib.sha256(edge.stream.peer_certificate.public_key).digest()
            self._by_descriptor[edge.stream.socket.fileno()] = edge
            self._poll.register(edge.stream.socket.fileno(), select.EPOLLIN)
            await trio.sleep_forever()

    async def _read_all(self) -> None:
        with self._poll:
            while True:
                await trio.lowlevel.wait_readable(self._poll.fileno())
                for descriptor, _ in self._poll.poll(0):
                    self._read(self._by_descriptor[descriptor])

    def _read(self, edge: BareEdge) -> None:
        try:
            data = edge.stream.socket.recv(_RECEIVE_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            edge.ending = "closed by the member"
            self._poll.unregister(edge.stream.socket.fileno())
        data = edge.unread + data
        # A member sends each message as one frame without a mask (RFC 6455, section 5.2).
        while len(data) >= 2:
            start = _HEAD_BYTES.get(data[1], 2)
            end = start + (data[1] if start == 2 else int.from_bytes(data[2:start]))
            if len(data) < end:
                break
            event = edge.flow.receive(data[start:end], EDGE_MESSAGE_BYTES_MAX, 0)
            message = event.message if isinstance(event, Arrived) else None
            data = data[end:]
            if isinstance(message, messages.Push):
                self._on_delta(edge, message.signed)
            elif message is not None:
                self._on_message(edge, message)
        edge.unread = data
        for confirmation in edge.flow.take(0):
            self._send_payload(edge, confirmation)

    def _on_message(self, edge: BareEdge, message: EdgeMessage) -> None:
        edge.inbox.append(message)
        if isinstance(message, messages.Challenge):
            covered = listener_context(self._cluster, edge.tls_key, message.protocols)
            if not is_signed(self.signing_key.public_key, covered, message.proof):
                raise CannotMeasure("the proof of the member is invalid")
            proof = edge.key.sign(
                dialler_context(self._cluster, edge.tls_key, message.nonce, EDGE_PROTOCOLS)
            )
            self.send(edge, messages.EdgeProof(EDGE_PROTOCOLS, edge.name, proof, ""))
        elif isinstance(message, messages.Renewal):
            self.send(edge, messages.Graft(None))

    def _on_delta(self, edge: BareEdge, signed: bytes) -> None:
        delta = self._verified.get(signed)
        if edge.covered:
            self._unverified.append((edge.covered, signed))
            delta = self.latest = messages.decode_signed(signed, Delta)
        elif delta is None:
            self._verify(self._covered, signed)
            delta = self.latest = self._verified[signed] = messages.decode_signed(signed, Delta)
        if edge.head is not None and delta.after > edge.head:
            raise CannotMeasure(f"{edge.name} has missed a delta")
        for _, key, _, _ in delta.writes:
            self.arrivals[key] = (self.arrivals.get(key, (0,))[0] + 1, time.monotonic())
        now = time.monotonic()
        edge.silence_s = max(edge.silence_s, now - (edge.heard_at or now))
        edge.head, edge.heard_at = delta.upto, now
        self.deltas += 1
