"""Compare this node's state hash with those of its peers, and find the hash of the majority.

The *state hash* is the sum of the hashes of all rows, and each digest has it. Only the log changes
rows, so two stores at the same position must have the same hash [I7]. If they differ, one is
damaged, and `repair.py` needs to know which. A store with rows beyond its position is not compared.

While clients write, a digest seldom has this node's position. So the node remembers its latest
hashes, and keeps a digest that is ahead until its store has got there. The result is the *offset*
of the peer: its hash minus this node's. A write adds the same number to the sum on all nodes, and
leaves the offsets alone. So peers with equal offsets have equal data, although they were compared
at different positions.

In and out: digests and changes of the store in; `Peer.diverged` and the majority out.
"""

from collections import Counter
from typing import Final

from kvp2p.core.data.messages import Digest, DigestRequest
from kvp2p.core.data.row import STATE_HASH_MASK
from kvp2p.core.ids import NodeId, Version
from kvp2p.core.member.membership.peer_selection import Membership
from kvp2p.core.member.shared_state import SharedState

# A node remembers its state hashes at this many positions, for digests that are behind. Guess.
STATE_HASHES_MAX: Final = 1_024
UNKNOWN_HASH: Final = b"\xff" * 16  # in the digest of a node that has lost rows


class StateHashes:
    """The latest state hashes of this node, and the offsets of its peers."""

    def __init__(self, shared: SharedState, members: Membership) -> None:
        self.shared = shared
        self.members = members
        self.offsets: dict[NodeId, int] = {}  # of the peers that were compared since the last poll
        self._own: dict[Version, int] = {}  # by position, the oldest first
        self._ahead: dict[NodeId, Digest] = {}
        self.on_store_changed()

    def on_store_changed(self) -> None:
        """Remember the hash of the store, and compare the digests that it has reached."""
        shared, own = self.shared, self._own
        position, state_hash = shared.position, shared.store.state_hash
        if not shared.is_covered or shared.store.has_lost_rows:
            own.clear()
            return
        if own.get(position, state_hash) != state_hash:  # a recount has corrected it
            own.clear()
            self.offsets.clear()
            shared.is_digest_due = True
        own[position] = state_hash
        if len(own) > STATE_HASHES_MAX:
            del own[next(iter(own))]
        for peer in [peer for peer, digest in self._ahead.items() if digest.position <= position]:
            self._compare(peer, self._ahead.pop(peer))

    def on_digest(self, peer: NodeId, digest: Digest) -> None:
        """Compare a digest now, or when the store has reached its position."""
        if not digest.is_covered or digest.state_hash == UNKNOWN_HASH:
            return
        if digest.position > self.shared.position:
            self._ahead.setdefault(peer, digest)  # the store may never catch up with the newest
        else:
            self._compare(peer, digest)

    def _compare(self, peer: NodeId, digest: Digest) -> None:
        shared = self.shared
        own = self._own.get(digest.position)
        if own is None:
            return
        offset = (int.from_bytes(digest.state_hash, "big") - own) & STATE_HASH_MASK
        if offset and not shared.peers[peer].diverged:
            name = self.members.name_of(peer)
            shared.notice("diverged", "error", peer=name, position=digest.position.hex())
        self.offsets[peer] = offset
        shared.peers[peer].diverged = offset != 0

    def forget(self, peer: NodeId) -> None:
        """Forget a peer whose link has ended."""
        self.offsets.pop(peer, None)
        self._ahead.pop(peer, None)

    def poll(self) -> None:
        """Forget all offsets, and ask each peer for a new digest."""
        self.offsets.clear()
        for peer, _ in self.shared.digests():
            self.shared.send(peer, DigestRequest())

    def majority(self) -> int | None:
        """Return the offset that more than half of all members have, or None. This node's is 0.

        Members without a link count too. Otherwise two nodes with the same damage could overrule a
        third one during a partition.
        """
        shared = self.shared
        members = {member.node for member in self.members.all()}.union(
            self.offsets
        ) - shared.removals
        offsets = [offset for peer, offset in self.offsets.items() if peer in members]
        offset, count = Counter([0, *offsets]).most_common(1)[0]
        return offset if 2 * count > len(members) else None
