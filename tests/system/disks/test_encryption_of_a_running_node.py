"""`kvp2p encrypt` encrypts the store of a running node, also if the command is killed."""

import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvp2p.cli.failures import UNFINISHED
from kvp2p.runtime.config import edit_settings
from tests.node_logs import folder_for_nodes
from tests.system.disks.nodes import Nodes, running_nodes
from tests.system.disks.test_scrub_of_a_running_node import KEYS, PROGRAM, Writer, scrub
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

SECRET = b"a secret value "


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    """Run one node that has values of several sizes."""
    with (
        folder_for_nodes() as folder,
        running_nodes(folder, 1) as running,
    ):
        for number in range(40):
            value = SECRET * (10 if number % 2 else 20_000)
            assert running.put(f"old-{number}", value, KV_Metadata='{"by":"ada"}').status == 200
        yield running


def make_key(nodes: Nodes, name: str) -> Path:
    path = nodes.directory / name
    path.touch(mode=0o600)
    path.write_text(secrets.token_hex(32))
    return path


def start_encrypt(nodes: Nodes, *options: str) -> "subprocess.Popen[str]":
    directory = str(nodes.directory / "n1")
    return subprocess.Popen(
        [sys.executable, "-c", PROGRAM, "encrypt", "--dir", directory, *options],
        stderr=subprocess.PIPE,
        text=True,
    )


def encrypt(nodes: Nodes, *options: str, status: int = 0) -> str:
    process = start_encrypt(nodes, *options)
    _, remark = process.communicate(timeout=60)
    assert process.returncode == status, remark
    return remark


def check_old_values(nodes: Nodes) -> None:
    for number in range(40):
        assert nodes.get(f"old-{number}").body == SECRET * (10 if number % 2 else 20_000)


@pytest.mark.exhaustive
def test_no_write_is_lost_when_the_command_is_killed_again_and_again(nodes: Nodes) -> None:
    key = f"file:{make_key(nodes, 'first.key')}"
    writer = Writer(nodes)
    writer.start()
    try:
        wait_until(lambda: len(writer.shown) == KEYS)
        for delay_s in (0.0, 0.02, 0.05, 0.1, 0.2):
            process = start_encrypt(nodes, "--master-key", key)
            wait_until(lambda: nodes.status()["encryption"]["is_encrypted"])
            time.sleep(delay_s)
            process.kill()
            process.communicate()
            check_old_values(nodes)
        for _ in range(2):
            assert "Restart the node" in encrypt(nodes, "--master-key", key, status=UNFINISHED)
    finally:
        writer.stop()
    assert writer.wrong == []
    for is_restarted in (False, True):
        if is_restarted:
            nodes.stop(1)
            nodes.restart(1)
        check_old_values(nodes)
        for name, value in writer.shown.items():
            assert nodes.get(name).body == value or value is None
        status, document = scrub(nodes.directory / "n1", "--consistent")
        assert (status, document["damage"]) == (0, [])
    assert "with new keys" in encrypt(nodes)
    assert SECRET not in nodes.data_file().read_bytes()
    assert b'"by":"ada"' not in nodes.data_file().read_bytes()


def restart_child(nodes: Nodes, role: str) -> None:
    """Kill a process of the node, and wait until the node takes writes again."""

    def works() -> bool:
        try:
            return nodes.pids()[role] not in (found, [None], None) and (
                nodes.put("new", b"value").status == 200
            )
        except OSError:
            return False  # the gateway is starting

    found = nodes.pids()[role]
    os.kill(found[0] if role == "gateways" else found, signal.SIGKILL)
    wait_until(works)


@pytest.mark.long
def test_restarted_processes_of_a_node_do_not_need_the_key_again(nodes: Nodes) -> None:
    first, second = make_key(nodes, "first.key"), make_key(nodes, "second.key")
    encrypt(nodes, "--master-key", f"file:{first}", status=UNFINISHED)
    nodes.stop(1)
    nodes.restart(1)
    first.rename(nodes.directory / "moved.key")
    wait_until(lambda: "cannot be read" in nodes.status()["encryption"]["problem"])
    for role in ("gateways", "node"):
        restart_child(nodes, role)
        check_old_values(nodes)
    (nodes.directory / "moved.key").rename(first)
    encrypt(nodes, "--master-key", f"file:{second}")
    first.unlink()
    restart_child(nodes, "gateways")
    check_old_values(nodes)
    wait_until(lambda: nodes.status()["encryption"]["problem"] == "")


@pytest.mark.long
def test_status_warns_until_no_old_value_is_left(nodes: Nodes) -> None:
    key = make_key(nodes, "first.key")
    nodes.stop(1)
    edit_settings(nodes.directory / "n1" / "kvp2p.toml", {"master_key": f"file:{key}"})
    nodes.restart(1)
    assert "the store is not encrypted; run `kvp2p encrypt`" in nodes.log()
    assert "run `kvp2p encrypt`" in nodes.status()["encryption"]["problem"]
    assert "Restart the node" in encrypt(nodes, status=UNFINISHED)
    nodes.stop(1)
    nodes.restart(1)
    assert nodes.status()["encryption"]["bytes_left"] > 0
    check_old_values(nodes)
    encrypt(nodes)
    encrypted = {"is_encrypted": True, "bytes_left": 0, "problem": ""}
    wait_until(lambda: nodes.status()["encryption"] == encrypted)
    assert SECRET not in nodes.data_file().read_bytes()


@pytest.mark.long
def test_node_does_not_start_with_a_wrong_or_missing_key(nodes: Nodes) -> None:
    key = make_key(nodes, "first.key")
    encrypt(nodes, "--master-key", f"file:{key}", status=UNFINISHED)
    nodes.stop(1)
    command = [sys.executable, "-c", PROGRAM, "serve", "--dir", str(nodes.directory / "n1")]
    key.rename(nodes.directory / "moved.key")
    for message in ("cannot be read: No such file", "Put the right key back"):
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert (done.returncode, message in done.stderr) == (3, True), done.stderr
        make_key(nodes, "first.key")
    (nodes.directory / "moved.key").replace(key)
    nodes.restart(1)
    check_old_values(nodes)
