"""An edge that is more than one release behind its members."""

import pytest

from kvp2p.core.edges.publisher import reports
from kvp2p.version import EDGE_PROTOCOLS, VersionRange
from tests.core.edges.outbox.tills import drain, new_till, queue, restart, state
from tests.core.edges.world import World
from tests.simulator.world.virtual_time import SECOND

FAR_AHEAD = VersionRange(EDGE_PROTOCOLS.newest + 2, EDGE_PROTOCOLS.newest + 3)


def refused(world: World, later_s: int = 0) -> dict[str, str]:
    """Return what the member tells an operator about the edges that it has refused."""
    recent = world.member.machine.mismatches.recent(world.now().mono_ns + later_s * SECOND)
    return {name: reason.message for name, reason in recent}


def test_late_edge_keeps_its_rows_and_its_outbox_and_delivers_after_its_upgrade() -> None:
    world = World()
    world.put(b"price")
    till = new_till(world)
    price = till.value(b"price")
    world.member.machine.protocols = FAR_AHEAD
    restart(till)
    writes = [queue(till), queue(till)]
    world.run(300)
    assert price
    assert till.value(b"price") == price
    assert not till.machine.state.enrolment.refusal
    assert [state(till, write) for write in writes] == ["waiting"] * 2
    assert refused(world)["till"].endswith("upgrade kvp2p on till")
    assert refused(world)["till"] in till.machine.link_problem()

    till.machine.links.protocols = FAR_AHEAD
    world.run(10)
    assert (drain(till), refused(world)) == (b"2", {})


def test_member_names_only_the_last_late_edges_and_only_while_they_dial(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reports, "LATE_EDGES_MAX", 1)
    world = World()
    world.member.machine.protocols = FAR_AHEAD
    for name in ("first", "second"):
        world.add_edge(name)
    world.run(3)
    assert (len(refused(world)), refused(world, later_s=120)) == (1, {})
