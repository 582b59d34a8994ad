"""Other processes that open a store, and the format that they leave in it."""

import subprocess
import sys
from pathlib import Path

import lmdb

from kvp2p.store.tables import store_format
from kvp2p.store.tables.layout import META
from kvp2p.store.tables.store_format import FORMAT_KEY, StoreFormat

# Root may open every file. So it becomes another user, after the imports.
OPENER = """
import os, sys
from kvp2p.client import StoreError
from kvp2p.store.reads.replica import Replica
if sys.argv[2:] and os.geteuid() == 0:
    Replica(sys.argv[1]).close()  # lmdb imports a module now, which that user may be unable to read
    os.setuid(65534)
for _ in sys.stdin:
    try:
        Replica(sys.argv[1]).close()
        print("opened", flush=True)
    except StoreError as error:
        print(error, flush=True)
"""
ROOT = Path(__file__).resolve().parents[2]


def start_process(code: str, *arguments: object) -> subprocess.Popen[str]:
    """Start a Python process with pipes for standard input and output."""
    command = [sys.executable, "-W", "error", "-c", code, *map(str, arguments)]
    return subprocess.Popen(
        command, cwd=ROOT, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )


def line_of(process: subprocess.Popen[str], request: str | None = None) -> str:
    assert process.stdin is not None
    assert process.stdout is not None
    if request is not None:
        process.stdin.write(request + "\n")
        process.stdin.flush()
    return process.stdout.readline().strip()


READER = """
import sys
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.core.ids import NamespaceId
with LmdbStore.open(sys.argv[1], readonly=True) as store:
    print("ready", flush=True)
    for line in sys.stdin:
        with store.read() as reader:
            row = reader.row(NamespaceId(b"1" * 16), line.strip().encode())
            map_bytes = store.environment.handle.info()["map_size"]
            print(row[48:].decode() if row else "-", map_bytes, flush=True)
            if line.strip() == "stay":
                sys.stdin.readline()
"""


def stored_format(node: Path) -> StoreFormat:
    with lmdb.open(str(node / "store"), max_dbs=1, readonly=True, lib_version=0) as environment:
        table = environment.open_db(META.encode(), create=False)
        with environment.begin() as transaction:
            return store_format.decode_format(transaction.get(FORMAT_KEY, db=table), node)
