"""Three data centres and three branches behind NAT, set up with the commands of the documents.

    dc1 dc2 dc3    198.51.100.1 to 3
    berlin         till-1, and till-2, which can reach only till-1
    paris          till-3
    office         a member that does not vote, and can dial only dc3

Each machine is a network namespace, and each branch has a router that masquerades. The test needs
`ip`, `nft`, `unshare` and `nsenter`, but no privilege.
"""

import json
import shlex
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from tests.documents.pages import ROOT, code_blocks
from tests.system.cluster.networks import INTERNET, LAN, Company, Machine, build_network
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.deadline_s(300)]
GUIDE = ROOT / "kvp2p/docs/guides/run/edges.md"
BRANCHES = {
    "berlin": (["till-1", "till-2"], f"iifname switch oifname eth0 ip saddr {LAN}.11 drop;"),
    "paris": (["till-3"], ""),
    "office": (["office"], f"ip daddr {{ {INTERNET}.1, {INTERNET}.2 }} drop;"),
}


def commands_of(heading: str) -> list[str]:
    """Return the commands in a section of the guide."""
    lines = "".join(code_blocks(GUIDE, heading)).replace("\\\n", "").splitlines()
    return [line.partition("#")[0].strip() for line in lines]


def type_in(machine: Machine, command: str) -> str:
    """Run a command in the folder that has the directories of the nodes, and return its output."""
    folder = shlex.quote(str(machine.directory.parent))
    return machine.must_run("sh", "-c", f"cd {folder} && {command}").strip()


def write(machine: Machine, path: str, value: str = "") -> None:
    """Repeat a PUT until it is acknowledged."""
    done = '"version"' if value else '"id"'  # without a value, it creates a namespace
    wait_until(lambda: done in machine.ask(f"PUT /v1/{path} {value}"))


def listed_edges(company: Company) -> dict[str, dict[str, Any]]:
    found = json.loads(company.machines["dc1"].ask("GET /admin/v1/edges"))
    return {edge["name"]: edge for edge in found["edges"]}


@pytest.fixture
def company(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Company]:
    with ExitStack() as stack:
        folder = tmp_path_factory.mktemp("shops")
        company = build_network(stack, folder, ["dc1", "dc2", "dc3"], BRANCHES)
        machines = company.machines
        dc1 = machines["dc1"]
        init = "kvp2p init --gateways 1 --dir"
        created = json.loads(type_in(dc1, f"{init} dc1 --host {INTERNET}.1 --json"))
        for machine in machines.values():
            machine.environment["KVP2P_TOKEN"] = created["admin_token"]
        dc1.start()
        dc1.wait_for("/admin/v1/cluster", '"state":"well"')
        token = json.loads(dc1.ask('POST /admin/v1/join-tokens {"uses":2}'))["join_token"]
        for name in ("dc2", "dc3"):
            type_in(machines[name], f"{init} {name} --join {token}")
            machines[name].start()
        for title in ("settings", "menu-berlin", "payroll"):
            write(dc1, title)
        write(dc1, "settings/theme", "dark")

        site, create, join, serve, _ = commands_of("Add edges")
        assert serve == "kvp2p serve --dir ./till-1", "`Machine.start` does the same"
        tokens = {}
        for city in ("berlin", "paris"):
            type_in(dc1, f"{site.replace('berlin', city)} --write settings")
            tokens[city] = type_in(dc1, create.replace("berlin", city))
        token = tokens["berlin"]
        type_in(machines["till-1"], join.replace("TOKEN", token))
        machines["till-1"].start()
        type_in(
            machines["till-3"], join.replace("till-1", "till-3").replace("TOKEN", tokens["paris"])
        )
        machines["till-3"].start()
        machines["till-1"].wait_for("/v1/settings/theme", "dark")
        join_through_till_1 = commands_of("Edges without a way out")[0]
        type_in(machines["till-2"], join_through_till_1.replace("TOKEN", token))
        machines["till-2"].start()

        # A join token has the address of the node that has created it.
        dc1.wait_for("/admin/v1/cluster", "All 3 members answer.", "any one")
        token = type_in(machines["dc3"], "kvp2p join-token create --no-vote")
        type_in(machines["office"], f"{init} office --join {token}")
        machines["office"].start()
        for machine in machines.values():
            machine.wait_for("/v1/settings/theme", "dark")
        yield company


def check_nat_and_firewalls_block_what_they_should(company: Company) -> None:
    def reaches(name: str, address: str) -> bool:
        dial = f"exec 3<>/dev/tcp/{address}/8789"
        return company.machines[name].run("timeout", "0.5", "bash", "-c", dial).returncode == 0

    assert not reaches("dc1", f"{LAN}.10")
    assert not reaches("till-2", f"{INTERNET}.1")
    assert not reaches("office", f"{INTERNET}.1")
    wait_until(lambda: reaches("till-1", f"{INTERNET}.1"))


def check_each_branch_writes_and_all_others_see_it(company: Company) -> None:
    machines = company.machines
    if json.loads(machines["dc3"].ask("GET /admin/v1/status"))["leader"]:
        type_in(machines["dc3"], "kvp2p leader move dc1")  # the office must not reach the leader
    for name in ("till-1", "till-2", "till-3", "office"):
        write(machines[name], f"settings/{name}", f"from-{name}")
        assert machines[name].ask(f"GET /v1/settings/{name}").strip() == f"from-{name}"
        for machine in machines.values():
            machine.wait_for(f"/v1/settings/{name}", f"from-{name}")


def check_token_of_the_guide_reads_at_an_edge_which_holds_only_its_namespaces(
    company: Company,
) -> None:
    dc1, till = company.machines["dc1"], company.machines["till-2"]
    token = type_in(dc1, commands_of("Add edges")[-1])
    read = ("env", f"KVP2P_TOKEN={token}", "kvp2p", "get", "settings", "theme")
    wait_until(lambda: till.run(*read).stdout == "dark")
    assert "namespace_not_held" in till.ask("GET /v1/payroll/anna")


def check_shops_go_on_when_a_router_and_a_till_get_new_addresses(company: Company) -> None:
    machines = company.machines
    company.routers["berlin"].set_address(f"{INTERNET}.201")
    machines["till-3"].set_address(f"{LAN}.77")
    machines["till-3"].ip(f"route add default via {LAN}.1")
    write(machines["dc1"], "settings/theme", "light")
    for name in ("till-1", "till-2", "till-3"):
        machines[name].wait_for("/v1/settings/theme", "light")
        write(machines[name], "settings/moved", "yes")


def check_edge_list_shows_the_shops_and_status_exits_with_0(company: Company) -> None:
    dc1 = company.machines["dc1"]

    def upstreams() -> dict[str, str]:
        return {name: edge["upstream"] or "" for name, edge in listed_edges(company).items()}

    wait_until(lambda: all(upstreams().values()) and upstreams()["till-2"] == "till-1")
    rows = type_in(dc1, commands_of("Watch and change edges")[0]).splitlines()
    assert [row.split()[:2] for row in rows if row.startswith("till")] == [
        ["till-1", "berlin"],
        ["till-2", "berlin"],
        ["till-3", "paris"],
    ]
    dc1.wait_for("/admin/v1/cluster", '"state":"well"', "All 4 members answer.")
    for name in ("dc1", "office", "till-2"):
        type_in(company.machines[name], "kvp2p status")


def check_edge_is_changed_and_removed_as_documented(company: Company) -> None:
    dc1, till = company.machines["dc1"], company.machines["till-1"]
    _, change, remove = commands_of("Watch and change edges")
    type_in(dc1, "kvp2p site set kiosk --read settings")
    type_in(dc1, f"{change} --yes")
    till.wait_for("/v1/menu-berlin/soup", "namespace_not_held")
    # till-2 is in another site than till-1 now, so it gets its writes through the tunnel.
    write(dc1, "menu-berlin/soup", "leek")
    company.machines["till-2"].wait_for("/v1/menu-berlin/soup", "leek")
    type_in(dc1, f"{remove} --yes")
    till.wait_for("/readyz", "removed")
    till.wait_for("/v1/settings/theme", "light")


@pytest.mark.exhaustive
def test_branches_behind_nat_read_write_move_and_are_managed_as_documented(
    company: Company,
) -> None:
    check_nat_and_firewalls_block_what_they_should(company)
    check_each_branch_writes_and_all_others_see_it(company)
    check_token_of_the_guide_reads_at_an_edge_which_holds_only_its_namespaces(company)
    check_shops_go_on_when_a_router_and_a_till_get_new_addresses(company)
    check_edge_list_shows_the_shops_and_status_exits_with_0(company)
    check_edge_is_changed_and_removed_as_documented(company)
