"""A token that may not write a key gets no value of it that was gone before the token existed."""

import json
from contextlib import closing
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import pytest

from kvp2p.client import KeyPut
from kvp2p.client.tokens.sign_in import jwt_form
from kvp2p.core.data.system_rows import hash_token, token_key
from kvp2p.runtime.tokens.token_index import token_index
from kvp2p.runtime.tokens.url_tokens import UrlTokenClaims, parse_url_token
from kvp2p.store.reads.replica import Replica
from scripts.programs.cluster.node import Node
from scripts.programs.jwt_signer import JwtSigner
from tests.system.cluster.rig import exchange, http_client, kvp2p_at
from tests.system.edges.rig import EdgeCluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.deadline_s(120)]

SECRET = "hunter2"


class Past(NamedTuple):
    """The versions of two secrets that are gone, of a value that stays, and a position before."""

    prefix: str
    position: str
    deleted: str
    replaced: str
    kept: str


@pytest.fixture(scope="module")
def edge(cluster: EdgeCluster) -> Node:
    return cluster.join_edge("till")


def position_now(cluster: EdgeCluster, prefix: str) -> str:
    with closing(cluster.admin.watch("menu", prefix, skip_existing=True)) as changes:
        return str(next(changes).position)


def present_version(cluster: EdgeCluster, key: str) -> str:
    return exchange(cluster.member, "GET", f"/v1/menu/{key}").headers["KV-Version"]


def make_past(cluster: EdgeCluster, prefix: str) -> Past:
    admin, position = cluster.admin, position_now(cluster, prefix)
    secret: dict[str, Any] = {
        "metadata": {"hint": SECRET},
        "headers": {"content-type": f"text/{SECRET}"},
    }
    admin.put("menu", f"{prefix}deleted", SECRET, **secret)
    admin.write(
        "menu", [KeyPut(f"{prefix}replaced", SECRET, **secret), KeyPut(f"{prefix}kept", "1")]
    )
    versions = [present_version(cluster, prefix + key) for key in ("deleted", "replaced", "kept")]
    admin.delete("menu", f"{prefix}deleted")
    admin.put("menu", f"{prefix}replaced", "public")
    return Past(prefix, position, *versions)


def change_kept(cluster: EdgeCluster, past: Past, *nodes: Node) -> None:
    """Replace the value that has stayed, twice, and wait until the nodes have that."""
    for value in ("2", "3"):
        cluster.admin.put("menu", f"{past.prefix}kept", value)
    path = f"/v1/menu/{past.prefix}kept"
    wait_until(lambda: all(node.ask("GET", path).body == b"3" for node in nodes))


def resumed(node: Node, past: Past, url_token: str = "") -> list[str]:
    """Return the events of a watch from the old position, such as `put kept 1`."""
    query = f"watch&values&prefix={past.prefix}&after={past.position}"
    with http_client(node) as http:
        if url_token:
            del http.headers["Authorization"]
            query += f"&token={url_token}"
        with http.stream("GET", f"/v1/menu?{query}") as stream:
            assert stream.status_code == 200, stream.read()
            lines = list(takewhile(lambda line: line != "event: ready", stream.iter_lines()))
    names = [line.removeprefix("event: ") for line in lines if line.startswith("event: ")]
    data = [json.loads(line[6:]) for line in lines if line.startswith("data: ")]
    assert not [event for event in data if SECRET in str(event) and "value" not in event]
    return [
        f"{name} {event['key'].removeprefix(past.prefix)} {event.get('value', '')}".strip()
        for name, event in zip(names, data, strict=True)
        if "key" in event
    ]


WITHOUT_SECRETS = [
    *("skipped deleted", "skipped replaced", "put kept 1", "delete deleted"),
    *("put replaced public", "put kept 2", "put kept 3"),
]


def version(node: Node, past: Past, key: str) -> httpx.Response:
    return exchange(node, "GET", f"/v1/menu/{past.prefix}{key}?version={getattr(past, key)}")


def assert_gets_only_its_own_time(node: Node, past: Past) -> None:
    assert sorted(resumed(node, past)) == sorted(WITHOUT_SECRETS)
    for key in ("deleted", "replaced"):
        assert version(node, past, key).status_code == 403
        history = exchange(node, "GET", f"/v1/menu/{past.prefix}{key}?history")
        assert SECRET not in history.text
        oldest = history.json()["versions"][-1]
        assert (oldest["version"], oldest["has_value"]) == (getattr(past, key), False)
    assert version(node, past, "kept").text == "1"
    deleted = exchange(node, "GET", f"/v1/menu?deleted&prefix={past.prefix}")
    assert SECRET not in deleted.text
    assert [key["version"] for key in deleted.json()["keys"]] == [past.deleted]
    if node.is_edge:
        return
    changes = exchange(node, "GET", f"/v1/menu?changes&prefix={past.prefix}")
    assert (len(changes.json()["keys"]), SECRET in changes.text) == (7, False)
    at = f"/v1/menu?at={past.kept}&prefix={past.prefix}"
    assert [exchange(node, "GET", at + more).status_code for more in ("", "&values")] == [403, 403]
    (kept,) = exchange(node, "GET", f"{at}kept&values").json()["keys"]
    assert kept["then"]["content"]["value"] == "1"


def test_later_token_gets_no_earlier_secret_at_a_member_or_an_edge(
    cluster: EdgeCluster, edge: Node
) -> None:
    older = cluster.member.new_token("read")
    past = make_past(cluster, "a/")
    later = cluster.member.new_token("read")
    writer = cluster.member.new_token("read", "write", write_prefixes={"menu": ["a/del"]})
    change_kept(cluster, past, edge)
    for node in (cluster.member, edge):
        assert_gets_only_its_own_time(node.with_token(later), past)
        assert f"put deleted {SECRET}" in resumed(node.with_token(older), past)
        assert version(node.with_token(older), past, "replaced").text == SECRET
        assert version(node.with_token(writer), past, "deleted").text == SECRET
        assert version(node.with_token(writer), past, "replaced").status_code == 403
    export = ("export", "menu", "--prefix", "a/", "--at", past.kept)
    refused = cluster.member.with_token(later).command(*export)
    assert refused.returncode != 0
    assert "before this token got its rights" in refused.stderr


def test_right_that_is_granted_later_does_not_reach_back(cluster: EdgeCluster, edge: Node) -> None:
    reader = cluster.member.with_token(cluster.member.new_token("read", namespaces=["secrets"]))
    token_id = reader.ask("GET", "/admin/v1/self").document["token"]["id"]
    past = make_past(cluster, "b/")
    kvp2p_at(cluster.member, "token", "grant", token_id, "--read", "menu")
    change_kept(cluster, past, edge)
    for node in (cluster.member, edge):
        assert_gets_only_its_own_time(node.with_token(reader.token), past)


def test_url_token_of_an_admin_gets_only_the_values_of_its_own_time(
    cluster: EdgeCluster, edge: Node
) -> None:
    past = make_past(cluster, "c/")
    token = cluster.admin.url_token("menu", "c/").token
    change_kept(cluster, past, edge)
    for node in (cluster.member, edge):
        assert sorted(resumed(node, past, token)) == sorted(WITHOUT_SECRETS)
    as_format_1 = token.replace("kvu_2.", "kvu_")
    assert exchange(cluster.member, "GET", f"/v1/menu?token={as_format_1}").status_code == 401


def test_url_token_without_a_stamp_gets_no_value_that_was_gone_at_its_first_use(
    cluster: EdgeCluster,
) -> None:
    past = make_past(cluster, "d/")
    claims = parse_url_token(cluster.admin.url_token("menu", "d/").token.encode())
    assert isinstance(claims, UrlTokenClaims)
    with Replica(cluster.member.directory) as replica, replica.view() as view:
        parent = token_index(view.transaction).heads[token_key(hash_token(cluster.token))]
        token = claims._replace(since=0).text(view, parent)  # as before `cluster finalize`
    assert token.startswith("kvu_")
    assert "." not in token
    events = resumed(cluster.member, past, token)
    assert sorted(events) == sorted(WITHOUT_SECRETS[:-2])


def test_signed_in_token_gets_the_values_since_its_rule_and_its_child_only_its_own(
    cluster: EdgeCluster, edge: Node, tmp_path: Path
) -> None:
    signer = JwtSigner()
    (tmp_path / "keys").write_text(signer.key_set)

    def add_rule(rule: str, permission: str) -> None:
        kvp2p_at(
            cluster.member,
            *("trust", "add", rule, "--issuer", signer.issuer, "--claim", "team=shop"),
            *("--audience", "kvp2p", "-p", permission, "--jwks-file", tmp_path / "keys"),
        )

    def signed_in(rule: str) -> str:
        form = jwt_form(signer.sign("kvp2p", team="shop"))
        answer = exchange(cluster.member, "POST", f"/sign-in/{rule}", data=form)
        return str(answer.json()["access_token"])

    add_rule("ops", "admin")
    past = make_past(cluster, "e/")
    add_rule("staff", "read")
    child = cluster.member.with_token(signed_in("ops")).new_token("read")
    change_kept(cluster, past)
    token = signed_in("staff")
    wait_until(lambda: edge.with_token(token).ask("GET", "/v1").status == 200)
    for node in (cluster.member, edge):
        assert_gets_only_its_own_time(node.with_token(token), past)
        assert_gets_only_its_own_time(node.with_token(child), past)


def test_mirror_that_resumes_with_a_later_token_has_the_present_keys(
    cluster: EdgeCluster, tmp_path: Path
) -> None:
    file = tmp_path / "mirror"
    cluster.admin.mirror("menu", "f/", file=file).close()
    past = make_past(cluster, "f/")
    reader = cluster.member.with_token(cluster.member.new_token("read"))
    change_kept(cluster, past)
    with reader.client() as client, client.mirror("menu", "f/", file=file) as mirror:
        wait_until(lambda: dict(mirror) == {"f/kept": b"3", "f/replaced": b"public"})


def test_edge_that_has_missed_the_delete_of_a_secret_withholds_it(
    cluster: EdgeCluster, edge: Node
) -> None:
    cluster.admin.put("menu", "g", SECRET)
    secret = present_version(cluster, "g")
    wait_until(lambda: edge.ask("GET", "/v1/menu/g").status == 200)
    edge.stop()
    cluster.admin.delete("menu", "g")
    reader = edge.with_token(cluster.member.new_token("read"))
    cluster.admin.put("menu", "g", "public")
    cluster.admin.create_namespace("menu-2")  # so the edge takes a snapshot, without the delete
    edge.start()
    wait_until(lambda: reader.ask("GET", "/v1/menu/g").body == b"public")
    assert edge.ask("GET", f"/v1/menu/g?version={secret}").body == SECRET.encode()
    assert reader.ask("GET", f"/v1/menu/g?version={secret}").status == 403
