"""openapi-generator makes clients for Go and TypeScript, which compile and make every call.

A small program in each language reads calls as lines of JSON, and finds the generated functions by
their names. It prints the `status` and the `body` of each response, and the `result` of the client
as JSON. So a field that a client drops or rounds is a difference between the last two.
"""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvp2p.http.api.openapi import openapi_json
from kvp2p.schema.routes.table import described_routes
from scripts.programs.cluster.node import Node
from scripts.programs.third_party.installing import GO, NPM, OPENAPI_GENERATOR, installed
from tests.system.edges.rig import EdgeCluster, edge_cluster, rejected_write
from tests.system.openapi.real_things import NEVER_SERVED, real_things
from tests.tiers import sample

pytestmark = pytest.mark.long

HERE = Path(__file__).parent
QUEUING = "POST to the outbox"
LARGE = 5_000_000_000  # needs 64 bits. As a time, it is in the year 2128


def generate(generator: str, folder: Path) -> None:
    (folder / "openapi.json").write_bytes(openapi_json())
    (jar,) = installed(OPENAPI_GENERATOR).glob("lib/*/site-packages/*/openapi-generator.jar")
    java = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]  # quicker for a short run
    options = ["-g", generator, "-i", "openapi.json"]
    only_code = ["--global-property", "apiDocs=false,modelDocs=false,apiTests=false"]
    subprocess.run([*java, "-jar", jar, "generate", *options, *only_code], cwd=folder, check=True)


def build_go(folder: Path) -> list[str]:
    """Generate and compile the client. Return the command of its program."""
    generate("go", folder)
    (folder / "caller").mkdir()
    shutil.copy(HERE / "caller.go", folder / "caller")
    home = installed(GO)
    variables = {"GOCACHE": str(home / "cache"), "GOPROXY": "off", "CGO_ENABLED": "0"}
    quickly = ["-gcflags=all=-N -l -dwarf=false", "-ldflags=-s", "-buildvcs=false"]
    subprocess.run(
        [home / "environment/bin/go", "build", *quickly, "-o", "call", "./caller"],
        cwd=folder,
        env=variables | {"GOPATH": str(home / "modules"), "GOGC": "400"},
        check=True,
    )
    return ["./call"]


def build_typescript(folder: Path) -> list[str]:
    generate("typescript-fetch", folder)
    options = ["--strict", "--module", "node16", "--outDir", "compiled", "index.ts"]
    subprocess.run([installed(NPM) / "node_modules/.bin/tsc", *options], cwd=folder, check=True)
    return ["node", str(HERE / "caller.cjs")]


def arguments_by_form(
    cluster: EdgeCluster, values: dict[str, str], real_bodies: dict[str, Any]
) -> dict[str, dict[str, Any]]:
    """Return the arguments besides the path, by the id of the operation and its selector."""
    folder = cluster.member.directory.parent
    version = values["version"]
    epoch, node = {"epoch": values["epoch"]}, {"node_id": values["node_id"]}
    stored = {"metadata": [1], "headers": {"content-type": "text/css"}, "expires_at": LARGE}
    bodies = {
        "write_keys": [
            {"op": "put", "key": "a", "value": "/w==", "base64": True, **stored},
            {"op": "increment", "key": "count", "by": LARGE, "if_exists": False},
            {"op": "delete", "key": "b"},
        ],
        "set_edge": {"site": "till"},
        "import_queued_writes": real_bodies["POST /admin/v1/edges/{edge}/import"],
        "set_site": {"read": ["menu*"], "write_only": ["sales"]},
        "grant_to_site": {"read": ["menu*"]},
        "set_sites": {"sites": [{"name": "paris", "write": ["menu"]}]},
        **dict.fromkeys(("rewind_edges", "adopt_edges"), epoch),
        **dict.fromkeys(("move_leader", "rejoin_epoch"), node),
        "discard_journal": epoch | {"upto": version},
        "change_settings": {"voters": [values["node_id"]]},
        "create_account": {"name": "second"},
        "change_quota": {"bytes": LARGE, "keys": None},
        "change_namespace_quota": {"bytes": LARGE},
        "grant_to_token": {"permissions": ["write"], "write_prefixes": {"menu": ["a/"]}},
        "add_trust_rule": real_bodies["POST /admin/v1/trust"],
        "set_keys_of_trust_rule": real_bodies["PUT /admin/v1/trust/{rule}/keys"],
        "sign_out": real_bodies["POST /admin/v1/sign-out"],
        "rename_namespace": {"title": "new"},
        "change_storage": {"storage": "bucket"},
        "mark_flags": {"has_flags": True},
        "try_flag": real_bodies["POST /flags/{namespace}/try/{key}"],
        "set_bucket": {"url": (folder / "bucket").as_uri()},
        "create_token": {"name": "web", "permissions": ["read"], "expires_at": LARGE},
        "start_archive": {"url": (folder / "archive").as_uri(), "key": os.urandom(32).hex()},
    }
    return {name: {"body": body} for name, body in bodies.items()} | {
        "wait_for_arrival": {"namespace": "menu"},
        "list_sites_of_namespace": {"namespace": "menu"},
        "sign_in": real_bodies["POST /sign-in/{rule}"],
        "get_readiness": {"for": "writes"},
        "get_value?version": {"version": version},
        "put_value": {"body": "openapi.json", "KV-Expires-At": LARGE, "KV-Metadata": '"text"'},
        "list_keys": {"values": True, "limit": 2},
        "list_keys?at": {"at": version, "values": True},
        "list_keys?key": {"key": ["a", "count"]},
        "list_keys?watch": {"values": True},
        "write_keys?url_token": {"body": [], "key": "a"},
        "write_keys?batch": {
            "body": [{"op": "put", "key": "c", "value": "1"}, {"op": "delete", "key": "."}]
        },
        "delete_namespace": {"recursive": True},
    }


def every_call(cluster: EdgeCluster, edge: Node) -> list[tuple[str, dict[str, Any]]]:
    """Return each form with its call. The reads come after the writes, and before the deletes."""
    real: Any = real_things(cluster)
    paths = json.loads(openapi_json())["paths"]
    values = real["values"] | {"key": "tea/green"}
    by_form = arguments_by_form(cluster, values, real["bodies"])
    calls = []
    for route in described_routes():
        line = route.line
        plain_line, mark, selector = line.partition("?")
        method, path = plain_line.split()
        operation = paths[path][method.lower()]
        name = operation["operationId"]
        takes = model_in(operation.get("requestBody"))
        arguments: dict[str, Any] = {selector: True} if selector else {}
        arguments |= by_form.get(name.removesuffix("_at_node") + mark + selector, {})
        if takes:
            arguments[takes] = arguments.pop("body", {})
        in_path = values | real["by_operation"].get(line, {})
        if "{write_id}" in path:
            in_path["write_id"] = rejected_write(edge, "absent")
        call = {
            "operation": plain(name),
            "path": [(plain(part), in_path[part]) for part in re.findall(r"\{(\w+)\}", path)],
            "arguments": {plain(argument): value for argument, value in arguments.items()},
            "takes": takes,
            "returns": model_in(next(iter(operation["responses"].values()))),
        }
        calls.append((line, call))
        if name == "write_keys" and not selector:
            queuing = {plain(takes): [{"op": "delete", "key": "b"}], "prefer": "respond-async"}
            calls.append((QUEUING, call | {"arguments": queuing}))
    order = ["PUT", "POST", "GET", "HEAD", "DELETE"]
    # A rotation ends URL tokens and join tokens.
    return sorted(calls, key=lambda pair: ("rotate" in pair[0], order.index(pair[0].split()[0])))


def plain(name: str) -> str:
    return re.sub(r"[-_]", "", name).lower()


def model_in(part: object) -> str:
    found = re.search(r"#/components/schemas/(\w+)", str(part))
    return found[1] if found else ""


def without_nulls(value: object) -> object:
    if isinstance(value, dict):
        return {name: without_nulls(item) for name, item in value.items() if item is not None}
    return [*map(without_nulls, value)] if isinstance(value, list) else value


@pytest.mark.parametrize("build", sample([build_go, build_typescript], in_ci=[build_typescript]))
def test_generated_client_makes_every_call(
    build: Callable[[Path], list[str]], tmp_path: Path
) -> None:
    command = build(tmp_path)
    with edge_cluster() as cluster:
        member, client = cluster.member, cluster.admin
        client.set_site("till", queue=["menu*"])
        edge = cluster.join_edge("till")
        every = every_call(cluster, edge)
        answers: dict[str, Any] = {}
        for node in (edge, member):
            calls = {line: call for line, call in every if ("outbox" in line) == (node is edge)}
            printed = subprocess.check_output(
                command,
                input="".join(json.dumps(call) + "\n" for call in calls.values()).encode(),
                cwd=tmp_path,
                env=os.environ
                | {"KVP2P_URL": node.url, "KVP2P_TOKEN": node.token, "TMPDIR": str(tmp_path)},
                timeout=120,
            )
            answers |= dict(zip(calls, map(json.loads, printed.splitlines()), strict=True))
        assert answers[QUEUING]["result"]["edge"] == "till"
        for line, answer in answers.items():
            body = answer["body"]
            result = answer.get("result", "") or ""
            assert answer["status"] < 300 or re.search(NEVER_SERVED, line), f"{line}: {body}"
            if result != body:
                assert without_nulls(result) == without_nulls(json.loads(body)), line
        assert client.get("menu", "tea/green") == openapi_json()
        assert answers["GET /v1/{namespace}/{key}?version"]["result"] == "2.50"
        assert answers["POST /v1/{namespace}"]["result"]["values"] == {"count": LARGE}
        assert answers["POST /v1/{namespace}?url_token"]["result"]["token"].startswith("kvu_")
        written, refused = answers["POST /v1/{namespace}?batch"]["result"]["results"]
        assert (len(written["version"]), refused["error"]["code"]) == (40, "bad_key")
        event = answers["GET /v1/{namespace}?watch"]["result"]
        assert (event["value"], event["metadata"], event["expires_at"]) == ("/w==", [1], LARGE)
