"""Which node leads, how many losses writes survive, and which members are in which epoch.

Decides: whether writes are possible, and how to describe the leader, the voters and their
possible losses in one or two lines. With several epochs: which one is recommended for keeping, and
which commands make the nodes one cluster again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from typing import Final

from kvp2p.client.admin_documents import MemberReport, NodeStatus
from kvp2p.client.status.members import Answer, unlinked_pairs
from kvp2p.client.status.wording import counted, listed
from kvp2p.core.ids import Version, version_stamp
from kvp2p.core.limits import VOTERS_MAX

_SET_JOIN: Final = "set `join` in the kvp2p.toml of the other nodes"


def are_writes_possible(answered: Sequence[Answer]) -> bool:
    """Return whether any node takes writes, and the voters have room for them.

    A follower only passes writes on. It does not count if its leader says that it takes none.
    """
    statuses = [answer.status for answer in answered]
    refusing = {status.node_id for status in statuses if status.leader and not status.takes_writes}
    return any(
        status.takes_writes and status.has_room and status.leader_node_id not in refusing
        for status in statuses
    )


def has_moved(answered: Sequence[Answer]) -> bool:
    """Return whether a node has a new address, and has reached no other node from there.

    Then the nodes that do not answer have probably moved too, and are not lost.
    """
    return any(one.status.moved_from for one in answered)


def describe_leadership(answered: Sequence[Answer], names: Mapping[str, str]) -> Iterator[str]:
    """Yield the lines about the leader and the voters, and about nodes that take no writes.

    `names` has the names of all members by their ids.
    """
    if not answered:
        return
    main = epochs_of(answered)[0]
    # A leader that takes writes knows best.
    best = max(main.answered, key=_knowledge_of_leader, default=None)
    if best is not None and best.status.takes_writes:
        yield _what_writes_survive(best.status, main.answered, names)
    elif main.answered and not main.has_leader:
        yield from _why_no_node_leads(main.answered, names)
    refusals: defaultdict[str, list[str]] = defaultdict(list)
    for one in answered:
        refusal = one.status.write_refusal
        if refusal and refusal != one.status.ready_reason:
            refusals[refusal].append(one.name)
    for refusal, refusing in refusals.items():
        verb = "takes" if len(refusing) == 1 else "take"
        yield f"{listed(refusing)} {verb} no writes: {refusal}."


def _knowledge_of_leader(one: Answer) -> tuple[bool, bool, int]:
    status = one.status
    return status.takes_writes, status.leader, status.spare_voters


def may_elect(members: Sequence[Answer]) -> bool:
    """Return whether a node reaches a majority of the voters. All `members` have one epoch."""
    # The node with the newest log knows the voters best. They may have changed in its tail.
    voters = _newest(members).status.voters
    statuses = [one.status for one in members]
    return any(
        one.takes_writes or (one.voters == voters and one.spare_voters >= 0) for one in statuses
    )


def _newest(members: Sequence[Answer]) -> Answer:
    return max(members, key=lambda one: (one.status.bootstrapped, one.status.last))


def _why_no_node_leads(members: Sequence[Answer], names: Mapping[str, str]) -> Iterator[str]:
    """Yield what the operator must do, unless the voters can elect a leader by themselves."""
    newest = _newest(members)
    status, force = newest.status, f"run `kvp2p leader force {newest.name}`"
    if may_elect(members) or not status.voters:
        return
    voters = [names.get(node, node[:8]) for node in status.voters]
    restored = [one.name for one in members if one.status.restored]
    running = {one.node_id for one in members if not one.status.restored} & set(status.voters)
    if 2 * len(running) > len(voters) > 1 and not status.next_voters:
        yield (
            "No node can lead, because the voters lack links to each other. A majority of them "
            "runs, so repair the links. Then they elect a leader, and nothing is lost."
        )
    elif has_moved(members):
        yield f"No node can lead until the nodes find each other. The voters are {listed(voters)}."
    elif len(voters) == 1 and restored == voters:
        yield (
            f"{voters[0]} is the only voter, but its data directory was restored or copied. It "
            f"leads when it reaches another node. If all others are lost for good, {force}."
        )
    elif len(voters) == 1:
        yield (
            f"No node can lead without {voters[0]}, the only voter. Start it. If it has a new "
            f"address, {_SET_JOIN}. If it is lost for good, {force}."
        )
    else:
        successors = [names.get(node, node[:8]) for node in status.next_voters or ()]
        change = f", during a change to {listed(successors)}" if successors else ""
        yield (
            "No node can lead, because too few voters can vote. The voters are "
            f"{listed(voters)}{change}. Start the missing ones. If they have new addresses, "
            f"{_SET_JOIN}. If they are lost for good, or were restored from a backup, {force}."
        )


def _losses_survived(leader: NodeStatus, answered: Sequence[Answer]) -> int:
    """Return how many voters may be lost. One of the others must then reach a majority."""
    missing = unlinked_pairs(answered)
    voters = leader.next_voters or leader.voters
    able = set(voters[:VOTERS_MAX]) - set(leader.late_voters)
    for losses in range(1, leader.spare_voters + 1):
        for lost in combinations(able, losses):
            left = able.difference(lost)
            reached = (sum({node, peer} not in missing for peer in left) for node in left)
            if 2 * max(reached, default=0) <= len(voters):
                return losses - 1
    return leader.spare_voters


def _what_a_loss_does(
    status: NodeStatus, answered: Sequence[Answer], names: Mapping[str, str]
) -> str:
    """`status` is that of the leader, if it answers and takes writes. Only the leader gets acks."""
    if status.needs_all_voters:
        return "each write waits for all of them, so writes stop if one is lost"
    if not status.leader:
        return "the leader does not confirm that writes would survive a loss"
    if (losses := _losses_survived(status, answered)) > 0:
        which = "any one of them is" if losses == 1 else f"any {losses} of them are"
        return f"writes go on if {which} lost"
    if status.spare_voters > 0:
        return "some lack links to each other, and writes may stop if one is lost"
    linked = {member.node_id for member in status.members if member.linked}
    if missing := [names.get(node, node[:8]) for node in status.voters if node not in linked]:
        problem = f"the leader has no link to {listed(missing)}"
    elif late := [names.get(node, node[:8]) for node in status.late_voters]:
        problem = f"{listed(late)} cannot acknowledge writes now"
    else:
        return "writes may stop if one of them is lost"
    return f"{problem}, and writes stop if another one is lost"


def _what_writes_survive(
    status: NodeStatus, answered: Sequence[Answer], names: Mapping[str, str]
) -> str:
    leader = names.get(status.leader_node_id or "", "an unknown node")
    if len(status.voters) > 1:
        voters = listed(names.get(node, node[:8]) for node in status.voters)
        loss = _what_a_loss_does(status, answered, names)
        return f"{leader} leads. The voters are {voters}: {loss}."
    members = len(names)
    able = members - sum(member.no_vote for member in status.members)
    if able > 2:
        return f"{leader} leads, and is the only voter: writes stop if it is lost."
    third = "a third node" if able == 2 else "three nodes"
    third += " that may vote" if able < members else ""
    return f"{leader} leads. Writes stop if it is lost; with {third}, they would go on."


def possible_losses(results: Sequence[MemberReport], chosen: Answer) -> Iterator[str]:
    """Yield what may be lost if the chosen node is forced to lead, and what it fetches first."""
    name, own = chosen.name, chosen.status
    linked = {member.node_id for member in own.members if member.linked}
    for one in results:
        other, status = one.name, one.status
        if status is None:
            yield (
                f"{other} ({one.node_id[:8]}) does not answer. "
                f"Writes that only {other} has may be lost."
            )
        elif status.epoch != own.epoch:
            yield f"{other} is in another epoch, so {name} gets no writes from it."
        elif status.last <= own.last:
            continue
        elif one.node_id in linked:
            yield f"{other} has writes that {name} lacks. {name} fetches them first."
        else:
            yield (
                f"{other} has writes that {name} lacks, and {name} has no link to it. "
                f"Repair the link, or force {other} to lead instead."
            )


@dataclass(slots=True)
class EpochMembers:
    """The members of one epoch. `nodes` has all their ids, `answered` those with a status."""

    id: str
    nodes: list[str] = field(default_factory=list)
    answered: list[Answer] = field(default_factory=list)
    has_leader: bool = False
    leader: str | None = None  # the id of the leader, if it is known


def epochs_of(answered: Sequence[Answer]) -> list[EpochMembers]:
    """Return the epochs: first those with a leader, then with more nodes, then with newer data.

    A member counts even if it does not answer, as long as a peer reports its epoch. This matters
    because the operator's token may be valid in one epoch only.
    """
    epochs: dict[str, EpochMembers] = {}
    seen = {one.node_id for one in answered}
    for one in answered:
        status = one.status
        own = epochs.setdefault(status.epoch, EpochMembers(status.epoch))
        own.nodes.append(one.node_id)
        own.answered.append(one)
        if status.takes_writes:
            own.has_leader, own.leader = True, status.leader_node_id
        for peer in status.other_epochs:
            if peer.node_id not in seen:
                seen.add(peer.node_id)
                other = epochs.setdefault(peer.epoch, EpochMembers(peer.epoch))
                other.nodes.append(peer.node_id)
                other.has_leader = other.has_leader or peer.has_leader
    return sorted(
        epochs.values(),
        key=lambda one: (not one.has_leader, -len(one.nodes), -_newest_stamp(one), one.id),
    )


def _newest_stamp(epoch: EpochMembers) -> int:
    positions = (Version(bytes.fromhex(one.status.position)) for one in epoch.answered)
    return max(map(version_stamp, positions), default=0)


def describe_epochs(answered: Sequence[Answer], names: Mapping[str, str]) -> Iterator[str]:
    """Yield lines about the epochs, if there is more than one. `names` maps node ids to names."""
    epochs = epochs_of(answered)
    if len(epochs) < 2:
        return

    def name_of(node: str) -> str:
        # A command needs the id of a node whose name is not unique.
        name = names.get(node)
        return name if name and list(names.values()).count(name) == 1 else node[:8]

    def describe(epoch: EpochMembers) -> str:
        leader = name_of(epoch.leader) if epoch.leader else "a node" if epoch.has_leader else "none"
        return f"Epoch {epoch.id} has {listed(map(name_of, epoch.nodes))}; {leader} leads."

    parts = " ".join(map(describe, epochs))
    yield f"The nodes are in {len(epochs)} different epochs, which exchange no data. {parts}"

    def how_to_keep(kept: EpochMembers) -> str:
        peer = name_of(kept.leader or kept.nodes[0])
        commands = listed(
            f"`kvp2p leader rejoin {name_of(node)} --with {peer}`"
            for epoch in epochs
            if epoch is not kept
            for node in epoch.nodes
        )
        return f"To keep the epoch of {peer}, run {commands}. "

    choices = [epoch for epoch in epochs if epoch.has_leader] or epochs[:1]
    advice = "More than one epoch takes writes, so clients see different data. Choose one. "
    yield (
        f"{advice if len(choices) > 1 else ''}{''.join(map(how_to_keep, choices))}A node keeps the "
        "rows that it loses in its journal, from which you can merge them."
    )


def describe_journals(answered: Sequence[Answer]) -> Iterator[str]:
    """Yield a line for each node whose journal has rows."""
    for one in answered:
        if rows := one.status.journal_rows:
            yield (
                f"The journal of {one.name} has {counted(rows, 'row')} that it lost when it "
                "changed its epoch. `kvp2p leader journal` lists them, `--merge` writes them "
                "again, and `--discard` drops them."
            )
