"""How the scripts get another commit, in a small repository of its own."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from scripts.programs import ROOT, other_commits
from scripts.programs.cluster.own_code import perform
from scripts.programs.failures import CannotError
from scripts.programs.other_commits import checkout_of, python_of, read_releases

# The real `_setup` calls this Python if it has to install libraries.
FAILING_PYTHON = "false"


def git(folder: Path, *arguments: str) -> str:
    settings = ("user.name=test", "user.email=test@example.com", "commit.gpgsign=false")
    command = ["git", *(word for setting in settings for word in ("-c", setting)), *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True).stdout


def commit(repository: Path, name: str, text: str) -> str:
    (repository / name).write_text(text)
    git(repository, "add", name, "scripts", "*.txt", "pyproject.toml")
    git(repository, "commit", "--message", f"Change {name}")
    return git(repository, "rev-parse", "HEAD").strip()


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a repository with the pins of this one, whose last commit follows release 1.0."""
    root = tmp_path.resolve() / "repository"
    for folder in ("scripts", ".venv", "kvp2p"):
        (root / folder).mkdir(parents=True)
    for name in ("scripts/_setup", "requirements.txt", "requirements-dev.txt", "pyproject.toml"):
        shutil.copy(ROOT / name, root / name)
    ready = ".venv/.kvp2p-ready"
    (root / ready).write_text((ROOT / ready).read_text().replace(str(ROOT), str(root)))
    git(root, "init")
    released = commit(root, "kvp2p/__init__.py", "NAME = 'released'")
    commit(root, "kvp2p/__init__.py", "NAME = 'later'")
    (tmp_path / "releases").write_text(f"# A comment.\n\n1.0 {released}\n")
    monkeypatch.setattr(other_commits, "ROOT", root)
    monkeypatch.setattr(other_commits, "COMMITS", root / "commits")
    monkeypatch.setattr(other_commits, "RELEASES_FILE", tmp_path / "releases")
    monkeypatch.setenv("PYTHON", FAILING_PYTHON)
    return root


@pytest.mark.usefixtures("repository")
def test_release_runs_its_own_code_with_the_present_libraries_and_is_unpacked_once() -> None:
    checkout = checkout_of("1.0")
    program = [python_of(checkout), "-P", "-c", "import kvp2p, xxhash; print(kvp2p.NAME)"]
    assert subprocess.check_output(program, text=True) == "released\n"
    (checkout / "mark").touch()
    assert checkout_of("HEAD~1") == checkout != checkout_of("HEAD")
    assert (checkout / "mark").exists()
    with pytest.raises(CannotError, match="is too old"):
        perform(checkout, Path("n1"), "create_cluster")


def test_commit_with_other_pins_installs_its_own_libraries(
    repository: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(CannotError, match="scripts/_setup` has failed"):
        checkout_of(commit(repository, "requirements.txt", "another==1"))
    assert f"PYTHON={FAILING_PYTHON} is not a CPython" in capfd.readouterr().err


def test_missing_commit_is_explained(repository: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(CannotError, match=r"a release or a commit\. The releases are: 1\.0"):
        checkout_of("0.9")
    git(repository, "clone", "--depth", "1", repository.as_uri(), "shallow")
    monkeypatch.setattr(other_commits, "ROOT", repository / "shallow")
    with pytest.raises(CannotError, match=r"of release 1\.0 is missing.*git fetch --unshallow"):
        checkout_of("1.0")


def test_each_listed_release_has_a_whole_commit() -> None:
    lines = other_commits.RELEASES_FILE.read_text().splitlines()
    listed = [line for line in lines if not line.startswith("#")]
    assert all(re.fullmatch(r"\d+\.\d+\.\d+ [0-9a-f]{40}", line) for line in listed)
    assert len(read_releases()) == len(listed)
