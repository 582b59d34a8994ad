"""When an edge is catching up, and what its watchers then get."""

from random import Random

import pytest

from kvp2p.core.edges.messages import Announce, Delta, EdgeMessage, Push, Slice, decode_signed
from kvp2p.core.ids import LAST_POSITION, Version, moved_version
from kvp2p.core.state.catch_up import target_of
from kvp2p.store.reads.watch import StopReason, Watch
from tests.core.edges.world import MENU, SECRETS, EdgeNode, Node, World


def is_catching_up(edge: EdgeNode) -> bool:
    with edge.store.read() as txn:
        return txn.position < target_of(txn)


def break_after(sender: Node, pushes: int) -> None:
    """Let a node send only so many deltas more."""
    left = iter(range(pushes))

    def passes(_: Node, message: EdgeMessage) -> EdgeMessage | None:
        return None if isinstance(message, Push) and next(left, None) is None else message

    sender.filter = passes


def mend(sender: Node) -> None:
    sender.filter = lambda _, message: message


def keys_in(push: Push) -> list[bytes]:
    return [key for _, key, _, _ in decode_signed(push.signed, Delta).writes]


def undone_change(world: World) -> Version:
    """Write `bad`, 400 kB of other keys, and `good`."""
    world.put(b"app/mode", b"bad")
    for number in range(14):
        world.put(b"price %d" % number, Random(number).randbytes(30_000))
        world.run(0.1)
    return world.put(b"app/mode", b"good")


class Program:
    """A watcher that uses each state that is not marked. `used` has the values of `app/mode`."""

    def __init__(self, edge: EdgeNode, awaited_prefix: bytes = b"") -> None:
        self.edge = edge
        self.watch = Watch(MENU, b"", awaited_prefix=awaited_prefix)
        self.used: list[bytes | None] = []
        self._mode: bytes | None = None
        self._is_ready = False
        self.look()

    def look(self) -> list[bytes | None]:
        while True:
            with self.edge.store.read() as txn:
                groups = self.watch.read(txn, self.edge.world.now().wall_ms / 1_000)
            for (event,), _ in groups:
                self._mode = event.small_value if event.key == b"app/mode" else self._mode
                self._is_ready |= event.kind == "ready"
                if self._is_ready and not event.is_catching_up and self.used[-1:] != [self._mode]:
                    self.used.append(self._mode)
            if self.watch.progress is not StopReason.MORE:
                return self.used


def closed_shop(count: int = 1) -> tuple[World, list[EdgeNode]]:
    world = World()
    world.put(b"app/mode", b"old")
    return world, world.add_site(count)


@pytest.mark.long
@pytest.mark.parametrize("pushes", range(1, 5))
def test_edge_is_catching_up_across_a_break_and_a_restart(pushes: int) -> None:
    world, [edge] = closed_shop()
    program = Program(edge)
    edge.stop()
    undone_change(world)
    world.put(b"elsewhere", namespace=SECRETS)
    world.run(11)
    break_after(world.member, pushes)
    edge.start()
    world.run(5)
    edge.stop()
    edge.start()
    world.run(5)
    assert (edge.value(b"app/mode"), is_catching_up(edge)) == (b"bad", True)
    assert (program.look(), Program(edge).used) == ([b"old"], [])
    assert program.watch.waiting == "the node is catching up"
    mend(world.member)
    world.run_until(lambda: not is_catching_up(edge), 60)
    assert (program.look(), program.watch.waiting) == ([b"old", b"good"], "")


def test_watcher_skips_the_old_states_of_an_edge_that_has_already_caught_up() -> None:
    world, [edge] = closed_shop()
    program = Program(edge)
    edge.stop()
    undone_change(world)
    world.run(11)
    edge.start()
    world.run(5)
    assert program.look() == [b"old", b"good"]


@pytest.mark.long
def test_edge_that_is_offline_or_lacks_only_young_writes_is_not_catching_up() -> None:
    world, [edge] = closed_shop()
    world.run(60)
    break_after(world.member, 1)
    undone_change(world)
    world.run(60)
    edge.stop()
    edge.start()
    world.run(5)
    assert Program(edge).used == [b"bad"]


@pytest.mark.long
@pytest.mark.parametrize("pushes", [2, 9, 16])
def test_edge_learns_its_target_from_a_neighbour_that_has_restarted_offline(pushes: int) -> None:
    world, [root, late] = closed_shop(2)
    program = Program(late)
    late.stop()
    undone_change(world)
    world.run(11)
    world.cut([root, late], world.members)
    root.stop(is_silent=True)
    root.start()
    break_after(root, pushes)
    late.start()
    world.run(10)
    assert (late.value(b"app/mode"), program.look()) == (b"bad", [b"old"])
    mend(root)
    late.stop()
    late.start()
    world.run(10)
    assert program.look() == [b"old", b"good"]


@pytest.mark.long
def test_edge_behind_a_relay_that_is_catching_up_has_the_same_target() -> None:
    world, edges = closed_shop(2)
    program = Program(edges[1])
    break_after(world.member, 0)
    undone_change(world)
    world.run(11)
    start = edges[0].machine.state.head

    def only_the_first_delta(edge: Node, sent: EdgeMessage) -> EdgeMessage | None:
        is_later = isinstance(sent, Push) and decode_signed(sent.signed, Delta).after > start
        return None if is_later or edge is not edges[0] else sent

    world.member.filter = only_the_first_delta
    world.cut(edges[1:], world.members)
    edges[0].stop()
    edges[0].start()
    world.run_until(lambda: edges[1].value(b"app/mode") == b"bad", 60)
    assert edges[1].upstream == "e0"
    assert (edges[1].value(b"app/mode"), program.look()) == (b"bad", [b"old"])


def test_announced_position_is_no_target() -> None:
    world, [root, late] = closed_shop(2)
    late.stop()
    lie = moved_version(undone_change(world), 1 << 40)
    assert lie < LAST_POSITION
    world.run(11)
    root.filter = lambda _, sent: Announce(lie, "e0", 0) if isinstance(sent, Announce) else sent
    late.start()
    world.run(10)
    assert Program(late).used == [b"good"]


def test_edge_of_a_member_that_is_catching_up_is_catching_up_too() -> None:
    world, [edge] = closed_shop()
    edge.stop()
    position = world.put(b"app/mode", b"bad")
    with world.store.write() as txn:
        txn.set_catch_up_target(moved_version(position, 1))
    world.run(11)
    edge.start()
    world.run(5)
    assert (edge.value(b"app/mode"), is_catching_up(edge)) == (b"bad", True)


@pytest.mark.long
def test_line_that_is_always_behind_still_brings_new_states() -> None:
    world, [edge] = closed_shop()
    program = Program(edge)
    for number in range(40):
        edge.stop()
        for part in range(4):  # it gets three of these in each round
            world.put(b"price %d %d" % (number, part), bytes(30_000))
        world.put(b"app/mode", b"%02d" % number)
        world.run(11)
        break_after(world.member, 1)
        edge.start()
        world.run(1)
        program.look()
        assert is_catching_up(edge)
    assert len(program.used) > 4
    assert program.used[1:] == sorted(program.used[1:], key=lambda mode: mode or b"")


def test_watcher_is_catching_up_behind_a_large_value_that_is_late() -> None:
    world, [edge] = closed_shop()
    program, narrow = Program(edge), Program(edge, b"app/")
    world.member.filter = lambda _, sent: sent if isinstance(sent, Push) else None
    world.put_large(b"poster", Random(0).randbytes(400_000))
    world.put(b"app/mode", b"bad")
    world.run(11)
    assert (program.look(), narrow.look()) == ([b"old"], [b"old", b"bad"])
    assert program.watch.waiting == "the value of 'poster' is still arriving"
    assert (Program(edge).used, Program(edge, b"app/").used) == ([], [b"bad"])
    world.put(b"app/mode", b"good")
    world.run(1)
    program.look()
    mend(world.member)
    world.run_until(lambda: edge.value(b"poster"), 60)
    assert program.look() == [b"old", b"good"]


def test_young_large_value_after_the_target_does_not_delay_its_state() -> None:
    world, [edge] = closed_shop()
    program = Program(edge)
    edge.stop()
    undone_change(world)
    world.put(b"elsewhere", namespace=SECRETS)  # the log of the edge lacks the target
    world.run(11)
    edge.start()
    world.run(5)
    world.member.filter = lambda _, sent: sent if isinstance(sent, Push) else None
    world.put_large(b"poster", Random(0).randbytes(400_000))
    world.run(1)
    assert program.look() == [b"old", b"good"]


@pytest.mark.parametrize("arrived", [0, 1])
def test_watcher_skips_the_states_that_pass_while_values_of_the_night_arrive(arrived: int) -> None:
    world, [edge] = closed_shop()
    program = Program(edge)
    edge.stop()
    for number in range(2):
        world.put_large(b"poster %d" % number, Random(number).randbytes(400_000))
    world.run(11)

    def without_further_posters(_: Node, sent: EdgeMessage) -> EdgeMessage | None:
        program.look()
        has_enough = sum(bool(edge.value(b"poster %d" % number)) for number in range(2)) >= arrived
        return None if isinstance(sent, Slice) and has_enough else sent

    world.member.filter = without_further_posters
    edge.start()
    world.run(20)
    for mode in (b"bad", b"good"):
        world.put(b"app/mode", mode)
        world.run(3)
        assert (edge.value(b"app/mode"), program.look()) == (mode, [b"old"])
    mend(world.member)
    world.run_until(lambda: edge.value(b"poster 0") and edge.value(b"poster 1"), 120)
    assert program.look() == [b"old", b"good"]


@pytest.mark.long
def test_watcher_skips_its_target_if_the_edge_has_reached_a_later_one() -> None:
    world, [edge] = closed_shop()
    program = Program(edge)
    edge.stop()
    undone_change(world)
    world.put(b"app/mode", b"bad")
    world.run(11)
    break_after(world.member, 1)
    edge.start()
    world.run(3)
    assert (program.look(), is_catching_up(edge)) == ([b"old"], True)
    edge.stop()
    world.put(b"app/mode", b"good")
    world.run(600)
    mend(world.member)
    edge.start()
    world.run(10)
    assert program.look() == [b"old", b"good"]


def test_snapshot_from_a_member_that_is_catching_up_is_no_state_to_use() -> None:
    world = World()
    position = world.put(b"app/mode", b"bad")
    with world.store.write() as txn:
        txn.set_catch_up_target(moved_version(position, 1 << 40))
    [edge] = world.add_site(1)
    assert (edge.value(b"app/mode"), Program(edge).used) == (b"bad", [])


@pytest.mark.long
@pytest.mark.parametrize("arrived", [1, 2, 8])
def test_edge_skips_old_states_after_a_stall_that_its_link_has_survived(arrived: int) -> None:
    world, [edge] = closed_shop()
    program = Program(edge)
    world.opening_ms[world.member.url] = 60_000  # the stall also holds back a second link
    buffered: list[Push] = []
    world.member.filter = lambda _, sent: buffered.append(sent) if isinstance(sent, Push) else sent
    world.run(3)
    undone_change(world)
    world.run(11)
    first_write = next(at for at, sent in enumerate(buffered) if b"app/mode" in keys_in(sent))
    for message in buffered[: first_write + arrived]:
        edge.deliver(edge.link_to(world.member), message)
    world.run(0.1)
    assert program.look() == [b"old"]
    mend(world.member)
    world.run_until(lambda: edge.value(b"app/mode") == b"good")
    assert program.look() == [b"old", b"good"]


def test_catch_up_ends_with_a_delta_that_has_no_write() -> None:
    world, [edge] = closed_shop()
    edge.stop()
    position = world.put(b"app/mode", b"good")
    with world.store.write() as txn:
        txn.set_catch_up_target(moved_version(position, 1))
    world.run(11)
    edge.start()
    world.run(5)
    assert is_catching_up(edge)
    world.put(b"elsewhere", namespace=SECRETS)
    world.run_until(lambda: not is_catching_up(edge), 5)
