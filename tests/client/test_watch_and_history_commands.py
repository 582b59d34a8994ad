"""`kvp2p watch`, `history`, `restore-key` and `token url` against real nodes."""

import json
import re
import signal
import subprocess
import time
import tracemalloc
from collections.abc import Callable
from itertools import chain
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio

from kvp2p import Client
from kvp2p.cli.commands import history
from kvp2p.cli.commands.watch import _with_whole_states
from kvp2p.client import Change, KeyDelete, KeyPut, RequestFailed
from scripts.programs.cluster.cluster import Cluster
from tests.cli.broken_outputs import FULL, closed_pipe, descriptor_replaced, full_disk
from tests.cli.conftest import Result
from tests.client.rig import KVP2P, NOWHERE, CuttingProxy, changes, json_lines
from tests.system.cluster.rig import running_cluster, until_equal

pytestmark = pytest.mark.slow

Run = Callable[..., Result]


def test_watch_prints_large_values(admin: Client, space: str, urls: list[str]) -> None:
    admin.put(space, "large", "x" * 300_000)
    with json_lines(KVP2P, "watch", space, "--url", urls[0]) as lines:
        assert next(line for line in lines if "key" in line)["value"] == "x" * 300_000


@pytest.mark.long
def test_watch_prints_each_line_at_once_until_ctrl_c(
    admin: Client, space: str, urls: list[str]
) -> None:
    first = admin.put(space, "f/a", "é\x9b", metadata={"by": "ada"})
    with CuttingProxy(urls[0], b"f/b") as proxy:
        options = ("--prefix", "f/", "--url", f"{proxy.url},{urls[1]}")
        command = (KVP2P, "watch", space, *options)
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as watch:
            try:
                assert watch.stdout is not None
                lines = (json.loads(line.decode("ascii")) for line in watch.stdout)
                assert next(lines) == {
                    "event": "put",
                    "key": "f/a",
                    "version": first,
                    "size": 4,
                    "metadata": {"by": "ada"},
                    "value": "é\x9b",
                    "position": "0",
                }
                assert next(lines)["event"] == "ready"
                admin.write(space, [KeyPut("other", ""), KeyDelete("f/a"), KeyPut("f/b", b"\xff")])
                deleted, put = (next(line for line in lines if "key" in line) for _ in range(2))
                assert (deleted["event"], deleted["more"]) == ("delete", True)
                assert (put["value"], put["base64"]) == ("/w==", True)
            finally:
                watch.send_signal(signal.SIGINT)
            remarks = watch.communicate(timeout=60)[1].decode().splitlines()
    assert watch.returncode == 130
    assert remarks == [
        f"The watch was cut off, and tries again: {proxy.url} closed the connection",
        "The watch has reconnected.",
    ]


def test_watch_ends_when_it_cannot_begin_or_print(run_command: Run, space: str) -> None:
    assert run_command("watch", "unknown").status == 1
    assert run_command("watch", space, "--token", "kv_wrong").status == 3
    assert run_command("watch", space, "--url", f"{NOWHERE},n2").status == 2
    result = run_command("watch", space, "--url", NOWHERE)
    assert (result.status, f"cannot reach {NOWHERE}" in result.err) == (3, True)
    with descriptor_replaced(1, closed_pipe()):
        assert run_command("watch", space) == (0, b"", "")
    with descriptor_replaced(1, full_disk()):
        assert run_command("watch", space) == (5, b"", f"kvp2p: cannot write to stdout: {FULL}\n")


@pytest.mark.long
def test_exec_gets_each_change_as_data_and_resumes_after_a_failure(
    run_command: Run, admin: Client, space: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    start = next(admin.watch(space)).position or ""
    attack = "$(touch hit); `touch hit`'\"\n"
    version = admin.put(space, attack, attack, metadata=[1])
    admin.put(space, "nul\0", "")
    admin.put(space, "large", bytes(100_000))
    admin.put(space, "stop", "")
    admin.delete(space, "large2")
    script = """
        printf '%s|%s|%s|%s;' "$KVP2P_EVENT" "$KVP2P_KEY" "$KVP2P_METADATA" "$(wc -c)"
        [ -e first ] || printf %s "$KVP2P_NAMESPACE $KVP2P_VERSION" > first
        [ "$KVP2P_KEY" != "$LAST" ] || exit 9
    """
    monkeypatch.setenv("LAST", "stop")
    result = run_command("watch", space, "--after", start, "--exec", script)
    assert result.out.decode() == f"put|{attack}|[1]|{len(attack)};put|large||100000;put|stop||0;"
    assert Path("first").read_text() == f"{space} {version}"
    assert not Path("hit").exists()
    assert result.status == 7
    assert "Skipped the key 'nul\\x00'" in result.err
    assert "kvp2p: the command exited with 9 for the put of 'stop'" in result.err
    (position,) = re.findall(r"use --after (\S+)", result.err)
    admin.delete(space, attack)
    monkeypatch.setenv("LAST", attack)
    resumed = run_command("watch", space, "--after", position, "--exec", script).out.decode()
    assert resumed.startswith("put|stop||0;")
    assert resumed.endswith(f"delete|{attack}||0;")
    assert run_command("watch", space, "--exec", "false").status == 7, "for the existing keys"


def test_exec_sees_a_state_only_when_it_is_whole() -> None:
    cut, whole, reset, ready = (
        Change("put", "a"),
        Change("put", "b"),
        Change("reset"),
        Change("ready"),
    )
    events = [cut, reset, whole, ready, whole, reset, cut, reset, whole, ready]
    passed = list(_with_whole_states(events, begins_with_state=True))
    assert passed == [whole, ready, whole, reset, whole, ready]


@pytest.mark.long
def test_history_names_the_authors_that_other_nodes_know(
    run_command: Run, cluster: Cluster, space: str, urls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    tokens = [
        run_command("token", "create", name, "-p", "read", "-p", "write").out.decode().strip()
        for name in ("ada", "bob", "eve")
    ]
    trio.run(until_equal, cluster)
    with Client(urls[0], tokens[0]) as ada, Client(urls[1], tokens[1]) as bob:
        ada.put(space, "k", bytes(40_000))
        ada.put(space, "k", "dark", metadata={"a": "é"})
        bob.delete(space, "k")
    with Client(urls[2], tokens[2]) as eve:
        newest = eve.put(space, "k", "light")
    trio.run(until_equal, cluster)
    result = run_command("history", space, "k")
    rows = [line.split("\t") for line in result.out.decode().splitlines()]
    assert [row[2:] for row in rows] == [
        ["STATE", "SIZE", "BY", "EXPIRES", "METADATA"],
        ["current", "5", "eve", "", ""],
        ["deleted", "", "bob", "", ""],
        ["kept", "4", "ada", "", '{"a": "é"}'],
        ["kept", "40000", "ada", "", ""],
    ]
    assert (rows[1][0], result.err) == (newest, "")
    with monkeypatch.context() as terminal:
        terminal.setenv("COLUMNS", "80")
        terminal.setattr("kvp2p.tools.standard_streams.Stdout.isatty", lambda _: True)
        shown = run_command("history", space, "k").out.decode()
    assert re.search(rf"{newest} \S+Z current 5 bytes,\s+by eve", shown), shown

    def authors(*options: str) -> tuple[list[str | None], str]:
        result = run_command("history", space, "k", "--json", "--limit", "3", *options)
        assert result.document["list_complete"] is False
        return [past.get("by", {}).get("token") for past in result.document["versions"]], result.err

    assert authors("--token", tokens[0]) == (["eve", "bob", "ada"], "")
    reader = run_command("token", "create", "reader", "-p", "read").out.decode().strip()
    names, remark = authors("--token", reader)
    assert (names, "a token that may write this key" in remark) == ([None] * 3, True)
    assert run_command("history", space, "never").status == 1


@pytest.mark.long
def test_restore_key_brings_back_value_metadata_and_expiry(
    run_command: Run, admin: Client, space: str
) -> None:
    expires_at = int(time.time()) + 9_000
    old = admin.put(space, "a b", b"\xff", metadata={"a": "é"}, expires_at=expires_at)

    def restored(*options: str) -> tuple[bytes, Any, int | None]:
        result = run_command("restore-key", space, "a%20b", old, "--encoded", *options)
        found = admin.find(space, "a b")
        assert found is not None, result.err
        assert result.out.decode() == f"{found.version}\n"
        return found.value, found.metadata, found.expires_at

    admin.put(space, "a b", "new")
    assert restored() == (b"\xff", {"a": "é"}, expires_at)
    admin.delete(space, "a b")
    assert restored("--no-expiry") == (b"\xff", {"a": "é"}, None)
    assert restored("--expires-in", "600")[2] == pytest.approx(time.time() + 600, abs=200)


def test_restore_key_explains_versions_without_a_value(
    run_command: Run, admin: Client, space: str
) -> None:
    large, deleted = admin.put(space, "k", bytes(40_000)), admin.delete(space, "k")
    for version, status, message in (
        (deleted, 3, "this version is a deletion"),
        ("0" * 40, 1, "does not know the version"),
        ("abc", 2, "VERSION must be a version"),
    ):
        result = run_command("restore-key", space, "k", version)
        assert (result.status, message in result.err) == (status, True), result.err
    assert admin.get(space, "k") is None
    assert run_command("restore-key", space, "k", large).status == 0
    assert admin.get(space, "k") == bytes(40_000)


@pytest.mark.long
def test_expired_value_reaches_watches_and_cannot_be_restored(
    run_command: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The shared cluster must keep its clock.
    follows_jumps: dict[str, object] = {"replication.leader_skew_ms_max": 3_600_000}
    with running_cluster(1, has_faults=True, settings=follows_jumps) as alone:
        monkeypatch.setenv("KVP2P_URL", alone.node("n1").url)
        monkeypatch.setenv("KVP2P_TOKEN", alone.token)
        with Client(retry_s=60) as client:
            client.create_namespace("s")
            version = client.put("s", "k", "v", expires_in_s=600)
            events = client.watch("s", skip_existing=True)
            with json_lines(KVP2P, "watch", "s", "--skip-existing") as lines:
                assert (next(events).event, next(lines)["event"]) == ("ready", "ready")
                alone.control.set_clock_offset("n1", 700_000)
                change, line = next(events), next(lines)
        assert (change.event, change.key, change.version) == ("expired", "k", version)
        assert (line["event"], line["key"], line["version"]) == ("expired", "k", version)
        result = run_command("restore-key", "s", "k", version)
    assert (result.status, "is gone: it expired at" in result.err) == (1, True), result.err


@pytest.mark.long
@pytest.mark.parametrize("is_deleted", [False, True])
def test_restore_key_never_overwrites_a_newer_write(
    run_command: Run, admin: Client, space: str, monkeypatch: pytest.MonkeyPatch, is_deleted: bool
) -> None:
    old, seen = admin.put(space, "k", "old"), admin.put(space, "k", "seen")
    admin.delete(space, "k") if is_deleted else admin.put(space, "k", "unseen")
    assert run_command("restore-key", space, "k", old, "--if-version", seen).status == 3
    read = history._old_value

    def read_while_another_writes(*arguments: Any) -> Any:
        admin.put(space, "k", "newer")
        return read(*arguments)

    monkeypatch.setattr(history, "_old_value", read_while_another_writes)
    result = run_command("restore-key", space, "k", old)
    assert (result.status, "shows the newer write" in result.err) == (3, True)
    assert admin.get(space, "k") == b"newer"


def test_restore_key_exits_with_4_when_its_answer_is_lost(
    run_command: Run, admin: Client, space: str, urls: list[str]
) -> None:
    old = admin.put(space, "k", "old")
    admin.put(space, "k", "newer")
    events = admin.watch(space, skip_existing=True, values=True)
    next(events)
    # Only the answer to a PUT begins like this.
    with CuttingProxy(urls[0], b'\r\n\r\n{"version":') as proxy:
        assert run_command("restore-key", space, "k", old, "--url", proxy.url).status == 4
    assert changes(events, 1)[0].value == b"old"
    assert len(list(admin.history(space, "k"))) == 3


def test_token_url_prints_a_token_or_a_working_watch(
    run_command: Run, admin: Client, space: str
) -> None:
    admin.put(space, "a b/c", "on")
    command = ("token", "url", space, "--prefix", "a b/", "--expires-in", "300")
    assert re.fullmatch(rb"kvu_\S+\n", run_command(*command).out)
    document = run_command(*command, "--json").document
    assert document["expires_at"] == pytest.approx(time.time() + 300, abs=200)
    assert document["token"] in document["watch_url"]
    url = run_command(*command, "--watch").out.decode().strip()
    with httpx.stream("GET", url, trust_env=False, timeout=60) as response:
        data = next(line for line in response.iter_lines() if line.startswith("data:"))
    assert json.loads(data.removeprefix("data:"))["value"] == "on"


def test_token_url_for_a_key_opens_only_that_key(
    run_command: Run, admin: Client, space: str
) -> None:
    admin.put(space, "1", "own")
    admin.put(space, "10", "foreign")
    url = run_command("token", "url", space, "--key", "1").out.decode().strip()
    assert httpx.get(url, trust_env=False).text == "own"
    assert httpx.get(url.replace("/1?", "/10?"), trust_env=False).status_code == 403
    with pytest.raises(RequestFailed, match="empty"):
        admin.url_token(space, key="")


@pytest.mark.long
def test_values_of_a_state_do_not_wait_in_memory() -> None:
    puts = (Change("put", f"{number}", value=b"%30000d" % number) for number in range(1_000))
    tracemalloc.start()
    try:
        passed = _with_whole_states(chain(puts, [Change("ready")]), begins_with_state=True)
        assert [int(change.value) for change in passed if change.value] == list(range(1_000))
        assert tracemalloc.get_traced_memory()[1] < 15_000_000
    finally:
        tracemalloc.stop()
