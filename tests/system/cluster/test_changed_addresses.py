"""Machines that get new addresses. Each machine is a network namespace, and uses the default ports.

The test needs `ip`, `unshare` and `nsenter`, but no privilege.
"""

import json
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.documents.pages import ROOT, code_blocks
from tests.programs import KVP2P
from tests.system.cluster.networks import Machine

pytestmark = pytest.mark.long


@pytest.fixture
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Machine]]:
    """Run three nodes, which are set up as in docs/guides/run/members.md."""
    folder = tmp_path_factory.mktemp("moving")
    with ExitStack() as stack:
        switch = Machine(stack, folder, "unshare", "--map-root-user", "--net")
        switch.ip("link add name switch type bridge", "link set switch up")
        made = [Machine(stack, folder / f"n{n}", *switch.enter, "unshare", "--net") for n in "123"]
        for number, machine in enumerate(made, 1):
            switch.ip(
                f"link add name port{number} type veth peer name eth0 netns {machine.pid}",
                f"link set port{number} master switch up",
            )
            machine.ip("link set lo up", "link set eth0 up")
            machine.set_address(f"10.0.0.{number}")
        first, *others = made
        init = (*KVP2P, "init", "--gateways", "1", "--json", "--dir")
        created = json.loads(first.must_run(*init, str(first.directory), "--host", "10.0.0.1"))
        for machine in made:
            machine.environment["KVP2P_TOKEN"] = created["admin_token"]
        first.start()
        first.wait_for("/admin/v1/cluster", '"state":"well"')
        for machine in others:
            token = json.loads(first.ask("POST /admin/v1/join-tokens"))["join_token"]
            machine.must_run(*init, str(machine.directory), "--join", token)
            machine.set("mesh.backoff_ms_max = 500")
            machine.start()
        first.wait_until_well("10.0.0.1", "10.0.0.2", "10.0.0.3")
        first.ask("PUT /v1/settings")
        first.ask("PUT /v1/settings/theme dark")
        yield made


def check_joined_node_starts_at_a_new_address_and_commands_need_no_url(
    machines: list[Machine],
) -> None:
    _, n2, _ = machines
    n2.stop()
    n2.set_address("10.0.0.22")
    n2.start()
    n2.wait_until_well("10.0.0.22")
    n2.must_run(*KVP2P, "put", "settings", "size", "large")
    assert "All 3 members answer." in n2.run(*KVP2P, "status").stderr, "without a CA file"


def check_joined_node_serves_reads_without_a_network_and_follows_its_address(
    machines: list[Machine],
) -> None:
    n1, _, n3 = machines
    n3.wait_for("/v1/settings/theme", "dark")
    n3.stop()
    n3.ip("address flush dev eth0")
    n3.start()
    n3.wait_for("/v1/settings/theme", "dark")
    for address in ("10.0.0.33", "10.0.0.34"):
        n3.set_address(address)
        n1.wait_until_well(address)


def check_cluster_moves_to_new_addresses_as_documented(machines: list[Machine]) -> None:
    n1, *others = machines
    settings = code_blocks(ROOT / "kvp2p/docs/guides/run/addresses.md", "All members", "toml")
    host, join = (block.partition("#")[0].strip() for block in settings)
    for machine in others:
        machine.stop()
    for number, machine in enumerate(machines, 1):
        machine.set_address(f"10.1.0.{number}")
    n1.wait_for("/admin/v1/status", "does not have the address 10.0.0.1 any more")
    n1.stop()
    n1.set(host)
    for machine in machines:
        machine.start()
    n1.wait_for("/admin/v1/cluster", "No member can lead")
    told = n1.run(*KVP2P, "status").stderr
    assert f"If the others have moved too, set `{join}` in their kvp2p.toml" in told
    assert "force" not in told
    for machine in others:
        machine.wait_for("/v1/settings/theme", "dark")
        machine.stop()
        machine.set(join)
        machine.start()
    n1.wait_until_well("10.1.0.1", "10.1.0.2", "10.1.0.3")
    n1.wait_for("/admin/v1/status", '"epoch":"00000000"', '"moved_from":""')
    assert '"10.1.0.1:8789/' in n1.ask("POST /admin/v1/join-tokens")


@pytest.mark.exhaustive
def test_single_nodes_and_then_the_whole_cluster_move_to_new_addresses(
    machines: list[Machine],
) -> None:
    check_joined_node_starts_at_a_new_address_and_commands_need_no_url(machines)
    check_joined_node_serves_reads_without_a_network_and_follows_its_address(machines)
    check_cluster_moves_to_new_addresses_as_documented(machines)
