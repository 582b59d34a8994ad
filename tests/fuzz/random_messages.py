"""Random messages from a cluster member to a member machine. The codec accepts all of them.

Decides: some messages answer a request of the machine, some would be right at another moment, and
some are made up.
Keeps true: the same random numbers and the same state of the harness give the same message.
"""

from collections.abc import Callable
from random import Random
from typing import Final

from msgspec import structs

from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.log_entry import LogEntry, Purge, RowKey
from kvp2p.core.data.messages import (
    Ack,
    Append,
    ChunkMissing,
    ChunkPart,
    ChunkPull,
    ChunksStaged,
    Digest,
    DigestRequest,
    Forward,
    ForwardOutcome,
    Heartbeat,
    Lane,
    LaneFragment,
    Member,
    MemberAnswer,
    Message,
    Pull,
    PullEnd,
    PullResult,
    Question,
    ReleaseChunks,
    RequestVote,
    Roster,
    Run,
    SnapshotPart,
    SnapshotRequest,
    StageChunks,
    TailEntry,
    TailPull,
    TimeoutNow,
    Vote,
)
from kvp2p.core.data.operations import Acknowledge, Ending, Outcome
from kvp2p.core.data.row import chunk_id, row_version
from kvp2p.core.ids import (
    FIRST_DISK,
    VERSION_ZERO,
    NodeId,
    Stamp,
    Version,
    make_version,
    version_stamp,
    version_term,
)
from kvp2p.core.limits import PULL_BYTES_MAX, ROSTER_ROWS_MAX, TRANSIT_HOPS_MAX, WALL_MS_MAX
from kvp2p.core.member.raft.election import Role
from kvp2p.core.state.key_range_hashes import run_digest
from kvp2p.core.state.serving.snapshots import runs_after
from tests.fuzz.member_harness import SPACES, MemberHarness
from tests.fuzz.random_values import CONTENTS, ValueGenerator

# The messages of the machine that peers answer.
_REQUESTS: Final = (
    RequestVote,
    Append,
    Heartbeat,
    Ack,
    StageChunks,
    TailPull,
    Pull,
    DigestRequest,
    SnapshotRequest,
    ChunkPull,
    Forward,
    Question,
)


class MessageGenerator(ValueGenerator):
    """Makes messages for the machine of one harness."""

    def __init__(self, harness: MemberHarness, random: Random) -> None:
        super().__init__(harness, random)
        self._entries: list[LogEntry] = []
        self._part: SnapshotPart | None = None  # the last part of a snapshot that was requested

    def message(self, peer: NodeId) -> Message:
        """Return a message from a peer: often an answer to one that the machine has sent to it."""
        state = self.harness.machine.shared.peers.get(peer)
        if state is not None and state.digest is None and self.chance(0.9):
            return self.digest(peer)  # until then, the machine ignores the peer
        answer = self._answer(peer) if self.chance(0.6) else None
        if answer is not None:
            return answer
        makers: tuple[Callable[[], Message], ...] = (
            *(lambda: self.digest(peer), self._append, self.entry) * 3,
            self._heartbeat,
            self._ack,
            self._election,
            self._staging,
            self.forward,
            self.roster,
            self._make_request,
            self._chunk_part,
            self._outcome,
            self._snapshot_part,
            lambda: self._pull_end(self.position()),
            lambda: TailEntry(self.entry()),
            self._question,
        )
        return self.one_of(*makers)()

    # --- elections and the log

    def _election(self) -> Message:
        is_pre_vote = self.chance(0.5)
        choices: tuple[Message, ...] = (
            RequestVote(self.term() + self.one_of(0, 1), self.position(), is_pre_vote),
            Vote(self.term(), self.disk(), is_pre_vote),
            TimeoutNow(self.term()),
        )
        return self.one_of(*choices)

    def support(self, peer: NodeId) -> Message:
        """Return what a correct peer sends, so that the machine leads and commits its entries."""
        machine = self.harness.machine
        now = self.harness.now()
        shared, election = machine.shared, machine.election
        state = shared.peers.get(peer)
        if state is not None and state.digest is not None and election.leader is not None:
            return Ack(
                shared.term,
                FIRST_DISK,
                machine.log.last,
                election.leader.replication.read_index.round,
            )
        if state is not None and state.digest is not None and election.role is not Role.FOLLOWER:
            is_pre_vote = election.role is Role.PRE_CANDIDATE
            return Vote(shared.term + is_pre_vote, FIRST_DISK, is_pre_vote)
        return Digest(shared.store.epoch, shared.position, term=shared.term, wall_ms=now.wall_ms)

    def _round(self) -> int:
        return self.one_of(0, 1, (1 << 63) - 1) if self.chance(0.1) else self.harness.mono_ns

    def _heartbeat(self) -> Message:
        return Heartbeat(self.term(), self._round(), self.position(), self.chance(0.8))

    def _append(self) -> Message:
        entry = self.entry()
        if self.chance(0.15):
            entry = LogEntry(entry.position, entry.position)
        commit = self.one_of(self.position(), self.position(), entry.after, entry.position)
        return Append(max(self.term(), version_term(entry.position)), self._round(), commit, entry)

    def _ack(self) -> Message:
        leader = self.harness.machine.election.leader
        is_current = leader is not None and self.chance(0.8)
        number = (
            leader.replication.read_index.round
            if leader is not None and is_current
            else self._round()
        )
        has_room = self.chance(0.9)
        has_gap = self.chance(0.1)
        return Ack(
            term=self.term(),
            disk=self.disk(),
            position=self.position(),
            round=number,
            has_room=has_room,
            has_gap=has_gap,
        )

    def entry(self) -> LogEntry:
        """Return an entry, which mostly continues the machine's log, or repeats a recent one."""
        if self._entries and self.chance(0.3):
            return self.one_of(*self._entries[-4:])
        # An entry behind the last one of the generator may follow a gap.
        after = (
            self._entries[-1].position if self._entries and self.chance(0.3) else self.position()
        )
        term = max(self.term(), version_term(after))
        epoch = self.epoch_id()
        first = version_stamp(after) + 1 if self.chance(0.8) else self.stamp()
        stamps = [Stamp(first + index) for index in range(self.one_of(1, 1, 2, 3))]
        versions = [make_version(term, stamp, epoch) for stamp in stamps]
        position = versions[-1]
        if self.chance(0.15):
            entry = LogEntry(after, position, purge=self._purge(after))
        else:
            if self.chance(0.2):
                # As if clients had written the keys again since: then the entry has newer rows.
                versions = [max(self.version(), version) for version in versions]
            rows = sorted(self.rows(versions), key=lambda keyed_row: row_version(keyed_row[2]))
            placed = [(stamp, min(index, len(rows) - 1)) for index, stamp in enumerate(stamps)]
            entry = LogEntry(after, position, tuple(placed), tuple(rows))
        self._entries.append(entry)
        return entry

    def _purge(self, after: Version) -> Purge:
        last = (self.harness.now().wall_ms // 1000).to_bytes(8, "big") + bytes(16)
        return Purge(min(self.position(), after), self.one_of(last, b"\xff" * 24, bytes(24)))

    def _staging(self) -> Message:
        request = self.one_of(1, 2, 3)
        chunks = dict.fromkeys(chunk_id(self.one_of(*CONTENTS)) for _ in range(self.one_of(1, 3)))
        choices: tuple[Message, ...] = (
            StageChunks(request, tuple(chunks)),
            ChunksStaged(request),
            ReleaseChunks(request),
            TailPull(),
        )
        return self.one_of(*choices)

    # --- the state of a peer

    def _epoch(self) -> Epoch:
        own = self.harness.machine.shared.store.epoch
        other = self.epoch_id()
        if other == own.id:
            return own
        return self.one_of(own.forked(other, self.position()), Epoch(other, (self.version(),)))

    def digest(self, peer: NodeId) -> Digest:
        """Return a digest of a peer."""
        shared, wall_ms = self.harness.machine.shared, self.harness.now().wall_ms
        position = self.one_of(shared.position, self.position(), self.version())
        if self.is_calm and shared.leads:
            position = min(position, shared.position)
        return Digest(
            epoch=self._epoch(),
            position=position,
            last=self.one_of(position, self.position(), self.version()),
            uncovered=self.version() if self.chance(0.1) else VERSION_ZERO,
            log_start=self.one_of(VERSION_ZERO, VERSION_ZERO, position, self.position()),
            state_hash=self.one_of(shared.store.state_hash.to_bytes(16, "big"), bytes(16)),
            bootstrapped=self.chance(0.9),
            disk=self.disk(),
            term=self.term(),
            leader=self.one_of(None, None, shared.leader, shared.leader, peer, self.node()),
            serves=self.chance(0.5),
            wall_ms=self.one_of(0, WALL_MS_MAX) if self.chance(0.1) else wall_ms,
            clock_ms=self.one_of(0, 1, WALL_MS_MAX) if self.chance(0.2) else wall_ms,
            route=self.one_of(
                None, (), (), (self.node(),), (shared.me.node,), (peer,) * TRANSIT_HOPS_MAX
            ),
            lag_ms=self.one_of(0, 0, 3_000, WALL_MS_MAX),
            ackable=self.one_of(position, position, VERSION_ZERO, self.version()),
            clock_term=shared.term,
        )

    def _question(self) -> Question:
        asked = tuple(self.node() for _ in range(self.one_of(0, 1, 3, ROSTER_ROWS_MAX)))
        return Question(int(self.random.random() * 9), self.node(), "status", asked)

    def roster(self) -> Roster:
        """Return a roster."""
        incarnations = (1, 2, 9, (1 << 63) - 1, (1 << 63) - 2)
        names = ("n", "me", "x" * 128)
        urls = ("", "ws://h:1", "ws://h:2", "ws://[", "http://h", "x" * 512)
        count = int(self.random.random() * 3)
        return Roster(
            tuple(
                Member(
                    self.node(),
                    self.one_of(*incarnations),
                    self.one_of(*names),
                    self.one_of(*urls),
                    "",
                )
                for _ in range(count)
            ),
            removed=self.chance(0.02),
            epoch=self.epoch_id(),
        )

    # --- writes

    def forward(self) -> Forward:
        """Return a write for the leader."""
        deadline_ns = self.harness.mono_ns + self.one_of(0, 1_000_000_000, 5_000_000_000)
        acknowledge = self.one_of(*Acknowledge)
        request = int(self.random.random() * 50)
        tokens = self.one_of((), (), (), (bytes(32),))
        operations = self.operations()
        return Forward(
            request=request,
            term=self.term(),
            deadline_ns=deadline_ns,
            operations=operations,
            acknowledge=acknowledge,
            tokens=tokens,
            hops=self.one_of(0, 1, TRANSIT_HOPS_MAX),
        )

    def _outcome(self) -> Message:
        request = int(self.random.random() * max(2, self.harness.next_request))
        if self.harness.forwards and self.chance(0.8):
            request = self.one_of(*self.harness.forwards)[1].request
        ending = self.one_of(Ending.ACKED, Ending.ACKED, Ending.REFUSED, Ending.UNKNOWN)
        version = self.one_of(
            None, self.version(), self.version(), VERSION_ZERO, Version(b"\xff" * 20)
        )
        return ForwardOutcome(
            request,
            Outcome(ending, self.one_of("", "x", "no_leader"), "", version, None, self.chance(0.5)),
        )

    # --- requests and answers

    def _make_request(self) -> Message:
        pull = Pull(self.position(), self.one_of(1, PULL_BYTES_MAX))
        chunk = chunk_id(self.one_of(*CONTENTS))
        chunk_pull = ChunkPull(chunk, self.one_of(0, 50), 256)
        choices: tuple[Message, ...] = (pull, self._snapshot_request(), chunk_pull, DigestRequest())
        return self.one_of(*choices)

    def _snapshot_request(self) -> SnapshotRequest:
        """Return a request with no runs, with invented ones, or with those of the replica."""
        after = self.one_of(None, self.row_key())
        ends = sorted({self.row_key() for _ in range(self.one_of(0, 0, 1, 3))})
        runs = tuple(Run(end, run_digest(())) for end in ends if after is None or end > after)
        if self.chance(0.3):
            with self.harness.store.read() as txn:
                runs = runs_after(txn, after)
        return SnapshotRequest(1, after, self.one_of(1, 2), runs)

    def _answer(self, peer: NodeId) -> Message | None:
        sent = [message for receiver, message in self.harness.sent if receiver == peer]
        requests = [message for message in sent if isinstance(message, _REQUESTS)]
        if not requests:
            return None
        request = requests[-1] if self.chance(0.6) else self.one_of(*requests[-8:])
        match request:
            case RequestVote(term=term, is_pre_vote=is_pre_vote):
                return Vote(term, self.disk(), is_pre_vote)
            case Append() | Heartbeat():
                return self._ack()
            case Ack():
                return self._append() if self.chance(0.7) else self._heartbeat()
            case StageChunks(request=number):
                return ChunksStaged(number)
            case Question(number=number):
                return MemberAnswer(number, self.one_of(b"", b"document"))
            case TailPull():
                return TailEntry(self.entry())
            case Pull(after=after):
                return self.entry() if self.chance(0.5) else self._pull_end(after)
            case DigestRequest():
                return self.digest(peer)
            case SnapshotRequest():
                return self._next_part(peer, request)
            case ChunkPull():
                return self._chunk_part(request)
            case _:
                return self._outcome()

    def _pull_end(self, after: Version) -> Message:
        result = self.one_of(*PullResult, PullResult.SERVED, PullResult.TRIMMED)
        return PullEnd(self.one_of(after, self.position()), result)

    def _next_part(self, peer: NodeId, request: SnapshotRequest) -> Message:
        state = self.harness.machine.shared.peers.get(peer)
        is_continued = self._part is not None and self._part.snapshot == request.snapshot
        after = self._part.upto if self._part is not None and is_continued else request.after
        self._part = self._snapshot_part(request.snapshot, after)
        if state is not None and state.digest is not None:
            position = max(self._part.position, state.digest.position)
            self._part = structs.replace(self._part, position=position)
        return self._part

    def _snapshot_part(self, snapshot: int = 1, after: RowKey | None = None) -> SnapshotPart:
        versions = [self.version() for _ in range(int(self.random.random() * 4))]
        rows = tuple(sorted(row for row in self.rows(versions) if after is None or row[:2] > after))
        upto = self.one_of(None, rows[-1][:2] if rows else (self.one_of(*SPACES), b"zz"))
        uncovered, gc_horizon = (
            self.position() if self.chance(0.2) else VERSION_ZERO for _ in range(2)
        )
        content = self.one_of(*CONTENTS)
        chunks = ((chunk_id(content), self.one_of(content, b"bad")),) if self.chance(0.2) else ()
        position = max([self.position(), *versions])
        end = self.row_key()
        is_inside = (after is None or after < end) and (upto is None or end <= upto)
        equal = ((after, end),) if is_inside and self.chance(0.3) else ()
        return SnapshotPart(
            snapshot=snapshot,
            after=after,
            upto=upto,
            rows=rows,
            position=position,
            uncovered=uncovered,
            gc_horizon=gc_horizon,
            chunks=chunks,
            equal=equal,
        )

    def _chunk_part(self, request: ChunkPull | None = None) -> Message:
        contents = {chunk_id(content): content for content in CONTENTS}
        chunk = request.chunk if request is not None else self.one_of(*contents)
        content = contents.get(chunk)
        if content is None or self.chance(0.15):
            wrong: tuple[Message, ...] = (
                ChunkMissing(chunk),
                LaneFragment(self.one_of(Lane.DATA, Lane.CHUNKS), self.chance(0.8), b"x"),
                StageChunks(self.one_of(1, 2), (chunk,), is_upload=True),
                ChunkPart(chunk, 0, 3, b"bad"),
                ChunkPart(chunk, 0, 600, b"x" * 9),
            )
            return self.one_of(*wrong)
        offset = min(request.offset if request is not None else 0, len(content) - 1)
        size = self.one_of(1, 60, 256, 600)
        return ChunkPart(chunk, offset, len(content), content[offset : offset + size])
