"""The commands `partition`, `heal` and `link`: change the faults of links between nodes."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from scripts.programs.cluster.proxy_process import ask_proxy, require_faults
from scripts.programs.cluster.state_file import State, UsageError

WITHOUT_FAULTS = {"cut": False, "stall": False, "delay_ms": 0, "rate_kbps": 0}
Pair = tuple[str, str]  # a directed link: bytes from the first node to the second


def partition(directory: Path, groups: Sequence[str]) -> list[list[str]]:
    """Cut every link between nodes of different groups, and mend the cut links within each group.
    The nodes that are in none of the given groups form one more group. Return all groups.
    """
    state = require_faults(directory)
    named = [group.split(",") for group in groups]
    seen: set[str] = set()
    for name in (node_name for group in named for node_name in group):
        state.node(name)
        if name in seen:
            raise UsageError(f"{name} is in two groups, or twice in one")
        seen.add(name)
    rest = [node.name for node in state.all_nodes if node.name not in seen]
    whole = [*named, rest] if rest else named
    if len(whole) < 2:
        raise UsageError(
            "all nodes are in one group, so there is nothing to cut; `heal` mends all links"
        )
    group_of = {name: number for number, group in enumerate(whole) for name in group}
    cuts = {
        (sender, receiver): group_of[sender] != group_of[receiver]
        for sender, receiver in _all_pairs(state)
    }
    _set_faults(directory, {pair: {"cut": is_cut} for pair, is_cut in cuts.items()})
    return whole


def heal(directory: Path) -> int:
    """Remove the faults of all links, and return how many links had one."""
    state = require_faults(directory)
    faults = ask_proxy(directory, {"do": "show"})
    _set_faults(directory, dict.fromkeys(_all_pairs(state), WITHOUT_FAULTS))
    return len(faults)


def change_links(
    directory: Path, pairs: Sequence[Pair], changes: dict[str, Any], *, reset: bool
) -> list[dict[str, Any]]:
    """Apply `changes` to the faults of the given links. With `reset`, also reset the connections on
    these links. Return those of the given links that have faults now.
    """
    state = require_faults(directory)
    for name in pairs[0]:
        state.node(name)
    if pairs[0][0] == pairs[0][1]:
        raise UsageError(f"a link leads from one node to another, not from {pairs[0][0]} to itself")
    if changes:
        faults = _set_faults(directory, dict.fromkeys(pairs, changes))
    else:
        faults = ask_proxy(directory, {"do": "show"})
    if reset:
        faults = ask_proxy(directory, {"do": "reset", "links": pairs})
    return [fault for fault in faults if (fault["from"], fault["to"]) in pairs]


def show_fault(fault: dict[str, Any]) -> str:
    """Return a link and its faults as a line."""
    words = [word for word in ("cut", "stall") if fault[word]]
    if fault["delay_ms"]:
        words.append(f"delay {fault['delay_ms']} ms")
    if fault["rate_kbps"]:
        words.append(f"at most {fault['rate_kbps']} kbit/s")
    return f"{fault['from']} -> {fault['to']}: {', '.join(words)}"


def _all_pairs(state: State) -> list[Pair]:
    names = [node.name for node in state.all_nodes]
    return [(sender, receiver) for sender in names for receiver in names if sender != receiver]


def _set_faults(directory: Path, changes: dict[Pair, dict[str, Any]]) -> list[dict[str, Any]]:
    links = [[*pair, faults] for pair, faults in changes.items()]
    return ask_proxy(directory, {"do": "set", "links": links})
