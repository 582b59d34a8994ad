"""The limits that users can meet, and those that several modules must agree on.

No queue, list, message or buffer grows without a bound [I9]. A bound or a tuning constant that only
one module needs is at the top of that module. A name ends with its unit and `_MAX` or `_MIN`; a
name without a unit counts things. Each number has a reason beside it: a limit of Cloudflare KV, a
measurement, or the word *guess*.
"""

from typing import Final

# --- What callers may store. Cloudflare KV has the same limits, except where a line says otherwise.

KEY_BYTES_MAX: Final = 512
METADATA_BYTES_MAX: Final = 1024
# The header lines of a value, which Cloudflare does not store. Guess: three times the usual ones.
VALUE_HEADERS_BYTES_MAX: Final = 512
ROW_METADATA_BYTES_MAX: Final = METADATA_BYTES_MAX + 1 + VALUE_HEADERS_BYTES_MAX
VALUE_BYTES_MAX: Final = 26_214_400  # 25 MiB; a value of exactly this size is accepted
CLOUDFLARE_TTL_SECONDS_MIN: Final = 60
TTL_SECONDS_MIN: Final = 1  # in the native API; a row has its expiry in whole seconds
# unix seconds; the greatest integer that all JSON parsers read exactly
EXPIRES_AT_MAX: Final = 2**53 - 1
# Seconds from now. This is half of EXPIRES_AT_MAX, so that the current time and EXPIRES_IN_MAX
# together stay below it.
EXPIRES_IN_MAX: Final = EXPIRES_AT_MAX // 2
CACHE_TTL_SECONDS_MIN: Final = 30
NAMESPACE_TITLE_CHARS_MAX: Final = 512
NAMESPACES_PER_ACCOUNT_DEFAULT: Final = 1_000  # as at Cloudflare
NAMESPACES_PER_ACCOUNT_MAX: Final = 20_000  # of a quota: one for each of EDGES_MAX sites
LISTED_NAMESPACES_MAX: Final = 1_000  # in one page of their list, and in a status
# A deleted namespace is hidden for this long. Guess: a mistake is noticed within a week.
KEEP_DELETED_S: Final = 7 * 86_400
KEEP_DELETED_S_MAX: Final = 365 * 86_400  # guess: longer than any useful setting
ACCOUNTS_MAX: Final = 1_000  # guess: one response lists all accounts
ACCOUNT_NAME_CHARS_MAX: Final = 128  # guess
TOKENS_MAX: Final = 10_000  # guess
TOKENS_RESERVED: Final = 1_000  # the last ones, for the admins of the cluster; guess
TOKENS_PER_ACCOUNT_DEFAULT: Final = 500  # guess: 18 such accounts fit into the cluster
QUOTA_MAX: Final = 2**53 - 1  # of bytes or keys; all JSON parsers read it exactly
# The tombstones of an account may take as many bytes as its quota, but at least this many. Guess:
# 50 000 deletes of short keys between two Purges.
QUOTA_DELETED_BYTES_MIN: Final = 4 * 1024 * 1024
# The same for a namespace. It is lower, so that one namespace cannot use up the account's limit.
NAMESPACE_DELETED_BYTES_MIN: Final = 256 * 1024
TOKEN_NAMESPACES_MAX: Final = NAMESPACES_PER_ACCOUNT_DEFAULT  # their ids take 27 kB in each list
LISTED_TOKENS_MAX: Final = 1_000  # in one page of their list
LISTED_TOKENS_BYTES_MAX: Final = 512 * 1024  # a page ends when their rows have this size; guess
TOKEN_NAME_CHARS_MAX: Final = 128  # guess
# A token expires before this unix second. Up to here, clients that parse JSON numbers as
# floating-point numbers read the exact value.
TOKEN_EXPIRES_AT_MAX: Final = 1 << 40

# --- Lists and bulk requests

LIST_KEYS_MAX: Final = 1_000  # keys on one page
# Rows that are read for one page, including those that it does not list, such as tombstones. Each
# takes 1.4 µs (measured), so a page takes 7 ms at most.
LIST_ROWS_SCANNED_MAX: Final = 5_000
# `?deleted` looks for the last value of a key past at most this many consecutive deletes. Guess.
DELETES_SEARCHED_MAX: Final = 16
# `?changes` merges the versions of up to so many keys, deleted ones too. Beyond, it reads the log.
# A later page looks into the history of each key, which takes up to 40 µs (measured).
CHANGES_MERGED_KEYS_MAX: Final = 1_000
# A page with values, or a GET of many keys, takes no more rows once it has this many bytes. Guess:
# as much as the metadata of a full page.
LIST_VALUES_BYTES_MAX: Final = 1024 * 1024
BULK_GET_KEYS_MAX: Final = 100
# 100 of the longest keys, with each byte escaped, take 300 KiB.
BULK_GET_BODY_BYTES_MAX: Final = 512 * 1024
# Levels of arrays and objects in a value that a bulk get returns as JSON. Each takes one byte while
# the value is checked. Guess: far more than clients can parse.
BULK_GET_JSON_LEVELS_MAX: Final = 100_000
BULK_ITEMS_MAX: Final = 10_000  # keys in one bulk write or bulk delete of the REST API
BULK_BODY_BYTES_MAX: Final = 100 * 1024 * 1024
# all bulk bodies that the api process holds; guess
BULK_BYTES_HELD_MAX: Final = 2 * BULK_BODY_BYTES_MAX
# A batch of the native API. A gateway checks a full one in about the time of a page of a list.
BATCH_OPERATIONS_MAX: Final = 1_000
BATCH_BODY_BYTES_MAX: Final = 512 * 1024
# The open batches of one gateway. They leave half of LOCAL_QUEUE_BYTES_MAX to other writes.
BATCH_BYTES_OPEN_MAX: Final = 4 * 1024 * 1024

# --- Atomic writes, and the history of keys

# With both limits, an atomic write fits into one log entry. So every node applies it in one step.
ATOMIC_OPERATIONS_MAX: Final = 256
ATOMIC_ROWS_MAX: Final = ATOMIC_OPERATIONS_MAX + 1  # the first may be an idempotency record
ATOMIC_BYTES_MAX: Final = 192 * 1024  # its keys, values and metadata together
COUNTER_MAX: Final = 2**53 - 1  # the minimum is its negative; JSON parsers read both exactly
# The default of `history_bytes_max`. Guess: 200 000 versions with values of 200 bytes.
HISTORY_BYTES_DEFAULT: Final = 64 * 1024 * 1024
# What a replaced or deleted key takes in the history at most, besides its name, value and metadata:
# the head of its row, and the tombstone and the name that a Purge adds.
HISTORY_KEY_BYTES: Final = 400
ATOMIC_BODY_BYTES_MAX: Final = 2 * 1024 * 1024  # its JSON, in which a byte may take six
HISTORY_PAGE_DEFAULT: Final = 100  # versions on one page, up to LIST_KEYS_MAX

# --- Watches, and reads that wait for a change

# A watch looks this often for a new commit of the store. Guess: people notice no such delay.
WATCH_POLL_SECONDS: Final = 0.01
# A watch waits this long while no namespace has its title, as during a swap. It gets no heartbeat
# meanwhile, and clients leave a node that is silent for 25 s.
WATCH_TITLE_WAIT_SECONDS: Final = 10.0
# A node that gets an older write is catching up. Guess: well above an election or a short pause.
CATCH_UP_AGE_MS: Final = 10_000
WATCH_HEARTBEAT_SECONDS: Final = 10.0  # guess: well below the timeouts of usual proxies
KEY_WAIT_SECONDS_MAX: Final = 300  # the greatest value of the header KV-Wait; guess
URL_TOKEN_BODY_BYTES_MAX: Final = 8  # an empty list or `null`, and white space
URL_TOKEN_SECONDS_MIN: Final = 10  # guess: the clocks of two nodes may differ
URL_TOKEN_SECONDS_DEFAULT: Final = 600
URL_TOKEN_SECONDS_MAX: Final = 3_600  # guess: URLs end up in logs

# --- Feature flags

FLAG_BYTES_MAX: Final = 32 * 1024  # so a flag is in its row, also at an edge that caches
FLAG_LEVELS_MAX: Final = 48  # of a flag or a context. An operation takes two; guess
FLAG_CONTEXT_BYTES_MAX: Final = 8 * 1024  # guess: a user with a hundred attributes
FLAG_TRIAL_BYTES_MAX: Final = FLAG_BYTES_MAX + FLAG_CONTEXT_BYTES_MAX + 1024  # and white space
# One evaluation. A step takes up to about 1 µs and 100 bytes (`scripts/fuzz flags`).
FLAG_STEPS_MAX: Final = 20_000
# An evaluation of all flags: its rows with tombstones, their bytes, and its CPU time. Guesses.
FLAGS_MAX: Final = 5_000
FLAGS_BYTES_MAX: Final = 1024 * 1024
FLAGS_SECONDS_MAX: Final = 1.0
# The leader checks so many bytes of flags in one group, as `checked_bytes` counts them. A full
# write of usual flags fits. A small write always passes, so no client can keep others from changing
# a flag.
GROUP_FLAG_BYTES_MAX: Final = 512 * 1024
SMALL_FLAG_WRITE_BYTES: Final = 1024

# --- The audit log

# Lines about refused attempts of one process, whatever their status. Guess: more do not help an
# operator, and a client without a token must not be able to fill the disk.
AUDIT_REFUSALS_PER_MINUTE_MAX: Final = 60
# A process, a disk or a log is stuck after this time without progress. Guess: a write that had
# waited for it has failed by then.
STUCK_MS: Final = 5_000
# The history of a key looks for its authors in this much of the file: the last 200 000 lines.
AUDIT_SEARCH_BYTES_MAX: Final = 64 * 1024 * 1024
AUDIT_SEARCHES_MAX: Final = 8  # that wait in one process; a file takes up to 0.2 s (measured)
AUTHORS_PAGE_MAX: Final = 100  # versions in one question to the members; they must fit its name

# --- Limits of tokens

TOKEN_IN_USE_DAYS: Final = 35  # a token is in use for so long: a monthly job still counts
TOKEN_EXPIRY_WARNING_DAYS: Final = 7  # as in the alert Kvp2pTokenExpires
TOKEN_ADDRESSES_MAX: Final = 100  # address ranges of a token; guess
TOKEN_PREFIXES_MAX: Final = 16  # key prefixes of a token; guess
# Different ones; guess. Each write looks at all pairs of a namespace and a prefix.
TOKEN_WRITE_PREFIXES_MAX: Final = 64
TOKEN_ANCESTORS_MAX: Final = 32  # the parent of a token, its parent, and so on; guess
# The greatest limits that a token can have. They are far above what a node can do.
TOKEN_REQUESTS_PER_SECOND_MAX: Final = 1_000_000
TOKEN_BYTES_PER_SECOND_MAX: Final = 1 << 40

# --- Signing in by OpenID Connect

TRUST_RULES_MAX: Final = 1_000  # guess: one for each repository
TRUST_CLAIMS_MAX: Final = 16  # of one rule; guess
TRUST_TEXT_CHARS_MAX: Final = 512  # an issuer, an audience, a claim or a client's id; guess
SIGN_IN_SECONDS_MIN: Final = 10  # guess: the clocks of two nodes may differ
SIGN_IN_SECONDS_DEFAULT: Final = 3_600
SIGN_IN_SECONDS_MAX: Final = 86_400  # guess
# Live tokens. The pods of a service account are one subject, and each has two while it renews.
SUBJECT_TOKENS_DEFAULT: Final = 4_000
RULE_TOKENS_MAX: Final = 10_000  # guess
SIGNED_IN_TOKENS_MAX: Final = 2 * RULE_TOKENS_MAX  # so one rule cannot use up all
SUBJECT_CHARS_MAX: Final = 255  # of the claim `sub`, by OpenID Connect Core 1.0, section 2
JWT_BYTES_MAX: Final = 32 * 1024  # guess: an ID token may list hundreds of groups
JWT_LEEWAY_SECONDS: Final = 60
ISSUER_KEYS_SECONDS_MAX: Final = 3_600  # a member does not use older keys from discovery

# --- HTTP requests. The parser httptools would accept more than this.

HTTP_URL_BYTES_MAX: Final = 8 * 1024
HTTP_HEADER_BYTES_MAX: Final = 16 * 1024  # all headers of a request
HTTP_HEADERS_MAX: Final = 100
HTTP_CHUNK_EXTENSION_BYTES_MAX: Final = 64

# --- HTTP connections of one gateway

HTTP_CONNECTIONS_MAX: Final = 4_096  # the gateway raises its limit of file descriptors to match
# A connection over the limit is refused after its request, because the response depends on that.
# These limit how many such connections wait, and for how long. Guesses.
HTTP_REFUSED_WAITING_MAX: Final = 256
HTTP_REFUSED_WAIT_SECONDS: Final = 1.0
HTTP_HEAD_TIMEOUT_SECONDS: Final = 10.0  # for the whole head of a request
HTTP_BODY_TIMEOUT_SECONDS: Final = 30.0  # since the last byte of an unfinished body
HTTP_IDLE_TIMEOUT_SECONDS: Final = 75.0  # between two requests
HTTP_RECEIVE_BYTES: Final = 64 * 1024  # bytes of one read: several hundred small requests; guess
# Key writes of one connection that may be in progress at the same time. Guess: with fewer, a single
# client would profit less from group commits.
HTTP_PIPELINED_WRITES_MAX: Final = 64
# The gateway stops reading from a connection that has reached one of the next three limits.
HTTP_PENDING_REQUESTS_MAX: Final = 2 * HTTP_PIPELINED_WRITES_MAX  # unanswered requests
HTTP_PENDING_BODY_BYTES_MAX: Final = 1024 * 1024  # bodies of those requests; guess
HTTP_RESPONSE_BUFFER_BYTES_MAX: Final = 1024 * 1024  # responses that the client has not read
# The gateway repeats this for so long while clients keep sending. Then other tasks run. Switching
# tasks takes about 30 µs, which is little compared with this time.
HTTP_READING_SECONDS: Final = 0.001
# Lists may take half of a gateway's time. When they exceed that share by this much, further lists
# wait until other requests have run. Guess.
HTTP_LISTS_AHEAD_SECONDS_MAX: Final = 0.005
# A request is slow if the gateway works on it for this long without a pause, which is the time of
# about ten usual ones. The slow requests of a token may take HTTP_SLOW_STEP_SECONDS in one step.
# Guesses.
HTTP_SLOW_REQUEST_SECONDS: Final = 0.0002
HTTP_SLOW_STEP_SECONDS: Final = 0.002
# Busy connections get time slices. One round, in which each has a slice, lasts this long. Guess:
# with 50 busy connections, a single request on an idle connection waits about 15 ms.
HTTP_ROUND_SECONDS: Final = 0.01
# Requests that wait for the api process: for administration, and for the REST API. Guess.
HTTP_FORWARDED_MAX: Final = 256
HTTP_FORWARDED_PER_TOKEN_MAX: Final = 64
ACCESS_CACHED_MAX: Final = 16_384  # cached permissions, one for each token and namespace; guess

# --- HTTP bodies and large values in one gateway

HTTP_BODY_BYTES_HELD_MAX: Final = 64 * 1024 * 1024  # bodies of all connections; guess
# If an upload has waited this long for that memory, it gets status 429. Guess.
HTTP_BUFFER_WAIT_SECONDS: Final = 10.0
# Total size of the large writes that the gateways of one node may have in progress at a time.
# Guess: this is room for four of the largest values. At 3.5 MB/s, all four are written within the
# 30 s that each may take.
HTTP_LARGE_WRITE_BYTES_MAX: Final = 4 * VALUE_BYTES_MAX
# A large write that would exceed HTTP_LARGE_WRITE_BYTES_MAX must wait. After this time it gets
# status 429. Guess: few clients wait longer. At 22 MB/s, 50 of the largest values are written in
# this time.
HTTP_LARGE_WRITE_WAIT_SECONDS: Final = 60.0
# Large responses to bulk gets and lists that a gateway sends at the same time, and the time for
# each. A bulk get holds a read transaction of the store open. Guesses.
HTTP_STREAMS_MAX: Final = 128
HTTP_STREAM_SECONDS_MAX: Final = 60.0  # enough for 25 MiB at 3.5 Mbit/s
# A download is ended when it is HTTP_BODY_TIMEOUT_SECONDS behind this rate. This is 32 kbit/s, the
# thinnest line that the benchmarks have.
HTTP_DOWNLOAD_BYTES_PER_SECOND_MIN: Final = 4_000

# --- The api process

API_BACKLOG_MAX: Final = 4_096  # connections that wait in the kernel: those of eight gateways
API_BODY_BYTES_MAX: Final = 64 * 1024  # bodies other than values and bulk requests; guess

# --- Clocks, terms and incarnations. A node must always be able to exceed what it has seen [I2].

TERM_MAX: Final = 2**32 - 1  # a version has 4 bytes for its term
WALL_MS_MAX: Final = (2**63 - 1) // 1_000_000  # Linux counts nanoseconds in 63 bits: the year 2262
STAMP_MAX: Final = WALL_MS_MAX << 16  # a stamp is milliseconds and 16 bits of counter
# A leader issues greater stamps than those that it receives, but it ignores received stamps above
# this limit. So at least 2^40 stamps remain for its own writes, more than it ever uses.
STAMP_OBSERVED_MAX: Final = STAMP_MAX - (1 << 40)
# A node ignores readings of the leader's clock above this limit. So its estimate cannot reach
# WALL_MS_MAX within the next two years.
LEADER_CLOCK_MS_MAX: Final = WALL_MS_MAX - 2 * 366 * 86_400_000
# The default of `leader_skew_ms_max`. Guess: a time server keeps clocks much closer together.
LEADER_SKEW_MS_MAX: Final = 10_000
# A leader without peers ignores a jump of its wall clock for this time. Guess: long enough to undo
# a wrong `date`, short enough for a machine that gets the right time only after its start.
CLOCK_JUMP_WAIT_MS: Final = 600_000
# An idle node stores the time this often. After a restart, its lag may be too great by this much.
# Guess.
STORE_CURRENT_MS: Final = 60_000
INCARNATION_MAX: Final = 2**63 - 1
# Tests may shift a node's wall clock by up to a year and a day in both directions. There is a limit
# because stamps cannot express times before 1970.
CLOCK_OFFSET_MS_MAX: Final = 366 * 86_400_000

# --- Messages between nodes

MESH_MESSAGE_BYTES_MAX: Final = 256 * 1024  # one websocket message; larger ones would delay pings
ENTRY_BYTES_MAX: Final = 224 * 1024  # rows in one log entry or snapshot part, before encoding
ENTRY_POSITIONS_MAX: Final = 4_096
HANDSHAKE_BYTES_MAX: Final = 512  # one message of a handshake; a hello has 88 bytes
# Each member holds all data and may have a link to each other one. Further nodes are edges. Guess.
MEMBERS_MAX: Final = 32
# A node that was away may hear of new members before it hears that the old ones were removed.
ROSTER_ROWS_MAX: Final = 2 * MEMBERS_MAX
MEMBER_NAME_CHARS_MAX: Final = 128  # guess
HOST_CHARS_MAX: Final = 254  # the longest name in DNS (RFC 1035), with a final dot
URL_CHARS_MAX: Final = 512  # guess: scheme, host name of 253 characters, port

# --- Links between nodes

# The links of a member: one to each other member, and one to a removed member that is leaving.
PEERS_MAX: Final = MEMBERS_MAX
# Transit members between a member and the leader. Each can cut a deadline by up to 0.6 s. Guess.
TRANSIT_HOPS_MAX: Final = 6
# Connections to the mesh port that have not finished their handshake. The same number of further
# places is reserved for members. Guess.
UNAUTHENTICATED_LINKS_MAX: Final = 64
# All names of a certificate authority. It must fit into one row together with its predecessor.
AUTHORITY_NAMES_CHARS_MAX: Final = 1_024
AUTHORITY_NAMES_MAX: Final = 64
# Unsent bytes of a link in the kernel. A control message has to wait for them.
NOT_SENT_BYTES_MAX: Final = 16 * 1024

# --- Questions to a member, such as for its status

QUESTION_MS_MAX: Final = 4_000  # a member behind a full line of 32 kbit/s needs about 3 s
# The questions that a node remembers, each for QUESTION_MS_MAX. Guess: in the largest cluster, 8
# calls of `status` in a second.
QUESTIONS_MAX: Final = 1_024
WAITS_MAX: Final = 64  # requests of `kvp2p wait` at one member; guess
DOCUMENT_NAME_CHARS_MAX: Final = 80 * (WAITS_MAX + 2)  # a word, and what each wait is for
DOCUMENT_BYTES_MAX: Final = 128 * 1024  # compressed: a status with about 2 000 namespaces

# --- Voters: the members that elect the leader and acknowledge its writes

VOTERS_DEFAULT: Final = 3  # writes go on when one of them is lost
VOTERS_MAX: Final = 9  # each write waits for a majority of them; guess
# A voter that is gone for this long is replaced by another member. Guess: longer than a reboot,
# shorter than a night.
REPLACE_VOTER_S: Final = 3_600
REPLACE_VOTER_S_MAX: Final = 365 * 86_400  # guess: a year is longer than any useful setting
REMOVED_MEMBERS_MAX: Final = 4_096  # removed members that a member knows; guess
ADMISSIONS_MAX: Final = MEMBERS_MAX + REMOVED_MEMBERS_MAX  # a removed member keeps its row
# Writes wait for a new leader, unless there has been none for this long. Then they are refused at
# once. An election takes 2 to 6 s.
LEADERLESS_MS_MAX: Final = 10_000

# --- Anti-entropy: pulls and snapshots

PULL_BYTES_MAX: Final = 2 * 1024 * 1024
# Unanswered requests of one peer. It may ask for eight chunks at once.
STORE_REQUESTS_PER_PEER_MAX: Final = 9
# Total size of the received rows that are not durable yet. When it is reached, the node drops
# further entries, and pulls them later.
PERSIST_BYTES_IN_FLIGHT_MAX: Final = 16 * 1024 * 1024
# Parts of a snapshot that a peer sends for one request. They take 2 MiB of this node's memory.
# Guess: the time between two requests is then a small part of the snapshot.
SNAPSHOT_PARTS_MAX: Final = 8
# Local rows that one transaction compares with a part of a snapshot; guess.
SNAPSHOT_ROWS_COMPARED_MAX: Final = 4_096
# A run ends at one of these limits. Each run costs a hash, and each run that differs costs all its
# rows. For ten differing rows among 10^6 of 200 bytes, both costs are of the same order.
RUN_ROWS_MAX: Final = 128
RUN_BYTES_MAX: Final = 64 * 1024
RUN_DIGEST_BYTES: Final = 16
# Runs in one request, which one transaction hashes. With the longest keys they take 18 KiB. Guess.
RUNS_MAX: Final = 32

# --- Repair

# One transaction of a recount reads this many rows, or rows and chunks of this size. Writes wait
# meanwhile. Guess.
RECOUNT_ROWS_MAX: Final = 2_048
RECOUNT_BYTES_MAX: Final = 2 * 1024 * 1024
# Each read checks all lost ranges. A disk with more of them must be replaced. Guess.
LOST_RANGES_MAX: Final = 1_024
DAMAGED_CHUNKS_MAX: Final = 1_024  # that one recount lists; guess

# --- Epochs

EPOCH_FORKS_MAX: Final = 16  # forks that an epoch remembers; each digest has them. Guess.

# --- The tail: entries that are not known to be committed

# A leader with a tail of this size waits for acks before it adds more. With one more group, the
# tail fits into DATA_QUEUE_BYTES_MAX, so a link can take all of it at once.
TAIL_BYTES_MAX: Final = 2 * 1024 * 1024
TAIL_ENTRIES_MAX: Final = 256  # guess: a group each millisecond, with a round trip of 250 ms

# --- Writes

OPS_PER_WRITE_MAX: Final = 10_000  # the bulk limit of Cloudflare
WRITE_BYTES_MAX: Final = ENTRY_BYTES_MAX  # a write is one log entry, and fits into one message
WRITE_DEADLINE_MS: Final = 5_000
WRITE_LARGE_MS_PER_MIB: Final = 1_000  # added to the deadline: the leader must pull the chunks
# The longest deadline of a write. If a request asks for a longer one, the node shortens it to this.
# Guess: 12 times the default.
WRITE_TIMEOUT_MS_MAX: Final = 60_000
WRITE_QUEUE_MAX: Final = 16_384  # writes that wait at the leader
FORWARDS_IN_FLIGHT_MAX: Final = 16_384  # writes of one node that wait for their outcome
GROUP_OPS_MAX: Final = 4_096  # operations that the leader judges together
# A node holds the reply to a write until the write is visible there. Its settings `hold_ms` and
# `hold_ms_per_mib` limit the time. In any case, it replies at most this long after the write's
# deadline, because the process that waits for the reply gives up soon after that.
HELD_REPLY_MS: Final = 1_000
CODE_CHARS_MAX: Final = 64  # the longest error code has 21 characters
EXPLANATION_CHARS_MAX: Final = 1_024  # guess: one to three sentences

# --- Garbage collection, in one transaction each

LOG_TRIM_MAX: Final = 4_096  # positions that one trim removes; guess
NAMESPACE_SWEEP_ROWS_MAX: Final = 512  # rows that one step of a sweep removes
CHUNKS_SWEPT_MAX: Final = 2_048  # chunks that those rows may list: 10 µs each, measured

# --- The unix socket between a node and the gateways and api of its machine

# The node reports its lag to its other processes when the lag is at least this much. That is no
# longer than an edge waits for a heartbeat, so the lag of a member soon shows at its edges.
LAG_REPORT_MS_MIN: Final = 2_000
# Gateways ignore a shorter lag. They compare it with the `cacheTtl` of reads, which is at least
# three times as long (CACHE_TTL_SECONDS_MIN).
LAG_SHOWN_MS_MIN: Final = 10_000

# --- Large values: their size and chunks

# A longer value is split into chunks, and its row lists them.
INLINE_VALUE_BYTES_MAX: Final = 32 * 1024
# The longest value that a row or an operation may hold. Only atomic writes, which have no chunks,
# go beyond INLINE_VALUE_BYTES_MAX.
ROW_VALUE_BYTES_MAX: Final = 192 * 1024
CHUNK_BYTES: Final = 256 * 1024  # the size of each chunk of a value except the last
CHUNKS_PER_VALUE_MAX: Final = VALUE_BYTES_MAX // CHUNK_BYTES  # 100; the row has 3 200 bytes of ids
# The chunks of all values in one write. A bulk write of Cloudflare has up to 100 MB.
CHUNKS_PER_WRITE_MAX: Final = 4 * CHUNKS_PER_VALUE_MAX

# --- Large values: uploads

UPLOADS_MAX: Final = 512  # uploads in progress at one node, with up to 51 200 chunk ids; guess
# Uploaded chunks that are queued for fsync at the node: 128 of the largest. If the gateways send
# more, the node rejects some of them as `overloaded`. Guess.
UPLOAD_BYTES_WAITING_MAX: Final = 32 * 1024 * 1024
LARGE_WRITES_MAX: Final = 256  # writes that wait at the leader for their chunks; guess

# --- Large values: pulling chunks from peers

# chunk data in one message, for which a control message may have to wait; guess
CHUNK_PART_BYTES: Final = 64 * 1024
MISSING_CHUNKS_MAX: Final = 64  # missing chunks that the store reports at a time
# The store reports the missing chunks of the first pending rows, up to this many chunks together.
# Of each further row it reports only one chunk. Guess.
MISSING_CHUNKS_FIRST_MAX: Final = 32
# Versions of pending rows that are listed each time chunks arrive: 2.5 µs each, measured.
PENDING_VERSIONS_MAX: Final = 256

# --- The LMDB file

STORE_READERS_MAX: Final = 512  # reader slots: enough for dozens of processes that use several each
# Reader slots for bulk gets and for downloads, of all gateways. The rest is for short reads.
STORE_STREAMS_MAX: Final = 320
STORE_DOWNLOAD_READERS_MAX: Final = 64  # all downloads that begin at the same commit share one
# The reserve: disk space that only some batches may use. They free space, or store a node's own
# state, such as which node leads. Guess: a few groups of writes.
STORE_RESERVE_BYTES: Final = 32 * 1024 * 1024
SCRUB_DAMAGE_MAX: Final = 1_000  # damaged places that a scrub reports; it counts the others

# --- The archive

# The default of `backlog_bytes_max`. Guess: three days at 10 writes of 200 bytes a second.
BACKLOG_BYTES_DEFAULT: Final = 1024 * 1024 * 1024
BACKLOG_BYTES_MIN: Final = 4 * 1024 * 1024  # it may take this much of the reserve, too; guess
# An object ends after this size, before compression. Guess: a PUT of it takes a second or less.
ARCHIVE_OBJECT_BYTES: Final = 4 * 1024 * 1024
ARCHIVE_PROBLEM_CHARS_MAX: Final = 512
ARCHIVE_RETENTION_SECONDS_DEFAULT: Final = 30 * 86_400
ARCHIVE_RETENTION_SECONDS_MIN: Final = 60  # the same as the shortest time to keep of the bucket
ARCHIVE_RETENTION_SECONDS_MAX: Final = 3_660 * 86_400

# --- Values in a bucket

# A namespace stores longer values as objects. Guess: a row of 16 KiB costs as much disk on each
# member as a hundred keys.
BUCKET_THRESHOLD_BYTES_DEFAULT: Final = 16 * 1024
BUCKET_THRESHOLD_BYTES_MIN: Final = 1024  # the row of an object has about 150 bytes itself
BUCKET_THRESHOLD_BYTES_MAX: Final = INLINE_VALUE_BYTES_MAX
BUCKET_KEEP_SECONDS_DEFAULT: Final = ARCHIVE_RETENTION_SECONDS_DEFAULT
BUCKET_KEEP_SECONDS_MIN: Final = 60  # as long as a response may take
BUCKET_KEEP_SECONDS_MAX: Final = ARCHIVE_RETENTION_SECONDS_MAX
BUCKET_UPLOADS_MAX: Final = 32  # requests of one member at a time, each in a thread; guess
BUCKET_WRITES_MAX: Final = 1_024  # writes that wait for their uploads; guess

# --- The cache of values

CACHE_BYTES_DEFAULT: Final = 1024 * 1024 * 1024  # the default of `cache_bytes_max`; guess
CACHE_VALUES_MAX: Final = 1_000_000  # each takes about 400 bytes of memory
CACHE_MEMORY_BYTES_MAX: Final = 128 * 1024 * 1024  # values that pass without a file; guess
# Fetches at a time. A member has a thread for each. One namespace may have half of them. Guess.
CACHE_FETCHES_MAX: Final = 64
CACHE_READ_ATTEMPTS_MAX: Final = 3  # rows that one read tries, if each is replaced meanwhile
CACHE_WAIT_SECONDS: Final = 10.0  # a reader waits this long for each chunk; guess
# A reader waits this long for a whole value, or for the first chunk of a download. The fetch goes
# on. Guess.
CACHE_READ_SECONDS_MAX: Final = 50.0
# Bulk gets that need the cache, in one process. None keeps a transaction open. Guess.
HTTP_MISS_STREAMS_MAX: Final = 512
# Values that the bulk gets of one process have read from the cache. A token may have one half.
HTTP_BULK_CACHED_BYTES_MAX: Final = 4 * VALUE_BYTES_MAX

# --- Edges. `core/edges/` has the timeouts of the protocol.

EDGES_MAX: Final = 20_000  # twice the number that `scripts/simulate --edges` runs
SITES_MAX: Final = EDGES_MAX  # each edge may be a site of its own
SITES_PER_WRITE_MAX: Final = ATOMIC_OPERATIONS_MAX // 2  # a change also writes a revocation
EDGE_NAME_CHARS_MAX: Final = 63  # of an edge or a site; as long as a label in DNS
EDGE_PATTERNS_MAX: Final = 32  # the patterns of one site; each can match many namespaces. Guess.
EDGE_CERTIFICATE_MS: Final = 7 * 86_400_000  # a revocation is kept for as long. Guess.
EDGE_FORGET_SECONDS_MIN: Final = 60  # the silence after which an edge may be forgotten; guess
EDGE_JOIN_TOKEN_USES_MAX: Final = 1_000_000  # an autoscaling group uses one for each start; guess
EDGE_JOIN_TOKEN_SECONDS_MAX: Final = 366 * 86_400  # guess
MEMBER_JOIN_TOKEN_SECONDS_MAX: Final = 86_400  # such a token yields the cluster's key; guess
# An edge that has missed more changes of the signing key must join again. Each takes 150 bytes.
SIGNING_KEYS_MAX: Final = 128
DELTA_BYTES: Final = 64 * 1024  # a delta ends after this size: 2 s on a link of 256 kbit/s
DELTA_POSITIONS_MAX: Final = 8_192  # positions of the log that one delta covers; guess
EDGE_MESSAGE_BYTES_MAX: Final = 320 * 1024
EDGE_QUEUE_BYTES_MAX: Final = 2 * 1024 * 1024  # unsent messages of a link; guess
# An edge waits for at most so many slices on a link. They stay below EDGE_PUSH_BYTES_MAX, so they
# cause no dropped delta. Their number is a guess.
EDGE_SLICE_BYTES_MAX: Final = 3 * CHUNK_BYTES
EDGE_SLICES_MAX: Final = 32
# The parts that answer one request end after this size, and at this number. They stay below
# EDGE_PUSH_BYTES_MAX. Both are guesses.
EDGE_ANSWER_BYTES_MAX: Final = 512 * 1024
EDGE_ANSWER_PARTS_MAX: Final = 8
EDGE_NEIGHBOURS_MAX: Final = 32  # that a member names; an edge remembers twice as many
EDGE_LINKS_MAX: Final = 16  # that an edge accepts, and again as many that are not authenticated yet
EDGE_HOPS_MAX: Final = 64  # the depth of a tree
WAIT_SECONDS_MAX: Final = 30  # of one request. Proxies often end a request after 60 s
WAIT_LISTED_MAX: Final = 1_000  # the missing nodes that a wait names; guess
EDGE_WRITES_MAX: Final = 1_024  # writes, chunks and waiting reads of one edge; guess
EDGE_WRITE_BYTES_PER_SECOND: Final = 3_000  # a write gets a second more for so many; 32 kbit/s
EDGE_WRITE_SECONDS_MAX: Final = (WRITE_TIMEOUT_MS_MAX - WRITE_DEADLINE_MS) // 1_000  # but no more
EDGE_UPLOAD_CHUNKS_MAX: Final = 4 * CHUNKS_PER_VALUE_MAX  # that one edge has at a member
EDGE_UPLOADS_MAX: Final = UPLOADS_MAX // 8  # large values that one edge is uploading to a member
PUBLISHER_UNPROVEN_MAX: Final = 512  # the links that are not authenticated yet; guess
# The first message of a link comes from a stranger. At a member it is a short proof. At an edge it
# may have the signing keys, or a certificate with the longest patterns.
PUBLISHER_FIRST_BYTES_MAX: Final = 4 * 1024
EDGE_FIRST_BYTES_MAX: Final = 96 * 1024
TUNNELS_MAX: Final = 128  # that one edge keeps open for others; each takes two sockets. Guess.
# Tunnels of one address that may still be in their handshake. The member sees only the relay's
# address, so the relay must keep places there for its other diallers.
NEW_TUNNELS_MAX: Final = UNAUTHENTICATED_LINKS_MAX // 2

# --- the outbox of an edge
OUTBOX_BYTES_DEFAULT: Final = 256 * 1024 * 1024  # a million writes of 150 bytes; guess
OUTBOX_SESSIONS_MAX: Final = 16  # that the cluster keeps of one edge; guess
OUTBOX_REFUSALS_MAX: Final = 16  # runs of refused writes that it keeps of one edge; guess
OUTBOX_ROW_BYTES_MAX: Final = 9 * 1024  # both. It fits into an entry beside an atomic write
OUTBOX_BATCH_WRITES_MAX: Final = 1_000  # guess
OUTBOX_BATCH_BYTES_MAX: Final = 128 * 1024  # unless the batch has only one write; guess
OUTBOX_UNSTORED_RECEIPTS_MAX: Final = 8_192  # on a full disk: four full outboxes of large batches
OUTBOX_APPLIED_RUNS_MAX: Final = 10_000  # runs of applied writes that an edge remembers; guess
OUTBOX_KEEP_S: Final = 7 * 86_400  # an edge keeps applied writes: longer than backups are apart
OUTBOX_REMOVED_S: Final = 30 * 86_400  # the outbox of a removed edge can be imported; guess

# --- idempotency keys
IDEMPOTENCY_KEY_BYTES_MAX: Final = 128  # a UUID with a prefix; guess
IDEMPOTENCY_DIRECT_S: Final = 600  # the record of a direct write: many times a client's retries
IDEMPOTENCY_QUEUED_S: Final = 30 * 86_400  # that of a queued write: a long outage; guess
IDEMPOTENCY_QUEUED_S_MAX: Final = 3_650 * 86_400  # guess: longer than any useful setting
IDEMPOTENCY_DIRECT_RECORDS: Final = 250_000  # the default share: 400 writes a second; guess
IDEMPOTENCY_QUEUED_RECORDS: Final = 2_000_000  # the same: twice a full outbox of small writes
