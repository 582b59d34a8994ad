"""The member driver: timers, sending, answers from the store, and what happens when a link or the
inbox is full.
"""

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import cast

import pytest
import trio
import trio.testing

from kvp2p.core.data.log_entry import LogEntry
from kvp2p.core.data.messages import (
    ChunkMissing,
    ChunkPart,
    ChunkPull,
    Digest,
    Forward,
    ForwardOutcome,
    Message,
    Pull,
    PullEnd,
    PullResult,
    Roster,
    SnapshotPart,
    SnapshotRequest,
)
from kvp2p.core.data.operations import Ending, Outcome, Put
from kvp2p.core.data.row import Kind, chunk_id, encode_row
from kvp2p.core.data.system_rows import (
    SETTINGS_KEY,
    ClusterSettings,
    encode_removed,
    encode_settings,
    removed_key,
)
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, NodeId, Now
from kvp2p.core.limits import STORE_REQUESTS_PER_PEER_MAX
from kvp2p.core.member.events import (
    Await,
    Effect,
    Event,
    PeerDown,
    PeerUp,
    Received,
    Send,
    Serve,
    SetTimer,
    Start,
    TimerFired,
)
from kvp2p.core.member.machine import MemberMachine
from kvp2p.net.clocks import MonotonicClock
from kvp2p.server.node.member_driver import (
    INBOX_EVENTS_MAX,
    INBOX_EVENTS_PER_PEER_MAX,
    MemberDriver,
)
from tests.server.node.fake_mesh import (
    NAMESPACE,
    QUICK,
    FakeDialler,
    FakeLink,
    GatedStore,
    a_put,
    has_key,
    in_ms,
    make_namespace,
    make_store,
    member_of,
    running,
    stopped_clock,
    write,
)
from tests.waiting import until

NODE = NodeId(b"n" * 16)
PEER = NodeId(b"p" * 16)
MS = 1_000_000


class ScriptedMachine:
    """Records its events, and returns the effects that a test chooses."""

    def __init__(self, answer: Callable[[Event, Now], list[Effect]]) -> None:
        self.events: list[Event] = []
        self.times: list[Now] = []
        self._answer = answer

    def handle(self, event: Event, now: Now) -> list[Effect]:
        self.events.append(event)
        self.times.append(now)
        return self._answer(event, now)

    def install(self, driver: MemberDriver) -> None:
        driver.machine = cast("MemberMachine", self)


@pytest.fixture
def leader_store(tmp_path: Path) -> Iterator[GatedStore]:
    made = make_store(tmp_path / "store", NODE, leader=NODE)
    yield made
    made.close()


@pytest.fixture
def follower_store(tmp_path: Path) -> Iterator[GatedStore]:
    made = make_store(tmp_path / "store", NODE, leader=PEER)
    yield made
    made.close()


def make_driver(store: GatedStore) -> tuple[MemberDriver, FakeDialler]:
    driver = MemberDriver(store, QUICK, member_of(NODE), ())
    dialler = FakeDialler()
    driver.dialler = dialler
    return driver, dialler


def a_digest(leader: NodeId) -> Digest:
    """Return a digest of PEER. If PEER is the leader, it takes writes."""
    return Digest(term=1, leader=leader, serves=leader == PEER)


async def link_peer(driver: MemberDriver, link: FakeLink) -> None:
    """Link PEER as a follower. The machine serves only peers whose digest it has."""
    await driver.on_link_up(PEER, link)
    await driver.on_messages(PEER, [Digest()])


def test_peer_has_its_id_as_its_name_before_the_machine_starts(follower_store: GatedStore) -> None:
    driver, _ = make_driver(follower_store)
    assert driver.name_of(PEER) == PEER.hex(), "a link may open that early, and is logged"


# --- timers


async def test_timers_fire_once_and_never_early(follower_store: GatedStore) -> None:
    def answer(event: Event, now: Now) -> list[Effect]:
        if isinstance(event, Start):
            return [
                SetTimer(3, now.mono_ns + 60 * MS),
                SetTimer(1, now.mono_ns - MS),
                SetTimer(2, now.mono_ns + 30 * MS),
            ]
        return []

    driver, _ = make_driver(follower_store)
    machine = ScriptedMachine(answer)
    machine.install(driver)
    async with running(driver):
        await until(lambda: len(machine.events) == 4)
    assert machine.events[1:] == [TimerFired(1), TimerFired(2), TimerFired(3)]
    start, _, second, third = (now.mono_ns for now in machine.times)
    assert second - start >= 30 * MS
    assert third - start >= 60 * MS


async def test_replaced_timer_does_not_fire(follower_store: GatedStore) -> None:
    def answer(event: Event, now: Now) -> list[Effect]:
        if isinstance(event, Start):
            return [SetTimer(1, now.mono_ns + 3_600_000 * MS)]
        if isinstance(event, PeerDown):
            return [SetTimer(2, now.mono_ns + MS), SetTimer(3, now.mono_ns + 5 * MS, replaces=2)]
        return []

    driver, _ = make_driver(follower_store)
    machine = ScriptedMachine(answer)
    machine.install(driver)
    async with running(driver):
        await trio.testing.wait_all_tasks_blocked()
        await driver.post(PeerDown(PEER))
        await until(lambda: len(machine.events) > 2)
    assert machine.events[2:] == [TimerFired(3)]


async def test_timer_fires_while_events_keep_arriving(follower_store: GatedStore) -> None:
    due_ns = 0
    fired = trio.Event()

    def answer(event: Event, now: Now) -> list[Effect]:
        nonlocal due_ns
        if isinstance(event, Start):
            due_ns = now.mono_ns + 20 * MS
            return [SetTimer(9, due_ns)]
        if isinstance(event, TimerFired):
            assert now.mono_ns >= due_ns
            fired.set()
        return []

    driver, _ = make_driver(follower_store)
    ScriptedMachine(answer).install(driver)
    async with running(driver):
        for _ in range(500_000):  # faster than the driver handles them, so the inbox is never empty
            if fired.is_set():
                break
            await driver.post(PeerDown(PEER, "a test"))
    assert fired.is_set()


# --- the inbox


async def test_peer_that_floods_gets_only_its_share_of_the_inbox(
    follower_store: GatedStore,
) -> None:
    driver, _ = make_driver(follower_store)
    machine = ScriptedMachine(lambda event, now: [])
    machine.install(driver)
    flood = 3 * INBOX_EVENTS_PER_PEER_MAX
    async with trio.open_nursery() as nursery:
        nursery.start_soon(driver.on_messages, PEER, [Roster(())] * flood)
        await trio.testing.wait_all_tasks_blocked()
        await driver.post(Await(1, VERSION_ZERO, 0))
        async with running(driver):
            await until(lambda: len(machine.events) == flood + 2)
    assert machine.events.index(Await(1, VERSION_ZERO, 0)) == 1 + INBOX_EVENTS_PER_PEER_MAX


async def test_peer_waits_while_the_inbox_is_full(
    follower_store: GatedStore,
) -> None:
    driver, _ = make_driver(follower_store)
    machine = ScriptedMachine(lambda event, now: [])
    machine.install(driver)
    for number in range(INBOX_EVENTS_MAX):
        await driver.post(Await(number, VERSION_ZERO, 0))
    posted = trio.Event()

    async def post_one_more() -> None:
        await driver.on_messages(PEER, [Roster(())])
        posted.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(post_one_more)
        await trio.testing.wait_all_tasks_blocked()
        assert not posted.is_set(), "the inbox is limited [I9]"
        async with running(driver):
            await posted.wait()
            await until(lambda: len(machine.events) == INBOX_EVENTS_MAX + 2)
    assert isinstance(machine.events[0], Start)
    assert machine.events[-1] == Received(PEER, Roster(()))


async def test_more_local_requests_than_the_inbox_holds_are_all_handled(
    follower_store: GatedStore,
) -> None:
    driver, _ = make_driver(follower_store)
    machine = ScriptedMachine(lambda event, now: [])  # without timers, which would wake the driver
    machine.install(driver)
    requests = INBOX_EVENTS_MAX + 100
    async with running(driver):
        for _ in range(requests):
            await driver.await_version(VERSION_ZERO, 0, lambda _: None)
        driver.handle_events()
        await until(lambda: len(machine.events) == 1 + requests)


async def test_error_of_the_machine_ends_the_driver_and_not_the_caller(
    follower_store: GatedStore,
) -> None:
    def answer(event: Event, now: Now) -> list[Effect]:
        if isinstance(event, Await):
            raise BrokenPipeError("not the pipe of the caller")
        return []

    driver, _ = make_driver(follower_store)
    machine = ScriptedMachine(answer)
    machine.install(driver)
    with pytest.RaisesGroup(
        pytest.RaisesExc(BrokenPipeError, match="not the pipe"), flatten_subgroups=True
    ):
        async with running(driver):
            await driver.await_version(VERSION_ZERO, 0, lambda _: None)
            driver.handle_events()
            await driver.await_version(VERSION_ZERO, 0, lambda _: None)
            driver.handle_events()
            await trio.sleep_forever()
    assert len(machine.events) == 2, "a machine with an error gets no more events"


@pytest.mark.long
async def test_full_inbox_accepts_results_of_the_store(leader_store: GatedStore) -> None:
    driver, _ = make_driver(leader_store)
    async with running(driver):
        await make_namespace(driver)
        leader_store.close_gate()
        outcomes: list[Outcome] = []
        await driver.write(a_put(b"k"), in_ms(5_000), outcomes.append)
        for number in range(INBOX_EVENTS_MAX - 1):
            driver._callbacks[1_000_000 + number] = lambda _: None
            await driver.post(Await(1_000_000 + number, VERSION_ZERO, 0))
        leader_store.open_gate()
        await until(lambda: bool(outcomes))
    assert outcomes[0].ending is Ending.ACKED


# --- sends


async def test_write_is_refused_when_the_link_to_the_leader_is_full(
    follower_store: GatedStore,
) -> None:
    driver, _ = make_driver(follower_store)
    link = FakeLink(Forward)
    async with running(driver):
        await driver.on_link_up(PEER, link)
        await driver.on_messages(PEER, [a_digest(PEER)])
        outcome = await write(driver, a_put(b"k"))
    assert (outcome.ending, outcome.code) == (Ending.REFUSED, "overloaded")
    assert link.sent_of(Forward) == []


async def test_forwarded_write_gets_the_outcome_of_the_leader(follower_store: GatedStore) -> None:
    driver, _ = make_driver(follower_store)
    link = FakeLink()
    outcomes: list[Outcome] = []
    answer = Outcome(Ending.REFUSED, "namespace_not_found", "the namespace does not exist")
    async with running(driver):
        await driver.on_link_up(PEER, link)
        await driver.on_messages(PEER, [a_digest(PEER)])
        deadline_ns = in_ms(5_000)
        await driver.write(a_put(b"k"), deadline_ns, outcomes.append)
        await until(lambda: bool(link.sent_of(Forward)))
        forward = link.sent_of(Forward)[0]
        assert isinstance(forward, Forward)
        assert forward.deadline_ns == deadline_ns
        await driver.on_messages(PEER, [ForwardOutcome(forward.request, answer)])
        await until(lambda: bool(outcomes))
    assert outcomes == [answer]


async def test_forwarded_write_is_unknown_at_its_deadline_when_the_link_ends(
    follower_store: GatedStore,
) -> None:
    driver, _ = make_driver(follower_store)
    link = FakeLink()
    outcomes: list[Outcome] = []
    async with running(driver):
        await driver.on_link_up(PEER, link)
        await driver.on_messages(PEER, [a_digest(PEER)])
        with stopped_clock():
            deadline_ns = in_ms(500)
            await driver.write(a_put(b"k"), deadline_ns, outcomes.append)
            await until(lambda: bool(link.sent_of(Forward)))
        link.is_closed = True
        await driver.on_link_down(PEER, "cut")
        await until(lambda: bool(outcomes))
        assert time.monotonic_ns() >= deadline_ns
    assert outcomes[0].ending is Ending.UNKNOWN


async def test_entry_for_a_full_link_is_dropped_and_counted(
    leader_store: GatedStore,
) -> None:
    driver, _ = make_driver(leader_store)
    link = FakeLink(LogEntry)
    async with running(driver):
        await make_namespace(driver)
        await driver.on_link_up(PEER, link)
        await driver.on_messages(PEER, [a_digest(NODE)])
        assert driver.messages_dropped == 0
        outcome = await write(driver, a_put(b"k"))
    assert outcome.ending is Ending.ACKED
    assert driver.messages_dropped == 1


async def test_outcome_for_an_ended_link_is_not_sent_on_the_next_link(
    follower_store: GatedStore,
) -> None:
    # The peer may have restarted, and then numbers its requests from 1 again. An old outcome could
    # match a new request [I10].
    stale = ForwardOutcome(1, Outcome(Ending.ACKED))
    fresh = ForwardOutcome(2, Outcome(Ending.ACKED))

    def answer(event: Event, now: Now) -> list[Effect]:
        match event:
            case Await():
                return [Send(PEER, stale)]
            case PeerUp():
                return [Send(PEER, fresh)]
        return []

    driver, _ = make_driver(follower_store)
    machine = ScriptedMachine(answer)
    machine.install(driver)
    first, second = FakeLink(), FakeLink()
    await driver.on_link_up(PEER, first)
    await driver.post(Await(1, VERSION_ZERO, 0))
    first.is_closed = True
    await driver.on_link_down(PEER, "cut")
    await driver.on_link_up(PEER, second)
    async with running(driver):
        await until(lambda: len(machine.events) == 5)
    assert [type(event) for event in machine.events[1:]] == [PeerUp, Await, PeerDown, PeerUp]
    assert second.sent == [fresh]


# --- answers from the store


async def test_pull_is_answered_from_the_store(leader_store: GatedStore) -> None:
    driver, _ = make_driver(leader_store)
    link = FakeLink()
    async with running(driver):
        await make_namespace(driver)
        outcome = await write(driver, a_put(b"k", b"value"))
        assert outcome.version is not None
        await link_peer(driver, link)
        await driver.on_messages(PEER, [Pull(VERSION_ZERO, 1_000_000)])
        await until(lambda: bool(link.sent_of(PullEnd)))
    rows = [row for message in link.sent if isinstance(message, LogEntry) for row in message.rows]
    assert [key for namespace, key, _ in rows if namespace == NAMESPACE] == [b"k"]
    assert link.sent_of(PullEnd) == [PullEnd(outcome.version, PullResult.SERVED)]


async def test_removed_peer_gets_no_answers_and_cannot_report_copies(
    leader_store: GatedStore,
) -> None:
    """Its requests may have waited since the time before its removal."""
    driver, _ = make_driver(leader_store)
    link = FakeLink()
    async with running(driver):
        await link_peer(driver, link)
        assert await driver.on_copy(NODE, ("10.0.0.1", "10.0.0.2"), PEER)
        await driver.on_link_down(PEER, "the report has ended")
        await link_peer(driver, link)
        removal = encode_row(Kind.VALUE, encode_removed("p", 1), None, 0, VERSION_ZERO)
        with leader_store.write() as txn:  # the machine does not know it yet
            txn.put_row(SYSTEM_NAMESPACE, removed_key(PEER), removal)
        await driver.on_messages(PEER, [Pull(VERSION_ZERO, 1_000_000)])
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert not link.sent_of(PullEnd)
        driver.machine.shared.removals = frozenset({PEER})
        assert not await driver.on_copy(NODE, ("10.0.0.1", "10.0.0.2"), PEER)


async def test_rest_of_a_snapshot_is_not_sent_after_a_newer_request(
    leader_store: GatedStore,
) -> None:
    driver, _ = make_driver(leader_store)
    link = FakeLink()
    async with running(driver):
        await make_namespace(driver)
        for number in range(40):
            await write(driver, a_put(b"%03d" % number, bytes(20_000)))
        await link_peer(driver, link)
        link.room = trio.Event()  # the link has no room, so the first part waits
        await driver.on_messages(PEER, [SnapshotRequest(1, None, 8), SnapshotRequest(2, None, 2)])
        await trio.testing.wait_all_tasks_blocked()
        link.room.set()
        await until(lambda: len(link.sent_of(SnapshotPart)) == 3)
    parts = [part for part in link.sent if isinstance(part, SnapshotPart)]
    assert [part.snapshot for part in parts] == [1, 2, 2]
    assert parts[2].after == parts[1].upto is not None


async def test_peer_with_too_many_requests_is_disconnected(
    leader_store: GatedStore,
) -> None:
    driver, dialler = make_driver(leader_store)
    link = FakeLink()
    link.room = trio.Event()  # the link has no room, so every answer waits
    pull = Pull(VERSION_ZERO, 1_000)
    allowed = 1 + STORE_REQUESTS_PER_PEER_MAX
    async with running(driver):
        await link_peer(driver, link)
        await driver.on_messages(PEER, [pull])
        await until(
            lambda: (
                (PEER, False) in driver._store_requests and not driver._store_requests[PEER, False]
            )
        )
        for _ in range(allowed - 1):
            await driver.on_messages(PEER, [pull])
        await until(lambda: not driver._inbox)
        assert dialler.disconnected == []
        await driver.on_messages(PEER, [pull])
        await until(lambda: bool(dialler.disconnected))
        link.room.set()
        await until(lambda: len(link.sent_of(PullEnd)) == allowed)
    assert [peer for peer, _ in dialler.disconnected] == [PEER]


async def test_link_that_ends_during_an_answer_loses_only_that_answer(
    leader_store: GatedStore,
) -> None:
    driver, _ = make_driver(leader_store)
    first, second = FakeLink(), FakeLink()
    first.room = trio.Event()
    pull = Pull(VERSION_ZERO, 1_000)
    async with running(driver):
        await link_peer(driver, first)
        await driver.on_messages(PEER, [pull])
        await until(lambda: (PEER, False) in driver._store_requests)
        first.is_closed = True
        first.room.set()
        await driver.on_link_down(PEER, "cut")
        await link_peer(driver, second)
        await driver.on_messages(PEER, [pull])
        await until(lambda: bool(second.sent_of(PullEnd)))
    assert first.sent_of(PullEnd) == []


async def test_request_of_an_ended_link_is_dropped(
    follower_store: GatedStore,
) -> None:
    pull = Pull(VERSION_ZERO, 1_000)
    driver, dialler = make_driver(follower_store)
    machine = ScriptedMachine(
        lambda event, now: [Serve(PEER, pull)] if isinstance(event, PeerDown) else []
    )
    machine.install(driver)
    link = FakeLink()
    async with running(driver):
        await driver.on_link_up(PEER, link)
        await driver.on_link_down(PEER, "cut")
        await until(lambda: len(machine.events) == 3)
        await until(lambda: (PEER, False) not in driver._store_requests)
    assert link.sent == []
    assert dialler.disconnected == []


class _SlowForChunks(FakeLink):
    """A link whose chunk lane is full. Other messages pass."""

    async def send(self, message: Message) -> None:
        if isinstance(message, ChunkPart):
            await super().send(message)
        else:
            self.sent.append(message)


async def test_pulls_do_not_wait_for_chunks(leader_store: GatedStore) -> None:
    driver, dialler = make_driver(leader_store)
    link = _SlowForChunks()
    link.room = trio.Event()
    content = bytes(range(256)) * 8
    chunk = chunk_id(content)
    allowed = STORE_REQUESTS_PER_PEER_MAX
    async with running(driver):
        await link_peer(driver, link)
        await driver.stage_chunk(driver.new_upload(), chunk, content, lambda _: None)
        await until(lambda: not driver.machine.shared.batches_in_flight())
        await driver.on_messages(PEER, [ChunkPull(chunk, 0, 1_000)])
        await until(
            lambda: (
                (PEER, True) in driver._store_requests and not driver._store_requests[PEER, True]
            )
        )
        for _ in range(allowed):
            await driver.on_messages(PEER, [Pull(VERSION_ZERO, 1_000)])
        await until(lambda: len(link.sent_of(PullEnd)) == allowed)
        assert link.sent_of(ChunkPart) == []
        await driver.on_messages(PEER, [ChunkPull(chunk_id(b"another"), 0, 1_000)] * allowed)
        await until(lambda: not driver._inbox)
        assert dialler.disconnected == [], "chunk requests have their own limit"
        link.room.set()
        await until(lambda: len(link.sent_of(ChunkMissing)) == allowed)
        parts = [message for message in link.sent if isinstance(message, ChunkPart)]
        assert b"".join(part.data for part in parts) == content
        await driver.on_link_down(PEER, "cut")
        await until(lambda: not driver._store_requests)


# --- the end


async def test_stop_waits_until_open_writes_are_durable_and_answered(
    leader_store: GatedStore,
) -> None:
    driver, _ = make_driver(leader_store)
    outcomes: list[Outcome] = []
    stopped = trio.Event()

    async def stop() -> None:
        await driver.stop(10)
        assert has_key(leader_store, b"k")
        assert [outcome.ending for outcome in outcomes] == [Ending.ACKED]
        stopped.set()

    async with running(driver):
        await make_namespace(driver)
        leader_store.close_gate()
        began = leader_store.began
        await driver.write(a_put(b"k"), in_ms(5_000), outcomes.append)
        await until(lambda: leader_store.began > began)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop)
            await until(lambda: driver.machine.shared.is_stopping)
            refused = await write(driver, a_put(b"too late"))
            assert (refused.ending, refused.code) == (Ending.REFUSED, "no_leader")
            assert not stopped.is_set()
            leader_store.open_gate()
            await stopped.wait()
    assert not has_key(leader_store, b"too late")


async def test_stop_waits_for_the_outcome_of_a_forwarded_write(
    follower_store: GatedStore,
) -> None:
    driver, _ = make_driver(follower_store)
    link = FakeLink()
    outcomes: list[Outcome] = []
    answer = Outcome(Ending.REFUSED, "namespace_not_found", "the namespace does not exist")
    async with running(driver), trio.open_nursery() as nursery:
        await driver.on_link_up(PEER, link)
        await driver.on_messages(PEER, [a_digest(PEER)])
        await driver.write(a_put(b"k"), in_ms(5_000), outcomes.append)
        await until(lambda: bool(link.sent_of(Forward)))
        nursery.start_soon(driver.stop, 10)
        await until(lambda: driver.machine.shared.is_stopping)
        await trio.sleep(0.05)
        assert len(nursery.child_tasks) == 1, "`stop` is still waiting"
        forward = link.sent_of(Forward)[0]
        assert isinstance(forward, Forward)
        await driver.on_messages(PEER, [ForwardOutcome(forward.request, answer)])
    assert outcomes == [answer]


async def test_stop_returns_after_its_time_limit_when_the_disk_is_slow(
    leader_store: GatedStore,
) -> None:
    driver, _ = make_driver(leader_store)
    outcomes: list[Outcome] = []
    async with running(driver):
        await make_namespace(driver)
        leader_store.close_gate()
        began = leader_store.began
        await driver.write(a_put(b"k"), in_ms(5_000), outcomes.append)
        await until(lambda: leader_store.began > began)
        await driver.stop(0.1)
        assert outcomes == []
        leader_store.open_gate()


async def test_store_error_ends_the_driver(leader_store: GatedStore) -> None:
    driver, _ = make_driver(leader_store)
    with pytest.RaisesGroup(
        pytest.RaisesExc(OSError, match="the disk is gone"), flatten_subgroups=True
    ):
        async with running(driver):
            await make_namespace(driver)
            leader_store.failure = OSError("the disk is gone")
            await write(driver, a_put(b"k"))


# --- wake-ups


async def test_offered_messages_are_answered_with_one_flush_unless_they_do_not_fit(
    follower_store: GatedStore,
) -> None:
    driver, _ = make_driver(follower_store)
    link = FakeLink()
    ScriptedMachine(
        lambda event, _: [Send(PEER, event.message)] if isinstance(event, Received) else []
    ).install(driver)
    async with running(driver):
        await driver.on_link_up(PEER, link)
        assert not driver.offer_messages(PEER, [Digest()] * (INBOX_EVENTS_PER_PEER_MAX + 1))
        assert driver.offer_messages(PEER, [Digest()] * 3)
        assert link.flushed == [3]
        for _ in range(INBOX_EVENTS_MAX):
            driver.end_upload(1)
        assert not driver.offer_messages(PEER, [Digest()])


async def test_only_writes_that_change_the_cluster_are_news(
    leader_store: GatedStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver, _ = make_driver(leader_store)
    settings = Put(SYSTEM_NAMESPACE, SETTINGS_KEY, encode_settings(ClusterSettings(3)))
    async with running(driver):
        await make_namespace(driver)
        stopped_ns = time.monotonic_ns()  # so that no timer fires, which would be news
        monkeypatch.setattr(MonotonicClock, "mono_ns", lambda _: stopped_ns)
        driver.handle_events()
        await until(lambda: not driver.machine.shared.batches_in_flight())
        for operations, is_news in ((a_put(b"key"), False), ((settings,), True)):
            driver.has_news = False
            await driver.write(operations, in_ms(5_000), lambda _: None)
            driver.handle_events()
            await until(lambda: not driver.machine.shared.batches_in_flight())
            assert driver.has_news is is_news


async def test_replies_can_be_sent_before_the_next_group_is_judged(
    leader_store: GatedStore,
) -> None:
    driver, _ = make_driver(leader_store)
    steps: list[str] = []
    async with running(driver):
        await make_namespace(driver)
        driver.on_judging = lambda: steps.append("judging")
        for key in (b"first", b"second"):
            await driver.write(a_put(key), in_ms(5_000), lambda _: steps.append("reply"))
            driver.handle_events()
        await until(lambda: steps.count("reply") == 2)
    assert steps[-3:] == ["reply", "judging", "reply"]
