"""The list of flags and their editor, in Chromium."""

from typing import Any

import pytest
from playwright.sync_api import Locator, Page, Route, expect

from kvp2p import Client
from scripts.programs.cluster.node import Node
from scripts.programs.screenshots.browser import button, link, sign_in
from scripts.programs.screenshots.sample_flags import HOSTILE_FLAGS, USUAL_FLAGS, create_flags
from tests.console.person import accessibility_faults, confirm, dialog, fetch, row_with, tab_to
from tests.core.data.samples import flag
from tests.system.edges.rig import edge_cluster

pytestmark = pytest.mark.long

BERLIN = {"in": [{"var": "city"}, ["Berlin"]]}


@pytest.fixture
def features(node: Node, kv: Client, namespace: str) -> str:
    """The title of a namespace with the usual flags."""
    create_flags(node, kv, namespace, USUAL_FLAGS)
    return namespace


def control(page: Page, label: str) -> Locator:
    return dialog(page).get_by_label(label, exact=True)


def result(page: Page, title: str) -> Locator:
    return dialog(page).locator(f'dd[data-title="{title}"]')


def rules_of(page: Page, name: str) -> Locator:
    return row_with(page, name).get_by_role("listitem")


def stored(node: Node, namespace: str, name: str) -> Any:
    return fetch(node, namespace, name).json()


def test_person_creates_a_flag_and_tries_it_before_it_is_saved(
    page: Page, node: Node, namespace: str
) -> None:
    sign_in(page, node.url, node.token, "flags")
    button(page, "Add namespace").click()
    page.get_by_label("Title").fill(namespace)
    confirm(page, "Add")
    link(page, namespace).click()
    button(page, "New flag").click()
    control(page, "Name").fill("web/price")
    control(page, "Type").select_option("Number")
    button(page, "Add variant").click()
    for number, name, value in ((1, "low", "9.5"), (2, "usual", "12.0"), (3, "high", "15")):
        control(page, f"Name of variant {number}").fill(name)
        control(page, f"Value of variant {number}").fill(value)
    button(page, "Add rule").click()
    button(page, "Save").click()
    expect(dialog(page).get_by_role("alert").last).to_contain_text("Rule 1: enter an attribute")
    control(page, "Attribute of condition 1 of rule 1").fill("address.city")
    control(page, "Values of condition 1 of rule 1").fill('Berlin\n"Washington, D.C."')
    button(page, "Add condition to rule 1").click()
    control(page, "Attribute of condition 2 of rule 1").fill("age")
    control(page, "Operator of condition 2 of rule 1").select_option("is below")
    control(page, "Values of condition 2 of rule 1").fill("young")
    expect(dialog(page)).to_contain_text('"young" is not a number')
    control(page, "Values of condition 2 of rule 1").fill("18")
    button(page, "Remove variant 1").click()
    expect(dialog(page)).to_contain_text('Users still get "low"')
    button(page, "Remove variant 3").click()

    control(page, "address.city").fill("Washington, D.C.")
    expect(result(page, "Your draft")).to_contain_text("usual, by default")  # the age is missing
    control(page, "age").fill("17")
    expect(result(page, "Your draft")).to_contain_text("low, by a rule")
    expect(result(page, "Saved flag")).to_have_text("-")
    assert fetch(node, namespace, "web/price").status_code == 404
    assert accessibility_faults(page) == []
    confirm(page, "Save")
    expect(rules_of(page, "web/price")).to_have_text(
        [
            'low if address.city is Berlin or "Washington, D.C.", and age is below 18',
            "Otherwise usual",
        ]
    )
    # The provider for Python rejects 12 where it expects a float.
    assert '"variants":{"low":9.5,"usual":12.0}' in fetch(node, namespace, "web/price").text
    page.get_by_label("age", exact=True).fill("17")
    page.get_by_label("address.city").fill("Berlin")
    expect(row_with(page, "web/price")).to_contain_text("low, by a rule")
    assert accessibility_faults(page) == []


@pytest.mark.exhaustive
def test_keyboard_alone_adds_a_rule_moves_it_and_moves_a_slider(
    page: Page, node: Node, features: str
) -> None:
    press = page.keyboard.press
    sign_in(page, node.url, node.token, f"flags/{features}")
    tab_to(page, button(page, "Edit new-checkout"))
    press("Enter")
    tab_to(page, button(page, "Add rule"))
    press("Enter")
    for text in ("email\n", "ends", "@example.com"):  # Enter in a field does not save
        page.keyboard.type(text)
        press("Tab")
    press("ArrowDown")
    tab_to(page, control(page, "Share of on for everyone else"))
    for _ in range(5):
        press("ArrowRight")
    expect(control(page, "Percentage of off for everyone else")).to_have_value("85")
    tab_to(page, control(page, "city"))
    for text in ("Berlin", "ann@example.com"):
        page.keyboard.type(text)
        press("Tab")
    expect(result(page, "Your draft")).to_contain_text("on, by a rule")
    tab_to(page, button(page, "Move rule 2 up"))
    press("Enter")
    expect(button(page, "Move rule 1 up")).to_be_focused()
    expect(result(page, "Your draft")).to_contain_text("off, by a rule")
    expect(result(page, "Saved flag")).to_contain_text("on, by a rule")
    expect(control(page, "Changes in words").locator("ins")).to_have_text(
        ["Off if email ends with @example.com", "Otherwise on for 15 %, off for 85 %"]
    )
    press("Escape")
    expect(dialog(page)).to_contain_text("Escape again")
    press("Control+Enter")
    expect(button(page, "Edit new-checkout")).to_be_focused()
    assert stored(node, features, "new-checkout")["targeting"]["if"] == [
        *({"ends_with": [{"var": "email"}, "@example.com"]}, "off"),
        *(BERLIN, "on"),
        {"fractional": [["on", 15], ["off", 85]]},
    ]


def test_opening_changes_nothing_and_saving_keeps_all_that_was_not_edited(
    page: Page, node: Node, kv: Client, features: str
) -> None:
    text = (
        '{"metadata": {"id": 12345678901234567890},'
        ' "variants": {"2": [1.0], "1": {"b": 1, "0": 2}},'
        ' "state": "ENABLED", "targeting": {"if": [{"==": [{"%": [{"var": ["id"]}, 2.0]}, 0]},'
        ' {"cat": ["", "2"]}, {"fractional": [["2", 1], ["1", 2]]}]}, "defaultVariant": "1"}'
    )
    headers = {"content-type": "application/json"}
    kv.put(features, "odd", text, metadata=2**60 + 1, expires_in_s=3_600, headers=headers)
    before = fetch(node, features, "odd")
    sign_in(page, node.url, node.token, f"flags/{features}")
    button(page, "Edit odd").click()
    expect(control(page, "JSON of condition 1 of rule 1")).to_have_value(
        '{"==": [{"%": [{"var": ["id"]}, 2.0]}, 0]}'
    )
    for view in ("JSON", "Form"):
        dialog(page).get_by_role("radio", name=view).check()
        expect(dialog(page)).to_contain_text("No changes yet")
        assert accessibility_faults(page) == []
    confirm(page, "Save")
    assert fetch(node, features, "odd").headers["ETag"] == before.headers["ETag"]

    button(page, "Edit odd").click()
    control(page, "Default variant").select_option(label="2")
    confirm(page, "Save")
    page.get_by_role("switch", name="odd").click()
    expect(row_with(page, "odd")).to_contain_text("Disabled")
    after = fetch(node, features, "odd")
    assert after.text == text.replace(" ", "").replace("ENA", "DISA").replace('"1"}', '"2"}')
    for name in ("KV-Metadata", "KV-Expires-At", "Content-Type"):
        assert after.headers[name] == before.headers[name]


def test_json_that_is_no_flag_stays_in_the_editor_with_the_message_of_the_node(
    page: Page, node: Node, features: str
) -> None:
    sign_in(page, node.url, node.token, f"flags/{features}")
    button(page, "Edit page-size").click()
    dialog(page).get_by_role("radio", name="JSON").check()
    control(page, "Flag as JSON").fill("{")
    dialog(page).get_by_role("radio", name="Form").click()
    expect(dialog(page).get_by_role("radio", name="JSON")).to_be_checked()
    control(page, "Flag as JSON").fill(flag({"$ref": "staff"}).decode())
    expect(result(page, "Your draft")).to_contain_text("cannot refer to a shared rule")
    expect(result(page, "Saved flag")).to_have_text("25")
    button(page, "Save").click()
    expect(dialog(page).get_by_role("alert").last).to_contain_text("at $.targeting")
    assert stored(node, features, "page-size") == 25


def test_form_says_that_a_number_does_not_match_a_text(
    page: Page, node: Node, features: str
) -> None:
    sign_in(page, node.url, node.token, f"flags/{features}")
    button(page, "Edit new-checkout").click()
    hint = dialog(page).get_by_text('If programs send a number, choose "equals"')
    control(page, "Values of condition 1 of rule 1").fill("42, 43")
    expect(hint).to_be_visible()
    control(page, "Values of condition 1 of rule 1").fill("42, Berlin")
    expect(hint).to_be_hidden()
    control(page, "Values of condition 1 of rule 1").fill("42")
    control(page, "Operator of condition 1 of rule 1").select_option("equals")
    expect(hint).to_be_hidden()


@pytest.mark.exhaustive
def test_plain_value_stays_plain_until_it_gets_rules(page: Page, node: Node, features: str) -> None:
    sign_in(page, node.url, node.token, f"flags/{features}")
    button(page, "Edit page-size").click()
    control(page, "Value").fill("50")
    confirm(page, "Save")
    page.get_by_role("switch", name="dark-mode").click()
    expect(rules_of(page, "dark-mode")).to_have_text(["false for everyone"])
    assert [stored(node, features, name) for name in ("page-size", "dark-mode")] == [50, False]
    button(page, "Edit dark-mode").click()
    button(page, "Add variants and rules").click()
    control(page, "Result for everyone").select_option("a split by percentage")
    control(page, "Percentage of on for everyone").fill("0.5")
    control(page, "Split by, for everyone").fill("company")
    confirm(page, "Save")
    expect(rules_of(page, "dark-mode")).to_have_text(
        ["On for 0.5 %, off for 99.5 % (split by company)"]
    )


def test_editor_that_saves_second_keeps_its_draft_and_sees_the_other_change(
    page: Page, node: Node, kv: Client, features: str
) -> None:
    other = page.context.new_page()
    for tab, city in ((page, "Paris"), (other, "Oslo")):
        sign_in(tab, node.url, node.token, f"flags/{features}")
        button(tab, "Edit new-checkout").click()
        control(tab, "Values of condition 1 of rule 1").fill(city)
    confirm(other, "Save")
    for words in ("was changed while you edited it", "tick the box"):
        button(page, "Save").click()
        expect(dialog(page)).to_contain_text(words)
    expect(control(page, "The other change").locator("ins")).to_have_text(["On if city is Oslo"])
    assert "Oslo" in fetch(node, features, "new-checkout").text
    assert accessibility_faults(page) == []

    # The agreement covers only the change that was shown.
    control(page, "Replace it with my draft").check()
    kv.delete(features, "new-checkout")
    button(page, "Save").click()
    control(page, "Create it again").check()
    confirm(page, "Save")
    expect(rules_of(page, "new-checkout").first).to_have_text("On if city is Paris")

    button(page, "New flag").click()
    control(page, "Name").fill("page-size")
    button(page, "Save").click()
    expect(control(page, "The other change")).to_contain_text("25 for everyone")
    control(page, "Name").fill("other-size")
    confirm(page, "Save")
    assert stored(node, features, "page-size") == 25


def test_second_try_after_a_lost_answer_finds_the_flag_saved(
    page: Page, node: Node, features: str
) -> None:
    def lose_answer(route: Route) -> None:
        route.fetch()
        route.abort()

    sign_in(page, node.url, node.token, f"flags/{features}")
    button(page, "Edit page-size").click()
    control(page, "Value").fill("50")
    page.route(f"**/v1/{features}/page-size", lose_answer)
    button(page, "Save").click()
    expect(dialog(page)).to_contain_text("may or may not have been applied. The node at")
    page.unroute_all(behavior="wait")
    version = fetch(node, features, "page-size").headers["ETag"]
    confirm(page, "Save")
    expect(rules_of(page, "page-size")).to_have_text(["50 for everyone"])
    assert fetch(node, features, "page-size").headers["ETag"] == version


def test_switch_and_delete_refuse_a_flag_that_has_changed_unseen(
    page: Page, node: Node, kv: Client, features: str
) -> None:
    page.route(lambda url: "watch" in url, lambda _: None)  # the watch hangs
    sign_in(page, node.url, node.token, f"flags/{features}")
    expect(rules_of(page, "dark-mode")).to_have_text(["true for everyone"])
    kv.put(features, "dark-mode", flag({"if": [BERLIN, "on"]}))
    page.get_by_role("switch", name="dark-mode").click()
    expect(page.get_by_role("main")).to_contain_text("has changed meanwhile")
    expect(rules_of(page, "dark-mode")).to_have_text(["On if city is Berlin", "Otherwise off"])
    assert stored(node, features, "dark-mode")["state"] == "ENABLED"

    button(page, "Delete page-size").click()
    kv.put(features, "page-size", "30")
    button(dialog(page), "Delete").click()
    expect(dialog(page)).to_contain_text("has changed meanwhile")
    confirm(page, "Cancel")
    expect(rules_of(page, "page-size")).to_have_text(["30 for everyone"])
    button(page, "Delete page-size").click()
    confirm(page, "Delete")
    assert kv.get(features, "page-size") is None


@pytest.mark.exhaustive
def test_focus_stays_with_its_flag_while_other_flags_come_and_go(
    page: Page, node: Node, kv: Client, features: str
) -> None:
    sign_in(page, node.url, node.token, f"flags/{features}")
    switch = page.get_by_role("switch", name="dark-mode")
    switch.focus()
    kv.put(features, "a-new-flag", "true")
    expect(row_with(page, "a-new-flag")).to_be_visible()
    expect(switch).to_be_focused()
    page.keyboard.press("Space")
    expect(rules_of(page, "dark-mode")).to_have_text(["false for everyone"])
    assert stored(node, features, "a-new-flag") is True

    kv.delete(features, "a-new-flag")
    expect(row_with(page, "a-new-flag")).to_have_count(0)
    expect(switch).to_be_focused()
    kv.delete(features, "dark-mode")
    expect(switch).to_have_count(0)
    expect(page.locator("tr :focus")).to_have_count(0)


@pytest.mark.exhaustive
def test_tokens_get_only_the_parts_of_the_page_that_work(
    page: Page, node: Node, features: str
) -> None:
    buttons = page.get_by_role("main").get_by_role("button")
    sign_in(page, node.url, node.new_token("read"), f"flags/{features}")
    expect(rules_of(page, "new-checkout").first).to_have_text("On if city is Berlin")
    expect(page.get_by_role("switch", name="dark-mode")).to_be_disabled()
    expect(buttons).to_have_count(0)
    button(page, "Sign out").click()

    limited = node.new_token("read", "write", write_prefixes={features: ["new-"]})
    sign_in(page, node.url, limited, f"flags/{features}")
    expect(buttons).to_have_text(["New flag", "Edit", "Delete"])
    button(page, "Edit new-checkout").click()
    expect(result(page, "Your draft")).to_contain_text("by a rule")
    confirm(page, "Cancel")
    button(page, "Sign out").click()

    sign_in(page, node.url, node.new_token("evaluate", namespaces=[features]))
    expect(page.get_by_role("link")).to_have_text(["Flags"])
    assert accessibility_faults(page) == []
    button(page, "Open").click()
    expect(page.get_by_role("columnheader")).to_have_text(["Flag", "Result"])
    page.get_by_text("As JSON").click()
    page.get_by_label("Context as JSON").fill("[]")
    expect(page.get_by_role("main")).to_contain_text("must be")
    page.get_by_label("Context as JSON").fill('{"city": "Berlin"}')
    expect(row_with(page, "new-checkout")).to_contain_text("on, by a rule")
    assert accessibility_faults(page) == []


@pytest.mark.exhaustive
def test_key_of_a_namespace_of_flags_opens_in_the_flag_editor(
    page: Page, node: Node, features: str
) -> None:
    sign_in(page, node.url, node.token, f"flags/{features}")
    link(page, "History of new-checkout").click()
    expect(page.get_by_role("region", name="Open key")).to_contain_text("On if city is Berlin")
    for action in ("Edit", "New flag"):
        button(page, action).click()
        expect(button(page, "Add rule")).to_be_visible()
        confirm(page, "Cancel")


def test_recent_changes_say_the_change_of_a_flag_in_words(
    page: Page, node: Node, kv: Client, features: str
) -> None:
    kv.put(features, "new-checkout", flag({"if": [BERLIN, "on"]}))
    sign_in(page, node.url, node.token, f"flags/{features}")
    link(page, "Recent changes").click()
    page.get_by_role("button", name="Show the change of new-checkout").first.click()
    expect(control(page, "Changes in words").locator("ins")).to_have_text(["Otherwise off"])


@pytest.mark.exhaustive
def test_flag_is_tried_and_saved_at_an_edge(page: Page) -> None:
    with edge_cluster() as cluster:
        create_flags(cluster.member, cluster.admin, "menu", USUAL_FLAGS)
        edge = cluster.join_edge("till", is_writable=True)
        sign_in(page, edge.url, edge.token, "flags/menu")
        button(page, "Edit page-size").click()
        control(page, "Value").fill("50")
        expect(result(page, "Your draft")).to_have_text("50")
        confirm(page, "Save")
        assert stored(cluster.member, "menu", "page-size") == 50
        page.goto("about:blank")


def test_hostile_flags_run_no_code_and_fit_a_phone(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    create_flags(node, kv, namespace, HOSTILE_FLAGS)
    page.set_viewport_size({"width": 320, "height": 640})
    sign_in(page, node.url, node.token, f"flags/{namespace}")
    page.get_by_role("button", name="Edit <img").click()
    expect(result(page, "Your draft")).to_contain_text("by default")
    assert dialog(page).evaluate("dialog => dialog.scrollWidth - dialog.clientWidth") == 0
    assert page.evaluate("[document.documentElement.scrollWidth, window.hacked]") == [320, None]
