"""nginx turns a 502 into a 404 if its error page is missing. It has passed the write on by then."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from kvp2p import Client
from kvp2p.client import BatchIncomplete, OutcomeUnknown
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.cluster import Cluster
from tests.client.rig import KINDS, CuttingProxy, client_of_kind, javascript
from tests.programs import KVP2P, is_listening, run_program, running_program
from tests.system.cluster.rig import running_cluster
from tests.system.proxies.programs import PROGRAMS

pytestmark = pytest.mark.slow

_CONFIG = """
daemon off; master_process off; pid nginx.pid; error_log stderr crit; events {}
http {
    access_log off; client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
    uwsgi_temp_path temp; scgi_temp_path temp;
    server {
        listen 127.0.0.1:%d;
        error_page 502 /50x.html;
        location = /50x.html { root missing; }
        location / { proxy_pass %s; proxy_http_version 1.1; }
    }
}
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with running_cluster(1) as running:
        running.client().create_namespace("sessions")
        yield running


@pytest.fixture
def kv(cluster: Cluster) -> Iterator[Client]:
    with cluster.client() as client:
        yield client


@pytest.fixture
def urls(cluster: Cluster, tmp_path: Path) -> Iterator[list[str]]:
    """Return nginx, whose node dies before each answer to a write, and then the node itself."""
    (port,) = choose_ports(1)
    with CuttingProxy(cluster.urls[0], b"HTTP/1.1 2") as dying:
        (tmp_path / "nginx.conf").write_text(_CONFIG % (port, dying.url))
        nginx = (PROGRAMS["nginx"] or "nginx", "-e", "stderr", "-p", tmp_path, "-c", "nginx.conf")
        with running_program(nginx, is_ready=partial(is_listening, port)):
            yield [f"http://127.0.0.1:{port}", cluster.urls[0]]


def writes_of(kv: Client, key: str) -> int:
    return len(list(kv.history("sessions", key)))


@pytest.mark.parametrize("kind", KINDS)
def test_python_sends_a_write_once_and_calls_it_unknown(
    cluster: Cluster, kv: Client, urls: list[str], kind: str
) -> None:
    connect, space = partial(client_of_kind, kind, urls, cluster.token), kv.namespace_id("sessions")
    with connect() as client, pytest.raises(OutcomeUnknown, match="answered 404"):
        client.put("sessions", kind, "alive")
    with connect() as client, pytest.raises(BatchIncomplete, match="0 refused, 1 unknown"):
        client.put_many(space, {f"{kind}/many": "alive"})
    assert (writes_of(kv, kind), writes_of(kv, f"{kind}/many")) == (1, 1)
    with connect() as client:  # it has an idempotency key, so the second address settles it
        assert client.increment(space, f"{kind}/count") == 1


def test_javascript_sends_a_write_once_and_calls_it_unknown(
    cluster: Cluster, kv: Client, urls: list[str]
) -> None:
    with javascript(urls, cluster.token) as evaluate:
        put = "kv.put('sessions', 'js', 'alive').catch((error) => [error.status, error.applied])"
        assert evaluate(put) == [404, "unknown"]
    assert writes_of(kv, "js") == 1


def test_command_does_not_say_that_nothing_was_written(
    cluster: Cluster, kv: Client, urls: list[str]
) -> None:
    put = ("put", "sessions", "command", "alive", "--token", cluster.token)
    done = run_program([*KVP2P, *put, "--url", ",".join(urls)])
    assert (done.returncode, writes_of(kv, "command")) == (4, 1)
    assert "may or may not have been applied" in done.stderr
