"""The positions of the leader's log, read from acknowledgements."""

from tests.chaos.journal import issued_positions
from tests.simulator.checkers.log_positions import check_positions_issued_once
from tests.simulator.history import Ended, Invoked, Record, Requested


def acked(write: int, version: str) -> list[Record]:
    asked = Requested("put", "0a", "0b", f"content {write}")
    return [
        Invoked(write, write, 1, "n2", (asked,)),
        Ended(write, write, "acked", "", (version,), visible=True, covered=True),
    ]


def version(stamp: int) -> str:
    return f"{1:08x}{stamp:016x}{'ab' * 8}"


def test_acknowledgements_give_the_leaders_log_in_its_order() -> None:
    refused: list[Record] = [
        Invoked(7, 3, 1, "n2", ()),
        Ended(8, 3, "refused", "no_leader", (), visible=False, covered=False),
    ]
    issued = issued_positions([*acked(1, version(5)), *refused, *acked(2, version(4))])
    assert [(record.version, record.operation.content) for record in issued] == [
        (version(4), "content 2"),
        (version(5), "content 1"),
    ]
    assert list(check_positions_issued_once(issued)) == []


def test_version_that_two_writes_got_is_found() -> None:
    issued = issued_positions([*acked(1, version(5)), *acked(2, version(5))])
    assert [violation.claim for violation in check_positions_issued_once(issued)] == ["C11"]
