"""A cluster of real processes, and the command `kvp2p` with its address and token."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from scripts.programs.cluster.cluster import Cluster
from tests.system.cluster.rig import running_cluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster(2) as cluster:
        yield cluster


class Cli:
    """Runs `kvp2p` against a node of the cluster."""

    def __init__(
        self, cluster: Cluster, run_command: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        self.cluster = cluster
        self._run_command = run_command
        self._monkeypatch = monkeypatch

    def __call__(
        self, *arguments: str, node: str = "n2", token: str | None = None, stdin: bytes = b""
    ) -> Any:
        self._monkeypatch.setenv("KVP2P_URL", self.cluster.node(node).url)
        self._monkeypatch.setenv("KVP2P_TOKEN", token or self.cluster.token)
        return self._run_command(*arguments, stdin=stdin)


@pytest.fixture
def cli(cluster: Cluster, run_command: Callable[..., Any], monkeypatch: pytest.MonkeyPatch) -> Cli:
    return Cli(cluster, run_command, monkeypatch)
