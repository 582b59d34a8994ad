"""Nodes whose disk is full refuse writes, serve reads, and recover when there is space again."""

import json
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest

from kvp2p.testing.node_requests import NodeResponse
from kvp2p.testing.ports import choose_ports
from scripts.programs import ROOT
from scripts.programs.cluster.node import Node
from tests.programs import run_program
from tests.system.disks.nodes import RESERVE_BYTES, cluster_with_things, damage_of, get, put
from tests.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.slow

MIB = 1024 * 1024


def large(key: str) -> bytes:
    """Return a value that is stored in a chunk. The chunk is different for each key."""
    return key.encode().ljust(190_000, b".")


def small(key: str) -> bytes:
    """Return a value that is small enough to be stored without chunks."""
    return key.encode().ljust(20_000, b".")


def fill(node: Node, value_of: Callable[[str], bytes]) -> tuple[dict[str, bytes], NodeResponse]:
    """Write until a write is refused. Return the acknowledged values and the refusal."""
    acked: dict[str, bytes] = {}
    while True:
        key = f"{value_of.__name__}-{len(acked)}"
        answer = put(node, key, value_of(key))
        if answer.status != 200:
            return acked, answer
        acked[key] = value_of(key)
        assert len(acked) < 200, "the limit of the file size has no effect"


def test_leader_with_a_full_disk_answers_507_to_puts_and_still_deletes_and_reads() -> None:
    with cluster_with_things(1) as cluster:
        n1 = cluster.node("n1")
        before = n1.pids()
        assert put(n1, "early", large("early")).status == 200
        cluster.control.limit_disk("n1", RESERVE_BYTES + MIB)
        acked = {"early": large("early")}
        for value_of in (large, small):  # small values may still fit when a large one does not
            more, answer = fill(n1, value_of)
            assert (answer.status, answer.code, answer.document["error"]["applied"]) == (
                507,
                "disk_full",
                "no",
            )
            assert "the file size limit" in answer.document["error"]["message"]
            acked |= more
        assert len(acked) > 3, "almost no value was stored"
        assert n1.ask("GET", "/readyz").status == 200, "a full leader is ready: it lacks no data"
        assert n1.ask("GET", "/readyz?for=writes").status == 503
        assert "RLIMIT_FSIZE" in n1.status()["disk_full"]
        deleted, _ = acked.popitem()
        assert n1.ask("DELETE", f"/v1/things/{deleted}").status == 204, "it can use the reserve"

        cluster.control.limit_disk("n1", None)
        assert put(n1, "late", large("late")).status == 200, "it needs no restart"
        assert n1.pids() == before
        assert all(get(n1, key).body == value for key, value in acked.items())
        assert get(n1, deleted).status == 404
        assert n1.status()["disk_full"] == ""
        assert (
            1 <= n1.log.read_text().count("disk_full") == n1.log.read_text().count("disk_has_room")
        )
        assert damage_of(n1) == []


@pytest.mark.long
def test_replica_with_a_full_disk_serves_reads_and_is_unready_until_it_has_caught_up() -> None:
    with cluster_with_things(2) as cluster:
        n1, n2 = cluster.members
        assert put(n1, "early", large("early")).status == 200
        wait_until(lambda: get(n2, "early").body == large("early"))
        before = n2.pids()
        cluster.control.limit_disk("n2", RESERVE_BYTES + MIB)
        keys = [f"key-{number}" for number in range(12)]
        assert {put(n1, key, large(key)).status for key in keys} == {200}
        wait_until(lambda: n2.ask("GET", "/readyz").status == 503)
        reason = n2.ask("GET", "/readyz").document["reason"]
        assert "disk is full" in reason
        assert str(cluster.directory) not in reason
        assert get(n2, "early").body == large("early")
        assert get(n2, keys[-1]).status == 404
        assert n1.ask("GET", "/readyz").status == 200
        assert put(n2, "through", b"the replica").status == 200, "it still forwards writes"
        cluster.control.limit_disk("n2", None)
        wait_until(lambda: n2.ask("GET", "/readyz").status == 200)
        assert all(get(n2, key).body == large(key) for key in keys)
        assert get(n2, "through").body == b"the replica"
        wait_until(lambda: n1.status()["state_hash"] == n2.status()["state_hash"])
        assert n2.pids() == before, "a process was restarted"
        assert damage_of(n1) == damage_of(n2) == []


# --- a disk without a free byte


class FillingDisk(NamedTuple):
    """One node whose disk a test can fill to the last byte and empty again."""

    url: str
    token: str
    fill: Callable[[], None]
    empty: Callable[[], None]
    log: Callable[[], str]

    def ask(self, method: str, path: str, body: bytes | None = None) -> NodeResponse:
        url, headers = f"{self.url}/v1/things{path}", {"Authorization": f"Bearer {self.token}"}
        answer = httpx.request(method, url, content=body, headers=headers, timeout=WAIT_S)
        return NodeResponse(answer.status_code, answer.content)


@contextmanager
def limited(_directory: Path, _ports: list[int]) -> Iterator[FillingDisk]:
    """Run a node. A limit on its data file simulates a full disk."""
    with cluster_with_things(1) as cluster:
        n1 = cluster.node("n1")
        yield FillingDisk(
            n1.url,
            n1.token,
            lambda: cluster.control.limit_disk("n1", 0),
            lambda: cluster.control.limit_disk("n1", None),
            n1.log.read_text,
        )


# Runs a node on its own file system of 40 MiB. The first line on stdin fills the file system, the
# second line makes room again, and the end of stdin stops the node.
SMALL_DISK = """
set -e
mount -t tmpfs -o size=40m tmpfs "$1"
"$2" -c 'from kvp2p.cli.main import main; main()' init --dir "$1/n1" --name n1 --json \\
    --data-port "$3" --mesh-port "$4" --gateways 1 | tr -d '\\n'
echo
"$2" -m kvp2p.server.supervisor "$1/n1" 2> "$1.log" &
read -r _
head -c 100m /dev/zero > "$1/ballast" 2> "$1.head" || echo full
read -r _
rm "$1/ballast"
echo empty
read -r _ || true
kill $!
wait
"""


@contextmanager
def mounted(directory: Path, ports: list[int]) -> Iterator[FillingDisk]:
    """Run a node on a small file system, which is filled by writing another file to it."""
    place = directory / "disk"
    place.mkdir()
    script = ("sh", "-c", SMALL_DISK, "sh", str(place), sys.executable, *map(str, ports))
    pipe = subprocess.PIPE
    with subprocess.Popen(
        ["unshare", "-rm", *script], cwd=ROOT, stdin=pipe, stdout=pipe, text=True, bufsize=1
    ) as shell:
        assert shell.stdin is not None
        assert shell.stdout is not None
        told, tell = shell.stdout, shell.stdin

        def go_on(expected: str) -> None:
            tell.write("\n")
            assert told.readline() == expected

        try:
            token = json.loads(told.readline())["admin_token"]
            disk = FillingDisk(
                f"http://127.0.0.1:{ports[0]}",
                token,
                lambda: go_on("full\n"),
                lambda: go_on("empty\n"),
                place.with_suffix(".log").read_text,
            )
            wait_until(lambda: is_serving(disk))
            yield disk
        finally:
            tell.close()


def is_serving(disk: FillingDisk) -> bool:
    try:
        return disk.ask("PUT", "").status in {200, 201}
    except httpx.TransportError:
        return False


def ways_to_fill() -> list[Callable[[Path, list[int]], AbstractContextManager[FillingDisk]]]:
    """Return the ways that work here: not every machine lets a test mount a file system."""
    trial = ["unshare", "-rm", "mount", "-t", "tmpfs", "tmpfs", "/mnt"]
    is_allowed = shutil.which("unshare") and run_program(trial).returncode == 0
    return [mounted, limited] if is_allowed else [limited]


@pytest.mark.long
@pytest.mark.parametrize(
    "way",
    [
        pytest.param(way, id=way.__name__, marks=pytest.mark.long if number else [])
        for number, way in enumerate(ways_to_fill())
    ],
)
def test_leader_without_a_free_byte_refuses_even_deletes_and_recovers(
    short_tmp_path: Path,
    way: Callable[[Path, list[int]], AbstractContextManager[FillingDisk]],
) -> None:
    with way(short_tmp_path, choose_ports(2)) as disk:
        assert disk.ask("PUT", "/early", large("early")).status == 200
        for first in range(0, 1_000, 250):
            puts = [
                {"op": "put", "key": f"{n:0490}", "value": ""} for n in range(first, first + 250)
            ]
            assert disk.ask("POST", "", json.dumps(puts).encode()).status == 200
        disk.fill()
        assert disk.ask("PUT", "/full", large("full")).code == "disk_full"
        deleted = 0
        while (answer := disk.ask("DELETE", f"/{deleted:0490}")).status == 204:
            deleted += 1
            assert deleted < 1_000, "the free pages of the file are not used up"
        assert (answer.code, answer.document["error"]["applied"]) == ("disk_full", "no")
        assert disk.ask("GET", "/early").body == large("early")
        disk.empty()
        assert disk.ask("PUT", "/late", large("late")).status == 200
        assert disk.ask("DELETE", "/late").status == 204
        assert disk.ask("GET", "/early").body == large("early")
        assert "child_died" not in disk.log()
