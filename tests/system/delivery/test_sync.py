"""The promises of `kvp2p sync`, by what a program sees in the directory."""

import itertools
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvp2p.client import KeyDelete, KeyPut
from scripts.programs.other_commits import checkout_of, has_history, python_of
from scripts.programs.process_usage import peak_mb
from tests.system.delivery.rig import Fleet, files_in, write_files
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

# The reload of a program. It records what it has loaded, and fails for one value.
RELOAD = "cat {}/a >> loaded && ! grep -q crash {}/a"
NO_NODE = "http://127.0.0.1:2"
both_layouts = pytest.mark.parametrize("layout", [(), ("--in-place",)], ids=["links", "in-place"])


def test_later_namespace_overrides_and_unchanged_files_are_not_written(fleet: Fleet) -> None:
    common = fleet.namespace({"a": b"common", "d/same": b"1", "large": bytes(2_000_000)})
    shop = fleet.namespace({"a": b"shop"})
    command = ("sync", common, shop, "--to", "till", "--once", "--reload", RELOAD)
    fleet.run(*command)
    paths = [fleet.folder / "till" / name for name in ("d/same", "large", "d", "")]
    assert [path.stat().st_mode & 0o777 for path in paths] == [0o600, 0o600, 0o700, 0o700]
    inodes = [path.stat().st_ino for path in paths[:2]]
    fleet.kv.put(common, "large", bytes(2_000_000))
    fleet.run(*command)
    fleet.kv.delete(shop, "a")
    fleet.run(*command)
    assert [path.stat().st_ino for path in paths[:2]] == inodes
    assert (fleet.folder / "loaded").read_text() == "shopcommon"
    fleet.run(*command, "--mode", "640")
    assert [path.stat().st_mode & 0o777 for path in paths[:3]] == [0o640, 0o640, 0o750]


@pytest.mark.long
@both_layouts
def test_last_good_state_stays_or_returns_and_the_report_says_why(
    fleet: Fleet, layout: tuple[str, ...]
) -> None:
    space = fleet.namespace()
    good = fleet.kv.put(space, "a", "good ")
    fleet.machine("till", space, "--reload", RELOAD, *layout)

    def expect_refusal(why: str) -> None:
        wait_until(lambda: why in (fleet.report("till").refused or ""))
        assert fleet.files("till") == {"a": b"good "}
        assert fleet.report("till").running == {space: good}

    fleet.kv.put(space, "a", "bad ")
    expect_refusal("the check exited with 1: bad word")
    fleet.kv.write(space, [KeyPut("a", "crash "), KeyPut("b", "1")])
    expect_refusal("the reload exited with 1")
    fleet.kv.write(space, [KeyPut("a", "new"), KeyPut("../x", "1")])
    expect_refusal("the key '../x' cannot be a file")
    fleet.kv.delete(space, "../x")
    wait_until(lambda: not fleet.report("till").refused)
    assert (fleet.folder / "loaded").read_text() == "good crash good new"
    assert "another `kvp2p sync`" in fleet.run("sync", space, "--to", "till", *layout, status=3)


@pytest.mark.long
def test_foreign_files_stay_and_edited_files_are_repaired(fleet: Fleet) -> None:
    space = fleet.namespace({"d/a": b"1", "b": b"1"})
    command = ("sync", space, "--to", "till", "--once")
    fleet.run(*command)
    foreign = {"mine": b"top", "d/mine": b"inner"}
    write_files(fleet.folder / "till", foreign | {"b": b"edited"})
    (fleet.folder / "till/d/cache").mkdir(0o710)
    for key in (*foreign, "mine/x", "d/mine/x", "d/cache/x"):
        fleet.kv.put(space, key, "x")
        assert "which `sync` did not make" in fleet.run(*command, status=1)
        fleet.kv.delete(space, key)
    fleet.kv.delete(space, "d/a")
    fleet.run(*command)
    fleet.run(*command)
    assert fleet.files("till") == foreign | {"b": b"1"}
    assert (fleet.folder / "till/d/cache").stat().st_mode & 0o777 == 0o710
    assert len(list(fleet.folder.glob("till/..kvp2p-*"))) == 1


@pytest.mark.long
def test_files_stay_with_a_revoked_token_and_without_a_node(fleet: Fleet) -> None:
    space = fleet.namespace({"a": b"1"})
    token = fleet.kv.admin("POST", "/tokens", {"name": "till", "permissions": ["read"]})
    command = ("sync", space, "--to", "till", "--token", token["token"])
    (machine := fleet.start(*command)).wait_for("Switched")
    fleet.kv.admin("DELETE", f"/tokens/{token['id']}")
    machine.wait_for("gets no changes")
    machine.process.terminate()
    machine.ends_with(128 + signal.SIGTERM)
    fleet.run(*command, status=3)
    fleet.run(*command, "--once", "--timeout", 1, "--url", NO_NODE)
    assert fleet.files("till") == {"a": b"1"}


@pytest.mark.long
@pytest.mark.parametrize("layout", [(), ("--in-place",)], ids=["links", "in-place"])
def test_other_keys_or_a_missing_file_are_no_state_to_start_from(
    fleet: Fleet, layout: tuple[str, ...]
) -> None:
    command = ("sync", fleet.namespace({"a": b"1", "b": b"2"}), "--to", "till", *layout)
    fleet.run(*command, "--once")
    offline = (*command, "--once", "--timeout", 1, "--url", NO_NODE)
    fleet.run(*offline)
    fleet.run(*offline, "--prefix", "other/", status=3)
    (fleet.folder / "till/a").unlink()
    fleet.run(*offline, status=3)


@pytest.mark.long
def test_interrupted_reload_is_repeated_without_a_node(fleet: Fleet) -> None:
    command = ("sync", fleet.namespace({"a": b"1"}), "--to", "till", "--reload")
    fleet.run(*command, "kill -9 $PPID", status=-signal.SIGKILL)
    fleet.start(*command, "touch loaded", "--url", NO_NODE)
    wait_until((fleet.folder / "loaded").exists)


@pytest.mark.long
def test_sync_ends_when_its_directory_is_gone(fleet: Fleet) -> None:
    machine = fleet.machine("till", fleet.namespace({"a": b"1"}))
    (fleet.folder / "till").rename(fleet.folder / "moved")
    assert "was removed or replaced" in machine.ends_with(3)


@pytest.mark.long
def test_template_follows_its_keys_and_a_missing_key_keeps_the_files(fleet: Fleet) -> None:
    space = fleet.namespace({"app/port": b"80", "other": b"1"})
    write_files(fleet.folder, {"app.conf.j2": b'listen {{ keys["port"] | int }};\n'})
    options = ("--prefix", "app/", "--template", "app.conf.j2", "--with-keys")
    machine = fleet.machine("till", space, *options)
    fleet.kv.put(space, "app/port", "81")
    machine.wait_for("Switched", 2)
    fleet.kv.put(space, "app/port", "82a")
    machine.wait_for("a value is not a number")
    fleet.kv.delete(space, "app/port")
    machine.wait_for("there is no key 'port'")
    assert fleet.files("till") == {"port": b"81", "app.conf": b"listen 81;\n"}


@pytest.mark.long
def test_templates_alone_make_no_file_of_a_key(fleet: Fleet) -> None:
    hosts = {f"hosts/{number:03}": b"h%d" % number for number in range(250)}
    space = fleet.namespace({"db-password": b"secret", "../no path": b"it's $x", **hosts})
    template = b"""X={{ keys["../no path"] | quote }}
    {%- for name in keys if name.startswith("hosts/") %} {{ keys[name] }}{% endfor %}"""
    write_files(fleet.folder, {"env.j2": template})
    options = ("--to", "till", "--once", "--mode", "644", "--template", "env.j2")
    fleet.run("sync", space, *options)
    assert fleet.files("till") == {"env": b" ".join([b"X='it'\"'\"'s $x'", *hosts.values()])}
    paths = [path for path in fleet.folder.glob("till/**/*") if path.is_file()]
    assert not any(b"secret" in path.read_bytes() for path in paths)
    assert "is current" in fleet.run("sync", space, *options)


@pytest.mark.long
@both_layouts
def test_template_in_a_directory_with_files_of_keys_demands_a_choice(
    fleet: Fleet, layout: tuple[str, ...]
) -> None:
    space = fleet.namespace({"db-password": b"secret", "port": b"80"})
    write_files(fleet.folder, {"app.conf.j2": b'{{ keys["port"] }}'})
    command = ("sync", space, "--to", "till", "--once", *layout, "--template", "app.conf.j2")
    fleet.run(*command, "--with-keys")
    said = fleet.run(*command, status=2)
    assert "2 files of keys, such as 'db-password'" in said
    assert fleet.files("till") == {"db-password": b"secret", "port": b"80", "app.conf": b"80"}
    fleet.run(*command, "--templates-only")
    assert fleet.files("till") == {"app.conf": b"80"}


@pytest.mark.long
def test_wrong_prefix_starts_no_program(fleet: Fleet) -> None:
    space = fleet.namespace({"app/a": b"1"})
    options = ("--prefix", "ap/", "--reload", "echo >> loaded")
    once = ("sync", space, *options, "--once", "--to")
    assert "pass --allow-empty" in fleet.run(*once, "till", status=1)
    machine = fleet.machine("till", space, *options)
    machine.wait_for("there are no keys yet")
    assert not (fleet.folder / "loaded").exists()
    fleet.kv.put(space, "ap/b", "2")
    machine.wait_for("Changes arrive again")
    assert fleet.files("till") == {"b": b"2"}

    fleet.kv.delete(space, "ap/b")
    fleet.run(*once, "empty", "--allow-empty")
    fleet.run(*once, "empty", status=1)
    fleet.run(*once, "empty", "--url", NO_NODE, "--timeout", 1, status=3)


@pytest.mark.long
@both_layouts
def test_machine_chooses_executable_files_and_folder_keys_are_no_files(
    fleet: Fleet, layout: tuple[str, ...]
) -> None:
    script = b"#!/bin/sh\necho runs"
    space = fleet.namespace({"app/": b"", "app/bin/": b"", "app/bin/go": script, "app/a": script})
    command = ("sync", space, "--prefix", "app/", "--to", "till", "--once", *layout)
    fleet.run(*command)
    fleet.run(*command, "--mode", "640", "--executable", "bin/*", "--reload", "{}/bin/go")
    modes = {name: (fleet.folder / "till" / name).stat().st_mode for name in fleet.files("till")}
    assert modes == {"a": 0o100640, "bin/go": 0o100750}
    fleet.kv.put(space, "app/bin/", "a value")
    assert "cannot be a file" in fleet.run(*command, status=1)


@pytest.mark.long
@both_layouts
def test_only_watched_deletes_empty_the_directory(fleet: Fleet, layout: tuple[str, ...]) -> None:
    space = fleet.namespace({"app/a": b"1"})
    command = ("sync", space, "--to", "till", "--once", *layout, "--prefix")
    fleet.run(*command, "app/")
    assert "pass --allow-empty" in fleet.run(*command, "ap/", status=1)
    assert fleet.files("till") == {"a": b"1"}
    fleet.run(*command, "ap/", "--allow-empty")
    assert fleet.files("till") == {}

    machine = fleet.machine("till", space, *layout, "--prefix", "app/")
    fleet.kv.delete_namespace(space)
    fleet.kv.create_namespace(space)
    machine.wait_for("pass --allow-empty")
    fleet.kv.put(space, "outside", "1")
    assert fleet.files("till") == {"a": b"1"}
    fleet.kv.put(space, "app/b", "1")
    wait_until(lambda: fleet.files("till") == {"b": b"1"})
    fleet.kv.delete(space, "app/b")
    wait_until(lambda: fleet.files("till") == {})


@pytest.mark.long
@pytest.mark.parametrize("every", [7, pytest.param(1, marks=pytest.mark.exhaustive)])
def test_directory_of_release_0_2_goes_on_working(fleet: Fleet, every: int) -> None:
    keys, foreign = {"a": b"1", "d/b": b"2"}, {"d/mine": b"3", "mine": b"4"}
    space = fleet.namespace(keys)
    released = python_of(checkout_of("0.2.0") if has_history() else None)
    options = ("--once", "--reload", "echo >> loaded", "--to")
    fleet.run("sync", space, *options, "first", program=(released, "-m", "kvp2p"))
    write_files(fleet.folder / "first", foreign)
    for step in itertools.count(1, every):
        till = shutil.copytree(fleet.folder / "first", fleet.folder / f"{step}", symlinks=True)
        killed = fleet.start("sync", space, *options, till, dies_at=f"KILL:file:{step}")
        if "KILL now" not in killed.ends_with(0, -signal.SIGKILL):
            break
        assert files_in(till) == keys | foreign, step
        assert "is current" in fleet.run("sync", space, *options, till), step
        assert files_in(till / ".kvp2p/current") == keys | {"d/mine": b"3"}, step
        assert [path.name for path in (till / ".kvp2p").iterdir()] == ["current"], step
        assert not list(till.glob("..kvp2p/left-*")), step
    assert (fleet.folder / "loaded").read_text() == "\n"
    fleet.kv.write(space, [KeyPut("a", "new"), KeyDelete("d/b")])
    fleet.run("sync", space, *options, "first")
    assert fleet.files("first") == {"a": b"new"} | foreign
    assert "plain copy" in fleet.run("sync", space, *options, "first", "--in-place", status=3)


@pytest.mark.long
def test_burst_of_writes_causes_one_reload(fleet: Fleet) -> None:
    space = fleet.namespace({"a": b"0"})
    fleet.machine("till", space, "--reload", RELOAD, "--quiet-ms", 10_000)
    versions = [fleet.kv.put(space, "a", str(number)) for number in range(1, 10)]
    wait_until(lambda: fleet.report("till").running[space] == versions[-1])
    assert (fleet.folder / "loaded").read_text() == "09"


@pytest.mark.long
def test_reader_never_sees_a_part_of_an_atomic_write(fleet: Fleet) -> None:
    names = ("a", "d/b", "d/e/c")
    space = fleet.namespace(dict.fromkeys(names, b"0 " * 9_000))
    fleet.machine("till", space, "--quiet-ms", 0)
    till = fleet.folder / "till"

    def write() -> None:
        for number in range(1, 51):
            fleet.kv.write(space, [KeyPut(name, f"{number} " * 9_000) for name in names])
            wait_until(lambda wanted=number: seen == wanted)

    seen = 0
    with ThreadPoolExecutor() as threads:
        writer = threads.submit(write)
        for name in itertools.takewhile(lambda _: not writer.done(), itertools.cycle(names)):
            words = (till / name).read_text().split()
            assert words == words[:1] * 9_000
            assert int(words[0]) >= seen, "another file of this write was newer"
            seen = int(words[0])
        writer.result()


@pytest.mark.exhaustive
def test_memory_does_not_grow_with_the_size_of_the_files(fleet: Fleet) -> None:
    space = fleet.namespace({"a": b"1"})
    pid = fleet.machine("till", space).process.pid
    before_mb = peak_mb(pid)
    fleet.kv.put_many(space, {f"small/{number}": b"x" * 30_000 for number in range(1_000)})
    version = fleet.kv.put(space, "large", bytes(25 << 20))
    wait_until(lambda: fleet.report("till").running[space] == version)
    assert peak_mb(pid) < before_mb + 20


@pytest.mark.long
@pytest.mark.parametrize(
    ("value", "every"),
    [
        (b"crash", 13),
        (b"bad", 13),
        *(
            pytest.param(text, 1, marks=pytest.mark.exhaustive)
            for text in (b"new", b"crash", b"bad")
        ),
    ],
)
@both_layouts
def test_sync_that_is_killed_at_each_step_leaves_a_whole_state(
    fleet: Fleet, value: bytes, every: int, layout: tuple[str, ...]
) -> None:
    old = {"a": b"old", "d/same": b"1", "gone": b"1"}
    new = {"a": value, "d/same": b"1", "added/b": b"1"}
    spaces, foreign = [fleet.namespace(old), fleet.namespace(new)], {"d/mine": b"1"}
    final, status = (new, 0) if value == b"new" else (old, 1)
    for step in itertools.count(1, every):
        till = f"till-{step}"
        options: tuple[str, ...] = (
            "--to",
            till,
            "--once",
            "--check",
            f"! grep bad {till}/a",
            *layout,
        )
        options += ("--reload", RELOAD)
        fleet.run("sync", spaces[0], *options)
        write_files(fleet.folder / till, foreign)
        killed = fleet.start("sync", spaces[1], *options, dies_at=f"KILL:file:{step}")
        if "KILL now" not in killed.ends_with(status, -signal.SIGKILL):
            break
        assert layout or fleet.files(till) in (old | foreign, new | foreign), step
        with_no_node = fleet.start("sync", spaces[1], *options, "--timeout", 1, "--url", NO_NODE)
        with_no_node.ends_with(0, 3)
        assert fleet.files(till) in (old | foreign, final | foreign), step
        fleet.run("sync", spaces[1], *options, status=status)
        assert fleet.files(till) == final | foreign, step
        assert (fleet.folder / "loaded").read_bytes().endswith(final["a"]), step
        assert b"bad" not in (fleet.folder / "loaded").read_bytes(), step
        assert all(path.exists() for path in (fleet.folder / till).iterdir()), step
    assert len(list(fleet.folder.glob("till-*"))) > 20 // every
