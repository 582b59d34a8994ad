"""Records during the faults how the members are, and what `kvp2p status` says.

Decides: which members and links count as healthy. That comes from the processes and from the faults
that the run makes. Only the voters and the positions come from the members themselves. A member
that answers late counts as troubled, because all share the processors of one machine.
Keeps true: when no client gets an ack, the monitor writes too, because all clients may be waiting
at nodes that are cut off.
In and out: `Health` and `StatusShown` out, for `tests/simulator/checkers/availability.py`.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import Any, Final

import msgspec
import trio

from kvp2p.schema.admin_documents import MemberReport
from kvp2p.schema.response import Response
from kvp2p.schema.status.members import Answer
from scripts.programs.cluster.node import Node
from tests.chaos.clients.client_sessions import Probes
from tests.chaos.clients.contending_sessions import ask_api
from tests.chaos.clients.steady_load import SETTLE_SECONDS
from tests.chaos.target_cluster import Outage, TargetCluster
from tests.simulator.history import NOTICE_MS_MAX, Ended, Health
from tests.simulator.observers.monitor import status_shown
from tests.system.cluster.rig import in_thread

_LOOK_SECONDS: Final = 0.7  # between two looks, and for each answer. Guess
_STATUS_SECONDS: Final = 3.0  # between two commands. Each starts a Python
_LINK_KINDS: Final = frozenset({"cut_one_way", "slow", "stall", "reset"})  # they name two nodes
# These are no excuse for a node.
_HARMLESS_KINDS: Final = frozenset(
    {
        "clock",
        "far_clock",
        "backup",
        "encrypt",
        "kill_bucket",
        "damage_cache",
        "block_log",
        "block_audit",
        "pause_reader",
    }
)

Statuses = Mapping[str, Mapping[str, Any]]  # the status documents of members, by their names


def health_of(
    at_ns: int,
    *,
    is_running: Mapping[str, bool],
    outages: Sequence[Outage],
    statuses: Statuses,
    committed: str,
) -> Health:
    """Return how the members are. `committed` is a position from before the `statuses`."""
    names = {status["node_id"]: name for name, status in statuses.items()}
    for status in statuses.values():
        for member in status["members"]:
            if member["name"] not in statuses:  # or else it may be a lost node of the same name
                names[member["node_id"]] = member["name"]
    current = {name: status for name, status in statuses.items() if status["last"] >= committed}
    voters = {
        tuple(sorted(names.get(node, node) for node in nodes))
        for status in current.values()
        for nodes in (status["voters"], status["next_voters"])
        if nodes
    }
    troubled = is_running.keys() - statuses.keys()
    links: set[tuple[str, str]] = set()
    for outage in outages:
        if outage.kind == "cut":
            links.update(product(outage.nodes, is_running.keys() - outage.nodes))
        elif outage.kind in _LINK_KINDS:
            links.add((outage.nodes[0], outage.nodes[1]))
        elif outage.kind not in _HARMLESS_KINDS:
            troubled.update(outage.nodes)
    everyone = sorted(set(is_running).union(*voters))
    return Health(
        at_ns,
        voters=tuple(sorted(voters)),
        down=tuple(name for name in everyone if not is_running.get(name)),
        troubled=tuple(sorted(troubled)),
        behind=tuple(
            name
            for name, status in statuses.items()
            if name not in current or status["restored"] or status["pending_values"]
        ),
        poor_links=tuple(sorted(links)),
    )


def report_of(member: Mapping[str, Any]) -> MemberReport:
    """Return the report of a member in the output of `kvp2p status --json`."""
    return msgspec.convert(member, Answer if member.get("status") else MemberReport)


class HealthMonitor:
    """Looks at a cluster, and runs `kvp2p status`, again and again."""

    def __init__(self, target: TargetCluster, probes: Probes) -> None:
        self._target = target
        self._probes = probes
        self._statuses: Statuses = {}
        self._committed = ""

    async def run(self, ended: trio.Event) -> None:
        """Work until the faults have ended."""
        records = self._target.journal.records
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_running_status, ended)
            while not ended.is_set():
                first = len(records)
                await self._ask_members()
                self._record_health()
                await trio.sleep(_LOOK_SECONDS)
                if not any(isinstance(new, Ended) and new.versions for new in records[first:]):
                    for name in self._target.names:
                        nursery.start_soon(self._probes.write_once, name)

    async def _ask_members(self) -> None:
        statuses = {}

        async def ask(member: Node) -> None:
            with trio.move_on_after(_LOOK_SECONDS):
                answer = await ask_api(member, b"GET", "/admin/v1/status")
                if isinstance(answer, Response) and answer.status == 200:
                    statuses[member.name] = json.loads(answer.body)

        async with trio.open_nursery() as nursery:
            for member in self._target.cluster.members:
                nursery.start_soon(ask, member)
        earlier, self._statuses = self._statuses.values(), statuses
        self._committed = max([self._committed, *(status["position"] for status in earlier)])

    def _record_health(self) -> None:
        target = self._target
        since = trio.current_time() - SETTLE_SECONDS
        nodes = target.cluster.state.nodes.values()  # one look, because a fault may remove a node
        health = health_of(
            target.journal.now_ns(),
            is_running={node.name: node.can_answer() for node in nodes if not node.is_edge},
            outages=[outage for outage in target.outages if outage.ended_at > since],
            statuses=self._statuses,
            committed=self._committed,
        )
        target.journal.add(health)

    async def _keep_running_status(self, ended: trio.Event) -> None:
        journal = self._target.journal
        while not ended.is_set():
            began_ns = journal.now_ns()
            done = await in_thread(self._target.cluster.command, "status", "--json")
            if members := json.loads(done.stdout or "{}").get("members"):
                self._record_health()  # a node may have returned since the last look
                shown = status_shown(journal.now_ns(), list(map(report_of, members)))
                # The answers of the nodes may be as old as the command.
                notice_ms = NOTICE_MS_MAX + (shown.at_ns - began_ns) // 1_000_000
                journal.add(replace(shown, is_well=done.returncode == 0, notice_ms_max=notice_ms))
            with trio.move_on_after(_STATUS_SECONDS):
                await ended.wait()
