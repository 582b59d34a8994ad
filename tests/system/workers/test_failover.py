"""The bindings of a Worker go on when a node stops, by the rules of the clients."""

from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.cluster import Cluster
from tests.client.fake_server import refusal
from tests.client.rig import CuttingProxy
from tests.system.cluster.rig import running_cluster
from tests.system.workers.relay import Fault, Relay, relay_to
from tests.system.workers.rig import Machine, Site, WorkerError, release
from tests.tiers import sample
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

REFUSED_BY_NODE = Fault(is_forwarded=False, status=503, headers=(("KV-Applied", "no"),))
WRITES = {
    "put": ("put", "key", "new"),
    "empty put": ("put", "key", ""),
    "streamed put": ("putStream", "key", "new"),
    "delete": ("delete", "key"),
}


def behind_relays(
    site: Site, *options: str, nodes: tuple[str, ...] = ()
) -> tuple[Machine, Relay, Relay]:
    """Start a machine whose two addresses are relays."""
    first, second = (site.stack.enter_context(relay_to(url)) for url in nodes or site.urls[:2])
    return site.serve(*options, urls=[first.url, second.url]), first, second


def test_reads_and_writes_pass_a_stopped_first_node(site: Site) -> None:
    stopped = f"http://127.0.0.1:{choose_ports(1)[0]}"
    machine = site.serve(urls=[stopped, *site.urls])
    assert machine.call("get", "key") == "value"
    assert machine.call("getMany", ["key", "none"]) == {"key": "value", "none": None}
    machine.call("put", "other", "x")
    assert machine.call("list") == ["key", "other"]


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_first_call_after_a_node_has_stopped_may_be_a_write(
    site: Site, cluster: Cluster, fault: str
) -> None:
    follower = cluster.followers()[0]
    others = [url for url in site.urls if url != follower.url]
    writer, reader = (site.serve(name=name, urls=[follower.url, *others]) for name in "wr")
    for machine in (writer, reader):
        machine.call("getOften", "key", 3)
    with getattr(cluster, fault)(follower):
        assert reader.call("get", "key") == "value"
        writer.call("put", "other", "x")
        assert writer.call("get", "other") == "x"
    cluster.wait_until_current()


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("status", sample([0, 200, 401, 404, 503], in_ci=[0, 200, 404]))
def test_write_that_may_have_arrived_is_not_sent_again(site: Site, write: str, status: int) -> None:
    machine, first, second = behind_relays(site)
    machine.call("list")  # workerd repeats some requests by itself, on a connection that it reuses
    first.fault_for = lambda _: Fault(is_forwarded=True, status=status)
    with pytest.raises(WorkerError, match="504 the write may or may not have been applied"):
        machine.call(*WRITES[write])
    methods = [request.method for request in (*first.requests, *second.requests)]
    assert len(methods) - methods.count("GET") == 1


def test_write_that_a_node_has_refused_goes_to_the_next_one(site: Site) -> None:
    machine, first, second = behind_relays(site)
    first.fault_for = lambda _: REFUSED_BY_NODE
    machine.call("put", "key", "new")
    assert (first.count("PUT"), second.count("PUT")) == (1, 1)
    assert site.keys(site.data) == {"key": b"new"}


def test_token_does_not_go_to_an_address_that_refuses_plain_http(site: Site) -> None:
    first = site.stack.enter_context(relay_to(site.urls[0]))
    last = site.stack.enter_context(CuttingProxy(site.urls[0], b"never"))
    # The Worker does not know this spelling of loopback, so it stands for another machine.
    machine = site.serve(urls=[first.url, last.url.replace("127.0.0.1", "[::ffff:127.0.0.1]")])
    last.page = refusal(403, "https_required", "no")
    refusals = iter([REFUSED_BY_NODE] * 4)
    first.fault_for = lambda _: next(refusals, None)
    last.targets.clear()
    assert machine.call("list") == ["key"]
    assert set(last.targets) == {b"/healthz"}
    last.page, first.fault_for = b"", lambda _: REFUSED_BY_NODE
    assert machine.call("list") == ["key"]


def test_node_says_that_a_refused_write_was_not_applied(site: Site, cluster: Cluster) -> None:
    headers = {"X-KV-Namespace": "missing", "Authorization": f"Bearer {cluster.token}"}
    response = httpx.put(f"{site.urls[0]}/key", headers=headers, trust_env=False)
    assert (response.status_code, response.headers["KV-Applied"]) == (400, "no")


@pytest.mark.parametrize("status", sample([0, 200, 302, 404, 502], in_ci=[200, 404]))
def test_answer_of_another_program_is_neither_a_value_nor_a_missing_key(
    site: Site, status: int
) -> None:
    machine, first, _ = behind_relays(site)
    assert machine.call("get", "key") == "value"
    page = (("Content-Type", "application/json"),)
    first.fault_for = lambda _: Fault(is_forwarded=False, status=status, headers=page)
    assert machine.call("get", "key") == "value"


@pytest.mark.parametrize("action", ["putAndGet", "putAtOtherAndGet"])
def test_worker_reads_its_own_write_at_a_node_that_is_behind(
    site: Site, cluster: Cluster, action: str
) -> None:
    behind = cluster.followers()[0]
    other = ("--bind", f"OTHER={site.data}", "--linearizable", "OTHER")
    machine, first, second = behind_relays(site, *other, nodes=(behind.url, cluster.leader().url))
    first.fault_for = lambda request: REFUSED_BY_NODE if request.method == "PUT" else None
    second.fault_for = lambda request: REFUSED_BY_NODE if request.method == "GET" else None
    with cluster.delay(behind, ms=200):
        assert machine.call(action, "key", "new") == "new"


def test_reads_ask_for_the_last_write_also_after_a_deployment(site: Site) -> None:
    machine, first, second = behind_relays(site)
    machine.call("put", "key", "new")
    (written,) = site.kv.list(site.data, linearizable=True)
    site.deploy(release("second"))
    machine.command.wait_for("The release runs.", 2)
    first.fault_for = lambda _: Fault(is_forwarded=False)
    assert machine.call("get", "key") == "new"
    assert second.requests[-1].headers["kv-min-version"] == written.version


def test_reads_skip_the_failover_and_return_to_the_first_node(site: Site) -> None:
    machine, first, _ = behind_relays(site)

    def reads_directly() -> bool:
        first.requests.clear()
        machine.call("getOften", "key", 3)
        return any("kv-min-version" not in request.headers for request in first.requests)

    machine.call("put", "other", "x")
    wait_until(reads_directly)
    first.fault_for = lambda _: Fault(is_forwarded=False)
    assert machine.call("get", "key") == "value"
    first.fault_for = lambda _: None
    wait_until(reads_directly)


def test_linearizable_binding_shows_the_writes_of_other_machines(
    site: Site, cluster: Cluster
) -> None:
    behind = cluster.followers()[0]
    machine = site.serve("--linearizable", "KV", urls=[behind.url])
    with cluster.delay(behind, ms=100), cluster.leader().client() as kv:
        for value in ("a", "b", "c"):
            kv.put(site.data, "key", value)
            assert machine.call("get", "key") == value


def test_reads_go_on_after_a_restore_has_dropped_the_last_write(short_tmp_path: Path) -> None:
    with running_cluster(1) as cluster, ExitStack() as stack:
        site = Site(cluster, short_tmp_path, stack)
        machine, backup = site.serve(), short_tmp_path / "backup"
        site.run("backup", cluster.node("n1").directory, backup)
        machine.call("put", "key", "lost")
        cluster.node("n1").stop()
        cluster.restore("n1", backup, leads_alone=True)
        cluster.node("n1").start()
        assert machine.call("get", "key") == "value"


def test_worker_in_a_shop_reads_without_an_uplink(site: Site, cluster: Cluster) -> None:
    edge = cluster.add_edge(read=[site.app, site.data], write=[site.health])
    with cluster.partition(edge):
        assert site.serve(urls=[edge.url]).call("get", "key") == "value"
