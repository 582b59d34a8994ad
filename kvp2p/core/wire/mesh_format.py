"""The format of messages between nodes.

One websocket message is one CBOR array of one or more messages. Each message is an array: the
number of its kind, then these fields. A number behind the name of a field is its length in bytes.

     1  LogEntry         entry
     2  Digest           epoch 4, [fork 20, …], position 20, last 20, uncovered 20, log_start 20,
                         state_hash 16, bootstrapped, disk 8, term, leader 16 | null, serves,
                         wall_ms, clock_ms, has_room, [relay 16, …] | null, lag_ms, ackable 20,
                         clock_term
     3  Pull             after 20, bytes_max
     4  PullEnd          upto 20, result
     5  SnapshotRequest  snapshot, [namespace 16, key] | null, parts,
                         [shared, rest, digest 16, …]
     6  SnapshotPart     snapshot, after, upto, [namespace 16, key, row, …], position 20,
                         uncovered 20, gc_horizon 20, [chunk 32, content, …],
                         [namespace 16, key, row, …], [after, upto, …]
     7  Forward          request, term, deadline_ns, [operation, …], acknowledge,
                         [token hash 32, …], relays
     8  ForwardOutcome   request, outcome
     9  Roster           [[node 16, incarnation, name, mesh_url, data_url], …], removed, epoch 4
    10  ChunkPull        chunk 32, offset, part_bytes
    11  ChunkPart        chunk 32, offset, total_bytes, data
    12  ChunkMissing     chunk 32
    13  Ack              term, disk 8, position 20, round, has_room, has_gap
    14  Append           term, round, commit 20, entry
    15  Heartbeat        term, round, commit 20, is_healthy
    16  RequestVote      term, last 20, is_pre_vote
    17  Vote             term, disk 8, is_pre_vote
    18  TimeoutNow       term
    19  StageChunks      request, [chunk 32, …]
    20  ChunksStaged     request
    21  ReleaseChunks    request
    22  TailPull
    23  TailEntry        entry
    27  DigestRequest
    29  Question         number, member 16, what, [node 16, …]
    30  MemberAnswer     number, document
    32  Ping             number
    33  Pong             number, clock_ns
    34  Credit           lane, taken_bytes

* `entry` is short for five fields: after 20, position 20, [step, row index, …],
  [namespace 16, key, row, …], [horizon 20, expired_upto 24] | null. The last one is a Purge.
  An entry has rows or a Purge. Only the probe of an Append has neither.
* The stamps of an entry's positions are sent as steps: each step is a stamp minus the previous one.
  At a thousand writes a second a step takes one to five bytes, while a stamp takes nine. A step is
  at least 1, so the positions always ascend. The first step counts from 0, because the stamp of
  `after` may be greater if it is from an earlier term.
* The namespace and key at which a run ends are sent as the number of bytes that they share with
  those of the previous run, and the rest. For usual keys, this halves a SnapshotRequest.
* `operation_codec.py` has the format of operations and outcomes.
* `deadline_ns` and `clock_ns` are times on the sender's CLOCK_MONOTONIC. The link of the receiver
  converts them (`net/members/link.py`).
* Stamps and wall clocks end in the year 2262, as Linux's clock does, and incarnations are below
  2**63. Greater values are errors: a node that accepted the greatest value of 64 bits could never
  issue a greater one [I2].

`DESIGN.md` describes how the format changes between versions.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from kvp2p.core.data.messages import Lane
from kvp2p.core.limits import MESH_MESSAGE_BYTES_MAX

WIRE_VERSION: Final = 19
STATE_HASH_BYTES: Final = 16
PACK_HEAD_BYTES: Final = 5  # the longest head that `pack` adds
ELEMENT_BYTES_MAX: Final = MESH_MESSAGE_BYTES_MAX - PACK_HEAD_BYTES

_ENTRY: Final = "after position positions rows purge"
_DIGEST: Final = (
    "epoch forks position last uncovered log_start state_hash bootstrapped disk term leader serves "
    "wall_ms clock_ms has_room relays lag_ms ackable clock_term"
)
_PART: Final = "snapshot after upto rows position uncovered gc_horizon chunks deleted equal"
_FIELDS: Final = {
    1: ("a LogEntry", _ENTRY),
    2: ("a Digest", _DIGEST),
    3: ("a Pull", "after bytes_max"),
    4: ("a PullEnd", "upto result"),
    5: ("a SnapshotRequest", "snapshot after parts runs"),
    6: ("a SnapshotPart", _PART),
    7: ("a Forward", "request term deadline_ns operations acknowledge tokens relays"),
    8: ("a ForwardOutcome", "request outcome"),
    9: ("a Roster", "members removed epoch"),
    10: ("a ChunkPull", "chunk offset part_bytes"),
    11: ("a ChunkPart", "chunk offset total_bytes data"),
    12: ("a ChunkMissing", "chunk"),
    13: ("an Ack", "term disk position round has_room has_gap"),
    14: ("an Append", f"term round commit {_ENTRY}"),
    15: ("a Heartbeat", "term round commit is_healthy"),
    16: ("a RequestVote", "term last is_pre_vote"),
    17: ("a Vote", "term disk is_pre_vote"),
    18: ("a TimeoutNow", "term"),
    19: ("a StageChunks", "request chunks"),
    20: ("a ChunksStaged", "request"),
    21: ("a ReleaseChunks", "request"),
    22: ("a TailPull", ""),
    23: ("a TailEntry", _ENTRY),
    27: ("a DigestRequest", ""),
    29: ("a Question", "number member what asked"),
    30: ("a MemberAnswer", "number document"),
    32: ("a Ping", "number"),
    33: ("a Pong", "number clock_ns"),
    34: ("a Credit", "lane taken_bytes"),
}
# For each kind of message: its name in errors, and its fields. The first field is the kind.
KINDS: Final = {
    kind: (name, (str(kind), *names.split())) for kind, (name, names) in _FIELDS.items()
}
MEMBER: Final = ("node", "incarnation", "name", "mesh_url", "data_url")


def shared_bytes(one: bytes, other: bytes) -> int:
    """Return the length of the longest prefix of both byte strings."""
    differing = (at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b)
    return next(differing, min(len(one), len(other)))


@dataclass(frozen=True, slots=True)
class Ping:
    """Request a Pong with the same number."""

    number: int


@dataclass(frozen=True, slots=True)
class Pong:
    """The answer to a Ping. `clock_ns` is the CLOCK_MONOTONIC of the node that answers."""

    number: int
    clock_ns: int


@dataclass(frozen=True, slots=True)
class Credit:
    """The receiver has consumed `taken_bytes` of a lane, so the sender may send as many more.

    Only the lanes DATA and CHUNKS have credit. It limits their bytes that are not consumed [I9].
    """

    lane: Lane
    taken_bytes: int


# Messages about a link itself. They use the control lane, and only `net/members/link.py` handles
# them.
LinkMessage = Ping | Pong | Credit
LINK_MESSAGES: Final = (Ping, Pong, Credit)
