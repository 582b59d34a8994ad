"""Before a run, `scripts/chaos` finds out which faults are impossible on this machine."""

import resource
from typing import NoReturn

import pytest

from tests.chaos.faults.fault_plan import ALL_KINDS
from tests.chaos.faults.impossible_faults import find_impossible_faults


def refuse(*_: object) -> NoReturn:
    raise PermissionError(1, "Operation not permitted")


def test_forbidden_file_limit_makes_only_full_disks_impossible(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    before = find_impossible_faults()
    assert before.keys() <= ALL_KINDS.keys()
    monkeypatch.setattr(resource, "prlimit", refuse)
    found = find_impossible_faults()
    assert found.keys() == before.keys() | {"full_disk"}
    assert "Operation not permitted" in found["full_disk"]
