"""The three real providers and the example at an edge, and invalid flags on each way of writing."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import expect

from scripts.programs import ROOT
from scripts.programs.bench.figures.flags import EXAMPLE, example_page
from scripts.programs.cluster.node import Node
from scripts.programs.screenshots.browser import chromium
from scripts.programs.third_party.installing import OPENFEATURE_NPM, OPENFEATURE_PYTHON, installed
from tests.core.data.samples import flag
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long

FLAGS = {
    "web/colour": b'"blue"',
    "limit": b"5",
    "layout": b'{"a":1}',
    "off": flag(state="DISABLED"),
}
# Both programs print the value and the reason or error for each flag and default in their argument.
PYTHON = """
import contextlib, io, json, sys
with contextlib.redirect_stdout(io.StringIO()):
    from rollout import EvaluationContext, flags
for key, default in json.loads(sys.argv[1]).items():
    kind = {bool: "boolean", str: "string", int: "integer", dict: "object"}[type(default)]
    context = EvaluationContext("ann", {"email": "ann@example.com"})
    found = getattr(flags, f"get_{kind}_details")(key, default, context)
    print(json.dumps([found.value, found.error_code or found.reason]))
"""
JAVASCRIPT = """
import { OpenFeature } from "@openfeature/server-sdk";
import { OFREPProvider } from "@openfeature/ofrep-provider";
await OpenFeature.setProviderAndWait(new OFREPProvider({
  baseUrl: `${process.env.KVP2P_URL}/flags/features/`,
  headers: [["Authorization", `Bearer ${process.env.FLAGS_TOKEN}`]],
}));
for (const [key, value] of Object.entries(JSON.parse(process.argv[1]))) {
  const kind = (typeof value).replace(/./, (first) => first.toUpperCase());
  const context = { targetingKey: "ann", email: "ann@example.com" };
  const found = await OpenFeature.getClient()[`get${kind}Details`](key, value, context);
  console.log(JSON.stringify([found.value, found.errorCode ?? found.reason]));
}
"""


def run(variables: dict[str, str], folder: Path, *command: str | Path) -> list[str]:
    path = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    output = subprocess.check_output(command, env=path | variables, cwd=folder, timeout=120)
    return output.decode().splitlines()


@pytest.fixture(scope="module")
def cluster() -> Iterator[EdgeCluster]:
    with edge_cluster() as running:
        yield running


@pytest.fixture(scope="module")
def origin() -> Iterator[str]:
    with example_page() as served:
        yield served


@pytest.fixture(scope="module")
def edge(cluster: EdgeCluster, origin: str) -> Node:
    return cluster.join_edge("till", {"http.cors_origins": [origin]}, is_writable=True)


@pytest.fixture(scope="module")
def variables(cluster: EdgeCluster, edge: Node) -> dict[str, str]:
    """Run the commands of the example. Return what its programs need to use the edge."""
    text = (EXAMPLE.parent / "README.md").read_text()
    (commands,) = re.findall(r"kvp2p namespace create features[^`]*", text)
    admin = {"KVP2P_URL": cluster.member.url, "KVP2P_TOKEN": cluster.member.token}
    *_, token = run(admin, ROOT, "bash", "-ec", f"{commands}echo $FLAGS_TOKEN")
    for key, value in FLAGS.items():
        cluster.admin.put("features", key, value)
    cluster.admin.set_site("till", write=["features"])
    wait_until(lambda: edge.ask("GET", "/v1/features/off").status == 200)
    return {"KVP2P_URL": edge.url, "FLAGS_TOKEN": token}


def test_providers_for_python_and_node_get_each_kind_of_answer(variables: dict[str, str]) -> None:
    defaults = {"new-checkout": False, "web/colour": "", "limit": 0, "layout": {}, "no": 1}
    asked = json.dumps(defaults | {"off": True})
    both = [
        [True, "TARGETING_MATCH"],
        ["blue", "STATIC"],
        [5, "STATIC"],
        [{"a": 1}, "STATIC"],
        [1, "FLAG_NOT_FOUND"],
    ]
    lines = run(
        variables, EXAMPLE, installed(OPENFEATURE_PYTHON) / "bin/python", "-Bc", PYTHON, asked
    )
    assert list(map(json.loads, lines)) == [*both, [True, "DISABLED"]]
    node = ("node", "--input-type=module", "-e", JAVASCRIPT, asked)
    lines = run(variables, installed(OPENFEATURE_NPM), *node)
    # This provider is older than answers without a value. It uses the default all the same.
    assert list(map(json.loads, lines)) == [*both, [True, "GENERAL"]]
    without_path = [word.replace("/flags/features/", "") for word in node]  # as for .NET
    assert run(variables, installed(OPENFEATURE_NPM), *without_path) == lines


def test_example_rolls_out_to_the_same_tenth_in_python_and_in_a_browser(
    cluster: EdgeCluster, edge: Node, origin: str, variables: dict[str, str]
) -> None:
    chosen = run(variables, EXAMPLE, installed(OPENFEATURE_PYTHON) / "bin/python", "rollout.py")
    assert 85 <= len(chosen) <= 115
    other = min({f"user-{number}" for number in range(100)} - set(chosen))
    definition = (EXAMPLE / "new-checkout.json").read_text()
    with chromium() as browser:
        page = browser.new_page()
        for user, checkout in ((chosen[0], "new"), (other, "old")):
            page.goto(f"{origin}/#url={edge.url}&token={variables['FLAGS_TOKEN']}&user={user}")
            expect(page.locator("h1")).to_have_text(f"{user} gets the {checkout} checkout")
        for value, checkout in (("true", "new"), (definition, "old")):  # the provider never polls
            cluster.admin.put("features", "new-checkout", value)
            expect(page.locator("h1")).to_have_text(f"{other} gets the {checkout} checkout")


@pytest.mark.usefixtures("variables")
def test_invalid_flag_is_refused_on_each_way_of_writing(
    cluster: EdgeCluster, edge: Node, tmp_path: Path
) -> None:
    bad, place = flag({"if": [{"vr": "x"}, "on"]}), "at $.targeting.if[0]"
    (features,) = (namespace.id for namespace in cluster.admin.namespaces() if namespace.has_flags)
    rest = f"/client/v4/accounts/{cluster.state.account_id}/storage/kv/namespaces/{features}"
    item = {"key": "k", "value": bad.decode()}
    for node in (cluster.member, edge):
        for answer in (
            node.ask("PUT", "/v1/features/k", bad),
            node.ask("POST", "/v1/features", json.dumps([item | {"op": "put"}]).encode()),
            node.ask("PUT", "/k", bad, X_KV_Namespace="features"),
            node.ask("PUT", f"{rest}/values/k", bad, Content_Type="text/plain"),
            node.ask("PUT", f"{rest}/bulk", json.dumps([item]).encode()),
        ):
            assert (answer.status, place in answer.body.decode()) == (400, True), answer
        assert b"at most 32768" in node.ask("PUT", "/v1/features/k", b"1".ljust(300_000)).body
    (tmp_path / "flags.json").write_text(json.dumps([item]))
    assert place in cluster.member.command("import", "features", f"{tmp_path}/flags.json").stderr
    assert cluster.admin.get("features", "k") is None


def test_only_a_local_namespace_with_valid_values_can_have_flags(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    member, path = cluster.member, f"/admin/v1/namespaces/{cluster.secrets}"
    on, bucket = b'{"has_flags":true}', b'{"storage":"bucket"}'
    cluster.admin.admin("PUT", "/bucket", {"url": tmp_path.as_uri()})
    assert member.ask("PUT", f"{path}/flags", on).status == 200
    assert b"cannot be in the bucket" in member.ask("PUT", f"{path}/storage", bucket).body
    assert member.command("namespace", "set-flags", "secrets", "off", "--yes").returncode == 0
    cluster.admin.put("secrets", "k", "no JSON")
    assert b"'k' is invalid" in member.ask("PUT", f"{path}/flags", on).body
    cluster.admin.delete("secrets", "k")
    assert member.ask("PUT", f"{path}/storage", bucket).status == 200
    assert b"cannot be in the bucket" in member.ask("PUT", f"{path}/flags", on).body
