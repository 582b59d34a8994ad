"""Make screenshots of the console, to look at after a change.

Starts a cluster of three nodes, and shows it empty, with usual data, and very full with a lost
node. Each picture is made at three widths, light and dark: DIR/usual-keys-390-dark.png. All data is
real, except the reports of the edges and of a thousand machines, and an hour of traffic for the
plots of the full cluster. The pictures DIR/console*.png belong into kvp2p/docs/guides/use.

Needs Chromium. Fails if a page is wider than its window, or if a script of the page fails.
"""

import json
import math
import random
import re
import sys
import time
from pathlib import Path
from typing import Final
from urllib.parse import quote

from playwright.sync_api import Locator, Page, Route, expect

from kvp2p import Client
from kvp2p.client import KeyDelete, KeyPut
from kvp2p.tools.standard_streams import run_program
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.command_line import program_parser
from scripts.programs.failures import CannotError
from scripts.programs.screenshots.browser import WAIT_MS_MAX, button, chromium, link, sign_in
from scripts.programs.screenshots.sample_data import HOSTILE, USUAL, many_keys
from scripts.programs.screenshots.sample_edges import SampleEdge, admit, report, sample_mesh
from scripts.programs.screenshots.sample_flags import HOSTILE_FLAGS, USUAL_FLAGS, create_flags
from scripts.programs.screenshots.sample_rollouts import sample_shops

WINDOWS: Final = ((390, 800), (900, 800), (1400, 860))
GUIDE_WIDTH: Final = 1_000  # about as wide as the text of a guide
GUIDE_HEIGHT: Final = 800


class Camera:
    """Takes pictures of a page, and collects its faults."""

    def __init__(self, page: Page, folder: Path) -> None:
        self.page = page
        self.faults: list[str] = []
        self._folder = folder
        page.set_default_timeout(WAIT_MS_MAX)
        page.on("pageerror", lambda error: self.faults.append(str(error)))

    def visit(self, name: str, path: str, text: str) -> None:
        """Open a path of the console, wait for a text, and take pictures."""
        self.page.goto(f"{self.page.url.partition('#')[0]}#/{path}")
        self.page.reload()
        self.take(name, text)

    def take(self, name: str, text: str) -> None:
        page = self.page
        expect(page.get_by_text(text).first).to_be_attached()
        expect(page.get_by_text("Loading …")).to_have_count(0)
        is_dialog = page.get_by_role("dialog").count() > 0
        for width, height in WINDOWS:
            page.set_viewport_size({"width": width, "height": height})
            if page.evaluate("document.documentElement.scrollWidth") > width:
                self.faults.append(f"{name} is wider than {width} pixels")
            full = page.evaluate("document.documentElement.scrollHeight")
            shown = height if is_dialog else min(full, 2 * height)
            for scheme in ("light", "dark"):
                page.emulate_media(color_scheme="dark" if scheme == "dark" else "light")
                page.screenshot(
                    path=self._folder / f"{name}-{width}-{scheme}.png",
                    full_page=not is_dialog,
                    clip={"x": 0, "y": 0, "width": width, "height": shown},
                )
        print(name, flush=True)

    def take_part(self, name: str, part: Locator) -> None:
        """Take one light picture of a part of the page."""
        self.page.emulate_media(color_scheme="light")
        part.evaluate("part => part.style.borderRadius = 0")  # or the corners show what is behind
        part.screenshot(path=self._folder / f"{name}.png")

    def take_for_guide(self, name: str, last: Locator) -> None:
        """Take one narrow, light picture, from the top of the page to the end of an element."""
        self.page.set_viewport_size({"width": GUIDE_WIDTH, "height": GUIDE_HEIGHT})
        self.page.emulate_media(color_scheme="light")
        box = last.bounding_box()
        assert box is not None, "the element is visible"
        self.page.screenshot(
            path=self._folder / f"{name}.png",
            full_page=True,
            clip={"x": 0, "y": 0, "width": GUIDE_WIDTH, "height": box["y"] + box["height"] + 12},
        )


def show_empty(camera: Camera, node: Node, kv: Client) -> None:
    camera.page.goto(node.url)
    camera.take("empty-sign-in", "Sign in to kvp2p")
    sign_in(camera.page, node.url, node.token)
    camera.take("empty-namespaces", "no namespaces")
    camera.visit("empty-cluster", "cluster", "Reads and writes of keys")
    kv.create_namespace("settings")
    camera.visit("empty-keys", "keys/settings", "has no keys")


def show_usual(camera: Camera, node: Node, kv: Client) -> None:
    page = camera.page
    kv.put("settings", "flags/checkout", '{"enabled": false}')
    kv.put_many("settings", USUAL)
    checkout = USUAL["flags/checkout"]
    kv.put("settings", "flags/checkout", checkout, metadata={"by": "ada"}, expires_in_s=259_200)
    kv.create_namespace("sessions")
    node.new_token("read", name="web", namespaces=["settings"], requests_per_second=500)
    node.new_token("read", "write", name="deploy", expires_at=int(time.time()) + 86_400)
    camera.visit("usual-namespaces", "keys", "sessions")
    camera.visit("usual-image", "keys/settings?key=images/logo.svg", "History")
    camera.visit("usual-hex", "keys/settings?key=keys/signing.bin&view=list", "History")
    camera.visit("usual-key", "keys/settings?key=flags/checkout", "History")
    camera.take_for_guide("console", page.get_by_role("definition").last)
    page.get_by_role("button", name="Show the version").nth(1).click()
    camera.take("usual-diff", "What it changed")
    button(page, "Cancel").click()
    button(page, "Edit").click()
    camera.take("usual-editor", "Valid JSON")
    kv.put("settings", "flags/checkout", '{"enabled": false}')
    button(page, "Save").click()
    camera.take("usual-conflict", "Nothing was written")
    camera.visit("usual-keys", "keys/settings", "theme")
    button(page, "flags/").click()
    page.get_by_label("Select flags/", exact=True).check()
    page.get_by_label("Select theme").check()
    camera.take("usual-selection", "dark-mode")
    button(page, "Copy").click()
    camera.take("usual-copy", "New prefix")
    button(page, "Cancel").click()
    button(page, "Delete").click()
    camera.take("usual-delete", "Delete 5 keys?")
    camera.visit("usual-search", "keys/settings?prefix=dark", "Found 1")
    kv.delete("settings", "banner")
    camera.visit("usual-deleted", "keys/settings?view=deleted&key=banner", "its last value")
    camera.visit("usual-cluster", "cluster", "Reads and writes of keys")
    camera.take_for_guide("console-cluster", page.get_by_role("table").first)
    camera.visit("usual-members", "members", "Fingerprint")
    button(page, "Change settings").click()
    camera.take("usual-settings", "Replace after")
    camera.visit("usual-accounts", "accounts", "yours")
    camera.visit("usual-tokens", "tokens", "deploy")
    button(page, "Create token").click()
    camera.take("usual-new-token", "Permissions in all namespaces")


def show_flags(camera: Camera, node: Node, kv: Client) -> None:
    page = camera.page
    create_flags(node, kv, "features", USUAL_FLAGS)
    create_flags(node, kv, "odd-flags", HOSTILE_FLAGS)
    camera.visit("usual-flags", "flags/features", "by a rule")
    button(page, "Edit new-checkout").click()
    editor = page.get_by_role("dialog")
    editor.get_by_label("Values of condition 1 of rule 1").fill("Berlin, Paris")
    editor.get_by_label("Percentage of on").fill("25")
    editor.get_by_label("city", exact=True).fill("Paris")
    editor.get_by_label("city", exact=True).blur()
    expect(editor.locator("[aria-busy=true]")).to_have_count(0)
    camera.take("usual-flag-editor", "Your draft")
    camera.take_part("console-flags", editor)  # the picture in the documents
    kv.put("features", "new-checkout", "false")
    button(page, "Save").click()
    camera.take("usual-flag-conflict", "Nothing was written")
    button(page, "Cancel").click()
    for key in ("free-delivery", "button-colour", "page-size"):
        button(page, f"Edit {key}").click()
        camera.take(f"usual-flag-{key}", "Your draft")
        button(page, "Cancel").click()
    camera.visit("usual-flag-key", "keys/features?key=free-delivery", "History")
    camera.visit("full-flags", "flags/odd-flags", "by default")
    page.get_by_role("button", name="Edit <img").click()
    camera.take("full-flag-editor", "Your draft")
    button(page, "Cancel").click()


def show_changes(camera: Camera, node: Node, kv: Client) -> None:
    page = camera.page
    kv.create_namespace("shop")
    camera.visit("empty-changes", "changes/shop", "No recent changes")
    tokens = (node.new_token("write", name=name) for name in ("ada", "price-import"))
    with Client(node.url, next(tokens)) as ada, Client(node.url, next(tokens)) as job:
        delivery = {"free_from": 50, "days": 2, "countries": ["de", "fr"]}
        ada.put("shop", "delivery", json.dumps(delivery))
        job.write("shop", [KeyPut("prices/coffee", "4.20"), KeyPut("prices/tea", "3.10")])
        ada.put("shop", "delivery", json.dumps(delivery | {"free_from": 5}))
        job.write("shop", [KeyPut("prices/coffee", "4.50"), KeyDelete("prices/tea")])
    camera.visit("usual-changes", "changes/shop", "price-import")
    camera.take_for_guide("console-changes", page.get_by_role("table"))
    page.get_by_role("button", name="Show the change").nth(1).click()
    camera.take("usual-change", "free_from")
    camera.take_part("console-change", page.get_by_role("dialog"))
    button(page, "Cancel").click()
    page.get_by_role("button", name="Show the change").nth(2).click()
    camera.take("usual-change-overtaken", "What the undo changes now")


def show_rollouts(camera: Camera, node: Node, kv: Client) -> None:
    page = camera.page
    camera.visit("empty-rollouts", "rollouts", "No recent rollouts")
    with sample_shops(node, kv) as shops:
        shops.roll_out("colur = green\n").wait()
        camera.visit("usual-rollout-undone", "rollouts/config-canary", "unknown setting")
        rollout = shops.roll_out("colour = green\n")
        camera.visit("usual-rollouts", "rollouts", "baking")
        camera.visit("usual-rollout", "rollouts/config-canary", "Baked for")
        expect(page.get_by_text(re.compile(r"Baked for \d\d"))).to_be_visible()
        camera.take_for_guide("console-rollouts", page.get_by_role("region", name="Stage 2"))
        rollout.terminate()
        shops.invent_reports()
        camera.visit("full-rollout", "rollouts/config-canary", "command stopped")


def show_edges(camera: Camera, node: Node, cluster: Cluster) -> None:
    camera.visit("empty-sites", "sites", "No sites")
    camera.visit("empty-edges", "edges", "No edges")
    edges = sample_mesh([node.name for node in cluster.members], 500, 20)
    usual = [edge for index, edge in enumerate(edges[:160]) if index % 20 < 7]
    usual.append(SampleEdge("kiosk", "kiosk", "n1", "n1"))
    admit(node, usual)
    node.administer("POST", "join-tokens", site="oslo-1", uses=10)
    report(cluster.members, usual)
    camera.visit("usual-edges", "edges", "kiosk")
    camera.visit("usual-sites", "sites", "edges to oslo-1")
    camera.visit("usual-site", "edges/paris-1", "paris-1-till-7")
    admit(node, [edge for edge in edges if edge not in usual])
    report(cluster.members, edges)
    camera.visit("full-edges", "edges", "in 501 sites")  # with the kiosk
    report(cluster.members, edges[:80])
    camera.page.get_by_role("searchbox").fill("paris-1-till-1")
    camera.take("full-edges-search", "11 edges with")
    camera.visit("full-site", "edges/oslo-1", "oslo-1-till-20")


def show_full(camera: Camera, node: Node, kv: Client, cluster: Cluster, keys: int) -> None:
    page = camera.page
    print(f"writing {keys} keys", flush=True)
    kv.create_namespace("big")
    kv.put_many("big", {**HOSTILE, **many_keys(keys)})
    for title in ("<b>bold</b>", "W" * 512, *(f"tenant-{number:02}" for number in range(40))):
        kv.create_namespace(title)
        node.new_token("read", name=title[:100], namespaces=[title], addresses=["10.0.0.0/8"])
    node.administer("POST", "accounts", name="W" * 100)
    camera.visit("full-namespaces", "keys", "tenant-39")
    camera.visit("full-tokens", "tokens", "tenant-39")
    for name, begin in (("html", "<img"), ("long", "long"), ("deep", "deep")):
        key = next(text for text in HOSTILE if text.startswith(begin))
        camera.visit(f"full-{name}", f"keys/big?key={quote(key, safe='')}", "History")
    camera.visit("full-changes", "changes/big", "Show older changes")
    camera.visit("full-list", "keys/big?view=list", "Show more")
    began = time.monotonic()
    page.get_by_role("searchbox").fill("sessions/00004")
    expect(link(page, "sessions/0000499")).to_be_attached()
    print(f"a search took {time.monotonic() - began:.2f} s")
    camera.visit("full-tree", "keys/big", "sessions/")
    began = time.monotonic()
    button(page, "users/").click()
    button(page, "00001/").click()
    expect(link(page, "99")).to_be_attached()
    print(f"two levels of the tree opened in {time.monotonic() - began:.2f} s")
    camera.take("full-tree-open", "00001/")
    page.route("**/traffic?*", invent_traffic)
    cluster.kill(cluster.members[-1])
    camera.visit("full-cluster", "cluster", "Reads and writes of keys")
    camera.visit("full-members", "members", "Fingerprint")
    page.route(f"{node.url}/**", lambda route: route.abort())
    page.evaluate("location.hash = '/keys/settings'")  # a reload would get no page
    camera.take("full-unreachable", "does not answer")


def invent_traffic(route: Route) -> None:
    """Replace the intervals of a response by an hour with waves, and a gap."""
    answer = route.fetch()
    document = answer.json()
    if answer.ok:
        step = document["interval_s"]
        buckets = range(len(document["bounds_s"]) + 1)

        def counts(rate: float, usual: int, end: int) -> list[int]:
            middle, size = usual + random.gauss(0, 0.1), rate * (2 + math.sin(end / 300))
            return [round(size * math.exp(-((bucket - middle) ** 2))) for bucket in buckets]

        last = document["now"] // step * step
        document["intervals"] = [
            {"end": end, "reads": counts(20_000, 1, end), "writes": counts(300, 6, end + 700)}
            for end in range(last - 3_600, last + 1, step)
            if not 900 < last - end < 1_000
        ]
    route.fulfill(response=answer, json=document)


def main() -> int:
    parser = program_parser("screenshots", __doc__)
    parser.add_argument(
        "--dir",
        type=Path,
        default="screenshots",
        help="where to save the pictures (default: screenshots)",
    )
    parser.add_argument(
        "--keys",
        type=int,
        default=1_000_000,
        help="the number of keys in the full cluster (default: 1000000)",
    )
    arguments = parser.parse_args()
    if arguments.keys < 1_000:
        parser.error("--keys must be at least 1000")
    try:
        faults = take_all(arguments.dir, arguments.keys)
    except CannotError as error:
        faults = [str(error)]
    for fault in faults:
        print(f"screenshots: {fault}", file=sys.stderr)
    return 1 if faults else 0


def take_all(folder: Path, keys: int) -> list[str]:
    """Take all pictures, and return the faults of the pages."""
    with chromium() as browser, Cluster(3, settings={"audit.keys": "writes"}) as cluster:
        camera = Camera(browser.new_page(), folder)
        node, kv = cluster.members[0], cluster.client("n1")
        show_empty(camera, node, kv)
        show_usual(camera, node, kv)
        show_flags(camera, node, kv)
        show_changes(camera, node, kv)
        show_rollouts(camera, node, kv)
        show_edges(camera, node, cluster)
        show_full(camera, node, kv, cluster, keys)
    return camera.faults


if __name__ == "__main__":
    run_program("screenshots", main)
