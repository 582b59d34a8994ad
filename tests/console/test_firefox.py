"""One way through the console in Firefox. Its screenshots stay in `build/firefox/`."""

import pytest

from kvp2p import Client
from scripts.programs import ROOT
from scripts.programs.cluster.node import Node
from scripts.programs.screenshots.sample_flags import USUAL_FLAGS, create_flags
from scripts.programs.screenshots.sample_rollouts import MACHINES, REPORTS, sample_shops
from tests.console.firefox import CONTROL_ENTER, ENTER, ESCAPE, RIGHT, TAB, Firefox, running_firefox
from tests.console.person import fetch
from tests.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.exhaustive

SCREENSHOTS = ROOT / "build/firefox"


def look_at(firefox: Firefox, name: str, text: str) -> None:
    """Wait for a text, save a screenshot, and check that nothing has failed or is too wide."""
    firefox.wait_for(text)
    SCREENSHOTS.mkdir(parents=True, exist_ok=True)
    firefox.save_screenshot(SCREENSHOTS / f"{name}.png")
    assert firefox.run("return [faults, window.scrollMaxX]") == [[], 0]


def sign_in(firefox: Firefox, node: Node) -> None:
    firefox.open(f"{node.url}/console/")
    look_at(firefox, "sign-in", "Sign in to kvp2p")
    firefox.type("Token", node.token + ENTER)
    look_at(firefox, "namespaces", "features")


def edit_a_flag(firefox: Firefox, node: Node, kv: Client) -> None:
    firefox.click("Flags")
    firefox.wait_for("Base URL for providers")
    firefox.click("features")
    look_at(firefox, "flags", "On if city is Berlin")
    firefox.click("Edit new-checkout")
    firefox.click("Add rule")
    firefox.press(f"age{ENTER}{TAB}is bel{TAB}18")  # Enter in a field does not save
    firefox.type("Move rule 2 up", ENTER)
    firefox.type("Share of on", RIGHT * 5)
    firefox.fill("age", "17")
    look_at(firefox, "flag-editor", "Saved flag false off, by a rule Your draft true on, by a rule")
    firefox.press(ESCAPE)
    firefox.wait_for("Escape again")

    kv.put("features", "new-checkout", "false", metadata=2**60 + 1)
    firefox.press(CONTROL_ENTER)
    look_at(firefox, "flag-conflict", "your draft is kept")
    firefox.press(" " + CONTROL_ENTER)  # the focus is on "Replace it with my draft"
    firefox.wait_for("On if age is below 18 On if city is Berlin Otherwise on for 15 %")
    saved = kv.find("features", "new-checkout", linearizable=True)
    assert saved is not None
    assert (saved.metadata, saved.headers) == (2**60 + 1, {})


def undo_that_change(firefox: Firefox, node: Node) -> None:
    firefox.click("History of new-checkout")
    look_at(firefox, "key", "current")
    firefox.click("Recent changes")
    look_at(firefox, "changes", "page-size")
    firefox.click("Show the change of new-checkout")
    look_at(firefox, "change", '"fractional"')
    firefox.click("Undo this change")
    firefox.wait_for("Undo since a time")
    assert fetch(node, "features", "new-checkout").text == "false"


def follow_rollouts(firefox: Firefox, node: Node, kv: Client) -> None:
    with sample_shops(node, kv) as shops:
        wait_until(lambda: len([*kv.list(REPORTS)]) == sum(map(len, MACHINES.values())))
        shops.roll_out("colur = green\n").wait(WAIT_S)
        firefox.click("Rollouts")
        look_at(firefox, "rollouts", "config-canary")
        firefox.click("config-canary")
        look_at(firefox, "rollout-undone", "unknown setting colur")
        shops.roll_out("colour = green\n")
        look_at(firefox, "rollout", "Baked for")
        firefox.type("Copy the command to undo", ENTER)
        assert firefox.run("return String(getSelection())").startswith("kvp2p rollout --undo")


def test_person_signs_in_edits_a_flag_undoes_that_and_follows_a_rollout(
    node: Node, kv: Client
) -> None:
    create_flags(node, kv, "features", USUAL_FLAGS)
    with running_firefox() as firefox:
        sign_in(firefox, node)
        edit_a_flag(firefox, node, kv)
        undo_that_change(firefox, node)
        follow_rollouts(firefox, node, kv)
