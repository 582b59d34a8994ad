"""The trace of a run: one line for each event, and a digest of all lines.

Decides: how an event is described in one line.
Keeps true: equal runs have equal digests. Only the last lines are kept.
In and out: events and messages in; text out.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Any

from kvp2p.core.data import messages, operations
from kvp2p.core.machine import events
from kvp2p.core.transaction import batches
from kvp2p.sim.virtual_time import SECOND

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
    """Describe a message in a few words. Issuers are shown by their first four hex digits."""
    show = _MESSAGES.get(type(message))
    return show(message) if show is not None else type(message).__name__


def show_event(event: events.Event) -> str:
    """Describe an event in a few words."""
    show = _EVENTS.get(type(event))
    return show(event) if show is not None else type(event).__name__


def show_batch(batch: batches.Batch) -> str:
    """Describe a batch in a few words."""
    match batch:
        case batches.WriteGroup(issuer=issuer, writes=writes, term=term):
            return f"WriteGroup term {term} {issuer.hex()[:4]} {len(writes)} writes"
        case batches.FrameBatch(frame=frame):
            return f"FrameBatch {show_message(frame)}"
        case batches.SnapshotBatch(part=part, end=end):
            ending = "" if end is None else f" end {end!r}"
            return f"SnapshotBatch {show_message(part)}{ending}"
        case batches.NodeStateBatch(designation=designation, promise=promise, restored=restored):
            mark = "" if restored is None else f" restored {restored}"
            promised = "" if promise is None else f" promise {show_designation(promise)}"
            return f"NodeStateBatch {show_designation(designation)}{promised}{mark}"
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
    version = "" if outcome.version is None else f" {outcome.version.hex()[6:24]}"
    return f"{outcome.ending.name}{version} {outcome.code}{'' if outcome.visible else ' pending'}"


def show_designation(designation: messages.Designation | None) -> str:
    """Describe a designation in a few words."""
    if designation is None:
        return "no leader"
    issuer, node = designation.first_issuer.hex()[:4], designation.node.hex()[:4]
    return f"term {designation.term} {issuer} to {node}"


def _show_frame(frame: messages.Frame) -> str:
    positions = f"({frame.after:x}, {frame.upto:x}] {len(frame.positions)} of {len(frame.rows)}"
    return f"Frame {frame.issuer.hex()[:4]} {positions}"


def _show_digest(digest: messages.Digest) -> str:
    leads = "" if digest.leads is None else f" leads as {digest.leads.hex()[:4]}"
    uncovered = "" if digest.comparable else " with uncovered rows"
    state = f"{digest.vector!r} H {digest.state_hash.hex()[:6]}{uncovered}{leads}"
    return (
        f"Digest {state}, {show_designation(digest.designation)}{_show_election(digest.election)}"
    )


def _show_election(election: messages.ElectionState) -> str:
    words = [name for name in ("asks", "serves", "misses") if getattr(election, name)]
    heard = " ".join(node.hex()[:4] for node in election.hears)
    return f", promised {show_designation(election.promise)} {' '.join(words)} hears {heard}"


_MESSAGES: dict[type, Callable[[Any], str]] = {
    messages.Frame: _show_frame,
    messages.Digest: _show_digest,
    messages.Pull: lambda pull: f"Pull {pull.issuer.hex()[:4]} after {pull.after:x}",
    messages.PullEnd: lambda end: (
        f"PullEnd {end.issuer.hex()[:4]} {end.upto:x}{' trimmed' if end.trimmed else ''}"
    ),
    messages.SnapshotRequest: lambda snapshot: (
        f"SnapshotRequest {snapshot.snapshot} after {snapshot.after and snapshot.after[1][:24]!r}"
    ),
    messages.SnapshotPart: lambda part: (
        f"SnapshotPart {part.snapshot} {len(part.rows)} rows {part.vector!r}"
        f"{'' if part.upto else ' last'}"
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
    messages.Roster: lambda roster: f"Roster of {len(roster.members)}",
    messages.Ack: lambda one: (
        f"Ack {one.issuer.hex()[:4]} {one.upto:x} {one.chunks_upto:x} heard {one.heard_ns}"
    ),
}

_EVENTS: dict[type, Callable[[Any], str]] = {
    events.Start: lambda start: (
        f"Start {start.store.vector!r}, {show_designation(start.store.designation)}"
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
    events.Await: lambda wait: f"Await {wait.request} {wait.version.hex()[6:24]}",
    events.Persisted: lambda done: f"Persisted {done.ticket} {done.result.vector!r}",
    events.PersistFailed: lambda failed: f"PersistFailed {failed.ticket}",
    events.CloseIssuer: lambda close: f"CloseIssuer {close.request} {close.issuer.hex()[:4]}",
    events.ForceLeader: lambda force_leader: f"ForceLeader {force_leader.request}",
    events.MoveLeader: lambda move: f"MoveLeader {move.request} to {move.successor.hex()[:4]}",
}
