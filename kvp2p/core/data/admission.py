"""The system rows that say who belongs to the cluster, and the secrets with which a node proves it.

Members authenticate each other with TLS certificates. But a removed member still knows how to issue
certificates, so a certificate alone opens no link. The cluster also pins the public key with which
it has admitted each member. So a removed member cannot pose as another one.

The values of the rows are compact JSON. An invalid row counts as missing.

    tls/authority        `Authority`: the certificate authority, see `net/tls/authority.py`.
    admitted/{32 hex}    `AdmittedRow`: a member.
    join/{64 hex}        `JoinTerms`: a join token, as the SHA-256 hash of its secret. The row
                         expires with the token: see `join_token_use`.
"""

from hashlib import sha256
from typing import Annotated, Final

from msgspec import Meta, field, structs

from kvp2p.core.data.edges import EdgeTerms, decode_row_value
from kvp2p.core.data.operations import Condition, Delete, Put
from kvp2p.core.data.provenance import NO_PROVENANCE, Provenance
from kvp2p.core.data.row import row_expires_at, row_version
from kvp2p.core.data.system_rows import decode_value, encode_value, node_in_key
from kvp2p.core.data.unknown_fields import Record
from kvp2p.core.ids import SYSTEM_NAMESPACE, NodeId

# A node that copies all rows gets them in the order of their keys. This key comes after `removed/`.
# So such a node knows of all removals before it could pass on a new authority to a removed member.
AUTHORITY_KEY: Final = b"tls/authority"
ADMITTED_PREFIX: Final = b"admitted/"
JOIN_PREFIX: Final = b"join/"
JOIN_TOKEN_SECONDS: Final = 3_600
_Hex = Annotated[str, Meta(pattern=r"^([0-9a-f]{2})+\Z")]
_Hash = Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?\Z")]
_Pem = Annotated[str, Meta(min_length=1)]


class AdmittedRow(Record, frozen=True, omit_defaults=True):
    """A member that the cluster has admitted.

    key      its public key, as the SHA-256 hash of its SubjectPublicKeyInfo
    no_vote  the leader never makes it a voter
    """

    key: _Hex = field(name="key")
    no_vote: bool = field(name="no_vote", default=False)
    provenance: Provenance = field(name="provenance", default=NO_PROVENANCE)


class JoinTerms(Record, frozen=True, omit_defaults=True):
    """What the row of a join token says.

    parent      the hash of the token that has created the join token, or "" if no token has
    authority   the fingerprint in its text, or "" if it holds under every authority
    uses, used  how many machines it admits, and how many it has admitted
    no_vote     whether a new member must never be chosen as a voter
    edge        None if it admits members. Otherwise it admits only edges
    """

    parent: _Hash = field(name="parent", default="")
    authority: _Hash = field(name="authority", default="")
    uses: int = field(name="uses", default=1)
    used: int = field(name="used", default=0)
    no_vote: bool = field(name="no_vote", default=False)
    edge: EdgeTerms | None = field(name="edge", default=None)

    def is_for(self, fingerprint: bytes) -> bool:
        """Return whether the token holds under the authority with this fingerprint.

        A removed member can pose as an older authority, and so get the secrets of its tokens.
        """
        return self.authority in {"", fingerprint.hex()}


_ONE_MEMBER: Final = JoinTerms()


class Authority(Record, frozen=True):
    """The certificate authority of a cluster. All certificates are PEM text.

    `sealed_key` is its private key, encrypted with the cluster's key. `previous` are older
    authorities that are still trusted, the newest first. In `bridges`, they have signed the keys of
    their successors. It vouches only for `names`. All older ones vouch for `lasting_names` too.
    """

    certificate: _Pem = field(name="certificate")
    sealed_key: Annotated[bytes, Meta(min_length=1)] = field(name="sealed_key")
    bridges: tuple[_Pem, ...] = field(name="bridges", default=())
    previous: tuple[_Pem, ...] = field(name="previous", default=())
    names: tuple[str, ...] = field(name="names", default=())
    lasting_names: tuple[str, ...] = field(name="lasting_names", default=())

    @property
    def trusted(self) -> str:
        """The certificates of all authorities that are trusted, in PEM."""
        return "".join((self.certificate, *self.previous))


def encode_authority(authority: Authority) -> bytes:
    """Return the value of the authority row."""
    return encode_value(authority)


def decode_authority(value: bytes) -> Authority | None:
    """Decode the authority row. Return None if it is invalid."""
    return decode_value(value, Authority)


def admitted_key(node: NodeId) -> bytes:
    """Return the key of the row that admits a member."""
    return ADMITTED_PREFIX + node.hex().encode()


def admitted_node(key: bytes) -> NodeId | None:
    """Return the member whose admission row has this key. None if the key is invalid."""
    return node_in_key(key, ADMITTED_PREFIX)


def admission(
    node: NodeId,
    public_key: bytes,
    *,
    no_vote: bool = False,
    provenance: Provenance = NO_PROVENANCE,
) -> Put:
    """Return the write that admits a member with its public key (SubjectPublicKeyInfo in DER)."""
    value = encode_value(AdmittedRow(key_hash(public_key).hex(), no_vote, provenance))
    return Put(SYSTEM_NAMESPACE, admitted_key(node), value, condition=Condition.ABSENT)


def key_hash(public_key: bytes) -> bytes:
    """Return the hash with which the cluster remembers a public key."""
    return sha256(public_key).digest()


def admitted_with(row: bytes | None) -> bytes | None:
    """Return the hash of a node's public key, from its row under `admitted/`.

    Return None if the row is missing or invalid.
    """
    admitted = decode_row_value(row, AdmittedRow)
    return None if admitted is None else bytes.fromhex(admitted.key)


def has_no_vote(row: bytes | None) -> bool:
    """Return whether a row under `admitted/` says that its member must not become a voter."""
    admitted = decode_row_value(row, AdmittedRow)
    return admitted is not None and admitted.no_vote


def join_token_key(secret: bytes) -> bytes:
    """Return the key of the row of a join token."""
    return JOIN_PREFIX + sha256(secret).hexdigest().encode()


def join_token_id(key: bytes) -> str:
    """Return the id of the join token whose row has this key: the first 16 digits of its hash."""
    return key.removeprefix(JOIN_PREFIX)[:16].decode("ascii", "replace")


def join_token_creation(
    secret: bytes, terms: JoinTerms = _ONE_MEMBER, seconds: int = JOIN_TOKEN_SECONDS
) -> Put:
    """Return the write that creates a join token, which lasts for `seconds`."""
    return Put(SYSTEM_NAMESPACE, join_token_key(secret), encode_value(terms), expires_in=seconds)


def join_token_use(
    key: bytes, row: bytes, terms: JoinTerms, *admitted: Put | Delete
) -> tuple[Put | Delete, ...]:
    """Return the write that counts a use of a join token, and stores the row of the new machine.

    The leader applies all operations or none, and none if the token's row has changed. It refuses
    a row that has expired with `bad_expiry`. So its clock ends the token.
    """
    value = encode_value(structs.replace(terms, used=terms.used + 1))
    expires_at = row_expires_at(row)
    version = row_version(row)
    use = Put(SYSTEM_NAMESPACE, key, value, None, expires_at, Condition.VERSION_IS, version)
    return tuple(structs.replace(operation, is_atomic=True) for operation in (use, *admitted))


class Credentials(Record, frozen=True):
    """The secrets of a node. `repr` and error texts contain no key.

    They are in the table `meta`, and are not replicated. `kvp2p init` creates them, and the node
    renews its certificate. Gateways and the api process read the certificate from the store, too.

    cluster_key    32 random bytes that all members know. The private key of the certificate
                   authority is encrypted with it. Members also prove to each other that they know
                   it
    private_key    the node's own key, in PEM. It never changes
    certificate    its certificate, in PEM, followed by the bridges of `net/tls/authority.py`
    expires_at     when the certificate expires, in unix seconds
    names          the host names and addresses in the certificate
    authority      the row of the authority that has issued it. An edge has none
    """

    cluster_key: bytes = field(name="cluster_key")
    private_key: str = field(name="private_key")
    certificate: str = field(name="certificate")
    expires_at: int = field(name="expires_at")
    names: tuple[str, ...] = field(name="names", default=())
    authority: bytes = field(name="authority", default=b"")

    def __repr__(self) -> str:
        return f"Credentials(expires_at={self.expires_at}, names={self.names})"

    def __rich_repr__(self) -> list[tuple[str, object]]:
        """Hide the keys also from the library rich, which does not use `repr` for a Struct."""
        return [("expires_at", self.expires_at), ("names", self.names)]
