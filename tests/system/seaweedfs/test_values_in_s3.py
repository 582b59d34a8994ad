"""A real node stores values in a real S3 server, which fails and returns damaged objects."""

import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path

import httpx
import pytest

from kvp2p.core.data.bucket_row import BucketRow, bucket_put, object_names
from kvp2p.core.data.operations import Put
from kvp2p.core.data.row import decode_object, row_value_at
from kvp2p.core.errors import BucketRefused, ObjectDamaged
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.runtime.objects.bucket_values import BucketObjects
from kvp2p.runtime.objects.object_store import ObjectStoreBucket
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.cached_values import ValueCipher
from kvp2p.store.reads.replica import Replica
from scripts.programs.cluster.bucket import object_rows, set_storage
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.seaweedfs import BUCKET, READER, SeaweedFs
from tests.core.harness import SPACE
from tests.store.batches import IDENTITY, write
from tests.system.cluster.rig import http_client, running_cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long]

URL = f"{BUCKET}/values"
SMALL, LARGE = os.urandom(20_000), os.urandom(2 * CHUNK_BYTES + 5)
_keys = (f"key-{number}" for number in count())
Damage = Callable[[bytes, int], bytes | None]  # of an object, and where its second chunk begins


class Shop:
    """A node with the namespaces `assets`, in the bucket, and `local`."""

    def __init__(self, cluster: Cluster, http: httpx.Client) -> None:
        self.cluster = cluster
        self.http = http

    def store(self, value: bytes) -> str:
        """Write a new key of `assets`, and return its path. The cache does not have it."""
        path = f"assets/{next(_keys)}"
        wait_until(lambda: self.http.put(path, content=value).is_success)
        return path

    def read(self, path: str) -> tuple[int, bytes]:
        response = self.http.get(path)
        return response.status_code, response.content

    def object_of(self, path: str) -> tuple[str, ValueCipher]:
        node = self.cluster.node("n1")
        row = object_rows(node, "assets")[path.partition("/")[2].encode()]
        with Replica(node.directory) as replica, replica.store.read() as txn:
            stored = decode_object(row[row_value_at(row) :])
            return object_names(txn.identity.cluster, txn.epoch, stored)[0], ValueCipher.of(
                row, b""
            )

    def check_what_needs_no_bucket(self, cached: str, uncached: str) -> None:
        hit = self.http.get(cached)
        assert (hit.headers["cf-cache-status"], hit.content) == ("HIT", LARGE)
        assert self.http.head(uncached).headers["content-length"] == str(len(LARGE))
        assert self.http.get("assets/absent").status_code == 404
        for path, size in (("assets/tiny", 10), ("local/a", 20_000), ("local/b", 1_000_000)):
            value = os.urandom(size)
            assert self.http.put(path, content=value).is_success
            assert self.read(path) == (200, value)


@pytest.fixture(scope="module")
def shop() -> Iterator[Shop]:
    with running_cluster(1) as cluster:
        cluster.run_json("bucket", "set", URL)
        with http_client(cluster.node("n1"), "/v1/") as http:
            http.put("local").raise_for_status()
            set_storage(cluster, http.put("assets").json()["id"], "bucket")
            yield Shop(cluster, http)


def assert_unavailable(response: httpx.Response) -> None:
    assert response.status_code == 503, response.text
    assert int(response.headers["retry-after"]) > 0
    assert "bucket" in response.json()["error"]["message"]


def changed(content: bytes, at: int) -> bytes:
    return content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]


@contextmanager
def damaged_value(shop: Shop, damage: Damage) -> Iterator[str]:
    """Yield the path of a value whose object is damaged. Then repair it, and read it."""
    path = shop.store(LARGE)
    bucket = ObjectStoreBucket(URL)
    name, cipher = shop.object_of(path)
    content = bucket.get(name, cipher.object_bytes)
    assert content is not None
    assert LARGE[:32] not in content
    if (damaged := damage(content, cipher.span(1)[1])) is None:
        bucket.delete([name])
    else:
        bucket.put(name, damaged)
    yield path
    bucket.put(name, content)
    assert shop.read(path) == (200, LARGE)


DAMAGES: dict[str, Damage] = {
    "missing": lambda *_: None,
    "empty": lambda *_: b"",
    "cut between chunks": lambda content, second_at: content[:second_at],
    "one byte short": lambda content, _: content[:-1],
    "changed": lambda content, _: changed(content, 99),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_object_gets_503_until_it_is_repaired(shop: Shop, damage: str) -> None:
    with damaged_value(shop, DAMAGES[damage]) as path:
        assert_unavailable(shop.http.get(path))


def test_object_with_a_changed_second_chunk_gives_no_complete_response(shop: Shop) -> None:
    # The first chunk may leave before the node sees the change. Then it closes the connection.
    with damaged_value(shop, changed) as path, suppress(httpx.RemoteProtocolError, httpx.ReadError):
        assert_unavailable(shop.http.get(path))


def test_paused_store_delays_only_misses_and_uploads(shop: Shop, s3_server: SeaweedFs) -> None:
    cached, uncached = shop.store(LARGE), shop.store(LARGE)
    shop.read(cached)
    with s3_server.paused(), ThreadPoolExecutor(8) as pool:
        miss = pool.submit(shop.http.get, uncached)
        values = (SMALL, LARGE, LARGE * 4, LARGE * 4)
        puts = [pool.submit(shop.http.put, uncached, content=value[1:]) for value in values]
        shop.check_what_needs_no_bucket(cached, uncached)
        for waiting in (miss, *puts):
            assert_unavailable(waiting.result())
        shop.check_what_needs_no_bucket(cached, uncached)
    wait_until(lambda: shop.read(uncached) == (200, LARGE))
    assert shop.read(shop.store(SMALL)) == (200, SMALL)


def test_read_only_credentials_refuse_only_uploads(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    cached, uncached = shop.store(LARGE), shop.store(LARGE)
    shop.read(cached)
    with monkeypatch.context() as patch:
        patch.setenv("AWS_ACCESS_KEY_ID", READER)
        shop.cluster.restart("n1")
    try:
        assert_unavailable(shop.http.put(uncached, content=SMALL))
        shop.check_what_needs_no_bucket(cached, uncached)
        assert shop.read(uncached) == (200, LARGE)
        wait_until(lambda: "Check the credentials" in shop.cluster.node("n1").log.read_text())
    finally:
        shop.cluster.restart("n1")
    assert shop.read(shop.store(SMALL)) == (200, SMALL)


def test_killed_store_fails_only_misses_and_uploads(shop: Shop, s3_server: SeaweedFs) -> None:
    cached, uncached = shop.store(LARGE), shop.store(LARGE)
    shop.read(cached)
    s3_server.kill()
    try:
        assert_unavailable(shop.http.get(uncached))
        assert_unavailable(shop.http.put(uncached, content=SMALL))
        shop.check_what_needs_no_bucket(cached, uncached)
    finally:
        s3_server.start()
    assert shop.read(uncached) == (200, LARGE)
    assert shop.read(shop.store(SMALL)) == (200, SMALL)


@pytest.mark.usefixtures("s3_server")
def test_bucket_without_the_marker_gets_no_object(tmp_path: Path) -> None:
    with LmdbStore.create(tmp_path / "store", IDENTITY, bootstrapped=True) as store:
        url = f"{BUCKET}/seen-by-another-member"
        write(store, bucket_put(BucketRow(url, marker="marker"), None))
        upload = partial(BucketObjects(store).upload, Put(SPACE, b"key", b"value"), 0, 0)
        with pytest.raises(BucketRefused, match="may see another bucket"):
            upload()
        ObjectStoreBucket(url).put("marker", b"")
        assert upload().name


def test_server_copies_the_first_object_that_exists_and_keeps_an_earlier_copy() -> None:
    bucket = ObjectStoreBucket(f"{BUCKET}/copies")
    bucket.put("first epoch", SMALL)
    bucket.copy(["second epoch", "first epoch"], "third epoch", len(SMALL))
    bucket.delete(["first epoch"])
    bucket.copy(["second epoch", "first epoch"], "third epoch", len(SMALL))
    assert bucket.get("third epoch", len(SMALL)) == SMALL
    with pytest.raises(ObjectDamaged, match="is missing"):
        bucket.copy(["first epoch"], "second epoch", len(SMALL))
