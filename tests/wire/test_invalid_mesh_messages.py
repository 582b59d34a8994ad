"""Messages with an invalid field: the decoder rejects them and names the field."""

from typing import Any

import cbor2
import pytest

from kvp2p.core.data.entry import Kind, encode_row
from kvp2p.core.data.messages import Pull
from kvp2p.core.data.operations import Acknowledge
from kvp2p.errors import RemoteProtocolError
from kvp2p.ids import (
    Stamp,
    make_version,
)
from kvp2p.limits import (
    CHUNK_BYTES,
    CHUNK_PART_BYTES,
    EXPIRES_AT_MAX,
    EXPIRES_IN_MAX,
    KEY_BYTES_MAX,
    METADATA_BYTES_MAX,
    OPS_PER_WRITE_MAX,
    PULL_BYTES_MAX,
    ROW_VALUE_BYTES_MAX,
    SNAPSHOT_PARTS_MAX,
    STAMP_MAX,
    UNCOVERED_ISSUERS_MAX,
    VOTERS_MAX,
    WALL_MS_MAX,
)
from kvp2p.wire.mesh_decoder import unpack_link
from kvp2p.wire.mesh_encoder import encode_message
from tests.wire.examples import (
    CHUNK,
    ISSUER,
    NAMESPACE,
    ROW,
    largest_vector,
)

VECTOR = bytes(20)


def frame(
    *,
    after: object = 5,
    upto: object = 9,
    positions: object = (),
    rows: object = (),
    purge: object = None,
) -> list[Any]:
    return [1, 1, ISSUER, after, upto, positions, rows, purge]


def digest(**changes: object) -> list[Any]:
    given = {
        "vector": VECTOR,
        "state_hash": bytes(16),
        "comparable": True,
        "log_start": VECTOR,
        "designation": None,
    }
    given |= {"leads": None, "bootstrapped": True, "wall_ms": 0, "clock_ms": 0, "visible": None}
    given |= {"election": election()}
    return [2, *(given | changes).values()]


def election(**changes: object) -> list[Any]:
    given: dict[str, object] = {"disk": bytes(8), "promise": None}
    given |= {"asks": False, "serves": False, "misses": False}
    given |= {"hears": [], "released": None, "successor": None, "sent_ns": 0}
    return [*(given | changes).values()]


def put(**changes: object) -> list[Any]:
    given = {
        "namespace": NAMESPACE,
        "key": b"k",
        "value": b"v",
        "metadata": None,
        "expiry": None,
        "condition": None,
    }
    return [0, *(given | changes).values()]


def forward(*operations: object) -> list[Any]:
    return [7, 1, 1_000, list(operations), 0]


def roster(*members: object) -> list[Any]:
    return [9, list(members), False]


LATE_STAMP = STAMP_MAX + 1
LATE_VERSION = make_version(1, Stamp(LATE_STAMP), ISSUER)
ZERO_ROW = encode_row(Kind.VALUE, b"value", None, 0, make_version(1, Stamp(0), ISSUER))
LATE_ROW = encode_row(Kind.VALUE, b"value", None, 0, LATE_VERSION)
LATE_VECTOR = bytes(20) + LATE_VERSION
GC_HORIZON = make_version(1, Stamp(8), ISSUER)
PURGE = bytes(24) + GC_HORIZON + bytes(20) + VECTOR
ROW_KEY = [NAMESPACE, b"m"]
KEYED_ROW = [NAMESPACE, b"k", ROW]
MEMBER = [b"i" * 16, 1, "n1", "ws://a:1", "http://a:2", "http://a:3"]
OUTCOME = [0, "", "", None, None, False, True]

INVALID: dict[str, tuple[list[Any], str]] = {
    "empty message": ([], "a message must be an array"),
    "number without fields": ([3], "a message must be an array"),
    "unknown number": ([31, 1], "unknown kind"),
    "True as the number": ([True, ISSUER, 5, 9, [], []], "unknown kind"),
    "array as the number": ([[], 1], "unknown kind"),
    "missing field": ([1, ISSUER, 5, 9, []], "a Frame must be an array of"),
    "additional field": ([3, 1, ISSUER, 5, 9, 9], "a Pull must be an array of"),
    "short issuer": ([4, b"issuer0", 5, True], "issuer must be 8 bytes"),
    "stamp of 65 bits": (frame(upto=b"\x01" + bytes(8)), "upto must be a number"),
    "frame that ends at its start": (frame(after=9), "ends at or before its start"),
    "positions not in pairs": (frame(positions=[1]), "pairs"),
    "too many positions": (
        frame(upto=1 << 59, positions=[1, 0] * 4_097, rows=KEYED_ROW),
        "array of 0 to 8192 items",
    ),
    "repeated position": (frame(positions=[1, 0, 0, 0], rows=KEYED_ROW), "do not ascend"),
    "position as bytes": (frame(positions=[b"\x01", 0], rows=KEYED_ROW), "do not ascend"),
    "row index as a boolean": (
        frame(positions=[1, False], rows=KEYED_ROW),
        "refers to a missing row",
    ),
    "row index above the number of rows": (
        frame(positions=[1, 1], rows=KEYED_ROW),
        "refers to a missing row",
    ),
    "position above the end": (frame(positions=[5, 0], rows=KEYED_ROW), "above its end"),
    "row without a position": (frame(rows=KEYED_ROW), "a row without a position"),
    "incomplete group of a row": (
        frame(positions=[1, 0], rows=[NAMESPACE, b"k"]),
        "groups of three",
    ),
    "row in a short namespace": (
        frame(positions=[1, 0], rows=[b"n", b"k", ROW]),
        "namespace must be 16 bytes",
    ),
    "row with an empty key": (
        frame(positions=[1, 0], rows=[NAMESPACE, b"", ROW]),
        "a key has 0 bytes",
    ),
    "row with a long key": (
        frame(positions=[1, 0], rows=[NAMESPACE, b"k" * 513, ROW]),
        "a key has 513 bytes",
    ),
    "row with a text key": (
        frame(positions=[1, 0], rows=[NAMESPACE, "k", ROW]),
        "is not a byte string",
    ),
    "number as a row": (frame(positions=[1, 0], rows=[NAMESPACE, b"k", 1]), "is not a byte string"),
    "row with a key reserved for Purges": (
        frame(positions=[1, 0], rows=[bytes(16), b"\x00k", ROW]),
        "reserved for Purges",
    ),
    "damaged row": (
        frame(positions=[1, 0], rows=[NAMESPACE, b"k", ROW[:-1] + b"!"]),
        "does not match its checksum",
    ),
    "truncated purge": (frame(purge=PURGE[:-1]), "a Purge cannot have"),
    "purge with a damaged floor": (
        frame(purge=PURGE + b"1"),
        "a version vector cannot have 21 bytes",
    ),
    "purge that does not raise the GC horizon": (
        frame(purge=bytes(24) + GC_HORIZON * 2 + VECTOR),
        "is not above its base",
    ),
    "purge at the position of a row": (
        frame(positions=[4, 0], rows=KEYED_ROW, purge=PURGE),
        "have the same position",
    ),
    "purge with a GC horizon above its position": (
        frame(upto=7, purge=PURGE),
        "is above its own position",
    ),
    "number as a purge": (frame(purge=1), "a Purge must be"),
    "digest with a wall clock after 2262": (
        digest(wall_ms=WALL_MS_MAX + 1),
        "wall_ms must be a number",
    ),
    "digest with a leader clock after 2262": (
        digest(clock_ms=WALL_MS_MAX + 1),
        "clock_ms must be a number",
    ),
    "digest with a truncated visible vector": (
        digest(visible=bytes(10)),
        "version vector cannot have 10 bytes",
    ),
    "truncated vector": (digest(vector=bytes(19)), "version vector cannot have 19 bytes"),
    "vector that is too long": (digest(vector=bytes(70_000)), "version vector must be"),
    "short state hash": (digest(state_hash=bytes(15)), "state_hash must be 16"),
    "number as a flag": (digest(comparable=1), "comparable must be true or false"),
    "designation with a missing field": (digest(designation=[1, ISSUER]), "designation must be"),
    "term of 33 bits": (digest(designation=[1 << 32, ISSUER, bytes(16)]), "term must be"),
    "digest without an election state": (digest()[:-1], "a Digest must be an array of"),
    "election state with a missing field": (
        digest(election=election()[:-1]),
        "an election state must be an array of disk, promise",
    ),
    "election state with a short disk": (
        digest(election=election(disk=bytes(7))),
        "disk must be 8 bytes",
    ),
    "election state with a number as its promise": (
        digest(election=election(promise=1)),
        "a designation must be",
    ),
    "election state with a number for asks": (
        digest(election=election(asks=1)),
        "asks must be true or false",
    ),
    "election state with null for serves": (
        digest(election=election(serves=None)),
        "serves must be true or false",
    ),
    "election state with a number for misses": (
        digest(election=election(misses=0)),
        "misses must be true or false",
    ),
    "election state that hears a node with a short id": (
        digest(election=election(hears=[bytes(15)])),
        "node must be 16 bytes",
    ),
    "election state that hears too many nodes": (
        digest(election=election(hears=[bytes(16)] * (2 * VOTERS_MAX + 1))),
        f"hears must be an array of 0 to {2 * VOTERS_MAX} items",
    ),
    "election state that released a term of 33 bits": (
        digest(election=election(released=[1 << 32, ISSUER, bytes(16)])),
        "term must be",
    ),
    "election state that names a successor with a short id": (
        digest(election=election(successor=bytes(15))),
        "node must be 16 bytes",
    ),
    "election state with a clock of 64 bits": (
        digest(election=election(sent_ns=1 << 63)),
        "sent_ns must be a number",
    ),
    "ack with a missing field": ([13, ISSUER, 5, 5], "an Ack must be an array of"),
    "ack with a short issuer": ([13, bytes(7), 5, 5, 0], "issuer must be 8 bytes"),
    "ack of a position after 2262": ([13, ISSUER, LATE_STAMP, 5, 0], "upto must be"),
    "ack of chunks after 2262": ([13, ISSUER, 5, LATE_STAMP, 0], "chunks_upto must be"),
    "ack with a clock of 64 bits": ([13, ISSUER, 5, 5, 1 << 63], "heard_ns must be"),
    "pull of 0 bytes": ([3, 1, ISSUER, 5, 0], "bytes_max must be a number from 1"),
    "pull of too many bytes": ([3, 1, ISSUER, 5, PULL_BYTES_MAX + 1], "bytes_max must be a number"),
    "snapshot after a long key": ([5, 1, [NAMESPACE, b"k" * 513], 1], "key must be 0 to 512"),
    "snapshot after a namespace without a key": ([5, 1, [NAMESPACE], 1], "a row key must be"),
    "snapshot part with a repeated row": (
        [6, 1, None, None, [NAMESPACE, b"k", ROW] * 2, VECTOR, VECTOR, []],
        "do not ascend",
    ),
    "snapshot part with a row before its start": (
        [6, 1, ROW_KEY, None, KEYED_ROW, VECTOR, VECTOR, []],
        "do not ascend",
    ),
    "snapshot part with a row after its end": (
        [6, 1, None, [NAMESPACE, b"j"], KEYED_ROW, VECTOR, VECTOR, []],
        "ends before its last row",
    ),
    "snapshot part that ends at its start": (
        [6, 1, ROW_KEY, ROW_KEY, [], VECTOR, VECTOR, []],
        "before its start",
    ),
    "forward without operations": (forward(), "operations must be an array of 1"),
    "forward with too many operations": (
        forward(*[[3, NAMESPACE]] * 10_001),
        f"1 to {OPS_PER_WRITE_MAX}",
    ),
    "forward with too many bytes": (
        forward(put(value=bytes(ROW_VALUE_BYTES_MAX)), put(value=bytes(40_000), expiry=1)),
        "the limit is 229376",
    ),
    "forward with a deadline of 64 bits": ([7, 1, 1 << 63, [[3, NAMESPACE]], 0], "deadline_ns"),
    "forward with an unknown acknowledgement": (
        [7, 1, 1_000, [[3, NAMESPACE]], max(Acknowledge) + 1],
        "acknowledge must be a number from 0 to 3",
    ),
    "forward with a boolean as its acknowledgement": (
        [7, 1, 1_000, [[3, NAMESPACE]], True],
        "acknowledge must be a number",
    ),
    "pong with a clock of 64 bits": ([33, 1, 1 << 63], "clock_ns"),
    "list of puts without a last value": (
        forward([7, NAMESPACE, b"k", b"v", b"l"]),
        "two or more keys, each with a value",
    ),
    "list of too many puts": (
        forward([7, NAMESPACE, *[b"k", b""] * (OPS_PER_WRITE_MAX + 1)]),
        f"the limit is {OPS_PER_WRITE_MAX}",
    ),
    "list of one put": (forward([7, NAMESPACE, b"k", b"v"]), "two or more keys"),
    "list of puts with an empty key": (forward([7, NAMESPACE, b"", b"v", b"l", b"v"]), "key must"),
    "list of puts with text as a value": (
        forward([7, NAMESPACE, b"k", b"v", b"l", "v"]),
        "value must",
    ),
    "puts that are not in one list": (forward(put(), put()), "must be in one list"),
    "chunks that are not in pairs": (
        [6, 1, None, None, [], VECTOR, VECTOR, [bytes(32)]],
        "chunks are not in pairs",
    ),
    "snapshot request for too many parts": ([5, 1, None, SNAPSHOT_PARTS_MAX + 1], "parts must be"),
    "operation of an unknown kind": (forward([10, NAMESPACE]), "unknown kind"),
    "unknown jurisdiction": (
        forward([6, NAMESPACE, bytes(16), "t", "moon"]),
        "jurisdiction must be one of eu, fedramp, us",
    ),
    "operation with a boolean as its kind": (
        forward([False, NAMESPACE]),
        "the kind of an operation",
    ),
    "put that expires at 0": (forward(put(expiry=0)), "expires_at must be a number from 1"),
    "put that expires in 0 seconds": (
        forward(put(expiry=[0])),
        "expires_in must be a number from 1",
    ),
    "put that expires above the limit": (
        forward(put(expiry=EXPIRES_AT_MAX + 1)),
        "expires_at must be a number from 1",
    ),
    "put with a TTL above the limit": (
        forward(put(expiry=[EXPIRES_IN_MAX + 1])),
        "expires_in must be a number from 1",
    ),
    "put with two TTLs": (forward(put(expiry=[60, 61])), "an expiry must be"),
    "chunked put without a chunk list": (
        forward([4, *put()[1:]]),
        "a chunk list cannot have 1 bytes",
    ),
    "number as an operation": (forward(3), "an operation must be an array"),
    "put with a missing field": (forward(put()[:-1]), "a Put must be"),
    "put with an empty key": (forward(put(key=b"")), "key must be 1 to 512"),
    "put with a key reserved for Purges": (
        forward(put(namespace=bytes(16), key=b"\x00")),
        "reserved for Purges",
    ),
    "delete of a key reserved for Purges": (
        forward([1, bytes(16), b"\x00k", None]),
        "reserved for Purges",
    ),
    "put with a long key": (forward(put(key=bytes(KEY_BYTES_MAX + 1))), "key must be 1 to 512"),
    "put with a long value": (forward(put(value=bytes(ROW_VALUE_BYTES_MAX + 1))), "value must be"),
    "put with long metadata": (
        forward(put(metadata=bytes(METADATA_BYTES_MAX + 1))),
        "metadata must be",
    ),
    "put with a number as its condition": (forward(put(condition=0)), "condition must be 20 bytes"),
    "put with a short version as its condition": (
        forward(put(condition=bytes(10))),
        "condition must be 20 bytes",
    ),
    "delete of an empty key": (forward([1, NAMESPACE, b"", None]), "key must be 1 to 512"),
    "delete with an additional field": (forward([1, NAMESPACE, b"k", None, 1]), "a Delete must be"),
    "namespace with an empty title": (forward([2, NAMESPACE, bytes(16), ""]), "title must be"),
    "namespace with a long title": (forward([2, NAMESPACE, bytes(16), "t" * 513]), "title must be"),
    "namespace with a short account": (forward([2, NAMESPACE, bytes(8), "t"]), "account must be"),
    "deletion of a namespace with a short id": (forward([3, bytes(8)]), "namespace must be"),
    "unknown ending": ([8, 1, [3, *OUTCOME[1:]]], "ending must be"),
    "outcome with a long code": ([8, 1, [1, "c" * 65, *OUTCOME[2:]]], "code must be"),
    "outcome with a long message": ([8, 1, [1, "c", "m" * 1_025, *OUTCOME[3:]]], "message must be"),
    "outcome with a short version": (
        [8, 1, [1, "c", "", bytes(10), *OUTCOME[4:]]],
        "version must be",
    ),
    "bytes as members": ([9, b"m", False], "members must be"),
    "roster with null for removed": ([9, [], None], "removed must be true or false"),
    "too many members": (roster(*[MEMBER] * 1_025), "members must be"),
    "member with a long URL": (roster([*MEMBER[:3], "u" * 513, *MEMBER[4:]]), "mesh_url must be"),
    "member without a name": (roster([*MEMBER[:2], None, *MEMBER[3:]]), "name must be"),
    "member with a short id": (roster([b"i", *MEMBER[1:]]), "node must be"),
    "missing chunk with a short id": ([12, bytes(16)], "chunk must be 32 bytes"),
    "chunk pull from above its end": (
        [10, CHUNK, CHUNK_BYTES, CHUNK_PART_BYTES],
        "offset must be a number",
    ),
    "chunk pull in parts that are too small": (
        [10, CHUNK, 0, 255],
        "part_bytes must be a number from 256 to 65536",
    ),
    "chunk pull in parts that are too large": (
        [10, CHUNK, 0, CHUNK_PART_BYTES + 1],
        "part_bytes must be",
    ),
    "part of an empty chunk": ([11, CHUNK, 0, 0, b""], "total_bytes must be"),
    "empty part": ([11, CHUNK, 0, 1, b""], "data must be 1 to 65536 bytes"),
    "part of a chunk that is too long": (
        [11, CHUNK, 0, CHUNK_BYTES + 1, b"d"],
        "total_bytes must be",
    ),
    "part that begins after the chunk": (
        [11, CHUNK, 3, 3, b"d"],
        "offset must be a number from 0 to 2",
    ),
    "part that ends after the chunk": (
        [11, CHUNK, 2, 3, b"da"],
        "goes beyond the end of its chunk",
    ),
    "part that is too long": (
        [11, CHUNK, 0, CHUNK_BYTES, bytes(CHUNK_PART_BYTES + 1)],
        "data must be",
    ),
    "number as a part": ([11, CHUNK, 0, 1, 1], "data must be"),
    "ping without a number": ([32, None], "number must be"),
    "pong with an additional field": ([33, 1, 2, 3], "a Pong must be"),
    "credit for the control lane": ([34, 0, 1], "lane must be a number from 1 to 2"),
    "credit of 0 bytes": ([34, 1, 0], "taken_bytes must be"),
    "frame that ends after 2262": (frame(upto=LATE_STAMP), "upto must be a number"),
    "frame that begins after 2262": (
        frame(after=LATE_STAMP, upto=LATE_STAMP + 1),
        "after must be a number",
    ),
    "pull from after 2262": ([3, 1, ISSUER, LATE_STAMP, 1], "after must be a number"),
    "pull that ended after 2262": ([4, ISSUER, LATE_STAMP, True], "upto must be a number"),
    "row with the stamp 0": (
        frame(positions=[1, 0], rows=[NAMESPACE, b"k", ZERO_ROW]),
        "the invalid stamp 0",
    ),
    "row with a stamp after 2262": (
        frame(positions=[1, 0], rows=[NAMESPACE, b"k", LATE_ROW]),
        "the stamp of a row must be",
    ),
    "snapshot part with a row after 2262": (
        [6, 1, None, None, [NAMESPACE, b"k", LATE_ROW], VECTOR, VECTOR, []],
        "the stamp of a row must be",
    ),
    "snapshot part with an uncovered vector after 2262": (
        [6, 1, None, None, [], VECTOR, LATE_VECTOR, []],
        "the latest stamp of a version vector",
    ),
    "snapshot part with too many issuers of uncovered rows": (
        [6, 1, None, None, [], VECTOR, largest_vector(UNCOVERED_ISSUERS_MAX + 1).encode(), []],
        "has 513 issuers of uncovered rows; the limit is 512",
    ),
    "snapshot part with a vector after 2262": (
        [6, 1, None, None, [], LATE_VECTOR, VECTOR, []],
        "the latest stamp of a version vector",
    ),
    "digest with a vector after 2262": (digest(vector=LATE_VECTOR), "the latest stamp"),
    "digest with a GC horizon after 2262": (digest(vector=LATE_VERSION), "the latest stamp"),
    "digest with a log start after 2262": (digest(log_start=LATE_VECTOR), "the latest stamp"),
    "member with an incarnation of 64 bits": (
        roster([MEMBER[0], 1 << 63, *MEMBER[2:]]),
        "incarnation must be a number",
    ),
}


@pytest.mark.parametrize(("message", "error"), INVALID.values(), ids=INVALID.keys())
def test_invalid_field_is_rejected_with_its_name(message: list[Any], error: str) -> None:
    good = cbor2.loads(encode_message(Pull(1, ISSUER, Stamp(1), 1)))
    with pytest.raises(RemoteProtocolError, match=error):
        unpack_link(cbor2.dumps([good, message]))
