"""Sweeps, moves and the copy of inherited objects on real nodes, with a directory as the bucket."""

import os
import shutil
from pathlib import Path

import pytest
import trio

from kvp2p import Client
from kvp2p.core.data.bucket_row import BucketRow, bucket_put
from kvp2p.core.data.row import Kind, decode_row
from kvp2p.core.data.system_rows import namespace_key
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.store.reads.replica import Replica
from tests.system.bucket.housekeeping import keep_in_haste, progress_in
from tests.system.cluster.rig import kvp2p_at, let_lead, running_cluster
from tests.system.edges.rig import edge_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.long

VALUES = {"small": b"s", "inline": os.urandom(20_000), "chunks": os.urandom(2 * CHUNK_BYTES + 1)}


def files_in(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*/*") if path.is_file()}


def values_at(client: Client) -> dict[str, bytes | None]:
    return {key: client.get("menu", key) for key in VALUES}


def test_values_move_there_and_back_although_the_bucket_fails_and_the_leader_changes(
    tmp_path: Path,
) -> None:
    (bucket := tmp_path / "bucket").mkdir()
    with running_cluster(2) as cluster:
        first, second = cluster.node("n1"), cluster.node("n2")
        with first.client() as client:
            menu = client.create_namespace("menu").id
            for key, value in VALUES.items():
                client.put("menu", key, value, metadata={"of": key}, expires_in_s=3_600)
            listed = list(client.list("menu"))
            client.admin("PUT", "/bucket", {"url": bucket.as_uri()})

            def kinds_after_move() -> list[Kind] | None:
                with Replica(first.directory) as replica, replica.store.read() as txn:
                    space = replica.resolve(menu)
                    if b"is_moving" in (txn.row(SYSTEM_NAMESPACE, namespace_key(space)) or b""):
                        return None
                    return [decode_row(space, *keyed).kind for keyed in txn.rows(space)]

            client.admin("PUT", f"/namespaces/{menu}/storage", {"storage": "bucket"})
            assert wait_until(kinds_after_move) == [Kind.OBJECT, Kind.OBJECT, Kind.VALUE]
            assert values_at(client) == VALUES
            away = bucket.rename(tmp_path / "away")
            client.admin("PUT", f"/namespaces/{menu}/storage", {"storage": "local"})
            wait_until(lambda: "the move of" in progress_in(second.directory).problem)
            let_lead(cluster, "n2")
            away.rename(bucket)
            assert wait_until(kinds_after_move) == [Kind.CHUNKED, Kind.VALUE, Kind.VALUE]
            bucket.rename(away)
            assert values_at(client) == VALUES
            assert [(key.metadata, key.expires_at) for key in client.list("menu")] == [
                (key.metadata, key.expires_at) for key in listed
            ]


def test_sweep_removes_replaced_objects_and_a_restored_copy_needs_only_its_own_folder(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    directory = tmp_path_factory.mktemp("housekeeping")
    (bucket := directory / "bucket").mkdir()
    with edge_cluster() as cluster:
        member, admin = cluster.member, cluster.admin
        (bucket / "marker").touch()
        row = BucketRow(bucket.as_uri(), keep_s=1, marker="marker")  # no route allows so little
        assert not member.submit(bucket_put(row, None)).code
        admin.admin("PUT", f"/namespaces/{cluster.menu}/storage", {"storage": "bucket"})
        admin.put("menu", "inline", bytes(20_000))
        (replaced,) = files_in(bucket)
        for key, value in VALUES.items():
            admin.put("menu", key, value)
        kept = files_in(bucket)
        del kept[replaced]
        trio.run(
            keep_in_haste,
            member.directory,
            lambda: not replaced.exists() and not progress_in(member.directory).lists,
        )
        assert files_in(bucket) == kept
        backup, restored = directory / "backup", cluster.directory / "copy"
        kvp2p_at(member, "backup", member.directory, backup)
        assert member.stop() == 0
        kvp2p_at(member, "restore", "--lead-alone", backup, restored)
        (original,) = bucket.glob("*-*")
        (copy := cluster.adopt("copy")).start()
        with copy.client() as client:
            assert client.get("menu", "inline") == VALUES["inline"]
            wait_until(lambda: progress_in(restored).copied_objects == len(kept))
            wait_until(lambda: progress_in(restored).is_copied)
            client.delete("menu", "inline")
            trio.run(keep_in_haste, restored, lambda: len(list(bucket.glob("*/objects/*/*"))) == 3)
            assert files_in(original) == kept
            shutil.rmtree(original)
            assert client.get("menu", "chunks") == VALUES["chunks"]  # no cache has it yet
