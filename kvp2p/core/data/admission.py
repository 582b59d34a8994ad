"""System rows about who belongs to the cluster: the certificate authority, the admitted nodes, and
the join tokens. Also the secrets with which a node proves that it belongs.

Decides: the keys and values of these rows, and whether a node may have a link.
Keeps true: a certificate alone opens no link. Its public key must be the one with which the cluster
has admitted the node. So a removed member, which still knows how to issue certificates, cannot pose
as another member.
In and out: typed values in, (key, compact JSON) out, and back. An invalid row counts as missing.

    tls/authority        {"certificate", "sealed_key", "bridges", "previous"}
                         The certificate authority, see `net/tls/authority.py`.
    admitted/{32 hex}    `AdmittedRow`: a member.
    join/{64 hex}        `JoinTerms`: a join token, as the SHA-256 hash of its secret. The row
                         expires with the token: see `join_token_use`.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field, fields
from hashlib import sha256
from typing import Annotated, Final

from msgspec import Meta, Struct, structs

from kvp2p.core.data.edges import EdgeTerms, decode_row_value
from kvp2p.core.data.operations import Condition, Put
from kvp2p.core.data.provenance import NO_PROVENANCE, Provenance
from kvp2p.core.data.row import row_expires_at, row_version
from kvp2p.core.data.system_rows import decode_value, encode_value, node_in_key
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


class _AuthorityValue(Struct):
    certificate: _Pem
    sealed_key: _Hex
    bridges: tuple[_Pem, ...]
    previous: tuple[_Pem, ...]
    names: tuple[str, ...] = ()
    lasting_names: tuple[str, ...] = ()


class AdmittedRow(Struct, omit_defaults=True):
    """A member that the cluster has admitted.

    key      its public key, as the SHA-256 hash of its SubjectPublicKeyInfo
    no_vote  the leader never makes it a voter
    """

    key: _Hex
    no_vote: bool = False
    provenance: Provenance = NO_PROVENANCE


class JoinTerms(Struct, frozen=True, omit_defaults=True):
    """What the row of a join token says.

    parent      the hash of the token that has created the join token, or "" if no token has
    authority   the fingerprint in its text, or "" if it holds under every authority
    uses, used  how many machines it admits, and how many it has admitted
    no_vote     whether a new member must never be chosen as a voter
    edge        None if it admits members. Otherwise it admits only edges
    """

    parent: _Hash = ""
    authority: _Hash = ""
    uses: int = 1
    used: int = 0
    no_vote: bool = False
    edge: EdgeTerms | None = None

    def is_for(self, fingerprint: bytes) -> bool:
        """Return whether the token holds under the authority with this fingerprint.

        A removed member can pose as an older authority, and so get the secrets of its tokens.
        """
        return self.authority in {"", fingerprint.hex()}


_ONE_MEMBER: Final = JoinTerms()


@dataclass(frozen=True, slots=True)
class Authority:
    """The certificate authority of a cluster. All certificates are PEM text.

    `sealed_key` is its private key, encrypted with the cluster's key. `previous` are older
    authorities that are still trusted, the newest first. In `bridges`, they have signed the keys of
    their successors. It vouches only for `names`. All older ones vouch for `lasting_names` too.
    """

    certificate: str
    sealed_key: bytes
    bridges: tuple[str, ...] = ()
    previous: tuple[str, ...] = ()
    names: tuple[str, ...] = ()
    lasting_names: tuple[str, ...] = ()

    @property
    def trusted(self) -> str:
        """The certificates of all authorities that are trusted, in PEM."""
        return "".join((self.certificate, *self.previous))


def encode_authority(authority: Authority) -> bytes:
    """Return the value of the authority row."""
    key = authority.sealed_key.hex()
    return encode_value(
        _AuthorityValue(
            authority.certificate,
            key,
            authority.bridges,
            authority.previous,
            authority.names,
            authority.lasting_names,
        )
    )


def decode_authority(value: bytes) -> Authority | None:
    """Decode the authority row. Return None if it is invalid."""
    row = decode_value(value, _AuthorityValue)
    if row is None:
        return None
    return Authority(
        row.certificate,
        bytes.fromhex(row.sealed_key),
        row.bridges,
        row.previous,
        row.names,
        row.lasting_names,
    )


def admitted_key(node: NodeId) -> bytes:
    """Return the key of the row that admits a node."""
    return ADMITTED_PREFIX + node.hex().encode()


def admitted_node(key: bytes) -> NodeId | None:
    """Return the node whose admission row has this key. None if the key is invalid."""
    return node_in_key(key, ADMITTED_PREFIX)


def admission(
    node: NodeId,
    public_key: bytes,
    *,
    no_vote: bool = False,
    provenance: Provenance = NO_PROVENANCE,
) -> Put:
    """Return the write that admits a node with its public key (SubjectPublicKeyInfo in DER)."""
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


def join_token_use(key: bytes, row: bytes, terms: JoinTerms, admitted: Put) -> tuple[Put, Put]:
    """Return the write that counts a use of a join token, and stores the row of the new machine.

    The leader applies both operations or none, and none if the token's row has changed. It refuses
    a row that has expired with `bad_expiry`. So its clock ends the token.
    """
    value = encode_value(structs.replace(terms, used=terms.used + 1))
    expires_at, version = row_expires_at(row), row_version(row)
    use = Put(SYSTEM_NAMESPACE, key, value, None, expires_at, Condition.VERSION_IS, version)
    return use._replace(is_atomic=True), admitted._replace(is_atomic=True)


@dataclass(frozen=True, slots=True)
class Credentials:
    """The secrets of a node. `repr` and error texts show no key.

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

    cluster_key: bytes = field(repr=False)
    private_key: str = field(repr=False)
    certificate: str = field(repr=False)
    expires_at: int
    names: tuple[str, ...] = ()
    authority: bytes = field(default=b"", repr=False)


def encode_credentials(credentials: Credentials) -> bytes:
    """Encode the secrets of a node as JSON."""
    document = {one.name: getattr(credentials, one.name) for one in fields(Credentials)}
    document["cluster_key"] = credentials.cluster_key.hex()
    document["authority"] = credentials.authority.decode()
    return json.dumps(document, separators=(",", ":"), sort_keys=True).encode()


def decode_credentials(raw: bytes) -> Credentials:
    """Decode the secrets of a node. Raises ValueError, KeyError or TypeError."""
    document = json.loads(raw)
    return Credentials(
        bytes.fromhex(document["cluster_key"]),
        str(document["private_key"]),
        str(document["certificate"]),
        int(document["expires_at"]),
        tuple(map(str, document["names"])),
        str(document["authority"]).encode(),
    )
