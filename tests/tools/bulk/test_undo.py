"""`undo`, `export --at`, `import --replace` and `delete --prefix` against a real node."""

import itertools
import json
import os
import re
import shlex
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from kvp2p import Client
from kvp2p.client import BatchIncomplete, KeyPut, OutcomeUnknown, RequestFailed
from kvp2p.core.ids import Version, version_ms
from kvp2p.schema.status.wording import format_time
from kvp2p.store.tables.history_shares import size_after_drop
from kvp2p.tools.bulk import delete_keys, import_run, undo
from kvp2p.tools.reserved_keys import is_reserved
from scripts.programs.cluster.cluster import Cluster
from tests.system.cluster.rig import running_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

Run = Callable[..., Any]
HISTORY_BYTES = 1_000_000
_numbers = itertools.count()


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    settings = {"store.history_bytes_max": HISTORY_BYTES, "replication.purge_interval_ms": 100}
    with running_cluster(1, settings=settings) as running:
        yield running


@pytest.fixture
def kv(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Client]:
    """A client. Commands use the same node, and leave their files in `tmp_path`."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("KVP2P_URL", cluster.node("n1").url)
    monkeypatch.setenv("KVP2P_TOKEN", cluster.token)
    with Client() as client:
        yield client
        for namespace in client.namespaces():  # each would keep its share of the history
            client.admin("DELETE", f"/namespaces/{namespace.id}")


@pytest.fixture
def space(kv: Client) -> str:
    """A new namespace, once the next trim has left it the whole history."""
    title = f"space{next(_numbers)}"
    kv.create_namespace(title)
    whole = size_after_drop(HISTORY_BYTES)
    wait_until(lambda: [found.history_room_bytes for found in kv.namespaces()] == [whole])
    return title


def time_of(version: str) -> str:
    return format_time(version_ms(Version(bytes.fromhex(version))))


def as_file(**values: str) -> bytes:
    return json.dumps([{"key": key, "value": value} for key, value in values.items()]).encode()


def test_undo_brings_everything_back_and_can_be_undone(
    run_command: Run, kv: Client, space: str
) -> None:
    kv.put(space, "large", os.urandom(300_000))
    kv.put(space, "deleted", "back", metadata={"by": "ada"}, expires_in_s=3_600)
    kv.put(space, "same", "same")
    to = time_of(kv.put(space, "changed", "good"))
    good = run_command("export", space).out
    kv.put(space, "large", "small")
    kv.delete(space, "deleted")
    run_command("import", space, "-", stdin=as_file(changed="wrong", created="new", same="same"))
    wrong = run_command("export", space).out
    assert run_command("export", space, "--at", to).out == good

    preview = run_command("undo", space, "--to", to, "--dry-run")
    assert f"Since {to}: 2 keys changed, 1 deleted, 1 created." in preview.err
    assert b'changed\tchanged\t"wrong"\t"good"\n' in preview.out
    assert b'large\tchanged\t"small"\t293 KiB\n' in preview.out
    unasked = run_command("undo", space, "--to", to)
    assert (preview.status, unasked.status, "use --yes" in unasked.err) == (0, 2, True)
    assert run_command("export", space).out == wrong

    done = run_command("undo", space, "--to", to, "--yes")
    assert (done.status, run_command("export", space).out) == (0, good)
    assert "Nothing to undo" in run_command("undo", space, "--to", to).err
    assert "begin with 'other/'" in run_command("undo", space, "--to", to, "--prefix=other/").err
    (command,) = re.findall("To undo this undo: kvp2p (.*)", done.err)
    assert run_command(*shlex.split(command), "--yes").status == 0
    assert run_command("export", space).out == wrong


def test_undo_leaves_keys_alone_that_change_meanwhile_or_lack_the_prefix(
    run_command: Run, kv: Client, space: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = [kv.put(space, key, "good") for key in ("f/changed", "f/deleted", "f/quiet", "g")][-1]
    for key in ("f/changed", "f/created", "f/quiet", "g"):
        kv.put(space, key, "wrong")
    kv.delete(space, "f/deleted")
    contested = ["f/changed", "f/created", "f/deleted"]
    monkeypatch.setattr(undo, "confirm", lambda *_: [kv.put(space, k, "newer") for k in contested])
    done = run_command("undo", space, "--to", before, "--prefix", "f/", "--json")
    assert (done.status, done.document["left_alone"], done.document["acked"]) == (3, contested, 1)
    values = [kv.get(space, key) for key in (*contested, "f/quiet", "g")]
    assert values == [b"newer", b"newer", b"newer", b"good", b"wrong"]


@pytest.mark.long
def test_mark_of_an_import_stays_unless_all_of_that_import_is_undone(
    run_command: Run, kv: Client, space: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def undone(to: str, *options: str) -> tuple[int, bool, str]:
        done = run_command("undo", space, "--to", to, *options)
        return done.status, kv.get(space, mark) is None, done.err

    before = kv.put(space, "f/a", "good")
    mark = f".kvp2p/import/in/f/.{'0' * 16}"
    kv.put(space, mark, json.dumps("f/"), metadata={"incomplete": True})
    amid = kv.put(space, "f/a", "wrong")
    kv.put(space, "f/b", "wrong")
    assert undone(before, "--dry-run")[:2] == (0, False)
    for options in ((amid,), (amid,), (before, "--prefix", "f/a")):
        status, is_gone, printed = undone(*options, "--yes")
        assert (status, is_gone, "wait until another" in printed) == (0, False, True)
    kv.put(space, "f/a", "wrong")
    monkeypatch.setattr(undo, "confirm", lambda *_: kv.put(space, "f/a", "the import goes on"))
    assert undone(before)[:2] == (3, False)
    kv.put(space, "f/a", "good")  # now only the mark differs
    assert undone(before, "--prefix", "f", "--yes")[:2] == (0, True)
    status, _, printed = undone(amid, "--yes")
    assert (status, "only half done" in printed, kv.get(space, "f/a")) == (3, True, b"good")
    assert undone(amid, "--prefix", "g", "--yes")[0] == 0


def test_undo_goes_back_to_the_last_write_of_a_finished_import(
    run_command: Run, kv: Client, space: str
) -> None:
    kv.put(space, mark := f".kvp2p/import/{'0' * 16}", '""', metadata={"incomplete": True})
    first, last = (kv.put(space, key, "imported") for key in "ab")
    kv.delete(space, mark)
    kv.put(space, "b", "wrong")
    assert run_command("undo", space, "--to", first, "--yes").status == 3
    assert run_command("undo", space, "--to", last, "--yes").status == 0
    assert kv.get(space, "b") == b"imported"


@pytest.mark.long
def test_undo_is_complete_although_its_writes_push_its_values_out_of_the_history(
    run_command: Run, kv: Client, space: str
) -> None:
    values = {f"k{number}": os.urandom(HISTORY_BYTES // 4) for number in range(3)}
    before = [kv.put(space, key, value) for key, value in values.items()][-1]
    for key in reversed(values):
        kv.put(space, key, os.urandom(HISTORY_BYTES // 2))
    assert run_command("undo", space, "--to", before, "--yes").status == 0
    assert {key: kv.get(space, key) for key in values} == values


@pytest.mark.long
def test_undo_leaves_replaced_values_in_a_file_if_they_exceed_the_history(
    run_command: Run, kv: Client, space: str
) -> None:
    before = kv.put(space, "a", "good")
    for key in "abc":
        kv.put(space, key, os.urandom(HISTORY_BYTES // 2), metadata=key, expires_in_s=3_600)
    exported = run_command("export", space).out
    done = run_command("undo", space, "--to", before, "--yes")
    assert (done.status, kv.get(space, "b"), "To undo this" in done.err) == (0, None, False)
    (command,) = re.findall("them back: kvp2p (.*)", done.err)
    assert run_command(*shlex.split(command)).status == 0
    assert run_command("export", space).out == exported


def test_undo_announces_the_delete_of_a_key_whose_earlier_value_is_about_to_expire(
    run_command: Run, kv: Client, space: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = kv.put(space, "session", "old", expires_in_s=60)
    kv.put(space, "session", "renewed")
    monkeypatch.setattr(undo, "expires_too_soon", bool)
    write = Client.write

    def refuse_puts(client: Client, namespace: str, operations: Any) -> object:
        if isinstance(operations[0], KeyPut):
            raise RequestFailed("bad_expiry", "")
        return write(client, namespace, operations)

    monkeypatch.setattr(Client, "write", refuse_puts)
    questions: list[str] = []
    monkeypatch.setattr(undo, "confirm", lambda question, _: questions.append(question))
    done = run_command("undo", space, "--to", before)
    assert b'session\tchanged\t"renewed"\t-\n' in done.out
    assert questions == ["Bring 0 keys back, and delete 1?"]
    assert ("Deleted, because" in done.err, kv.get(space, "session")) == (True, None)


def test_watcher_follows_an_undo(run_command: Run, kv: Client, space: str) -> None:
    before = kv.put(space, "changed", "good")
    for key in ("changed", "created"):
        kv.put(space, key, "wrong")
    with closing(kv.watch(space, values=True)) as changes:
        assert any(change.event == "ready" for change in changes)
        assert run_command("undo", space, "--to", before, "--yes").status == 0
        seen = [(change.key, change.value) for change in itertools.islice(changes, 2)]
    assert seen == [("created", None), ("changed", b"good")]


def test_undo_beyond_the_history_changes_nothing_and_names_the_archive(
    run_command: Run, kv: Client, space: str
) -> None:
    before = kv.put(space, "k", bytes(HISTORY_BYTES))
    last = kv.put(space, "k", "wrong")
    for command in (("undo", space, "--yes", "--to"), ("export", space, "--at")):
        refused = run_command(*command, before, "--prefix", "k")
        assert (refused.status, refused.out) == (3, b"")
        assert f"reaches back only to {time_of(last)}" in refused.err
        named = kv.namespace_id(space)  # at that time, another namespace may have had the title
        assert f"export {named} --prefix=k --at {time_of(before)} --from-archive URL" in refused.err
        assert f"import {named} --prefix=k before.json --replace" in refused.err
    assert kv.get(space, "k") == b"wrong"
    assert run_command("undo", space, "--to", time_of(last)).status == 0


def test_undo_writes_nothing_if_the_history_drops_a_large_value_while_it_asks(
    run_command: Run, kv: Client, space: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = kv.put(space, "k", "good" * 10_000)
    for key in ("k", "created"):
        kv.put(space, key, "wrong")
    flood = (bytes(HISTORY_BYTES), b"")
    monkeypatch.setattr(undo, "confirm", lambda *_: [kv.put(space, "x", value) for value in flood])
    refused = run_command("undo", space, "--to", before)
    assert (refused.status, "lacks the earlier value of 1 key" in refused.err) == (3, True)
    assert kv.get(space, "k") == kv.get(space, "created") == b"wrong"


def test_import_with_replace_makes_the_keys_equal_to_the_file(
    run_command: Run, kv: Client, space: str
) -> None:
    for key in ("a_kept", "a_extra", "a_expiring", "b"):
        kv.put(space, key, "old")
    entries = json.loads(as_file(a_kept="new", a_new="new", c="new"))
    entries.append({"key": "a_expiring", "value": "new", "expiration": int(time.time())})
    file, command = json.dumps(entries).encode(), ("import", space, "-", "--prefix", "a")
    before = run_command("export", space).out
    preview = run_command(*command, "--replace", "--dry-run", "--json", stdin=file)
    told = preview.document
    assert told.pop("first")[0] == {"key": "a_expiring", "change": "delete"}
    assert told == {"create": 1, "overwrite": 1, "delete": 2, "unchanged": 0}
    assert "and deletes 0." in run_command(*command, "--dry-run", stdin=file).err
    assert run_command(*command, "--replace", stdin=file).status == 2
    assert run_command("export", space).out == before
    assert run_command(*command, "--replace", "--yes", stdin=file).status == 0
    expected = as_file(a_kept="new", a_new="new", b="old")
    assert run_command("export", space).document == json.loads(expected)


def versions_in(kv: Client, space: str) -> dict[str, str]:
    return {key.name: key.version for key in kv.list(space)}


def token_for(kv: Client, *permissions: str, **fields: object) -> tuple[str, str]:
    fields |= {"name": "importer", "permissions": permissions}
    return "--token", kv.admin("POST", "/tokens", fields)["token"]


@pytest.mark.long
@pytest.mark.parametrize("others", [0, 1_500], ids=["by name", "by list"])
def test_import_writes_only_what_differs(
    run_command: Run, kv: Client, space: str, others: int
) -> None:
    later = int(time.time()) + 3_600
    css, large = {"content-type": "text/css"}, "x" * 40_000
    same: dict[str, dict[str, Any]] = {
        "all": {"metadata": {"a": "é"}, "headers": {"Content-Type": " a/b"}, "expiration": later},
        "default type": {"headers": {"content-type": "application/octet-stream"}},
        "large": {"value": large},
        "absent": {"delete": True},
        **{f"other/{number}": {} for number in range(others)},
    }
    changed: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
        "value": ({}, {"value": "w"}),
        "large value": ({"value": large}, {"value": large.upper()}),
        "metadata": ({"metadata": 1}, {"metadata": True}),
        "headers": ({"headers": css}, {}),
        "expiry": ({"expiration": later}, {}),
        "ttl": ({"expiration_ttl": 600}, {"expiration_ttl": 600}),
        "gone": ({}, {"delete": True}),
    }

    def imported(side: int, *options: str) -> Any:
        entries = same | {key: pair[side] for key, pair in changed.items()}
        listed = [
            {"key": key} | (fields if "delete" in fields else {"value": "v"} | fields)
            for key, fields in entries.items()
        ]
        return run_command("import", space, "-", *options, stdin=json.dumps(listed).encode())

    assert imported(0).status == 0
    before = versions_in(kv, space)
    preview = imported(1, "--dry-run")
    assert f"overwrites 6, and deletes 1. Unchanged: {len(same)}." in preview.err
    assert b'value\toverwrite\t"v"\t"w"\n' in preview.out
    assert b'gone\tdelete\t"v"\t-\n' in preview.out
    assert versions_in(kv, space) == before
    assert imported(1, "--json", "--yes").document["acked"] == len(changed)
    after = versions_in(kv, space)
    assert {key for key in before if before[key] != after.get(key)} == set(changed)


@pytest.mark.long
def test_import_compares_what_its_token_may_read(run_command: Run, kv: Client, space: str) -> None:
    file = as_file(**{f"{prefix}{number}": "v" for prefix in "ab" for number in range(200)})
    for options, acked in (
        ((), 400),
        (token_for(kv, "read", "write", prefixes=["a", "b"]), 0),
        (token_for(kv, "write"), 400),
    ):
        done = run_command("import", space, "-", "--json", *options, stdin=file)
        assert (done.status, done.document["acked"]) == (0, acked)
    preview = run_command("import", space, "-", "--dry-run", *options, stdin=file)
    assert "Written without a comparison: 400." in preview.err
    only_b = token_for(kv, "read", "write", prefixes=["b"])
    told = run_command("import", space, "-", "--json", *only_b, stdin=file).document
    assert (told["unchanged"], told["refused"]) == (200, 200)


@pytest.mark.parametrize("count", [255, 256])
def test_key_outside_the_prefix_of_the_token_fails_the_whole_import(
    run_command: Run, kv: Client, space: str, count: int
) -> None:
    file = as_file(outside="v", **{f"own/{number}": "v" for number in range(count)})
    done = run_command("import", space, "-", *token_for(kv, "write", prefixes=["own/"]), stdin=file)
    assert (done.status, len(versions_in(kv, space))) == (3, 0)
    assert "only for keys that begin with 'own/'" in done.err
    assert ("none of its keys is stored" in done.err) == (count == 255)


def test_atomic_import_leaves_out_only_the_entries_that_have_expired(
    run_command: Run, kv: Client, space: str
) -> None:
    kv.put(space, "expired", "old")
    entries = json.loads(as_file(expired="v", later="v", never="v"))
    entries[0] |= {"expiration": 1_000, "delete_if_expired": True}
    entries[1] |= {"expiration": int(time.time()) + 600}
    assert run_command("import", space, "-", stdin=json.dumps(entries).encode()).status == 2
    done = run_command("import", space, "-", "--yes", stdin=json.dumps(entries).encode())
    versions = versions_in(kv, space)
    assert (done.status, list(versions), len(set(versions.values()))) == (0, ["later", "never"], 1)


def test_flags_that_the_leader_cannot_check_at_once_are_imported_in_batches(
    run_command: Run, kv: Client, space: str
) -> None:
    kv.admin("PUT", f"/namespaces/{kv.namespace_id(space)}/flags", {"has_flags": True})
    flag = json.dumps({"lists": [[]] * 1_000})
    file = as_file(**{f"f{number}": flag for number in range(40)})
    assert run_command("import", space, "-", stdin=file).status == 0
    assert len(versions_in(kv, space)) == 40


@pytest.mark.long
def test_export_and_unchanged_import_of_large_values_wait_for_the_rate(
    run_command: Run, kv: Client, space: str
) -> None:
    versions = kv.put_many(space, {f"{number:02}": os.urandom(40_000) for number in range(25)})
    options = token_for(kv, "read", "write", requests_per_second=10)
    exported = run_command("export", space, *options)
    assert exported.status == 0, exported.err
    assert len(json.loads(exported.out)) == 25
    time.sleep(1)  # the command looks the title up only once
    imported = run_command("import", space, "-", *options, stdin=exported.out)
    assert (imported.status, "nothing to write" in imported.err) == (0, True)
    assert {key.name: key.version for key in kv.list(space)} == versions


def test_replacing_import_deletes_nothing_while_an_entry_is_refused(
    run_command: Run, kv: Client, space: str
) -> None:
    old = kv.put_many(space, {f"old{number}": "v" for number in range(300)})
    entries = [{"key": "new", "value": "v"}, {"key": "refused", "value": "v"}]
    options = token_for(kv, "read", "write")
    with pytest.MonkeyPatch.context() as patch:
        refusal = BatchIncomplete({"new": ""}, {"refused": RequestFailed("bad_key", "no")}, {})
        patch.setattr(Client, "put_many", Mock(side_effect=refusal))
        file = json.dumps(entries).encode()
        result = run_command("import", space, "-", "--replace", "-y", *options, stdin=file)
    assert (result.status, "1 refused, 0 unknown, 300 not sent" in result.err) == (3, True)
    assert {key.name for key in kv.list(space) if not is_reserved(key.name)} == old.keys()


def test_import_whose_namespace_is_deleted_midway_exits_as_refused(
    run_command: Run, kv: Client, space: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_many = Client.put_many

    def put_and_delete(client: Client, namespace: str, puts: Any) -> object:
        versions = put_many(client, namespace, puts)
        kv.delete_namespace(space)
        return versions

    monkeypatch.setattr(Client, "put_many", put_and_delete)
    file = as_file(**{f"k{number}": "v" for number in range(1_001)})
    result = run_command("import", space, "-", stdin=file)
    assert (result.status, "1000 of 1001 done, 1 refused" in result.err) == (3, True)


def test_import_checks_all_flags_before_the_first_write(
    run_command: Run, kv: Client, space: str
) -> None:
    assert run_command("namespace", "set-flags", space, "on").status == 0
    file = as_file(**{f"flag{number}": "true" for number in range(300)}, invalid="on")
    for options in ((), ("--dry-run",)):
        result = run_command("import", space, "-", *options, stdin=file)
        assert (result.status, "invalid" in result.err) == (3, True)
    assert list(kv.list(space)) == []


@pytest.mark.long
def test_import_waits_for_the_rate_of_its_token(run_command: Run, kv: Client, space: str) -> None:
    file = as_file(**{f"k{number}": "v" for number in range(2_500)})
    options = token_for(kv, "read", "write", requests_per_second=1_000)
    assert run_command("import", space, "-", *options, stdin=file).status == 0


@pytest.mark.long
def test_undo_and_export_at_a_time_read_pages_of_values(
    run_command: Run, kv: Client, space: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = {f"k{number}": b"\xff%d" % number for number in range(1_200)}
    before = max(kv.put_many(space, values).values())
    good = run_command("export", space).out
    assert run_command("delete", space, "--prefix", "k1", "--yes").status == 0
    kv.put_many(space, {f"k{number}": "wrong" for number in range(200, 1_300)})
    monkeypatch.setattr(Client, "find", Mock(side_effect=AssertionError("a request for one key")))
    assert run_command("export", space, "--at", before).out == good
    assert run_command("undo", space, "--to", before, "--yes", "--json").status == 0
    assert run_command("export", space).out == good


def test_delete_with_a_prefix_counts_the_keys_and_asks(
    run_command: Run, kv: Client, space: str
) -> None:
    run_command("import", space, "-", stdin=as_file(b="", **{f"a{n}": "" for n in range(12)}))
    command = ("delete", space, "--prefix", "a")
    preview = run_command(*command, "--dry-run").err
    assert ("Found 12 keys" in preview, "and 2 more" in preview) == (True, True)
    assert (run_command(*command).status, len(list(kv.list(space)))) == (2, 13)
    assert run_command(*command, "--yes").status == 0
    assert [key.name for key in kv.list(space)] == ["b"]


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("undo s --to 2999-01-01", "is in the future"),
        ("undo s --to soon", "invalid time"),
        ("export s --at now --from-backup file", "remove --at"),
        ("delete s --prefix '' --yes", "must not be empty"),
        ("delete s key --prefix k", "without KEY"),
        ("delete s key --dry-run", "only for --prefix"),
        ("delete s", "name a KEY"),
    ],
)
def test_wrong_arguments_get_the_next_step(run_command: Run, command: str, message: str) -> None:
    result = run_command(*shlex.split(command))
    assert (result.status, message in result.err) == (2, True)


@pytest.mark.long
def test_undo_that_stops_halfway_leaves_the_earlier_values_in_a_file(
    run_command: Run, kv: Client, space: str, tmp_path: Path
) -> None:
    before = kv.put(space, "k", "good" * 50_000)
    kv.delete(space, "k")
    kv.put(space, "created", os.urandom(HISTORY_BYTES))  # its delete empties the history
    quota = f"/accounts/{kv.admin('GET', '/accounts')['accounts'][0]['id']}/quota"
    kv.admin("PUT", quota, {"bytes": 100})
    failed = run_command("undo", space, "--to", before, "--yes")
    kv.admin("PUT", quota, {"bytes": None})
    assert (failed.status, run_command("undo", space, "--to", before, "--yes").status) == (3, 3)
    (command,) = re.findall("values back: kvp2p (.*)", failed.err)
    assert run_command(*shlex.split(command)).status == 0
    assert kv.get(space, "k") == b"good" * 50_000
    files = set(tmp_path.iterdir())
    first, _ = (kv.put(space, "a", value) for value in "12")
    assert run_command("undo", space, "--to", first, "--yes").status == 0
    assert set(tmp_path.iterdir()) == files, "a complete undo leaves no file"


@pytest.mark.long
@pytest.mark.parametrize("command", ["undo", "import"])
def test_value_that_needs_the_room_of_a_later_key_fits_the_quota(
    run_command: Run, kv: Client, space: str, tmp_path: Path, command: str
) -> None:
    large, file = b"x" * 5_000, str(tmp_path / "good.json")
    kv.put(space, "a", large)
    good = kv.put(space, "z", "small")
    run_command("export", space, "--output", file)
    kv.put(space, "a", "small")
    kv.put(space, "z", large)
    account = kv.admin("GET", "/accounts")["accounts"][0]
    quota = f"/accounts/{account['id']}/quota"
    kv.admin("PUT", quota, {"bytes": account["usage"]["bytes"] + 100})
    options = ("--to", good) if command == "undo" else (file, "--replace")
    done = run_command(command, space, *options, "--yes")
    kv.admin("PUT", quota, {"bytes": None})
    assert "2 of 2 done, 0 refused, 0 unknown, 0 not sent" in done.err
    assert (kv.get(space, "a"), kv.get(space, "z")) == (large, b"small")


@pytest.mark.long
def test_replacing_import_deletes_early_if_its_entries_need_the_room(
    run_command: Run, kv: Client, space: str
) -> None:
    kv.put_many(space, {f"old{number}": "x" * 100 for number in range(300)})
    new = {f"new{number}": "x" * 100 for number in range(300)}
    account = kv.admin("GET", "/accounts")["accounts"][0]
    quota = f"/accounts/{account['id']}/quota"
    kv.admin("PUT", quota, {"bytes": account["usage"]["bytes"] + 100})
    done = run_command("import", space, "-", "--replace", "--yes", stdin=as_file(**new))
    kv.admin("PUT", quota, {"bytes": None})
    assert "600 of 600 done, 0 refused, 0 unknown, 0 not sent" in done.err
    assert {key.name for key in kv.list(space)} == new.keys()


@pytest.mark.long
@pytest.mark.parametrize("command", ["undo", "delete", "import"])
def test_command_stays_with_its_namespace_when_the_title_moves(
    run_command: Run,
    cluster: Cluster,
    kv: Client,
    space: str,
    monkeypatch: pytest.MonkeyPatch,
    command: str,
) -> None:
    before, first = kv.delete(space, "k"), kv.namespace_id(space)
    kv.put(space, "k", "first")
    account = kv.admin("GET", "/accounts")["accounts"][0]["id"]

    def move_title(*_: str) -> None:
        path = f"/client/v4/accounts/{account}/storage/kv/namespaces/{first}"
        body = json.dumps({"title": f"former {space}"}).encode()
        assert cluster.node("n1").ask("PUT", path, body).status == 200
        kv.create_namespace(space)
        kv.put(space, "k", "second")

    module, options = {
        "undo": (undo, ("--to", before)),
        "delete": (delete_keys, ("--prefix", "k")),
        "import": (import_run, ("-", "--replace")),
    }[command]
    monkeypatch.setattr(module, "confirm", move_title)
    assert run_command(command, space, *options, stdin=as_file(other="1")).status == 0
    assert (kv.get(first, "k"), kv.get(space, "k")) == (None, b"second")


def test_undo_leaves_the_state_of_a_rollout_alone(kv: Client, space: str, run_command: Run) -> None:
    before = kv.put(space, ".kvp2p/saved/old", "1")
    kv.delete(space, ".kvp2p/saved/old")
    kv.put_many(space, {".kvp2p/rollout": "1", "created": "1"})
    assert run_command("undo", space, "--to", before, "--yes").status == 0
    assert [key.name for key in kv.list(space)] == [".kvp2p/rollout"]


@pytest.mark.long
@pytest.mark.parametrize("is_applied", [True, False])
@pytest.mark.parametrize("method", ["put", "delete"])
def test_import_completes_if_a_write_of_its_mark_gets_no_answer(
    kv: Client, space: str, run_command: Run, method: str, is_applied: bool
) -> None:
    wait_s = 0.2
    write = getattr(Client, method)
    times: list[float] = []

    def lose_first_answer(*arguments: object, **options: object) -> object:
        times.append(time.monotonic())
        if len(times) > 1:
            return write(*arguments, **options)
        if is_applied:
            write(*arguments, **options)
        raise OutcomeUnknown("the answer was lost", wait_s)

    values = {f"k{number}": "x" * 30_000 for number in range(20)}  # too large for one atomic write
    with patch.object(Client, method, lose_first_answer):
        result = run_command("import", space, "-", "--replace", "--yes", stdin=as_file(**values))
    assert (result.status, [key.name for key in kv.list(space)]) == (0, sorted(values))
    first, second = times
    if method == "put":  # a put that arrives after the import would bring the mark back
        assert second - first >= wait_s
