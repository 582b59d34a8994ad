"""Patches: parts of a snapshot that leave out the rows which an edge probably has.

A snapshot compares hashes of *runs* of rows, and sends each run that differs. But after a night
offline, a few changes may have touched half of all runs. The edge still has all writes up to its
position. So its request also names a version, and of a run that differs it gets only the newer
rows. If the run has other keys than before, it also gets the keys of the older rows, and removes
the others. So a patch removes only rows that its member lacks.

That the edge has the older rows is only a guess: they may be damaged or forged. So the member signs
their hash, and the edge checks it after it has applied the patch [E1, E10].

This module is the side of the edge. `publisher/streams.py` makes the patches.
"""

from collections.abc import Iterable
from itertools import islice, takewhile, tee
from typing import Final

from kvp2p.core.data.log_entry import KeyedRow
from kvp2p.core.data.messages import Run
from kvp2p.core.data.row import row_version
from kvp2p.core.edges.messages import KEYS_DIGEST_BYTES, KnownRows, RangeDelta
from kvp2p.core.ids import VERSION_ZERO, Version
from kvp2p.core.limits import RUN_ROWS_MAX, RUNS_MAX
from kvp2p.core.state.key_range_hashes import hash_runs, run_digest
from kvp2p.core.state.store_port import ReadTransaction

# A patch leaves out rows only among so many rows of each run. New keys make a run longer [I9].
PATCHED_RUN_LENGTHS: Final = 2
_LEFT_OUT_ROWS_MAX: Final = PATCHED_RUN_LENGTHS * RUNS_MAX * RUN_ROWS_MAX


def keys_digest(rows: Iterable[KeyedRow]) -> bytes:
    """Return a short hash of the keys of some rows. A collision only makes a patch fail."""
    return run_digest((namespace, key, b"") for namespace, key, _ in rows)[:KEYS_DIGEST_BYTES]


def describe_rows(
    rows: Iterable[KeyedRow], position: Version
) -> tuple[tuple[Run, ...], KnownRows | None]:
    """Return the first runs of a store that has all writes up to a position, and what it knows."""
    hashed, again = tee(rows)
    runs = hash_runs(hashed)
    # Not the position itself: edges with the same rows must ask the same, to share the answer.
    newest = VERSION_ZERO
    digests: list[bytes] = []
    for end, _ in runs:
        run = [next(again)]
        while run[-1][:2] != end:
            run.append(next(again))
        versions = (row_version(row) for _, _, row in run)
        newest = max([newest, *(version for version in versions if version <= position)])
        digests.append(keys_digest(run))
    return runs, None if newest == VERSION_ZERO else KnownRows(newest, b"".join(digests))


def has_left_out_rows(txn: ReadTransaction, part: RangeDelta, head: Version) -> bool:
    """Return whether a store that has applied a patch has exactly the rows that it leaves out."""
    sent = {keyed_row[:2] for keyed_row in part.rows}
    in_range = takewhile(
        lambda keyed_row: part.upto is None or keyed_row[:2] <= part.upto,
        txn.all_rows(after=part.after),
    )
    stored = list(islice(in_range, _LEFT_OUT_ROWS_MAX + len(sent) + 1))
    left_out = (
        keyed_row
        for keyed_row in stored
        if keyed_row[:2] not in sent and not part.position < row_version(keyed_row[2]) <= head
    )
    return len(stored) <= _LEFT_OUT_ROWS_MAX + len(sent) and part.equal == (run_digest(left_out),)
