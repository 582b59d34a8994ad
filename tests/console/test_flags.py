"""The page of flags in Chromium."""

import pytest
from playwright.sync_api import Page, expect

from kvp2p import Client
from scripts.programs.cluster.node import Node
from scripts.programs.screenshots.browser import button, link, sign_in
from tests.console.person import accessibility_faults, confirm, dialog, fetch, row_with
from tests.core.data.test_flags import flag

pytestmark = pytest.mark.long


def test_person_switches_flags_sets_a_percentage_and_tries_a_context(
    page: Page, node: Node, kv: Client, namespace: str
) -> None:
    rule = {"if": [{"var": "staff"}, "on", {"fractional": [["on", 0], ["off", 1]]}]}
    kv.put(namespace, "price", flag(rule, variants={"on": 9.5, "off": 12.0}), metadata=7)
    kv.put_many(namespace, {"dark": "false", "colour": '"blue"'})
    sign_in(page, node.url, node.token, "flags")
    button(page, "Add namespace").click()
    page.get_by_label("Title").fill(namespace)
    confirm(page, "Add")
    link(page, namespace).click()
    expect(row_with(page, "price")).to_contain_text("12")
    page.get_by_label("Try a context").fill("[]")
    expect(page.get_by_role("alert").first).to_contain_text("must be")
    page.get_by_label("Try a context").fill('{"targetingKey": "ann", "staff": true}')
    expect(row_with(page, "price")).to_contain_text("9.5")

    page.get_by_role("switch", name="dark").click()
    for key, old, new in (("dark", 100, 10), ("price", 0, 0.5)):
        button(page, f"{old} % on for {key}").click()
        page.get_by_label("Percentage").fill(str(new))
        confirm(page, "Save")
        expect(row_with(page, key)).to_contain_text(f"{new} % on")
    page.get_by_role("switch", name="price").click()
    expect(row_with(page, "price")).to_contain_text("disabled")
    price = fetch(node, namespace, "price")
    assert price.json()["targeting"]["if"][2] == {"fractional": [["on", 50], ["off", 9950]]}
    # The provider for Python rejects 12 where it expects a float.
    assert ("12.0" in price.text, price.headers["KV-Metadata"]) == (True, "7")
    assert accessibility_faults(page) == []

    button(page, "Edit colour").click()
    dialog(page).locator("textarea").fill(flag(defaultVariant="of").decode())
    button(dialog(page), "Save").click()
    expect(dialog(page)).to_contain_text("at $.defaultVariant")
