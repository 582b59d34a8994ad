"""The command line against two real nodes."""

import json
import os

import pytest

from tests.cli.real_cluster import Cli, cli, cluster
from tests.waiting import wait_until

__all__ = ["cli", "cluster"]

pytestmark = pytest.mark.slow


def test_keys_and_values_are_read_unchanged_from_the_other_node(cli: Cli) -> None:
    assert cli("namespace", "create", "keys").status == 0
    for key in ("..x", "../../etc", "a//b", "/", "é", "%", "%2F", "a?b#c", "a+b c", "x" * 512):
        value = os.urandom(3_000)
        put = cli("put", "keys", key, stdin=value)
        assert put.status == 0, put.err
        got = cli("get", "keys", key, "--min-version", put.out.decode().strip(), node="n1")
        assert (got.status, got.out) == (0, value), key
    assert len(cli("list", "keys", "--all").out.splitlines()) == 10
    assert cli("delete", "keys", "é").status == 0
    assert cli("get", "keys", "é").status == 1


@pytest.mark.long
def test_exported_namespace_can_be_imported_as_another(cli: Cli) -> None:
    entries = [
        {"key": f"k/{number}", "value": f"v{number}", "metadata": {"n": number}}
        for number in range(1_100)  # more than a page
    ]
    assert cli("namespace", "create", "one").status == cli("namespace", "create", "two").status == 0
    done = cli("import", "one", "-", stdin=json.dumps(entries).encode())
    assert done.status == 0, done.err
    exported = cli("export", "one")
    assert cli("import", "two", "-", stdin=exported.out).status == 0
    assert cli("export", "two").out == exported.out
    assert {entry["key"]: entry for entry in json.loads(exported.out)} == {
        entry["key"]: entry for entry in entries
    }
    assert cli("namespace", "delete", "two", "--yes").status == 0
    assert cli("list", "two").status == 1


def test_token_is_limited_to_its_permissions_and_can_be_revoked(cli: Cli) -> None:
    assert (
        cli("namespace", "create", "mine").status == cli("namespace", "create", "other").status == 0
    )
    assert cli("put", "mine", "k", "v").status == 0
    created = json.loads(cli("token", "create", "web", "--read", "mine", "--json").out)
    token = created["token"]
    assert cli("get", "mine", "k", token=token).out == b"v"
    assert cli("put", "mine", "k", "w", token=token).status == 3
    assert cli("get", "other", "k", token=token).status == 1
    assert cli("status", token=token).status == 3
    assert created["id"] in cli("token", "list").out.decode()
    assert cli("token", "revoke", created["id"]).status == 0
    refused = cli("get", "mine", "k", token=token)
    assert refused.status == 3
    assert "unknown or revoked token" in refused.err


@pytest.mark.long
def test_conditional_writes_work_and_status_shows_both_nodes(cli: Cli) -> None:
    assert cli("namespace", "create", "locks").status == 0
    version = cli("put", "locks", "job", "a", "--if-absent").out.decode().strip()
    assert cli("put", "locks", "job", "b", "--if-absent").status == 3
    assert cli("put", "locks", "job", "c", "--if-version", version).status == 0
    assert cli("put", "locks", "job", "d", "--if-version", version).status == 3
    assert cli("get", "locks", "job").out == b"c"
    members = json.loads(cli("status", "--json").out)["members"]
    assert [member["name"] for member in members] == ["n1", "n2"]
    assert [member["status"]["leader"] for member in members] == [True, False]
    assert len(cli("status").out.splitlines()) == 3


@pytest.mark.long
def test_without_the_leader_reads_work_and_writes_exit_with_3(cli: Cli) -> None:
    assert cli("namespace", "create", "alone").status == 0
    assert cli("put", "alone", "k", "v").status == 0
    cli.cluster.kill("n1")
    assert cli("get", "alone", "k").out == b"v"
    statuses = {cli("put", "alone", f"k{number}", "w").status for number in range(3)}
    assert statuses <= {3, 4}
    refused = cli("put", "alone", "later", "w")
    assert refused.status == 3
    assert "nothing was applied" in refused.err
    assert cli("get", "alone", "k", node="n1").status == 3
    shown = cli("status")
    assert (shown.status, shown.out.count(b"no answer")) == (6, 1)
    cli.cluster.restart("n1")
    assert cli("get", "alone", "k", node="n1").out == b"v"
    wait_until(lambda: cli.cluster.node("n2").status()["takes_writes"])  # other tests write there
