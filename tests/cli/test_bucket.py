"""The commands for values in a bucket, with a real node and a directory."""

from __future__ import annotations

import json
import random
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest

from kvp2p import Replica
from kvp2p.cli.commands import namespaces
from kvp2p.cli.failures import REFUSED, USAGE, Failure
from kvp2p.client import RequestFailed
from kvp2p.core.data.entry import is_object
from kvp2p.server.supervisor.data_directory import create_cluster
from scripts.programs.cluster.ports import choose_ports
from tests.cli.conftest import Result
from tests.system.edges.rig import Served

pytestmark = pytest.mark.slow

LARGE = random.Random(1).randbytes(300_000)  # two chunks
MEDIUM = LARGE[:20_000]  # it would fit into a row
Run = Callable[..., Result]


class Bucketed(NamedTuple):
    """A node whose namespace `assets` has `logo` (LARGE) and `icon` (MEDIUM) in the bucket."""

    node: Served
    folder: Path

    @property
    def url(self) -> str:
        return (self.folder / "values").as_uri()

    def status(self) -> Any:
        return self.node.status()["bucket"]

    def row(self, namespace: str, key: str) -> bytes:
        with Replica(self.node.directory) as replica:
            found = replica.resolve(namespace)
            with replica.store.read() as txn:
                return txn.row(found, key.encode()) or b""


@pytest.fixture(scope="module")
def bucketed() -> Iterator[Bucketed]:
    with tempfile.TemporaryDirectory(prefix="kvp2p-") as folder:
        ports = dict(zip(("data_port", "mesh_port"), choose_ports(2), strict=True))
        created = create_cluster(Path(folder, "n1"), "n1", {**ports, "gateways": 1})
        made = Bucketed(Served(created.directory, created.admin_token), Path(folder))
        made.node.start()
        try:
            with made.node.client() as client:
                assets = client.create_namespace("assets").id
                storage = ("PUT", f"/namespaces/{assets}/storage", {"storage": "bucket"})
                with pytest.raises(RequestFailed, match="the cluster has no bucket"):
                    client.admin(*storage)
                for url in (f"{made.url}-mistyped", made.url):  # an unused bucket may change
                    client.admin("PUT", "/bucket", {"url": url})
                client.admin(*storage)
                client.put("assets", "logo", LARGE)
                client.put("assets", "icon", MEDIUM)
            yield made
        finally:
            made.node.stop()


@pytest.fixture
def kvp2p(bucketed: Bucketed, run_command: Run, monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.setenv("KVP2P_URL", bucketed.node.url)
    monkeypatch.setenv("KVP2P_TOKEN", bucketed.node.token)
    return run_command


def test_status_shows_the_bucket_and_its_namespaces(kvp2p: Run, bucketed: Bucketed) -> None:
    assert kvp2p("bucket", "set", bucketed.url, "--keep", "7 days").status == 0
    shown = kvp2p("bucket", "status")
    assert shown.status == 0
    assert b"keep       7 days\n" in shown.out
    assert b"'assets': bucket above 16 KiB" in shown.out
    assert (bucketed.folder / "values" / bucketed.status()["folder"]).is_dir()
    assert b"\tassets\tbucket above 16 KiB\n" in kvp2p("namespace", "list").out
    lines = map(json.loads, (bucketed.node.directory / "audit.log").read_text().splitlines())
    logged = {(one["operation"], one.get("subject")) for one in lines}
    assert {("bucket.set", bucketed.url), ("namespace.storage", "bucket")} <= logged


def test_first_write_to_a_new_namespace_goes_to_the_bucket(kvp2p: Run, bucketed: Bucketed) -> None:
    create = ("namespace", "create", "new", "--storage", "bucket", "--threshold", "1KiB")
    created = kvp2p(*create)
    assert kvp2p("put", "new", "k", "x" * 1025).status == 0
    assert is_object(bucketed.row("new", "k"))
    assert kvp2p(*create).out == created.out


@pytest.mark.parametrize("options", ["local", "bucket --threshold 2KiB"])
def test_create_does_not_change_the_storage_of_a_namespace(kvp2p: Run, options: str) -> None:
    refused = kvp2p("namespace", "create", "assets", "--storage", *options.split())
    assert refused.status == REFUSED
    assert "exists, and its storage is bucket above 16 KiB" in refused.err


def test_refused_storage_leaves_no_namespace(kvp2p: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(namespaces, "_change_storage", Mock(side_effect=Failure(REFUSED, "", "")))
    assert kvp2p("namespace", "create", "left", "--storage", "bucket").status == REFUSED
    assert b"left" not in kvp2p("namespace", "list").out


def test_admin_of_an_account_cannot_choose_the_bucket(kvp2p: Run) -> None:
    account = kvp2p("account", "create", "shop").out.decode().strip()
    secret = kvp2p("token", "create", "ops", "-p", "admin", "--account", account).out.decode()
    token = ("--token", secret.strip())
    assert kvp2p("namespace", "create", "own", "--storage", "bucket", *token).status == REFUSED
    assert "existed" not in kvp2p("namespace", "create", "own", *token).err
    assert "on the whole cluster" in kvp2p("namespace", "set-storage", "own", "bucket", *token).err


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("bucket set s3://user:secret@b/v", "invalid URL of a bucket"),
        ("bucket set s3://b/v --keep 59s", "it must be 60 s to 3660 days"),
        ("namespace create n --threshold 2KiB", "only for the storage bucket"),
        ("namespace set-storage assets bucket --threshold 1KB", "it must be 1 KiB to 32 KiB"),
    ],
)
def test_invalid_arguments_name_the_limit(kvp2p: Run, command: str, message: str) -> None:
    refused = kvp2p(*command.split())
    assert refused.status == USAGE
    assert message in refused.err


@pytest.mark.parametrize(
    ("path", "document"),
    [
        ("/bucket", {"url": "s3://b/v", "keep_s": 1}),
        (f"/namespaces/{'0' * 32}/storage", {"storage": "local", "threshold_bytes": 2048}),
    ],
)
def test_invalid_requests_are_refused(bucketed: Bucketed, path: str, document: object) -> None:
    with bucketed.node.client() as client, pytest.raises(RequestFailed) as raised:
        client.admin("PUT", path, document)
    assert raised.value.code == "bad_request"


def test_url_changes_only_to_a_present_copy(kvp2p: Run, bucketed: Bucketed, tmp_path: Path) -> None:
    values = bucketed.folder / "values"
    assert "First copy all objects" in kvp2p("bucket", "set", tmp_path.as_uri()).err
    shutil.copytree(values, tmp_path, dirs_exist_ok=True)
    assert "Copy them too" in kvp2p("bucket", "set", tmp_path.as_uri()).err
    assert kvp2p("bucket", "set", bucketed.url).status == REFUSED, "it may lack newer values"
    shutil.copytree(tmp_path, values, dirs_exist_ok=True)
    assert kvp2p("bucket", "set", bucketed.url).status == 0


def test_archive_and_values_never_share_a_prefix(
    kvp2p: Run, bucketed: Bucketed, tmp_path: Path
) -> None:
    key = ("--key", f"file:{tmp_path}/key")
    for url in (bucketed.url, f"{bucketed.url}/archive", bucketed.folder.as_uri()):
        assert "overlaps with" in kvp2p("archive", "start", url, *key).err
    other = f"{bucketed.url}-mistyped"
    assert "has the values of a cluster" in kvp2p("archive", "start", other, *key).err
    (tmp_path / f"{'0' * 32}-{'0' * 8}" / "snapshots").mkdir(parents=True)
    assert "has an archive" in kvp2p("bucket", "set", tmp_path.as_uri()).err
