"""One account cannot harm the others: quotas, revocations and join tokens on real nodes."""

import json
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import trio

from kvp2p.core.errors import ConfigError
from kvp2p.http.api.cloudflare_rest.tokens import ACCOUNT_RESOURCE, READ_GROUP
from kvp2p.runtime.config import MAP_BYTES_MIN
from kvp2p.server.offline.data_directory import create_member
from scripts.programs.cluster.cluster import Cluster
from tests.cli.real_cluster import Cli, cli, cluster
from tests.http.api.cloudflare_rest.rig import USER_TOKENS, policy
from tests.system.cluster.rig import http_client, let_lead, running_cluster, until_equal
from tests.waiting import wait_until

__all__ = ["cli", "cluster"]

pytestmark = pytest.mark.long


def printed(result: Any) -> str:
    assert result.status == 0, result.err
    return str(result.out.decode().strip())


def client_of(cluster: Cluster, token: str) -> httpx.Client:
    return http_client(cluster.members[-1].with_token(token))


def new_account(cli: Callable[..., Any], name: str) -> tuple[str, str, str]:
    """Return the id of a new account, its admin token, and the id of its namespace `goods`."""
    account = printed(cli("account", "create", name))
    token = printed(cli("token", "create", name, "-p", "admin", "--account", account))
    return account, token, printed(cli("namespace", "create", "goods", token=token))


def id_of(cli: Callable[..., Any], name: str) -> str:
    tokens = json.loads(printed(cli("--json", "token", "list")))["tokens"]
    return str(next(token["id"] for token in tokens if token["name"] == name))


def test_every_way_to_write_is_refused_at_the_quota(cluster: Cluster, cli: Cli) -> None:
    account, token, namespace = new_account(cli, "shop")
    limits = ("--bytes", "100KiB", "--keys", "2", "--tokens", "1", "--namespaces", "1")
    assert printed(cli("account", "quota", "shop", *limits)).endswith(
        "shop\t0 bytes of 100 KiB\t0 of 2\t1 of 1\t1 of 1"
    )
    rest = f"/client/v4/accounts/{account}/storage/kv/namespaces/{namespace}"
    with client_of(cluster, token) as shop:
        large = shop.put("/v1/goods/a", content=bytes(200_000))
        assert (large.status_code, large.json()["error"]["code"]) == (403, "quota_exceeded")
        assert "the write adds 200049; its quota is 102400" in large.text
        assert {shop.put(f"/v1/goods/{key}", content=b"v").status_code for key in "ab"} == {200}
        new_token = {"name": "t", "policies": [policy(READ_GROUP, ACCOUNT_RESOURCE + account)]}
        for answer in (
            shop.put("/v1/goods/c", content=b"v"),
            shop.put("/v1/goods/c", content=b"v", headers={"If-None-Match": "*"}),
            shop.post("/v1/goods", json=[{"op": "put", "key": "c", "value": "v"}]),
            shop.put("/c?urlencoded=true", content=b"v", headers={"X-KV-Namespace": "goods"}),
            shop.put(f"{rest}/values/c", content=b"v"),
            shop.put(f"{rest}/bulk", json=[{"key": "c", "value": "v"}]),
            shop.post(USER_TOKENS, json=new_token),
        ):
            assert answer.status_code == 403, answer.request
            assert "its quota is" in answer.text + answer.reason_phrase
        imported = cli("import", "goods", "-", token=token, stdin=b'[{"key":"c","value":"v"}]')
        assert (imported.status, "its quota is 2" in imported.err) == (3, True)
        assert shop.put("/v1/second").json()["error"]["code"] == "namespace_limit"
        raised = shop.put(f"/admin/v1/accounts/{account}/quota", json={"keys": None})
        assert raised.json()["error"]["code"] == "forbidden"
        assert shop.get("/admin/v1/self").json()["account"]["usage"]["keys"] == 2
        assert "The account shop uses 100 bytes of 100 KiB, 2 of 2 keys, " in cli("status").err
        printed(cli("token", "create", "spare", "-p", "read", "--account", account))
        assert shop.delete("/v1/goods/a").status_code == 204
        assert shop.put("/v1/goods/c", content=b"v").status_code == 200
        printed(cli("account", "quota", account, "--keys", "default"))
        assert shop.put("/v1/goods/d", content=b"v").status_code == 200


def test_invalid_quotas_are_rejected(cluster: Cluster, cli: Cli) -> None:
    first = cluster.node("n2").status()["account_id"]
    for arguments, status, text in (
        (("nobody", "--keys", "1"), 1, "no account has the name or id 'nobody'"),
        ((first, "--keys", "1MB"), 2, "it must be a whole number"),
        ((first, "--bytes", "-1"), 2, "it must be a size such as 10GiB"),
        ((first, "--namespaces", "20001"), 3, "from 0 to 20000"),
        ((first, "--tokens", "5"), 3, "the first account has no quota of tokens"),
    ):
        result = cli("account", "quota", *arguments)
        assert (result.status, text in result.err) == (status, True), result.err
    with client_of(cluster, cluster.token) as admin:
        for fields in ({}, {"size": 1}, {"keys": True}):
            assert admin.put(f"/admin/v1/accounts/{first}/quota", json=fields).status_code == 400
        unknown = admin.put(f"/admin/v1/accounts/{'0' * 32}/quota", json={"keys": 1})
        assert unknown.status_code == 404


def test_revoke_names_the_children_and_can_take_them_along(cli: Cli) -> None:
    parent = printed(cli("token", "create", "parent", "-p", "admin"))
    child = printed(cli("token", "create", "child", "-p", "admin", token=parent))
    grandchild = printed(cli("token", "create", "grandchild", "-p", "read", token=child))
    parent_id, child_id = id_of(cli, "parent"), id_of(cli, "child")
    assert f"\tchild\tadmin\tall\tnever\t{parent_id}\t" in printed(cli("token", "list"))
    said = cli("token", "revoke", parent_id, "--keep-children").err
    assert f"Not revoked: 2 descendants: child ({child_id}), grandchild (" in said
    assert f"kvp2p token revoke {parent_id} --with-children" in said
    assert cli("namespace", "list", token=grandchild).status == 0
    said = cli("token", "revoke", parent_id, "--with-children").err
    assert said.startswith("Revoked, with 2 descendants: child")
    assert "unknown or revoked token" in cli("namespace", "list", token=grandchild).err


def test_revocation_lists_the_bucket_that_the_token_has_changed(cli: Cli, tmp_path: Path) -> None:
    stolen = printed(cli("token", "create", "stolen", "-p", "admin"))
    stolen_id, url = id_of(cli, "stolen"), (tmp_path / "foreign").as_uri()
    printed(cli("bucket", "set", (tmp_path / "own").as_uri()))
    printed(cli("bucket", "set", url, token=stolen))
    printed(cli("join-token", "create", token=stolen))
    lines = printed(cli("access", "--granted-by", stolen_id)).splitlines()
    assert [line.split()[0] for line in lines] == ["KIND", "bucket", "join-token"]
    left = json.loads(printed(cli("token", "revoke", stolen_id, "--json")))["access_left"]
    assert [(grant["id"], grant["changed_by"][-1]) for grant in left] == [(url, stolen_id)]
    assert "16 hex digits" in cli("access", "--granted-by", "stolen").err


def test_join_token_has_no_more_than_its_parent(cluster: Cluster, cli: Cli, tmp_path: Path) -> None:
    def join_token(**limits: Any) -> tuple[dict[str, Any], dict[str, Any]]:
        fields = {"name": "joiner", "permissions": ["admin"], **limits}
        transport = httpx.HTTPTransport(local_address="127.0.0.9")
        with http_client(cluster.node("n2"), transport=transport) as client:
            parent = client.post("/admin/v1/tokens", json=fields).json()
            headers = {"Authorization": f"Bearer {parent.get('token')}"}
            return parent, client.post("/admin/v1/join-tokens", headers=headers).json()

    _, made = join_token(addresses=["127.0.0.9"])
    with pytest.raises(ConfigError, match=r"must not be used from 127\.0\.0\.1"):
        create_member(tmp_path / "n9", "n9", made["join_token"])

    parent, made = join_token()
    printed(cli("token", "revoke", parent["id"]))
    with pytest.raises(ConfigError, match="created the join token is revoked, or has expired"):
        create_member(tmp_path / "n9", "n9", made["join_token"])

    seconds, made = 1, {}
    while "join_token" not in made:  # on a busy machine, the parent may expire before it is used
        seconds *= 2
        assert seconds < 60
        parent, made = join_token(expires_at=int(time.time()) + seconds)
    assert made["expires_at"] == parent["expires_at"]
    wait_until(lambda: time.time() > parent["expires_at"] + 0.1)
    with pytest.raises(ConfigError, match="created the join token is revoked, or has expired"):
        create_member(tmp_path / "n9", "n9", made["join_token"])


def test_quota_is_the_same_after_a_restart_and_with_another_leader(
    cluster: Cluster, cli: Cli
) -> None:
    _, token, _ = new_account(cli, "stable")
    printed(cli("account", "quota", "stable", "--keys", "1"))
    printed(cli("put", "goods", "a", token=token, stdin=b"v"))
    cluster.kill("n2")
    cluster.restart("n2")
    statuses = trio.run(until_equal, cluster)
    assert statuses[0]["accounts"] == statuses[1]["accounts"]
    let_lead(cluster, "n2")
    assert "its quota is 1" in cli("put", "goods", "b", token=token, stdin=b"v").err
    printed(cli("namespace", "delete", "goods", "--yes", token=token))
    printed(cli("namespace", "create", "goods", token=token))
    printed(cli("put", "goods", "b", token=token, stdin=b"v"))
    let_lead(cluster, "n1")


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.exhaustive)])
def test_admin_revokes_and_creates_tokens_when_an_account_has_filled_the_store(
    nodes: int, run_command: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    with running_cluster(nodes, settings={"store.map_bytes": MAP_BYTES_MIN}) as cluster:
        cli = partial(Cli(cluster, run_command, monkeypatch), node=f"n{nodes}")
        _, token, _ = new_account(cli, "greedy")
        with client_of(cluster, token) as greedy:
            written = 0
            for size in (500_000, 20_000, 1_000):
                while True:
                    written += 1
                    value = os.urandom(size)
                    answer = greedy.put(f"/v1/goods/{written}", content=value)
                    if answer.status_code != 200:
                        break
                    assert written < 2_000
                assert answer.status_code == 507, answer.text
            assert greedy.delete("/v1/goods/missing").status_code == 507
        greedy_id = id_of(cli, "greedy")
        printed(cli("token", "revoke", greedy_id, "--with-children"))
        printed(cli("token", "create", "new", "-p", "admin"))
        printed(cli("account", "quota", "greedy", "--bytes", "1MB"))
        for node in cluster.members:
            ask = partial(cli, "namespace", "list", token=token, node=node.name)
            wait_until(lambda: "revoked" in ask().err)  # noqa: B023  it is called at once


def test_deleted_namespaces_are_told_apart_and_undeleted_or_removed(cli: Cli) -> None:
    _, token, first = new_account(cli, "careless")
    own = partial(cli, token=token)
    printed(own("put", "goods", "k", "first"))
    assert f"kvp2p namespace undelete {first}" in own("namespace", "delete", "goods", "--yes").err
    second = printed(own("namespace", "create", "goods"))
    assert f"undelete {first} --title NEW" in own("namespace", "undelete", "goods").err
    refusal = own("namespace", "delete", "goods", "--forever", "--yes").err
    assert f"{second}  in use\n  {first}  deleted 2" in refusal
    printed(own("namespace", "delete", "goods", "--yes"))
    assert "2 deleted namespaces have the title" in own("namespace", "undelete", "goods").err
    rows = printed(own("namespace", "list", "--deleted")).splitlines()[1:]
    assert [row.split("\t")[:3] for row in rows] == [[second, "goods", "0"], [first, "goods", "1"]]

    printed(own("namespace", "delete", second, "--forever", "--yes"))
    assert own("namespace", "undelete", "goods", "--title", "old").err == (
        "'old' is back, with 1 key.\n"
    )
    assert printed(own("get", "old", "k")) == "first"
    printed(own("namespace", "delete", "old", "--forever", "--yes"))
    assert "there is no deleted namespace" in own("namespace", "undelete", "old").err


def test_renamed_namespace_keeps_its_id_its_keys_and_its_tokens(cli: Cli) -> None:
    namespace = printed(cli("namespace", "create", "spring"))
    printed(cli("put", "spring", "k", "v"))
    writer = printed(cli("token", "create", "writer", "--write", "spring"))
    printed(cli("site", "grant", "garden", "--read", "spring"))
    refusal = cli("namespace", "rename", "spring", "summer")
    assert "Warning: edges of garden hold or write" in refusal.err
    assert "--yes" in refusal.err
    assert cli("namespace", "rename", "spring", "summer", "--yes", token=writer).status == 3

    renamed = json.loads(printed(cli("namespace", "rename", "spring", "summer", "-y", "--json")))
    assert (renamed["id"], renamed["title"]) == (namespace, "summer")
    assert printed(cli("get", "summer", "k", "--linearizable", token=writer)) == "v"
    assert cli("get", "spring", "k", "--linearizable").status == 1


def test_rename_to_a_taken_or_invalid_title_changes_nothing(cli: Cli) -> None:
    _, token, namespace = new_account(cli, "renaming")
    own = partial(cli, token=token)
    printed(own("namespace", "create", "taken"))
    for title, code in {"taken": "title_taken", "..": "bad_namespace"}.items():
        result = own("namespace", "rename", "goods", title, "--yes", "--json")
        assert (result.status, json.loads(result.out)["error"]["code"]) == (3, code)
    assert f"{namespace}\tgoods" in printed(own("namespace", "list"))


def test_time_for_which_deleted_namespaces_are_kept_is_a_setting(cli: Cli) -> None:
    assert printed(cli("namespace", "keep-deleted")) == "7 days"
    assert "write it like '7 days'" in cli("namespace", "keep-deleted", "7").err
    assert "the limit is 365 days" in cli("namespace", "keep-deleted", "400d").err
    assert printed(cli("namespace", "keep-deleted", "0", "--yes")) == "0"
    printed(cli("namespace", "create", "brief"))
    assert cli("namespace", "delete", "brief", "--yes").err == "Deleted.\n"
    assert printed(cli("namespace", "keep-deleted", "1 week")) == "7 days"


def test_token_that_inherits_an_expiry_is_created_with_a_warning(cli: Cli) -> None:
    lasting = cli("token", "create", "lasting", "-p", "read")
    parent = cli("token", "create", "for-a-day", "-p", "admin", "--expires-in", "86400")
    assert "Warning" not in lasting.err + parent.err
    till = cli("token", "create", "till", "-p", "read", "--json", token=printed(parent))
    assert till.document["expires_at"] is not None
    assert "Warning: the new token expires with your own, at 20" in till.err


def test_prefix_without_a_separator_causes_a_warning(cli: Cli) -> None:
    for title in ("takings", "refunds"):
        printed(cli("namespace", "create", title))
    warning = "Warning: the prefix 'till-1' also covers keys such as 'till-12/a'"
    create = ("token", "create", "till-1", "--write", "takings")
    assert "Warning" not in cli(*create, "--write-prefix", "takings=till-1/").err
    grant = ("token", "grant", id_of(cli, "till-1"), "--write", "refunds")
    assert warning in cli(*grant, "--write-prefix", "refunds=till-1").err
    assert warning in cli(*create, "--write-prefix", "takings=till-1").err
    assert warning in cli(*create, "--prefix", "till-1").err


def test_quota_of_keys_without_one_of_bytes_causes_a_warning(cli: Cli) -> None:
    account = printed(cli("account", "create", "stranger"))
    printed(cli("namespace", "create", "counted"))
    for quota in (("account", "quota", account), ("namespace", "quota", "counted")):
        assert "Also set --bytes" in cli(*quota, "--keys", "10").err
        assert "Warning" not in cli(*quota, "--bytes", "1MB").err
