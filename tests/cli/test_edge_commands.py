"""`kvp2p edge` and `kvp2p status` with real members, to which made-up edges report."""

import os
import random
import signal
from pathlib import Path
from typing import Any

import pytest

from kvp2p.core.data.edges import REWIND_KEY
from kvp2p.core.data.outbox import OutboxReport
from kvp2p.core.edges.messages import BEYOND_FORK
from kvp2p.core.ids import SYSTEM_NAMESPACE, EpochId, Stamp, make_version
from kvp2p.store.reads.replica import Replica
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.screenshots.sample_edges import SampleEdge, admit, report
from tests.cli.real_cluster import Cli, cli, cluster
from tests.waiting import WAIT_S, wait_until

__all__ = ["cli", "cluster"]

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def no_sites(cluster: Cluster) -> None:
    """Remove the sites and the edges of earlier tests."""
    with cluster.client("n2", retry_s=WAIT_S) as admin:
        for edge in admin.edges().edges:
            admin.remove_edge(edge.name)
        for site in admin.sites():
            admin.remove_site(site.name)


def add(cli: Cli, *edges: SampleEdge) -> None:
    """Admit edges, let them report, and wait until n2 shows the reports."""
    admit(cli.cluster.node("n1"), edges)
    report(cli.cluster.members, edges)
    wait_until(lambda: all(edge["release"] for edge in listed(cli, "--site", str(edges[0].site))))


def listed(cli: Cli, *options: str) -> Any:
    return cli("edge", "list", "--json", *options).document["edges"]


def test_member_shows_the_reports_of_the_others_and_silent_edges_are_no_fault(cli: Cli) -> None:
    if (
        cli.cluster.node("n2").pids()["publisher"] is not None
    ):  # an edge of another test has started it
        cli.cluster.restart("n2")
    assert "has no edges" in cli("edge", "list").err
    add(
        cli,
        SampleEdge("till-1", "berlin", "n1", "n1"),
        SampleEdge("till-2", "berlin", "n1", "till-1", lag_ms=12_000),
        SampleEdge("till-3", "berlin", "n1", "till-1", age_ms=5 * 3_600_000 + 60_000),
    )
    head, *rows = (line.split("\t") for line in cli("edge", "list").out.decode().splitlines())
    assert head[:6] == ["EDGE", "SITE", "STATE", "UPSTREAM", "LAG", "LAST CONTACT"]
    assert [row[:5] for row in rows[:2]] == [
        ["till-1", "berlin", "current", "n1", "0 ms"],
        ["till-2", "berlin", "behind", "till-1", "12 s"],
    ]
    assert rows[2][3:6] == ["-", "?", "5 h ago"]
    assert "No edge has the site 'paris'" in cli("edge", "list", "--site", "paris").err
    wait_until(lambda: cli("status").status == 0)
    assert "3 edges in 1 site: 1 current, 1 behind, 1 " in cli("status").err
    assert cli.cluster.node("n2").pids()["publisher"] is None, "status must not start a publisher"
    assert cli("status", "--json", node="n1").document["edges"]["unanswered"] == []
    assert cli.cluster.node("n1").metric("kvp2p_cluster_edge_lag_seconds") == 12


def test_edges_are_changed_and_removed_only_as_a_whole_and_after_a_question(cli: Cli) -> None:
    add(cli, *(SampleEdge(f"oslo-{letter}", "oslo", "n1", "n1") for letter in "abc"))
    assert cli("site", "set", "bergen", "--read", "x*").status == 0
    changed = cli("edge", "set", "oslo-a", "--site", "bergen", "--forget-after", "600", "--yes")
    withdrawal, _, result = changed.err.splitlines()
    assert withdrawal == "This withdraws from the edge oslo-a: read settings, read menu-*."
    assert result == "oslo-a is in the site bergen, and is forgotten after 10 min of silence."
    edge = cli("edge", "set", "oslo-a", "--site", "oslo", "--yes", "--json").document
    assert edge == {"name": "oslo-a", "site": "oslo", "forget_after_s": 600}
    assert cli("edge", "set", "oslo-a").status == 2
    assert "no edge has the name '..'" in cli("edge", "set", "..", "--site", "oslo").err
    assert "use --yes" in cli("edge", "remove", "oslo-a").err
    assert "nothing was removed" in cli("edge", "remove", "oslo-a", "oslo-z", "--yes").err
    assert len(listed(cli, "--site", "oslo")) == 3
    assert cli("edge", "remove", "oslo-a", "oslo-c", "oslo-a", "--yes").status == 0
    assert [edge["name"] for edge in listed(cli, "--site", "oslo")] == ["oslo-b"]
    assert "has edges, such as oslo-b" in cli("site", "remove", "oslo", "--yes").err
    assert "oslo\t1 unconfirmed\tsettings, menu-*\t-\t-\t-\n" in cli("site", "list").out.decode()
    assert "use --yes" in cli("site", "remove", "oslo", "--with-edges").err
    assert cli("site", "remove", "oslo", "--with-edges", "--yes").status == 0
    assert (listed(cli, "--site", "oslo"), b"oslo" in cli("site", "list").out) == ([], False)


def test_removal_and_replacement_warn_of_writes_that_another_member_knows_of(
    cli: Cli, tmp_path: Path
) -> None:
    busy = SampleEdge("busy", "riga", "n1", "n1", outbox=OutboxReport(3, 1, 300_000))
    add(cli, busy, SampleEdge("idle", "riga", "n1", "n1"))
    writes = "3 waiting for 5 min, 1 failed"
    assert f"\t{writes}\t" in cli("edge", "list", "--site", "riga").out.decode()
    assert f"Their queued writes: {writes}." in cli("status").err
    warning = f"busy has reported queued writes: {writes}."
    for command in (("edge", "remove", "busy", "idle"), ("site", "remove", "riga", "--with-edges")):
        unconfirmed = cli(*command).err
        assert (warning in unconfirmed, unconfirmed.count("Warning")) == (True, 1)
    token = cli("join-token", "create", "--site", "riga", "--uses", "2", "--json").document
    replace = ("init", "--join", token["join_token"], "--replace", "--dir")
    unasked = cli(*replace, f"{tmp_path}/busy")
    assert (unasked.status, warning in unasked.err, "use --yes" in unasked.err) == (2, True, True)
    done = cli(*replace, f"{tmp_path}/busy", "--yes")
    assert (done.status, done.err.count(warning)) == (0, 1), done.err
    done = cli(*replace, f"{tmp_path}/idle")
    assert (done.status, "Warning" in done.err) == (0, False), done.err


def test_status_names_a_copy_that_reports_to_another_member(cli: Cli) -> None:
    original = SampleEdge("twin", "turin", "n1", "n1", age_ms=30_000)
    add(cli, original)
    copy, nodes = original._replace(member="n2"), cli.cluster.members
    report(nodes, [copy, copy._replace(age_ms=0)], instance=b"copy")
    report(nodes, [original._replace(age_ms=0)])
    wait_until(lambda: "Two processes report as the edge twin" in cli("status").err)


def test_rewind_names_the_edges_beyond_the_fork_and_asks(cli: Cli) -> None:
    def stored() -> bytes | None:
        with Replica(cli.cluster.node("n2").directory) as replica, replica.view() as view:
            return view.stored_row(SYSTEM_NAMESPACE, REWIND_KEY)

    liar = SampleEdge("liar", "dublin", "n2", "", problem=f"{BEYOND_FORK} 7")
    elsewhere = make_version(9, Stamp(1), EpochId(b"else"))
    add(cli, liar, liar._replace(name="stuck", position=elsewhere))
    wait_until(lambda: "claim to have writes which the cluster lacks: stuck." in cli("status").err)
    unasked = cli("edge", "rewind")
    assert (unasked.status, "lacks: stuck." in unasked.err, stored()) == (2, True, None)
    done = cli("edge", "rewind", "--yes", "--json").document
    assert done["edges"] == ["stuck"]
    assert (stored() or b"").endswith(done["epoch"].encode())


def test_list_and_status_say_what_to_do_about_an_unknown_signing_key(cli: Cli) -> None:
    add(cli, SampleEdge("deceived", "lisbon", "n1", "n1", key=(1, bytes(32))))
    row = cli("edge", "list", "--site", "lisbon").out.decode().splitlines()[1].split("\t")
    assert (row[2:5], "kvp2p edge remove" in row[-1]) == (["behind", "-", "?"], True)
    wait_until(lambda: "unknown signing key: deceived. A removed member" in cli("status").err)


def test_adopt_changes_nothing_in_a_cluster_that_was_not_restored(cli: Cli) -> None:
    done = cli("edge", "adopt")
    assert (done.status, done.err) == (0, "No edge waits for adoption; nothing was changed.\n")


def test_edges_with_the_longest_texts_do_not_hide_the_others(cli: Cli) -> None:
    noise = random.Random(1)
    letters = [chr(code_point) for code_point in range(0x20000, 0x2A000)]
    texts = ["".join(noise.choices(letters, k=900)) for _ in range(120)]
    add(
        cli, *(SampleEdge(f"z{n:062}", "z", "n1", "", problem=text) for n, text in enumerate(texts))
    )
    assert [edge["problems"] for edge in listed(cli, "--site", "z")] == [
        [f"it reports {text!r}"] for text in texts
    ]


def test_member_whose_publisher_hangs_is_named(cli: Cli) -> None:
    add(cli, SampleEdge("hidden", "vienna", "n1", "n1"))
    publisher = cli.cluster.node("n1").pids()["publisher"]
    os.kill(publisher, signal.SIGSTOP)
    try:
        wait_until(lambda: "The reports that reach n1 are missing." in cli("status").err)
        assert [edge["state"] for edge in listed(cli, "--site", "vienna")] == ["unknown"]
    finally:
        os.kill(publisher, signal.SIGCONT)
