"""Floods: many messages of one kind, each with new ids. They reveal a machine that stores something
for each id without a limit.

Keeps true: the codec accepts every message. The same kind, count and state of the machine always
give the same messages.
"""

from collections.abc import Callable, Iterator
from typing import Final

from kvp2p.core.data.log_entry import LogEntry, entry_of
from kvp2p.core.data.messages import (
    Ack,
    Append,
    Digest,
    Forward,
    Member,
    Message,
    Roster,
    StageChunks,
    Vote,
)
from kvp2p.core.data.operations import Put
from kvp2p.core.data.row import ChunkId, ChunkList, Kind, encode_chunk_list, encode_row
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    DiskId,
    NamespaceId,
    NodeId,
    Stamp,
    make_version,
    version_stamp,
    version_term,
)
from kvp2p.core.limits import ROSTER_ROWS_MAX, STAMP_MAX, TERM_MAX
from kvp2p.core.member.machine import MemberMachine
from kvp2p.core.wire.mesh_codec import encode_message, pack

_SPACE: Final = NamespaceId(b"F" * 16)
_NAMESAKES: Final = ROSTER_ROWS_MAX  # the number of members in one roster


def _next_entry(machine: MemberMachine, value: bytes) -> LogEntry | None:
    """Return an entry that continues the machine's log, or None if no stamp is left."""
    after = machine.log.last
    stamp = Stamp(version_stamp(after) + 1)
    term = max(machine.shared.term, version_term(after))
    position = make_version(term, stamp, machine.shared.store.epoch.id)
    if stamp > STAMP_MAX:
        return None
    row = encode_row(Kind.VALUE, value, None, 0, position)
    return entry_of(after, position, {stamp: (_SPACE, b"key", row)})


def _entries(_: int, machine: MemberMachine) -> Message:
    return _next_entry(machine, b"") or Digest()


def _appends(number: int, machine: MemberMachine) -> Message:
    """Return an Append that is never committed."""
    entry = _next_entry(machine, bytes(100_000))
    if entry is None:
        return Digest()
    return Append(version_term(entry.position), number + 1, VERSION_ZERO, entry)


def _votes(number: int, machine: MemberMachine) -> Message:
    """Return a vote or a pre-vote from a new disk."""
    term = min(TERM_MAX, machine.shared.term + number % 2)
    return Vote(term, DiskId(number.to_bytes(7, "big") + b"!"), is_pre_vote=number % 2 == 1)


def _acks(number: int, machine: MemberMachine) -> Message:
    """Return an ack from a new disk."""
    return Ack(machine.shared.term, DiskId(number.to_bytes(8, "big")), machine.log.last, 1)


def _chunks(number: int) -> tuple[ChunkId, ...]:
    return tuple(
        ChunkId(number.to_bytes(16, "big") + index.to_bytes(16, "big")) for index in range(100)
    )


def _stagings(number: int, _: MemberMachine) -> Message:
    return StageChunks(number, _chunks(number))


def _rosters(number: int, _: MemberMachine) -> Message:
    members = 60
    nodes = [
        NodeId(b"flood" + (number * members + index).to_bytes(11, "big"))
        for index in range(members)
    ]
    return Roster(
        tuple(
            Member(
                node=node,
                incarnation=1,
                name=f"n{node.hex()}",
                mesh_url="ws://" + "\U0001f41f" * 500,
                data_url="",
            )
            for node in nodes
        )
    )


def _namesakes(number: int, _: MemberMachine) -> Message:
    nodes = [
        NodeId(b"names" + (number * _NAMESAKES + index).to_bytes(11, "big"))
        for index in range(_NAMESAKES)
    ]
    return Roster(tuple(Member(node, 1, "one name for all", "", "") for node in nodes))


def _large_writes(number: int, machine: MemberMachine) -> Message:
    value = encode_chunk_list(ChunkList(100 * 256, 256, _chunks(number)))
    put = Put(_SPACE, b"key", value, is_chunked=True)
    return Forward(number, machine.shared.term, (1 << 63) - 1, (put,))


def _writes(number: int, machine: MemberMachine) -> Message:
    put = Put(SYSTEM_NAMESPACE, b"key", b"")
    return Forward(number, machine.shared.term, (1 << 63) - 1, (put,))


KINDS: Final[dict[str, Callable[[int, MemberMachine], Message]]] = {
    "acks": _acks,
    "appends": _appends,
    "entries": _entries,
    "large writes": _large_writes,
    "namesakes": _namesakes,
    "rosters": _rosters,
    "stagings": _stagings,
    "votes": _votes,
    "writes": _writes,
}


def flood(kind: str, count: int, machine: MemberMachine) -> Iterator[bytes]:
    """Yield `count` encoded messages of one kind. Each fits the machine's state at that moment."""
    for number in range(count):
        yield pack([encode_message(KINDS[kind](number, machine))])
