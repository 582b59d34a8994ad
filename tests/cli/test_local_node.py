"""`kvp2p init`, `serve` and `config`: what they create, print and refuse."""

import re
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from kvp2p.cli.commands import local_node
from kvp2p.core.data.system_rows import hash_token, token_key
from kvp2p.core.errors import JoinIncomplete, StoreFull
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.net.joining import JoinToken
from kvp2p.runtime import own_address
from kvp2p.server.offline import data_directory
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.replica import Replica
from tests.cli.broken_outputs import DONE, FULL, descriptor_replaced, full_disk
from tests.cli.sample_nodes import EDGE_TOKEN, JOINED_EDGE

Run = Callable[..., Any]


def test_init_creates_a_cluster_and_stores_its_first_token(kvp2p: Run, tmp_path: Path) -> None:
    directory = tmp_path / "n1"
    result = kvp2p(
        "init", "--dir", str(directory), "--name", "n1", "--data-port", "21000", "--json"
    )
    assert result.status == 0
    document = result.document
    assert len(document["cluster_id"]) == 32
    assert "BEGIN CERTIFICATE" in Path(document["ca_file"]).read_text()
    with Replica(directory) as replica, replica.view() as view:
        assert (
            view.stored_row(SYSTEM_NAMESPACE, token_key(hash_token(document["admin_token"])))
            is not None
        )
        assert view.transaction.identity.cluster.hex() == document["cluster_id"]


def test_init_prints_the_token_and_the_next_command(kvp2p: Run, tmp_path: Path) -> None:
    result = kvp2p("init", "--dir", str(tmp_path / "a b"), "--name", "n1")
    text = result.out.decode()
    assert "cluster id" in text
    assert "ca.pem" in text
    assert "admin token  kv_" in text
    assert f"kvp2p serve --dir '{tmp_path}/a b'" in result.err


def test_name_of_the_directory_is_the_default_name_of_the_node(kvp2p: Run, tmp_path: Path) -> None:
    assert kvp2p("init", "--dir", str(tmp_path / "office-3")).status == 0
    with Replica(tmp_path / "office-3") as replica, replica.view() as view:
        assert view.transaction.identity.name == "office-3"


@pytest.mark.parametrize(
    ("is_for_edges", "arguments", "message"),
    [
        (False, ["--replace"], "need a token from `kvp2p join-token create --site SITE`"),
        (
            False,
            ["--via", "127.0.0.1:1"],
            "need a token from `kvp2p join-token create --site SITE`",
        ),
        (False, ["--cached-namespace", "*"], "--cached-namespace needs a token from"),
        (True, ["--via", "till-1"], "--via must be the HOST:PORT"),
    ],
)
def test_invalid_options_of_an_edge_leave_no_directory(
    kvp2p: Run, tmp_path: Path, is_for_edges: bool, arguments: list[str], message: str
) -> None:
    token = JoinToken("127.0.0.1:1", bytes(32), bytes(32), is_for_edges).text
    result = kvp2p("init", "--dir", str(tmp_path / "e"), "--join", token, *arguments)
    assert result.status == 2
    assert message in " ".join(result.err.split())
    assert not (tmp_path / "e").exists()


@pytest.mark.parametrize(
    ("is_for_edges", "arguments", "port"),
    [(False, [], 1), (True, [], 1), (True, ["--via", "127.0.0.1:2"], 2)],
)
def test_join_that_cannot_reach_the_cluster_exits_with_3(
    kvp2p: Run, tmp_path: Path, is_for_edges: bool, arguments: list[str], port: int
) -> None:
    token = JoinToken("127.0.0.1:1", bytes(32), bytes(32), is_for_edges).text
    result = kvp2p("init", "-d", str(tmp_path / "n2"), "--join", token, "--timeout=0", *arguments)
    assert (result.status, "Waiting" in result.err) == (3, False)
    assert re.search(f":{port}: connection refused. Waited .* The token was not used", result.err)
    assert not (tmp_path / "n2").exists()


def test_join_without_an_answer_exits_with_4(kvp2p: Run, tmp_path: Path) -> None:
    token = JoinToken("127.0.0.1:1", bytes(32), bytes(32)).text
    with patch.object(data_directory, "join_cluster", side_effect=JoinIncomplete("no answer")):
        result = kvp2p("init", "--dir", str(tmp_path / "n2"), "--join", token, "--json")
    assert (result.status, result.document["error"]["code"]) == (4, "outcome_unknown")
    assert not (tmp_path / "n2").exists()


@pytest.mark.parametrize(
    "interrupt", [KeyboardInterrupt(), BaseExceptionGroup("of trio", [KeyboardInterrupt()])]
)
@pytest.mark.parametrize(("is_sent", "status"), [(True, 4), (False, 130)])
def test_interrupted_join_has_an_unknown_outcome_only_after_its_request(
    kvp2p: Run, tmp_path: Path, interrupt: BaseException, is_sent: bool, status: int
) -> None:
    def join(*arguments: Any) -> None:
        arguments[-1].may_be_admitted = is_sent
        raise interrupt

    with patch.object(data_directory, "join_as_edge", join):
        result = kvp2p("init", "--dir", str(tmp_path / "till"), "--join", EDGE_TOKEN)
    assert (result.status, "add --replace" in result.err) == (status, is_sent)
    assert list(tmp_path.iterdir()) == []


def test_sigterm_during_a_join_leaves_no_directory(kvp2p: Run, tmp_path: Path) -> None:
    def terminate(*_: object) -> None:
        assert signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL
        signal.raise_signal(signal.SIGTERM)

    with patch.object(local_node, "say", terminate):  # when the wait begins
        result = kvp2p("init", "--dir", str(tmp_path / "till"), "--join", EDGE_TOKEN)
    assert (result.status, list(tmp_path.iterdir())) == (128 + signal.SIGTERM, [])


def test_admitted_edge_whose_store_cannot_be_written_exits_with_4(
    kvp2p: Run, tmp_path: Path
) -> None:
    with (
        patch.object(data_directory, "join_as_edge", return_value=JOINED_EDGE),
        patch.object(LmdbStore, "create", side_effect=StoreFull("the disk is full")),
    ):
        result = kvp2p("init", "--dir", str(tmp_path / "till"), "--join", EDGE_TOKEN)
    assert (result.status, list(tmp_path.iterdir())) == (4, [])
    assert "again with --replace:\nthe disk is full" in result.err


def test_admitted_edge_keeps_its_directory_if_the_result_cannot_be_printed(
    kvp2p: Run, tmp_path: Path
) -> None:
    with (
        patch.object(data_directory, "join_as_edge", return_value=JOINED_EDGE),
        descriptor_replaced(1, full_disk()),
    ):
        result = kvp2p("init", "--dir", str(tmp_path / "till"), "--join", EDGE_TOKEN)
    assert (result.status, result.err) == (5, f"{DONE}{FULL}\n")
    assert (tmp_path / "till" / "kvp2p.toml").exists()


def test_node_finds_its_address_after_the_join(kvp2p: Run, tmp_path: Path) -> None:
    """Before it, the name of a starting member may not resolve."""
    with (
        patch.object(data_directory, "join_as_edge", return_value=JOINED_EDGE) as join,
        patch.object(own_address, "_address_towards", lambda _: f"10.0.0.{join.call_count}"),
    ):
        assert kvp2p("init", "--dir", str(tmp_path), "--join", EDGE_TOKEN).status == 0
    with LmdbStore.open(tmp_path / "store") as store, store.read() as txn:
        assert txn.credentials is not None
        assert "10.0.0.1" in txn.credentials.names


def test_address_is_refused_as_a_join_token(kvp2p: Run, tmp_path: Path) -> None:
    join = ["--join", "ws://127.0.0.1:8789"]
    result = kvp2p("init", "--dir", str(tmp_path / "n2"), "--name", "n2", *join)
    assert result.status == 2
    assert "ws://127.0.0.1:8789 is only an address" in result.err
    assert not (tmp_path / "n2").exists()


@pytest.mark.parametrize(
    "arguments",
    [
        ["--name", "n1"],
        ["--name", "n 1"],
        ["--name", "n1", "--data-port", "70000"],
        ["--name", "n1", "--data-port", "9000", "--mesh-port", "9000"],
        ["--name", "n1", "--join", "http://127.0.0.1:1"],
    ],
    ids=" ".join,
)
def test_init_with_invalid_options_creates_nothing(
    kvp2p: Run, tmp_path: Path, arguments: list[str]
) -> None:
    directory = tmp_path / "n1"
    if arguments == ["--name", "n1"]:
        assert kvp2p("init", "--dir", str(directory), "--name", "first").status == 0
    before = sorted(path.name for path in tmp_path.rglob("*"))
    result = kvp2p("init", "--dir", str(directory), *arguments)
    assert result.status == 2
    assert result.err.startswith("kvp2p: ")
    assert sorted(path.name for path in tmp_path.rglob("*")) == before


def test_config_prints_every_setting_as_toml_or_json(kvp2p: Run, tmp_path: Path) -> None:
    directory = str(tmp_path / "n1")
    kvp2p("init", "--dir", directory, "--name", "n1", "--gateways", "3")
    text = kvp2p("config", "--dir", directory).out.decode()
    assert "gateways = 3\n" in text
    assert "[store]" in text
    assert kvp2p("config", "--dir", directory, "--json").document["data_port"] == 8787


def test_init_stores_the_ports_that_a_container_maps(kvp2p: Run, tmp_path: Path) -> None:
    directory = str(tmp_path / "n1")
    ports = {"advertise_data_port": 9787, "advertise_mesh_port": 9789}
    options = [f"--{name.replace('_', '-')}={port}" for name, port in ports.items()]
    assert kvp2p("init", "--dir", directory, "--name", "n1", *options).status == 0
    assert kvp2p("config", "--dir", directory, "--json").document.items() >= ports.items()


def test_serve_and_config_offer_no_clock_offset(kvp2p: Run, tmp_path: Path) -> None:
    kvp2p("init", "--dir", str(tmp_path), "--name", "n1")
    assert b"clock_offset" not in kvp2p("config", "--dir", str(tmp_path)).out
    assert "No such option" in kvp2p("serve", "--dir", str(tmp_path), "--clock-offset-ms=0").err


@pytest.mark.parametrize("command", ["serve", "config"])
def test_serve_and_config_of_a_missing_directory_recommend_init(
    command: str, kvp2p: Run, tmp_path: Path
) -> None:
    result = kvp2p(command, "--dir", str(tmp_path / "nothing"))
    assert result.status == 2
    assert "kvp2p init" in result.err
