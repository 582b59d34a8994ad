"""The promises of `kvp2p rollout`, with real `sync` processes."""

import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvp2p import Client
from scripts.programs.other_commits import checkout_of, has_history
from tests.system.cluster.rig import running_cluster
from tests.system.delivery.rig import AFTER_CHANGE, Fleet
from tests.system.edges.rig import EdgeCluster
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

OLD = {"a": b"old", "gone": b"old"}
NEW = {"a": b"new", "d/added": b"new"}
BAD = NEW | {"a": b"bad"}


def two_stages(fleet: Fleet) -> tuple[str, str]:
    first, second = fleet.namespace(OLD), fleet.namespace(OLD)
    fleet.machine("first", first)
    fleet.machine("second", second)
    return first, second


def roll_out_bad_and_good(fleet: Fleet) -> None:
    first, second = two_stages(fleet)
    before = list(fleet.kv.list(second))
    printed = fleet.run(*fleet.rollout(BAD, first, second), status=8)
    assert "first: the check exited with 1: bad word" in printed
    assert fleet.keys(first) == fleet.files("first") == OLD
    assert list(fleet.kv.list(second)) == before
    assert fleet.report("first").refused is None
    fleet.run(*fleet.rollout(NEW, first, second))
    assert fleet.keys(first) == fleet.keys(second) == fleet.files("second") == NEW


def test_bad_change_stops_at_the_first_stage_and_a_good_one_reaches_all(fleet: Fleet) -> None:
    roll_out_bad_and_good(fleet)


@pytest.mark.long
def test_failure_in_the_last_stage_brings_back_all_that_the_keys_had(fleet: Fleet) -> None:
    first, second = two_stages(fleet)
    headers = {"cache-control": "max-age=1"}
    fleet.kv.put(first, "gone", bytes(300_000), metadata=[1], headers=headers, expires_in_s=3_600)
    before = fleet.run("export", first)
    check = ("--check", f"{AFTER_CHANGE}test $KVP2P_STAGE != {second}")
    assert "has passed" in fleet.run(*fleet.rollout(NEW, first, second), *check, status=8)
    assert fleet.run("export", first) == before
    assert fleet.files("first") == fleet.keys(first)
    assert fleet.files("second") == OLD


@pytest.mark.long
def test_second_rollout_is_refused_and_another_writer_is_left_alone(fleet: Fleet) -> None:
    first, second = two_stages(fleet)
    running = fleet.held_in_check(*fleet.rollout(NEW, first, second))
    assert "another rollout" in fleet.run(*fleet.rollout(BAD, second), status=3)
    assert "other files" in fleet.run(*fleet.rollout(BAD, first, second), "--continue", status=3)
    assert "a --check" in fleet.run(*fleet.rollout(NEW, first, second), "--continue", status=3)
    fleet.kv.put(first, "a", "by hand")
    fleet.go()
    assert "a: changed meanwhile, and left alone" in running.ends_with(8)
    assert (fleet.keys(first), fleet.keys(second)) == (OLD | {"a": b"by hand"}, OLD)


@pytest.mark.long
def test_rollout_can_repair_a_machine_that_refuses_the_present_keys(fleet: Fleet) -> None:
    fleet.machine("till", space := fleet.namespace(BAD))
    fleet.kv.put_many(fleet.health, {"junk": b"\xff", "deep": b'{"a":' * 5_000})
    fleet.run(*fleet.rollout(NEW, space))
    assert fleet.files("till") == NEW


@pytest.mark.long
def test_stage_without_a_sign_of_health_changes_nothing(fleet: Fleet) -> None:
    space = fleet.namespace(OLD)
    assert "sign of health" in fleet.run("rollout", fleet.source(NEW), "--stage", space, status=2)
    assert "no machine reports" in fleet.run(*fleet.rollout(NEW, space), "--timeout", 1, status=3)
    assert fleet.keys(space) == OLD


@pytest.mark.long
@pytest.mark.parametrize("how", ["its report has expired", "it does not answer"])
def test_machine_that_falls_silent_after_the_change_fails_it(fleet: Fleet, how: str) -> None:
    machine = fleet.machine("till", space := fleet.namespace(OLD), "--report-lifetime", 600)
    command = [*fleet.rollout(NEW, space), "--check", "true"]
    running = fleet.held_in_check(*command)
    running.process.terminate()
    assert "--continue" in running.ends_with(9)
    machine.process.kill()
    if "expired" in how:
        fleet.kv.put(fleet.health, "till", fleet.keys(fleet.health)["till"] or b"", expires_in_s=1)
    timeout_s = 60 if "expired" in how else 2
    assert f"till: {how}" in fleet.run(*command, "--continue", "--timeout", timeout_s, status=8)
    assert fleet.keys(space) == OLD


@pytest.mark.long
def test_machine_that_dies_during_the_bake_fails_it_with_a_live_report(fleet: Fleet) -> None:
    machine = fleet.machine("till", space := fleet.namespace(OLD), "--report-lifetime", 600)
    options = ("--check", f"{AFTER_CHANGE}kill -9 {machine.process.pid}", "--timeout", 15)
    assert "till: it does not answer" in fleet.run(*fleet.rollout(NEW, space), *options, status=8)


@pytest.mark.exhaustive
def test_closed_shop_is_listed_and_counts_once(fleet: Fleet, cluster: EdgeCluster) -> None:
    space = fleet.namespace(OLD)
    edges = {}
    for shop in ("berlin", "oslo"):
        token = fleet.token("--read", space, "--write-only", fleet.health)
        prefixes = {fleet.health: ["{site}/"]}
        fleet.kv.set_site(shop, read=[space], write_only=[fleet.health], write_prefixes=prefixes)
        edges[shop] = edge = cluster.join_edge(f"{shop}-1", site=shop)
        fleet.machine(shop, space, "--url", edge.url, "--token", token, "--report-lifetime", 600)
    assert edges["oslo"].stop() == 0
    command = fleet.rollout(NEW, space)
    assert "--closed-max allows 0" in fleet.run(*command, "--timeout", 1, status=3)
    printed = fleet.run(*command, "--timeout", 15, "--closed-max", 1)
    assert "closed before the change: oslo-1 (site oslo)" in printed
    assert (fleet.files("berlin"), fleet.files("oslo")) == (NEW, OLD)
    edges["oslo"].start()
    wait_until(lambda: fleet.files("oslo") == NEW)


@pytest.mark.exhaustive
@pytest.mark.parametrize("key", ["a", "created"])
def test_late_upload_of_a_paused_rollout_is_refused_after_the_undo(fleet: Fleet, key: str) -> None:
    fleet.machine("till", space := fleet.namespace(OLD))
    paused = fleet.start(*fleet.rollout({key: bytes(300_000)}, space), dies_at="STOP:upload:1")
    paused.wait_for("STOP now")
    fleet.run("rollout", "--undo", "--stage", space)
    paused.process.send_signal(signal.SIGCONT)
    assert "another command" in paused.ends_with(9)
    assert fleet.keys(space) == fleet.files("till") == OLD


@pytest.mark.exhaustive
def test_release_before_serves_rollouts_also_when_its_leader_dies(short_tmp_path: Path) -> None:
    """In a copy without the history, the nodes run the working tree."""
    checkout = checkout_of("0.3.0") if has_history() else None
    with running_cluster(3, checkout=checkout) as cluster, ExitStack() as stack:
        fleet = Fleet(",".join(cluster.urls), cluster.token, short_tmp_path, stack)
        roll_out_bad_and_good(fleet)
        fleet.machine("till", space := fleet.namespace(OLD))
        running = fleet.held_in_check(*fleet.rollout(NEW, space))
        cluster.kill(cluster.leader())
        fleet.go()
        running.ends_with(0)
        assert fleet.keys(space) == fleet.files("till") == NEW


@pytest.mark.long
def test_undo_that_loses_the_race_with_the_end_does_not_claim_success(fleet: Fleet) -> None:
    stages = two_stages(fleet)
    running = fleet.held_in_check(*fleet.rollout(NEW, *stages))
    undo = fleet.start("rollout", "--undo", "--stage", stages[1], dies_at="STOP:write:1")
    undo.wait_for("STOP now")
    fleet.go()
    running.ends_with(0)
    undo.process.send_signal(signal.SIGCONT)
    assert "no unfinished rollout" in undo.ends_with(1)
    assert list(map(fleet.keys, stages)) == [NEW, NEW]


@pytest.mark.long
def test_undo_needs_all_stages_but_not_the_reports(fleet: Fleet) -> None:
    first, second = two_stages(fleet)
    running = fleet.held_in_check(*fleet.rollout(NEW, first, second))
    running.process.terminate()
    running.ends_with(9)
    undo = ("rollout", "--undo", "--stage", second, "--token")
    assert "no right there" in fleet.run(*undo, fleet.token("--write", second), status=9)
    token = fleet.token("--write", first, "--write", second)
    assert "the reports cannot be read" in fleet.run(*undo, token)
    assert fleet.keys(first) == fleet.keys(second) == OLD


@pytest.mark.long
def test_check_fails_an_earlier_stage_that_has_passed(fleet: Fleet) -> None:
    first, second = two_stages(fleet)
    once = f"{AFTER_CHANGE}mkdir checked-$KVP2P_STAGE"
    printed = fleet.run(*fleet.rollout(NEW, first, second), "--check", once, status=8)
    assert f"Failed: {first}: the check" in printed.partition("Stage 2 of 2")[2]


@pytest.mark.long
def test_saved_values_do_not_take_the_quota_that_the_undo_needs(fleet: Fleet) -> None:
    account = fleet.kv.admin("POST", "/accounts", {"name": "small"})["id"]
    fleet.run("account", "quota", account, "--bytes", 350_000)
    token = fleet.token("--account", account, "--permission", "admin")
    with Client(fleet.kv.url, token) as kv:
        for stage in ("one", "two"):
            kv.put(kv.create_namespace(stage).id, "a", bytes(100_000))
        options = (
            "--bake",
            0,
            "--check",
            f"{AFTER_CHANGE}test $KVP2P_STAGE = one",
            "--token",
            token,
        )
        fleet.run("rollout", fleet.source(BAD), "--stage=one", "--stage=two", *options, status=8)
        assert kv.get("one", "a") == kv.get("two", "a") == bytes(100_000)


@pytest.mark.long
def test_undo_names_a_stage_whose_reserved_key_was_deleted(fleet: Fleet) -> None:
    first, second = two_stages(fleet)
    running = fleet.held_in_check(*fleet.rollout(NEW, first, second))
    fleet.kv.delete(first, ".kvp2p/rollout")
    fleet.go()
    running.ends_with(9)
    printed = fleet.run("rollout", "--undo", "--stage", second, status=9)
    assert f"{first} may have the change" in printed
    assert b"old" in fleet.keys(first).values(), "the saved values stay"
