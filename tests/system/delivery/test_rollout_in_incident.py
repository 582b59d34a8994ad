"""A rollout while a check fails already, and while tills close. `--status` shows it."""

import json
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
import pytest

from kvp2p.tools.sync.reports import SyncReport
from scripts.programs.other_commits import checkout_of, has_history, python_of
from tests.programs import KVP2P
from tests.system.delivery.rig import AFTER_CHANGE, Fleet, Running
from tests.system.edges.rig import EdgeCluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

OLD, NEW, FAULTY, BAD = ({"a": word} for word in (b"old", b"new", b"faulty", b"bad"))
# Like "no error for 30 s": it still fails after the repair.
STILL_FAILS = "echo errors; false"


def tills(fleet: Fleet, stage: str, *names: str) -> list[Running]:
    return [fleet.machine(name, stage, "--report-lifetime", 600) for name in names]


def shut_down(till: Running, signal_number: int = signal.SIGTERM) -> None:
    till.process.send_signal(signal_number)
    till.ends_with(128 + signal_number)
    assert till.warnings == []


def document_in(output: str) -> Any:
    return json.JSONDecoder().raw_decode(output, output.index("{"))[0]


def status_of(fleet: Fleet, *stages: str) -> Any:
    named = [f"--stage={stage}" for stage in stages]
    return document_in(fleet.run("rollout", "--status", "--json", *named))


def machines_in(stage: Any) -> dict[str, str]:
    return {each["name"]: f"{each['state']} {each['files']}" for each in stage["machine_states"]}


# --- the check


def test_repair_stays_although_the_check_still_fails(fleet: Fleet) -> None:
    first, second = fleet.namespace(FAULTY), fleet.namespace(FAULTY)
    fleet.machine("first", first)
    fleet.machine("second", second)
    command = [*fleet.rollout(OLD, first, second), "--check", STILL_FAILS]
    before = list(fleet.kv.list(first))
    printed = fleet.run(*command, status=3)
    assert "before the change, the check exited with 1: errors" in printed
    assert "add --repair" in printed
    assert list(fleet.kv.list(first)) == before
    assert f"the check still fails in {first}, {second}" in fleet.run(*command, "--repair")
    assert fleet.keys(first) == fleet.keys(second) == OLD
    assert fleet.files("first") == fleet.files("second") == OLD


def test_check_that_fails_before_a_later_stage_undoes_nothing(fleet: Fleet) -> None:
    first, second = fleet.namespace(FAULTY), fleet.namespace(FAULTY)
    command = ["rollout", fleet.source(OLD), "--stage", first, "--stage", second, "--bake", 0]
    command += ["--check", f"test $KVP2P_STAGE = {first} || mkdir passed-once"]
    assert "nothing is undone" in fleet.run(*command, status=9)
    assert (fleet.kv.get(first, "a"), fleet.kv.get(second, "a")) == (b"old", b"faulty")
    fleet.run(*command, "--continue", "--repair")
    assert fleet.keys(first) == fleet.keys(second) == OLD


def test_killed_repair_is_continued_as_a_repair(fleet: Fleet) -> None:
    stage = fleet.namespace(FAULTY)
    command = ["rollout", fleet.source(OLD), "--stage", stage, "--bake", 0, "--check"]
    kills = "test $KVP2P_PHASE = waiting || kill -9 $PPID; false"
    fleet.run(*command, kills, "--repair", status=-signal.SIGKILL)
    assert "had failed before the change" in fleet.run("rollout", "--status", "--stage", stage)
    fleet.run(*command, STILL_FAILS, "--continue")
    assert fleet.keys(stage) == OLD


def test_refusal_stops_a_repair_at_once_and_the_faulty_files_do_not_return(fleet: Fleet) -> None:
    first, second = fleet.namespace(FAULTY), fleet.namespace(FAULTY)
    [picky] = tills(fleet, first, "picky")
    fleet.machine("first", first, "--check", "true")
    fleet.machine("second", second, "--check", "true")
    command = [*fleet.rollout(BAD, first, second), "--closed-max", "100%"]
    printed = fleet.run(*command, "--repair", "--warm-up", "1h", status=9)
    assert "picky: the check exited with 1: bad word" in printed
    wait_until(lambda: fleet.files("first") == BAD)
    assert fleet.files("picky") == fleet.files("second") == FAULTY
    assert machines_in(status_of(fleet, first)["stages"][0])["picky"] == "refused last_good"
    shut_down(picky)
    fleet.run(*command, "--continue", "--warm-up", 0)
    assert fleet.keys(first) == fleet.keys(second) == fleet.files("second") == BAD


def test_crashed_till_counts_as_closed_in_a_repair(fleet: Fleet) -> None:
    _, crashes = tills(fleet, stage := fleet.namespace(FAULTY), "stays", "crashes")
    command = [*fleet.rollout(OLD, stage), "--repair", "--closed-max", 1]
    running = fleet.held_in_check(*command)
    crashes.process.kill()
    crashes.process.wait()
    fleet.kv.delete(fleet.health, "crashes")  # as if it had expired
    fleet.go()
    assert "closed after the change: crashes: its report has expired" in running.ends_with(0)
    assert fleet.keys(stage) == OLD


def test_no_check_runs_during_the_warm_up(fleet: Fleet) -> None:
    stage = fleet.namespace(OLD)
    command = ["rollout", fleet.source(NEW), "--stage", stage, "--bake", 0]
    command += ["--check", "echo $KVP2P_PHASE >> checks"]
    running = fleet.start(*command, "--warm-up", "1h")
    running.wait_for("after a warm-up of 3600 s")
    assert "baking; the warm-up ends in" in fleet.run("rollout", "--status", "--stage", stage)
    assert (fleet.folder / "checks").read_text() == "waiting\n"
    started = time.monotonic()
    fleet.run(*command, "--continue", "--warm-up", "3s")
    assert time.monotonic() - started >= 3
    assert (fleet.folder / "checks").read_text() == "waiting\nbaking\n"


@pytest.mark.parametrize(
    ("check", "status", "files"),
    [("! mkdir failed-once", 0, NEW), pytest.param("false", 8, OLD, marks=pytest.mark.exhaustive)],
)
def test_failed_check_is_tolerated_but_the_last_one_must_pass(
    fleet: Fleet, check: str, status: int, files: dict[str, bytes]
) -> None:
    stage = fleet.namespace(OLD)
    command = ["rollout", fleet.source(NEW), "--stage", stage, "--bake", 0]
    command += ["--check", AFTER_CHANGE + check, "--failed-checks-max", 1]
    assert fleet.run(*command, status=status).count("tolerated (1 of 1)") == 1
    assert fleet.keys(stage) == files


def test_refusal_fails_at_once_whatever_is_tolerated(fleet: Fleet) -> None:
    tills(fleet, stage := fleet.namespace(OLD), "picky")
    fleet.machine("other", stage, "--check", "true")
    options = ("--closed-max", "100%", "--failed-checks-max", "100%", "--warm-up", "1h")
    assert "1 machine refused" in fleet.run(*fleet.rollout(BAD, stage), *options, status=8)
    assert fleet.keys(stage) == fleet.files("other") == OLD


# --- tills that close


@pytest.mark.parametrize("signal_number", [signal.SIGTERM, signal.SIGINT])
def test_till_that_is_shut_down_in_the_bake_counts_as_closed(
    fleet: Fleet, signal_number: int
) -> None:
    _, closes = tills(fleet, stage := fleet.namespace(OLD), "stays", "closes")
    running = fleet.held_in_check(*fleet.rollout(NEW, stage), "--closed-max", "50%")
    shut_down(closes, signal_number)
    fleet.go()
    printed = running.ends_with(0)
    assert "closed after the change: closes: it has ended" in printed
    assert "has passed on 1 machine" in printed
    assert fleet.keys(stage) == fleet.files("closes") == NEW
    assert "closed" not in fleet.run(*fleet.rollout(OLD, stage)), "no roll call waits for it"


def test_last_till_that_closes_fails_the_bake(fleet: Fleet) -> None:
    [only] = tills(fleet, stage := fleet.namespace(OLD), "only")
    running = fleet.held_in_check(*fleet.rollout(NEW, stage), "--closed-max", "100%")
    shut_down(only)
    fleet.go()
    assert "no machine has finished the bake" in running.ends_with(8)
    assert fleet.keys(stage) == OLD


@pytest.mark.exhaustive
@pytest.mark.parametrize("why", ["it does not answer", "it has ended"])
def test_till_that_crashes_or_never_ran_the_change_is_not_closed(fleet: Fleet, why: str) -> None:
    tills(fleet, stage := fleet.namespace(OLD), "stays")
    # Its reload of the change is the end of this till.
    ends = f"kill -{'TERM' if 'ended' in why else 'KILL'} $PPID; sleep 5"
    fleet.machine("ends", stage, "--reload", f"if grep -q new {{}}/a; then {ends}; fi")
    command = [*fleet.rollout(NEW, stage), "--closed-max", "100%", "--timeout", 10]
    assert f"ends: {why}" in fleet.run(*command, status=8)
    assert fleet.keys(stage) == OLD


@pytest.mark.parametrize("first", ["sync", "edge"])
def test_shop_that_is_shut_down_counts_once_whichever_ends_first(
    fleet: Fleet, cluster: EdgeCluster, first: str
) -> None:
    tills(fleet, stage := fleet.namespace(OLD), "stays")
    shop, prefixes = f"{first}-shop", {fleet.health: ["{site}/"]}
    fleet.kv.grant_to_site(shop, read=[stage], write_only=[fleet.health], write_prefixes=prefixes)
    edge = cluster.join_edge(f"{shop}-1", site=shop)
    till = fleet.machine("till", stage, "--url", edge.url, "--report-lifetime", 600)
    running = fleet.held_in_check(*fleet.rollout(NEW, stage), "--closed-max", 1)
    if first == "sync":
        shut_down(till)
    assert edge.stop() == 0
    fleet.go()
    why = "it has ended" if first == "sync" else "its edge was shut down"
    assert f"closed after the change: {shop}/till: {why}" in running.ends_with(0)
    assert fleet.keys(stage) == NEW


@contextmanager
def answering(fleet: Fleet, stage: str, names: set[str]) -> Iterator[None]:
    """Write the reports of many tills. A till that leaves `names` ends cleanly."""
    is_over = threading.Event()
    reports = {name: SyncReport({stage: None}) for name in names}

    def answer() -> None:
        found = fleet.kv.find(stage, ".kvp2p/rollout")
        for name, last in reports.items():
            ended = msgspec.structs.replace(last, running={}, ended={stage: None})
            running = SyncReport({stage: None}, rollouts={stage: found.version} if found else {})
            reports[name] = running if name in names else ended
        fleet.kv.put_many(fleet.health, {k: msgspec.json.encode(v) for k, v in reports.items()})

    def keep_answering() -> None:
        while not is_over.wait(0.3):
            answer()

    answer()
    (thread := threading.Thread(target=keep_answering)).start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


@pytest.mark.exhaustive
@pytest.mark.parametrize(("closing", "status"), [(20, 0), (21, 8)])
def test_five_percent_of_400_tills_are_20(fleet: Fleet, closing: int, status: int) -> None:
    stage, names = fleet.namespace(OLD), {f"till-{number:03}" for number in range(400)}
    with answering(fleet, stage, names):
        command = [*fleet.rollout(NEW, stage), "--closed-max", "5%"]
        running = fleet.held_in_check(*command)
        names.difference_update(sorted(names)[:closing])
        wait_until(lambda: fleet.report(f"till-{closing - 1:03}").has_ended)
        text = fleet.run("rollout", "--status", "--stage", stage)
        assert f"{closing} ended, with the new files: till-000, " in text
        assert f"{400 - closing} running, with the new files" in text
        printed = fleet.run(*command, "--check=true", "--continue", "--timeout=10", status=status)
    excess = "closed machines: 21 of 400; --closed-max allows 5%, which is 20"
    assert (excess if status else "has passed on 380 machines") in printed
    fleet.go()
    running.ends_with(9)


# --- the status, and older programs


def test_status_shows_which_machine_runs_what_and_how_to_go_on(fleet: Fleet) -> None:
    first, second = fleet.namespace(OLD), fleet.namespace(OLD)
    _, closes, dies = tills(fleet, first, "stays", "closes", "dies")
    tills(fleet, second, "later")
    source = fleet.source(NEW)
    running = fleet.held_in_check(*fleet.rollout(source, first, second), "--closed-max", 2)
    running.process.terminate()
    running.ends_with(9)
    shut_down(closes)
    dies.process.kill()
    dies.process.wait()
    fleet.kv.delete(fleet.health, "dies")
    before = [list(fleet.kv.list(stage)) for stage in (first, second)]
    status = status_of(fleet, second)
    assert [(stage["phase"], machines_in(stage)) for stage in status["stages"]] == [
        ("baking", {"closes": "ended new", "dies": "silent unknown", "stays": "running new"}),
        ("waiting", {"later": "running old"}),
    ]
    reader = fleet.token("--read", first, "--read", second, "--read", fleet.health)
    text = fleet.run("rollout", "--status", "--token", reader)
    assert f"is unfinished: {first} > {second}" in text
    assert "1 running, with the old files: later" in text
    assert [list(fleet.kv.list(stage)) for stage in (first, second)] == before
    tills(fleet, first, "dies")
    words = {"DIRECTORY": source, "COMMAND": "true"}
    command = status["rollouts"][0]["continue_command"].split()[1:]
    fleet.run(*(words.get(word, word) for word in command))
    text = fleet.run("rollout", "--status", "--reports", fleet.health, "--token", reader)
    assert "There is no unfinished rollout." in text
    assert f"1 running, with the version {next(iter(fleet.kv.list(second))).version}: later" in text


def test_status_shows_an_invalid_record_beside_the_other_stages(fleet: Fleet) -> None:
    invalid, free = fleet.namespace({".kvp2p/rollout": b"["}), fleet.namespace()
    stages = status_of(fleet, invalid, free)["stages"]
    assert [stage["phase"] for stage in stages] == ["unknown", "free"]
    assert "is not from this release" in stages[0]["problem"]


@pytest.mark.exhaustive
def test_release_before_and_this_one_take_over_from_each_other(fleet: Fleet) -> None:
    """In a copy without the history, both are the working tree."""
    released = (python_of(checkout_of("0.3.0") if has_history() else None), "-m", "kvp2p")
    _, closes = tills(fleet, stage := fleet.namespace(OLD), "stays", "closes")
    options = ("--to", "older", "--reports", fleet.health, "--name", "older")
    fleet.start("sync", stage, *options, program=released)
    wait_until(lambda: fleet.kv.get(fleet.health, "older"))
    shut_down(closes)
    command = [*fleet.rollout(NEW, stage), "--check"]
    kills = "! grep -q new stays/a || kill -9 $PPID"
    for ending, files in (([*command, "true", "--continue"], NEW), (None, OLD)):
        for begins, ends in ((released, KVP2P), (KVP2P, released)):
            fleet.run(*command, kills, program=begins, status=-signal.SIGKILL)
            assert machines_in(status_of(fleet, stage)["stages"][0])["older"] != "silent unknown"
            fleet.run(*(ending or ("rollout", "--undo", "--stage", stage)), program=ends)
            assert fleet.keys(stage) == fleet.files("older") == fleet.files("stays") == files
            fleet.run(*fleet.rollout(OLD, stage))


def test_machine_that_is_off_for_a_part_of_the_bake_has_not_finished_it(fleet: Fleet) -> None:
    only = fleet.machine("only", stage := fleet.namespace(OLD))
    running = fleet.held_in_check(*fleet.rollout(NEW, stage))
    shut_down(only)
    fleet.machine("only", stage)
    fleet.go()
    assert "only: it was off for a part of the bake" in running.ends_with(8)


def test_repair_goes_on_if_the_incident_has_hidden_from_the_first_check(fleet: Fleet) -> None:
    first, second = fleet.namespace(FAULTY), fleet.namespace(FAULTY)
    stages = ("--stage", first, "--stage", second, "--bake", 0)
    repair = ("rollout", fleet.source(OLD), *stages, "--repair", "--check", "mkdir passes-once")
    fleet.run(*repair, status=9)
    assert "now, the check exited" in fleet.run(*repair, "--continue")
    assert fleet.keys(first) == fleet.keys(second) == OLD


@pytest.mark.parametrize(("closed_max", "status"), [(0, 8), (1, 0)])
def test_machine_that_crashes_and_is_back_at_once_counts_as_closed(
    fleet: Fleet, closed_max: int, status: int
) -> None:
    tills(fleet, stage := fleet.namespace(OLD), "stays")
    crashes = fleet.machine("crashes", stage)
    tolerance = ("--closed-max", closed_max, "--timeout", 10)
    running = fleet.held_in_check(*fleet.rollout(NEW, stage), *tolerance)
    crashes.process.kill()
    crashes.process.wait()
    fleet.machine("crashes", stage)
    fleet.go()
    assert "crashes: it has started again without a clean end" in running.ends_with(status)


def test_repair_with_a_check_reaches_a_stage_whose_machines_are_all_down(fleet: Fleet) -> None:
    stage = fleet.namespace(FAULTY)
    fleet.run(*fleet.rollout(OLD, stage), "--repair", "--check=false", "--timeout", 1)
    assert fleet.keys(stage) == OLD
