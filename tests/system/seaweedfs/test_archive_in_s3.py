"""Three real nodes archive to a real S3 server, amid faults, and are restored from it."""

import os
import threading
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import ClassVar

import pytest

from kvp2p import Replica
from kvp2p.runtime.objects.object_store import ObjectStoreBucket
from scripts.programs.cluster import archive
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.seaweedfs import BUCKET
from scripts.programs.failures import CannotError
from tests.system.cluster.rig import running_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.exhaustive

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
        proxy.handle_error = lambda *_: None  # nodes die
        threading.Thread(target=proxy.serve_forever, args=(0.05,)).start()
        try:
            yield
        finally:
            FaultyProxy.is_over.set()
            proxy.shutdown()


def test_cluster_is_restored_from_s3_after_faults_of_the_bucket_and_of_its_uploader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with faulty_s3(monkeypatch), running_cluster() as cluster:
        archive.start_archive(cluster, URL)
        lose_uploader_and_then_all(cluster, monkeypatch)
    assert max(FaultyProxy.puts.values()) == 1, "no name is written twice"


def test_folder_with_more_objects_than_one_page_is_listed_and_deleted() -> None:
    names = [f"log/1/{number}" for number in range(1_010)]  # S3 takes 1 000 in one request
    bucket = ObjectStoreBucket(f"{BUCKET}/pages")
    for name in names:
        bucket.put(name, b"x")
    assert bucket.list("log/1/").sizes == dict.fromkeys(names, 1)
    bucket.delete(["log/1/missing", *names[1:]])
    assert bucket.list("log/1/").sizes == {names[0]: 1}


def lose_uploader_and_then_all(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    with cluster.client() as client:
        client.create_namespace("settings")
        FaultyProxy.faults += ("500", "503", "stored")
        client.put("settings", "logo", LARGE)
        uploader = archive.wait_until_archived(cluster)["uploader"]
        FaultyProxy.faults += ["hangs"] * HANGS  # the uploader repeats a PUT that has timed out
        client.put("settings", "logo", b"replaced")
        wait_until(lambda: len(FaultyProxy.faults) < HANGS)
        client.put("settings", "while a PUT hangs", b"1")
    cluster.kill(uploader)
    FaultyProxy.faults.clear()
    others = [node for node in cluster.members if node.name != uploader]
    with cluster.client(*others) as client:
        wait_until(lambda: (found := client.status().archive) and not found.age_ms)
    cluster.restart(uploader)
    status = archive.wait_until_archived(cluster)
    assert status["uploader"] != uploader
    assert status["gaps"] == []
    with cluster.client("n1") as client:
        wait_until(lambda: client.status().takes_writes)
    assert cluster.run_json("archive", "verify")["keys"] == 2

    for node in cluster.members:
        cluster.kill(node)
    archive.delete_members(cluster)
    with monkeypatch.context() as patch:
        patch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
        with pytest.raises(CannotError, match=r"403 Forbidden .* Check the credentials"):
            archive.restore_first_member(cluster, URL)
    with pytest.raises(CannotError, match="Create the bucket, or correct the URL"):
        archive.restore_first_member(cluster, "s3://another/kv")
    archive.restore_first_member(cluster, URL)
    archive.start_restored(cluster)
    assert archive.wait_until_archived(cluster)["epoch"] != status["epoch"]
    with Replica(cluster.members[-1].directory) as replica:
        found = [replica.get("settings", key) for key in ("logo", "while a PUT hangs")]
    assert found == [b"replaced", b"1"]
