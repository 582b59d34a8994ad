"""`kvp2p leader` and `kvp2p member`, and the advice of `status` to close a log."""

import io
from collections.abc import Callable
from typing import Any

import pytest

from kvp2p.diagnosis.leadership_summary import possible_losses

Run = Callable[..., Any]
Node = Any  # the fake node of conftest.py
LOG = "9c0d11e84b57aa01"


class Terminal(io.TextIOWrapper):
    def isatty(self) -> bool:
        return True


@pytest.mark.slow
def test_close_log_always_asks_the_leader(kvp2p: Run, node: Node) -> None:
    node.leader = {"name": "n2", "node_id": "2" * 32, "api_url": node.url}
    result = kvp2p(
        "leader", "close-log", LOG, "--yes", "--url", node.url.replace("127.0.0.1", "localhost")
    )
    assert (result.status, result.out, result.err) == (0, b"", "Closed.\n")
    assert node.writes() == [("POST", f"/admin/v1/issuers/{LOG}/close")]
    assert kvp2p("leader", "close-log", LOG, "--yes", "--json").document == {"closed": LOG}


@pytest.mark.slow
def test_close_log_needs_a_confirmation(
    kvp2p: Run, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.leader = {"name": "n1", "node_id": "1" * 32, "api_url": node.url}
    result = kvp2p("leader", "close-log", LOG)
    assert (result.status, "use --yes" in result.err) == (2, True)
    # `run_command` creates stdin with this class
    monkeypatch.setattr(io, "TextIOWrapper", Terminal)
    result = kvp2p("leader", "close-log", LOG, stdin=b"\n")
    assert (result.status, "nothing was closed" in result.err) == (3, True)
    assert node.writes() == []
    assert kvp2p("leader", "close-log", LOG, stdin=b"y\n").status == 0
    assert len(node.writes()) == 1


@pytest.mark.parametrize(
    ("leader", "told"),
    [
        (None, "does not know the leader"),
        ({"node_id": "1" * 32}, "does not know the leader"),
        (
            {"name": "n7", "node_id": "7" * 32, "api_url": "http://127.0.0.1:1"},
            "the leader n7 does not answer",
        ),
    ],
)
def test_close_log_fails_without_a_leader(
    kvp2p: Run, node: Node, leader: dict[str, str] | None, told: str
) -> None:
    node.leader = leader
    result = kvp2p("leader", "close-log", LOG, "--yes")
    assert (result.status, told in result.err) == (3, True)
    assert node.writes() == []


def test_close_log_prints_the_error_of_the_leader(kvp2p: Run, node: Node) -> None:
    node.leader = {"name": "n1", "node_id": "1" * 32, "api_url": node.url}
    node.refusal = (400, "bad_request", f"issuer {LOG} is unknown")
    result = kvp2p("leader", "close-log", LOG, "--yes")
    assert (result.status, result.err) == (3, f"kvp2p: issuer {LOG} is unknown\n")


@pytest.mark.slow
def test_status_names_the_log_that_blocks_purging_and_the_command_to_close_it(
    kvp2p: Run, node: Node
) -> None:
    gone = {
        "name": "n2",
        "api_url": "http://127.0.0.1:1",
        "data_url": "http://127.0.0.1:1",
        "node_id": "2" * 32,
    }
    node.members = [
        {"name": "n1", "api_url": node.url, "data_url": node.url, "node_id": "1" * 32},
        gone,
    ]
    log = {"issuer": LOG, "unheard": ["2" * 32]}
    node.says = {
        "purge": {"tombstones": 7, "blocked_by": None, "blocked_why": "", "open_logs": [log]}
    }
    told = kvp2p("status").err
    assert f"n1 cannot free the space of 7 deleted keys: the end of the log {LOG}" in told
    assert "n2 (22222222)" in told
    assert f"If they are lost for good, run `kvp2p leader close-log {LOG}`" in told
    log["unheard"] = []
    assert (
        f"If no node writes to it any more, run `kvp2p leader close-log {LOG}`"
        in kvp2p("status").err
    )


def add_members(node: Node) -> None:
    """Let the fake node answer for n1, which leads, and for n2."""
    node.members = [
        {"name": name, "api_url": node.url, "data_url": node.url, "node_id": digit * 32}
        for name, digit in (("n1", "1"), ("n2", "2"))
    ]
    node.leader = node.members[0]


@pytest.mark.slow
def test_move_sends_the_id_of_the_node_to_the_leader(kvp2p: Run, node: Node) -> None:
    add_members(node)
    result = kvp2p("leader", "move", "n2")
    assert (result.status, result.err.startswith("n2 leads. It took ")) == (0, True)
    assert node.admin_commands == [("move", {"node_id": "2" * 32})]
    node.refusal = (504, "outcome_unknown", "no answer")
    result = kvp2p("leader", "move", "n2")
    assert (result.status, "`kvp2p status` shows which node leads" in result.err) == (4, True)
    node.refusal = (503, "no_leader", "this node is a follower; only the leader can hand over")
    result = kvp2p("leader", "move", "n2")
    assert (result.status, "the leader has just changed" in result.err) == (3, True)


@pytest.mark.slow
def test_node_is_named_by_a_unique_name_or_by_its_id(kvp2p: Run, node: Node) -> None:
    add_members(node)
    result = kvp2p("leader", "move", "n3")
    assert (result.status, "the members are n1, n2" in result.err) == (2, True)
    assert [kvp2p("leader", "move", digits * "2").status for digits in (7, 8, 32)] == [2, 0, 0]
    node.admin_commands.clear()
    node.members[0]["name"] = "n2"
    result = kvp2p("leader", "move", "n2")
    assert (result.status, "use the id: 11111111 or 22222222" in result.err) == (2, True)
    assert node.admin_commands == []


@pytest.mark.slow
def test_force_says_what_may_be_lost_and_asks(kvp2p: Run, node: Node) -> None:
    add_members(node)
    node.says = {
        "leader": False,
        "takes_writes": False,
        "spare_voters": -1,
        "purge": {"gc_horizon": "00" * 20},
    }
    result = kvp2p("leader", "force", "n1")  # n2 does not answer with its own id
    assert (result.status, "use --yes" in result.err) == (2, True)
    assert "n2 (22222222) does not answer. Writes that only n2 has may be lost." in result.err
    assert node.admin_commands == []
    assert kvp2p("leader", "force", "n1", "--yes").status == 0
    assert node.admin_commands == [("force", None)]
    result = kvp2p("leader", "force", "n2", "--yes")
    assert (result.status, "n2 cannot be forced to lead" in result.err) == (3, True)


def test_force_is_refused_while_a_leader_takes_writes(kvp2p: Run, node: Node) -> None:
    add_members(node)
    result = kvp2p("leader", "force", "n2", "--yes")
    assert (result.status, "kvp2p leader move n2" in result.err) == (3, True)
    result = kvp2p("leader", "force", "n1", "--yes")
    assert (result.status, result.err) == (3, "kvp2p: n1 leads already, and takes writes\n")
    assert node.admin_commands == []


def test_force_waits_for_an_election_if_most_voters_are_there(
    kvp2p: Run, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_members(node)
    node.says = {"leader": False, "takes_writes": False, "spare_voters": 0}
    monkeypatch.setattr("kvp2p.cli.leader.wait", lambda _: node.says.clear())  # n1 is elected
    result = kvp2p("leader", "force", "n2", "--yes")
    assert (result.status, "n1 leads and takes writes" in result.err) == (3, True)
    assert node.admin_commands == []


def test_force_names_a_node_that_has_more_writes() -> None:
    def result(name: str, **vector: str) -> dict[str, Any]:
        status = {"vector": vector, "purge": {"gc_horizon": "00" * 4 + "03" * 8 + "00" * 8}}
        return {"name": name, "node_id": name * 16, "status": status}

    chosen = result("n1", x="05" * 8)
    results = [chosen, result("n2", x="05" * 8, old="02" * 8), result("n3", x="06" * 8)]
    assert list(possible_losses(results, chosen)) == [
        "n3 has writes that n1 lacks. Wait until n1 has them, or force n3 to lead instead."
    ]


@pytest.mark.slow
def test_voters_and_acknowledgement_are_shown_and_changed(kvp2p: Run, node: Node) -> None:
    add_members(node)
    node.says = {"members": [{**one, "linked": True} for one in node.members]}
    result = kvp2p("leader", "voters")
    assert (result.out, "Wanted: 3" in result.err) == (b"n1\n", True)
    assert kvp2p("leader", "voters", "5", "--replace-after", "60").status == 0
    assert (node.settings["voters"], node.settings["replace_after_s"]) == (5, 60)
    result = kvp2p("leader", "voters", "n2")
    assert (node.settings["voters"], "Wanted: n2." in result.err) == (["2" * 32], True)
    assert kvp2p("leader", "voters", "n1", "n7").status == 2
    assert kvp2p("leader", "acknowledge").out == b"majority\n"
    assert kvp2p("leader", "acknowledge", "all").out == b"all\n"
    assert node.settings["acknowledge"] == "all"
    assert kvp2p("leader", "acknowledge", "most").status == 2


@pytest.mark.slow
def test_journal_shows_what_became_of_each_write(kvp2p: Run, node: Node) -> None:
    assert "No such writes" in kvp2p("leader", "journal").err
    one = {"time_ms": 1_000, "namespace": "s", "namespace_id": "0" * 32, "key": "k", "version": "v"}
    node.journal = [
        {**one, "kept": True, "version_now": "v"},
        {**one, "kept": False, "version_now": "w"},
        {**one, "kept": False, "version_now": None, "namespace": None},
    ]
    lines = kvp2p("leader", "journal").out.decode().splitlines()
    assert lines[1] == "1970-01-01 00:00:01Z\ts\tk\tv\tkept"
    assert [line.split("\t")[-1] for line in lines[2:]] == [
        "lost: replaced by w",
        "lost: the key was removed",
    ]


@pytest.mark.slow
def test_members_are_listed_and_removed(kvp2p: Run, node: Node) -> None:
    add_members(node)
    node.says = {"members": [{**one, "linked": one["name"] == "n1"} for one in node.members]}
    lines = kvp2p("member", "list").out.decode().splitlines()
    assert lines[1:] == [
        f"n1\t{'1' * 32}\t{node.url}\tleader\tyes",
        f"n2\t{'2' * 32}\t{node.url}\treplica\tno",
    ]
    result = kvp2p("member", "remove", "n2")
    assert (result.status, "use --yes" in result.err) == (2, True)
    assert node.writes() == []
    assert kvp2p("member", "remove", "n2", "--yes").err == "Removed n2.\n"
    assert node.writes() == [("DELETE", f"/admin/v1/members/{'2' * 32}")]
