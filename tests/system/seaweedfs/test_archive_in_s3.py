"""Three real nodes archive to a real S3 server, amid faults, and are restored from it."""

from __future__ import annotations

import os
import signal
import threading
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import ClassVar

import pytest

from kvp2p import Client, Replica
from kvp2p.runtime.objects.object_store import ObjectStoreBucket
from scripts.programs.cluster import archive
from scripts.programs.cluster.seaweedfs import BUCKET
from scripts.programs.cluster.signals import signal_node, stop_cluster
from scripts.programs.cluster.start_nodes import restart_node
from scripts.programs.cluster.state_file import CannotError, read_state
from tests.system.cluster.rig import Cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

URL = f"{BUCKET}/kv"
HANGS = 100
LARGE = os.urandom(6_000_000)


class FaultyProxy(BaseHTTPRequestHandler):
    """Passes requests on to the server. Each of the next PUTs gets one of `faults`."""

    server_host = ""
    faults: ClassVar[deque[str]] = deque()
    puts: ClassVar[Counter[str]] = Counter()
    is_over = threading.Event()

    def pass_on(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        is_put = self.command == "PUT"
        self.puts[self.path] += is_put
        fault = self.faults.popleft() if is_put and self.faults else ""
        if fault == "hangs":
            self.is_over.wait()
        elif fault.isdecimal():
            self.send_error(int(fault))
        else:
            with closing(HTTPConnection(self.server_host)) as connection:
                connection.request(self.command, self.path, body, dict(self.headers))
                response = connection.getresponse()
                content = response.read()
            self.send_response_only(500 if fault == "stored" else response.status)
            for name, value in response.getheaders():
                if name.lower() not in ("transfer-encoding", "content-length"):
                    self.send_header(name, value)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

    do_GET = do_PUT = do_POST = do_DELETE = pass_on  # noqa: N815  the base class wants these names

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def faulty_s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with (
        ThreadingHTTPServer(("127.0.0.1", 0), FaultyProxy) as proxy,
        monkeypatch.context() as patch,
    ):
        FaultyProxy.server_host = os.environ["AWS_ENDPOINT_URL"].removeprefix("http://")
        patch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{proxy.server_port}")
        proxy.handle_error = lambda *_: None  # type: ignore[method-assign]  # nodes die
        threading.Thread(target=proxy.serve_forever, args=(0.05,)).start()
        try:
            yield
        finally:
            FaultyProxy.is_over.set()
            proxy.shutdown()


def test_cluster_is_restored_from_s3_after_faults_of_the_bucket_and_of_its_uploader(
    short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = short_tmp_path / "c"
    with faulty_s3(monkeypatch):
        try:
            Cluster(directory).run("start", "--gateways", "1", "--archive", URL)
            lose_uploader_and_then_all(directory, monkeypatch)
        finally:
            stop_cluster(directory)
    assert max(FaultyProxy.puts.values()) == 1, "no name is written twice"


def test_folder_with_more_objects_than_one_page_is_listed_and_deleted() -> None:
    names = [f"log/1/{number}" for number in range(1_010)]  # S3 takes 1 000 in one request
    bucket = ObjectStoreBucket(f"{BUCKET}/pages")
    for name in names:
        bucket.put(name, b"x")
    assert bucket.list("log/1/").sizes == dict.fromkeys(names, 1)
    bucket.delete(["log/1/missing", *names[1:]])
    assert bucket.list("log/1/").sizes == {names[0]: 1}


def lose_uploader_and_then_all(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    state = read_state(directory)
    with Client([node.data_url for node in state.nodes], state.admin_token) as client:
        client.create_namespace("settings")
        FaultyProxy.faults += ("500", "503", "stored")
        client.put("settings", "logo", LARGE)
        uploader = archive.wait_until_archived(directory)["uploader"]
        FaultyProxy.faults += ["hangs"] * HANGS  # the uploader repeats a PUT that has timed out
        client.put("settings", "logo", b"replaced")
        wait_until(lambda: len(FaultyProxy.faults) < HANGS)
        client.put("settings", "while a PUT hangs", b"1")
    signal_node(state.node(uploader), signal.SIGKILL)
    FaultyProxy.faults.clear()
    others = [node for node in state.nodes if node.name != uploader]
    with Client([node.data_url for node in others], state.admin_token) as client:
        wait_until(lambda: (found := client.status().archive) and not found.age_ms)
    restart_node(directory, uploader)
    status = archive.wait_until_archived(directory)
    assert status["uploader"] != uploader
    assert status["gaps"] == []
    with Client(state.nodes[0].data_url, state.admin_token) as client:
        wait_until(lambda: client.status().takes_writes)
    assert archive.run_kvp2p(directory, "archive", "verify")["keys"] == 2

    for node in read_state(directory).nodes:
        signal_node(node, signal.SIGKILL)
    archive.delete_members(directory)
    with monkeypatch.context() as patch:
        patch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
        with pytest.raises(CannotError, match=r"403 Forbidden .* Check the credentials"):
            archive.restore_first_member(directory, URL)
    with pytest.raises(CannotError, match="Create the bucket, or correct the URL"):
        archive.restore_first_member(directory, "s3://another/kv")
    archive.restore_first_member(directory, URL)
    archive.start_restored(directory)
    assert archive.wait_until_archived(directory)["epoch"] != status["epoch"]
    with Replica(state.nodes[-1].directory) as replica:
        found = [replica.get("settings", key) for key in ("logo", "while a PUT hangs")]
    assert found == [b"replaced", b"1"]
