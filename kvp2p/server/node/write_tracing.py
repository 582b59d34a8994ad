"""Records a *mark* each time a write passes a step in this node, for latency measurements.

Keeps true:
* Recording slows a node down, so the node records marks only while a program requests them. The
  first `take` puts a wrapper around the member machine, which records the marks. SPANS_SECONDS
  after the last `take`, the wrapper is removed.
* I9. At most SPAN_MARKS_MAX marks are kept. The document says how many were lost.
In and out: in, events and effects of the machine; out, the document `spans` of the unix socket. It
is `{"marks": [...], "lost": n}`, with the marks since the previous request.

Times are CLOCK_MONOTONIC in nanoseconds. All processes of a machine share this clock, so marks of
several nodes on one machine can be compared. The time of an event is taken before the machine
handles the event, and the time of an effect afterwards. Positions have 40 hex digits, so they can
be compared as strings.

    ["write", at, request, deadline]       a local process submitted a write
    ["forward", at, peer, request]         a peer forwarded a write; `request` is the number that
                                           the peer has given to it
    ["judged", at, position, since]        the leader made the entries up to `position`; it formed
                                           their group at the time `since`
    ["entry", at, position]                an entry arrived from a peer
    ["stored", at, position, since]        readers see the log up to `position`; the store received
                                           the committed entries at the time `since`
    ["outcome", at, request]               the leader's answer arrived
    ["reply", at, request, version]        the write is acknowledged to the local process
    ["digest", at, peer, age_ms]           a digest arrived; its age is only correct if both nodes
                                           run on the same machine, because it compares wall clocks
"""

import time
from collections import deque
from typing import Any, cast

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import Append, Digest, Forward, ForwardOutcome
from kvp2p.core.ids import Now
from kvp2p.core.limits import SPAN_MARKS_MAX
from kvp2p.core.member.events import (
    Effect,
    Event,
    Judge,
    Judged,
    Persist,
    Persisted,
    PersistFailed,
    Received,
    Reply,
    Write,
)
from kvp2p.core.member.machine import MemberMachine
from kvp2p.core.state.batches import ApplyBatch
from kvp2p.server.node.member_driver import MemberDriver

SPANS_SECONDS = 5  # ample, because a measurement calls `take` several times a second

_Mark = tuple[str, int, *tuple[str | int, ...]]


class WriteTracer:
    """Collects the marks of one node."""

    def __init__(self, driver: MemberDriver) -> None:
        self._driver = driver
        self._marks: deque[_Mark] = deque(maxlen=SPAN_MARKS_MAX)
        self._recorded = 0  # number of marks since the last `take`, including lost ones
        # When the store received each ApplyBatch that it has not finished, by ticket.
        self._at_store: dict[int, int] = {}
        self._formed_ns = 0  # when the group that is being judged was formed
        self._machine_before: MemberMachine | None = None
        self._until_ns = 0

    def take(self) -> dict[str, Any]:
        """Return the marks since the last call, and continue tracing for SPANS_SECONDS."""
        self._until_ns = time.monotonic_ns() + SPANS_SECONDS * 10**9
        if self._machine_before is None:
            self._machine_before = self._driver.machine
            self._driver.machine = cast("MemberMachine", _TracedMachine(self._machine_before, self))
        document = {"marks": list(self._marks), "lost": self._recorded - len(self._marks)}
        self._marks.clear()
        self._recorded = 0
        return document

    def record(self, event: Event, effects: list[Effect], began_ns: int) -> None:
        """Record the marks of one event and its effects."""
        self._record_event(event, began_ns)
        now_ns = time.monotonic_ns()
        for effect in effects:
            match effect:
                case Judge():
                    self._formed_ns = now_ns
                case Persist(ticket=ticket, batch=ApplyBatch()):
                    self._at_store[ticket] = now_ns
                case Reply(request=request, outcome=outcome) if outcome.version is not None:
                    self._add("reply", now_ns, request, outcome.version.hex())
                case _:
                    pass
        if now_ns > self._until_ns:
            self._stop()

    def _record_event(self, event: Event, at_ns: int) -> None:
        match event:
            case Write(request=request, deadline_ns=deadline_ns):
                self._add("write", at_ns, request, deadline_ns)
            case Received(peer=peer, message=Forward(request=request)):
                self._add("forward", at_ns, peer.hex(), request)
            case Received(message=ForwardOutcome(request=request)):
                self._add("outcome", at_ns, request)
            case Judged(judgement=judgement) if judgement.entries and self._formed_ns:
                self._add("judged", at_ns, judgement.entries[-1].position.hex(), self._formed_ns)
            case Received(message=Append(entry=entry) | (LogEntry() as entry)) if entry.rows:
                self._add("entry", at_ns, entry.position.hex())
            case Received(peer=peer, message=Digest(wall_ms=wall_ms)):
                self._add("digest", at_ns, peer.hex(), self._driver.wall_clock.now_ms() - wall_ms)
            case Persisted(ticket=ticket, result=result):
                submitted_ns = self._at_store.pop(ticket, None)
                if submitted_ns is not None:
                    self._add("stored", at_ns, result.state.tail.position.hex(), submitted_ns)
            case PersistFailed(ticket=ticket):
                self._at_store.pop(ticket, None)
            case _:
                pass

    def _add(self, kind: str, at_ns: int, *facts: str | int) -> None:
        self._recorded += 1
        self._marks.append((kind, at_ns, *facts))

    def _stop(self) -> None:
        assert self._machine_before is not None, (
            "`record` is called only while the machine is wrapped"
        )
        self._driver.machine, self._machine_before = self._machine_before, None
        self._marks.clear()
        self._at_store.clear()
        self._recorded = self._formed_ns = 0


class _TracedMachine:
    """Wraps the machine, and reports its events and effects to the tracer."""

    def __init__(self, machine: MemberMachine, tracer: WriteTracer) -> None:
        self._machine = machine
        self._tracer = tracer

    def handle(self, event: Event, now: Now) -> list[Effect]:
        began_ns = time.monotonic_ns()
        effects = self._machine.handle(event, now)
        self._tracer.record(event, effects, began_ns)
        return effects

    def __getattr__(self, name: str) -> Any:
        return getattr(self._machine, name)
