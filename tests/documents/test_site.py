"""The site of `scripts/docs` is built strictly, and works in Chromium without another host."""

import re
from collections.abc import Iterator
from pathlib import Path
from threading import Thread

import pytest
from playwright.sync_api import expect

from scripts.programs import ROOT
from scripts.programs.docs.main import build_site, open_server
from scripts.programs.docs.pages import DOCS
from scripts.programs.failures import CannotError
from scripts.programs.screenshots.browser import chromium, link

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.fixture
def site_url(tmp_path: Path) -> Iterator[str]:
    """The real site, served under a path."""
    build_site(ROOT, tmp_path / "manual")
    with open_server(tmp_path, 0) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}/manual/"
        server.shutdown()
        thread.join()


@pytest.mark.exhaustive
def test_reader_finds_pages_by_search_navigation_and_links(site_url: str) -> None:
    requested: list[str] = []
    with chromium() as browser:
        page = browser.new_page()
        page.context.on("request", lambda request: requested.append(request.url))
        title = page.get_by_role("heading", level=1)
        page.goto(site_url, wait_until="networkidle")

        page.get_by_role("button", name="Search").first.click()
        page.get_by_role("combobox", name="Search").fill("logrotate")
        page.get_by_role("option", name="Rotate the file").click()
        expect(title).to_contain_text("Keep an audit log")

        link(page.get_by_role("navigation"), "Something is lost").click()
        expect(title).to_contain_text("Something is lost")

        link(page, "After a leak").click()  # a document outside kvp2p/docs
        link(page, "a test").click()  # a file that is not Markdown
        expect(page.get_by_role("article")).to_contain_text("def test_")
    assert [url for url in requested if not url.startswith(site_url)] == []


@pytest.mark.parametrize(
    ("page", "text", "complaint"),
    [
        ("listed.md", "[a](gone.md)", "links to gone.md"),
        ("listed.md", "[a](../gone.py)", "links to ../gone.py"),
        ("listed.md", "[a](README.md#gone)", "anchor does not exist"),
        ("listed.md", "[a](../../OUTSIDE.md#gone)", "anchor does not exist"),
        ("unlisted.md", "# Unlisted", "the navigation lacks unlisted.md"),
    ],
)
def test_fault_in_a_page_fails_the_build(
    tmp_path: Path, page: str, text: str, complaint: str
) -> None:
    docs = tmp_path / DOCS
    docs.mkdir(parents=True)
    (tmp_path / "OUTSIDE.md").write_text("# Outside\n")
    (docs / "README.md").write_text("# Index\n\n* [Listed](listed.md)\n")
    (docs / "listed.md").write_text("# Listed\n")
    (docs / page).write_text(text)
    with pytest.raises(CannotError, match=re.escape(complaint)):
        build_site(tmp_path, tmp_path / "site")
    assert not (tmp_path / "site").exists()
