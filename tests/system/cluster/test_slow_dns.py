"""Machines whose first name server is dead, so that each lookup of the real resolver takes 5 s.

Each machine is a network namespace. The second name server runs on their router.
The test needs `ip`, `unshare` and `nsenter`, but no privilege.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.system.cluster import name_server
from tests.system.cluster.networks import Machine
from tests.system.edges.machines import new_machine
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.deadline_s(400)]
ROUTER = "10.0.0.9"
DEAD = "nameserver 127.0.0.53\n"
HOSTS = "10.0.0.1 n1.example\n10.0.0.2 n2.example\n127.0.0.1 s3.example\n"
INIT = ("kvp2p", "init", "--gateways", "1", "--json", "--dir")
CLIENT = """import anyio, kvp2p, sys

async def read():
    async with kvp2p.AsyncClient(sys.argv[1], retry_s=0) as client:
        print(await client.get("prices", "tea"))

anyio.run(read)
"""
# As much of S3 as a bucket needs. Each response ends its connection, so each request needs DNS.
STORE = """import http.server, sys, threading

objects = {}

class Store(http.server.BaseHTTPRequestHandler):
    def do_PUT(self):
        objects[self.path] = self.rfile.read(int(self.headers["Content-Length"]))
        self.answer(200, b"")

    def do_GET(self):
        if "list-type" in self.path:
            self.answer(200, b"<ListBucketResult></ListBucketResult>")
        else:
            self.answer(200 if self.path in objects else 404, objects.get(self.path, b""))

    def do_DELETE(self):
        self.answer(200, b"")

    def answer(self, status, body):
        self.send_response(status)
        self.send_header("ETag", "1")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

server = http.server.ThreadingHTTPServer(("127.0.0.1", 9000), Store)
threading.Thread(target=server.serve_forever, daemon=True).start()
print(flush=True)
sys.stdin.read()
"""


class Network(NamedTuple):
    n1: Machine
    n2: Machine
    till: Machine
    hosts: Path


def set_resolver(machine: Machine, text: str) -> None:
    (machine.directory.with_suffix(".etc") / "resolv.conf").write_text(text)


@contextmanager
def running(*command: str) -> Iterator[None]:
    """Run a server that prints a line when it is ready, and ends at the end of its input."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        assert server.stdout is not None
        assert server.stdout.readline()
        yield


@pytest.fixture
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Network]:
    folder = tmp_path_factory.mktemp("dns")
    with ExitStack() as stack:
        router = Machine(stack, folder, "unshare", "--map-root-user", "--net")
        router.ip("link add name switch type bridge", "link set switch up")
        router.ip(f"address add {ROUTER}/24 dev switch")
        (hosts := folder / "hosts").write_text(HOSTS)
        serve = (sys.executable, "-IS", name_server.__file__, ROUTER, str(hosts))
        stack.enter_context(running(*router.enter, *serve))
        machines = [
            new_machine(stack, folder / name, router, f"10.0.0.{number}")
            for number, name in enumerate(("n1", "n2", "till"), 1)
        ]
        for machine in machines:
            set_resolver(machine, f"{DEAD}nameserver {ROUTER}\n")
        n1, n2, till = machines
        yield Network(n1, n2, till, hosts)


def wait_for_links(member: Machine) -> None:
    member.wait_for("/admin/v1/cluster", '"state":"well"', "All 2 members answer.")


def check_members_and_an_edge_join_at_their_only_attempt(network: Network) -> None:
    n1, n2, till, _ = network
    created = json.loads(n1.must_run(*INIT, str(n1.directory), "--host", "n1.example"))
    for machine in (n1, n2, till):
        machine.environment["KVP2P_TOKEN"] = created["admin_token"]
    n1.start()
    n1.wait_for("/admin/v1/status", '"takes_writes":true')
    n1.ask("PUT /v1/prices")
    n1.must_run("kvp2p", "site", "set", "berlin", "--write", "prices")
    for machine, terms, *more in ((n2, "", "--host", "n2.example"), (till, '{"site":"berlin"}')):
        token = json.loads(n1.ask(f"POST /admin/v1/join-tokens {terms}"))["join_token"]
        assert token.startswith("n1.example:")
        machine.must_run(*INIT, str(machine.directory), "--join", token, "--timeout", "0", *more)
        machine.start()
    wait_for_links(n1)
    wait_until_written(till, "1.00")


def check_restarted_members_link_and_pass_on_writes(network: Network) -> None:
    n1, n2, till, _ = network
    for step in (Machine.stop, Machine.start):
        for machine in (n1, n2, till):
            step(machine)
    wait_for_links(n2)
    for machine, price in ((n2, "1.10"), (till, "1.20")):
        wait_until_written(machine, price)
        n1.wait_for("/v1/prices/tea", price)


def wait_until_written(machine: Machine, price: str) -> None:
    def is_written() -> bool:
        machine.ask(f"PUT /v1/prices/tea {price}")
        return price in machine.ask("GET /v1/prices/tea")

    wait_until(is_written)


def check_clients_and_commands_need_no_second_attempt(network: Network) -> None:
    n1, _, till, _ = network
    url = "https://n1.example:8787"
    till.environment["KVP2P_CA_FILE"] = str(n1.directory / "ca.pem")
    assert till.must_run(sys.executable, "-c", CLIENT, url) == "b'1.20'\n"
    both = f"{url},https://n2.example:8787"
    assert till.must_run("kvp2p", "get", "prices", "tea", "--url", both)
    status = till.run("kvp2p", "status", "--url", url)
    assert "All 2 members answer." in status.stderr
    mistyped = till.run("kvp2p", "get", "prices", "tea", "--url", "https://n9.example:8787")
    assert "DNS has no address for n9.example" in mistyped.stderr


def check_member_that_restarts_at_a_new_address_listens_there(network: Network) -> None:
    n1, n2, _, hosts = network
    n2.stop()
    n2.set_address("10.0.0.22")
    hosts.write_text(HOSTS.replace("10.0.0.2 ", "10.0.0.22 "))
    n2.start()
    wait_until(lambda: n1.run("bash", "-c", "exec 3<>/dev/tcp/10.0.0.22/8789").returncode == 0)
    wait_for_links(n1)


def check_status_names_dns_if_no_name_server_answers(network: Network) -> None:
    n1, n2, till, _ = network
    n1.stop()
    for machine in (n2, till):
        machine.stop()
        set_resolver(machine, DEAD)
        machine.start()
    for machine in (n2, till):
        machine.wait_for("/admin/v1/status", "DNS has", "n1.example", "/etc/resolv.conf")


@pytest.mark.exhaustive
def test_cluster_works_while_each_lookup_takes_5_s(
    network: Network, capfd: pytest.CaptureFixture[str]
) -> None:
    check_members_and_an_edge_join_at_their_only_attempt(network)
    check_restarted_members_link_and_pass_on_writes(network)
    check_clients_and_commands_need_no_second_attempt(network)
    check_member_that_restarts_at_a_new_address_listens_there(network)
    check_status_names_dns_if_no_name_server_answers(network)
    assert "dns_problem" in capfd.readouterr().err


def test_bucket_takes_writes_while_each_lookup_takes_5_s_and_its_errors_name_dns(
    network: Network,
) -> None:
    n1 = network.n1
    n1.environment |= {
        "AWS_ENDPOINT_URL": "http://s3.example:9000",
        "AWS_ACCESS_KEY_ID": "id",
        "AWS_SECRET_ACCESS_KEY": "secret",
        "AWS_DISABLE_BULK_DELETE": "true",
    }
    n1.environment["KVP2P_TOKEN"] = json.loads(n1.must_run(*INIT, str(n1.directory)))["admin_token"]
    n1.start()
    n1.wait_for("/admin/v1/status", '"takes_writes":true')
    set_bucket = ("kvp2p", "bucket", "set", "s3://bucket")
    set_resolver(n1, f"nameserver {ROUTER}\n")
    network.hosts.write_text("")
    assert "DNS has failed" in n1.run(*set_bucket).stderr
    network.hosts.write_text(HOSTS)
    set_resolver(n1, f"{DEAD}nameserver {ROUTER}\n")
    with running(*n1.enter, sys.executable, "-IS", "-c", STORE):
        n1.must_run(*set_bucket)
        n1.must_run("kvp2p", "namespace", "create", "posters", "--storage", "bucket")
        wait_until(lambda: '"version"' in n1.ask(f"PUT /v1/posters/tea {'x' * 300_000}"))
    set_resolver(n1, f"{DEAD}options timeout:30\n")
    assert "Check DNS" in n1.run("kvp2p", "bucket", "set", "s3://other").stderr
