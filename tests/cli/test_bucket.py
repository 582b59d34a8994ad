"""The commands for values in a bucket, with a real node and a directory."""

import json
import random
import re
import shutil
import time
import tracemalloc
from base64 import b64decode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from itertools import starmap
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest

from kvp2p.cli.admin import object_stores, restore_sources
from kvp2p.cli.commands import namespaces
from kvp2p.client import RequestFailed
from kvp2p.core.data.log_entry import KeyedRow
from kvp2p.core.data.row import (
    Kind,
    decode_object,
    encode_object,
    encode_row,
    is_object,
    row_object_id,
    row_value_at,
    row_version,
)
from kvp2p.core.ids import EpochId, NamespaceId, first_stamp_at, make_version
from kvp2p.core.limits import CHUNK_BYTES
from kvp2p.runtime.objects.bucket_values import BucketObjects
from kvp2p.schema.admin_documents import BucketStatus, NamespaceStorage
from kvp2p.schema.response import OnProgress
from kvp2p.schema.status.wording import format_time
from kvp2p.server.bucket.scrub import BucketScrub, BucketSummary
from kvp2p.store.checks.scrub import Finding
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.reads.cached_values import ValueCipher
from kvp2p.store.reads.replica import Replica
from kvp2p.tools.bulk import spool
from kvp2p.tools.bulk import writes as bulk_writes
from kvp2p.tools.bulk.formats import large_json
from kvp2p.tools.failures import DAMAGED, NOT_WELL, REFUSED, USAGE, Failure
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from tests.cli.conftest import Result
from tests.system.cluster.rig import running_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

LARGE = random.Random(1).randbytes(300_000)  # two chunks
MEDIUM = LARGE[:20_000]  # it would fit into a row
Run = Callable[..., Result]


class Bucketed(NamedTuple):
    """A node whose namespace `assets` has `logo` (LARGE) and `icon` (MEDIUM) in the bucket."""

    node: Node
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
    with running_cluster(1) as cluster:
        made = Bucketed(cluster.node("n1"), cluster.directory)
        with made.node.client() as client:
            assets = client.create_namespace("assets").id
            storage_path = f"/namespaces/{assets}/storage"
            with pytest.raises(RequestFailed, match="the cluster has no bucket"):
                client.admin("PUT", storage_path, {"storage": "bucket"})
            for url in (f"{made.url}-mistyped", made.url):  # an unused bucket may change
                client.admin("PUT", "/bucket", {"url": url})
            client.admin("PUT", storage_path, {"storage": "bucket"})
            client.put("assets", "logo", LARGE)
            client.put("assets", "icon", MEDIUM)
        yield made


@pytest.fixture
def kvp2p(bucketed: Bucketed, run_command: Run, monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.setenv("KVP2P_URL", bucketed.node.url)
    monkeypatch.setenv("KVP2P_TOKEN", bucketed.node.token)
    return run_command


def test_status_shows_the_bucket_and_its_namespaces(kvp2p: Run, bucketed: Bucketed) -> None:
    assert kvp2p("bucket", "set", bucketed.url, "--keep", "7 days", "--yes").status == 0
    shown = kvp2p("bucket", "status")
    assert shown.status == 0
    assert b"keep       7 days\n" in shown.out
    assert b"'assets': bucket above 16 KiB" in shown.out
    assert (bucketed.folder / "values" / bucketed.status()["folder"]).is_dir()
    assert b"\tassets\tbucket above 16 KiB\t" in kvp2p("namespace", "list").out
    lines = map(json.loads, (bucketed.node.directory / "audit.log").read_text().splitlines())
    logged = {(line["operation"], line.get("subject")) for line in lines}
    assert {("bucket.set", bucketed.url), ("namespace.storage", "bucket")} <= logged


def test_first_write_to_a_new_namespace_goes_to_the_bucket(kvp2p: Run, bucketed: Bucketed) -> None:
    create = ("namespace", "create", "new", "--storage", "bucket", "--threshold", "1KiB")
    created = kvp2p(*create)
    assert kvp2p("put", "new", "k", "x" * 1025).status == 0
    assert is_object(bucketed.row("new", "k"))
    assert kvp2p(*create).out == created.out


@pytest.mark.long
def test_batch_sends_only_its_longer_values_to_the_bucket(kvp2p: Run, bucketed: Bucketed) -> None:
    kvp2p("namespace", "create", "batch", "--storage", "bucket", "--threshold", "1KiB")
    values = {f"k{size}": MEDIUM[:size] for size in range(1_000, 1_100)}
    with bucketed.node.client() as client:
        client.put_many("batch", values)
        assert {key.name: key.value for key in client.list("batch", values=True)} == values
    assert [is_object(bucketed.row("batch", key)) for key in ("k1024", "k1025")] == [False, True]


@pytest.mark.parametrize("options", ["local", "bucket --threshold 2KiB"])
def test_create_does_not_change_the_storage_of_a_namespace(kvp2p: Run, options: str) -> None:
    refused = kvp2p("namespace", "create", "assets", "--storage", *options.split())
    assert refused.status == REFUSED
    assert "exists, and its storage is bucket above 16 KiB" in refused.err


def test_refused_storage_leaves_no_namespace(kvp2p: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(namespaces, "_change_storage", Mock(side_effect=Failure(REFUSED, "", "")))
    assert kvp2p("namespace", "create", "left", "--storage", "bucket").status == REFUSED
    assert b"left" not in kvp2p("namespace", "list").out


def test_set_storage_waits_until_the_values_have_moved(kvp2p: Run, bucketed: Bucketed) -> None:
    assert kvp2p("namespace", "create", "media").status == 0
    assert kvp2p("put", "media", "film", stdin=LARGE).status == 0
    for storage in ("bucket", "local"):
        moved = kvp2p("namespace", "set-storage", "media", storage)
        assert "gets a new version.\nAll values have moved.\n" in moved.err
        assert is_object(bucketed.row("media", "film")) == (storage == "bucket")
    assert kvp2p("get", "media", "film").out == LARGE
    assert b"media" not in kvp2p("bucket", "status").out


@pytest.mark.parametrize("reason", ["interrupted", "the move of 1: the bucket is full"])
def test_wait_for_a_move_says_why_it_has_ended_early(
    monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    moving = NamespaceStorage(id="1", title="media", storage="bucket", is_moving=True)
    steps = (("the move of 7: lost", 1), ("the move of 7: lost", 1), (reason, 2), (reason, 2))
    answers = [
        BucketStatus(namespaces=[moving], problem=problem, moved_values=n) for problem, n in steps
    ]
    asked = Mock(side_effect=[KeyboardInterrupt] if reason == "interrupted" else answers)
    monkeypatch.setattr(object_stores, "find_bucket", asked)
    monkeypatch.setattr(object_stores, "_STUCK_SECONDS", 0)
    with pytest.raises(Failure, match=f"not all values have moved: {reason}") as raised:
        object_stores.wait_for_move(Mock(), "1")
    assert raised.value.status == NOT_WELL
    assert asked.call_count == (1 if reason == "interrupted" else 4), "only its own problem counts"


@pytest.mark.long
def test_status_and_metrics_report_a_stuck_move(kvp2p: Run, bucketed: Bucketed) -> None:
    assert kvp2p("namespace", "create", "stuck", "--storage", "bucket").status == 0
    assert kvp2p("put", "stuck", "k", stdin=MEDIUM).status == 0
    (file,) = (bucketed.folder / "values").rglob(row_object_id(bucketed.row("stuck", "k")).hex())
    file.unlink()
    assert "'k': the key exists, but" in kvp2p("export", "stuck").err
    assert kvp2p("namespace", "set-storage", "stuck", "local", "--no-wait").status == 0
    wait_until(lambda: bucketed.status()["problem"])
    assert kvp2p("bucket", "status").status == NOT_WELL
    said = kvp2p("status").err
    assert "The work on the bucket is stuck" in said
    assert "'stuck' are moving" in said
    assert b"\nkvp2p_bucket_failing 1.0\n" in bucketed.node.ask("GET", "/metrics").body
    assert kvp2p("delete", "stuck", "k").status == 0
    wait_until(lambda: not bucketed.status()["problem"])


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


def copy_of(bucketed: Bucketed, kvp2p: Run, folder: Path, *options: str) -> tuple[str, str]:
    """Restore a backup of the node. Return the directory, and what `restore` has said."""
    assert kvp2p("backup", str(bucketed.node.directory), f"{folder}/backup").status == 0
    restored = kvp2p("restore", f"{folder}/backup", f"{folder}/copy", *options)
    assert restored.status == 0
    return f"{folder}/copy", restored.err


@pytest.fixture
def logo(bucketed: Bucketed) -> Iterator[Path]:
    """The file of the object of `logo`. It is repaired after the test."""
    (file,) = (bucketed.folder / "values").rglob(
        row_object_id(bucketed.row("assets", "logo")).hex()
    )
    content = file.read_bytes()
    yield file
    file.write_bytes(content)


def scrub(
    bucketed: Bucketed, on_progress: OnProgress = lambda *_: None
) -> tuple[list[Finding], BucketSummary]:
    found: list[Finding] = []
    with Replica(bucketed.node.directory) as replica:
        return found, BucketScrub(replica.store, 0).run(found.append, on_progress)


@pytest.mark.parametrize(
    ("change", "damage"),
    [
        (lambda content: content[:-1], "is too short"),
        (lambda _: b"", "is too short"),
        (lambda content: content + b"x", "is too long"),
        (lambda content: content[::-1], "was changed"),
    ],
)
def test_scrub_names_the_key_of_a_damaged_object(
    bucketed: Bucketed, logo: Path, change: Callable[[bytes], bytes], damage: str
) -> None:
    logo.write_bytes(change(logo.read_bytes()))
    (found,), _ = scrub(bucketed)
    assert (found.title, found.damage.key) == ("assets", b"logo")
    assert found.damage.message.endswith(f"{logo.name} {damage}")


def test_object_with_the_right_key_must_also_match_its_hashes(
    kvp2p: Run, bucketed: Bucketed, logo: Path, tmp_path: Path
) -> None:
    cipher, other = ValueCipher.of(bucketed.row("assets", "logo"), b""), LARGE[::-1]
    parts = (other[:CHUNK_BYTES], other[CHUNK_BYTES:])
    logo.write_bytes(b"".join(starmap(cipher.encrypt, enumerate(parts))))
    assert scrub(bucketed)[1].damaged == 1
    assert kvp2p("backup", str(bucketed.node.directory), f"{tmp_path}/backup").status == 0
    refused = kvp2p("export", "assets", "--from-backup", f"{tmp_path}/backup")
    assert refused.status == REFUSED
    assert "the value of logo is in the bucket, but its object was changed" in refused.err


@pytest.mark.long
def test_only_scrub_of_the_bucket_notices_a_missing_object(
    kvp2p: Run, bucketed: Bucketed, logo: Path
) -> None:
    logo.unlink()
    shown = kvp2p("scrub", "--dir", str(bucketed.node.directory), "--bucket")
    assert shown.status == DAMAGED
    assert re.fullmatch(rb"object\tassets/logo\tthe object \S+ is missing\n", shown.out)
    assert "log entries: no damage found." in shown.err


def test_scrub_counts_old_orphans_but_no_recent_upload(bucketed: Bucketed, logo: Path) -> None:
    with bucketed.node.client() as client:
        client.put("assets", "icon", MEDIUM)  # its former object is recent
    old = logo.parent.with_name("0000000") / ("0" * 32)
    old.parent.mkdir()
    old.write_bytes(b"orphan")
    found, summary = scrub(bucketed)
    old.unlink()
    names = {name.rpartition("/")[2] for name in summary.orphan_names}
    assert not found
    assert old.name in names
    assert all(int(name[:12], 16) < 1_000 * (time.time() - 60) for name in names)
    assert logo.name not in names


@pytest.mark.long
def test_key_that_is_replaced_during_a_scrub_is_not_damaged(bucketed: Bucketed) -> None:
    with bucketed.node.client() as client:
        client.put("assets", "replaced", MEDIUM)
        name = row_object_id(bucketed.row("assets", "replaced")).hex()
        next((bucketed.folder / "values").rglob(name)).unlink()
        assert scrub(bucketed)[1].damaged == 1
        assert not scrub(bucketed, on_progress=lambda *_: client.delete("assets", "replaced"))[0]


@pytest.mark.long
def test_scrub_of_a_new_epoch_finds_the_inherited_objects(
    kvp2p: Run, bucketed: Bucketed, tmp_path: Path
) -> None:
    directory, said = copy_of(bucketed, kvp2p, tmp_path, "--lead-alone")
    assert "The new epoch copies" in said
    assert "Warning" not in said
    shown = kvp2p("scrub", "--dir", directory, "--bucket", "--json")
    assert shown.status == 0
    assert shown.document["bucket"]["bytes"] >= len(LARGE + MEDIUM)
    assert shown.document["bucket"]["other_folders"] == [bucketed.status()["folder"]]


def test_backup_states_its_limit_and_an_older_one_is_restored_with_a_warning(
    kvp2p: Run, bucketed: Bucketed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = kvp2p("backup", str(bucketed.node.directory), f"{tmp_path}/backup")
    until = datetime.fromisoformat(re.findall(r"restored with them until (\S+),", made.err)[0])
    assert 0 <= time.time() + bucketed.status()["keep_s"] - until.timestamp() < 120
    monkeypatch.setattr(restore_sources, "time", Mock(time=lambda: until.timestamp() + 1))
    assert "reads of them get 503" in kvp2p("restore", f"{tmp_path}/backup", f"{tmp_path}/n").err


@pytest.mark.long
def test_import_undo_and_restore_key_keep_values_in_the_bucket(
    kvp2p: Run, bucketed: Bucketed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    exported, keys = kvp2p("export", "assets").out, ("icon", "logo")
    assert kvp2p("namespace", "create", "copy", "--storage", "bucket").status == 0
    assert kvp2p("import", "copy", "-", stdin=exported).status == 0
    assert all(is_object(bucketed.row("copy", key)) for key in keys)
    versions = [row_version(bucketed.row("copy", key)).hex() for key in keys]
    assert kvp2p("delete", "copy", "--all", "--yes").status == 0
    assert str(len(LARGE)).encode() in kvp2p("history", "copy", "logo", "--json").out
    assert kvp2p("restore-key", "copy", "icon", versions[0]).status == 0
    assert kvp2p("undo", "copy", "--to", max(versions), "--yes").status == 0
    assert all(is_object(bucketed.row("copy", key)) for key in keys)
    assert kvp2p("export", "copy").out == exported


@pytest.mark.long
def test_archive_lacks_the_values_but_its_export_downloads_them(
    kvp2p: Run, bucketed: Bucketed, tmp_path: Path
) -> None:
    url, key = (tmp_path / "archive").as_uri(), ("--key", f"file:{tmp_path}/key")
    started = kvp2p("archive", "start", url, *key, "--retention", "90d")
    assert b"lacks      the values that are in the bucket" in started.out
    assert b"keep       90 days" in kvp2p("bucket", "status").out
    shorten = ("bucket", "set", bucketed.url, "--keep", "2 days")
    assert "stay longer than --keep" in kvp2p(*shorten).err
    assert "overlaps with" in kvp2p("bucket", "set", url).err
    assert "not in the archive" in kvp2p("archive", "verify").err
    at = format_time(bucketed.node.status()["archive"]["latest_ms"])
    assert kvp2p("archive", "stop", "--yes").status == 0
    unconfirmed = kvp2p(*shorten)
    assert "would stay for 2 days instead of 90 days" in unconfirmed.err
    assert (unconfirmed.status, bucketed.status()["keep_s"]) == (USAGE, 90 * 86_400)
    exported = kvp2p("export", "assets", "--from-archive", url, *key, "--at", at)
    assert exported.out == kvp2p("export", "assets").out
    assert "The new epoch copies" in kvp2p("restore", url, f"{tmp_path}/new", *key).err


def test_encrypted_and_compacted_store_still_names_its_objects(
    kvp2p: Run, bucketed: Bucketed, tmp_path: Path
) -> None:
    directory, _ = copy_of(bucketed, kvp2p, tmp_path)
    (tmp_path / "key").write_text("ab" * 32)
    (tmp_path / "key").chmod(0o600)
    assert kvp2p("encrypt", "--dir", directory, "--master-key", f"file:{tmp_path}/key").status == 0
    assert kvp2p("compact", "--dir", directory).status == 0
    assert "restored with them until" in kvp2p("backup", directory, f"{tmp_path}/second").err
    exported = kvp2p("export", "assets", "--from-backup", f"{tmp_path}/second")
    assert exported.out == kvp2p("export", "assets").out


@pytest.mark.long
def test_client_retries_while_a_value_is_unavailable(bucketed: Bucketed) -> None:
    values, away = bucketed.folder / "values", bucketed.folder / "away"

    def failed_reads() -> bool:
        return bool(bucketed.node.status()["cache"]["failed_reads"])

    with bucketed.node.client() as client, ThreadPoolExecutor(1) as pool:
        client.put("assets", "late", MEDIUM)
        values.rename(away)
        try:
            read = pool.submit(client.get, "assets", "late")
            wait_until(failed_reads)
        finally:
            away.rename(values)
        assert read.result() == MEDIUM
        client.delete("assets", "late")


@pytest.mark.long
def test_export_of_a_journal_downloads_the_values_of_objects(
    kvp2p: Run, bucketed: Bucketed, tmp_path: Path
) -> None:
    status, cluster = bucketed.status(), bucketed.node.status()["cluster_id"]
    with bucketed.node.client() as client:
        assets = NamespaceId(bytes.fromhex(client.create_namespace("assets").id))
    rows: list[KeyedRow] = []
    for number, key in enumerate(("icon", "logo", "icon")):  # the last object is missing
        row = bucketed.row("assets", key)
        stored = decode_object(row[row_value_at(row) :])._replace(epoch=EpochId(b"lost"))
        if number == 2:
            stored = stored._replace(id=bytes(16))
        version = make_version(9, first_stamp_at(int(time.time() * 1_000)), stored.epoch)
        row = encode_row(Kind.OBJECT, encode_object(stored), None, 0, version)
        rows.append((assets, b"lost%d" % number, row))
    lost = bucketed.folder / "values" / f"{cluster}-{b'lost'.hex()}"
    shutil.copytree(bucketed.folder / "values" / status["folder"], lost)
    bucketed.node.stop()
    with LmdbStore.open(bucketed.node.directory / "store") as store, store.write() as txn:
        for keyed_row in rows:
            txn.put_journal_row(keyed_row)
    bucketed.node.start()
    result = kvp2p("leader", "journal", "--export", str(tmp_path))
    shutil.rmtree(lost)
    assert "Warning: 1 value could not be read" in result.err
    assert "lost2\tput" in (tmp_path / "by-hand.tsv").read_text()
    (file,) = tmp_path.glob("*.json")
    assert [b64decode(entry["value"]) for entry in json.loads(file.read_text())] == [MEDIUM, LARGE]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("spool_bytes", "growing"),
    [(len(LARGE), []), pytest.param(1 << 30, ["undo", "import"], id="planted spool in memory")],
)
def test_memory_of_commands_does_not_grow_with_the_values(
    kvp2p: Run,
    bucketed: Bucketed,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    spool_bytes: int,
    growing: list[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(bulk_writes, "UNDERWAY_BYTES_MAX", 2 * len(LARGE))
    monkeypatch.setattr(spool, "_MEMORY_BYTES_MAX", spool_bytes)
    monkeypatch.setattr(large_json, "_READ_BYTES", len(LARGE))
    assert kvp2p("namespace", "create", "many", "--storage", "bucket").status == 0
    with bucketed.node.client() as client:
        versions = [client.put("many", f"{number}", b"%d" % number + LARGE) for number in range(40)]
    assert kvp2p("delete", "many", "--all", "--yes", "--save-old", "/dev/null").status == 0
    peaks = {}
    for command in (
        f"export many --at {versions[-1]} --output before.json",
        f"undo many --to {versions[-1]} --yes",
        "export many --output undone.json",
        "import many undone.json",
        f"backup {bucketed.node.directory} backup",
        "export many --from-backup backup --output imported.json",
    ):
        tracemalloc.start()
        try:
            assert kvp2p(*command.split()).status == 0
            peaks[command] = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    assert kvp2p("namespace", "delete", "many", "--forever", "--yes").status == 0
    bound = len(versions) * len(LARGE) * 2 / 3
    assert [command.split()[0] for command in peaks if peaks[command] >= bound] == growing, peaks
    assert len({file.read_bytes() for file in tmp_path.glob("*.json")}) == 1


@pytest.fixture
def alone() -> Iterator[Cluster]:
    with running_cluster(1) as cluster:
        yield cluster


@pytest.mark.exhaustive
def test_copies_stay_readable_after_the_documented_procedures(
    run_command: Run, alone: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(command: str, stdin: bytes = b"") -> bytes:
        result = run_command(*command.split(), stdin=stdin)
        assert result.status == 0, result.err
        return result.out

    monkeypatch.chdir(alone.directory)
    old, new, archive = ((alone.directory / name).as_uri() for name in ("old", "new", "archive"))
    node = alone.node("n1")
    monkeypatch.setenv("KVP2P_URL", node.url)  # the restored nodes get the same ports
    monkeypatch.setenv("KVP2P_TOKEN", node.token)
    run(f"bucket set {old}")
    run("namespace create assets --storage bucket")
    run("put assets logo", LARGE)
    run(f"archive start {archive} --key file:key")
    run("backup n1 backup")
    exported, at = run("export assets"), format_time(node.status()["archive"]["latest_ms"])
    shutil.copytree("old", "new")
    run(f"bucket set {new}")
    shutil.rmtree("old")
    run("cluster rotate-ca --yes")
    run("namespace set-storage assets local")
    run("namespace delete assets --forever --yes")
    run("archive stop --yes")
    assert node.stop() == 0
    run("encrypt --dir n1 --master-key file:key")
    state = f"{archive} --key file:key --at {at}"
    for source in ("--from-backup backup", f"--from-archive {state}"):
        assert "add --bucket NEW-URL" in run_command("export", "assets", *source.split()).err
        assert run(f"export assets {source} --bucket {new}") == exported
    run("restore backup n2 --lead-alone")
    ports = f"--data-port {node.data_port} --mesh-port {node.record.mesh_port}"
    run(f"restore {state} n3 --no-archive {ports}")
    for node in map(alone.adopt, ("n2", "n3")):
        node.start()
        run(f"bucket set {new}")
        assert run("export assets") == exported
        assert node.stop() == 0


@pytest.mark.exhaustive
def test_planted_export_that_knows_only_the_former_url_is_found(
    run_command: Run, alone: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    create = BucketObjects.__init__
    monkeypatch.setattr(BucketObjects, "__init__", lambda self, store, **_: create(self, store))
    with pytest.raises(AssertionError, match="add --bucket NEW-URL"):
        test_copies_stay_readable_after_the_documented_procedures(run_command, alone, monkeypatch)
