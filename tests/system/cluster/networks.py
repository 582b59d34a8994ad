"""Machines in network namespaces of their own, and routers with NAT between them."""

import subprocess
import sys
import time
import tomllib
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from kvp2p.runtime.config import edit_settings
from tests.documents.pages import shell_environment
from tests.programs import SUPERVISOR, output_of, run_program
from tests.waiting import wait_until

# This program keeps a namespace alive. It reads requests, and prints the responses of the node.
CLIENT = """import http.client, sys
print(flush=True)
for line in sys.stdin:
    token, method, path, *body = line.split()
    connection = http.client.HTTPConnection("127.0.0.1", 8787, timeout=10)
    try:
        connection.request(method, path, "".join(body), {"Authorization": "Bearer " + token})
        print(connection.getresponse().read().decode().replace("\\n", ""), flush=True)
    except (OSError, http.client.HTTPException):
        print(flush=True)
    connection.close()
"""
INTERNET, LAN = "198.51.100", "192.168.1"  # all branches have the same private addresses
# `random` gives each connection another port, so no connection from outside can use a mapping.
ROUTER_RULES = """table ip router {
    chain translate { type nat hook postrouting priority 100; oifname eth0 masquerade random; }
    chain pass { type filter hook forward priority 0; iifname eth0 ct state new drop; %s }
}"""


class Machine:
    """A network namespace, which may run one node. It exists until `stack` is closed."""

    def __init__(self, stack: ExitStack, directory: Path, *create: str) -> None:
        self.directory = directory
        self.environment = shell_environment()
        self.environment["PATH"] += ":/usr/sbin:/sbin"
        client = [*create, sys.executable, "-IS", "-c", CLIENT]
        pipe = subprocess.PIPE
        process = stack.enter_context(subprocess.Popen(client, stdin=pipe, stdout=pipe, text=True))
        assert process.stdin is not None
        assert process.stdout is not None
        self._requests = process.stdin
        self._responses = process.stdout
        self.pid = process.pid
        assert self._responses.readline(), "this machine does not allow network namespaces"
        self.enter: tuple[str, ...]
        self.enter = ("nsenter", f"--target={self.pid}", "-U", "-n", "--preserve-credentials")
        self._node: subprocess.Popen[bytes] | None = None
        stack.callback(self.stop)

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        return run_program([*self.enter, *command], env=self.environment)

    def must_run(self, *command: str) -> str:
        return output_of([*self.enter, *command], env=self.environment)

    def ip(self, *commands: str) -> None:
        for command in commands:
            self.must_run("ip", *command.split())

    def set_address(self, address: str) -> None:
        self.ip("address flush dev eth0", f"address add {address}/24 dev eth0")

    def set(self, line: str) -> None:
        """Replace a setting in kvp2p.toml."""
        name, value = line.split(" = ", 1)
        edit_settings(self.directory / "kvp2p.toml", tomllib.loads(f'"{name}" = {value}'))

    def start(self) -> None:
        command = (*self.enter, *SUPERVISOR, str(self.directory))
        self._node = subprocess.Popen(command, env=self.environment)

    def stop(self) -> None:
        node, self._node = self._node, None
        if node is not None:
            node.terminate()
            assert node.wait(60) == 0

    def ask(self, request: str) -> str:
        """Send "METHOD PATH [BODY]" to 127.0.0.1. This is much cheaper than a command."""
        print(self.environment["KVP2P_TOKEN"], request, file=self._requests, flush=True)
        return str(self._responses.readline())

    def wait_for(self, path: str, *texts: str) -> None:
        """Wait until the node answers at 127.0.0.1, with all these texts."""

        def has_texts() -> bool:
            answer = self.ask(f"GET {path}")
            if not (has_all := all(text in answer for text in texts)):
                time.sleep(0.3)  # a request for the cluster costs three TLS handshakes
            return has_all

        wait_until(has_texts)

    def wait_until_well(self, *addresses: str) -> None:
        """Wait until all nodes have links, and answer at their addresses by HTTPS."""
        urls = (f'"https://{address}:8787"' for address in addresses)
        self.wait_for(
            "/admin/v1/cluster", '"state":"well"', "All 3 members answer.", "any one", *urls
        )


class Company(NamedTuple):
    machines: dict[str, Machine]
    routers: dict[str, Machine]
    internet: Machine


def plug(machine: Machine, switch: Machine, address: str) -> None:
    switch.ip(
        f"link add name port{machine.pid} type veth peer name eth0 netns {machine.pid}",
        f"link set port{machine.pid} master switch up",
    )
    machine.ip("link set lo up", "link set eth0 up", f"address add {address}/24 dev eth0")


def build_network(
    stack: ExitStack, folder: Path, centres: list[str], branches: dict[str, tuple[list[str], str]]
) -> Company:
    """`branches` has the machines of each branch, and further rules for its router."""
    internet = Machine(stack, folder, "unshare", "--map-root-user", "--net")
    internet.ip("link add name switch type bridge", "link set switch up")

    def new(name: str, switch: Machine, address: str) -> Machine:
        machine = Machine(stack, folder / name, *internet.enter, "unshare", "--net")
        plug(machine, switch, address)
        return machine

    machines = {name: new(name, internet, f"{INTERNET}.{n}") for n, name in enumerate(centres, 1)}
    routers = {}
    for number, (branch, (names, firewall)) in enumerate(branches.items(), 101):
        router = routers[branch] = new(f"{branch}-router", internet, f"{INTERNET}.{number}")
        router.ip("link add name switch type bridge", "link set switch up")
        router.ip(f"address add {LAN}.1/24 dev switch")
        router.must_run("sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        router.must_run("nft", ROUTER_RULES % firewall)
        for host, name in enumerate(names, 10):
            machines[name] = new(name, router, f"{LAN}.{host}")
            machines[name].ip(f"route add default via {LAN}.1")
    return Company(machines, routers, internet)
