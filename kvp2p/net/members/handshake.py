"""Authenticates the two members of a new link by challenge and response, without I/O.

    dialler                                acceptor
    hello: versions, cluster, node,  --->
           instance, nonce, is_copy  <---  hello: the same fields
    proof: MAC("D", …)               --->  checks the proof
    checks the proof                 <---  proof: MAC("A", …)
    accept: sent by the node with the smaller id, whether it has dialled or not

    MAC(who, …) = HMAC-SHA256(cluster key, "kvp2p link" ‖ who ‖ agreed version
                              ‖ length of the dialler's hello ‖ the dialler's hello
                              ‖ length of the acceptor's hello ‖ the acceptor's hello
                              ‖ in a refusal: the addresses)

`who` is the node that proves itself: "D" for the dialler, "A" for the acceptor.

Either node may send `refuse` with a reason instead of any message. The reason `copied_node_id`
makes the refused node stop serving writes. So this refusal counts only with a MAC, which covers the
addresses in it as well. The refusal `other_version` contains the versions of its sender, because
the dialler has got no hello.

Decides: the protocol version of a link, the identity of the peer, and which node decides whether
the link opens.
Keeps true:
* A node offers the cluster versions from the one that it has applied to the newest of its release.
  So after `finalize`, a member of an older release gets no link [I13]. One end must also have
  stored a version that this release supports: a member of the release before may still act on an
  earlier one, although it offers the later one too.
* The MAC covers who proves itself, the agreed version, and both hellos. The hellos contain nonces
  (32 new random bytes for each connection) and the offered versions. So a proof is useless for
  another connection, and useless as the proof of the other node. And an attacker cannot make the
  nodes agree on an older version.
* The dialler proves itself first. So a stranger who connects to the mesh port never receives a MAC.
* An attacker who poses as the acceptor does receive the dialler's MAC. But this MAC is valid only
  for the nonces of this connection. So the attacker can only forward the connection to the real
  node. TLS prevents that, and also keeps the attacker from changing the forwarded messages.
In and out: `receive` takes a message of the peer, and returns the answer. It raises
HandshakeRefused when either node refuses the link.
Source: ISO/IEC 9798-4 (three-pass mutual authentication) and SKID3, which put both identities into
the MAC. Here the MAC covers both hellos completely.
"""

import hmac
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import Annotated, Final

from kvp2p.core.errors import HandshakeRefused, LocalProtocolError, RemoteProtocolError
from kvp2p.core.formats import (
    UINT32_MAX,
    ArrayStruct,
    ClusterField,
    NodeField,
    between,
    exact_length,
    length,
)
from kvp2p.core.ids import ID_BYTES, ClusterId, NodeId
from kvp2p.core.limits import HANDSHAKE_BYTES_MAX, PEERS_MAX
from kvp2p.core.wire import cbor
from kvp2p.core.wire.array_codec import ArrayCodec
from kvp2p.version import CLUSTER_VERSIONS, VersionRange

NONCE_BYTES: Final = 32
INSTANCE_BYTES: Final = 8
KEY_BYTES: Final = 32
MAC_BYTES: Final = 32
PROTOCOL: Final = "kvp2p"
WORD_CHARS_MAX: Final = 32
ADDRESS_CHARS_MAX: Final = 64
_DOMAIN: Final = b"kvp2p link"

WordField = Annotated[str, length(0, WORD_CHARS_MAX)]
VersionNumber = Annotated[int, between(0, UINT32_MAX)]
_Mac = Annotated[bytes, exact_length(MAC_BYTES)]
_Address = Annotated[str, length(0, ADDRESS_CHARS_MAX)]


class LinkHello(ArrayStruct, frozen=True, tag=1, forbid_unknown_fields=False):
    """The first message. Fields of later versions are ignored, but the MAC covers them."""

    protocol: WordField
    oldest_version: VersionNumber
    newest_version: VersionNumber
    cluster: ClusterField
    node: NodeField
    instance: Annotated[bytes, exact_length(INSTANCE_BYTES)]
    nonce: Annotated[bytes, exact_length(NONCE_BYTES)]
    is_copy: bool

    def check(self) -> None:
        """Check the name of the protocol."""
        if self.protocol != PROTOCOL:
            raise RemoteProtocolError("the hello is not a kvp2p hello")


class LinkProof(ArrayStruct, frozen=True, tag=2):
    """Proves that the sender has the cluster's key."""

    mac: _Mac


class LinkAccept(ArrayStruct, frozen=True, tag=3):
    """The deciding node opens the link."""


class LinkRefusal(ArrayStruct, frozen=True, tag=4, forbid_unknown_fields=False):
    """Refuses the link. `reason` is a `Refusal`, or a word of a later version."""

    reason: WordField

    def check(self) -> None:
        """Reject the reason that counts only in a `CopyRefusal`."""
        if self.reason == Refusal.COPIED_NODE_ID:
            raise RemoteProtocolError("the refusal of a copy has no MAC")


class VersionRefusal(ArrayStruct, frozen=True, tag=13, forbid_unknown_fields=False):
    """Refuses the link with `other_version`, and names the versions of the sender."""

    oldest_version: VersionNumber
    newest_version: VersionNumber


class CopyRefusal(ArrayStruct, frozen=True, tag=14):
    """Refuses the link with `copied_node_id`. `Handshake.refuse_copy` explains the addresses."""

    mac: _Mac
    addresses: tuple[_Address, _Address]


HandshakeMessage = LinkHello | LinkProof | LinkAccept | LinkRefusal | VersionRefusal | CopyRefusal
HANDSHAKE_CODEC: Final = ArrayCodec[HandshakeMessage](HandshakeMessage, "a handshake message")
_encode: Final = HANDSHAKE_CODEC.encode


class Refusal(StrEnum):
    """Why a handshake was refused. `refuse` messages and logs contain these words."""

    OTHER_CLUSTER = "other_cluster"
    OTHER_VERSION = "other_version"
    WRONG_KEY = "wrong_key"
    SELF = "self_connection"
    # another process runs with a copy of the refused node's data directory
    COPIED_NODE_ID = "copied_node_id"
    # this process was refused as a copy, and the other process may still return
    COPY_MUST_WAIT = "copy_must_wait"
    ALREADY_LINKED = "already_linked"
    TOO_MANY_LINKS = "too_many_links"
    MALFORMED = "malformed"
    # the cluster has not admitted this node, or has admitted it with another key
    NOT_ADMITTED = "not_admitted"
    LACKS_ADMISSIONS = "lacks_admissions"  # a new or restored node; it dials the others itself
    NOT_ENCRYPTED = "not_encrypted"  # the connection has no TLS
    # a machine without a certificate has sent something else than a request to join
    NO_CERTIFICATE = "no_certificate"


# What an operator should check when a link was refused and another attempt cannot help. Both nodes
# log this text.
CHECKS: Final[dict[str, str]] = {
    Refusal.OTHER_CLUSTER: (
        "the two nodes belong to different clusters: check the mesh URLs in `join`"
    ),
    Refusal.WRONG_KEY: (
        "the two nodes have the same cluster id but different keys: replace the node that was"
        " restored or copied from elsewhere by a new one"
    ),
    Refusal.NOT_ADMITTED: (
        "the cluster does not know this node, or knows it with another key. A cluster that was"
        " restored from an archive knows no member of the original. If no directory was copied or"
        " restored, create a new node: `kvp2p join-token create`, then `kvp2p init --join`"
    ),
    Refusal.NOT_ENCRYPTED: "links need TLS: check that no proxy between the nodes removes it",
    Refusal.SELF: "the URL leads to this node itself: `join` needs the URL of another node",
}


@dataclass(frozen=True, slots=True)
class LocalIdentity:
    """The local node. `instance` is random and new at each process start, so that peers notice when
    the process has restarted.
    """

    cluster: ClusterId
    node: NodeId
    instance: bytes
    key: bytes = field(repr=False)
    versions: VersionRange = CLUSTER_VERSIONS  # the cluster versions with which it opens a link
    is_finalized: bool = True  # it has stored one of these versions

    def __post_init__(self) -> None:
        """Reject fields of a wrong length. The error text does not contain the cluster key."""
        widths = (len(self.cluster), len(self.node), len(self.instance), len(self.key))
        if widths != (ID_BYTES, ID_BYTES, INSTANCE_BYTES, KEY_BYTES):
            raise LocalProtocolError(
                f"cluster, node, instance and key have invalid lengths: {widths}"
            )


@dataclass(frozen=True, slots=True)
class RemoteIdentity:
    """What the other node says about itself in its hello. Do not trust it before the proof of the
    other node has been checked.
    """

    node: NodeId
    instance: bytes
    # another node has refused this process with `copied_node_id`, and none has accepted it since
    is_copy: bool = field(default=False, compare=False)


class HandshakePhase(Enum):
    """The progress of a handshake."""

    HELLO = auto()  # waits for the peer's hello
    PROOF = auto()  # waits for the peer's proof
    PROVEN = auto()  # the peer is authenticated; the deciding node may accept or refuse the link
    OPEN = auto()


class Handshake:
    """The state of one handshake, as one of its two nodes sees it."""

    def __init__(
        self, identity: LocalIdentity, is_dialler: bool, nonce: bytes, is_copy: bool = False
    ) -> None:
        if len(nonce) != NONCE_BYTES:
            raise LocalProtocolError(f"the nonce has {len(nonce)} bytes instead of {NONCE_BYTES}")
        self.phase = HandshakePhase.HELLO
        self.version = 0  # the agreed protocol version; set when the peer's hello arrives
        self._identity = identity
        self._is_dialler = is_dialler
        self._own_hello = _encode(
            LinkHello(
                protocol=PROTOCOL,
                oldest_version=identity.versions.oldest,
                newest_version=identity.versions.newest,
                cluster=identity.cluster,
                node=identity.node,
                instance=identity.instance,
                nonce=nonce,
                is_copy=is_copy,
            )
        )
        self._other_hello = b""
        # None until its hello arrives. It is authenticated only when the phase is PROVEN or OPEN.
        self.peer: RemoteIdentity | None = None

    @property
    def decides(self) -> bool:
        """Return whether this node, and not the peer, decides if the link opens."""
        return self.peer is not None and self._identity.node < self.peer.node

    @property
    def _peer_decides(self) -> bool:
        # If both nodes have the same id, neither may open the link.
        return self.peer is not None and self.peer.node < self._identity.node

    def start(self) -> bytes | None:
        """Return the hello of the dialler, which is sent first, or None if this is the acceptor."""
        return self._own_hello if self._is_dialler else None

    def receive(self, data: bytes) -> bytes | None:
        """Process a message from the peer. Return the answer to send, or None.

        Raises HandshakeRefused when this node or the peer refuses the link.
        """
        try:
            return self._receive(data)
        except HandshakeRefused:
            raise
        except RemoteProtocolError as error:
            raise HandshakeRefused(Refusal.MALFORMED, str(error)) from error

    def _receive(self, data: bytes) -> bytes | None:
        message = HANDSHAKE_CODEC.decode(data, HANDSHAKE_BYTES_MAX)
        match message:
            case LinkRefusal():
                # Any program may have sent the reason, and it is logged. So keep only known words.
                word = message.reason if message.reason in set(Refusal) else "unknown"
                raise HandshakeRefused(word, f"the peer refused the link: {word}", by_peer=True)
            case VersionRefusal(oldest, newest):
                raise self._other_version(VersionRange(oldest, newest), by_peer=True)
            case CopyRefusal():
                raise self._refused_as_copy(message)
            case LinkHello() if self.phase is HandshakePhase.HELLO:
                self._read_hello(data, message)
                self.phase = HandshakePhase.PROOF
                return self._proof(self._is_dialler) if self._is_dialler else self._own_hello
            case LinkProof() if self.phase is HandshakePhase.PROOF:
                self._check_proof(message.mac)
                self.phase = HandshakePhase.PROVEN
                return None if self._is_dialler else self._proof(self._is_dialler)
            case LinkAccept() if self.phase is HandshakePhase.PROVEN and self._peer_decides:
                self.phase = HandshakePhase.OPEN
                return None
        raise RemoteProtocolError(f"unexpected {type(message).__name__} in phase {self.phase.name}")

    def accept(self) -> bytes:
        """Accept the link, and return the `accept` message for the peer. Only the deciding node may
        call this.
        """
        if self.phase is not HandshakePhase.PROVEN or not self.decides:
            raise LocalProtocolError(f"this node cannot accept the link in phase {self.phase.name}")
        self.phase = HandshakePhase.OPEN
        return _encode(LinkAccept())

    def refuse(self, error: HandshakeRefused) -> bytes:
        """Return the message that tells the peer of a refusal by this node."""
        if error.addresses:
            return self.refuse_copy(error.addresses)
        if error.versions:
            return _encode(VersionRefusal(*self._identity.versions))
        return refuse(error.reason)

    def refuse_copy(self, addresses: tuple[str, str]) -> bytes:
        """Return the message that refuses a peer because another process has its node id.

        `addresses` are those of the other process and of the peer. Call this only for an
        authenticated peer, because the message contains a MAC.
        """
        if self.phase is not HandshakePhase.PROVEN:
            raise LocalProtocolError(f"the peer is not authenticated in phase {self.phase.name}")
        first, second = (
            address.encode("ascii", "replace")[:ADDRESS_CHARS_MAX].decode() for address in addresses
        )
        mac = self._mac(self._is_dialler, cbor.encode([first, second]))
        return _encode(CopyRefusal(mac, (first, second)))

    def _other_version(self, versions: VersionRange, *, by_peer: bool) -> HandshakeRefused:
        own = self._identity.versions
        if own.newest < versions.oldest:
            advice = "install a newer release on this node"
        elif versions.oldest < CLUSTER_VERSIONS.oldest:
            advice = "install this node's release on the peer, which then migrates its store"
        else:
            advice = "install a newer release on the peer"
        message = f"the peer needs cluster version {versions}, and this node {own}; {advice}"
        return HandshakeRefused(Refusal.OTHER_VERSION, message, by_peer, versions=versions)

    def _refused_as_copy(self, refusal: CopyRefusal) -> HandshakeRefused:
        expected = self._mac(not self._is_dialler, cbor.encode([*refusal.addresses]))
        if not hmac.compare_digest(refusal.mac, expected):
            return HandshakeRefused(Refusal.WRONG_KEY, "the peer's refusal has an invalid MAC")
        return HandshakeRefused(
            str(Refusal.COPIED_NODE_ID),
            "the peer is linked to another process with this node's id",
            by_peer=True,
            addresses=refusal.addresses,
        )

    def _read_hello(self, data: bytes, hello: LinkHello) -> None:
        offered = VersionRange(hello.oldest_version, hello.newest_version)
        cluster = hello.cluster
        local = self._identity
        self.version = min(offered.newest, local.versions.newest)
        is_unfinalized = not local.is_finalized and offered.oldest < local.versions.oldest
        if is_unfinalized or self.version < max(offered.oldest, local.versions.oldest):
            raise self._other_version(offered, by_peer=False)
        if cluster != local.cluster:
            raise HandshakeRefused(
                Refusal.OTHER_CLUSTER,
                f"the peer belongs to cluster {cluster.hex()}, this node to {local.cluster.hex()}",
            )
        if (hello.node, hello.instance) == (local.node, local.instance):
            raise HandshakeRefused(Refusal.SELF, "this node has dialled itself")
        self._other_hello = data
        self.peer = RemoteIdentity(hello.node, hello.instance, is_copy=hello.is_copy)

    def _check_proof(self, mac: bytes) -> None:
        if not hmac.compare_digest(mac, self._mac(not self._is_dialler)):
            raise HandshakeRefused(Refusal.WRONG_KEY, "the peer does not have this cluster's key")

    def _proof(self, by_dialler: bool) -> bytes:
        return _encode(LinkProof(self._mac(by_dialler)))

    def _mac(self, by_dialler: bool, refusal: bytes = b"") -> bytes:
        hellos = (self._own_hello, self._other_hello)
        if not self._is_dialler:
            hellos = hellos[::-1]
        # Without the lengths, two different pairs of hellos could give the same transcript.
        transcript = b"".join(len(hello).to_bytes(4, "big") + hello for hello in hellos)
        direction = b"D" if by_dialler else b"A"
        message = _DOMAIN + direction + self.version.to_bytes(4, "big") + transcript + refusal
        return hmac.digest(self._identity.key, message, "sha256")


def refusal_error(objection: Refusal, node: NodeId) -> HandshakeRefused:
    """Return the error to raise when a link to `node` is refused because of `objection`."""
    details = {
        Refusal.TOO_MANY_LINKS: f"this node has {PEERS_MAX} links; more are not allowed",
        Refusal.ALREADY_LINKED: f"a link to node {node.hex()} is already open",
        Refusal.COPY_MUST_WAIT: f"another process with the id {node.hex()} may return",
        Refusal.NOT_ADMITTED: f"the cluster has not admitted node {node.hex()} with this key",
        Refusal.LACKS_ADMISSIONS: f"this node does not know yet whether {node.hex()} was admitted",
        Refusal.NOT_ENCRYPTED: f"the link to node {node.hex()} is not encrypted",
    }
    return HandshakeRefused(objection, details[objection])


def refuse(reason: str) -> bytes:
    """Return the message that refuses a link for `reason`."""
    return _encode(LinkRefusal(reason))
