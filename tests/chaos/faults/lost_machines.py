"""The archive of a run: its bucket fails now and then, and at the end all machines are lost.

Keeps true: the journal gets an alarm unless the archive catches up after the faults, and a cluster
that is restored from it has the same rows and tokens, takes writes, and feeds the same edges.
"""

from __future__ import annotations

import random
import shutil
import signal
import time
from contextlib import suppress
from pathlib import Path

import trio

from kvp2p.core.data.system_rows import NAMESPACE_PREFIX, TOKEN_PREFIX
from kvp2p.core.ids import Version, version_ms
from kvp2p.store.reads.replica import Replica
from scripts.programs.cluster import archive
from scripts.programs.cluster.node_status import ask_status
from scripts.programs.cluster.signals import signal_node
from scripts.programs.cluster.state_file import CannotError, Node, read_state
from tests.chaos.faults.store_commands import differences_from_history
from tests.chaos.final_state import compare_edges
from tests.chaos.target_cluster import TargetCluster, in_thread
from tests.simulator.checkers.violations import SYSTEM
from tests.simulator.history import Measured, StoredRow
from tests.simulator.observers.store_inspection import state_of

# The names of `Measured` records.
BUCKET_OUTAGES, GAPS, RESTORED_ROWS = ARCHIVE_FIGURES = "bucket outages", "gaps", "rows restored"
_KEPT_SYSTEM_KEYS = (NAMESPACE_PREFIX.hex(), TOKEN_PREFIX.hex())


def bucket_of(directory: Path) -> Path:
    """Return the directory that is the bucket of the cluster in `directory`."""
    return directory / "archive"


async def disturb_bucket(target: TargetCluster, seconds: float, randomness: random.Random) -> None:
    """Take the bucket away for some seconds, again and again. Some outages make members resign."""
    bucket = bucket_of(target.directory)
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
        url = bucket_of(target.directory).as_uri()
        key = target.directory / archive.KEY_FILE
        with suppress(CannotError):  # `lose_all_machines` reports an archive that stays behind
            await in_thread(archive.wait_until_archived, target.directory)
        options = ("--from-archive", url, "--key", f"file:{key}")
        await target.objects.check_export("the archive", *options)


async def rehearse_restore(target: TargetCluster) -> int:
    """Restore the archive while clients write, and check that it has all their earlier writes.

    Return the number of its rows. Raises CannotError.
    """
    directory, history = target.directory, list(target.journal.records)
    leader, status = await target.leader()
    written_ms = version_ms(Version(bytes.fromhex(status["position"])))

    def is_archived() -> bool:
        status = ask_status(read_state(directory), target.node(leader))
        return status is not None and status["archive"]["latest_ms"] > written_ms

    if not await target.until(is_archived, archive.ARCHIVED_SECONDS_MAX):
        raise CannotError(f"the archive is behind after {archive.ARCHIVED_SECONDS_MAX:g} s")
    url, restored = bucket_of(directory).as_uri(), directory / "rehearsal"
    options = ("--key", f"file:{directory / archive.KEY_FILE}", "--no-archive")
    await in_thread(archive.run_kvp2p, directory, "restore", url, str(restored), *options)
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
    directory, journal = target.directory, target.journal
    nodes = read_state(directory).nodes
    gaps = len(archive.wait_until_archived(directory)["gaps"])
    archive.run_kvp2p(directory, "archive", "verify")
    before = _rows_of(nodes[0])
    for node in nodes:
        signal_node(node, signal.SIGKILL)
    archive.delete_members(directory)
    master_key = (read_state(directory).settings or {}).get("master_key")
    options = ("--master-key", str(master_key)) if master_key else ()
    archive.restore_first_member(directory, bucket_of(directory).as_uri(), *options)
    archive.start_restored(directory)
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
