"""The trace of a run: one line for each event, and a digest of all lines.

Decides: how an event is described in one line.
Keeps true: equal runs have equal digests. Only the last lines are kept.
In and out: events and messages in; text out.
"""

from collections import deque
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Any

from kvp2p.core.data import messages, operations
from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.ids import FIRST_EPOCH, Version, version_epoch, version_stamp, version_term
from kvp2p.core.member import events
from kvp2p.core.state import batches
from tests.simulator.world.virtual_time import SECOND

LINES_KEPT_MAX = 400


class Trace:
    """Keeps the last lines and a digest of all lines. `printer` gets every line."""

    __slots__ = ("_digest", "_undigested", "lines", "printer")

    def __init__(self, printer: Callable[[str], None] | None = None) -> None:
        self.lines: deque[str] = deque(maxlen=LINES_KEPT_MAX)
        self.printer = printer
        self._digest = blake2b(digest_size=16)
        self._undigested: list[str] = []

    def add(self, at_ns: int, text: str) -> None:
        """Add one line."""
        line = f"{at_ns / SECOND:11.6f} {text}"
        self.lines.append(line)
        self._undigested.append(line)
        # It is several times faster to hash many lines at once.
        if len(self._undigested) >= LINES_KEPT_MAX:
            self._hash()
        if self.printer is not None:
            self.printer(line)

    def digest(self) -> str:
        """Return 32 hex digits that identify all lines so far."""
        self._hash()
        return self._digest.hexdigest()

    def _hash(self) -> None:
        self._digest.update("".join(self._undigested).encode())
        self._undigested.clear()


def show_message(message: messages.Message) -> str:
    """Describe a message in a few words."""
    show = _MESSAGES.get(type(message))
    return show(message) if show is not None else type(message).__name__


def show_event(event: events.Event) -> str:
    """Describe an event in a few words."""
    show = _EVENTS.get(type(event))
    return show(event) if show is not None else type(event).__name__


def show_batch(batch: batches.Batch) -> str:
    """Describe a batch in a few words."""
    match batch:
        case batches.AppendBatch(entries=entries) | batches.ApplyBatch(entries=entries):
            return f"{type(batch).__name__} {', '.join(map(_show_entry, entries))}"
        case batches.SnapshotBatch(part=part, end=end):
            ending = "" if end is None else f" end {show_version(end)}"
            return f"SnapshotBatch {show_message(part)}{ending}"
        case batches.RepairBatch(part=part, has_majority=has_majority):
            return f"RepairBatch {show_message(part)}{'' if has_majority else ' checksums only'}"
        case batches.NodeStateBatch(term_vote=term_vote) if term_vote is not None:
            return f"NodeStateBatch term {term_vote.term} for {_show_id(term_vote.voted_for)}"
        case batches.EpochBatch(epoch=epoch, discards_after=discards):
            return f"EpochBatch {_show_id(epoch.id)}{' discards' if discards else ''}"
        case batches.ChunkBatch(stage=stage, contents=contents, release=release):
            stored = _show_chunks([chunk for chunk, _ in contents])
            return (
                f"ChunkBatch stage {_show_chunks(stage)} contents {stored} "
                f"release {_show_chunks(release)}"
            )
        case _:
            return type(batch).__name__


def _show_chunks(chunks: Sequence[bytes]) -> str:
    return " ".join(chunk.hex()[:4] for chunk in chunks) or "-"


def show_outcome(outcome: operations.Outcome) -> str:
    """Describe an outcome in a few words."""
    version = "" if outcome.version is None else f" {show_version(outcome.version)}"
    return f"{outcome.ending.name}{version} {outcome.code}{'' if outcome.visible else ' pending'}"


def show_version(version: Version) -> str:
    """Describe a version by its term, the end of its stamp and, after a fork, its epoch."""
    epoch = version_epoch(version)
    suffix = "" if epoch == FIRST_EPOCH else f"@{_show_id(epoch)}"
    return f"{version_term(version)}:{version_stamp(version) & 0xFF_FFFF_FFFF:x}{suffix}"


def _show_id(identifier: bytes | None) -> str:
    return "-" if identifier is None else identifier.hex()[:4]


def _show_entry(entry: LogEntry) -> str:
    what = "Purge" if entry.purge else f"{len(entry.positions)} of {len(entry.rows)}"
    return f"({show_version(entry.after)}, {show_version(entry.position)}] {what}"


def _show_state(state: batches.StoreState) -> str:
    return _show_positions(state.tail.position, state.tail.last, state.uncovered)


def _show_positions(position: Version, last: Version, uncovered: Version) -> str:
    tail = "" if last == position else f" tail {show_version(last)}"
    beyond = f" uncovered {show_version(uncovered)}" if any(uncovered) else ""
    return f"{show_version(position)}{tail}{beyond}"


def _show_digest(digest: messages.Digest) -> str:
    positions = _show_positions(digest.position, digest.last, digest.uncovered)
    return (
        f"Digest epoch {_show_id(digest.epoch.id)} {positions} H {digest.state_hash.hex()[:6]} "
        f"term {digest.term} leader {_show_id(digest.leader)}{' serves' if digest.serves else ''}"
        f"{'' if digest.bootstrapped else ' not bootstrapped'}"
        f"{' no route' if digest.route is None else ''}"
        f"{''.join(f' via {_show_id(hop)}' for hop in digest.route or ())}"
    )


_MESSAGES: dict[type, Callable[[Any], str]] = {
    LogEntry: lambda entry: f"LogEntry {_show_entry(entry)}",
    messages.TailEntry: lambda message: f"TailEntry {_show_entry(message.entry)}",
    messages.Append: lambda append: (
        f"Append {_show_entry(append.entry)} commit {show_version(append.commit)}"
    ),
    messages.Heartbeat: lambda beat: (
        f"Heartbeat term {beat.term} commit {show_version(beat.commit)}"
        f"{'' if beat.is_healthy else ' not healthy'}"
    ),
    messages.RequestVote: lambda request: (
        f"RequestVote term {request.term} last {show_version(request.last)}"
        f"{' pre-vote' if request.is_pre_vote else ''}"
    ),
    messages.Vote: lambda vote: f"Vote term {vote.term}{' pre-vote' if vote.is_pre_vote else ''}",
    messages.Digest: _show_digest,
    messages.Pull: lambda pull: f"Pull after {show_version(pull.after)}",
    messages.PullEnd: lambda end: f"PullEnd {show_version(end.upto)} {end.result.name}",
    messages.SnapshotRequest: lambda snapshot: (
        f"SnapshotRequest {snapshot.snapshot} after {snapshot.after and snapshot.after[1][:24]!r}"
        f" with {len(snapshot.runs)} runs"
    ),
    messages.SnapshotPart: lambda part: (
        f"SnapshotPart {part.snapshot} {len(part.rows)} rows {show_version(part.position)}"
        f" {len(part.equal)} equal{'' if part.upto else ' last'}"
    ),
    messages.Forward: lambda forward: (
        f"Forward {forward.request} ({len(forward.operations)} operations)"
    ),
    messages.ForwardOutcome: lambda answer: (
        f"ForwardOutcome {answer.request} {show_outcome(answer.outcome)}"
    ),
    messages.ChunkPull: lambda pull: f"ChunkPull {pull.chunk.hex()[:4]} from {pull.offset}",
    messages.ChunkPart: lambda part: (
        f"ChunkPart {part.chunk.hex()[:4]} {part.offset} + {len(part.data)} of {part.total_bytes}"
    ),
    messages.ChunkMissing: lambda missing: f"ChunkMissing {missing.chunk.hex()[:4]}",
    messages.LaneFragment: lambda fragment: (
        f"LaneFragment of {len(fragment.data)} bytes{' last' if fragment.is_last else ''}"
    ),
    messages.Question: lambda question: (
        f"Question {question.number:x} to {_show_id(question.member)}"
    ),
    messages.MemberAnswer: lambda answer: (
        f"MemberAnswer {answer.number:x} of {len(answer.document)} bytes"
    ),
    messages.Roster: lambda roster: f"Roster of {len(roster.members)}",
    messages.Ack: lambda ack: (
        f"Ack term {ack.term} {show_version(ack.position)}{' gap' if ack.has_gap else ''}"
        f"{'' if ack.has_room else ' full'}"
    ),
}

_EVENTS: dict[type, Callable[[Any], str]] = {
    events.Start: lambda start: (
        f"Start as {_show_id(start.me.node)} in epoch {_show_id(start.store.state.epoch.id)} "
        f"{_show_state(start.store.state)} term {start.store.term_vote.term}"
    ),
    events.PeerUp: lambda up: f"PeerUp {up.peer.hex()[:4]}",
    events.PeerDown: lambda down: f"PeerDown {down.peer.hex()[:4]} {down.reason}",
    events.Received: lambda received: (
        f"{received.peer.hex()[:4]}: {show_message(received.message)}"
    ),
    events.SendFailed: lambda failed: (
        f"SendFailed {failed.peer.hex()[:4]} {show_message(failed.message)}"
    ),
    events.TimerFired: lambda timer: f"TimerFired {timer.token}",
    events.Write: lambda write: f"Write {write.request} ({len(write.operations)} operations)",
    events.StageChunk: lambda stage: (
        f"StageChunk {stage.request} of upload {stage.upload} {stage.chunk.hex()[:4]}"
    ),
    events.EndUpload: lambda end: f"EndUpload {end.upload}",
    events.Await: lambda wait: f"Await {wait.request} {show_version(wait.version)}",
    events.Persisted: lambda done: f"Persisted {done.ticket} {_show_state(done.result.state)}",
    events.PersistFailed: lambda failed: f"PersistFailed {failed.ticket}",
    events.Rejoin: lambda rejoin: f"Rejoin {rejoin.request} {_show_id(rejoin.peer)}",
    events.ForceLeader: lambda force_leader: f"ForceLeader {force_leader.request}",
    events.MoveLeader: lambda move: f"MoveLeader {move.request} to {move.successor.hex()[:4]}",
}
