"""The certificates and the settings that decide whether a link is admitted."""

import ssl

import trio

from kvp2p.core.ids import NodeId
from kvp2p.net.join_messages import EdgeWelcome, Welcome
from kvp2p.net.link_security import EdgeRequest
from kvp2p.net.members.handshake import Refusal
from kvp2p.net.tcp import PeerCertificate
from tests.net.hosts import node_id
from tests.net.tls.connections import AUTHORITY, contexts


class Security:
    """Admits all nodes except those in `refused`."""

    def __init__(self, name: str) -> None:
        self.refused: set[NodeId] = set()
        self.authority_certificate = AUTHORITY.certificate
        self.cluster_version = 3
        self.is_finalized = True
        self.server_context: ssl.SSLContext
        self.server_context, self._client_context = contexts(node_id(name))

    def client_context(self, node: NodeId | None) -> ssl.SSLContext:
        return self._client_context

    def objection(
        self, node: NodeId, certificate: PeerCertificate | None, *, is_dialled: bool
    ) -> Refusal | None:
        assert certificate is not None
        assert certificate.name == node.hex()
        return Refusal.NOT_ADMITTED if node in self.refused else None

    async def admit(self, secret: bytes, node: NodeId, public_key: bytes, remote: str) -> Welcome:
        await trio.lowlevel.checkpoint()
        raise AssertionError("nobody joins in these tests")

    async def admit_edge(self, secret: bytes, edge: EdgeRequest, remote: str) -> EdgeWelcome:
        await trio.lowlevel.checkpoint()
        raise AssertionError("nobody joins in these tests")
