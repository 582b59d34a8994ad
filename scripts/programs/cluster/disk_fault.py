"""Simulates a full disk for one node: its data file cannot grow. No privilege is needed.

A limit on the size of files (RLIMIT_FSIZE) looks like a full disk to the store. The supervisor gets
the limit too, so that a node process inherits it when it is started again. The supervisor's own
files are far below the limit.
"""

from __future__ import annotations

import resource

from kvp2p.runtime.config import STORE_DIRECTORY
from kvp2p.store.file_locks import DATA_FILE
from scripts.programs.cluster.node_status import read_pids
from scripts.programs.cluster.state_file import CannotError, Node


def limit_disk(node: Node, more_bytes: int) -> None:
    """Let the data file of a running node grow by `more_bytes` and no further."""
    _limit(node, (node.directory / STORE_DIRECTORY / DATA_FILE).stat().st_size + more_bytes)


def unlimit_disk(node: Node) -> None:
    """Remove the limit."""
    _limit(node, None)


def _limit(node: Node, bytes_max: int | None) -> None:
    pids = read_pids(node)
    if pids is None:
        raise CannotError(f"{node.name} does not run")
    for pid in (pids["supervisor"], pids["node"]):
        # While the node process restarts, it has no id. The new process gets the limit of the
        # supervisor, which starts it.
        if pid is None:
            continue
        try:
            _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
            resource.prlimit(
                pid, resource.RLIMIT_FSIZE, (hard if bytes_max is None else bytes_max, hard)
            )
        except OSError as error:
            raise CannotError(
                f"the size of the files of {node.name} cannot be limited: {error}"
            ) from error
