"""Nodes whose disk is full refuse writes, serve reads, and recover when there is space again."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from scripts.programs.cluster.ports import choose_ports
from tests.system.disks.nodes import RESERVE_BYTES, ROOT, Answer, Nodes, request, running_nodes
from tests.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.slow

MIB = 1024 * 1024


def large(key: str) -> bytes:
    """Return a value that is stored in a chunk. The chunk is different for each key."""
    return key.encode().ljust(190_000, b".")


def small(key: str) -> bytes:
    """Return a value that is small enough to be stored without chunks."""
    return key.encode().ljust(20_000, b".")


def fill(nodes: Nodes, value_of: Callable[[str], bytes]) -> tuple[dict[str, bytes], Answer]:
    """Write until a write is refused. Return the acknowledged values and the refusal."""
    acked: dict[str, bytes] = {}
    while True:
        key = f"{value_of.__name__}-{len(acked)}"
        answer = nodes.put(key, value_of(key))
        if answer.status != 200:
            return acked, answer
        acked[key] = value_of(key)
        assert len(acked) < 200, "the limit of the file size has no effect"


def test_leader_with_a_full_disk_answers_507_to_puts_and_still_deletes_and_reads(
    short_tmp_path: Path,
) -> None:
    with running_nodes(short_tmp_path, 1) as nodes:
        before = nodes.pids()
        assert nodes.put("early", large("early")).status == 200
        nodes.leave_room(1, RESERVE_BYTES + MIB)
        acked = {"early": large("early")}
        for value_of in (large, small):  # small values may still fit when a large one does not
            more, answer = fill(nodes, value_of)
            assert (answer.status, answer.code, answer.document["error"]["applied"]) == (
                507,
                "disk_full",
                "no",
            )
            assert "the file size limit" in answer.document["error"]["message"]
            acked |= more
        assert len(acked) > 3, "almost no value was stored"
        assert nodes.ask("GET", "/readyz").status == 200, "a full leader is ready: it lacks no data"
        assert nodes.ask("GET", "/readyz?for=writes").status == 503
        assert "RLIMIT_FSIZE" in nodes.status()["disk_full"]
        deleted, _ = acked.popitem()
        assert nodes.ask("DELETE", f"/v1/things/{deleted}").status == 204, "it can use the reserve"

        nodes.lift_limit(1)
        assert nodes.put("late", large("late")).status == 200, "it needs no restart"
        assert nodes.pids() == before
        assert all(nodes.get(key).body == value for key, value in acked.items())
        assert nodes.get(deleted).status == 404
        assert nodes.status()["disk_full"] == ""
        assert 1 <= nodes.log().count("disk_full") == nodes.log().count("disk_has_room")
        assert nodes.damage() == []


@pytest.mark.long
def test_replica_with_a_full_disk_serves_reads_and_is_unready_until_it_has_caught_up(
    short_tmp_path: Path,
) -> None:
    with running_nodes(short_tmp_path, 2) as nodes:
        assert nodes.put("early", large("early")).status == 200
        wait_until(lambda: nodes.get("early", node=2).body == large("early"))
        before = nodes.pids(2)
        nodes.leave_room(2, RESERVE_BYTES + MIB)
        keys = [f"key-{number}" for number in range(12)]
        assert {nodes.put(key, large(key)).status for key in keys} == {200}
        wait_until(lambda: nodes.ask("GET", "/readyz", node=2).status == 503)
        reason = nodes.ask("GET", "/readyz", node=2).document["reason"]
        assert "disk is full" in reason
        assert str(nodes.directory) not in reason
        assert nodes.get("early", node=2).body == large("early")
        assert nodes.get(keys[-1], node=2).status == 404
        assert nodes.ask("GET", "/readyz", node=1).status == 200
        assert nodes.put("through", b"the replica", node=2).status == 200, (
            "it still forwards writes"
        )
        nodes.lift_limit(2)
        wait_until(lambda: nodes.ask("GET", "/readyz", node=2).status == 200)
        assert all(nodes.get(key, node=2).body == large(key) for key in keys)
        assert nodes.get("through", node=2).body == b"the replica"
        wait_until(lambda: nodes.status(1)["state_hash"] == nodes.status(2)["state_hash"])
        assert nodes.pids(2) == before, "a process was restarted"
        assert nodes.damage(1) == nodes.damage(2) == []


# --- a disk without a free byte


class FillingDisk(NamedTuple):
    """One node whose disk a test can fill to the last byte and empty again."""

    url: str
    token: str
    fill: Callable[[], None]
    empty: Callable[[], None]
    log: Callable[[], str]

    def ask(self, method: str, path: str, body: bytes | None = None) -> Answer:
        return request(method, f"{self.url}/v1/things{path}", self.token, body)


@contextmanager
def limited(directory: Path, _ports: list[int]) -> Iterator[FillingDisk]:
    """Run a node. A limit on its data file simulates a full disk."""
    with running_nodes(directory, 1) as nodes:
        yield FillingDisk(
            nodes.urls[0],
            nodes.token,
            lambda: nodes.leave_room(1, 0),
            lambda: nodes.lift_limit(1),
            nodes.log,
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
    command = [
        "unshare",
        "-rm",
        "sh",
        "-c",
        SMALL_DISK,
        "sh",
        str(place),
        sys.executable,
        *map(str, ports),
    ]
    pipe = subprocess.PIPE
    with subprocess.Popen(
        command, cwd=ROOT, stdin=pipe, stdout=pipe, text=True, bufsize=1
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
    except OSError:
        return False


def ways_to_fill() -> list[Callable[[Path, list[int]], AbstractContextManager[FillingDisk]]]:
    """Return the ways that work here: not every machine lets a test mount a file system."""
    trial = ["unshare", "-rm", "mount", "-t", "tmpfs", "tmpfs", "/mnt"]
    try:
        is_allowed = (
            subprocess.run(trial, capture_output=True, timeout=WAIT_S, check=False).returncode == 0
        )
    except OSError:
        is_allowed = False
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
