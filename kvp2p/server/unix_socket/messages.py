"""Messages between a node and the other kvp2p processes of its machine, over a unix socket.

Keeps true: I10, a write is never sent again. When the socket closes before the outcome arrives, the
sender reports the outcome `unknown`.
In and out: the sender chooses a number for each request. The node answers each request with exactly
one `LocalOutcome` or `QueryAnswer`, which has the same number.

Deadlines are times on CLOCK_MONOTONIC, which all processes of a machine share. So the time that a
request spends in a queue counts towards its deadline.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvp2p.core.data.entry import ChunkId
from kvp2p.core.data.operations import Acknowledge, Operation, Outcome, Tokens
from kvp2p.core.ids import NodeId, Version


@dataclass(frozen=True, slots=True)
class Hello:
    """The first message of a process: its role (`gateway` or `api`) and process id."""

    role: str
    process_id: int


# Not frozen, because every write creates one, and setting a frozen field takes three times as long.
@dataclass(slots=True)
class SubmitWrite:
    """A write. The node answers with a LocalOutcome."""

    request: int
    deadline_ns: int
    operations: tuple[Operation, ...]
    acknowledge: Acknowledge = Acknowledge.DEFAULT
    tokens: Tokens = ()


@dataclass(slots=True)
class StageChunk:
    """Store a chunk of a large value.

    The node answers with a LocalOutcome when the chunk is durable. The sender chooses an `upload`
    number for each value. The node keeps the chunks until EndUpload, or until the connection
    closes.
    """

    request: int
    upload: int
    chunk: ChunkId
    content: bytes


@dataclass(frozen=True, slots=True)
class EndUpload:
    """End an upload, because its write has ended or was never sent. There is no answer."""

    upload: int


@dataclass(frozen=True, slots=True)
class Rejoin:
    """Change to the epoch of a linked peer. The journal keeps the rows that this node loses."""

    request: int
    peer: NodeId


@dataclass(frozen=True, slots=True)
class ForgetJournal:
    """Remove the rows with versions up to `upto` from this node's journal."""

    request: int
    upto: Version


@dataclass(frozen=True, slots=True)
class ForceLeader:
    """Make this node the leader and the only voter, because most voters are lost.

    The node answers with a LocalOutcome when it leads.
    """

    request: int


@dataclass(frozen=True, slots=True)
class MoveLeader:
    """Hand over the leadership to the node `successor`. Only the leader can do this.

    The node answers with a LocalOutcome when the successor leads.
    """

    request: int
    successor: NodeId


@dataclass(frozen=True, slots=True)
class RecoverToken:
    """Create an admin token whose text has this hash, because all others are lost.

    If `is_undone` is set, revoke this token again: its text could not be printed. The node answers
    with a LocalOutcome. Only the leader does this.
    """

    request: int
    token_hash: bytes
    is_undone: bool = False


@dataclass(frozen=True, slots=True)
class AwaitVersion:
    """Wait until readers of this node see all writes up to a version.

    The node answers with a LocalOutcome: acked, or refused with the code `not_caught_up`.
    """

    request: int
    version: Version
    deadline_ns: int


@dataclass(frozen=True, slots=True)
class Report:
    """All counters of a process since its start. Sent about once a second, if they have changed.

    The name of a counter is a Prometheus metric with its labels.
    """

    counters: tuple[tuple[str, int], ...]


@dataclass(frozen=True, slots=True)
class Query:
    """Request a JSON document, such as `status`. The node answers with a QueryAnswer."""

    request: int
    what: str


@dataclass(slots=True)
class LocalOutcome:
    """The outcome of a SubmitWrite, StageChunk, AwaitVersion, SetClock or an admin command."""

    request: int
    outcome: Outcome


@dataclass(frozen=True, slots=True)
class QueryAnswer:
    """A JSON document as bytes."""

    request: int
    body: bytes


@dataclass(frozen=True, slots=True)
class Readiness:
    """Whether this node has all data, and if not, why. Sent at the start and after each change,
    unless only the leader's clock has risen a little.

    `clock_ahead_ms` is the estimated clock of the leader minus CLOCK_MONOTONIC, or 0 if the node
    does not know it. Readers use it to decide which values have expired [I7]. When a later estimate
    is lower, readers stop their clock instead of turning it back, so expired values stay expired.

    `behind_since_ms`: at this time on CLOCK_MONOTONIC, the node began to lack entries of the
    leader. While the leader is disconnected, this is the time of the leader's last message, or
    earlier. Lags below LAG_REPORT_MS_MIN are not reported: the field is 0.

    `write_refusal` says why this node accepts no writes now. It is "" if it accepts them.
    """

    ready: bool
    reason: str
    clock_ahead_ms: int = 0
    behind_since_ms: int = 0
    write_refusal: str = ""


@dataclass(frozen=True, slots=True)
class SetClock:
    """Make the node's wall clock differ from the system's clock by `offset_ms`, in a test.

    The node answers with a LocalOutcome: acked, or refused with the code `clock_fixed` when the
    node was started without `--clock-offset-ms`.
    """

    request: int
    offset_ms: int  # negative: behind the system's clock


LocalMessage = (
    Hello
    | SubmitWrite
    | StageChunk
    | EndUpload
    | Rejoin
    | ForgetJournal
    | ForceLeader
    | MoveLeader
    | RecoverToken
    | AwaitVersion
    | Report
    | Query
    | LocalOutcome
    | QueryAnswer
    | Readiness
    | SetClock
)
