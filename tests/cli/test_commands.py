"""Commands against a fake node: what they send and print, and their exit codes."""

import json
import os
import socket
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from kvp2p import __version__
from kvp2p.cli.admin.members import url_of
from kvp2p.client.client import Client
from kvp2p.client.tokens.sources import TokenSource
from kvp2p.schema.admin_documents import Finalization, MemberInfo, NodeStatus
from kvp2p.schema.status.members import ANSWER_TIMEOUT_S
from kvp2p.schema.status.report import remarks_about_edge
from kvp2p.tools.failures import unknown
from kvp2p.tools.session import Session
from kvp2p.tools.standard_streams import Stdout
from kvp2p.version import CLUSTER_VERSIONS, EDGE_PROTOCOLS
from tests.cli.sample_nodes import add_members

Run = Callable[..., Any]
Node = Any

ANOTHER = "a different node answers at the advertised address"
RELEASE = "The release is 0.1.0, and the cluster version is 1."
ALONE = "n1 leads. Writes stop if it is lost; with three members, they would go on."
AWKWARD_KEYS = [
    "..x",
    "../x",
    "a//b",
    "/a/",
    "é",
    "%",
    "%2F",
    "a b",
    "a?b#c",
    "a+b",
    "\\",
    "\t",
    ":",
    "..",
    "key/with/../dots",
]


@pytest.mark.long
@pytest.mark.parametrize("key", AWKWARD_KEYS, ids=ascii)
def test_keys_with_special_characters_are_stored_and_read_unchanged(
    kvp2p: Run, node: Node, key: str
) -> None:
    value = b"value of \x00\xff" + os.fsencode(key)
    node.values[b"x"] = (b"another key", None)
    assert kvp2p("put", "settings", key, stdin=value).status == 0
    assert node.values[os.fsencode(key)][0] == value
    assert len(node.values) == 2
    got = kvp2p("get", "settings", key)
    assert (got.status, got.out) == (0, value)
    assert kvp2p("delete", "settings", key).status == 0
    assert list(node.values) == [b"x"]


def test_key_that_is_not_utf_8_is_not_sent(kvp2p: Run, node: Node) -> None:
    result = kvp2p("put", "settings", "--encoded", "%FF", "v")
    assert (result.status, node.requests) == (2, [])
    assert "is not valid UTF-8" in result.err


def test_encoded_option_decodes_the_key_like_a_url(kvp2p: Run, node: Node) -> None:
    assert kvp2p("put", "settings", "--encoded", "a%20b/%00%C3%A9+", "v").status == 0
    assert list(node.values) == ["a b/\0é+".encode()]
    assert kvp2p("get", "settings", "--encoded", "a%20b%2F%00%C3%A9%2B").out == b"v"
    assert kvp2p("get", "settings", "a%20b").status == 1
    assert kvp2p("delete", "settings", "--encoded", "a%20b/%00%C3%A9+").status == 0
    assert node.values == {}


def test_errors_explain_an_invalid_key_or_expiry(kvp2p: Run) -> None:
    assert "must not be empty" in kvp2p("put", "settings", "", "v").err
    assert "invalid encoding" in kvp2p("get", "settings", "%zz", "--encoded").err
    expiry = kvp2p("token", "create", "web", "-p", "read", "--expires-in", "1").err
    assert "--expires-in" in expiry
    assert "60" in expiry


def test_get_prints_the_exact_value_and_writes_files(
    kvp2p: Run, node: Node, tmp_path: Path
) -> None:
    value = bytes(range(256)) * 10
    node.values[b"k"] = (value, '{"a":1}')
    assert kvp2p("get", "settings", "k").out == value
    target = tmp_path / "value"
    assert kvp2p("get", "settings", "k", "--output", str(target)).out == b""
    assert target.read_bytes() == value
    document = kvp2p("get", "settings", "k", "--json").document
    assert (document["base64"], document["metadata"], document["key"]) == (True, {"a": 1}, "k")


def test_put_reads_the_value_from_an_argument_a_file_or_stdin(
    kvp2p: Run, node: Node, tmp_path: Path
) -> None:
    source = tmp_path / "source"
    source.write_bytes(b"\x00from a file\n")
    assert kvp2p("put", "settings", "a", "from argument").status == 0
    assert kvp2p("put", "settings", "f", "--file", str(source)).status == 0
    assert kvp2p("put", "settings", "s", stdin=b"\x00stdin\n").status == 0
    assert kvp2p("put", "settings", "d", "-", stdin=b"dash").status == 0
    assert kvp2p("put", "settings", "D", "--file", "-", stdin=b"file dash").status == 0
    assert kvp2p("put", "settings", "e", "").status == 0
    values = {key: value for key, (value, _) in node.values.items()}
    assert values == {
        b"a": b"from argument",
        b"f": b"\x00from a file\n",
        b"s": b"\x00stdin\n",
        b"d": b"dash",
        b"D": b"file dash",
        b"e": b"",
    }


def test_put_prints_the_version_and_sends_metadata_and_conditions(kvp2p: Run, node: Node) -> None:
    first = kvp2p("put", "settings", "k", "v", "--metadata", '{"ü": [1]}', "--if-absent")
    assert first.out.decode().strip() == f"{1:040x}"
    assert json.loads(node.values[b"k"][1]) == {"ü": [1]}
    refused = kvp2p("put", "settings", "k", "w", "--if-absent", "--json")
    assert refused.status == 3
    assert refused.document["error"]["code"] == "precondition_failed"
    assert node.values[b"k"][0] == b"v"
    assert kvp2p("put", "settings", "k", "w", "--json").document == {
        "version": f"{1:040x}",
        "visible": True,
    }


@pytest.mark.parametrize(
    "command",
    [
        ["get", "settings", "nothing"],
        ["get", "nowhere", "k"],
        ["list", "nowhere"],
        ["put", "nowhere", "k", "v"],
        ["token", "revoke", "2" * 16],
    ],
    ids=repr,
)
def test_missing_keys_namespaces_and_tokens_exit_with_1(command: Any, kvp2p: Run) -> None:
    result = kvp2p(*command)
    assert result.status == 1, command
    assert result.out == b""
    assert result.err.startswith("kvp2p: ")


@pytest.mark.parametrize(
    "arguments",
    [
        ["get", "settings"],
        ["put", "settings", "k", "v", "--file", "f"],
        ["put", "settings", "k", "v", "--if-absent", "--if-version", "0" * 40],
        ["put", "settings", "k", "v", "--if-version", "XYZ"],
        ["put", "settings", "k", "v", "--expires-in", "0"],
        ["put", "settings", "k", "v", "--expires-in", "soon"],
        ["put", "settings", "k", "v", "--expires-at", "0"],
        ["put", "settings", "k", "v", "--expires-at", str(2**63)],
        ["put", "settings", "k", "v", "--expires-in", "60", "--expires-at", "4000000000"],
        ["put", "settings", "k", "v", "--metadata", "{"],
        ["put", "settings", "k", "--file", "/nowhere/at/all"],
        ["list", "settings", "--limit", "0"],
        ["get", "settings", "k", "--url", "ftp://127.0.0.1"],
        ["get", "settings", "k", "--url", "http://127.0.0.1:1/v1"],
        ["get", "settings", "k", "--token", "bäd"],
        ["init", "--dir", "d", "--name", "n", "--join", "ws://127.0.0.1:1"],
        ["namespace", "delete", "settings"],
        ["put", "settings", "", "v"],
        ["get", "settings", "%zz", "--encoded"],
        ["get", "settings", "a%2", "--encoded"],
        ["token", "create", "web", "-p", "read", "--expires-in", "1"],
        ["no-such-command"],
    ],
    ids=" ".join,
)
def test_wrong_usage_exits_with_2_and_sends_no_write(
    kvp2p: Run, node: Node, arguments: list[str]
) -> None:
    result = kvp2p(*arguments)
    assert result.status == 2
    assert "Traceback" not in result.err
    assert node.writes() == []


@pytest.mark.parametrize(
    ("refusal", "status"),
    [
        ((503, "no_leader", "nobody leads"), 3),
        ((413, "value_too_large", "too large"), 3),
        ((400, "bad_key", "no key"), 3),
        ((507, "disk_full", "full"), 3),
        ((504, "outcome_unknown", "the link has ended"), 4),
        ((500, "internal_error", "a fault"), 3),
    ],
)
def test_exit_code_distinguishes_refused_from_unknown_writes(
    kvp2p: Run, node: Node, refusal: Any, status: int
) -> None:
    node.refusal = refusal
    for command in (
        ["put", "settings", "k", "v"],
        ["delete", "settings", "k"],
        ["namespace", "create", "settings"],
    ):
        result = kvp2p(*command)
        assert result.status == status, command
        assert refusal[2] in result.err
        assert len(result.err.splitlines()) <= 2
    assert len(node.writes()) == 3


def test_write_with_a_lost_connection_is_unknown_and_is_sent_once(kvp2p: Run, node: Node) -> None:
    node.cuts_writes = True
    for command in (
        ["put", "settings", "k", "v"],
        ["delete", "settings", "k"],
        ["token", "create", "x", "-p", "read"],
    ):
        result = kvp2p(*command)
        assert result.status == 4, command
        assert "check with `kvp2p get --linearizable`" in result.err
    assert len(node.writes()) == 3


def test_finalize_without_an_answer_warns_against_going_back(
    kvp2p: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = Finalization(
        previous_cluster_version=1, cluster_version=2, older_edges=[], unknown_edges=[]
    )
    monkeypatch.setattr(Session, "ask", Mock(side_effect=[plan, unknown("no answer")]))
    result = kvp2p("cluster", "finalize", "--yes")
    assert result.status == 4
    assert "take no member back" in result.err


def test_unreachable_node_is_reported_in_one_sentence(kvp2p: Run) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{unused.getsockname()[1]}"
        for command in (
            ["get", "settings", "k"],
            ["put", "settings", "k", "v"],
            ["status"],
            ["token", "list"],
        ):
            result = kvp2p(*command, "--url", url)
            assert result.status == 3
            assert result.err.startswith(f"kvp2p: cannot reach {url}")
            assert "connection refused" in result.err
            assert "--url" in result.err


def test_given_address_of_a_tunnel_is_used_if_the_advertised_one_does_not_answer(
    node: Node,
) -> None:
    member = MemberInfo(node_id="1" * 32, data_url="http://127.0.0.1:1")
    assert url_of(Session((node.url,), TokenSource(), as_json=False), member) == node.url


def test_advertised_address_is_preferred_because_the_given_one_may_be_a_load_balancer(
    node: Node,
) -> None:
    session = Session((node.url.replace("127.0.0.1", "localhost"),), TokenSource(), as_json=False)
    assert url_of(session, MemberInfo(node_id="1" * 32, data_url=node.url)) == node.url
    silent = MemberInfo(node_id="2" * 32, data_url="http://127.0.0.1:1")
    assert url_of(session, silent) == silent.data_url


@pytest.mark.parametrize("command", [["get", "settings", "k"], ["status"]], ids=repr)
def test_missing_token_is_reported_with_advice(
    command: Any, kvp2p: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("KVP2P_TOKEN")
    result = kvp2p(*command)
    assert result.status == 3
    assert "KVP2P_TOKEN" in result.err


def test_options_work_before_and_after_the_command(
    kvp2p: Run, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("KVP2P_URL")
    monkeypatch.delenv("KVP2P_TOKEN")
    node.values[b"k"] = (b"v", None)
    options = ["--url", node.url, "--token", "kv_secret", "--json"]
    assert kvp2p(*options, "get", "settings", "k").document["value"] == "v"
    assert kvp2p("get", "settings", "k", *options).document["value"] == "v"


def test_list_prints_all_pages_unless_it_gets_a_limit(kvp2p: Run, node: Node) -> None:
    node.values = {b"%03d" % number: (b"", None) for number in range(25)}
    node.page_keys_max = 10
    first = kvp2p("list", "settings", "--limit", "10")
    assert first.out.splitlines() == [b"%03d" % number for number in range(10)]
    assert "--cursor 009" in first.err
    assert kvp2p("list", "settings", "--cursor", "009", "--limit", "2").out.splitlines() == [
        b"010",
        b"011",
    ]
    whole = kvp2p("list", "settings")
    assert whole.out.splitlines() == sorted(node.values)
    assert whole.err == ""
    document = kvp2p("list", "settings", "--prefix", "02", "--all", "--json").document
    assert [key["name"] for key in document["keys"]] == ["020", "021", "022", "023", "024"]
    assert document["list_complete"] is True


def test_control_characters_in_key_names_are_escaped(kvp2p: Run, node: Node) -> None:
    node.values = {b"\x1b[31mred\n": (b"", None)}
    assert kvp2p("list", "settings").out == b"\\x1b[31mred\\n\n"


def test_namespaces_are_created_listed_and_deleted(kvp2p: Run, node: Node) -> None:
    assert (
        kvp2p("namespace", "create", "settings").out.strip() == b"0123456789abcdef0123456789abcdef"
    )
    assert b"settings" in kvp2p("namespace", "list").out
    assert kvp2p("namespace", "list", "--json").document["namespaces"][0]["title"] == "settings"
    assert kvp2p("namespace", "delete", "settings", "--yes").status == 0
    assert node.writes() == [("PUT", "/v1/settings"), ("DELETE", "/v1/settings?recursive")]


@pytest.mark.slow
def test_token_create_prints_only_the_token_to_stdout(kvp2p: Run, node: Node) -> None:
    rights = ("--read", "prices", "--write", "berlin", "--write-only", "sales", "-p", "metrics")
    assert kvp2p("token", "create", "web").status == 2
    assert kvp2p("token", "create", "web", *rights, "-p", "read").status == 2
    result = kvp2p("token", "create", "web", *rights, "--expires-in", "60")
    assert (result.status, result.out) == (0, b"kv_new\n")
    (asked,) = node.created_tokens
    assert asked["permissions"] == ["metrics", "read", "write"]
    assert asked["only_in"] == {"read": ["prices", "berlin"], "write": ["berlin", "sales"]}
    assert asked["expires_at"] > 0
    assert b"ops" in kvp2p("token", "list").out
    assert kvp2p("token", "revoke", "1" * 16).status == 0


def test_token_is_created_with_limits_and_listed_with_them(kvp2p: Run, node: Node) -> None:
    options = ["--requests-per-second", "5", "--bytes-per-second", "1000"]
    ranges = ["--address", "10.0.0.0/8", "--address", "!10.0.0.1"]
    assert kvp2p("token", "create", "shop", "-p", "read", *options, *ranges).status == 0
    assert kvp2p("token", "create", "free", "-p", "read").status == 0
    limited, free = node.created_tokens
    limits = {
        "requests_per_second": 5,
        "bytes_per_second": 1_000,
        "addresses": ["10.0.0.0/8", "!10.0.0.1"],
    }
    assert limited.items() >= limits.items()
    assert free.keys().isdisjoint(limits)
    node.tokens[0] |= limits
    lines = kvp2p("token", "list").out.decode().splitlines()
    assert lines[0].endswith("\tUSED\tLIMITS")
    for use, text in (
        ({}, "unknown"),
        ({"is_unused": True}, "never"),
        ({"last_used_at": 20_000 * 86_400}, "2024-10-04"),
    ):
        node.tokens[0] |= use
        result = kvp2p("token", "list")
        assert result.out.decode().splitlines()[1].split("\t")[-2] == text
        assert "Edges are n" in result.err
    assert lines[1].endswith("\t5 requests/s,1000 bytes/s,10.0.0.0/8,!10.0.0.1")


@pytest.mark.slow
def test_token_can_be_created_for_a_new_account(kvp2p: Run, node: Node) -> None:
    account = kvp2p("account", "create", "shop").out.decode().strip()
    assert account == "a" * 32
    assert b"shop" in kvp2p("account", "list").out
    assert kvp2p("token", "create", "ops", "-p", "admin", "--account", account).status == 0
    assert node.created_tokens[0]["account"] == account


@pytest.mark.slow
def test_last_admin_token_cannot_be_revoked(kvp2p: Run, node: Node) -> None:
    admin = {
        "id": "1" * 16,
        "name": "ops",
        "permissions": ["admin"],
        "namespaces": None,
        "expires_at": None,
    }
    node.tokens = [
        admin,
        {**admin, "id": "2" * 16, "permissions": ["read", "write"]},
        {**admin, "id": "3" * 16, "namespaces": ["4" * 32]},
        {**admin, "id": "5" * 16, "expires_at": 1},
    ]
    refused = kvp2p("token", "revoke", "1" * 16)
    assert refused.status == 2
    assert "Create another one first" in refused.err
    assert node.writes() == []
    node.tokens.append({**admin, "id": "6" * 16})
    assert kvp2p("token", "revoke", "1" * 16).status == 0


@pytest.mark.slow
def test_status_shows_members_with_and_without_an_answer(kvp2p: Run, node: Node) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        dead_url = f"http://127.0.0.1:{unused.getsockname()[1]}"
        node.members = [
            {"name": "n1", "data_url": node.url, "node_id": "1" * 32},
            {"name": "n2", "data_url": dead_url, "node_id": "2" * 32} | {"linked": False},
        ]
        result = kvp2p("status")
        assert result.status == 1
        heads, first, second = (line.split("\t") for line in result.out.decode().splitlines())
        assert dict(zip(heads, first, strict=True))["ROLE"] == "leader"
        assert dict(zip(heads, first, strict=True))["SKEW"] == "3 ms"
        assert dict(zip(heads, second, strict=True))["READY"] == "no answer"
        assert [first[1], second[1]] == ["1" * 8, "2" * 8]
        assert result.err == (
            "Fault: n2 (22222222): no answer over the links.\n"
            "Fault: 1 of 2 members does not answer. To remove a member that is lost for good, run "
            "`kvp2p member remove NODE`.\n"
            f"{RELEASE}\n"
            "n1 leads. Writes stop if it is lost; with a third member, they would go on.\n"
            f"The console is at {node.url}/console/\n"
        )
        node.members[1]["linked"] = True
        assert "may still be starting, one of its processes may hang" in kvp2p("status").err
        document = kvp2p("status", "--json").document
        assert document["members"][0]["status"]["lag_ms"] == 0
        assert document["members"][1]["status"] is None


@pytest.mark.slow
def test_status_ignores_the_answer_of_a_node_with_another_id(kvp2p: Run, node: Node) -> None:
    node.members = [
        {"name": "n1", "data_url": node.url, "node_id": "1" * 32},
        {"name": "gone", "data_url": node.url, "node_id": "2" * 32},
    ]
    result = kvp2p("status")
    gone = result.out.decode().splitlines()[1].split("\t")
    assert gone == ["gone", "2" * 8, "?", "other node", *["-"] * 6, node.url]
    assert f"gone (22222222): {ANOTHER}, {node.url}." in result.err
    assert "1 of 2 members does not answer" in result.err
    assert "equal" not in result.err
    first, _ = kvp2p("status", "--json").document["members"]
    assert (first["status"], first["error"]) == (None, ANOTHER)


@pytest.mark.slow
def test_status_says_that_nodes_with_the_same_data_are_equal(kvp2p: Run, node: Node) -> None:
    one = {"name": "n1", "data_url": node.url, "node_id": "1" * 32}
    node.members = [one]
    console = f"The console is at {node.url}/console/\n"
    assert kvp2p("status").err == f"The only member answers.\n{RELEASE}\n{ALONE}\n{console}"
    node.members = [{**one, "name": "n0"}, one]
    same = "All members have the same data."
    assert kvp2p("status").err == f"All 2 members answer.\n{RELEASE}\n{ALONE}\n{same}\n{console}"


@pytest.mark.slow
def test_status_does_not_call_nodes_equal_while_large_values_are_missing(
    kvp2p: Run, node: Node
) -> None:
    one = {"name": "n1", "data_url": node.url, "node_id": "1" * 32}
    node.members = [one, {**one, "name": "n2"}]
    node.says = {"pending_values": 2}
    told = kvp2p("status").err.splitlines()
    assert told[3:-1] == [
        f"Warning: {name} still lacks parts of 2 large values, and shows the previous values "
        "until they arrive."
        for name in ("n1", "n2")
    ]


@pytest.mark.slow
def test_status_reports_diverged_nodes_and_a_missing_leader(kvp2p: Run, node: Node) -> None:
    one = {"name": "n1", "data_url": node.url, "node_id": "1" * 32}
    node.members = [one, {**one, "name": "n2"}]
    node.says = {"leader": False, "takes_writes": False, "write_refusal": "no leader is known"}
    node.has_other_hash_each_time = True
    assert kvp2p("status").err.splitlines()[2:-1] == [
        "Fault: n1 and n2 take no writes: no leader is known.",
        "Fault: No node accepts writes. Reads still work.",
        (
            "Fault: Members at the same POSITION have a different HASH: run `kvp2p scrub` at each "
            "member."
        ),
    ]


@pytest.mark.parametrize(
    ("says", "remark"),
    [
        ({"repair": "running"}, "n1 is repairing its store."),
        ({"repair": "waiting"}, "n1 cannot repair its store: it finds no intact copy"),
        ({"repaired_rows": 2, "logged_problems": ["repaired"]}, "n1 has repaired 2 damaged rows"),
    ],
)
def test_status_reports_a_repair(
    kvp2p: Run, node: Node, says: dict[str, object], remark: str
) -> None:
    node.members = [{"name": "n1", "data_url": node.url, "node_id": "1" * 32}]
    node.says = says
    assert remark in kvp2p("status").err


def test_edge_with_an_upstream_is_not_well_while_it_is_behind_or_damaged() -> None:
    edge = partial(NodeStatus, name="e1", role="edge", ready=True, upstream="n1")

    def faults(**fields: Any) -> str:
        remarks = remarks_about_edge(edge(**fields))
        return " ".join(remark.text for remark in remarks if remark.is_fault)

    assert not faults(lag_ms=0)
    assert "e1 is repairing its store" in faults(repair="running")
    assert "e1 is behind" in faults(lag_ms=35_000)
    assert "e1 gets no writes" in faults(upstream=None)


def test_status_says_when_nodes_have_different_data(kvp2p: Run, node: Node) -> None:
    one = {"name": "n1", "data_url": node.url, "node_id": "1" * 32}
    node.members = [one, {**one, "name": "n2"}]
    node.has_writes_between_answers = True
    told = kvp2p("status").err.splitlines()
    assert told[3:-1] == [
        "The members are not equal at this moment. LAG shows which ones are behind.",
    ]


@pytest.mark.slow
def test_status_gives_up_when_the_api_process_hangs(kvp2p: Run, node: Node) -> None:
    node.is_status_late = True
    result = kvp2p("status")
    assert result.status == 3
    assert "timed out\nAsk another node" in result.err


@pytest.mark.slow
def test_status_gives_up_when_the_node_accepts_connections_but_never_answers(
    kvp2p: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.client.client.Client", clients := Mock(wraps=Client))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        result = kvp2p("status", "--url", f"http://127.0.0.1:{silent.getsockname()[1]}")
    waits = [(call.kwargs["timeout_s"], call.kwargs["retry_s"]) for call in clients.call_args_list]
    assert waits == [(ANSWER_TIMEOUT_S, 0)]
    assert (result.status, result.out) == (3, b"")
    assert "no answer from" in result.err
    assert "Ask another node" in result.err


@pytest.mark.slow
def test_tables_keep_ids_whole_on_a_narrow_terminal(
    kvp2p: Run, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Stdout, "isatty", lambda _: True)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("TERM", "dumb")  # no colours
    node.members = [{"name": "node-1", "data_url": node.url, "node_id": "1" * 32}]
    node.says = {"lag_ms": 1234}
    heads, row = kvp2p("status").out.decode().splitlines()
    assert heads.split() == [
        "NODE",
        "ID",
        "ROLE",
        "READY",
        "LINKS",
        "LAG",
        "SKEW",
        "KEYS",
        "POSITION",
        "HASH",
    ]
    assert (
        " ".join(row.split()) == "node-1 11111111 leader yes 0/0 1234 ms 3 ms 0 1:22222222 abababab"
    )
    node.tokens = [
        {
            "id": "1" * 16,
            "name": "a long name of a token",
            "permissions": ["admin", "read", "write"],
            "namespaces": ["2" * 32, "3" * 32],
            "expires_at": 2_000_000_000,
        }
    ]
    lines = kvp2p("token", "list").out.decode().splitlines()
    assert all(len(line.rstrip()) <= 80 for line in lines)
    for word in ("1" * 16, "admin,read,write", "22222222 +1", "2033-05-18 03:33Z"):
        assert word in lines[1]


@pytest.mark.slow
def test_exit_code_of_status_tells_scripts_whether_writes_are_possible(
    kvp2p: Run, node: Node
) -> None:
    node.members = [{"name": "n1", "data_url": node.url, "node_id": "1" * 32}]
    for says, status in (
        ({}, 0),
        ({"ready": False, "ready_reason": "it is cold"}, 1),
        ({"diverged": True}, 1),
        ({"repair": "waiting"}, 1),
        ({"takes_writes": False}, 6),
        ({"disk_full": "free some space"}, 1),
        ({"has_room": False}, 6),
    ):
        node.says = says
        assert (kvp2p("status").status, kvp2p("status", "--json").status) == (status, status), says
    assert "No node accepts writes. Reads still work." in kvp2p("status").err
    node.says = {"ready": False, "ready_reason": "it is cold"}
    assert "n1 is not ready: it is cold." in kvp2p("status").err
    node.says, node.has_other_hash_each_time = {}, True
    node.members.append({**node.members[0], "name": "n2"})
    assert kvp2p("status").status == 1, "the two nodes have different data"


def test_status_says_which_stores_are_encrypted_and_what_is_missing(kvp2p: Run, node: Node) -> None:
    node.members = [{"name": "n1", "data_url": node.url, "node_id": "1" * 32}]
    assert "encrypted" not in kvp2p("status").err
    state = {"is_encrypted": True, "bytes_left": 0, "problem": ""}
    node.says = {"encryption": state}
    told = kvp2p("status")
    assert (told.status, "The store is encrypted on n1." in told.err) == (0, True)
    node.says = {"encryption": {**state, "bytes_left": 1}}
    told = kvp2p("status")
    assert (told.status, "The encryption of n1 is unfinished" in told.err) == (1, True)
    assert "is encrypted" not in told.err
    node.says = {"encryption": {**state, "problem": "the key is missing"}}
    told = kvp2p("status")
    assert (told.status, "n1: the key is missing." in told.err) == (1, True)


def test_join_token_of_a_loopback_address_is_explained(kvp2p: Run) -> None:
    made = kvp2p("join-token", "create")
    assert made.out == b"127.0.0.1:8789/a/kvj_b\n"
    assert "Only this machine can use it" in made.err


def test_rotation_names_the_members_that_are_away(kvp2p: Run, node: Node) -> None:
    one = {"data_url": node.url}
    node.members = [{**one, "name": "n1", "node_id": "1" * 32}]
    printed = kvp2p("cluster", "rotate-ca", "--yes").err
    assert "without an answer" not in printed
    assert "`kvp2p access`" in printed
    node.members.append({"name": "n2", "node_id": "2" * 32, "data_url": "http://127.0.0.1:1"})
    assert "Still members, but without an answer: n2." in kvp2p("cluster", "rotate-ca", "--yes").err


def test_status_reports_traffic_without_encryption_and_certificates_that_end(
    kvp2p: Run, node: Node
) -> None:
    node.members = [{"name": "n1", "data_url": node.url, "node_id": "1" * 32}]
    in_a_month = int(time.time()) + 30 * 86_400
    node.says = {"certificate_expires_at": in_a_month}
    day = time.strftime("%Y-%m-%d", time.gmtime(in_a_month))
    told = kvp2p("status").err
    assert f"The certificate of n1 expires first, on {day}." in told
    assert "replace that file" not in told
    node.says = {
        "certificate_expires_at": int(time.time()) + 86_400,
        "certificate_problem": "the key is missing",
        "plain_http": True,
    }
    told = kvp2p("status").err
    for words in (
        "replace that file",
        "n1 cannot use its new certificate: the key is missing.",
        "n1 answers plain HTTP from other machines",
    ):
        assert words in told


def test_status_reports_two_nodes_with_one_name(kvp2p: Run, node: Node) -> None:
    one = {"name": "n1", "data_url": node.url}
    node.members = [{**one, "node_id": "1" * 32}, {**one, "node_id": "2" * 32}]
    assert "2 members have the name n1: 11111111, 22222222." in kvp2p("status").err


def test_status_shows_why_a_restored_leader_waits(kvp2p: Run, node: Node) -> None:
    node.members = [{"name": "n1", "data_url": node.url, "node_id": "1" * 32}]
    node.says = {"leader": False, "role": "follower", "waiting": "waiting for a peer"}
    assert "n1 is to become the leader, but is waiting for a peer." in kvp2p("status").err


def test_status_reports_a_problem_of_the_audit_log(kvp2p: Run, node: Node) -> None:
    node.members = [{"name": "n1", "data_url": node.url, "node_id": "1" * 32}]
    node.says = {"audit_log": "7 lines of the audit log were dropped"}
    assert "n1: 7 lines of the audit log were dropped.\n" in kvp2p("status").err


def test_status_says_that_two_machines_run_one_node(kvp2p: Run, node: Node) -> None:
    node.members = [{"name": "n1", "data_url": node.url, "node_id": "1" * 32}]
    node.says = {"copied_nodes": {"3" * 32: "two machines run n3: 10.0.0.1 and 10.0.0.9; stop one"}}
    assert "\nFault: Two machines run n3: 10.0.0.1 and 10.0.0.9; stop one.\n" in kvp2p("status").err


@pytest.mark.slow
def test_status_reports_a_full_disk(kvp2p: Run, node: Node) -> None:
    node.members = [{"name": "n1", "data_url": node.url, "node_id": "1" * 32}]
    assert "is full" not in kvp2p("status").err
    node.says = {"disk_full": "the store in ./n1 is on a full disk; free some space there"}
    assert "The disk of n1 is full: the store in ./n1" in kvp2p("status").err


def test_every_command_has_help_with_an_example(kvp2p: Run) -> None:
    commands = [
        "init",
        "serve",
        "config",
        "deploy",
        "get",
        "put",
        "delete",
        "list",
        "watch",
        "history",
        "restore-key",
        "import",
        "export",
        "status",
        "backup",
        "restore",
    ]
    groups = [
        (group, command)
        for group in ("namespace", "account", "token")
        for command in ("create", "list")
    ]
    for words in [
        *((command,) for command in commands),
        *groups,
        ("namespace", "delete"),
        ("token", "revoke"),
        ("token", "url"),
        ("member", "list"),
        ("member", "remove"),
        *(
            ("leader", command)
            for command in (
                "move",
                "force",
                "voters",
                "acknowledge",
                "journal",
                "rejoin",
            )
        ),
    ]:
        result = kvp2p(*words, "--help")
        assert result.status == 0
        assert f"  kvp2p {' '.join(words)}" in result.out.decode(), words


def test_help_explains_the_permissions(kvp2p: Run) -> None:
    told = " ".join(kvp2p("token", "create", "--help").out.decode().split())
    assert "does not include read" in told
    assert "limited to namespaces cannot administer the cluster" in told


def test_version_is_printed_without_a_node(kvp2p: Run, node: Node) -> None:
    versions = f"cluster version {CLUSTER_VERSIONS}, edge protocol {EDGE_PROTOCOLS}"
    assert kvp2p("--version").out.decode() == f"kvp2p {__version__} ({versions})\n"
    assert node.requests == []


def test_words_of_a_node_cannot_control_the_terminal(kvp2p: Run, node: Node) -> None:
    attack = "\x1b[2J\x9b2J"
    node.refusal, node.says = (403, "forbidden", attack), {"problems": [attack]}
    add_members(node)
    refused = kvp2p("put", "settings", "k", "v", "--json")
    assert attack in refused.document["error"]["message"]
    for text in (refused.out.decode(), refused.err, kvp2p("status").err):
        assert ("2J" in text, "\x1b" in text, "\x9b" in text) == (True, False, False)
