"""Fixtures for the tests of the console: Chromium, a real node, and pages that must not fail.

The browser runs for one file only. While it runs, its driver keeps an asyncio loop in this thread.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import closing

import pytest
from playwright.sync_api import Browser, ConsoleMessage, Page

from scripts.programs.cluster.cluster import Cluster
from scripts.programs.screenshots.browser import WAIT_MS_MAX, chromium
from scripts.programs.screenshots.sample_data import Node
from tests.system.cluster.rig import running_cluster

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
def node(cluster: Cluster) -> Iterator[Node]:
    """The node n1, with the admin token."""
    first, token = cluster.node("n1"), cluster.token
    with closing(Node(first.url, token, first.ca_file)) as opened:
        yield opened


@pytest.fixture
def namespace(node: Node) -> str:
    """The title of a new, empty namespace."""
    title = f"space{next(_numbers)}"
    node.create_namespace(title)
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
