"""System rows: the cluster's own data, such as its namespaces, tokens, voters and settings.

They are ordinary rows of the system namespace. So they are replicated like all others, and each
change has its place among the writes. This module has their keys and values, and decides what a
token permits. A value is compact JSON, with bytes in base64. `unknown_fields.py` says what happens
to the fields of later releases.

A namespace is deleted when a tombstone replaces its system row, or a Purge removes that row. So all
replicas delete it at the same position [I7]. Its id is never used again. Only the hash of a token
is stored, not the token itself.

    namespace/{32 hex}   a `StoredNamespace`. Without this value, the rows of the namespace count as
                         deleted. If the row has an expiry, the namespace is hidden.
    token/{64 hex}       a `Token`. The 64 digits are its hash: see `hash_token`. If the token has a
                         subject, its row expires soon after it.
    used/{64 hex}        the `TokenUse` of the token with this hash. Only members have it.
    account/{32 hex}     an `Account`
    leader               a `_LeaderRow`
    voters               a `_VotersRow`
    removed/{32 hex}     a `RemovedRow`
    settings             the `ClusterSettings`
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from hashlib import sha256
from typing import Annotated, ClassVar, Final, TypeGuard

from msgspec import Meta, field, structs

from kvp2p.core.change_marks import may_read, may_write
from kvp2p.core.data.operations import Acknowledge, Condition, Put
from kvp2p.core.data.provenance import NO_PROVENANCE, Provenance
from kvp2p.core.data.row import is_value, row_expires_at
from kvp2p.core.data.unknown_fields import Record, document_of, record_of
from kvp2p.core.data.voters import VoterId, Voters
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.formats import (
    UINT32_MAX,
    AccountField,
    ArrayStruct,
    DiskField,
    NamespaceField,
    NodeField,
    between,
    length,
)
from kvp2p.core.ids import (
    ID_BYTES,
    RESERVED_NAMESPACES,
    SYSTEM_NAMESPACE,
    TOKEN_HASH_BYTES,
    AccountId,
    NamespaceId,
    NodeId,
    Version,
)
from kvp2p.core.limits import (
    KEEP_DELETED_S,
    KEEP_DELETED_S_MAX,
    NAMESPACES_PER_ACCOUNT_DEFAULT,
    REPLACE_VOTER_S,
    TOKENS_PER_ACCOUNT_DEFAULT,
    VOTERS_DEFAULT,
    VOTERS_MAX,
)

NAMESPACE_PREFIX = b"namespace/"
TOKEN_PREFIX = b"token/"
USED_PREFIX = b"used/"
ACCOUNT_PREFIX = b"account/"
REMOVED_PREFIX = b"removed/"
SETTINGS_KEY = b"settings"
LEADER_KEY = b"leader"
VOTERS_KEY = b"voters"
ALL_KEYS: Final = (b"",)  # as prefixes
TOKEN_MARK: Final = "kv_"
# The name of a field that is stored in the key of its row, and not in the value.
_IN_KEY: Final = "in_key"
_VoterIds = Annotated[tuple[tuple[NodeField, DiskField], ...], length(1, VOTERS_MAX)]
_VoterCount = Annotated[int, between(1, VOTERS_MAX)]
_VoterNodes = Annotated[tuple[NodeField, ...], length(1, VOTERS_MAX)]


class Permission(StrEnum):
    """A permission of a token. `admin` includes the others, and permits managing the account."""

    READ = "read"
    WRITE = "write"
    EVALUATE = "evaluate"  # feature flags. `read` includes it
    ADMIN = "admin"
    METRICS = "metrics"

    __hash__ = str.__hash__  # faster than the hash of Enum; every write computes this hash


class StoredNamespace(Record, frozen=True, omit_defaults=True):
    """A namespace that is not deleted. Its row leaves out the fields that have their defaults.

    bucket_threshold  values of more bytes are stored in the bucket. 0: all values are local
    is_moving         some values may not be where `bucket_threshold` says
    has_flags         its values must be feature flags, and gateways evaluate them
    quota_bytes, quota_keys  its own limits, besides the `Quota` of its account. None: no limit
    """

    stand_ins: ClassVar[Mapping[str, object]] = {
        "jurisdiction": "",
        "mode": "",
        "bucket_threshold": 0,
        "is_moving": False,
        "has_flags": False,
        "quota_bytes?": 0,
        "quota_keys?": 0,
    }
    namespace: NamespaceField = field(name=_IN_KEY)
    account: AccountField = field(name="account")
    title: str = field(name="title")
    created_ms: int = field(name="created_ms")
    jurisdiction: str = field(name="jurisdiction", default="")
    mode: str = field(name="mode", default="")
    bucket_threshold: int = field(name="bucket_threshold", default=0)
    is_moving: bool = field(name="is_moving", default=False)
    has_flags: bool = field(name="has_flags", default=False)
    # Only the leader needs these, so an older edge may ignore them.
    quota_bytes: int | None = field(name="quota_bytes?", default=None)
    quota_keys: int | None = field(name="quota_keys?", default=None)

    @property
    def has_quota(self) -> bool:
        return self.quota_bytes is not None or self.quota_keys is not None


class Quota(Record, frozen=True, omit_defaults=True):
    """How much an account may have. None means no limit. `core/state/quotas.py` enforces it.

    `tokens` binds the account's own admins, and not those of the cluster.
    """

    bytes: int | None = field(name="bytes", default=None)
    keys: int | None = field(name="keys", default=None)
    tokens: int = field(name="tokens", default=TOKENS_PER_ACCOUNT_DEFAULT)
    namespaces: int = field(name="namespaces", default=NAMESPACES_PER_ACCOUNT_DEFAULT)


DEFAULT_QUOTA: Final = Quota()
_NO_ROOM: Final = Quota(0, 0, 0, 0)
_ANY_ACCOUNT: Final = AccountId(bytes(ID_BYTES))  # where only the value of a row matters


class Account(Record, frozen=True, omit_defaults=True):
    """An owner of namespaces and tokens.

    The first account is created with the cluster. The admin tokens of this account also manage the
    cluster.
    """

    stand_ins: ClassVar[Mapping[str, object]] = {"quota": _NO_ROOM}
    account: AccountField = field(name=_IN_KEY)
    name: str = field(name="name")
    quota: Quota = field(name="quota", default=DEFAULT_QUOTA)


class Ancestor(ArrayStruct, frozen=True):
    """A token that has created another one, directly or through others. It may be revoked.

    The ancestor and all its descendants share these rates. A rate is 0 if the ancestor has none, or
    has only inherited it. This array never grows: a further shared limit needs a field of `Token`.
    """

    token_id: Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]
    requests_per_second: int = 0
    bytes_per_second: int = 0

    @property
    def has_rates(self) -> bool:
        return bool(self.requests_per_second or self.bytes_per_second)


class Token(Record, frozen=True, omit_defaults=True):
    """A stored token. Without a list of `namespaces`, it is valid for its whole account.

    `expires_at` is in unix seconds. 0 means that the token never expires. A limit of 0 means that
    there is none. `addresses` are the IP ranges from which the token may be used, such as
    `10.0.0.0/8`. A range that begins with "!" is excluded. Without ranges, every address may use
    the token. The stored row has only the limits and ranges that are set.

    A token with a critical unknown field permits nothing. An unknown permission is harmless,
    because a permission only grants.
    """

    stand_ins: ClassVar[Mapping[str, object]] = {
        "requests_per_second": 0,
        "bytes_per_second": 0,
        "addresses": (),
        "ancestors": (),
        "prefixes": (),
        "only_in": {},
    }
    token_hash: bytes = field(name=_IN_KEY)
    # the first 16 hex digits of the hash. They are public: `token list` prints them.
    token_id: str = field(name="id")
    name: str = field(name="name")
    account: AccountField = field(name="account")
    permissions: frozenset[str] = field(name="permissions")
    namespaces: frozenset[NamespaceField] | None = field(name="namespaces")
    expires_at: int = field(name="expires_at")
    created_ms: int = field(name="created_ms")
    requests_per_second: int = field(name="requests_per_second", default=0)
    bytes_per_second: int = field(name="bytes_per_second", default=0)
    addresses: tuple[str, ...] = field(name="addresses", default=())
    # the last one is its parent
    ancestors: tuple[Ancestor, ...] = field(name="ancestors", default=())
    # it may use only keys with one of these. Empty: all keys
    prefixes: tuple[bytes, ...] = field(name="prefixes", default=())
    # these permissions hold only in some of its namespaces. An empty set means: in none
    only_in: dict[str, frozenset[NamespaceField]] = field(name="only_in", default_factory=dict)
    # in these namespaces, it may write only keys with one of their prefixes. An older edge may
    # ignore the field, because a member checks each direct write again
    write_prefixes: tuple[tuple[NamespaceField, bytes], ...] = field(
        name="write_prefixes?", default=()
    )
    # only `changed_by`: the tokens that have added rights to it
    provenance: Provenance = field(name="provenance?", default=NO_PROVENANCE)
    # the trust rule by which it, or an ancestor, has signed in (`trust.py`), and who did that
    rule: str = field(name="rule?", default="")
    subject: str = field(name="subject?", default="")
    # digests: of the subject's id at its issuer, and then of each name that the issuer has sent.
    # An anchor has those of its creator
    names: tuple[str, ...] = field(name="names?", default=())
    # the stamp from which on it may read earlier values. 0: that of its row
    since: int = field(name="since?", default=0)

    @property
    def is_anchor(self) -> bool:
        """Whether this is the anchor of a trust rule. `trust.py` explains anchors."""
        return bool(self.rule and not self.subject)

    @property
    def lineage(self) -> tuple[str, ...]:
        """The ids of its ancestors, and then its own."""
        return (*(ancestor.token_id for ancestor in self.ancestors), self.token_id)

    @property
    def is_restricted(self) -> bool:
        """Return whether each request with this token must be checked for limits or addresses."""
        return bool(self.requests_per_second or self.bytes_per_second or self.addresses)

    @property
    def limits_keys(self) -> bool:
        """Return whether a permission of this token may hold for only some keys of a namespace."""
        return bool(self.prefixes or self.write_prefixes)

    def allows_key(self, key: bytes) -> bool:
        """Return whether `prefixes` cover a key, and so all keys that begin with it."""
        return not self.prefixes or key.startswith(self.prefixes)

    def missed_prefixes(
        self, permission: Permission, namespace: NamespaceId | None, keys: Iterable[bytes]
    ) -> tuple[bytes, ...]:
        """Return the prefixes of which one of the keys needs one and has none, or else ()."""
        of_writes: tuple[bytes, ...] = ()
        may_use = may_read
        if permission is Permission.WRITE:
            may_use = may_write
            of_writes = tuple(prefix for there, prefix in self.write_prefixes if there == namespace)
        for key in keys:
            for prefixes in (self.prefixes, of_writes):
                if prefixes and not (key.startswith(prefixes) or may_use(prefixes, key)):
                    return prefixes
        return ()

    def has(self, permission: Permission) -> bool:
        """Return whether the token has a permission, or one that includes it, anywhere."""
        if self.unknown and self.critical_fields:
            return False
        granted = self.permissions
        if permission in granted or Permission.ADMIN in granted:
            return True
        return permission is Permission.EVALUATE and Permission.READ in granted

    def allows(
        self,
        permission: Permission,
        namespace: NamespaceId | None,
        account: AccountId | None,
        keys: Iterable[bytes] = ALL_KEYS,
    ) -> bool:
        """Return whether the token grants a permission on a namespace of an account.

        A request about a whole account has no `namespace`. For a request about the whole cluster,
        pass the cluster's first account. Without an `account`, only the permission and the
        namespace are checked. `keys` are the keys or prefixes of the request. So a token with
        prefixes is refused unless the caller names them.
        """
        if self.limits_keys and self.missed_prefixes(permission, namespace, keys):
            return False
        if not self.has(permission):
            return False
        if self.only_in and not self._as_in(namespace).has(permission):
            return False
        if account is not None and account != self.account:
            return False
        return self.namespaces is None or (namespace is not None and namespace in self.namespaces)

    def _as_in(self, namespace: NamespaceId | None) -> Token:
        ended = {limited for limited, there in self.only_in.items() if namespace not in there}
        return structs.replace(self, permissions=self.permissions - ended)

    def within(self, *known: frozenset[NamespaceId]) -> Token:
        """Return the token with only the ids that are in these sets. It never permits more."""

        def reduced(namespaces: frozenset[NamespaceId]) -> frozenset[NamespaceId]:
            return frozenset().union(*(namespaces & some for some in known))

        return structs.replace(
            self,
            namespaces=None if self.namespaces is None else reduced(self.namespaces),
            only_in={permission: reduced(there) for permission, there in self.only_in.items()},
            write_prefixes=tuple(
                pair for pair in self.write_prefixes if any(pair[0] in some for some in known)
            ),
        )


class TokenUse(Record, frozen=True):
    """The last day on which a member has seen a token. Day 0 is 1970-01-01, in UTC."""

    day: Annotated[int, Meta(ge=0)] = field(name="day")


class ClusterSettings(Record, frozen=True):
    """Settings that hold for the whole cluster.

    voters           how many voters the cluster should have, or which nodes
    acknowledge      when a write is acknowledged, if the write itself does not say
    replace_after_s  a voter that is gone for this long is replaced by another member
    keep_deleted_s   a namespace that a client deletes is hidden for this long. 0: it goes at once
    """

    stand_ins: ClassVar[Mapping[str, object]] = {
        "voters": (),  # the present voters stay
        "acknowledge": Acknowledge.ALL,
        "replace_after_s": UINT32_MAX,
        "keep_deleted_s": KEEP_DELETED_S_MAX,
    }
    voters: _VoterCount | _VoterNodes = field(name="voters", default=VOTERS_DEFAULT)
    acknowledge: Acknowledge = field(name="acknowledge", default=Acknowledge.MAJORITY)
    replace_after_s: Annotated[int, Meta(ge=1)] = field(
        name="replace_after_s", default=REPLACE_VOTER_S
    )
    keep_deleted_s: Annotated[int, between(0, KEEP_DELETED_S_MAX)] = field(
        name="keep_deleted_s", default=KEEP_DELETED_S
    )

    def __post_init__(self) -> None:
        if self.acknowledge is Acknowledge.DEFAULT:
            raise ValueError("the setting acknowledge must be MAJORITY or ALL")


class _OwnedRow(Record, frozen=True):
    """The field that the rows of namespaces and tokens share. Quotas need no other."""

    account: AccountField = field(name="account")


class _LeaderRow(Record, frozen=True):
    """The last leader, and its term."""

    node: NodeField = field(name="node")
    term: int = field(name="term", default=0)


class _VotersRow(Record, frozen=True, omit_defaults=True):
    """The voters, in ascending order. `next` exists while they change."""

    nodes: _VoterIds = field(name="nodes")
    next: _VoterIds | None = field(name="next", default=None)


class RemovedRow(Record, frozen=True):
    """A member that an operator has removed."""

    name: str = field(name="name")
    removed_ms: int = field(name="removed_ms")


def common_prefix[T: (str, bytes)](keys: Sequence[T]) -> T:
    """Return the longest start that one or more keys, or prefixes, share."""
    first, last = min(keys), max(keys)
    length = next((at for at in range(len(first)) if first[at] != last[at]), len(first))
    return first[:length]


def format_prefixes(prefixes: Iterable[bytes]) -> str:
    """Return prefixes for an error message, such as "'a/' or 'b/'"."""
    return " or ".join(repr(prefix.decode("utf-8", "replace")) for prefix in prefixes)[:400]


def encode_value(value: Record) -> bytes:
    """Return the value of a system row: compact JSON in ASCII, with sorted keys and sets."""
    document = document_of(value)
    document.pop(_IN_KEY, None)
    return json.dumps(document, separators=(",", ":"), sort_keys=True).encode()


def decode_value[T: Record](
    value: bytes, kind: type[T], id_in_key: bytes | None = None
) -> T | None:
    """Return the value of a system row, or None if it is invalid. A faulty member can send any
    bytes. A namespace, a token or an account is invalid without the id from the key of its row.
    """
    try:
        document = json.loads(value) | {_IN_KEY: id_in_key}
        if _IN_KEY not in kind.__struct_encode_fields__:
            del document[_IN_KEY]
        return record_of(document, kind)
    except ValueError, TypeError, RecursionError:  # TypeError: the JSON is not an object
        return None


def hash_token(text: str) -> bytes:
    """Return the hash under which a token is stored. Its 256 random bits need no salt."""
    return hash_client_key(client_key(text))


def client_key(text: str) -> bytes:
    """Return 32 bytes that only the holder of a token can compute, and that are not the token.

    Source: ClientKey and StoredKey in SCRAM (RFC 5802, 2010, section 3).
    """
    return sha256(b"client key " + text.encode("utf-8", "surrogateescape")).digest()


def hash_client_key(key: bytes) -> bytes:
    """Return the hash of the token that has this `client_key`."""
    return sha256(key).digest()


def namespace_key(namespace: NamespaceId) -> bytes:
    """Return the key of a namespace's system row."""
    return NAMESPACE_PREFIX + namespace.hex().encode()


def namespace_of_key(key: bytes) -> NamespaceId | None:
    """Return the namespace whose system row has this key, or None for any other key."""
    namespace = _id_in_key(key, NAMESPACE_PREFIX)
    if namespace is None or namespace_key(NamespaceId(namespace)) != key:
        return None
    if namespace in RESERVED_NAMESPACES:
        return None  # It has no system row, so no tombstone can delete it.
    return NamespaceId(namespace)


def shows_namespace(row: bytes | None) -> TypeGuard[bytes]:
    """Return whether clients see the namespace that has this system row."""
    return row is not None and is_value(row) and not row_expires_at(row)


def hides_namespace(row: bytes | None) -> TypeGuard[bytes]:
    """Return whether the namespace that has this system row is hidden.

    Clients find it deleted, but it keeps its rows until a Purge removes the expired system row.
    """
    return row is not None and is_value(row) and row_expires_at(row) > 0


def encode_namespace(namespace: StoredNamespace) -> tuple[bytes, bytes]:
    """Return the key and the value of a namespace's row."""
    return namespace_key(namespace.namespace), encode_value(namespace)


def decode_namespace(key: bytes, value: bytes) -> StoredNamespace:
    """Decode a namespace's row. Raises RemoteProtocolError if it is invalid."""
    namespace = decode_value(value, StoredNamespace, namespace_of_key(key))
    if namespace is None:
        raise RemoteProtocolError(f"the system row {key[:80]!r} is not a namespace")
    return namespace


def namespace_put(namespace: StoredNamespace, replaced: Version) -> Put:
    """Return the write that stores a namespace's row if it still has the version `replaced`."""
    key, value = encode_namespace(namespace)
    return Put(SYSTEM_NAMESPACE, key, value, None, 0, Condition.VERSION_IS, replaced)


def token_key(token_hash: bytes) -> bytes:
    """Return the key of a token's system row."""
    return TOKEN_PREFIX + token_hash.hex().encode()


def encode_token(token: Token) -> tuple[bytes, bytes]:
    """Return the key and the value of a token's row."""
    return token_key(token.token_hash), encode_value(token)


def decode_token(key: bytes, value: bytes) -> Token:
    """Decode a token's row. Raises RemoteProtocolError if it is invalid."""
    token = decode_value(value, Token, _id_in_key(key, TOKEN_PREFIX, TOKEN_HASH_BYTES))
    if token is None:
        raise RemoteProtocolError(f"the system row {key[:80]!r} is not a token")
    return token


def account_key(account: AccountId) -> bytes:
    """Return the key of an account's row."""
    return ACCOUNT_PREFIX + account.hex().encode()


def encode_account(name: str, quota: Quota = DEFAULT_QUOTA) -> bytes:
    """Return the value of a new account's row."""
    # msgspec omits a default only if it is the same object.
    return encode_value(
        Account(_ANY_ACCOUNT, name, DEFAULT_QUOTA if quota == DEFAULT_QUOTA else quota)
    )


def decode_quota(value: bytes) -> Quota:
    """Return the quota in an account's row. An invalid row has the default.

    An account with a critical unknown field cannot grow: that field may be a further limit.
    """
    row = decode_value(value, Account, _ANY_ACCOUNT)
    if row is None:
        return DEFAULT_QUOTA
    return _NO_ROOM if row.critical_fields else row.quota


def decode_owner(value: bytes) -> AccountId | None:
    """Return the account in the row of a namespace or a token, or None if the row is invalid."""
    row = decode_value(value, _OwnedRow)
    return None if row is None else row.account


def decode_account(key: bytes, value: bytes) -> Account:
    """Decode an account's row. Raises RemoteProtocolError if it is invalid."""
    account = decode_value(value, Account, _id_in_key(key, ACCOUNT_PREFIX))
    if account is None:
        raise RemoteProtocolError(f"the system row {key[:80]!r} is not an account")
    return account


def encode_leader(node: NodeId, term: int) -> bytes:
    """Return the value of the leader row. It keeps no field of an earlier leader's row."""
    return encode_value(_LeaderRow(node, term))


def decode_leader(value: bytes) -> NodeId | None:
    """Return the node that the leader row names, or None if the row is invalid."""
    row = decode_value(value, _LeaderRow)
    return None if row is None else row.node


def encode_voters(*sets: Iterable[VoterId]) -> bytes:
    """Return the value of the voters row. While the voters change, there are two sets."""
    return encode_value(_VotersRow(*(tuple(sorted(voter_ids)) for voter_ids in sets)))


def decode_voters(value: bytes, version: Version) -> Voters:
    """Decode the voters row. An invalid row has one empty set."""
    row = decode_value(value, _VotersRow)
    if row is None:
        return Voters(version=version)
    sets = [row.nodes] if row.next is None else [row.nodes, row.next]
    return Voters(tuple(frozenset(map(VoterId._make, pairs)) for pairs in sets), version)


def removed_key(node: NodeId) -> bytes:
    """Return the key of the row that says that a member was removed."""
    return REMOVED_PREFIX + node.hex().encode()


def encode_removed(name: str, removed_ms: int) -> bytes:
    """Return the value of the row of a removed member."""
    return encode_value(RemovedRow(name, removed_ms))


def removed_node(key: bytes) -> NodeId | None:
    """Return the removed member whose row has this key, or None if the key is invalid."""
    return node_in_key(key, REMOVED_PREFIX)


def node_in_key(key: bytes, prefix: bytes) -> NodeId | None:
    """Return the node id in hex behind a prefix, or None if the key is invalid."""
    node = _id_in_key(key, prefix)
    return None if node is None else NodeId(node)


def _id_in_key(key: bytes, prefix: bytes, id_bytes: int = ID_BYTES) -> bytes | None:
    try:
        found = bytes.fromhex(key.removeprefix(prefix).decode("ascii"))
    except ValueError:
        return None
    return found if len(found) == id_bytes else None


def encode_settings(settings: ClusterSettings) -> bytes:
    """Return the value of the settings row."""
    return encode_value(settings)


def decode_settings(value: bytes) -> ClusterSettings:
    """Decode the settings row. An invalid row counts as one without fields."""
    return decode_value(value, ClusterSettings) or ClusterSettings()
