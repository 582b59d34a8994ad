"""The rights of sites, write-only namespaces, and replaced edges."""

from random import Random

import pytest
from msgspec import structs

from kvp2p.core.data.edges import REVOKED_PREFIX
from kvp2p.core.data.operations import Condition, Delete, Ending, Put, encode_amount
from kvp2p.core.data.row import row_body, row_version
from kvp2p.core.data.sites import (
    WRITE_ONLY_PREFIX,
    Rights,
    decode_write_only,
    site_key,
    site_removal,
)
from kvp2p.core.data.system_rows import decode_token, hash_token, namespace_key, token_key
from kvp2p.core.edges.edge.shared_state import SLOW_RELAY_NS
from kvp2p.core.edges.messages import (
    Busy,
    EdgeMessage,
    Part,
    Push,
    Renewal,
    Slice,
    SliceRequest,
    encode,
    encode_body,
)
from kvp2p.core.edges.publisher.directory import Directory
from kvp2p.core.edges.signatures import Purpose, context
from kvp2p.core.ids import SYSTEM_NAMESPACE, EpochId, Stamp, make_version
from kvp2p.core.state.store_port import system_rows_under
from tests.core.edges.steps import pose_as, refusal, till_with
from tests.core.edges.world import CLUSTER, MENU, SECRETS, EdgeNode, Node, World
from tests.simulator.world.virtual_time import SECOND

TO_SECRETS = Put(SECRETS, b"mine", b"v")


def system_rows(edge: EdgeNode, prefix: bytes) -> dict[bytes, bytes]:
    with edge.store.read() as txn:
        return dict(system_rows_under(txn, prefix))


def test_site_writes_only_the_held_namespaces_that_it_may_write() -> None:
    world = World()
    world.put(b"k")
    edge = till_with(world, Rights(read=("menu",), write=("secrets",)))
    assert edge.outcome(edge.write(Put(MENU, b"k", b"mine"))).code == "member_required"
    assert edge.outcome(edge.write(TO_SECRETS)).visible
    assert (edge.value(b"k"), edge.value(b"mine", SECRETS)) == (b"v", b"v")


@pytest.mark.long
def test_right_to_write_reaches_each_edge_without_a_snapshot_and_ends_at_once() -> None:
    world = World()
    edges = world.add_site(4)
    put = Put(MENU, b"k", b"v")
    world.set_site("shop", Rights(write=("menu*",)))
    world.run(15)
    assert [edge.outcome(edge.write(put)).ending for edge in edges] == [Ending.ACKED] * 4
    world.set_site("shop", Rights(read=("menu*",)))
    world.member.submitted.clear()
    assert all(edge.outcome(edge.write(put)).ending is not Ending.ACKED for edge in edges)
    assert not world.member.submitted
    world.run(30)
    assert [edge.machine.state.counters.snapshots for edge in edges] == [1] * 4
    assert len(world.roots(edges)) == 1


def test_edges_of_a_changed_site_have_an_order_that_no_hash_seed_changes() -> None:
    world, directory = World(), Directory()
    names = [world.add_edge(f"e{number}", "shop").name for number in range(8)]
    with world.member.store.read() as txn:
        directory.update(txn)
    world.set_site("shop", Rights(("secrets",)))
    with world.member.store.read() as txn:
        changes = directory.update(txn)
    assert changes is not None
    assert changes.edges == names


def test_no_edge_gets_a_write_after_its_site_has_lost_the_namespace() -> None:
    world = World()
    world.put(b"k", namespace=SECRETS)
    edges = world.add_site(3)
    world.set_site("shop", Rights(("secrets",)))
    world.put(b"later")
    for _ in range(150):
        world.run(0.1)
        assert not any(edge.value(b"later") for edge in edges)
    assert [edge.value(b"k", SECRETS) for edge in edges] == [b"v"] * 3


def test_new_and_changed_sites_disturb_no_edge_of_another_site() -> None:
    world = World()
    edges = world.add_site(2)
    renewals = [len(edge.got(Renewal)) for edge in edges]
    for name, patterns in (("twin", ("menu*",)), ("other", ("secrets",))):
        world.set_site(name, Rights(read=patterns))
        world.set_site(name, Rights(write=patterns))
    world.run(15)
    assert [len(edge.got(Renewal)) for edge in edges] == renewals
    assert [key.rpartition(b"/")[2] for key in system_rows(edges[1], REVOKED_PREFIX)] == [b"twin"]


def test_new_edges_find_each_other_although_their_addresses_are_stored_late() -> None:
    world = World()
    world.member.has_leader = False
    edges = [world.add_edge(name, "shop") for name in ("e0", "e1")]
    world.run(30)
    assert world.roots(edges) == ["e0", "e1"]
    world.member.has_leader = True
    world.run_until(lambda: world.roots(edges) == ["e0"], 180)


def test_edge_without_neighbours_stops_asking_when_its_address_is_stored() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(300)
    assert len(edge.got(Renewal)) == 2


def test_edge_whose_site_is_missing_holds_nothing() -> None:
    world = World()
    world.put(b"k")
    edge = till_with(world, Rights(("menu",)))
    version = row_version(world.system_row(site_key("shop")) or b"")
    world.write(site_removal("shop", version))
    world.run(15)
    assert edge.value(b"k") is None


def test_write_only_namespace_gives_its_title_and_tokens_but_no_key() -> None:
    world = World()
    world.put(b"theirs", namespace=SECRETS)
    world.add_token("sales", namespaces=frozenset({SECRETS}))
    edge = till_with(world, Rights(read=("*",), write_only=("secrets",)))
    world.add_edge("office", namespaces=("secrets",))  # so the publisher reads these keys
    world.run(1)
    world.add_token("later", namespaces=frozenset({SECRETS}))
    request = edge.write(TO_SECRETS, Delete(SECRETS, b"old"), token=b"sales")
    world.run(0.1)  # the reply waits for no delta
    assert (edge.replies[request].ending, edge.replies[request].visible) == (Ending.ACKED, False)
    world.run(5)
    with edge.store.read() as txn:
        assert (list(txn.rows(SECRETS)), txn.row(SYSTEM_NAMESPACE, namespace_key(SECRETS))) == (
            [],
            None,
        )
    ((key, row),) = system_rows(edge, WRITE_ONLY_PREFIX).items()
    namespace = decode_write_only(key, row)
    assert namespace is not None
    assert (namespace.namespace, namespace.title) == (SECRETS, "secrets")
    for text in ("sales", "later"):
        ((key, row),) = system_rows(edge, token_key(hash_token(text))).items()
        assert decode_token(key, row_body(row)).namespaces == frozenset({SECRETS})
    assert not any(b"mine" in encode(message) for message in edge.received)


@pytest.mark.parametrize(
    "probe",
    [
        Put(SECRETS, b"theirs", b"", condition=Condition.ABSENT, is_atomic=True),
        Delete(SECRETS, b"theirs", Condition.PRESENT, is_atomic=True),
        Put(SECRETS, b"theirs", encode_amount(0), is_atomic=True, is_increment=True),
    ],
)
def test_write_cannot_probe_a_write_only_namespace(probe: Put | Delete) -> None:
    world = World()
    edge = till_with(world, Rights(write=("menu",), write_only=("secrets",)))
    world.member.submitted.clear()
    held = Put(MENU, b"k", b"v", condition=Condition.ABSENT, is_atomic=True)
    refusal = edge.outcome(edge.write(held, probe))
    assert (refusal.code, "write-only" in refusal.message) == ("member_required", True)
    assert not world.member.submitted
    assert edge.outcome(edge.write(held, Put(SECRETS, b"mine", b"v", is_atomic=True))).visible


def test_namespace_changes_between_write_only_and_held() -> None:
    world = World()
    world.put(b"k", namespace=SECRETS)
    edge = till_with(world, Rights(write_only=("secrets",)))
    assert edge.machine.unready_reason() == ""
    world.set_site("shop", Rights(write=("secrets",)))
    world.run_until(lambda: edge.value(b"k", SECRETS), 15)
    assert not system_rows(edge, WRITE_ONLY_PREFIX)
    world.set_site("shop", Rights(write_only=("secrets",)))
    world.run_until(lambda: edge.value(b"k", SECRETS) is None, 15)
    assert system_rows(edge, WRITE_ONLY_PREFIX)


def site_with_large_values(world: World) -> list[EdgeNode]:
    world.uplink_ms = 50
    edges = world.add_site(3)
    for number in range(4):
        world.put_large(b"%d" % number, Random(number).randbytes(600_000))
    world.run(300)  # the neighbours no longer keep parts, so the new edge needs a member
    assert all(map(has_all_values, edges))
    return edges


def has_all_values(edge: EdgeNode) -> bool:
    return not edge.machine.unready_reason() and edge.has_same_rows() and bool(edge.value(b"3"))


@pytest.mark.long
@pytest.mark.parametrize("replaced", [0, 2], ids=["root", "leaf"])
def test_neighbours_give_a_replaced_edge_the_large_values(replaced: int) -> None:
    world = World()
    old = site_with_large_values(world)[replaced]
    world.member.received.clear()
    new = world.replace_edge(old)
    world.run_until(lambda: has_all_values(new), 10)
    assert not world.member.got(SliceRequest)


@pytest.mark.long
@pytest.mark.parametrize("lie", ["silence", "refusal", "forgery", "absence"])
def test_useless_neighbours_delay_a_replaced_edge_only_once(lie: str) -> None:
    def change(_: Node, message: EdgeMessage) -> EdgeMessage | None:
        if not isinstance(message, Slice):
            return message
        # A false first slice does not show who has lied, if another link brings the rest.
        data = bytes(len(message.data)) if lie == "forgery" and not message.offset else b""
        return None if lie == "silence" else structs.replace(message, data=data)

    world = World()
    old, *neighbours = site_with_large_values(world)
    for neighbour in neighbours:
        neighbour.filter = change
        if lie == "absence":
            neighbour.stop()
    new = world.replace_edge(old)
    world.run_until(lambda: has_all_values(new), 30)


@pytest.mark.long
def test_relay_that_stalls_a_replaced_edge_does_so_only_once() -> None:
    world = World()
    root, other, old = site_with_large_values(world)
    other.stop()
    root.filter = lambda _, message: None if isinstance(message, Part | Slice) else message
    world.member.filter = lambda node, message: (
        None if node is not root and isinstance(message, Push) else message
    )
    new = world.replace_edge(old)
    world.run_until(lambda: new.upstream == root.name, 10)
    for _ in range(SLOW_RELAY_NS // SECOND + 40):
        root.send(root.link_to(new), Busy(60_000))
        world.run(1)
    assert has_all_values(new)


def test_edge_that_only_another_epoch_has_admitted_gets_no_link() -> None:
    world = World()
    root, other = world.add_site(2)
    own = other.machine.state.certificate
    assert own is not None
    foreign = structs.replace(own, position=make_version(9, Stamp(1), EpochId(b"else")))
    signed = world.key.sign(context(Purpose.CERTIFICATE, CLUSTER), encode_body(foreign))
    other.machine.state.use(structs.replace(other.machine.state.enrolment, certificate=signed))
    assert "different epochs" in refusal(pose_as(world, root, other))


def test_report_of_a_replaced_edge_does_not_count_for_the_new_one() -> None:
    world = World()
    edge = till_with(world, Rights(("menu",)))
    assert "till" in world.member.machine.contacts
    world.change_edge("till", public_key=bytes(32))
    world.run(15)
    assert "till" not in world.member.machine.contacts
    assert "replaced" in edge.machine.unready_reason()


@pytest.mark.parametrize(
    ("rights", "reason"),
    [
        (Rights(), "no pattern"),
        (Rights(tuple("abcdefghijklmnopq"), tuple("ABCDEFGHIJKLMNOP")), "33 patterns"),
        (Rights(("a",), queue=tuple("ABCDEFGHIJKLMNOP")), "33 patterns"),
        (Rights(write_only=("a\n",)), "unprintable"),
        (Rights(("a",), write_only=("a",)), "both held and write-only"),
    ],
)
def test_invalid_rights_say_why(rights: Rights, reason: str) -> None:
    assert reason in rights.why_invalid()


def test_rights_have_one_form() -> None:
    rights = Rights(("b", "a", "c", "a"), ("c", "c"), ("e", "d")).normalized()
    assert (rights, rights.why_invalid()) == (Rights(("a", "b"), ("c",), ("d", "e")), "")


def test_added_rights_keep_all_earlier_ones() -> None:
    before = Rights(read=("menu", "stock"), write=("notes",), write_only=("a",), queue=("sales",))
    added = Rights(read=("config",), write=("stock",), write_only=("b",), queue=("returns",))
    assert before.joined(added) == Rights(
        read=("config", "menu"),
        write=("notes", "stock"),
        write_only=("a", "b"),
        queue=("returns", "sales"),
    )
