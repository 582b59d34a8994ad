"""All clients and the commands with real nodes that lag, pause, or are behind a broken proxy."""

import json
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import anyio
import pytest
import trio

from kvp2p import AsyncClient, Client
from kvp2p.client import Unavailable
from kvp2p.core.ids import ClusterId
from kvp2p.net.tls.authority import create_authority
from scripts.programs.cluster.cluster import Cluster
from tests.cli.conftest import Result
from tests.client.conftest import Connect
from tests.client.fake_server import answer
from tests.client.rig import KINDS, KVP2P, CuttingProxy, changes, client_of_kind, javascript
from tests.programs import output_of, running_program
from tests.system.cluster.rig import let_lead, until_equal
from tests.waiting import wait_until

pytestmark = pytest.mark.long

NEVER = b"never sent"


@pytest.fixture
def filled(cluster: Cluster, admin: Client, space: str) -> str:
    """Return a namespace in which all nodes have K=old. n1 leads."""
    let_lead(cluster, "n1")
    admin.put(space, "K", "old")
    trio.run(until_equal, cluster)
    return space


@pytest.fixture
def silent() -> Iterator[str]:
    """Return an address that accepts connections, and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


@contextmanager
def readers(urls: Sequence[str], token: str, space: str) -> Iterator[list[Callable[[], object]]]:
    """Yield functions that return the text of K: a call and a mirror of each kind of client."""
    with ExitStack() as stack:
        setup = f'const mirror = await kv.mirror("{space}");'
        js = stack.enter_context(javascript(urls, token, setup))
        found = [partial(js, f'kv.get("{space}", "K")'), partial(js, 'mirror.get("K")')]
        for kind in KINDS:
            client = stack.enter_context(client_of_kind(kind, urls, token, retry_s=60))
            mirror = stack.enter_context(client.mirror(space))
            found += [partial(_text, client.get, space, "K"), partial(_text, mirror.get, "K")]
        yield list(found)


def _text(get: Callable[..., bytes | None], *arguments: str) -> str | None:
    value = get(*arguments)
    return None if value is None else value.decode()


def wait_for_all(reads: Sequence[Callable[[], object]], value: str | None) -> None:
    wait_until(lambda: [read() for read in reads] == [value] * len(reads))


@pytest.mark.exhaustive
def test_clients_leave_a_member_that_is_cut_off_and_return_to_it(
    cluster: Cluster, admin: Client, filled: str, run_command: Callable[..., Result]
) -> None:
    with (
        CuttingProxy(cluster.urls[2], NEVER) as first,
        readers([first.url, *cluster.urls[:2]], cluster.token, filled) as reads,
    ):
        wait_for_all(reads, "old")
        with cluster.partition("n3"):
            admin.delete(filled, "K")
            wait_for_all(reads, None)
            get = ("get", filled, "K", "--url", f"{cluster.urls[2]},{cluster.urls[0]}")
            wait_until(lambda: run_command(*get).status == 1)
            first.targets.clear()

        def has_returned(read: Callable[[], object]) -> bool:
            first_reads = first.targets.count(target := b"/v1/%b/K?raw" % filled.encode())
            read()
            return first.targets.count(target) > first_reads

        wait_until(lambda: all(list(map(has_returned, reads[::2]))))
        wait_until(lambda: sum(b"?watch" in target for target in first.targets) >= len(reads) / 2)
        admin.put(filled, "K", "new")
        wait_for_all(reads, "new")


@pytest.mark.exhaustive
def test_cancelled_calls_move_the_client_on(cluster: Cluster, filled: str) -> None:
    urls = [cluster.urls[2], cluster.urls[0]]

    async def read_ten_times(client: AsyncClient, values: list[bytes | None]) -> None:
        for _ in range(10):
            with anyio.move_on_after(2):
                values.append(await client.get(filled, "K"))

    async def count_reads() -> int:
        async with AsyncClient(urls) as client:
            await client.get(filled, "K")
            with cluster.pause("n3"):
                await read_ten_times(client, values := list[bytes | None]())
        return values.count(b"old")

    for backend in ("trio", "asyncio"):
        assert anyio.run(count_reads, backend=backend) >= 6
    with javascript(urls, cluster.token) as js:
        assert js(f'kv.get("{filled}", "K")') == "old"
        with cluster.pause("n3"):
            read = f'kv.get("{filled}", "K", {{ signal: AbortSignal.timeout(2_000) }})'
            assert [js(read) for _ in range(10)].count("old") >= 6


def test_first_write_skips_a_silent_address(
    connect: Connect, admin: Client, space: str, silent: str
) -> None:
    connect([silent, admin.url], retry_s=0).put(space, "K", "v")


def test_programs_skip_a_silent_address_and_end(
    cluster: Cluster, admin: Client, filled: str, silent: str
) -> None:
    urls = [silent, admin.url]
    with javascript(urls, cluster.token) as js:
        assert len(js(f'kv.put("{filled}", "K", "js")')) == 40
    for words, printed in (
        (("get", filled, "K"), "js"),
        (("put", filled, "K", "new", "--wait"), ""),
        (("run", filled, "--", "printenv", "K"), "new"),
    ):
        began = time.monotonic()
        assert output_of([KVP2P, "--url", ",".join(urls), *words]).startswith(printed)
        assert time.monotonic() - began < 14, "one request to the silent address takes 15 s"


def test_command_waits_only_once_for_a_silent_address(
    admin: Client, filled: str, run_command: Callable[..., Result]
) -> None:
    with CuttingProxy(admin.url, NEVER) as first:
        first.page = b"H"  # the rest of the response never comes
        for words in (("history", filled, "K"), ("export", filled)):
            first.targets.clear()
            assert run_command(*words, "--url", f"{first.url},{admin.url}").status == 0
            assert set(first.targets) == {b"/healthz"}


HANGING_LOOKUP = """
import socket, sys, threading, kvp2p

look_up = socket.getaddrinfo
socket.getaddrinfo = lambda host, *more, **named: (
    threading.Event().wait() if host == "hangs.example" else look_up(host, *more, **named)
)
print(kvp2p.Client(["http://hangs.example", sys.argv[1]]).get(sys.argv[2], "K"))
"""


def test_lookup_that_never_returns_holds_up_neither_a_call_nor_the_exit(
    admin: Client, filled: str
) -> None:
    assert output_of([sys.executable, "-c", HANGING_LOOKUP, admin.url, filled]) == "b'old'\n"


def test_client_with_one_address_sends_no_probe(
    cluster: Cluster, filled: str, run_command: Callable[..., Result]
) -> None:
    with CuttingProxy(cluster.urls[0], NEVER) as proxy:
        with readers([proxy.url], cluster.token, filled) as reads:
            assert [read() for read in reads] == ["old"] * len(reads)
        assert run_command("put", filled, "K", "new", "--url", proxy.url).status == 0
        assert len(proxy.targets) == len(reads) + 1


@pytest.mark.parametrize("status", [404, 403, 302])
def test_watches_outlive_the_pages_of_a_proxy(
    cluster: Cluster, admin: Client, filled: str, status: int
) -> None:
    with CuttingProxy(cluster.urls[0], NEVER) as proxy, ExitStack() as stack:
        setup = f"""
            const events = kv.watch("{filled}", {{ skipExisting: true }});
            const nextKey = async () => (await events.next()).value.key ?? nextKey();
        """
        js = stack.enter_context(javascript([proxy.url], cluster.token, setup))
        js("events.next()")
        client = stack.enter_context(Client(proxy.url))

        def mend(failure: Unavailable) -> None:
            if failure.status == status:
                proxy.page = b""

        events = client.watch(filled, skip_existing=True, on_break=mend)
        assert next(events).event == "ready"
        proxy.page = answer(status, b"no route")
        proxy.disconnect()
        proxy.targets.clear()
        js("void (globalThis.pending = nextKey())")
        wait_until(lambda: len(proxy.targets) >= 2)
        admin.put(filled, "K", "new")
        assert changes(events, 1)[0].key == "K"
        assert js("pending") == "K"


def test_mirrors_start_from_their_file_while_a_proxy_has_no_route(
    cluster: Cluster, admin: Client, filled: str, tmp_path: Path
) -> None:
    admin.mirror(filled, file=(file := tmp_path / "copy")).close()
    with CuttingProxy(admin.url, NEVER) as proxy, Client(proxy.url, retry_s=0) as client:
        proxy.page = answer(404, b"404 page not found")
        assert client.mirror(filled, file=file) == {"K": b"old"}
        with pytest.raises(Unavailable):
            client.get(filled, "K")
        setup = f'const mirror = await kv.mirror("{filled}", "", {json.dumps({"file": str(file)})})'
        with javascript([proxy.url], cluster.token, setup) as js:
            assert js('mirror.get("K")') == "old"


def test_running_clients_read_a_replaced_ca_file(
    cluster: Cluster, filled: str, tmp_path: Path
) -> None:
    url, ca_file = cluster.urls[0].replace("http:", "https:"), tmp_path / "ca.pem"
    ca_file.write_text(create_authority(ClusterId(bytes(16)), bytes(32), time.time()).certificate)
    log, folder = tmp_path / "log", tmp_path / "files"
    with ExitStack() as stack:
        clients = [
            stack.enter_context(client_of_kind(kind, url, ca_file=ca_file, retry_s=0))
            for kind in KINDS
        ]
        sync = (KVP2P, "--url", url, "--ca-file", ca_file, "sync", filled, "--to", folder)
        output = stack.enter_context(log.open("w"))
        stack.enter_context(running_program([*sync, "--timeout", "1"], stderr=output))
        wait_until(lambda: "unknown authority" in log.read_text())
        ca_file.write_text("half a file")
        for client in clients:
            with pytest.raises(Unavailable, match="unknown authority"):
                client.get(filled, "K")
        ca_file.write_bytes((cluster.node("n1").directory / "ca.pem").read_bytes())
        assert [client.get(filled, "K") for client in clients] == [b"old"] * len(KINDS)
        wait_until(lambda: list(folder.rglob("K")))
