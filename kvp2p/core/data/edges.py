"""What members store about edges, and what an edge stores about itself.

An edge proves its rights to its neighbours with a certificate, and they cannot ask a member whether
that still holds. So a write that removes, moves or replaces an edge also adds a *revocation*, a row
that all edges get. Its neighbours then learn of it before they pass on a later row.

This module also decides which namespaces a pattern matches. It returns the writes for the system
rows below. Their records are compact JSON, and an invalid row counts as missing.

    edge/{name}      an `EdgeRow`. Only members have it.
    outbox/{name}    a `SessionsRow` (`core/data/outbox_sessions.py`). Only members have it.
    outbox/{name}/{key}
                     the same for a removed or replaced edge, by its public key. It expires.
    revoked/{name}   no value. The certificates of this edge from before the row's version are void.
                     The row expires after them. All edges get it.
    rewind           the id of an epoch, in hex. An edge that is beyond the fork of this epoch may
                     drop its data.
    no-resend        the same. An edge from before this epoch must not send its lost queued writes
                     again. A later `rewind` in the same epoch ends that.
    tls/signing      a `SigningRow`. Only members have it.
"""

from collections.abc import Iterable
from fnmatch import fnmatchcase
from hashlib import blake2b
from typing import Annotated, Final, NewType

import msgspec
from msgspec import UNSET, Meta, UnsetType, field, structs

from kvp2p.core.data.log_entry import Purge
from kvp2p.core.data.operations import Condition, Delete, Put
from kvp2p.core.data.provenance import NO_PROVENANCE, Provenance
from kvp2p.core.data.row import is_value, row_body
from kvp2p.core.data.system_rows import StoredNamespace, decode_value, encode_value
from kvp2p.core.data.unknown_fields import Record
from kvp2p.core.formats import ArrayStruct
from kvp2p.core.ids import (
    LOOKS_LIKE_ID,
    SYSTEM_NAMESPACE,
    AccountId,
    EpochId,
    NamespaceId,
    NodeId,
    Version,
)
from kvp2p.core.limits import (
    EDGE_CERTIFICATE_MS,
    EDGE_NAME_CHARS_MAX,
    EDGE_PATTERNS_MAX,
    NAMESPACE_TITLE_CHARS_MAX,
    SIGNING_KEYS_MAX,
    URL_CHARS_MAX,
)

EDGE_PREFIX: Final = b"edge/"
SESSIONS_PREFIX: Final = b"outbox/"
REVOKED_PREFIX: Final = b"revoked/"
REWIND_KEY: Final = b"rewind"
NO_RESEND_KEY: Final = b"no-resend"
# Like the authority, this key comes after `removed/`, so that no removed member gets a new one.
SIGNING_KEY: Final = b"tls/signing"
NAME_PATTERN: Final = rf"^[A-Za-z0-9][A-Za-z0-9._-]{{0,{EDGE_NAME_CHARS_MAX - 1}}}\Z"
NAME_RULE: Final = f"1 to {EDGE_NAME_CHARS_MAX} of A-Z a-z 0-9 . _ -, with a letter or digit first"
_REVOCATION_SECONDS: Final = EDGE_CERTIFICATE_MS // 1_000 + 86_400  # a day more, for clocks

StreamId = NewType("StreamId", bytes)  # 16 bytes: the hash of a set of patterns
EdgeName = Annotated[str, Meta(pattern=NAME_PATTERN)]
Url = Annotated[str, Meta(max_length=URL_CHARS_MAX)]
Key32 = Annotated[bytes, Meta(min_length=32, max_length=32)]
KeyId = tuple[Annotated[int, Meta(ge=0)], Key32]  # of a signing key: generation and public key
Signature = Annotated[bytes, Meta(min_length=64, max_length=64)]
Patterns = Annotated[
    tuple[Annotated[str, Meta(min_length=1, max_length=NAMESPACE_TITLE_CHARS_MAX)], ...],
    Meta(max_length=EDGE_PATTERNS_MAX),
]


class EdgeRow(Record, frozen=True, omit_defaults=True):
    """An edge that the cluster has admitted.

    public_key       its Ed25519 key. A machine that replaces the edge has another one
    site             it has the rights of this site (`sites.py`), and links to its other edges
    url              where its neighbours dial it, or ""
    forget_after_s   the cluster removes the edge after this long without contact. 0: never
    generation       that of the signing key when the edge joined
    """

    public_key: Key32 = field(name="public_key")
    site: EdgeName = field(name="site")
    url: Url = field(name="url", default="")
    forget_after_s: Annotated[int, Meta(ge=0)] = field(name="forget_after_s", default=0)
    generation: Annotated[int, Meta(ge=0)] = field(name="generation", default=0)
    provenance: Provenance = field(name="provenance", default=NO_PROVENANCE)


class EdgeTerms(Record, frozen=True, omit_defaults=True):
    """What a join token grants to each of its edges. `EdgeRow` explains the fields."""

    site: EdgeName = field(name="site")
    forget_after_s: Annotated[int, Meta(ge=0)] = field(name="forget_after_s", default=0)

    def row(
        self, public_key: bytes, generation: int, provenance: Provenance = NO_PROVENANCE
    ) -> EdgeRow:
        """Return the row of a new edge."""
        return EdgeRow(
            public_key=public_key,
            site=self.site,
            forget_after_s=self.forget_after_s,
            generation=generation,
            provenance=provenance,
        )


class Succession(ArrayStruct, frozen=True):
    """A public signing key, with the signature of the key before it. The first one signs itself."""

    generation: Annotated[int, Meta(ge=0)]
    public_key: Key32
    signature: Signature

    @property
    def id(self) -> KeyId:
        """The generation and the public key. Both must match to verify the next key."""
        return self.generation, self.public_key


Successions = Annotated[tuple[Succession, ...], Meta(max_length=SIGNING_KEYS_MAX)]


class SigningRow(Record, frozen=True):
    """The key with which members sign. Its secret is derived from `salt` and the cluster's key.

    The last of `keys` is its public key. The earlier ones lead to it. `occasion` is the
    `signing_occasion` of the state in which the key was made.

    `withheld` is the generation of the key that a restore has made, or 0 after `kvp2p edge adopt`.
    Members send only the later keys, so no edge of the original cluster can follow them [E8].
    """

    salt: Key32 = field(name="salt")
    keys: Annotated[tuple[Succession, ...], Meta(min_length=1, max_length=SIGNING_KEYS_MAX)] = (
        field(name="keys")
    )
    occasion: bytes = field(name="occasion", default=b"")
    withheld: Annotated[int, Meta(ge=0)] = field(name="withheld", default=0)

    @property
    def sent_keys(self) -> tuple[Succession, ...]:
        """The successions that a member sends to an edge."""
        return tuple(key for key in self.keys if key.generation > self.withheld)


def signing_occasion(authority: bytes, removed: Iterable[NodeId]) -> bytes:
    """Return a hash of the authority row's value and the removed members.

    The signing key is replaced when it changes. Comparing versions would not do: a removal may be
    committed between the decision to replace the key and its write.
    """
    return blake2b(b"".join(sorted(removed)) + authority, digest_size=16).digest()


class Address(ArrayStruct, frozen=True):
    """The name and the mesh URL of a node."""

    name: Annotated[str, Meta(max_length=URL_CHARS_MAX)]
    url: Url


class Enrolment(Record, frozen=True):
    """What an edge knows of its cluster. A store that has it is that of an edge.

    key           the newest public signing key that it knows
    members       where it dials
    relays        the URLs of edges that tunnel its connections to a member, besides its neighbours
    certificate   a signed `EdgeCertificate`. It is empty until the first renewal
    neighbours    other edges of its site and stream
    refusal       why the cluster does not feed it any more, or ""
    voided        its last certificate, from a new signing key until the renewal. The edge still
                  queues writes by these rights, because its uplink may fail in between
    spread_ms     by how much the cluster's clock may be later than the stored clock offset says
    """

    key: Succession = field(name="key")
    members: tuple[Address, ...] = field(name="members")
    relays: tuple[str, ...] = field(name="relays", default=())
    certificate: bytes = field(name="certificate", default=b"")
    neighbours: tuple[Address, ...] = field(name="neighbours", default=())
    refusal: str = field(name="refusal", default="")
    voided: bytes | UnsetType = field(name="voided?", default=UNSET)
    spread_ms: int | UnsetType = field(name="spread_ms?", default=UNSET)

    def with_key(self, key: Succession) -> Enrolment:
        """Return the enrolment with a new signing key, which voids the certificate."""
        return structs.replace(
            self, key=key, certificate=b"", voided=self.certificate or self.voided
        )


class Caching(Record, frozen=True):
    """The namespaces whose large values an edge only caches.

    patterns         its setting `cached_namespaces`
    namespaces       those that the patterns match
    converting       namespaces that have entered or left them, and have rows of the former kind
    converted_upto   the last converted key in the first of these
    """

    patterns: tuple[str, ...] = field(name="patterns", default=())
    namespaces: tuple[NamespaceId, ...] = field(name="namespaces", default=())
    converting: tuple[NamespaceId, ...] = field(name="converting", default=())
    converted_upto: bytes = field(name="converted_upto", default=b"")

    def covers(self, namespace: NamespaceId) -> bool:
        """Return whether a row of this namespace may lack chunks without being pending."""
        return namespace in self.namespaces or namespace in self.converting


class EdgeProgress(Record, frozen=True):
    """How complete and how current the rows of an edge are.

    holding       the hash of the ids of its namespaces
    is_complete   False during a snapshot. The store's `uncovered` is then the position of the rows
                  that deltas have brought
    loading       namespaces that are new, and still lack rows. Readers must not use them
    current_ms    by the cluster's clock, the store had all writes at this time
    purges        the Purges that wait for the end of the snapshot
    """

    holding: bytes = field(name="holding", default=b"")
    is_complete: bool = field(name="is_complete", default=False)
    loading: tuple[NamespaceId, ...] = field(name="loading", default=())
    current_ms: int = field(name="current_ms", default=0)
    purges: tuple[Purge, ...] = field(name="purges", default=())
    caching: Caching = field(name="caching", default=Caching())


def decode_row_value[T: Record](row: bytes | None, kind: type[T]) -> T | None:
    """Return the value of a whole row, or None if the row is missing, deleted or invalid."""
    return None if row is None or not is_value(row) else decode_value(row_body(row), kind)


def edge_key(name: str) -> bytes:
    """Return the key of an edge's row."""
    return EDGE_PREFIX + name.encode()


def sessions_key(name: str) -> bytes:
    """Return the key of the row with the sessions of an edge's outbox."""
    return SESSIONS_PREFIX + name.encode()


def removed_sessions_key(name: str, public_key: bytes) -> bytes:
    """Return the key of that row after the edge was removed or replaced."""
    return b"%b/%b" % (sessions_key(name), public_key.hex().encode())


def sessions_removal(name: str) -> Delete:
    """Return the operation that belongs into the atomic write that removes an edge."""
    return Delete(SYSTEM_NAMESPACE, sessions_key(name), is_atomic=True)


def edge_put(name: str, edge: EdgeRow, replaces: Version | None) -> Put:
    """Return the write of an edge's row. It fails unless the row has this version, or is absent."""
    condition = Condition.ABSENT if replaces is None else Condition.VERSION_IS
    return Put(SYSTEM_NAMESPACE, edge_key(name), encode_value(edge), None, 0, condition, replaces)


# The start of the `refusal` of an edge whose removal a member has confirmed.
EDGE_REMOVED: Final = "this edge was removed, replaced or forgotten"


def revocation(name: str) -> Put:
    """Return the operation of an atomic write that voids all certificates of this name so far."""
    key = REVOKED_PREFIX + name.encode()
    return Put(SYSTEM_NAMESPACE, key, b"", expires_in=_REVOCATION_SECONDS, is_atomic=True)


def edge_change(name: str, edge: EdgeRow | None, replaces: Version) -> tuple[Put, Put | Delete]:
    """Return the atomic write that gives an edge another site or key, or removes the edge."""
    if edge is None:
        condition = Condition.VERSION_IS
        return revocation(name), Delete(SYSTEM_NAMESPACE, edge_key(name), condition, replaces, True)
    return revocation(name), structs.replace(edge_put(name, edge, replaces), is_atomic=True)


def edge_rewind(epoch: EpochId, *, resends: bool = True) -> tuple[Put, ...]:
    """Return the atomic write that lets edges drop their data if they are beyond an epoch's fork.

    Without `resends`, they also drop their lost queued writes.
    """
    keys = (REWIND_KEY,) if resends else (REWIND_KEY, NO_RESEND_KEY)
    return tuple(Put(SYSTEM_NAMESPACE, key, epoch.hex().encode(), is_atomic=True) for key in keys)


def edge_adoption(
    signing: SigningRow, replaces: Version, epoch: EpochId, *, resends: bool = True
) -> tuple[Put, ...]:
    """Return the atomic write with which a restored cluster takes over the original's edges."""
    value = encode_value(structs.replace(signing, withheld=0))
    shown = Put(SYSTEM_NAMESPACE, SIGNING_KEY, value, None, 0, Condition.VERSION_IS, replaces)
    return structs.replace(shown, is_atomic=True), *edge_rewind(epoch, resends=resends)


def stream_of(held: Iterable[str], write_only: Iterable[str] = ()) -> StreamId:
    """Return the id of the stream for some patterns.

    The write-only ones count, because the stream has the titles and tokens of their namespaces.
    """
    text = msgspec.json.encode([sorted(set(held)), sorted(set(write_only))])
    return StreamId(blake2b(text, digest_size=16).digest())


def matches(patterns: Iterable[str], namespace: StoredNamespace, first: AccountId) -> bool:
    """Return whether one of the patterns names a namespace. `first` is the first account."""
    return any(
        pattern.lower() == namespace.namespace.hex()
        or (namespace.account == first and matches_title(pattern, namespace.title))
        for pattern in patterns
    )


def normal_pattern(pattern: str) -> str:
    """Return a pattern in its one spelling: an id in lower case, and a title as it is."""
    return pattern.lower() if LOOKS_LIKE_ID.fullmatch(pattern) else pattern


def literal_of(pattern: str) -> str:
    """Return a text that is in each title or id that a pattern matches.

    A search for it takes 30 ns, and so a fiftieth of a match.
    """
    return max(normal_pattern(pattern).split("*"), key=len)


def matches_title(pattern: str, title: str) -> bool:
    """Return whether a pattern matches a title. Only `*` is special."""
    return fnmatchcase(title, pattern.replace("[", "[[]").replace("?", "[?]"))
