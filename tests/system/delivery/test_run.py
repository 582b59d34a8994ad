"""`kvp2p run`: the environment, the signals and the exit code of its program."""

import signal
import sys

import pytest

from kvp2p.client import KeyPut
from tests.system.delivery.rig import Fleet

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
