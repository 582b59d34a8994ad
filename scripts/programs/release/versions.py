"""Checks that all files of a tree name the same release."""

import json
import re
from pathlib import Path

from scripts.programs.failures import CannotError


def agreed_version(tree: Path) -> str:
    """Return `__version__` of a tree. Raises CannotError if another file disagrees with it."""

    def found_in(file: str, pattern: str) -> list[str]:
        return re.findall(pattern, (tree / file).read_text(encoding="utf-8"), re.MULTILINE)

    (version,) = found_in("kvp2p/version.py", r'^__version__ = "(.*)"$')
    if not re.fullmatch(r"\d+\.\d+\.\d+(\.dev\d+)?", version):
        raise CannotError(f"kvp2p/version.py has {version}; use the form 1.2.3 or 1.2.3.dev0")
    package, manifest = "kvp2p/client/js/package.json", "kvp2p/cli/deploy/kubernetes.yaml"
    found_and_wanted = {
        package: ([json.loads((tree / package).read_bytes())["version"]], npm_version(version)),
        manifest: (found_in(manifest, r"image: kvp2p:(\S+)"), version),
        "CHANGELOG.md": (found_in("CHANGELOG.md", r"^## (\S+)")[:1], version.partition(".dev")[0]),
    }
    faults = [
        f"{file} has {', '.join(found) or 'no version'} instead of {wanted}"
        for file, (found, wanted) in found_and_wanted.items()
        if set(found) != {wanted}
    ]
    if faults:
        raise CannotError(f"kvp2p/version.py has {version}, but {'; '.join(faults)}")
    return version


def require_own_version(version: str, commit: str, releases: str) -> None:
    """Raise CannotError if the text of `scripts/releases.txt` gives a version to another commit."""
    released = re.search(rf"^{re.escape(version)} +(\w+)", releases, re.MULTILINE)
    if released and released[1] != commit:
        raise CannotError(
            f"{version} is the release of the commit {released[1]}; build that commit, or raise "
            "the version in kvp2p/version.py"
        )


def npm_version(version: str) -> str:
    """Return a version as npm writes it: 0.2.0-dev.0 for 0.2.0.dev0."""
    return version.replace(".dev", "-dev.")
