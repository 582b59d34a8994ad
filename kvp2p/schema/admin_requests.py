"""The bodies of the requests to /admin/v1. `admin_documents.py` has those of the responses.

Each body is declared only here. The client and the command line send these types, the api process
parses them (`http/api/admin/bodies.py`), and /openapi.json shows their schemas and docstrings.
A type has the limits of single fields. The handler of the route checks all other rules.
"""

from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, UnsetType, field, structs

from kvp2p.core import limits
from kvp2p.core.data.admission import JOIN_TOKEN_SECONDS
from kvp2p.core.data.edges import NAME_PATTERN, NAME_RULE, Patterns
from kvp2p.core.data.outbox import WRITE_ID_BYTES
from kvp2p.core.data.sites import NO_RIGHTS, Rights, prefix_pairs
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.formats import MapStruct, between, length


def _hex_digits(count: int) -> Meta:
    return Meta(pattern=rf"^[0-9a-f]{{{count}}}\Z", description=f"{count} lower-case hex digits")


_Id = Annotated[str, _hex_digits(32)]
_Name = Annotated[str, Meta(pattern=NAME_PATTERN, description=f"a name: {NAME_RULE}")]
_TitleOrId = Annotated[str, length(1, limits.NAMESPACE_TITLE_CHARS_MAX)]


class AdminRequest(MapStruct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The body of a request. Fields that have their defaults are not sent."""


class ChangeRequest(AdminRequest, frozen=True):
    """A request that changes only the fields that it contains. It needs at least one."""

    def changes(self) -> dict[str, object]:
        """Return the fields that the request contains."""
        return {name: value for name, value in structs.asdict(self).items() if value is not UNSET}


# --- tokens and accounts

_Namespaces = Annotated[list[_TitleOrId], length(1, limits.TOKEN_NAMESPACES_MAX)]
_Prefix = Annotated[str, length(1, limits.KEY_BYTES_MAX)]
_Prefixes = Annotated[list[_Prefix], length(1, limits.TOKEN_PREFIXES_MAX)]
_WritePrefixes = dict[str, _Prefixes]
_Addresses = Annotated[list[str], length(1, limits.TOKEN_ADDRESSES_MAX)]
_ExpiresAt = Annotated[int, between(1, limits.TOKEN_EXPIRES_AT_MAX - 1)]
_RequestRate = Annotated[int, between(1, limits.TOKEN_REQUESTS_PER_SECOND_MAX)]
_ByteRate = Annotated[int, between(1, limits.TOKEN_BYTES_PER_SECOND_MAX)]
_Amount = Annotated[int, between(0, limits.QUOTA_MAX)]
_TokenCount = Annotated[int, between(0, limits.TOKENS_MAX - limits.TOKENS_RESERVED)]
_NamespaceCount = Annotated[int, between(0, limits.NAMESPACES_PER_ACCOUNT_MAX)]


class RightsRequest(AdminRequest, frozen=True):
    """Rights of a token. Without `namespaces`, they hold in the whole account.

    `only_in` limits single permissions to fewer namespaces, as in `{"write": ["shop-berlin"]}`.
    `write_prefixes` limits the writes to single namespaces, as in `{"sales": ["berlin/"]}`.
    """

    permissions: Annotated[list[Permission], Meta(min_length=1)] = field(name="permissions")
    namespaces: _Namespaces | None = field(name="namespaces", default=None)
    only_in: dict[str, _Namespaces] | None = field(name="only_in", default=None)
    write_prefixes: _WritePrefixes | None = field(name="write_prefixes", default=None)


class TokenRequest(RightsRequest, frozen=True, kw_only=True):
    """A new token. `expires_at` is in unix seconds. A field that is null counts as missing.

    `only_in` limits single permissions to fewer namespaces, as in `{"write": ["shop-berlin"]}`.
    `write_prefixes` limits the writes to single namespaces, as in `{"sales": ["berlin/"]}`.
    """

    name: Annotated[str, length(1, limits.TOKEN_NAME_CHARS_MAX)] = field(name="name")
    account: _Id | None = field(name="account", default=None)
    prefixes: _Prefixes | None = field(name="prefixes", default=None)
    addresses: _Addresses | None = field(name="addresses", default=None)
    expires_at: _ExpiresAt | None = field(name="expires_at", default=None)
    requests_per_second: _RequestRate | None = field(name="requests_per_second", default=None)
    bytes_per_second: _ByteRate | None = field(name="bytes_per_second", default=None)


_Text = Annotated[str, length(1, limits.TRUST_TEXT_CHARS_MAX)]
_Lifetime = Annotated[int, between(limits.SIGN_IN_SECONDS_MIN, limits.SIGN_IN_SECONDS_MAX)]
_SubjectTokens = Annotated[int, between(1, limits.RULE_TOKENS_MAX)]


class TrustRequest(RightsRequest, frozen=True, kw_only=True):
    """A new trust rule. Its rights are those of a token, but * in a title matches any text.

    All `claims` must match. A name that begins with / is a JSON pointer. `audience` defaults to
    `client_id`, and without that to the id of the cluster. `keys` is the issuer's key set as JSON
    text; without it, members use discovery. `issuer_ca` has certificates as PEM. `tokens_max`
    limits the live tokens of one subject.
    """

    name: _Name = field(name="name")
    issuer: _Text = field(name="issuer")
    claims: dict[str, _Text] = field(name="claims")
    audience: _Text | None = field(name="audience", default=None)
    account: _Id | None = field(name="account", default=None)
    prefixes: _Prefixes | None = field(name="prefixes", default=None)
    lifetime_s: _Lifetime = field(name="lifetime_s", default=limits.SIGN_IN_SECONDS_DEFAULT)
    tokens_max: _SubjectTokens = field(name="tokens_max", default=limits.SUBJECT_TOKENS_DEFAULT)
    keys: str | None = field(name="keys", default=None)
    issuer_ca: str | None = field(name="issuer_ca", default=None)
    client_id: _Text | None = field(name="client_id", default=None)
    client_secret: _Text | None = field(name="client_secret", default=None)
    scope: _Text | None = field(name="scope", default=None)


class TrustKeysRequest(AdminRequest, frozen=True):
    """The key set that replaces that of a trust rule, as JSON text."""

    keys: str = field(name="keys")


class SignOutRequest(AdminRequest, frozen=True):
    """Any name of a person or a job that their provider has sent, in any letter case."""

    name: Annotated[str, length(1, limits.TRUST_TEXT_CHARS_MAX)] = field(name="name")


class AccountRequest(AdminRequest, frozen=True):
    """A new account."""

    name: Annotated[str, length(1, limits.ACCOUNT_NAME_CHARS_MAX)] = field(name="name")


class NamespaceQuotaRequest(ChangeRequest, frozen=True):
    """A change of a namespace's quota. null removes a limit."""

    bytes: _Amount | UnsetType | None = field(name="bytes", default=UNSET)
    keys: _Amount | UnsetType | None = field(name="keys", default=UNSET)


class QuotaRequest(ChangeRequest, frozen=True):
    """A change of an account's quota. null restores the default of a field."""

    bytes: _Amount | UnsetType | None = field(name="bytes", default=UNSET)
    keys: _Amount | UnsetType | None = field(name="keys", default=UNSET)
    tokens: _TokenCount | UnsetType | None = field(name="tokens", default=UNSET)
    namespaces: _NamespaceCount | UnsetType | None = field(name="namespaces", default=UNSET)


# --- members and edges

_VoterCount = Annotated[int, between(1, limits.VOTERS_MAX)]
_VoterIds = Annotated[list[_Id], length(1, limits.VOTERS_MAX)]
_ReplaceAfter = Annotated[int, between(1, limits.REPLACE_VOTER_S_MAX)]
_KeepDeleted = Annotated[int, between(0, limits.KEEP_DELETED_S_MAX)]
_KeepRecords = Annotated[int, between(1, limits.IDEMPOTENCY_QUEUED_S_MAX)]
_Share = Annotated[int, between(1, limits.COUNTER_MAX)]
_ForgetAfter = Annotated[int, between(0, limits.EDGE_JOIN_TOKEN_SECONDS_MAX)]


class SettingsRequest(ChangeRequest, frozen=True):
    """A change of the cluster's settings. `voters` is their number, or their node ids."""

    voters: _VoterCount | _VoterIds | UnsetType = field(name="voters", default=UNSET)
    acknowledge: Literal["majority", "all"] | UnsetType = field(name="acknowledge", default=UNSET)
    replace_after_s: _ReplaceAfter | UnsetType = field(name="replace_after_s", default=UNSET)
    keep_deleted_s: _KeepDeleted | UnsetType = field(name="keep_deleted_s", default=UNSET)
    idempotency_keep_s: _KeepRecords | UnsetType = field(name="idempotency_keep_s", default=UNSET)
    idempotency_direct_max: _Share | UnsetType = field(name="idempotency_direct_max", default=UNSET)
    idempotency_queued_max: _Share | UnsetType = field(name="idempotency_queued_max", default=UNSET)


class NodeRequest(AdminRequest, frozen=True):
    """The member that shall lead, or whose epoch the node shall rejoin."""

    node_id: _Id = field(name="node_id")


class JoinTokenRequest(AdminRequest, frozen=True):
    """A new join token. With a `site` it admits edges, and else members. Its limits differ."""

    uses: int = field(name="uses", default=1)
    expires_in: int = field(name="expires_in", default=JOIN_TOKEN_SECONDS)
    no_vote: bool = field(name="no_vote", default=False)
    site: _Name | None = field(name="site", default=None)
    forget_after_s: int = field(name="forget_after_s", default=0)


class RotationRequest(AdminRequest, frozen=True):
    """How the names of the new authority differ from those of the present one."""

    add_names: tuple[str, ...] = field(name="add_names", default=())
    remove_names: tuple[str, ...] = field(name="remove_names", default=())


class FinalizeRequest(AdminRequest, frozen=True):
    """With `dry_run`, the answer says what would happen, and nothing changes."""

    dry_run: bool = field(name="dry_run", default=False)


class SiteRequest(AdminRequest, frozen=True):
    """Rights of a site. A pattern is an id, or a title in which * matches any text.

    Its edges hold the namespaces of `read`, `write` and `queue`, but none that matches
    `write_only`. Without `queue`, a site keeps that right as it is.

    `write_prefixes` limits the writes to the namespaces of a pattern, as in
    `{"sales": ["{site}/"]}`. Without this field, a site keeps its prefixes.
    """

    read: Patterns = field(name="read", default=())
    write: Patterns = field(name="write", default=())
    write_only: Patterns = field(name="write_only", default=())
    queue: Patterns | UnsetType = field(name="queue", default=UNSET)
    write_prefixes: _WritePrefixes | UnsetType = field(name="write_prefixes", default=UNSET)

    def rights(self, name: str, stored: Rights = NO_RIGHTS) -> Rights:
        """Return the rights to store for a site that has `stored` now. Raises ValueError."""
        queue = stored.queue if self.queue is UNSET else self.queue
        prefixes = stored.write_prefixes
        if self.write_prefixes is not UNSET:
            prefixes = prefix_pairs(self.write_prefixes)
        return Rights(self.read, self.write, self.write_only, queue, prefixes).of_site(name)


class NamedSiteRequest(SiteRequest, frozen=True, kw_only=True):
    """The name and all rights of a site."""

    name: _Name = field(name="name")


_Sites = Annotated[list[NamedSiteRequest], length(1, limits.SITES_PER_WRITE_MAX)]


class SitesRequest(AdminRequest, frozen=True):
    """Sites that are created or changed in one atomic write."""

    sites: _Sites = field(name="sites")


class EdgeChangeRequest(ChangeRequest, frozen=True):
    """A change of an edge. With `forget_after_s` 0, the cluster never forgets it."""

    site: _Name | UnsetType = field(name="site", default=UNSET)
    forget_after_s: _ForgetAfter | UnsetType = field(name="forget_after_s", default=UNSET)


class EpochRequest(AdminRequest, frozen=True):
    """The present epoch. The request fails if the node is in another one.

    Without `resend`, edges do not send the queued writes again that this epoch has lost.
    """

    epoch: Annotated[str, _hex_digits(8)] = field(name="epoch")
    resend: bool = field(name="resend", default=True)


class DiscardRequest(AdminRequest, frozen=True):
    """Removes the journal's rows up to the version `upto`, if the node is still in this epoch."""

    epoch: Annotated[str, _hex_digits(8)] = field(name="epoch")
    upto: Annotated[str, _hex_digits(40)] = field(name="upto")


_WriteId = Annotated[str, _hex_digits(2 * WRITE_ID_BYTES)]
_Milliseconds = Annotated[int, between(0, limits.LEADER_CLOCK_MS_MAX)]
_Operations = Annotated[list[dict[str, Any]], length(0, limits.ATOMIC_OPERATIONS_MAX)]
_IdempotencyKey = Annotated[
    str, Meta(pattern=r"^[!-~]{0,128}\Z", description="up to 128 printable ASCII characters")
]


class ExportedWriteRequest(AdminRequest, frozen=True):
    """A write of an export, with the fields that `/outbox` lists."""

    id: _WriteId = field(name="id")
    state: Literal["waiting", "applied", "rejected", "unknown"] = field(name="state")
    min_version: Annotated[str, _hex_digits(40)] | None = field(name="min_version", default=None)
    namespace: _TitleOrId | None = field(name="namespace", default=None)
    namespace_id: _Id | None = field(name="namespace_id", default=None)
    operations: _Operations = field(name="operations", default_factory=list)
    idempotency_key: _IdempotencyKey = field(name="idempotency_key", default="")
    since_ms: _Milliseconds = field(name="since_ms", default=0)
    is_retry: bool = field(name="is_retry", default=False)
    lost_ms: _Milliseconds = field(name="lost_ms", default=0)


_ExportedWrites = Annotated[list[ExportedWriteRequest], length(0, limits.OUTBOX_BATCH_WRITES_MAX)]


class OutboxImportRequest(AdminRequest, frozen=True):
    """Writes of an edge's export, in the order of their ids. `after` is the id before them.

    The first four fields are from the `origin` of the export. Only an edge that the cluster does
    not know needs a `site`. With `by_title`, a write goes to the namespace that has its title now.
    Without `force`, the request fails if writes are missing, or if a right or a namespace is.

    Without `public_key`, the member finds the edge by the ids of the writes, or else needs a
    `site`. Send the `origin` of its answer with all further writes of the export.
    """

    public_key: Annotated[str, _hex_digits(64)] | None = field(name="public_key", default=None)
    cluster_id: _Id | None = field(name="cluster_id", default=None)
    contact_ms: _Milliseconds = field(name="contact_ms", default=0)
    store_format: Annotated[int, between(0, 255)] = field(name="store_format", default=0)
    site: _Name | None = field(name="site", default=None)
    after: _WriteId | None = field(name="after", default=None)
    writes: _ExportedWrites = field(name="writes", default_factory=list)
    by_title: bool = field(name="by_title", default=False)
    force: bool = field(name="force", default=False)
    dry_run: bool = field(name="dry_run", default=False)


# --- namespaces

_NewTitle = Annotated[_TitleOrId, Meta(extra={"error_code": "bad_namespace"})]
_Threshold = Annotated[
    int, between(limits.BUCKET_THRESHOLD_BYTES_MIN, limits.BUCKET_THRESHOLD_BYTES_MAX)
]


class TitleRequest(AdminRequest, frozen=True):
    """The title of an undeleted namespace. By default, it keeps its title."""

    title: _NewTitle | UnsetType = field(name="title", default=UNSET)


class RenameRequest(AdminRequest, frozen=True):
    """The new title of a namespace."""

    title: _NewTitle = field(name="title")


class FlagsRequest(AdminRequest, frozen=True):
    """Whether the values of a namespace are feature flags."""

    has_flags: bool = field(name="has_flags")


class StorageRequest(AdminRequest, frozen=True):
    """Where a namespace stores its values. Only `bucket` has `threshold_bytes`."""

    storage: Literal["local", "bucket"] = field(name="storage")
    threshold_bytes: _Threshold | None = field(name="threshold_bytes", default=None)


# --- object stores

_Keep = Annotated[int, between(limits.BUCKET_KEEP_SECONDS_MIN, limits.BUCKET_KEEP_SECONDS_MAX)]
_ArchiveKey = Annotated[str, Meta(pattern=r"^[0-9a-fA-F]{64}\Z", description="64 hex digits")]
_Retention = Annotated[
    int, between(limits.ARCHIVE_RETENTION_SECONDS_MIN, limits.ARCHIVE_RETENTION_SECONDS_MAX)
]


class BucketRequest(AdminRequest, frozen=True):
    """The settings of the bucket."""

    url: str = field(name="url")
    keep_s: _Keep | None = field(name="keep_s", default=None)
    may_shorten: bool = field(name="may_shorten", default=False)


class ArchiveRequest(AdminRequest, frozen=True):
    """The settings of the archive."""

    url: str = field(name="url")
    key: _ArchiveKey = field(name="key")
    retention_s: _Retention | None = field(name="retention_s", default=None)
    is_append_only: bool | None = field(name="is_append_only", default=None)
    key_place: Annotated[str, Meta(max_length=limits.URL_CHARS_MAX)] = field(
        name="key_place", default=""
    )
    may_shorten: bool = field(name="may_shorten", default=False)
