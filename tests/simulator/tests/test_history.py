"""Every kind of record can be written to a file and read again."""

from typing import get_args

import pytest

from kvp2p.core.data.operations import Condition, Delete, Operation, Put
from kvp2p.core.ids import FIRST_EPOCH, NamespaceId, Stamp, make_version
from tests.simulator.history import (
    Abandoned,
    Alarm,
    Ended,
    Expected,
    FaultEffect,
    Forked,
    FoundKey,
    Health,
    Invoked,
    Issued,
    LinearizableRead,
    Listing,
    Measured,
    Purged,
    Read,
    Record,
    Requested,
    Reunited,
    StatusShown,
    StoredPosition,
    StoredRow,
    StoreState,
    Watched,
    WatchEvent,
    WatchFinished,
    WatchOpened,
    from_line,
    to_line,
)
from tests.simulator.observers.recorder import to_requested

VERSION = make_version(1, Stamp(7), FIRST_EPOCH)
HEX = VERSION.hex()
PUT = Requested("put", "aa", "01", "c0ffee", 60, "absent")
RECORDS: tuple[Record, ...] = (
    Invoked(1, 1, 1, "n1", (PUT, Requested("delete", "aa", "02", "", 0, HEX)), 6_000),
    Ended(2, 1, "acked", "", (HEX, HEX), visible=True, covered=True, disk=1),
    Read(3, "n1", 0, "aa", "01", None, "", 1, HEX, 2, 1_790_000_000_000),
    Listing(5, 4, 1, "n1", 0, "aa", "", ("01", "02"), is_whole=True),
    LinearizableRead(5, 4, "n1", "aa", (FoundKey("01", HEX, "c0ffee"),), first="01", last="01"),
    WatchOpened(5, 1, "n1", "aa", "01"),
    Watched(5, 1, (WatchEvent("put", "01", HEX, "c0ffee"), WatchEvent("delete", "0102", HEX))),
    WatchFinished(5, 1, 1_000),
    Measured(6, "n1", "data queue bytes", 10, 20),
    Issued(7, "n1", HEX, PUT, 1_790_000_000_000),
    Purged(8, "01" * 20, 5),
    Alarm(8, "n1", "I7", "diverged"),
    FaultEffect(9, "cut", "", "n1 from n2 n3"),
    Expected(("cut",), 200),
    Reunited(12),
    Abandoned(HEX, HEX, "aa", "01"),
    Health(1, (("n1", "n2", "n3"),), down=("n3",), cut_links=(("n1", "n3"),)),
    StatusShown(1, ("n1",), is_well=True),
    Forked(11),
    StoreState(
        node="n1",
        bootstrapped=True,
        epoch=FIRST_EPOCH.hex(),
        position=HEX,
        gc_horizon="00" * 20,
        log_start=HEX,
        state_hash="0",
        recount="0",
        namespaces=("aa",),
        rows=(StoredRow("aa", "01", HEX, "c0ffee", is_tombstone=False, expires_at_s=9),),
        log=(StoredPosition(HEX, "aa", "01"),),
        journal=(StoredPosition(HEX, "aa", "01"),),
        chunks=(("ab", 1, True),),
        chunks_named=(("ab", 1),),
    ),
)


def test_record_of_every_kind_is_equal_after_it_was_written_and_read() -> None:
    assert {type(record) for record in RECORDS} == set(get_args(Record))
    for record in RECORDS:
        assert from_line(to_line(record)) == record


@pytest.mark.parametrize(
    "line",
    [
        "",
        "[]",
        "null",
        '{"record":"Rumour"}',
        '{"record":"Alarm"}',
        '{"record":"Alarm","at_ns":1,"node":"n1","x":2}',
    ],
)
def test_invalid_line_of_a_history_is_rejected(line: str) -> None:
    with pytest.raises(ValueError, match=r"record|has|Expecting"):
        from_line(line)


def test_record_of_an_operation_has_its_condition() -> None:
    namespace = NamespaceId(b"n" * 16)
    conditions: dict[str, Operation] = {
        "": Put(namespace, b"k", b"v"),
        "absent": Put(namespace, b"k", b"v", condition=Condition.ABSENT),
        "present": Delete(namespace, b"k", Condition.PRESENT),
        HEX: Delete(namespace, b"k", Condition.VERSION_IS, VERSION),
    }
    assert {
        to_requested(operation).condition: operation for operation in conditions.values()
    } == conditions
