"""The documents in which nodes describe themselves and their cluster. Nodes encode these types, and
the client decodes them.

Ids, positions and hashes are hex digits. A field that a node of another version does not send has
its default.
"""

from msgspec import Struct, field

from kvp2p.schema.outbox_documents import OutboxSummary


class Health(Struct, kw_only=True):
    """The identity of a node. `/healthz` returns it without a token."""

    name: str
    node_id: str
    cluster_id: str
    release: str = ""
    data_url: str = ""
    through_proxy: bool = False  # whether the request had the header X-Forwarded-For
    is_edge: bool = False
    site: str | None = None  # of an edge, from its first contact with a member on


class MemberInfo(Struct, kw_only=True):
    """A member, and the addresses that it advertises."""

    node_id: str
    name: str = ""
    incarnation: int = 0
    data_url: str = ""
    mesh_url: str = ""


class ListedMember(MemberInfo, kw_only=True):
    """A member in `/admin/v1/members`. `leader` marks the last leader that the node has stored."""

    leader: bool = False


class LinkedMember(MemberInfo, kw_only=True):
    """A member in the status of a node. `linked` is also true for that node itself."""

    linked: bool
    no_vote: bool = False  # it has joined with `--no-vote`
    link_problem: str = ""  # why the last dial of a member without a link has failed


class PeerStatus(Struct, kw_only=True):
    """A linked peer. `covered` is true if the node has all writes that this peer has reported."""

    node_id: str
    covered: bool
    state_hash: str | None
    diverged: bool


class OtherEpoch(Struct, kw_only=True):
    """A linked peer with data of another epoch. `would_lose_rows` is true if the node has rows
    that this epoch lacks.
    """

    node_id: str
    epoch: str
    has_leader: bool = False
    would_lose_rows: bool = False


class PurgeStatus(Struct, kw_only=True):
    """The GC horizon, and the garbage that the store still holds. `deleted_keys` are the
    tombstones without those of the cluster's own rows, such as used join tokens.
    """

    gc_horizon: str = ""
    gc_horizon_ms: int = 0
    tombstones: int = 0
    deleted_keys: int = 0
    log_positions: int = 0


class EncryptionStatus(Struct, kw_only=True):
    """The encryption of a store. `bytes_left` must still be encrypted or overwritten."""

    is_encrypted: bool = False
    bytes_left: int = 0
    problem: str = ""


class NamespaceStatus(Struct, kw_only=True):
    """The totals of a namespace. `rows` also counts tombstones.

    A status with too many namespaces has one of these without an `id`: the sum of all.
    """

    id: str = ""
    title: str = ""
    account: str = ""
    keys: int
    rows: int = 0
    state_hash: str = ""


class AccountInfo(Struct, kw_only=True):
    """An account. `usage` and `quota` have `bytes`, `keys`, `tokens` and `namespaces`. A quota of
    None means that there is no limit.
    """

    id: str
    name: str
    usage: dict[str, int] = {}
    quota: dict[str, int | None] = {}


class NamespaceQuota(Struct, kw_only=True):
    """A namespace. `usage` and `quota` have `bytes` and `keys`. A quota of None is no limit."""

    id: str
    title: str
    usage: dict[str, int] = {}
    quota: dict[str, int | None] = {}


class ArchiveStatus(Struct, kw_only=True):
    """The archive of a cluster. Times are unix milliseconds, and 0 before the first snapshot.

    A restore can reach each time from `earliest_ms` to `latest_ms`, except between the two times of
    each of the `gaps`. `age_ms` is the age of the oldest write that is not uploaded yet, or 0.
    """

    url: str = ""
    epoch: str = ""
    key_place: str = ""
    retention_s: int = 0
    is_append_only: bool = False  # objects stay after the retention
    uploader: str = ""  # the name of a member
    earliest_ms: int = 0
    latest_ms: int = 0
    gaps: list[tuple[int, int]] = []
    needs_snapshot: bool = False  # `latest_ms` stands still until a snapshot is uploaded
    age_ms: int = 0
    position: str = ""  # the log is uploaded up to here
    data_hash: str = ""  # the state hash there without the archive's own row, if it is known
    stored_bytes: int = 0
    backlog_bytes: int = 0  # what the node that answers keeps for the archive
    problem: str = ""
    uses_bucket: bool = False  # the archive has only the keys of the values in the bucket


class NamespaceStorage(Struct, kw_only=True):
    """Where a namespace stores its values: `local`, or above `threshold_bytes` in the `bucket`."""

    id: str
    title: str
    storage: str
    threshold_bytes: int = 0
    is_moving: bool = False


class NamespaceFlags(Struct, kw_only=True):
    """Whether a namespace is one of feature flags."""

    has_flags: bool


class BucketStatus(Struct, kw_only=True):
    """The bucket of a cluster, and the namespaces that use it or still move values out of it.

    The numbers of objects are those of the last sweep. It has ended at the unix time `swept_ms`.
    """

    url: str = ""
    folder: str = ""  # of the present epoch
    keep_s: int = 0  # at least the retention of the archive
    is_copying: bool = False  # the folder may lack objects that the epoch has inherited
    copied_objects: int = 0
    moved_values: int = 0  # by the present move
    moved_bytes: int = 0
    swept_ms: int = 0
    objects: int = 0
    stored_bytes: int = 0
    unused_objects: int = 0
    unused_bytes: int = 0
    problem: str = ""
    namespaces: list[NamespaceStorage] = []


class CacheStatus(Struct, kw_only=True):
    """The cache of a node. Each field has the value of the metric `kvp2p_cache_` with its name."""

    hits: int = 0
    misses: int = 0
    hit_bytes: int = 0
    miss_bytes: int = 0
    failed_reads: int = 0
    bytes: int = 0
    limit_bytes: int = 0


class ExpiringToken(Struct, frozen=True, kw_only=True):
    """A token or a trust rule that is in use, and expires at a unix second.

    Without `is_seen`, no member has seen it lately, but it may be in use at an edge.
    """

    id: str
    name: str
    expires_at: int
    is_rule: bool
    is_seen: bool = True


class RefusingRule(Struct, frozen=True, kw_only=True):
    """A trust rule that refuses sign-ins. With `is_broken`, that lasts until an admin acts."""

    name: str
    reason: str
    is_broken: bool


class NodeStatus(Struct, kw_only=True):
    """The state of one node: `/admin/v1/status`. A field for a problem is "" if all is well."""

    name: str = ""
    node_id: str = ""
    cluster_id: str = ""
    account_id: str = ""
    release: str = ""
    cluster_version: int = 0  # the one that the node has applied
    newest_cluster_version: int = 0  # that its release supports
    store_format: int = 0  # the cluster version to which its store was upgraded
    # Leadership
    leader: bool = False
    role: str = ""
    waiting: str | None = None  # what a node that was forced to lead still waits for
    leader_node_id: str | None = None
    term: int = 0
    voters: list[str] = []
    next_voters: list[str] | None = None  # only while the voters change
    spare_voters: int = 0  # how many more may fail; below 0, there is no majority
    late_voters: list[str] = []  # only at the leader: they would not ack a put now
    needs_all_voters: bool = False  # by default, a write waits for all voters
    restored: bool = False  # a voter whose directory was restored or copied: it cannot vote
    # Whether the node serves requests
    takes_writes: bool = False
    write_refusal: str = ""
    has_room: bool = True
    ready: bool = False
    ready_reason: str = ""  # why the node is not ready, or else a warning
    disk_full: str = ""
    copied_nodes: dict[str, str] = {}  # a description for each id that two processes use
    stuck_parts: dict[str, str] = {}  # a description for each, such as `disk` or `process`
    audit_log: str = ""
    expiring_tokens: list[ExpiringToken] = []  # the first few of those that expire soon
    refusing_rules: list[RefusingRule] = []  # the broken ones first
    keeps_no_authors: bool = False  # no audit file gets the writes of signed-in tokens
    problems: list[str] = []  # other things that the operator should correct
    logged_problems: list[str] = []  # problems that were logged within the last hour
    # Clocks
    lag_ms: int | None = None
    skew_ms: int | None = None  # the leader's clock minus this node's
    leader_clock_ahead_ms: int | None = None
    clock_offset_ms: int | None = None  # only for a node whose clock tests may shift
    # Data
    bootstrapped: bool = False
    position: str = ""  # of the last applied entry
    last: str = ""  # the last position of the tail
    uncovered: str | None = None  # the newest row that came ahead of `position`
    tail_entries: int = 0
    state_hash: str = ""
    diverged: bool = False
    repair: str = "none"  # of its own store: "running", or "waiting" for peers with intact data
    repaired_rows: int = 0  # since its start
    pending_values: int = 0  # large values whose chunks have not all arrived
    epoch: str = ""
    fork: str | None = None  # the position at which this epoch began
    other_epochs: list[OtherEpoch] = []
    journal_rows: int = 0
    purge: PurgeStatus = field(default_factory=PurgeStatus)
    namespaces: list[NamespaceStatus] = []
    accounts: list[AccountInfo] = []
    namespace_quotas: list[NamespaceQuota] = []  # of a member: the 100 fullest
    store_bytes: int = 0
    disk_free_bytes: int = 0
    encryption: EncryptionStatus = field(default_factory=EncryptionStatus)
    archive: ArchiveStatus | None = None
    bucket: BucketStatus | None = None
    cache: CacheStatus = field(default_factory=CacheStatus)
    # Other nodes
    peers: list[PeerStatus] = []
    members: list[LinkedMember] = []
    unseen_members: list[str] = []  # they have joined, but have never started
    moved_from: str = ""  # the mesh URL before this start, until a peer is heard at the new one
    # Only for an edge, whose `role` is "edge"
    site: str | None = None
    patterns: list[str] = []  # of the namespaces that it holds
    write_patterns: list[str] = []  # those of `patterns` whose namespaces its site may write
    write_only_patterns: list[str] = []
    queue_patterns: list[str] = []
    write_prefixes: dict[str, list[str]] = {}  # by pattern: its site may write only these keys
    outbox: OutboxSummary | None = None
    upstream: str | None = None  # the node that sends it deltas
    neighbours: list[str] = []  # the edges to which it has links
    # TLS
    certificate_expires_at: int | None = None  # unix seconds
    certificate_problem: str | None = None
    plain_http: bool = False  # whether other machines may use it


class MemberReport(ListedMember, kw_only=True):
    """A member with its `status`, or with the `error` that says why it did not answer.

    `no_link_to` has the id and the name of each member to which it has no link.
    """

    status: NodeStatus | None = None
    no_link_to: list[dict[str, str]] | None = None
    error: str | None = None


class SiteSettings(Struct, kw_only=True):
    """The patterns of a site, and the number of its edges.

    They hold the namespaces of `read`, `write` and `queue`, but none that matches `write_only`.
    """

    name: str
    read: list[str]
    write: list[str]
    write_only: list[str]
    queue: list[str] = []
    write_prefixes: dict[str, list[str]] = {}  # by pattern: the site may write only these keys
    edges: int


class SiteList(Struct, kw_only=True):
    """Sites, each with its rights."""

    sites: list[SiteSettings]


class EdgeSettings(Struct, kw_only=True):
    """What the cluster stores about an edge."""

    name: str
    site: str
    forget_after_s: int  # 0: never


class Transfer(Struct, kw_only=True):
    """What an edge fetches: the bytes of so many large `values`, or else the rows of a snapshot."""

    values: int
    done: int
    total: int

    @property
    def percent(self) -> int:
        """The progress. It is below 100, because the transfer has not ended."""
        return min(99, 100 * self.done // max(1, self.total))


class QueueReason(Struct, kw_only=True):
    """Why a queued write waits, or has failed. `code` is an error code, or empty."""

    code: str
    message: str


class EdgeInfo(EdgeSettings, kw_only=True):
    """An edge, with its last report, which is `silent_ms` old.

    `state` is `current` only if the report proves that the edge shows all writes so far. It is
    `unconfirmed` if the edge was well, but its report is older than a write, or the asked member
    reaches no leader. Otherwise it is `behind` or `silent`. `unknown` replaces `silent` while a
    member does not answer or has just started. `upstream` and `lag_ms` are None if they are
    unknown. A stolen edge can lie.

    An edge that `may_queue` has an unknown outbox unless its report is recent. `outbox` is then
    None, unless that report has writes. The leader has judged all writes that the edge has queued
    before `arrived_until_ms`.
    """

    url: str = ""  # where it claims that its neighbours can dial it
    state: str
    upstream: str | None = None  # the name of a member or of an edge
    lag_ms: int | None = None
    silent_ms: int | None = None
    release: str = ""
    newest_cluster_version: int | None = None  # the newest one that its release supports
    edge_protocol: int | None = None  # likewise
    signing_key: str | None = None  # the one that it trusts: `present`, `old` or `unknown`
    copied: bool = False  # two processes use its name
    beyond_fork: bool = False  # it claims to have writes that the epoch of the cluster lacks
    awaits_adoption: bool = False  # it is from before the restore of the cluster
    outbox: OutboxSummary | None = None  # at the time of its report
    may_queue: bool = False  # its site has that right
    is_outbox_unknown: bool = False
    arrived_until_ms: int | None = None
    wait_reason: QueueReason | None = None  # why its first queued write waits
    last_failure: QueueReason | None = None  # of its last write that is rejected or unknown
    why_behind: str = ""
    stays_behind: bool = False  # all its reports of the last minute say that it is behind
    transfer: Transfer | None = None
    problems: list[str] = []


class SiteInfo(Struct, kw_only=True):
    """The edges of a site. `lag_ms` is the greatest known one, and 0 only if all are current."""

    name: str
    edges: int
    states: dict[str, int]
    problems: int  # edges that have any
    lag_ms: int | None
    upstreams: list[str]  # the members that feed it
    why_behind: str = ""  # of the edge that is furthest behind
    stays_behind: bool = False  # one of its edges does
    transfer: Transfer | None = None  # likewise
    silent_ms: int | None = None  # the age of the newest report of its edges


class EdgeTotals(Struct, kw_only=True):
    """The numbers of all edges. Lists of edges have only the first 20 names."""

    edges: int = 0
    sites: int = 0
    states: dict[str, int] = {}
    releases: dict[str, int] = {}  # how many edges report each
    copied: int = 0
    copied_names: list[str] = []
    beyond_fork: int = 0
    beyond_fork_names: list[str] = []
    unknown_key: int = 0
    unknown_key_names: list[str] = []
    old_key: int = 0  # without the silent edges
    old_key_names: list[str] = []
    awaiting_adoption: int = 0
    unseen_in_epoch: int = 0  # they may queue writes, but may be unable to follow a new epoch
    unseen_in_epoch_names: list[str] = []
    staying_behind: int = 0
    staying_behind_names: list[str] = []
    # The sums of the last reports, and the greatest age. None if only unknown ones may have writes.
    outbox: OutboxSummary | None = None
    unknown_outboxes: int = 0
    unknown_outbox_names: list[str] = []
    blocked: dict[str, int] = {}  # edges whose queues wait for an administrator, by error code
    blocked_names: list[str] = []
    failed_names: list[str] = []  # edges with writes that are rejected or unknown
    unanswered: list[str] = []  # members whose reports are missing


class EdgeList(Struct, kw_only=True):
    """The edges that match a query, up to a limit.

    `matches` counts them without the limit. The totals describe all edges of the cluster.
    """

    edges: list[EdgeInfo]
    matches: int
    sites: list[SiteInfo]
    members: list[str]
    summary: EdgeTotals
    epoch: str


class LeaderInfo(Struct, kw_only=True):
    """The last leader whose first entry a node has applied, and its term."""

    term: int
    leader: ListedMember | None


class SettingsInfo(Struct, kw_only=True):
    """The settings of the cluster. `voters` is their number, or their ids.

    `idempotency_keep_s` is how long the cluster remembers the idempotency key of a queued write.
    The two fields after it are the shares of each account and site.
    """

    voters: int | list[str]
    acknowledge: str
    replace_after_s: int
    keep_deleted_s: int
    idempotency_keep_s: int
    idempotency_direct_max: int
    idempotency_queued_max: int


class Finalization(Struct, kw_only=True):
    """The cluster version before and after `finalize`, and the edges that lack what it brings.

    `older_edges` report a release that does not support the version. They keep working, without
    its new features. `unknown_edges` have sent no report since the members started.
    """

    previous_cluster_version: int
    cluster_version: int
    older_edges: list[str]
    unknown_edges: list[str]


class DeletedNamespace(Struct, kw_only=True):
    """A namespace that can be undeleted. `version` is that of its delete.

    Times are unix seconds.
    """

    id: str
    title: str
    keys: int
    bytes: int
    version: str
    deleted_at: int
    kept_until: int


class DeletedNamespaceList(Struct, kw_only=True):
    """The deleted namespaces that a token may undelete, the last deleted first."""

    namespaces: list[DeletedNamespace]


class AuthorityInfo(Struct, kw_only=True):
    """The certificate that clients must trust, in PEM. It vouches only for `names`."""

    fingerprint: str
    certificate: str
    names: list[str] = []


class NewJoinToken(Struct, kw_only=True):
    """A join token. It works until the unix time `expires_at`, in seconds."""

    join_token: str
    id: str
    expires_at: int


class JoinTokenInfo(Struct, kw_only=True):
    """A join token without its secret. `parent` is the id of the token that has created it."""

    id: str
    parent: str
    uses: int
    used: int
    expires_at: int  # unix seconds
    no_vote: bool
    site: str | None  # of the edges that it admits. None: it admits members
    forget_after_s: int


class JoinTokenList(Struct, kw_only=True):
    """The join tokens that can still be used. The first one expires first."""

    join_tokens: list[JoinTokenInfo]


class AccountList(Struct, kw_only=True):
    """All accounts, ordered by id."""

    accounts: list[AccountInfo]


class TokenInfo(Struct, kw_only=True, omit_defaults=True):
    """A token as the API shows it.

    `namespaces` is None for a token that may use all namespaces of its account. The fields `token`
    (the secret) and `version` are set only in the response that creates the token.
    """

    id: str
    name: str
    account: str
    permissions: list[str]
    namespaces: list[str] | None
    expires_at: int | None  # unix seconds
    created_ms: int
    requests_per_second: int = 0
    bytes_per_second: int = 0
    addresses: list[str] = []
    prefixes: list[str] = []  # of the keys that it may use. Empty: all keys
    only_in: dict[str, list[str]] = {}  # the permissions that hold in fewer namespaces
    write_prefixes: dict[str, list[str]] = {}  # by namespace: it may write only these keys there
    ancestors: list[str] = []  # ids; the last is its parent, the token that has created it
    rule: str = ""  # the trust rule by which it, or an ancestor, has signed in
    subject: str = ""  # the person or the job that did so
    # Only in the list, and not for signed-in tokens. Without both, the last use is unknown.
    last_used_at: int | None = None  # the start of that day in UTC, in unix seconds
    is_unused: bool = False  # no member has seen it since it was created
    token: str = ""
    version: str = ""


class TokenList(Struct, kw_only=True):
    """A page of tokens, the oldest first. Members count their uses since a unix time, or not yet.

    `titles` has the titles of their namespaces, by id. `cursor` leads to the next page, if any.
    """

    tokens: list[TokenInfo]
    titles: dict[str, str] = {}
    cursor: str | None = None
    counted_since_ms: int | None = None


class TrustInfo(Struct, kw_only=True):
    """A trust rule, without its client's secret. `id` is an ancestor of each of its tokens."""

    name: str
    id: str
    issuer: str
    audience: str
    claims: dict[str, str]
    account: str
    permissions: list[str]
    namespaces: list[str] | None  # patterns, as are the namespaces of the next two fields
    only_in: dict[str, list[str]]
    write_prefixes: dict[str, list[str]]
    prefixes: list[str]
    lifetime_s: int
    tokens_max: int
    live_tokens: int
    key_ids: list[str] | None  # None: members find the keys by discovery
    client_id: str | None
    expires_at: int | None  # unix seconds
    ancestors: list[str]


class TrustList(Struct, kw_only=True):
    """The trust rules, ordered by name."""

    rules: list[TrustInfo]


class SignInRules(Struct, kw_only=True):
    """The names of the rules by which people sign in with a browser."""

    rules: list[str]


class SignInTerms(Struct, kw_only=True):
    """What a caller needs to sign in. The last three fields are null in a rule for jobs."""

    audience: str
    authorization_endpoint: str | None = None
    client_id: str | None = None
    scope: str | None = None


class SignedIn(Struct, kw_only=True):
    """A token for a caller that has signed in (RFC 8693, 2020, section 2.2.1).

    `expires_in` is in seconds. A node knows the token once it has the write `version`.
    """

    access_token: str
    issued_token_type: str
    token_type: str
    expires_in: int
    id: str
    subject: str
    version: str


class Grant(Struct, kw_only=True):
    """Something that has access to the cluster.

    `created_by` and `changed_by` end with the id of the token that has created, or last changed it.
    The other ids are its ancestors, tokens of earlier changes, and the join token of a machine.
    """

    kind: str  # member, archive, bucket, token, trust-rule, join-token, edge or site
    id: str  # for a site or an edge its name, and for the archive and the bucket their URLs
    name: str = ""
    scope: str  # what it may use, as a text for people
    expires_at: int | None = None  # unix seconds
    created_by: tuple[str, ...]
    changed_by: tuple[str, ...] = ()
    end_command: str


class AccessList(Struct, kw_only=True):
    """The grants of a cluster, ordered by their kind."""

    grants: list[Grant]


class SignedOutToken(Struct, kw_only=True):
    """A token that a sign-out has revoked. `access_left` is what it has granted, and goes on."""

    id: str
    subject: str
    access_left: list[Grant]


class SignedOut(Struct, kw_only=True):
    """The result of a sign-out. `rules` are those that the tokens had added. They have ended."""

    revoked: list[SignedOutToken]
    rules: list[str]


class JournalValue(Struct, kw_only=True):
    """The value of an exported row of the journal."""

    base64: str
    metadata: str | None  # as JSON text
    headers: dict[str, str]
    expires_at: int | None


class JournalRow(Struct, kw_only=True):
    """A write that a member lost when it changed its epoch."""

    kind: str  # key, namespace or system
    key: str | None
    version: str
    time_ms: int | None  # None for a delete whose time the lost epoch had forgotten
    deleted: bool  # also if the value has expired
    conflict: bool  # the surviving epoch has written the key since the fork, or may have
    namespace_id: str | None = None
    namespace: str | None = None  # the title
    namespace_exists: bool = False  # the surviving epoch has the namespace
    can_undelete: bool = False  # the surviving epoch has deleted it, but still keeps its keys
    other_account: str | None = None  # the namespace's account, unless it is the cluster's own
    may_be_queued: bool = False  # a site of the surviving epoch may queue writes to the namespace
    queue_patterns: list[str] = []  # for the row of a site: its right `queue` in the lost epoch
    value: JournalValue | None = None  # only in an export. If a put has none, `note` says why
    note: str = ""


class JournalStep(Struct, kw_only=True):
    """The rows of the journal up to the version `upto`. `last` is the version of its last row."""

    rows: list[JournalRow]
    upto: str
    more: bool
    epoch: str
    journal_rows: int
    last: str
    left_at: str  # the member's last position in the epoch that it has lost; zeros if none
