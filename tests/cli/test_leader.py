"""`kvp2p leader` and `kvp2p member`, with a fake node."""

import io
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.cli.sample_nodes import Node, add_members

Run = Callable[..., Any]


class Terminal(io.TextIOWrapper):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(
    ("leader", "told"),
    [
        (None, "does not know the leader"),
        ({"node_id": "1" * 32}, "does not know the leader"),
        (
            {"name": "n7", "node_id": "7" * 32, "data_url": "http://127.0.0.1:1"},
            "the leader n7 does not answer",
        ),
    ],
)
def test_move_fails_without_a_leader(
    kvp2p: Run, node: Node, leader: dict[str, str] | None, told: str
) -> None:
    add_members(node)
    node.leader = leader
    result = kvp2p("leader", "move", "n2")
    assert (result.status, told in result.err) == (3, True)
    assert node.writes() == []


@pytest.mark.slow
def test_move_sends_the_id_of_the_node_to_the_leader(kvp2p: Run, node: Node) -> None:
    add_members(node)
    result = kvp2p("leader", "move", "n2")
    assert (result.status, result.err.startswith("n2 leads. It took ")) == (0, True)
    assert node.admin_commands == [("move", {"node_id": "2" * 32})]
    node.refusal = (504, "outcome_unknown", "no answer")
    result = kvp2p("leader", "move", "n2")
    assert (result.status, "`kvp2p status` shows which member leads" in result.err) == (4, True)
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
    }
    result = kvp2p("leader", "force", "n1")  # n2 does not answer with its own id
    assert (result.status, "use --yes" in result.err) == (2, True)
    assert "n2 (22222222) does not answer. Writes that only n2 has may be lost." in result.err
    assert "is damaged" not in result.err
    node.says["repair"] = "waiting"
    assert "The store of n1 is damaged" in kvp2p("leader", "force", "n1").err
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
    monkeypatch.setattr(
        "kvp2p.cli.commands.leader.wait", lambda _: node.says.clear()
    )  # n1 is elected
    result = kvp2p("leader", "force", "n2", "--yes")
    assert (result.status, "n1 leads and takes writes" in result.err) == (3, True)
    assert node.admin_commands == []


def test_force_waits_for_a_node_that_still_fetches(
    kvp2p: Run, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_members(node)
    node.says = {"leader": False, "takes_writes": False, "spare_voters": -1}
    node.refusal = (504, "outcome_unknown", "no answer")
    monkeypatch.setattr("kvp2p.cli.commands.leader.wait", lambda _: node.says.clear())
    result = kvp2p("leader", "force", "n1", "--yes")
    assert (result.status, "n1 leads. It took" in result.err) == (0, True)


def add_other_epoch(node: Node) -> None:
    add_members(node)
    peer = {"node_id": "2" * 32, "epoch": "e" * 8, "has_leader": True, "would_lose_rows": True}
    node.says = {"other_epochs": [peer]}


@pytest.mark.slow
def test_rejoin_asks_and_waits_until_the_node_has_the_data(
    kvp2p: Run, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_other_epoch(node)
    command = ("leader", "rejoin", "n1", "--with", "n2")
    result = kvp2p(*command)
    assert (result.status, "They move to the journal of n1." in result.err) == (2, True)
    monkeypatch.setattr(io, "TextIOWrapper", Terminal)  # `run_command` creates stdin with it
    assert (kvp2p(*command, stdin=b"\n").status, node.admin_commands) == (3, [])
    states = [{"bootstrapped": True}, {"epoch": "e" * 8, "bootstrapped": False, "journal_rows": 2}]
    monkeypatch.setattr("kvp2p.cli.commands.leader.wait", lambda _: node.says.update(states.pop()))
    monkeypatch.setattr("kvp2p.cli.commands.leader.PROGRESS_SECONDS", 0)
    result = kvp2p(*command, stdin=b"y\n")
    assert (result.status, states) == (0, [])
    assert node.admin_commands == [("rejoin", {"node_id": "2" * 32})]
    assert "Waiting for n1 to get the data of n2. It has 0 keys, and 2 rows" in result.err
    assert result.err.endswith("Its journal has 2 rows: see `kvp2p leader journal`.\n")


def test_rejoin_stops_waiting_for_a_node_that_makes_no_progress(
    kvp2p: Run, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_other_epoch(node)
    monkeypatch.setattr("kvp2p.cli.commands.leader.STALLED_SECONDS", 0)
    result = kvp2p("leader", "rejoin", "n1", "--with", "n2", "--yes")
    assert (result.status, "n1 may still finish" in result.err) == (4, True)


def test_rejoin_needs_a_linked_node_of_another_epoch(kvp2p: Run, node: Node) -> None:
    add_members(node)
    result = kvp2p("leader", "rejoin", "n1", "--with", "n2", "--yes")
    assert (result.status, "both are in the same epoch" in result.err) == (3, True)
    assert "upgrade it" in " ".join(result.err.split())
    assert kvp2p("leader", "rejoin", "n1", "--with", "n1", "--yes").status == 2
    assert node.admin_commands == []


@pytest.mark.slow
def test_voters_and_acknowledgement_are_shown_and_changed(kvp2p: Run, node: Node) -> None:
    add_members(node)
    node.says = {"members": [{**member, "linked": True} for member in node.members]}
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
    assert kvp2p("leader", "acknowledge", "leader").status == 2


def fill_journal(node: Node) -> None:
    add_members(node)
    node.says = {"journal_rows": 2}
    one = {"time_ms": 1_000, "namespace": "s", "namespace_id": "0" * 32, "key": "k"}
    one |= {"kind": "key"}
    node.journal = [
        {**one, "version": "1", "deleted": False, "conflict": False},
        {**one, "version": "2", "deleted": True, "conflict": True, "note": "why"},
    ]


@pytest.mark.slow
def test_journal_lists_all_steps_and_changes_nothing(kvp2p: Run, node: Node) -> None:
    assert kvp2p("leader", "journal").err == "No journal has rows.\n"
    fill_journal(node)
    assert "The journal of n1 has 2 rows" in kvp2p("status").err
    result = kvp2p("leader", "journal")
    assert result.out.decode().splitlines()[1:] == [
        "n1\t1970-01-01 00:00:01Z\ts\tk\tput\t",
        "n1\t1970-01-01 00:00:01Z\ts\tk\tdelete\tconflict; why",
    ]
    assert "The journal of n2 is unknown" in result.err
    assert "2 rows, 1 conflict." in result.err
    assert node.writes() == []


@pytest.mark.slow
def test_journal_of_another_epoch_is_not_exported(kvp2p: Run, node: Node, tmp_path: Path) -> None:
    fill_journal(node)
    result = kvp2p("leader", "journal", "--export", str(tmp_path))
    assert (result.status, "in another epoch than n1" in result.err) == (3, True)


@pytest.mark.slow
def test_journal_is_discarded_after_a_confirmation(kvp2p: Run, node: Node) -> None:
    fill_journal(node)
    for wrong in (("--discard",), ("--discard", "--export", "lost", "--yes")):
        assert kvp2p("leader", "journal", *wrong).status == 2
    assert kvp2p("leader", "journal", "--discard", "--yes", "--json").document == {"discarded": 2}
    assert node.journal == []


@pytest.mark.long
def test_members_are_listed_and_removed(kvp2p: Run, node: Node) -> None:
    add_members(node)
    node.says = {
        "members": [{**member, "linked": member["name"] == "n1"} for member in node.members]
    }
    lines = kvp2p("member", "list").out.decode().splitlines()
    assert lines[1:] == [
        f"n1\t{'1' * 32}\t{node.url}\tleader\tyes",
        f"n2\t{'2' * 32}\t{node.url}\tnon-voter\tno",
    ]
    result = kvp2p("member", "remove", "n2")
    assert (result.status, "use --yes" in result.err) == (2, True)
    assert node.writes() == []
    assert kvp2p("member", "remove", "n2", "--yes").err.startswith("Removed n2.\n")
    assert node.writes() == [("DELETE", f"/admin/v1/members/{'2' * 32}")]


def test_member_that_reports_a_journal_is_removed_only_with_drop_journal(
    kvp2p: Run, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_members(node)
    report = SimpleNamespace(node_id="2" * 32, status=SimpleNamespace(journal_rows=1))
    monkeypatch.setattr("kvp2p.cli.commands.cluster.ask_members", lambda _: [report])
    assert "use --drop-journal" in kvp2p("member", "remove", "n2", "--yes").err
    assert node.writes() == []
    removed = kvp2p("member", "remove", "n2", "--yes", "--drop-journal").err
    assert removed.startswith("Removed n2.\n")
    assert "`kvp2p access`" in removed
