"""`kvp2p import` of a directory or a flat object, and the mark of a large import."""

import json
import os
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvp2p.tools.bulk.formats import directory as directory_format
from kvp2p.tools.bulk.formats.directory import SkippedKeys, read_directory
from kvp2p.tools.bulk.spool import open_spool
from kvp2p.tools.failures import Failure
from tests.system.delivery.rig import Files, Fleet, checkout, write_files
from tests.system.edges.rig import edge_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long

MANY = {f"many/{number}": bytes(30_000) for number in range(20)}  # several batches


def test_directory_becomes_keys_and_only_differences_are_written(fleet: Fleet) -> None:
    space = fleet.namespace({"stale": b"1", ".kvp2p/later": b"1"})
    files = {"css/site.css": b"p {}\n", "app.conf": b"a\nb\n", "logo.png": b"\x89PNG"}
    source = fleet.source(files)
    fleet.run("import", space, source, "--replace", "--yes")
    assert fleet.keys(space) == files | {".kvp2p/later": b"1"}
    before = fleet.kv.get_many(space, ["css/site.css"])
    assert before["css/site.css"].headers == {"content-type": "text/css; charset=utf-8"}
    preview = ("import", space, source, "--replace", "--dry-run", "--exit-code")
    fleet.run(*preview)
    write_files(source, {"app.conf": b"a\n\x1bc\n", "logo.png": b"\x89PNG2"})
    diff = fleet.run(*preview, status=1)
    assert "--- a/app.conf\n+++ b/app.conf\n@@ -1,2 +1,2 @@\n a\n-b\n+\\x1bc\n" in diff
    assert "+++ b/logo.png\n-(4 bytes" in diff
    assert "no path" in fleet.run("import", space, source, "--prefix", "x/", status=2)
    assert "2 of 2 done" in fleet.run("import", space, source)
    assert fleet.kv.get_many(space, ["css/site.css"]) == before


def test_git_and_links_that_leave_the_directory_are_not_read(fleet: Fleet) -> None:
    write_files(fleet.folder, {"secret": b"secret"})
    source = checkout(fleet.source({"a/b": b"1", "a/.Git": b"secret"}))
    for name, target in {
        "out": "../secret",
        "up": "..",
        "git": ".git/config",
        "a/again": "..",
        "loop": "loop",
        "through-loop": "loop/../out",
        "inside": "a",
    }.items():
        (source / name).symlink_to(target)
    os.mkfifo(source / "pipe")
    refusal = fleet.run("import", space := fleet.namespace(), source, status=3)
    assert "or nowhere:\n  loop\n  out\n  through-loop\n  up\n" in refusal
    printed = fleet.run("import", space, source, *refusal.partition("add: ")[2].split())
    assert fleet.keys(space) == {"a/b": b"1", "inside/b": b"1"}
    assert "Skipped git: the link leads into .git." in printed
    (source / "config").symlink_to(".git")
    assert "into .git" in fleet.run("import", space, source / "config", status=2)
    write_files(source, {".env": b"secret", "ignored.json": b'[{"key": "a", "value": "secret"}]'})
    (source / "here").symlink_to(".")
    (source / "dump.json").symlink_to("ignored.json")
    for name in ("up", "here", "here/a", "dump.json"):
        printed = fleet.run("import", space, source / name, "--dry-run", status=2)
        assert "is a link in a git checkout" in printed


@pytest.mark.parametrize("named", ["checkout/config", "outer", "."])
@pytest.mark.parametrize(("has_git", "target"), [(False, "."), (True, "secrets")])
def test_link_of_a_commit_is_refused_on_each_way_to_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, named: str, has_git: bool, target: str
) -> None:
    write_files(tmp_path / "checkout", {"secrets/key": b"secret"})
    if has_git:
        (tmp_path / "checkout/.git").mkdir()
    (tmp_path / "checkout/config").symlink_to(target)
    (tmp_path / "outer").symlink_to("checkout/config")
    here = tmp_path / "checkout/config" if named == "." else tmp_path
    monkeypatch.chdir(here)
    monkeypatch.setenv("PWD", str(here))
    with pytest.raises(Failure, match="config is a link in a git checkout"), open_spool() as spool:
        read_directory(Path(named), spool, SkippedKeys())


@pytest.mark.parametrize("is_rollout", [False, True])
def test_skipped_path_keeps_its_keys(fleet: Fleet, is_rollout: bool) -> None:
    kept = {"out": b"1", "sites/up/a/b": b"2", "nowhere": b"3", "pipe": b"4"}
    space = fleet.namespace(kept | {"outer": b"stale", "sites/old": b"stale"})
    source = fleet.source({"sites/new": b"5"})
    for name, target in {"out": __file__, "sites/up": "../..", "nowhere": "missing"}.items():
        (source / name).symlink_to(target)
    os.mkfifo(source / "pipe")
    command: tuple[object, ...]
    if is_rollout:
        command = ("rollout", source, "--stage", space, "--check", "true", "--bake", 0)
    else:
        command = ("import", space, source, "--replace", "--yes")
    assert "or nowhere:\n  nowhere\n  sites/up\n" in fleet.run(*command, status=3)
    printed = fleet.run(*command, "--exclude", "nowhere", "--exclude", "/sites/up")
    assert is_rollout or "were skipped: 4" in printed
    assert fleet.keys(space) == kept | {"sites/new": b"5"}


def config_map(folder: Path, state: str, files: Files) -> None:
    """Switch a folder to a state, as the kubelet does."""
    write_files(folder / state, files)
    (folder / "..data_tmp").symlink_to(state)
    (folder / "..data_tmp").rename(folder / "..data")
    for name in {name.partition("/")[0] for name in files}:
        if not (folder / name).is_symlink():
            (folder / name).symlink_to(f"..data/{name}")


def test_directories_of_sync_and_of_a_config_map_give_only_their_files(fleet: Fleet) -> None:
    files = {"app.conf": b"1", "sites/a": b"2", ".hidden": b"3"}
    synced = files | {"..odd": b"4"}
    fleet.run("sync", fleet.namespace(synced), "--to", "volumes/till", "--once")
    config_map(fleet.folder / "volumes/map", "..2027_01_05_03_00_00.1", files)
    both = {f"till/{name}": value for name, value in synced.items()}
    both |= {f"map/{name}": value for name, value in files.items()}
    for path, keys in {
        "map": files,
        "till": synced,
        "till/.kvp2p/current": synced,
        "": both,
    }.items():
        fleet.run("import", space := fleet.namespace(), f"volumes/{path}")
        assert fleet.keys(space) == keys


@pytest.mark.parametrize("named", [".", "..data"])
def test_config_map_that_switches_while_it_is_read_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, named: str
) -> None:
    config_map(tmp_path, "..1", {"a": b"1", "b": b"1"})
    monkeypatch.setattr(
        directory_format,
        "guessed_type",
        lambda *_, **__: config_map(tmp_path, "..2", {"a": b"2", "b": b"2"}),
    )
    with pytest.raises(Failure, match="has switched"), open_spool() as spool:
        read_directory(tmp_path / named, spool, SkippedKeys())


def test_replacing_import_keeps_a_key_whose_lease_is_skipped(fleet: Fleet) -> None:
    space = fleet.namespace({"lock": b"mine", "lock/stale": b"1"})
    dump = b'{"header": {"revision": 1}, "count": 2, "kvs": [%b, %b]}' % (
        b'{"key": "bG9jaw==", "lease": 7}',
        b'{"key": "YQ==", "value": "MQ=="}',
    )
    write_files(fleet.folder, {"dump": dump})
    fleet.run("import", space, "dump", "--format=etcd", "--leases=skip", "--replace", "--yes")
    assert fleet.keys(space) == {"a": b"1", "lock": b"mine"}


def test_dump_of_consul_with_folder_keys_becomes_files_and_variables(fleet: Fleet) -> None:
    values = {"app/": "", "app/empty/": "", "app/PORT": "ODA="}
    dump = [{"key": key, "flags": 0, "value": value} for key, value in values.items()]
    write_files(fleet.folder, {"dump": json.dumps(dump).encode()})
    fleet.run("import", space := fleet.namespace(), "dump", "--format", "consul")
    fleet.run("sync", space, "--to", "till", "--once")
    assert fleet.files("till") == {"app/PORT": b"80"}
    assert fleet.run("run", space, "--prefix", "app/", "--", "printenv", "PORT") == "80\n"


def test_flat_object_keeps_the_text_of_its_values(fleet: Fleet) -> None:
    space = fleet.namespace()
    flat = b'{"a": "x", "release": 1.10, "port": 80, "on": true, ".kvp2p/rollout": "1"}'
    write_files(fleet.folder, {"flat": flat, "nested": b'{"b": "1", "c": {}}'})
    fleet.run("import", space, "flat")
    assert "the field 'c' must be" in fleet.run("import", space, "nested", status=2)
    assert fleet.keys(space) == {"a": b"x", "release": b"1.10", "port": b"80", "on": b"true"}


def test_sync_shows_nothing_of_a_killed_import_until_it_is_repeated(fleet: Fleet) -> None:
    space = fleet.namespace({"a": b"1"})
    machine = fleet.machine("till", space)
    command = ("import", space, fleet.source(MANY), "--parallel", 1)
    fleet.start(*command, dies_at="KILL:write:3").ends_with(-signal.SIGKILL)
    assert 0 < len(fleet.keys(space).keys() & MANY) < len(MANY)
    machine.wait_for("as incomplete")
    assert "another import" in fleet.run("import", space, fleet.source({"b": b"2"}))
    assert "a part of an import" in fleet.run(*fleet.rollout({"c": b"3"}, space), status=3)
    assert fleet.files("till") == {"a": b"1"}
    fleet.run(*command)
    wait_until(lambda: fleet.files("till") == MANY | {"a": b"1", "b": b"2"})


def test_replacing_import_removes_the_mark_of_a_killed_one(fleet: Fleet) -> None:
    space = fleet.namespace()
    killed = fleet.start("import", space, fleet.source(MANY), dies_at="KILL:write:2")
    killed.ends_with(-signal.SIGKILL)
    replacing = ("import", space, fleet.source({"a": b"1"}), "--replace", "--yes")
    assert "another import" in fleet.run(*replacing, "--prefix", "a")
    fleet.run(*replacing)
    assert fleet.keys(space) == {"a": b"1"}


def test_sync_goes_on_after_the_undo_of_a_killed_import(short_tmp_path: Path) -> None:
    with edge_cluster({}) as cluster, ExitStack() as stack:  # with a history
        fleet = Fleet(cluster.member.url, cluster.member.token, short_tmp_path, stack)
        before = fleet.kv.put(space := fleet.namespace(), "a", "1")
        machine = fleet.machine("till", space, "--reload", f"ls {short_tmp_path}/till >> seen")
        command = ("import", space, fleet.source(MANY), "--parallel", 1)
        fleet.start(*command, dies_at="KILL:write:3").ends_with(-signal.SIGKILL)
        machine.wait_for("as incomplete")
        assert "undoes 1 unfinished change" in fleet.run("undo", space, "--to", before, "--yes")
        fleet.kv.put(space, "a", "2")
        wait_until(lambda: fleet.files("till") == {"a": b"2"})
        assert set((short_tmp_path / "seen").read_text().split()) == {"a"}


def test_import_that_fills_its_quota_exactly_is_complete(fleet: Fleet) -> None:
    account = fleet.kv.admin("POST", "/accounts", {"name": "small"})["id"]
    fleet.run("account", "quota", account, "--keys", len(MANY))
    token = ("--token", fleet.token("--account", account, "--permission", "admin"))
    fleet.run("namespace", "create", "full", *token)
    command = ("import", "full", fleet.source(MANY), *token)
    fleet.run(*command)
    assert fleet.run("list", "full", *token).split() == sorted(MANY)
