"""Dataclasses that are frozen for the type checker, but not at run time."""

from dataclasses import replace

import pytest

from kvp2p.core.data.messages import SnapshotRequest


def test_fast_dataclasses_are_compared_and_hashed_by_their_fields() -> None:
    one, same, other = SnapshotRequest(1, None), SnapshotRequest(1, None), SnapshotRequest(2, None)
    assert one == same != other
    assert len({one, same, other}) == 2
    assert replace(other, snapshot=1) == one


def test_fast_dataclass_has_only_its_declared_fields() -> None:
    with pytest.raises(AttributeError):
        SnapshotRequest(1, None).upto = 7  # type: ignore[attr-defined]
    match SnapshotRequest(1, None, 5):
        case SnapshotRequest(snapshot, _, parts):
            assert (snapshot, parts) == (1, 5)
