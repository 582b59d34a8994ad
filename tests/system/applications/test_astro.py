"""An Astro application keeps its sessions in kvp2p, for Chromium behind nginx with TLS."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from kvp2p.testing.ports import choose_ports
from scripts.programs.certificates import write_certificate
from scripts.programs.screenshots.browser import WAIT_MS_MAX, button, chromium, link
from tests.documents.pages import DOCS, code_blocks
from tests.programs import is_listening, running_program
from tests.system.applications.project import Project
from tests.system.delivery.rig import Fleet
from tests.system.proxies.programs import PROGRAMS

pytestmark = pytest.mark.exhaustive

NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr; events {}
http {
    access_log off;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
    uwsgi_temp_path temp; scgi_temp_path temp;
    server {
        listen 127.0.0.1:PORT ssl;
        ssl_certificate proxy.pem;
        ssl_certificate_key proxy.pem;
        LOCATION
    }
}
"""


@contextmanager
def behind_nginx(application: str, top: Path) -> Iterator[str]:
    """Run nginx as documented in front of the application at a URL. Yield the URL for visitors."""
    (port,) = choose_ports(1)
    (folder := top / f"nginx-{port}").mkdir()
    write_certificate(folder / "proxy.pem")
    (location,) = code_blocks(DOCS / "guides/use/workers.md", "Behind a proxy", "nginx")
    location = location.replace("http://127.0.0.1:8080", application)
    text = NGINX.replace("PORT", str(port)).replace("LOCATION", location)
    (folder / "nginx.conf").write_text(text)
    command = (PROGRAMS["nginx"] or "nginx", "-e", "stderr", "-p", folder, "-c", "nginx.conf")
    with running_program(command, is_ready=partial(is_listening, port)):
        yield f"https://127.0.0.1:{port}"


def add_to_cart(page: Page, item: str) -> None:
    page.get_by_label("Item").fill(item)
    button(page, "Add").click()


def test_astro_keeps_the_session_of_a_browser_behind_nginx(fleet: Fleet) -> None:
    project = Project(fleet, "astro", "SESSION")
    project.own_packages()
    project.run("npx", "astro", "build")
    project.deploy("--without", "IMAGES")
    with (
        behind_nginx(project.serve("--behind-proxy").url, fleet.folder) as url,
        behind_nginx(project.serve().url, fleet.folder) as url_without_option,
        chromium() as browser,
    ):
        page = browser.new_page(ignore_https_errors=True)
        page.set_default_timeout(WAIT_MS_MAX)
        page.goto(url)
        for cart in (["milk"], ["milk", "green tea"]):
            add_to_cart(page, cart[-1])
            expect(page.get_by_role("listitem")).to_have_text(cart)
        expect(page.get_by_role("listitem").first).to_have_css("color", "rgb(0, 128, 0)")
        expect(page.locator("address")).to_have_text("127.0.0.1")
        (cookie,) = page.context.cookies()
        assert cookie["secure"]
        assert b"green tea" in project.stored()[cookie["value"]]

        link(page, "About").click()  # a static asset, after a redirect to /about/
        expect(page.get_by_role("heading")).to_have_text("A small shop")
        assert page.url == f"{url}/about/"

        # The other machine has the session too. But it sees `http:`, and redirects there.
        page.goto(url_without_option)
        expect(page.get_by_role("listitem")).to_have_text(["milk", "green tea"])
        add_to_cart(page, "bread")
        expect(page.locator("body")).to_contain_text("HTTP request was sent to HTTPS port")
