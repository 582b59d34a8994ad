"""Waits for a write: when edges report, and what their reports prove [E11]."""

from dataclasses import dataclass, field

import pytest
from msgspec import structs

from kvp2p.core.data.edges import REWIND_KEY, SIGNING_KEY
from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.core.data.sites import Rights
from kvp2p.core.data.system_rows import encode_value, removed_key
from kvp2p.core.edges.arrival import ArrivalJudge, Reason, Verdict, require_committed
from kvp2p.core.edges.contacts import ContactBook, MemberContacts, page_of
from kvp2p.core.edges.events import Awaited, Resync, ShutDown
from kvp2p.core.edges.messages import EdgeMessage, PassReport, Slice
from kvp2p.core.edges.publisher.report_calls import CALLS_MAX
from kvp2p.core.edges.shown import ALL_NAMESPACES, HELD_BACK_MAX, Fetching, Shown, shown_by_member
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, NamespaceId, Version, moved_version
from kvp2p.core.limits import CHUNK_BYTES, PENDING_VERSIONS_MAX
from tests.core.edges.steps import NEW_EPOCH, begin_epoch
from tests.core.edges.world import ACCOUNT, MENU, SECRETS, EdgeNode, MemberNode, Node, World

PHOTOS = NamespaceId(b"p" * 16)
LARGE = bytes(range(256)) * (CHUNK_BYTES // 256) + b"end"


@dataclass
class Waiter:
    """Does what the api process of the first member does."""

    world: World
    judge: ArrivalJudge = field(default_factory=ArrivalJudge)
    book: ContactBook = field(default_factory=ContactBook)

    def answers(self, *awaited: Awaited) -> list[MemberContacts]:
        world, now = self.world, self.world.now()
        with world.store.read() as txn:
            roster = txn.members
        for listed, member in zip(roster, world.members, strict=True):
            if member.is_up:
                for event in awaited:
                    member.handle(event)
                with member.store.read() as txn:
                    page = page_of(
                        member.machine.contacts,
                        self.book.query(listed.node),
                        1_000,
                        started_ns=id(member.machine),
                        now_ns=now.mono_ns,
                        key=None,
                        shown=shown_by_member(txn),
                    )
                self.book.add(listed.node, page, now.wall_ms)
        return self.book.answers(roster, now.wall_ms, now.wall_ms)

    def verdict(self, awaited: Awaited, *, calls: bool = True, site: str = "*") -> Verdict:
        answers = self.answers(*[awaited] * calls)
        with self.world.store.read() as txn:
            self.judge.update(txn)
            clock_ms = self.world.now().wall_ms
            return self.judge.verdict(
                txn, awaited, answers, clock_ms, has_all_writes=True, site=site
            )

    def missing(self, version: Version, namespace: NamespaceId = MENU) -> dict[str, Reason]:
        """Return the missing nodes by the reports so far."""
        verdict = self.verdict(Awaited(namespace, version), calls=False)
        members = {member.name: reason for member, reason in verdict.missing_members}
        return members | dict(verdict.missing_edges)

    def wait(
        self, version: Version, namespace: NamespaceId = MENU, seconds: float = 1
    ) -> dict[str, Reason]:
        """Ask every 0.1 s, and return the nodes that are missing at the end."""
        needed = version
        for _ in range(int(10 * seconds)):
            verdict = self.verdict(Awaited(namespace, needed))
            if verdict.is_complete:
                break
            needed = verdict.needed
            self.world.run(0.1)
        return self.missing(version, namespace)

    def current(self) -> set[str]:
        answers, judge = self.answers(), self.judge
        with self.world.store.read() as txn:
            judge.update(txn)
            return {
                name
                for name, report in judge.reports_in(answers).items()
                if judge.is_current(txn, report, txn.position, self.world.now().wall_ms)
            }


def with_till(world: World | None = None) -> tuple[World, EdgeNode, Waiter]:
    world = world or World()
    till = world.add_edge("till")
    world.run(5)
    return world, till, Waiter(world)


def position_of(world: World) -> Version:
    with world.store.read() as txn:
        return txn.position


def reports_at(member: MemberNode) -> int:
    return len(member.got(PassReport))


def no_slices(_: Node, message: EdgeMessage) -> EdgeMessage | None:
    return None if isinstance(message, Slice) else message


def no_reports(_: Node, message: EdgeMessage) -> EdgeMessage | None:
    return None if isinstance(message, PassReport) else message


def test_edges_report_once_for_a_wait_and_not_without_one() -> None:
    world = World()
    world.add_site(4)
    other = world.add_edge("other", namespaces=("secrets",))
    world.run_until(lambda: other.upstream)
    world.run(3)
    waiter, before = Waiter(world), reports_at(world.member)
    version = world.put(b"price")
    world.run(1)
    assert waiter.missing(version) == dict.fromkeys(("e0", "e1", "e2", "e3"), Reason.UNCONFIRMED)
    assert waiter.wait(version, seconds=0.2) == {}
    world.put(b"unawaited")
    world.run(25)
    assert reports_at(world.member) == before + 4


def test_wait_for_a_version_of_another_namespace_needs_no_regular_heartbeat() -> None:
    world, _, waiter = with_till()
    assert waiter.wait(world.put(b"k", namespace=SECRETS), seconds=0.2) == {}


@pytest.mark.long
def test_endless_waits_for_new_writes_close_no_link() -> None:
    world = World()
    edges = world.add_site(6)
    before = reports_at(world.member)
    for _ in range(1_000):
        world.member.handle(Awaited(MENU, world.put(b"k")))
        world.run(0.02)
    assert reports_at(world.member) - before <= 6 * 4 * 20
    assert not any(node.noticed("edge_link_rejected") for node in (world.member, *edges))
    assert Waiter(world).wait(position_of(world)) == {}


@pytest.mark.long
def test_calls_for_all_edges_are_spaced_by_the_number_of_links() -> None:
    world = World()
    for number in range(50):
        world.add_edge(f"e{number}")
    world.run(5)
    before = reports_at(world.member)
    for _ in range(25):
        world.member.handle(Awaited(ALL_NAMESPACES, world.put(b"k")))
        world.run(0.1)
    assert reports_at(world.member) - before == 3 * 50


def test_call_ends_during_a_long_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvp2p.core.edges.publisher.report_calls._ALL_PAUSE_FACTOR", 60_000)
    world, till, _ = with_till()
    world.member.handle(Awaited(ALL_NAMESPACES, position_of(world)))
    world.run_until(lambda: till.machine.tree.call, 0.1)
    world.run_until(lambda: not till.machine.tree.call, 7)


def test_member_calls_for_a_limited_number_of_namespaces() -> None:
    world, _, waiter = with_till()
    version = world.put(b"k")
    for number in range(1, CALLS_MAX + 1):
        world.member.handle(Awaited(NamespaceId(number.to_bytes(16)), version))
    assert waiter.wait(version) == {"till": Reason.UNCONFIRMED}
    assert waiter.wait(version, seconds=4) == {}


def test_lost_report_is_repeated_before_the_regular_one() -> None:
    world, till, waiter = with_till()
    version = world.put(b"k")
    till.filter = no_reports
    assert waiter.wait(version)
    till.filter = lambda _, message: message
    assert waiter.wait(version, seconds=8) == {}


def test_shop_that_is_cut_off_is_missing_and_one_that_has_confirmed_may_close() -> None:
    world, till, waiter = with_till()
    first = world.put(b"price", b"1")
    assert (waiter.wait(first), waiter.current()) == ({}, {"till"})
    world.cut([till], world.members)
    world.put(b"of no concern", namespace=SECRETS)
    assert waiter.current() == {"till"}
    second = world.put(b"price", b"2")
    assert (waiter.wait(second), waiter.current()) == ({"till": Reason.UNCONFIRMED}, set())
    world.run(80)
    assert (waiter.missing(first), waiter.missing(second)) == ({}, {"till": Reason.SILENT})
    world.cuts.clear()
    assert waiter.wait(second, seconds=20) == {}


def test_edge_that_lacks_a_new_token_is_not_current() -> None:
    world, till, waiter = with_till()
    waiter.wait(position_of(world))
    till.stop()
    world.add_edge("other").stop()
    assert waiter.current() == {"till"}
    world.add_token("new")
    assert waiter.current() == set()


def test_large_value_holds_back_only_its_own_namespace_and_only_later_versions() -> None:
    world = World()
    world.write(CreateNamespace(PHOTOS, ACCOUNT, "menu-photos"))
    world, till, waiter = with_till(world)
    earlier = world.put(b"small", namespace=PHOTOS)
    world.run(0.1)
    world.member.filter = lambda node, message: (
        no_slices(node, message) if till.machine.state.store.fetching.arrived_bytes else message
    )
    world.put_large(b"video", LARGE, PHOTOS)
    large = position_of(world)
    assert waiter.wait(world.put(b"price")) == {}
    assert waiter.wait(large, PHOTOS, seconds=3) == {"till": Reason.LARGE_VALUES}
    assert (waiter.missing(earlier, PHOTOS), waiter.current()) == ({}, set())
    fetching = world.member.machine.contacts["till"].report.fetching
    assert fetching == Fetching(3, 1, len(LARGE), CHUNK_BYTES)
    world.member.filter = lambda _, message: message
    while not till.value(b"video", PHOTOS):
        assert waiter.wait(large, PHOTOS, seconds=0.1) or till.value(b"video", PHOTOS)
    assert waiter.wait(large, PHOTOS, seconds=0.4) == {}


@pytest.mark.long
@pytest.mark.parametrize(
    ("namespaces", "values"), [(HELD_BACK_MAX + 1, 1), (1, PENDING_VERSIONS_MAX + 1)]
)
def test_too_many_large_values_hold_back_all_namespaces(namespaces: int, values: int) -> None:
    world = World()
    ids = [NamespaceId(b"%16d" % number) for number in range(namespaces)]
    for number, namespace in enumerate(ids):
        world.write(CreateNamespace(namespace, ACCOUNT, f"menu-{number}"))
    world, _, waiter = with_till(world)
    world.member.filter = no_slices
    for namespace in ids:
        for number in range(values):
            world.put_large(b"%d" % number, b"large", namespace)
    assert waiter.wait(world.put(b"price"), seconds=3) == {"till": Reason.LARGE_VALUES}


def test_cached_value_needs_only_its_row_until_the_namespace_leaves_the_cache() -> None:
    world, till, waiter = with_till()
    world.member.filter = no_slices
    world.put_large(b"video", LARGE)
    version = position_of(world)
    for cached, missing in ((("menu",), {}), ((), {"till": Reason.LARGE_VALUES})):
        till.stop()
        till.cached = cached
        till.start()
        world.run(5)
        assert waiter.wait(version) == missing


def test_old_large_value_of_a_first_copy_is_awaited() -> None:
    world = World()
    world.put_large(b"video", LARGE)
    version = position_of(world)
    world.member.filter = no_slices
    assert with_till(world)[2].wait(version) == {"till": Reason.LARGE_VALUES}


def test_report_from_before_the_edge_got_the_namespace_proves_nothing() -> None:
    world, till, waiter = with_till()
    version = world.put(b"k", namespace=SECRETS)
    waiter.wait(version)
    assert waiter.verdict(Awaited(SECRETS, version)).edges == 0
    till.stop()
    world.set_site("till", Rights(("menu", "secrets")))
    assert waiter.wait(version, SECRETS) == {"till": Reason.UNCONFIRMED}
    till.start()
    assert waiter.wait(version, SECRETS, seconds=10) == {}
    assert till.value(b"k", SECRETS)


def test_report_from_before_the_edge_lost_the_namespace_proves_nothing_when_it_returns() -> None:
    world, till, waiter = with_till()
    version = world.put(b"k")
    assert waiter.wait(version) == {}
    till.filter = no_reports
    world.set_site("till", Rights(("secrets",)))
    world.run_until(lambda: not till.value(b"k"))
    till.stop()
    world.set_site("till", Rights(("menu*",)))
    assert waiter.missing(version) == {"till": Reason.UNCONFIRMED}


def test_report_of_a_replaced_machine_proves_nothing() -> None:
    world, till, waiter = with_till()
    version = world.put(b"k")
    assert waiter.wait(version) == {}
    world.replace_edge(till)
    assert waiter.missing(version) == {"till": Reason.NO_REPORT}
    assert waiter.wait(version, seconds=15) == {}


def test_edge_with_an_old_signing_key_does_not_count() -> None:
    world, till, waiter = with_till()
    version = world.put(b"k")
    assert waiter.wait(version) == {}
    till.stop()
    world.rotate_key()
    assert (waiter.missing(version), waiter.current()) == ({"till": Reason.SIGNING_KEY}, set())
    till.start()
    assert waiter.wait(version, seconds=10) == {}
    withheld = structs.replace(world.signing, withheld=1)
    world.write(Put(SYSTEM_NAMESPACE, SIGNING_KEY, encode_value(withheld)))
    assert waiter.missing(version) == {"till": Reason.NOT_ADOPTED}


def test_edge_beyond_a_fork_counts_only_after_its_rewind() -> None:
    world, till, waiter = with_till()
    shared = world.put(b"shared")
    backup = world.store.copy()
    lost = world.put(b"lost")
    assert waiter.wait(lost) == {}
    begin_epoch(world, backup)
    assert waiter.wait(shared, seconds=5) == {"till": Reason.OTHER_EPOCH}
    with world.store.read() as txn, pytest.raises(RequestError, match="has dropped"):
        require_committed(txn, lost)
    world.write(Put(SYSTEM_NAMESPACE, REWIND_KEY, NEW_EPOCH.hex().encode()))
    assert waiter.wait(shared, seconds=60) == {}
    assert (till.value(b"shared"), till.value(b"lost")) == (b"v", None)


def test_edge_on_a_lost_branch_of_the_same_epoch_does_not_count() -> None:
    world, _, waiter = with_till()
    other = world.store.copy()
    world.store, ours = other, world.store
    version = world.put(b"only in the other log")
    world.run(1)
    world.store = ours
    assert waiter.wait(world.put(b"only in ours")) == {}
    world.store = other
    world.put(b"later")
    assert Waiter(world).missing(version) == {"till": Reason.UNCONFIRMED}


def test_only_a_version_of_the_log_can_be_awaited() -> None:
    world = World()
    first = world.put(b"a")
    world.run(1)
    last = world.put(b"b")
    with world.store.write() as txn:
        for version in (moved_version(first, 1), moved_version(last, 1)):
            with pytest.raises(RequestError, match="no write of this cluster"):
                require_committed(txn, version)
        for version in (VERSION_ZERO, first, last):
            require_committed(txn, version)
        txn.set_log_start(last)
        require_committed(txn, first)


def test_last_report_tells_a_shutdown_from_a_crash() -> None:
    world, till, waiter = with_till()

    def is_shut_down() -> bool:
        world.run(0.1)
        return waiter.judge.reports_in(waiter.answers())["till"].is_shut_down

    assert waiter.wait(world.put(b"a")) == {}
    till.handle(ShutDown())
    assert is_shut_down()
    till.stop()
    assert is_shut_down()
    till.start()
    assert waiter.wait(world.put(b"b"), seconds=10) == {}
    till.stop()
    assert not is_shut_down()


def test_full_disk_and_repair_are_named() -> None:
    world, till, waiter = with_till()
    first = world.put(b"a")
    assert waiter.wait(first) == {}
    till.is_full = True
    second = world.put(b"b")
    assert waiter.wait(second, seconds=3) == {"till": Reason.DISK_FULL}
    till.is_full = False
    assert waiter.wait(second, seconds=10) == {}
    world.run(5)
    till.disk_ns *= 2_000
    till.handle(Resync())
    world.run(1.5)
    assert waiter.missing(first) == {"till": Reason.LOADING}


def test_edge_with_a_slow_disk_is_behind_and_its_member_counts_for_how_long() -> None:
    world, till, waiter = with_till()
    till.disk_ns *= 200_000
    assert waiter.wait(world.put(b"k"), seconds=5) == {"till": Reason.BEHIND}
    contacts = world.member.machine.contacts
    world.run_until(lambda: contacts["till"].behind_ms > 55_000, 70)
    till.stop()
    world.run(100)
    till.start()
    world.run_until(lambda: world.now().mono_ns - contacts["till"].heard_ns < 10**9)
    assert (contacts["till"].report.lag_ms > 100_000, contacts["till"].behind_ms) == (True, 0)


def test_copied_edge_does_not_count() -> None:
    world, till, waiter = with_till()
    EdgeNode(world, "till", till.store.copy(), till.secret)
    world.run(70)
    assert waiter.wait(world.put(b"k")) == {"till": Reason.COPIED}


def test_edges_report_again_after_their_member_has_lost_its_contacts() -> None:
    world = World()
    world.add_site(3)
    waiter, version = Waiter(world), world.put(b"k")
    assert waiter.wait(version) == {}
    world.member.stop()
    world.run(0.1)
    assert waiter.missing(version)["m0"] is Reason.NO_ANSWER
    world.members[0] = world.member = MemberNode(world, "m0")
    assert set(waiter.missing(version).values()) == {Reason.NO_REPORT}
    assert waiter.wait(version, seconds=4) == {}


def test_each_member_must_show_the_version_unless_it_is_removed() -> None:
    world = World(member_count=2)
    waiter, late = Waiter(world), world.members[1]
    late.store = world.store.copy()
    version = world.put(b"k")
    assert waiter.missing(version) == {"m1": Reason.BEHIND}
    with late.store.write() as txn:
        txn.set_bootstrapped(False)
    assert waiter.missing(version) == {"m1": Reason.LOADING}
    with late.store.write() as txn:
        txn.set_epoch(txn.epoch.forked(NEW_EPOCH, txn.position))
        removed = txn.members[1].node
    assert waiter.missing(version) == {"m1": Reason.OTHER_EPOCH}
    world.write(Put(SYSTEM_NAMESPACE, removed_key(removed), b""))
    assert waiter.missing(version) == {}


def test_member_that_may_lack_writes_does_not_say_yes() -> None:
    world, judge = World(), ArrivalJudge()
    awaited = Awaited(MENU, world.put(b"k"))
    page = structs.replace(Waiter(world).answers()[0].page, shown=Shown(upto=awaited.version))
    with world.store.read() as txn:
        judge.update(txn)
        own = MemberContacts(txn.identity.node, "member", page)
        verdict = judge.verdict(txn, awaited, [own], 0, has_all_writes=False)
        assert verdict.missing_members == [(own, Reason.NO_LEADER)]
        with pytest.raises(RequestError, match="was deleted"):
            judge.verdict(txn, Awaited(PHOTOS, awaited.version), [own], 0, has_all_writes=True)


def test_site_that_may_only_write_a_namespace_is_not_awaited() -> None:
    world, _, waiter = with_till()
    world.set_site("till", Rights(read=("*",), write_only=("secrets",)))
    assert waiter.verdict(Awaited(SECRETS, position_of(world))).edges == 0


def test_pattern_chooses_the_sites() -> None:
    world = World()
    for name, site in (("a", "berlin-1"), ("b", "berlin-2"), ("c", "paris")):
        world.add_edge(name, site).stop()
    verdict = Waiter(world).verdict(Awaited(MENU, world.put(b"k")), site="berlin-*")
    assert verdict.missing_edges == [("a", Reason.NO_REPORT), ("b", Reason.NO_REPORT)]


def test_judge_drops_the_holdings_that_no_edge_has_any_more() -> None:
    world, till, waiter = with_till()
    till.stop()
    for pattern in ("a", "b", "c", "menu"):
        world.set_site("till", Rights((pattern,)))
        verdict = waiter.verdict(Awaited(MENU, position_of(world)))
        assert verdict.edges == (pattern == "menu")
    assert len(waiter.judge._holdings) == 2
