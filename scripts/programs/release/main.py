"""Build the files of a release from a commit, and try them. Nothing is published.

It builds the wheel, the sdist, the SBOM, the npm package and the site twice, and requires the same
bytes. Changes that are not committed are left out. Then it installs the packages in clean
environments of CPython 3.14 and 3.15, and runs "Getting started" in each, on the ports 8787 and
8789. Only if all this works, the files and their SHA256SUMS go to dist/VERSION.

It needs git, tar, curl, Node.js with npm, and micromamba, and takes about five minutes.
CONTRIBUTING.md has the other steps of a release.

Exit status: 0 the files are ready; 1 a step has failed; 2 wrong usage.
"""

import shutil
import sys
import tempfile
from pathlib import Path

from scripts.programs import ROOT
from scripts.programs.command_line import program_parser
from scripts.programs.failures import CannotError
from scripts.programs.release.building import CHECKSUMS_FILE, build_twice
from scripts.programs.release.programs import run
from scripts.programs.release.trying import find_pythons, try_release
from scripts.programs.release.versions import require_own_version


def release(revision: str, pythons: list[Path] | None, work: Path) -> None:
    """Build and try a commit. `pythons` replaces the usual interpreters. Raises CannotError."""
    commit = run("git", "rev-parse", "--verify", f"{revision}^{{commit}}", cwd=ROOT).strip()
    if revision == "HEAD" and run("git", "status", "--porcelain", cwd=ROOT):
        print("The working tree has changes that are not committed. They are left out.")
    build = build_twice(commit, work)
    require_own_version(build.version, commit, (ROOT / "scripts/releases.txt").read_text())
    print(f"kvp2p {build.version}, commit {commit}: two builds have the same bytes.", flush=True)
    for number, python in enumerate(find_pythons(work) if pythons is None else pythons):
        origin = "conda-forge" if python.is_relative_to(work) else python
        print(f"{run(python, '--version', cwd=work).strip()} ({origin}): ", end="", flush=True)
        folder = work / f"user-{number}"
        folder.mkdir()
        try_release(build, python, folder)
        print("Getting started works with the sdist, the wheel and the npm package.", flush=True)
    target = ROOT / "dist" / build.version
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(build.output, target)
    print(f"The files are in {target}:\n{(target / CHECKSUMS_FILE).read_text()}", end="")


def main() -> int:
    parser = program_parser("release", __doc__)
    parser.add_argument("commit", nargs="?", default="HEAD", help="what to build (default: HEAD)")
    parser.add_argument(
        "--python",
        nargs="*",
        type=lambda name: Path(shutil.which(name) or name).absolute(),
        metavar="PROGRAM",
        help="try only these interpreters; without any, only build",
    )
    arguments = parser.parse_args()
    try:
        with tempfile.TemporaryDirectory(prefix="kvp2p-release-") as folder:
            release(arguments.commit, arguments.python, Path(folder))
    except CannotError as error:
        print(f"release: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
