"""Which node leads, and how many losses writes survive.

Decides: whether writes are possible, and how to describe the leader, the voters and their
possible losses in one or two lines.
In and out: the status of the nodes that answer in, lines of text out.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from kvp2p.diagnosis.wording import listed


def are_writes_possible(answered: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether any node takes writes, and the leader has room for them."""
    statuses = [one["status"] for one in answered]
    is_full = any(status["leader"] and status.get("disk_full") for status in statuses)
    return not is_full and any(status["takes_writes"] for status in statuses)


def describe_leadership(
    answered: Sequence[Mapping[str, Any]], names: Mapping[str, str]
) -> Iterator[str]:
    """Yield the lines about the leader and the voters, and about nodes that take no writes.

    `names` has the names of all members by their ids.
    """
    if not answered:
        return
    # A leader that takes writes knows best. Without one, use the node that reaches most voters.
    best = max(
        answered,
        key=lambda one: (
            one["status"]["leader"] and one["status"]["takes_writes"],
            one["status"]["takes_writes"],
            one["status"]["spare_voters"],
        ),
    )
    status = best["status"]
    voters = [names.get(node, node[:8]) for node in status["voters"]]
    leader = names.get(status["leader_node_id"] or "", "an unknown node")
    spare = status["spare_voters"]
    if status["takes_writes"]:
        linked = {member["node_id"] for member in status["members"] if member["linked"]}
        missing = [names.get(node, node[:8]) for node in status["voters"] if node not in linked]
        yield _what_writes_survive(leader, voters, missing, spare, len(names))
    elif spare < 0 and len(voters) == 1:
        yield (
            f"No node can lead without {voters[0]}, the only voter. Start it. If it is "
            f"lost for good, run `kvp2p leader force {best['name']}`."
        )
    elif spare < 0:
        yield (
            "No node can lead, because too few voters can vote. The voters are "
            f"{listed(voters)}. Start the missing ones. If they are lost for good, or were "
            f"restored from a backup, run `kvp2p leader force {best['name']}`."
        )
    refusals: defaultdict[str, list[str]] = defaultdict(list)
    for one in answered:
        refusal = one["status"]["write_refusal"]
        if refusal and refusal != one["status"]["ready_reason"]:
            refusals[refusal].append(one["name"])
    for refusal, refusing in refusals.items():
        verb = "takes" if len(refusing) == 1 else "take"
        yield f"{listed(refusing)} {verb} no writes: {refusal}."


def _what_writes_survive(
    leader: str, voters: Sequence[str], missing: Sequence[str], spare: int, members: int
) -> str:
    if len(voters) > 1:
        begin = f"{leader} leads. The voters are {listed(voters)}: "
        if spare > 0:
            which = "any one of them is" if spare == 1 else f"any {spare} of them are"
            return f"{begin}writes go on if {which} lost."
        verb = "is" if len(missing) == 1 else "are"
        problem = f"{listed(missing)} {verb} missing" if missing else "one of them has a new disk"
        return f"{begin}{problem}, and writes stop if another one is lost."
    if members > 2:
        return f"{leader} leads, and is the only voter: writes stop if it is lost."
    third = "a third node" if members == 2 else "three nodes"
    return f"{leader} leads. Writes stop if it is lost; with {third}, they would go on."


def possible_losses(results: Sequence[dict[str, Any]], chosen: dict[str, Any]) -> Iterator[str]:
    """Yield a line for each node that may have writes that the chosen node lacks."""
    purged = chosen["status"]["purge"]["gc_horizon"][8:24]  # the stamp of the GC horizon
    held = chosen["status"]["vector"]
    for one in results:
        if one["status"] is None:
            yield (
                f"{one['name']} ({one['node_id'][:8]}) does not answer. "
                f"Writes that only {one['name']} has may be lost."
            )
        elif any(
            stamp > max(held.get(issuer, ""), purged)
            for issuer, stamp in one["status"]["vector"].items()
        ):
            yield (
                f"{one['name']} has writes that {chosen['name']} lacks. Wait until "
                f"{chosen['name']} has them, or force {one['name']} to lead instead."
            )
