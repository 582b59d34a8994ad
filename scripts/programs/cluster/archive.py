"""The archive of a cluster: starts it, and restores the cluster after all its machines are lost.

Both use the command `kvp2p`, as an operator does. The key is `archive.key` in the directory of the
cluster.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

from kvp2p.runtime.config import CONFIG_FILE
from kvp2p.server.offline.data_directory import write_settings
from scripts.programs.cluster.data_directories import join, settings_of
from scripts.programs.cluster.node_status import ask_status
from scripts.programs.cluster.start_nodes import restart_node, start_cluster, wait_for_leader
from scripts.programs.cluster.state_file import CannotError, read_state
from scripts.programs.other_commits import python_of

KEY_FILE = "archive.key"
ARCHIVED_SECONDS_MAX = 60.0


def run_kvp2p(directory: Path, *arguments: str, beside: str = "") -> Any:
    """Run a command against the running members, and return its JSON. Raises CannotError."""
    done = call_kvp2p(directory, *arguments, beside=beside)
    if done.returncode:
        raise CannotError(f"`kvp2p {' '.join(arguments[:2])}` has failed: {done.stderr.strip()}")
    return json.loads(done.stdout)


def call_kvp2p(
    directory: Path, *arguments: str, beside: str = ""
) -> subprocess.CompletedProcess[str]:
    """Run a command with --json against the running members. Its files stay in `directory`.

    With `beside`, the command is that of this node's checkout, as on the machine of the node.
    """
    state = read_state(directory)
    python = python_of(state.node(beside).checkout if beside else None)
    nodes = [node for node in state.nodes if node.is_alive()] or state.nodes
    variables = {"KVP2P_URL": ",".join(node.data_url for node in nodes)}
    variables |= {"KVP2P_CA_FILE": nodes[0].ca_file} if nodes[0].is_alive() else {}
    as_json = () if arguments[0] == "export" else ("--json",)  # an export is always JSON
    return subprocess.run(
        [python, "-P", "-m", "kvp2p", *arguments, *as_json],
        env={**os.environ, **variables, "KVP2P_TOKEN": state.admin_token, "TMPDIR": str(directory)},
        capture_output=True,
        text=True,
        check=False,
    )


def start_archive(directory: Path, url: str) -> None:
    """Start the archive, and return when it has its first snapshot. Raises CannotError."""
    status = run_kvp2p(directory, "archive", "start", url, "--key", f"file:{directory / KEY_FILE}")
    if status["needs_snapshot"]:
        raise CannotError(f"the archive has no snapshot yet. {status['problem']}")


def wait_until_archived(directory: Path) -> dict[str, Any]:
    """Wait until all members show that the archive has all writes. Return its status."""
    state = read_state(directory)
    deadline = time.monotonic() + ARCHIVED_SECONDS_MAX
    while True:
        found = [(ask_status(state, node) or {}).get("archive") for node in state.nodes]
        if found[0] and all(
            archive and not (archive["age_ms"] or archive["problem"]) for archive in found
        ):
            return dict(found[0])
        if time.monotonic() > deadline:
            raise CannotError(f"the archive is behind after {ARCHIVED_SECONDS_MAX:g} s: {found}")
        time.sleep(0.05)


def delete_members(directory: Path) -> None:
    """Delete the data directories of all members, which must not run. Keep their logs."""
    for node in read_state(directory).nodes:
        assert not node.is_alive(), "a lost machine does not run"
        with (directory / f"{node.name}.lost.log").open("ab") as kept:
            kept.write(node.log.read_bytes())
        shutil.rmtree(node.directory)


def restore_first_member(directory: Path, url: str, *options: str) -> dict[str, Any]:
    """Make the data directory of the first member from the archive. Return what was restored."""
    state = read_state(directory)
    first = state.nodes[0]
    key = f"file:{directory / KEY_FILE}"
    restored = run_kvp2p(directory, "restore", url, first.data_dir, "--key", key, *options)
    settings = {
        name: value for name, value in settings_of(first, state).items() if value is not None
    }
    write_settings(first.directory / CONFIG_FILE, first.name, settings)
    return dict(restored)


def start_restored(directory: Path) -> None:
    """Start the restored member, let the others join it, and adopt the edges."""
    state = read_state(directory)
    first = state.nodes[0]
    restart_node(directory, first.name)
    wait_for_leader(read_state(directory))
    for node in state.nodes[1:]:
        join(node, first, state)
    if state.edges:
        run_kvp2p(directory, "edge", "adopt", "--yes")
    state = start_cluster(directory)
    wait_for_leader(state, spare_voters=int(len(state.nodes) >= 3))
