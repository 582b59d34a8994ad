"""The beginning of a term: its designation, and the first entries of its leader.

Decides: the number of a new term, and which system rows a new leader stores before it takes writes.
Keeps true
* I2. A new term is greater than every term that this node has seen, and than that of every GC
  horizon.
* I9. No node starts a log that would make the vector too long to be read again. A node that keeps
  crashing is noticed by the logs that it has started lately.
In and out: the state of the machine in; a `Designation` and the operations of the first group out.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvp2p.core.data import system_rows
from kvp2p.core.data.hybrid_clock import stamp_wall_ms
from kvp2p.core.data.messages import Designation
from kvp2p.core.data.operations import Condition, Operation, Put
from kvp2p.core.data.vector import EVERY_STAMP
from kvp2p.core.data.voters import VoterId
from kvp2p.core.machine.shared_state import SharedState
from kvp2p.errors import LocalProtocolError
from kvp2p.ids import (
    ISSUER_BYTES,
    SYSTEM_NAMESPACE,
    Issuer,
    Version,
    make_version,
    version_stamp,
    version_term,
)
from kvp2p.limits import ISSUER_STARTS_PERIOD_MS, ISSUERS_RESERVED, TERM_MAX, VECTOR_ISSUERS_MAX


def next_designation(shared: SharedState, gc_horizon: Version) -> Designation:
    """Return a designation of this node at a new term. `gc_horizon` is the greatest known GC
    horizon.

    Raises LocalProtocolError if there is no term left, or no room for another issuer.
    """
    if len(shared.accepted) >= VECTOR_ISSUERS_MAX - ISSUERS_RESERVED:
        raise LocalProtocolError("the cluster's version vector has no room for another leader")
    seen = [shared.designation, shared.promise]
    for _, digest in shared.digests():
        seen += [digest.designation, digest.election.promise]
    term = 1 + max([version_term(gc_horizon), *(one.term for one in seen if one is not None)])
    if term > TERM_MAX:
        raise LocalProtocolError(f"the last term, {TERM_MAX}, is already used")
    # the issuer is random, so no two logs have the same one [I2]
    return Designation(term, Issuer(shared.random.randbytes(ISSUER_BYTES)), shared.me.node)


def leadership_rows(
    shared: SharedState, designation: Designation, *, is_forced: bool
) -> tuple[Operation, ...]:
    """Return the rows of the leader and of the voters.

    An elected leader stores the voters again. So a change that an earlier leader has stored,
    but that no majority has, cannot replace them later. If their row has changed since the votes
    were counted, both rows are refused.

    If an operator has ordered this node to lead without votes (`is_forced`), it becomes the only
    voter. The only voter always gets a new voter id, because its disk may have been replaced.
    """
    value = system_rows.encode_leader(designation.node, designation.term)
    leader = Put(SYSTEM_NAMESPACE, system_rows.LEADER_KEY, value)
    key, voters = system_rows.VOTERS_KEY, shared.voters
    sets: tuple[Iterable[VoterId], ...] = voters.sets

    if is_forced or voters.is_alone(shared.me.node):
        sets = ([shared.voter_id],)
    if is_forced:
        value = system_rows.encode_voters(*sets, is_forced=True)
        return (leader, Put(SYSTEM_NAMESPACE, key, value))
    if voters.version is None:
        return (leader,)
    same = Put(
        SYSTEM_NAMESPACE,
        key,
        system_rows.encode_voters(*sets, is_forced=voters.is_forced),
        condition=Condition.VERSION_IS,
        if_version=voters.version,
    )
    return (leader, same)


def log_taken_over(shared: SharedState) -> Version | None:
    """Return the last version of the previous leader's log that this node has."""
    previous = shared.designation
    if previous is None:
        return None
    upto = shared.vector.covered_upto(previous.term, previous.first_issuer)
    return None if upto == EVERY_STAMP else make_version(previous.term, upto, previous.first_issuer)


def starts_lately(shared: SharedState) -> int:
    """Return how many logs this node has started lately.

    The store does not know when a log started. But a node starts a log only after its previous one
    has ended, so this counts the logs of this node that ended lately. If a clock was ahead, older
    logs count too, which costs only a pause.
    """
    since_ms = shared.clock_ms() - ISSUER_STARTS_PERIOD_MS
    own = [row.issuer for row in shared.issuers.values() if row.node == shared.me.node]
    tops = [shared.vector.top_of(issuer) for issuer in own]
    return sum(top is not None and stamp_wall_ms(version_stamp(top)) > since_ms for top in tops)
