"""Commands that start programs, as PID 1 of a container. This needs `unshare`, but no privilege."""

import os
import signal
from pathlib import Path

import pytest

from tests.programs import KVP2P
from tests.system.delivery.rig import Fleet
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

AS_PID_1 = ("unshare", "--map-root-user", "--pid", "--kill-child", *KVP2P)
# Leaves an orphan that ends soon. A zombie still accepts the signal 0.
ORPHAN = "orphan=$(sleep 0.2 >/dev/null & echo $!)"
AWAIT_ORPHAN = "while kill -0 $orphan 2>/dev/null; do sleep 0.05; done"


def test_restart_does_not_wait_for_children_that_have_ended(fleet: Fleet) -> None:
    space = fleet.namespace({"PORT": b"1"})
    script = f"""
        {ORPHAN}; {AWAIT_ORPHAN}
        [ $PORT = 3 ] && exit 42
        sh -c 'trap "sleep 0.2; exit" TERM; echo serves $PORT; while :; do sleep 0.05; done' &
        wait
    """
    options = ("--restart", "--timeout", 86_400)
    server = fleet.start("run", space, *options, "--", "sh", "-c", script, program=AS_PID_1)
    for port in (1, 2):
        server.wait_for(f"serves {port}")
        fleet.kv.put(space, "PORT", str(port + 1))
    server.ends_with(42)


def test_reload_sees_the_end_of_a_daemon_and_keeps_its_exit_code(fleet: Fleet) -> None:
    options = ("--once", "--timeout", 86_400, "--reload", f"{ORPHAN}; {AWAIT_ORPHAN}; exit 7")
    command = ("sync", fleet.namespace({"a": b"1"}), "--to", "till", *options)
    assert "exited with 7" in fleet.run(*command, status=1, program=AS_PID_1)


@pytest.mark.parametrize("command", ["sync --to till --reload", "watch --exec"])
def test_orphan_that_ends_after_its_command_is_reaped(fleet: Fleet, command: str) -> None:
    space, gone = fleet.namespace({"a": b"1"}), fleet.folder / "gone"
    script = f"({ORPHAN}; {AWAIT_ORPHAN}; touch {gone}) &"
    fleet.start(*command.split(), script, space, program=AS_PID_1)
    # `watch` reaps only after each command.
    wait_until(lambda: gone.exists() or ("watch" in command and not fleet.kv.put(space, "a", "")))


def test_run_ends_by_a_signal_while_it_waits_for_a_node(fleet: Fleet) -> None:
    options = ("--restart", "--timeout", 86_400, "--url", "http://127.0.0.1:2")
    run = fleet.start("run", "settings", *options, "--", "true", program=AS_PID_1)
    run.wait_for("waiting")
    (child,) = Path(f"/proc/{run.process.pid}/task/{run.process.pid}/children").read_text().split()
    os.kill(int(child), signal.SIGTERM)
    run.ends_with(128 + signal.SIGTERM)


@pytest.mark.parametrize("user_id", [0, 1000])
def test_sync_warns_only_of_a_check_that_runs_as_root(fleet: Fleet, user_id: int) -> None:
    command = ("sync", fleet.namespace({"a": b"1"}), "--to", "till", "--check", "true")
    sync = fleet.start(*command, program=("unshare", f"--map-user={user_id}", *KVP2P))
    sync.wait_for("Switched to")
    assert ("the check runs as root" in sync.output) == (user_id == 0)
