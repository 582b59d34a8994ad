"""The examples of sessions and of a video run as `scripts/examples/README.md` says."""

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
from playwright.sync_api import Page

from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.cluster import Cluster
from tests.console.conftest import browser, cluster, page
from tests.documents.pages import ROOT, code_blocks, run_shell, running, shell_environment
from tests.waiting import WAIT_S, wait_until

__all__ = ["browser", "cluster", "page"]
pytestmark = pytest.mark.long
EXAMPLES = ROOT / "scripts/examples/README.md"


@pytest.fixture
def environment(cluster: Cluster) -> dict[str, str]:
    return shell_environment(**cluster.node("n1").environment)


def test_session_counts_each_visit_once_and_logins_are_limited(
    environment: dict[str, str], tmp_path: Path
) -> None:
    (port,) = choose_ports(1)
    start, use = (
        block.replace("8080", str(port)).replace("/tmp/", f"{tmp_path}/")  # noqa: S108
        for block in code_blocks(EXAMPLES, "Sessions with a counter")
    )
    with (
        running(f"cd {ROOT}\n{start}", environment) as wait_for,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=WAIT_S) as http,
        ThreadPoolExecutor(4) as pool,
    ):
        wait_for("Listening")
        printed = run_shell(use, tmp_path, environment).splitlines()
        assert json.loads(printed[-1]) == {"name": "ada", "visits": 1}
        assert http.get("/").status_code == 401
        assert [http.post("/login?name=bo").status_code for _ in range(6)] == [200] * 5 + [429]
        visits = pool.map(lambda _: http.get("/").json()["visits"], range(20))
        assert sorted(visits) == list(range(1, 21))
        others = {"Cookie": f'a,b={{"c": 1}}; session={http.cookies["session"]}'}
        assert http.get("/favicon.ico").status_code == http.post("/other").status_code == 404
        assert http.get("/", headers=others).json()["visits"] == 21
        http.post("/logout")
        assert http.get("/").status_code == 401


@pytest.mark.exhaustive
@pytest.mark.parametrize("padding", [0, 20_000_000])
def test_video_plays_and_seeks_with_ranges(
    environment: dict[str, str], page: Page, tmp_path: Path, padding: int
) -> None:
    (commands,) = code_blocks(EXAMPLES, "A video that seeks")
    if padding:  # an unused box before the index, which the browser then must skip
        name = "scripts/examples/video/clock.mp4"
        clip = (ROOT / name).read_bytes()
        at = clip.rindex(b"moov") - 4
        box = (padding.to_bytes(4) + b"free").ljust(padding)
        (tmp_path / "large.mp4").write_bytes(clip[:at] + box + clip[at:])
        commands = commands.replace(name, str(tmp_path / "large.mp4"))
    ranges: list[str] = []
    page.on(
        "response",
        lambda response: ranges.append(response.headers.get("content-range", "bytes 0-")),
    )
    page.goto(run_shell(commands, ROOT, environment).splitlines()[-1])
    video = page.locator("video")
    wait_until(lambda: video.evaluate("v => v.readyState"))
    video.evaluate("v => { v.currentTime = 100; v.muted = true; v.play() }")
    wait_until(lambda: video.evaluate("v => !v.seeking && v.currentTime > 100.1"))
    assert not padding or not all(content_range.startswith("bytes 0-") for content_range in ranges)


def test_text_file_in_place_of_the_video_is_shown_as_it_was_written(
    environment: dict[str, str], page: Page, tmp_path: Path
) -> None:
    (tmp_path / "a.txt").write_text("Café", encoding="utf-8")
    (commands,) = code_blocks(EXAMPLES, "A video that seeks")
    commands = commands.replace("scripts/examples/video/", "").replace("clock.mp4", "a.txt")
    page.goto(run_shell(commands, tmp_path, environment).splitlines()[-1])
    assert page.inner_text("body") == "Café"
