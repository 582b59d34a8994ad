"""Hashes ranges of keys, so that two nodes can find their differences without sending all rows.

The node that asks cuts its rows into *runs* of consecutive keys, and sends the last key and the
hash of each. The node that answers hashes its own rows between the same keys, and sends only the
runs that differ. One call reads at most RUNS_MAX runs, so a large store takes many requests.

Equal hashes mean equal rows, because the hash is cryptographic and covers each byte of each row.
The state hash would not do: it covers only versions and checksums, so it misses a damaged value.

Source: the block hashes of rsync (Tridgell and Mackerras 1996), with keys in place of offsets.
"""

import struct
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from kvp2p.core.data.log_entry import KeyedRow
from kvp2p.core.data.messages import Run
from kvp2p.core.limits import RUN_BYTES_MAX, RUN_DIGEST_BYTES, RUN_ROWS_MAX, RUNS_MAX

_LENGTHS: Final = struct.Struct(">III")  # of the namespace, the key and the row


def run_digest(rows: Iterable[KeyedRow]) -> bytes:
    """Return the hash of some rows: BLAKE2b, 16 bytes."""
    digest = blake2b(digest_size=RUN_DIGEST_BYTES)
    for namespace, key, row in rows:
        digest.update(_LENGTHS.pack(len(namespace), len(key), len(row)) + namespace + key + row)
    return digest.digest()


def hash_runs(rows: Iterable[KeyedRow]) -> tuple[Run, ...]:
    """Cut ascending rows into runs, and hash each. Read no row beyond the last run.

    A run ends with the row that reaches RUN_ROWS_MAX or RUN_BYTES_MAX, or with the last row. With
    fewer than RUNS_MAX runs, all rows were read.
    """
    runs: list[Run] = []
    run: list[KeyedRow] = []
    run_bytes = 0
    for keyed_row in rows:
        run.append(keyed_row)
        run_bytes += len(keyed_row[1]) + len(keyed_row[2])
        if len(run) == RUN_ROWS_MAX or run_bytes >= RUN_BYTES_MAX:
            runs.append(Run(keyed_row[:2], run_digest(run)))
            run = []
            run_bytes = 0
            if len(runs) == RUNS_MAX:
                break
    if run:
        runs.append(Run(run[-1][:2], run_digest(run)))
    return tuple(runs)
