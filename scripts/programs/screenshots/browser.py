"""Starts the Chromium of this machine, and signs in to the console."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from playwright.sync_api import Browser, Locator, Page, expect, sync_playwright

from scripts.programs.failures import CannotError

PROGRAMS: Final = ("chromium", "chromium-browser", "google-chrome")
WAIT_MS_MAX: Final = 60_000  # most conditions hold within a second, but the machine may be busy


@contextmanager
def chromium() -> Iterator[Browser]:
    """Run Chromium without a window. Raises CannotError if it is not installed."""
    program = next(filter(None, map(shutil.which, PROGRAMS)), None)
    if program is None:
        raise CannotError(
            f"none of {', '.join(PROGRAMS)} is on the PATH. Install Chromium; on Debian: "
            "apt-get install chromium"
        )
    expect.set_options(timeout=WAIT_MS_MAX)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=program, args=["--disable-gpu", "--disable-quic", "--no-proxy-server"]
        )
        try:
            yield browser
        finally:
            browser.close()


def sign_in(page: Page, url: str, token: str, path: str = "") -> None:
    """Open the console at a path such as `keys/settings`, and sign in."""
    page.goto(f"{url}/console/#/{path}")
    page.get_by_label("Token").fill(token)
    page.keyboard.press("Enter")
    expect(button(page, "Sign out")).to_be_visible()


def button(within: Page | Locator, name: str) -> Locator:
    return within.get_by_role("button", name=name, exact=True)


def link(within: Page | Locator, name: str) -> Locator:
    return within.get_by_role("link", name=name, exact=True)
