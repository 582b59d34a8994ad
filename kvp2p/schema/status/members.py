"""The reports of members, and the links that they lack.

Decides: which missing links are faults. A member needs only some chain of links to the leader. The
voters need the links with which they commit writes, and with which they would elect another leader.
Keeps true: a status is used only if it has the member's node id, because another node may now use
the member's address.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from itertools import combinations
from typing import Final

from kvp2p.core.limits import QUESTION_MS_MAX, VOTERS_MAX
from kvp2p.schema.admin_documents import ListedMember, MemberReport, NodeStatus
from kvp2p.schema.status.wording import listed

ANSWER_TIMEOUT_S: Final = QUESTION_MS_MAX / 1_000
NOT_OVER_LINKS: Final = "no answer over the links"
ANOTHER: Final = "a different node answers at the advertised address"
Pair = frozenset[str]  # the ids of two members


class Answer(MemberReport, kw_only=True):
    """The report of a member that has answered."""

    status: NodeStatus


def with_status(member: ListedMember, answer: NodeStatus | str) -> MemberReport:
    """Add a member's status to its entry. `answer` is the status, or an error message."""
    fields = {name: getattr(member, name) for name in ListedMember.__struct_fields__}
    if isinstance(answer, str) or answer.node_id != member.node_id:
        return MemberReport(**fields, error=answer if isinstance(answer, str) else ANOTHER)
    return Answer(**fields, status=answer, no_link_to=missing_links(answer))


def answers_in(reports: Iterable[MemberReport]) -> list[Answer]:
    """Return the reports that have a status."""
    return [report for report in reports if isinstance(report, Answer)]


def missing_links(node_status: NodeStatus) -> list[dict[str, str]]:
    """Return id and name of the members to which a node has no link."""
    return [
        {"node_id": member.node_id, "name": member.name}
        for member in node_status.members
        if not member.linked and member.node_id != node_status.node_id
    ]


def show_links(node_status: NodeStatus) -> str:
    """Return how many of the other members a node is linked to, such as "1/2" for one of two."""
    others = sum(member.node_id != node_status.node_id for member in node_status.members)
    return f"{others - len(missing_links(node_status))}/{others}"


def unlinked_pairs(answered: Sequence[Answer]) -> set[Pair]:
    """Return the pairs of members that answer, and have no link to each other.

    It is enough that one of the two has noticed it. That takes at most `link_timeout_ms`.
    """
    nodes = {answer.node_id for answer in answered}
    return {
        frozenset((answer.node_id, other["node_id"]))
        for answer in answered
        for other in answer.no_link_to or ()
        if other["node_id"] in nodes
    }


def needed_links(answered: Sequence[Answer]) -> set[Pair]:
    """Return the missing links that are faults: those of a member that is not ready or takes no
    writes, and those that endanger the majority of the voters.
    """
    missing = unlinked_pairs(answered)
    suffering = {
        answer.node_id
        for answer in answered
        if not (answer.status.ready and answer.status.takes_writes)
    }
    needed = {pair for pair in missing if pair & suffering}
    for leader in (answer for answer in answered if answer.status.leader):
        voters = leader.status.voters
        needed |= {pair for pair in missing if leader.node_id in pair and pair <= set(voters)}
        # Failures may leave any majority of the voters. One of these must then reach all the
        # others.
        for left in map(set, combinations(voters[: 2 * VOTERS_MAX], len(voters) // 2 + 1)):
            between = {pair for pair in missing if pair <= left}
            if all(any(voter in pair for pair in between) for voter in left):
                needed |= between
    return needed


def link_problems(answered: Sequence[Answer], harmless: AbstractSet[Pair]) -> Iterator[str]:
    """Yield why links are missing, except for the harmless ones. Nodes that have the same problem
    with a member share a line.
    """
    dialling: defaultdict[tuple[str, str, str], list[str]] = defaultdict(list)
    for answer in answered:
        for member in answer.status.members:
            is_harmless = frozenset((answer.node_id, member.node_id)) in harmless
            if member.link_problem and not (member.linked or is_harmless):
                dialling[member.name, member.mesh_url, member.link_problem].append(answer.name)
    for (name, url, problem), nodes in sorted(dialling.items()):
        yield f"{listed(nodes)} cannot open a link to {name} at {url}: {problem}."


def cuts(answered: Sequence[Answer], pairs: AbstractSet[Pair]) -> Iterator[str]:
    """Yield the fewest lines that name each pair once, such as "a and b have no link to c"."""
    names = {answer.node_id: answer.name for answer in answered}
    lacks = {
        node: others
        for node in names
        if (others := {other for pair in pairs if node in pair for other in pair} - {node})
    }
    while lacks:
        sides: defaultdict[frozenset[str], list[str]] = defaultdict(list)
        for node, others in lacks.items():
            sides[frozenset(others)].append(node)
        # In each round, describe the two groups of nodes with the most missing links between them.
        # The sentence begins with the smaller group.
        there, here = max(
            sides.items(), key=lambda side: (len(side[0]) * len(side[1]), -len(side[1]))
        )
        have = "has" if len(here) == 1 else "have"
        subject, object_ = (listed(names[node] for node in side) for side in (here, there))
        yield f"{subject} {have} no link to {object_}."
        for node in here:
            del lacks[node]
        for node in there:
            lacks[node].difference_update(here)
            if not lacks[node]:
                del lacks[node]
