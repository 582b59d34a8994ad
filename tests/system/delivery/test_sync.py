"""The promises of `kvp2p sync`, by what a program sees in the directory."""

import itertools
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvp2p.client import KeyPut
from scripts.programs.process_usage import peak_mb
from tests.system.delivery.rig import Fleet, write_files
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

# The reload of a program. It records what it has loaded, and fails for one value.
RELOAD = "cat {}/a >> loaded && ! grep -q crash {}/a"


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
def test_last_good_state_stays_or_returns_and_the_report_says_why(fleet: Fleet) -> None:
    space = fleet.namespace()
    good = fleet.kv.put(space, "a", "good ")
    fleet.machine("till", space, "--reload", RELOAD)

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
    assert "another `kvp2p sync`" in fleet.run("sync", space, "--to", "till", status=3)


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
    assert len(list(fleet.folder.glob("till/.kvp2p/state-*"))) == 1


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
    fleet.run(*command, "--once", "--timeout", 1, "--url", "http://127.0.0.1:2", status=3)
    assert fleet.files("till") == {"a": b"1"}


@pytest.mark.long
def test_interrupted_reload_is_repeated_without_a_node(fleet: Fleet) -> None:
    command = ("sync", fleet.namespace({"a": b"1"}), "--to", "till", "--reload")
    fleet.run(*command, "kill -9 $PPID", status=-signal.SIGKILL)
    fleet.start(*command, "touch loaded", "--url", "http://127.0.0.1:2")
    wait_until((fleet.folder / "loaded").exists)


@pytest.mark.long
def test_sync_ends_when_its_directory_is_gone(fleet: Fleet) -> None:
    machine = fleet.machine("till", fleet.namespace({"a": b"1"}))
    (fleet.folder / "till").rename(fleet.folder / "moved")
    assert "was removed or replaced" in machine.ends_with(3)


@pytest.mark.long
def test_template_follows_its_keys_and_a_missing_key_keeps_the_files(fleet: Fleet) -> None:
    space = fleet.namespace({"app/port": b"80", "other": b"1"})
    write_files(fleet.folder, {"app.conf.j2": b'listen {{ keys["port"] }};\n'})
    machine = fleet.machine("till", space, "--prefix", "app/", "--template", "app.conf.j2")
    fleet.kv.put(space, "app/port", "81")
    machine.wait_for("Switched", 2)
    fleet.kv.delete(space, "app/port")
    machine.wait_for("there is no key 'port'")
    assert fleet.files("till") == {"port": b"81", "app.conf": b"listen 81;\n"}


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
        for number in range(1, 101):
            fleet.kv.write(space, [KeyPut(name, f"{number} " * 9_000) for name in names])
            wait_until(lambda wanted=number: seen == wanted)  # type: ignore[misc]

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
        (b"crash", 9),
        pytest.param(b"new", 1, marks=pytest.mark.exhaustive),
        pytest.param(b"crash", 1, marks=pytest.mark.exhaustive),
    ],
)
def test_sync_that_is_killed_at_each_step_leaves_a_whole_state(
    fleet: Fleet, value: bytes, every: int
) -> None:
    old = {"a": b"old", "d/same": b"1", "gone": b"1"}
    new = {"a": value, "d/same": b"1", "added/b": b"1"}
    spaces, foreign = [fleet.namespace(old), fleet.namespace(new)], {"d/mine": b"1"}
    final, status = (new, 0) if value == b"new" else (old, 1)
    for step in itertools.count(1, every):
        till = f"till-{step}"
        options = ("--to", till, "--once", "--check", "true", "--reload", RELOAD)
        fleet.run("sync", spaces[0], *options)
        write_files(fleet.folder / till, foreign)
        killed = fleet.start("sync", spaces[1], *options, dies_at=f"KILL:file:{step}")
        if "KILL now" not in killed.ends_with(status, -signal.SIGKILL):
            break
        assert fleet.files(till) in (old | foreign, new | foreign), step
        fleet.run("sync", spaces[1], *options, status=status)
        assert fleet.files(till) == final | foreign, step
        assert (fleet.folder / "loaded").read_bytes().endswith(final["a"]), step
        assert all(path.exists() for path in (fleet.folder / till).iterdir()), step
    assert len(list(fleet.folder.glob("till-*"))) > 20 // every
