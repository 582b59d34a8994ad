"""Without a terminal, a command that withdraws or destroys needs `--yes`."""

import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvp2p.cli.admin.withdrawn_rights import rights_by_name
from kvp2p.client import KeyPut
from tests.http.api.sign_in.rig import signer
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster() -> Iterator[EdgeCluster]:
    with edge_cluster() as cluster:
        yield cluster


def state_of(cluster: EdgeCluster) -> list[object]:
    admin = cluster.admin
    return [
        rights_by_name(admin.sites()),
        [(edge.name, edge.site) for edge in admin.edges().edges],
        [namespace.has_flags for namespace in admin.namespaces()],
        *(admin.admin("GET", f"/{name}") for name in ("trust", "settings", "authority")),
    ]


def run(cluster: EdgeCluster, command: str) -> None:
    done = cluster.member.command(*shlex.split(command))
    assert done.returncode == 0, done.stderr


def assert_refused(cluster: EdgeCluster, command: str) -> str:
    before = state_of(cluster)
    done = cluster.member.command(*shlex.split(command))
    assert (done.returncode, "use --yes" in done.stderr) == (2, True), done.stderr
    assert state_of(cluster) == before
    return done.stderr


def test_shop_keeps_its_prices_and_sales_when_a_script_names_too_few_rights(
    cluster: EdgeCluster,
) -> None:
    for title in ("prices", "sales"):
        cluster.admin.create_namespace(title)
    cluster.admin.put("prices", "tea", "2.50")
    run(cluster, "site set berlin --read prices --queue sales")
    run(cluster, "site set kiosk --read menu")
    till = cluster.join_edge("till", site="berlin")

    said = assert_refused(cluster, "site set berlin --read menus")
    assert "withdraws from the site berlin: read prices, queue sales." in said
    said = assert_refused(cluster, "edge set till --site kiosk")
    assert "withdraws from the edge till: read prices, queue sales." in said

    with till.client() as client:
        assert client.get("prices", "tea") == b"2.50"
        for number in range(20):
            client.queue("sales", [KeyPut(f"berlin/{number}", "1")])
    wait_until(lambda: len(list(cluster.admin.list("sales"))) == 20)
    run(cluster, "site set berlin --read menus --yes")
    wait_until(lambda: till.ask("GET", "/v1/prices/tea").status != 200)
    run(cluster, "edge remove till --yes")


def test_rename_names_the_sites_that_would_get_the_keys(cluster: EdgeCluster) -> None:
    cluster.admin.set_site("cafe", read=["drinks-*"])
    said = assert_refused(cluster, "namespace rename secrets drinks-secrets")
    assert "the edges of cafe get all its keys" in said


@pytest.mark.parametrize(
    ("harmless", "harmful"),
    [
        ("site grant oslo --read menu", "site grant oslo --write-only 'm*'"),
        ("site grant riga --write menu", "site grant riga --write-prefix 'menu={site}/'"),
        ("site set bern --read menu --read more", "site import FOLDER/sites.toml"),
        ("site set rome --read menu", "site import FOLDER/sites.toml --prune"),
        ("namespace create features --flags", "namespace set-flags features off"),
        ("namespace keep-deleted '30 days'", "namespace keep-deleted 0"),
        ("cluster idempotency --keep '90 days'", "cluster idempotency --keep '40 days'"),
        ("trust add job RULE --jwks-file FOLDER/keys.jwks", "trust remove job"),
        ("join-token create", "cluster rotate-ca"),
    ],
)
def test_command_changes_nothing_until_it_gets_yes(
    cluster: EdgeCluster, tmp_path: Path, harmless: str, harmful: str
) -> None:
    (tmp_path / "sites.toml").write_text('[sites.bern]\nread = ["menu"]')
    (tmp_path / "keys.jwks").write_text(signer().key_set)
    rule = f"--issuer {signer().issuer} --audience kvp2p --claim sub=job --read menu"
    run(cluster, harmless.replace("FOLDER", str(tmp_path)).replace("RULE", rule))
    assert_refused(cluster, harmful := harmful.replace("FOLDER", str(tmp_path)))
    before = state_of(cluster)
    run(cluster, f"{harmful} --yes")
    assert state_of(cluster) != before
