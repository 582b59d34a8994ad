"""Save the public interface of this release in tests/releases/RELEASE/interface/.

Run it once, before the release. From then on, the tests fail if a change breaks that interface.
It starts a small cluster, and never replaces the files of a release.

Exit status: 0 done; 1 the release has such files already; 2 wrong usage.
"""

import argparse
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from kvp2p.version import __version__
from scripts.programs import ROOT
from tests.interface import declared
from tests.interface.facts import Facts
from tests.interface.formats import formats
from tests.interface.python_names import python
from tests.interface.real_output import real_output
from tests.interface.typescript import javascript

RELEASES: Final = ROOT / "tests/releases"
PARTS: Final[dict[str, Callable[[], Facts]]] = {
    "commands": declared.commands,
    "errors": declared.errors,
    "formats": formats,
    "http": declared.http,
    "javascript": javascript,
    "monitoring": declared.monitoring,
    "output": real_output,
    "python": python,
    "settings": declared.settings,
}


def save(folder: Path) -> int:
    """Write all parts into a new folder, and return the exit status."""
    if folder.exists():
        sys.stderr.write(
            f"{folder} exists, and the interface of a release never changes. Raise the version in "
            "kvp2p/version.py. If this release is not published yet, remove the folder.\n"
        )
        return 1
    texts = {name: part().text() for name, part in PARTS.items()}
    folder.mkdir(parents=True)
    for name, text in texts.items():
        (folder / f"{name}.json").write_text(text)
    sys.stdout.write(f"Saved the interface in {folder}.\n")
    return 0


if __name__ == "__main__":
    argparse.ArgumentParser(
        "scripts/save_interface", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    ).parse_args()
    sys.exit(save(RELEASES / __version__ / "interface"))
