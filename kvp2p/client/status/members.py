"""Asks all members for their status at the same time, and finds the links that they lack.

Keeps true: members that do not answer delay the result by 2 s in total, however many they are. A
status is used only if it has the member's node id, because another node may now use the address.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from kvp2p.client import RequestFailed
from kvp2p.client.admin_documents import ListedMember, MemberReport, NodeStatus
from kvp2p.client.status.wording import listed
from kvp2p.net.addresses import URL_DEFAULT

# This number is a guess. A healthy node answers within milliseconds.
ANSWER_TIMEOUT_S: Final = 2.0
ANOTHER: Final = "a different node answers at the advertised address"


class Answer(MemberReport, kw_only=True):
    """The report of a member that has answered."""

    status: NodeStatus


async def ask_for_statuses(
    members: Sequence[ListedMember], urls: Sequence[str], token: str, ca_file: str | None
) -> list[MemberReport]:
    """Ask each member at its address in `urls`. Raises ConfigError for a bad `ca_file`."""
    import trio

    from kvp2p.client.client import AsyncClient

    answers: list[NodeStatus | str] = [
        f"no answer from {url} in {ANSWER_TIMEOUT_S:g} s" for url in urls
    ]

    async def ask(number: int) -> None:
        try:
            answers[number] = await client.status(url=urls[number])
        except RequestFailed as error:
            answers[number] = error.message

    async with AsyncClient(URL_DEFAULT, token, ca_file=ca_file or "") as client:
        with trio.move_on_after(ANSWER_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for number in range(len(urls)):
                    nursery.start_soon(ask, number)
    return [with_status(*pair) for pair in zip(members, answers, strict=True)]


def with_status(member: ListedMember, answer: NodeStatus | str) -> MemberReport:
    """Add a member's status to its entry. `answer` is the status, or an error message."""
    fields = {name: getattr(member, name) for name in ListedMember.__struct_fields__}
    if isinstance(answer, str) or answer.node_id != member.node_id:
        return MemberReport(**fields, error=answer if isinstance(answer, str) else ANOTHER)
    return Answer(**fields, status=answer, no_link_to=missing_links(answer))


def answers_in(reports: Iterable[MemberReport]) -> list[Answer]:
    """Return the reports that have a status."""
    return [one for one in reports if isinstance(one, Answer)]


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


def link_problems(answered: Sequence[Answer]) -> Iterator[str]:
    """Yield why links are missing. Nodes that have the same problem with a member share a line."""
    dialling: defaultdict[tuple[str, str, str], list[str]] = defaultdict(list)
    for one in answered:
        for member in one.status.members:
            if member.link_problem and not member.linked:
                dialling[member.name, member.mesh_url, member.link_problem].append(one.name)
    for (name, url, problem), nodes in sorted(dialling.items()):
        yield f"{listed(nodes)} cannot open a link to {name} at {url}: {problem}."


def cuts(answered: Sequence[Answer]) -> Iterator[str]:
    """Yield lines such as "a and b have no link to c." for members that answer.

    Each missing link is reported once, in as few lines as possible, even if only one of the two
    nodes has noticed it. A node notices a lost link after at most `link_timeout_ms`.
    """
    names = {one.node_id: one.name for one in answered}
    lacks: defaultdict[str, set[str]] = defaultdict(set)
    for one in answered:
        for other in one.no_link_to or ():
            if other["node_id"] in names:
                lacks[one.node_id].add(other["node_id"])
                lacks[other["node_id"]].add(one.node_id)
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
