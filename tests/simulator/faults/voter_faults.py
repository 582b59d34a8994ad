"""Changes of the voters, and members that look healthy but cannot ack.

Keeps true: a fault counts as an effect only when it ends. By then it has lasted longer than writes
may pause, so `checkers/availability.py` can judge it.
"""

from random import Random
from typing import Final

from msgspec import structs

from kvp2p.core.data.messages import Lane
from kvp2p.core.data.operations import CreateNamespace, Ending, Outcome, Put
from kvp2p.core.data.system_rows import SETTINGS_KEY, encode_settings
from kvp2p.core.ids import SYSTEM_NAMESPACE, NamespaceId, NodeId
from tests.simulator.clients.chunked_uploads import CHUNK_BYTES
from tests.simulator.faults.nemesis import Nemesis
from tests.simulator.world.host import Host

_LASTS_S: Final = 12.0
_THIN_S: Final = 18.0  # a `status` that counts on such a node for so long is unsafe


def thin_links(nemesis: Nemesis, random: Random) -> None:
    """Let chunks reach some nodes very slowly. Other messages overtake them, as on real links."""
    hosts = nemesis.cluster.hosts
    _slow_chunks(nemesis, random, random.sample(hosts, random.randint(1, len(hosts) - 1)), _THIN_S)
    nemesis.after(_THIN_S, lambda: nemesis.count_effect("thin_links"))


def _slow_chunks(nemesis: Nemesis, random: Random, victims: list[Host], seconds: float) -> None:
    cluster, network = nemesis.cluster, nemesis.cluster.network
    directions = [(host.node, victim.node) for host in cluster.hosts for victim in victims]
    cluster.note(f"chunks reach {' '.join(victim.name for victim in victims)} slowly")
    network.slow(directions, random.choice((200.0, 2_000.0, 2_000.0)), [Lane.CHUNKS])
    nemesis.repair_after(seconds, lambda: network.slow(directions, 0.0, [Lane.CHUNKS]))
    _write_large_value(nemesis, random)


def _write_large_value(nemesis: Nemesis, random: Random) -> None:
    """Give thin links something to carry. Clients may write no large value, or soon replace it."""
    cluster = nemesis.cluster
    leader = nemesis.cluster.running_leader()
    if leader is None:
        return
    namespace = NamespaceId(random.randbytes(16))
    put = Put(namespace, b"large", random.randbytes(6 * CHUNK_BYTES), is_chunked=True)

    def on_created(outcome: Outcome | None) -> None:
        if outcome is not None and outcome.created and not nemesis.is_stopped:
            cluster.write(leader, put)

    create = CreateNamespace(namespace, cluster.account, f"large {namespace.hex()}")
    cluster.write(leader, create, on_outcome=on_created)


def change_voters(nemesis: Nemesis, random: Random) -> None:
    """Let an operator choose few voters, then others, and at last those of the plan.

    Before the second change, the links of the non-voters often become thin.
    """
    cluster = nemesis.cluster

    def disturb() -> None:
        leader = cluster.leader()
        if leader is not None and not nemesis.is_stopped and random.random() < 0.8:
            voters = {voter.node for voter_ids in cluster.voters_of(leader) for voter in voter_ids}
            others = [host for host in cluster.hosts if host.node not in voters]
            _slow_chunks(nemesis, random, others, _LASTS_S)

    def change() -> None:
        able = [host for host in cluster.hosts if host.node not in cluster.network.lines]
        size = random.choice([size for size in (1, 3, 3, 3, 3, 5, 7) if size <= len(able)])
        named = tuple(host.node for host in random.sample(able, size))
        _set_voters(nemesis, named if random.random() < 0.4 else size)

    def change_back() -> None:
        plan = cluster.plan
        named = tuple(host.node for host in cluster.hosts[: plan.voters])
        _set_voters(nemesis, named if plan.are_named else plan.voters, is_last=True)

    _set_voters(nemesis, random.choice((1, 1, 1, 3)))
    nemesis.after(1.0, disturb)
    nemesis.after(1.5 + 2 * random.random(), change)
    nemesis.after(_LASTS_S, change_back)


def _set_voters(
    nemesis: Nemesis, voters: int | tuple[NodeId, ...], *, is_last: bool = False
) -> None:
    """Do what `kvp2p leader voters` does, if a node leads."""
    leader = nemesis.cluster.running_leader()
    if leader is None or leader.machine is None or nemesis.is_stopped:
        return

    def on_outcome(outcome: Outcome | None) -> None:
        if is_last and outcome is not None and outcome.ending is Ending.ACKED:
            nemesis.count_effect("change_voters")

    settings = structs.replace(leader.machine.shared.cluster_settings, voters=voters)
    row = Put(SYSTEM_NAMESPACE, SETTINGS_KEY, encode_settings(settings))
    nemesis.cluster.write(leader, row, on_outcome=on_outcome)
