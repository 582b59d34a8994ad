"""A machine with its own network and name resolution."""

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.system.cluster.networks import Machine

# A lookup that /etc/hosts does not answer takes ten minutes, which is longer than the test waits.
RESOLVER = "nameserver 127.0.0.53\n" * 3 + "search a b c\noptions timeout:30 attempts:5\n"
SILENT_SERVER = """import socket, sys
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("127.0.0.53", 53))
print(flush=True)
sys.stdin.read()
"""
OWN_FILES = 'for f in hosts resolv.conf; do mount --bind "$0/$f" /etc/$f || exit; done; exec "$@"'


def set_hosts(machine: Machine, *lines: str) -> None:
    hosts = machine.directory.with_suffix(".etc") / "hosts"
    hosts.write_text("\n".join(["127.0.0.1 localhost", *lines, ""]))


def new_machine(stack: ExitStack, directory: Path, router: Machine, address: str) -> Machine:
    machine = Machine(stack, directory, *router.enter, "unshare", "--net")
    router.ip(
        f"link add name port{machine.pid} type veth peer name eth0 netns {machine.pid}",
        f"link set port{machine.pid} master switch up",
    )
    machine.ip("link set lo up", "link set eth0 up")
    machine.set_address(address)
    files = directory.with_suffix(".etc")
    files.mkdir()
    (files / "resolv.conf").write_text(RESOLVER)
    set_hosts(machine)
    silent = [*machine.enter, sys.executable, "-IS", "-c", SILENT_SERVER]
    pipe = subprocess.PIPE
    server = stack.enter_context(subprocess.Popen(silent, stdin=pipe, stdout=pipe))
    assert server.stdout is not None
    assert server.stdout.readline()
    machine.enter += ("unshare", "--mount", "sh", "-c", OWN_FILES, str(files))
    return machine
