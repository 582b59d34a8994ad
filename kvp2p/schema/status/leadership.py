"""Which member leads, how many losses writes survive, and which members are in which epoch.

Decides: whether writes are possible, and how to describe the leader, the voters and their
possible losses in one or two lines. With several epochs: which one is recommended for keeping, and
which commands make the members one cluster again.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from typing import Final

from kvp2p.core.ids import Version, version_stamp
from kvp2p.core.limits import VOTERS_MAX
from kvp2p.schema.admin_documents import MemberReport, NodeStatus
from kvp2p.schema.status.members import Answer, unlinked_pairs
from kvp2p.schema.status.wording import Remark, counted, fact, fault, listed

_SET_JOIN: Final = "set `join` in the kvp2p.toml of the other members"


def are_writes_possible(answered: Sequence[Answer]) -> bool:
    """Return whether any member takes writes, and the voters have room for them.

    A follower only passes writes on. It does not count if its leader says that it takes none.
    """
    statuses = [answer.status for answer in answered]
    refusing = {status.node_id for status in statuses if status.leader and not status.takes_writes}
    return any(
        status.takes_writes and status.has_room and status.leader_node_id not in refusing
        for status in statuses
    )


def has_moved(answered: Sequence[Answer]) -> bool:
    """Return whether a member has a new address, and has reached no other member from there.

    Then the members that do not answer have probably moved too, and are not lost.
    """
    return any(answer.status.moved_from for answer in answered)


def describe_leadership(answered: Sequence[Answer], names: Mapping[str, str]) -> Iterator[Remark]:
    """Yield the remarks about the leader and the voters, and about members that take no writes.

    `names` has the names of all members by their ids.
    """
    if not answered:
        return
    main = epochs_of(answered)[0]
    # Prefer the status of a leader that takes writes.
    best = max(main.answered, key=_knowledge_of_leader, default=None)
    if best is not None and best.status.takes_writes:
        text = _what_writes_survive(best.status, main.answered, names)
        yield fault(text) if _has_lost_spare_voters(best.status) else fact(text)
    elif main.answered and not main.has_leader:
        yield from map(fault, _why_no_node_leads(main.answered, names))
    refusals: defaultdict[str, list[str]] = defaultdict(list)
    for answer in answered:
        refusal = answer.status.write_refusal
        if refusal and refusal != answer.status.ready_reason:
            refusals[refusal].append(answer.name)
    for refusal, refusing in refusals.items():
        verb = "takes" if len(refusing) == 1 else "take"
        yield fault(f"{listed(refusing)} {verb} no writes: {refusal}.")


def _has_lost_spare_voters(status: NodeStatus) -> bool:
    """Return what the alert Kvp2pNoSpareVoter checks. One or two voters never have a spare one."""
    return status.leader and len(status.voters) > 2 and status.spare_voters <= 0


def _knowledge_of_leader(answer: Answer) -> tuple[bool, bool, int]:
    status = answer.status
    return status.takes_writes, status.leader, status.spare_voters


def may_elect(members: Sequence[Answer]) -> bool:
    """Return whether a member reaches a majority of the voters. All `members` have one epoch."""
    # The member with the newest log knows the voters best. They may have changed in its tail.
    voters = _newest(members).status.voters
    statuses = [member.status for member in members]
    return any(
        status.takes_writes or (status.voters == voters and status.spare_voters >= 0)
        for status in statuses
    )


def _newest(members: Sequence[Answer]) -> Answer:
    return max(members, key=lambda member: (member.status.bootstrapped, member.status.last))


def _why_no_node_leads(members: Sequence[Answer], names: Mapping[str, str]) -> Iterator[str]:
    """Yield what the operator must do, unless the voters can elect a leader by themselves."""
    newest = _newest(members)
    status = newest.status
    force = f"run `kvp2p leader force {newest.name}`"
    if may_elect(members) or not status.voters:
        return
    voters = [names.get(node, node[:8]) for node in status.voters]
    restored = [member.name for member in members if member.status.restored]
    running = {member.node_id for member in members if not member.status.restored} & set(
        status.voters
    )
    if 2 * len(running) > len(voters) > 1 and not status.next_voters:
        yield (
            "No member can lead, because the voters lack links to each other. A majority of them "
            "runs, so repair the links. Then they elect a leader, and nothing is lost."
        )
    elif has_moved(members):
        yield (
            f"No member can lead until the members find each other. "
            f"The voters are {listed(voters)}."
        )
    elif len(voters) == 1 and restored == voters:
        yield (
            f"{voters[0]} is the only voter, but its data directory was restored or copied. It "
            f"leads when it reaches another member. If all others are lost for good, {force}."
        )
    elif len(voters) == 1:
        yield (
            f"No member can lead without {voters[0]}, the only voter. Start it. If it has a new "
            f"address, {_SET_JOIN}. If it is lost for good, {force}."
        )
    else:
        successors = [names.get(node, node[:8]) for node in status.next_voters or ()]
        change = f", during a change to {listed(successors)}" if successors else ""
        yield (
            "No member can lead, because too few voters can vote. The voters are "
            f"{listed(voters)}{change}. Start the missing ones. If they have new addresses, "
            f"{_SET_JOIN}. If they are lost for good, or were restored from a backup, {force}."
        )


def _losses_survived(leader: NodeStatus, answered: Sequence[Answer]) -> int:
    """Return how many voters can be lost while a remaining one still has links to a majority."""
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
    """Return a clause that says whether writes survive the loss of a voter.

    `status` is the leader's, if the leader answers and takes writes. Only the leader knows which
    voters ack in time.
    """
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
    third = "a third member" if able == 2 else "three members"
    third += " that may vote" if able < members else ""
    return f"{leader} leads. Writes stop if it is lost; with {third}, they would go on."


def possible_losses(results: Sequence[MemberReport], chosen: Answer) -> Iterator[str]:
    """Yield what may be lost if the chosen member is forced to lead, and what it fetches first."""
    name = chosen.name
    own = chosen.status
    linked = {member.node_id for member in own.members if member.linked}
    for report in results:
        other = report.name
        status = report.status
        if status is None:
            yield (
                f"{other} ({report.node_id[:8]}) does not answer. "
                f"Writes that only {other} has may be lost."
            )
        elif status.epoch != own.epoch:
            yield f"{other} is in another epoch, so {name} gets no writes from it."
        elif status.last <= own.last:
            continue
        elif report.node_id in linked:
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
    """Return the epochs: first those with a leader, then with more members, then with newer data.

    A member counts even if it does not answer, as long as a peer reports its epoch. This matters
    because the operator's token may be valid in one epoch only.
    """
    epochs: dict[str, EpochMembers] = {}
    seen = {answer.node_id for answer in answered}
    for answer in answered:
        status = answer.status
        own = epochs.setdefault(status.epoch, EpochMembers(status.epoch))
        own.nodes.append(answer.node_id)
        own.answered.append(answer)
        if status.takes_writes:
            own.has_leader = True
            own.leader = status.leader_node_id
        for peer in status.other_epochs:
            if peer.node_id not in seen:
                seen.add(peer.node_id)
                other = epochs.setdefault(peer.epoch, EpochMembers(peer.epoch))
                other.nodes.append(peer.node_id)
                other.has_leader = other.has_leader or peer.has_leader
    return sorted(
        epochs.values(),
        key=lambda epoch: (
            not epoch.has_leader,
            -len(epoch.nodes),
            -_newest_stamp(epoch),
            epoch.id,
        ),
    )


def _newest_stamp(epoch: EpochMembers) -> int:
    positions = (Version(bytes.fromhex(answer.status.position)) for answer in epoch.answered)
    return max(map(version_stamp, positions), default=0)


def describe_epochs(answered: Sequence[Answer], names: Mapping[str, str]) -> Iterator[str]:
    """Yield lines about the epochs, if there is more than one. `names` maps node ids to names."""
    epochs = epochs_of(answered)
    if len(epochs) < 2:
        return

    def name_of(node: str) -> str:
        # A command needs the id of a member whose name is not unique.
        name = names.get(node)
        return name if name and list(names.values()).count(name) == 1 else node[:8]

    def describe(epoch: EpochMembers) -> str:
        leader = (
            name_of(epoch.leader) if epoch.leader else "a member" if epoch.has_leader else "none"
        )
        return f"Epoch {epoch.id} has {listed(map(name_of, epoch.nodes))}; {leader} leads."

    parts = " ".join(map(describe, epochs))
    yield f"The members are in {len(epochs)} different epochs, which exchange no data. {parts}"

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
        f"{advice if len(choices) > 1 else ''}{''.join(map(how_to_keep, choices))}"
        "A member keeps the rows that it loses in its journal, from which you can export them."
    )


def describe_journals(answered: Sequence[Answer]) -> Iterator[str]:
    """Yield a line for each member whose journal has rows."""
    for answer in answered:
        if rows := answer.status.journal_rows:
            yield (
                f"The journal of {answer.name} has {counted(rows, 'row')} that it lost when it "
                "changed its epoch. `kvp2p leader journal` lists them, `--export DIR` saves them "
                "for `kvp2p import`, and `--discard` drops them."
            )
