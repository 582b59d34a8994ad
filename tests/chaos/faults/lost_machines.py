"""The archive of a run: its bucket fails now and then, and at the end all machines are lost.

Keeps true: the journal gets an alarm unless the archive catches up after the faults, and a cluster
that is restored from it has the same rows and tokens, takes writes, and feeds the same edges.
"""

import random
import shutil
import time
from contextlib import suppress
from pathlib import Path

import trio

from kvp2p.core.data.system_rows import NAMESPACE_PREFIX, TOKEN_PREFIX
from kvp2p.core.ids import Version, version_ms
from kvp2p.store.reads.replica import Replica
from kvp2p.testing.control import WAIT_SECONDS
from scripts.programs.cluster import archive
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.cluster.node import Node
from scripts.programs.failures import CannotError
from tests.chaos.faults.store_commands import differences_from_history
from tests.chaos.final_state import compare_edges
from tests.chaos.target_cluster import TargetCluster
from tests.simulator.checkers.violations import SYSTEM
from tests.simulator.history import Measured, StoredRow
from tests.simulator.observers.store_inspection import state_of
from tests.system.cluster.rig import in_thread

# The names of `Measured` records.
BUCKET_OUTAGES, GAPS, RESTORED_ROWS = ARCHIVE_FIGURES = "bucket outages", "gaps", "rows restored"
_KEPT_SYSTEM_KEYS = (NAMESPACE_PREFIX.hex(), TOKEN_PREFIX.hex())


def bucket_of(cluster: Cluster) -> Path:
    """Return the directory that is the bucket of a cluster's archive."""
    return cluster.directory / "archive"


async def disturb_bucket(target: TargetCluster, seconds: float, randomness: random.Random) -> None:
    """Take the bucket away for some seconds, again and again. Some outages make members resign."""
    bucket = bucket_of(target.cluster)
    outages = 0
    away = bucket.with_suffix(".away")
    with trio.move_on_after(seconds):
        while True:
            await trio.sleep(randomness.uniform(0, min(40, seconds / 2)))
            bucket.rename(away)
            outages += 1
            try:
                await trio.sleep(randomness.choice((0.3, 3, 12, 35)))
            finally:
                _put_back(away, bucket)
    target.journal.add(Measured(target.journal.now_ns(), "", BUCKET_OUTAGES, outages, 0))


def _put_back(away: Path, bucket: Path) -> None:
    """Move the objects back. A PUT that was on its way may have made the directory again."""
    if bucket.exists():
        shutil.copytree(away, bucket, dirs_exist_ok=True)
        shutil.rmtree(away)
    else:
        away.rename(bucket)


async def export_objects(target: TargetCluster) -> None:
    """Check that the archive gives the values that are in the cluster's bucket, if it has one."""
    if target.objects is not None:
        url = bucket_of(target.cluster).as_uri()
        with suppress(CannotError):  # `lose_all_machines` reports an archive that stays behind
            await in_thread(archive.wait_until_archived, target.cluster)
        options = ("--from-archive", url, "--key", archive.key_of(target.cluster))
        await target.objects.check_export("the archive", *options)


async def rehearse_restore(target: TargetCluster) -> int:
    """Restore the archive while clients write, and check that it has all their earlier writes.

    Return the number of its rows. Raises CannotError.
    """
    cluster, history = target.cluster, list(target.journal.records)
    leader, status = await target.leader()
    written_ms = version_ms(Version(bytes.fromhex(status["position"])))

    def is_archived() -> bool:
        status = cluster.node(leader).quick_status()
        return bool(status) and status["archive"]["latest_ms"] > written_ms

    if not await target.until(is_archived, WAIT_SECONDS):
        raise CannotError(f"the archive is behind after {WAIT_SECONDS:g} s")
    url, restored = bucket_of(cluster).as_uri(), cluster.directory / "rehearsal"
    options = ("--key", archive.key_of(cluster), "--no-archive", "--yes")  # unencrypted
    await in_thread(cluster.run_json, "restore", url, restored, *options)
    with Replica(restored) as replica, replica.store.read() as txn:
        state = state_of(txn, restored.name, 0)
    for text in differences_from_history(state, history):
        target.journal.add_alarm("the restored archive", "A7", text)
    return len(state.rows)


async def lose_all_machines(target: TargetCluster) -> None:
    """Kill all members, delete their directories, and restore the cluster from its archive."""
    try:
        await in_thread(_lose_and_restore, target)
    except CannotError as error:
        target.journal.add_alarm("the archive", "A4", str(error))
        return
    await compare_edges(target)


def _lose_and_restore(target: TargetCluster) -> None:
    cluster, journal = target.cluster, target.journal
    nodes = cluster.members
    gaps = len(archive.wait_until_archived(cluster)["gaps"])
    cluster.run_json("archive", "verify")
    before = _rows_of(nodes[0])
    for node in nodes:
        cluster.kill(node)
    archive.delete_members(cluster)
    master_key = cluster.state.settings.get("master_key")
    options = ("--master-key", str(master_key)) if master_key else ()
    archive.restore_first_member(cluster, bucket_of(cluster).as_uri(), *options)
    archive.start_restored(cluster)
    after = _rows_of(nodes[-1])
    now_s = time.time() + target.clock_ahead_ms / 1_000
    for row in sorted(before ^ after, key=str):
        if not 0 < row.expires_at_s <= now_s:  # a Purge may have removed it from either store
            what = "lacks" if row in before else "must not have"
            journal.add_alarm("the restored cluster", "A7", f"it {what} {row}")
    for what, count in ((GAPS, gaps), (RESTORED_ROWS, len(after))):
        journal.add(Measured(journal.now_ns(), "", what, count, 0))


def _rows_of(node: Node) -> set[StoredRow]:
    """Return the values, namespaces and tokens of a member."""
    with Replica(node.directory) as replica, replica.store.read() as txn:
        rows = state_of(txn, node.name, 0).rows
    return {
        row
        for row in rows
        if not row.is_tombstone
        and (row.namespace != SYSTEM or row.key.startswith(_KEPT_SYSTEM_KEYS))
    }
