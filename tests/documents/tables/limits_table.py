"""The tables of kvp2p/docs/reference/limits.md: the limits of `kvp2p/core/limits.py` that users can
meet.
"""

from typing import Final

from kvp2p.core import limits
from tests.documents.document_tables import put_between, table_head, table_row

SECTIONS: Final = {
    "Keys and values": {
        "KEY_BYTES_MAX": "a key or a prefix, as UTF-8",
        "VALUE_BYTES_MAX": "a value",
        "METADATA_BYTES_MAX": "the metadata of a key, as compact JSON",
        "VALUE_HEADERS_BYTES_MAX": "the headers that a value keeps, with their names",
        "TTL_SECONDS_MIN": "the time until a new value expires",
        "CLOUDFLARE_TTL_SECONDS_MIN": "the same in Cloudflare's protocols",
        "COUNTER_MAX": "a counter, above and below 0",
        "IDEMPOTENCY_KEY_BYTES_MAX": "an idempotency key",
        "IDEMPOTENCY_DIRECT_S": "how long it protects a direct write, at least",
        "IDEMPOTENCY_QUEUED_S": "how long it protects a queued write, by default",
        "IDEMPOTENCY_QUEUED_S_MAX": "the same with the greatest setting",
        "IDEMPOTENCY_DIRECT_RECORDS": "direct writes with one, of an account or site, by default",
        "IDEMPOTENCY_QUEUED_RECORDS": "the same for queued writes",
        "EXPIRES_AT_MAX": "a time of expiry, in unix seconds",
        "EXPIRES_IN_MAX": "a time to live, in seconds",
        "CACHE_TTL_SECONDS_MIN": "`cacheTtl`",
    },
    "Namespaces, accounts and tokens": {
        "NAMESPACES_PER_ACCOUNT_DEFAULT": "namespaces of one account, by default",
        "NAMESPACES_PER_ACCOUNT_MAX": "the same with the greatest quota",
        "LISTED_NAMESPACES_MAX": "namespaces in one page of their list, or in a status",
        "NAMESPACE_TITLE_CHARS_MAX": "the title of a namespace",
        "KEEP_DELETED_S_MAX": "the time for which a deleted namespace is kept",
        "QUOTA_MAX": "a quota of keys or bytes",
        "ACCOUNTS_MAX": "accounts",
        "ACCOUNT_NAME_CHARS_MAX": "the name of an account",
        "TOKENS_MAX": "tokens of all accounts",
        "TOKENS_RESERVED": "of these, tokens that only an admin of the cluster may create",
        "LISTED_TOKENS_MAX": "tokens in one page of their list",
        "LISTED_TOKENS_BYTES_MAX": "that page also ends when the rows of its tokens have",
        "TOKEN_ANCESTORS_MAX": "ancestors of a token",
        "TOKEN_NAME_CHARS_MAX": "the name of a token",
        "TOKEN_EXPIRES_AT_MAX": "`expires_at` of a token, in unix seconds, must be below",
        "TOKEN_NAMESPACES_MAX": "different namespaces that a token names",
        "TOKEN_PREFIXES_MAX": "key prefixes of a token",
        "TOKEN_WRITE_PREFIXES_MAX": "different write prefixes of a token",
        "ROW_VALUE_BYTES_MAX": "a token as it is stored, with all its lists",
        "TOKEN_ADDRESSES_MAX": "address ranges of a token",
        "TOKEN_REQUESTS_PER_SECOND_MAX": "`requests_per_second` of a token",
        "TOKEN_BYTES_PER_SECOND_MAX": "`bytes_per_second` of a token",
        "URL_TOKEN_BODY_BYTES_MAX": "the body of a request for a URL token: an empty list",
        "URL_TOKEN_SECONDS_MIN": "the shortest lifetime of a URL token",
        "URL_TOKEN_SECONDS_MAX": "the longest lifetime of a URL token",
    },
    "Signing in": {
        "TRUST_RULES_MAX": "trust rules",
        "TRUST_CLAIMS_MAX": "claims of a rule",
        "TRUST_TEXT_CHARS_MAX": "an issuer, an audience, a claim, or the id of a client",
        "JWT_BYTES_MAX": "a JWT",
        "JWT_LEEWAY_SECONDS": "the leeway for the times in a JWT",
        "ISSUER_KEYS_SECONDS_MAX": "the age of an issuer's keys from discovery",
        "SIGN_IN_SECONDS_DEFAULT": "the lifetime of a token from signing in, by default",
        "SIGN_IN_SECONDS_MIN": "the shortest such lifetime",
        "SIGN_IN_SECONDS_MAX": "the longest such lifetime",
        "SUBJECT_TOKENS_DEFAULT": "live tokens of one subject, by default",
        "RULE_TOKENS_MAX": "live tokens of one rule",
        "SIGNED_IN_TOKENS_MAX": "live tokens of all rules",
    },
    "Feature flags": {
        "FLAG_BYTES_MAX": "a flag",
        "FLAG_CONTEXT_BYTES_MAX": "the body of an evaluation, with its context",
        "FLAG_TRIAL_BYTES_MAX": (
            "the body of a [trial](flags.md#try-a-flag-before-you-store-it), with its flag and its"
            " context"
        ),
        "FLAG_LEVELS_MAX": "levels of JSON in a flag or in such a body",
        "FLAG_STEPS_MAX": "steps of one rule",
        "FLAGS_MAX": "flags that are evaluated together, with recently deleted ones",
        "FLAGS_BYTES_MAX": "these flags together",
        "FLAGS_SECONDS_MAX": "the processor time for these flags",
        "GROUP_FLAG_BYTES_MAX": "flags that reach the leader together; `[` and `{` count 16 more",
    },
    "One request": {
        "LIST_KEYS_MAX": "keys or versions on one page",
        "LIST_VALUES_BYTES_MAX": "values on one page, or in a GET of many keys, without the last",
        "BULK_GET_KEYS_MAX": "keys of a bulk get, or of a GET of many keys",
        "BULK_GET_BODY_BYTES_MAX": "the body of a bulk get",
        "BULK_GET_JSON_LEVELS_MAX": "levels of a value that a bulk get returns as JSON",
        "BATCH_OPERATIONS_MAX": "operations of a batch",
        "BATCH_BODY_BYTES_MAX": "the body of a batch",
        "INLINE_VALUE_BYTES_MAX": "a value in a batch",
        "BULK_ITEMS_MAX": "keys of a bulk write or delete",
        "BULK_BODY_BYTES_MAX": "the body of a bulk write or delete",
        "ATOMIC_OPERATIONS_MAX": "operations of an atomic write",
        "ATOMIC_BYTES_MAX": "keys, values and metadata of an atomic write",
        "ATOMIC_BODY_BYTES_MAX": "the body of an atomic write",
        "API_BODY_BYTES_MAX": "the body of a request about namespaces, tokens or the cluster",
        "KEY_WAIT_SECONDS_MAX": "`KV-Wait`",
        "CHANGES_MERGED_KEYS_MAX": "keys of a namespace whose `?changes` reach beyond the log",
        "DELETES_SEARCHED_MAX": "deletes of a key in a row, after which `?deleted` still lists it",
        "LEADER_SKEW_MS_MAX": "how far `?at=` may be ahead of the clock of the cluster",
        "HTTP_URL_BYTES_MAX": "the URL",
        "HTTP_HEADER_BYTES_MAX": "all headers",
        "HTTP_HEADERS_MAX": "headers",
        "HTTP_HEAD_TIMEOUT_SECONDS": "the time to send the URL and the headers (a setting)",
        "HTTP_BODY_TIMEOUT_SECONDS": "a pause in the body (a setting)",
        "HTTP_IDLE_TIMEOUT_SECONDS": "the time between two requests on a connection (a setting)",
        "CACHE_WAIT_SECONDS": "a pause in the fetch of a value that is not cached",
        "HTTP_STREAM_SECONDS_MAX": "the time to receive a large bulk get or list",
    },
    "At the same time, in one gateway": {
        "HTTP_CONNECTIONS_MAX": "connections (a setting)",
        "HTTP_STREAMS_MAX": "large responses to bulk gets and lists",
        "HTTP_MISS_STREAMS_MAX": "more such bulk gets, of values that are not in the store",
        "HTTP_BODY_BYTES_HELD_MAX": "bodies of requests in memory",
        "HTTP_BULK_CACHED_BYTES_MAX": "cached values that bulk gets hold in memory",
        "HTTP_FORWARDED_MAX": "requests for administration and for bulk routes",
        "HTTP_FORWARDED_PER_TOKEN_MAX": "such requests of one token",
        "AUDIT_SEARCHES_MAX": "requests for a history with its authors",
    },
    "At the same time, in one node": {
        "STORE_STREAMS_MAX": "large responses to bulk gets and lists, divided among the gateways",
        "UPLOADS_MAX": "uploads of large values, divided among the gateways; half for the bucket",
        "HTTP_LARGE_WRITE_BYTES_MAX": "large values that are being written",
        "BATCH_BYTES_OPEN_MAX": "open batches of one gateway",
        "BULK_BYTES_HELD_MAX": "bodies of bulk writes in memory",
        "BUCKET_WRITES_MAX": "writes that wait for the bucket",
        "CACHE_FETCHES_MAX": "fetches of values that are not cached; half for one namespace",
        "CACHE_VALUES_MAX": "values in the cache",
        "CACHE_MEMORY_BYTES_MAX": "values that are being read, and have no room in the cache",
        "WRITE_QUEUE_MAX": "writes that wait at the leader",
        "LARGE_WRITES_MAX": "large writes that wait at the leader",
    },
    "The cluster": {
        "TRANSIT_HOPS_MAX": "transit members between a member and the leader",
        "MEMBERS_MAX": "members",
        "AUTHORITY_NAMES_MAX": "names of the certificate authority",
        "AUTHORITY_NAMES_CHARS_MAX": "all names of the certificate authority together",
        "VOTERS_MAX": "voters",
        "REPLACE_VOTER_S_MAX": "the time after which a silent voter is replaced",
        "URL_CHARS_MAX": "the URL of a member, or the place of the archive's key",
        "ARCHIVE_RETENTION_SECONDS_MIN": "the shortest retention of the archive",
        "ARCHIVE_RETENTION_SECONDS_MAX": "the longest retention of the archive",
        "BUCKET_THRESHOLD_BYTES_MIN": "the lowest threshold for values in the bucket",
        "BUCKET_THRESHOLD_BYTES_MAX": "the highest such threshold",
        "BUCKET_KEEP_SECONDS_MIN": "the shortest time for which unused objects stay",
        "BUCKET_KEEP_SECONDS_MAX": "the longest such time",
        "EDGES_MAX": "edges",
        "SITES_MAX": "sites",
        "SITES_PER_WRITE_MAX": "sites that change in one atomic write",
        "EDGE_NAME_CHARS_MAX": "the name of an edge or a site",
        "EDGE_PATTERNS_MAX": "patterns that a site has; one to queue, or a prefix, counts twice",
        "WAITS_MAX": "requests of `kvp2p wait` at one member; a token may have half of them",
        "WAIT_SECONDS_MAX": "the timeout of one such request; the clients repeat it",
        "EDGE_WRITES_MAX": "writes that wait at one edge",
        "OUTBOX_BYTES_DEFAULT": "the outbox of an edge, by default",
        "OUTBOX_KEEP_S": "how long it keeps applied writes, by default",
        "OUTBOX_REMOVED_S": "how long the outbox of a removed edge can be imported",
        "OUTBOX_BATCH_WRITES_MAX": "writes in one request of an import; the command splits a file",
        "LEADER_CLOCK_MS_MAX": "a unix time in such a request",
        "OUTBOX_SESSIONS_MAX": "sessions of an outbox that the cluster keeps",
        "OUTBOX_REFUSALS_MAX": "runs of its refused writes that the cluster keeps",
        "OUTBOX_UNSTORED_RECEIPTS_MAX": "batches that an edge sends while its disk is full",
        "OUTBOX_APPLIED_RUNS_MAX": "runs of applied writes whose state an edge keeps",
        "EDGE_UPLOAD_CHUNKS_MAX": "chunks of 256 KiB that one edge is uploading",
        "EDGE_UPLOADS_MAX": "large values that one edge is uploading",
        "TUNNELS_MAX": "tunnels that an edge keeps open for others",
        "NEW_TUNNELS_MAX": "tunnels of one address that are younger than 10 s",
        "EDGE_FORGET_SECONDS_MIN": "the time after which a silent edge is forgotten",
        "EDGE_JOIN_TOKEN_USES_MAX": "uses of a join token for edges",
        "EDGE_JOIN_TOKEN_SECONDS_MAX": "the lifetime of a join token for edges",
        "MEMBER_JOIN_TOKEN_SECONDS_MAX": "the lifetime of a join token for members",
    },
}


def _amount(name: str) -> str:
    """Return a limit with its unit, which is a word of its name."""
    number = int(getattr(limits, name))
    unit = ""
    words = name.split("_")
    if "BYTES" in words:
        unit = "bytes"
        for larger in ("KiB", "MiB", "GiB", "TiB"):
            if number % 1024 == 0:
                number = number // 1024
                unit = larger
    elif "SECONDS" in words or "S" in words:
        unit = "s"
    elif "MS" in words:
        unit = "ms"
    elif "CHARS" in words:
        unit = "characters"
    return f"{'at least' if 'MIN' in words else ''} {number:_} {unit}".replace("_", " ").strip()


def markdown() -> str:
    lines = [""]
    for title, section in SECTIONS.items():
        rows = [table_row(what, _amount(name)) for name, what in section.items()]
        lines += [f"## {title}", "", *table_head("what", "limit"), *rows, ""]
    return "\n".join(lines) + "\n"


def put_into(text: str) -> str:
    return put_between(text, "<!-- limits: begin -->", markdown(), "<!-- limits: end -->")
