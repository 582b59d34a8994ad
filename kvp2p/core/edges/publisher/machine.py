"""The publisher: the machine at a member that admits edges, and feeds them with signed deltas.

Edges are many and not trusted, so they do not take part in the replication between members. The
publisher ships the log to them instead. It only reads the store, as a gateway does. So it can run
in a process of its own, and edges cannot delay elections or writes.

An edge proves its key, and gets a certificate for the *stream* of its site: the part of the data
that it may hold. It can then subscribe to the deltas of that stream, fetch snapshots and chunks,
send reports, and forward writes. Each delta is signed once, however many edges get it, and its
echoes share one more signature. New deltas are sent before each request that reads much, and such
requests take turns.

Keeps true
* An edge gets only the stream of its site. So its link closes when its rights change [E3].
* Nothing that an edge sends changes the store, except its address, its callers' writes, and the
  progress of its outbox [E7].
* A link is *drained* before it is closed: it then gets only the outcomes of its open writes.

In and out: `handle(event, now, txn) -> effects`. `core/edges/events.py` has the contract with the
host, and `core/edges/DESIGN.md` the terms and rules.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, assert_never

from msgspec import structs

from kvp2p.core.data.edges import (
    EDGE_REMOVED,
    NO_RESEND_KEY,
    REVOKED_PREFIX,
    REWIND_KEY,
    Address,
    SigningRow,
    edge_put,
)
from kvp2p.core.data.operations import Operation
from kvp2p.core.data.row import row_body, row_version
from kvp2p.core.edges import messages
from kvp2p.core.edges.connection import (
    HANDSHAKE_NS,
    MS,
    NEVER,
    REPEATED_REQUEST,
    REPORT_NS,
    UNKNOWN_MESSAGE,
    Allowance,
    dialler_context,
    listener_context,
    protocol_mismatch,
)
from kvp2p.core.edges.echoes import cut_echo, large_pieces, pieces_by_writer
from kvp2p.core.edges.events import (
    Arrived,
    Awaited,
    CloseLink,
    LinkEnded,
    LinkId,
    LinkOpened,
    MemberClock,
    Progress,
    PublisherEffect,
    PublisherEvent,
    Stopping,
    Transmit,
    Wake,
)
from kvp2p.core.edges.messages import EdgeMessage, Graft, PartRequest
from kvp2p.core.edges.outbox.publisher import QueuedWrites
from kvp2p.core.edges.publisher.directory import Directory, DirectoryChanges, KnownEdge
from kvp2p.core.edges.publisher.edge_writes import EdgeWrites, LinkWrites
from kvp2p.core.edges.publisher.open_streams import OpenStreams, Stream
from kvp2p.core.edges.publisher.report_calls import ReportCalls
from kvp2p.core.edges.publisher.reports import (
    TRUSTED_AHEAD_MS_MAX,
    EdgeContacts,
    ProtocolMismatches,
)
from kvp2p.core.edges.publisher.streams import StreamChanges, read_changes, read_range
from kvp2p.core.edges.signatures import PrivateKey, Purpose, context, is_signed
from kvp2p.core.edges.slices import serve_slice
from kvp2p.core.errors import RemoteProtocolError, RowsLost
from kvp2p.core.ids import (
    SYSTEM_NAMESPACE,
    VERSION_ZERO,
    NodeId,
    Now,
    Version,
    version_epoch,
    version_ms,
)
from kvp2p.core.limits import EXPLANATION_CHARS_MAX, PUBLISHER_UNPROVEN_MAX, WRITE_DEADLINE_MS
from kvp2p.core.member.events import Notice, Reply
from kvp2p.core.member.shared_state import Random
from kvp2p.core.places import Places
from kvp2p.core.state.catch_up import target_of
from kvp2p.core.state.log_positions import is_in_log
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.system_state import removed_members_of
from kvp2p.version import EDGE_PROTOCOLS

PUBLISHER_LINKS_MAX: Final = 8_192  # the links of edges to one member; guess
PUBLISHER_LINKS_PER_EDGE_MAX: Final = 8  # so a stolen edge cannot take them all. An edge dials 6
_SILENCE_NS: Final = 4 * REPORT_NS
_REVIEW_NS: Final = 1_000 * MS
_DRAIN_NS: Final = WRITE_DEADLINE_MS * MS
_URL_CHANGE_NS: Final = 60_000 * MS  # an edge can cause one write in this time; guess
_ECHO_NS: Final = 30_000 * MS  # after a large write, its link gets echoes for this long; guess


@dataclass(slots=True, eq=False)
class _Session:
    number: LinkId
    tls_key: bytes
    nonce: bytes
    heard_ns: int
    allowance: Allowance
    writer: LinkWrites
    name: str = ""
    url: str = ""
    edge: KnownEdge | None = None  # as it was at the handshake
    stream: Stream | None = None
    echoes_end_ns: int = 0


class _Draining(NamedTuple):
    session: _Session
    goodbye: messages.Goodbye
    until_ns: int


class PublisherMachine:
    """The publisher of one member. `contacts` has the last report of each edge, by name."""

    protocols = EDGE_PROTOCOLS

    def __init__(self, cluster_key: bytes, random: Random) -> None:
        self.directory = Directory()
        self._reports = EdgeContacts(self.directory)
        self.contacts = self._reports.contacts
        self.mismatches = ProtocolMismatches()
        self._calls = ReportCalls()
        self.sessions: dict[LinkId, _Session] = {}
        self.streams = OpenStreams(self.directory)
        self.wake_at_ns = NEVER
        self.deltas_signed = self.rejected_links = 0
        self._cluster_key = cluster_key
        self._random = random
        self._effects: list[PublisherEffect] = []
        self._writes = EdgeWrites(self._emit)
        self.outboxes = QueuedWrites(self._emit, self._writes.numbers)
        self._clock = MemberClock(0)
        self._signing: SigningRow | None = None
        self._key = PrivateKey(cluster_key)
        self._epoch = b""
        self._removed: frozenset[NodeId] = frozenset()
        self._unproven = Places[LinkId](PUBLISHER_UNPROVEN_MAX)
        self._queued: dict[tuple[LinkId, type], Graft | PartRequest] = {}
        self._url_changed_ns: dict[str, int] = {}
        self._sessions_by_name: dict[str, list[_Session]] = {}
        self._review_at_ns = 0
        self._draining: dict[LinkId, _Draining] = {}
        self._is_stopping = False

    def handle(
        self, event: PublisherEvent, now: Now, txn: ReadTransaction
    ) -> list[PublisherEffect]:
        """Handle one event against the present state of the store, and return the effects."""
        self._now_ns, self._txn, self._cluster = now.mono_ns, txn, txn.identity.cluster
        if isinstance(event, MemberClock):
            self._set_clock(event)
        elif isinstance(event, Awaited):
            self._calls.renew(event, self._now_ns)
        self._follow_store()
        match event:
            case Arrived():
                self._on_message(event)
            case Wake() | MemberClock() | Awaited():
                self._serve_next()
            case Progress():
                self._on_progress(event)
            case LinkOpened():
                self._on_opened(event)
            case Stopping():
                self._is_stopping = True
                self._close_all(self._why_closed())
            case LinkEnded():
                if event.link in self.sessions:
                    self._forget(self.sessions[event.link])
            case Reply():
                self._writes.on_reply(event, self._now_ns)
                self.outboxes.on_reply(event, txn, self._now_ns)
            case _:
                assert_never(event)
        self._end_drained()
        for namespace in self._calls.advance(self.streams.read_upto, self._now_ns):
            self._calls.on_called(namespace, self.streams.hurry_topic(namespace), self._now_ns)
        turn_at_ns = min(self.streams.wake_at_ns(txn), self._calls.wake_at_ns)
        self.wake_at_ns = min(turn_at_ns, self._review_at_ns) if self.sessions else NEVER
        for draining in self._draining.values():
            self.wake_at_ns = min(self.wake_at_ns, draining.until_ns)
        if self._queued:
            self.wake_at_ns = self._now_ns
        effects, self._effects = self._effects, []
        return effects

    def _emit(self, effect: PublisherEffect) -> None:
        self._effects.append(effect)

    def _send(self, session: _Session, message: EdgeMessage) -> None:
        self._emit(Transmit((session.number,), message))

    def _sign(self, covered: bytes, document: messages.SignedDocument) -> bytes:
        return self._key.sign(covered, messages.encode_body(document))

    def _set_clock(self, clock: MemberClock) -> None:
        back_ms = self._clock.clock_ahead_ms - clock.clock_ahead_ms
        self._clock = clock
        if clock.clock_ahead_ms and back_ms > TRUSTED_AHEAD_MS_MAX:
            self._reports.set_clock_back(back_ms)

    def _clock_ms(self) -> int:
        return self._clock.clock_ahead_ms + self._now_ns // MS

    def _lag_ms(self) -> int:
        since_ms = self._clock.behind_since_ms
        return max(0, self._now_ns // MS - since_ms) if since_ms else 0

    # --- the store

    def _why_closed(self) -> str:
        """Return why this member feeds no edges now, or ""."""
        txn = self._txn
        if self._is_stopping:
            return "this member is stopping"
        if not (txn.bootstrapped and self._clock.clock_ahead_ms and self._signing):
            return "this member is not ready for edges yet"
        return "this member was removed" if txn.identity.node in self._removed else ""

    def _follow_store(self) -> None:
        txn, directory = self._txn, self.directory
        if txn.epoch.id != self._epoch or not txn.bootstrapped:
            self._epoch = txn.epoch.id
            directory.forget()
            self._close_all("this member has changed its epoch")
        # With uncovered rows, the store is not the state at any position. So it publishes nothing.
        self._is_covered = txn.uncovered == VERSION_ZERO
        if self._is_covered and (changes := directory.update(txn)):
            self._on_system_rows(changes)
        self._end_drained()  # before a reply can reach an edge that has lost its rights
        if self._now_ns >= self._review_at_ns:
            self._review_at_ns = self._now_ns + _REVIEW_NS
            self._close_silent()
            self.outboxes.release(self._now_ns)
        for due in self.streams.take_turn(txn, self._now_ns):
            self._send_delta(
                due.stream, self._delta_of(*due), due.stream.subscribers, due.stream.writers
            )

    def _on_system_rows(self, changes: DirectoryChanges) -> None:
        directory = self.directory
        self._removed = removed_members_of(self._txn)
        if directory.signing != self._signing:
            self._signing = directory.signing
            self._key = PrivateKey(self._cluster_key, self._signing.salt if self._signing else b"")
            self._close_all("the cluster has a new signing key")
        if reason := self._why_closed():
            self._close_all(reason)
        for name in changes.edges:
            self._on_edge_changed(name)
        for name in changes.departed:  # a report says nothing about the edge's replacement
            self.contacts.pop(name, None)
        self.streams.on_system_rows(self._txn, changes)

    def _on_edge_changed(self, name: str) -> None:
        known = self.directory.edges.get(name)
        for session in list(self._sessions_by_name.get(name, ())):
            assert session.edge is not None, "only an admitted edge has a name"
            if known is None or not known.has_terms_of(session.edge):
                self._close(session, "an administrator has changed this edge", messages.RENEW)
            else:
                session.edge = known

    def _send_delta(
        self,
        stream: Stream,
        delta: messages.Delta,
        links: Iterable[LinkId],
        writers: Mapping[LinkId, frozenset[bytes]],
    ) -> None:
        """Send a delta on some links. Those of `writers` get an echo, if it has their write."""
        covered = context(Purpose.DELTA, self._cluster, stream.id)
        receivers = dict.fromkeys(links)
        if echoed := pieces_by_writer(delta, writers):
            signed = self._key.sign(covered, messages.encode_plain_body(delta))
            for link, pieces in echoed.items():
                self._emit(Transmit((link,), cut_echo(signed, pieces)))
                receivers.pop(link, None)
        if receivers:
            self.deltas_signed += 1
            self._emit(Transmit(tuple(receivers), messages.Push(self._sign(covered, delta))))

    def _delta_of(
        self, stream: Stream, after: Version, changes: StreamChanges, digest: int | None = None
    ) -> messages.Delta:
        txn = self._txn
        upto = changes.upto
        clock_ms = self._clock_ms()
        lag_ms = self._lag_ms()
        is_at_end = upto == txn.position or (upto, self.streams.scanned(stream)) == (
            stream.published,
            txn.position,
        )
        if not (is_at_end and self._is_covered):
            # A stamp that is ahead of the clock does not say when its write was made.
            written_ms = version_ms(upto)
            lag_ms = max(lag_ms, clock_ms - written_ms if written_ms <= clock_ms else clock_ms)
        start = None if after == upto else after
        known = max(txn.position, target_of(txn))  # this member may be catching up itself
        return messages.Delta(
            epoch=txn.epoch.id,
            holding=stream.holding.digest,
            start=start,
            upto=upto,
            clock_ms=clock_ms,
            lag_ms=lag_ms,
            writes=changes.writes,
            purge=changes.purge,
            digest=digest,
            call=self._calls.call_for(stream.holding.namespaces),
            ahead=None if is_at_end and known == txn.position else known,
        )

    # --- links

    def _on_opened(self, event: LinkOpened) -> None:
        nonce = self._random.randbytes(messages.NONCE_BYTES)
        allowance = Allowance(self._now_ns)
        writer = LinkWrites(event.link, event.address)
        session = _Session(event.link, event.tls_key, nonce, self._now_ns, allowance, writer)
        self.sessions[event.link] = session
        if (loser := self._unproven.take(event.link, event.address)) is not None:
            self._close(self.sessions[loser], "too many connections are not authenticated yet")
        reason = self._why_closed()
        if len(self.sessions) > PUBLISHER_LINKS_MAX:
            reason = f"this member has {PUBLISHER_LINKS_MAX} links to edges already"
        if reason or self._signing is None:
            self._close(session, reason)
            return
        proof = self._key.sign(listener_context(self._cluster, event.tls_key, self.protocols))
        keys = self._signing.sent_keys
        withholds = self._signing.withheld > 0
        self._send(
            session,
            messages.Challenge(
                protocols=self.protocols,
                cluster=self._cluster,
                name=self._txn.identity.name,
                nonce=nonce,
                proof=proof,
                keys=keys,
                withholds_keys=withholds,
            ),
        )

    def _close(self, session: _Session, reason: str, code: str = "") -> None:
        """Take no more messages from a link, and close it when its writes have outcomes."""
        goodbye = messages.Goodbye(code, reason[:EXPLANATION_CHARS_MAX])
        session.writer.is_linked, session.writer.is_draining = False, True
        self._draining[session.number] = _Draining(session, goodbye, self._now_ns + _DRAIN_NS)
        self._forget(session)

    def _end_drained(self) -> None:
        for session, goodbye, until_ns in list(self._draining.values()):
            is_drained = session.edge is not None and not session.writer.open_writes
            if is_drained or self._now_ns >= until_ns or not self._may_hear_outcomes(session):
                del self._draining[session.number]
                self._send(session, structs.replace(goodbye, is_drained=is_drained))
                self._emit(CloseLink(session.number))
                self._writes.on_link_ended(session.writer)

    def _may_hear_outcomes(self, session: _Session) -> bool:
        known, before = self.directory.edges.get(session.name), session.edge
        if known is None or before is None or known.row.public_key != before.row.public_key:
            return False
        return session.writer.may_hear_outcomes(known.rights, self._txn)

    def _close_all(self, reason: str) -> None:
        for session in list(self.sessions.values()):
            self._close(session, reason)

    def _close_silent(self) -> None:
        for session in list(self.sessions.values()):
            if self._now_ns > session.heard_ns + (_SILENCE_NS if session.edge else HANDSHAKE_NS):
                self._close(session, "the link was silent for too long")
            elif session.stream is not None and self._now_ns > session.echoes_end_ns:
                session.stream.writers.pop(session.number, None)
        self._url_changed_ns = {
            name: at
            for name, at in self._url_changed_ns.items()
            if self._now_ns < at + _URL_CHANGE_NS
        }

    def _forget(self, session: _Session) -> None:
        number, stream = session.number, session.stream
        del self.sessions[number]
        self._unproven.release(number)
        self._queued.pop((number, Graft), None)
        self._queued.pop((number, PartRequest), None)
        if not session.writer.is_draining:
            self._writes.on_link_ended(session.writer)
        if stream is not None:
            self.streams.detach(stream, number)
            self._sessions_by_name[session.name].remove(session)
            if not self._sessions_by_name[session.name]:
                del self._sessions_by_name[session.name]

    def _on_progress(self, event: Progress) -> None:
        if (session := self.sessions.get(event.link)) and session.edge:
            session.heard_ns = self._now_ns

    def _on_message(self, event: Arrived) -> None:
        session = self.sessions.get(event.link)
        message = event.message
        if session is None:
            return
        try:
            if isinstance(message, messages.Goodbye):
                self._emit(CloseLink(session.number))
                self._forget(session)
            elif session.stream is not None and session.edge is not None:
                session.heard_ns = self._now_ns
                self._on_request(session, session.stream, session.edge, message)
            elif isinstance(message, messages.EdgeProof):
                self._on_proof(session, message)
            else:
                raise RemoteProtocolError(f"a link cannot begin with a {type(message).__name__}")
        except RemoteProtocolError as error:
            self.rejected_links += 1
            fields = {"peer": session.name or session.writer.address, "reason": str(error)}
            self._emit(
                Notice("edge_link_rejected", "warning" if session.edge else "info", {**fields})
            )
            self._close(session, str(error))

    def _why_unknown(self, name: str) -> str:
        """Return why an edge is refused. It stops serving only if its removal is certain.

        A restore may have lost its admission instead, and that must not stop its shop.
        """
        revoked = self._txn.row(SYSTEM_NAMESPACE, REVOKED_PREFIX + name.encode())
        is_removed = revoked and version_epoch(row_version(revoked)) == self._txn.epoch.id
        unsure = (
            f"the cluster has no edge {name} with this key: it was removed, replaced or forgotten, "
            "or the cluster was restored to a time before it joined"
        )
        return (
            f"{EDGE_REMOVED if is_removed else unsure}. To use this machine again, run `kvp2p "
            "init` with an empty directory. First save its queued writes with `kvp2p outbox "
            "export --dir DIR` and `import`"
        )

    def _on_proof(self, session: _Session, proof: messages.EdgeProof) -> None:
        known = self.directory.edges.get(proof.name)
        covered = dialler_context(self._cluster, session.tls_key, session.nonce, proof.protocols)
        if known is None or not is_signed(known.row.public_key, covered, proof.proof):
            if self._lag_ms() or not self._is_covered:
                self._close(session, "this member is behind, and does not know this edge")
            else:
                self._close(session, self._why_unknown(proof.name), messages.NOT_ADMITTED)
            return
        own = (self._txn.identity.name, self.protocols)
        if mismatch := protocol_mismatch(own, (proof.name, proof.protocols)):
            fields: dict[str, object] = {"peer": proof.name, "reason": mismatch}
            self._emit(Notice("edge_protocol_mismatch", "warning", fields))
            self.mismatches.note(proof.name, mismatch, self._now_ns)
            self._close(session, mismatch)
            return
        self.mismatches.forget(proof.name)
        if not self._is_covered:
            self._close(session, "this member is catching up")
            return
        if self.directory.awaits_adoption(proof.name):
            # An honest edge would have rejected this member's proof. The original cluster may have
            # removed this edge [E8].
            self._close(session, "this edge waits for `kvp2p edge adopt`")
            return
        self._unproven.release(session.number)
        others = self._sessions_by_name.get(proof.name, [])
        self._sessions_by_name[proof.name] = [*others, session]
        session.name = proof.name
        session.edge = known
        session.heard_ns = self._now_ns
        session.writer.name = proof.name
        session.stream = self.streams.attach(known.stream, known.rights, self._txn, self._now_ns)
        if others:
            session.writer.load = others[0].writer.load
        if len(others) >= PUBLISHER_LINKS_PER_EDGE_MAX:
            self._close(others[0], f"this edge has {PUBLISHER_LINKS_PER_EDGE_MAX} other links here")
        session.url = proof.valid_url
        self._renew(session, known)

    def _store_address(self, session: _Session, known: KnownEdge) -> None:
        if session.url != known.row.url and session.name not in self._url_changed_ns:
            self._url_changed_ns[session.name] = self._now_ns
            put = edge_put(session.name, structs.replace(known.row, url=session.url), known.version)
            self._writes.submit_own(put, self._now_ns)

    def _renew(self, session: _Session, known: KnownEdge) -> None:
        txn = self._txn
        row = known.row
        clock_ms = self._clock_ms()
        self._store_address(session, known)
        certificate = messages.EdgeCertificate(
            name=session.name,
            public_key=row.public_key,
            site=row.site,
            stream=known.stream,
            rights=known.rights.certified(),
            position=self.directory.position,
            issued_ms=max(0, clock_ms - self._lag_ms()),
        )
        members = tuple(
            Address(member.name, member.mesh_url)
            for member in txn.members
            if member.node not in self._removed
        )
        neighbours = self.directory.neighbours_of(session.name, self._random)
        rewind = txn.row(SYSTEM_NAMESPACE, REWIND_KEY) or b""
        is_for_this_epoch = row_body(rewind) == txn.epoch.id.hex().encode()
        renewal = messages.Renewal(
            certificate=self._sign(context(Purpose.CERTIFICATE, self._cluster), certificate),
            members=members,
            neighbours=neighbours,
            epoch=txn.epoch.id,
            forks=txn.epoch.forks,
            rewind=row_version(rewind) if is_for_this_epoch else None,
            clock_ms=clock_ms,
            mono_ns=self._now_ns,
            forget_after_s=row.forget_after_s,
            lacks_address=session.url != row.url,
            no_resend=_no_resend_order(txn, row_version(rewind)),
        )
        self._send(session, renewal)

    # --- requests

    def _on_request(
        self, session: _Session, stream: Stream, known: KnownEdge, message: EdgeMessage
    ) -> None:
        allowance, now_ns = session.allowance, self._now_ns
        match message:
            case messages.PassReport():
                allowance.spend(1, now_ns)
                self._reports.add(message.signed, self._cluster, self._clock_ms(), now_ns)
                self._store_address(session, known)  # a write may have failed, or a copy has run
            case Graft(is_once=True):
                allowance.spend(10, now_ns)
                self._queued.setdefault((session.number, Graft), message)
            case Graft():
                allowance.count_graft(message.after, now_ns)
                stream.subscribers.pop(session.number, None)
                self._queued[session.number, Graft] = message
            case messages.Prune():
                allowance.spend(1, now_ns)
                stream.subscribers.pop(session.number, None)
                self._queued.pop((session.number, Graft), None)
            case PartRequest():
                allowance.count_part(message, now_ns)
                self._queued[session.number, PartRequest] = message
            case messages.SliceRequest():
                link, is_behind = session.number, self._lag_ms() > 0
                self._emit(
                    serve_slice(self._txn, link, message, stream.holding, is_behind=is_behind)
                )
            case messages.Renew():
                allowance.spend(REPEATED_REQUEST, now_ns)
                self._renew(session, known)
            case messages.WriteRequest() | messages.UploadChunk() | messages.UploadEnd():
                operations = self._writes.on_request(
                    session.writer,
                    message,
                    site=known.row.site,
                    rights=known.rights,
                    rows=self.directory.rows_of(known),
                    txn=self._txn,
                    clock_ms=self._clock_ms(),
                    now_ns=now_ns,
                )
                self._expect_echo(session, stream, [operations])
            case messages.OutboxRequest():
                self.outboxes.on_request(session.writer, message, known, self._txn, now_ns)
                self._expect_echo(session, stream, [write for _, write in message.writes])
            case messages.UnknownMessage():
                allowance.spend(UNKNOWN_MESSAGE, now_ns)
            case _:
                raise RemoteProtocolError(f"an edge must not send a {type(message).__name__}")

    def _expect_echo(
        self, session: _Session, stream: Stream, writes: Iterable[Sequence[Operation]]
    ) -> None:
        """Remember only the last large request of a link. Its edge is sure to keep that one."""
        if pieces := large_pieces(writes):
            stream.writers.pop(session.number, None)  # the latest writer comes last
            stream.writers[session.number] = frozenset(pieces)
            session.echoes_end_ns = self._now_ns + _ECHO_NS

    def _serve_next(self) -> None:
        if not self._queued:
            return
        key = next(iter(self._queued))
        request = self._queued.pop(key)
        session = self.sessions[key[0]]
        assert session.stream is not None, "only an admitted edge can ask"
        if isinstance(request, Graft):
            self._serve_graft(session, session.stream, request)
        else:
            self._serve_part(session, session.stream, request)

    def _serve_graft(self, session: _Session, stream: Stream, graft: Graft) -> None:
        txn, after = self._txn, graft.after
        scanned = self.streams.scanned(stream)
        changes: StreamChanges | None = StreamChanges(scanned)
        if after is None or after >= scanned:
            after = scanned
        elif not self._is_covered:
            self._close(session, "this member is catching up")
            return
        elif after < stream.published:
            changes = read_changes(txn, stream.holding, after) if is_in_log(txn, after) else None
        if changes is None:
            self._send(session, messages.Lacks())
            return
        link = session.number
        writers = {link: stream.writers[link]} if link in stream.writers else {}
        self._send_delta(stream, self._delta_of(stream, after, changes), [link], writers)
        if graft.is_once:
            return
        if changes.upto < stream.published:
            self._send(session, messages.More(graft.after))
        else:
            stream.subscribers[session.number] = None

    def _serve_part(self, session: _Session, stream: Stream, request: PartRequest) -> None:
        txn = self._txn
        signed, rest = b"", None
        # The stream has had no writes since its last delta. If the part names the position of that
        # delta, edges can use it at once.
        is_at_end = self.streams.scanned(stream) == txn.position
        is_current = is_at_end and request.least <= stream.published
        position = stream.published if is_current else txn.position
        if self._is_covered and position >= request.least:
            system_rows = self.streams.holdings.system_rows(txn, stream.holding, request.after)
            try:
                found = read_range(txn, stream.holding, system_rows, request)
            except RowsLost:
                reason = "a damaged row cannot be sent to edges until it is repaired"
                self._emit(Notice("row_damaged", "error", {"reason": reason}))
            else:
                current_ms = max(0, self._clock_ms() - self._lag_ms())
                part = messages.RangeDelta(
                    epoch=txn.epoch.id,
                    holding=stream.holding.digest,
                    position=position,
                    clock_ms=current_ms,
                    after=request.after,
                    upto=found.upto,
                    rows=found.rows,
                    equal=found.equal,
                    patch=found.patch,
                    ahead=target_of(txn) if target_of(txn) > txn.position else None,
                )
                body = messages.encode_body(part, is_fast=request.is_fast)
                signed = self._key.sign(context(Purpose.PART, self._cluster, stream.id), body)
                rest = request.rest(signed, found.upto, is_patch=found.patch is not None)
        self._send(session, request.answer(signed, has_next=rest is not None))
        if rest is not None:  # it takes its turn like a new request
            self._queued[session.number, PartRequest] = rest


def _no_resend_order(txn: ReadTransaction, rewind: Version) -> Version | None:
    """Return the version of the last `--no-resend`, unless its epoch has a later rewind."""
    row = txn.row(SYSTEM_NAMESPACE, NO_RESEND_KEY)
    order = None if row is None else row_version(row)
    is_replaced = order and order < rewind and version_epoch(order) == version_epoch(rewind)
    return None if is_replaced else order
