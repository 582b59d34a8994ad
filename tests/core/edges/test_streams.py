"""Which rows a stream has, and where its deltas and parts end."""

from base64 import b64encode
from random import Random

import pytest

from kvp2p.core.data.edges import SIGNING_KEY, matches
from kvp2p.core.data.operations import CreateNamespace, Delete, Put
from kvp2p.core.data.row import ROW_HEAD_BYTES, chunk_id, row_version
from kvp2p.core.data.sites import Rights
from kvp2p.core.data.system_rows import StoredNamespace, decode_token, namespace_key
from kvp2p.core.edges import events
from kvp2p.core.edges.connection import dialler_context
from kvp2p.core.edges.events import Transmit
from kvp2p.core.edges.messages import (
    Challenge,
    Delta,
    EdgeProof,
    Goodbye,
    Graft,
    Part,
    PartRequest,
    PassReport,
    Push,
    SliceRequest,
    decode_message,
    decode_signed,
    encode,
)
from kvp2p.core.edges.publisher.streams import holding_of
from kvp2p.core.edges.signatures import PrivateKey
from kvp2p.core.edges.slices import refusal_of, serve_slice
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import SYSTEM_NAMESPACE, AccountId, NamespaceId, Stamp, Version, moved_version
from kvp2p.core.limits import EDGE_MESSAGE_BYTES_MAX, STAMP_MAX
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state.apply import current_ms_of
from kvp2p.core.state.batches import ApplyBatch, PurgeLimits
from kvp2p.core.state.judge import WriteGroup, judge
from kvp2p.version import EDGE_PROTOCOLS
from tests.core.edges.steps import fill, trim_log
from tests.core.edges.world import (
    ACCOUNT,
    CLUSTER,
    MENU,
    SECRETS,
    START_MS,
    EdgeNode,
    MemberNode,
    World,
)
from tests.core.lost_rows import lose_row

OTHER_ACCOUNT = AccountId(b"o" * 16)


def system_keys(edge: EdgeNode) -> set[bytes]:
    with edge.store.read() as txn:
        return {key for key, _ in txn.rows(SYSTEM_NAMESPACE)}


def purge(world: World, expired_by_s: int = 0) -> None:
    with world.store.read() as txn:
        limits = PurgeLimits(Stamp(STAMP_MAX), expired_by_s, 100)
        judged = judge(txn, WriteGroup(1, txn.tail, (), world.now().wall_ms, purge=limits))
    world.apply(ApplyBatch(judged.entries, may_use_reserve=False))


@pytest.mark.parametrize(
    ("pattern", "title", "account", "expected"),
    [
        ("menu-*", "menu-paris", ACCOUNT, True),
        ("menu-*", "Menu-paris", ACCOUNT, False),
        ("menu-*", "menu-paris", OTHER_ACCOUNT, False),
        (MENU.hex(), "any", OTHER_ACCOUNT, True),
        ("a?[bc]", "a?[bc]", ACCOUNT, True),
        ("a?[bc]", "axb", ACCOUNT, False),
    ],
)
def test_pattern_matches_an_id_or_a_title_of_the_first_account(
    pattern: str, title: str, account: AccountId, *, expected: bool
) -> None:
    assert matches([pattern], StoredNamespace(MENU, account, title, 0), ACCOUNT) == expected


@pytest.mark.parametrize("way", ["snapshot", "push", "graft"])
def test_edge_gets_only_the_tokens_that_concern_its_namespaces(way: str) -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(0 if way == "snapshot" else 1)
    if way == "graft":
        edge.stop()
        world.run(1)
    world.write(Put(SYSTEM_NAMESPACE, b"token/invalid", b"{"))
    both, revoked = world.add_token("both", MENU, SECRETS), world.add_token("revoked")
    foreign = [world.add_token("a", SECRETS), world.add_token("b", account=OTHER_ACCOUNT)]
    foreign += [world.add_token("c", MENU, account=OTHER_ACCOUNT), world.add_token("d", SECRETS)]
    world.run(0.1 if way == "push" else 0)
    world.write(Delete(SYSTEM_NAMESPACE, revoked), Delete(SYSTEM_NAMESPACE, foreign[0]))
    if way == "graft":
        edge.start()
    world.run(1)
    assert system_keys(edge) == {namespace_key(MENU), both, world.add_token("writer")}
    sent = b"".join(map(encode, edge.received))
    hidden = (*foreign, SECRETS.hex().encode(), b64encode(SECRETS), SIGNING_KEY)
    assert not any(secret in sent for secret in hidden)
    with edge.store.read() as txn:
        row = txn.row(SYSTEM_NAMESPACE, both) or b""
    assert decode_token(both, row[ROW_HEAD_BYTES:]).namespaces == frozenset({MENU})


@pytest.mark.parametrize(("pattern", "has_token"), [("later", True), ("0" * 32, False)])
def test_edge_with_a_title_has_the_tokens_of_the_first_account_before_the_title_exists(
    pattern: str, *, has_token: bool
) -> None:
    world = World()
    token = world.add_token("monitoring")
    world.add_token("limited", MENU)
    edge = world.add_edge("till", namespaces=(pattern,))
    world.run(1)
    assert system_keys(edge) == ({token, world.add_token("writer")} if has_token else set())


def test_token_from_signing_in_reaches_only_its_edges_and_goes_with_a_purge() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    own = world.add_token("pod", MENU, row_life_s=1, subject="pod")
    foreign = world.add_token("job", SECRETS, row_life_s=1, subject="job")
    later = world.add_token("later", MENU, row_life_s=1_000, subject="pod")
    world.run(3)
    assert {own, later} <= system_keys(edge)
    purge(world, world.now().wall_ms // 1_000)
    world.run(1)
    assert {own, foreign, later} & system_keys(edge) == {later}
    assert not any(foreign in encode(message) for message in edge.received)
    assert list(world.member.machine.streams.holdings._expiring) == [later]


def test_token_that_was_revoked_since_is_never_sent() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    edge.stop()
    key = world.add_token("short-lived")
    world.write(Delete(SYSTEM_NAMESPACE, key))
    edge.start()
    world.run(1)
    assert not any(key in encode(message) for message in edge.received)
    assert edge.machine.state.counters.snapshots == 0


def test_delta_never_ends_inside_an_atomic_write() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    edge.stop()
    world.run(1)
    for name in b"abc":
        puts = [
            Put(MENU, bytes([name, index]), bytes(30_000), is_atomic=True) for index in range(5)
        ]
        world.write(*puts)
    edge.start()
    world.run_until(edge.has_same_rows)
    sizes = [len(decode_signed(push.signed, Delta).writes) for push in edge.got(Push)]
    assert [size for size in sizes if size] == [5, 5, 5]


@pytest.mark.parametrize(("between", "snapshots"), [(1, 0), (12, 1)])
def test_no_row_is_newer_than_its_delta_when_the_history_lacks_one(
    between: int, snapshots: int
) -> None:
    world = World()
    world.store.history_bytes_max = 0
    edge = world.add_edge("till")
    world.run(1)
    edge.stop()
    world.put(b"k", b"old")
    for index in range(between):
        world.put(b"%d" % index, bytes(30_000))
    world.put(b"k", b"new")
    edge.start()
    world.run(2)
    assert edge.has_same_rows()
    assert edge.machine.state.counters.snapshots == snapshots
    for delta in (decode_signed(push.signed, Delta) for push in edge.got(Push)):
        assert all(row_version(keyed_row[2]) <= delta.upto for keyed_row in delta.writes)


def test_purge_removes_the_same_tombstones_at_an_edge() -> None:
    world = World()
    world.store.history_bytes_max = 0
    edge = world.add_edge("till")
    world.put(b"k")
    world.run(1)
    world.write(Delete(MENU, b"k"))
    world.run(1)
    purge(world)
    world.run(1)
    with edge.store.read() as txn:
        assert txn.row(MENU, b"k") is None
    assert edge.machine.state.counters.snapshots == 1
    world.write(Delete(MENU, b"other"))
    world.run(1)
    edge.stop()
    world.put(b"k", b"old")
    purge(world)
    world.put(b"k", b"new")
    edge.start()
    world.run_until(edge.has_same_rows)


def test_edge_that_has_missed_a_purged_delete_loses_the_key() -> None:
    world = World()
    world.put(b"k")
    edge = world.add_edge("till")
    world.run(1)
    edge.stop()
    world.write(Delete(MENU, b"k"))
    purge(world)
    edge.start()
    world.run_until(lambda: edge.value(b"k") is None)


def test_edge_trims_its_log_soon_after_its_start() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    world.put(b"k")
    world.run(1)
    edge.stop()
    world.run(2 * 86_400)
    edge.start()
    world.run(5)
    with edge.store.read() as txn:
        assert txn.log_positions == 0


def test_clock_of_the_cluster_alone_does_not_trim_the_log_of_an_edge() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    world.put(b"k")
    world.run(1)
    edge.stop()
    world.run(2 * 86_400)
    edge.clock_error_ms = -2 * 86_400_000
    edge.start()
    world.run(5)
    with edge.store.read() as txn:
        assert (edge.lag_ms(), txn.log_positions) == (0, 1)


def test_edge_with_a_short_log_age_trims_its_log_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = ReplicaSettings(log_age_ms=30_000)
    monkeypatch.setattr("tests.core.edges.world.ReplicaSettings", lambda: settings)
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    for seconds, positions in ((1, 1), (62, 0)):
        world.put(b"k")
        world.run(seconds)
        with edge.store.read() as txn:
            assert txn.log_positions == positions


def test_long_log_of_other_namespaces_is_passed_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.core.edges.publisher.streams.DELTA_POSITIONS_MAX", 100)
    monkeypatch.setattr("kvp2p.core.edges.publisher.open_streams.DELTA_POSITIONS_MAX", 100)
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    fill(world, 500, SECRETS)
    world.put(b"k")
    world.run_until(lambda: edge.value(b"k"), 0.1)


def test_edges_take_a_snapshot_when_their_member_has_taken_one() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    version = world.put(b"k")
    with world.store.write() as txn:
        txn.set_uncovered(moved_version(version, 2**40))
    late = world.add_edge("late")
    world.run(10)
    assert (edge.value(b"k"), late.value(b"k")) == (None, None)
    assert edge.lag_ms() > 9_000
    with world.store.write() as txn:
        txn.set_uncovered(bytes(20))
    trim_log(world)
    world.run_until(lambda: edge.has_same_rows() and late.has_same_rows())


def test_lost_row_of_a_member_is_not_skipped() -> None:
    world = World()
    fill(world, 10)
    live = world.add_edge("live")
    world.run(1)
    world.put(b"00005", b"new")
    lose_row(world.store, MENU, b"00005")
    edge = world.add_edge("till")
    world.run(5)
    assert b"" in [part.signed for part in edge.got(Part)]
    assert edge.machine.unready_reason()
    assert live.value(b"00005") == Random(5).randbytes(200)
    world.put(b"00005", b"again")
    world.run_until(lambda: edge.has_same_rows() and live.has_same_rows())


def test_forged_and_replayed_reports_are_ignored() -> None:
    world = World()
    root, other = world.add_site(2)
    old = next(report for report in root.got(PassReport))
    world.run(40)
    contact = world.member.machine.contacts["e1"]
    newest = root.got(PassReport)[-1].signed
    for signed in (old.signed, b"", bytes(64) + newest[64:], newest.replace(b"e1", b"e9")):
        other.send(other.link_to(root), PassReport(signed))
    other.send(other.link_to(root), PassReport(newest, 64))
    world.run(0.1)
    assert world.member.machine.contacts["e1"] == contact
    assert not world.member.noticed("edge_link_rejected")


def test_member_without_a_clock_or_with_an_invalid_namespace_row_does_no_harm() -> None:
    world = World()
    world.write(CreateNamespace(NamespaceId(b"x" * 16), ACCOUNT, "menu-x"))
    world.write(Put(SYSTEM_NAMESPACE, b"namespace/" + (b"x" * 16).hex().encode(), b"?"))
    world.member.handle(events.MemberClock(0))
    edge = world.add_edge("till")
    world.run(1)
    assert "not ready for edges" in edge.machine.link_problem()


@pytest.mark.parametrize(
    "data", [b"", b"\x91\x08", b"\x92\x08\xa1x", bytes(EDGE_MESSAGE_BYTES_MAX + 1)], ids=len
)
def test_invalid_message_is_a_protocol_error(data: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        decode_message(data)


def test_member_with_uncovered_rows_serves_no_log_and_no_parts() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    old = edge.machine.state.head
    version = world.put(b"k")
    world.run(1)
    raw = world.raw(world.member)
    with world.store.write() as txn:
        txn.set_uncovered(moved_version(version, 2**40))
    covered = dialler_context(
        CLUSTER, world.member.tls_key, raw.got(Challenge)[0].nonce, EDGE_PROTOCOLS
    )
    raw.send(-1, EdgeProof(EDGE_PROTOCOLS, "till", PrivateKey(edge.secret).sign(covered), ""))
    edge.send(edge.link_to(world.member), PartRequest(None, old))
    world.run(0.05)
    assert edge.got(Part)[-1].signed == b""
    edge.send(edge.link_to(world.member), Graft(old))
    world.run(0.05)
    reasons = [goodbye.reason for goodbye in (*raw.got(Goodbye), edge.got(Goodbye)[0])]
    assert reasons == ["this member is catching up"] * 2


def test_delta_does_not_end_at_a_purge_if_it_has_a_newer_row() -> None:
    world = World()
    world.store.history_bytes_max = 0
    edge = world.add_edge("till")
    world.write(Delete(MENU, b"other"))
    world.run(1)
    edge.stop()
    world.put(b"k", b"old")
    purge(world)
    world.run(1)
    world.put(b"k", b"new")
    edge.start()
    world.run_until(edge.has_same_rows)
    assert edge.machine.state.counters.snapshots == 1


def test_missing_row_of_a_member_ends_the_delta() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    world.put(b"lost")
    with world.store.write() as txn:
        txn.delete_row(MENU, b"lost")
    world.put(b"k")
    world.run_until(edge.has_same_rows)
    assert edge.machine.state.counters.snapshots == 2


def test_last_edge_of_a_site_leaves_no_trace_in_the_directory() -> None:
    world = World()
    world.add_site(1)
    world.change_edge("e0")
    world.run(1)
    assert not world.member.machine.directory.edges
    assert world.add_site(1)[0].machine.state.enrolment.neighbours == ()


def test_store_of_an_edge_says_when_it_was_current() -> None:
    world = World()
    edge = world.add_edge("till")
    world.run(1)
    with edge.store.read() as txn:
        assert START_MS <= current_ms_of(txn) <= world.now().wall_ms


def test_edge_takes_its_snapshot_from_another_member_if_one_has_a_damaged_row() -> None:
    world = World(2)
    fill(world, 10)
    edge = world.add_edge("till")
    damaged = world.nodes[edge.machine.links.ways[-1].url]  # it was dialled just now
    assert isinstance(damaged, MemberNode)
    damaged.store, world.store = world.store, world.store.copy()
    for member in world.members:
        member.store = member.store if member is damaged else world.store
    lose_row(damaged.store, MENU, b"00005")
    world.run_until(edge.has_same_rows)
    assert damaged.noticed("row_damaged")


def test_purge_during_a_snapshot_is_applied_at_its_end() -> None:
    world = World()
    fill(world, 1_000)
    world.write(Delete(MENU, b"00001"))
    edge = world.add_edge("till")
    world.run_until(lambda: edge.value(b"00000"))
    purge(world)
    world.run_until(lambda: edge.machine.state.store.bootstrapped)
    assert edge.has_same_rows()


def test_slice_of_a_lost_row_is_refused_and_not_reported_as_replaced() -> None:
    world = World()
    world.put_large(b"large", bytes(100_000))
    lose_row(world.store, MENU, b"large")
    request = SliceRequest((MENU, b"large"), chunk_id(bytes(100_000)), 0)
    with world.store.read() as txn:
        answer = serve_slice(txn, 1, request)
    assert answer == Transmit((1,), refusal_of(request, "its row is damaged"))


def test_value_with_a_lost_chunk_is_reported_as_damaged_and_not_as_replaced() -> None:
    world = World()
    edge = world.add_edge("till")
    world.put_large(b"large", bytes(100_000))
    world.run(3)
    with world.store.write() as txn:
        txn.set_chunk_state(chunk_id(bytes(100_000)), None)
    fetch = edge.fetch(b"large")
    world.run(1)
    assert fetch.failure == "a member cannot serve it: its value is damaged"


def test_row_that_a_snapshot_has_removed_counts_as_replaced_at_its_end() -> None:
    world = World()
    version = world.put(b"other")
    end = Version(b"\xff" * len(version))
    with world.store.write() as txn:
        txn.set_uncovered(end)
        request = SliceRequest((MENU, b"gone"), chunk_id(b""), 0, 1, version)
        answer = serve_slice(txn, 1, request)
    assert answer == Transmit((1,), refusal_of(request, "it does not have this version", end))


def test_purge_by_a_wrong_clock_during_a_snapshot_removes_no_later_value() -> None:
    world = World()
    fill(world, 3_000)
    world.write(Put(MENU, b"0 lost", b"v", expires_in=3_600))
    edge = world.add_edge("till")
    world.run_until(lambda: edge.value(b"00000"))
    purge(world, expired_by_s=START_MS // 1_000 + 86_400)
    world.write(Put(MENU, b"0 kept", b"v", expires_in=60))
    for key in (b"00001", b"00002"):
        deleted = world.write(Delete(MENU, key))
        world.run_until(lambda: edge.machine.state.head >= deleted)  # noqa: B023
        purge(world)
    assert not edge.machine.state.store.bootstrapped
    world.run_until(lambda: edge.machine.state.store.bootstrapped)
    assert edge.has_same_rows()


def test_edge_gets_the_new_rows_of_a_range_that_its_member_has_lost() -> None:
    world = World()
    fill(world, 10)
    edge = world.add_edge("till")
    world.run(2)
    lose_row(world.store, MENU, b"00005", knows_key=False)
    world.put(b"00005", b"again")
    world.run_until(lambda: edge.value(b"00005") == b"again")


def test_edge_has_the_tokens_of_an_account_only_while_its_patterns_concern_it() -> None:
    world, theirs = World(), NamespaceId(b"o" * 16)
    world.write(CreateNamespace(theirs, OTHER_ACCOUNT, "theirs"))
    revoked = world.add_token("revoked")
    edge = world.add_edge("till", namespaces=(theirs.hex(), "later*"))
    world.run(3)
    assert revoked in system_keys(edge)
    world.set_site("till", Rights((theirs.hex(),)))
    world.run(20)
    world.write(Delete(SYSTEM_NAMESPACE, revoked))
    new = world.add_token("new")
    world.run(3)
    assert not {revoked, new} & system_keys(edge)
    world.set_site("till", Rights((theirs.hex(), "later*")))
    world.run(20)
    assert {revoked, new} & system_keys(edge) == {new}


def test_digest_of_a_holding_covers_all_that_chooses_its_system_rows() -> None:
    menu = StoredNamespace(MENU, ACCOUNT, "menu", 0)
    holdings = [
        holding_of(Rights(("menu",)), [menu], ACCOUNT),
        holding_of(Rights(("menu",)), [menu], OTHER_ACCOUNT),  # other tokens
        holding_of(Rights(("men*",)), [menu], ACCOUNT),  # other revocations of sites
        holding_of(Rights(write_only=("menu",)), [menu], ACCOUNT),
    ]
    assert len({holding.digest for holding in holdings}) == len(holdings)


def test_id_in_a_pattern_may_be_in_upper_case() -> None:
    world, orders = World(), NamespaceId(b"\xab" * 16)
    world.write(CreateNamespace(orders, ACCOUNT, "orders"))
    held, sent = world.add_edge("held", namespaces=("AB" * 16,)), world.add_edge("sent")
    world.set_site("sent", Rights(("*",), write_only=("AB" * 16,)))
    world.run(20)
    assert namespace_key(orders) in system_keys(held) - system_keys(sent)
    both = Rights(("ab" * 16, "Menu"), write_only=("AB" * 16,)).normalized()
    assert both == Rights(("Menu", "ab" * 16), write_only=("ab" * 16,))
