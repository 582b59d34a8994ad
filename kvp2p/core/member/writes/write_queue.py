"""The leader's writes: they wait in a queue, are judged in groups, and get their outcomes.

A sync of the disk for each write would limit the rate of writes. So the leader uses group commit:
all writes that arrive while the disk syncs share the next sync. The host *judges* such a group: it
checks the conditions of each write against the store and the uncommitted tail, and makes the rows.
The resulting entries go to `raft/replication.py`, and the outcomes wait here until they are
certain.

Keeps true
* A new leader does not know yet which entries are committed. So nothing is judged before an entry
  of its own term is committed [I5].
* A write enters the tail only before its deadline, because its client may be told *unknown* after
  that, and go on [I10].
* Every outcome of the judge, a refusal or a read too, waits until the tail as of its group is
  applied, and a majority has confirmed a later round (`raft/read_index.py`). Otherwise it could
  rest on a row that is never committed, or miss one of a newer leader [I10].
* The queue and the tail have limits [I9].

In and out: submitted writes in; `Judge`, entries and outcomes out.
Source: group commit, DeWitt et al., *Implementation Techniques for Main Memory Database Systems*
(1984).
"""

from collections import deque
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final, NamedTuple

from msgspec import structs

from kvp2p.core.data.log_entry import Tail
from kvp2p.core.data.messages import Forward, ForwardOutcome
from kvp2p.core.data.operations import (
    Acknowledge,
    Ending,
    Operation,
    Outcome,
    Tokens,
    is_large,
    not_applied,
    refused,
    unknown,
    write_bytes,
)
from kvp2p.core.fast_dataclass import fast_dataclass
from kvp2p.core.ids import NodeId, Version, version_ms
from kvp2p.core.limits import GROUP_OPS_MAX, TAIL_BYTES_MAX, TAIL_ENTRIES_MAX, WRITE_QUEUE_MAX
from kvp2p.core.member.events import Judge, Judged, Reply, Write
from kvp2p.core.member.raft.replication import Replication
from kvp2p.core.member.shared_state import Peer, SharedState
from kvp2p.core.state.batches import PurgeLimits
from kvp2p.core.state.judge import WriteGroup

WRITE_QUEUE_BYTES_MAX: Final = 64 * 1024 * 1024
GROUP_BYTES_MAX: Final = 1024 * 1024
# With this many operations behind a commit, the leader is under load. If it announced each commit
# at once, 32 clients would lose 17 % of their rate, and 128 would take 18 % more processor time.
LOAD_OPS_MIN: Final = 16
_LATE: Final = not_applied("deadline_passed", "the write's deadline passed at the leader")
_MAKE_ROOM: Final = (
    "nothing was applied. To free space, delete keys, or a namespace with "
    "`kvp2p namespace delete --forever`"
)
_VOTERS_FULL: Final = refused("disk_full", f"too many voters have a full disk; {_MAKE_ROOM}")


@fast_dataclass
class SubmittedWrite:
    """A write for this node as the leader, from a local client or from a peer.

    A write of a local client has no `peer` and no `link`. `ended` is called once, after the answer.
    """

    peer: NodeId | None
    link: Peer | None
    request: int
    operations: tuple[Operation, ...]
    deadline_ns: int
    bytes_used: int
    acknowledge: Acknowledge = Acknowledge.DEFAULT
    tokens: Tokens = ()
    ended: Callable[[], None] | None = None

    def end(self, shared: SharedState, outcome: Outcome) -> None:
        """Answer the local client, or the peer that forwarded the write.

        A peer gets the answer only over the link that the write came over. If the peer has
        restarted, it may use the same request number for another write on its new link [I10].
        """
        if self.peer is None:
            shared.emit(Reply(self.request, outcome))
        elif shared.peers.get(self.peer) is self.link:
            shared.send(self.peer, ForwardOutcome(self.request, outcome))
        if self.ended is not None:
            self.ended()


def submitted(
    write: Write | Forward, peer: NodeId | None = None, link: Peer | None = None
) -> SubmittedWrite:
    """Return the write of a local client, or the one that a peer has forwarded over a link."""
    operations = write.operations
    return SubmittedWrite(
        peer=peer,
        link=link,
        request=write.request,
        operations=operations,
        deadline_ns=write.deadline_ns,
        bytes_used=write_bytes(operations),
        acknowledge=write.acknowledge,
        tokens=write.tokens,
    )


class _Waiting(NamedTuple):
    """A judged write. It waits for `position` and `round`. With `has_rows`, it is in the tail."""

    position: Version
    round: int
    write: SubmittedWrite
    outcome: Outcome
    has_rows: bool


class WriteQueue:
    """The writes of one leader, from their arrival to their outcome."""

    def __init__(self, shared: SharedState, replication: Replication) -> None:
        self.shared = shared
        self.replication = replication
        self.purge: PurgeLimits | None = None  # the next group includes a Purge
        self.closed_reason = ""  # why this queue takes no more writes
        self._queue: deque[SubmittedWrite] = deque()
        self._group: WriteGroup | None = None  # the first writes of the queue, being judged
        self._waiting: deque[_Waiting] = deque()
        self._waiting_for_all: deque[_Waiting] = deque()  # committed; a voter still lacks them
        self._count = self._bytes = 0  # all writes that have no outcome yet
        self._first_in_tail: Version | None = None
        self._first_since_ms = 0
        self._found_no_room = False  # the only voter could not apply the last group
        replication.is_loaded = self._is_loaded

    @property
    def is_idle(self) -> bool:
        """Return whether all writes have their outcome."""
        return not self._count and not self.replication.is_storing

    @property
    def has_large_write(self) -> bool:
        """Return whether a write with chunks is about to enter the log."""
        return any(is_large(write.operations) for write in self._queue)

    def _is_loaded(self) -> bool:
        """Return whether many operations are queued, or wait for a later commit.

        Writes are no measure: a gateway merges the PUTs that arrive together into one.
        """
        committed = self.replication.commit.position
        newest = islice(reversed(self._waiting), LOAD_OPS_MIN)
        behind = [judged.write for judged in newest if judged.position > committed]
        behind += islice(self._queue, LOAD_OPS_MIN)
        return sum([len(write.operations) for write in behind]) >= LOAD_OPS_MIN

    def submit(self, write: SubmittedWrite) -> None:
        """Add a write to the queue, or refuse it."""
        shared = self.shared
        if self._count >= WRITE_QUEUE_MAX or self._bytes + write.bytes_used > WRITE_QUEUE_BYTES_MAX:
            write.end(shared, not_applied("overloaded", "the leader's queue of writes is full"))
        elif self._needs_all(write) and shared.lacks_voter():
            reason = "the write needs all voters, but the leader cannot reach one"
            write.end(shared, not_applied("unavailable", reason))
        else:
            self._queue.append(write)
            self._count += 1
            self._bytes += write.bytes_used

    def no_room(self) -> Outcome | None:
        """Return the refusal for writes that store values, or None if the disks have room."""
        reason = self.shared.disk_full_reason
        if self.shared.decides_alone and not self._found_no_room:
            return None  # it finds out by trying
        if self.shared.decides_alone or reason:
            why = f" ({reason})" if reason else ""
            return refused("disk_full", f"the leader's disk is full{why}; {_MAKE_ROOM}")
        return None if self.replication.quorum.has_majority_room() else _VOTERS_FULL

    def _needs_all(self, write: SubmittedWrite) -> bool:
        acknowledge = write.acknowledge or self.shared.cluster_settings.acknowledge
        return acknowledge == Acknowledge.ALL and bool(write.operations)

    def _end(self, write: SubmittedWrite, outcome: Outcome) -> None:
        self._count -= 1
        self._bytes -= write.bytes_used
        self.shared.full_share_refusals += outcome.code == "too_many_idempotency_keys"
        write.end(self.shared, outcome)

    def advance(self) -> None:
        """Pass on the outcomes that are certain, and have the next group judged."""
        replication, waiting = self.replication, self._waiting
        while waiting and replication.read_index.may_answer(waiting[0].position, waiting[0].round):
            first = waiting.popleft()
            if first.has_rows and self._needs_all(first.write):
                self._waiting_for_all.append(first)
            else:
                self._end(first.write, first.outcome)
        while self._waiting_for_all and (
            self._waiting_for_all[0].position <= replication.commit.position_of_all()
        ):
            first = self._waiting_for_all.popleft()
            self._end(first.write, first.outcome)
        if (self._queue or self.purge) and self._group is None and not replication.is_storing:
            self._judge_next()

    # --- groups. All writes that arrive while the disk syncs share the next one.

    def _note_first_entry(self, tail: Tail) -> None:
        """Note since when the first entry of the tail has waited."""
        if tail.entries and (first := tail.entries[0].position) != self._first_in_tail:
            self._first_in_tail = first
            # Stamps are ahead of a clock that was corrected.
            self._first_since_ms = min(self.shared.clock_ms(), version_ms(first))

    def _is_backed_up(self, tail: Tail) -> bool:
        """Return whether the tail is full, or its first entry has waited too long.

        Further entries would only wait behind it, and could keep a slow link from ever catching up.
        """
        if not tail.entries:
            return False
        age_ms = self.shared.clock_ms() - self._first_since_ms
        is_full = tail.size >= TAIL_BYTES_MAX or len(tail.entries) >= TAIL_ENTRIES_MAX
        return is_full or age_ms > self.shared.settings.check_quorum_ms

    def _judge_next(self) -> None:
        shared, tail = self.shared, self.replication.log.tail
        self._note_first_entry(tail)
        if self._is_backed_up(tail) or not self.replication.commit.has_applied_own_term:
            return
        while self._queue and self._queue[0].deadline_ns <= shared.now.mono_ns:
            self._end(self._queue.popleft(), _LATE)
        writes: list[SubmittedWrite] = []
        operations = group_bytes = 0
        for write in self._queue:
            operations += len(write.operations)
            group_bytes += write.bytes_used
            is_full = operations > GROUP_OPS_MAX or group_bytes > GROUP_BYTES_MAX
            if writes and (is_full or write.deadline_ns <= shared.now.mono_ns):
                break
            writes.append(write)
        interval_ms = shared.settings.key_write_interval_ms
        clock_ms = shared.clock_ms()
        self._group = WriteGroup(
            shared.term,
            tail,
            tuple([write.operations for write in writes]),
            clock_ms,
            interval_ms,
            self.no_room(),
            self.purge,
            tuple([write.tokens for write in writes]),
            shared.clock.coming_jump_ms(shared.now),
            clock_ms - shared.settled_ms(),
        )
        shared.emit(Judge(self._group))

    def on_judged(self, event: Judged) -> None:
        """Add the entries of a group to the log, unless something has changed since `Judge`."""
        shared = self.shared
        replication = self.replication
        group = event.group
        if group is not self._group:
            return
        self._group = None
        if group.tail.last != replication.log.tail.last or replication.is_storing:
            return
        writes = [self._queue.popleft() for _ in group.writes]
        if any(write.deadline_ns <= shared.now.mono_ns for write in writes):
            self._queue.extendleft(reversed(writes))
            return
        if group.purge is not None:
            self.purge = None
        outcomes, entries = event.judgement
        before = group.tail.last
        last = entries[-1].position if entries else before
        number = replication.read_index.new_round()
        judged = [
            _Waiting(last, number, write, outcome, _has_rows(write, outcome, before))
            for write, outcome in zip(writes, outcomes, strict=True)
        ]
        self._waiting += judged
        self._found_no_room = False
        if any(write.peer is not None for write in writes):
            replication.awaited_by_peer = last
        if not entries:
            replication.send_heartbeats()
        elif group.tail.entries or not shared.decides_alone:
            replication.append(entries)
        else:
            replication.apply_alone(
                entries,
                lambda failure: self._on_applied_alone(group, number, failure),
                may_use_reserve=group.no_room is not None,
            )

    def _on_applied_alone(self, group: WriteGroup, number: int, failure: str) -> None:
        """If a group did not fit, judge it again with its puts refused. No peer has seen it."""
        failed = (
            [judged.write for judged in self._waiting if judged.round == number] if failure else []
        )
        for _ in failed:
            self._waiting.pop()
        if failure and group.no_room is None and not self.closed_reason:
            self._found_no_room = True
            self.purge = self.purge or group.purge
            self._queue.extendleft(reversed(failed))
            return
        for write in failed:
            self._end(
                write, refused("disk_full", f"the leader could not store the write: {failure}")
            )

    # --- writes that end early

    def end_overdue(self) -> None:
        """End the writes whose deadline has passed."""
        now_ns = self.shared.now.mono_ns
        self._drop_queued(lambda write: write.deadline_ns <= now_ns, _LATE)
        for queue, who in ((self._waiting, "a majority"), (self._waiting_for_all, "all")):
            overdue = [judged for judged in queue if judged.write.deadline_ns <= now_ns]
            if overdue:
                kept = [judged for judged in queue if judged.write.deadline_ns > now_ns]
                queue.clear()
                queue.extend(kept)
                self._give_up(overdue, f"the write did not reach {who} of the voters in time")

    def on_peer_down(self, peer: NodeId) -> None:
        """Drop the queued writes that came over a closed link. They cannot get an answer."""
        self._drop_queued(lambda write: write.peer == peer, _LATE)

    def close(self, reason: str) -> None:
        """Refuse the queued writes. Those that are judged still get their outcomes."""
        self.closed_reason = reason
        self.purge = None
        self._drop_queued(lambda _: True, not_applied("no_leader", reason))

    def end_all(self, reason: str) -> None:
        """End all writes, because this node no longer leads."""
        self.close(reason)
        while self._waiting and self._waiting[0].position <= self.replication.commit.position:
            first = self._waiting.popleft()
            if first.has_rows and not self._needs_all(first.write):
                self._end(first.write, structs.replace(first.outcome, visible=False))
            else:
                self._give_up([first], reason)
        for queue in (self._waiting, self._waiting_for_all):
            self._give_up(list(queue), reason)
            queue.clear()

    def _drop_queued(self, is_dropped: Callable[[SubmittedWrite], bool], outcome: Outcome) -> None:
        dropped = [write for write in self._queue if is_dropped(write)]
        if dropped:
            self._queue = deque(write for write in self._queue if not is_dropped(write))
            self._group = None  # it may have some of these writes
            for write in dropped:
                self._end(write, outcome)

    def _give_up(self, waiting: Iterable[_Waiting], reason: str) -> None:
        may_be_applied = unknown(f"{reason}; the write may be applied")
        refusal = not_applied("no_leader", reason)
        for judged in waiting:
            self._end(judged.write, may_be_applied if judged.has_rows else refusal)


def _has_rows(write: SubmittedWrite, outcome: Outcome, before: Version) -> bool:
    """Return whether a write may have added rows to a log that ended at `before`.

    A repetition counts, because the rows of its first copy may still be in the tail.
    """
    version = outcome.version
    return outcome.ending is Ending.ACKED and bool(
        write.operations and version and (version > before or outcome.is_repetition)
    )
