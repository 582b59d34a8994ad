"""System rows: namespaces, tokens, accounts, the leader, the voters, removed members
and the settings of the cluster. They are stored in the system namespace, and replicated like all
other rows.

Decides: the keys and values of system rows, and what a token permits.
Keeps true: I7: a namespace is deleted when a tombstone replaces its system row, or a Purge removes
that row. The id of a deleted namespace is never used again. Only the hash of a token is stored, not
the token itself.
In and out: converts typed values to (key, compact JSON), and back.

    namespace/{32 hex}   {"account", "title", "created_ms", "jurisdiction"?, "mode"?,
                          "bucket_threshold"?, "is_moving"?, "has_flags"?}
                         Without this value, the rows of the namespace count as deleted.
                         If the row has an expiry, the namespace is hidden.
    token/{64 hex}       {"id", "name", "account", "permissions", "namespaces", "expires_at",
                          "created_ms", "requests_per_second"?, "bytes_per_second"?, "addresses"?,
                          "ancestors"?: [[id, requests a second, bytes a second], ...],
                          "prefixes"?: [base64, ...]}
                         The 64 digits are the hash of the token: see `hash_token`.
    account/{32 hex}     {"name", "quota"?: {"bytes"?, "keys"?, "tokens"?, "namespaces"?}}
    leader               {"node", "term"}
    voters               {"nodes": [voter id, ...], "next": [voter id, ...]?}
                         A voter id is the node in 32 hex digits. After the node's disk was
                         replaced, "/" and the disk in 16 hex digits follow. `next` exists while the
                         voters change.
    removed/{32 hex}     {"name", "removed_ms"}: a member that an operator has removed.
    settings             {"voters": number or [32 hex, ...], "acknowledge", "replace_after_s",
                          "keep_deleted_s"}
                         Fields that are missing have their defaults.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from hashlib import sha256
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeGuard, TypeVar

from msgspec import Meta, Struct, convert, to_builtins

from kvp2p.core.data.operations import ACKNOWLEDGE_NAMES, Acknowledge, Condition, Put
from kvp2p.core.data.row import is_value, row_expires_at
from kvp2p.core.data.voters import VoterId, Voters
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import (
    FIRST_DISK,
    ID_BYTES,
    SYSTEM_NAMESPACE,
    AccountId,
    DiskId,
    NamespaceId,
    NodeId,
    Version,
)
from kvp2p.core.limits import (
    KEEP_DELETED_S,
    KEEP_DELETED_S_MAX,
    NAMESPACES_PER_ACCOUNT_MAX,
    REPLACE_VOTER_S,
    TOKENS_PER_ACCOUNT_DEFAULT,
    VOTERS_DEFAULT,
    VOTERS_MAX,
)

NAMESPACE_PREFIX = b"namespace/"
TOKEN_PREFIX = b"token/"
ACCOUNT_PREFIX = b"account/"
REMOVED_PREFIX = b"removed/"
TOKEN_HASH_BYTES = 32
SETTINGS_KEY = b"settings"
LEADER_KEY = b"leader"
VOTERS_KEY = b"voters"
ALL_KEYS: Final = (b"",)  # as prefixes
_T = TypeVar("_T")
_HexId = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
_HexVoterId = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}(/[0-9a-f]{16})?\Z")]
_VOTER_COUNT = Meta(min_length=1, max_length=VOTERS_MAX)


class Permission(StrEnum):
    """A permission of a token. `admin` includes the others, and permits managing the account."""

    READ = "read"
    WRITE = "write"
    EVALUATE = "evaluate"  # feature flags. `read` includes it
    ADMIN = "admin"
    METRICS = "metrics"

    __hash__ = str.__hash__  # faster than the hash of Enum; every write computes this hash


@dataclass(frozen=True, slots=True)
class StoredNamespace:
    """A namespace that is not deleted. Its row leaves out the fields that have their defaults.

    bucket_threshold  values of more bytes are stored in the bucket. 0: all values are local
    is_moving         some values may not be where `bucket_threshold` says
    has_flags         its values must be feature flags, and gateways evaluate them
    """

    namespace: NamespaceId
    account: AccountId
    title: str
    created_ms: int
    jurisdiction: str = ""
    mode: str = ""
    bucket_threshold: int = 0
    is_moving: bool = False
    has_flags: bool = False


class Quota(Struct, frozen=True, omit_defaults=True):
    """How much an account may have. None means no limit. `core/state/quotas.py` enforces it.

    `tokens` binds the account's own admins, and not those of the cluster.
    """

    bytes: int | None = None
    keys: int | None = None
    tokens: int = TOKENS_PER_ACCOUNT_DEFAULT
    namespaces: int = NAMESPACES_PER_ACCOUNT_MAX


DEFAULT_QUOTA: Final = Quota()


@dataclass(frozen=True, slots=True)
class Account:
    """An owner of namespaces and tokens.

    The first account is created with the cluster. The admin tokens of this account also manage the
    cluster.
    """

    account: AccountId
    name: str
    quota: Quota = DEFAULT_QUOTA


class Ancestor(NamedTuple):
    """A token that has created another one, directly or through others. It may be revoked.

    The ancestor and all its descendants share these rates. A rate is 0 if the ancestor has none, or
    has only inherited it.
    """

    token_id: Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]
    requests_per_second: int = 0
    bytes_per_second: int = 0


@dataclass(frozen=True, slots=True)
class Token:
    """A stored token. Without a list of `namespaces`, it is valid for its whole account.

    `expires_at` is in unix seconds. 0 means that the token never expires. A limit of 0 means that
    there is none. `addresses` are the IP ranges from which the token may be used, such as
    `10.0.0.0/8`. A range that begins with "!" is excluded. Without ranges, every address may use
    the token. The stored row has only the limits and ranges that are set.
    """

    token_hash: bytes
    # the first 16 hex digits of the hash. They are public: `token list` shows them.
    token_id: str
    name: str
    account: AccountId
    permissions: frozenset[Permission]
    namespaces: frozenset[NamespaceId] | None
    expires_at: int
    created_ms: int
    requests_per_second: int = 0
    bytes_per_second: int = 0
    addresses: tuple[str, ...] = ()
    ancestors: tuple[Ancestor, ...] = ()  # the last one is its parent
    prefixes: tuple[bytes, ...] = ()  # it may use only keys with one of these. Empty: all keys

    @property
    def lineage(self) -> tuple[str, ...]:
        """The ids of its ancestors, and then its own."""
        return (*(ancestor.token_id for ancestor in self.ancestors), self.token_id)

    def descends_from(self, token_id: str) -> bool:
        """Return whether the token with this id has created this one, or one of its ancestors."""
        return any(one.token_id == token_id for one in self.ancestors)

    @property
    def is_restricted(self) -> bool:
        """Return whether each request with this token must be checked for limits or addresses."""
        return bool(self.requests_per_second or self.bytes_per_second or self.addresses)

    def allows_key(self, key: bytes) -> bool:
        """Return whether the token's prefixes cover a key, and so all keys that begin with it."""
        return not self.prefixes or key.startswith(self.prefixes)

    def has(self, permission: Permission) -> bool:
        """Return whether the token has a permission, or one that includes it."""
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
        if self.prefixes and not all(map(self.allows_key, keys)):
            return False
        if not self.has(permission):
            return False
        if account is not None and account != self.account:
            return False
        return self.namespaces is None or (namespace is not None and namespace in self.namespaces)


@dataclass(frozen=True, slots=True)
class ClusterSettings:
    """Settings that hold for the whole cluster.

    voters           how many voters the cluster should have, or which nodes
    acknowledge      when a write is acknowledged, if the write itself does not say
    replace_after_s  a voter that is gone for this long is replaced by another node
    keep_deleted_s   a namespace that a client deletes is hidden for this long. 0: it goes at once
    """

    voters: int | tuple[NodeId, ...] = VOTERS_DEFAULT
    acknowledge: Acknowledge = Acknowledge.MAJORITY
    replace_after_s: int = REPLACE_VOTER_S
    keep_deleted_s: int = KEEP_DELETED_S


class _NamespaceValue(Struct, omit_defaults=True):
    account: _HexId
    title: str
    created_ms: int
    jurisdiction: str = ""
    mode: str = ""
    bucket_threshold: int = 0
    is_moving: bool = False
    has_flags: bool = False


class _TokenValue(Struct, omit_defaults=True):
    id: str
    name: str
    account: _HexId
    permissions: list[Permission]
    namespaces: list[_HexId] | None
    expires_at: int
    created_ms: int
    requests_per_second: int = 0
    bytes_per_second: int = 0
    addresses: tuple[str, ...] = ()
    ancestors: tuple[Ancestor, ...] = ()
    prefixes: tuple[bytes, ...] = ()


class _AccountValue(Struct, omit_defaults=True):
    name: str
    quota: Quota = DEFAULT_QUOTA


class _OwnedValue(Struct):
    account: _HexId


class _LeaderValue(Struct):
    node: _HexId
    term: int = 0


class _VotersValue(Struct):
    nodes: Annotated[list[_HexVoterId], _VOTER_COUNT]
    next: Annotated[list[_HexVoterId], _VOTER_COUNT] | None = None


class _SettingsValue(Struct):
    voters: Annotated[int, Meta(ge=1, le=VOTERS_MAX)] | Annotated[list[_HexId], _VOTER_COUNT] = (
        VOTERS_DEFAULT
    )
    acknowledge: Literal["majority", "all"] = "majority"
    replace_after_s: Annotated[int, Meta(ge=1)] = REPLACE_VOTER_S
    keep_deleted_s: Annotated[int, Meta(ge=0, le=KEEP_DELETED_S_MAX)] = KEEP_DELETED_S


def encode_value(value: object) -> bytes:
    """Return the value of a system row: compact JSON in ASCII, with sorted keys."""
    return json.dumps(to_builtins(value), separators=(",", ":"), sort_keys=True).encode()


def decode_value(value: bytes, kind: type[_T]) -> _T | None:
    """Return the value of a system row, or None if it is invalid. A faulty member can send any
    bytes.
    """
    try:
        return convert(json.loads(value), kind)
    except (ValueError, RecursionError):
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
    if namespace == SYSTEM_NAMESPACE:
        return None  # The system namespace has no system row, so no tombstone can delete it.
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
    value = _NamespaceValue(
        namespace.account.hex(),
        namespace.title,
        namespace.created_ms,
        namespace.jurisdiction,
        namespace.mode,
        namespace.bucket_threshold,
        namespace.is_moving,
        namespace.has_flags,
    )
    return namespace_key(namespace.namespace), encode_value(value)


def decode_namespace(key: bytes, value: bytes) -> StoredNamespace:
    """Decode a namespace's row. Raises RemoteProtocolError if it is invalid."""
    namespace, row = namespace_of_key(key), decode_value(value, _NamespaceValue)
    if namespace is None or row is None:
        raise RemoteProtocolError(f"the system row {key[:80]!r} is not a namespace")
    account = AccountId(bytes.fromhex(row.account))
    labels, storage = (row.jurisdiction, row.mode), (row.bucket_threshold, row.is_moving)
    return StoredNamespace(
        namespace, account, row.title, row.created_ms, *labels, *storage, row.has_flags
    )


def namespace_put(namespace: StoredNamespace, replaced: Version) -> Put:
    """Return the write that stores a namespace's row if it still has the version `replaced`."""
    key, value = encode_namespace(namespace)
    return Put(SYSTEM_NAMESPACE, key, value, None, 0, Condition.VERSION_IS, replaced)


def token_key(token_hash: bytes) -> bytes:
    """Return the key of a token's system row."""
    return TOKEN_PREFIX + token_hash.hex().encode()


def encode_token(token: Token) -> tuple[bytes, bytes]:
    """Return the key and the value of a token's row."""
    value = _TokenValue(
        token.token_id,
        token.name,
        token.account.hex(),
        sorted(token.permissions),
        None if token.namespaces is None else sorted(one.hex() for one in token.namespaces),
        token.expires_at,
        token.created_ms,
        token.requests_per_second,
        token.bytes_per_second,
        token.addresses,
        token.ancestors,
        token.prefixes,
    )
    return token_key(token.token_hash), encode_value(value)


def decode_token(key: bytes, value: bytes) -> Token:
    """Decode a token's row. Raises RemoteProtocolError if it is invalid."""
    token_hash = _id_in_key(key, TOKEN_PREFIX, TOKEN_HASH_BYTES)
    row = decode_value(value, _TokenValue)
    if token_hash is None or row is None:
        raise RemoteProtocolError(f"the system row {key[:80]!r} is not a token")
    namespaces = frozenset(NamespaceId(bytes.fromhex(one)) for one in row.namespaces or ())
    return Token(
        token_hash,
        row.id,
        row.name,
        AccountId(bytes.fromhex(row.account)),
        frozenset(row.permissions),
        None if row.namespaces is None else namespaces,
        row.expires_at,
        row.created_ms,
        row.requests_per_second,
        row.bytes_per_second,
        row.addresses,
        row.ancestors,
        row.prefixes,
    )


def account_key(account: AccountId) -> bytes:
    """Return the key of an account's row."""
    return ACCOUNT_PREFIX + account.hex().encode()


def encode_account(name: str, quota: Quota = DEFAULT_QUOTA) -> bytes:
    """Return the value of an account's row."""
    return encode_value(
        _AccountValue(name) if quota == DEFAULT_QUOTA else _AccountValue(name, quota)
    )


def decode_quota(value: bytes) -> Quota:
    """Return the quota in an account's row. An invalid row has the default."""
    row = decode_value(value, _AccountValue)
    return DEFAULT_QUOTA if row is None else row.quota


def decode_owner(value: bytes) -> AccountId | None:
    """Return the account in the row of a namespace or a token, or None if the row is invalid."""
    row = decode_value(value, _OwnedValue)
    return None if row is None else AccountId(bytes.fromhex(row.account))


def decode_account(key: bytes, value: bytes) -> Account:
    """Decode an account's row. Raises RemoteProtocolError if it is invalid."""
    account, row = _id_in_key(key, ACCOUNT_PREFIX), decode_value(value, _AccountValue)
    if account is None or row is None:
        raise RemoteProtocolError(f"the system row {key[:80]!r} is not an account")
    return Account(AccountId(account), row.name, row.quota)


def encode_leader(node: NodeId, term: int) -> bytes:
    """Return the value of the leader row."""
    return encode_value({"node": node.hex(), "term": term})


def decode_leader(value: bytes) -> NodeId | None:
    """Return the node that the leader row names, or None if the row is invalid."""
    row = decode_value(value, _LeaderValue)
    return None if row is None else NodeId(bytes.fromhex(row.node))


def encode_voters(*sets: Iterable[VoterId]) -> bytes:
    """Return the value of the voters row. While the voters change, there are two sets."""
    texts = [sorted(map(_voter_id_text, one)) for one in sets]
    return encode_value(dict(zip(("nodes", "next")[: len(sets)], texts, strict=True)))


def decode_voters(value: bytes, version: Version) -> Voters:
    """Decode the voters row. An invalid row has one empty set."""
    row = decode_value(value, _VotersValue)
    sets = [[]] if row is None else [row.nodes] if row.next is None else [row.nodes, row.next]
    return Voters(tuple(frozenset(map(_parse_voter_id, one)) for one in sets), version)


def _voter_id_text(voter_id: VoterId) -> str:
    return voter_id.node.hex() + ("" if voter_id.disk == FIRST_DISK else f"/{voter_id.disk.hex()}")


def _parse_voter_id(text: str) -> VoterId:
    node, _, disk = text.partition("/")
    return VoterId(NodeId(bytes.fromhex(node)), DiskId(bytes.fromhex(disk)) if disk else FIRST_DISK)


def removed_key(node: NodeId) -> bytes:
    """Return the key of the row that says that a member was removed."""
    return REMOVED_PREFIX + node.hex().encode()


def encode_removed(name: str, removed_ms: int) -> bytes:
    """Return the value of the row of a removed member."""
    return encode_value({"name": name, "removed_ms": removed_ms})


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


def settings_as_json(settings: ClusterSettings) -> dict[str, Any]:
    """Return the settings as JSON values."""
    wanted = settings.voters
    return {
        "voters": wanted if isinstance(wanted, int) else [node.hex() for node in wanted],
        "acknowledge": settings.acknowledge.name.lower(),
        "replace_after_s": settings.replace_after_s,
        "keep_deleted_s": settings.keep_deleted_s,
    }


def encode_settings(settings: ClusterSettings) -> bytes:
    """Return the value of the settings row."""
    return encode_value(settings_as_json(settings))


def decode_settings(value: bytes) -> ClusterSettings:
    """Decode the settings row. An invalid row counts as one without fields."""
    row = decode_value(value, _SettingsValue) or _SettingsValue()
    wanted = row.voters
    return ClusterSettings(
        wanted if isinstance(wanted, int) else tuple(NodeId(bytes.fromhex(one)) for one in wanted),
        ACKNOWLEDGE_NAMES[row.acknowledge],
        row.replace_after_s,
        row.keep_deleted_s,
    )
