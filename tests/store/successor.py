"""A made-up next release. It differs from this one only by two upgrade steps.

    python -m tests.store.successor finalize DIRECTORY VERSION   store the row `_version`
    python -m tests.store.successor upgrade DIRECTORY            finish the upgrade
    python -m tests.store.successor serve DIRECTORY              run the node, with the first step
    python -m tests.store.successor kvp2p ARGUMENTS              run the command line

The first step adds the table `lengths`, and fills it. The second one appends "+" to each value of a
client. So a slice that is skipped or repeated shows. With SUCCESSOR_FAULT, the third slice of this
process fails: `kill` ends the process, and any other text is a file of faults for `disk_shim.c`.
"""

import errno
import json
import os
import runpy
import signal
import sys
import time
from itertools import count, islice
from pathlib import Path

from kvp2p import version

RELEASE = "7.1.0"
ADDS_TABLE = version.CLUSTER_VERSIONS.newest + 1
REWRITES_ROWS = ADDS_TABLE + 1
LENGTHS = "lengths"
ROWS_PER_SLICE = 10


def become_successor(newest: int) -> None:
    """Change the release. Call this before any other module of kvp2p is imported."""
    before = version.CLUSTER_VERSIONS
    vars(version).update(__version__=RELEASE, CLUSTER_VERSIONS=before._replace(newest=newest))
    from kvp2p.core.data.row import PLAIN_HEAD, PLAIN_VALUE, encode_plain_row, row_version
    from kvp2p.core.ids import SYSTEM_NAMESPACE
    from kvp2p.store.tables.layout import ROWS, WritableTables
    from kvp2p.store.tables.upgrade_steps import UPGRADE_STEPS, UpgradeStep

    slices = count(1)

    def next_rows(tables: WritableTables, after: bytes) -> list[tuple[bytes, bytes]]:
        rows = tables.scan(ROWS, after, after=bool(after))
        wanted = (item for item in rows if not item[0].startswith(SYSTEM_NAMESPACE))
        return list(islice(wanted, ROWS_PER_SLICE))

    def end_slice(rows: list[tuple[bytes, bytes]]) -> bytes | None:
        if next(slices) == 3 and (fault := os.environ.get("SUCCESSOR_FAULT")):
            if fault == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            Path(fault).write_text(f"write {errno.ENOSPC}\n")
        return rows[-1][0] if rows else None

    def fill_lengths(tables: WritableTables, after: bytes) -> bytes | None:
        for key, row in (rows := next_rows(tables, after)):
            tables.put(LENGTHS, key, b"length %d" % len(row[PLAIN_VALUE]))
        return end_slice(rows)

    def append_plus(tables: WritableTables, after: bytes) -> bytes | None:
        for key, row in (rows := next_rows(tables, after)):
            assert row.startswith(PLAIN_HEAD)
            tables.put(ROWS, key, encode_plain_row(row[PLAIN_VALUE] + b"+", row_version(row)))
        return end_slice(rows)

    UPGRADE_STEPS[ADDS_TABLE] = UpgradeStep(before.newest, (LENGTHS,), fill_lengths)
    UPGRADE_STEPS[REWRITES_ROWS] = UpgradeStep(REWRITES_ROWS, rewrite=append_plus)


def finalize(directory: Path, wanted: int) -> None:
    """Store the row. Print what a `Replica` that was open before finds in the new table."""
    from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY, encode_cluster_version
    from kvp2p.core.data.operations import Put
    from kvp2p.core.ids import SYSTEM_NAMESPACE
    from kvp2p.core.state.apply import write_alone
    from kvp2p.store.lmdb_store import LmdbStore
    from kvp2p.store.reads.replica import Replica

    with LmdbStore.open(directory / "store") as store, Replica(directory) as replica:
        with store.write() as txn:
            put = Put(SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY, encode_cluster_version(wanted))
            write_alone(txn, [put], time.time_ns() // 1_000_000)
            txn.tables.put(LENGTHS, b"first", b"same transaction")
        with replica.view() as view:
            sys.stdout.buffer.write(view.transaction.tables.get(LENGTHS, b"first") or b"")


def upgrade(directory: Path) -> None:
    """Finish the upgrade. Print the values of the new table, and those of all clients."""
    from kvp2p.core.data.row import row_body
    from kvp2p.store.lmdb_store import LmdbStore
    from kvp2p.store.upgrade import upgrade_store

    with LmdbStore.open(directory / "store") as store:
        upgrade_store(store)
        assert not any(store.damaged_records())
        with store.read() as txn:
            lengths = [raw.decode() for key, raw in txn.tables.scan(LENGTHS) if key != b"first"]
            values = [row_body(row).decode() for space, _, row in txn.all_rows() if any(space)]
    json.dump({"lengths": lengths, "values": values}, sys.stdout)


if __name__ == "__main__":
    command = sys.argv.pop(1)
    # The second step changes the state hash, so a node would repair it.
    become_successor(ADDS_TABLE if command == "serve" else REWRITES_ROWS)
    if command == "finalize":
        finalize(Path(sys.argv[1]), int(sys.argv[2]))
    elif command == "upgrade":
        upgrade(Path(sys.argv[1]))
    else:
        module = "kvp2p.server.supervisor" if command == "serve" else "kvp2p"
        runpy.run_module(module, run_name="__main__")
