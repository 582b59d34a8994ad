"""Candidature: this node's way to the leadership, from a new term to its first entries.

Decides: when a node that wants to lead has enough votes and enough data, and when it gives up.
Keeps true
* I2. A candidate leads after most voters have voted for it, and after it has everything that
  these voters had. The only voter of a cluster waits for the digest of a bootstrapped peer instead.
  If no peer answers for `first_contact_ms`, it relies on its own store, unless that was restored
  from a backup.
* I5. Before a node leads, it stores its designation, the voters, the row that opens its new
  issuer and the rows that close its earlier issuers. Peers and clients see none of this until it is
  durable.
* I9. A node that keeps crashing starts at most one log in ISSUER_START_PAUSE_MS.
In and out: digests in; a `LeaderWriter` out, when its first entries are durable.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvp2p.core.data.hybrid_clock import HybridClock
from kvp2p.core.data.messages import Designation, Digest
from kvp2p.core.data.operations import Outcome, refused, unknown
from kvp2p.core.machine.catch_up import CatchUpTarget, MissingLog
from kvp2p.core.machine.election import Election
from kvp2p.core.machine.events import ForceLeader, Reply
from kvp2p.core.machine.first_entries import (
    leadership_rows,
    log_taken_over,
    next_designation,
    starts_lately,
)
from kvp2p.core.machine.issuer_closing import opening_rows
from kvp2p.core.machine.leader_writer import LeaderWriter
from kvp2p.core.machine.membership import Membership
from kvp2p.core.machine.role import Role
from kvp2p.core.machine.shared_state import SharedState
from kvp2p.errors import LocalProtocolError
from kvp2p.ids import NodeId, Stamp, Version, version_term
from kvp2p.limits import ISSUER_START_PAUSE_MS, ISSUER_STARTS_MAX, ISSUER_STARTS_PERIOD_MS


class Candidature:
    """The steps before this node leads. `role` is the present step, FOLLOWER if it takes none."""

    def __init__(self, shared: SharedState, members: Membership, election: Election) -> None:
        self.shared = shared
        self.members = members
        self.election = election
        self.clock = HybridClock()
        self.role = Role.FOLLOWER
        # Two callbacks of `Leadership`: this node begins to lead; send a new digest to these peers.
        self.on_leading: Callable[[LeaderWriter], None] = lambda _: None
        self.send_digests: Callable[[Iterable[NodeId]], None] = lambda _: None
        # set while the first rows of this node's new log are being stored
        self.starting: LeaderWriter | None = None
        self.force: ForceLeader | None = None  # an admin command to lead without votes
        self._target = CatchUpTarget()
        self._has_heard = False  # a bootstrapped peer has sent a digest, or no digest is needed
        # True while the timer `open` runs, after a full disk or too many starts as the leader.
        self._is_waiting = False
        self._has_paused = False
        self._begin_later = False  # the new term could not be stored; the timer `open` tries again
        self._is_limit_reported = False
        # the greatest GC horizon that is stored here or that a batch in flight may store
        self._gc_horizon = shared.vector.gc_horizon

    @property
    def is_preparing(self) -> bool:
        """Return whether this node collects votes or data."""
        return self.role in (Role.HEARING, Role.CATCHING_UP)

    @property
    def needs_votes(self) -> bool:
        """Return whether other voters decide whether this node leads."""
        return not (
            self.force is not None
            or self.shared.leads_alone
            or self.shared.voters.is_alone(self.shared.me.node)
        )

    @property
    def asks(self) -> bool:
        """Return whether this node's digests ask for votes."""
        return self.needs_votes and self.is_preparing and self._has_promised_to_lead()

    @property
    def waiting(self) -> str:
        """Return what a restored node waits for before it leads, or "" if it does not wait.

        The text completes the sentence "this node is …".
        """
        if self.role is not Role.HEARING or self._has_heard or not self.shared.restored:
            return ""
        return (
            "waiting for a peer that has the cluster's data, because the node's own data directory "
            "was made by restore or is a copy"
        )

    def missing_logs(self) -> tuple[MissingLog, ...]:
        """Return the logs that this node still lacks, if it is catching up before it leads."""
        if self.role is not Role.CATCHING_UP:
            return ()
        return self._target.missing(self.shared.vector)

    def observe(self, stamp: Stamp, gc_horizon: Version) -> None:
        """Make sure that this node issues only versions above a stamp and a GC horizon [I2]."""
        self.clock.observe(stamp)
        self._gc_horizon = max(self._gc_horizon, gc_horizon)

    # --- preparing

    def begin(self) -> None:
        """Take a new term, ask for votes, and find out what this node must have before it leads."""
        shared = self.shared
        designation = self._next_designation()
        if designation is None:
            return
        self.role = Role.HEARING
        self._is_waiting = self._has_paused = self._begin_later = False
        self._target = CatchUpTarget()
        self._has_heard = shared.leads_alone or (self.members.is_alone() and not shared.restored)
        shared.drop_timer("candidature")
        if not self.needs_votes:
            for peer, digest in shared.digests():
                self.on_digest(peer, digest)
            shared.set_timer("hear", shared.settings.first_contact_ms)

        def done() -> None:
            if shared.promise == designation and self.role is Role.HEARING:
                if self.needs_votes:
                    shared.notice("asks_for_votes", term=designation.term)
                    self.send_digests(shared.voters.nodes())
                self.advance()

        def failed(reason: str) -> None:
            self.refuse_force("disk_full", f"the new term could not be stored: {reason}")
            self._begin_later = True
            shared.set_timer("open", shared.settings.digest_idle_ms)

        shared.store_promise(designation, done, failed)

    def _next_designation(self) -> Designation | None:
        """Return a designation for a new term, or None if terms or issuers are used up."""
        shared = self.shared
        if not shared.batches_in_flight():
            # No batch is on its way to the disk. So the store has rejected every observed GC
            # horizon that it does not have. Forget those GC horizons.
            self._gc_horizon = shared.vector.gc_horizon
        try:
            return next_designation(shared, self._gc_horizon)
        except LocalProtocolError as error:
            self.refuse_force("bad_request", str(error))
            if not self._is_limit_reported:
                self._is_limit_reported = True
                shared.notice("cannot_lead", "error", reason=str(error))
            return None

    def on_digest(self, peer: NodeId, digest: Digest) -> None:
        """Record what this node must have before it leads.

        A node that needs votes must have everything that the voters who elected it have, because
        that includes every write that a majority has acknowledged. Any other node must have
        everything that its bootstrapped peers have.
        """
        is_voter = digest.election.promise == self.shared.promise
        # A digest that arrives during a takeover matters if the takeover fails.
        is_awaited = self.role is not Role.FOLLOWER and (is_voter or not self.needs_votes)
        if digest.bootstrapped and is_awaited:
            self._has_heard = True
            self._target.add(peer, digest.vector)

    def advance(self) -> None:
        """Take the next step if this node has enough votes and data."""
        shared = self.shared
        if not self.is_preparing:
            return
        if self.needs_votes and not shared.has_timer("candidature"):
            shared.set_timer("candidature", self.election.candidature_ms())
        if self._is_waiting or shared.exclusion or not self._is_elected():
            return
        if shared.bootstrapped and shared.vector.covers_vector(self._target.vector):
            # The previous log of this node has ended, because its last group was stored before the
            # promise. So the first rows of the new log can record where it ended.
            if self._has_paused or not self._must_pause():
                self._take_over()
        elif self.role is Role.HEARING:
            self.role = Role.CATCHING_UP
            shared.notice("leader_catching_up", "warning", behind=repr(self._target.vector))

    def _has_promised_to_lead(self) -> bool:
        promise = self.shared.promise
        return (
            promise is not None
            and promise == self.shared.durable_promise
            and promise.node == self.shared.me.node
        )

    def _is_elected(self) -> bool:
        """Return whether this node may lead as soon as it has caught up."""
        if self.shared.is_stopping or not self._has_promised_to_lead():
            return False
        if not self.needs_votes:
            return self._has_heard
        promise = self.shared.promise
        voters = self.shared.voter_ids_where(lambda _, digest: digest.election.promise == promise)
        return self.shared.voters.is_majority(voters | {self.shared.voter_id})

    def _must_pause(self) -> bool:
        """Return whether this node has started too many logs lately. If so, set a retry timer."""
        lately = starts_lately(self.shared)
        # An admin command and an election need no pause: they do not come from a crash loop.
        if lately <= ISSUER_STARTS_MAX or self.force is not None or self.needs_votes:
            return False
        self._has_paused = self._is_waiting = True
        self.shared.set_timer("open", ISSUER_START_PAUSE_MS)
        self.shared.notice(
            "leader_pauses",
            "warning",
            issuers=lately,
            within_ms=ISSUER_STARTS_PERIOD_MS,
            pause_ms=ISSUER_START_PAUSE_MS,
        )
        return True

    def on_timer(self, timer: str) -> None:
        """Handle a timer of this part."""
        if timer == "open" and self.is_preparing and self._begin_later:
            self.begin()
        elif timer == "open":
            self._is_waiting = False
            self.advance()
        elif timer == "hear":
            self._on_contact_timeout()
        elif self.is_preparing and self.needs_votes:
            self.role = Role.FOLLOWER  # this node got too few votes, or did not catch up in time
            self.election.on_failed()

    def _on_contact_timeout(self) -> None:
        """Rely on this node's own store, unless it was restored from a backup [I2]."""
        if not self.is_preparing or self.needs_votes:
            return
        if self.force is not None:
            self._target = CatchUpTarget()  # the operator knows that other nodes may have more
        elif self._has_heard:
            return
        elif self.shared.restored:
            self.shared.notice("leader_waits_restored", "warning")
            return
        self._has_heard = True
        self.advance()

    # --- taking over

    def _take_over(self) -> None:
        """Store the designation and the first entries of the issuer; lead once they are durable."""
        shared, designation = self.shared, self.shared.promise
        assert designation is not None, "an elected node has promised to lead"
        if designation.term <= version_term(self._gc_horizon):
            self.begin()  # a GC horizon has risen meanwhile, and would cover the new log
            return
        for seen in (shared.vector, shared.accepted, shared.uncovered, self._target.vector):
            self.clock.observe(seen.latest_stamp())
        self.role = Role.TAKING_OVER
        writer = self.starting = LeaderWriter(shared, self.clock, designation)

        def done() -> None:
            if self.starting is writer:  # no greater designation arrived meanwhile
                self.starting = None
                self.role = Role.FOLLOWER
                self.on_leading(writer)

        def failed(reason: str) -> None:
            if self.starting is not writer:
                return
            self.starting = None
            self.refuse_force("disk_full", f"the new designation could not be stored: {reason}")
            # The disk is full, or the voters have changed since the votes were counted.
            self.role = Role.HEARING
            self._is_waiting = True
            shared.set_timer("open", shared.settings.heartbeat_ms)

        is_forced = self.force is not None or shared.leads_alone
        rows = leadership_rows(shared, designation, is_forced=is_forced)
        rows += opening_rows(shared, writer, log_taken_over(shared))
        writer.begin_term(rows, done, failed)

    def abandon(self) -> LeaderWriter | None:
        """Give up. Return the writer of the new log if its first entries are being stored."""
        self.role = Role.FOLLOWER
        starting, self.starting = self.starting, None
        return starting

    def refuse_force(self, code: str, message: str) -> None:
        """Reject the admin command, if there is one.

        Its outcome is unknown if the first entries of the new log are on their way to the disk.
        """
        is_storing = self.starting is not None
        self.end_force(
            unknown(f"{message}. This node may lead later")
            if is_storing
            else refused(code, message)
        )

    def end_force(self, outcome: Outcome) -> None:
        """Answer the admin command, if there is one."""
        force, self.force = self.force, None
        if force is not None:
            self.shared.emit(Reply(force.request, outcome))
