"""Builds the files of a release from a commit.

Keeps true: the bytes depend only on the commit and on the tools. They do not depend on the working
tree, the directory, the time, the time zone, the umask or the order of Python's sets. flit and the
generators of the site and the SBOM are pinned. npm, and the zlib of Python, are the machine's.
"""

import gzip
import hashlib
import os
import shutil
import sys
import tarfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from scripts.programs import ROOT
from scripts.programs.failures import CannotError
from scripts.programs.release.programs import run
from scripts.programs.release.versions import agreed_version
from scripts.programs.third_party.installing import CLIENTS, CYCLONEDX, installed

CHECKSUMS_FILE: Final = "SHA256SUMS"
# Two builds differ in these: the umask, the time zone, and the seed of Python's hashes.
_CONDITIONS: Final = ((0o022, "UTC0", "1"), (0o077, "JST-9", "2"))


@dataclass(frozen=True, slots=True)
class Build:
    """A copy of a commit, and the folder for the files that are built from it."""

    tree: Path
    output: Path
    version: str
    committed_s: int
    environment: dict[str, str]
    umask: int

    def run(self, *command: str | Path, cwd: Path | None = None) -> None:
        """Run a program in the copy."""
        run(*command, cwd=cwd or self.tree, environment=self.environment, umask=self.umask)


def build_python_packages(build: Build) -> None:
    """Build the sdist, and the wheel from the sdist. So the sdist has all that a wheel needs."""
    flit = "import sys, flit_core.buildapi as flit; flit.build_%s(sys.argv[1])"
    build.run(sys.executable, "-P", "-c", flit % "sdist", build.output)
    name = f"kvp2p-{build.version}"
    build.run("tar", "-xf", build.output / f"{name}.tar.gz", cwd=build.tree.parent)
    build.run(
        sys.executable, "-P", "-c", flit % "wheel", build.output, cwd=build.tree.parent / name
    )


def build_sbom(build: Build) -> None:
    """Add the pinned libraries, as requirements and as a software bill of materials (CycloneDX)."""
    shutil.copyfile(build.tree / "requirements.txt", build.output / "requirements.txt")
    # The generator reads only a version that is written in this file.
    project = build.tree.parent / "pyproject.toml"
    text = (build.tree / "pyproject.toml").read_text()
    project.write_text(text.replace('dynamic = ["version"]', f'version = "{build.version}"'))
    build.run(
        *(installed(CYCLONEDX) / "bin/python", "-m", "cyclonedx_py", "requirements"),
        *("requirements.txt", "--pyproject", project, "--output-reproducible"),
        *("--output-file", build.output / f"kvp2p-{build.version}.cdx.json"),
    )


def build_npm_package(build: Build) -> None:
    """Build the package of the JavaScript client."""
    folder = build.tree.parent / "npm"
    shutil.copytree(build.tree / "kvp2p/client/js", folder)
    shutil.copy(build.tree / "LICENSE", folder)
    for file in folder.iterdir():
        file.chmod(0o644)  # npm stores the modes
    build.run("npm", "pack", "--ignore-scripts", "--pack-destination", build.output, cwd=folder)


def build_site(build: Build) -> None:
    """Build the site with the commit's own `scripts/docs`, and pack it."""
    CLIENTS.mkdir(exist_ok=True)
    (build.tree / ".clients").symlink_to(CLIENTS)
    build.run(sys.executable, "-m", "scripts.programs.docs.main")

    def without_traces(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.mtime = build.committed_s
        member.mode = 0o755 if member.isdir() else 0o644
        member.uid = member.gid = 0
        member.uname = member.gname = ""
        return member

    name = f"kvp2p-site-{build.version}"
    with (
        gzip.GzipFile(build.output / f"{name}.tar.gz", "wb", mtime=build.committed_s) as packed,
        tarfile.open(fileobj=packed, mode="w") as archive,
    ):
        archive.add(build.tree / "build/site", name, filter=without_traces)  # in sorted order


Builder = Callable[[Build], None]
BUILDERS: Final = (build_python_packages, build_sbom, build_npm_package, build_site)


def build_twice(
    commit: str, work: Path, builders: Sequence[Builder] = BUILDERS, repository: Path = ROOT
) -> Build:
    """Build a commit in two folders of `work`, and return one build, with its checksums.

    Raises CannotError if the versions in the commit disagree, or if the builds differ.
    """
    committed_s = int(run("git", "log", "-1", "--format=%ct", commit, cwd=repository))
    run("git", "archive", "--output", work / "commit.tar", commit, cwd=repository)
    builds = []
    for umask, zone, seed in _CONDITIONS:
        tree, output = work / f"build-{seed}/tree", work / f"build-{seed}/output"
        tree.mkdir(parents=True)
        output.mkdir()
        unpack = ("tar", "--touch", "--no-same-permissions", "-xf", work / "commit.tar")
        run(*unpack, cwd=tree, umask=umask)
        variables = {"SOURCE_DATE_EPOCH": str(committed_s), "TZ": zone, "PYTHONHASHSEED": seed}
        version = agreed_version(tree)
        builds.append(Build(tree, output, version, committed_s, os.environ | variables, umask))
        for builder in builders:
            builder(builds[-1])
    first, second = (_checksums(build.output) for build in builds)
    if different := sorted({name for name, _ in first.items() ^ second.items()}):
        raise CannotError(f"two builds of the same commit differ in {', '.join(different)}")
    lines = [f"{checksum}  {name}\n" for name, checksum in first.items()]
    (builds[0].output / CHECKSUMS_FILE).write_text("".join(lines))
    return builds[0]


def _checksums(folder: Path) -> dict[str, str]:
    files = sorted(folder.iterdir())
    return {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in files}
