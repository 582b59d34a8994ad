"""A Next.js application with OpenNext keeps its incremental cache in kvp2p, and gets its assets."""

import json
import re

import httpx
import pytest

from scripts.programs.cluster.cluster import Cluster
from scripts.programs.third_party.installing import OPENNEXT
from tests.system.applications.project import Project
from tests.system.delivery.rig import Fleet
from tests.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.exhaustive

BINDING = "NEXT_INC_CACHE_KV"


def get(url: str) -> httpx.Response:
    return httpx.get(url, timeout=WAIT_S, trust_env=False).raise_for_status()


def rendering_in(html: str) -> str:
    """Return the heading of a page. It is new each time that the page is rendered."""
    (heading,) = re.findall(r"<h1>([0-9a-f-]{36})</h1>", html)
    return str(heading)


def is_stored(project: Project, rendering: str) -> bool:
    return any(rendering.encode() in value for value in project.stored().values())


def populate_cache(project: Project, fleet: Fleet, cluster: Cluster) -> None:
    """Let OpenNext store the pages of the build. The project has only the id at Cloudflare."""
    binding = {"binding": BINDING, "id": fleet.kv.namespace_id(project.data)}
    (config := project.folder / "cache.json").write_text(json.dumps({"kv_namespaces": [binding]}))
    project.run(
        *("npx", "opennextjs-cloudflare", "populateCache", "remote", "--config", config.name),
        CLOUDFLARE_API_BASE_URL=f"{cluster.node('n1').url}/client/v4",
        CLOUDFLARE_API_TOKEN=fleet.token("--write", project.data),
        CLOUDFLARE_ACCOUNT_ID=cluster.state.account_id,
    )


def test_two_machines_share_the_cache_of_next(fleet: Fleet, cluster: Cluster) -> None:
    project = Project(fleet, "next", BINDING, OPENNEXT)
    project.own_packages()
    project.run("npx", "opennextjs-cloudflare", "build")
    populate_cache(project, fleet, cluster)
    project.deploy()
    first, second = project.serve().url, project.serve().url

    def built(page: str) -> str:
        return rendering_in((project.folder / f".next/server/app/{page}.html").read_text())

    home = get(first)
    assert (rendering_in(home.text), home.headers["X-Nextjs-Cache"]) == (built("index"), "HIT")

    scripts = re.findall(r'<script src="/_next/([^"]+)"', home.text)
    assert scripts
    for name in scripts:
        assert (
            get(f"{first}/_next/{name}").content == (project.folder / ".next" / name).read_bytes()
        )
    assert get(f"{first}/robots.txt").text.startswith("User-agent")

    # One machine renders a page for its first visitor, and the other one does not render it again.
    article = rendering_in(get(f"{first}/articles/kv").text)
    wait_until(lambda: is_stored(project, article))
    assert rendering_in(get(f"{second}/articles/kv").text) == article

    # A visitor gets the stale page. The Worker then calls itself, to render a new one.
    assert rendering_in(get(f"{first}/ticker").text) == built("ticker")
    wait_until(lambda: rendering_in(get(f"{first}/ticker").text) != built("ticker"))
    assert not is_stored(project, built("ticker"))
    assert rendering_in(get(f"{second}/ticker").text) != built("ticker")
