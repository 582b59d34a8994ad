"""Common actions of a user in the console, and checks of accessibility."""

from functools import cache
from urllib.parse import quote

import httpx
from playwright.sync_api import Locator, Page, expect

from scripts.programs.cluster.node import Node
from scripts.programs.screenshots.browser import button
from scripts.programs.third_party.installing import AXE, has_node, installed
from tests.waiting import WAIT_S

TAB_PRESSES_MAX = 60


def fetch(node: Node, namespace: str, key: str) -> httpx.Response:
    """Read a key with the exact headers of the response, which a `Client` does not show."""
    url = f"{node.url}/v1/{quote(namespace, safe='')}/{quote(key, safe='')}"
    headers = {"Authorization": f"Bearer {node.token}"}
    return httpx.get(url, headers=headers, timeout=WAIT_S, trust_env=False)


def dialog(page: Page) -> Locator:
    return page.get_by_role("dialog")


def confirm(page: Page, action: str) -> None:
    """Press a button of the dialog, and wait until the dialog has closed."""
    button(dialog(page), action).click()
    expect(dialog(page)).to_have_count(0)


def finish_job(page: Page, action: str | None, report: str) -> None:
    """Press the button that starts work on many keys, wait for its report, and close it."""
    if action is not None:
        button(dialog(page), action).click()
    expect(dialog(page).get_by_role("status")).to_contain_text(report)
    confirm(page, "Close")


def shown_value(page: Page) -> Locator:
    return page.get_by_role("region", name="Open key").get_by_role("group", name="Value")


def row_with(page: Page, text: str) -> Locator:
    return page.get_by_role("row").filter(has=page.get_by_text(text, exact=True))


def tab_to(page: Page, target: Locator) -> None:
    """Press Tab until an element has the focus."""
    expect(target).to_be_visible()
    for _ in range(TAB_PRESSES_MAX):
        if target.evaluate("element => element === document.activeElement"):
            return
        page.keyboard.press("Tab")
    raise AssertionError(f"Tab does not reach {target}")


@cache
def _axe_source() -> str:
    assert has_node(), "axe-core is installed with npm. On Debian: apt-get install nodejs npm"
    return (installed(AXE) / "node_modules/axe-core/axe.min.js").read_text(encoding="utf-8")


def accessibility_faults(page: Page) -> list[str]:
    """Return what axe-core finds in the page with all its default rules, and then in the dark."""
    if not page.evaluate("'axe' in window"):
        page.evaluate(f"() => {{ {_axe_source()} }}")
    faults = []
    for is_dark, options in ((False, {}), (True, {"runOnly": ["color-contrast"]})):
        page.emulate_media(color_scheme="dark" if is_dark else "light")
        # With `preload`, axe would fetch the style sheets again.
        found = page.evaluate("options => axe.run(options)", {**options, "preload": False})
        faults += [
            f"{rule['id']}: {element['html'][:200]}: {element['failureSummary']}"
            for rule in found["violations"]
            for element in rule["nodes"]
        ]
    return faults
