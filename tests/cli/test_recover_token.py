"""`kvp2p token recover` on real nodes."""

import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

from kvp2p.cli.commands.tokens import _require_node
from kvp2p.cli.failures import Failure
from kvp2p.runtime.ipc.messages import Hello, encode_local
from tests.runtime.audit.logs import lines_of
from tests.shared_cluster import SharedCluster
from tests.system.disks.nodes import Nodes, request, running_nodes
from tests.waiting import wait_until

pytestmark = pytest.mark.long

PROGRAM = [sys.executable, "-c", "from kvp2p.cli.main import main; main()"]
OTHER_USER = 65_534  # owns no files of this test


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedCluster[Nodes]]:
    with closing(SharedCluster(lambda: running_nodes(tmp_path_factory.mktemp("r"), 2))) as shared:
        yield shared


@pytest.fixture
def nodes(shared: SharedCluster[Nodes]) -> Nodes:
    return shared.get()


def recover(directory: Path, *options: str, to: str = "") -> "subprocess.CompletedProcess[str]":
    """Run the command without a token in its environment. `to` is a file for its output."""
    command = [*PROGRAM, "token", "recover", "--dir", str(directory), *options]
    environment = {name: text for name, text in os.environ.items() if "KVP2P" not in name}
    with Path(to or os.devnull).open("w") as output:
        return subprocess.run(
            command,
            env=environment,
            stdout=output if to else subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
            timeout=60,
        )


def test_node_with_another_socket_version_is_named_before_any_request(short_tmp_path: Path) -> None:
    (short_tmp_path / "kvp2p.toml").touch()
    with socket.socket(socket.AF_UNIX) as listener, ThreadPoolExecutor(1) as pool:
        listener.bind(str(short_tmp_path / "node.sock"))
        listener.listen()

        def greet() -> None:
            for _ in range(2):  # the command first checks that it may connect
                with listener.accept()[0] as connection, suppress(BrokenPipeError):
                    connection.sendall(encode_local([Hello("node", 1, 99, "7.1.0")]))

        pool.submit(greet)
        with pytest.raises(Failure, match=r"kvp2p 7\.1\.0 with socket version 99, but this is"):
            _require_node(short_tmp_path)


def test_recovered_token_administers_the_cluster(nodes: Nodes) -> None:
    log = nodes.directory / "n1" / "audit.log"
    earlier = len(lines_of(log))
    done = recover(nodes.directory / "n1")
    assert done.returncode == 0, done.stderr
    text = done.stdout.rstrip("\n")
    assert text not in done.stderr
    assert request("PUT", f"{nodes.urls[0]}/v1/recovered", text).status == 201
    as_json = json.loads(recover(nodes.directory / "n1", "--json").stdout)
    assert request("GET", f"{nodes.urls[0]}/v1", as_json["token"]).status == 200
    recovered = [line for line in lines_of(log)[earlier:] if line["operation"] == "token.recover"]
    assert [line["outcome"] for line in recovered] == ["done", "done"]
    assert recovered[1]["subject"] == as_json["id"]
    assert text not in log.read_text()


def test_other_node_names_the_leader(nodes: Nodes) -> None:
    done = recover(nodes.directory / "n2")
    assert (done.returncode, done.stdout) == (3, "")
    assert "n2 does not lead; n1 does" in done.stderr


def test_token_that_cannot_be_printed_is_revoked(nodes: Nodes) -> None:
    done = recover(nodes.directory / "n1", to="/dev/full")
    assert done.returncode == 3, done.stderr
    lines = lines_of(nodes.directory / "n1" / "audit.log")
    assert [line["operation"] for line in lines[-2:]] == ["token.recover", "token.revoke"]
    assert lines[-2]["subject"] == lines[-1]["subject"]


def test_command_explains_why_it_cannot_use_a_node(
    shared: SharedCluster[Nodes], tmp_path: Path
) -> None:
    nodes = shared.use_up()
    assert "is not the data directory of a node" in recover(tmp_path).stderr
    directory = nodes.directory / "n2"
    mode = directory.stat().st_mode
    user = os.geteuid()
    directory.chmod(0)
    try:
        if not user:
            os.seteuid(OTHER_USER)
        with pytest.raises(Failure, match="this user may not use"):
            _require_node(directory)
    finally:
        os.seteuid(user)
        directory.chmod(mode)
    nodes.stop(2)
    stopped = recover(directory)
    assert stopped.returncode == 3
    assert "does not run" in stopped.stderr
    assert "kvp2p serve --dir" in stopped.stderr


def test_lost_token_and_lost_majority_are_recovered_as_the_guide_says(short_tmp_path: Path) -> None:
    with running_nodes(short_tmp_path, 3) as nodes:
        assert nodes.put("price", b"1.09").status == 200
        wait_until(lambda: nodes.get("price", 2).body == b"1.09")
        for lost in (1, 3):
            nodes.stop(lost)
        survivor, backup = nodes.directory / "n2", short_tmp_path / "n2.backup"
        assert recover(survivor).returncode != 0
        nodes.stop(2)
        subprocess.run([*PROGRAM, "backup", survivor, backup], check=True)
        survivor.rename(short_tmp_path / "n2.old")
        subprocess.run([*PROGRAM, "restore", backup, survivor, "--lead-alone"], check=True)
        nodes.restart(2)
        done = recover(survivor)
        assert done.returncode == 0, done.stderr
        assert request("PUT", f"{nodes.urls[1]}/v1/new", done.stdout.strip()).status == 201
        assert nodes.get("price", 2).body == b"1.09"
