"""Which members are in which epoch, and how to make them one cluster again.

Decides: which epoch is recommended for keeping, and which commands the operator should run.
Keeps true: a member counts even if it does not answer, as long as a peer reports its epoch. This
matters because the operator's token may be valid in one epoch only.
In and out: the status of the nodes that answer in, lines of text out.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from kvp2p.diagnosis.wording import counted, listed
from kvp2p.ids import Version, version_stamp


@dataclass(slots=True)
class EpochMembers:
    """The members of one epoch. `nodes` has all their ids, `answered` those with a status."""

    id: str
    nodes: list[str] = field(default_factory=list)
    answered: list[Mapping[str, Any]] = field(default_factory=list)
    has_leader: bool = False
    leader: str | None = None  # the id of the leader, if it is known


def epochs_of(answered: Sequence[Mapping[str, Any]]) -> list[EpochMembers]:
    """Return the epochs: first those with a leader, then with more nodes, then with newer data."""
    epochs: dict[str, EpochMembers] = {}
    seen = {one["node_id"] for one in answered}
    for one in answered:
        status = one["status"]
        own = epochs.setdefault(status["epoch"], EpochMembers(status["epoch"]))
        own.nodes.append(one["node_id"])
        own.answered.append(one)
        if status["takes_writes"]:
            own.has_leader, own.leader = True, status["leader_node_id"]
        for peer in status["other_epochs"]:
            if peer["node_id"] not in seen:
                seen.add(peer["node_id"])
                other = epochs.setdefault(peer["epoch"], EpochMembers(peer["epoch"]))
                other.nodes.append(peer["node_id"])
                other.has_leader = other.has_leader or peer["has_leader"]
    return sorted(
        epochs.values(),
        key=lambda one: (not one.has_leader, -len(one.nodes), -_newest_stamp(one), one.id),
    )


def _newest_stamp(epoch: EpochMembers) -> int:
    positions = (Version(bytes.fromhex(one["status"]["position"])) for one in epoch.answered)
    return max(map(version_stamp, positions), default=0)


def describe_epochs(
    answered: Sequence[Mapping[str, Any]], names: Mapping[str, str]
) -> Iterator[str]:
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


def describe_journals(answered: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield a line for each node whose journal has rows."""
    for one in answered:
        if rows := one["status"]["journal_rows"]:
            yield (
                f"The journal of {one['name']} has {counted(rows, 'row')} that it lost when it "
                "changed its epoch. `kvp2p leader journal` lists them, `--merge` writes them "
                "again, and `--discard` drops them."
            )
