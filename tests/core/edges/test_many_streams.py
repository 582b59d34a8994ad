"""What a change costs a publisher with many streams. The tests count work, and never time."""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from kvp2p.core.data.edges import matches
from kvp2p.core.data.operations import CreateNamespace, Delete, Put, RenameNamespace
from kvp2p.core.data.row import is_value
from kvp2p.core.data.sites import Rights
from kvp2p.core.data.system_rows import namespace_key
from kvp2p.core.edges import events
from kvp2p.core.edges.connection import HEARTBEAT_NS, dialler_context
from kvp2p.core.edges.messages import (
    Challenge,
    Delta,
    EdgeProof,
    Graft,
    Part,
    PartRequest,
    Push,
    RangeDelta,
    decode_signed,
)
from kvp2p.core.edges.publisher import holdings, open_streams
from kvp2p.core.edges.publisher.open_streams import TURN_DELTAS, TURN_HEARTBEATS
from kvp2p.core.edges.publisher.streams import cut_delta, holding_of, read_log
from kvp2p.core.edges.signatures import PrivateKey
from kvp2p.core.ids import SYSTEM_NAMESPACE, VERSION_ZERO, NamespaceId, Now
from kvp2p.version import EDGE_PROTOCOLS
from tests.core.edges.steps import CountingTransaction, Work, fill, shop
from tests.core.edges.world import ACCOUNT, CLUSTER, MENU, SECRETS, World

SHOPS = 80


class Chain:
    """Shops that each hold the menu and their own namespace. The test gives the member its turns.

    The link of a shop has its index as the number.
    """

    def __init__(self, count: int = SHOPS, write_only: tuple[str, ...] = ()) -> None:
        self.world = world = World()
        world.member.is_up = False
        self.machine = world.member.machine
        self.now_ns = 0
        self.work = Work()
        for index in range(count):
            world.write(CreateNamespace(shop(index), ACCOUNT, f"shop-{index}"))
            world.add_token(f"till-{index}", MENU, shop(index))
            self.connect(index, ("menu", f"shop-{index}", f"*.{index}"), write_only)

    def connect(
        self, index: int, patterns: tuple[str, ...], write_only: tuple[str, ...] = ()
    ) -> None:
        edge = self.world.add_edge(f"till-{index}", namespaces=patterns)
        if write_only:
            self.world.set_site(edge.name, Rights(patterns, write_only=write_only))
        edge.stop()
        challenge = self.handle(events.LinkOpened(index, b"t" * 32))[-1].message
        assert isinstance(challenge, Challenge)
        proof = PrivateKey(edge.secret).sign(
            dialler_context(CLUSTER, b"t" * 32, challenge.nonce, EDGE_PROTOCOLS)
        )
        self.handle(events.Arrived(index, EdgeProof(EDGE_PROTOCOLS, edge.name, proof, "")))
        self.handle(events.Arrived(index, Graft(None)))
        self.settle()

    def handle(self, event: events.PublisherEvent) -> list[events.Transmit]:
        with self.world.store.read() as txn:
            counting: Any = CountingTransaction(txn, self.work)
            effects = self.machine.handle(event, Now(self.now_ns, 0), counting)
        return [effect for effect in effects if isinstance(effect, events.Transmit)]

    def turn(self) -> list[tuple[int, Delta]]:
        return [
            (link, decode_signed(sent.message.signed, Delta))
            for sent in self.handle(events.Wake())
            if isinstance(sent.message, Push)
            for link in sent.links
        ]

    def settle(self) -> list[tuple[int, Delta]]:
        deltas = self.turn()
        while self.machine.wake_at_ns <= self.now_ns:
            deltas += self.turn()
        return deltas


def create_title(world: World, title: str) -> None:
    world.write(CreateNamespace(NamespaceId(title.encode().ljust(16)), ACCOUNT, title))


def revoke_token_of_shop(chain: Chain) -> None:
    key = chain.world.add_token("own", shop(3))
    chain.settle()
    chain.world.write(Delete(SYSTEM_NAMESPACE, key))


def test_token_reaches_the_stream_of_a_namespace_that_it_gains_and_so_does_its_end() -> None:
    chain = Chain(3)
    key = chain.world.add_token("own", shop(0))
    chain.settle()
    chain.world.add_token("own", shop(0), shop(1))
    assert has_token(chain.settle(), key) == {0: True, 1: True}
    chain.world.write(Delete(SYSTEM_NAMESPACE, key))
    assert has_token(chain.settle(), key) == {0: False, 1: False}


def test_token_that_gains_a_namespace_just_before_its_end_stays_at_no_edge() -> None:
    chain = Chain(3)
    key = chain.world.add_token("own", shop(0))
    chain.settle()
    chain.world.add_token("own", shop(0), shop(1))
    chain.world.write(Delete(SYSTEM_NAMESPACE, key))
    assert has_token(chain.settle(), key) == {0: False}


def has_token(deltas: list[tuple[int, Delta]], key: bytes) -> dict[int, bool]:
    """Return whether the last row of a token is a value, for each link that gets one."""
    return {
        link: is_value(row)
        for link, delta in deltas
        for _, sent_key, row, _ in delta.writes
        if key.startswith(sent_key)
    }


CHANGES: dict[str, tuple[Callable[[Chain], object], list[int]]] = {
    "write": (lambda chain: chain.world.put(b"k", namespace=shop(3)), [3]),
    "write that no edge holds": (lambda chain: chain.world.put(b"k", namespace=SECRETS), []),
    "token": (lambda chain: chain.world.add_token("own", shop(3), shop(4)), [3, 4]),
    "revoked token": (revoke_token_of_shop, [3]),
    "namespace": (lambda chain: create_title(chain.world, "orders.3"), [3]),
    "namespace that no edge holds": (lambda chain: create_title(chain.world, "shop-3b"), []),
    "rename": (lambda chain: chain.world.write(RenameNamespace(shop(3), "a.4")), [3, 4]),
    "rename within a stream": (
        lambda chain: chain.world.write(RenameNamespace(shop(3), "a.3")),
        [3],
    ),
    "site": (lambda chain: chain.connect(999, ("menu", "secrets")), []),
}


@pytest.mark.long
def test_change_costs_the_same_with_ten_times_the_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    costs = []
    for count in (9, 90):
        chain = Chain(count)
        for module, name in [(holdings, "holding_of"), (open_streams, "cut_delta")]:
            monkeypatch.setattr(module, name, _counting(chain.work, getattr(module, name)))
        cost = {}
        for name, (change, concerned) in CHANGES.items():
            chain.work.clear()
            change(chain)
            assert sorted(link for link, _ in chain.settle()) == concerned, name
            cost[name] = +chain.work
            chain.world.write(RenameNamespace(shop(3), "shop-3"))
            chain.settle()
        chain.work.clear()
        chain.handle(events.Arrived(3, PartRequest(None, VERSION_ZERO)))
        (sent,) = chain.handle(events.Wake())
        assert isinstance(sent.message, Part)
        costs.append((cost, chain.work["rows"]))
        monkeypatch.undo()
    assert costs[0] == costs[1]


def _counting(work: Work, function: Callable[..., object]) -> Callable[..., object]:
    def counted(*args: object) -> object:
        work[function.__name__] += 1
        return function(*args)

    return counted


@pytest.mark.long
def test_common_write_is_read_once_and_a_write_of_one_shop_passes_it() -> None:
    chain = Chain()
    chain.world.put(b"price")
    chain.work.clear()
    first = chain.turn()
    assert len(first) == TURN_DELTAS
    chain.world.put(b"sale", namespace=shop(SHOPS - 1))
    rest = chain.settle()
    assert rest[0][0] == SHOPS - 1
    assert [write[1] for write in rest[0][1].writes] == [b"price", b"sale"]
    assert sorted(link for link, _ in first + rest) == list(range(SHOPS))
    assert chain.work["row"] == 2


@pytest.mark.long
@pytest.mark.parametrize("title", ["private", "inbox"])
def test_waiting_stream_gets_no_write_to_a_namespace_that_it_has_lost(title: str) -> None:
    chain = Chain(4 * TURN_DELTAS, write_only=("inbox",))
    chain.connect(999, (MENU.hex(),))
    chain.world.put(b"before")
    chain.turn()
    chain.world.write(RenameNamespace(MENU, title))
    chain.turn()
    chain.world.put(b"secret")
    got = [link for link, delta in chain.settle() for write in delta.writes if b"secret" in write]
    assert got == [999]


def test_delta_leaves_out_a_row_that_was_read_for_another_stream() -> None:
    world = World()
    after = world.put(b"first")
    upto = world.put(b"secret")
    with world.store.read() as txn:
        log = read_log(txn, after, {MENU})
        changes = cut_delta(log, holding_of(Rights(("other",)), [], ACCOUNT), after)
    assert (changes.upto, changes.writes) == (upto, ())


@pytest.mark.long
def test_heartbeats_take_turns_and_pass_a_burst() -> None:
    chain = Chain()
    fill(chain.world, 1_000)
    chain.turn()
    chain.now_ns += HEARTBEAT_NS
    first = chain.turn()
    assert sum(not delta.writes for _, delta in first) == TURN_HEARTBEATS
    assert len(first) < TURN_HEARTBEATS + TURN_DELTAS
    assert {link for link, _ in first + chain.turn()} == set(range(SHOPS))


@pytest.mark.long
@pytest.mark.parametrize("kept_bytes_max", [0, 10**9])
def test_each_stream_gets_its_writes_once_and_in_order(
    monkeypatch: pytest.MonkeyPatch, kept_bytes_max: int
) -> None:
    monkeypatch.setattr(open_streams, "PUBLISHER_KEPT_BYTES_MAX", kept_bytes_max)
    monkeypatch.setattr(open_streams, "_STEP_BYTES", 50_000)
    count, random = 20, Random(1)
    chain = Chain(count)
    expected: list[list[bytes]] = [[] for _ in range(count)]
    deltas = []
    for number in range(150):
        index = random.randrange(count)
        key, concerned = b"%d" % number, list(range(count))
        if number % 10 == 0:
            key = chain.world.add_token(f"token-{number}", MENU, shop(index))
        elif number % 3 == 0:
            chain.world.write(Put(MENU, key, bytes(random.choice([1, 30_000]))))
        else:
            chain.world.put(key, namespace=shop(index))
            concerned = [index]
        for index in concerned:
            expected[index].append(key)
        deltas += chain.turn() if random.random() < 0.2 else []
    deltas += chain.settle()
    for index in range(count):
        own = [delta for link, delta in deltas if link == index]
        assert [write[1] for delta in own for write in delta.writes] == expected[index]
        assert [delta.after for delta in own[1:]] == [delta.upto for delta in own[:-1]]


def test_index_agrees_with_the_patterns_after_renames_and_reloads() -> None:
    chain, random = Chain(6), Random(2)
    patterns = [("*",), ("a*", "*b"), ("a*b*c",), (shop(1).hex(), "ab", "ab"), ("* *",), ("?",)]
    for index, own in enumerate(patterns, 100):
        chain.connect(index, own)
    directory = chain.machine.directory
    for step in range(60):
        title = "".join(random.choices("abc ?", k=random.randint(1, 3)))
        chain.world.judge(RenameNamespace(shop(random.randrange(6)), title))
        if step % 7 == 0:
            directory.forget()
        chain.settle()
        for index, own in enumerate(patterns, 100):
            records = directory.namespaces.values()
            stream = chain.machine.sessions[index].stream
            assert stream is not None
            assert stream.holding.namespaces == {
                record.namespace for record in records if matches(own, record, ACCOUNT)
            }
    for link in list(chain.machine.sessions):
        chain.handle(events.LinkEnded(link, "closed"))
    assert not chain.machine.streams
    assert not chain.machine.streams.holdings.subscribers


def test_system_rows_of_a_stream_continue_in_the_next_part() -> None:
    chain = Chain(2)
    chain.handle(
        events.Arrived(1, PartRequest((SYSTEM_NAMESPACE, namespace_key(MENU)), VERSION_ZERO))
    )
    (sent,) = chain.handle(events.Wake())
    assert isinstance(sent.message, Part)
    keys = [key for _, key, _ in decode_signed(sent.message.signed, RangeDelta).rows]
    assert keys[0] == namespace_key(shop(1))
    assert keys == sorted(keys)
    assert len(keys) == 4  # the tokens of both tills may read the menu, and so may `writer`
