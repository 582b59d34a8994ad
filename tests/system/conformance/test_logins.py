"""A Worker that keeps logins, in workerd behind round robin: each request goes to the next node."""

import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import cycle
from pathlib import Path

import httpx
import pytest

from kvp2p.core.ids import FIRST_EPOCH, Stamp, make_version
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.third_party.installing import NPM, installed
from tests.system.cluster.rig import SECONDS_MAX, running_cluster
from tests.system.conformance.running import HERE, Place, running_workerd

pytestmark = pytest.mark.long

LINEARIZABLE = {"KV-Consistency": "linearizable"}
# The steps of login.js and their results. Five steps and three nodes make every combination.
LOGIN = (
    ("start", "started"),
    ("callback", "back to /cart"),
    ("session", [None, "secret"]),
    ("logout", "ended"),
    ("sessions", 0),
)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster(has_faults=True) as running:
        running.client().create_namespace("logins")
        running.wait_until_current()
        yield running


@contextmanager
def round_robin(
    nodes: Sequence[Node], folder: Path, headers: Mapping[str, str]
) -> Iterator[Callable[[str], object]]:
    """Run the Worker beside each node. Yield a function that asks the next one for a path."""
    modules = installed(NPM) / "node_modules"
    with ExitStack() as stack:
        urls = []
        for node, port in zip(nodes, choose_ports(len(nodes)), strict=True):
            (own := folder / str(port)).mkdir()
            shutil.copy(HERE / "login.js", own)
            places = {"KV": Place(node.data_port, "logins", node.token)}
            worker = running_workerd(modules, own, port, places, ["login.js"], headers)
            urls.append(stack.enter_context(worker))
        client = stack.enter_context(httpx.Client(timeout=SECONDS_MAX, trust_env=False))
        turns = cycle(urls)
        yield lambda path: client.get(f"{next(turns)}/{path}").json()


def log_in_and_out(ask: Callable[[str], object], user: str) -> None:
    assert [(step, ask(f"{step}/{user}")) for step, _ in LOGIN] == list(LOGIN)


def test_each_login_succeeds_although_a_follower_is_far_away(
    cluster: Cluster, tmp_path: Path
) -> None:
    with (
        round_robin(cluster.members, tmp_path, LINEARIZABLE) as ask,
        cluster.delay(cluster.followers()[0], ms=30),
    ):
        for number in range(6):
            log_in_and_out(ask, f"member-{number}")


@pytest.mark.exhaustive
def test_each_login_succeeds_at_edges(cluster: Cluster, tmp_path: Path) -> None:
    edges = [cluster.add_edge(write=["logins"]) for _ in range(2)]
    with round_robin([cluster.leader(), *edges], tmp_path, LINEARIZABLE) as ask:
        for number in range(6):
            log_in_and_out(ask, f"edge-{number}")


def test_node_that_is_cut_off_fails_a_linearizable_read_instead_of_missing_the_state(
    cluster: Cluster, tmp_path: Path
) -> None:
    leader, cut_off = cluster.leader(), cluster.followers()[0]
    with (
        round_robin([leader, cut_off], tmp_path, {}) as local,
        round_robin([cut_off], tmp_path, LINEARIZABLE) as linearizable,
    ):
        with cluster.partition(cut_off):
            assert [local("start/ada"), local("callback/ada")] == ["started", "unknown state"]
            text = "KV GET failed: 503 this node cannot serve a linearizable read now; retry"
            assert str(linearizable("callback/ada")).startswith(text)
        cluster.wait_until_current()


def test_lost_version_is_an_error_and_not_a_missing_key(cluster: Cluster, tmp_path: Path) -> None:
    lost = make_version(1_000, Stamp(1), FIRST_EPOCH).hex()
    with round_robin([cluster.leader()], tmp_path, {"KV-Min-Version": lost}) as ask:
        assert str(ask("callback/ada")).startswith(f"KV GET failed: 400 the version {lost} will")
