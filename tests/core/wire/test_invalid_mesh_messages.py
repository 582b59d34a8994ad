"""Messages with an invalid field: the decoder rejects them and names the field."""

from typing import Any

import cbor2
import pytest
from msgspec import structs

from kvp2p.core.data.messages import Pull
from kvp2p.core.data.operations import Acknowledge, Delete, Put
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
from kvp2p.core.wire.mesh_codec import encode_message, unpack_link
from tests.core.wire.examples import CHUNK, DISK, EPOCH, NAMESPACE, ROW, at

AT = at(5)
KEYED_ROW = [NAMESPACE, b"k", ROW]


def entry(**changes: object) -> list[Any]:
    given = {"after": AT, "position": at(9), "positions": [9, 0], "rows": KEYED_ROW, "purge": None}
    return [1, *(given | changes).values()]


def purge(*fields: object) -> list[Any]:
    return entry(positions=[], rows=[], purge=fields)


def append(term: object = 1, commit: object = AT, **changes: object) -> list[Any]:
    return [14, term, 1, commit, entry(**changes)]


def digest(epoch: object = EPOCH, forks: object = (), **changes: object) -> list[Any]:
    given: dict[str, object] = {"epoch": [epoch, forks], "position": AT, "last": AT}
    given |= {"uncovered": AT, "log_start": AT, "state_hash": bytes(16), "bootstrapped": True}
    given |= {"disk": DISK, "term": 1, "leader": None, "serves": False, "wall_ms": 0, "clock_ms": 0}
    given |= {"has_room": True, "route": None, "lag_ms": 0, "ackable": AT, "clock_term": 0}
    return [2, *(given | changes).values()]


def put(**changes: object) -> list[Any]:
    given = structs.asdict(Put(NAMESPACE, b"k", b"v", b"{}"))
    return [0, *(given | changes).values()]


def delete(**changes: object) -> list[Any]:
    return [1, *(structs.asdict(Delete(NAMESPACE, b"k")) | changes).values()]


def plain_puts(*pairs: object) -> list[Any]:
    return [7, NAMESPACE, pairs]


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
    "number without fields": ([3], "Pull must be an array"),
    "unknown number": ([99, 1], "unknown kind"),
    "True as the number": ([True, *entry()[1:]], "unknown kind"),
    "array as the number": ([[], 1], "unknown kind"),
    "missing field": (entry()[:-1], "LogEntry must be an array"),
    "additional field": ([3, AT, 9, 9], "Pull must be an array"),
    "short position": ([4, AT[1:], 0], "upto.* length >= 20"),
    "unknown result of a pull": ([4, AT, 3], "result: Invalid enum value 3"),
    "entry that ends at its start": (entry(after=at(9)), "ends at or before its start"),
    "entry without positions": (
        entry(positions=[], rows=[]),
        "an entry has 0 positions; the limits are 1 and 4096",
    ),
    "probe that is not in an append": (entry(position=AT, positions=[], rows=[]), "before its"),
    "probe with rows": (append(position=AT, positions=[5, 0]), "ends at or before its start"),
    "positions not in pairs": (
        entry(positions=[8, 0, 1]),
        "positions: the items are not in groups of 2",
    ),
    "too many positions": (
        entry(positions=[1, 0] * 4_097),
        "an entry has 4097 positions; the limits are 1 and 4096",
    ),
    "repeated position": (entry(positions=[9, 0, 0, 0]), "do not ascend"),
    "position as bytes": (entry(positions=[b"\x09", 0]), "do not ascend"),
    "row index as a boolean": (entry(positions=[9, False]), "positions.* got `bool`"),
    "row index above the number of rows": (entry(positions=[9, 1]), "refers to a missing row"),
    "position above the end": (entry(positions=[10, 0]), "do not end at its last position"),
    "positions that end early": (entry(positions=[8, 0]), "do not end at its last position"),
    "position at the start": (entry(positions=[5, 0, 4, 0]), "position of an entry is at or"),
    "row without a position": (entry(rows=KEYED_ROW * 2), "a row without a position"),
    "row below its position": (entry(rows=row_at(8)), "below its position"),
    "row below its second position": (entry(positions=[8, 0, 1, 0], rows=row_at(8)), "below its"),
    "incomplete group of a row": (
        entry(rows=[NAMESPACE, b"k"]),
        "rows: the items are not in groups of 3",
    ),
    "row in a short namespace": (entry(rows=[b"n", b"k", ROW]), "rows.* length >= 16"),
    "row with an empty key": (entry(rows=[NAMESPACE, b"", ROW]), "a key has 0 bytes"),
    "row with a long key": (entry(rows=[NAMESPACE, b"k" * 513, ROW]), "a key has 513 bytes"),
    "row with a text key": (entry(rows=[NAMESPACE, "k", ROW]), "rows.* got `str`"),
    "number as a row": (entry(rows=[NAMESPACE, b"k", 1]), "rows.* got `int`"),
    "row with a key reserved for Purges": (entry(rows=[bytes(16), b"\x00k", ROW]), "reserved for"),
    "damaged row": (entry(rows=[NAMESPACE, b"k", ROW[:-1] + b"!"]), "does not match its checksum"),
    "truncated purge": (purge(AT, bytes(23)), "expired_upto.* length >= 24"),
    "purge with a missing field": (purge(AT), "Purge must be an array"),
    "purge with rows": (entry(purge=[AT, bytes(24)]), "both rows and a Purge"),
    "purge with a GC horizon above its start": (purge(at(6), bytes(24)), "GC horizon of a Purge"),
    "append with an entry of a later term": (append(0, bytes(20)), "position of a later term"),
    "append with a commit of a later term": (append(1, at(1, 2)), "position of a later term"),
    "append with a term of 33 bits": (append(1 << 32), "term.* <="),
    "heartbeat with a commit of a later term": ([15, 0, 1, AT, True], "position of a later term"),
    "heartbeat with a round of 64 bits": ([15, 1, 1 << 63, AT, True], "round.* <="),
    "request for a vote with a number as a flag": ([16, 1, AT, 1], "is_pre_vote.* got `int`"),
    "vote with a short disk": ([17, 1, DISK[1:], True], "disk.* length >= 8"),
    "handover without a term": ([18, None], "term.* got `null`"),
    "staging of no chunks": ([19, 1, [], False], "chunks.* length >= 1"),
    "staging of a chunk twice": ([19, 1, [CHUNK] * 2, False], "lists a chunk twice"),
    "staging of too many chunks": (
        [19, 1, [CHUNK] * (CHUNKS_PER_WRITE_MAX + 1), False],
        "chunks.* length <= 400",
    ),
    "tail pull with a field": ([22, 1], "TailPull must be an array"),
    "digest with a wall clock after 2262": (digest(wall_ms=WALL_MS_MAX + 1), "wall_ms.* <="),
    "digest with a leader clock after 2262": (digest(clock_ms=WALL_MS_MAX + 1), "clock_ms.* <="),
    "digest with a short epoch": (digest(epoch=EPOCH[1:]), "id.* length >= 4"),
    "digest with forks that do not ascend": (digest(forks=[AT, AT]), "forks of an epoch do not"),
    "digest with too many forks": (
        digest(forks=[at(stamp) for stamp in range(EPOCH_FORKS_MAX + 1)]),
        "forks.* length <= 16",
    ),
    "digest with a short leader": (digest(leader=bytes(15)), "leader.* length >= 16"),
    "short state hash": (digest(state_hash=bytes(15)), "state_hash.* length >= 16"),
    "number as a flag": (digest(serves=1), "serves.* got `int`"),
    "ack with a missing field": ([13, 1, DISK, AT, 1, True], "Ack must be an array"),
    "ack of a position after 2262": ([13, 1, DISK, LATE, 1, True, False], "stamp of position"),
    "ack with a round of 64 bits": ([13, 1, DISK, AT, 1 << 63, True, False], "round.* <="),
    "pull of 0 bytes": ([3, AT, 0], "bytes_max.* >= 1"),
    "pull of too many bytes": ([3, AT, PULL_BYTES_MAX + 1], "bytes_max.* <= 2097152"),
    "snapshot after a long key": ([5, 1, [NAMESPACE, b"k" * 513], 1, []], "after.* length <= 512"),
    "snapshot after a namespace without a key": (
        [5, 1, [NAMESPACE], 1, []],
        "after.* length 2, got 1",
    ),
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
        forward(*[[3, NAMESPACE, False, False, ""]] * 10_001),
        "operations: a write has more than 10000 operations",
    ),
    "forward with too many bytes": (
        forward(put(value=bytes(ROW_VALUE_BYTES_MAX)), put(value=bytes(40_000), expires_at=1)),
        "the limit is 229376",
    ),
    "forward with a deadline of 64 bits": (
        [7, 1, 1, 1 << 63, [[3, NAMESPACE, False, False, ""]], 0, [], 0],
        "deadline_ns",
    ),
    "forward with an unknown acknowledgement": (
        [7, 1, 1, 1_000, [[3, NAMESPACE, False, False, ""]], max(Acknowledge) + 1, [], 0],
        "acknowledge: Invalid enum value 3",
    ),
    "forward with a boolean as its acknowledgement": (
        [7, 1, 1, 1_000, [[3, NAMESPACE, False, False, ""]], True, [], 0],
        "acknowledge.* got `bool`",
    ),
    "pong with a clock of 64 bits": ([33, 1, 1 << 63], "clock_ns"),
    "list of puts without a last value": (
        forward(plain_puts(b"k", b"v", b"l")),
        "pairs: the items are not in groups of 2",
    ),
    "list of too many puts": (
        forward(plain_puts(*[b"k", b""] * (OPS_PER_WRITE_MAX + 1))),
        "pairs.* length <= 10000",
    ),
    "rename by title": (forward([5, bytes(16), "b", "a"]), "RenameNamespace must be an array"),
    "put by a long title": (forward(put(by_title="t" * 513)), "title"),
    "put by two titles": (forward([*put(by_title="a"), "b"]), "Put must be an array"),
    "forward with three tokens": ([7, 1, 1, 1, [], 0, [bytes(32)] * 3, 0], "tokens.* length <= 2"),
    "forward with too many hops": ([7, 1, 1, 1, [], 0, [], TRANSIT_HOPS_MAX + 1], "hops.* <= 6"),
    "digest with too many hops": (
        digest(route=[bytes(16)] * (TRANSIT_HOPS_MAX + 1)),
        "route.* length <= 6",
    ),
    "digest with a short id in its route": (digest(route=[bytes(8)]), "route.* length >= 16"),
    "list of no puts": (forward(plain_puts()), "pairs.* length >= 1"),
    "list of puts with an empty key": (
        forward(plain_puts(b"", b"v", b"l", b"v")),
        "pairs.* length >= 1",
    ),
    "list of puts with text as a value": (
        forward(plain_puts(b"k", b"v", b"l", "v")),
        "pairs.* got `str`",
    ),
    "puts that are not in one list": (
        forward(*[plain_puts(b"k", b"v")] * 2),
        "must be in one list",
    ),
    "chunks that are not in pairs": (
        [6, 1, None, None, [], AT, AT, AT, [bytes(32)], [], []],
        "chunks: the items are not in groups of 2",
    ),
    "snapshot request for too many parts": (
        [5, 1, None, SNAPSHOT_PARTS_MAX + 1, []],
        "parts.* <= 8",
    ),
    "too many runs": (
        runs(*[0, NAMESPACE, HASH] * (RUNS_MAX + 1)),
        "runs: there are more than 32 runs",
    ),
    "runs that are not in groups of three": (
        runs(0, NAMESPACE),
        "runs: the items are not in groups of 3",
    ),
    "run that shares too much": (
        runs(1, NAMESPACE, HASH),
        "runs: a run has a wrong number of shared bytes",
    ),
    "run without a namespace": (runs(0, b"k", HASH), "runs.* length >= 16"),
    "run with a short hash": (runs(0, NAMESPACE, b"h"), "runs.* length >= 16"),
    "repeated run": (runs(0, NAMESPACE, HASH, 16, b"", HASH), "runs do not ascend"),
    "run with repeated bytes": (
        runs(0, NAMESPACE, HASH, 0, NAMESPACE + b"k", HASH),
        "runs: a run has a wrong number of shared bytes",
    ),
    "equal range without an end": (equal(None), "equal: the items are not in groups of 2"),
    "equal range up to the last key": (equal(None, None), "equal.* got `null`"),
    "empty equal range": (equal(ROW_KEY, ROW_KEY), "do not ascend within"),
    "equal ranges that overlap": (equal(None, ROW_KEY, None, ROW_KEY), "do not ascend within"),
    "equal range beyond its part": (equal(None, [NAMESPACE, b"zz"]), "do not ascend within"),
    "operation of an unknown kind": (forward([17, NAMESPACE]), "unknown kind"),
    "unknown jurisdiction": (
        forward([2, NAMESPACE, bytes(16), "t", "moon", ""]),
        "unknown jurisdiction",
    ),
    "unknown mode": (forward([2, NAMESPACE, bytes(16), "t", "", "slow"]), "or mode"),
    "operation with a boolean as its kind": (
        forward([False, NAMESPACE]),
        "operations: an operation has an unknown kind",
    ),
    "put with two expiries": (forward(put(expires_at=1, expires_in=1)), "both expires_at and"),
    "plain put outside a list": (forward(put(metadata=None)), "must be in a list of Puts"),
    "list of puts with a key reserved for Purges": (
        forward([7, bytes(16), [b"\0", b""]]),
        "reserved for Purges",
    ),
    "lists with too many puts": (
        forward(plain_puts(*[b"k", b""] * OPS_PER_WRITE_MAX), put()),
        f"operations; the limit is {OPS_PER_WRITE_MAX}",
    ),
    "condition without its version": (forward(put(condition=1)), "VERSION_IS contradicts"),
    "version without its condition": (forward(delete(if_version=AT)), "ALWAYS contradicts"),
    "increment that is not atomic": (forward(put(is_increment=True)), "is not atomic"),
    **{
        f"atomic put with {flag}": (forward(put(is_atomic=True, **{flag: True})), "an atomic Put")
        for flag in ("is_chunked", "to_bucket", "is_object")
    },
    **{
        f"object with {flag}": (forward(put(is_object=True, **{flag: True})), "a Put of an object")
        for flag in ("is_chunked", "to_bucket")
    },
    "put that names no object": (forward(put(is_object=True)), "a chunk list cannot have 0 bytes"),
    "put with base64 as its value": (forward(put(value="YQ==")), "value.* got `str`"),
    "truncated outcome": ([8, 1, OUTCOME[:-1]], "Outcome must be an array"),
    "outcome with a boolean as a sum": ([8, 1, [*OUTCOME[:-1], [True]]], "sums.* got `bool`"),
    "append with a truncated entry": ([14, 1, 1, AT, [1, AT, AT]], "LogEntry must be an array"),
    "tail entry that is invalid": ([23, entry(after=at(9))], "ends at or before its start"),
    "too many rows": (
        entry(rows=[NAMESPACE, b"", b""] * 4_097),
        "there are 4097 rows; the limit is 4096",
    ),
    "run with text as its key": (
        runs(0, "k", HASH),
        "runs: a run must begin with a number and a byte string",
    ),
    "run with a long key": (
        runs(0, NAMESPACE + b"k" * 513, HASH),
        "runs: the key of a run has more than 512 bytes",
    ),
    "put that expires above the limit": (
        forward(put(expires_at=EXPIRES_AT_MAX + 1)),
        "expires_at.* <=",
    ),
    "put with a TTL above the limit": (
        forward(put(expires_in=EXPIRES_IN_MAX + 1)),
        "expires_in.* <=",
    ),
    "put with two TTLs": (forward(put(expires_in=(60, 61))), "expires_in.* got `array`"),
    "chunked put without a chunk list": (
        forward(put(is_chunked=True)),
        "a chunk list cannot have 1 bytes",
    ),
    "number as an operation": (forward(3), "an operation must be an array"),
    "put with a missing field": (forward(put()[:-1]), "Put must be an array"),
    "put with an empty key": (forward(put(key=b"")), "key.* length >= 1"),
    "put with a key reserved for Purges": (
        forward(put(namespace=bytes(16), key=b"\x00")),
        "reserved for Purges",
    ),
    "delete of a key reserved for Purges": (
        forward(delete(namespace=bytes(16), key=b"\0k")),
        "reserved for Purges",
    ),
    "put with a long key": (forward(put(key=bytes(KEY_BYTES_MAX + 1))), "key.* length <= 512"),
    "put with a long value": (
        forward(put(value=bytes(ROW_VALUE_BYTES_MAX + 1))),
        "value.* length <= 196608",
    ),
    "put with long metadata": (
        forward(put(metadata=bytes(ROW_METADATA_BYTES_MAX + 1))),
        "metadata.* length <= 1537",
    ),
    **{
        f"put with a TTL and {name}": (forward(put(expires_in=60, **change)), reason)
        for name, change, reason in (
            ("a short namespace", {"namespace": b"n"}, "namespace: Expected"),
            ("a number as its namespace", {"namespace": 1}, "namespace: Expected"),
            ("a key reserved for Purges", {"namespace": bytes(16), "key": b"\0"}, "reserved for"),
            ("an empty key", {"key": b""}, "key: Expected"),
            ("a long key", {"key": bytes(KEY_BYTES_MAX + 1)}, "key: Expected"),
            ("text as its key", {"key": "k"}, "key: Expected"),
            ("a long value", {"value": bytes(ROW_VALUE_BYTES_MAX + 1)}, "value: Expected"),
            ("text as its value", {"value": "v"}, "value: Expected"),
            ("text as its metadata", {"metadata": "{}"}, "metadata: Expected"),
            ("a boolean as its condition", {"condition": False}, "condition: Expected"),
        )
    },
    "put with a TTL and a boolean as its kind": (
        forward([False, *put(expires_in=60)[1:]]),
        "operations: an operation has an unknown kind",
    ),
    "put with an unknown condition": (forward(put(condition=4)), "condition: Invalid enum value 4"),
    "put with a short version as its condition": (
        forward(put(condition=1, if_version=bytes(10))),
        "if_version.* length >= 20",
    ),
    "delete of an empty key": (forward(delete(key=b"")), "key.* length >= 1"),
    "delete with an additional field": (forward([*delete(), 1]), "Delete must be an array"),
    "namespace with an empty title": (
        forward([2, NAMESPACE, bytes(16), "", "", ""]),
        "title.* length >= 1",
    ),
    "namespace with a long title": (
        forward([2, NAMESPACE, bytes(16), "t" * 513, "", ""]),
        "title.* length <= 512",
    ),
    "namespace with a short account": (
        forward([2, NAMESPACE, bytes(8), "t", "", ""]),
        "account.* length >= 16",
    ),
    "deletion of a namespace with a short id": (
        forward([3, bytes(8), False, False, ""]),
        "namespace.* length >= 16",
    ),
    "unknown ending": ([8, 1, [3, *OUTCOME[1:]]], "ending: Invalid enum value 3"),
    "outcome with a long code": ([8, 1, [1, "c" * 65, *OUTCOME[2:]]], "code.* length <= 64"),
    "outcome with a long message": (
        [8, 1, [1, "c", "m" * 1_025, *OUTCOME[3:]]],
        "message.* length <= 1024",
    ),
    "outcome with a short version": (
        [8, 1, [1, "c", "", bytes(10), *OUTCOME[4:]]],
        "version.* length >= 20",
    ),
    "bytes as members": ([9, b"m", False, EPOCH], "members.* got `bytes`"),
    "roster with null for removed": ([9, [], None, EPOCH], "removed.* got `null`"),
    "too many members": (roster(*[MEMBER] * 1_025), "members.* length <= 64"),
    "member with a long URL": (
        roster([*MEMBER[:3], "u" * 513, *MEMBER[4:]]),
        "mesh_url.* length <= 512",
    ),
    "member without a name": (roster([*MEMBER[:2], None, *MEMBER[3:]]), "name.* got `null`"),
    "member with a short id": (roster([b"i", *MEMBER[1:]]), "node.* length >= 16"),
    "missing chunk with a short id": ([12, bytes(16)], "chunk.* length >= 32"),
    "chunk pull from above its end": (
        [10, CHUNK, CHUNK_BYTES, CHUNK_PART_BYTES],
        "offset.* <= 262143",
    ),
    "chunk pull in parts that are too small": (
        [10, CHUNK, 0, 255],
        "part_bytes.* >= 256",
    ),
    "chunk pull in parts that are too large": (
        [10, CHUNK, 0, CHUNK_PART_BYTES + 1],
        "part_bytes.* <= 65536",
    ),
    "part of an empty chunk": ([11, CHUNK, 0, 0, b""], "total_bytes.* >= 1"),
    "empty part": ([11, CHUNK, 0, 1, b""], "data.* length >= 1"),
    "part of a chunk that is too long": (
        [11, CHUNK, 0, CHUNK_BYTES + 1, b"d"],
        "total_bytes.* <= 262144",
    ),
    "part that begins after the chunk": (
        [11, CHUNK, 3, 3, b"d"],
        "a ChunkPart goes beyond the end of its chunk",
    ),
    "part that ends after the chunk": (
        [11, CHUNK, 2, 3, b"da"],
        "goes beyond the end of its chunk",
    ),
    "part that is too long": (
        [11, CHUNK, 0, CHUNK_BYTES, bytes(CHUNK_PART_BYTES + 1)],
        "data.* length <= 65536",
    ),
    "number as a part": ([11, CHUNK, 0, 1, 1], "data.* got `int`"),
    "ping without a number": ([32, None], "number.* got `null`"),
    "pong with an additional field": ([33, 1, 2, 3], "Pong must be an array"),
    "credit for the control lane": ([34, 0, 1], "the control lane has no credit"),
    "credit of 0 bytes": ([34, 1, 0], "taken_bytes.* >= 1"),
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
        "incarnation.* <=",
    ),
}


@pytest.mark.long
@pytest.mark.parametrize(("message", "error"), INVALID.values(), ids=INVALID.keys())
def test_invalid_field_is_rejected_with_its_name(message: list[Any], error: str) -> None:
    good = cbor2.loads(encode_message(Pull(AT, 1)))
    with pytest.raises(RemoteProtocolError, match=error):
        unpack_link(cbor2.dumps([good, message]))


@pytest.mark.parametrize("secret", ["secret", b"secret", ["secret"]])
def test_error_names_the_field_but_not_its_contents(secret: object) -> None:
    with pytest.raises(RemoteProtocolError, match=r"^PullEnd\.result: ") as raised:
        unpack_link(cbor2.dumps([[4, AT, secret]]))
    assert "secret" not in str(raised.value)
