"""The program `scripts/cluster` with real nodes."""

import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from kvp2p.http.api.metrics import METRIC_HELP
from kvp2p.server.supervisor.process_group import group_members, read_process
from kvp2p.testing.state_file import ClusterState, write_state
from scripts.programs import ROOT
from scripts.programs.cluster.cluster import Cluster, are_equal
from scripts.programs.cluster.descriptions import describe
from scripts.programs.failures import CannotError
from tests.documents.tables.metrics_table import type_of
from tests.http.api.metric_rules import described_metrics, faults
from tests.node_logs import folder_for_nodes
from tests.programs import run_program
from tests.system.cluster.rig import (
    PROGRAM,
    SECONDS_MAX,
    process_count,
    running_cluster,
    script,
    script_json,
)
from tests.waiting import wait_until

NODE_FIELDS = {"name", "pid", "data_url", "api_url", "mesh_url", "data_dir", "leader"}
STATUS_FIELDS = NODE_FIELDS | {
    "alive",
    "ready",
    "lag_ms",
    "state_hash",
    "position",
    "pending_values",
    "pids",
}

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def started() -> Iterator[tuple[Cluster, Any]]:
    """Start a cluster of two nodes. Yield it, and the document that `start` has printed."""
    with folder_for_nodes() as folder:
        cluster = Cluster(directory=folder / "c")
        try:
            document = script_json(cluster, "start", "--nodes", "2", "--gateways", "1")
            assert all(read_process(node["pid"]) for node in document["nodes"]), "they run on"
            yield cluster, document
        finally:
            script(cluster, "stop")
            assert not any(map(process_count, cluster.nodes))


@pytest.fixture
def cluster(started: tuple[Cluster, Any]) -> Cluster:
    """Return the cluster after starting the nodes that an earlier test has stopped."""
    started[0].start()
    return started[0]


def described(cluster: Cluster, name: str) -> dict[str, Any]:
    """Return the entry of a node in the document of `status`."""
    return describe(cluster.node(name), fully=True)


def test_start_prints_one_document(started: tuple[Cluster, Any]) -> None:
    cluster, document = started
    assert list(document) == ["cluster_id", "account_id", "admin_token", "nodes", "edges"]
    assert (len(document["cluster_id"]), len(document["account_id"])) == (32, 32)
    assert [node["name"] for node in document["nodes"]] == ["n1", "n2"]
    assert [node["leader"] for node in document["nodes"]] == [True, False]
    ports = set()
    for node in document["nodes"]:
        assert set(node) == NODE_FIELDS
        assert Path(node["data_dir"]) == cluster.directory / node["name"]
        assert node["api_url"] == node["data_url"]
        for field, scheme in (("data_url", "http"), ("mesh_url", "wss")):
            url = urlsplit(node[field])
            assert (url.scheme, url.hostname, url.path) == (scheme, "127.0.0.1", "")
            assert url.port is not None
            assert 20_000 <= url.port <= 32_000
            ports.add(url.port)
    assert len(ports) == 4


def test_status_as_text_prints_the_environment_variables_for_clients(cluster: Cluster) -> None:
    text = script(cluster, "status").stdout
    node = cluster.node("n1")
    assert f"\nexport KVP2P_URL=http://127.0.0.1:{node.data_port} KVP2P_TOKEN=kv_" in text
    api = f"http://127.0.0.1:{node.data_port}/client/v4"
    assert f" CLOUDFLARE_API_BASE_URL={api} CLOUDFLARE_BASE_URL={api} " in text
    assert " CLOUDFLARE_ACCOUNT_ID=" in text


def test_start_names_a_folder_that_it_cannot_make(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    refused = script(Cluster(directory=tmp_path / "file" / "c"), "start", status=1)
    assert f"{tmp_path}/file/c cannot be made: Not a directory" in refused.stderr


def test_nodes_keep_no_file_or_session_of_the_program_that_started_them(cluster: Cluster) -> None:
    for node in script_json(cluster, "status")["nodes"]:
        assert os.getsid(node["pid"]) == node["pid"]
        for process in group_members(node["pid"], Path(node["data_dir"])):
            opened = [
                str(Path(f"/proc/{process.process_id}/fd/{number}").readlink())
                for number in range(3)
            ]
            assert opened == ["/dev/null", f"{node['data_dir']}/log", f"{node['data_dir']}/log"]


def test_status_describes_each_node(cluster: Cluster) -> None:
    nodes = {node["name"]: node for node in script_json(cluster, "status")["nodes"]}
    for node in nodes.values():
        assert set(node) == STATUS_FIELDS
        assert node["alive"] is node["ready"] is True
        assert isinstance(node["lag_ms"], int | float)
        assert len(bytes.fromhex(node["state_hash"])) == 16
        assert len(node["position"]) == 40
        assert node["pids"]["supervisor"] == node["pid"]
        assert all(
            read_process(pid)
            for pid in (node["pids"]["node"], node["pids"]["api"], *node["pids"]["gateways"])
        )
        assert len(node["pids"]["gateways"]) == 1
    assert len({node["state_hash"] for node in nodes.values()}) == 1


def test_metrics_follow_the_conventions_and_match_the_documents(cluster: Cluster) -> None:
    assert cluster.node("n1").ask("PUT", "/v1/measured").status in (200, 201)
    need_edges = ("kvp2p_edge_", "kvp2p_site_")
    of_members = {name for name in METRIC_HELP if not name.startswith(need_edges)}

    def all_metrics() -> str | None:  # each process reports its counters once a second
        text = cluster.node("n1").ask("GET", "/metrics").body.decode()
        return text if {metric.name for metric in described_metrics(text)} >= of_members else None

    text = wait_until(all_metrics)
    assert {metric.name for metric in described_metrics(text)} == of_members
    assert list(faults(text)) == []
    assert [
        metric.name for metric in described_metrics(text) if metric.kind != type_of(metric.name)
    ] == []
    assert len(set(METRIC_HELP.values())) == len(METRIC_HELP), "each metric has its own help text"


def test_ps_shows_the_node_and_the_name_of_each_process(cluster: Cluster) -> None:
    pids = cluster.node("n2").pids()
    expected = {
        pids["node"]: ["kvp2p n2 node", "kvp2p node"],
        pids["api"]: ["kvp2p n2 api", "kvp2p api"],
        pids["gateways"][0]: ["kvp2p n2 gateway-1", "kvp2p gateway"],
    }
    for pid, shown in expected.items():
        listed = [Path(f"/proc/{pid}/{name}").read_text() for name in ("cmdline", "comm")]
        assert [text.rstrip("\0\n") for text in listed] == shown
    supervisor = Path(f"/proc/{pids['supervisor']}/cmdline").read_text()
    assert str(cluster.node("n2").directory) in supervisor


def test_api_process_has_a_lower_priority_than_the_others(cluster: Cluster) -> None:
    pids = cluster.node("n1").pids()
    others = {os.getpriority(os.PRIO_PROCESS, pid) for pid in (pids["node"], *pids["gateways"])}
    assert others == {os.getpriority(os.PRIO_PROCESS, 0)}
    assert {os.getpriority(os.PRIO_PROCESS, pids["api"])} == {
        min(19, niceness + 5) for niceness in others
    }


def test_kill_ends_all_processes_of_a_node_and_restart_keeps_its_ports(cluster: Cluster) -> None:
    before = described(cluster, "n2")
    assert script(cluster, "kill", "n2").stdout == "n2 killed\n"
    assert process_count(cluster.node("n2")) == 0
    assert script(cluster, "kill", "n2").stdout == "n2 did not run\n"
    dead = described(cluster, "n2")
    assert (dead["alive"], dead["ready"], dead["leader"]) == (False, False, False)
    assert {dead[name] for name in ("pid", "lag_ms", "state_hash", "position", "pids")} == {None}
    with pytest.raises(CannotError, match=r"n2 (has ended|ended with status -9); its log says\n"):
        cluster.node("n2").wait_until_ready(5)
    script(cluster, "restart", "n2")
    after = described(cluster, "n2")
    assert after["ready"] is True
    assert after["pid"] != before["pid"]
    urls = ("data_url", "mesh_url")
    assert [after[name] for name in urls] == [before[name] for name in urls]


def test_terminated_node_drains_and_restart_shows_the_log_of_one_that_cannot_start(
    cluster: Cluster,
) -> None:
    script(cluster, "kill", "n2", "--signal", "TERM")
    assert process_count(cluster.node("n2")) == 0
    assert not (cluster.directory / "n2" / "pids.json").exists()
    settings = cluster.directory / "n2" / "kvp2p.toml"
    text = settings.read_text()
    settings.write_text(text + "dataport = 1\n")
    try:
        refused = script(cluster, "restart", "n2", status=1).stderr
        assert "unknown setting 'dataport'; did you mean 'data_port'?" in refused
    finally:
        settings.write_text(text)


@pytest.mark.exhaustive
def test_stopped_node_is_alive_and_not_ready_until_it_continues(cluster: Cluster) -> None:
    pid = described(cluster, "n2")["pid"]
    for _ in range(2):
        script(cluster, "kill", "n2", "--signal", "STOP")
        assert all(process.is_stopped for process in group_members(pid, cluster.directory / "n2"))
    stopped = described(cluster, "n2")
    assert (stopped["alive"], stopped["ready"], stopped["pid"]) == (True, False, pid)
    assert {stopped[name] for name in ("lag_ms", "state_hash", "position", "pids")} == {None}
    script(cluster, "kill", "n2", "--signal", "CONT")
    assert not any(process.is_stopped for process in group_members(pid, cluster.directory / "n2"))
    cluster.node("n2").wait_until_ready()
    assert described(cluster, "n2")["pid"] == pid


def test_start_waits_until_nodes_that_already_run_are_ready(cluster: Cluster) -> None:
    with cluster.pause("n2"):
        with pytest.raises(CannotError, match=r"after \d+ s, n2 is paused"):
            cluster.node("n2").wait_until_ready(0.3)
        starting = subprocess.Popen([*PROGRAM, "start", "--dir", str(cluster.directory)])
        with pytest.raises(subprocess.TimeoutExpired):
            starting.wait(1.5)
    assert starting.wait(SECONDS_MAX) == 0
    assert all(node.is_ready() for node in cluster.nodes)


def test_node_is_ready_again_after_its_node_process_is_killed(cluster: Cluster) -> None:
    node = cluster.node("n2")
    before = node.pids()
    os.kill(before["node"], signal.SIGKILL)
    wait_until(lambda: node.pids().get("node") not in {None, before["node"]} and node.is_ready())
    assert node.pids()["gateways"] == before["gateways"]


def test_health_checks_and_keys_do_not_need_the_api_process(cluster: Cluster) -> None:
    node = cluster.node("n1")
    pids = node.pids()

    def status_of(path: str, method: str = "GET") -> int:
        return node.ask(method, path).status

    created = node.ask("PUT", "/v1/no-api")
    assert created.status == 201
    namespace = created.document["id"]
    rest = f"/client/v4/accounts/{cluster.state.account_id}/storage/kv/namespaces/{namespace}"

    def check_the_gateways() -> None:
        assert status_of(f"{rest}/values/k", "PUT") == 200
        for path in ("/healthz", "/readyz", "/v1/no-api/k", f"{rest}/values/k", f"{rest}/keys"):
            assert status_of(path) == 200, path

    os.kill(pids["supervisor"], signal.SIGSTOP)  # so that it does not restart the api process
    try:
        os.kill(pids["api"], signal.SIGSTOP)
        with socket.create_connection(("127.0.0.1", node.data_port)) as waiting:
            waiting.sendall(b"GET /console/ HTTP/1.1\r\nHost: n1\r\n\r\n")
            check_the_gateways()
        os.kill(pids["api"], signal.SIGKILL)
        check_the_gateways()
        assert status_of("/admin/v1/status") == 503
    finally:
        os.kill(pids["api"], signal.SIGCONT)
        os.kill(pids["supervisor"], signal.SIGCONT)
    wait_until(lambda: status_of("/admin/v1/status") == 200)
    assert status_of("/v1/no-api?recursive", "DELETE") == 204


@pytest.mark.exhaustive
def test_stopped_cluster_resumes_with_its_data(cluster: Cluster) -> None:
    before = script_json(cluster, "start")
    second = cluster.node("n2")
    wait_until(lambda: second.status().get("takes_writes"))  # `start` waits only for the leader
    second.ask("PUT", "/v1/places")
    assert second.ask("PUT", "/v1/places/key", b"value").status == 200
    assert script(cluster, "stop").stdout.endswith(" stopped, the data is kept\n")
    assert script(cluster, "stop").stdout == "no node ran\n"
    assert not any(map(process_count, cluster.nodes))
    assert {node["alive"] for node in script_json(cluster, "status")["nodes"]} == {False}
    after = script_json(cluster, "start")
    for document in (before, after):
        for node in document["nodes"]:
            del node["pid"]
    assert after == before
    assert {node.ask("GET", "/v1/places/key").body for node in cluster.nodes} == {b"value"}


@pytest.mark.exhaustive
def test_added_node_has_the_same_data_and_can_be_removed(cluster: Cluster) -> None:
    name = f"n{cluster.state.last_numbers['n'] + 1}"  # no name is used twice
    added = script_json(cluster, "add")
    assert set(added) == NODE_FIELDS
    assert (added["name"], added["leader"]) == (name, False)
    nodes = {node["name"]: node for node in script_json(cluster, "status")["nodes"]}
    assert len(nodes) == 3
    assert nodes[name]["ready"] is True
    assert len({node["state_hash"] for node in nodes.values()}) == 1
    assert (
        script(cluster, "remove", name).stdout
        == f"{name} is no member any more, its data is deleted\n"
    )
    assert [node.name for node in cluster.members] == ["n1", "n2"]
    assert not (cluster.directory / name).exists()
    assert {member["name"] for member in cluster.node("n1").status()["members"]} == {"n1", "n2"}


@pytest.mark.exhaustive
def test_node_whose_data_is_lost_can_be_removed(cluster: Cluster) -> None:
    added = cluster.add_member()
    cluster.kill(added.name)
    shutil.rmtree(added.directory)
    script(cluster, "remove", added.name)
    assert [node.name for node in cluster.members] == ["n1", "n2"]
    assert {member["name"] for member in cluster.node("n1").status()["members"]} == {"n1", "n2"}


def cluster_on_paper(directory: Path) -> Cluster:
    """Return a cluster without faults that has never run. n1 has an empty directory, n2 none."""
    cluster = Cluster(directory=directory)
    write_state(directory, ClusterState(has_faults=False))
    nodes = {node.name: node for node in map(cluster.control.new_record, [(1, 2), (3, 4)])}
    write_state(directory, ClusterState(has_faults=False, nodes=nodes))
    (directory / "n1").mkdir()
    return cluster


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "command", ["partition n1", "heal", "link n1 n2", "start --faults", "clock n1 --offset-ms -5"]
)
def test_cluster_without_faults_refuses_them_and_names_the_option(
    tmp_path: Path, command: str
) -> None:
    refused = script(cluster_on_paper(tmp_path), *command.split(), status=2).stderr
    assert "`scripts/cluster start` has made it without --faults" in refused


def test_data_directory_stays_when_no_other_node_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = cluster_on_paper(tmp_path)
    monkeypatch.setattr(cluster.control, "leader", partial(cluster.control.leader, timeout_s=0))
    with pytest.raises(CannotError, match="no member leads"):
        cluster.join_again("n1")
    assert cluster.node("n1").directory.is_dir()


@pytest.mark.exhaustive
def test_missing_data_directory_is_reported_before_any_node_starts(tmp_path: Path) -> None:
    cluster = cluster_on_paper(tmp_path)
    for command in (["start"], ["restart", "n2"]):
        refused = script(cluster, *command, status=1).stderr
        assert refused.startswith(f"cluster: n2 has no data directory ({cluster.directory}/n2). ")
        assert "Put it back, remove the node, or start a new cluster" in refused
        assert list((cluster.directory / "n1").iterdir()) == []
    script(cluster, "stop")  # `restart` has started the watchdog


@pytest.mark.parametrize("name", ["check", "test", "lock"])
def test_help_prints_the_comment_of_a_shell_script_and_does_nothing_else(name: str) -> None:
    done = run_program([ROOT / "scripts" / name, "--help"])
    assert f"scripts/{name}" in done.stdout
    assert len(done.stdout.splitlines()) < 15
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.exhaustive
def test_start_names_a_taken_port_and_leaves_nothing_behind(
    tmp_path: Path, cluster: Cluster
) -> None:
    taken = cluster.node("n1").record.mesh_port
    other = Cluster(directory=tmp_path / "c")
    refused = script(other, "start", "--base-port", str(taken), status=1).stderr
    assert f"port {taken} is taken" in refused
    assert "has no cluster" in script(other, "status", status=1).stderr
    refused = script(other, "start", "--base-port", "1023", status=2).stderr
    assert "not within 1024 to 65535" in refused


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("setting", "status", "message"),
    [
        (
            "replication.purge_after=500",
            1,
            "unknown setting 'purge_after'; did you mean 'purge_after_ms'?",
        ),
        ("replication.purge_after_ms=soon", 1, "purge_after_ms must be a whole number, not 'soon'"),
        ("log_level", 2, "must be NAME=VALUE"),
    ],
)
def test_start_refuses_a_wrong_setting_and_leaves_nothing_behind(
    tmp_path: Path, setting: str, status: int, message: str
) -> None:
    refused = script(Cluster(directory=tmp_path / "c"), "start", "--set", setting, status=status)
    assert message in refused.stderr
    assert not (tmp_path / "c" / "cluster.json").exists()


@pytest.mark.exhaustive
def test_start_refuses_settings_for_a_cluster_that_exists(cluster: Cluster) -> None:
    refused = script(cluster, "start", "--set", "log_level=debug", status=2).stderr
    assert "--set and --commit are only for a new cluster" in refused
    assert "edit its kvp2p.toml, then `restart` the node" in refused


@pytest.mark.exhaustive
def test_start_stops_the_nodes_that_it_started_when_one_fails() -> None:
    with running_cluster(2) as broken:
        script(broken, "stop")
        settings = broken.directory / "n2" / "kvp2p.toml"
        settings.write_text(settings.read_text() + "gateways = 0\n")
        refused = script(broken, "start", status=1).stderr
        assert "n2 ended with status" in refused
        assert "kvp2p.toml is not valid TOML" in refused
        assert not any(map(process_count, broken.nodes))


def test_nodes_are_equal_only_if_one_answers_and_all_have_the_same_data() -> None:
    status = {"ready": True, "pending_values": 0, "state_hash": "1a", "position": "01"}
    assert are_equal([status, dict(status)])
    assert not are_equal([])
    assert not are_equal([status, {**status, "state_hash": "2b"}])
    assert not are_equal([status, {}])


def ask(cluster: Cluster, name: str, method: str, key: str, body: bytes = b"") -> tuple[int, bytes]:
    return cluster.node(name).ask(method, f"/v1/menu{key}", body)


@pytest.mark.exhaustive
def test_commands_take_the_names_of_edges() -> None:
    with running_cluster(1, has_faults=True) as cluster:
        assert "need --edge" in script(cluster, "add", "--site", "berlin", status=2).stderr
        assert "--namespace" in script(cluster, "add", "--edge", status=2).stderr
        edge = ("--edge", "--namespace", "menu", "--site", "berlin")
        assert script_json(cluster, "add", *edge)["site"] == "berlin"
        ask(cluster, "n1", "PUT", "")
        wait_until(lambda: ask(cluster, "e1", "PUT", "/soup", b"none")[0] == 421)
        script(cluster, "add", *edge, "--writable")  # this holds for the whole site
        edges = script_json(cluster, "status")["edges"]
        assert [(listed["name"], listed["ready"]) for listed in edges] == [
            ("e1", True),
            ("e2", True),
        ]
        assert all(None not in map(listed.get, STATUS_FIELDS) for listed in edges)
        wait_until(lambda: ask(cluster, "e1", "PUT", "/soup", b"leek")[0] == 200)
        wait_until(lambda: ask(cluster, "e2", "GET", "/soup") == (200, b"leek"))

        assert script(cluster, "partition", "e2").stdout == "e2 | n1,e1\n"
        ask(cluster, "n1", "PUT", "/soup", b"pea")
        wait_until(lambda: ask(cluster, "e1", "GET", "/soup") == (200, b"pea"))
        script(cluster, "kill", "e2")
        assert not cluster.node("e2").is_alive()
        script(cluster, "restart", "e2")
        assert ask(cluster, "e2", "GET", "/soup") == (200, b"leek")
        script(cluster, "heal")
        wait_until(lambda: ask(cluster, "e2", "GET", "/soup") == (200, b"pea"))

        script(cluster, "remove", "e1")
        assert script(cluster, "stop").stdout == "n1, e2 stopped, the data is kept\n"
        assert [listed["name"] for listed in script_json(cluster, "start")["edges"]] == ["e2"]
