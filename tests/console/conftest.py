"""Fixtures for the tests of the console: Chromium, a real node, and pages that must not fail.

The browser runs for one file only. While it runs, its driver keeps an asyncio loop in this thread.
"""

import itertools
from collections.abc import Iterator
from contextlib import closing

import pytest
from playwright.sync_api import Browser, ConsoleMessage, Page

from kvp2p import Client
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.screenshots.browser import WAIT_MS_MAX, chromium
from tests.system.cluster.rig import running_cluster
from tests.waiting import WAIT_S

_numbers = itertools.count()


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as running:
        yield running


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """A cluster of one node. A file may replace this fixture."""
    with running_cluster(1) as running:
        yield running


@pytest.fixture
def node(cluster: Cluster) -> Node:
    """The node n1, with the admin token."""
    return cluster.node("n1")


@pytest.fixture
def kv(node: Node) -> Iterator[Client]:
    with node.client(retry_s=WAIT_S) as client:
        yield client


@pytest.fixture
def namespace(kv: Client) -> str:
    """The title of a new, empty namespace."""
    title = f"space{next(_numbers)}"
    kv.create_namespace(title)
    return title


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """A new tab. The test fails if a script fails, or breaks the content security policy."""
    faults: list[str] = []

    def notice(message: ConsoleMessage) -> None:
        if "Content Security Policy" in message.text:
            faults.append(message.text)

    with closing(browser.new_context(ignore_https_errors=True)) as context:
        context.set_default_timeout(WAIT_MS_MAX)
        opened = context.new_page()
        opened.on("pageerror", lambda error: faults.append(f"{error}\n{error.stack}"))
        opened.on("console", notice)
        yield opened
    assert faults == []
