"""`kvp2p archive`, `restore` and `export --from-archive` with a real node and a directory."""

import gzip
import json
import random
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest

from kvp2p.core.errors import BucketError, StoreCorrupt, StoreFull
from kvp2p.core.state.archive_backlog import archive_of
from kvp2p.runtime.objects.object_store import ObjectStoreBucket, seal
from kvp2p.schema.admin_documents import ArchiveStatus
from kvp2p.schema.status.wording import format_time
from kvp2p.server.offline import restore_archive as restore
from kvp2p.server.offline.restored_cluster import found_restored_cluster
from kvp2p.store import lmdb_store
from kvp2p.store.checks.consistency import StoreCheck
from kvp2p.store.encryption.whole_store import encryption_state
from kvp2p.store.reads.replica import Replica
from kvp2p.testing.ports import choose_ports
from kvp2p.tools.failures import REFUSED, Failure
from kvp2p.tools.standard_streams import Stderr
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from tests.cli.conftest import Result
from tests.store.other_users import CALLER, USER, folder_of_user, owners_in
from tests.system.cluster.rig import running_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

LARGE = random.Random(1).randbytes(5_000_000)  # more than one object holds
Run = Callable[..., Result]


class Archived(NamedTuple):
    """A node with an archive. At `before_ms`, `theme` was dark and `logo` was LARGE."""

    node: Node
    folder: Path
    before_ms: int

    @property
    def url(self) -> str:
        return (self.folder / "bucket").as_uri()

    @property
    def key(self) -> tuple[str, str]:
        return "--key", f"file:{self.folder}/archive.key"

    def status(self) -> Any:
        return self.node.status()["archive"]

    def copy(self, to: Path) -> str:
        """Return the URL of a copy of the bucket."""
        wait_until(lambda: not self.status()["age_ms"])
        return shutil.copytree(self.folder / "bucket", to / "copy").as_uri()


@pytest.fixture(scope="module")
def archived() -> Iterator[Archived]:
    with running_cluster(1) as cluster:
        node = cluster.node("n1")
        made = Archived(node, cluster.directory, 0)
        with node.client() as client:
            client.create_namespace("settings")
            client.put("settings", "logo", LARGE)
            client.put("settings", "theme", b"dark")
            assert node.pids()["archiver"] is None, "it runs only with an archive"
            started = node.command("archive", "start", made.url, *made.key)
            assert "Created the key" in started.stderr
            before_ms = made.status()["latest_ms"]
            client.put("settings", "theme", b"light")
            client.delete("settings", "logo")
        wait_until(lambda: not made.status()["age_ms"])
        yield made._replace(before_ms=before_ms)


@pytest.fixture
def kvp2p(archived: Archived, run_command: Run, monkeypatch: pytest.MonkeyPatch) -> Run:
    wait_until(lambda: not archived.status()["age_ms"])  # an earlier test may have written
    monkeypatch.setenv("KVP2P_URL", archived.node.url)
    monkeypatch.setenv("KVP2P_TOKEN", archived.node.token)
    return run_command


def values_in(directory: Path) -> tuple[bytes | None, bytes | None]:
    with Replica(directory) as replica:
        with replica.store.read() as txn:
            assert StoreCheck().go_on(txn).damage == []
        return replica.get("settings", "theme"), replica.get("settings", "logo")


def test_status_metrics_and_verify_show_a_current_archive(kvp2p: Run, archived: Archived) -> None:
    shown = kvp2p("archive", "status")
    assert shown.status == 0
    assert b"(retention: 30 days)" in shown.out
    assert b"(it has all writes)" in shown.out
    assert f"The archive in {archived.url} is current." in kvp2p("status").err
    assert b"\nkvp2p_archive_age_seconds 0.0\n" in archived.node.ask("GET", "/metrics").body
    verified = kvp2p("archive", "verify", "--all")
    assert verified.status == 0
    assert "Restored 1 key as of" in verified.err


def test_key_is_private_and_in_no_log_or_status(archived: Archived) -> None:
    file = archived.folder / "archive.key"
    assert file.stat().st_mode & 0o777 == 0o600
    audit = (archived.node.directory / "audit.log").read_text()
    assert "archive.start" in audit
    assert file.read_text().strip() not in audit + archived.node.log.read_text() + str(
        archived.status()
    )


@pytest.mark.long
def test_restore_gives_the_last_state_or_that_of_a_time(
    kvp2p: Run, archived: Archived, tmp_path: Path
) -> None:
    assert kvp2p("restore", archived.url, f"{tmp_path}/last", *archived.key).status == 0
    assert values_in(tmp_path / "last") == (b"light", None)
    master = ("--master-key", archived.key[1])
    at = ("--at", format_time(archived.before_ms))
    options = (*archived.key, *at, *master, "--no-archive")
    done = kvp2p("restore", archived.url, f"{tmp_path}/then", *options)
    assert "2 keys, with the writes up to" in done.err
    assert values_in(tmp_path / "then") == (b"dark", LARGE)
    with Replica(tmp_path / "then") as replica, replica.store.read() as txn:
        assert (encryption_state(txn).is_encrypted, archive_of(txn)) == (True, None)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["last", "then"]


def test_restore_by_root_leaves_the_directory_to_its_user(
    kvp2p: Run, archived: Archived, tmp_path: Path
) -> None:
    service = folder_of_user(tmp_path / "service")
    host = ("--host", "0.0.0.0", "--advertise", "n1")
    command = ("restore", archived.url, f"{service}/n1", *archived.key, *host)
    folder_of_user(service / "n1")
    if not CALLER:  # the user could fill it with hard links to files of root
        folder_of_user(service / ".n1.restoring")
        assert "another user can enter" in kvp2p(*command).err
        (service / ".n1.restoring").rmdir()
    assert kvp2p(*command).status == 0
    assert (owners_in(service), values_in(service / "n1")) == ({USER}, (b"light", None))


def test_restore_reaches_a_time_of_a_clock_that_was_ahead(
    kvp2p: Run, archived: Archived, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    at = ("--at", format_time(archived.before_ms))
    monkeypatch.setattr(time, "time_ns", lambda: (archived.before_ms - 3_600_000) * 1_000_000)
    assert kvp2p("restore", archived.url, f"{tmp_path}/n1", *archived.key, *at).status == 0
    assert values_in(tmp_path / "n1") == (b"dark", LARGE)


def test_start_that_loses_its_node_says_that_the_archive_is_set_up(
    kvp2p: Run, archived: Archived, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost = Mock(side_effect=Failure(REFUSED, "not_sent", "connection refused"))
    monkeypatch.setattr("kvp2p.cli.commands.archive._status", lost)
    done = kvp2p("archive", "start", archived.url, *archived.key)
    assert (done.status, "the archive is set up" in done.err) == (1, True)


def test_restore_shows_progress_on_a_terminal(
    kvp2p: Run, archived: Archived, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Stderr, "isatty", lambda _: True)
    done = kvp2p("restore", archived.url, f"{tmp_path}/n1", *archived.key)
    assert (done.status, "restoring" in done.err) == (0, True)


def test_export_reads_a_time_from_the_archive_without_a_node(
    run_command: Run, archived: Archived
) -> None:
    options = (
        "--from-archive",
        archived.url,
        *archived.key,
        "--at",
        format_time(archived.before_ms),
    )
    done = run_command("export", "settings", "--prefix", "th", *options)
    assert json.loads(done.out) == [{"key": "theme", "value": "dark"}]


@pytest.mark.parametrize(
    ("options", "status", "message"),
    [
        (("--at", "1 day ago"), 3, "the archive begins later. The nearest times are: --at 20"),
        (("--at", "2200-01-01"), 3, "is in the future"),
        (("--at", "9999-12-31T23:59:59.999"), 3, "is in the future"),
        (("--at", "9999-12-31T23:59:59-01:00"), 2, "is after the year 9999"),
        (("--epoch", "12345678"), 3, "has no epoch '12345678'"),
        (("--key", "environment:OTHER_KEY"), 3, "Name the key that `kvp2p archive start` was"),
        (("--key", "file:/missing"), 2, "the archive key file /missing cannot be read"),
        (("--key", "0" * 64), 2, "it cannot be the key itself"),
        (("--lead-alone",), 2, "remove --lead-alone"),
    ],
)
def test_wrong_restore_says_what_to_do_and_leaves_nothing(
    kvp2p: Run,
    archived: Archived,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    options: tuple[str, ...],
    status: int,
    message: str,
) -> None:
    monkeypatch.setenv("OTHER_KEY", "1" * 64)
    done = kvp2p("restore", archived.url, f"{tmp_path}/n1", *archived.key, *options)
    assert (done.status, message in done.err) == (status, True), done.err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
@pytest.mark.parametrize("kind", ["log", "parts", "snapshots"])
def test_restore_refuses_each_object_of_a_newer_cluster_version_and_leaves_nothing(
    kvp2p: Run, archived: Archived, tmp_path: Path, kind: str
) -> None:
    url = archived.copy(tmp_path)
    key = bytes.fromhex((archived.folder / "archive.key").read_text())
    path = max(path for path in tmp_path.glob(f"copy/*/{kind}/**/*") if path.is_file())
    name = path.relative_to(tmp_path / "copy").as_posix()
    path.write_bytes(seal(key, name, "the content of a later release", 99))
    refused = kvp2p("restore", url, str(tmp_path / "restored"), *archived.key)
    assert refused.status == REFUSED
    assert "has cluster version 99, but kvp2p" in " ".join(refused.err.split())
    assert "--at" in refused.err
    assert [path.name for path in tmp_path.iterdir()] == ["copy"]


@pytest.mark.long
def test_restore_asks_which_of_two_epochs_is_meant(
    kvp2p: Run, archived: Archived, short_tmp_path: Path
) -> None:
    url, (data, mesh) = archived.copy(short_tmp_path), map(str, choose_ports(2))
    ports = ("--data-port", data, "--mesh-port", mesh)
    kvp2p("restore", url, f"{archived.folder}/drill", *archived.key, *ports)
    drill = Cluster(directory=archived.folder).adopt("drill")
    drill.start()
    try:
        wait_until(lambda: not drill.status()["archive"]["age_ms"])
        epoch = drill.status()["epoch"]
        with drill.client() as client:
            client.put("settings", "theme", b"of the drill")
    finally:
        drill.stop()  # the last write is uploaded now
    asked = kvp2p("restore", url, f"{short_tmp_path}/a", *archived.key)
    assert asked.status == 3
    for epoch_id, theme in (("00000000", b"light"), (epoch, b"of the drill")):
        assert f"\n  --epoch {epoch_id}  from 20" in asked.err
        kvp2p("restore", url, f"{short_tmp_path}/{epoch_id}", *archived.key, "--epoch", epoch_id)
        assert values_in(short_tmp_path / epoch_id) == (theme, None)


@pytest.mark.long
@pytest.mark.parametrize("fault", ["bucket", "disk", "last step"])
def test_restore_continues_after_a_fault(
    kvp2p: Run, archived: Archived, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    get, read = ObjectStoreBucket.get, list[str]()
    has_fault = True

    def get_or_fail(bucket: ObjectStoreBucket, name: str, size: int) -> bytes | None:
        if has_fault and fault == "bucket" and "/log/" in name:
            raise BucketError("the network is down")
        read.append(name)
        return get(bucket, name, size)

    def free_bytes(directory: Path) -> int:
        is_full = has_fault and fault == "disk" and (directory / "data.mdb").stat().st_size > 1e6
        return 0 if is_full else 1 << 40

    def found_or_fail(*arguments: Any) -> str:
        authority = found_restored_cluster(*arguments)
        if has_fault:
            raise StoreFull("the disk is full")
        return authority

    monkeypatch.setattr(restore, "found_restored_cluster", found_or_fail)
    monkeypatch.setattr(ObjectStoreBucket, "get", get_or_fail)
    monkeypatch.setattr(lmdb_store, "free_bytes", free_bytes)
    monkeypatch.setattr(time, "sleep", lambda _: None)
    command = ("restore", archived.url, f"{tmp_path}/n1", *archived.key)
    # The first attempt is for an earlier time, as with '2 hours ago'.
    failed = kvp2p(*command, "--at", format_time(archived.status()["latest_ms"] - 1))
    assert (failed.status, "The same command continues the restore" in failed.err) == (3, True)
    assert not (tmp_path / "n1").exists()
    monkeypatch.setenv("OTHER_KEY", "1" * 64)
    for typo in (("--key", "environment:OTHER_KEY"), ("--at", "1 day ago")):
        assert kvp2p(*command, *typo).status == 3
    has_fault, parts = False, len(list((archived.folder / "bucket").glob("*/parts/*/*")))
    read.clear()
    assert kvp2p(*command).status == 0
    assert sum("/parts/" in name for name in read) < parts
    assert values_in(tmp_path / "n1") == (b"light", None)


def test_backup_that_leads_alone_does_not_continue_the_archive_and_says_so(
    kvp2p: Run, archived: Archived, tmp_path: Path
) -> None:
    assert kvp2p("backup", str(archived.node.directory), f"{tmp_path}/backup").status == 0
    done = kvp2p("restore", f"{tmp_path}/backup", f"{tmp_path}/n1", "--lead-alone")
    assert f"does not continue the archive in {archived.url}" in done.err
    assert values_in(tmp_path / "n1") == (b"light", None)
    with Replica(tmp_path / "n1") as replica, replica.store.read() as txn:
        assert archive_of(txn) is None


def test_verify_finds_that_the_last_object_is_missing(kvp2p: Run, archived: Archived) -> None:
    last = max((archived.folder / "bucket").glob("*/log/*/*"))
    content = last.read_bytes()
    last.unlink()
    try:
        done = kvp2p("archive", "verify")
    finally:
        last.write_bytes(content)
    assert done.status == 1
    assert "For a new snapshot, run `kvp2p archive stop`" in done.err


def test_verify_does_not_call_a_newer_archive_damaged(kvp2p: Run, archived: Archived) -> None:
    bucket = archived.folder / "bucket"
    last = max(bucket.glob("*/log/*/*"))
    content, key = last.read_bytes(), bytes.fromhex((archived.folder / "archive.key").read_text())
    last.write_bytes(seal(key, last.relative_to(bucket).as_posix(), "of a later release", 99))
    try:
        done = kvp2p("archive", "verify")
    finally:
        last.write_bytes(content)
    assert (done.status, "Upgrade to" in done.err, "stop" in done.err) == (REFUSED, True, False)


def test_verify_fails_if_the_last_step_of_a_restore_does(
    kvp2p: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fails = Mock(side_effect=StoreCorrupt("the restored data lacks the keys"))
    monkeypatch.setattr(restore, "found_restored_cluster", fails)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    done = kvp2p("archive", "verify")
    assert (done.status, "lacks the keys" in done.err, list(tmp_path.iterdir())) == (1, True, [])


def test_verify_names_the_epoch_if_a_restore_would_ask(kvp2p: Run, archived: Archived) -> None:
    (own,) = (archived.folder / "bucket").iterdir()
    (other := own.with_name(f"{own.name[:-1]}1")).mkdir()
    try:
        done = kvp2p("archive", "verify")
    finally:
        other.rmdir()
    assert (done.status, f"needs --epoch {own.name}" in done.err) == (0, True)


def test_escapes_in_a_url_get_past_no_check_of_the_node(archived: Archived) -> None:
    for rest, message in (
        ("a/%2e%2e/b", b"invalid URL"),
        ("a%00", b"invalid URL"),
        ("%62ucket/values", b"overlaps"),
    ):
        body = json.dumps({"url": f"{archived.folder.as_uri()}/{rest}"}).encode()
        answer = archived.node.ask("PUT", "/admin/v1/bucket", body)
        assert (answer.status, message in answer.body) == (400, True)


@pytest.mark.long
def test_headers_survive_history_undo_export_archive_and_import(
    kvp2p: Run, archived: Archived, tmp_path: Path
) -> None:
    headers = {
        "cache-control": "max-age=9",
        "content-encoding": "gzip",
        "content-type": "text/css; charset=utf-8",
    }
    file, dump = tmp_path / "a.css.gz", tmp_path / "dump.json"
    file.write_bytes(gzip.compress(b"p {}"))
    kvp2p("namespace", "create", "site")
    put = ("put", "site", "a", "--file", str(file))
    options = ("--content-encoding", "gzip", "--cache-control", "max-age=9")
    version = kvp2p(*put, *options).out.decode().strip()
    exported = kvp2p("export", "site").out
    assert json.loads(exported)[0]["headers"] == headers
    assert kvp2p("get", "site", "a").out == file.read_bytes()
    source = ("--from-archive", archived.copy(tmp_path), *archived.key)
    assert kvp2p("export", "site", *source).out == exported
    dump.write_bytes(exported)
    for command in (
        ("restore-key", "site", "a", version),
        ("undo", "site", "--to", version, "--yes"),
        ("import", "site", str(dump)),
    ):
        kvp2p(*put)
        assert b"headers" not in kvp2p("export", "site").out
        assert kvp2p(*command).status == 0
        assert kvp2p("export", "site").out == exported
    # Another test counts the keys of the archive.
    assert kvp2p("namespace", "delete", "site", "--forever", "--yes").status == 0


@pytest.mark.long
def test_status_and_verify_give_the_advice_of_an_uploader_that_fails(
    kvp2p: Run, archived: Archived, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    changes = {"url": archived.copy(tmp_path), "problem": "n1: use a new prefix"}
    max(tmp_path.glob("copy/*/log/*/*")).write_bytes(b"damaged")
    found = ArchiveStatus(**archived.status() | changes)
    monkeypatch.setattr("kvp2p.cli.commands.archive._status", Mock(return_value=found))
    shown, verified = kvp2p("archive", "status"), kvp2p("archive", "verify")
    assert (shown.status, b"(it fails)" in shown.out) == (1, True)
    assert (verified.status, "use a new prefix" in verified.err) == (1, True)


@pytest.mark.long
def test_running_archive_takes_a_new_retention_but_no_other_url_or_key(
    kvp2p: Run, archived: Archived, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTHER_KEY", "1" * 64)
    for arguments, message in (
        ((f"{archived.url}2", *archived.key), f"already has an archive in {archived.url}."),
        ((archived.url, "--key", "environment:OTHER_KEY"), "an archive with another key"),
    ):
        done = kvp2p("archive", "start", *arguments)
        assert (done.status, message in done.err) == (3, True)
    before = archived.status()
    shorter = kvp2p("archive", "start", archived.url, *archived.key, "--retention", "7d")
    assert "would reach back 7 days instead of 30 days" in shorter.err
    assert (shorter.status, archived.status()["retention_s"]) == (2, before["retention_s"])
    for days in (7, 30):
        options = ("--retention", f"{days} days", "--json", "--yes")
        found = kvp2p("archive", "start", archived.url, *archived.key, *options).document
        assert (found["retention_s"], found["earliest_ms"]) == (
            days * 86_400,
            before["earliest_ms"],
        )
    invalid = archived.node.ask("PUT", "/admin/v1/archive", b'{"url": "s3://b", "key": "short"}')
    assert invalid.status == 400


@pytest.mark.exhaustive
def test_archive_refuses_a_foreign_prefix_reports_a_lost_bucket_and_stops(
    archived: Archived, short_tmp_path: Path
) -> None:
    with running_cluster(1) as cluster:
        node, bucket = cluster.node("n1"), short_tmp_path / "bucket"
        refused = node.command("archive", "start", archived.url, *archived.key)
        assert "has the archive of another cluster" in refused.stderr
        assert "the cluster has no archive" in node.command("archive", "status").stderr
        assert node.command("archive", "start", bucket.as_uri(), *archived.key).returncode == 0
        bucket.rename(short_tmp_path / "away")
        with node.client() as client:
            client.create_namespace("written without a bucket")
        wait_until(lambda: node.status()["archive"]["problem"])
        shown = node.command("archive", "status")
        assert shown.returncode == 1
        assert f"behind. Reported by n1: the directory {bucket} is missing" in shown.stderr
        assert b"\nkvp2p_archive_failing 1.0\n" in node.ask("GET", "/metrics").body
        (short_tmp_path / "away").rename(bucket)
        wait_until(lambda: node.command("archive", "status").returncode == 0)
        assert node.command("archive", "stop", "--yes").returncode == 0
        wait_until(lambda: node.pids()["archiver"] is None)
        again = node.command("archive", "start", bucket.as_uri(), *archived.key)
        assert "older than the new retention, 30 days" in again.stderr
        assert (again.returncode, node.status()["archive"]) == (2, None)
        other = ("--key", f"file:{short_tmp_path}/other.key")
        assert "Name the key" in node.command("archive", "start", bucket.as_uri(), *other).stderr
        assert not (short_tmp_path / "other.key").exists()
