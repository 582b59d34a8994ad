"""The messages on the links of edges, and the documents that members and edges sign.

Decides: their fields and limits. One websocket message is one message in MessagePack: an array of
its tag and its fields.
Keeps true: a message is decoded completely or rejected completely.
In and out: `decode_message` and `decode_signed` raise RemoteProtocolError.

A signed document travels as bytes, so that a relay passes on exactly what was signed.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Annotated, Final, TypeVar, cast

import msgspec
from msgspec import Meta, Struct

from kvp2p.core.data.edges import (
    Address,
    EdgeName,
    Key32,
    KeyId,
    Patterns,
    Signature,
    Successions,
    Url,
)
from kvp2p.core.data.operations import Acknowledge
from kvp2p.core.data.row import CHUNK_ID_BYTES, ChunkId
from kvp2p.core.edges.signatures import SIGNATURE_BYTES
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import EPOCH_BYTES, ID_BYTES, VERSION_BYTES, EpochId, NamespaceId, Version
from kvp2p.core.limits import (
    CHUNK_BYTES,
    EDGE_HOPS_MAX,
    EDGE_MESSAGE_BYTES_MAX,
    EDGE_NEIGHBOURS_MAX,
    EPOCH_FORKS_MAX,
    EXPLANATION_CHARS_MAX,
    KEY_BYTES_MAX,
    LEADER_CLOCK_MS_MAX,
    ROSTER_ROWS_MAX,
    RUN_DIGEST_BYTES,
    RUNS_MAX,
)

HOLDING_BYTES: Final = 8  # only members choose what is hashed, so collisions are accidents
NONCE_BYTES: Final = 16
_MESH_URL: Final = re.compile(r"wss://([\w.-]+|\[[\w.:%-]+\]):[0-9]{1,5}")
_T = TypeVar("_T")


def _bytes(count: int) -> Meta:
    return Meta(min_length=count, max_length=count)


_Count = Annotated[int, Meta(ge=0, le=2**63 - 1)]
_Milliseconds = Annotated[int, Meta(ge=0, le=LEADER_CLOCK_MS_MAX)]
_Hops = Annotated[int, Meta(ge=0, le=EDGE_HOPS_MAX)]
_Version = Annotated[Version, _bytes(VERSION_BYTES)]
_Epoch = Annotated[EpochId, _bytes(EPOCH_BYTES)]
_Holding = Annotated[bytes, _bytes(HOLDING_BYTES)]
_Namespace = Annotated[NamespaceId, _bytes(ID_BYTES)]
_Key = Annotated[bytes, Meta(min_length=1, max_length=KEY_BYTES_MAX)]
_RowKey = tuple[_Namespace, _Key]
_Digest = Annotated[bytes, _bytes(RUN_DIGEST_BYTES)]
_Chunk = Annotated[ChunkId, _bytes(CHUNK_ID_BYTES)]
_Text = Annotated[str, Meta(max_length=EXPLANATION_CHARS_MAX, pattern=r"^[^\x00-\x1f\x7f-\x9f]*\Z")]
_Label = Annotated[str, Meta(max_length=128, pattern=r"^[^\x00-\x1f\x7f-\x9f]*\Z")]
_Release = Annotated[str, Meta(max_length=32, pattern=r"^[0-9A-Za-z.+!-]*\Z")]
_Small = Annotated[bytes, Meta(max_length=4_096)]


class _Signed(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Something that is signed."""


class Delta(_Signed, frozen=True):
    """The committed writes of a stream in (after, upto]. One without writes is a heartbeat.

    holding   the hash of the ids of the namespaces that the stream has
    start     `after`, or None if it equals `upto`
    clock_ms  the cluster's clock when the delta was signed
    lag_ms    `upto` was the last position this long before `clock_ms`, or later
    writes    namespace, key, row, and the position if it is not the row's version. No row is newer
              than `upto`. A tombstone of a system row removes the rows that begin with its key
    purge     the fields of a Purge at the position `upto`
    digest    now and then: the `state_digest` of the stream's namespaces at `upto`
    """

    epoch: _Epoch
    holding: _Holding
    start: _Version | None
    upto: _Version
    clock_ms: _Milliseconds
    lag_ms: _Milliseconds
    writes: tuple[tuple[_Namespace, _Key, bytes, _Version | None], ...] = ()
    purge: tuple[_Version, Annotated[bytes, _bytes(24)]] | None = None
    digest: _Count | None = None

    @property
    def after(self) -> Version:
        """The position before the first write."""
        return self.upto if self.start is None else self.start


class RangeDelta(_Signed, frozen=True):
    """A part of a snapshot: the rows of a stream with keys in (after, upto], at a position.

    None is the start or the end of all keys. The range has `rows`, and the rows of the runs whose
    hashes are in `equal`. It has no others. At `clock_ms` or later, the member had all writes.
    """

    epoch: _Epoch
    holding: _Holding
    position: _Version
    clock_ms: _Milliseconds
    after: _RowKey | None
    upto: _RowKey | None
    rows: tuple[tuple[_Namespace, _Key, bytes], ...]
    equal: Annotated[tuple[_Digest, ...], Meta(max_length=RUNS_MAX)] = ()


class EdgeCertificate(_Signed, frozen=True):
    """Says that an edge may get a stream. A revocation after `position` makes it void."""

    name: EdgeName
    public_key: Key32
    site: EdgeName | None
    namespaces: Patterns
    is_writable: bool
    position: _Version
    issued_ms: _Milliseconds


class EdgeReport(_Signed, frozen=True):
    """What an edge says about itself. `instance` is random for each start of its process.

    `key` is the signing key that it trusts. The signature proves only who makes these claims [E9].
    """

    name: EdgeName
    instance: Annotated[bytes, _bytes(4)]
    clock_ms: _Milliseconds
    position: _Version
    lag_ms: _Milliseconds
    upstream: _Label
    version: _Release
    problem: _Text
    key: KeyId


BEYOND_FORK: Final = "the cluster has begun the epoch"  # the start of such an edge's `problem`


class _EdgeMessage(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A message. Its tag is a number."""


# --- opening and closing a link


class Challenge(_EdgeMessage, frozen=True, tag=1):
    """The first message, from the end that has accepted the connection.

    `proof` is its signature of its TLS key. A member signs with the cluster's key, and sends
    `keys`. An edge signs with its own key, and sends its `certificate`.
    `withholds_keys` only explains a proof that the edge cannot verify [E8].
    """

    wire_version: _Count
    cluster: Annotated[bytes, _bytes(ID_BYTES)]
    name: _Label
    nonce: Annotated[bytes, _bytes(NONCE_BYTES)]
    proof: Signature
    keys: Successions = ()
    certificate: bytes = b""
    withholds_keys: bool = False


class EdgeProof(_EdgeMessage, frozen=True, tag=2):
    """The answer of the edge that has dialled: its signature of that TLS key and the nonce."""

    name: EdgeName
    proof: Signature
    url: Url
    certificate: bytes = b""  # only for a neighbour

    @property
    def valid_url(self) -> str:
        """Where the edge claims to listen, or "" unless `url` is just a host and a port."""
        return self.url if _MESH_URL.fullmatch(self.url) else ""


class Renew(_EdgeMessage, frozen=True, tag=3):
    """Ask a member for another Renewal."""


class Renewal(_EdgeMessage, frozen=True, tag=4):
    """A member's answer to an EdgeProof or a Renew. `mono_ns` is its monotonic clock.

    `rewind` is the version of an administrator's permission to go back to this epoch.
    """

    certificate: bytes
    members: Annotated[tuple[Address, ...], Meta(max_length=ROSTER_ROWS_MAX)]
    neighbours: Annotated[tuple[Address, ...], Meta(max_length=EDGE_NEIGHBOURS_MAX)]
    epoch: _Epoch
    forks: Annotated[tuple[_Version, ...], Meta(max_length=EPOCH_FORKS_MAX)]
    rewind: _Version | None
    clock_ms: _Milliseconds
    mono_ns: _Count
    forget_after_s: _Count = 0


class Goodbye(_EdgeMessage, frozen=True, tag=5):
    """The last message of a link. `code` is one of those below, or ""."""

    code: _Label
    reason: _Text


RENEW: Final = "renew"  # the receiver's certificate or signing key may be out of date
NOT_ADMITTED: Final = "not_admitted"  # from a member: the cluster has no such edge

# --- the tree


class Graft(_EdgeMessage, frozen=True, tag=6):
    """Send the deltas after a position, and then each new one. None: only the new ones.

    With `is_once`, a member sends one delta, and changes no subscription.
    """

    after: _Version | None
    is_once: bool = False


class Prune(_EdgeMessage, frozen=True, tag=7):
    """Send no more deltas."""


class Push(_EdgeMessage, frozen=True, tag=8):
    """A signed Delta. A host may drop it if the link is congested: the receiver sees the gap."""

    signed: bytes


class More(_EdgeMessage, frozen=True, tag=9):
    """The answer to a Graft was cut off. The receiver grafts again when it has room."""


class Lacks(_EdgeMessage, frozen=True, tag=10):
    """The sender has no deltas that continue from the position of a Graft."""


class Announce(_EdgeMessage, frozen=True, tag=11):
    """The position of the sender's last delta with writes, and its place in the tree.

    `root` is the edge that gets the sender's deltas from a member, `hops` links away. It is None
    while the sender gets no deltas. Nothing here is signed, so it is only a hint.
    """

    position: _Version
    root: EdgeName | None
    hops: _Hops


class PassReport(_EdgeMessage, frozen=True, tag=12):
    """A signed EdgeReport on its way up the tree."""

    signed: _Small
    hops: _Hops = 0


# --- snapshots and large values


class PartRequest(_EdgeMessage, frozen=True, tag=13):
    """Ask for the RangeDelta after a key, at the position `least` or a later one."""

    after: _RowKey | None
    least: _Version
    runs: Annotated[tuple[tuple[_RowKey, _Digest], ...], Meta(max_length=RUNS_MAX)] = ()


class Part(_EdgeMessage, frozen=True, tag=14):
    """A signed RangeDelta. It is empty if the sender cannot serve the request now."""

    signed: bytes


class SliceRequest(_EdgeMessage, frozen=True, tag=15):
    """Ask for a slice of a chunk. The row must list it: a chunk id alone gives no access.

    request    the answer repeats it. It is 0 if the store of the sender wants the chunk
    version    that of the row. None is the present one
    may_fetch  whether the receiver should fetch a value that it does not have
    is_first   whether the request counts as a read of the receiver's cache
    """

    row_key: _RowKey
    chunk: _Chunk
    offset: _Count
    request: _Count = 0
    version: _Version | None = None
    may_fetch: bool = True
    is_first: bool = False


class Slice(_EdgeMessage, frozen=True, tag=16):
    """Bytes of a chunk of `total_bytes`. `data` is empty if the sender lacks the chunk.

    Without a `refusal`, it may have it soon. `replaced_at` is a position without the row.
    """

    chunk: _Chunk
    offset: _Count
    total_bytes: Annotated[int, Meta(ge=0, le=CHUNK_BYTES)]
    data: bytes
    request: _Count = 0
    refusal: _Text = ""
    replaced_at: _Version | None = None


# --- writes, only between an edge and a member


class WriteRequest(_EdgeMessage, frozen=True, tag=17):
    """A write with the text of its caller's token. Without operations, it is a linearizable read.

    `operations` is CBOR (`wire/operation_codec.py`). `deadline_ns` is on the member's clock.
    """

    request: _Count
    deadline_ns: _Count
    operations: bytes
    acknowledge: Acknowledge
    token: _Small


class UploadChunk(_EdgeMessage, frozen=True, tag=18):
    """A chunk of a large value that a later WriteRequest will list."""

    request: _Count
    upload: _Count
    content: Annotated[bytes, Meta(min_length=1, max_length=CHUNK_BYTES)]


class UploadEnd(_EdgeMessage, frozen=True, tag=19):
    """The chunks of an upload are no longer needed."""

    upload: _Count


class WriteResponse(_EdgeMessage, frozen=True, tag=20):
    """The outcome of a WriteRequest or an UploadChunk, in CBOR."""

    request: _Count
    outcome: bytes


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
)

encode: Final = msgspec.msgpack.Encoder().encode  # a message, or the body of a signed document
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


def decode_message(data: bytes) -> EdgeMessage:
    """Decode one message."""
    return cast("EdgeMessage", _decode(data, EdgeMessage))


def decode_signed(signed: bytes, kind: type[_T]) -> _T:
    """Decode the body of a signed document. The caller must check the signature."""
    return cast("_T", _decode(signed[SIGNATURE_BYTES:], kind))
