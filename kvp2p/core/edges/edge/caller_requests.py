"""Forwards the writes of an edge's clients to a member, and gives these clients read-your-writes.

Only the leader orders writes. So an edge sends each write on its own link to a member, in the order
of arrival, with the caller's token. The edge adds no right of its own: the member checks that
token [E6]. After the commit, the reply waits for a limited time until readers of this edge see the
write. They never see a write to a write-only namespace, so that reply does not wait. Linearizable
reads and waits for a version also wait here until readers see their version.

Keeps true
* A write is applied at most once, because it is sent again only if the member says that it has not
  taken it. Its deadline on the member's clock is never later than the caller's. Its outcome is
  *unknown* only after that deadline, when the leader no longer accepts it [I10].
* A write on a dead link would end as unknown. So a link that has been silent for FRESH_NS must
  first answer a *probe*, unless its line is so slow that the write has no time for one.
* A write does not wait for the chunks of other writes. A chunk has no deadline while its link makes
  progress.
"""

from dataclasses import dataclass
from typing import Final

from msgspec import structs

from kvp2p.core.data.operations import (
    Acknowledge,
    Delete,
    Ending,
    Operation,
    Outcome,
    chunked_value_bytes,
    not_applied,
    refused,
    unknown,
)
from kvp2p.core.edges.connection import MS, NEVER, NOT_WRITABLE
from kvp2p.core.edges.edge.broadcast_tree import STALE_NS
from kvp2p.core.edges.edge.kept_deltas import KeptDeltas
from kvp2p.core.edges.edge.links import OPENING_ROUND_TRIPS, Links
from kvp2p.core.edges.edge.shared_state import EdgeLink, EdgeState
from kvp2p.core.edges.events import CallerWrite
from kvp2p.core.edges.messages import Graft, UploadChunk, UploadEnd, WriteRequest, WriteResponse
from kvp2p.core.ids import SYSTEM_NAMESPACE, Version
from kvp2p.core.limits import (
    EDGE_MESSAGE_BYTES_MAX,
    EDGE_QUEUE_BYTES_MAX,
    EDGE_WRITES_MAX,
    HELD_REPLY_MS,
    WRITE_LARGE_MS_PER_MIB,
)
from kvp2p.core.member.events import Await, Reply, StageChunk
from kvp2p.core.member.garbage_collection.leader_clock import DRIFT_PARTS
from kvp2p.core.wire import cbor
from kvp2p.core.wire.operation_codec import decode_outcome, encode_operations

CHUNK_STORE_TIMEOUT_MS: Final = 30_000  # the time to store a chunk; guess: the disk may stall
FRESH_NS: Final = 1_000 * MS  # for this long after it was heard, a link needs no probe; guess
_PROBE_NS: Final = 1_000 * MS  # then an edge dials, too. TCP can repeat a lost packet before
_PROBED_TRIP_MS_MAX: Final = 2_000  # twice this fits into the deadline of a write
# A write without a token. A member refuses it at once, and logs nothing.
PROBE: Final = WriteRequest(
    request=2**63 - 1,  # no caller has this number
    deadline_ns=0,
    operations=cbor.encode(encode_operations((Delete(SYSTEM_NAMESPACE, b"probe"),))),
    acknowledge=Acknowledge.MAJORITY,
    token=b"",
)
_CONNECT_NS: Final = 3_000 * MS  # how long a write waits for a link; guess
_PULL_NS: Final = 250 * MS  # a caller waits this long for the tree, and then between pulls; guess
_LEADERLESS_NS: Final = 5_000 * MS  # for a missing leader, an edge changes its member this often
_SENT_BYTES_MAX: Final = EDGE_QUEUE_BYTES_MAX * 3 // 8  # of writes, and again of chunks
_OUTCOME_FIELDS: Final = len(Outcome.__struct_fields__)  # a later release may append others [E12]
_WAITED: Final = not_applied("deadline_passed", "the write waited at this edge")
_NOT_CAUGHT_UP: Final = refused(
    "not_caught_up", "this edge does not show all writes up to the requested version yet"
)


@dataclass(slots=True)
class _Passed:
    """A write or a chunk, from its arrival until the member has answered."""

    event: CallerWrite | StageChunk
    arrived_ns: int
    deadline_ns: int
    link: EdgeLink | None = None
    size: int = 0


@dataclass(slots=True)
class _HeldAnswer:
    """A reply that waits until readers see a version. `late` is the reply at the deadline."""

    version: Version
    deadline_ns: int
    pull_at_ns: int
    outcome: Outcome
    late: Outcome
    operations: tuple[Operation, ...] = ()  # a write waits only for the values of its own keys


class CallerRequests:
    """Passes writes to a member, and answers the clients of this edge."""

    def __init__(self, state: EdgeState, links: Links, kept: KeptDeltas) -> None:
        self.state = state
        self.links = links
        self._kept = kept
        self._passed: dict[int, _Passed] = {}
        self._waiting: dict[int, _HeldAnswer] = {}
        self._link: EdgeLink | None = None  # the member keeps uploads only for one link
        self._pulled_ns = 0

    @property
    def is_busy(self) -> bool:
        """Whether a caller waits for a reply."""
        return bool(self._passed or self._waiting)

    def write_refusal(self) -> str:
        """Return why this edge passes on no writes, or ""."""
        state, certificate = self.state, self.state.certificate
        is_read_only = certificate is not None and not certificate.rights.has_writes
        return (
            state.enrolment.refusal or state.unsupported or (NOT_WRITABLE if is_read_only else "")
        )

    def on_write(self, event: CallerWrite | StageChunk) -> None:
        state = self.state
        is_read = isinstance(event, CallerWrite) and not event.operations
        if refusal := (state.enrolment.refusal if is_read else self.write_refusal()):
            code = "upgrade_required" if refusal == state.unsupported else "member_required"
            self._reply(event.request, not_applied(code, refusal))
        elif isinstance(event, CallerWrite) and not (is_read or event.token):
            reason = "a write through an edge needs a token, also on a port that reads without one"
            self._reply(event.request, not_applied("unauthorized", reason))
        elif self._admit(event.request):
            deadline_ns = state.now_ns + CHUNK_STORE_TIMEOUT_MS * MS
            if isinstance(event, CallerWrite):
                deadline_ns = event.deadline_ns
            self._passed[event.request] = _Passed(event, state.now_ns, deadline_ns)

    def on_await(self, event: Await) -> None:
        if self._admit(event.request):
            pull_at_ns = self.state.now_ns + _PULL_NS
            outcome = Outcome(Ending.ACKED)
            self._waiting[event.request] = _HeldAnswer(
                event.version, event.deadline_ns, pull_at_ns, outcome, _NOT_CAUGHT_UP
            )

    def on_upload_end(self, upload: int) -> None:
        """Drop the unsent chunks of an upload, and let the members release the others."""
        for request, passed in list(self._passed.items()):
            event = passed.event
            if passed.link is None and isinstance(event, StageChunk) and event.upload == upload:
                # At the member, this chunk would begin an upload that never ends.
                self._end(request, not_applied("unavailable", "the upload has ended"))
        # The writes may have moved to another link since a chunk was sent.
        for link in self.state.open_links(to_members=True):
            self.state.send(link, UploadEnd(upload))

    def _admit(self, request: int) -> bool:
        """Refuse a request if too many wait already. Return whether it is admitted."""
        if len(self._passed) + len(self._waiting) < EDGE_WRITES_MAX:
            return True
        reason = f"{EDGE_WRITES_MAX} requests already wait at this edge"
        self._reply(request, not_applied("overloaded", reason))
        return False

    def _reply(self, request: int, outcome: Outcome) -> None:
        self.state.effects.append(Reply(request, outcome))

    def on_response(self, link: EdgeLink, response: WriteResponse) -> None:
        state = self.state
        fields = cbor.decode(response.outcome, EDGE_MESSAGE_BYTES_MAX)
        outcome = decode_outcome(fields[:_OUTCOME_FIELDS] if type(fields) is list else fields)
        passed = self._passed.get(response.request)
        if passed is None or passed.link is not link:
            return
        self._forget(response.request)
        link.trip_ms = min(link.trip_ms, (state.now_ns - passed.arrived_ns) // MS)
        if outcome.code == "no_leader":
            outcome = structs.replace(
                outcome, message=f"the member {link.name} says: {outcome.message}"
            )
            if link.number in state.links and state.now_ns > link.began_ns + _LEADERLESS_NS:
                self.links.leave_member(link, "it reaches no leader")
        event, version = passed.event, outcome.version
        if not isinstance(event, CallerWrite) or outcome.ending is not Ending.ACKED or not version:
            self._reply(event.request, outcome)
            return
        if response.is_write_only:
            self._reply(event.request, structs.replace(outcome, visible=False))
            return
        waiting = _HeldAnswer(version, passed.deadline_ns, 0, outcome, _NOT_CAUGHT_UP)
        if event.operations:
            large_ms = chunked_value_bytes(event.operations) * WRITE_LARGE_MS_PER_MIB >> 20
            until_ns = min(passed.deadline_ns, state.now_ns + (HELD_REPLY_MS + large_ms) * MS)
            seen, late = (
                structs.replace(outcome, visible=True),
                structs.replace(outcome, visible=False),
            )
            pull_at_ns = state.now_ns + _PULL_NS
            waiting = _HeldAnswer(version, until_ns, pull_at_ns, seen, late, event.operations)
        self._waiting[event.request] = waiting

    def on_heard(self, link: EdgeLink) -> None:
        """End the probe of a link. Refuse the waiting writes that have no time for a round trip."""
        if link.probed_ns is None:
            return
        round_trip_ns = self.state.now_ns - link.probed_ns
        link.probed_ns, link.is_doubted, link.trip_ms = None, False, round_trip_ns // MS
        for request, passed in list(self._passed.items()):
            is_late = passed.deadline_ns < self.state.now_ns + round_trip_ns
            if is_late and passed.link is None and link is self._link:
                self._end(request, _WAITED)

    # --- what is due

    def advance(self) -> None:
        if self._link is not None and self._link.is_drained:
            self._take_back(self._link)
        if self._passed:
            self._pass_on()
        if self._waiting:
            self._release()

    def _take_back(self, link: EdgeLink) -> None:
        """Let the writes that a member has ignored wait for another link."""
        self._link = None
        for passed in self._passed.values():
            if passed.link is link and isinstance(passed.event, CallerWrite):
                passed.link = None

    def _pass_on(self) -> None:
        state = self.state
        self.links.keep_member()
        state.is_member_urgent = True
        for probed in state.open_links(to_members=True):
            probed.is_doubted = state.due_or_wake(self._doubted_at_ns(probed))
        member = state.request_member_link()
        if not self._is_alive(self._link):
            self._link = member
        link = self._link
        is_open = link is not None and self._prepare_link(link)
        sent_bytes = {CallerWrite: 0, StageChunk: 0}
        for request, passed in list(self._passed.items()):
            kind = type(passed.event)
            if kind is StageChunk:
                passed.deadline_ns = state.patience_ends(
                    passed.link or link, passed.arrived_ns, CHUNK_STORE_TIMEOUT_MS * MS
                )
            if passed.link is not None:
                sent_bytes[kind] += passed.size
                self._await_response(request, passed, passed.link)
            elif state.due_or_wake(passed.deadline_ns):
                self._end(request, _WAITED)
            elif link is not None and is_open:
                if sent_bytes[kind] < _SENT_BYTES_MAX:
                    sent_bytes[kind] += self._send(passed, link)
            elif state.due_or_wake(self._connected_by(passed)):
                why = state.enrolment.refusal or self.links.failure or "no answer"
                self._end(request, not_applied("no_leader", f"this edge reaches no member ({why})"))

    def _connected_by(self, passed: _Passed) -> int:
        """Return until when a write waits for a link: longer if a slow handshake is under way."""
        answering = [
            passed.deadline_ns - link.opening_ns // OPENING_ROUND_TRIPS
            for link in self.state.links.values()
            if link.is_member and link.tls_key and not link.is_open
        ]
        # The write may have waited for long behind others, before their link fell silent.
        probed_ns = self._link and self._link.probed_ns
        return max([max(passed.arrived_ns, probed_ns or 0) + _CONNECT_NS, *answering])

    def _is_alive(self, link: EdgeLink | None) -> bool:
        """Return whether a link can take a write. Without heartbeats, it would end as unknown."""
        if link is None or link.is_doubted or link.number not in self.state.links:
            return False
        since_ns = max(link.heard_ns, link.grafted_ns)
        return not link.is_grafted or self.state.now_ns < since_ns + STALE_NS

    def _prepare_link(self, link: EdgeLink) -> bool:
        """Probe the link if it is idle. Return whether the waiting writes may be sent now."""
        state = self.state
        is_ready = self._is_alive(link) and self.links.check_clock(link)
        # On a line that is full and thin, or very long, a write has no time for two round trips.
        is_full = link is not state.upstream and state.is_slow(state.upstream)
        is_long = link.trip_ms > _PROBED_TRIP_MS_MAX
        if is_full or is_long or state.now_ns < link.heard_ns + FRESH_NS:
            return is_ready
        if link.probed_ns is None and any(not passed.link for passed in self._passed.values()):
            link.probed_ns = state.now_ns
            state.send(link, PROBE)
            self.links.expect_answer(link)
            state.wake_at(self._doubted_at_ns(link))
        return False

    def _doubted_at_ns(self, link: EdgeLink) -> int:
        """Return when the answer to a probe is late, or NEVER if no probe is open."""
        patience_ns = max(_PROBE_NS, self.links.dial_ns)
        return NEVER if link.probed_ns is None else link.probed_ns + patience_ns

    def _send(self, passed: _Passed, link: EdgeLink) -> int:
        event = passed.event
        if isinstance(event, StageChunk):
            self.state.send(link, UploadChunk(event.request, event.upload, event.content))
            passed.size = len(event.content)
        else:
            # The member read its clock before the reading arrived here. Its clock may be slower.
            member_ns, own_ns = link.clocks_ns
            left_ns = event.deadline_ns - own_ns
            deadline_ns = member_ns + left_ns - left_ns // DRIFT_PARTS
            operations = cbor.encode(encode_operations(event.operations))
            self.state.send(
                link,
                WriteRequest(
                    event.request, deadline_ns, operations, event.acknowledge, event.token
                ),
            )
            passed.size = len(operations) + len(event.token)
            link.sent_pieces.add([event.operations])
            link.open_writes += 1
        passed.link, passed.arrived_ns = link, self.state.now_ns
        return passed.size

    def _await_response(self, request: int, passed: _Passed, link: EdgeLink) -> None:
        state, event = self.state, passed.event
        may_apply = (
            isinstance(event, CallerWrite) and bool(event.operations) and not link.is_drained
        )
        is_linked = link.number in state.links
        may_answer = is_linked or (isinstance(event, CallerWrite) and link.number in state.draining)
        if not state.due_or_wake(passed.deadline_ns) and (may_answer or may_apply):
            return
        reason = f"the member {link.name} has not answered"
        self._end(request, unknown(reason) if may_apply else not_applied("unavailable", reason))
        if is_linked and link.heard_ns <= passed.arrived_ns:
            self.links.close(link, "it does not answer")

    def _end(self, request: int, outcome: Outcome) -> None:
        self._forget(request)
        self._reply(request, outcome)

    def _forget(self, request: int) -> None:
        passed = self._passed.pop(request)
        if passed.link is not None and isinstance(passed.event, CallerWrite):
            passed.link.open_writes -= 1

    def _release(self) -> None:
        state, store = self.state, self.state.store
        visible = store.pending.visible(store.position)
        needs_pull = False
        for request, waiting in list(self._waiting.items()):
            is_shown = waiting.version <= visible
            if waiting.operations and visible < waiting.version <= store.position:
                is_shown = not store.pending.hides(waiting.version, waiting.operations)
            if is_shown and not store.epoch.excludes(waiting.version):
                self._reply(request, self._waiting.pop(request).outcome)
            elif state.due_or_wake(waiting.deadline_ns):
                self._reply(request, self._waiting.pop(request).late)
            elif waiting.version > state.head and state.due_or_wake(waiting.pull_at_ns):
                needs_pull = True
            elif store.position < waiting.version <= state.head and state.is_following:
                self._kept.store_waiting()  # readers see only the stored position
        # Ask a member: for a version of another stream, the head only moves with a heartbeat.
        # On a slow line, its answer would be a copy of a delta that is on its way.
        may_pull = state.is_following and not state.is_slow(state.upstream)
        state.is_member_urgent |= needs_pull and may_pull
        if needs_pull and may_pull and (link := state.request_member_link()) is not None:
            self.links.keep_member()
            if state.due_or_wake(self._pulled_ns + _PULL_NS):
                self._pulled_ns = state.now_ns
                state.send(link, Graft(state.head, is_once=True))
                state.wake_at(self._pulled_ns + _PULL_NS)
