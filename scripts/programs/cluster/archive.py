"""The archive of a cluster: starts it, and restores the cluster after all its machines are lost.

Both use the command `kvp2p`, as an operator does. The key is `archive.key` in the directory of the
cluster.
"""

import shutil
from typing import Any

from kvp2p.runtime.config import CONFIG_FILE
from kvp2p.server.offline.data_directory import write_settings
from kvp2p.testing.control import WAIT_SECONDS, wait_while
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.failures import CannotError

KEY_FILE = "archive.key"


def key_of(cluster: Cluster) -> str:
    """Return the value for the option --key."""
    return f"file:{cluster.directory / KEY_FILE}"


def start_archive(cluster: Cluster, url: str) -> None:
    """Start the archive, and return when it has its first snapshot. Raises CannotError."""
    status = cluster.run_json("archive", "start", url, "--key", key_of(cluster))
    if status["needs_snapshot"]:
        raise CannotError(f"the archive has no snapshot yet. {status['problem']}")


def wait_until_archived(cluster: Cluster) -> dict[str, Any]:
    """Wait until all members show that the archive has all writes. Return its status."""
    found: list[Any] = []

    def obstacle() -> str:
        found[:] = [member.quick_status().get("archive") for member in cluster.members]
        if all(archive and not (archive["age_ms"] or archive["problem"]) for archive in found):
            return ""
        return f"the archive is behind: {found}"

    wait_while(obstacle, WAIT_SECONDS)
    return dict(found[0])


def delete_members(cluster: Cluster) -> None:
    """Delete the data directories of all members, which must not run. Keep their logs."""
    for member in cluster.members:
        assert not member.is_alive(), "a lost machine does not run"
        with (cluster.directory / f"{member.name}.lost.log").open("ab") as kept:
            kept.write(member.log.read_bytes())
        shutil.rmtree(member.directory)


def restore_first_member(cluster: Cluster, url: str, *options: str) -> dict[str, Any]:
    """Make the data directory of the first member from the archive. Return what was restored."""
    first = cluster.members[0]
    restored = cluster.run_json("restore", url, first.directory, "--key", key_of(cluster), *options)
    settings = cluster.control.settings_of(first.record)
    write_settings(first.directory / CONFIG_FILE, first.name, settings)
    return dict(restored)


def start_restored(cluster: Cluster) -> None:
    """Start the restored member, let the others join it, and adopt the edges."""
    control, (first, *others) = cluster.control, cluster.members
    cluster.restart(first)
    for record in (member.record for member in others):
        control.create(record, control.join_token(), control.settings_of(record))
    if cluster.edges:
        cluster.run_json("edge", "adopt", "--yes")
    cluster.start(owner=0)
    control.wait_for_leader(spare_voters=int(len(others) >= 2))
