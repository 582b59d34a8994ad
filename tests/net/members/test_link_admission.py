"""Links that the cluster has admitted once, but would not admit now."""

from tests.net.hosts import Node, running
from tests.net.members.admission import Security


async def test_link_that_is_not_admitted_any_more_is_closed() -> None:
    security = Security("a")
    a = Node("a", security=security)
    others = [Node(name, security=Security(name)) for name in "bc"]
    async with running(a, *others):
        for other in others:
            a.mesh.connect(other.id, other.url)
        await a.host.until_up(*(other.id for other in others))
        a.mesh.close_links_without_admission()
        assert len(a.mesh.links()) == 2
        security.refused.add(others[0].id)
        a.mesh.close_links_without_admission()
        await a.host.until_down(others[0].id)
        assert list(a.mesh.links()) == [others[1].id]
