"""GETs that repeat an earlier one of their gateway, compared with the general path.

Two gateways read one store, and get the same random requests while tokens, namespaces, keys and
clocks change. One of them remembers no GET.
"""

import json
import re
import socket
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from random import Random
from time import monotonic
from typing import Any, NamedTuple
from unittest.mock import Mock, patch

import pytest
import trio
from msgspec import structs

from kvp2p.core.data.operations import (
    CreateNamespace,
    Delete,
    DeleteNamespace,
    Put,
    RenameNamespace,
    refused,
)
from kvp2p.core.data.system_rows import Ancestor, Permission
from kvp2p.core.errors import ValueUnavailable
from kvp2p.core.ids import EpochId, NamespaceId, Stamp, make_version
from kvp2p.http.gateway import server
from kvp2p.http.gateway.connection import connection, repeated_get
from kvp2p.http.gateway.connection.slow_requests import SlowQueue
from kvp2p.http.gateway.native.get import GetHandler
from kvp2p.http.gateway.request.exchange import Exchange, Route
from kvp2p.http.gateway.request.routes import resolve, resolve_without_token
from kvp2p.http.gateway.response import values
from kvp2p.http.gateway.response.responses import refresh_heads
from kvp2p.http.gateway.server import Gateway
from kvp2p.runtime.audit.audit_log import AuditLog
from kvp2p.runtime.audit.settings import AuditSettings
from kvp2p.runtime.config import HttpSettings
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.reads.replica import Replica
from tests.fuzz.fake_node import FakeNode
from tests.fuzz.http_target import start_gateway
from tests.http.gateway.rig import (
    ACCOUNT,
    ADMIN,
    NAMESPACE,
    OTHER_NAMESPACE,
    READER,
    Reply,
    Wire,
    Writer,
    hex_version,
    make_store,
    request,
    rig,
)
from tests.http.gateway.tokens import set_signing_key
from tests.tiers import sample

pytestmark = pytest.mark.usefixtures("no_slow_requests")

START_S = 2_000_000_000
PROXY, INSIDE, OUTSIDE = "192.0.2.1", "10.0.0.1", "198.51.100.1"
KEYS = ("a/1", "a/2", "a:é", "b", "v1/words/b", "large", "missing")
_PARENT = Ancestor("0123456789abcdef", requests_per_second=6, bytes_per_second=4_000)
LIMITS: dict[str, dict[str, Any]] = {
    "free": {},
    "prefix": {"prefixes": (b"a/", b"large")},
    "requests": {"requests_per_second": 4},
    "bytes": {"bytes_per_second": 2_000},
    "addresses": {"addresses": ("10.0.0.0/8",), "requests_per_second": 5},
    "child": {"requests_per_second": 6, "ancestors": (_PARENT,)},
    "sibling": {"bytes_per_second": 4_000, "ancestors": (_PARENT,), "prefixes": (b"a",)},
    "one-namespace": {"namespaces": frozenset({OTHER_NAMESPACE})},
    "reads-one": {"only_in": {Permission.READ: frozenset({OTHER_NAMESPACE})}},
}


def _port_of(title: bytes) -> Any:
    return lambda *head: resolve_without_token(title, "http://data", *head)


# The kind of port of each connection, and the address of its other end.
CONNECTIONS = (
    *((resolve, address) for address in (PROXY, PROXY, INSIDE, OUTSIDE, "127.0.0.1")),
    (_port_of(b"words"), ""),
    (_port_of(b"other"), "127.0.0.1"),
)


class Side:
    """A gateway with its connections. `routed` counts the requests of its general path."""

    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway
        self.wires: list[Wire] = []
        self.routed = 0
        start = gateway.context.router.start

        def count(exchange: Exchange) -> None:
            self.routed += 1
            start(exchange)

        vars(gateway.context.router).update(start=count)

    def connect(self, number: int) -> Wire:
        resolver, address = CONNECTIONS[number]
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        with patch.object(connection, "client_address", return_value=address):
            self.gateway.serve(ours, resolver)
        return Wire(trio.SocketStream(trio.socket.from_stdlib_socket(theirs)))

    async def ask(self, number: int, data: bytes) -> Reply:
        reply = await self.wires[number].ask(data)
        if reply.headers.get("connection") == "close":
            await trio.aclose_forcefully(self.wires[number].stream)
            self.wires[number] = self.connect(number)
        return reply

    def close(self) -> None:
        for wire in self.wires:
            wire.stream.socket.close()

    def counts(self) -> dict[str, int]:
        samples = self.gateway.context.counters.samples() | self.gateway._rules.samples()
        wanted = re.compile("requests_total|received_bytes|duration_seconds_count")
        return {name: count for name, count in samples.items() if wanted.search(name)}


class Client(NamedTuple):
    """What stays the same in the requests of one program. `target` has {} for the key."""

    target: str
    token: str | None
    headers: dict[str, str]


class World:
    """A store and the clocks, which change at random."""

    def __init__(self, random: Random, writer: Writer) -> None:
        self.random = random
        self.writer = writer
        self.now_ms = START_S * 1_000
        self.sides: list[Side] = []
        self.versions = {key: [hex_version(1)] for key in KEYS}
        self.namespaces = [NAMESPACE, OTHER_NAMESPACE]
        writer.populate()
        self.changed_tokens = set(LIMITS)
        self.restore_tokens()
        for _ in range(25):
            self.write_key()
        writer.put_large(b"large", bytes(40_000))
        self.clients = [self.new_client() for _ in range(4)]

    def new_client(self) -> Client:
        choice = self.random.choice
        token = choice(list(LIMITS))
        namespace = choice(self.namespaces).hex()
        name = choice(("words", "other", namespace))
        rest = f"/client/v4/accounts/{ACCOUNT.hex()}/storage/kv/namespaces/{namespace}/values/{{}}"
        return choice(
            (
                Client(f"/v1/{name}/{{}}", token, {}),
                Client(f"/v1/{name}/{{}}?raw", token, {"User-Agent": "a program"}),
                Client("/{}?urlencoded=true", token, {"X-KV-Namespace": name}),
                Client(choice(("/{}", "/{}?urlencoded=true")), None, {}),
                Client(rest, token, {}),
                Client(rest, None, {"X-Auth-Key": token}),
            )
        )

    def request(self) -> bytes:
        random, choice = self.random, self.random.choice
        client, key = choice(self.clients), choice(KEYS)
        version = choice(self.versions[key][-2:])
        tags = (f'"{version}"',) * 4 + (f'W/"{version}"', f'"0", "{version}"', "*", version)
        changing = {
            "X-Forwarded-For": choice((INSIDE, OUTSIDE, f"{INSIDE}, {OUTSIDE}", "nonsense")),
            "X-Request-Id": str(random.random()),
            choice(("If-None-Match", "if-none-match")): choice(tags),
            "KV-Min-Version": choice((version,) * 4 + ("0" * 40, "f" * 40, version.upper())),
        }
        rare = {"Range": "bytes=1-", "If-Match": "*", "kv-min-version": version}
        if key in KEYS[-2:]:  # `Wire` would reject the two Vary lines of a value with Cache-Control
            rare["Origin"] = "null"
        headers = [
            *client.headers.items(),
            *(header for header in changing.items() if random.random() < 0.3),
            *(header for header in rare.items() if random.random() < 0.01),
        ]
        random.shuffle(headers)
        path = key.replace("é", "%C3%A9").replace("/", choice(("/", "%2F", "%2F")))
        method = "GET" if random.random() < 0.98 else "HEAD"
        return request(
            method, client.target.format(path), token=client.token, headers=dict(headers)
        )

    def write_key(self) -> None:
        choice = self.random.choice
        key, namespace = choice(KEYS[:-2]), choice(self.namespaces)
        metadata = choice((None, b'{"a":1}', b"\nCache-Control: max-age=5\r\n"))
        expires_at = choice((0, 0, self.now_ms // 1_000 + 2))
        put = Put(namespace, key.encode(), self.random.randbytes(30), metadata, expires_at)
        outcome = self.writer.write(choice((put,) * 5 + (Delete(namespace, key.encode()),)))
        if outcome.version is not None:
            self.versions[key].append(outcome.version.hex())

    def change_token(self) -> None:
        """Revoke a token, or give it other permissions, other limits or an expiry."""
        choice = self.random.choice
        token = choice(self.clients).token or "free"
        self.changed_tokens.add(token)
        if self.random.random() < 0.2:
            self.writer.revoke(token)
            return
        permission = choice((Permission.READ,) * 5 + (Permission.WRITE,))
        expires_at = choice((0, self.now_ms // 1_000 + 1))
        limits = LIMITS[choice((token, choice(list(LIMITS))))]
        self.writer.add_token(token, permission, expires_at=expires_at, **limits)

    def restore_tokens(self) -> None:
        for token in sorted(self.changed_tokens):
            self.writer.add_token(token, Permission.READ, **LIMITS[token])
        self.changed_tokens.clear()

    def change_namespaces(self) -> None:
        """Swap the titles, or replace a namespace with a new one."""
        first, second = self.namespaces
        if self.random.random() < 0.8:
            for namespace, title in ((first, "spare"), (second, "words"), (first, "other")):
                self.writer.write(RenameNamespace(namespace, title))
            self.namespaces = [second, first]
        else:
            self.namespaces[0] = NamespaceId(self.random.randbytes(16))
            self.writer.write(DeleteNamespace(first))
            self.writer.write(CreateNamespace(self.namespaces[0], ACCOUNT, "words"))

    def change_lag(self) -> None:
        since_ms = self.random.choice((0, 0, int(monotonic() * 1_000) - 3_600_000 or -1))
        for side in self.sides:
            node = side.gateway.context.node
            node.readiness = structs.replace(node.readiness, behind_since_ms=since_ms)
        refresh_heads(3_600 if since_ms else 0)

    def change(self) -> None:
        random = self.random
        self.now_ms += random.choice((0, 0, 0, 7, 131))
        if random.random() < 0.03:
            self.clients[random.randrange(len(self.clients))] = self.new_client()
        for change, chance in (
            (self.write_key, 0.03),
            (self.change_token, 0.006),
            (self.restore_tokens, 0.01),
            (self.change_namespaces, 0.002),
            (self.change_lag, 0.003),
        ):
            if random.random() < chance:
                change()


@asynccontextmanager
async def two_gateways(directory: Path, seed: int, logged: str) -> AsyncIterator[World]:
    """Yield a world whose second side has only the general path."""
    async with AsyncExitStack() as stack:
        # A tick between the two answers to a request could add KV-Lag to only one of them. Its
        # bytes count for the rate of a token. So only `change_lag` changes the heads.
        stack.enter_context(patch.object(server, "refresh_heads"))
        refresh_heads()
        stack.callback(refresh_heads)
        world = World(Random(seed), Writer(stack.enter_context(make_store(directory))))
        replica = stack.enter_context(Replica(directory))
        nursery = await stack.enter_async_context(trio.open_nursery())
        for name in ("short", "general"):
            log = AuditLog(AuditSettings(to=f"file:{name}.log", keys=logged), directory, "n1")
            stack.callback(log.close)
            node = FakeNode(nursery)
            vars(node).update(lost_ms=lambda: 0)
            settings = HttpSettings(trusted_proxies=(PROXY,))
            side = Side(start_gateway(nursery, node, replica, settings, log))
            side.gateway.token_checker._wall_s = lambda: world.now_ms / 1_000
            side.gateway._rules._clock_ns = lambda: world.now_ms * 1_000_000
            side.wires = [side.connect(number) for number in range(len(CONNECTIONS))]
            stack.callback(side.close)
            world.sides.append(side)
        replica.use_clock(lambda: world.now_ms / 1_000)
        vars(world.sides[1].gateway.context.repeated_gets).update(remember=lambda *_: None)
        yield world
        nursery.cancel_scope.cancel()


async def compare(world: World, requests: int) -> tuple[Counter[int], Counter[int]]:
    """Return the statuses of all responses, and of those that have skipped the general path."""
    short, general = world.sides
    statuses: Counter[int] = Counter()
    skipped: Counter[int] = Counter()
    for _ in range(requests):
        world.change()
        data = world.request()
        has_token = b"\nAuthorization" in data or b"\nX-Auth-Key" in data
        is_at_data_port = has_token == (world.random.random() < 0.9)
        number = world.random.choice(range(5) if is_at_data_port else (5, 6))
        routed = short.routed, general.routed
        reply = await short.ask(number, data)
        assert reply == await general.ask(number, data), (number, data)
        statuses[reply.status] += 1
        skipped[reply.status] += short.routed - routed[0] < general.routed - routed[1]
    assert short.counts() == general.counts()
    return statuses, +skipped


@pytest.mark.long
@pytest.mark.deadline_s(300)
@pytest.mark.parametrize("seed", sample(range(1, 13), in_ci=[1]))
async def test_random_gets_have_the_responses_and_counts_of_the_general_path(
    short_tmp_path: Path, seed: int
) -> None:
    async with two_gateways(short_tmp_path, seed, "none") as world:
        statuses, skipped = await compare(world, 3_000)
    assert statuses.keys() >= {200, 304, 400, 401, 403, 404, 429}
    assert skipped.keys() == {200, 304, 404}
    assert skipped.total() > 300  # or else the comparison proves little


@pytest.mark.long
async def test_each_get_is_logged_if_reads_are_logged(short_tmp_path: Path) -> None:
    async with two_gateways(short_tmp_path, 1, "all") as world:
        statuses, skipped = await compare(world, 300)
    short, general = (
        [json.loads(line)["status"] for line in (short_tmp_path / name).read_bytes().splitlines()]
        for name in ("short.log", "general.log")
    )
    assert (short, skipped) == (general, {})
    assert short.count(200) == statuses[200] > 0


async def test_get_of_one_connection_is_repeated_by_another(short_tmp_path: Path) -> None:
    async with two_gateways(short_tmp_path, 1, "none") as world:
        side = world.sides[0]
        tag = f'"{world.writer.put(b"a/1", b"v")}"'
        gets = [
            request("GET", f"/v1/{title}/a/1", token=token)
            for title in ("words", "other")
            for token in ("prefix", "requests")
        ]
        for get in gets:
            await side.ask(0, get)
        await side.ask(2, request("GET", "/healthz"))
        routed = side.routed
        lines = f"If-None-Match: {tag}\r\nKV-Min-Version: {tag[1:-1]}\r\nX-Id: 7\r\n\r\n".encode()
        statuses = [(await side.ask(2, get[:-2] + lines)).status for get in gets]
        assert (statuses[:2], side.routed) == ([304, 304], routed)


async def test_token_that_expires_ends_only_its_own_repeated_gets(short_tmp_path: Path) -> None:
    async with two_gateways(short_tmp_path, 1, "none") as world:
        side = world.sides[0]
        world.writer.put(b"a/1", b"v")
        for life_s, token in enumerate(("first", "second", "third"), 1):
            expires_at = world.now_ms // 1_000 + life_s
            world.writer.add_token(token, Permission.READ, expires_at=expires_at)

        async def statuses(*tokens: str) -> list[int]:
            gets = (request("GET", "/v1/words/a/1", token=token) for token in tokens)
            return [(await side.ask(0, get)).status for get in gets]

        assert await statuses("first", "second", "third", "prefix") == [200] * 4
        world.now_ms += 1_000
        assert await statuses("prefix", "first") == [200, 401]
        routed = side.routed
        assert (await statuses("second", "third"), side.routed) == ([200, 200], routed)
        world.now_ms += 1_000
        assert await statuses("second", "third", "second") == [401, 200, 401]


async def test_address_is_checked_for_each_connection_and_request(short_tmp_path: Path) -> None:
    async with two_gateways(short_tmp_path, 1, "none") as world:
        world.writer.put(b"k", b"v")
        for number, client, status in (
            (2, None, 200),
            (3, None, 403),
            (3, INSIDE, 403),  # it is not a trusted proxy
            (0, INSIDE, 200),
            (0, OUTSIDE, 403),
            (0, None, 403),
        ):
            headers = {"X-Forwarded-For": client} if client else {}
            get = request("GET", "/v1/words/k", token="addresses", headers=headers)
            for _ in range(2):
                assert (await world.sides[0].ask(number, get)).status == status


async def test_url_token_opens_only_its_key_however_often_it_is_used(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        set_signing_key(r)
        token = (await r.ask("POST", "/v1/words?url_token&key=k", b"")).json["token"]
        gets = [request("GET", f"/v1/words/{key}?token={token}", token=None) for key in ("k", "k2")]
        assert [(await wire.ask(gets[at])).status for at in (0, 0, 1)] == [404, 404, 403]


@pytest.mark.long
@pytest.mark.parametrize(
    "header",
    [
        ("Range", "bytes=1-"),
        ("If-Match", f'"{hex_version(1)}"'),
        ("If-None-Match", "*"),
        ("Origin", "null"),
        ("KV-Consistency", "none"),
    ],
)
async def test_header_that_changes_the_response_has_its_effect_each_time(
    short_tmp_path: Path, header: tuple[str, str]
) -> None:
    async with two_gateways(short_tmp_path, 1, "none") as world:
        world.writer.put(b"k", b"value")
        plain, get = (request("GET", "/v1/words/k", headers=more) for more in ({}, dict([header])))
        without, *replies = [await world.sides[0].ask(0, data) for data in (plain, get, get)]
        assert without != replies[0] == replies[1]


async def test_port_without_tokens_rejects_the_native_api_after_a_get(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect_to_namespace() as wire:
        gets = [request("GET", f"/{key}?urlencoded=true", token=None) for key in ("k", "v1/k")]
        assert [(await wire.ask(get)).status for get in gets] == [404, 400]


async def test_key_in_the_query_is_not_taken_for_the_key(short_tmp_path: Path) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        r.writer.put(b"v1/", b"right")
        for end in ("v1/", "v1/", "other"):
            target = f"/v1/?urlencoded=true&x/{end}"
            reply = await wire.ask(request("GET", target, headers={"X-KV-Namespace": "words"}))
            assert reply.body == b"right"


async def test_namespace_of_a_get_that_has_waited_for_a_fetch_is_not_kept_after_a_rename(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:

        async def fail_after_changes() -> None:
            await trio.lowlevel.checkpoint()
            r.writer.put(b"k", b"new")
            r.writer.swap_titles()
            r.gateway.context.batch.view.token(b"Bearer " + ADMIN.encode())  # as any request does
            raise ValueUnavailable("the object is gone")

        r.writer.put_large(b"k", bytes(40_000))
        read = Mock(try_hit=lambda: False, wait=fail_after_changes)
        monkeypatch.setattr(values, "needs_cache", lambda *_: True)
        monkeypatch.setattr(values.ValueResponses, "_open_cached", lambda *_: read)
        get = request("GET", "/v1/words/k")
        assert (await wire.ask(get)).body == b"new"
        assert not r.gateway.context.repeated_gets._kept
        assert (await wire.ask(get)).status == 404


async def test_repeated_get_waits_for_a_version_that_readers_do_not_see(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as wire:

        async def status_for(version: str) -> int:
            get = request("GET", "/v1/words/k", headers={"KV-Min-Version": version})
            return (await wire.ask(get)).status

        r.node.await_answer = lambda _: refused("not_caught_up", "behind")
        first, second = r.writer.put(b"k", b"1"), r.writer.put(b"k", b"2")
        assert [await status_for(version) for version in (first, second)] == [200, 200]
        assert await status_for(hex_version(r.writer.stamp)) == 503
        assert await status_for(make_version(1, Stamp(1), EpochId(b"else")).hex()) != 200
        third = r.writer.put(b"k", b"3")
        pending = [Mock(since=bytes.fromhex(second))]  # the third write lacks a chunk
        with (
            patch.object(StoreReadTransaction, "pending_rows", lambda _: iter(pending)),
            patch.object(GetHandler, "why_incomplete", return_value="it is receiving this key"),
        ):
            assert [await status_for(version) for version in (second, third)] == [200, 503]


async def test_repeated_get_waits_in_the_queue_of_a_token_with_slow_requests(
    short_tmp_path: Path,
) -> None:
    async with rig(short_tmp_path) as r, await r.connect() as slow, await r.connect() as other:
        get, others_get = (request("GET", "/v1/words/k", token=token) for token in (ADMIN, READER))
        await slow.ask(get)
        await other.ask(others_get)
        context = r.gateway.context
        holder = context.batch.view.holder(b"Bearer " + ADMIN.encode())
        context.batch.end()
        queue = context.slow_requests.queues[holder, Route.KEY] = SlowQueue(used_s=1)
        await slow.send(get)
        assert (await other.ask(others_get)).status == 404
        assert len(queue.waiting) == 1


async def test_token_with_endless_variants_cannot_fill_the_memory_or_keep_others_out(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(repeated_get, "HTTP_REPEATED_GETS_BYTES_MAX", 50_000)
    async with two_gateways(short_tmp_path, 1, "none") as world:
        side = world.sides[0]
        kept = side.gateway.context.repeated_gets._kept
        sizes = []
        for number in range(100):
            headers = {"Cache-Control": f"{number:01000}"}
            await side.ask(3, request("GET", "/v1/words/k", token=READER, headers=headers))
            await side.ask(2, request("GET", "/v1/words/k"))
            sizes.append(len(kept))
        assert 10 < max(sizes) < 20
        assert side.routed - 100 < 15
        kept.clear()
        await side.ask(3, request("GET", "/v1/words/k", token="unknown"))
        assert not kept
