"""Splits the time of a write into hops, such as "gateway → node" or "leader: apply and sync".

The times come from the client, and from marks that the nodes recorded
(`kvp2p/server/node/write_tracing.py`). A mark is the time at which a node handled an event of a
write.

Decides: a hop ends when a member machine handles an event. So the time that the event spends in a
queue belongs to this hop. On the way to the leader, the marks of a write are found by the number of
its request, and from there on by its version. The time at which the gateway accepted the write is
calculated from the write's deadline.
Keeps true: the hops to the client add up to the time that the client waited. A write that lacks one
of its marks is left out.
In and out: all times are readings of CLOCK_MONOTONIC, which all processes of a machine share.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from kvp2p.core.limits import WRITE_DEADLINE_MS

MS = 1_000_000

TO_THE_CLIENT = (
    "client → gateway",
    "gateway → node (unix socket)",
    "node → leader (mesh)",
    "leader: queue, until the group is formed",
    "leader: judge",
    "leader: until a majority has the entry",
    "leader: apply and sync",
    "leader → node (mesh), the answer",
    "node: held until the write is here",
    "node → gateway → client",
)
TO_A_PEER = (
    "leader → peer (mesh), the entry",
    "peer: until it is committed and applied",
    "peer's gateway answers a read of it",
)


@dataclass(frozen=True, slots=True)
class Trace:
    """A write as its client saw it.

    `via` is the name of the node that the client wrote through, and `version` is in hex. `seen_ns`
    has the time at which each other node showed the write.
    """

    via: str
    version: str
    sent_ns: int
    acked_ns: int
    seen_ns: dict[str, int] = field(default_factory=dict)


@dataclass(slots=True)
class _Log:
    """All marks of one kind for the log.

    Each mark tells when a node handled a piece of the log. `uptos` has the last position of each
    piece.
    """

    uptos: list[str] = field(default_factory=list)
    marks: list[Sequence[str | int]] = field(default_factory=list)

    def add(self, upto: str, mark: Sequence[str | int]) -> None:
        # Skip an entry that arrives again, for example because of a pull.
        if not self.uptos or upto > self.uptos[-1]:
            self.uptos.append(upto)
            self.marks.append(mark)

    def first_at(self, version: str) -> Sequence[str | int] | None:
        """Return the mark of the piece that contains a version, or None."""
        index = bisect_left(self.uptos, version)
        return self.marks[index] if index < len(self.marks) else None


class NodeMarks:
    """The marks of one node, in dictionaries that find the marks of a write fast."""

    def __init__(self, marks: Iterable[Sequence[str | int]]) -> None:
        self.writes: dict[str | int, tuple[int, int]] = {}  # request → time, deadline
        self.outcomes: dict[str | int, int] = {}
        self.forwards: dict[tuple[str | int, str | int], int] = {}  # peer, request → time
        self._replies: list[tuple[str, str | int, int]] = []  # version, request, time; sorted
        self._logs = {kind: _Log() for kind in ("judged", "entry", "stored")}
        for mark in marks:
            self._add(mark)

    def _add(self, mark: Sequence[str | int]) -> None:
        kind = mark[0]
        at_ns = int(mark[1])
        match kind:
            case "write":
                self.writes[mark[2]] = (at_ns, int(mark[3]))
            case "outcome":
                self.outcomes[mark[2]] = at_ns
            case "reply" if mark[2] in self.writes:  # other replies go to waiting readers
                insort(self._replies, (str(mark[3]), mark[2], at_ns))
            case "forward":
                self.forwards[mark[2], mark[3]] = at_ns
            case "judged" | "entry" | "stored":
                self._logs[str(kind)].add(str(mark[2]), mark)
            case _:
                pass

    def reply(self, version: str) -> tuple[str | int | None, int]:
        """Return the request that contained the put with this version, and the time of its reply.

        A gateway merges puts into one request, whose reply has the version of the last put.
        """
        index = bisect_left(self._replies, (version,))
        return self._replies[index][1:] if index < len(self._replies) else (None, 0)

    def first(self, kind: str, version: str) -> Sequence[str | int] | None:
        """Return the mark of the piece of log that contains the write with this version.

        `kind` is `judged` (this leader made the piece), `entry` (it arrived from a peer) or
        `stored` (readers see it here).
        """
        return self._logs[kind].first_at(version)


def hops_ms(
    traces: Iterable[Trace],
    marks: Mapping[str, NodeMarks],
    leader: str,
    node_ids: Mapping[str, str],
) -> dict[str, list[float]]:
    """Return the samples of each hop in ms.

    A hop on the way to the client has one sample for each write. A hop on the way to a peer has one
    sample for each write and peer.
    """
    hops: dict[str, list[float]] = {name: [] for name in TO_THE_CLIENT + TO_A_PEER}
    for trace in traces:
        way = _way_to_the_client(trace, marks[trace.via], marks[leader], node_ids[trace.via])
        if way is None:
            continue
        _add_ways(hops, TO_THE_CLIENT, way)
        judged_ns = way[5]
        for name, node in marks.items():
            if name not in {leader, trace.via} and name in trace.seen_ns:
                entry, stored = (
                    node.first("entry", trace.version),
                    node.first("stored", trace.version),
                )
                if entry is not None and stored is not None:
                    stored_ns = int(stored[1])
                    _add_ways(hops, TO_A_PEER[:2], [judged_ns, int(entry[1]), stored_ns])
                    # The client sends its read only after the acknowledgement. If the peer has
                    # stored the write before that, the last hop begins with the acknowledgement.
                    _add_ways(
                        hops, TO_A_PEER[2:], [max(stored_ns, trace.acked_ns), trace.seen_ns[name]]
                    )
    return hops


def stored_everywhere_ms(traces: Iterable[Trace], marks: Mapping[str, NodeMarks]) -> list[float]:
    """Return for each write the ms from its start until the last node showed it.

    Leave out writes without a mark at one of the nodes.
    """
    found = []
    for trace in traces:
        stored = [node.first("stored", trace.version) for node in marks.values()]
        if None not in stored:
            found.append(
                (max(int(mark[1]) for mark in stored if mark is not None) - trace.sent_ns) / MS
            )
    return found


def digest_gaps_ms(marks: Iterable[Iterable[Sequence[str | int]]]) -> list[float]:
    """Return the ms between successive digests that a node received from the same peer."""
    gaps = []
    for of_node in marks:
        latest: dict[str | int, int] = {}
        for mark in of_node:
            if mark[0] == "digest":
                at_ns = int(mark[1])
                peer = mark[2]
                if peer in latest:
                    gaps.append((at_ns - latest[peer]) / MS)
                latest[peer] = at_ns
    return gaps


def _way_to_the_client(
    trace: Trace, via: NodeMarks, leader: NodeMarks, via_id: str
) -> list[int] | None:
    request, replied_ns = via.reply(trace.version)
    judged, stored = leader.first("judged", trace.version), leader.first("stored", trace.version)
    if request is None or judged is None or stored is None:
        return None
    written, outcome_ns = via.writes.get(request), via.outcomes.get(request)
    forward_ns = leader.forwards.get((via_id, request))
    if written is None or outcome_ns is None or forward_ns is None:
        return None
    taken_ns, deadline_ns = written
    gateway_ns = deadline_ns - WRITE_DEADLINE_MS * MS
    judged_ns, formed_ns = int(judged[1]), int(judged[3])
    synced_ns, committed_ns = int(stored[1]), int(stored[3])
    way = [
        trace.sent_ns,
        gateway_ns,
        taken_ns,
        forward_ns,
        formed_ns,
        judged_ns,
        committed_ns,
        synced_ns,
        outcome_ns,
        replied_ns,
    ]
    return [*way, trace.acked_ns]


def _add_ways(hops: dict[str, list[float]], names: Sequence[str], way: Sequence[int]) -> None:
    for name, begin_ns, end_ns in zip(names, way[:-1], way[1:], strict=True):
        hops[name].append((end_ns - begin_ns) / MS)
