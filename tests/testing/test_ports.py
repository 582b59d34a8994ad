"""Processes that choose ports at the same time never get the same one."""

import subprocess
import sys

import pytest

from kvp2p.testing.ports import choose_ports

CHOOSE = (
    "from kvp2p.testing.ports import choose_ports\nfor _ in range(100): print(*choose_ports(2))"
)


@pytest.mark.long
def test_processes_get_different_ports_although_none_is_bound_yet() -> None:
    processes = [
        subprocess.Popen([sys.executable, "-c", CHOOSE], stdout=subprocess.PIPE) for _ in range(3)
    ]
    ports = [port for process in processes for port in process.communicate()[0].split()]
    assert len(set(ports)) == 600


def test_ports_of_stopped_nodes_are_not_chosen() -> None:
    odd = range(1, 65_536, 2)
    assert [choose_ports(1, taken=odd)[0] % 2 for _ in range(4)] == [0] * 4
