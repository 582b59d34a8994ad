"""The pytest plugin: two fixtures, and the logs of the nodes in the report of a failed test.

Keeps true: pytest imports this module in each run of each project that has kvp2p installed. So it
imports no other module of kvp2p until a fixture is used.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Generator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import pytest

if TYPE_CHECKING:
    from kvp2p.client.client import Client
    from kvp2p.testing.cluster import LocalCluster, LocalNamespace

_LINES_SHOWN: Final = 40  # of each node; guess
_LOG_SIZES: Final = pytest.StashKey[dict[Path, int]]()  # when a test began
_numbers = itertools.count(1)


def pytest_configure(config: pytest.Config) -> None:
    """Declare the mark."""
    config.addinivalue_line(
        "markers",
        "kvp2p_cluster(members=3, settings={}): the arguments of the fixture's LocalCluster",
    )


@pytest.fixture
def kvp2p_cluster(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[LocalCluster]:
    """A new `kvp2p.testing.LocalCluster` of three members. KVP2P_URL names them all.

    `@pytest.mark.kvp2p_cluster(members=1, settings={...})` chooses another one.
    """
    mark = request.node.get_closest_marker("kvp2p_cluster")
    with _new_cluster(*mark.args, **mark.kwargs) if mark else _new_cluster() as cluster:
        _point_to(cluster, monkeypatch)
        yield cluster


@pytest.fixture(scope="session")
def _kvp2p_shared_node() -> Iterator[tuple[LocalCluster, Client]]:
    with _new_cluster(1) as cluster:
        admin = cluster.client()
        admin.admin("PUT", "/settings", {"keep_deleted_s": 0})  # each test deletes a namespace
        yield cluster, admin


@pytest.fixture
def kvp2p_namespace(
    _kvp2p_shared_node: tuple[LocalCluster, Client], monkeypatch: pytest.MonkeyPatch
) -> Iterator[LocalNamespace]:
    """An empty namespace with `title`, `id`, `url` and `token`, at a node that all tests share.

    KVP2P_URL and KVP2P_TOKEN point to that node.
    """
    from kvp2p.testing.cluster import LocalNamespace

    cluster, admin = _kvp2p_shared_node
    created = admin.create_namespace(f"test-{next(_numbers)}")
    _point_to(cluster, monkeypatch)
    yield LocalNamespace(created.title, created.id, admin.url, cluster.token)
    for namespace in admin.namespaces():  # also those that the test has created
        admin.delete_namespace(namespace.id)


def _new_cluster(*arguments: Any, **options: Any) -> LocalCluster:
    from kvp2p.extras import MissingExtra

    try:
        from kvp2p.testing import LocalCluster
    except MissingExtra as error:
        problem = str(error)
    else:
        return LocalCluster(*arguments, **options)
    pytest.fail(problem, pytrace=False)


def _point_to(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the variables of the developer, which may point to a real cluster."""
    monkeypatch.delenv("KVP2P_CA_FILE", raising=False)
    for name, value in {**cluster.environment, "KVP2P_URL": ",".join(cluster.urls)}.items():
        monkeypatch.setenv(name, value)


def _logs() -> list[Path]:
    """Return the logs of all clusters that this process runs, also in fixtures of the user."""
    module = sys.modules.get("kvp2p.testing.cluster")
    folders = sorted(module.started_directories) if module else []
    return [log for folder in folders for log in sorted(folder.glob("*/log"))]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Note where the logs of earlier tests end."""
    sizes = item.stash[_LOG_SIZES] = {}
    for log in _logs():
        with suppress(OSError):
            sizes[log] = log.stat().st_size


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any]:
    """Add what each node has logged during a failed test."""
    report = (yield).get_result()
    for log in _logs() if report.failed else ():
        from kvp2p.testing.node_processes import log_tail

        since = item.stash.get(_LOG_SIZES, {}).get(log, 0)
        if text := log_tail(log, since, _LINES_SHOWN):
            report.sections.append((f"Log of kvp2p node {log.parent.name}", text))
