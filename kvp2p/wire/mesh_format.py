"""The format of messages between nodes.

One websocket message is one CBOR array of one or more messages. Each message is an array: the
number of its kind, then these fields. A number behind the name of a field is its length in bytes.

     1  Frame           term, issuer 8, after, upto, [step, row index, …],
                        [namespace 16, key, row, …], purge | null
     2  Digest          vector, state hash 16, comparable, log start,
                        [term, first issuer 8, node 16] | null, leads 8 | null, bootstrapped,
                        wall_ms, clock_ms, visible vector | null,
                        [disk 8, promise | null, asks, serves, misses, [node 16, …],
                         released | null, successor 16 | null, sent_ns]
     3  Pull            term, issuer 8, after, bytes_max
     4  PullEnd         issuer 8, upto, trimmed
     5  SnapshotRequest  snapshot, [namespace 16, key] | null, parts
     6  SnapshotPart    snapshot, after, upto, [namespace 16, key, row, …], vector,
                        uncovered vector, [chunk 32, content, …]
     7  Forward         request, deadline_ns, [operation, …], acknowledge
     8  ForwardOutcome  request, outcome
     9  Roster          [[node 16, incarnation, name, mesh_url, data_url, api_url], …], removed
    10  ChunkPull       chunk 32, offset, part_bytes
    11  ChunkPart       chunk 32, offset, total_bytes, data
    12  ChunkMissing    chunk 32
    13  Ack             issuer 8, upto, chunks_upto, heard_ns
    32  Ping            number
    33  Pong            number, clock_ns
    34  Credit          lane, taken_bytes

* `promise` and `released` are designations, as in the fifth field of a Digest.
* Vectors are byte strings (`VersionVector.encode`), and so is a Purge
  (`core/transaction/purge_entry.py`). `operation_codec.py` has the format of operations and
  outcomes.
* The positions of a frame are sent as steps: each step is a stamp minus the previous stamp. For the
  first stamp, `after` is the previous one. At a thousand writes a second a step takes one to five
  bytes, while a stamp takes nine. A step is at least 1, so the positions of a frame always ascend.
* `deadline_ns` and `clock_ns` are times on the sender's CLOCK_MONOTONIC. The link of the receiver
  converts them (`net/peer_clock.py`).
* Stamps and wall clocks end in the year 2262, as Linux's clock does, and incarnations are below
  2**63. Greater values are errors: a node that accepted the greatest value of 64 bits could never
  issue a greater one [I2].

`DESIGN.md` describes how the format changes between versions.
"""

from __future__ import annotations

from typing import Final

from kvp2p.limits import MESH_MESSAGE_BYTES_MAX

WIRE_VERSION: Final = 6
STATE_HASH_BYTES: Final = 16
PACK_HEAD_BYTES: Final = 5  # the longest head that `pack` adds
ELEMENT_BYTES_MAX: Final = MESH_MESSAGE_BYTES_MAX - PACK_HEAD_BYTES

FIELDS: Final[dict[int, tuple[str, ...]]] = {
    1: ("1", "term", "issuer", "after", "upto", "positions", "rows", "purge"),
    2: (
        *("2", "vector", "state_hash", "comparable", "log_start", "designation", "leads"),
        *("bootstrapped", "wall_ms", "clock_ms", "visible", "election"),
    ),
    3: ("3", "term", "issuer", "after", "bytes_max"),
    4: ("4", "issuer", "upto", "trimmed"),
    5: ("5", "snapshot", "after", "parts"),
    6: ("6", "snapshot", "after", "upto", "rows", "vector", "uncovered", "chunks"),
    7: ("7", "request", "deadline_ns", "operations", "acknowledge"),
    8: ("8", "request", "outcome"),
    9: ("9", "members", "removed"),
    10: ("10", "chunk", "offset", "part_bytes"),
    11: ("11", "chunk", "offset", "total_bytes", "data"),
    12: ("12", "chunk"),
    13: ("13", "issuer", "upto", "chunks_upto", "heard_ns"),
    32: ("32", "number"),
    33: ("33", "number", "clock_ns"),
    34: ("34", "lane", "taken_bytes"),
}
ELECTION: Final = (
    *("disk", "promise", "asks", "serves", "misses", "hears"),
    *("released", "successor", "sent_ns"),
)
MEMBER: Final = ("node", "incarnation", "name", "mesh_url", "data_url", "api_url")
