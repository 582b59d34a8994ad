"""The records of idempotency keys survive like any other row, and no reader sees them."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvp2p.core.data.operations import CreateNamespace, DeleteNamespace, Put
from kvp2p.core.errors import KvError
from kvp2p.core.ids import IDEMPOTENCY_NAMESPACE, AccountId
from kvp2p.core.limits import IDEMPOTENCY_DIRECT_S
from kvp2p.store.reads.replica import Replica
from kvp2p.store.tables.layout import HISTORY, ROWS
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.bit_flips import Flip, flip_bit
from scripts.programs.cluster.node import Node
from tests.system.cluster.rig import choose_voters, exchange, kvp2p_at, running_cluster
from tests.system.disks.nodes import cluster_with_things, damage_of, new_key
from tests.system.disks.scrubs import scrub
from tests.system.edges.queuing_shop import QueuingShop
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long
RESERVED = IDEMPOTENCY_NAMESPACE.hex()
SALE = [{"op": "increment", "key": "sold"}]


def sell(node: Node, name: str, namespace: str = "menu") -> tuple[int, bool]:
    """Send a named increment. Return the status, and whether it was a repetition."""
    headers = {"KV-Idempotency-Key": name}
    answer = exchange(node, "POST", f"/v1/{namespace}", json=SALE, headers=headers)
    return answer.status_code, "KV-Repeated" in answer.headers


def assert_remembers(node: Node, name: str, namespace: str = "menu") -> None:
    wait_until(lambda: node.ask("GET", "/readyz?for=writes").status == 200)
    before = node.ask("GET", f"/v1/{namespace}/sold").body
    assert sell(node, name, namespace) == (200, True)
    assert node.ask("GET", f"/v1/{namespace}/sold").body == before


def records_at(node: Node) -> list[bytes]:
    with Replica(node.directory) as replica, replica.store.read() as txn:
        return [key for key, _ in txn.rows(IDEMPOTENCY_NAMESPACE) if not key.startswith(b"share/")]


def flip_record(node: Node, key: bytes, byte: int) -> None:
    """Flip a bit of a record. A negative `byte` is one of its key."""
    full_key = IDEMPOTENCY_NAMESPACE + key
    flip_bit(node.data_file.parent, Flip(ROWS, full_key, 8 * (len(full_key) + byte) + 1))


@pytest.fixture(scope="module")
def cluster() -> Iterator[EdgeCluster]:
    with edge_cluster() as running:
        assert sell(running.member, "first") == (200, False)
        yield running


def test_no_request_reaches_the_records(cluster: EdgeCluster) -> None:
    member, account = cluster.member, cluster.state.account_id
    rest = f"/client/v4/accounts/{account}/storage/kv/namespaces/{RESERVED}"
    native = f"/v1/{RESERVED}"
    for method, path in (
        *(("GET", native + end) for end in ("", "?watch", "/key", "/key?history")),
        *(("GET", rest + end) for end in ("", "/keys", "/values/key")),
        *(("DELETE", path) for path in (f"{native}/key", f"{native}?recursive", rest)),
        ("PUT", f"{native}/key"),
    ):
        assert member.ask(method, path).status == 404, (method, path)
    limited = {"name": "thief", "permissions": ["read"], "namespaces": [RESERVED]}
    assert member.ask("POST", "/admin/v1/tokens", json.dumps(limited).encode()).status == 404
    for operation in (
        CreateNamespace(IDEMPOTENCY_NAMESPACE, AccountId(bytes.fromhex(account)), "mine"),
        DeleteNamespace(IDEMPOTENCY_NAMESPACE),
        Put(IDEMPOTENCY_NAMESPACE, b"key", b""),
    ):
        assert member.submit(operation).code, operation
    with Replica(member.directory) as replica:
        assert {found.title for found in replica.namespaces()} == {"menu", "secrets"}
        for name in (RESERVED, IDEMPOTENCY_NAMESPACE):
            with pytest.raises(KvError, match="namespace"):
                replica.get(name, records_at(member)[0])
    assert RESERVED not in member.ask("GET", "/admin/v1/namespaces").body.decode()
    assert_remembers(member, "first")


@pytest.mark.exhaustive
def test_edges_get_no_record(cluster: EdgeCluster) -> None:
    cluster.admin.set_site("all", read=["*", RESERVED], queue=["menu"])
    new = cluster.join_edge("new", site="all")
    before = int(cluster.admin.get("menu", "sold") or 0)
    QueuingShop(cluster, new).queue("POST", "/v1/menu", SALE, KV_Idempotency_Key="queued")
    assert sell(new, "direct") == (200, False)
    wait_until(lambda: new.ask("GET", "/v1/menu/sold").body == b"%d" % (before + 2))
    assert (records_at(new), new.status()["problems"]) == ([], [])
    cluster.admin.wait("menu")


def test_undo_leaves_the_records(cluster: EdgeCluster) -> None:
    before = str(cluster.admin.put("secrets", "sold", b"7"))
    assert sell(cluster.member, "undone", "secrets") == (200, False)
    kvp2p_at(cluster.member, "undo", "secrets", "--to", before, "--yes")
    assert cluster.admin.get("secrets", "sold") == b"7"
    assert_remembers(cluster.member, "undone", "secrets")


def test_archive_keeps_the_records_and_does_not_count_them(cluster: EdgeCluster) -> None:
    member, url = cluster.member, (cluster.directory / "archive").as_uri()
    key = ("--key", f"file:{cluster.directory}/key")
    kvp2p_at(member, "archive", "start", url, *key)
    wait_until(lambda: member.command("archive", "verify", *key).returncode == 0)
    assert sell(member, "later") == (200, False)
    kvp2p_at(member, "archive", "stop", "--yes")
    data_port, mesh_port = choose_ports(2)
    options = ("--data-port", data_port, "--mesh-port", mesh_port, "--no-archive", "--json")
    done = kvp2p_at(member, "restore", url, cluster.directory / "copy", *key, *options)
    keys = sum(len(list(cluster.admin.list(title))) for title in ("menu", "secrets"))
    assert json.loads(done.stdout)["keys"] == keys
    copy = cluster.adopt("copy")
    copy.start()
    for name in ("first", "later"):
        assert_remembers(copy, name)
    assert copy.stop() == 0


def test_records_survive_backup_compaction_encryption_and_a_snapshot(tmp_path: Path) -> None:
    with cluster_with_things(1) as cluster:
        n1 = cluster.node("n1")
        assert sell(n1, "first", "things") == (200, False)
        kvp2p_at(n1, "backup", n1.directory, tmp_path / "backup")
        assert n1.stop() == 0
        cluster.restore("n1", tmp_path / "backup", leads_alone=True)
        kvp2p_at(n1, "compact", "--dir", n1.directory, "--yes")
        key = f"file:{new_key(tmp_path / 'key')}"
        kvp2p_at(n1, "encrypt", "--dir", n1.directory, "--master-key", key)
        n1.start()
        assert_remembers(n1, "first", "things")
        assert scrub(n1)[0] == 0

        n2 = cluster.add_member()
        assert len(records_at(n2)) == 1
        cluster.wait_until_equal()


@pytest.mark.exhaustive
@pytest.mark.parametrize("byte", [17, -1], ids=["value", "key"])
def test_damaged_record_doubles_no_write_and_is_repaired(byte: int) -> None:
    with cluster_with_things(2) as cluster:
        n1, n2 = cluster.members
        assert sell(n1, "first", "things") == (200, False)
        (record,) = records_at(n1)
        wait_until(lambda: records_at(n2))
        assert n2.stop() == 0
        flip_record(n1, record, byte)
        assert scrub(n1)[0] == 1
        wait_until(lambda: n1.ask("PUT", "/v1/things/other", b"").status == 200)
        assert sell(n1, "first", "things") == (503, False)
        n2.start()
        wait_until(lambda: sell(n1, "first", "things")[0] != 503)
        assert n1.ask("GET", "/v1/things/sold").body == b"1"
        assert (records_at(n1), damage_of(n1)) == ([record], [])


@pytest.mark.parametrize("byte", [17, -1], ids=["value", "key"])
def test_only_member_gives_up_a_damaged_record_and_doubles_no_write(byte: int) -> None:
    with cluster_with_things(1) as cluster:
        n1 = cluster.node("n1")
        assert sell(n1, "first", "things") == (200, False)
        flip_record(n1, records_at(n1)[0], byte)
        assert scrub(n1)[0] == 1
        wait_until(lambda: n1.ask("PUT", "/v1/things/other", b"").status == 200)
        assert damage_of(n1) == []
        assert sell(n1, "first", "things") == (504, False)
        assert n1.ask("GET", "/v1/things/sold").body == b"1"


def test_journal_has_the_lost_write_and_not_its_record() -> None:
    with cluster_with_things(2) as cluster:
        n1, n2 = cluster.members
        cluster.wait_until_equal()
        assert n2.stop() == 0
        assert sell(n1, "lost", "things") == (200, False)
        assert n1.stop() == 0
        n2.start()
        kvp2p_at(n2, "leader", "force", "n2", "--yes")
        n1.launch()
        wait_until(lambda: n1.quick_status().get("other_epochs"))
        kvp2p_at(n1, "leader", "rejoin", "n1", "--with", "n2", "--yes")
        cluster.wait_until_equal()
        assert (records_at(n1), n1.metric("kvp2p_node_journal_rows")) == ([], 1)
        assert sell(n1, "lost", "things") == (200, False)


def test_record_is_purged_after_its_time_and_leaves_no_history() -> None:
    settings = {"replication.purge_after_ms": 100, "replication.purge_interval_ms": 100}
    with running_cluster(has_faults=True, settings=settings) as cluster:
        choose_voters(cluster, "n1", "n2", "n3")  # the only voter would wait with its Purge
        n1 = cluster.node("n1")
        assert n1.ask("PUT", "/v1/menu").status == 201
        assert sell(n1, "first") == (200, False)
        wait_until(lambda: n1.metric("kvp2p_node_idempotency_records") == 2)  # with the share
        for node in cluster.nodes:
            cluster.control.set_clock_offset(node.name, 3 * IDEMPOTENCY_DIRECT_S * 1_000)
        wait_until(lambda: n1.metric("kvp2p_node_idempotency_records") == 0)
        with Replica(n1.directory) as replica, replica.store.read() as txn:
            assert list(txn.tables.scan(HISTORY)) == []
        assert sell(n1, "first") == (200, False)


def test_operator_changes_the_shares_and_sees_the_refusals(cluster: EdgeCluster) -> None:
    member = cluster.member

    def settings(*options: object) -> list[list[str]]:
        printed = kvp2p_at(member, "cluster", "idempotency", *options).stdout
        return [line.split("\t") for line in printed.splitlines()[1:]]

    assert settings() == [["direct", "10 min", "250000"], ["queued", "30 days", "2000000"]]
    changed = settings("--direct-max", 1, "--keep", "90 days")
    assert changed == settings() == [["direct", "10 min", "1"], ["queued", "90 days", "2000000"]]
    # A namespace to which a site may queue writes, such as the menu, has another share.
    statuses = [sell(member, name, "secrets")[0] for name in ("fills", "exceeds")]
    assert statuses[-1] == 429
    assert member.metric("kvp2p_node_refused_idempotent_writes_total") == statuses.count(429)
    assert_remembers(member, "first")
    assert settings("--direct-max", 250_000)[1][1] == "90 days"
    assert sell(member, "exceeds", "secrets") == (200, False)
