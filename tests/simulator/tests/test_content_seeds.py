"""The seeds of CI change with the code that they test, and with nothing else."""

from pathlib import Path

import pytest

from tests.simulator.command.content_seeds import content_seeds


def write(root: Path, name: str, text: str) -> None:
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    (root / name).write_text(text)


@pytest.mark.parametrize(
    ("name", "are_new"),
    [
        ("kvp2p/core/member/machine.py", True),
        ("tests/simulator/faults/nemesis.py", True),
        ("tests/simulator/tests/test_scenario.py", False),
        ("kvp2p/core/DESIGN.md", False),
        ("kvp2p/cli/main.py", False),
    ],
)
def test_seeds_are_new_after_a_change_of_the_core_or_the_simulator(
    tmp_path: Path, name: str, are_new: bool
) -> None:
    for checkout in ("before", "after"):
        write(tmp_path / checkout, "kvp2p/core/ids.py", "equal")
        write(tmp_path / checkout, name, checkout)
    before, after = content_seeds(tmp_path / "before"), content_seeds(tmp_path / "after")
    assert set(before).isdisjoint(after) if are_new else before == after
