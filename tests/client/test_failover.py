"""The Python clients and `kvp2p watch` while connections, links and nodes fail."""

import json
from collections.abc import Callable
from contextlib import ExitStack
from itertools import islice
from pathlib import Path

import pytest
import trio

from kvp2p import Client
from kvp2p.client import KeyPut, OutcomeUnknown, Unavailable
from scripts.programs.cluster.cluster import Cluster
from tests.cli.conftest import Result
from tests.client.conftest import Connect
from tests.client.rig import (
    KINDS,
    KVP2P,
    NOWHERE,
    CuttingProxy,
    changes,
    client_of_kind,
    json_lines,
    until_ready,
)
from tests.system.cluster.rig import let_lead, until_equal

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_request_that_was_not_sent_goes_to_the_next_node(
    connect: Connect, space: str, urls: list[str]
) -> None:
    version = connect([NOWHERE, urls[1]]).put(space, "k", "v")
    assert changes(connect([NOWHERE, urls[1]]).watch(space), 1)[0].version == version
    alone = connect(NOWHERE, retry_s=0)
    for call in (lambda: alone.put(space, "k", "v"), lambda: next(alone.watch(space))):
        with pytest.raises(Unavailable, match=f"cannot reach {NOWHERE}: connection refused"):
            call()


@pytest.mark.long
def test_write_whose_answer_is_lost_is_not_repeated(
    connect: Connect, space: str, urls: list[str]
) -> None:
    with CuttingProxy(urls[0], b"HTTP/1.1") as proxy:
        client = connect([proxy.url, urls[0]])
        with pytest.raises(OutcomeUnknown, match=f"no answer from {proxy.url}"):
            client.put(space, "k", "once")
        client.put(space, "k", "second")  # at the other node, or this answer would be lost too
        assert [past.size for past in client.history(space, "k")] == [6, 4]
        # A read whose answer is lost is repeated.
        assert connect([proxy.url, urls[0]]).get(space, "k") == b"second"


@pytest.mark.long
def test_admin_request_goes_to_the_next_node_unless_it_concerns_one_node(
    connect: Connect, urls: list[str]
) -> None:
    with CuttingProxy(urls[0], b"HTTP/1.1") as proxy:
        client = connect([proxy.url, urls[1]])
        assert client.admin("GET", "/settings")["acknowledge"] == "majority"
    with pytest.raises(ValueError, match="concerns one node"):
        client.admin("POST", "/leader/force")


@pytest.mark.long
def test_import_sends_the_remaining_keys_to_the_next_node(
    run_command: Callable[..., Result], space: str, urls: list[str], tmp_path: Path
) -> None:
    file = tmp_path / "bulk.json"
    file.write_text(json.dumps([{"key": f"k{number}", "value": "v"} for number in range(4_000)]))
    with CuttingProxy(urls[0], b'{"results"') as proxy:
        options = ("--url", f"{proxy.url},{urls[1]}", "--json")
        result = run_command("import", space, str(file), *options)
    assert result.status == 4
    assert "0 refused" in result.err
    assert " 0 not sent" in result.err


@pytest.mark.long
def test_write_whose_answer_is_late_is_not_repeated(
    connect: Connect, admin: Client, space: str, urls: list[str]
) -> None:
    with CuttingProxy(urls[0], b"HTTP/1.1", stays_silent=True) as proxy:
        with pytest.raises(OutcomeUnknown, match=f"no answer from {proxy.url}: timed out"):
            connect([proxy.url, urls[0]], timeout_s=2).put(space, "k", "once")
        changes(admin.watch(space), 1)
        assert len(list(admin.history(space, "k"))) == 1


@pytest.mark.long
def test_read_after_failover_waits_for_the_own_write(
    cluster: Cluster, admin: Client, space: str, urls: list[str]
) -> None:
    admin.put(space, "k", "old")
    trio.run(until_equal, cluster)
    with ExitStack() as stack:
        proxy = stack.enter_context(CuttingProxy(urls[0], b"never sent"))
        clients = [
            stack.enter_context(client_of_kind(kind, [proxy.url, urls[2]], retry_s=0))
            for kind in KINDS
        ]
        let_lead(cluster, "n1")
        with cluster.partition("n3"):
            versions = [client.put(space, "k", "new") for client in clients]
            proxy.close()
            with Client(urls[2]) as stranger:
                assert stranger.get(space, "k") == b"old"
            with pytest.raises(Unavailable):
                clients[0].find(space, "k", version=versions[0])
            for client in clients:
                with pytest.raises(Unavailable) as raised:
                    client.get(space, "k")
                assert raised.value.code == "not_caught_up"
        trio.run(until_equal, cluster)
        assert [client.get(space, "k") for client in clients] == [b"new"] * len(KINDS)


@pytest.mark.long
def test_node_that_is_cut_off_answers_no_linearizable_read(
    cluster: Cluster, admin: Client, space: str, urls: list[str], run_command: Callable[..., Result]
) -> None:
    admin.put(space, "k", "old")
    trio.run(until_equal, cluster)
    get, keys = ("get", space, "k", "--url", urls[2]), ("list", space, "--url", urls[2])
    let_lead(cluster, "n1")
    with cluster.partition("n3"):
        admin.put(space, "k", "new")
        assert run_command(*get).out == b"old"
        for command in (get, keys):
            refused = run_command(*command, "--linearizable")
            assert (refused.out, "linearizable read" in refused.err) == (b"", True)
    with Client(urls[2], retry_s=60) as client:
        assert client.get(space, "k", linearizable=True) == b"new"
    assert run_command(*get, "--linearizable").out == b"new"


@pytest.mark.long
@pytest.mark.parametrize("stays_silent", [False, pytest.param(True, marks=pytest.mark.long)])
def test_group_that_is_cut_in_two_is_delivered_whole_and_once(
    connect: Connect,
    admin: Client,
    space: str,
    urls: list[str],
    monkeypatch: pytest.MonkeyPatch,
    stays_silent: bool,
) -> None:
    if stays_silent:
        monkeypatch.setattr("kvp2p.client.watching.SILENCE_S_MAX", 3.0)
    breaks: list[Unavailable] = []
    with CuttingProxy(urls[0], b"middle", stays_silent=stays_silent) as proxy:
        events = connect([proxy.url, urls[1]]).watch(space, on_break=breaks.append)
        until_ready(events)
        admin.write(space, [KeyPut("first", ""), KeyPut("middle", "")])
        admin.put(space, "third", "")
        seen = changes(events, 3)
        assert proxy.has_stopped
    assert [(change.key, change.has_more) for change in seen] == [
        ("first", True),
        ("middle", False),
        ("third", False),
    ]
    assert ("timed out" if stays_silent else "closed the connection") in breaks[0].message


def test_watches_miss_nothing_when_their_node_is_killed(
    cluster: Cluster, admin: Client, space: str, urls: list[str]
) -> None:
    let_lead(cluster, "n1")
    with ExitStack() as stack:
        watches = [
            stack.enter_context(client_of_kind(kind, [urls[2], urls[1]])).watch(space)
            for kind in KINDS
        ]
        # The command learns the other nodes by itself.
        command = (KVP2P, "watch", space, "--url", urls[2])
        lines = stack.enter_context(json_lines(*command))
        assert next(lines)["event"] == "ready"
        assert [until_ready(events) for events in watches] == [[]] * len(KINDS)
        writer = stack.enter_context(Client([urls[2], urls[0]], retry_s=60))
        written = [writer.put(space, f"k{number}", "") for number in range(5)]
        with cluster.kill("n3"):
            written += [writer.put(space, f"k{number}", "") for number in range(5, 10)]
            for events in watches:
                assert [change.version for change in changes(events, 10)] == written
            printed = islice((line for line in lines if line["event"] != "ready"), 10)
            assert [line["version"] for line in printed] == written


@pytest.mark.long
def test_watch_and_write_leave_a_node_that_is_cut_off(
    cluster: Cluster, admin: Client, space: str, urls: list[str], run_command: Callable[..., Result]
) -> None:
    breaks: list[Unavailable] = []
    let_lead(cluster, "n1")
    with Client([urls[2], urls[1]], retry_s=60) as client:
        events = client.watch(space, on_break=breaks.append)
        until_ready(events)
        with cluster.partition("n3"):
            version = admin.put(space, "k", "v")
            assert changes(events, 1)[0].version == version
            assert f"{urls[2]} lags by" in breaks[0].message
            # By now, n3 knows that it has no leader, and refuses the write.
            client.put(space, "k", "w")
            assert len(list(client.history(space, "k"))) == 2
            with Client([urls[2], urls[0]], retry_s=0) as other:
                assert other.admin("POST", "/accounts", {"name": "shop"})["name"] == "shop"
            created = run_command("account", "create", "two", "--url", f"{urls[2]},{urls[0]}")
            assert created.status == 0, created.err
