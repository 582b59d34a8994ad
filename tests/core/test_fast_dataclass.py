"""Dataclasses that are frozen for the type checker, but not at run time."""

from dataclasses import replace

import pytest

from kvp2p.core.fast_dataclass import fast_dataclass


@fast_dataclass
class Request:
    snapshot: int
    after: bytes | None
    parts: int = 1


def test_fast_dataclasses_are_compared_and_hashed_by_their_fields() -> None:
    one, same, other = Request(1, None), Request(1, None), Request(2, None)
    assert one == same != other
    assert len({one, same, other}) == 2
    assert replace(other, snapshot=1) == one


def test_fast_dataclass_has_only_its_declared_fields() -> None:
    with pytest.raises(AttributeError):
        Request(1, None).upto = 7
    match Request(1, None, 5):
        case Request(snapshot, _, parts):
            assert (snapshot, parts) == (1, 5)
