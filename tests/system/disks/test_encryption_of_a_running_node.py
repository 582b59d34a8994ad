"""`kvp2p encrypt` encrypts the store of a running node, also if the command is killed."""

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvp2p.runtime.config import edit_settings
from kvp2p.tools.failures import UNFINISHED
from scripts.programs.cluster.node import Node
from tests.system.cluster.rig import kvp2p_at
from tests.system.disks.nodes import cluster_with_things, get, new_key, put
from tests.system.disks.scrubs import KEYS, Writer, scrub
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

SECRET = b"a secret value "


@pytest.fixture
def node() -> Iterator[Node]:
    """Run one node that has values of several sizes."""
    with cluster_with_things(1) as cluster:
        running = cluster.node("n1")
        for number in range(40):
            value = SECRET * (10 if number % 2 else 20_000)
            assert put(running, f"old-{number}", value, KV_Metadata='{"by":"ada"}').status == 200
        yield running


def encrypt(node: Node, *options: str, status: int = 0) -> str:
    return kvp2p_at(node, "encrypt", "--dir", node.directory, *options, status=status).stderr


def check_old_values(node: Node) -> None:
    for number in range(40):
        assert get(node, f"old-{number}").body == SECRET * (10 if number % 2 else 20_000)


@pytest.mark.exhaustive
def test_no_write_is_lost_when_the_command_is_killed_again_and_again(
    node: Node, tmp_path: Path
) -> None:
    key = f"file:{new_key(tmp_path / 'first.key')}"
    writer = Writer(node)
    writer.start()
    try:
        wait_until(lambda: len(writer.shown) == KEYS)
        for delay_s in (0.0, 0.02, 0.05, 0.1, 0.2):
            with node.running("encrypt", "--dir", node.directory, "--master-key", key):
                wait_until(lambda: node.status()["encryption"]["is_encrypted"])
                time.sleep(delay_s)
            check_old_values(node)
        for _ in range(2):
            assert "Restart the node" in encrypt(node, "--master-key", key, status=UNFINISHED)
    finally:
        writer.stop()
    assert writer.wrong == []
    for is_restarted in (False, True):
        if is_restarted:
            node.stop()
            node.start()
        check_old_values(node)
        for name, value in writer.shown.items():
            assert get(node, name).body == value or value is None
        status, document = scrub(node, "--consistent")
        assert (status, document["damage"]) == (0, [])
    assert "with new keys" in encrypt(node)
    assert SECRET not in node.data_file.read_bytes()
    assert b'"by":"ada"' not in node.data_file.read_bytes()


def restart_child(node: Node, role: str) -> None:
    """Kill a process of the node, and wait until the node takes writes again."""

    def works() -> bool:
        try:
            return node.pids()[role] not in (found, [None], None) and (
                put(node, "new", b"value").status == 200
            )
        except OSError:
            return False  # the gateway is starting

    found = node.pids()[role]
    os.kill(found[0] if role == "gateways" else found, signal.SIGKILL)
    wait_until(works)


@pytest.mark.long
def test_restarted_processes_of_a_node_do_not_need_the_key_again(
    node: Node, tmp_path: Path
) -> None:
    first, second = new_key(tmp_path / "first.key"), new_key(tmp_path / "second.key")
    encrypt(node, "--master-key", f"file:{first}", status=UNFINISHED)
    node.stop()
    node.start()
    first.rename(tmp_path / "moved.key")
    wait_until(lambda: "cannot be read" in node.status()["encryption"]["problem"])
    for role in ("gateways", "node"):
        restart_child(node, role)
        check_old_values(node)
    (tmp_path / "moved.key").rename(first)
    encrypt(node, "--master-key", f"file:{second}")
    first.unlink()
    restart_child(node, "gateways")
    check_old_values(node)
    wait_until(lambda: node.status()["encryption"]["problem"] == "")


@pytest.mark.long
def test_status_warns_until_no_old_value_is_left(node: Node, tmp_path: Path) -> None:
    key = new_key(tmp_path / "first.key")
    node.stop()
    edit_settings(node.directory / "kvp2p.toml", {"master_key": f"file:{key}"})
    node.start()
    assert "the store is not encrypted; run `kvp2p encrypt`" in node.log.read_text()
    assert "run `kvp2p encrypt`" in node.status()["encryption"]["problem"]
    assert "Restart the node" in encrypt(node, status=UNFINISHED)
    node.stop()
    node.start()
    assert node.status()["encryption"]["bytes_left"] > 0
    check_old_values(node)
    encrypt(node)
    encrypted = {"is_encrypted": True, "bytes_left": 0, "problem": ""}
    wait_until(lambda: node.status()["encryption"] == encrypted)
    assert SECRET not in node.data_file.read_bytes()


@pytest.mark.long
def test_node_does_not_start_with_a_wrong_or_missing_key(node: Node, tmp_path: Path) -> None:
    key = new_key(tmp_path / "first.key")
    encrypt(node, "--master-key", f"file:{key}", status=UNFINISHED)
    node.stop()
    key.rename(tmp_path / "moved.key")
    for message in ("cannot be read: No such file", "Put the right key back"):
        assert message in kvp2p_at(node, "serve", "--dir", node.directory, status=3).stderr
        new_key(tmp_path / "first.key")
    (tmp_path / "moved.key").replace(key)
    node.start()
    check_old_values(node)
