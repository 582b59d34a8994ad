"""Short ways to write records of a history."""

from dataclasses import replace
from typing import Any

from tests.simulator.checkers import Checker
from tests.simulator.history import (
    Ended,
    Invoked,
    Issued,
    Read,
    Record,
    Requested,
    StoredPosition,
    StoredRow,
    StoreState,
)

# The checker that must reject the history, a part of the text of its violation, and the history.
Bad = tuple[Checker, str, list[Record]]

NAMESPACE = "aa" * 16
KEY = "6b31"
EPOCH, LATER = "11" * 8, "22" * 8
RED, BLUE = "c1" * 12, "c2" * 12
NEVER = "00" * 20


def version(stamp: int, term: int = 1) -> str:
    return f"{term:08x}{stamp:016x}{EPOCH}"


def put(content: str, key: str = KEY) -> Requested:
    return Requested("put", NAMESPACE, key, content)


def delete(key: str = KEY) -> Requested:
    return Requested("delete", NAMESPACE, key, "")


def drop() -> Requested:
    return Requested("drop", NAMESPACE, "", "")


def invoked(write: int, *operations: Requested) -> Invoked:
    return Invoked(write * 10, write, 1, "n1", operations)


def acked(write: int, *stamps: int) -> Ended:
    return Ended(
        write * 10 + 5, write, "acked", "", tuple(map(version, stamps)), visible=True, covered=True
    )


def ended(write: int, ending: str) -> Ended:
    return Ended(write * 10 + 5, write, ending, "", (), visible=True, covered=False)


def row(content: str, stamp: int, key: str = KEY) -> StoredRow:
    return StoredRow(NAMESPACE, key, version(stamp), content, is_tombstone=not content)


def position(stamp: int, key: str = KEY) -> StoredPosition:
    return StoredPosition(version(stamp), NAMESPACE, key)


def state(node: str, *rows: StoredRow, log: tuple[StoredPosition, ...] = ()) -> StoreState:
    return StoreState(
        node=node,
        bootstrapped=True,
        epoch=EPOCH,
        position=version(9),
        gc_horizon=NEVER,
        log_start=NEVER,
        state_hash="ab" * 16,
        recount="ab" * 16,
        namespaces=(NAMESPACE,),
        rows=rows,
        log=log,
        clock_ms=1,
        leads=node == "n1",
    )


def was_read(content: str, stamp: int, node: str = "n1", disk: int = 0) -> Read:
    return Read(1_000 + stamp, node, disk, NAMESPACE, KEY, version(stamp), content)


def both(*rows: StoredRow) -> list[Record]:
    return [state("n1", *rows), state("n2", *rows)]


STAMP = 1_000_000 << 16
EXPIRES_MS = 1_060_000


def purged(*rows: StoredRow) -> StoreState:
    return replace(state("n1", *rows), is_purged=True, clock_ms=EXPIRES_MS)


def expiring_row() -> StoredRow:
    return replace(row(RED, STAMP), expires_at_s=900)


EXPIRING = replace(put(RED), expires_in_s=60)
ONE_EXPIRING: list[Record] = [
    invoked(1, EXPIRING),
    Issued(1, "n1", version(STAMP), EXPIRING, 1_000_000),
    acked(1, STAMP),
]

ONE_PUT: list[Record] = [invoked(1, put(RED)), acked(1, 5)]
PUT_AND_DELETE: list[Record] = [*ONE_PUT, invoked(2, delete()), acked(2, 6)]
PUT_AND_DROP: list[Record] = [*ONE_PUT, invoked(2, drop()), acked(2, 6)]

CHUNK = "dd" * 32


def with_chunks(**changes: Any) -> StoreState:
    """Return a store with one row and its chunk. `changes` replace fields of the store."""
    return replace(
        state("n1", row(RED, 5)),
        **{"chunks": ((CHUNK, 1, True),), "chunks_named": ((CHUNK, 1),), **changes},
    )
