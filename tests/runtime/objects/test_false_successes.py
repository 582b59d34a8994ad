"""An object store that answers with 200, and has not done the work."""

import os
from collections.abc import Iterator

import pytest

from kvp2p.core.errors import BucketError, ObjectDamaged
from kvp2p.runtime.objects.object_store import ObjectStoreBucket
from tests.runtime.objects.lying_s3 import LyingS3, lying_s3
from tests.system.cluster.rig import kvp2p_at, running_cluster
from tests.waiting import wait_until

URL = "s3://bucket"


@pytest.fixture
def server() -> Iterator[LyingS3]:
    with lying_s3() as running:
        yield running


@pytest.mark.parametrize("lie", ["copy", "pending"])
def test_copy_counts_only_when_the_new_object_is_whole(server: LyingS3, lie: str) -> None:
    server.objects["old"], server.lies[lie] = b"value", 2
    for _ in range(2):
        with pytest.raises(BucketError, match="new object is missing or incomplete") as raised:
            ObjectStoreBucket(URL).copy(["old"], "new", 5)
        assert raised.value.retryable
    ObjectStoreBucket(URL).copy(["old"], "new", 5)
    assert server.objects["new"] == b"value"


def test_failed_copy_of_an_earlier_epoch_is_no_source(server: LyingS3) -> None:
    server.objects |= {"second": b"", "first": b"value"}
    with pytest.raises(ObjectDamaged, match="is too short"):
        ObjectStoreBucket(URL).copy(["second", "missing"], "third", 5)
    ObjectStoreBucket(URL).copy(["second", "first"], "third", 5)
    assert server.objects["third"] == b"value"


def test_put_and_delete_fail_at_an_error_in_the_body(server: LyingS3) -> None:
    server.lies.update(["put", "delete"])
    with pytest.raises(BucketError, match="cannot write to"):
        ObjectStoreBucket(URL).put("name", b"value")
    with pytest.raises(BucketError, match="cannot delete from"):
        ObjectStoreBucket(URL).delete(["name", "other"])


@pytest.mark.parametrize("lie", ["list", "next page"])
def test_error_in_the_body_does_not_end_a_listing(server: LyingS3, lie: str) -> None:
    server.objects |= {f"log/{number}": b"" for number in range(1_001)}
    server.lies[lie] = 1
    assert len(ObjectStoreBucket(URL).list("log/").sizes) == 1_001
    assert not server.lies[lie]


@pytest.mark.long
def test_value_survives_the_clean_up_after_a_restore_whose_copy_has_failed(server: LyingS3) -> None:
    value = os.urandom(20_000)
    with running_cluster(1) as cluster:
        node, backup = cluster.node("n1"), cluster.directory / "backup"
        with node.client() as client:
            client.admin("PUT", "/bucket", {"url": URL})
            media = client.create_namespace("media").id
            client.admin("PUT", f"/namespaces/{media}/storage", {"storage": "bucket"})
            client.put("media", "logo", value)
        (original,) = (name for name in server.objects if "/objects/" in name)
        kvp2p_at(node, "backup", node.directory, backup)
        assert node.stop() == 0
        server.lies["copy"] = 1_000
        cluster.restore("n1", backup, leads_alone=True)
        node.start()
        wait_until(lambda: node.status()["bucket"]["problem"])
        assert "missing or incomplete" in kvp2p_at(node, "bucket", "status", status=1).stderr
        assert node.status()["bucket"]["is_copying"]
        server.lies.clear()
        wait_until(lambda: not node.status()["bucket"]["is_copying"])
        del server.objects[original]
        assert node.ask("GET", "/v1/media/logo").body == value
