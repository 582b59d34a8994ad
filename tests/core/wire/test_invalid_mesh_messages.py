"""Messages with an invalid field: the decoder rejects them and names the field."""

from typing import Any

import cbor2
import pytest

from kvp2p.core.data.messages import Pull
from kvp2p.core.data.operations import Acknowledge
from kvp2p.core.data.row import Kind, encode_row
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.limits import (
    CHUNK_BYTES,
    CHUNK_PART_BYTES,
    CHUNKS_PER_WRITE_MAX,
    EPOCH_FORKS_MAX,
    EXPIRES_AT_MAX,
    EXPIRES_IN_MAX,
    KEY_BYTES_MAX,
    OPS_PER_WRITE_MAX,
    PULL_BYTES_MAX,
    ROW_METADATA_BYTES_MAX,
    ROW_VALUE_BYTES_MAX,
    RUNS_MAX,
    SNAPSHOT_PARTS_MAX,
    STAMP_MAX,
    TRANSIT_HOPS_MAX,
    WALL_MS_MAX,
)
from kvp2p.core.wire.mesh_decoder import unpack_link
from kvp2p.core.wire.mesh_encoder import encode_message
from tests.core.wire.examples import CHUNK, DISK, EPOCH, NAMESPACE, ROW, at

AT = at(5)
KEYED_ROW = [NAMESPACE, b"k", ROW]


def entry(**changes: object) -> list[Any]:
    given = {"after": AT, "position": at(9), "positions": [9, 0], "rows": KEYED_ROW, "purge": None}
    return [1, *(given | changes).values()]


def purge(*fields: object) -> list[Any]:
    return entry(positions=[], rows=[], purge=fields)


def append(term: object = 1, commit: object = AT, **changes: object) -> list[Any]:
    return [14, term, 1, commit, *entry(**changes)[1:]]


def digest(**changes: object) -> list[Any]:
    given: dict[str, object] = {"epoch": EPOCH, "forks": [], "position": AT, "last": AT}
    given |= {"uncovered": AT, "log_start": AT, "state_hash": bytes(16), "bootstrapped": True}
    given |= {"disk": DISK, "term": 1, "leader": None, "serves": False, "wall_ms": 0, "clock_ms": 0}
    given |= {"has_room": True, "relays": None, "lag_ms": 0, "ackable": AT, "clock_term": 0}
    return [2, *(given | changes).values()]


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


HASH = bytes(16)


def runs(*fields: object) -> list[Any]:
    return [5, 1, None, 1, [*fields]]


def equal(*ends: object) -> list[Any]:
    return [6, 1, None, ROW_KEY, [], AT, AT, AT, [], [], [*ends]]


def forward(*operations: object) -> list[Any]:
    return [7, 1, 1, 1_000, list(operations), 0, [], 0]


def roster(*members: object) -> list[Any]:
    return [9, list(members), False, EPOCH]


def row_at(stamp: int) -> list[Any]:
    return [NAMESPACE, b"k", encode_row(Kind.VALUE, b"value", None, 0, at(stamp))]


LATE = at(STAMP_MAX + 1)
ROW_KEY = [NAMESPACE, b"m"]
MEMBER = [b"i" * 16, 1, "n1", "ws://a:1", "http://a:2"]
OUTCOME = [0, "", "", None, None, False, True, []]

INVALID: dict[str, tuple[list[Any], str]] = {
    "empty message": ([], "a message must be an array"),
    "number without fields": ([3], "a Pull must be an array of"),
    "unknown number": ([31, 1], "unknown kind"),
    "True as the number": ([True, *entry()[1:]], "unknown kind"),
    "array as the number": ([[], 1], "unknown kind"),
    "missing field": (entry()[:-1], "a LogEntry must be an array of"),
    "additional field": ([3, AT, 9, 9], "a Pull must be an array of"),
    "short position": ([4, AT[1:], 0], "upto must be 20 bytes"),
    "unknown result of a pull": ([4, AT, 3], "result must be a number from 0 to 2"),
    "entry that ends at its start": (entry(after=at(9)), "ends at or before its start"),
    "entry without positions": (entry(positions=[], rows=[]), "array of 2 to 8192 items"),
    "probe that is not in an append": (entry(position=AT, positions=[], rows=[]), "before its"),
    "probe with rows": (append(position=AT, positions=[5, 0]), "ends at or before its start"),
    "positions not in pairs": (entry(positions=[8, 0, 1]), "pairs"),
    "too many positions": (entry(positions=[1, 0] * 4_097), "array of 2 to 8192 items"),
    "repeated position": (entry(positions=[9, 0, 0, 0]), "do not ascend"),
    "position as bytes": (entry(positions=[b"\x09", 0]), "do not ascend"),
    "row index as a boolean": (entry(positions=[9, False]), "refers to a missing row"),
    "row index above the number of rows": (entry(positions=[9, 1]), "refers to a missing row"),
    "position above the end": (entry(positions=[10, 0]), "do not end at its last position"),
    "positions that end early": (entry(positions=[8, 0]), "do not end at its last position"),
    "position at the start": (entry(positions=[5, 0, 4, 0]), "position of an entry is at or"),
    "row without a position": (entry(rows=KEYED_ROW * 2), "a row without a position"),
    "row below its position": (entry(rows=row_at(8)), "below its position"),
    "row below its second position": (entry(positions=[8, 0, 1, 0], rows=row_at(8)), "below its"),
    "incomplete group of a row": (entry(rows=[NAMESPACE, b"k"]), "groups of three"),
    "row in a short namespace": (entry(rows=[b"n", b"k", ROW]), "namespace must be 16 bytes"),
    "row with an empty key": (entry(rows=[NAMESPACE, b"", ROW]), "a key has 0 bytes"),
    "row with a long key": (entry(rows=[NAMESPACE, b"k" * 513, ROW]), "a key has 513 bytes"),
    "row with a text key": (entry(rows=[NAMESPACE, "k", ROW]), "is not a byte string"),
    "number as a row": (entry(rows=[NAMESPACE, b"k", 1]), "is not a byte string"),
    "row with a key reserved for Purges": (entry(rows=[bytes(16), b"\x00k", ROW]), "reserved for"),
    "damaged row": (entry(rows=[NAMESPACE, b"k", ROW[:-1] + b"!"]), "does not match its checksum"),
    "truncated purge": (purge(AT, bytes(23)), "expired_upto must be 24 bytes"),
    "purge with a missing field": (purge(AT), "a Purge must be"),
    "purge with rows": (entry(purge=[AT, bytes(24)]), "both rows and a Purge"),
    "purge with a GC horizon above its start": (purge(at(6), bytes(24)), "GC horizon of a Purge"),
    "append with an entry of a later term": (append(0, bytes(20)), "position of a later term"),
    "append with a commit of a later term": (append(1, at(1, 2)), "position of a later term"),
    "append with a term of 33 bits": (append(1 << 32), "term must be"),
    "heartbeat with a commit of a later term": ([15, 0, 1, AT, True], "position of a later term"),
    "heartbeat with a round of 64 bits": ([15, 1, 1 << 63, AT, True], "round must be"),
    "request for a vote with a number as a flag": ([16, 1, AT, 1], "is_pre_vote must be true or"),
    "vote with a short disk": ([17, 1, DISK[1:], True], "disk must be 8 bytes"),
    "handover without a term": ([18, None], "term must be"),
    "staging of no chunks": ([19, 1, []], "chunks must be an array of 1 to"),
    "staging of a chunk twice": ([19, 1, [CHUNK] * 2], "lists a chunk twice"),
    "staging of too many chunks": ([19, 1, [CHUNK] * (CHUNKS_PER_WRITE_MAX + 1)], "chunks must be"),
    "tail pull with a field": ([22, 1], "a TailPull must be"),
    "digest with a wall clock after 2262": (digest(wall_ms=WALL_MS_MAX + 1), "wall_ms must be"),
    "digest with a leader clock after 2262": (digest(clock_ms=WALL_MS_MAX + 1), "clock_ms must be"),
    "digest with a short epoch": (digest(epoch=EPOCH[1:]), "epoch must be 4 bytes"),
    "digest with forks that do not ascend": (digest(forks=[AT, AT]), "forks of an epoch do not"),
    "digest with too many forks": (
        digest(forks=[at(stamp) for stamp in range(EPOCH_FORKS_MAX + 1)]),
        f"forks must be an array of 0 to {EPOCH_FORKS_MAX}",
    ),
    "digest with a short leader": (digest(leader=bytes(15)), "node must be 16 bytes"),
    "short state hash": (digest(state_hash=bytes(15)), "state_hash must be 16"),
    "number as a flag": (digest(serves=1), "serves must be true or false"),
    "ack with a missing field": ([13, 1, DISK, AT, 1, True], "an Ack must be an array of"),
    "ack of a position after 2262": ([13, 1, DISK, LATE, 1, True, False], "stamp of position"),
    "ack with a round of 64 bits": ([13, 1, DISK, AT, 1 << 63, True, False], "round must be"),
    "pull of 0 bytes": ([3, AT, 0], "bytes_max must be a number from 1"),
    "pull of too many bytes": ([3, AT, PULL_BYTES_MAX + 1], "bytes_max must be a number"),
    "snapshot after a long key": ([5, 1, [NAMESPACE, b"k" * 513], 1, []], "key must be 0 to 512"),
    "snapshot after a namespace without a key": ([5, 1, [NAMESPACE], 1, []], "a row key must be"),
    "snapshot part with a repeated row": (
        [6, 1, None, None, [NAMESPACE, b"k", ROW] * 2, AT, AT, AT, [], [], []],
        "do not ascend",
    ),
    "snapshot part with a row before its start": (
        [6, 1, ROW_KEY, None, KEYED_ROW, AT, AT, AT, [], [], []],
        "do not ascend",
    ),
    "snapshot part with a row after its end": (
        [6, 1, None, [NAMESPACE, b"j"], KEYED_ROW, AT, AT, AT, [], [], []],
        "ends before its last row",
    ),
    "snapshot part that ends at its start": (
        [6, 1, ROW_KEY, ROW_KEY, [], AT, AT, AT, [], [], []],
        "before its start",
    ),
    "forward with too many operations": (
        forward(*[[3, NAMESPACE, False]] * 10_001),
        f"0 to {OPS_PER_WRITE_MAX}",
    ),
    "forward with too many bytes": (
        forward(put(value=bytes(ROW_VALUE_BYTES_MAX)), put(value=bytes(40_000), expiry=1)),
        "the limit is 229376",
    ),
    "forward with a deadline of 64 bits": (
        [7, 1, 1, 1 << 63, [[3, NAMESPACE, False]], 0, [], 0],
        "deadline_ns",
    ),
    "forward with an unknown acknowledgement": (
        [7, 1, 1, 1_000, [[3, NAMESPACE, False]], max(Acknowledge) + 1, [], 0],
        "acknowledge must be a number from 0 to 2",
    ),
    "forward with a boolean as its acknowledgement": (
        [7, 1, 1, 1_000, [[3, NAMESPACE, False]], True, [], 0],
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
    "rename by title": (forward([15, "a", 5, bytes(16), "b"]), "only a put or a delete"),
    "put by an empty title": (forward([15, "", *put()]), "title"),
    "put by two titles": (forward([15, "a", 15, "b", *put()]), "an operation"),
    "forward with three tokens": ([7, 1, 1, 1, [], 0, [bytes(32)] * 3, 0], "tokens must"),
    "forward with too many relays": ([7, 1, 1, 1, [], 0, [], TRANSIT_HOPS_MAX + 1], "relays must"),
    "digest with too many relays": (
        digest(relays=[bytes(16)] * (TRANSIT_HOPS_MAX + 1)),
        "relays must",
    ),
    "digest with a short relay": (digest(relays=[bytes(8)]), "node must"),
    "list of one put": (forward([7, NAMESPACE, b"k", b"v"]), "two or more keys"),
    "list of puts with an empty key": (forward([7, NAMESPACE, b"", b"v", b"l", b"v"]), "key must"),
    "list of puts with text as a value": (
        forward([7, NAMESPACE, b"k", b"v", b"l", "v"]),
        "value must",
    ),
    "puts that are not in one list": (forward(put(), put()), "must be in one list"),
    "chunks that are not in pairs": (
        [6, 1, None, None, [], AT, AT, AT, [bytes(32)], [], []],
        "chunks are not in pairs",
    ),
    "snapshot request for too many parts": (
        [5, 1, None, SNAPSHOT_PARTS_MAX + 1, []],
        "parts must be",
    ),
    "too many runs": (runs(*[0, NAMESPACE, HASH] * (RUNS_MAX + 1)), "runs must be"),
    "runs that are not in groups of three": (runs(0, NAMESPACE), "not in groups of three"),
    "run that shares too much": (runs(1, NAMESPACE, HASH), "the shared bytes of a run must be"),
    "run without a namespace": (runs(0, b"k", HASH), "namespace must be"),
    "run with a short hash": (runs(0, NAMESPACE, b"h"), "digest must be"),
    "repeated run": (runs(0, NAMESPACE, HASH, 16, b"", HASH), "runs do not ascend"),
    "run with repeated bytes": (runs(0, NAMESPACE, HASH, 0, NAMESPACE + b"k", HASH), "repeats"),
    "equal range without an end": (equal(None), "not in pairs"),
    "equal range up to the last key": (equal(None, None), "do not ascend within"),
    "empty equal range": (equal(ROW_KEY, ROW_KEY), "do not ascend within"),
    "equal ranges that overlap": (equal(None, ROW_KEY, None, ROW_KEY), "do not ascend within"),
    "equal range beyond its part": (equal(None, [NAMESPACE, b"zz"]), "do not ascend within"),
    "operation of an unknown kind": (forward([17, NAMESPACE]), "unknown kind"),
    "unknown jurisdiction": (
        forward([6, NAMESPACE, bytes(16), "t", "moon", ""]),
        "unknown jurisdiction",
    ),
    "unknown mode": (forward([6, NAMESPACE, bytes(16), "t", "", "slow"]), "or mode"),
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
        forward(put(metadata=bytes(ROW_METADATA_BYTES_MAX + 1))),
        "metadata must be",
    ),
    **{
        f"put with a TTL and {name}": (forward(put(expiry=[60], **change)), reason)
        for name, change, reason in (
            ("a short namespace", {"namespace": b"n"}, "namespace must be"),
            ("a number as its namespace", {"namespace": 1}, "namespace must be"),
            ("a key reserved for Purges", {"namespace": bytes(16), "key": b"\0"}, "reserved for"),
            ("an empty key", {"key": b""}, "key must be"),
            ("a long key", {"key": bytes(KEY_BYTES_MAX + 1)}, "key must be"),
            ("text as its key", {"key": "k"}, "key must be"),
            ("a long value", {"value": bytes(ROW_VALUE_BYTES_MAX + 1)}, "value must be"),
            ("text as its value", {"value": "v"}, "value must be"),
            ("text as its metadata", {"metadata": "{}"}, "metadata must be"),
            ("a number as its condition", {"condition": 0}, "condition must be"),
        )
    },
    "put with a TTL and a boolean as its kind": (
        forward([False, *put(expiry=[60])[1:]]),
        "the kind of an operation",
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
    "deletion of a namespace with a short id": (forward([3, bytes(8), False]), "namespace must be"),
    "unknown ending": ([8, 1, [3, *OUTCOME[1:]]], "ending must be"),
    "outcome with a long code": ([8, 1, [1, "c" * 65, *OUTCOME[2:]]], "code must be"),
    "outcome with a long message": ([8, 1, [1, "c", "m" * 1_025, *OUTCOME[3:]]], "message must be"),
    "outcome with a short version": (
        [8, 1, [1, "c", "", bytes(10), *OUTCOME[4:]]],
        "version must be",
    ),
    "bytes as members": ([9, b"m", False, EPOCH], "members must be"),
    "roster with null for removed": ([9, [], None, EPOCH], "removed must be true or false"),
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
    "entry that ends after 2262": (entry(position=LATE), "the stamp of position is above"),
    "entry that begins after 2262": (entry(after=LATE, position=at(9, 2)), "the stamp of after"),
    "pull from after 2262": ([3, LATE, 1], "the stamp of after"),
    "pull that ended after 2262": ([4, LATE, 0], "the stamp of upto"),
    "row with the stamp 0": (entry(rows=row_at(0)), "the stamp of a row must be a number from 1"),
    "row with a stamp after 2262": (entry(rows=row_at(STAMP_MAX + 1)), "the stamp of a row must"),
    "snapshot part with a row after 2262": (
        [6, 1, None, None, row_at(STAMP_MAX + 1), AT, AT, AT, [], [], []],
        "the stamp of a row must be",
    ),
    "snapshot part with uncovered rows after 2262": (
        [6, 1, None, None, [], AT, LATE, AT, [], [], []],
        "the stamp of uncovered",
    ),
    "digest with a position after 2262": (digest(position=LATE), "the stamp of position"),
    "digest with a fork after 2262": (digest(forks=[LATE]), "the stamp of a fork"),
    "digest with a log start after 2262": (digest(log_start=LATE), "the stamp of log_start"),
    "member with an incarnation of 64 bits": (
        roster([MEMBER[0], 1 << 63, *MEMBER[2:]]),
        "incarnation must be a number",
    ),
}


@pytest.mark.parametrize(("message", "error"), INVALID.values(), ids=INVALID.keys())
def test_invalid_field_is_rejected_with_its_name(message: list[Any], error: str) -> None:
    good = cbor2.loads(encode_message(Pull(AT, 1)))
    with pytest.raises(RemoteProtocolError, match=error):
        unpack_link(cbor2.dumps([good, message]))
