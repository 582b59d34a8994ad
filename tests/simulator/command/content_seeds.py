"""The seeds that CI runs. They follow from the content of the core and of the simulator.

Keeps true: the seeds are new after each change of that code, and the same on every machine. Tests
and documents do not count. So the scenario that is written for a failed seed leaves it in place.
"""

from hashlib import sha256
from pathlib import Path
from typing import Final

from scripts.programs import ROOT

CI_SEEDS: Final = 50
_FOLDERS: Final = ("kvp2p/core", "tests/simulator")
_LEFT_OUT: Final = "tests/simulator/tests/"
_FIRST_BYTES: Final = 5  # so a seed has at most 13 digits


def content_seeds(root: Path = ROOT) -> range:
    """Return the seeds of the code in a checkout."""
    paths = (path for folder in _FOLDERS for path in (root / folder).rglob("*.py"))
    digest = sha256()
    for name in sorted(path.relative_to(root).as_posix() for path in paths):
        if not name.startswith(_LEFT_OUT):
            digest.update(name.encode() + sha256((root / name).read_bytes()).digest())
    first = int.from_bytes(digest.digest()[:_FIRST_BYTES], "big")
    return range(first, first + CI_SEEDS)
