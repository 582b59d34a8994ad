"""Readers in other namespaces than the node: each reads safely, or says what it needs.

A container is a set of Linux namespaces. These tests make them with `unshare`.
"""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from kvp2p.core.data.operations import CreateNamespace, Put
from kvp2p.core.ids import NamespaceId
from kvp2p.server.offline.data_directory import create_cluster
from kvp2p.store.lmdb_store import LmdbStore
from scripts.programs import ROOT
from scripts.programs.cluster.node import Node
from tests.documents.pages import code_blocks, is_ready
from tests.programs import KVP2P, output_of, run_program, running_program
from tests.store.batches import write
from tests.system.cluster.rig import free_ports
from tests.system.disks.nodes import OWN_PIDS
from tests.system.edges.rig import empty_cluster
from tests.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.long

THINGS = NamespaceId(b"t" * 16)
KEYS = [b"%d" % number for number in range(200)]
# Waits inside a transaction. Then it prints the first byte of its values, and that of a new read.
READER = f"""
import os, sys
from kvp2p.client import StoreError
from kvp2p.store.reads.replica import Replica
try:
    replica = Replica(sys.argv[1])
except StoreError as error:
    sys.exit(print(error))
with replica.view() as view:
    print("reading as", os.getpid(), flush=True)
    sys.stdin.readline()
    seen = {{view.visible_row({THINGS!r}, key)[-1:] for key in {KEYS!r}}}
print(*seen, replica.get("things", "0")[:1], flush=True)
"""


def open_store(node: Node) -> LmdbStore:
    return LmdbStore.open(node.directory / "store")


def put(node: Node, path: str, body: bytes) -> None:
    wait_until(lambda: node.ask("PUT", path, body).status == 200)


def rewrite(store: LmdbStore, letters: bytes) -> None:
    """Replace all values once for each letter. From the third commit on, LMDB reuses pages."""
    for letter in letters:
        write(store, *(Put(THINGS, key, bytes([letter]) * 500) for key in KEYS))


@pytest.fixture
def node(short_tmp_path: Path) -> Iterator[Node]:
    """A node that does not run, so the test itself may write its store."""
    created = create_cluster(short_tmp_path / "node", "n1", {**free_ports(), "gateways": 1})
    with empty_cluster(short_tmp_path, created.admin_token) as cluster:
        with open_store(node := cluster.adopt("node")) as store:
            write(store, CreateNamespace(THINGS, created.account_id, "things"))
            rewrite(store, b"a")
        yield node


def mounting(*mounts: tuple[Path, Path, str]) -> list[str]:
    """Return the start of a command that runs with bind mounts: source, target, and ro or rw."""
    lines = [
        f"mount --bind {shlex.join([str(source), str(target)])}"
        f" && mount -o remount,bind,{mode} {shlex.quote(str(target))}"
        for source, target, mode in mounts
    ]
    script = " && ".join([*lines, 'exec "$@"'])
    return ["unshare", "--map-root-user", "--mount", "sh", "-c", script, "sh"]


@contextmanager
def reader(start: Sequence[str], directory: Path) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Run READER. Yield it and its first line."""
    command = [*start, sys.executable, "-c", READER, str(directory)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=ROOT, stdin=pipe, stdout=pipe, text=True) as process:
        assert process.stdout is not None
        yield process, process.stdout.readline().strip()


def last_line(process: subprocess.Popen[str]) -> str:
    return process.communicate("\n", WAIT_S)[0].strip()


@contextmanager
def serving_in_a_container(node: Node) -> Iterator[list[str]]:
    """Run the node in its own PID namespace. Yield the start of a command that enters it."""
    command = [*OWN_PIDS, *KVP2P, "serve", "--dir", str(node.directory)]
    with running_program(command, is_ready=partial(is_ready, node.url)) as process:
        spaces = f"/proc/{process.pid}/ns"
        yield [
            *("nsenter", "--preserve-credentials"),
            *(f"--user={spaces}/user", f"--pid={spaces}/pid_for_children"),
        ]
    lock = ("flock", "--nonblock", node.directory / "lock", "true")
    wait_until(lambda: run_program(lock).returncode == 0)


def test_every_reader_refuses_a_read_only_mount_and_names_the_file(node: Node) -> None:
    directory = node.directory
    backup = node.directory.with_name("backup")
    read_only = mounting((directory, directory, "ro"))
    advice = f"Mount {directory}/store/lock.mdb writable"
    with open_store(node):
        with reader(read_only, directory) as (_, line):
            assert advice in line
        for arguments in (("backup", directory, backup), ("scrub", "--dir", directory)):
            done = run_program([*read_only, *KVP2P, *arguments])
            assert (done.returncode, done.stdout, advice in done.stderr) == (3, "", True), done
    assert not backup.exists()
    done = run_program([*read_only, *KVP2P, "compact", "--dir", directory])
    assert (done.returncode, "must not be mounted read-only" in done.stderr) == (3, True), done


def test_reader_with_a_lock_file_of_its_own_is_refused(node: Node) -> None:
    private = node.directory.with_name("private")
    private.touch()
    with (
        open_store(node),
        reader(
            mounting((private, node.directory / "store/lock.mdb", "rw")), node.directory
        ) as refused,
    ):
        assert "with another lock.mdb. In a container, mount the whole directory" in refused[1]


def test_reader_with_the_process_id_of_another_is_told_to_share_the_namespace(node: Node) -> None:
    with open_store(node) as store, reader(OWN_PIDS, node.directory) as (first, line):
        assert line == "reading as 1"
        with reader(OWN_PIDS, node.directory) as (_, refusal):
            assert refusal.startswith("another process with the id 1 uses the store")
            assert "shareProcessNamespace: true" in refusal
        # Neither the refused reader nor the node's search for ended readers frees the slot.
        assert store.reader_check() == 0
        rewrite(store, b"bcdef")
        assert last_line(first) == "b'a' b'f'"


def test_restarted_container_frees_the_slot_that_it_left_when_it_was_killed(node: Node) -> None:
    with open_store(node) as store:
        with reader(OWN_PIDS, node.directory) as (killed, _):
            children = Path(f"/proc/{killed.pid}/task/{killed.pid}/children").read_text()
            os.kill(int(children), signal.SIGKILL)
            killed.wait(WAIT_S)
        rewrite(store, b"b")
        with reader(OWN_PIDS, node.directory) as (again, line):
            assert line == "reading as 1"
            slots = [line.split() for line in store.environment.handle.readers().splitlines()]
            newest = str(store.environment.handle.info()["last_txnid"])
            assert [slot[2] for slot in slots if slot[0] == "1" and slot[2] != "-"] == [newest]
            assert last_line(again) == "b'b' b'b'"


def test_node_starts_although_a_reader_has_the_id_of_its_first_child(node: Node) -> None:
    second_process = [*OWN_PIDS, "sh", "-c", '"$@"; true', "sh"]
    with reader(second_process, node.directory) as (process, line):
        assert line == "reading as 2"
        with serving_in_a_container(node):
            put(node, "/v1/things/0", b"z")
        assert last_line(process) == "b'a' b'z'"


def test_sidecars_of_the_document_read_while_the_node_rewrites_their_keys(node: Node) -> None:
    compose, pod = code_blocks(
        ROOT / "kvp2p/docs/guides/run/containers.md", "Read from a sidecar", "yaml"
    )
    assert "pid: service:kvp2p" in compose
    assert "shareProcessNamespace: true" in pod
    (writable,) = re.findall(r"subPath: (\S+)", pod)
    volume = node.directory.parent
    seen = node.directory.with_name("seen")
    seen.mkdir()
    read_only = mounting((volume, seen, "ro"), (volume / writable, seen / writable, "rw"))
    with (
        serving_in_a_container(node) as enter,
        reader([*enter, *mounting((volume, seen, "rw"))], seen / "node") as (in_compose, _),
        reader([*enter, *read_only], seen / "node") as (in_pod, _),
    ):
        (account,) = node.ask("GET", "/client/v4/accounts").document["result"]
        for letter in "bcdef":
            entries = [{"key": key.decode(), "value": letter * 500} for key in KEYS]
            path = f"accounts/{account['id']}/storage/kv/namespaces/{THINGS.hex()}/bulk"
            put(node, f"/client/v4/{path}", json.dumps(entries).encode())
        for arguments in (
            ("scrub", "--dir", seen / "node"),
            ("backup", seen / "node", volume / "backup"),
        ):
            output_of([*enter, *read_only, *KVP2P, *arguments])
        assert (last_line(in_compose), last_line(in_pod)) == ("b'a' b'f'", "b'a' b'f'")
        # This command has the id 1, like the node. It must not take itself for the node.
        encrypt = ("encrypt", "--dir", node.directory, "--master-key", "environment:KEY")
        done = run_program([*OWN_PIDS, *KVP2P, *encrypt], env=os.environ | {"KEY": "00" * 32})
        assert (done.returncode, "runs in another container" in done.stderr) == (2, True), done
