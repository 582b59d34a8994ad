"""What a machine needs to join, and what it gets."""

import ssl

import trio

from kvp2p.core.data.admission import Authority
from kvp2p.core.data.edges import Address, Enrolment, Succession
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import AccountId, NodeId
from kvp2p.net.join_messages import EdgeWelcome, Welcome
from kvp2p.net.link_security import EdgeRequest
from kvp2p.net.members.handshake import Refusal
from kvp2p.net.tcp import PeerCertificate
from kvp2p.version import CLUSTER_VERSIONS
from tests.net.hosts import CLUSTER, KEY, node_id
from tests.net.tls.connections import AUTHORITY, contexts

SECRET = b"s" * 32
WELCOME = Welcome(CLUSTER, AccountId(b"a" * 16), KEY, b"{}")
ENROLMENT = Enrolment(Succession(0, b"k" * 32, b"s" * 64), (Address("n1", "wss://10.0.0.1:1"),))


class Security:
    """Admits one node that has SECRET."""

    def __init__(self, authority: Authority = AUTHORITY, shown: Authority = AUTHORITY) -> None:
        self.server_context: ssl.SSLContext = contexts(node_id("a"), authority)[0]
        self.authority_certificate = shown.certificate
        self.cluster_version = CLUSTER_VERSIONS.newest
        self.is_finalized = True
        self.admitted: dict[NodeId, bytes] = {}
        self.edges: list[EdgeRequest] = []
        self.failures: list[Exception] = []  # of the next requests
        self.asked = 0
        self.takes_seconds = 0.0
        self.refusal = "the join token was used already"

    def client_context(self, node: NodeId | None) -> ssl.SSLContext:
        raise AssertionError("this mesh dials no node")

    def objection(
        self, node: NodeId, certificate: PeerCertificate | None, *, is_dialled: bool
    ) -> Refusal | None:
        return Refusal.NOT_ADMITTED

    async def admit(self, secret: bytes, node: NodeId, public_key: bytes, remote: str) -> Welcome:
        await trio.sleep(self.takes_seconds)
        self.asked += 1
        if self.failures:
            raise self.failures.pop(0)
        if secret != SECRET or self.admitted:
            raise RequestError("bad_request", self.refusal)
        self.admitted[node] = public_key
        return WELCOME

    async def admit_edge(self, secret: bytes, edge: EdgeRequest, remote: str) -> EdgeWelcome:
        await trio.lowlevel.checkpoint()
        self.edges.append(edge)
        if self.failures:
            raise self.failures.pop(0)
        return EdgeWelcome(WELCOME.cluster, WELCOME.account, encode_value(ENROLMENT))
