"""A shop without a name server, without a route, and with a proxy as its only way out.

    dc 198.51.100.1 --- router, with the proxy --- till-1 and till-2, at 192.168.1.10 and 11

Each machine is a network namespace with its own /etc/hosts, and a name server that never answers.
The test needs `ip`, `unshare` and `nsenter`, but no privilege.
"""

import json
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.programs import running_program
from tests.system.cluster.networks import Machine
from tests.system.edges import http_proxy
from tests.system.edges.machines import OWN_FILES, new_machine, set_hosts
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.deadline_s(300)]
DC, LAN = "198.51.100.1", "192.168.1"


class Shop(NamedTuple):
    dc: Machine
    tills: list[Machine]
    proxy_log: Path


def listens_at(machine: Machine, address: str) -> bool:
    dial = f"exec 3<>/dev/tcp/{address}/8787 4<>/dev/tcp/{address}/8789"
    return machine.run("bash", "-c", dial).returncode == 0


@pytest.fixture
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    folder = tmp_path_factory.mktemp("cut")
    with ExitStack() as stack:
        router = Machine(stack, folder, "unshare", "--map-root-user", "--net")
        router.ip("link add name switch type bridge", "link set switch up")
        router.ip(f"address add {LAN}.1/24 dev switch", "address add 198.51.100.2/24 dev switch")
        dc = new_machine(stack, folder / "dc", router, DC)
        tills = [new_machine(stack, folder / f"till-{n}", router, f"{LAN}.{9 + n}") for n in (1, 2)]
        set_hosts(dc, f"{DC} dc.example")
        (folder / "hosts").write_text(f"{DC} dc.example\n")
        (folder / "resolv.conf").write_text("")
        with_files = (*router.enter, "unshare", "--mount", "sh", "-c", OWN_FILES, str(folder))
        log = stack.enter_context((folder / "proxy.log").open("w"))
        serve = (*with_files, sys.executable, "-P", http_proxy.__file__)
        stack.enter_context(running_program(serve, stdout=log))

        init = ("kvp2p", "init", "--gateways", "1", "--json", "--dir")
        created = json.loads(dc.must_run(*init, str(dc.directory), "--host", "dc.example"))
        for machine in (dc, *tills):
            machine.environment["KVP2P_TOKEN"] = created["admin_token"]
        dc.start()
        dc.wait_for("/admin/v1/status", '"takes_writes":true')
        dc.ask("PUT /v1/prices")
        dc.ask("PUT /v1/prices/tea 1.00")
        dc.must_run("kvp2p", "site", "set", "berlin", "--read", "prices")
        terms = '{"site":"berlin","uses":2}'
        token = json.loads(dc.ask(f"POST /admin/v1/join-tokens {terms}"))["join_token"]
        for till in tills:
            till.environment["HTTPS_PROXY"] = f"http://{http_proxy.CREDENTIALS}@{LAN}.1:3128"
            till.must_run(*init, str(till.directory), "--join", token)
            till.start()
        yield Shop(dc, tills, folder / "proxy.log")


def check_tills_reach_the_member_through_the_proxy_and_each_other_directly(shop: Shop) -> None:
    first, second = shop.tills
    first.wait_for("/admin/v1/status", '"neighbours":["till-2"]')
    shop.dc.ask("PUT /v1/prices/tea 1.10")
    second.wait_for("/v1/prices/tea", "1.10")
    assert set(shop.proxy_log.read_text().split()) == {"dc.example:8789"}


def check_member_whose_host_is_a_name_starts_without_a_name_server_and_before_dhcp(
    shop: Shop,
) -> None:
    dc = shop.dc
    dc.stop()
    set_hosts(dc)
    dc.ip("address flush dev eth0")
    dc.start()
    dc.wait_for("/v1/prices/tea", "1.10")
    dc.set_address(DC)
    assert listens_at(dc, DC)


def check_till_that_restarts_without_name_server_and_route_serves_its_shop(shop: Shop) -> None:
    till, other = shop.tills
    till.stop()
    del till.environment["HTTPS_PROXY"]
    till.start()
    wait_until(lambda: listens_at(other, f"{LAN}.10"))
    till.stop()
    till.ip("address flush dev eth0")
    till.start()
    till.wait_for("/v1/prices/tea", "1.10")
    till.set_address(f"{LAN}.77")
    wait_until(lambda: listens_at(other, f"{LAN}.77"))


def test_shop_works_through_a_proxy_and_restarts_without_name_server_and_route(shop: Shop) -> None:
    check_tills_reach_the_member_through_the_proxy_and_each_other_directly(shop)
    check_member_whose_host_is_a_name_starts_without_a_name_server_and_before_dhcp(shop)
    check_till_that_restarts_without_name_server_and_route_serves_its_shop(shop)
