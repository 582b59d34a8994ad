"""The broadcast tree of a site: from whom an edge gets deltas, and to whom it passes them on.

The edges of a site share one uplink, so each delta should cross it only once. They form a spanning
tree, as in Plumtree. Each edge gets its deltas on one *eager* link, its *upstream*. On the other,
*lazy* links it hears only which position a neighbour has. A `Graft` makes a link eager, and a
`Prune` makes it lazy. The *root* of the tree is the edge whose upstream is a member.

1. The upstream is the last link that was the first to bring a new delta after a Graft. The edge
   prunes all others.
2. If no new delta and no bytes arrive for STALE_NS, the edge grafts all neighbours, and in its turn
   also a member. It waits longer while a message is arriving slowly.
3. It tries another neighbour that has announced a position which the upstream does not bring, or a
   better route: a root with a smaller name, or fewer hops. So the trees of a site merge into one.
4. A large delta that it gets outside the tree, such as an echo, also goes to its upstream. The root
   then cancels the copy that is on its way over the uplink.

Keeps true
* Neighbours are not trusted. So only a delta with a member's signature for this stream changes
  anything [E1]. An announcement alone never changes the upstream, because it can be a lie.
* The tree has no lasting cycle. A new delta cannot come from below. And each edge announces a new
  route before it passes on a delta, so a delta from below comes with a route that is no better.

Source: Leitão, Pereira and Rodrigues, *Epidemic Broadcast Trees* (2007). Here a node has one eager
parent and catches up by position, and any node can become the source of its site.
"""

from typing import Final

from msgspec import structs

from kvp2p.core.data.row import check_row
from kvp2p.core.edges.connection import HEARTBEAT_NS, MS, NEVER
from kvp2p.core.edges.echoes import LARGE_BYTES
from kvp2p.core.edges.edge.kept_deltas import KeptDeltas
from kvp2p.core.edges.edge.links import TURN_NS, Links
from kvp2p.core.edges.edge.shared_state import SLOW_RELAY_NS, EdgeLink, EdgeState, Route
from kvp2p.core.edges.edge.store import DeltaBatch
from kvp2p.core.edges.events import Transmit
from kvp2p.core.edges.messages import (
    Announce,
    Delta,
    Echo,
    Graft,
    Lacks,
    More,
    Prune,
    Push,
    ReportCall,
    decode_signed,
    decoded_bytes,
)
from kvp2p.core.edges.signatures import require_signed
from kvp2p.core.ids import VERSION_ZERO, Version, moved_version, version_ms
from kvp2p.core.limits import CATCH_UP_AGE_MS, DELTA_BYTES, EDGE_HOPS_MAX
from kvp2p.core.state.catch_up import Known, is_old

EDGE_UNSTORED_BYTES_MAX: Final = 2 * 1024 * 1024  # deltas that wait for its disk; guess
STALE_NS: Final = HEARTBEAT_NS + 500 * MS
# The following values are guesses.
_SLOW_STALE_NS: Final = 10_000 * MS  # STALE_NS while a message is arriving slowly
_AHEAD_NS: Final = 300 * MS  # how long the upstream may take to bring an announced position
_ANNOUNCE_NS: Final = 250 * MS
_IDLE_ANNOUNCE_NS: Final = 60_000 * MS
_LACKS_NS: Final = 30_000 * MS  # then ask again: the answer may have been for an earlier Graft
_LAGGING_NS: Final = 30_000 * MS  # an upstream that is late for this long is compared with a member
_IDLE_LAGGING_NS: Final = 5_000 * MS  # the same while there are only heartbeats
_STORE_CLOCK_MS: Final = 60_000  # deltas that change no row are stored this often
_ANSWER_BYTES: Final = 4 * DELTA_BYTES


class Tree:
    """Receives and relays deltas. `route` is None while this edge has no upstream."""

    def __init__(self, state: EdgeState, links: Links, kept: KeptDeltas) -> None:
        self.state = state
        self.links = links
        self.kept = kept
        self.route: Route | None = None
        # False while the edge may lack a revocation. It then takes and passes on no values [E3].
        self.has_all_revocations = state.is_following
        self.head_current_ms = state.current_ms  # what `current_ms` is when the head is stored
        self.snapshot_least = VERSION_ZERO  # a snapshot from before this position is useless
        self.call: ReportCall | None = None  # of the newest delta
        self._heartbeat = b""  # the newest delta, if it has no writes
        self._clock_ms = 0  # of the newest delta
        self._known = VERSION_ZERO  # the newest position that a delta has named, also after a gap
        self._dropped_at: Version | None = None  # the head at the last delta that had waited
        self.heard_ns = state.now_ns  # when the upstream has last brought news
        self._member_at_ns: int | None = None  # while there is no upstream: when to ask a member
        self._compare_at_ns: int | None = None
        self._trial_clock_ms = 0
        self._last_write = VERSION_ZERO
        self._announced = VERSION_ZERO
        self._announced_ns = self._all_announced_ns = state.now_ns
        self._was_root = self._is_late = self._has_compared = False
        self._former = ""  # the neighbour that was the upstream when the news stopped

    @property
    def is_idle(self) -> bool:
        """Whether the last delta was a heartbeat that has brought no new position."""
        is_kept = self.kept.is_newest(self._heartbeat)
        return self.state.is_following and bool(self._heartbeat) and not is_kept

    @property
    def is_member_behind(self) -> bool:
        """Whether the heartbeats say that their member gets nothing from a leader."""
        return self.is_idle and self._clock_ms - self.head_current_ms > STALE_NS // MS

    # --- what is due

    def advance(self) -> None:
        state = self.state
        if state.was_set_back or max(self._clock_ms, self.head_current_ms) > state.clock_ms():
            state.was_set_back = False
            self._clock_ms = self._trial_clock_ms = self.head_current_ms = 0
            self._heartbeat = b""
        upstream = state.upstream
        if upstream is not None and state.due_or_wake(self._silent_at_ns(upstream)):
            state.notice("upstream_silent", upstream=upstream.name)
            state.upstream, self._former = None, "" if upstream.is_member else upstream.name
            upstream.was_silent = True
            upstream.needs_graft = not upstream.is_member  # its answer proves that the link lives
            if state.is_slow(upstream) and not upstream.is_member:
                # No delta takes so long. The next relay must not gain as much time with this lie.
                for link in state.open_links(to_members=False):
                    link.has_stalled = True
        if not state.due_or_wake(state.paused_until_ns) or self._is_blocked():
            self.heard_ns = state.now_ns
        elif state.upstream is None:
            self._search()
        else:
            self._try_others(state.upstream)
        self._announce()

    def _silent_at_ns(self, upstream: EdgeLink) -> int:
        """Return when the upstream counts as silent, unless something arrives."""
        # On a thin line, a few packets of other connections cause a pause of seconds.
        state = self.state
        pause_ends_ns = min(upstream.slow_ns + _SLOW_STALE_NS, self.heard_ns + SLOW_RELAY_NS)
        ends_ns = state.patience_ends(upstream, self.heard_ns, STALE_NS)
        return max(ends_ns, pause_ends_ns)

    def _is_blocked(self) -> bool:
        """Return whether the disk is behind, or the edge has no right to deltas."""
        state = self.state
        return (
            state.storing_bytes > EDGE_UNSTORED_BYTES_MAX // 2
            or state.certificate is None
            or bool(state.enrolment.refusal)
        )

    def _search(self) -> None:
        state = self.state
        if self._member_at_ns is None:
            # The other edges wait, so that usually only one of a site asks a member.
            wait_ns = self.links.dial_ns if state.enrolment.neighbours else 0
            self._member_at_ns = state.now_ns + wait_ns
        may_ask_member = self._was_root or state.due_or_wake(self._turn_ns(self._member_at_ns))
        state.is_member_urgent |= self._was_root  # it may be the only edge with an uplink
        state.needs_member = state.needs_member or may_ask_member
        for link in state.links.values():
            is_usable = link.is_open and (may_ask_member or not link.is_member)
            if is_usable and self._graft_due_or_wake(link):
                self._graft(link)

    def _turn_ns(self, first_turn_ns: int) -> int:
        """Return when it is the turn of this edge to ask a member."""
        # While a neighbour gets deltas, the uplink works, and the others do not dial.
        alone_ns = max(first_turn_ns, self.state.site_fed_ns()) + TURN_NS
        return min(first_turn_ns + self.links.turn_wait_ns, alone_ns)

    def _graft_due_or_wake(self, link: EdgeLink) -> bool:
        state = self.state
        has_lacked = state.is_following and link.lacks == state.head
        is_useless = has_lacked and not state.due_or_wake(link.grafted_ns + _LACKS_NS)
        return link.needs_graft or not (link.is_grafted or is_useless)

    def _graft(self, link: EdgeLink) -> None:
        state = self.state
        link.is_grafted = True
        link.needs_graft = False
        link.grafted_ns = state.now_ns
        link.grafted_at = state.head if state.is_following else None
        state.send(link, Graft(link.grafted_at))
        self.links.expect_answer(link)

    def _prune(self, link: EdgeLink) -> None:
        link.is_grafted = link.needs_graft = False
        self.state.send(link, Prune())
        self.links.review()

    def _try_others(self, upstream: EdgeLink) -> None:
        """Graft at most one other link at a time."""
        state = self.state
        if upstream.needs_graft:
            self._graft(upstream)
        others = [link for link in state.links.values() if link.is_open and link is not upstream]
        for link in others:
            if link.is_grafted:
                if not state.due_or_wake(link.grafted_ns + STALE_NS):
                    return
                self._prune(link)
                state.penalize(link.name)
                if link.is_tunnel:  # its relay may be the one that delays the deltas
                    self.links.leave_member(link, "this tunnel brings nothing new")
                    self.links.renew_early()
                    return
                if link.is_member:  # it may be cut off from the leader
                    self.links.prefer_other_members(link)
        better = [link for link in others if self._trial_due_or_wake(link)]
        chosen = min(better, key=lambda link: link.route or ("", 0), default=None)
        if chosen is None and self._comparison_due_or_wake(upstream):
            chosen = next((link for link in others if link.is_member), None)
            if chosen is not None:
                self._compare_at_ns = None
                self._has_compared = True
            elif upstream.is_member:
                self.links.leave_member(upstream, "it is far behind")
                self._compare_at_ns = None
                self._has_compared = True
            else:
                state.needs_member = True
        if chosen is not None:
            self._trial_clock_ms = self._clock_ms
            self._graft(chosen)
            state.wake_at(chosen.grafted_ns + STALE_NS)

    def _trial_due_or_wake(self, link: EdgeLink) -> bool:
        """Return whether a link seems better than the upstream, and may be grafted now."""
        state = self.state
        stays_ahead = self._is_ahead(link) and state.due_or_wake(link.announced_ns + _AHEAD_NS)
        return (
            (stays_ahead or self._has_better_route(link) or self._is_nearer(link))
            and state.due_or_wake(state.penalty_ends_ns(link.name))
            and self._graft_due_or_wake(link)
        )

    def _is_nearer(self, link: EdgeLink) -> bool:
        upstream = self.state.upstream
        is_root = upstream is not None and upstream.is_member
        return is_root and link.is_race and link.opening_ns < (upstream or link).opening_ns

    def _is_ahead(self, link: EdgeLink) -> bool:
        state = self.state
        return state.is_following and link.route is not None and link.announced > state.head

    def _has_better_route(self, link: EdgeLink) -> bool:
        offered = _route_through(link)
        return offered is not None and self.route is not None and offered < self.route

    def _comparison_due_or_wake(self, upstream: EdgeLink) -> bool:
        """Return whether deltas have arrived late for a while.

        The cause may be a slow uplink, or members without a leader. So only about one edge of the
        site tries a member. A trial costs little while there are no writes, so after late
        heartbeats each edge tries once, and soon. So does a root whose member is behind.
        """
        state = self.state
        lag_ns = state.clock.age_ms(self.head_current_ms) * MS
        if not state.is_following or lag_ns <= STALE_NS:
            self._compare_at_ns = None
            self._has_compared = False
            return False
        if self._compare_at_ns is None:
            turn = (1 + len(state.enrolment.neighbours)) * state.random.random()
            self._compare_at_ns = state.now_ns + int(_LAGGING_NS * (1 + turn))
        is_to_blame = self.is_member_behind if upstream.is_member else self._is_late
        if is_to_blame and not self._has_compared:
            self._compare_at_ns = min(self._compare_at_ns, state.now_ns + _IDLE_LAGGING_NS)
        if upstream.is_member and state.is_slow(upstream) and not is_to_blame:
            # A new link would begin the slow delta again. But a tunnel may be slow on purpose.
            return upstream.is_tunnel and state.due_or_wake(self._compare_at_ns + SLOW_RELAY_NS)
        # To leave a member interrupts the whole site. A short queue at the uplink is no reason.
        is_queued = upstream.is_member and not (upstream.is_tunnel or is_to_blame)
        return state.due_or_wake(self._compare_at_ns) and not (is_queued and lag_ns <= _LAGGING_NS)

    def _announce(self) -> None:
        state, upstream = self.state, self.state.upstream
        route = None
        if upstream is not None:
            route = (state.name, 0) if upstream.is_member else _route_through(upstream)
        if route != self.route or state.due_or_wake(self._all_announced_ns + _IDLE_ANNOUNCE_NS):
            self.route = route
            self._all_announced_ns = state.now_ns
            receivers = state.open_links(to_members=False)
        elif self._announced != self._last_write and state.due_or_wake(
            self._announced_ns + _ANNOUNCE_NS
        ):
            neighbours = state.open_links(to_members=False)
            receivers = [
                link for link in neighbours if link.subscribed_at is None and link is not upstream
            ]
        else:
            return
        self._announced = self._last_write
        self._announced_ns = state.now_ns
        if receivers:
            state.effects.append(Transmit(tuple([link.number for link in receivers]), self.hint()))

    def hint(self) -> Announce:
        """Return what this edge announces now."""
        return Announce(self._last_write, *(self.route or (None, 0)))

    # --- getting deltas

    def on_announce(self, link: EdgeLink, announce: Announce) -> None:
        state = self.state
        link.allowance.spend(1, state.now_ns)
        link.route = None if announce.root is None else (announce.root, announce.hops)
        link.unrouted_ns = NEVER if link.route is None else min(link.unrouted_ns, state.now_ns)
        if link.announced <= state.head:
            link.announced = announce.position
            link.announced_ns = state.now_ns
        link.announced = min(link.announced, announce.position)

    def on_more(self, link: EdgeLink, after: Version | None) -> None:
        link.allowance.spend(1, self.state.now_ns)
        # Otherwise a later Graft is still open, and each delta would come twice from now on.
        if after == link.grafted_at:
            link.needs_graft = link.is_grafted

    def on_lacks(self, link: EdgeLink) -> None:
        """Handle a Lacks. From a member it starts a snapshot, but from a relay it does not."""
        state = self.state
        link.allowance.spend(1, state.now_ns)
        if not link.is_grafted:
            return
        if link.is_member:
            link.needs_graft = True
            if link.grafted_at == state.head:
                self.stop_following("the member's log does not continue from this position")
                # The upstream may be just as far behind, and its snapshot would not help.
                self.snapshot_least = max(self.snapshot_least, moved_version(state.head, 1))
            return
        link.is_grafted = False
        link.lacks = link.grafted_at
        if state.upstream is link:
            state.upstream = None

    def stop_following(self, reason: str) -> None:
        """Apply no deltas until the first part of a snapshot has arrived."""
        state = self.state
        if state.is_following:
            state.notice("snapshot_needed", reason=reason)
        state.is_following = self.has_all_revocations = False

    def on_push(self, link: EdgeLink, signed: bytes) -> Delta | None:
        """Handle a delta. Return it if the edge has accepted it."""
        state = self.state
        require_signed(state.enrolment.key.public_key, state.delta_context, signed, "a delta")
        delta = decode_signed(signed, Delta)
        is_news = (delta.upto, delta.clock_ms) > (state.head, self._clock_ms)
        if not state.is_following:
            is_news = delta.upto >= state.head and delta.clock_ms > self._clock_ms
        # A neighbour with a better route must prove that it gets the deltas as well.
        is_proof = (
            link.is_grafted
            and link is not state.upstream
            and (delta.upto, delta.clock_ms) >= (state.head, self._trial_clock_ms + 1)
            and self._has_better_route(link)
        )
        if not (is_news or is_proof or delta.epoch != state.epoch.id):
            state.counters.duplicate_deltas += 1
            link.allowance.spend(1, state.now_ns)
            return None
        if delta.epoch != state.epoch.id or not state.clock.add_delta(delta):
            self.links.renew_early()  # only a member can tell whether epoch or clock have changed
            if delta.epoch != state.epoch.id or not state.is_following or delta.upto <= state.head:
                link.allowance.spend(1, state.now_ns)
                return None
            # Its writes count. But its time is not credible, so it must not end the lag [E5].
            delta = structs.replace(delta, clock_ms=state.clock_ms(), lag_ms=state.clock_ms())
        self._known = max(self._known, delta.ahead or delta.upto)
        if not is_news:
            self._promote(link)
            return None
        if delta.lag_ms <= STALE_NS // MS:  # no member is further: a Lacks may have been outdated
            self.snapshot_least = min(self.snapshot_least, delta.upto)
        if state.is_following and delta.holding != state.holding:
            self.snapshot_least = delta.upto
            self.stop_following("the set of namespaces has changed")
        if state.is_following and not self._continues(link, delta):
            return None
        if link.is_grafted:
            self._promote(link)
        self._accept(link, delta, signed)
        return delta if state.is_following else None

    def on_echo(self, link: EdgeLink, echo: Echo) -> Delta | None:
        """Handle a delta with a write of this edge. Return it if the edge has accepted it."""
        state = self.state
        signed = link.sent_pieces.fill(echo)
        if signed is None:  # as if it was dropped. The member has later writes by now
            return None
        accepted = self.on_push(link, signed)
        is_early = state.is_following and decode_signed(signed, Delta).after > state.head
        if is_early and not link.is_grafted:  # it has passed a delta in the tree
            state.send(link, Graft(state.head, is_once=True))
        return accepted

    def _continues(self, link: EdgeLink, delta: Delta) -> bool:
        """Return whether a delta can be applied now. If not, ask for it again when it can."""
        state = self.state
        has_waited = link.was_silent and state.clock_ms() > delta.clock_ms + CATCH_UP_AGE_MS
        link.was_silent = has_waited and not delta.writes
        if has_waited and delta.writes and self._dropped_at != state.head:
            # It does not say what has followed it, and a new answer does. Only once, or a line
            # that stalls often might bring nothing.
            self._dropped_at, link.needs_graft = state.head, link.is_grafted
            return False
        has_room = state.storing_bytes <= EDGE_UNSTORED_BYTES_MAX
        if delta.after <= state.head and has_room and state.due_or_wake(state.paused_until_ns):
            return True
        link.allowance.spend(1, state.now_ns)
        if link.grafted_at != state.head or state.now_ns > link.grafted_ns + STALE_NS:
            link.needs_graft = link.is_grafted
        return False

    def _promote(self, link: EdgeLink) -> None:
        state, former = self.state, self.state.upstream
        self.heard_ns = state.now_ns
        if link is former:
            return
        late = former.name if former and self._is_ahead(link) else self._former
        if late and late != link.name:
            state.penalize(late)
        if former is not None:  # both are behind the same uplink, which may be slow now
            link.progress_ns = max(link.progress_ns, former.progress_ns)
            link.slow_ns = max(link.slow_ns, former.slow_ns)
        state.upstream = link
        self._was_root = link.is_member
        self._former = ""
        self._member_at_ns = None
        state.counters.upstream_changes += 1
        state.notice("upstream_changed", upstream=link.name)
        for other in state.links.values():
            if other.is_grafted and other is not link:
                self._prune(other)
        self._announce()

    def _accept(self, source: EdgeLink, delta: Delta, signed: bytes) -> None:
        state = self.state
        for _, key, row, _ in delta.writes:
            check_row(key, row)
        state.counters.deltas += 1
        self._doubt_clock(delta)
        self._clock_ms = delta.clock_ms
        self.call = delta.call
        self._heartbeat = b"" if delta.writes else signed
        self.links.on_signed_rows(delta.clock_ms, delta.writes)
        if self.has_all_revocations or not delta.writes:
            receivers = [
                link.number
                for link in state.links.values()
                if link.subscribed_at is not None and link.subscribed_at <= delta.upto
                if link is not source
            ]
            if receivers:
                state.effects.append(Transmit(tuple(receivers), Push(signed)))
        if not state.is_following:
            return
        self.head_current_ms = max(self.head_current_ms, delta.clock_ms - delta.lag_ms)
        is_new_position = delta.upto > state.head
        state.head = delta.upto
        if is_new_position:
            known = Known(self._known, state.clock_ms())
            self.kept.add(delta, signed, known, has_all_revocations=self.has_all_revocations)
            self._last_write = delta.upto if delta.writes else self._last_write
            if source is not state.upstream and len(signed) > LARGE_BYTES:
                self._pass_upstream(signed)
        is_due = abs(self.head_current_ms - state.store.progress.current_ms) >= _STORE_CLOCK_MS
        if is_due and not state.storing:
            self.kept.store_waiting()
            state.persist(DeltaBatch(structs.replace(delta, writes=())))

    def _pass_upstream(self, signed: bytes) -> None:
        state, upstream = self.state, self.state.upstream
        if upstream is None or upstream.number not in state.links:
            return
        if upstream.is_member:
            state.send(upstream, Prune())  # unlike a Graft, it also ends a delta that has begun
            self._graft(upstream)
        elif self.has_all_revocations:  # otherwise the upstream may be revoked [E3]
            state.send(upstream, Push(signed))

    def _doubt_clock(self, delta: Delta) -> None:
        """Ask a member once if the cluster's clock may have been set back. Only it can tell."""
        # An old time in a delta with writes proves nothing: the edge may be catching up.
        expected_ms = self._clock_ms if delta.writes else self.state.clock_ms()
        is_stale = delta.clock_ms < expected_ms - STALE_NS // MS
        is_queued = self.state.is_slow(self.state.upstream)
        was_late, self._is_late = self._is_late, is_stale and not is_queued
        if self._is_late and not was_late:
            self.links.renew_early()

    def restart_at(self, head: Version) -> None:
        """Continue from another position: that of a snapshot, or of the store after a full disk."""
        state = self.state
        state.head = head
        self.head_current_ms = state.current_ms
        self.kept.restart_at(head)
        self.forget_news()
        for link in state.links.values():
            link.needs_graft = link.is_grafted

    def forget_news(self) -> None:
        """Forget the newest delta, because it is of another key, stream, epoch or position."""
        self._clock_ms = self._trial_clock_ms = 0
        self._heartbeat = b""
        self._last_write = self._known = VERSION_ZERO
        self.snapshot_least = VERSION_ZERO

    # --- passing deltas on

    def on_graft(self, link: EdgeLink, graft: Graft) -> None:
        """Answer with at least one message, so that the neighbour sees that the link lives."""
        state, after = self.state, graft.after
        link.allowance.count_graft(after, state.now_ns)
        link.subscribed_at = None
        state.send(link, self.hint())
        last = b""
        if after is not None and self.has_all_revocations:
            if not self.kept.can_continue(after):
                state.send(link, Lacks())
                return
            size = 0
            missed = list(self.kept.after(after))
            if len(missed) > 1 and is_old(after, max(state.clock_ms(), version_ms(state.head))):
                # It cannot apply this one yet, but learns how far it must catch up. An announced
                # position would not do: a lie could make it wait for ever.
                state.send(link, Push(missed[-1].signed))
            for kept in missed:
                if size >= _ANSWER_BYTES:
                    state.send(link, More(after))
                    return
                last = kept.signed
                size = size + decoded_bytes(kept.signed)
                state.send(link, Push(last))
        link.subscribed_at = after or VERSION_ZERO
        if self._heartbeat and self._heartbeat != last:
            state.send(link, Push(self._heartbeat))


def _route_through(link: EdgeLink) -> Route | None:
    route = link.route
    return None if route is None or route[1] == EDGE_HOPS_MAX else (route[0], route[1] + 1)
