"""The addresses of a node, and unix listeners: their file mode, and files at their path."""

import stat
from pathlib import Path

import pytest

from kvp2p.core.errors import ConfigError
from kvp2p.runtime.config import NodeConfig
from kvp2p.runtime.listeners import data_hosts, open_unix_listener
from kvp2p.runtime.own_address import ADDRESSES_FILE, has_lost_address, was_own, with_address


def test_listener_replaces_an_old_socket_and_sets_the_file_mode(
    short_tmp_path: Path,
) -> None:
    path = short_tmp_path / "s"
    open_unix_listener(str(path), backlog=1, mode=0o666).close()
    with open_unix_listener(str(path), backlog=1, mode=0o600):
        assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_listener_keeps_a_regular_file_at_its_path(short_tmp_path: Path) -> None:
    path = short_tmp_path / "s"
    path.write_text("mine")
    with pytest.raises(OSError, match="in use"):
        open_unix_listener(str(path), backlog=1, mode=0o600)
    assert path.read_text() == "mine"


def test_automatic_host_needs_a_node_to_reach() -> None:
    with pytest.raises(ConfigError, match="but join is empty"):
        NodeConfig(directory=Path("/n"), host="auto")


@pytest.mark.parametrize("stored", [b"", b"[]", b'{"auto": 1}', b'{"auto": "name"}'])
def test_damaged_file_of_addresses_is_replaced(tmp_path: Path, stored: bytes) -> None:
    (tmp_path / ADDRESSES_FILE).write_bytes(stored)
    config = NodeConfig(directory=tmp_path, host="auto", join=("wss://127.0.0.1:1",))
    assert not was_own(config, "auto")
    assert with_address(config).data_url == "http://127.0.0.1:8787"
    assert was_own(config, "auto")


@pytest.mark.parametrize(
    ("host", "more"),
    [("192.0.2.1", ["127.0.0.1"]), ("127.0.0.1", []), ("127.0.0.2", []), ("0.0.0.0", [])],
)
def test_data_port_also_listens_where_commands_look_for_it(host: str, more: list[str]) -> None:
    config = NodeConfig(directory=Path("/n"), host=host, advertise="n1")
    assert data_hosts(config) == (host, *more)
    assert has_lost_address(host) == bool(more)
