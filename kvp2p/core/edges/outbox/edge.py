"""The outbox in the edge machine: it stores the writes of callers, and sends them to a member.

A shop must go on selling while its uplink is down. So an edge can accept a write by store and
forward: it queues the write on its disk, and sends it when it reaches a member. Each write has an
id, which is the *session* of this process and a sequence number. The leader drops ids that it has
judged before, so the edge may resend freely. A *receipt* tells it what became of each write.

Writes travel in batches. These begin small, and grow while the answers are quick. So a thin line
that often fails still carries some of them.

Keeps true
* A caller hears *queued* only after the sync of the disk, so a crash loses no such write [O1].
* Writes arrive in order, because one batch is open at a time, and it begins with the first write
  that has no receipt [O2].
* The changes of the outbox bypass `EdgeState.persist`. So a steady flow of them causes no lag, and
  a disk that is too full for one does not stop the deltas.
* Sending needs no room on the disk: `unstored.py` keeps the receipts meanwhile.

`DESIGN.md` in this folder has the whole way of a write.
"""

from collections.abc import Sequence
from typing import Final

from msgspec import structs

from kvp2p.core.data.operations import NO_IDEMPOTENCY_KEY, Outcome, not_applied
from kvp2p.core.data.outbox import (
    SESSION_RANDOM_BYTES,
    OutboxEntry,
    OutboxReport,
    WriteId,
    session_after,
    split_write_id,
)
from kvp2p.core.data.outbox_sessions import OutboxReceipt
from kvp2p.core.edges.connection import MS
from kvp2p.core.edges.edge.caller_requests import CallerRequests
from kvp2p.core.edges.edge.shared_state import EdgeLink, EdgeState
from kvp2p.core.edges.events import DropWrite, QueueWrite, ReadOutbox, StoreBatch
from kvp2p.core.edges.messages import (
    BEYOND_FORK,
    LONG_WAITS,
    OutboxReason,
    OutboxRequest,
    OutboxResponse,
)
from kvp2p.core.edges.outbox.store import (
    DropBatch,
    EnqueueBatch,
    FreeBatch,
    NewEntry,
    OutboxBatch,
    OutboxResult,
    OutboxState,
    SettleBatch,
    TrimBatch,
    is_trimmed,
)
from kvp2p.core.edges.outbox.unstored import UnstoredReceipts
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.formats import INT64_MAX
from kvp2p.core.ids import VERSION_ZERO, EpochId
from kvp2p.core.limits import EDGE_WRITES_MAX, OUTBOX_BATCH_BYTES_MAX
from kvp2p.core.member.events import Reply
from kvp2p.core.state.judge_queued import OTHER_EPOCH

# All of these are guesses.
_FIRST_BATCH_BYTES: Final = 8 * 1024  # 2 s at 32 kbit/s
_QUICK_NS: Final = 2_000 * MS  # after such an answer, the next batch may be twice as large
_GATHER_NS: Final = 100 * MS  # between two batches that each have all waiting writes
_RETRY_NS: Final = 1_000 * MS
_LONG_RETRY_NS: Final = 5_000 * MS  # while an operator has to act
_TRIM_NS: Final = 1_000 * MS
_PATIENCE_NS: Final = 20_000 * MS  # then the edge tries another member
_NEARLY_FULL: Final = 0.8
_SPARE_BYTES: Final = 256 * 1024  # that a full disk frees for the next writes
_DISK_FULL: Final = "the disk of this edge is full; free some space"
_OVERLOADED: Final = not_applied(
    "overloaded", f"{EDGE_WRITES_MAX} requests already wait for the disk of this edge"
)


class Outbox:
    """Stores the requests of callers. The tickets of its batches are negative."""

    def __init__(
        self,
        state: EdgeState,
        callers: CallerRequests,
        stored: OutboxState,
        bytes_max: int,
        keep_s: int,
    ) -> None:
        self.state = state
        self.stored = stored
        self.unstored = UnstoredReceipts()
        self.sender = OutboxSender(self, callers)
        self.bytes_max = bytes_max
        self._session = b""  # it begins with the first write of this process
        self._greatest_session, _ = split_write_id(stored.totals.last)
        self._new_writes: list[QueueWrite] = []
        self._open_requests = 0
        self._tickets = 0
        self._storing: dict[int, tuple[OutboxBatch, list[int]]] = {}  # each with its requests
        self.keep_s = keep_s
        self._trim_at_ns = self._catch_up_at_ns = 0

    def advance(self) -> None:
        """Send the waiting writes, and remove the kept ones that are old."""
        state, oldest = self.state, self.stored.oldest_kept
        self.unstored.keep_only(None if state.is_rewinding else state.epoch.id)
        if self.unstored.receipts and not self._storing and state.due_or_wake(self._catch_up_at_ns):
            first = self.unstored.receipts[0]
            self.store(SettleBatch(first.receipt, 0, first.last), [])
        self.sender.advance()
        is_old = oldest and is_trimmed(oldest, state.store.position, self._applied_by_ms())
        if is_old and not self._storing and state.due_or_wake(self._trim_at_ns):
            self.trim()

    def _applied_by_ms(self) -> int:
        """Return the time up to which applied writes are old.

        It stands still without an uplink, so a long loss of the cluster loses no write. The clock
        of this edge must agree, because that of a lone leader may be wrong.
        """
        clock_ms = min(self.state.current_ms, self.state.now.wall_ms)
        return clock_ms - 1_000 * self.keep_s if self.keep_s else INT64_MAX

    def trim(self) -> None:
        self._trim_at_ns = self.state.now_ns + _TRIM_NS
        self.store(TrimBatch(self._applied_by_ms()), [])

    @property
    def known(self) -> OutboxState:
        """The state by all receipts, also by those that are not stored."""
        return self.unstored.added_to(self.stored)

    def report(self) -> OutboxReport:
        """Return the length and the age of the queue."""
        stored = self.known
        age_ms = max(0, self.state.clock_ms() - stored.oldest_ms) if stored.waiting else 0
        return OutboxReport(stored.waiting, stored.failed, age_ms)

    def obstacle(self) -> OutboxReason | None:
        """Return why the first write waits, if an attempt has failed."""
        sender = self.sender
        return OutboxReason.of(sender.obstacle_code, sender.obstacle) if sender.obstacle else None

    def problems(self) -> list[str]:
        """Return why the waiting writes were not taken, and whether new ones may find no room."""
        obstacle, size = self.sender.obstacle, self.stored.totals.size
        problems = [f"its queued writes have to wait: {obstacle}"] if obstacle else []
        if judged := self.unstored.writes:
            problems.append(
                f"its disk is too full for the outcomes of {judged} queued writes that the leader "
                "has judged. `kvp2p outbox list` shows them as waiting until you free some space"
            )
        if size > _NEARLY_FULL * self.bytes_max:
            problems.append(f"its outbox has {size} bytes, and is full at {self.bytes_max}")
        return problems

    def on_request(self, event: QueueWrite | DropWrite) -> None:
        """Take a caller's request. Its Reply follows the sync, unless it is refused at once."""
        self._open_requests += 1
        if self._open_requests > EDGE_WRITES_MAX:
            self._reply(event.request, _OVERLOADED)
        elif isinstance(event, DropWrite):
            self.store(DropBatch(event.write), [event.request])
        elif (refusal := self._refusal(event)) is not None:
            self._reply(event.request, refusal)
        else:
            self._new_writes.append(event)
            self._enqueue()

    def _refusal(self, event: QueueWrite) -> Outcome | None:
        state = self.state
        # An edge that waits for its rewind will send its writes afterwards.
        if state.enrolment.refusal and not state.enrolment.refusal.startswith(BEYOND_FORK):
            return not_applied("member_required", state.enrolment.refusal)
        if state.unsupported:
            return not_applied("upgrade_required", state.unsupported)
        if event.deadline_ns <= state.now_ns:
            return not_applied("deadline_passed", "the write waited at this edge")
        return None

    def _enqueue(self) -> None:
        """Store the new writes. Those that arrive during a sync share the next batch."""
        state = self.state
        if not self._new_writes or any(requests for _, requests in self._storing.values()):
            return
        clock_ms = max(0, state.clock_ms())
        if not self._session:
            random = state.random.randbytes(SESSION_RANDOM_BYTES)
            self._session = session_after(self._greatest_session, clock_ms, random)
            self._greatest_session = self._session
        events, self._new_writes = self._new_writes, []
        entries = tuple(
            NewEntry(self._stamped(event.entry, clock_ms), event.replaces) for event in events
        )
        batch = EnqueueBatch(self._session, entries, state.rights, self.bytes_max)
        self.store(batch, [event.request for event in events])

    def _stamped(self, entry: OutboxEntry, clock_ms: int) -> OutboxEntry:
        """Add the time. An idempotency key gets one that a member has signed: no clock can lie."""
        state, key = self.state, entry.idempotency_key
        if key is not None:
            issued_ms = state.certificate.issued_ms if state.certificate else 0
            key = structs.replace(key, since_ms=max(1, state.current_ms, issued_ms))
        return structs.replace(entry, queued_ms=clock_ms, idempotency_key=key)

    def on_sessions_dropped(self, upto: bytes) -> None:
        """Begin a session that the leader cannot take for a dropped one."""
        if self._greatest_session <= upto:
            self._greatest_session, self._session = upto, b""

    def store(self, batch: OutboxBatch, requests: list[int]) -> None:
        """Store a batch, and then answer its requests."""
        self._tickets -= 1
        self._storing[self._tickets] = (batch, requests)
        self._note_kept()
        self.state.effects.append(StoreBatch(self._tickets, batch))

    def _note_kept(self) -> None:
        """A receipt counts from its arrival on, because a new epoch may come before its sync."""
        receipts = [
            batch.receipt.version
            for batch, _ in self._storing.values()
            if isinstance(batch, SettleBatch) and batch.receipt is not None
        ]
        self.state.kept_upto = max([self.stored.totals.kept_upto or VERSION_ZERO, *receipts])

    def on_stored(self, ticket: int, result: OutboxResult) -> None:
        if (more := result.state.failed - self.stored.failed) > 0:
            self.state.notice("queued_writes_failed", "warning", writes=more)
        self.stored = result.state
        batch, requests = self._storing.pop(ticket)
        self._note_kept()
        if isinstance(batch, FreeBatch):
            self.store(batch.then, requests)
            return
        for request, outcome in zip(requests, result.outcomes, strict=True):
            self._reply(request, outcome)
        if isinstance(batch, SettleBatch) and batch.upto is not None:
            self.unstored.remove(batch.upto)
        elif isinstance(batch, SettleBatch):
            self.sender.on_read(result.next_writes)
        self._enqueue()

    def on_disk_full(self, ticket: int, missing_bytes: int) -> None:
        """Let kept writes give way to new ones, but only if that makes enough room."""
        batch, requests = self._storing.pop(ticket)
        self._note_kept()
        if isinstance(batch, EnqueueBatch) and 0 < missing_bytes <= self.stored.totals.kept_size:
            self.store(FreeBatch(missing_bytes + _SPARE_BYTES, batch), requests)
            return
        for request in requests:
            self._reply(request, not_applied("disk_full", _DISK_FULL))
        if isinstance(batch, SettleBatch):
            self._catch_up_at_ns = self.state.now_ns + _RETRY_NS
            if batch.upto is None:
                self.sender.go_on_unstored(batch.receipt)
        self._enqueue()

    def _reply(self, request: int, outcome: Outcome) -> None:
        self._open_requests -= 1
        self.state.effects.append(Reply(request, outcome))


class OutboxSender:
    """Reads a batch, sends it, and stores its receipt. `obstacle` is why the last one failed."""

    def __init__(self, outbox: Outbox, callers: CallerRequests) -> None:
        self.state = outbox.state
        self.obstacle = ""
        self.obstacle_code = ""  # of a member's refusal
        self._outbox = outbox
        self._callers = callers
        self._link: EdgeLink | None = None
        self._served_ns = 0  # when this link was chosen, or has last been of use
        self._is_settling = False
        self._sent: OutboxRequest | None = None  # it has no response yet
        self._answered: OutboxRequest | None = None  # the last one that has got a receipt
        self._sent_ns = self._send_at_ns = 0
        self._batch_bytes = _FIRST_BATCH_BYTES

    def advance(self) -> None:
        state = self.state
        state.has_queued_writes = self._outbox.known.waiting > 0
        if not state.has_queued_writes:
            self._link = None
            return
        self._callers.links.keep_member()
        if self._link is None or self._link.number not in state.links:
            self._use(state.request_member_link())
        link = self._link
        if link is None:
            return
        moving = link if self._sent else None  # the bytes of refused batches are no progress
        if state.due_or_wake(state.patience_ends(moving, self._served_ns, _PATIENCE_NS)):
            self._callers.links.leave_member(link, "it takes no queued writes")
        elif self._sent or self._is_settling or state.is_rewinding:
            return
        elif self._outbox.unstored.is_full:
            self.obstacle, self.obstacle_code = _DISK_FULL, ""
            self._served_ns = state.now_ns
        elif state.due_or_wake(self._send_at_ns):
            self._settle(None)

    def _use(self, link: EdgeLink | None) -> None:
        self._link = link
        self._served_ns = self.state.now_ns
        self._sent = None
        self._batch_bytes = _FIRST_BATCH_BYTES

    def _settle(self, receipt: OutboxReceipt | None) -> None:
        self._is_settling = True
        if self._outbox.unstored.receipts:
            self.go_on_unstored(receipt)
        else:
            self._outbox.store(SettleBatch(receipt, self._batch_bytes), [])

    def go_on_unstored(self, receipt: OutboxReceipt | None) -> None:
        """Keep a receipt in memory, and read the next writes without a change of the store."""
        state, unstored, request = self.state, self._outbox.unstored, self._answered
        if receipt is not None and request is not None and request.epoch == state.epoch.id:
            unstored.add(request, receipt)
        unstored.keep_only(None if state.is_rewinding else state.epoch.id)
        state.effects.append(ReadOutbox(self._batch_bytes, unstored.last))

    def on_read(self, writes: Sequence[tuple[WriteId, OutboxEntry]]) -> None:
        """Send the next writes, if this is their time."""
        state, link, unstored = self.state, self._link, self._outbox.unstored
        self._is_settling = False
        unstored.oldest_ms = writes[0][1].queued_ms if writes else 0
        if link is None or link.number not in state.links:
            return
        # A rewind may put earlier writes before these [O5].
        is_held = state.is_rewinding or unstored.is_full
        if not writes or is_held or not state.due_or_wake(self._send_at_ns):
            return
        request = _request_for(writes, state.epoch.id)
        self._sent, self._sent_ns = request, state.now_ns
        state.send(link, request)
        link.sent_pieces.add(operations for _, operations in request.writes)
        if len(writes) == self._outbox.known.waiting:
            self._send_at_ns = state.now_ns + _GATHER_NS

    def on_response(self, link: EdgeLink, response: OutboxResponse) -> None:
        now_ns, sent, receipt = self.state.now_ns, self._sent, response.receipt
        if sent is None or link is not self._link:
            raise RemoteProtocolError("it answers queued writes that were not sent")
        self._sent = None
        if receipt is None:
            is_long = response.code in LONG_WAITS  # each other member would say the same
            if is_long or response.code == "overloaded":  # handshakes would only add to the load
                self._served_ns = now_ns
            reason = f"the member {link.name} says: {response.message}"
            if self.state.disk_full_reason and response.message == OTHER_EPOCH.message:
                reason = f"the edge cannot follow the new epoch, because {_DISK_FULL}"
            self.on_failure(reason, _LONG_RETRY_NS if is_long else _RETRY_NS)
            self.obstacle_code = response.code
            return
        self.obstacle = self.obstacle_code = ""
        self._served_ns = now_ns
        # If the leader has stopped early, the rest of a large batch would cross the line again.
        is_whole = receipt.settles(sent.first + len(sent.writes) - 1)
        may_grow = is_whole and now_ns < self._sent_ns + _QUICK_NS
        size = 2 * self._batch_bytes if may_grow else self._batch_bytes // 2
        self._batch_bytes = min(max(size, _FIRST_BATCH_BYTES), OUTBOX_BATCH_BYTES_MAX)
        if receipt.dropped_upto is not None:
            self._outbox.on_sessions_dropped(receipt.dropped_upto)
        self._answered = sent
        self._settle(receipt)

    def on_failure(self, reason: str, pause_ns: int = _RETRY_NS) -> None:
        """Try again after a pause, with one write: the obstacle may last."""
        self.obstacle, self.obstacle_code = reason, ""
        self._is_settling = False
        self._batch_bytes = 0
        self._send_at_ns = self.state.now_ns + self.state.jitter(pause_ns)


def _request_for(writes: Sequence[tuple[WriteId, OutboxEntry]], epoch: EpochId) -> OutboxRequest:
    session, first = split_write_id(writes[0][0])
    keys = tuple(entry.idempotency_key or NO_IDEMPOTENCY_KEY for _, entry in writes)
    times_ms = tuple(entry.lost_ms for _, entry in writes)
    return OutboxRequest(
        session=session,
        first=first,
        writes=tuple((entry.token_id, entry.operations) for _, entry in writes),
        epoch=epoch,
        keys=keys if any(key.text for key in keys) else (),
        first_commits_ms=times_ms if any(times_ms) else (),
    )
