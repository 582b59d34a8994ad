"""Slow visitors of the example site, which runs in workerd and uses one token for all of them.

The crowd runs this file as a program, in a network of its own. That needs `ip` and `unshare`, but
no privilege.
"""

import os
import re
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import Final

import httpx
import pytest

from kvp2p.core.limits import BUCKET_THRESHOLD_BYTES_MIN, VALUE_BYTES_MAX
from kvp2p.server.supervisor.startup_checks import raise_open_files_limit
from scripts.programs.cluster.bucket import set_storage
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.process_usage import anonymous_mb
from scripts.programs.third_party.installing import NPM, installed, workerd_program
from tests.documents.pages import ROOT
from tests.programs import output_of
from tests.system.cluster.rig import running_cluster
from tests.system.conformance.recipes import environment, example, running_worker
from tests.system.disks.nodes import OWN_PIDS
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.exhaustive, pytest.mark.parametrize("storage", ["local", "bucket"])]

VIDEO: Final = os.urandom(VALUE_BYTES_MAX)
PICTURE: Final = os.urandom(300_000)
BYTES_PER_SECOND: Final = 125_000  # 1 Mbit/s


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
def visitor(site: httpx.Client) -> Iterator[HTTPResponse]:
    """Ask for the video, and read only the head. The small buffers are those of a thin line."""
    with closing(HTTPConnection("site")) as connection:
        connection.sock = socket.socket()
        connection.sock.settimeout(WAIT_S)
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16_384)
        connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1_400)
        connection.sock.connect((site.base_url.host, site.base_url.port))
        connection.request("GET", "/video.mp4")
        response = connection.getresponse()
        assert response.status == 200
        yield response


def stall_a_thousand_visitors(storage: str) -> None:
    """Follow the advice of limits.md. Without it, Linux drops packets of the whole machine."""
    output_of(["ip", "link", "set", "lo", "up"])
    limits = (ROOT / "kvp2p/docs/reference/limits.md").read_text()
    (sizes,) = re.findall(r'net\.ipv4\.tcp_rmem="(.+?)"', limits)
    Path("/proc/sys/net/ipv4/tcp_rmem").write_text(sizes)
    with running_site(storage) as (cluster, site), ExitStack() as stack:
        node = cluster.leader()
        gateways = node.pids()["gateways"]
        before_mb = sum(map(anonymous_mb, gateways))
        visitors = [stack.enter_context(visitor(site)) for _ in range(1_000)]
        assert site.get("/picture.jpg", timeout=WAIT_S).content == PICTURE
        # A chunk for each visitor would be 262 MB.
        assert sum(map(anonymous_mb, gateways)) - before_mb < 120
        with node.client() as client:
            client.put("site", "video.mp4", "the next episode")
        assert site.get("/video.mp4").text == "the next episode"
        assert all(response.read() == VIDEO for response in visitors[::333])


@pytest.mark.deadline_s(300)
def test_thousand_stalled_visitors_keep_no_one_from_a_picture(storage: str) -> None:
    # The program is PID 1, so its nodes end with it, also after a timeout.
    program = (sys.executable, "-m", "tests.system.conformance.test_slow_visitors", storage)
    output_of([*OWN_PIDS, "--net", *program], cwd=ROOT, timeout=290)


@pytest.mark.deadline_s(600)
def test_largest_value_arrives_at_one_megabit_a_second(storage: str) -> None:
    with running_site(storage) as (_, site), visitor(site) as response:
        began = time.monotonic()
        received = bytearray()
        while part := response.read(BYTES_PER_SECOND // 10):
            received += part
            time.sleep(max(0.0, began + len(received) / BYTES_PER_SECOND - time.monotonic()))
    assert received == VIDEO


if __name__ == "__main__":
    stall_a_thousand_visitors(sys.argv[1])
