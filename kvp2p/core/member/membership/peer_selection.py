"""Which peers this node dials: all members on the roster, which spreads by gossip.

Members must find each other before they can elect a leader, and their addresses may change. So the
*roster*, the list of all members with their addresses, is gossiped outside the log. A node sends
its whole roster over each new link, and passes on each row that is news to it. So a new node needs
to reach only one member.

Each member issues its own row, with an *incarnation* number that rises at each start. The row with
the greatest incarnation wins. If a member receives a different row of itself that is at least as
new, it soon raises its incarnation above that of the received row.

Keeps true
* A roster has at most ROSTER_ROWS_MAX rows and ROSTER_BYTES_MAX bytes, because it must fit into one
  message [I9].
* A member that an operator has removed is never added again. If it connects, it gets a roster that
  says so. A removed voter stays a member until the voters have changed.
* A node that learns of its own removal stores that. Its readers then refuse, also after a restart.

In and out: rosters in; Connect, rosters and NodeStateBatch out.
"""

from collections.abc import Callable, Iterable
from typing import Final

from msgspec import structs

from kvp2p.core.data.messages import Member, Roster
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import INCARNATION_MAX, ROSTER_ROWS_MAX
from kvp2p.core.member.events import Connect, Disconnect, StopDialling
from kvp2p.core.member.shared_state import SharedState, Timer
from kvp2p.core.state.batches import NodeStateBatch, StoreSummary

# If a peer reports a greater incarnation of this node than its current one, the node raises its
# incarnation above the reported one, but never above this limit. So 2^32 incarnations remain, one
# for each later start.
INCARNATION_OBSERVED_MAX: Final = INCARNATION_MAX - 2**32
ROSTER_BYTES_MAX: Final = 224 * 1024  # the whole roster must fit into one message

_HEAD_BYTES = 48  # node id, incarnation, and the type bytes of six fields
# A removed node closes its links when it learns of its removal. After this time, the other side
# closes a link that is still open. Guess.
_REMOVED_LINK_MS = 2_000
_REMOVED = (
    "an operator has removed this node from the cluster. Its data stays in its directory. To use "
    "this machine again, create a node with a new directory: kvp2p init --join"
)


class Membership:
    """All known members, including this node."""

    def __init__(self, shared: SharedState, store: StoreSummary, seeds: tuple[str, ...]) -> None:
        self.shared = shared
        self.seeds = seeds
        is_removed = store.knows_of_removal or shared.me.node in shared.removed
        self.removal = _REMOVED if is_removed else ""
        # called when `exclusion` is set: this node takes no part in the cluster any more
        self.on_excluded: Callable[[], None] = lambda: None
        stored = tuple(member for member in store.members if member.node not in shared.removed)
        self._rows: dict[NodeId, Member] = {member.node: member for member in stored}
        self._bytes = sum(map(_member_bytes, stored))
        # the greatest incarnation of a row about this node that another process has issued
        self._foreign_incarnation = 0

    def start(self) -> None:
        """Store this node's own row, and dial all other members."""
        self.shared.exclusion = self.removal
        self._put(self.shared.me)
        self.store()
        for member in () if self.removal else self.others():
            self.shared.emit(Connect(member.node, member.mesh_url))
        for url in self.seeds:
            self.shared.emit(Connect(None, url))

    def all(self) -> tuple[Member, ...]:
        """Return all members, ordered by node id."""
        return tuple(self._rows[node] for node in sorted(self._rows))

    def others(self) -> tuple[Member, ...]:
        """Return all members except this node."""
        return tuple(member for member in self.all() if member.node != self.shared.me.node)

    def name_of(self, node: NodeId) -> str:
        """Return the name of a member, or the id of an unknown node. For logs and messages."""
        member = self._rows.get(node)
        return node.hex() if member is None else member.name

    def names_of(self, nodes: Iterable[NodeId]) -> str:
        """Return the names of nodes for a message, such as "n1, n2 and n3"."""
        *names, last = sorted(map(self.name_of, nodes))
        return f"{', '.join(names)} and {last}" if names else last

    def is_alone(self) -> bool:
        """Return whether this node knows no other member and no URL to dial."""
        return not self.others() and not self.seeds

    def greet(self, peer: NodeId) -> None:
        """Send all known members to a new peer. Tell a removed peer of its removal instead."""
        if peer in self.shared.removed:
            self._refuse_removed(peer)
        else:
            self._send(peer, self.all())

    def on_removed(self) -> None:
        """Forget the members that an operator has removed."""
        removed = [node for node in self._rows if node in self.shared.removed]
        if self.shared.me.node in removed:
            self.leave()
            return
        for node in removed:
            member = self._rows.pop(node)
            self._bytes -= _member_bytes(member)
            self.shared.notice("member_removed", name=member.name, node_id=node.hex())
            self.shared.emit(StopDialling(node))
        if removed:
            self.store()
        for peer, state in self.shared.peers.items():
            if peer in self.shared.removed and not state.is_refused:
                self._refuse_removed(peer)

    def _refuse_removed(self, peer: NodeId) -> None:
        """Tell a connected node that it was removed. Send it nothing else, and ignore it."""
        self._send(peer, (), removed=True)
        self.shared.peers[peer].is_refused = True
        self.shared.set_timer(Timer.REMOVED_LINK, _REMOVED_LINK_MS, peer)

    def close_removed_link(self, peer: NodeId) -> None:
        """Close the link to a removed node, if the node has not done so."""
        if peer in self.shared.peers and peer in self.shared.removed:
            self.shared.emit(Disconnect(peer, "it was removed from the cluster"))

    def leave(self) -> None:
        """Take no part in the cluster any more, because an operator has removed this node."""
        if self.removal:
            return
        self.removal = self.shared.exclusion = _REMOVED
        self.shared.notice("removed", "error", reason=_REMOVED)
        self.store()
        for member in self.others():
            self.shared.emit(StopDialling(member.node))
        for peer, state in self.shared.peers.items():
            state.is_refused = True
            self.shared.emit(Disconnect(peer, "this node was removed from the cluster"))
        self.on_excluded()

    def on_roster(self, peer: NodeId, roster: Roster) -> None:
        """Store newer rows and pass them on. Log an error if there is no room for a row."""
        if roster.epoch != self.shared.store.epoch.id:
            # A node of another epoch can neither add nor remove members here [I11].
            if roster.removed:
                self.shared.notice("removed_in_other_epoch", "error", peer=self.name_of(peer))
            return
        if roster.removed:
            self.leave()
            return
        news: list[Member] = []
        refused: Member | None = None
        for member in roster.members:
            if member.node == self.shared.me.node:
                # Ignore a row with an incarnation above INCARNATION_OBSERVED_MAX: another node has
                # invented it. If this node raised its own incarnation above that, too few greater
                # numbers would remain.
                if (
                    member != self.shared.me
                    and self.shared.me.incarnation <= member.incarnation <= INCARNATION_OBSERVED_MAX
                ):
                    # A peer has a different row of this node, which is at least as new as the
                    # current row. Either this node's disk was replaced by an older copy, or another
                    # process runs with this node's id, or a member has invented that row. Renew the
                    # row, but not at once: two processes with one id would renew theirs endlessly.
                    self._foreign_incarnation = max(self._foreign_incarnation, member.incarnation)
                    self.shared.set_timer(Timer.RENEWAL, self.shared.settings.digest_idle_ms)
                continue
            if member.node in self.shared.removed:
                continue
            if member.node != peer and member.incarnation > INCARNATION_OBSERVED_MAX:
                # Accept an incarnation above this limit only from the member itself. If another
                # node has invented it, the member could never issue a greater incarnation.
                continue
            known = self._rows.get(member.node)
            if known is not None and known.incarnation >= member.incarnation:
                continue
            if not self._has_room_for(member, known):
                refused = member
                continue
            self._put(member)
            news.append(member)
            if known is None or known.mesh_url != member.mesh_url:
                self.shared.emit(Connect(member.node, member.mesh_url))
        if refused is not None:
            self.shared.notice(
                "roster_full",
                "error",
                members_max=ROSTER_ROWS_MAX,
                bytes_max=ROSTER_BYTES_MAX,
                refused=refused.name,
            )
        if news:
            self._warn_of_namesake(news)
            self.store()
            for other in self.shared.peers:
                if other != peer:
                    self._send(other, tuple(news))

    def _send(self, peer: NodeId, members: tuple[Member, ...], *, removed: bool = False) -> None:
        self.shared.send(peer, Roster(members, removed, self.shared.store.epoch.id))

    def renew(self) -> None:
        """Raise this node's incarnation, so that its current row wins everywhere."""
        self.shared.me = structs.replace(self.shared.me, incarnation=self._foreign_incarnation + 1)
        self._put(self.shared.me)
        self.store()
        for peer in self.shared.peers:
            self._send(peer, (self.shared.me,))

    def _put(self, member: Member) -> None:
        known = self._rows.get(member.node)
        self._bytes += _member_bytes(member) - (0 if known is None else _member_bytes(known))
        self._rows[member.node] = member

    def _has_room_for(self, member: Member, known: Member | None) -> bool:
        if known is None:
            return (
                len(self._rows) < ROSTER_ROWS_MAX
                and self._bytes + _member_bytes(member) <= ROSTER_BYTES_MAX
            )
        return self._bytes + _member_bytes(member) - _member_bytes(known) <= ROSTER_BYTES_MAX

    def _warn_of_namesake(self, news: list[Member]) -> None:
        names: dict[str, NodeId] = {}
        for member in self._rows.values():
            if names.setdefault(member.name, member.node) != member.node and any(
                other.name == member.name for other in news
            ):
                self.shared.notice("two_members_with_one_name", "warning", name=member.name)
                return

    def store(self) -> None:
        """Store the roster, and whether this node was removed; retry while the disk is full."""

        def failed(_: str) -> None:
            self.shared.set_timer(Timer.ROSTER, self.shared.settings.digest_idle_ms)

        batch = NodeStateBatch(members=self.all(), is_removed=bool(self.removal))
        self.shared.persist(batch, failed=failed)


def _member_bytes(member: Member) -> int:
    """Return the greatest number of bytes that a row takes in a message."""
    texts = (member.name, member.mesh_url, member.data_url)
    return _HEAD_BYTES + sum(len(text.encode()) for text in texts)
