"""The alert rules and the dashboard: with invented samples, and with a real cluster."""

import json
import re
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import pytest
import yaml

from kvp2p.cli.deploy import FOLDER
from kvp2p.http.api.metrics import METRIC_HELP
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.screenshots.sample_edges import SampleEdge, admit, report
from tests.cli.deploy.rig import prometheus_program, replaced
from tests.documents.tables.metrics_table import alert_rules, metrics_in, unit_of
from tests.programs import output_of, running_program
from tests.system.cluster.rig import SECONDS_MAX, kvp2p_at, running_cluster
from tests.system.edges.rig import edge_cluster
from tests.waiting import wait_until

RULES = alert_rules()
PANELS = json.loads((FOLDER / "dashboard.json").read_text())["panels"]
QUERIES = [target["expr"] for panel in PANELS for target in panel.get("targets", ())]
NODES = ("n1", "n2", "n3")

# The samples of a sound node, one a minute. A text is in promtool's notation: start+step.
SOUND: dict[str, float | str] = {
    **{name: 0 for rule in RULES for name in metrics_in(rule["expr"]) if "duration" not in name},
    "up": 1,
    "kvp2p_node_ready": 1,
    "kvp2p_node_takes_writes": 1,
    "kvp2p_node_voters": 3,
    "kvp2p_node_spare_voters": 1,
    "kvp2p_node_disk_free_bytes": 5e10,
    "kvp2p_edge_outbox_limit_bytes": 1_000,
    "kvp2p_node_store_bytes": 1e9,
    "kvp2p_node_certificate_expiry_timestamp_seconds": 7 * 86_400,
    'kvp2p_gateway_requests_total{status="200"}': "0+1000",
    'kvp2p_gateway_requests_total{status="503"}': "0+10",
    'kvp2p_gateway_write_duration_seconds_bucket{le="1"}': "0+999",
    'kvp2p_gateway_write_duration_seconds_bucket{le="10"}': "0+1000",
    'kvp2p_gateway_write_duration_seconds_bucket{le="+Inf"}': "0+1000",
}
SLOW_WRITES = 'kvp2p_gateway_write_duration_seconds_bucket{le="1"}'
NO_WRITES = {"kvp2p_node_leads": 0, "kvp2p_node_takes_writes": 0, "kvp2p_node_lag_seconds": "0+60"}
# The metrics that the rules use, and that an edge lacks. A test compares this with a real edge.
OF_MEMBERS = re.compile(
    r"kvp2p_(archive_|bucket_|cluster_token|node_(takes_writes|leads|leader_|term|voters|spare_"
    r"|diverged|copied_|other_epoch|journal|missing_links|pulled_))"
)
EDGE = {name: None for name in SOUND if OF_MEMBERS.match(name)}
GONE = dict.fromkeys(SOUND) | {"up": "1 0+0", "kvp2p_node_takes_writes": "1 stale _"}


class Case(NamedTuple):
    """A cluster whose leader is n1, in which `nodes` have other samples than a sound node.

    After `minutes`, exactly the `alerts` fire. A node with `up` 0 has no other samples. A
    sample that is None is missing.
    """

    alerts: str
    samples: dict[str, Any]
    nodes: tuple[str, ...] = ("n2",)
    minutes: int = 20


CASES = {
    "sound": Case("", {}, minutes=400),
    "no majority": Case("NoLeader", NO_WRITES, NODES, 1),
    "no majority for long": Case("NoLeader", NO_WRITES, NODES),
    "leader alone": Case(
        "NoLeader", {"kvp2p_node_takes_writes": 0, "kvp2p_node_spare_voters": -1}, NODES
    ),
    "election": Case("", {"kvp2p_node_takes_writes": "1 0 1+0"}, NODES, 1),
    "all down": Case("NoLeader NodeDown NotScraped", GONE, NODES),
    "never reached": Case("NodeDown NotScraped", {"up": 0}, NODES),
    "shop": Case("", EDGE, NODES),
    "shop cut off": Case("NodeLags", EDGE | {"kvp2p_node_lag_seconds": "0+60"}, NODES),
    "tills off": Case("NodeDown NotScraped", GONE | EDGE, NODES),
    "queue waits in a shop": Case("QueueWaits", EDGE | {"kvp2p_edge_outbox_blocked": 1}, NODES),
    "queue waits": Case("QueueWaits", {"kvp2p_cluster_blocked_outboxes": 1}, ("n1",)),
    "unknown outboxes": Case(
        "", {"kvp2p_cluster_outbox_failed_writes": "NaN " * 21 + "_"}, ("n1",)
    ),
    "leader not scraped": Case("NodeDown", {"up": 0}, ("n1",)),
    "no targets": Case("NotScraped", {"up": None}, NODES),
    "voter lost": Case("NoSpareVoter", {"kvp2p_node_spare_voters": 0}, ("n1",)),
    "one voter": Case("", {"kvp2p_node_spare_voters": 0, "kvp2p_node_voters": 1}, NODES),
    "elections": Case("LeaderChangesOften", {"kvp2p_node_term": "1+1"}, NODES),
    "rolling restart": Case("", {"kvp2p_node_term": "1 2 3 4+0"}, NODES),
    "damage": Case("DataDiffers", {"kvp2p_node_diverged": 1}),
    "copy": Case("NodeRunsTwice", {"kvp2p_node_copied_nodes": 1}),
    "deceived edge": Case("EdgesWithWrongKey", {"kvp2p_cluster_edges_with_wrong_key": 1}, ("n1",)),
    "copied edge": Case("EdgesStuck", {"kvp2p_cluster_copied_edges": 1}, ("n1",)),
    "edges beyond a fork": Case("EdgesStuck", {"kvp2p_cluster_edges_beyond_fork": 9}, ("n1",)),
    "edge behind": Case("EdgesBehind", {"kvp2p_cluster_edges_staying_behind": 1}, ("n1",)),
    "old report": Case("QueuedWritesOld", {"kvp2p_cluster_outbox_age_seconds": 999}, ("n1",)),
    "long outage": Case("QueuedWritesOld", {"kvp2p_edge_outbox_age_seconds": "0+60"}),
    "short outage": Case(
        "", {"kvp2p_edge_outbox_age_seconds": 800, "kvp2p_edge_outbox_bytes": 700}
    ),
    "reported rejection": Case("QueuedWritesFailed", {"kvp2p_cluster_outbox_failed_writes": 1}),
    "rejection": Case("QueuedWritesFailed", {"kvp2p_edge_outbox_failed_writes": 1}),
    "outbox fills": Case("OutboxAlmostFull", {"kvp2p_edge_outbox_bytes": 900}),
    "archive behind": Case("ArchiveBehind", {"kvp2p_archive_age_seconds": "0+60"}),
    "cut off with a backlog": Case(
        "NodeRefusesWrites NodeLags", NO_WRITES | {"kvp2p_archive_age_seconds": "0+60"}
    ),
    "archive fails": Case("ArchiveFails", {"kvp2p_archive_failing": 1}, NODES),
    "sweep stuck": Case("BucketWorkStuck", {"kvp2p_bucket_failing": 1}, NODES),
    "reads fail": Case("ValuesUnavailable", {"kvp2p_cache_failed_reads_total": "0+1"}),
    "one failed read": Case("", {"kvp2p_cache_failed_reads_total": "0 1+0"}, minutes=7),
    "uploads fail": Case("UploadsFail", {"kvp2p_bucket_failed_uploads_total": "0+1"}),
    "cache disk": Case("CacheDiskFails", {"kvp2p_cache_disk_errors_total": "0+1"}),
    "two epochs": Case("EpochsDiffer", {"kvp2p_node_other_epoch_peers": 1}, NODES),
    "forced leader": Case("", {"kvp2p_node_other_epoch_peers": "0 1 0+0"}, NODES, 2),
    "journal": Case("JournalHasRows", {"kvp2p_node_journal_rows": 7}),
    "two voters": Case("", {"kvp2p_node_spare_voters": 0, "kvp2p_node_voters": 2}, NODES),
    "slow disk": Case("PartFails", {'kvp2p_node_faults{part="disk"}': 1}, minutes=2),
    "paused reader": Case("PartFails", {'kvp2p_node_faults{part="reader"}': 1}, minutes=2),
    "endless read": Case(
        "ReadGrowsStore",
        {"kvp2p_node_oldest_read_seconds": "0+60", "kvp2p_node_store_bytes": "1e9+1e7"},
    ),
    "long read without writes": Case("", {"kvp2p_node_oldest_read_seconds": "0+60"}),
    "restarted process": Case("", {'kvp2p_node_faults{part="process"}': "0 1 0+0"}, minutes=2),
    "not ready": Case(
        "NodeNotReady", {"kvp2p_node_ready": 0, 'kvp2p_node_faults{part="ready"}': 1}
    ),
    "cut off": Case("NodeRefusesWrites NodeLags", NO_WRITES),
    "no link": Case("LinksMissing", {"kvp2p_node_missing_links": 1}),
    "no chunks": Case("LargeValuesMissing", {"kvp2p_node_pending_values": 2}),
    "chunks": Case("", {"kvp2p_node_pending_values": 2, "kvp2p_node_pulled_chunks_total": "0+9"}),
    "full": Case("DiskFull", {"kvp2p_node_disk_full": 1}),
    "little space": Case("DiskAlmostFull", {"kvp2p_node_disk_free_bytes": 1e9}),
    "import": Case("", {"kvp2p_node_disk_free_bytes": "5e10-1e8"}),
    "growth": Case(
        "DiskAlmostFull", {"kvp2p_node_disk_free_bytes": "5e10-1e8", "kvp2p_node_store_bytes": 1e11}
    ),
    "certificate": Case(
        "CertificateExpires", {"kvp2p_node_certificate_expiry_timestamp_seconds": 4 * 86_400}
    ),
    "token": Case("TokenExpires", {"kvp2p_cluster_token_expiry_timestamp_seconds": 6 * 86_400}),
    "token in a month": Case("", {"kvp2p_cluster_token_expiry_timestamp_seconds": 30 * 86_400}),
    "master key": Case("MasterKeyLost", {"kvp2p_node_master_key_lost": 1}),
    "clock": Case("ClockWrong", {"kvp2p_node_clock_skew_seconds": -2}),
    "leader's clock": Case("ClockWrong", {"kvp2p_node_leader_clock_ahead_seconds": 5}, ("n1",)),
    "audit log": Case("AuditLogFails", {"kvp2p_audit_failing_processes": 1}),
    "audit lines": Case("AuditLogFails", {"kvp2p_audit_dropped_lines_total": "0+1"}),
    "log": Case("ProblemLogged", {"kvp2p_node_logged_problems": 1}),
    "errors": Case("RequestsFail", {'kvp2p_gateway_requests_total{status="503"}': "0+100"}),
    "faulty clients": Case(
        "", {f'kvp2p_gateway_requests_total{{status="{status}"}}': "0+100" for status in (501, 505)}
    ),
    "slow writes": Case("WritesSlow", {SLOW_WRITES: "0+900"}),
    "connections": Case("ConnectionsRefused", {"kvp2p_gateway_refused_connections_total": "0+1"}),
}


def input_series(case: Case) -> Iterator[dict[str, str]]:
    for node in NODES:
        samples: dict[str, Any] = SOUND | {"kvp2p_node_leads": int(node == "n1")}
        samples |= case.samples if node in case.nodes else {}
        if not samples["up"]:
            samples = {} if samples["up"] is None else {"up": 0}
        for sample, values in samples.items():
            if values is None:
                continue
            name, _, labels = sample.removesuffix("}").partition("{")
            yield {
                "series": f'{name}{{job="kvp2p-eu",instance="{node}",{labels}}}',
                "values": f"{values if isinstance(values, str) else f'{values}+0'}x{case.minutes}",
            }


def promtool(*arguments: str | Path) -> None:
    output_of([prometheus_program("promtool"), *arguments])


def test_alerts_and_dashboard_use_only_existing_metrics() -> None:
    for query in [*QUERIES, *(rule["expr"] for rule in RULES)]:
        assert metrics_in(query) <= METRIC_HELP.keys(), query
    assert metrics_in("rate(kvp2p_a_duration_seconds_bucket[1m]) / kvp2p_b_count") == {
        *("kvp2p_a_duration_seconds", "kvp2p_b_count")
    }


def test_unit_of_a_metric_follows_from_its_name_and_help() -> None:
    units = {
        "kvp2p_node_ready": "0 or 1",
        "kvp2p_node_links": "number",
        "kvp2p_node_lag_seconds": "seconds",
        "kvp2p_gateway_sent_bytes_total": "bytes",
        "kvp2p_node_certificate_expiry_timestamp_seconds": "unix time",
    }
    assert {name: unit_of(name) for name in units} == units


def test_every_alert_has_a_case_in_which_it_fires() -> None:
    fired = {f"Kvp2p{name}" for case in CASES.values() for name in case.alerts.split()}
    assert sorted(fired) == sorted(rule["alert"] for rule in RULES)


def test_panels_fit_the_grid_without_overlapping() -> None:
    places = [panel["gridPos"] for panel in PANELS]
    cells = [
        (place["x"] + x, place["y"] + y)
        for place in places
        for x in range(place["w"])
        for y in range(place["h"])
    ]
    assert len(set(cells)) == len(cells)
    assert max(x for x, _ in cells) == 23
    assert len({panel["id"] for panel in PANELS}) == len(PANELS)


@pytest.mark.exhaustive
def test_each_fault_fires_exactly_its_alerts(tmp_path: Path) -> None:
    tests = [
        {
            "name": name,
            "interval": "1m",
            "input_series": list(input_series(case)),
            "promql_expr_test": [
                {
                    "expr": 'group by (alertname) (ALERTS{alertstate="firing"})',
                    "eval_time": f"{case.minutes}m",
                    "exp_samples": [
                        {"labels": f'{{alertname="Kvp2p{alert}"}}', "value": 1}
                        for alert in case.alerts.split()
                    ],
                }
            ],
        }
        for name, case in CASES.items()
    ]
    document = {"rule_files": [str(FOLDER / "alerts.yml")], "tests": tests}
    (tmp_path / "cases.yml").write_text(yaml.safe_dump(document))
    promtool("check", "rules", FOLDER / "alerts.yml")
    promtool("test", "rules", tmp_path / "cases.yml")


@contextmanager
def scraping(cluster: Cluster, folder: Path, edge: Node | None = None) -> Iterator[httpx.Client]:
    """Run Prometheus as prometheus.yml says, with the cluster's addresses and shorter times.

    With an `edge`, it scrapes only that, as in a shop.
    """
    rules = kvp2p_at(cluster.node("n1"), "deploy", "alerts.yml").stdout
    (folder / "alerts.yml").write_text(re.sub(r"for: \w+", "for: 1s", rules))
    token = kvp2p_at(
        cluster.node("n1"), "token", "create", "prometheus", "--permission", "metrics"
    ).stdout
    (folder / "kvp2p.token").write_text(token)
    authority = kvp2p_at(cluster.node("n1"), "cluster", "ca").stdout
    own = "" if edge is None else (edge.directory / "ca.pem").read_text()
    (folder / "kvp2p-ca.pem").write_text(own or authority)
    targets = {
        f"10.0.0.{number}:8787": f"127.0.0.1:{node.data_port}"
        for number, node in enumerate(cluster.members if edge is None else [edge] * 3, 1)
    }
    settings = replaced((FOLDER / "prometheus.yml").read_text(), {"15s": "1s", **targets})
    (folder / "prometheus.yml").write_text(settings)
    address = f"127.0.0.1:{choose_ports(1)[0]}"
    command = [
        prometheus_program("prometheus"),
        f"--config.file={folder}/prometheus.yml",
        f"--storage.tsdb.path={folder}/data",
        f"--web.listen-address={address}",
    ]
    with (
        running_program(command, ending=signal.SIGTERM),
        httpx.Client(base_url=f"http://{address}", timeout=SECONDS_MAX) as client,
    ):
        yield client


def query(prometheus: httpx.Client, text: str) -> list[Any]:
    """Return the result of a query, or [] during the start. Fill in variables as Grafana does."""
    for name, value in {"$job": "kvp2p", "$instance": ".*", "$__rate_interval": "1m"}.items():
        text = text.replace(name, value)
    try:
        answer = prometheus.get("/api/v1/query", params={"query": text})
    except httpx.ConnectError:
        return []
    if answer.status_code == httpx.codes.SERVICE_UNAVAILABLE:
        return []
    assert answer.is_success, f"{text}: {answer.text}"
    return list(answer.json()["data"]["result"])


def firing_at(prometheus: httpx.Client) -> set[str]:
    alerts = query(prometheus, 'ALERTS{alertstate="firing"}')
    return {alert["metric"]["alertname"] for alert in alerts}


@pytest.mark.long
def test_prometheus_fills_the_dashboard_and_alerts_when_the_leader_is_lost(tmp_path: Path) -> None:
    with running_cluster() as cluster, scraping(cluster, tmp_path) as prometheus:
        firing = partial(firing_at, prometheus)

        def have_numbers(texts: list[str]) -> bool:
            for method in ("PUT", "GET"):  # without requests, their durations are NaN
                cluster.node("n2").ask(method, "/v1/flags/theme")
            results = (query(prometheus, text) for text in texts)
            return all(found and found[0]["value"][1] != "NaN" for found in results)

        wait_until(lambda: query(prometheus, "sum(kvp2p_node_spare_voters) == 3"))
        kvp2p_at(cluster.node("n1"), "namespace", "create", "flags")
        till = [SampleEdge("till", "berlin", "n1", "n1")]
        admit(cluster.node("n1"), till)
        kvp2p_at(cluster.node("n1"), "site", "grant", "berlin", "--queue", "menu-*")
        report(cluster.members, till)
        wait_until(lambda: have_numbers(QUERIES))
        # The disk of this machine may really be almost full.
        wait_until(lambda: firing() <= {"Kvp2pDiskAlmostFull"})

        cluster.kill(cluster.leader())
        wait_until(lambda: firing() >= {"Kvp2pNodeDown", "Kvp2pNoSpareVoter", "Kvp2pLinksMissing"})
        wait_until(lambda: "Kvp2pNoLeader" not in firing())

        cluster.kill(cluster.leader())
        wait_until(lambda: query(prometheus, "sum(up) == 1") and "Kvp2pNoLeader" in firing())


@pytest.mark.exhaustive
def test_prometheus_of_a_shop_is_quiet_until_its_queue_waits_or_its_uplink_fails(
    tmp_path: Path,
) -> None:
    with edge_cluster() as cluster:
        cluster.admin.set_site("till", queue=["menu"])
        till = cluster.join_edge("till")
        with scraping(cluster, tmp_path, till) as prometheus:

            def firing() -> set[str]:
                return firing_at(prometheus) - {"Kvp2pDiskAlmostFull"}

            # Each rule has then seen the edge for longer than it waits.
            wait_until(lambda: query(prometheus, "sum_over_time(up[1m]) > 4"))
            wait_until(lambda: not firing())
            names = {found["metric"]["__name__"] for found in query(prometheus, '{job="kvp2p"}')}
            assert {name for name in SOUND if "{" not in name} - names == EDGE.keys()

            cluster.admin.put("menu", "tea", b"1")
            kvp2p_at(cluster.member, "namespace", "quota", "menu", "--keys", "1")
            assert till.ask("PUT", "/v1/menu/cake", b"2", Prefer="respond-async").status == 202
            wait_until(lambda: firing() == {"Kvp2pQueueWaits"})
            assert query(prometheus, 'ALERTS{reason="quota_exceeded"}')
            (waiting,) = (text for text in QUERIES if "outbox_waiting_writes" in text)
            assert query(prometheus, waiting)[0]["value"][1] == "1"

            assert cluster.member.stop() == 0
            wait_until(lambda: "Kvp2pNodeLags" in firing())
            assert firing() <= {"Kvp2pNodeLags", "Kvp2pQueueWaits"}
