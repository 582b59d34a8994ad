"""Clients of a real node, whose namespace `menu` stores its values in a directory."""

import os
import re
import select
import signal
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
import pytest

from kvp2p.core.limits import BUCKET_THRESHOLD_BYTES_DEFAULT as THRESHOLD
from kvp2p.core.limits import CHUNK_BYTES, HTTP_STREAMS_MAX, INLINE_VALUE_BYTES_MAX, UPLOADS_MAX
from tests.system.cluster.rig import http_client
from tests.system.edges.rig import EdgeCluster, edge_cluster
from tests.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.slow
STATUS = "CF-Cache-Status"


class Node:
    def __init__(self, cluster: EdgeCluster, bucket: Path, http: httpx.Client) -> None:
        self.cluster = cluster
        self.bucket = bucket
        self.http = http
        self.rest = (
            f"/client/v4/accounts/{cluster.state.account_id}/storage/kv/namespaces/{cluster.menu}"
        )
        cluster.admin.admin("PUT", "/bucket", {"url": bucket.as_uri()})
        assert cluster.member.pids()["bucket"], "the route waits for this process"
        self.set_storage(cluster.menu, "bucket")

    def set_storage(self, namespace: str, storage: str) -> None:
        self.cluster.admin.admin("PUT", f"/namespaces/{namespace}/storage", {"storage": storage})

    def objects(self) -> set[Path]:
        return {path for path in self.bucket.glob("*/objects/*/*") if "#" not in path.name}

    def put(self, key: str, value: bytes, namespace: str = "menu") -> set[Path]:
        """Write a value, and return the new objects."""
        before = self.objects()
        self.http.put(f"/v1/{namespace}/{key}", content=value).raise_for_status()
        return self.objects() - before

    @contextmanager
    def without_bucket(self) -> Iterator[None]:
        away = self.bucket.rename(self.bucket.with_name("away"))
        try:
            yield
        finally:
            away.rename(self.bucket)

    @contextmanager
    def paused_bucket_process(self) -> Iterator[None]:
        process = wait_until(lambda: self.cluster.member.pids()["bucket"])
        os.kill(process, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(process, signal.SIGCONT)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    directory = tmp_path_factory.mktemp("bucket")
    (directory / "bucket").mkdir()
    with edge_cluster() as cluster, http_client(cluster.member) as http:
        yield Node(cluster, directory / "bucket", http)


@pytest.mark.parametrize(
    "size", [THRESHOLD + 1, INLINE_VALUE_BYTES_MAX + 1, CHUNK_BYTES, 3 * CHUNK_BYTES + 1]
)
def test_value_above_the_threshold_is_one_encrypted_object_in_every_protocol(
    node: Node, size: int
) -> None:
    value = os.urandom(size)
    binding = {"X-KV-Namespace": node.cluster.menu}
    for number, (path, headers) in enumerate(
        [("/v1/menu/{}", {}), ("/{}?urlencoded=true", binding), (node.rest + "/values/{}", {})]
    ):
        before = node.objects()
        target = path.format(f"{size}-{number}")
        node.http.put(target, content=value, headers=headers).raise_for_status()
        (stored,) = node.objects() - before
        assert value[:16] not in stored.read_bytes()
        reads = [node.http.get(target, headers=headers) for _ in range(3)]
        assert [read.headers[STATUS] for read in reads] == ["MISS", "HIT", "HIT"]
        assert all(read.content == value for read in reads)
        assert {*reads[0].headers} == {*reads[2].headers}


@pytest.mark.parametrize(
    ("first", "last"), [(0, 9), (CHUNK_BYTES + 1, 2 * CHUNK_BYTES), (3 * CHUNK_BYTES,) * 2]
)
def test_range_of_an_object_is_served_with_its_type_and_fills_the_cache(
    node: Node, first: int, last: int
) -> None:
    value = os.urandom(3 * CHUNK_BYTES + 1)
    target = f"/v1/menu/video-{first}"
    node.http.put(target, content=value, headers={"Content-Type": "video/webm"})

    def read() -> str:
        got = node.http.get(target, headers={"Range": f"bytes={first}-{last}"})
        assert (got.status_code, got.headers["Content-Type"]) == (206, "video/webm")
        assert got.content == value[first : last + 1]
        return got.headers[STATUS]

    assert read() == "MISS"
    wait_until(lambda: read() == "HIT")


def test_small_values_and_those_of_local_namespaces_stay_in_the_store(node: Node) -> None:
    assert not node.put("small", bytes(THRESHOLD))
    assert not node.put("large", bytes(CHUNK_BYTES + 1), "secrets")


def test_only_a_miss_and_a_write_of_an_object_need_the_bucket(node: Node) -> None:
    http = node.http
    value = os.urandom(100_000)
    for key in ("down/hit", "down/miss"):
        node.put(key, value)
    http.get("/v1/menu/down/hit")
    with node.without_bucket():
        head = http.head("/v1/menu/down/miss")
        assert (head.status_code, head.headers["Content-Length"]) == (200, "100000")
        same = {"If-None-Match": head.headers["ETag"]}
        assert http.get("/v1/menu/down/miss", headers=same).status_code == 304
        assert http.get("/v1/menu/down/absent").status_code == 404
        taken = http.put("/v1/menu/down/miss", content=value, headers={"If-None-Match": "*"})
        assert (taken.status_code, taken.headers["ETag"]) == (412, head.headers["ETag"])
        assert len(http.get("/v1/menu?prefix=down/").json()["keys"]) == 2
        assert http.get("/v1/menu/down/hit").content == value
        with http.stream("GET", "/v1/menu?watch&prefix=down/miss&values") as events:
            assert '"size":100000' in next(line for line in events.iter_lines() if "key" in line)
        assert http.put("/v1/secrets/local", content=value).status_code == 200
        binding = {"X-KV-Namespace": node.cluster.menu}
        for failed in (
            http.get("/v1/menu/down/miss"),
            http.get("/down%2Fmiss?urlencoded=true", headers=binding),
            http.get(node.rest + "/values/down%2Fmiss"),
            http.post("/bulk/get", json={"keys": ["down/miss"]}, headers=binding),
            http.post(node.rest + "/bulk/get", json={"keys": ["down/miss"]}),
            http.put("/v1/menu/down/hit", content=b"x" * 20_000),
        ):
            assert failed.status_code == 503, failed.request
            assert "Retry-After" in failed.headers, failed.request
            assert str(node.bucket) not in failed.text
    assert http.get("/v1/menu/down/miss").content == http.get("/v1/menu/down/hit").content == value


def test_object_that_is_missing_short_or_changed_is_never_served(node: Node) -> None:
    value = os.urandom(2 * CHUNK_BYTES)
    (stored,) = node.put("damaged", value)
    content = stored.read_bytes()
    for damaged, why in (
        (None, "is missing"),
        (content[:99], "too short"),
        (content[::-1], "changed"),
    ):
        stored.unlink() if damaged is None else stored.write_bytes(damaged)
        failed = node.http.get("/v1/menu/damaged")
        assert (failed.status_code, failed.json()["error"]["code"]) == (503, "value_unavailable")
        assert why in failed.text
    stored.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
    with pytest.raises(httpx.TransportError):  # the head has left before the damage is found
        node.http.get("/v1/menu/damaged")
    stored.write_bytes(content)
    assert node.http.get("/v1/menu/damaged").content == value


def has_answer(connection: socket.socket) -> bool:
    poll = select.poll()
    poll.register(connection, select.POLLIN)
    return bool(poll.poll(0))


@contextmanager
def sent_on_many_connections(
    node: Node, head: bytes, body: bytes, count: int
) -> Iterator[list[socket.socket]]:
    member = node.cluster.member
    head += b"\r\nHost: a\r\nAuthorization: Bearer %b\r\n" % member.token.encode()
    with ExitStack() as stack:
        address = ("127.0.0.1", member.data_port)
        clients = [
            stack.enter_context(socket.create_connection(address, WAIT_S)) for _ in range(count)
        ]
        for client in clients:
            client.sendall(head + b"Content-Length: %d\r\n\r\n%b" % (len(body), body))
        yield clients


@pytest.mark.parametrize("is_bulk", [False, True])
def test_misses_leave_the_streams_to_hits_and_local_values(node: Node, is_bulk: bool) -> None:
    value = os.urandom(2 * CHUNK_BYTES)
    key = f"streams-{is_bulk}"
    count = HTTP_STREAMS_MAX // 2 + 1
    node.put(key, bytes(20_000 if is_bulk else 20 * CHUNK_BYTES))
    paths = ("/v1/menu/streams-hit", "/v1/secrets/streams-local")
    for path in paths:
        node.http.put(path, content=value)
        node.http.get(path)
    head = b"GET /v1/menu/%b HTTP/1.1" % key.encode()
    body = b""
    if is_bulk:
        head = b"POST /bulk/get HTTP/1.1\r\nX-KV-Namespace: menu"
        body = b'{"keys":["%b"]}' % key.encode()
    before = node.cluster.member.metric("kvp2p_cache_misses_total")
    with ExitStack() as stack:
        with node.paused_bucket_process():
            readers = stack.enter_context(sent_on_many_connections(node, head, body, count))
            wait_until(
                lambda: node.cluster.member.metric("kvp2p_cache_misses_total") >= before + count
            )
            assert all(node.http.get(path).content == value for path in paths)
        assert {reader.recv(12) for reader in readers} == {b"HTTP/1.1 200"}
        assert all(node.http.get(path).content == value for path in paths)


def test_writes_that_wait_for_the_bucket_leave_uploads_to_local_values(node: Node) -> None:
    head = b"PUT /v1/menu/crowd HTTP/1.1"
    value = bytes(40_000)
    with ExitStack() as stack:
        with node.paused_bucket_process():
            writers = stack.enter_context(
                sent_on_many_connections(node, head, value, UPLOADS_MAX // 2 + 1)
            )
            answered = wait_until(lambda: [writer for writer in writers if has_answer(writer)])
            assert answered[0].recv(12) == b"HTTP/1.1 429"
            assert node.http.put("/v1/secrets/crowd", content=value).status_code == 200
        assert all(writer.recv(12) for writer in writers)  # no upload goes on in the next test


def test_empty_mount_point_gets_no_object(node: Node) -> None:
    with node.without_bucket():
        node.bucket.mkdir()
        assert node.http.put("/v1/menu/unmounted", content=bytes(20_000)).status_code == 503
        node.bucket.rmdir()


def test_reader_gets_the_newer_value_if_the_one_that_it_waits_for_is_lost(node: Node) -> None:
    (stored,) = node.put("replaced", bytes(77_777))
    stored.unlink()
    with ThreadPoolExecutor(1) as pool:
        before = node.cluster.member.metric("kvp2p_cache_miss_bytes_total")
        with node.paused_bucket_process():
            read = pool.submit(node.http.get, "/v1/menu/replaced")
            wait_until(
                lambda: (
                    node.cluster.member.metric("kvp2p_cache_miss_bytes_total") >= before + 77_777
                )
            )
            node.put("replaced", b"newer")
        assert read.result().content == b"newer"


def test_refused_write_leaves_no_object(node: Node) -> None:
    before = node.objects()
    too_soon = {"KV-Expires-At": "1"}
    refused = node.http.put("/v1/menu/refused", content=bytes(50_000), headers=too_soon)
    assert refused.json()["error"]["code"] == "bad_expiry"
    wait_until(lambda: node.objects() <= before)


def test_put_whose_condition_is_met_is_uploaded(node: Node) -> None:
    before = node.objects()
    condition = {"If-None-Match": "*"}
    for _ in range(2):
        stored = node.http.put("/v1/menu/conditional", content=bytes(20_000), headers=condition)
        condition = {"If-Match": stored.raise_for_status().headers["ETag"]}
    assert len(node.objects() - before) == 2


@pytest.mark.parametrize("size", [20_000, 100_000])
def test_write_that_meets_a_change_to_local_storage_is_stored_locally(
    node: Node, size: int
) -> None:
    title = f"changes-{size}"
    value = os.urandom(size)
    namespace = node.cluster.admin.create_namespace(title).id
    node.set_storage(namespace, "bucket")
    before = node.cluster.member.metric("kvp2p_bucket_uploads_total")
    head = f"PUT /v1/{title}/key HTTP/1.1"
    with ExitStack() as stack:
        with node.paused_bucket_process():
            (writer,) = stack.enter_context(sent_on_many_connections(node, head.encode(), value, 1))
            node.put("later", bytes(100_000), "secrets")
            node.set_storage(namespace, "local")
        assert writer.recv(12) == b"HTTP/1.1 200"
    wait_until(lambda: node.cluster.member.metric("kvp2p_bucket_uploads_total") > before)
    with node.without_bucket():
        read = node.http.get(f"/v1/{title}/key")
    assert (read.content, read.headers.get(STATUS)) == (value, None)


def test_pipelined_writes_keep_their_order_on_both_ways_to_the_leader(node: Node) -> None:
    member = node.cluster.member
    sizes = [5, 20_000, 5, 5, 20_000, 20_000, 50_000, 5]
    head = b"PUT /v1/menu/ordered HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer %b\r\n"
    head = head % member.token.encode() + b"Content-Length: %d\r\n\r\n"
    received = b""
    with socket.create_connection(("127.0.0.1", member.data_port), WAIT_S) as connection:
        connection.sendall(b"".join(head % size + bytes(size) for size in sizes))
        while len(versions := re.findall(rb'{"version":"(\w+)"}', received)) < len(sizes):
            received += connection.recv(65_536)
            assert b"error" not in received
    assert versions == sorted(set(versions))


def test_bulk_write_uploads_its_values_and_bulk_gets_return_them(node: Node) -> None:
    values = {f"bulk/{size}": os.urandom(size // 2).hex() for size in (10, 17_000, 18_000, 600_000)}
    before = node.objects()
    items = [{"key": key, "value": value} for key, value in values.items()]
    node.http.put(node.rest + "/bulk", json=items).raise_for_status()
    assert len(node.objects() - before) == 3
    asked, binding = {"keys": [*values, "absent"]}, {"X-KV-Namespace": node.cluster.menu}
    expected = values | {"absent": None}
    assert node.http.post("/bulk/get", json=asked, headers=binding).json() == expected
    assert (
        node.http.post(node.rest + "/bulk/get", json=asked).json()["result"]["values"] == expected
    )


def test_bulk_get_returns_objects_and_local_chunks_together_during_a_move(node: Node) -> None:
    namespace = node.cluster.admin.create_namespace("mixed").id
    binding = {"X-KV-Namespace": "mixed"}
    values = {"object": "o" * 100_000, "chunks": "c" * 600_000}
    node.set_storage(namespace, "bucket")
    node.put("object", values["object"].encode(), "mixed")
    node.http.get("/v1/mixed/object")
    with node.paused_bucket_process():
        node.set_storage(namespace, "local")
        assert not node.put("chunks", values["chunks"].encode(), "mixed")
        assert (
            node.http.post("/bulk/get", json={"keys": [*values]}, headers=binding).json() == values
        )


def test_watch_with_values_and_the_history_return_the_values_of_objects(node: Node) -> None:
    admin = node.cluster.admin
    values = [os.urandom(20_000), os.urandom(20_000)]
    versions = [admin.put("menu", "watched", value) for value in values]
    assert next(iter(admin.watch("menu", "watched", values=True))).value == values[1]
    assert node.http.get(f"/v1/menu/watched?version={versions[0]}").content == values[0]
