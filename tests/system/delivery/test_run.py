"""`kvp2p run`: the environment, the signals and the exit code of its program."""

import signal
import sys

import pytest

from kvp2p.client import KeyPut
from tests.client.cluster_steps import rename
from tests.client.rig import NOWHERE
from tests.system.delivery.rig import Fleet
from tests.system.edges.rig import EdgeCluster

pytestmark = pytest.mark.slow

SERVER = """
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, numbers := {signal.SIGHUP, signal.SIGTERM})
print("serves", os.environ["PORT"], flush=True)
while signal.sigtimedwait(numbers, 100).si_signo == signal.SIGHUP:
    print("got HUP", flush=True)
sys.exit(42)
"""


def test_program_gets_the_keys_and_its_own_arguments(fleet: Fleet) -> None:
    common = fleet.namespace({"env/A": b"1", "env/B": b"2", "a file": b""})
    command = ("run", common, fleet.namespace({"env/B": b"$x 3"}), "--prefix", "env/", "--")
    script = 'echo "$A,$B,$0,$1"; yes | head -1; exit 5'  # `yes` complains if it ignores SIGPIPE
    assert fleet.run(*command, "sh", "-c", script, "", "--help", status=5) == "1,$x 3,,--help\ny\n"
    assert "cannot start ./missing" in fleet.run(*command, "./missing", status=127)
    fleet.kv.put(common, "env/A", b"\0")
    assert "has a NUL" in fleet.run(*command, "true", status=1)


@pytest.mark.long
def test_state_file_is_private_and_counts_only_for_the_same_keys_and_rules(fleet: Fleet) -> None:
    space, file = fleet.namespace({"env/A": b"\xc3\xa9 1"}), fleet.folder / "state"

    def run(*options: object, prefix: str = "env/", status: int = 0) -> str:
        command = ("run", space, "--prefix", prefix, "--state-file", file, *options)
        return fleet.run(*command, "--", "sh", "-c", 'echo "has $A"', status=status)

    assert run() == "has é 1\n"
    assert file.stat().st_mode & 0o777 == 0o600
    offline = ("--url", NOWHERE, "--timeout", 1)
    assert run(*offline).endswith("has é 1\n")
    assert "matches no --allow" in run(*offline, "--allow", "B", status=3)
    assert "another prefix" in run(*offline, prefix="e", status=3)
    assert "token" in run("--token", "kv_wrong", status=3)
    fleet.kv.write(space, [KeyPut("env/A", "2"), KeyPut("env/LD_PRELOAD", "evil.so")])
    assert run().endswith("has é 1\n")
    file.chmod(0o620)
    assert "no other can write" in run(status=1)
    fleet.kv.delete(space, "env/LD_PRELOAD")
    file.write_text("PASSWORD=only copy")
    assert "is not a state file" in run(status=2)
    assert file.read_text() == "PASSWORD=only copy"
    file.write_text('{"format":damaged')
    assert run().endswith("has 2\n")
    assert run(*offline).endswith("has 2\n")


@pytest.mark.long
def test_program_starts_from_its_state_during_a_large_change_and_restarts_after_it(
    fleet: Fleet,
) -> None:
    space = fleet.namespace({"PORT": b"1"})
    fleet.run("run", space, "--state-file", "env.json", "--", "true")
    fleet.kv.put(space, ".kvp2p/import/x", "", metadata={"incomplete": True})
    fleet.kv.put(space, "PORT", "2")
    options = ("--state-file", "env.json", "--restart")
    server = fleet.start("run", space, *options, "--", sys.executable, "-c", SERVER)
    server.wait_for("serves 1")
    fleet.kv.delete(space, ".kvp2p/import/x")
    server.wait_for("serves 2")
    server.process.terminate()
    assert "the last whole state" in server.ends_with(42)


@pytest.mark.long
def test_sync_once_uses_only_the_last_state_of_the_same_namespaces(fleet: Fleet) -> None:
    spaces = (fleet.namespace({"a": b"1"}), fleet.namespace())
    options = ("--to", "till", "--once")
    fleet.run("sync", *spaces, *options)
    offline = (*options, "--url", NOWHERE, "--timeout", 1)
    assert "the last whole state" in fleet.run("sync", *spaces, *offline)
    for others in (spaces[:1], spaces[::-1]):
        assert "gave up after 1 s" in fleet.run("sync", *others, *offline, status=3)


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--restart",)])
def test_signals_and_the_exit_code_pass(fleet: Fleet, options: tuple[str, ...]) -> None:
    space = fleet.namespace({"PORT": b"1"})
    (server := fleet.start("run", space, *options, "--", sys.executable, "-c", SERVER)).wait_for(
        "1"
    )
    server.process.send_signal(signal.SIGHUP)
    server.wait_for("got HUP")
    server.process.terminate()
    server.ends_with(42)


@pytest.mark.long
def test_program_restarts_only_for_a_safe_change(fleet: Fleet) -> None:
    space = fleet.namespace({"PORT": b"1"})
    server = fleet.start("run", space, "--restart", "--", sys.executable, "-c", SERVER)
    server.wait_for("serves 1")
    fleet.kv.write(space, [KeyPut("PORT", "2"), KeyPut("LD_PRELOAD", "evil.so")])
    server.wait_for("the variable LD_PRELOAD")
    fleet.kv.put(space, "PORT", "3")
    fleet.kv.delete(space, "LD_PRELOAD")
    server.wait_for("serves 3")
    server.process.terminate()
    assert server.ends_with(42).count("serves") == 2


@pytest.mark.long
def test_start_without_keys_keeps_the_last_variables_or_is_refused(fleet: Fleet) -> None:
    space = fleet.namespace({"A": b"1"})

    def run(*options: object, status: int = 0) -> str:
        return fleet.run("run", space, *options, "--", "sh", "-c", 'echo "has $A."', status=status)

    printed = run("--prefix", "wrong/", status=1)
    assert "pass --allow-empty" in printed
    assert "has ." not in printed
    assert run("--state-file", "env.json") == "has 1.\n"
    fleet.kv.delete(space, "A")
    printed = run("--state-file", "env.json")
    assert "all variables would be dropped" in printed
    assert printed.endswith("has 1.\n")
    assert run("--state-file", "env.json", "--allow-empty") == "has .\n"
    assert "has ." not in run("--state-file", "env.json", status=1)


@pytest.mark.long
def test_program_loses_all_variables_only_by_deletes_that_were_watched(
    cluster: EdgeCluster, fleet: Fleet
) -> None:
    space = fleet.namespace({"A": b"1"})
    server = fleet.start("run", space, "--restart", "--", "sh", "-c", 'echo "has $A."; sleep 600')
    server.wait_for("has 1.")
    rename(cluster, fleet.kv.namespace_id(space), f"{space}-old")
    fleet.kv.create_namespace(space)
    server.wait_for("all variables would be dropped")
    fleet.kv.put(space, "A", "2")
    server.wait_for("has 2.")
    assert "has ." not in server.output
    fleet.kv.delete(space, "A")
    server.wait_for("has .")
