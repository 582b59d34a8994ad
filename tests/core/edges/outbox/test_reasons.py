"""How a member learns why queued writes wait, or have failed."""

from kvp2p.core.data.operations import Put
from kvp2p.core.data.system_rows import StoredNamespace, encode_namespace
from kvp2p.core.edges.messages import OUTBOX_REASON_CHARS_MAX, EdgeReport, OutboxReason, PassReport
from kvp2p.core.ids import SYSTEM_NAMESPACE
from tests.core.edges.outbox.leader_of_till import doomed
from tests.core.edges.outbox.tills import drop, new_till, queue, restart
from tests.core.edges.world import ACCOUNT, MENU, World


def set_quota(world: World, keys: int) -> None:
    namespace = StoredNamespace(MENU, ACCOUNT, "menu", 0, quota_keys=keys)
    world.write(Put(SYSTEM_NAMESPACE, *encode_namespace(namespace)))


def full_world() -> World:
    world = World()
    world.write(Put(MENU, b"old", b""))
    set_quota(world, 1)
    return world


def reported(world: World) -> EdgeReport:
    return world.member.machine.contacts["till"].report


def test_obstacle_is_reported_soon_and_then_causes_no_further_reports() -> None:
    world = full_world()
    queue(new_till(world))
    world.run(3)
    obstacle = reported(world).obstacle
    assert obstacle is not None
    assert obstacle.code == "quota_exceeded"
    world.run(10)
    before = len(world.member.got(PassReport))
    world.run(60)
    assert len(world.member.got(PassReport)) == before + 2
    set_quota(world, 1_000)
    world.run(10)
    assert reported(world).obstacle is None


def test_report_has_the_last_failed_write_that_the_edge_still_keeps() -> None:
    world = World()
    till = new_till(world)

    def code() -> str | None:
        world.run(5)
        failure = reported(world).failure
        return None if failure is None else failure.code

    first = queue(till, doomed())
    last = queue(till, Put(MENU, b"k", b"", is_atomic=True, by_title="former title"))
    assert code() == "title_changed"
    restart(till)
    assert code() == "title_changed"
    drop(till, last)
    assert code() == "precondition_failed"
    drop(till, first)
    assert code() is None


def test_no_answer_of_a_member_makes_a_report_invalid() -> None:
    reason = OutboxReason.of("Bad code\n", "\x1b" + "x" * 999)
    assert reason == OutboxReason("adcode", "x" * (OUTBOX_REASON_CHARS_MAX - 1))
