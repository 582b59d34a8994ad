"""A large write of an edge does not come back over the uplink of its site."""

from random import Random

import pytest
from msgspec import structs

from kvp2p.core.data.operations import Put
from kvp2p.core.data.sites import Rights
from kvp2p.core.edges.echoes import EDGE_ECHO_BYTES_MAX, EDGE_ECHOES_MAX, SentPieces, large_pieces
from kvp2p.core.edges.link_flow import lane_of
from kvp2p.core.edges.messages import Echo, EdgeMessage, Graft, Prune, Push, encode
from kvp2p.core.errors import RemoteProtocolError
from tests.core.edges.outbox.tills import queue
from tests.core.edges.world import MENU, EdgeNode, Node, World, withhold

REPORT = Put(MENU, b"report", Random(0).randbytes(120_000), is_atomic=True)


class Uplink:
    """Counts what members send. Like a thin line, it does not deliver a large delta."""

    def __init__(self, world: World) -> None:
        self.carried_bytes = 0
        for member in world.members:
            member.filter = self._carry

    def _carry(self, _: Node, message: EdgeMessage) -> EdgeMessage | None:
        if (size := len(encode(message))) > 20_000:
            return None
        self.carried_bytes += size
        return message


def new_site(count: int, members: int = 1) -> tuple[World, list[EdgeNode]]:
    world = World(members)
    world.set_site("shop", Rights(queue=("menu",)))
    return world, world.add_site(count)


@pytest.mark.long
@pytest.mark.parametrize(
    ("count", "writer", "members"), [(1, 0, 1), (3, 0, 1), (3, 2, 1), (4, 3, 3)]
)
@pytest.mark.parametrize("is_queued", [True, False])
def test_site_gets_its_large_write_without_its_bytes(
    count: int, writer: int, members: int, is_queued: bool
) -> None:
    world, edges = new_site(count, members)
    uplink = Uplink(world)
    if is_queued:
        queue(edges[writer], REPORT)
    else:
        edges[writer].write(REPORT)
    world.run_until(lambda: all(edge.value(b"report") == REPORT.value for edge in edges), 3)
    world.put(b"price")
    world.run_until(lambda: all(edge.has_same_rows() for edge in edges), 1)
    assert uplink.carried_bytes < 5_000
    assert world.roots(edges) == ["e0"]


def test_echo_leaves_out_keys_metadata_and_many_small_values() -> None:
    world, (till,) = new_site(1)
    random = Random(1)
    world.member.filter = withhold
    till.write(
        *(
            Put(
                MENU,
                random.randbytes(50).hex().encode(),
                random.randbytes(300),
                metadata,
                is_atomic=True,
            )
            for metadata in (b'"%b"' % random.randbytes(50).hex().encode() for _ in range(200))
        )
    )
    world.run_until(lambda: till.got(Echo) and till.has_same_rows(), 1)
    assert len(encode(till.got(Echo)[0])) < 200 * 70


def test_root_withdraws_its_copy_when_a_neighbour_brings_the_delta() -> None:
    world, (root, till) = new_site(2)
    Uplink(world)
    world.member.received.clear()
    till.write(REPORT)
    world.run_until(lambda: root.value(b"report"))
    world.run(0.1)
    asked = [message for message in world.member.received if isinstance(message, Prune | Graft)]
    assert asked == [Prune(), Graft(root.machine.state.head)]


def test_echo_that_passes_an_earlier_delta_is_asked_for_again() -> None:
    world, (root, till) = new_site(2)
    queue(till, Put(MENU, b"opens the link", b"v", is_atomic=True))
    world.run(1)
    world.member.filter = withhold
    world.put(b"price")
    world.run(0.01)
    world.member.filter = lambda to, message: withhold(to, message) if to is root else message
    queue(till, REPORT)
    world.run_until(lambda: root.value(b"report") and root.value(b"price"), 1)
    assert len(till.got(Echo)) == 2


def test_other_site_gets_the_whole_delta() -> None:
    world, (till,) = new_site(1)
    other = world.add_edge("other", "elsewhere", ("menu",), is_writable=True)
    world.run(2)
    other.write(REPORT)
    world.run_until(lambda: other.value(b"report") and till.value(b"report"), 1)
    assert not till.got(Echo)


def test_large_write_of_another_client_is_no_echo() -> None:
    world, (till,) = new_site(1)
    queue(till, REPORT)
    world.run_until(lambda: till.value(b"report"))
    world.put(b"poster", Random(1).randbytes(30_000))
    world.run_until(lambda: till.value(b"poster"), 1)
    assert len(till.got(Echo)) == 1


@pytest.mark.long
def test_only_the_last_edges_that_have_sent_the_same_bytes_get_an_echo() -> None:
    world = World()
    tills = [
        world.add_edge(f"till{number}", f"shop{number}", ("menu",), is_writable=True)
        for number in range(EDGE_ECHOES_MAX + 2)
    ]
    world.run(3)
    for till in tills:
        till.write(structs.replace(REPORT, key=till.name.encode()))
        world.run(0.2)
    for till in tills:
        till.received.clear()
    world.write(REPORT)
    world.run_until(lambda: all(till.value(b"report") for till in tills), 1)
    assert [till for till in tills if till.got(Echo)] == tills[2:]


def test_echo_keeps_its_place_among_the_deltas() -> None:
    assert lane_of(Echo(b"", ())) is lane_of(Push(b""))


def test_edge_that_lacks_a_piece_gets_the_delta_when_the_member_has_forgotten_it() -> None:
    world, (till,) = new_site(1)
    till.write(REPORT)
    world.run_until(lambda: (REPORT,) in (sent.operations for sent in world.member.submitted))
    for link in till.machine.state.links.values():
        link.sent_pieces = SentPieces()
    world.run(1)
    assert till.got(Echo)
    assert till.value(b"report") is None
    world.run_until(lambda: till.value(b"report"), 40)
    assert not till.noticed("edge_link_rejected")


def test_changed_echo_and_echo_from_a_neighbour_close_the_link() -> None:
    world, (root, till) = new_site(2)
    world.member.filter = lambda _, message: (
        structs.replace(message, holes=()) if isinstance(message, Echo) else message
    )
    root.write(REPORT)
    world.run_until(lambda: root.noticed("edge_link_rejected"))
    root.send(root.link_to(till), Echo(b"", ()))
    world.run_until(lambda: till.noticed("edge_link_rejected"))


def test_edge_that_may_lack_a_revocation_passes_no_echo_upstream() -> None:
    world, (root, till) = new_site(2)
    Uplink(world)
    till.machine.tree.has_all_revocations = False
    till.write(REPORT)
    world.run_until(lambda: till.got(Echo))
    world.run(0.1)
    assert all(len(push.signed) < 1_000 for push in root.got(Push))


def test_edge_without_an_upstream_takes_an_echo() -> None:
    world, (root, till) = new_site(2)
    queue(till, Put(MENU, b"opens the link", b"v", is_atomic=True))
    world.run(1)
    till.write(REPORT)
    world.run_until(
        lambda: world.member.machine.sessions and world.member.submitted[-1].operations == (REPORT,)
    )
    root.stop()
    world.run_until(lambda: till.value(b"report"), 0.1)


def test_pieces_and_filled_echoes_have_a_limit() -> None:
    writes = [[structs.replace(REPORT, value=bytes([n]) * 120_000)] for n in range(20)]
    first, *_, last = large_pieces(writes)
    sent = SentPieces()
    sent.add(writes)
    assert EDGE_ECHO_BYTES_MAX < 20 * 120_000
    assert sent.fill(Echo(b"\0", ((0, first),))) is None
    assert sent.fill(Echo(b"\0ab", ((1, last),))) == b"a" + bytes([19]) * 120_000 + b"b"
    with pytest.raises(RemoteProtocolError, match="an echo has over"):
        sent.fill(Echo(b"\0", ((0, last),) * 3))
