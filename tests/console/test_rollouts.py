"""The pages of rollouts in Chromium, with real processes of `kvp2p rollout` and `sync`."""

import json
import re
import shlex
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from kvp2p.tools.reserved_keys import HEARTBEAT_KEY, ROLLOUT_KEY
from scripts.programs.cluster.node import Node
from scripts.programs.screenshots.browser import button, link, sign_in
from scripts.programs.screenshots.sample_data import ATTACK
from tests.console.person import accessibility_faults, row_with, tab_to
from tests.programs import KVP2P
from tests.system.delivery.rig import AFTER_CHANGE, Fleet

pytestmark = pytest.mark.long

OLD, NEW, BAD = ({"a": word} for word in (b"old", b"new", b"bad"))
KILLS = f"{AFTER_CHANGE}kill -9 $PPID"
FILES = {"new": "the new files", "old": "the old files", "unknown": "unconfirmed files"}


@pytest.fixture
def fleet(node: Node, short_tmp_path: Path) -> Iterator[Fleet]:
    with ExitStack() as stack:
        yield Fleet(node.url, node.token, short_tmp_path, stack)


def stage(page: Page, number: int) -> Locator:
    return page.get_by_role("region", name=f"Stage {number}")


def command(page: Page, action: str) -> Locator:
    return page.get_by_role("group", name=action, exact=True).locator("pre")


def run_in_shell(fleet: Fleet, line: str) -> None:
    """Run a printed command as a person would who pastes it."""
    fleet.run(f'kvp2p() {{ {shlex.join(KVP2P)} "$@"; }}; {line}', program=("sh", "-c"))


def write_report(fleet: Fleet, key: str, title: str, **fields: object) -> None:
    fleet.kv.put(fleet.health, key, json.dumps({"running": {title: None}, **fields}))


def test_page_follows_a_rollout_to_its_end_by_keyboard(
    page: Page, node: Node, fleet: Fleet
) -> None:
    canary, rest = fleet.namespace(OLD), fleet.namespace(OLD)
    fleet.machine("till-1", canary)
    fleet.machine("till-2", rest)
    sign_in(page, node.url, node.new_token("read"))
    tab_to(page, link(page, "Rollouts"))
    page.keyboard.press("Enter")
    running = fleet.held_in_check(*fleet.rollout(NEW, canary, rest))
    stages = f"{canary} › {rest}"
    expect(row_with(page, stages)).to_contain_text(re.compile("running.*stage 1 of 2: baking"))
    assert accessibility_faults(page) == []
    tab_to(page, link(page, stages))
    page.keyboard.press("Enter")
    expect(stage(page, 1)).to_contain_text("The time of the bake is over")
    expect(row_with(page, "till-1")).to_contain_text("the new files")
    expect(row_with(page, "till-2")).to_contain_text("the old files")
    assert accessibility_faults(page) == []

    copy = button(page, "Copy the command to undo")
    tab_to(page, copy)
    page.keyboard.press("Enter")
    undo = f"kvp2p rollout --undo --stage {canary} --stage {rest}"
    assert page.evaluate("String(getSelection())").strip() == undo
    write_report(fleet, "picky", rest, refused="no")
    expect(page.get_by_role("table", name="Refusals")).to_be_visible()
    expect(copy).to_be_focused()
    fleet.kv.delete(fleet.health, "picky")
    fleet.go()
    running.ends_with(0)
    expect(page.get_by_text("All stages have passed")).to_be_visible()
    expect(command(page, "Undo")).to_have_count(0)
    assert fleet.keys(canary) == NEW


@pytest.mark.exhaustive
def test_each_refusal_is_still_shown_after_the_undo_but_not_for_the_next_rollout(
    page: Page, node: Node, fleet: Fleet
) -> None:
    canary = fleet.namespace(OLD)
    fleet.machine("picky", canary)
    fleet.machine("easy", canary, "--check", "true")
    fleet.run(*fleet.rollout(BAD, canary), status=8)
    assert fleet.report("picky").refused is None
    sign_in(page, node.url, node.token, f"rollouts/{canary}")
    expect(page.get_by_text("have got their old keys back")).to_be_visible()
    refusals = page.get_by_role("table", name="Refusals").locator("tbody tr")
    expect(refusals).to_have_text([f"picky{canary}the check exited with 1: bad word"])
    assert accessibility_faults(page) == []
    fleet.run(*fleet.rollout(NEW, canary))
    expect(page.get_by_text("All stages have passed")).to_be_visible()
    expect(refusals).to_have_count(0)


@pytest.mark.exhaustive
def test_killed_rollout_falls_silent_while_another_runs_on_and_its_printed_undo_works(
    page: Page, node: Node, fleet: Fleet
) -> None:
    titles = ["a b $(touch hacked); `x` *", "it's \\", "--json", "line\u202e"]
    for title in titles:
        fleet.kv.put_many(fleet.kv.create_namespace(title).id, OLD)
    options = ("--bake", "1h", "--check", "true")
    other = fleet.namespace(OLD)
    fleet.start("rollout", fleet.source(NEW), "--stage", other, *options).wait_for("watching it")
    named = [f"--stage={title}" for title in titles]
    killed = fleet.start("rollout", fleet.source(NEW), *named, *options)
    killed.wait_for("watching it")
    killed.process.kill()
    sign_in(page, node.url, node.token, "rollouts")
    row = page.get_by_role("row").filter(has_text="touch hacked")
    expect(row).to_contain_text("silent")
    expect(row_with(page, other)).to_contain_text("running")
    status = fleet.run("rollout", "--status", named[0])
    assert "Its command is silent" in status
    assert "Its command is running" in fleet.run("rollout", "--status", "--stage", other)
    row.get_by_role("link").click()
    expect(stage(page, 1)).to_contain_text("The bake is interrupted")
    expect(page.get_by_role("progressbar")).to_have_count(0)
    run_in_shell(fleet, command(page, "Undo").inner_text())
    expect(page.get_by_text("have got their old keys back")).to_be_visible()
    assert [fleet.keys(title) for title in titles] == [OLD] * len(titles)
    assert not (fleet.folder / "hacked").exists()

    page.evaluate(f"location.hash = '/rollouts/{other}'")
    expect(stage(page, 1)).to_contain_text(re.compile(r"Baked for \d{2,} of 3,600 s"))
    bar = page.get_by_role("progressbar")
    expect(bar).not_to_have_attribute("value", bar.get_attribute("value") or "")


@pytest.mark.exhaustive
def test_interrupted_rollout_has_stopped_at_once_and_its_printed_command_continues_it(
    page: Page, node: Node, fleet: Fleet
) -> None:
    canary, source = fleet.namespace(OLD), fleet.source(NEW)
    fleet.machine("till", canary)
    running = fleet.held_in_check(*fleet.rollout(source, canary), "--timeout", 100)
    sign_in(page, node.url, node.token, f"rollouts/{canary}")
    expect(page.get_by_text("Its command is running")).to_be_visible()
    running.process.send_signal(signal.SIGTERM)
    running.ends_with(9)
    expect(page.get_by_text("Its command stopped")).to_be_visible()
    line = command(page, "Continue").inner_text()
    assert line in fleet.run("rollout", "--status", "--stage", canary)
    run_in_shell(fleet, line.replace("DIRECTORY", str(source)).replace("COMMAND", "true"))
    expect(page.get_by_text("All stages have passed")).to_be_visible()
    assert fleet.keys(canary) == fleet.files("till") == NEW


@pytest.mark.exhaustive
def test_page_agrees_with_the_command_about_silent_forged_and_very_many_machines(
    page: Page, node: Node, fleet: Fleet
) -> None:
    canary = fleet.namespace(OLD)
    for site, held in (("berlin", [canary]), ("paris", [])):
        prefixes = {fleet.health: ["{site}/"]}
        node.administer(
            "PUT", f"sites/{site}", read=held, write_only=[fleet.health], write_prefixes=prefixes
        )
    fleet.machine("berlin/real", canary)
    crashes = fleet.machine("berlin/crashes", canary, "--report-lifetime", 10)
    fleet.run(*fleet.rollout(NEW, canary), "--check", KILLS, status=-signal.SIGKILL)
    crashes.process.kill()
    markup = f'<img src=x onerror="{ATTACK}">'
    write_report(fleet, "paris/forged", canary, refused="not its stage")
    write_report(fleet, f"berlin/{markup}", canary, refused=f"{markup}\u202e" + "x" * 20_000)
    write_report(fleet, "berlin/waits", canary, waiting="no uplink")
    write_report(fleet, "berlin/odd", canary, last_refusal=7)
    write_report(fleet, "berlin/closed", canary, running={}, ended={canary: "x"})
    write_report(fleet, "berlin/mistyped", canary, refused={"length": 1})
    write_report(fleet, "berlin/large", canary, refused="x" * 40_000)
    fleet.kv.put_many(fleet.health, {"berlin/null": b"null", "berlin/binary": b"\xff"})
    usual = json.dumps({"running": {canary: None}, "rollouts": {canary: "f" * 40}})
    fleet.kv.put_many(fleet.health, {f"berlin/till-{number}": usual for number in range(1_200)})

    sign_in(page, node.url, node.token, f"rollouts/{canary}")
    tally = "1,205 machines: 1 refused, 1 silent, 1 waiting, 1 ended, 1,201 with the new files."
    expect(stage(page, 1)).to_contain_text(tally)
    expect(stage(page, 1)).to_contain_text("Reports that do not count: paris/forged.")
    expect(page.get_by_role("table", name="Refusals")).to_contain_text(f"{markup}\\u202e")
    expect(page.get_by_text("not its stage")).to_have_count(0)
    assert page.evaluate("window.hacked") is None
    assert accessibility_faults(page) == []
    rows = stage(page, 1).locator("tbody tr")
    for count in (32, 128, 512, 1_205):
        stage(page, 1).get_by_role("button", name="Show more").click()
        expect(rows).to_have_count(count)
    cells = "rows => rows.map(row => [...row.cells].slice(0, 3).map(cell => cell.textContent))"
    status = json.loads(fleet.run("rollout", "--status", "--json", "--stage", canary))
    assert sorted(rows.evaluate_all(cells)) == [
        [each["name"], each["state"], FILES.get(each["files"], "the last good files")]
        for each in status["stages"][0]["machine_states"]
    ]
    page.get_by_label("Filter machines").fill("TILL-1199")
    expect(rows).to_have_count(1)


@pytest.mark.exhaustive
def test_limited_token_and_forged_records_get_reasons_and_no_wrong_command(
    page: Page, node: Node, fleet: Fleet
) -> None:
    canary, rest = fleet.namespace(OLD), fleet.namespace(OLD)
    for title in (canary, rest):
        fleet.machine(title, title)
    fleet.run(*fleet.rollout(NEW, canary, rest), "--check", KILLS, status=-signal.SIGKILL)
    sign_in(page, node.url, node.new_token("read", namespaces=[rest]), "rollouts")
    page.get_by_role("link", name=rest).click()
    expect(stage(page, 1)).to_contain_text("this token may not read it")
    expect(page.get_by_text("It is unknown whether its command still runs")).to_be_visible()
    expect(page.get_by_text("The reports cannot be read")).to_be_visible()
    expect(page.get_by_text("No machine reports")).to_have_count(0)
    button(page, "Sign out").click()
    sign_in(page, node.url, node.new_token("read", prefixes=["a"]), "rollouts")
    expect(page.get_by_text("This token cannot read the rollouts of")).to_be_visible()
    button(page, "Sign out").click()

    sign_in(page, node.url, node.token, f"rollouts/{rest}")
    expect(command(page, "Undo")).to_be_visible()
    record = json.loads(fleet.kv.get(canary, ROLLOUT_KEY) or b"")
    fleet.kv.put(canary, ROLLOUT_KEY, json.dumps(record | {"phase": "done"}))
    expect(page.get_by_text("The stages disagree")).to_be_visible()
    expect(page.locator("pre")).to_have_count(0)
    for forged in ({"bake_s": "0; touch hacked"}, {"stages": ["$(touch hacked)"]}):
        fleet.kv.put(canary, ROLLOUT_KEY, json.dumps(record))
        expect(stage(page, 1)).to_contain_text("baking")
        fleet.kv.put(canary, ROLLOUT_KEY, json.dumps(record | forged))
        expect(stage(page, 1)).to_contain_text("is damaged")
        assert "hacked" not in page.content()


@pytest.mark.exhaustive
def test_rollout_without_a_heartbeat_is_neither_running_nor_stopped(
    page: Page, node: Node, fleet: Fleet
) -> None:
    fleet.machine("till", canary := fleet.namespace(OLD))
    arguments = [*fleet.rollout(NEW, canary), "--check", KILLS]
    fleet.run(*arguments, status=-signal.SIGKILL)
    fleet.kv.delete(canary, HEARTBEAT_KEY)
    sign_in(page, node.url, node.token, f"rollouts/{canary}")
    expect(page.get_by_text("It is unknown whether its command still runs")).to_be_visible()
    expect(stage(page, 1)).to_contain_text("The progress of its bake of 0 s is unknown")
    expect(row_with(page, "till")).to_contain_text("the new files")
    run_in_shell(fleet, command(page, "Undo").inner_text())
    assert fleet.keys(canary) == OLD
