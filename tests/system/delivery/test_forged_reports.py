"""With the set-up of the guide, a shop cannot decide about a stage that it does not hold."""

import re
import shlex
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
import pytest

import kvp2p
from kvp2p import Client
from kvp2p.client import RequestFailed
from kvp2p.tools.rollout.report_scope import possible_forgers
from kvp2p.tools.sync.reports import SyncReport
from tests.system.delivery.rig import Fleet
from tests.system.edges.rig import EdgeCluster
from tests.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

GUIDE = (Path(kvp2p.__file__).parent / "docs/guides/use/rollout.md").read_text(encoding="utf-8")
CANARY, REST = "config-canary", "config-rest"
OLD, NEW = {"a": b"old"}, {"a": b"new"}


def follow_guide(fleet: Fleet) -> dict[str, str]:
    """Run the set-up of the guide, also for Paris in the last stage. Return the tokens by name."""
    block = re.findall(r"```sh\n(.*?)```", GUIDE, re.DOTALL)[0].replace("\\\n", "")
    lines = [line for line in block.splitlines() if line.startswith("kvp2p ")]
    lines += [
        line.replace("berlin", "paris").replace(CANARY, REST) for line in lines if "berlin" in line
    ]
    for title in (CANARY, "config-eu", REST):
        fleet.kv.put_many(fleet.kv.create_namespace(title).id, OLD)
    fleet.health = fleet.kv.create_namespace("health").title
    tokens = {}
    for words in map(shlex.split, lines):
        printed = fleet.run(*words[1:])
        if words[1:3] == ["token", "create"]:
            tokens[words[3]] = re.findall(r"kv_[\w-]+", printed)[0]
    return tokens


@contextmanager
def forging(fleet: Fleet, forgers: Sequence[Client], keys: Sequence[str]) -> Iterator[None]:
    """Answer each roll call under all keys. A real forger would guess the versions."""
    is_over = threading.Event()

    def forge() -> None:
        while not is_over.wait(0.3):
            found = {stage: fleet.kv.find(stage, ".kvp2p/rollout") for stage in (CANARY, REST)}
            versions = {stage: key.version for stage, key in found.items() if key}
            report = msgspec.json.encode(SyncReport(dict.fromkeys(found), rollouts=versions))
            for forger in forgers:
                for key in keys:
                    with suppress(RequestFailed):
                        forger.put("health", key, report, expires_in_s=600)

    (thread := threading.Thread(target=forge)).start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def test_shop_can_neither_pass_nor_block_the_canary(fleet: Fleet, cluster: EdgeCluster) -> None:
    tokens = follow_guide(fleet)
    berlin, paris = (cluster.join_edge(f"{shop}-1", site=shop) for shop in ("berlin", "paris"))
    at_berlin = ("--url", berlin.url, "--token", tokens["berlin"], "--report-lifetime", 600)
    job = ("--token", tokens["ci"])

    def change_that_kills_the_canary_is_undone() -> None:
        till = fleet.machine("till", CANARY, *at_berlin)
        (key,) = fleet.keys("health")
        with (
            Client(paris.url, tokens["paris"], retry_s=WAIT_S) as through_edge,
            Client(cluster.member.url, tokens["paris"], retry_s=WAIT_S) as at_member,
            forging(fleet, [through_edge, at_member], [key, "paris/ghost", "ghost"]),
        ):
            running = fleet.held_in_check(*fleet.rollout(NEW, CANARY, REST), *job)
            till.process.kill()
            till.process.wait()
            fleet.kv.delete("health", key)  # as at its expiry
            fleet.go()
            assert "berlin/till: its report has expired" in running.ends_with(8)
        assert fleet.keys(CANARY) == fleet.keys(REST) == OLD

    def reports_of_other_and_removed_shops_block_nothing() -> None:
        fleet.machine("till", CANARY, *at_berlin)
        wait_until(lambda: fleet.kv.get("health", "paris/ghost"))
        fleet.run("site", "remove", "paris", "--with-edges", "--yes")
        assert "has passed on 1 machine" in fleet.run(*fleet.rollout(NEW, CANARY), *job)
        assert fleet.files("till") == NEW
        status = fleet.run("rollout", "--status", "--reports", "health", "--stage", CANARY, *job)
        assert "reports that do not count: paris/ghost" in status

    def site_that_could_forge_reports_is_refused_with_the_cure() -> None:
        fleet.kv.set_site("rome", read=[REST], write_only=["heal*"])
        rome = cluster.join_edge("rome-1", site="rome")
        forged = msgspec.json.encode(SyncReport({CANARY: None}))
        with Client(rome.url, rome.token, retry_s=WAIT_S) as through_edge:
            through_edge.put("health", "-ghost; \x1b", forged)
            printed = fleet.run(*fleet.rollout(OLD, CANARY), *job, status=3)
            assert "own prefix: rome" in printed
            assert fleet.keys(CANARY) == NEW
            for command in re.findall(r"^  kvp2p (.*)", printed, re.MULTILINE):
                fleet.run(*shlex.split(command))
            with pytest.raises(RequestFailed, match="only keys that begin with"):
                through_edge.put("health", "ghost", forged)
        assert "has passed on 1 machine" in fleet.run(*fleet.rollout(OLD, CANARY), *job)
        fleet.kv.grant_to_site("rome", write_prefixes={"health": ["berlin/"]})
        printed = fleet.run(*fleet.rollout(NEW, CANARY), *job, status=3)
        (command,) = re.findall(r"^  kvp2p (.*)", printed, re.MULTILINE)
        fleet.run(*shlex.split(command.replace("RIGHTS", f"--read {REST}")))
        assert possible_forgers(fleet.kv.namespace_sites("health")) == []

    change_that_kills_the_canary_is_undone()
    reports_of_other_and_removed_shops_block_nothing()
    site_that_could_forge_reports_is_refused_with_the_cure()


def refusal_of(fleet: Fleet, stage: str) -> bytes:
    """Return a report that refuses the change that a stage has now."""
    found = fleet.kv.find(stage, ".kvp2p/rollout")
    assert found is not None
    return msgspec.json.encode(SyncReport({stage: None}, "no", {stage: found.version}))


def test_site_counts_only_for_its_stage_and_only_while_it_holds_that(fleet: Fleet) -> None:
    first, second = fleet.namespace(OLD), fleet.namespace(OLD)
    for site, stage in (("oslo", first), ("lost", first), ("riga", second)):
        fleet.kv.set_site(site, read=[stage])
    _, lost, _ = (
        fleet.machine("oslo/till", first),
        fleet.machine("lost/till", first, "--report-lifetime", 600),
        fleet.machine("riga/till", second),
    )
    running = fleet.held_in_check(*fleet.rollout(NEW, first, second), "--require-sites")
    lost.process.kill()
    fleet.kv.remove_site("lost")
    fleet.kv.put_many(fleet.health, dict.fromkeys(("riga/x", "x"), refusal_of(fleet, first)))
    fleet.go()
    assert running.ends_with(0).count("has passed on 1 machine") == 2


def test_refusal_names_the_option_that_leaves_out_machines_at_members(fleet: Fleet) -> None:
    fleet.machine("without-site", stage := fleet.namespace(OLD))
    output = fleet.run(*fleet.rollout(NEW, stage), "--require-sites", "--timeout", 1, status=3)
    assert "as --require-sites demands; leave that out for machines at members" in output


def test_continued_rollout_still_demands_sites(fleet: Fleet) -> None:
    fleet.kv.set_site("bern", read=[stage := fleet.namespace(OLD)])
    fleet.machine("bern/till", stage)
    fleet.machine("without-site", stage)
    command = fleet.rollout(NEW, stage)
    running = fleet.held_in_check(*command, "--require-sites")
    running.process.terminate()
    running.ends_with(9)
    assert "has passed on 1 machine" in fleet.run(*command, "--check", "true", "--continue")


def test_unwanted_and_large_values_take_no_room(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvp2p.client.client.MIRROR_BYTES_MAX", 10_000)
    flood = {f"paris/{number}": bytes(1_000) for number in range(100)}
    fleet.kv.put_many(fleet.health, flood | {"berlin/a": b"1", "berlin/large": bytes(100_000)})
    mirror = fleet.kv._follow_small_values(fleet.health, lambda key: key.startswith("berlin/"))
    assert mirror.snapshot() == {"berlin/a": b"1"}
    fleet.kv.put_many(fleet.health, flood | {"berlin/a": bytes(100_000)})
    fleet.kv.put(fleet.health, "berlin/b", b"2")
    wait_until(lambda: mirror.snapshot() == {"berlin/b": b"2"})


def test_report_behind_an_edge_has_the_name_of_its_site(fleet: Fleet, cluster: EdgeCluster) -> None:
    fleet.kv.set_site("kiel", read=[stage := fleet.namespace(OLD)], write_only=[fleet.health])
    edge = cluster.join_edge("kiel-1", site="kiel")
    options = ("--to", "till", "--once", "--url", edge.url, "--reports", fleet.health)
    for name in ("till", "kiel/own"):
        fleet.run("sync", stage, *options, "--name", name, "--report-lifetime", 600)
    assert fleet.keys(fleet.health).keys() == {"kiel/till", "kiel/own"}
