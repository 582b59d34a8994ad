"""A `Cluster` with the namespace `things`, for tests of disks that are full or fail."""

import os
import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from kvp2p.store.checks.consistency import Damage
from kvp2p.testing.node_requests import NodeResponse
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from tests.store.whole_check import check_store
from tests.system.cluster.rig import running_cluster

RESERVE_BYTES = 32 * 1024 * 1024  # disk space that puts cannot use
OWN_PIDS = ["unshare", "--map-root-user", "--pid", "--fork", "--mount-proc", "--kill-child"]


@contextmanager
def cluster_with_things(members: int) -> Iterator[Cluster]:
    """Run a cluster in which n1 leads."""
    with running_cluster(members) as cluster:
        assert cluster.node("n1").ask("PUT", "/v1/things").status == 201
        yield cluster


def put(node: Node, key: str, value: bytes, **headers: Any) -> NodeResponse:
    return node.ask("PUT", f"/v1/things/{key}", value, **headers)


def get(node: Node, key: str) -> NodeResponse:
    return node.ask("GET", f"/v1/things/{key}")


def damage_of(node: Node) -> list[Damage]:
    """Return the damage in the store of a node, which may be running."""
    return check_store(node.data_file.parent)


def overwrite(node: Node, old: bytes, new: bytes) -> None:
    """Change some bytes wherever the file of a node has them. Free pages may have copies."""
    places = [found.start() for found in re.finditer(re.escape(old), node.data_file.read_bytes())]
    assert places
    with node.data_file.open("r+b") as file:
        for place in places:
            os.pwrite(file.fileno(), new, place)


def new_key(path: Path) -> Path:
    """Write a random master key to a file."""
    path.touch(0o600)
    path.write_text(secrets.token_hex(32))
    return path
