"""The messages on the links of edges, and the documents that members and edges sign.

Each is declared here with its fields and their limits. One websocket message is one *frame* in
MessagePack: an array of its tag and its fields. A frame is a message, a fragment of one, or the
confirmation of a fragment.

A later release may add fields and messages, and that must end no link. So fields after the known
ones are ignored, and a message with an unknown tag becomes an `UnknownMessage` [E12]. Any other
fault rejects the whole message: `decode_frame`, `decode_message` and `decode_signed` raise
RemoteProtocolError.

A signed document travels as bytes, so that a relay passes on exactly what was signed:
signature (64) ‖ edge protocol (1) ‖ content. The last two are its *body*. The content of a
certificate is JSON, and that of the others is MessagePack.
"""

import re
from collections.abc import Mapping
from functools import cache
from hashlib import blake2b
from typing import Annotated, ClassVar, Final, cast, get_args

import msgspec
from msgspec import Meta, field

from kvp2p.core.data.edges import (
    Address,
    EdgeName,
    Key32,
    KeyId,
    Signature,
    StreamId,
    Successions,
    Url,
)
from kvp2p.core.data.log_entry import Purge, RowKey
from kvp2p.core.data.operations import (
    Delete,
    FirstCommitsField,
    IdempotencyKey,
    Put,
    SessionField,
    WriteNumberField,
)
from kvp2p.core.data.outbox import OutboxReport, TokenIdField
from kvp2p.core.data.outbox_sessions import OutboxReceipt
from kvp2p.core.data.sites import NO_RIGHTS, Rights
from kvp2p.core.data.system_rows import decode_value
from kvp2p.core.data.unknown_fields import Record, document_of
from kvp2p.core.edges.packing import pack, unpack, unpacked_bytes
from kvp2p.core.edges.shown import Fetching, Shown
from kvp2p.core.edges.signatures import SIGNATURE_BYTES
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.formats import (
    UINT32_MAX,
    ArrayStruct,
    ChunkField,
    Count,
    EpochField,
    KeyField,
    NamespaceField,
    VersionField,
    between,
    exact_length,
    length,
)
from kvp2p.core.ids import ID_BYTES, SYSTEM_NAMESPACE, Version
from kvp2p.core.limits import (
    ATOMIC_OPERATIONS_MAX,
    CHUNK_BYTES,
    CODE_CHARS_MAX,
    EDGE_ANSWER_BYTES_MAX,
    EDGE_ANSWER_PARTS_MAX,
    EDGE_HOPS_MAX,
    EDGE_MESSAGE_BYTES_MAX,
    EDGE_NEIGHBOURS_MAX,
    EPOCH_FORKS_MAX,
    EXPLANATION_CHARS_MAX,
    LEADER_CLOCK_MS_MAX,
    OUTBOX_BATCH_WRITES_MAX,
    ROSTER_ROWS_MAX,
    RUN_DIGEST_BYTES,
    RUNS_MAX,
)
from kvp2p.version import EDGE_PROTOCOLS, __version__

OUTBOX_REASON_CHARS_MAX: Final = 240  # of why a write waits or has failed, in a report; guess
HOLDING_BYTES: Final = 8  # only members choose what is hashed, so collisions are accidents
NONCE_BYTES: Final = 16
KEYS_DIGEST_BYTES: Final = 4
PIECE_ID_BYTES: Final = 8  # a collision only makes a signature invalid
# The edge protocol that a signed document names: the first one whose readers understand it. Edges
# store such documents, so `decode_signed` reads those of all earlier protocols.
DOCUMENT_PROTOCOL: Final = 1
_CONTENT_AT: Final = SIGNATURE_BYTES + 1
_MESH_URL: Final = re.compile(r"wss://([\w.-]+|\[[\w.:%-]+\]):[0-9]{1,5}")


_Milliseconds = Annotated[int, between(0, LEADER_CLOCK_MS_MAX)]
_Hops = Annotated[int, between(0, EDGE_HOPS_MAX)]
_Holding = Annotated[bytes, exact_length(HOLDING_BYTES)]
_RowKey = tuple[NamespaceField, KeyField]
_Digest = Annotated[bytes, exact_length(RUN_DIGEST_BYTES)]
_Text = Annotated[str, Meta(max_length=EXPLANATION_CHARS_MAX, pattern=r"^[^\x00-\x1f\x7f-\x9f]*\Z")]
_Label = Annotated[str, Meta(max_length=128, pattern=r"^[^\x00-\x1f\x7f-\x9f]*\Z")]
_ReasonCode = Annotated[str, Meta(max_length=CODE_CHARS_MAX, pattern=r"^[a-z0-9_]*\Z")]
_ShortText = Annotated[
    str, Meta(max_length=OUTBOX_REASON_CHARS_MAX, pattern=r"^[^\x00-\x1f\x7f-\x9f]*\Z")
]
_Release = Annotated[str, Meta(max_length=32, pattern=r"^[0-9A-Za-z.+!-]*\Z")]
_ClusterVersion = Annotated[int, between(1, UINT32_MAX)]
_Protocol = Annotated[int, between(1, 255)]
_Protocols = tuple[_Protocol, _Protocol]  # the oldest and the newest
_QueuedWrite = Annotated[tuple[Put | Delete, ...], length(1, ATOMIC_OPERATIONS_MAX)]
_Token = Annotated[bytes, length(0, 4_096)]
# The longest report of this release has 7.3 KiB. Relays must also pass those of later ones.
_SignedReport = Annotated[bytes, length(0, 8_192)]


class _Growing(ArrayStruct, frozen=True, forbid_unknown_fields=False):
    """An array to which a later release may append fields. The arrays inside it cannot grow."""


class ReportCall(ArrayStruct, frozen=True):
    """Somebody waits: report as soon as `version` is shown. Each call has another `number`."""

    version: VersionField
    number: Count


class Delta(_Growing, frozen=True):
    """The committed writes of a stream in (after, upto]. One without writes is a heartbeat.

    holding   the hash of all that chooses the rows of the stream, such as its namespaces
    start     `after`, or None if it equals `upto`
    clock_ms  the cluster's clock when the delta was signed
    lag_ms    `upto` was the last position this long before `clock_ms`, or later
    writes    namespace, key, row, and the position if it is not the row's version. No row is newer
              than `upto`. A tombstone of a system row removes the rows that begin with its key
    purge     a Purge at the position `upto`
    digest    now and then: the `state_digest` of the stream's namespaces at `upto`
    call      while a client waits for one of these namespaces
    ahead     a committed position after `upto`, if the member knows one
    """

    epoch: EpochField
    holding: _Holding
    start: VersionField | None
    upto: VersionField
    clock_ms: _Milliseconds
    lag_ms: _Milliseconds
    writes: tuple[tuple[NamespaceField, KeyField, bytes, VersionField | None], ...] = ()
    purge: Purge | None = None
    digest: Count | None = None
    call: ReportCall | None = None
    ahead: VersionField | None = None

    @property
    def after(self) -> Version:
        """The position before the first write."""
        return self.upto if self.start is None else self.start


class Patch(ArrayStruct, frozen=True):
    """Where an edge finds the rows that a part leaves out: in some of its runs, and at some keys.

    asked   the `digest` of the request. Only for that one do the numbers of the runs hold
    runs    the runs of the request that have the right keys
    keys    those of the rows that are left out of the other runs
    """

    asked: _Digest
    runs: Annotated[tuple[Count, ...], length(0, RUNS_MAX)]
    keys: tuple[_RowKey, ...]


class RangeDelta(_Growing, frozen=True):
    """A part of a snapshot: the rows of a stream with keys in (after, upto], at a position.

    None is the start or the end of all keys. The range has `rows`, and the rows of the runs whose
    hashes are in `equal`. It has no others. At `clock_ms` or later, the member had all writes.

    With a `patch`, all rows that are left out count as one run. So the part is also true for an
    edge that ignores this field. `ahead` is the target of a member that is catching up.
    """

    epoch: EpochField
    holding: _Holding
    position: VersionField
    clock_ms: _Milliseconds
    after: _RowKey | None
    upto: _RowKey | None
    rows: tuple[tuple[NamespaceField, KeyField, bytes], ...]
    equal: Annotated[tuple[_Digest, ...], length(0, RUNS_MAX)] = ()
    patch: Patch | None = None
    ahead: VersionField | None = None


class EdgeCertificate(Record, frozen=True):
    """Says that an edge may get a stream. A revocation after `position` makes it void.

    It names the stream, because a right that an edge does not know may add namespaces to it. With
    a critical unknown field, the edge passes on no writes. It still reads and relays.
    """

    stand_ins: ClassVar[Mapping[str, object]] = {"rights": NO_RIGHTS}
    name: EdgeName = field(name="name")
    public_key: Key32 = field(name="public_key")
    site: EdgeName = field(name="site")
    stream: Annotated[StreamId, exact_length(ID_BYTES)] = field(name="stream")
    position: VersionField = field(name="position")
    issued_ms: _Milliseconds = field(name="issued_ms")
    rights: Rights = field(name="rights", default=NO_RIGHTS)


class OutboxReason(ArrayStruct, frozen=True):
    """Why a queued write waits, or has failed. An obstacle at the edge itself has no code."""

    code: _ReasonCode
    message: _ShortText

    @staticmethod
    def of(code: str, message: str) -> OutboxReason:
        """Return a reason that is valid in a report, whatever a member has answered."""
        printable = "".join(filter(str.isprintable, message[:OUTBOX_REASON_CHARS_MAX]))
        return OutboxReason(re.sub("[^a-z0-9_]", "", code)[:CODE_CHARS_MAX], printable)


class EdgeReport(_Growing, frozen=True):
    """What an edge says about itself. `instance` is random for each start of its process.

    `key` is the signing key that it trusts. `holding` and `digest` are those of its store, as in a
    `Delta`. `version` is its release, which supports up to `newest_cluster_version` and
    `edge_protocol`. The signature proves only who makes these claims [E9].
    """

    name: EdgeName
    instance: Annotated[bytes, exact_length(4)]
    clock_ms: _Milliseconds
    position: VersionField | None  # None: that of `shown`, which spares an idle line 4 B/s
    lag_ms: _Milliseconds
    upstream: _Label
    version: _Release
    problem: _Text
    key: KeyId
    shown: Shown = Shown()
    holding: Annotated[bytes, length(0, HOLDING_BYTES)] = b""
    digest: Count = 0
    fetching: Fetching = Fetching()
    newest_cluster_version: _ClusterVersion = 1
    edge_protocol: _Protocol = 1
    outbox: OutboxReport = OutboxReport()
    is_shut_down: bool = False  # its process ends on request
    obstacle: OutboxReason | None = None  # why the first queued write waits
    failure: OutboxReason | None = None  # of the last write that is rejected or unknown


SignedDocument = Delta | RangeDelta | EdgeCertificate | EdgeReport

BEYOND_FORK: Final = "the cluster has begun the epoch"  # the start of such an edge's `problem`
DISK_FULL: Final = "the disk is too full for new writes"  # likewise


# --- opening and closing a link


class UnknownMessage(_Growing, frozen=True, tag=0):
    """The decoder returns this for a message with an unknown tag."""


class Challenge(_Growing, frozen=True, tag=1):
    """The first message, from the end that has accepted the connection.

    `proof` is its signature of its TLS key and `protocols`. A member signs with the cluster's key,
    and sends `keys`. An edge signs with its own key, and sends its `certificate`.
    `withholds_keys` says that the cluster was restored, and has not adopted its edges. It only
    explains a proof that the edge cannot verify [E8].
    """

    protocols: _Protocols
    cluster: Annotated[bytes, exact_length(ID_BYTES)]
    name: _Label
    nonce: Annotated[bytes, exact_length(NONCE_BYTES)]
    proof: Signature
    keys: Successions = ()
    certificate: bytes = b""
    withholds_keys: bool = False


class EdgeProof(_Growing, frozen=True, tag=2):
    """The answer of the edge that has dialled. It signs that TLS key, the nonce and `protocols`."""

    protocols: _Protocols
    name: EdgeName
    proof: Signature
    url: Url
    certificate: bytes = b""  # only for a neighbour

    @property
    def valid_url(self) -> str:
        """Where the edge claims to listen, or "" unless `url` is just a host and a port."""
        return self.url if _MESH_URL.fullmatch(self.url) else ""


class Renew(_Growing, frozen=True, tag=3):
    """Ask a member for another Renewal."""


class Renewal(_Growing, frozen=True, tag=4):
    """A member's answer to an EdgeProof or a Renew. `mono_ns` is its monotonic clock.

    `rewind` is the version of an administrator's permission to go back to this epoch.
    `lacks_address` says that the cluster has not stored the URL of the edge yet. `no_resend` is the
    version of an administrator's order not to send the queued writes again that its epoch lacks.
    """

    certificate: bytes
    members: Annotated[tuple[Address, ...], length(0, ROSTER_ROWS_MAX)]
    neighbours: Annotated[tuple[Address, ...], length(0, EDGE_NEIGHBOURS_MAX)]
    epoch: EpochField
    forks: Annotated[tuple[VersionField, ...], length(0, EPOCH_FORKS_MAX)]
    rewind: VersionField | None
    clock_ms: _Milliseconds
    mono_ns: Count
    forget_after_s: Count = 0
    lacks_address: bool = False
    no_resend: VersionField | None = None


class Goodbye(_Growing, frozen=True, tag=5):
    """The last message of a link. `code` is one of those below, or "".

    With `is_drained`, a member says that it has answered each write that it took on this link.
    """

    code: _Label
    reason: _Text
    is_drained: bool = False


RENEW: Final = "renew"  # the receiver's certificate or signing key may be out of date
NOT_ADMITTED: Final = "not_admitted"  # from a member: the cluster has no such edge

# --- the tree


class Graft(_Growing, frozen=True, tag=6):
    """Send the deltas after a position, and then each new one. None: only the new ones.

    With `is_once`, a member sends one delta, and changes no subscription.
    """

    after: VersionField | None
    is_once: bool = False


class Prune(_Growing, frozen=True, tag=7):
    """Send no more deltas."""


class Push(_Growing, frozen=True, tag=8):
    """A signed Delta. A host may drop it if the link is congested: the receiver sees the gap."""

    signed: bytes


class More(_Growing, frozen=True, tag=9):
    """The answer to the Graft at `after` was cut off. The receiver grafts again when it can."""

    after: VersionField | None = None


class Lacks(_Growing, frozen=True, tag=10):
    """The sender has no deltas that continue from the position of a Graft."""


class Announce(_Growing, frozen=True, tag=11):
    """The position of the sender's last delta with writes, and its place in the tree.

    `root` is the edge that gets the sender's deltas from a member, `hops` links away. It is None
    while the sender gets no deltas. Nothing here is signed, so it is only a hint.
    """

    position: VersionField
    root: EdgeName | None
    hops: _Hops


class PassReport(_Growing, frozen=True, tag=12):
    """A signed EdgeReport on its way up the tree."""

    signed: _SignedReport
    hops: _Hops = 0


# --- snapshots and large values


def counted_part_bytes(signed: bytes) -> int:
    """Return what a part counts towards `wanted_bytes`. The minimum limits the number of parts."""
    return max(len(signed), EDGE_ANSWER_BYTES_MAX // EDGE_ANSWER_PARTS_MAX)


class KnownRows(ArrayStruct, frozen=True):
    """An edge probably has the rows up to a version. `keys` has a `keys_digest` for each run."""

    upto: VersionField
    keys: Annotated[bytes, length(0, RUNS_MAX * KEYS_DIGEST_BYTES)]

    def keys_of(self, run: int) -> bytes:
        """Return the hash of the keys of a run."""
        return self.keys[run * KEYS_DIGEST_BYTES : (run + 1) * KEYS_DIGEST_BYTES]


class PartRequest(_Growing, frozen=True, tag=13):
    """Ask for the RangeDelta after a key, at the position `least` or a later one.

    The next parts may follow it, until all together have `wanted_bytes`. With `is_fast`, the
    processors limit the copy more than the line does: parts may be larger, and less compressed.
    With `known`, the part may be a patch.
    """

    after: _RowKey | None
    least: VersionField
    runs: Annotated[tuple[tuple[_RowKey, _Digest], ...], length(0, RUNS_MAX)] = ()
    wanted_bytes: Count = 0
    is_fast: bool = False
    known: KnownRows | None = None

    def digest(self) -> bytes:
        """Return the hash of all that the sender says about its rows."""
        return blake2b(encode((self.runs, self.known)), digest_size=RUN_DIGEST_BYTES).digest()

    def is_same_as(self, other: PartRequest | None) -> bool:
        """Return whether two requests ask for the same part, at whatever pace."""
        own = (self.after, self.least, self.runs)
        return other is not None and own == (other.after, other.least, other.runs)

    def holds_after(self, upto: RowKey | None) -> bool:
        """Return whether the rows after a part can be asked for with the same runs.

        System rows cannot: they decide which other rows the edge has, and a delta outdates them.
        """
        if upto is None or upto[0] == SYSTEM_NAMESPACE:
            return False
        return not self.runs or upto < self.runs[0][0]

    def rest(self, signed: bytes, upto: RowKey | None, *, is_patch: bool) -> PartRequest | None:
        """Return what remains of this request after a part that ends at `upto`.

        Nothing follows a patch, because the edge must check it first.
        """
        left_bytes = min(self.wanted_bytes, EDGE_ANSWER_BYTES_MAX) - counted_part_bytes(signed)
        if left_bytes <= 0 or is_patch or not self.holds_after(upto):
            return None
        return PartRequest(upto, self.least, self.runs, left_bytes, self.is_fast, self.known)

    def answer(self, signed: bytes, *, has_next: bool = False) -> Part:
        """Return the message with the part for this request."""
        return Part(signed, self.after is None or self.after[0] == SYSTEM_NAMESPACE, has_next)


class Part(_Growing, frozen=True, tag=14):
    """A signed RangeDelta. It is empty if the sender cannot serve the request now.

    `has_system_rows` is set if its range begins among the system rows. It only chooses the lane.
    With `has_next`, the sender will also answer the `rest` of the request.
    """

    signed: bytes
    has_system_rows: bool = False
    has_next: bool = False


class SliceRequest(_Growing, frozen=True, tag=15):
    """Ask for a slice of a chunk. The row must list it: a chunk id alone gives no access.

    request    the answer repeats it. It is 0 if the store of the sender wants the chunk
    version    that of the row. None is the present one
    may_fetch  whether the receiver should fetch a value that it does not have
    is_first   whether the request counts as a read of the receiver's cache
    """

    row_key: _RowKey
    chunk: ChunkField
    offset: Count
    request: Count = 0
    version: VersionField | None = None
    may_fetch: bool = True
    is_first: bool = False


class Slice(_Growing, frozen=True, tag=16):
    """Bytes of a chunk of `total_bytes`. `data` is empty if the sender lacks the chunk.

    Without a `refusal`, it may have it soon. `replaced_at` is a position without the row.
    """

    chunk: ChunkField
    offset: Count
    total_bytes: Annotated[int, between(0, CHUNK_BYTES)]
    data: bytes
    request: Count = 0
    refusal: _Text = ""
    replaced_at: VersionField | None = None


# --- writes, only between an edge and a member


class WriteRequest(_Growing, frozen=True, tag=17):
    """A write with the text of its caller's token. Without operations, it is a linearizable read.

    `operations` is CBOR (`wire/operation_codec.py`). `deadline_ns` is on the member's clock.
    `critical` is for what a later release adds, if a member must not ignore it. This release
    refuses such a write, and one with an unknown `acknowledge`: either may restrict it [E12].
    """

    request: Count
    deadline_ns: Count
    operations: bytes
    acknowledge: Count  # an `Acknowledge`
    token: _Token
    critical: bytes = b""


class UploadChunk(_Growing, frozen=True, tag=18):
    """A chunk of a large value that a later WriteRequest will list."""

    request: Count
    upload: Count
    content: Annotated[bytes, length(1, CHUNK_BYTES)]


class UploadEnd(_Growing, frozen=True, tag=19):
    """The chunks of an upload are no longer needed."""

    upload: Count


class WriteResponse(_Growing, frozen=True, tag=20):
    """The outcome of a WriteRequest or an UploadChunk, in CBOR.

    With `is_write_only`, the edge holds no namespace of the write, so it will never show it.
    """

    request: Count
    outcome: bytes
    is_write_only: bool = False


class OutboxRequest(_Growing, frozen=True, tag=21):
    """The queued writes of a session from the number `first` on.

    Each write has the id of its caller's token, which is only a claim [E9]. `epoch` and `keys`
    are those of an `OutboxHeadV3`.
    `first_commits_ms` is that of an `OutboxHeadV4`, or empty. It counts from cluster version 4 on.
    """

    session: SessionField
    first: WriteNumberField
    writes: Annotated[
        tuple[tuple[TokenIdField, _QueuedWrite], ...], length(1, OUTBOX_BATCH_WRITES_MAX)
    ]
    epoch: EpochField
    keys: Annotated[tuple[IdempotencyKey, ...], length(0, OUTBOX_BATCH_WRITES_MAX)] = ()
    first_commits_ms: FirstCommitsField = ()


# With these codes of an OutboxResponse, the writes wait at any member, and perhaps for days.
LONG_WAITS: Final = ("quota_exceeded", "namespace_not_found", "too_many_idempotency_keys")


class OutboxResponse(_Growing, frozen=True, tag=22):
    """A receipt that settles at least the first of these writes, or why the edge must retry."""

    receipt: OutboxReceipt | None
    code: _Label = ""
    message: _Text = ""


# --- thin lines


class Busy(_Growing, frozen=True, tag=30):
    """From a relay: a message has been arriving at its site for this long. It is only a hint."""

    arriving_ms: _Milliseconds


class Echo(_Growing, frozen=True, tag=33):
    """From a member: a Push without the pieces of a write of its receiver.

    rest   packed: a zero, and the bytes of the signed Delta that are in no piece
    holes  the offset of each piece among these bytes, and its id
    """

    rest: bytes
    holes: tuple[tuple[Count, Annotated[bytes, exact_length(PIECE_ID_BYTES)]], ...]


class Fragment(_Growing, frozen=True, tag=31):
    """The next bytes of a message in a lane. An empty last fragment withdraws the message."""

    lane: Annotated[int, between(0, 3)]
    data: bytes
    is_last: bool


class Confirm(_Growing, frozen=True, tag=32):
    """The next Fragment has arrived."""


EdgeMessage = (
    Challenge
    | EdgeProof
    | Renew
    | Renewal
    | Goodbye
    | Graft
    | Prune
    | Push
    | More
    | Lacks
    | Announce
    | PassReport
    | PartRequest
    | Part
    | SliceRequest
    | Slice
    | WriteRequest
    | UploadChunk
    | UploadEnd
    | WriteResponse
    | OutboxRequest
    | OutboxResponse
    | Busy
    | Echo
    | UnknownMessage
)
EdgeFrame = EdgeMessage | Fragment | Confirm
_TAGS: Final = frozenset(kind.__struct_config__.tag for kind in get_args(EdgeFrame))


class _Tagged(_Growing, frozen=True):
    """The start of any frame."""

    tag: Count


encode: Final = msgspec.msgpack.Encoder().encode  # a message
_decoder: Final = cache(msgspec.msgpack.Decoder)


def _decode(data: bytes, kind: object) -> object:
    if len(data) > EDGE_MESSAGE_BYTES_MAX:
        raise RemoteProtocolError(
            f"a message has {len(data)} bytes; the limit is {EDGE_MESSAGE_BYTES_MAX}"
        )
    try:
        return _decoder(kind).decode(data)
    except (ValueError, OverflowError, RecursionError) as error:
        raise RemoteProtocolError(f"a message is invalid: {str(error)[:200]!a}") from error


def _decode_on_link(data: bytes, union: object) -> object:
    try:
        return _decode(data, union)
    except RemoteProtocolError:
        if cast("_Tagged", _decode(data, _Tagged)).tag in _TAGS:
            raise
    return UnknownMessage()


def decode_frame(data: bytes) -> EdgeFrame:
    """Decode one websocket message."""
    return cast("EdgeFrame", _decode_on_link(data, EdgeFrame))


def decode_message(data: bytes) -> EdgeMessage:
    """Decode one message."""
    return cast("EdgeMessage", _decode_on_link(data, EdgeMessage))


def encode_body(document: SignedDocument, *, is_fast: bool = False) -> bytes:
    """Return the body of a document, which its author then signs."""
    if isinstance(document, EdgeCertificate):
        content = msgspec.json.encode(document_of(document))  # escapes would triple its size
    elif isinstance(document, EdgeReport):
        content = encode(document)
    else:
        content = pack(encode(document), is_fast=is_fast)
    return bytes([DOCUMENT_PROTOCOL]) + content


def encode_plain_body(delta: Delta) -> bytes:
    """Return the body of a delta without compression, so that its rows can be cut out."""
    return bytes([DOCUMENT_PROTOCOL]) + encode(delta)


def decode_signed[T](signed: bytes, kind: type[T]) -> T:
    """Decode the body of a signed document. The caller must check the signature."""
    protocol, content = signed[SIGNATURE_BYTES:_CONTENT_AT], signed[_CONTENT_AT:]
    if protocol in (b"", b"\0"):
        raise RemoteProtocolError("a signed document names no edge protocol")
    if protocol[0] > EDGE_PROTOCOLS.newest:
        raise RemoteProtocolError(
            f"a signed document has edge protocol {protocol[0]}, and kvp2p {__version__} supports "
            f"{EDGE_PROTOCOLS}; upgrade the node that has received it"
        )
    if kind is not EdgeCertificate:
        return cast("T", _decode(content if kind is EdgeReport else unpack(content), kind))
    if (certificate := decode_value(content, EdgeCertificate)) is None:
        raise RemoteProtocolError("a certificate is invalid")
    return cast("T", certificate)


def decoded_bytes(signed: bytes) -> int:
    """Return the size of a signed delta or part without compression."""
    return _CONTENT_AT + unpacked_bytes(memoryview(signed)[_CONTENT_AT:])
