"""Certificates for the hand-made members of `by_hand.py`, and certificates that no node may accept.

The tests know the key of the cluster. So they can issue certificates, as every member can, and as a
removed member still could.
"""

import itertools
import ssl
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509.oid import NameOID

from kvp2p.core.data.admission import Authority, admission, decode_authority
from kvp2p.core.data.operations import Put
from kvp2p.core.data.system_rows import encode_removed, removed_key
from kvp2p.core.ids import SYSTEM_NAMESPACE, ClusterId, NodeId
from kvp2p.net.join_messages import Welcome
from kvp2p.net.tls.authority import (
    create_authority,
    create_private_key,
    issue,
    public_key_of,
    unseal,
)
from kvp2p.net.tls.contexts import link_client_context, link_server_context

# The node with the lower id decides whether a link opens. The ids of the hand-made members begin
# with the greatest prefix, so the real node always decides.
NODE_PREFIX: Final = b"\xff" * 8
# Each link of a hand-made member uses the next id. When an id is used again, its last link is over.
ADMITTED_NODES: Final = 500
DAY_S: Final = 86_400
_SEQUENCE = 0x30
_SET = 0x31
_TEXT = 0x0C
_BIT_STRING = 0x03
_VERSION = 0xA0
_OCTETS, _EXTENSIONS = 0x04, 0xA3
_ALTERNATIVE_NAMES = bytes.fromhex("0603551d11")
_COMMON_NAME: Final = bytes.fromhex("0603550403")  # the identifiers of X.509, in DER
_ECDSA: Final = bytes.fromhex("06082a8648ce3d040302")


class Certificate(NamedTuple):
    """A certificate and its private key, in PEM."""

    chain: str
    private_key: str


class AdmittedNodes:
    """Node ids that the cluster has admitted for the tests. All of them have the same key.

    `known` is what each member knows.
    """

    def __init__(self, known: Welcome) -> None:
        authority = decode_authority(known.authority)
        assert authority is not None
        self.known = known
        self.authority = authority
        self.private_key = create_private_key()
        self._ids = [NodeId(NODE_PREFIX + b"%08d" % number) for number in range(ADMITTED_NODES)]
        self._next = itertools.cycle(self._ids)
        self.client_context = cache(self._client_context)

    def admissions(self) -> list[Put]:
        """Return the writes that admit the nodes."""
        public_key = public_key_of(self.private_key)
        return [admission(node, public_key) for node in self._ids]

    def removals(self) -> list[Put]:
        """Return the writes that remove the nodes. Then they do not count as members."""
        value = encode_removed("by hand", 0)
        return [Put(SYSTEM_NAMESPACE, removed_key(node), value) for node in self._ids]

    def take(self) -> NodeId:
        """Return an admitted node id that no present link uses."""
        return next(self._next)

    def issue(
        self, node: NodeId, private_key: str | None = None, now: float | None = None
    ) -> Certificate:
        """Issue a certificate, as every member can."""
        key = self.private_key if private_key is None else private_key
        at = time.time() if now is None else now
        chain = issue(self.authority, self.known.cluster_key, node, key, ["127.0.0.1"], at).chain
        return Certificate(chain, key)

    def authority_key(self) -> ec.EllipticCurvePrivateKey:
        """Return the private key of the authority, which every member can decrypt."""
        return _load(unseal(self.authority, self.known.cluster_key))

    def context_with(self, certificate: Certificate) -> ssl.SSLContext:
        """Return the TLS settings of a client with this certificate."""
        return link_client_context(*certificate, self.authority.trusted)

    def _client_context(self, node: NodeId) -> ssl.SSLContext:
        return self.context_with(self.issue(node))

    def server_context(self, node: NodeId) -> ssl.SSLContext:
        """Return the TLS settings of a server with the certificate of this node."""
        return link_server_context(*self.issue(node), self.authority.trusted)


# --- certificates that a node must refuse


def self_made(_: AdmittedNodes, node: NodeId) -> Certificate:
    """Make a certificate that no authority has signed."""
    private_key = create_private_key()
    key = _load(private_key)
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, node.hex())])
    now = datetime.now(UTC)
    made = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=1))
        .sign(key, SHA256())
    )
    return Certificate(made.public_bytes(Encoding.PEM).decode(), private_key)


def of_another_cluster(_: AdmittedNodes, node: NodeId) -> Certificate:
    """Issue a certificate with the authority of another cluster."""
    cluster_key = bytes(32)
    private_key = create_private_key()
    now = time.time()
    authority: Authority = create_authority(ClusterId(b"another cluster!"), cluster_key, now)
    return Certificate(
        issue(authority, cluster_key, node, private_key, ["127.0.0.1"], now).chain, private_key
    )


def expired(nodes: AdmittedNodes, node: NodeId) -> Certificate:
    """Issue a certificate that has expired a day ago."""
    return nodes.issue(node, now=time.time() - 15 * DAY_S)


def not_valid_yet(nodes: AdmittedNodes, node: NodeId) -> Certificate:
    """Issue a certificate that becomes valid tomorrow."""
    return nodes.issue(node, now=time.time() + 4 * DAY_S)


def truncated(nodes: AdmittedNodes, node: NodeId) -> Certificate:
    """Cut off the end of the signature. The TLS library of a client sends no certificate that it
    cannot parse, so the rest is valid.
    """
    whole = x509.load_pem_x509_certificate(nodes.issue(node).chain.encode())
    signature = _der(_BIT_STRING, b"\0", whole.signature[:-8])
    cut = _der(_SEQUENCE, whole.tbs_certificate_bytes, _der(_SEQUENCE, _ECDSA), signature)
    return Certificate(ssl.DER_cert_to_PEM_cert(cut), nodes.private_key)


def with_two_names(nodes: AdmittedNodes, node: NodeId) -> Certificate:
    """Put two names where a normal certificate has one."""
    names = (_name(_TEXT, node.hex().encode()), _name(_TEXT, b"another name"))
    return _by_hand(nodes, _der(_SEQUENCE, _der(_SET, *names)))


def with_a_name_that_is_no_text(nodes: AdmittedNodes, _: NodeId) -> Certificate:
    """Put a list where a normal certificate has the text of a name."""
    return _by_hand(nodes, _der(_SEQUENCE, _der(_SET, _name(_SEQUENCE, _ECDSA))))


def with_a_hidden_key(nodes: AdmittedNodes, node: NodeId) -> Certificate:
    """Make a certificate with two public keys: its own, and that of an admitted node.

    The second one hides in the parameters of the signature. These have no length: they end at a
    mark, which the TLS library accepts, although DER does not allow it. A reader that takes the
    length for zero counts the fields wrongly, and finds the hidden key.
    """
    hidden = b"\x30\x80\x05\x00" + public_key_of(nodes.private_key) + b"\0\0"
    subject = _der(_SEQUENCE, _der(_SET, _name(_TEXT, node.hex().encode())))
    return _by_hand(nodes, subject, b"\x30\x80" + _ECDSA + hidden + b"\0\0")


BadCertificate = Callable[[AdmittedNodes, NodeId], Certificate]


def _by_hand(
    nodes: AdmittedNodes, subject: bytes, algorithm: bytes = b"\x30\x0a" + _ECDSA
) -> Certificate:
    """Sign a certificate with a new key and this subject, as a removed member could."""
    private_key = create_private_key()
    signer = nodes.authority_key()
    issuer = x509.load_pem_x509_certificate(nodes.authority.certificate.encode())
    # Without a host name, the TLS library would check the subject against the authority's names.
    hosts = x509.SubjectAlternativeName([x509.DNSName("localhost")]).public_bytes()
    extension = _der(_SEQUENCE, _ALTERNATIVE_NAMES, _der(_OCTETS, hosts))
    signed = _der(
        _SEQUENCE,
        _der(_VERSION, b"\x02\x01\x02"),
        b"\x02\x01\x07",  # the serial number
        algorithm,
        issuer.subject.public_bytes(),
        _der(_SEQUENCE, *map(_time, (time.time() - DAY_S, time.time() + DAY_S))),
        subject,
        public_key_of(private_key),
        _der(_EXTENSIONS, _der(_SEQUENCE, extension)),
    )
    signature = signer.sign(signed, ec.ECDSA(SHA256()))
    whole = _der(_SEQUENCE, signed, algorithm, _der(_BIT_STRING, b"\0", signature))
    return Certificate(ssl.DER_cert_to_PEM_cert(whole), private_key)


def _name(kind: int, value: bytes) -> bytes:
    return _der(_SEQUENCE, _COMMON_NAME, _der(kind, value))


def _time(at: float) -> bytes:
    return _der(0x17, time.strftime("%y%m%d%H%M%SZ", time.gmtime(at)).encode())


def _der(tag: int, *parts: bytes) -> bytes:
    """Return an element of DER."""
    content = b"".join(parts)
    length = len(content)
    if length < 0x80:
        return bytes([tag, length]) + content
    shown = length.to_bytes((length.bit_length() + 7) // 8, "big")
    return bytes([tag, 0x80 | len(shown)]) + shown + content


def _load(private_key: str) -> ec.EllipticCurvePrivateKey:
    key = load_pem_private_key(private_key.encode(), password=None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return key
