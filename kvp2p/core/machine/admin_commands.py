"""Admin commands: which node may get the leadership.

Decides: whether an admin command is rejected before it starts, and why.
Keeps true: I2. A node without the cluster's data never leads, whatever an operator says.
"""

from __future__ import annotations

from kvp2p.core.data.operations import Outcome, refused
from kvp2p.core.machine.election import Election
from kvp2p.core.machine.membership import Membership
from kvp2p.core.machine.shared_state import SharedState
from kvp2p.ids import NodeId


def force_refusal(shared: SharedState, members: Membership, election: Election) -> Outcome | None:
    """Return why this node cannot be forced to lead, or None if it can."""
    if shared.is_stopping:
        return refused("bad_request", "this node is stopping")
    if not shared.bootstrapped:
        return refused("bad_request", "this node has not received the cluster's data yet")
    if shared.exclusion:
        return refused("bad_request", shared.exclusion)
    for node, digest in shared.digests():
        if digest.election.serves and shared.is_leader(node) and not election.needs_leader():
            return refused(
                "bad_request",
                f"{members.name_of(node)} leads and takes writes. To replace it without losing "
                "writes, use `kvp2p leader move`",
            )
    skew_ms = shared.peers_skew_ms() or 0
    limit_ms = shared.settings.leader_skew_ms_max
    if abs(skew_ms) > limit_ms:
        # With a wrong clock, the new leader would issue wrong stamps and expiry times. These would
        # stay wrong even after the clock is corrected.
        where = "behind" if skew_ms > 0 else "ahead of"
        return refused(
            "bad_request",
            f"this node's wall clock is {abs(skew_ms)} ms {where} its peers' clocks; the limit is "
            f"{limit_ms} ms. Correct the clocks first",
        )
    return None


def move_refusal(shared: SharedState, members: Membership, successor: NodeId) -> Outcome | None:
    """Return why the leadership cannot move to a node, or None if it can."""
    name, peer = members.name_of(successor), shared.peers.get(successor)
    if shared.is_stopping:
        return refused("bad_request", "this node is stopping")
    if successor not in {member.node for member in members.all()}:
        return refused("bad_request", f"{name} is not a member of this cluster")
    if peer is None or peer.digest is None:
        return refused("unavailable", f"the leader cannot reach {name}")
    if not peer.digest.bootstrapped:
        return refused("unavailable", f"{name} has not received the cluster's data yet")
    if successor not in shared.voters.nodes() and not shared.decides_alone:
        names = sorted(map(members.name_of, shared.voters.nodes()))
        return refused(
            "bad_request",
            f"{name} is not a voter; the voters are {', '.join(names)}. To change them, "
            "use `kvp2p leader voters`",
        )
    return None
