"""What readers and the api process do in states of an edge that pass too quickly to be caught."""

from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing

from kvp2p.core.data.edges import EdgeProgress, Enrolment, Succession
from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import NamespaceId
from kvp2p.core.state.apply import write_alone
from kvp2p.http.api import server
from kvp2p.runtime.config import CONFIG_FILE, load_config
from kvp2p.runtime.ipc.member_client import EdgeClient
from kvp2p.runtime.listeners import open_unix_listener
from kvp2p.runtime.tokens.token_check import TokenChecker
from kvp2p.runtime.tokens.token_limits import SharedRates
from kvp2p.server.offline.data_directory import Created, create_cluster
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.replica import Replica
from kvp2p.store.reads.watch import Position, encode_position, expiries_upto
from tests.http.gateway.rig import NAMESPACE, hex_version, request, rig, version_of
from tests.waiting import until

MENU = NamespaceId(b"m" * 16)


def enrolment(generation: int) -> Enrolment:
    return Enrolment(Succession(generation, bytes([generation]) * 32, bytes(64)), ())


@pytest.fixture
def created(short_tmp_path: Path) -> Created:
    return create_cluster(short_tmp_path / "till", "till")


@pytest.fixture
def store(created: Created) -> Iterator[LmdbStore]:
    """The store of an edge with one key."""
    with LmdbStore.open(created.directory / "store") as opened:
        with opened.write() as txn:
            write_alone(txn, [CreateNamespace(MENU, created.account_id, "menu")], 1_000)
            write_alone(txn, [Put(MENU, b"tea", b"2.50")], 1_000)
            txn.set_enrolment(enrolment(0))
        yield opened


def test_namespace_that_is_still_arriving_is_not_read(created: Created, store: LmdbStore) -> None:
    checker, bearer = TokenChecker(str), f"Bearer {created.admin_token}".encode()
    with Replica(created.directory) as replica:

        def authorize() -> object:
            with replica.view() as view:
                checker.refresh(view)
                return checker.authorize(view, bearer, b"menu", Permission.READ)

        reads = (authorize, lambda: replica.get("menu", "tea"), lambda: replica.list(MENU))
        assert all(read() for read in reads)  # this fills the caches
        with store.write() as txn:
            txn.set_edge_progress(EdgeProgress(loading=(MENU,)))
        for read in reads:
            with pytest.raises(RequestError, match="not received all keys") as raised:
                read()
            assert raised.value.code == "not_ready"
        with store.write() as txn:
            txn.set_edge_progress(EdgeProgress())
        assert all(read() for read in reads)


def test_new_signing_key_ends_the_cached_tokens(created: Created, store: LmdbStore) -> None:
    with Replica(created.directory) as replica:
        with replica.view() as view:
            before = view.system_generation
        with store.write() as txn:
            txn.set_enrolment(enrolment(1))
        with replica.view() as view:
            assert view.system_generation != before


@pytest.mark.usefixtures("store")
def test_api_process_ends_when_idle_but_not_during_a_request(created: Created) -> None:
    config, path = load_config(created.directory / CONFIG_FILE), str(created.directory / "api.sock")
    listener, clock = open_unix_listener(path, backlog=1, mode=0o600), trio.testing.MockClock()

    async def pass_seconds(seconds: float) -> None:
        await trio.testing.wait_all_tasks_blocked()
        clock.jump(seconds)
        await trio.testing.wait_all_tasks_blocked()

    async def play(replica: Replica) -> None:
        serve = partial(
            server.serve,
            config,
            replica,
            node=EdgeClient("no.sock", "api"),
            listener=listener,
            announce_ready=lambda: None,
            stop=trio.Event(),
            rates=SharedRates(),
            idle_s=1.0,
        )
        async with trio.open_nursery() as nursery:
            async with await trio.open_unix_socket(path) as client:
                nursery.start_soon(serve)
                await client.send_all(b"GET /none HTTP/1.1\r\nHost: x\r\n")
                for seconds in (server.NODE_WAIT_S, 2, 5):
                    await pass_seconds(seconds)
                await client.send_all(b"\r\n")
                assert (await client.receive_some()).startswith(b"HTTP/1.1 404")
            await pass_seconds(0.9)
            assert nursery.child_tasks
            await pass_seconds(0.2)
            is_running = bool(nursery.child_tasks)
            nursery.cancel_scope.cancel()
        assert not is_running

    with closing(listener), Replica(created.directory) as replica:
        trio.run(play, replica, clock=clock)


async def test_watch_asks_the_node_for_a_position_that_the_edge_has_not_stored(
    short_tmp_path: Path,
) -> None:
    ahead = Position(version_of(hex_version(2**60)), expiries_upto(0))
    async with rig(short_tmp_path) as r, await r.connect() as wire:
        with r.writer.store.write() as txn:
            txn.set_enrolment(enrolment(0))
        r.gateway._watchers._view.replica.is_edge = True
        after = encode_position(ahead, NAMESPACE, b"")
        await wire.send(request("GET", f"/v1/words?watch&after={after}"))
        await until(lambda: r.node.awaited)
        (asked,) = r.node.awaited
        assert asked.version == ahead.version
