"""Each call of the Python clients against real nodes: blocking, under trio and under asyncio."""

import asyncio
import gzip
import os
import subprocess
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, assert_type

import anyio
import httpx
import pytest
import trio

from kvp2p import AsyncClient, Client
from kvp2p.client import (
    Change,
    ConditionFailed,
    KeyDelete,
    KeyIncrement,
    KeyPut,
    RequestFailed,
    Unavailable,
)
from kvp2p.client.calls import Calls
from kvp2p.core.errors import ConfigError
from scripts.programs.cluster.cluster import Cluster
from tests.client.conftest import Connect
from tests.client.rig import changes, until_ready
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

ODD_KEYS = ["%2F", "...", "/", "a b+c", "a/../b", "a//b/.", "a?b#c&d=e", "nul\0", "é😀"]


def test_keys_values_and_metadata_arrive_unchanged(connect: Connect, space: str) -> None:
    client = connect()
    versions = [client.put(space, key, key, metadata={"of": key}) for key in ODD_KEYS]
    assert [(key.name, key.version) for key in client.list(space)] == list(
        zip(ODD_KEYS, versions, strict=True)
    )
    assert [key.name for key in client.list(space, "a b+")] == ["a b+c"]
    for key, version in zip(ODD_KEYS, versions, strict=True):
        found = client.find(space, key)
        assert found is not None
        assert (found.value, found.version, found.metadata) == (key.encode(), version, {"of": key})
    large = bytes(range(256)) * 1_000
    client.put(space, "large", large, expires_in_s=600)
    found = client.find(space, "large")
    assert found is not None
    assert found.value == large
    assert found.expires_at == pytest.approx(time.time() + 600, abs=200)
    client.delete(space, "large")
    assert assert_type(client.get(space, "large"), bytes | None) is None


@pytest.mark.long
def test_linearizable_reads_show_the_writes_of_another_client(
    connect: Connect, admin: Client, urls: list[str]
) -> None:
    reader, title = connect(urls[2]), uuid.uuid4().hex[:12]
    admin.create_namespace(title)
    assert title in [namespace.title for namespace in reader.namespaces(linearizable=True)]
    for value in (b"1", bytes(1 << 20), b"2"):
        version = admin.put(title, "k", value)
        assert reader.get(title, "k", linearizable=True) == value
        assert [key.version for key in reader.list(title, linearizable=True)] == [version]
    admin.delete(title, "k")
    assert reader.find(title, "k", linearizable=True) is None


@pytest.mark.long
def test_refused_requests_raise_the_code_of_the_node(connect: Connect, space: str) -> None:
    client = connect()
    refused: list[tuple[str, Any]] = [
        ("namespace_not_found", lambda: client.get("unknown", "k")),
        ("namespace_not_found", lambda: next(client.watch("unknown"))),
        ("url_too_long", lambda: client.get(space, "k" * 70_000)),
        ("bad_position", lambda: next(client.watch(space, after="?"))),
        ("unauthorized", lambda: connect(token="kv_wrong").put(space, "k", "v")),
        ("bad_expiry", lambda: client.put(space, "k", "v", expires_in_s=0)),
        ("bad_condition", lambda: client.delete(space, "k", if_exists=False)),
        # Without escapes, these two would delete the namespace.
        ("bad_key", lambda: client.delete(space, ".")),
        ("namespace_not_found", lambda: client.delete(".", space)),
        ("bad_key", lambda: client.delete(space, "")),
    ]
    for code, call in refused:
        with pytest.raises(RequestFailed) as raised:
            call()
        assert (raised.value.code, raised.value.retryable) == (code, False)
    with pytest.raises(ValueError, match="line breaks"):
        client.put(space, "k", "v", if_version="a\r\nb: c")
    with pytest.raises(TypeError):
        client.put(space, "k", 5)
    assert list(client.list(space)) == []


@pytest.mark.long
def test_conditions_guard_single_and_atomic_writes(connect: Connect, space: str) -> None:
    client = connect()
    old = client.put(space, "a", "1", if_exists=False)
    new = client.put(space, "a", "2", if_version=old)
    failing: list[Any] = [
        lambda: client.put(space, "a", "x", if_exists=False),
        lambda: client.put(space, "b", "x", if_exists=True),
        lambda: client.put(space, "a", "x", if_version=old),
        lambda: client.delete(space, "a", if_version=old),
        lambda: client.delete(space, "b", if_exists=True),
        lambda: client.write(space, [KeyPut("b", "x"), KeyDelete("a", if_version=old)]),
        lambda: client.write(space, [KeyPut("b", "x"), KeyPut("a", "x", if_exists=False)]),
    ]
    for call in failing:
        with pytest.raises(ConditionFailed):
            call()
    assert [(key.name, key.version) for key in client.list(space)] == [("a", new)]
    both = client.write(
        space,
        [
            KeyDelete("a", if_version=new),
            KeyPut("b", b"\xff", metadata=0),
            KeyPut("c", "é", expires_in_s=600),
        ],
    )
    assert [(k.name, k.version, k.metadata, bool(k.expires_at)) for k in client.list(space)] == [
        ("b", both, 0, False),
        ("c", both, None, True),
    ]
    assert (client.get(space, "b"), client.get(space, "c")) == (b"\xff", "é".encode())


@pytest.mark.long
def test_list_follows_pages_and_groups_keys(admin: Client, space: str) -> None:
    names = [f"{folder}/{number:03}" for folder in "abcde" for number in range(250)]
    for start in range(0, len(names), 250):
        admin.write(space, [KeyPut(name, "") for name in names[start : start + 250]])
    assert [key.name for key in admin.list(space)] == names
    first = admin.list_page(space, delimiter="/", limit=3)
    last = admin.list_page(space, delimiter="/", cursor=first.cursor)
    assert (first.prefixes, last.prefixes, last.cursor) == (("a/", "b/", "c/"), ("d/", "e/"), None)


@pytest.mark.long
def test_history_follows_pages_and_old_values_can_be_read(admin: Client, space: str) -> None:
    versions = [admin.put(space, "k", str(number), metadata=number) for number in range(101)]
    deleted = admin.delete(space, "k")
    history = list(admin.history(space, "k"))
    assert [past.version for past in history] == [deleted, *reversed(versions)]
    assert [(past.event, past.has_value, past.size, past.metadata) for past in history[:2]] == [
        ("delete", False, None, None),
        ("put", True, 3, 100),
    ]
    found = admin.find(space, "k", version=versions[7])
    assert found is not None
    assert (found.value, found.metadata) == (b"7", 7)
    assert admin.find(space, "k", version=deleted) is None


@pytest.mark.long
def test_watch_yields_the_state_then_changes_and_resumes(connect: Connect, space: str) -> None:
    client = connect()
    first = client.put(space, "f +/a", "é\u2028\n", metadata=[1])
    events = client.watch(space, "f +/", values=True)
    (existing,) = until_ready(events)
    assert existing == Change("put", "f +/a", first, "é\u2028\n".encode(), 6, [1], position="0")
    client.put(space, "other", "")
    client.write(space, [KeyDelete("f +/a"), KeyPut("f +/b", b"\xff")])
    client.put(space, "f +/large", bytes(40_000))
    seen = changes(events, 3)
    assert [
        (change.event, change.key, change.value, change.size, change.has_more) for change in seen
    ] == [
        ("delete", "f +/a", None, None, True),
        ("put", "f +/b", b"\xff", 1, False),
        ("put", "f +/large", bytes(40_000), 40_000, False),
    ]
    for event, following in ((seen[0], seen), (seen[1], seen[2:])):
        resumed = until_ready(client.watch(space, "f +/", after=event.position))
        assert [change.key for change in resumed] == [change.key for change in following]
    assert next(client.watch(space, skip_existing=True)).event == "ready"
    assert next(client.watch(space, after=existing.position)).event == "reset"
    client.delete_namespace(space)
    with pytest.raises(RequestFailed) as raised:
        changes(events, 9)
    assert raised.value.code == "namespace_not_found"
    assert space not in [namespace.title for namespace in client.namespaces()]


@pytest.mark.parametrize(
    "run", [trio.run, lambda main: asyncio.run(main())], ids=["trio", "asyncio"]
)
def test_cancelled_or_closed_watch_closes_its_connection(space: str, run: Any) -> None:
    async def main() -> None:
        async with AsyncClient() as client:
            pool = client._transport.pool
            opened: list[Any] = []
            with anyio.CancelScope() as scope:
                async for _ in client.watch(space):
                    opened += pool.busy
                    scope.cancel()
            assert [connection.socket.fileno() for connection in opened] == [-1]
            events = client.watch(space)
            assert assert_type(await anext(events), Change).event == "ready"
            [connection] = pool.busy
            await events.aclose()
            assert connection.socket.fileno() == -1
            assert not pool.busy

    run(main)


@pytest.mark.long
def test_watch_has_all_large_values_when_it_is_ready(connect: Connect, space: str) -> None:
    client, large = connect(), b"\xff" * 300_000
    for key in ("a", "deleted", "replaced"):
        client.put(space, key, large)
    client.put(space, "small", "1")
    events = client.watch(space, values=True)
    assert next(events).key == "small", "the stream is read first"
    client.delete(space, "deleted")
    client.put(space, "replaced", large[1:])
    seen = [(change.event, change.key, change.value) for change in until_ready(events)]
    assert seen == [
        ("put", "a", large),
        ("delete", "deleted", None),
        ("put", "replaced", large[1:]),
    ]
    client.write(space, [KeyPut("b", large[:50_000]), KeyPut("c", large[:60_000])])
    client.put(space, "c", "replaced")
    assert [(change.value, change.has_more) for change in changes(events, 2)] == [
        (large[:50_000], True),
        (large[:60_000], False),
    ]
    first = next(client.watch(space, values=True, large_values=False))
    assert (first.key, first.value, first.size) == ("a", None, len(large))


@pytest.mark.long
def test_watch_waits_until_its_token_may_read_a_large_value(admin: Client, space: str) -> None:
    admin.put(space, "k", bytes(40_000))
    wanted = {"name": space, "permissions": ["read"], "requests_per_second": 1}
    with Client(token=admin.admin("POST", "/tokens", wanted)["token"], retry_s=0) as client:
        assert [change.value for change in until_ready(client.watch(space, values=True))] == [
            bytes(40_000)
        ]


def test_url_token_reads_only_below_its_prefix(admin: Client, space: str, urls: list[str]) -> None:
    admin.write(space, [KeyPut("open/a", "1"), KeyPut("secret", "2")])
    with pytest.raises(RequestFailed, match="prefix is empty"):
        admin.url_token(space, "")
    made = admin.url_token(space, "open/", expires_in_s=300)
    assert made.expires_at == pytest.approx(time.time() + 300, abs=200)
    answers = [
        httpx.get(f"{urls[0]}/v1/{space}/{key}?token={made.token}", trust_env=False)
        for key in ("open/a", "secret")
    ]
    assert [answer.status_code for answer in answers] == [200, 403]


@pytest.mark.long
def test_https_needs_the_authority_of_the_cluster(
    connect: Connect, cluster: Cluster, space: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = cluster.node("n2")
    url = node.url.replace("http:", "https:")
    with pytest.raises(Unavailable, match="unknown authority") as raised:
        connect(url, retry_s=0).put(space, "k", "lost")
    assert raised.value.code == "not_sent"
    version = connect(url, ca_file=node.ca_file).put(space, "k", "v")
    monkeypatch.setenv("KVP2P_CA_FILE", node.ca_file)
    assert changes(connect(url).watch(space), 1)[0].version == version
    large = os.urandom(8_000_000)  # more than the buffers of a connection hold
    client = connect(url, ca_file=Path(node.ca_file).read_text())
    client.put(space, "large", large)
    assert client.get(space, "large") == large


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (
            {"url": "10.0.0.1:8787"},
            "invalid url '10.0.0.1:8787': it must be the URL of a data port",
        ),
        ({"url": []}, "url is an empty list"),
        ({"token": "kv_a\n"}, "the token has invalid characters"),
        ({"ca_file": "missing.pem"}, "the CA file missing.pem cannot be used"),
    ],
)
def test_invalid_settings_are_explained(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Client(**settings)


@pytest.mark.long
def test_clients_load_only_when_used_and_without_lmdb() -> None:
    program = (
        "import sys, kvp2p.cli.main, kvp2p; assert 'http.client' not in sys.modules;"
        "kvp2p.Client, kvp2p.AsyncClient; assert not {'lmdb', 'anyio'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_both_clients_have_every_call() -> None:
    calls = {name for name in vars(Calls) if not name.startswith("_")}
    assert calls <= vars(Client).keys() & vars(AsyncClient).keys()


@pytest.mark.long
def test_compressed_value_keeps_its_bytes_and_headers(connect: Connect, space: str) -> None:
    client, value = connect(), gzip.compress(os.urandom(40_000))
    headers = {"content-type": "text/css", "content-encoding": "gzip"}
    client.put(space, "a", value, headers=headers)
    client.write(space, [KeyPut("b", value, headers=headers)])
    for key in "ab":
        found = client.find(space, key)
        assert found is not None
        assert (found.value, found.headers) == (value, headers)
        assert [past.headers for past in client.history(space, key)] == [headers]
        watch = client.watch(space, key, values=True)
        assert [(change.value, change.headers) for change in changes(watch, 1)] == [
            (value, headers)
        ]
    with pytest.raises(ValueError, match="but not 'Expires'"):
        client.put(space, "a", value, headers={"Expires": "0"})


@pytest.mark.long
def test_counter_of_one_second_begins_again_at_another_node(
    admin: Client, urls: list[str], space: str
) -> None:
    assert admin.increment(space, "n", 5, expires_in_s=1) == 5
    with Client(urls[1]) as follower:
        wait_until(lambda: follower.get(space, "n", linearizable=True) is None)
        assert [follower.increment(space, "n") for _ in range(2)] == [1, 2]


@pytest.mark.long
def test_many_keys_and_lists_have_their_values(connect: Connect, space: str) -> None:
    client = connect()
    stored = {key: key.encode() for key in ODD_KEYS} | {"empty": b"", "large": os.urandom(40_000)}
    for key, value in stored.items():
        client.put(space, key, value)
    many = client.get_many(space, [*stored, "missing"], linearizable=True)
    assert {key: found.value for key, found in many.items()} == stored
    assert {key.name: key for key in client.list(space, values=True)} == many


@pytest.mark.long
def test_many_keys_never_show_half_of_an_atomic_write(
    admin: Client, urls: list[str], space: str
) -> None:
    transfer = [KeyIncrement("from", -1), KeyIncrement("to")]
    with Client(urls[1]) as follower, ThreadPoolExecutor(3) as pool:
        writes = [pool.submit(admin.write, space, transfer) for _ in range(100)]
        while not writes[-1].done():
            both = follower.get_many(space, ["from", "to"]).values()
            assert sum(int(found.value or b"") for found in both) == 0
    assert sorted(write.result().values["to"] for write in writes) == list(range(1, 101))
