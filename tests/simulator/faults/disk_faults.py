"""Disk faults: full, slow and failing disks, lost disks, and disks restored from an older copy.

Keeps true: a disk is lost or replaced only when kvp2p promises that no acknowledged write is lost
with it (`Nemesis.may_lose_disk`). Most older copies get the mark that `kvp2p restore` sets. Some
are left without it, to simulate a copy that an operator made by hand: see `may_be_unmarked`.
"""

from collections.abc import Callable
from random import Random

from kvp2p.core.ids import DISK_BYTES, DiskId
from kvp2p.core.member.settings import ReplicaSettings
from kvp2p.core.state.apply import mark_restored
from tests.simulator.faults.nemesis import Nemesis
from tests.simulator.world.host import Host
from tests.simulator.world.memory_store import MemoryStore
from tests.simulator.world.virtual_time import SECOND

UNMARKED_PURGE_AFTER_MS = 14_400_000  # longer than a run, whatever a fault does to the clocks
BEGIN_AN_EPOCH = frozenset({"force_leader", "force_two_leaders", "lose_leader_disk"})


def may_be_unmarked(nemesis: Nemesis) -> bool:
    """Return whether a disk may be replaced by a copy without the mark of a restore.

    The only voter leads again from such a copy if it reaches no peer. Peers later notice that their
    position is not in its log. For this, the logs must be kept during the whole run, and no epoch
    may begin meanwhile: its fork would not say which of the two logs it continues.
    """
    plan = nemesis.cluster.plan
    settings = plan.settings
    defaults = ReplicaSettings()
    return (
        plan.voters == 1
        and not nemesis.fired.keys() & BEGIN_AN_EPOCH
        and "change_voters" not in nemesis.fired
        and nemesis.cluster.has_one_epoch()
        and settings.purge_after_ms >= UNMARKED_PURGE_AFTER_MS
        and settings.log_age_ms >= defaults.log_age_ms
        and settings.log_positions_max >= defaults.log_positions_max
    )


def disk_full(nemesis: Nemesis, random: Random) -> None:
    """Fill a disk for a while. Meanwhile it accepts only batches that may use the reserve."""
    disk = random.choice(nemesis.cluster.hosts).disk
    if disk.is_full:
        return
    before = disk.failed
    disk.is_full = True

    def repair() -> None:
        disk.is_full = False
        if disk.failed > before:
            nemesis.count_effect("disk_full")

    nemesis.repair_after(0.2 + 4 * random.random(), repair)


def disk_stall(nemesis: Nemesis, random: Random) -> None:
    """Let the next sync of a disk take up to ten seconds longer. Often it is the leader's disk."""
    leader = nemesis.cluster.leader()
    victim = (
        leader
        if leader is not None and random.random() < 0.5
        else random.choice(nemesis.cluster.hosts)
    )
    if victim.is_alive:
        victim.disk.stall_ns = int(
            random.choice((0.5, 2.0, 7.0)) * (0.5 + random.random()) * SECOND
        )
        victim.disk.on_stall = lambda: nemesis.count_effect("disk_stall")


def failed_sync(nemesis: Nemesis, random: Random) -> None:
    """Let a sync fail. The process then ends, because it cannot know what is on the disk."""
    victim = random.choice(nemesis.cluster.alive() or [None])
    if victim is None:
        return

    def fail() -> None:
        if victim.is_alive and not nemesis.is_stopped:
            nemesis.count_effect("failed_sync")
            nemesis.cluster.note(f"a sync of {victim.name} fails")
            nemesis.kill(victim, random)
            nemesis.after(0.2 + random.random(), lambda: nemesis.restart(victim))

    victim.disk.on_next_sync = fail


def restore(nemesis: Nemesis, random: Random) -> None:
    """Back up a disk, wait, and replace the disk by the backup.

    Usually it is the leader's disk. Often the restored node is cut off from all peers when it
    starts, and sometimes its clock is set back.
    """
    if nemesis.kept_down:
        return
    cluster = nemesis.cluster
    leader = cluster.leader()
    victim = (
        leader if leader is not None and random.random() < 0.7 else random.choice(cluster.hosts)
    )
    copy = victim.disk.store.copy()
    generation = victim.disk.generation
    cluster.note(f"back up the disk of {victim.name}")
    is_isolated = random.random() < 0.6

    def put_back() -> None:
        if may_be_unmarked(nemesis) and random.random() < 0.5:
            cluster.roll_back(victim, copy)
        else:
            restore_backup(nemesis, victim, copy, random)
        nemesis.count_effect("restore")
        nemesis.kept_down.remove(victim)
        cluster.note(f"restore the disk of {victim.name}")
        if is_isolated:
            nemesis.cut_off_for(4 + 4 * random.random(), [victim])
            victim.clock_offset_ms -= random.choice((0, 10_000))
        nemesis.restart(victim)

    def begin() -> None:
        if (
            not nemesis.is_stopped
            and not nemesis.kept_down
            and victim.disk.generation == generation
            and not cluster.recorder.ledger.may_branch(cluster.epoch_of(victim))
        ):
            _take_disk(nemesis, victim, random, put_back)

    nemesis.after(1 + 6 * random.random(), begin)


def restore_backup(nemesis: Nemesis, victim: Host, backup: MemoryStore, random: Random) -> None:
    """Replace the disk of a stopped node by a backup, as `kvp2p restore` does."""
    with backup.write() as txn:
        mark_restored(txn, DiskId(random.randbytes(DISK_BYTES)))
    victim.disk.replace(backup)
    nemesis.cluster.before_disk_loss(victim)  # the backup may name its node as the only voter


def wipe(nemesis: Nemesis, random: Random) -> None:
    """Replace the disk of a follower by an empty one. The node keeps its identity."""
    victim = random.choice(nemesis.cluster.hosts)
    if not nemesis.kept_down and victim is not nemesis.cluster.leader():
        _take_disk(nemesis, victim, random, lambda: _return_empty(nemesis, "wipe", victim, random))


def lose_leader_disk(nemesis: Nemesis, random: Random) -> None:
    """Replace the leader's disk by an empty one."""
    victim = nemesis.cluster.leader()
    if not nemesis.kept_down and victim is not None:
        _take_disk(
            nemesis,
            victim,
            random,
            lambda: _return_empty(nemesis, "lose_leader_disk", victim, random),
        )


def _return_empty(nemesis: Nemesis, kind: str, victim: Host, random: Random) -> None:
    victim.disk.wipe(DiskId(random.randbytes(DISK_BYTES)))
    nemesis.count_effect(kind)
    nemesis.cluster.note(f"wipe the disk of {victim.name}")

    def come_back() -> None:
        if victim in nemesis.kept_down:
            nemesis.kept_down.remove(victim)
            nemesis.restart(victim)

    nemesis.after(3 * random.random(), come_back)


def _take_disk(nemesis: Nemesis, victim: Host, random: Random, then: Callable[[], None]) -> None:
    """Wait until a node's disk may be lost. Then kill the node and call `then`.

    Give up after 3 s. Do nothing if the node was never started: `then` would start it, and only the
    fault `join` may do that.
    """
    if not victim.life:
        return

    def look(tries: int) -> None:
        if nemesis.is_stopped or nemesis.kept_down:
            return
        if nemesis.may_lose_disk(victim):
            if victim.is_alive:
                nemesis.kill(victim, random)
            # Batches in flight may have reached the disk when the process was killed. So check
            # again.
            if nemesis.may_lose_disk(victim):
                nemesis.kept_down.append(victim)
                nemesis.cluster.before_disk_loss(victim)
                then()
                return
            nemesis.after(0.2, lambda: nemesis.restart(victim))
        if tries:
            nemesis.after(0.1, lambda: look(tries - 1))

    look(30)
