"""`kvp2p token recover` on real nodes."""

import json
import os
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

from kvp2p.cli.commands.tokens import _require_node
from kvp2p.runtime.ipc.messages import Hello, encode_local
from kvp2p.tools.failures import Failure
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from tests.programs import KVP2P, output_of
from tests.runtime.audit.logs import lines_of
from tests.shared_cluster import SharedCluster
from tests.system.disks.nodes import cluster_with_things, get, put
from tests.waiting import wait_until

pytestmark = pytest.mark.long

OTHER_USER = 65_534  # owns no files of this test


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedCluster[Cluster]]:
    with closing(SharedCluster(lambda: cluster_with_things(2))) as shared:
        yield shared


@pytest.fixture
def n1(shared: SharedCluster[Cluster]) -> Node:
    return shared.get().node("n1")


def recover(directory: Path, *options: str, to: str = "") -> subprocess.CompletedProcess[str]:
    """Run the command without a token in its environment. `to` is a file for its output."""
    command = [*KVP2P, "token", "recover", "--dir", str(directory), *options]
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


def test_recovered_token_administers_the_cluster(n1: Node) -> None:
    log = n1.directory / "audit.log"
    earlier = len(lines_of(log))
    done = recover(n1.directory)
    assert done.returncode == 0, done.stderr
    text = done.stdout.rstrip("\n")
    assert text not in done.stderr
    assert n1.with_token(text).ask("PUT", "/v1/recovered").status == 201
    as_json = json.loads(recover(n1.directory, "--json").stdout)
    assert n1.with_token(as_json["token"]).ask("GET", "/v1").status == 200
    recovered = [line for line in lines_of(log)[earlier:] if line["operation"] == "token.recover"]
    assert [line["outcome"] for line in recovered] == ["done", "done"]
    assert recovered[1]["subject"] == as_json["id"]
    assert text not in log.read_text()


def test_other_node_names_the_leader(shared: SharedCluster[Cluster]) -> None:
    done = recover(shared.get().node("n2").directory)
    assert (done.returncode, done.stdout) == (3, "")
    assert "n2 does not lead; n1 does" in done.stderr


def test_token_that_cannot_be_printed_is_revoked(n1: Node) -> None:
    done = recover(n1.directory, to="/dev/full")
    assert done.returncode == 3, done.stderr
    lines = lines_of(n1.directory / "audit.log")
    assert [line["operation"] for line in lines[-2:]] == ["token.recover", "token.revoke"]
    assert lines[-2]["subject"] == lines[-1]["subject"]


def test_command_explains_why_it_cannot_use_a_node(
    shared: SharedCluster[Cluster], tmp_path: Path
) -> None:
    n2 = shared.use_up().node("n2")
    assert "is not the data directory of a node" in recover(tmp_path).stderr
    directory = n2.directory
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
    n2.stop()
    stopped = recover(directory)
    assert stopped.returncode == 3
    assert "does not run" in stopped.stderr
    assert "kvp2p serve --dir" in stopped.stderr


def test_lost_token_and_lost_majority_are_recovered_as_the_guide_says(short_tmp_path: Path) -> None:
    with cluster_with_things(3) as cluster:
        n1, n2, n3 = cluster.members
        assert put(n1, "price", b"1.09").status == 200
        wait_until(lambda: get(n2, "price").body == b"1.09")
        for lost in (n1, n3):
            lost.stop()
        survivor, backup = n2.directory, short_tmp_path / "n2.backup"
        assert recover(survivor).returncode != 0
        n2.stop()
        output_of([*KVP2P, "backup", survivor, backup])
        survivor.rename(short_tmp_path / "n2.old")
        output_of([*KVP2P, "restore", backup, survivor, "--lead-alone"])
        n2.start()
        done = recover(survivor)
        assert done.returncode == 0, done.stderr
        assert n2.with_token(done.stdout.strip()).ask("PUT", "/v1/new").status == 201
        assert get(n2, "price").body == b"1.09"
