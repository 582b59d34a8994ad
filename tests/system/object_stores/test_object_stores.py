"""The archive and the bucket of a real node in Azurite, Garage and MinIO."""

import os
import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest
import trio
from msgspec.structs import replace

from kvp2p.core.data.bucket_row import BUCKET_KEY
from kvp2p.core.data.operations import Put
from kvp2p.core.data.system_rows import encode_value
from kvp2p.core.errors import BucketRefused
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.core.state.archive_backlog import archive_of
from kvp2p.core.state.system_state import bucket_of
from kvp2p.runtime.objects import folder_listing
from kvp2p.runtime.objects.object_store import ObjectStoreBucket
from kvp2p.store.reads.replica import Replica
from kvp2p.testing.ports import choose_ports
from scripts.programs.cluster.node import Node
from tests.cli.conftest import Result, run_command
from tests.system.bucket.housekeeping import keep_in_haste, progress_in
from tests.system.cluster.rig import running_cluster
from tests.system.object_stores import servers
from tests.system.object_stores.servers import Store
from tests.waiting import wait_until

__all__ = ["run_command"]
pytestmark = [pytest.mark.slow, pytest.mark.long]

LARGE = os.urandom(2 * CHUNK_BYTES + 5)
Run = Callable[..., Result]


@contextmanager
def running(node: Node) -> Iterator[Node]:
    """Run a node, which the commands of this process then ask. It must stop cleanly."""
    node.start()
    with patch.dict(os.environ, node.environment):
        yield node
    assert node.stop() == 0


def succeeded(result: Result) -> Result:
    assert result.status == 0, result.err
    return result


def sweep_until_one_object_is_left(node: Node) -> None:
    with Replica(node.directory) as replica, replica.store.read() as txn:
        row = bucket_of(txn)
    assert row is not None
    put = Put(SYSTEM_NAMESPACE, BUCKET_KEY, encode_value(replace(row, keep_s=1)))
    assert not node.submit(put).code

    def is_swept() -> bool:
        progress = progress_in(node.directory)
        return bool(progress.removed_ms) and progress.objects == 1

    trio.run(keep_in_haste, node.directory, is_swept)


@pytest.mark.parametrize(
    ("server", "note"),
    # Azurite cannot begin a listing at a name, so nothing gets past a double slash.
    [(servers.azurite, "notes/note.txt"), (servers.garage, "/note.txt")],
    ids=["azurite", "garage"],
)
def test_values_are_swept_archived_and_restored_amid_foreign_objects(
    server: Callable[[Path], AbstractContextManager[Store]],
    note: str,
    run_command: Run,
    short_tmp_path: Path,
) -> None:
    kvp2p = run_command
    key = ("--key", f"file:{short_tmp_path}/key")
    with server(short_tmp_path) as store, running_cluster(1) as cluster:
        with running(cluster.node("n1")) as node, node.client() as client:
            epoch = "{cluster_id}-{epoch}".format_map(node.status())
            for folder in ("kv", f"values/{epoch}/objects", f"values/{epoch}/unused"):
                store.put_foreign(f"{folder}/{note}")

            succeeded(kvp2p("bucket", "set", f"{store.url}/values"))
            assets = client.create_namespace("assets").id
            client.admin("PUT", f"/namespaces/{assets}/storage", {"storage": "bucket"})
            client.put("assets", "logo", LARGE[::-1])
            client.put("assets", "logo", LARGE)
            sweep_until_one_object_is_left(node)
            assert client.get("assets", "logo") == LARGE
            scrubbed = succeeded(kvp2p("scrub", "--dir", str(node.directory), "--bucket"))
            assert "1 object (" in scrubbed.err

            succeeded(kvp2p("archive", "start", f"{store.url}/kv", *key))
            client.put("assets", "theme", b"dark")
            wait_until(lambda: not node.status()["archive"]["age_ms"])
            assert succeeded(kvp2p("archive", "verify", "--all", "--json")).document["keys"] == 2
            data, mesh = map(str, choose_ports(2))
            restore = ("restore", *key, "--data-port", data, "--mesh-port", mesh, f"{store.url}/kv")
            succeeded(kvp2p(*restore, f"{cluster.directory}/n2"))

            store.put_foreign("kv/my\tnote")  # no listing gets past this name
            for failed in (kvp2p("archive", "verify"), kvp2p(*restore, f"{short_tmp_path}/n3")):
                assert failed.status == 3
                assert re.search(r'the name "kv/my\\+tnote".* Delete or rename', failed.err)
            of_one_epoch = (*restore, f"{short_tmp_path}/n3", "--epoch", epoch)
            asked = kvp2p(*of_one_epoch)  # another epoch may have revoked a token
            assert (asked.status, "may have further revocations" in asked.err) == (2, True)
            succeeded(kvp2p(*of_one_epoch, "--yes"))

        with running(cluster.adopt("n2")) as copy, copy.client() as client:
            wait_until(lambda: progress_in(copy.directory).is_copied)
            wait_until(lambda: not copy.status()["archive"]["age_ms"])
            values = ObjectStoreBucket(f"{store.url}/values")
            for folder in values.list(f"{epoch}/objects/").folders:
                values.delete([f"{folder}missing", *values.list(folder).sizes])
                assert not values.list(folder).sizes
            assert [client.get("assets", name) for name in ("logo", "theme")] == [LARGE, b"dark"]
        values.put("broken off", b"abcdef")
        assert b"".join(values.stream("broken off", 4, 6)) == b"ef"


def test_listing_past_a_foreign_name_is_complete_wherever_its_pages_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with servers.garage(tmp_path) as store:
        for name in ("00/log/1", "00/log/2", "00/zz", "00/zzz", "000", "0é/a", "0é/b", "f/a", "m"):
            store.put_foreign(f"kv/{name}")
        bucket = ObjectStoreBucket(f"{store.url}/kv")
        before = bucket.list(""), bucket.list("00/")
        for name in ("kv//note", "kv/./note", "kv/../note"):
            store.put_foreign(name)
        for page_names in (1, 2, 3, 1_000):
            monkeypatch.setattr(folder_listing, "_PAGE_NAMES", page_names)
            assert (bucket.list(""), bucket.list("00/")) == before
        store.put_foreign("kv/00//note")
        assert bucket.list("00/") == before[1]
        with pytest.raises(BucketRefused, match='the name "kv/00//note"'):
            bucket.list("")


def test_append_only_archive_works_under_object_lock_without_the_right_to_delete(
    run_command: Run, short_tmp_path: Path
) -> None:
    kvp2p = run_command
    url = "s3://locked/kv"
    key = ("--key", "environment:ARCHIVE_KEY")
    with servers.locked_minio(short_tmp_path):
        with (
            patch.dict(os.environ, AWS_CA_BUNDLE=""),
            pytest.raises(BucketRefused, match=r"not trusted \(UnknownIssuer\). Set AWS_CA_BUNDLE"),
        ):
            ObjectStoreBucket(url).list("")
        with patch.dict(os.environ, AWS_DISABLE_BULK_DELETE="true"):
            ObjectStoreBucket("s3://locked/other").probe()
        limited = servers.credentials_with(["s3:ListBucket", "s3:GetObject", "s3:PutObject"])
        with (
            patch.dict(os.environ, limited, ARCHIVE_KEY="1" * 64, AWS_CHECKSUM_ALGORITHM="SHA256"),
            running_cluster(1) as cluster,
            running(cluster.node("n1")) as node,
        ):
            for refused in (kvp2p("archive", "start", url, *key), kvp2p("bucket", "set", url)):
                assert re.search(r'"Access Denied". Allow .* --append-only', refused.err)
            succeeded(kvp2p("archive", "start", url, *key, "--append-only"))
            changed = succeeded(kvp2p("archive", "start", url, *key, "--retention", "40d"))
            assert b"append-only: nothing is deleted" in changed.out
            asked = kvp2p("archive", "start", url, *key, "--no-append-only")
            assert (asked.status, "no longer be append-only" in asked.err) == (2, True)
            with node.client() as client:
                client.create_namespace("assets")
                client.put("assets", "logo", LARGE)
            wait_until(lambda: not node.status()["archive"]["age_ms"])
            succeeded(kvp2p("archive", "verify"))
            succeeded(kvp2p("restore", url, f"{short_tmp_path}/n2", *key))
        versions = servers.ask_s3("GET", "/locked?prefix=kv&versions=")
    assert set(re.findall(r"<IsLatest>(\w+)", versions)) == {"true"}, "nothing is replaced"
    with Replica(short_tmp_path / "n2") as replica:
        assert replica.get("assets", "logo") == LARGE
        with replica.store.read() as txn:
            archive = archive_of(txn)
    assert archive is not None
    assert archive.is_append_only
