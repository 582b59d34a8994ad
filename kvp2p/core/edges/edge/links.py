"""The links of an edge: whom it dials, whom it accepts, and the renewal of its certificate.

A cluster may have thousands of edges, so most of them have links only to their *neighbours*, the
edges of the same site. Neighbours authenticate each other with certificates that a member has
signed, and need no member for that. An edge dials a member only while it needs one, for example to
renew its certificate, to write, or because it gets no deltas. `connection.py` has the handshake.

* An edge links to its first neighbour that answers, in the order of names, and to a random one. So
  the links of a site form a ring with shortcuts. `broadcast_tree.py` builds its tree on them.
* It tries the members in a random order, and then tunnels through other edges.
* The edges of a site often need a member at the same moment, and their handshakes could fill a thin
  uplink for minutes. So they dial in turns of a second, in the order of their names. An edge whose
  client waits dials at once, and so does a root that has lost its member.
* The root of a site also dials some other members once. It moves to one that answers sooner.
* A link with open writes is *drained*: it stays open until they have their outcomes. It closes at
  once if its member is no longer trusted: after a protocol error, a new signing key or a new epoch.

Keeps true: a removed edge gets no later rows from this one [E3]. A neighbour needs a certificate
for the same site, stream and epoch, from the newest signing key that this edge knows. Its link
closes before this edge passes on a row that follows its revocation.
"""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from msgspec import UNSET, structs

from kvp2p.core.backoff import next_wait, nth_wait
from kvp2p.core.data.edges import EDGE_REMOVED, REVOKED_PREFIX, Address
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.row import row_version
from kvp2p.core.data.sites import decode_revocation
from kvp2p.core.edges.connection import (
    HANDSHAKE_NS,
    MS,
    NEVER,
    Allowance,
    dialler_context,
    listener_context,
    protocol_mismatch,
)
from kvp2p.core.edges.edge.clock import TOLERANCE_MS
from kvp2p.core.edges.edge.shared_state import EdgeLink, EdgeState
from kvp2p.core.edges.edge.store import RewindBatch
from kvp2p.core.edges.events import CloseLink, Dial, LinkId, LinkOpened
from kvp2p.core.edges.messages import (
    BEYOND_FORK,
    NONCE_BYTES,
    NOT_ADMITTED,
    RENEW,
    Challenge,
    EdgeCertificate,
    EdgeProof,
    Goodbye,
    Prune,
    Renew,
    Renewal,
    decode_signed,
)
from kvp2p.core.edges.signatures import Purpose, context, is_signed, newest_key
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, NamespaceId, Version, version_epoch
from kvp2p.core.limits import (
    EDGE_CERTIFICATE_MS,
    EDGE_LINKS_MAX,
    EDGE_NEIGHBOURS_MAX,
    EXPLANATION_CHARS_MAX,
)
from kvp2p.core.places import Places
from kvp2p.version import EDGE_PROTOCOLS

EDGE_REVOCATIONS_MAX: Final = 1_024  # with more, an edge takes all older certificates for void
OPENING_ROUND_TRIPS: Final = 3  # of TCP, TLS and the websocket

# All of these are guesses.
TURN_NS: Final = 1_000 * MS  # so that a handshake and its renewal can cross 32 kbit/s
_RENEWAL_NS: Final = 3_600_000 * MS
_OPEN_RENEWAL_NS: Final = 600_000 * MS  # on an open link, whose clock reading must stay fresh
_USELESS_READING_MS: Final = 4_000  # a write would have almost no time left
_EARLY_RENEWAL_NS: Final = 10_000 * MS  # a hint causes a renewal at most this often
_SLOW_RENEWAL_NS: Final = 30_000 * MS  # after a slow answer, which makes the lag look too large
_NEXT_DIAL_NS: Final = 400 * MS  # then dial the next member too, as RFC 8305 does with addresses
_SLOW_DIAL_NS: Final = 3_000 * MS  # the same on a slow line, which more handshakes would fill
_STEADY_NS: Final = 30_000 * MS  # an uplink that has brought deltas for so long is not blocked
_BACKOFF_NS_MAX: Final = 5_000 * MS
_NEIGHBOUR_BACKOFF_NS_MAX: Final = 30_000 * MS
_NEIGHBOUR_DIAL_NS: Final = 3_000 * MS
_REFUSED_NS: Final = 30_000 * MS
_MEMBER_IDLE_NS: Final = 60_000 * MS
MEMBER_SILENCE_NS: Final = 20_000 * MS
_SILENCE_NS: Final = 150_000 * MS
_RACE_AFTER_NS: Final = 5_000 * MS  # by then the trees of a site have merged
_NEAR_NS: Final = 30 * MS  # a member whose link opens in this time is near enough
_ADDRESSES_NS: Final = 60_000 * MS  # a root that cannot reach a neighbour renews this often
_DIALS_MAX: Final = 6  # to members, and again to neighbours
_RELAYS_MAX: Final = 2  # the first one, which `--via` may have named, and the last that worked
NOT_MEMBER: Final = (
    "it has not proved that it is a member: it may be behind or removed, or its cluster was "
    "restored to a time before this edge's signing key. To follow such a cluster, join it with "
    "`kvp2p init` and an empty directory, after `kvp2p outbox export` and `import`"
)
_NOT_ADOPTED: Final = (
    "it claims that its cluster was restored from an archive. This edge keeps its data, and "
    "follows that cluster only after an administrator runs `kvp2p edge adopt` there"
)
_UNPROVEN: Final = (NOT_MEMBER, _NOT_ADOPTED)


class Way(NamedTuple):
    """A way to a member: its URL, or that of an edge that tunnels to some member."""

    url: str
    is_tunnel: bool = False


class Links:
    """Opens and closes links. `join` has the URLs from the settings: of members or of relays.

    `report` sends a report on a link, with a reading of the cluster's clock and a problem.
    `mismatches` has the errors of dials without a common protocol: by neighbour, or "" for members.
    """

    protocols = EDGE_PROTOCOLS

    def __init__(
        self,
        state: EdgeState,
        url: str,
        join: tuple[str, ...],
        on_rewind: Callable[[RewindBatch], None],
        report: Callable[[EdgeLink, int, str], None],
    ) -> None:
        self.state = state
        self.ways: list[Way] = []
        self.mismatches: dict[str, str] = {}
        self._url = url
        self._join = join
        self._failures = ["", ""]  # of the last direct dial, and of the last one through a relay
        self._on_rewind = on_rewind
        self._report = report
        self._unproven = Places[LinkId](EDGE_LINKS_MAX)
        self._dials = 0
        self._opening_ns = 0  # how long the last dial to a member has taken
        self._attempts = 0
        self._dial_at_ns = self._next_round_ns = 0
        self._member_used_ns = -NEVER
        self._renewed_ns = -NEVER
        self._slow_renewal_ns = _SLOW_RENEWAL_NS
        # After a power cut all edges start at once. Those with a certificate can wait a little.
        self._renew_at_ns = state.now_ns
        if state.certificate:
            self._renew_at_ns += int((self._rank() + 2 * state.random.random()) * TURN_NS)
        self._revoked: dict[str, Version] = {}
        self._void_before = VERSION_ZERO
        self._signed_ms = state.current_ms  # the latest clock that a member has signed
        self._shortcut = state.random.random()
        self._retries: dict[str, tuple[int, int]] = {}  # by name: when to dial, and the back-off
        self._review_at_ns = 0
        self._raced_ns = -NEVER
        self._order_ways()

    @property
    def failure(self) -> str:
        """Why the last dials to a member have failed, or ""."""
        return "; ".join(filter(None, self._failures))

    @property
    def is_cut_off(self) -> bool:
        """Whether the edge gets no deltas, and has dialled several members in vain."""
        state = self.state
        has_failed = self.failure and self._attempts > min(3, len(state.enrolment.members))
        return state.upstream is None and bool(has_failed or state.enrolment.refusal)

    @property
    def dial_ns(self) -> int:
        """How long a dial to a member may take before the edge tries another way, too."""
        if self.state.is_slow(self.state.upstream):
            return _SLOW_DIAL_NS
        return min(max(self._opening_ns, _NEXT_DIAL_NS), _SLOW_DIAL_NS)

    @property
    def turn_wait_ns(self) -> int:
        """How long this edge waits for those with smaller names. It is 0 if none answers."""
        state = self.state
        is_first = all(link.name > state.name for link in state.answering_neighbours())
        return 0 if is_first else self._rank() * TURN_NS

    def _rank(self) -> int:
        return sum(known.name < self.state.name for known in self.state.enrolment.neighbours)

    def is_claimed(self, url: str) -> bool:
        """Return whether a URL is untrusted, because only another edge has named it [E9]."""
        members = self.state.enrolment.members
        return url not in self._join and all(member.url != url for member in members)

    def _order_ways(self) -> None:
        enrolment, random = self.state.enrolment, self.state.random
        members = [member.url for member in enrolment.members]
        relays = list(enrolment.relays)
        unknown = [url for url in self._join if url not in members + relays]
        direct = sorted(map(Way, members + unknown), key=lambda _: random.random())
        relays += unknown + [neighbour.url for neighbour in enrolment.neighbours[:3]]
        tunnels = (Way(url, is_tunnel=True) for url in dict.fromkeys(relays))
        self.ways = [*direct[:3], *tunnels, *direct[3:]]

    # --- what is due

    def advance(self) -> None:
        state = self.state
        for drained, _ in list(state.draining.values()):
            if not drained.open_writes:
                self._end_draining(drained)
        if (
            state.due_or_wake(self._renew_at_ns)
            and (link := state.request_member_link()) is not None
        ):
            self._ask_renewal(link)
        if state.needs_member:
            self._dial_member()
        else:
            self._attempts = 0
        upstream = state.upstream
        if upstream is not None and upstream.is_member and upstream.opening_ns > _NEAR_NS:
            self._race(upstream)
        if state.due_or_wake(self._review_at_ns):
            # The state of the links changes seldom, so do not look at them after each event.
            wake_at_ns, state.wake_at_ns = state.wake_at_ns, state.now_ns + MEMBER_SILENCE_NS
            self._close_unused(self._dial_neighbours())
            self._review_at_ns = state.wake_at_ns
            state.wake_at_ns = min(state.wake_at_ns, wake_at_ns)

    def review(self, at_ns: int = 0) -> None:
        """Look at the links again, now or at the latest at a time."""
        self._review_at_ns = min(self._review_at_ns, at_ns)

    def expect_answer(self, link: EdgeLink) -> None:
        """Close a link unless a message arrives soon."""
        patience_ns = MEMBER_SILENCE_NS if link.is_member else _NEIGHBOUR_DIAL_NS
        link.answer_due_ns = min(link.answer_due_ns, self.state.now_ns + patience_ns)
        self.review(link.answer_due_ns)

    def keep_member(self) -> None:
        """Keep the link to a member open for a while, because a client has used it."""
        self._member_used_ns = self.state.now_ns

    def keep_member_alive(self) -> None:
        """Have a link to a member, and use it often enough for the member and for a NAT."""
        self.keep_member()
        link = self.state.request_member_link()
        if link is not None and self.state.due_or_wake(link.heard_ns + _MEMBER_IDLE_NS):
            self._ask_renewal(link)

    def _ask_renewal(self, link: EdgeLink) -> None:
        if not link.renew_sent_ns:
            link.renew_sent_ns = self.state.now_ns
            self.state.send(link, Renew())
            self.expect_answer(link)

    def _dial_member(self) -> None:
        state = self.state
        links = [link for link in state.links.values() if link.is_member and not link.is_doubted]
        opened = [link for link in links if link.is_open]
        if opened and not self._other_member_due_or_wake(opened):
            return
        # On a full line, the handshakes of a whole site would keep each other from ending.
        dials_max = 1 if state.is_slow(state.upstream) else _DIALS_MAX
        if len(links) >= dials_max or not state.due_or_wake(self._dial_at_ns):
            return
        if not (state.is_member_urgent or state.due_or_wake(self._next_round_ns)):
            return
        busy = {Way(link.url, link.is_tunnel) for link in links}
        way = next((way for way in self.ways if way not in busy), self.ways[0])
        answering = [link for link in links if link.tls_key and not link.is_open]
        # A relay may stall on purpose, so another way gets its turn beside a tunnel.
        turns_end = [
            link.answer_due_ns - (0 if link.nonce else HANDSHAKE_NS // 2)
            for link in answering
            if not link.is_tunnel
        ]
        if (answering and way in busy) or not state.due_or_wake(max(turns_end, default=0)):
            return  # the line is slow, and a second handshake would not be quicker
        self.ways.remove(way)
        self.ways.append(way)
        self._dial("", way.url, is_member=True, is_tunnel=way.is_tunnel)
        self._attempts += 1
        self._next_round_ns = state.now_ns + self._round_ns()
        # An edge with neighbours waits longer: it is enough that one of them gets through.
        longest_ns = _BACKOFF_NS_MAX * (1 + len(state.open_links(to_members=False)))
        if state.has_queued_writes and state.upstream is not None:
            longest_ns = _BACKOFF_NS_MAX  # a neighbour's link cannot carry the queued writes
        doublings = max(0, self._attempts - 3)
        wait_ns = nth_wait(doublings, first=_NEXT_DIAL_NS, longest=longest_ns)
        wait_ns = state.jitter(wait_ns) if doublings else wait_ns
        self._dial_at_ns = state.now_ns + max(wait_ns, self.dial_ns)
        state.wake_at(self._dial_at_ns)

    def _round_ns(self) -> int:
        """Return how long this edge leaves the uplink to the others after a dial."""
        state = self.state
        if self.turn_wait_ns == 0:
            return 0
        if state.now_ns > state.site_fed_ns() + _STEADY_NS and not state.is_slow(state.upstream):
            return _SLOW_DIAL_NS
        return TURN_NS * (1 + len(state.enrolment.neighbours))

    def _other_member_due_or_wake(self, opened: list[EdgeLink]) -> bool:
        """Return whether to dial another member, because the open links bring no deltas.

        If two such links are open, close the first one instead.
        """
        state = self.state
        if state.upstream is not None or not all(link.is_grafted for link in opened):
            return False
        newest = max(opened, key=lambda link: link.began_ns)
        ends = [state.patience_ends(link, newest.clocks_ns[1], 2_000 * MS) for link in opened]
        if not state.due_or_wake(max(ends)):
            return False
        if len(opened) > 1 and state.due_or_wake(newest.began_ns + MEMBER_SILENCE_NS):
            self.close(opened[0], "it brings nothing new")
        return len(opened) < 2

    def _race(self, upstream: EdgeLink) -> None:
        """Dial other members. Give up each dial that is not clearly quicker than the upstream's."""
        state = self.state
        if state.due_or_wake(max(upstream.began_ns + _RACE_AFTER_NS, self._raced_ns + _RENEWAL_NS)):
            self._raced_ns = state.now_ns
            others = [way for way in self.ways if not way.is_tunnel and way.url != upstream.url]
            for way in others[: _DIALS_MAX - 1]:
                link = self._dial("", way.url, is_member=True)
                link.is_race = True
                link.answer_due_ns = state.now_ns + upstream.opening_ns * 4 // 5
                self.review()

    def _dial(self, name: str, url: str, *, is_member: bool, is_tunnel: bool = False) -> EdgeLink:
        state = self.state
        self._dials += 1
        link = self._add(-self._dials, is_member=is_member, name=name)
        link.url = url
        link.is_tunnel = is_tunnel
        state.effects.append(Dial(link.number, url, is_tunnel, is_neighbour=not is_member))
        return link

    def _add(self, number: int, *, is_member: bool, name: str) -> EdgeLink:
        now_ns = self.state.now_ns
        link = EdgeLink(number, is_member, name, now_ns, Allowance(now_ns), heard_ns=now_ns)
        link.answer_due_ns = now_ns + (HANDSHAKE_NS if is_member else _NEIGHBOUR_DIAL_NS)
        self.state.links[number] = link
        self.state.wake_at(link.answer_due_ns)
        self.review(link.answer_due_ns)
        return link

    def _dial_neighbours(self) -> list[EdgeLink]:
        """Dial the two neighbours that this edge should have, and return their open links."""
        state, known = self.state, self.state.enrolment.neighbours
        if state.enrolment.refusal:
            return []
        # Of two links between two edges, both keep the one that the smaller name has dialled.
        links = [link for link in state.links.values() if not link.is_member]
        links.sort(key=lambda link: (link.is_open, (link.number < 0) == (state.name < link.name)))
        by_name = {link.name: link for link in links}
        dials_left = _DIALS_MAX - sum(link.number < 0 and not link.is_open for link in links)
        chosen: list[EdgeLink] = []
        start = 1 + int(self._shortcut * (len(known) - 1))
        for order in (known, known[start:] + known[:start]):
            for name, url in map(structs.astuple, order):
                link = by_name.get(name)
                if link is not None and link.is_open:
                    if link in chosen:
                        continue
                    chosen.append(link)
                    break
                retry = self._retries.get(name)
                if link is None and dials_left > 0 and state.due_or_wake(retry[0] if retry else 0):
                    self._dial(name, url, is_member=False)
                    by_name[name] = state.links[-self._dials]
                    dials_left = dials_left - 1
                if retry is None:
                    break  # wait for the result of the first dial
        return chosen

    def _close_unused(self, chosen: list[EdgeLink]) -> None:
        state = self.state
        for link in list(state.links.values()):
            silence_ns = MEMBER_SILENCE_NS if link.is_member and link.is_grafted else _SILENCE_NS
            if state.due_or_wake(min(link.answer_due_ns, link.heard_ns + silence_ns)):
                self.on_ended(link, "it does not answer")
                state.effects.append(CloseLink(link.number))
            elif link.number > 0 or link.is_grafted or link.subscribed_at is not None:
                continue
            elif link.is_member:
                is_idle = state.due_or_wake(self._member_used_ns + _MEMBER_IDLE_NS)
                if is_idle and not state.needs_member and link.is_open:
                    self.close(link)
                elif is_idle:
                    state.wake_at(state.now_ns + 1_000 * MS)
            elif link.is_open and link not in chosen:
                self.close(link)

    # --- the end of a link

    def close(self, link: EdgeLink, reason: str = "", code: str = "") -> None:
        """Stop using a link. Close it when its writes have outcomes, and tell the other end why."""
        state = self.state
        state.draining[link.number] = link, Goodbye(code, reason[:EXPLANATION_CHARS_MAX])
        if not link.open_writes:
            self._end_draining(link)
        elif link.is_grafted:
            state.send(link, Prune())
        self.on_ended(link, reason)

    def _end_draining(self, link: EdgeLink) -> None:
        if (draining := self.state.draining.pop(link.number, None)) is not None:
            self.state.send(*draining)
            self.state.effects.append(CloseLink(link.number))

    def _distrust_others(self, kept: EdgeLink, reason: str) -> None:
        """Close all other links, and believe none of their answers."""
        self._close_others(kept, reason)
        for link, _ in list(self.state.draining.values()):
            self.state.draining[link.number] = link, Goodbye("", reason)
            self._end_draining(link)

    def leave_member(self, link: EdgeLink, reason: str) -> None:
        """Close the link to a member, and dial the others first."""
        self.close(link, reason)
        self.ways.sort(key=lambda way: way == Way(link.url, link.is_tunnel))

    def prefer_other_members(self, link: EdgeLink) -> None:
        """Dial the other members before the one of a direct link, and tunnels after it."""
        self.ways.sort(key=lambda way: (way.is_tunnel, way.url == link.url))

    def reject(self, link: EdgeLink, reason: str) -> None:
        """Close a link whose other end has broken the protocol."""
        state = self.state
        state.counters.rejected_links += 1
        if link.is_open or link.number < 0:  # any program can make an incoming connection fail
            state.notice("edge_link_rejected", "warning", peer=link.name or link.url, reason=reason)
        if link.is_open:
            state.penalize(link.name)
        if link.number in state.links:
            self.close(link, reason)
        self._end_draining(link)

    def on_ended(self, link: EdgeLink, reason: str) -> None:
        state = self.state
        del state.links[link.number]
        self._unproven.release(link.number)
        if state.upstream is link:
            state.upstream = None
            state.notice("upstream_lost", upstream=link.name, reason=reason)
        if link.is_member and not (link.is_open or link.is_race):
            way = f"{'via ' * link.is_tunnel}{link.url}: "
            last = self._failures[link.is_tunnel]
            # After a restore, the addresses of the lost members must not hide the one that answers.
            if last.startswith(way) or reason in _UNPROVEN or not last.endswith(_UNPROVEN):
                self._failures[link.is_tunnel] = way + reason
        elif not link.is_member and link.number < 0:
            has_lasted = link.is_open and state.now_ns - link.began_ns > _NEIGHBOUR_BACKOFF_NS_MAX
            previous_ns = 0 if has_lasted else self._retries.get(link.name, (0, 0))[1]
            wait_ns = next_wait(previous_ns, first=1_000 * MS, longest=_NEIGHBOUR_BACKOFF_NS_MAX)
            self._retries[link.name] = (state.now_ns + state.jitter(wait_ns), wait_ns)
            if state.upstream is not None and state.upstream.is_member:
                # The neighbour may have another address, and be the root of a second tree.
                self._renew_at_ns = min(self._renew_at_ns, self._renewed_ns + _ADDRESSES_NS)
        self.review()

    def on_goodbye(self, link: EdgeLink, goodbye: Goodbye) -> None:
        state = self.state
        state.effects.append(CloseLink(link.number))
        link.is_drained = goodbye.is_drained  # only a proven member has got writes
        if state.draining.pop(link.number, None):
            return
        is_proven_member = link.is_member and link.nonce
        # Quote the reason of an untrusted peer, because it appears in status and reports [E9].
        reason = goodbye.reason if is_proven_member else f"it says {goodbye.reason!r}"
        self.on_ended(link, reason if goodbye.reason else "the other end has closed the link")
        if goodbye.code == RENEW:
            self.renew_early()
        elif goodbye.code == NOT_ADMITTED and is_proven_member:
            # Members confirm a removal only until its revocation expires.
            known = state.enrolment.refusal
            self._on_refused(known if known.startswith(EDGE_REMOVED) else goodbye.reason)

    def _on_refused(self, reason: str) -> None:
        """Stop passing on deltas. Try again later, because this member may be wrong."""
        state = self.state
        if state.enrolment.refusal != reason:
            state.notice("edge_refused", "error", reason=reason)
            state.use(structs.replace(state.enrolment, refusal=reason))
            state.store_enrolment()
            self._attempts = 0
        elif state.store.enrolment.refusal != reason:  # the disk was full
            state.store_enrolment()
        self._renew_at_ns = 0
        if self._attempts >= len(state.enrolment.members):
            self._dial_at_ns = state.now_ns + state.jitter(_REFUSED_NS)
        self._close_others(None, reason)

    def _close_others(self, kept: EdgeLink | None, reason: str) -> None:
        for link in list(self.state.links.values()):
            if link is not kept and link.tls_key:
                self.close(link, reason, "" if link.is_member else RENEW)

    def renew_early(self) -> None:
        """Ask a member soon, because something suggests that the certificate is out of date."""
        state = self.state
        soon_ns = max(state.now_ns + self.turn_wait_ns, self._renewed_ns + _EARLY_RENEWAL_NS)
        self._renew_at_ns = min(self._renew_at_ns, soon_ns + state.jitter(1_000 * MS))

    # --- the handshake

    def on_opened(self, event: LinkOpened) -> None:
        state = self.state
        if event.link < 0:
            if (link := state.links.get(event.link)) is not None:
                link.tls_key = event.tls_key
                link.opening_ns = state.now_ns - link.began_ns
                link.trip_ms = link.opening_ns // OPENING_ROUND_TRIPS // MS
                if link.is_member:  # on a full line, each of its round trips takes seconds
                    link.answer_due_ns = state.now_ns + HANDSHAKE_NS
                    self._opening_ns = link.opening_ns
            return
        if (loser := self._unproven.take(event.link, event.address)) is not None:
            self.close(state.links[loser], "too many connections are not authenticated yet")
        link = self._add(event.link, is_member=False, name="")
        link.tls_key, link.nonce = event.tls_key, state.random.randbytes(NONCE_BYTES)
        if state.certificate is None or state.enrolment.refusal:
            self.close(link, "this edge has no valid certificate")
            return
        proof = state.private_key.sign(
            listener_context(state.cluster, link.tls_key, self.protocols)
        )
        state.send(
            link,
            Challenge(
                protocols=self.protocols,
                cluster=state.cluster,
                name=state.name,
                nonce=link.nonce,
                proof=proof,
                certificate=state.enrolment.certificate,
            ),
        )

    def on_challenge(self, link: EdgeLink, challenge: Challenge) -> None:
        state = self.state
        if challenge.cluster != state.cluster:
            raise RemoteProtocolError("it belongs to another cluster")
        covered = listener_context(state.cluster, link.tls_key, challenge.protocols)
        if link.is_member and challenge.certificate:
            # No fault: a member behind NAT may have the same private address in another network.
            self.close(link, "this address belongs to an edge, not to a member")
            return
        if link.is_member:
            key = newest_key(state.cluster, state.enrolment.key, challenge.keys)
            if not is_signed(key.public_key, covered, challenge.proof):
                if not challenge.withholds_keys:
                    raise RemoteProtocolError(NOT_MEMBER)
                if _NOT_ADOPTED not in self.failure:
                    state.notice("edge_not_adopted", "warning", peer=link.url, reason=_NOT_ADOPTED)
                self.close(link, _NOT_ADOPTED)
                return
            link.name = challenge.name
            if key != state.enrolment.key and not self._mismatch(link, challenge.protocols):
                state.notice("signing_key_changed", generation=key.generation)
                state.use(state.enrolment.with_key(key))
                state.store_enrolment()
                self._renew_at_ns = 0
                self._distrust_others(link, "the cluster has a new signing key")
        elif not self._admit(link, challenge.certificate, covered, challenge.proof):
            return
        link.nonce = challenge.nonce
        link.renew_sent_ns = state.now_ns
        covered = dialler_context(state.cluster, link.tls_key, link.nonce, self.protocols)
        proof = state.private_key.sign(covered)
        certificate = b"" if link.is_member else state.enrolment.certificate
        # Send the proof even without a common protocol, so that the peer can log this edge's name.
        state.send(link, EdgeProof(self.protocols, state.name, proof, self._url, certificate))
        peer = "" if link.is_member else link.name
        self.mismatches.pop(peer, None)
        mismatch = self._close_on_mismatch(link, challenge.protocols)
        if mismatch and self._is_dialled(peer):
            self.mismatches[peer] = mismatch

    def _is_dialled(self, peer: str) -> bool:
        return not peer or any(known.name == peer for known in self.state.enrolment.neighbours)

    def _mismatch(self, link: EdgeLink, protocols: tuple[int, int]) -> str:
        return protocol_mismatch((self.state.name, self.protocols), (link.name, protocols))

    def _close_on_mismatch(self, link: EdgeLink, protocols: tuple[int, int]) -> str:
        """Close a link whose proven other end has no common protocol. Return that error, or ""."""
        if mismatch := self._mismatch(link, protocols):
            self.state.notice("edge_protocol_mismatch", "warning", peer=link.name, reason=mismatch)
            self.close(link, mismatch)
        return mismatch

    def on_proof(self, link: EdgeLink, proof: EdgeProof) -> None:
        state = self.state
        covered = dialler_context(state.cluster, link.tls_key, link.nonce, proof.protocols)
        is_admitted = self._admit(link, proof.certificate, covered, proof.proof)
        if not is_admitted or self._close_on_mismatch(link, proof.protocols):
            return
        self.mismatches.pop(link.name, None)
        accepted = [other for other in state.open_links(to_members=False) if other.number > 0]
        same = [other for other in accepted if other.name == link.name]
        if len(same) > 2:  # a link from before its restart, or a copy of its directory
            self.close(same[0], "this edge has newer links from the same name")
        elif len(accepted) > EDGE_LINKS_MAX:
            self.close(link, f"this edge has accepted {EDGE_LINKS_MAX} links already")
        elif proof.valid_url and Address(link.name, proof.url) not in state.enrolment.neighbours:
            self._remember([*state.enrolment.neighbours, Address(link.name, proof.url)])
            state.store_enrolment()

    def _admit(self, link: EdgeLink, signed: bytes, covered: bytes, proof: bytes) -> bool:
        """Open the link to a neighbour, or close it and return False."""
        state = self.state
        key = state.enrolment.key.public_key
        if not is_signed(key, context(Purpose.CERTIFICATE, state.cluster), signed):
            self.close(link, "the certificates of the two edges have different signing keys", RENEW)
            self.renew_early()
            return False
        certificate = decode_signed(signed, EdgeCertificate)
        if not is_signed(certificate.public_key, covered, proof):
            raise RemoteProtocolError("it does not have the key of its certificate")
        if objection := self._objection(certificate):
            self.close(link, objection, RENEW)
            return False
        if link.number < 0 and certificate.name != link.name:
            self.close(link, f"this address belongs to {certificate.name} now")
            return False
        link.name = certificate.name
        link.certificate = certificate
        link.is_open = True
        self._unproven.release(link.number)
        link.answer_due_ns = NEVER
        self.review()
        return True

    def _objection(self, other: EdgeCertificate) -> str:
        own = self.state.certificate
        if own is None or other.name == own.name:
            return "an edge does not link to itself, or without a certificate"
        if (other.site, other.stream) != (own.site, self.state.stream):
            return "the two edges have different sites or namespaces"
        if version_epoch(other.position) != version_epoch(own.position):
            self.renew_early()  # one epoch may have admitted an edge that the other does not know
            return "the two edges have certificates from different epochs"
        return f"the certificate of {other.name} is void" if self._is_void(other) else ""

    def _revoked_at(self, certificate: EdgeCertificate) -> Version:
        """Return the position of the last known change of a certificate's edge or site."""
        names = (certificate.name, f"/{certificate.site}")
        return max(self._revoked.get(name, VERSION_ZERO) for name in names)

    def _is_void(self, certificate: EdgeCertificate) -> bool:
        revoked_at = max(self._void_before, self._revoked_at(certificate))
        has_expired = certificate.issued_ms + EDGE_CERTIFICATE_MS < self._signed_ms
        return certificate.position < revoked_at or has_expired

    def on_signed_rows(
        self, clock_ms: int, rows: Iterable[tuple[NamespaceId, bytes, bytes, *tuple[object, ...]]]
    ) -> None:
        """Close the links whose certificates are void by these rows, or by this time."""
        state = self.state
        self._signed_ms = max(self._signed_ms, clock_ms)
        for namespace, key, row, *_ in rows:
            if namespace == SYSTEM_NAMESPACE and key.startswith(REVOKED_PREFIX):
                _, name = decode_revocation(key)
                self._revoked[name] = max(self._revoked.get(name, VERSION_ZERO), row_version(row))
                if len(self._revoked) > EDGE_REVOCATIONS_MAX:
                    oldest = min(self._revoked, key=self._revoked.__getitem__)
                    self._void_before = max(self._void_before, self._revoked.pop(oldest))
        for link in list(state.links.values()):
            if link.certificate is not None and self._is_void(link.certificate):
                self.close(link, f"the certificate of {link.name} is void", RENEW)
        if state.certificate is not None and self._is_void(state.certificate):
            self.renew_early()

    # --- renewal

    def on_renewal(self, link: EdgeLink, renewal: Renewal) -> None:
        state = self.state
        key = state.enrolment.key.public_key
        if not is_signed(key, context(Purpose.CERTIFICATE, state.cluster), renewal.certificate):
            raise RemoteProtocolError("its certificate for this edge has an invalid signature")
        certificate = decode_signed(renewal.certificate, EdgeCertificate)
        epoch = Epoch(renewal.epoch, renewal.forks)
        # The receipt for a queued write may have come before its delta [O5].
        is_beyond_fork = epoch.id != state.epoch.id and not (
            epoch.includes(state.epoch, state.head)
            and state.kept_upto <= epoch.shared_upto(state.epoch)
        )
        # A permission from before the two epochs parted was meant for an earlier fork.
        may_rewind = renewal.rewind is not None and not state.epoch.includes(epoch, renewal.rewind)
        if is_beyond_fork and not may_rewind:
            reason = (
                f"{BEYOND_FORK} {epoch.id.hex()}, which lacks writes that this edge has. The edge "
                "keeps its data until an administrator runs `kvp2p edge rewind`"
            )
            self._report(link, renewal.clock_ms, reason)
            self.leave_member(link, "it is in another epoch")
            # This member may be the only one that is left in its epoch.
            if state.upstream is None and self._attempts >= len(state.enrolment.members):
                self._on_refused(reason)
            return
        if certificate.position < self._revoked_at(certificate) and not is_beyond_fork:
            self.close(link, "it is behind, and does not know of the last change of this edge")
            return
        age_ms = (state.now_ns - (link.renew_sent_ns or link.began_ns)) // MS
        state.set_clock(renewal.clock_ms, age_ms, certificate.position)
        self._signed_ms = max(certificate.issued_ms, min(self._signed_ms, renewal.clock_ms))
        link.is_open = True
        link.renew_sent_ns = 0
        link.answer_due_ns = NEVER
        link.clocks_ns, link.reading_ms = (renewal.mono_ns, state.now_ns), age_ms
        link.trip_ms = min(link.trip_ms, age_ms)
        if epoch.id != state.epoch.id:
            self._distrust_others(link, "the cluster has begun a new epoch")
            if is_beyond_fork:
                self._revoked = {}
                self._void_before = VERSION_ZERO
                order = renewal.no_resend  # one that this edge has seen was for an earlier fork
                resends = order is None or state.epoch.includes(epoch, order)
                self._on_rewind(RewindBatch(epoch, resends))
            else:
                state.epoch = epoch
        self._enrol(link, renewal)
        self._failures = ["", ""]
        self._renewed_ns = self._next_round_ns = state.now_ns
        # Each renewal brings a member a report. So the cluster does not forget this edge, even if a
        # relay drops its reports.
        renewal_ns = min(_RENEWAL_NS, renewal.forget_after_s * 1_000 * MS or NEVER)
        if state.clock.is_precise:
            self._slow_renewal_ns = _SLOW_RENEWAL_NS
        else:
            renewal_ns = min(renewal_ns, self._slow_renewal_ns)
            if not state.is_slow(state.upstream):  # then the line itself has a long round trip
                self._slow_renewal_ns = next_wait(
                    self._slow_renewal_ns, first=_SLOW_RENEWAL_NS, longest=_OPEN_RENEWAL_NS
                )
        if renewal.lacks_address and not renewal.neighbours:
            # Edges that start together get their answers before their addresses are stored, which
            # may wait for a leader. So ask again, with pauses that double.
            uptime_ns = state.now_ns - state.started_ns
            renewal_ns = min(renewal_ns, max(_EARLY_RENEWAL_NS // 2, uptime_ns))
        self._renew_at_ns = state.now_ns + state.jitter(renewal_ns)
        self.review()

    def _enrol(self, link: EdgeLink, renewal: Renewal) -> None:
        state = self.state
        before, stream = state.enrolment, state.stream
        site = state.certificate and state.certificate.site
        members = renewal.members or before.members
        relays = before.relays
        if link.is_tunnel and link.url not in relays:
            # This may be the only way to a member, even when the relay is no neighbour any more.
            relays = (*relays[: _RELAYS_MAX - 1], link.url)
        renewed = structs.replace(before, certificate=renewal.certificate, voided=UNSET, refusal="")
        state.use(structs.replace(renewed, members=members, relays=relays))
        linked = {other.name for other in state.open_links(to_members=False)}
        if state.stream != stream or (state.certificate and state.certificate.site) != site:
            self._close_others(link, "this edge has another site or other namespaces now")
            linked.clear()
            link.needs_graft = link.is_grafted
        self._remember(
            [
                *renewal.neighbours,
                *(neighbour for neighbour in before.neighbours if neighbour.name in linked),
            ]
        )
        state.store_enrolment()
        self._order_ways()
        way = Way(link.url, link.is_tunnel)
        # Other ways may not work from here, so try this one first next time.
        self.ways = [way, *(other for other in self.ways if other != way)]

    def _remember(self, neighbours: list[Address]) -> None:
        """Keep some neighbours, in the order of the ring. The last address of a name counts."""
        state = self.state
        by_name = {
            neighbour.name: neighbour for neighbour in neighbours if neighbour.name != state.name
        }
        names = sorted(by_name, key=lambda name: (name < state.name, name))
        kept = tuple(by_name[name] for name in names[: 2 * EDGE_NEIGHBOURS_MAX])
        self._retries = {
            neighbour.name: self._retries[neighbour.name]
            for neighbour in kept
            if neighbour.name in self._retries and neighbour in state.enrolment.neighbours
        }
        state.use(structs.replace(state.enrolment, neighbours=kept))
        self.mismatches = {
            peer: error for peer, error in self.mismatches.items() if self._is_dialled(peer)
        }
        self.review()

    def check_clock(self, link: EdgeLink) -> bool:
        """Ask a member for its clock if necessary. Return whether deadlines can be translated."""
        # The time that the reading was on its way is lost from each deadline.
        age_ns = self.state.now_ns - link.clocks_ns[1]
        is_useless = link.reading_ms > _USELESS_READING_MS and age_ns > _NEXT_DIAL_NS
        is_old = age_ns >= _OPEN_RENEWAL_NS
        if is_old or is_useless or (link.reading_ms > TOLERANCE_MS and age_ns > _EARLY_RENEWAL_NS):
            self._ask_renewal(link)
        return not (is_old or is_useless)
