"""`scripts/release`: the versions agree, and the packages depend only on the commit.

The site and the installations take minutes. They are tried when a release is made.
"""

import json
import re
import shutil
import subprocess
import tarfile
import zipfile
from pathlib import Path

import pytest

from kvp2p.version import __version__
from scripts.programs import ROOT
from scripts.programs.failures import CannotError
from scripts.programs.release.building import (
    Build,
    build_npm_package,
    build_python_packages,
    build_sbom,
    build_twice,
)
from scripts.programs.release.versions import agreed_version, npm_version, require_own_version

WITH_VERSION = ("kvp2p/client/js/package.json", "kvp2p/cli/deploy/kubernetes.yaml", "CHANGELOG.md")
FILES = (
    *WITH_VERSION,
    "requirements.txt",
    *("kvp2p/__init__.py", "kvp2p/version.py", "pyproject.toml", "README.md", "LICENSE"),
    *("kvp2p/client/js/kvp2p.js", "kvp2p/client/js/kvp2p.d.ts"),
)


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """Return a small repository with one commit."""
    folder = tmp_path / "repository"
    for name in FILES:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, folder / name)
    author = "-c user.name=A -c user.email=a@example.com -c commit.gpgsign=false"
    for command in ("init", "add .", f"{author} commit --no-verify -m First"):
        subprocess.run(["git", *command.split()], cwd=folder, check=True, capture_output=True)
    return folder


def test_all_files_name_the_same_release() -> None:
    assert agreed_version(ROOT) == __version__


@pytest.mark.parametrize("name", WITH_VERSION)
def test_file_with_another_version_is_named(tree: Path, name: str) -> None:
    text = (tree / name).read_text()
    (tree / name).write_text(text.replace(__version__.partition(".dev")[0], "9.9.9"))
    with pytest.raises(CannotError, match=rf"but {name} has 9\.9\.9"):
        agreed_version(tree)


def test_released_version_belongs_to_one_commit() -> None:
    releases = "# a comment\n0.1.0 abc\n"
    require_own_version("0.1.0", "abc", releases)
    require_own_version("0.2.0.dev0", "def", releases)
    with pytest.raises(CannotError, match="is the release of the commit abc"):
        require_own_version("0.1.0", "def", releases)


def test_builds_that_differ_are_refused(tree: Path, tmp_path: Path) -> None:
    def leave_path(build: Build) -> None:
        (build.output / "same").write_text("same")
        (build.output / "path").write_text(str(build.tree))

    with pytest.raises(CannotError, match=r"differ in path$"):
        build_twice("HEAD", tmp_path, [leave_path], tree)


@pytest.mark.slow
@pytest.mark.long
def test_packages_have_the_same_bytes_and_only_what_is_committed(
    tree: Path, tmp_path: Path
) -> None:
    (tree / "kvp2p/new.py").touch()
    (tree / "kvp2p/version.py").write_text('__version__ = "9.9.9"\n')
    build = build_twice("HEAD", tmp_path, [build_python_packages, build_npm_package], tree)
    checked = subprocess.check_output(["sha256sum", "--check", "SHA256SUMS"], cwd=build.output)
    assert checked.count(b"OK") == 3
    with zipfile.ZipFile(build.output / f"kvp2p-{__version__}-py3-none-any.whl") as wheel:
        names = {name for name in wheel.namelist() if name.startswith("kvp2p/")}
    assert names == {name for name in FILES if name.startswith("kvp2p/")}
    with tarfile.open(build.output / f"kvp2p-{npm_version(__version__)}.tgz") as package:
        files = {name.removeprefix("package/") for name in package.getnames()}
    assert files == {"LICENSE", "kvp2p.d.ts", "kvp2p.js", "package.json"}


@pytest.mark.slow
@pytest.mark.long
def test_sbom_names_the_release_and_each_pinned_library(tree: Path, tmp_path: Path) -> None:
    build = build_twice("HEAD", tmp_path, [build_sbom], tree)
    sbom = json.loads((build.output / f"kvp2p-{__version__}.cdx.json").read_text())
    product = sbom["metadata"]["component"]
    assert (sbom["bomFormat"], product["version"]) == ("CycloneDX", __version__)
    pins = re.findall(r"(?m)^([\w.-]+)\S*==(\S+)", (build.output / "requirements.txt").read_text())
    assert "trio" in dict(pins)
    assert {(part["name"], part["version"]) for part in sbom["components"]} == set(pins)
