"""Commands that work on the store of a running node: `kvp2p backup` and `kvp2p encrypt`.

Each function makes a planned command, and returns its effect.
Keeps true: the journal gets an alarm unless a backup has the state at one position, and its values
in the bucket can be read.
"""

import json
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import trio

from kvp2p.server.offline.restore_backup import restore_backup
from kvp2p.store.reads.replica import Replica
from kvp2p.tools.failures import UNFINISHED
from scripts.programs.cluster.cluster import master_key
from scripts.programs.failures import CannotError
from tests.chaos.clients.client_sessions import CONTESTED, LASTING
from tests.chaos.clients.contending_sessions import ACCOUNTS
from tests.chaos.faults.fault_plan import Strike
from tests.chaos.faults.member_faults import retry
from tests.chaos.target_cluster import Effect, TargetCluster
from tests.simulator.checkers.acknowledged_writes import greatest_acked
from tests.simulator.checkers.violations import show_key
from tests.simulator.history import Ended, Record, StoreState
from tests.simulator.observers.store_inspection import state_of
from tests.system.cluster.rig import in_thread

_NEVER_REMOVED: Final = frozenset(key.encode().hex() for key in (*LASTING, *CONTESTED, *ACCOUNTS))


async def encrypt(target: TargetCluster, strike: Strike) -> Effect:
    """Encrypt the store of a node, or replace its keys."""
    node = target.cluster.node(*strike.nodes)
    options = (
        "--dir",
        node.directory,
        "--master-key",
        master_key(target.cluster.directory.parent),
        "--json",
    )
    done = await in_thread(node.command, "encrypt", *options)
    if done.returncode not in (0, UNFINISHED):  # the first run beside a node is unfinished
        raise CannotError(f"`kvp2p encrypt` has failed: {done.stderr.strip()}")
    was_encrypted = json.loads(done.stdout)["was_encrypted"]
    return Effect("new keys" if was_encrypted else "first keys", trio.current_time())


async def back_up(target: TargetCluster, name: str, file: Path) -> None:
    """Make a backup, and try again while the node refuses. Raises CannotError."""
    node = target.cluster.node(name)

    def attempt() -> None:
        if (done := node.command("backup", node.directory, file, "--overwrite")).returncode:
            raise CannotError(f"`kvp2p backup` has failed: {done.stderr.strip()}")

    await retry(attempt)


async def backup(target: TargetCluster, strike: Strike) -> Effect:
    """Make a backup of a node, whatever happens to it meanwhile, and check what it contains."""
    (name,) = strike.nodes
    with tempfile.TemporaryDirectory(dir=target.cluster.directory) as folder:
        file = Path(folder) / "backup"
        try:
            await back_up(target, name, file)
        except CannotError:
            return Effect("", trio.current_time())
        if target.objects is not None:
            options = (
                "--from-backup",
                str(file),
                "--master-key",
                master_key(target.cluster.directory.parent),
            )
            await target.objects.check_export(f"the backup of {name}", *options)
        state = await in_thread(_unpack, file, name)
    for text in differences_from_history(state, target.journal.records):
        target.journal.add_alarm(f"the backup of {name}", "C9", f"at {state.position}, {text}")
    return Effect(f"{len(state.rows)} rows", trio.current_time())


def _unpack(file: Path, name: str) -> StoreState:
    directory = file.with_name(name)
    restore_backup(file, directory)
    with Replica(directory) as replica, replica.store.read() as txn:
        return state_of(txn, name, 0)


def differences_from_history(state: StoreState, history: Sequence[Record]) -> Iterator[str]:
    """Yield how a store differs from the acknowledged writes up to its position."""
    versions = {(row.namespace, row.key): row.version for row in state.rows}
    for key, version in versions.items():
        if version > state.position:
            yield f"it has the later version {version} of {show_key(key)}"
    earlier = [
        record
        for record in history
        if not (isinstance(record, Ended) and max(record.versions, default="") > state.position)
    ]
    for key, acked in greatest_acked(earlier).items():
        is_required = key in versions or key[1] in _NEVER_REMOVED
        if is_required and versions.get(key, "") < acked.version:
            yield f"it lacks version {acked.version} of {show_key(key)}"
