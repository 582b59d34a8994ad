"""Edges as caches: the fetches of values, and the namespaces that an edge only caches."""

from random import Random

import pytest
from msgspec import structs

from kvp2p.core.data.bucket_row import BucketRow, bucket_put
from kvp2p.core.data.operations import CreateNamespace, Put, RenameNamespace
from kvp2p.core.data.row import (
    ROW_HEAD_BYTES,
    ValueObject,
    chunk_id,
    decode_chunk_list,
    encode_object,
    make_object_id,
    row_version,
)
from kvp2p.core.data.system_rows import decode_namespace, namespace_key, namespace_put
from kvp2p.core.edges import events
from kvp2p.core.edges.edge import cached_namespaces
from kvp2p.core.edges.messages import EdgeMessage, Push, Slice, SliceRequest
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import CHUNK_BYTES, CHUNK_PART_BYTES
from kvp2p.net.edges.links import EDGE_PUSH_BYTES_MAX
from kvp2p.store.reads.key_history import has_chunks, versions_of
from tests.core.edges.steps import LARGE, change_slice, trim_log
from tests.core.edges.world import (
    ACCOUNT,
    MENU,
    SECRETS,
    START_MS,
    EdgeNode,
    Filter,
    MemberNode,
    Node,
    World,
    large_put,
)

pytestmark = pytest.mark.long


def bucket_world() -> World:
    world = World()
    world.write(bucket_put(BucketRow("file:///bucket"), None))
    for key in map(namespace_key, (MENU, SECRETS)):
        row = world.system_row(key) or b""
        stored = structs.replace(
            decode_namespace(key, row[ROW_HEAD_BYTES:]), bucket_threshold=1_024
        )
        world.write(namespace_put(stored, row_version(row)))
    return world


def put_object(world: World, key: bytes, value: bytes, namespace: NamespaceId = MENU) -> None:
    put, contents = large_put(key, value)
    world.member.cache.update({chunk_id(content): content for content in contents})
    with world.store.read() as txn:
        body = encode_object(
            ValueObject(
                chunks=decode_chunk_list(put.value),
                epoch=txn.epoch.id,
                id=make_object_id(START_MS, bytes(10)),
                key=bytes(32),
            )
        )
    world.write(Put(namespace, key, body, is_object=True))
    world.run(0.1)


def read(edge: EdgeNode, key: bytes, value: bytes, seconds: float) -> None:
    fetch = edge.fetch(key)
    edge.world.run_until(lambda: fetch.content == value, seconds)


def failure_of(edge: EdgeNode, key: bytes, seconds: float) -> str:
    fetch = edge.fetch(key)
    edge.world.run_until(lambda: fetch.failure, seconds)
    return fetch.failure


def no_slices(_: Node, message: EdgeMessage) -> EdgeMessage | None:
    return None if isinstance(message, Slice) else message


def cut_slices(_: Node, message: EdgeMessage) -> EdgeMessage:
    return structs.replace(message, data=b"x") if isinstance(message, Slice) else message


def restart(edge: EdgeNode, *cached: str) -> None:
    edge.stop()
    edge.cached = cached
    edge.start()


def stores_chunks(edge: EdgeNode, key: bytes) -> bool:
    with edge.store.read() as txn:
        return has_chunks(txn, txn.row(MENU, key) or b"")


def converting(edge: EdgeNode) -> tuple[NamespaceId, ...]:
    return edge.machine.state.store.progress.caching.converting


# --- fetches


def test_value_crosses_the_uplink_once_if_all_edges_of_a_site_miss_it() -> None:
    world = bucket_world()
    edges = world.add_site(4)
    put_object(world, b"k", LARGE)
    fetches = [edge.fetch(b"k") for edge in edges]
    world.run_until(lambda: all(fetch.content == LARGE for fetch in fetches), 1)
    requests = world.member.got(SliceRequest)
    assert (len(requests), sum(request.is_first for request in requests)) == (10, 1)


def test_large_value_needs_few_round_trips_and_lets_a_small_one_pass() -> None:
    world, value = bucket_world(), Random(2).randbytes(20 * CHUNK_BYTES)
    edge = world.add_edge("till")
    put_object(world, b"large", value)
    put_object(world, b"small", b"s" * 2_000)
    world.run(1)
    large = edge.fetch(b"large")
    world.run(0.1)
    unanswered = len(world.member.got(SliceRequest)) - len(edge.got(Slice))
    assert 4 < unanswered < EDGE_PUSH_BYTES_MAX // CHUNK_PART_BYTES
    read(edge, b"small", b"s" * 2_000, 0.1)
    assert large.content != value
    world.run_until(lambda: large.content == value, 0.3)  # one slice at a time would take 3.2 s


def test_slow_link_gets_one_slice_at_a_time() -> None:
    world = bucket_world()
    edge = world.add_edge("till")
    put_object(world, b"k", LARGE)
    world.run(1)
    world.uplink_ms = 1_600
    fetch = edge.fetch(b"k")
    world.run(12)
    assert len(world.member.got(SliceRequest)) == 6
    world.run_until(lambda: fetch.content == LARGE, 20)


@pytest.mark.parametrize("lie", [change_slice, cut_slices])
def test_liar_loses_its_link_and_the_same_fetch_asks_a_member(lie: Filter) -> None:
    world = bucket_world()
    liar, victim = world.add_site(2)
    put_object(world, b"k", LARGE)
    liar.filter = lie
    read(victim, b"k", LARGE, 1)
    assert victim.noticed("edge_link_rejected")[0].fields["peer"] == "e0"


def test_silent_neighbours_cost_half_of_the_readers_time_and_then_none() -> None:
    world = bucket_world()
    *others, victim = world.add_site(5)
    put_object(world, b"k", LARGE)
    for other in others:
        other.filter = no_slices
    read(victim, b"k", LARGE, 5.5)
    read(victim, b"k", LARGE, 2.5)
    for other in others:
        other.filter = lambda _, message: message
    world.run(21)
    asked = len(world.member.got(SliceRequest))
    read(victim, b"k", LARGE, 1)
    assert len(world.member.got(SliceRequest)) == asked


def test_neighbour_serves_what_it_has_while_the_member_is_down() -> None:
    world = bucket_world()
    root, other = world.add_site(2)
    put_object(world, b"k", LARGE)
    put_object(world, b"unread", b"u" * 2_000)
    read(other, b"k", LARGE, 1)
    root.cache.clear()
    del world.nodes[world.member.url]
    world.member.stop()
    world.run(0.1)
    read(root, b"k", LARGE, 0.1)
    assert failure_of(root, b"unread", 1) == "no neighbour has it, and no member is reached"
    assert len(other.fetches) == 1


def test_relay_fetches_nothing_for_its_own_upstream() -> None:
    world = bucket_world()
    root, other = world.add_site(2)
    put_object(world, b"k", b"v" * 2_000)
    root.send(root.link_to(other), SliceRequest((MENU, b"k"), chunk_id(b"v" * 2_000), 0, 7))
    world.run(0.1)
    assert [answer.refusal for answer in root.got(Slice)] == ["its cache does not have the value"]


def test_failure_of_a_member_reaches_the_reader_with_its_reason() -> None:
    world = bucket_world()
    _, other = world.add_site(2)
    put_object(world, b"k", LARGE)
    world.member.cache.clear()
    assert (
        failure_of(other, b"k", 1) == "a member cannot serve it: its cache does not have the value"
    )


def test_source_that_lacks_the_row_so_far_is_asked_again() -> None:
    world = bucket_world()
    root, other = world.add_site(2)
    root.disk_ns *= 1_000
    put_object(world, b"k", LARGE)
    assert root.value(b"k") is None
    read(other, b"k", LARGE, 2)
    assert len(root.got(Slice)) == len(world.member.got(SliceRequest)) == 10


def test_fetch_that_was_given_up_asks_no_more() -> None:
    world = bucket_world()
    edge = world.add_edge("till")
    put_object(world, b"k", LARGE)
    world.run(1)
    fetch = edge.fetch(b"k")
    world.run(0.01)
    edge.handle(events.EndFetch(fetch.number))
    world.run(1)
    assert (len(edge.got(Slice)), fetch.content) == (3, b"")


@pytest.mark.parametrize("has_history", [True, False])
def test_replaced_value_is_served_or_fails_only_after_the_newer_row(has_history: bool) -> None:
    world = bucket_world()
    world.store.history_bytes_max *= has_history
    edge = world.add_edge("till")
    put_object(world, b"k", LARGE)
    world.run(1)
    world.member.filter = lambda _, message: None if isinstance(message, Push) else message
    world.put(b"k", b"newer")
    fetch = edge.fetch(b"k")
    world.run(1)
    assert (fetch.content, fetch.failure) == (LARGE * has_history, "")
    world.member.filter = lambda _, message: message
    world.run_until(lambda: edge.value(b"k") == b"newer")
    world.run(0.1)  # the edge asks once more
    assert ("does not have this version" in fetch.failure) != has_history


def test_edge_that_has_missed_a_rename_and_its_reversal_asks_the_member_again() -> None:
    world = bucket_world()
    edge = world.add_edge("till")
    put_object(world, b"k", LARGE)
    world.run(1)
    world.member.filter = lambda _, message: message if isinstance(message, Slice) else None
    world.write(RenameNamespace(MENU, "other"))
    fetch = edge.fetch(b"k")
    world.run(0.5)
    assert "does not have this version" in edge.got(Slice)[0].refusal
    world.write(RenameNamespace(MENU, "menu"))
    trim_log(world)  # so the edge catches up by a snapshot
    world.run(0.5)
    world.member.filter = lambda _, message: message
    world.put(b"other")
    world.run_until(lambda: bool(fetch.failure) or fetch.content == LARGE)
    assert fetch.failure == ""


def test_member_that_is_behind_the_reversal_of_a_rename_does_not_fail_a_read() -> None:
    world = bucket_world()
    edge = world.add_edge("till")
    put_object(world, b"k", LARGE)
    world.write(RenameNamespace(MENU, "other"))
    renamed = world.store.copy()
    world.write(RenameNamespace(MENU, "menu"))
    world.run(5)
    world.member.stop()
    behind = MemberNode(world, world.member.name)
    world.members, behind.store, behind.cache = [behind], renamed, world.member.cache
    behind.machine.directory.forget()
    behind.handle(events.MemberClock(START_MS, behind_since_ms=1))
    world.run(3)
    fetch = edge.fetch(b"k")
    world.run(1)
    assert behind.got(SliceRequest)
    behind.store = world.store
    behind.handle(events.MemberClock(START_MS))
    world.run_until(lambda: bool(fetch.failure) or fetch.content == LARGE)
    assert fetch.failure == ""


def test_refusal_is_forgotten_when_its_namespace_returns_to_the_stream() -> None:
    world = bucket_world()
    edge, neighbour = world.add_site(2)
    put_object(world, b"k", LARGE)
    world.run(1)
    neighbour.filter = lambda _, message: None if isinstance(message, Slice) else message
    world.write(RenameNamespace(MENU, "other"))
    fetch = edge.fetch(b"k")
    world.run(0.5)
    assert "does not have this version" in edge.got(Slice)[0].refusal
    world.write(RenameNamespace(MENU, "menu"))
    world.run(5)
    assert (fetch.failure, fetch.content) == ("", LARGE)


def test_object_is_served_only_for_a_row_of_the_stream_that_lists_the_chunk() -> None:
    world, secret = bucket_world(), b"s" * 2_000
    edge = world.add_edge("till")
    put_object(world, b"k", secret, SECRETS)
    put_object(world, b"k", LARGE)
    world.run(1)
    with world.store.read() as txn:
        version = row_version(txn.row(SECRETS, b"k") or b"")
    for namespace in (SECRETS, MENU):
        for named in (None, version):
            request = SliceRequest((namespace, b"k"), chunk_id(secret), 0, 1, named)
            edge.send(edge.link_to(world.member), request)
    world.run(1)
    assert [(answer.data, bool(answer.refusal)) for answer in edge.got(Slice)] == [(b"", True)] * 4


# --- namespaces that are only cached


def test_cached_namespace_shows_its_rows_without_chunks_and_needs_no_repair() -> None:
    world = World()
    old = world.put_large(b"old", LARGE[::-1])
    edge = world.add_edge("till")
    restart(edge, "m*")
    world.member.filter = no_slices
    world.run(1)
    new = world.put_large(b"new", LARGE)
    edge.handle(events.Resync())
    world.run(4)
    assert (edge.value(b"old"), edge.value(b"new")) == (old, new)
    assert (edge.lag_ms(), edge.machine.unready_reason()) == (0, "")
    assert edge.noticed("repaired")
    world.member.filter = lambda _, message: message
    world.put(b"new")
    read(edge, b"old", LARGE[::-1], 1)
    with edge.store.read() as txn:
        assert [version.has_value for version in versions_of(txn, (MENU, b"new"), 0)] == [
            True,
            True,
        ]
    assert not stores_chunks(edge, b"old")


def test_edge_that_stores_all_chunks_pulls_them_through_a_relay_that_caches() -> None:
    world = World()
    root = world.add_edge("e0", "shop")
    restart(root, "menu")
    world.run(1)
    other = world.add_edge("e1", "shop")
    world.run(15)
    listed = world.put_large(b"k", LARGE)
    world.run_until(lambda: other.value(b"k") == listed, 1)
    assert root.fetches
    assert not stores_chunks(root, b"k")


def test_changed_setting_drops_chunks_offline_and_pulls_them_again_without_lag(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cached_namespaces, "CHUNKS_SWEPT_MAX", 2)
    world, other = World(), NamespaceId(b"o" * 16)
    world.write(CreateNamespace(other, ACCOUNT, "menu of the day"))
    edge, keys = world.add_edge("till"), [b"a", b"b", b"c"]
    for key in (*keys, b"shared"):
        world.put_large(key, key * 100)
    world.put_large(b"shared", b"shared" * 100, other)
    world.put(b"small")
    world.run(2)
    world.member.filter = no_slices
    pending = world.put_large(b"pending", b"p")
    world.run(1)
    world.cut([edge], world.members)
    restart(edge, "menu")
    world.run(1)
    assert [stores_chunks(edge, key) for key in (*keys, b"shared")] == [False] * 3 + [True]
    assert (edge.value(b"pending"), converting(edge)) == (pending, ())
    world.cuts.clear()
    restart(edge)
    world.run(4)
    assert (edge.value(b"pending"), edge.lag_ms(), converting(edge)) == (pending, 0, (MENU,))
    world.member.filter = lambda _, message: message
    world.run_until(lambda: not converting(edge), 15)
    assert all(stores_chunks(edge, key) for key in (*keys, b"pending"))


def test_renamed_namespace_follows_the_patterns() -> None:
    world = World()
    edge = world.add_edge("till")
    restart(edge, "menu-*")
    world.put_large(b"k", b"large")
    world.run(1)
    for title in ("menu-1", "menu", "menu-2"):
        world.write(RenameNamespace(MENU, title))
        world.run(1)
        assert stores_chunks(edge, b"k") == (title == "menu")
    asked = len(world.member.got(SliceRequest))
    world.write(RenameNamespace(MENU, "lost"))
    world.run(3)
    assert (edge.value(b"k"), len(world.member.got(SliceRequest))) == (None, asked)


def test_conversion_pauses_and_goes_on_when_the_disk_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World()
    edge = world.add_edge("till")
    restart(edge, "menu-*")
    world.put_large(b"k", b"large")
    world.run(1)
    edge.is_full, edge.disk_ns = True, 100 * edge.disk_ns
    world.write(RenameNamespace(MENU, "menu-1"))
    world.run(0.01)
    world.put(b"does not fit")
    monkeypatch.setattr(cached_namespaces, "CHUNKS_SWEPT_MAX", 1)
    world.run(1)
    assert converting(edge) == (MENU,)
    world.run_until(lambda: not converting(edge))
    assert not stores_chunks(edge, b"k")


def test_conversion_passes_over_a_damaged_row() -> None:
    world = World()
    world.put_large(b"a", b"damaged")
    world.put_large(b"b", b"intact")
    edge = world.add_edge("till")
    world.run(1)
    with edge.store.write() as txn:
        txn.put_row(MENU, b"a", (txn.row(MENU, b"a") or b"")[:-1] + b"x")
    restart(edge, "menu")
    world.run(0.1)
    assert not stores_chunks(edge, b"b")
