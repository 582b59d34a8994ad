"""Changes of many keys can be taken back, empty nothing by mistake, and are never seen in part."""

import json
import os
import re
import shlex
import signal
import stat
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from kvp2p import Client
from kvp2p.client import KeyIncrement, KeyPage, RequestFailed
from kvp2p.tools.bulk import one_moment
from kvp2p.tools.bulk.spool import open_spool
from kvp2p.tools.failures import Failure
from kvp2p.tools.reserved_keys import is_reserved
from tests.system.delivery.rig import Fleet, write_files
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long

HISTORY_BYTES = 4_000_000
MANY = {f"app/{number:02}": bytes(30_000) for number in range(20)}  # several batches


@pytest.fixture(scope="module")
def cluster() -> Iterator[EdgeCluster]:
    with edge_cluster({"store.history_bytes_max": HISTORY_BYTES}) as running:
        yield running


def exported(fleet: Fleet, space: str, *options: str) -> dict[str, str]:
    fleet.run("export", space, "--output", "export.json", *options)
    entries = json.loads((fleet.folder / "export.json").read_text())
    return {entry["key"]: entry["value"] for entry in entries}


def marks_in(fleet: Fleet, space: str) -> list[str]:
    return list(filter(is_reserved, fleet.keys(space)))


@pytest.mark.parametrize("kind", ["replace", "overwrite", "delete"])
def test_change_that_the_history_cannot_hold_needs_a_file_that_brings_it_back(
    fleet: Fleet, kind: str
) -> None:
    videos = {f"v/{number}": os.urandom(HISTORY_BYTES // 3) for number in range(4)}
    space = fleet.namespace(videos)
    fleet.kv.put(space, "v/small", "1", metadata={"by": "ada"})
    before = exported(fleet, space)
    wrong = dict.fromkeys(videos, b"wrong") if kind == "overwrite" else {}
    source = fleet.source(wrong | {"v/new": b"wrong"})
    command = {
        "replace": ("import", space, source, "--replace", "--yes"),
        "overwrite": ("import", space, source),
        "delete": ("delete", space, "--prefix", "v/", "--yes"),
    }[kind]
    assert "--save-old FILE" in fleet.run(*command, status=3)
    assert {key: fleet.kv.get(space, key) for key in videos} == videos
    if kind == "replace":
        inside = ("--save-old", f"{source}/old.json")
        assert "outside the directory" in fleet.run(*command, *inside, status=2)
    printed = fleet.run(*command, "--save-old", "old.json")
    assert fleet.kv.get(space, "v/0") in (None, b"wrong")
    assert stat.S_IMODE((fleet.folder / "old.json").stat().st_mode) == 0o600
    assert "name a new file" in fleet.run(*command, "--save-old", "old.json", status=2)
    (way_back,) = re.findall("To go back: kvp2p (.*)", printed)
    fleet.run(*shlex.split(way_back), "--yes")
    assert exported(fleet, space) == before
    assert fleet.kv.get_many(space, ["v/small"])["v/small"].metadata == {"by": "ada"}


@pytest.mark.parametrize(
    ("entries", "status"),
    [
        ([{"key": "hello", "value": "Hallo"}], 2),
        ([{"key": "de/hello", "value": "Hallo", "expiration": 1_000}], 3),
        ([], 3),
    ],
    ids=["without the prefix", "expired", "empty"],
)
def test_input_of_which_nothing_is_left_deletes_nothing(
    fleet: Fleet, entries: list[object], status: int
) -> None:
    space = fleet.namespace(keys := {"de/hello": b"Hallo", "de/bye": b"Ade"})
    write_files(fleet.folder, {"de.json": json.dumps(entries).encode()})
    fleet.run("import", space, "de.json", "--prefix", "de/", "--replace", "--yes", status=status)
    assert fleet.keys(space) == keys


def test_delete_of_all_keys_keeps_the_state_of_commands_and_works_in_a_full_quota(
    fleet: Fleet,
) -> None:
    space = fleet.namespace({f"k{number}": b"" for number in range(600)} | {".kvp2p/later": b""})
    fleet.run("namespace", "quota", space, "--keys", 500)
    assert "600 of 600 done" in fleet.run("delete", space, "--all", "--yes")
    assert fleet.keys(space) == {".kvp2p/later": b""}


def test_small_undo_is_one_atomic_write(fleet: Fleet) -> None:
    space = fleet.namespace({"a": bytes(40_000), "b": bytes(40_000)})
    good = fleet.kv.put(space, "c", "good")
    fleet.kv.put_many(space, dict.fromkeys("abc", "wrong"))
    fleet.run("undo", space, "--to", good, "--yes")
    assert len({key.version for key in fleet.kv.list(space)}) == 1


@pytest.mark.parametrize("kind", ["undo", "delete"])
def test_sync_loads_no_part_of_a_killed_undo_or_delete(fleet: Fleet, kind: str) -> None:
    space = fleet.namespace({"kept": b"1"})
    if kind == "undo":
        names = ["app/a", "app/b"]
        good = max(fleet.kv.put_many(space, dict.fromkeys(names, bytes(200_000))).values())
        command, after = ("undo", space, "--to", good), dict.fromkeys(names, bytes(200_000))
    else:
        names = [f"app/{number}" for number in range(1_001)]
        command, after = ("delete", space, "--prefix", "app/"), {}
    fleet.kv.put_many(space, before := dict.fromkeys(names, b"wrong"))
    machine = fleet.machine("till", space)
    fleet.start(*command, "--yes", dies_at="KILL:write:3").ends_with(-signal.SIGKILL)
    assert 0 < list(fleet.keys(space).values()).count(b"wrong") < len(names)
    machine.wait_for("as incomplete")
    assert fleet.files("till") == before | {"kept": b"1"}
    fleet.run(*command, "--yes")
    wait_until(lambda: fleet.files("till") == after | {"kept": b"1"})
    assert marks_in(fleet, space) == []


def test_tokens_with_prefixes_write_and_see_just_the_marks_of_their_keys(fleet: Fleet) -> None:
    space = fleet.namespace({"app/first": b"1", "other/a": b"1"})
    writer = ("--token", fleet.token("--write", space, "--prefix", "app/"))
    reader = ("--prefix", "app/", "--token", fleet.token("--read", space, "--prefix", "app/"))
    fleet.run("sync", space, "--to", "till", "--once", *reader)
    machine = fleet.start("sync", space, "--to", "live", "--quiet-ms", 20, *reader)
    wait_until(lambda: fleet.files("live"))
    command = ("import", space, fleet.source(MANY), "--parallel", 1, *writer)
    fleet.start(*command, dies_at="KILL:write:3").ends_with(-signal.SIGKILL)
    assert 0 < len(fleet.keys(space).keys() & MANY) < len(MANY)
    machine.wait_for("as incomplete")
    restarted = fleet.start("sync", space, "--to", "till", *reader)
    restarted.wait_for("as incomplete")
    assert fleet.files("live") == fleet.files("till") == {"first": b"1"}
    fleet.run("sync", space, "--prefix", "other/", "--to", "other", "--once")
    assert fleet.files("other") == {"a": b"1"}
    fleet.run(*command)
    wait_until(lambda: len(fleet.files("live")) == len(fleet.files("till")) == len(MANY) + 1)
    assert marks_in(fleet, space) == []


def test_edge_imports_within_its_write_prefix_and_exports_when_cut_off(
    fleet: Fleet, cluster: EdgeCluster
) -> None:
    space = fleet.kv.create_namespace("menu-of-site").title
    edge = cluster.join_edge("e1", site="berlin")
    fleet.run("site", "grant", "berlin", "--write", space, f"--write-prefix={space}=app/", "--yes")

    def may_write() -> bool:
        with Client(edge.url, cluster.limited_token) as client:
            try:
                return bool(client.put(space, "app/first", "1"))
            except RequestFailed:
                return False

    wait_until(may_write)
    at_edge = ("--url", edge.url, "--token", cluster.limited_token)
    fleet.run("import", space, fleet.source(MANY), *at_edge)
    assert len(fleet.keys(space)) == len(MANY) + 1
    outside = fleet.source(dict.fromkeys(MANY, bytes(30_001)) | {"other": b"1"})
    assert "one at a time" in fleet.run("import", space, outside, *at_edge, status=3)
    fleet.kv.put(space, "app/large", "x" * 100_000)
    fleet.kv.wait(space)
    cluster.member.stop()
    try:
        file = exported(fleet, space, *at_edge)
    finally:
        cluster.member.start()
    assert (len(file["app/00"]), len(file["app/large"])) == (30_000, 100_000)


def test_export_during_transfers_has_their_sum(fleet: Fleet) -> None:
    space = fleet.namespace({f"account/{number:04}": b"200" for number in range(5_000)})
    stops = threading.Event()

    def transfer() -> int:
        count = 0
        while not stops.wait(0.002) and count < 100_000:
            ends = f"account/{count % 900:04}", f"account/{4_999 - count % 900}"
            fleet.kv.write(space, [KeyIncrement(ends[0], 7), KeyIncrement(ends[1], -7)])
            count += 1
        return count

    with ThreadPoolExecutor() as threads:
        transfers = threads.submit(transfer)
        try:
            files = [exported(fleet, space) for _ in range(2)]
        finally:
            stops.set()
    assert transfers.result()
    assert [(len(file), sum(map(int, file.values()))) for file in files] == [(5_000, 10**6)] * 2
    assert list(files[0]) == sorted(files[0])


def test_export_refuses_a_half_done_change_of_its_keys(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    space = fleet.namespace({"app/a": b"1", "other/a": b"1"})
    fleet.kv.put(
        space, f".kvp2p/import/in/app/.{'0' * 16}", '"app/"', metadata={"incomplete": True}
    )
    assert exported(fleet, space, "--prefix", "other/") == {"other/a": "1"}
    monkeypatch.setattr(one_moment, "_CHANGES_S_MAX", -1_000.0)
    with open_spool() as spool, pytest.raises(Failure, match="as incomplete"):
        list(one_moment.read_moment(fleet.kv, space, "app/", spool))


def stall_watch(monkeypatch: pytest.MonkeyPatch, lag_s: int) -> None:
    note_lag = one_moment._Moment._note_lag
    monkeypatch.setattr(one_moment._Moment, "_note_lag", lambda self, _: note_lag(self, lag_s))
    monkeypatch.setattr(one_moment, "_STALLED_S", -1.0)
    monkeypatch.setattr(one_moment, "_ARRIVING_S_MAX", -1.0)


def test_export_whose_watch_stalls_at_a_current_node_fails(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    space = fleet.namespace({"a": b"1", "b": b"2"})
    stall_watch(monkeypatch, lag_s=0)
    with open_spool() as spool, pytest.raises(Failure, match="one moment"):
        next(one_moment.read_moment(fleet.kv, space, "", spool))


@pytest.mark.parametrize("is_changed", [False, True])
def test_export_whose_watch_stalls_at_a_cut_off_node_needs_two_equal_lists(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, is_changed: bool
) -> None:
    space = fleet.namespace({"a": b"1", "b": b"2"})
    list_page = fleet.kv.list_page

    def list_and_write(*arguments: str, **options: Any) -> KeyPage:
        page = list_page(*arguments, **options)
        if is_changed:
            fleet.kv.put(space, "b", str(time.time_ns()))
        return page

    monkeypatch.setattr(fleet.kv, "list_page", list_and_write)
    stall_watch(monkeypatch, lag_s=30)
    with open_spool() as spool:
        keys = one_moment.read_moment(fleet.kv, space, "", spool)
        if is_changed:
            with pytest.raises(Failure, match="change faster"):
                next(keys)
        else:
            assert [key.value for key in keys] == [b"1", b"2"]


def test_list_and_history_print_all_unless_they_get_a_limit(fleet: Fleet) -> None:
    space = fleet.namespace(keys := {f"k{number:04}": b"" for number in range(2_500)})
    assert fleet.run("list", space).split() == list(keys)
    *first, remark = fleet.run("list", space, "--limit", 1_200).splitlines()
    assert first == list(keys)[:1_200]
    assert fleet.run("list", space, "--cursor", remark.split()[-1]).split() == list(keys)[1_200:]
    for number in range(120):
        fleet.kv.put(space, "k0000", str(number))
    assert fleet.run("history", space, "k0000").count("\tkept\t") == 120
