"""Slow visitors of the example site, which runs in workerd and uses one token for all of them."""

import os
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPResponse
from typing import Final

import httpx
import pytest

from kvp2p.core.limits import BUCKET_THRESHOLD_BYTES_MIN, VALUE_BYTES_MAX
from kvp2p.server.supervisor.startup_checks import raise_open_files_limit
from scripts.programs.cluster.bucket import set_storage
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.process_usage import anonymous_mb
from scripts.programs.third_party.installing import NPM, installed, workerd_program
from tests.documents.test_documents import ROOT
from tests.system.cluster.rig import running_cluster
from tests.system.conformance.test_recipes import environment, example, running_worker
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("storage", ["local", "bucket"])]

VIDEO: Final = os.urandom(VALUE_BYTES_MAX)
PICTURE: Final = os.urandom(300_000)
BYTES_PER_SECOND: Final = 125_000  # 1 Mbit/s
# A stalled visitor of workerd fills 2 MB of the kernel's buffers, and a direct download 0.3 MB.
# With 1 000 visitors, Linux drops packets of the whole machine (`net.ipv4.tcp_mem`).
VISITORS_OF_THE_SITE: Final = 100


@contextmanager
def running_site(storage: str) -> Iterator[tuple[Cluster, httpx.Client]]:
    raise_open_files_limit()
    with running_cluster(1) as cluster:
        with cluster.leader().client() as client:
            namespace = client.create_namespace("site")
            if storage == "bucket":
                cluster.run_json("bucket", "set", (cluster.directory.parent / "bucket").as_uri())
                set_storage(cluster, namespace.id, "bucket", BUCKET_THRESHOLD_BYTES_MIN)
            client.put("site", "video.mp4", VIDEO)
            client.put("site", "picture.jpg", PICTURE)
        program = workerd_program(installed(NPM) / "node_modules")
        command = f"{example('site')[1]} --workerd {program}"
        with running_worker(command, environment(cluster, "n1"), ROOT) as site:
            yield cluster, site


@contextmanager
def visitor(url: httpx.URL, headers: Mapping[str, str] | None = None) -> Iterator[HTTPResponse]:
    """Send a GET, and read only the head. The small buffers are those of a thin line."""
    with closing(HTTPConnection(url.host, url.port)) as connection:
        connection.sock = socket.socket()
        connection.sock.settimeout(WAIT_S)
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)
        connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1_400)
        connection.sock.connect((url.host, url.port))
        connection.request("GET", url.path, headers=headers or {})
        response = connection.getresponse()
        assert response.status == 200
        yield response


@pytest.mark.long
@pytest.mark.deadline_s(300)
def test_thousand_stalled_downloads_keep_no_one_from_a_picture(storage: str) -> None:
    with running_site(storage) as (cluster, site), ExitStack() as stack:
        node = cluster.leader()
        gateways = node.pids()["gateways"]
        before_mb = sum(map(anonymous_mb, gateways))
        at_site = site.base_url.join("/video.mp4")
        visitors = [stack.enter_context(visitor(at_site)) for _ in range(VISITORS_OF_THE_SITE)]
        at_node = httpx.URL(f"http://127.0.0.1:{node.data_port}/v1/site/video.mp4")
        token_of_the_site = {"Authorization": f"Bearer {cluster.state.token}"}
        for _ in range(1_000 - VISITORS_OF_THE_SITE):
            stack.enter_context(visitor(at_node, token_of_the_site))
        assert site.get("/picture.jpg", timeout=WAIT_S).content == PICTURE
        # A chunk for each download would be 262 MB.
        assert sum(map(anonymous_mb, gateways)) - before_mb < 120
        with node.client() as client:
            client.put("site", "video.mp4", "the next episode")
        assert site.get("/video.mp4").text == "the next episode"
        assert all(response.read() == VIDEO for response in visitors[::33])


@pytest.mark.exhaustive
@pytest.mark.deadline_s(600)
def test_largest_value_arrives_at_one_megabit_a_second(storage: str) -> None:
    with (
        running_site(storage) as (_, site),
        visitor(site.base_url.join("/video.mp4")) as response,
    ):
        began = time.monotonic()
        received = bytearray()
        while part := response.read(BYTES_PER_SECOND // 10):
            received += part
            time.sleep(max(0.0, began + len(received) / BYTES_PER_SECOND - time.monotonic()))
    assert received == VIDEO
