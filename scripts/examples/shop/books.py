"""Books the receipts of till.py into SQLite, and deletes them from the cluster.

    books.py NAMESPACE FILE

It may be killed at any time: it deletes a receipt only after it has booked it. A receipt comes
again after such a kill, or after a restore of the cluster. The primary key then ignores it.
"""

import sqlite3
import sys
from contextlib import closing, suppress

import kvp2p
from kvp2p.client import ConditionFailed

TABLE = "CREATE TABLE IF NOT EXISTS receipts (id TEXT PRIMARY KEY, till TEXT, cents INTEGER)"


def book(kv: kvp2p.Client, namespace: str, books: sqlite3.Connection) -> None:
    """Book the receipts that exist, and then each new one."""
    for change in kv.watch(namespace, "receipt/", values=True):
        if change.event != "put" or change.value is None:
            continue
        try:
            _, till, receipt = change.key.split("/", 2)
            row = (receipt, till, int(change.value))
        except ValueError:  # one faulty till must not stop the books
            print(f"Skipped {change.key!r}, which is no receipt", file=sys.stderr)
            continue
        with books:  # commits
            is_new = books.execute("INSERT OR IGNORE INTO receipts VALUES (?, ?, ?)", row).rowcount
        (total,) = books.execute("SELECT sum(cents) FROM receipts").fetchone()
        print("Booked" if is_new else "Already had", f"{receipt}: {total} cents in all", flush=True)
        with suppress(ConditionFailed):  # it is gone, or the watch brings it again
            kv.delete(namespace, change.key, if_version=change.version)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    with kvp2p.Client() as kv, closing(sqlite3.connect(sys.argv[2])) as books:
        books.execute(TABLE)
        book(kv, sys.argv[1], books)
