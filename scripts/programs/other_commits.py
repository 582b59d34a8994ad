"""Gets the code of another commit, with a Python that runs it.

Decides: a name is the folder of a checkout, a release in `scripts/releases.txt`, or a commit, in
this order. A commit is unpacked once, into `.clients/commits`. It shares the libraries of this
checkout if it pins the same ones. Otherwise its own `scripts/_setup` installs its own.
Keeps true: nothing depends on tags, and the repository is not changed.
In and out: a name in; the folder of a checkout with a `.venv` out.
"""

import fcntl
import hashlib
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path
from typing import Final

from scripts.programs import ROOT
from scripts.programs.failures import CannotError

RELEASES_FILE: Final = ROOT / "scripts" / "releases.txt"
COMMITS: Final = ROOT / ".clients" / "commits"
_READY: Final = ".venv/.kvp2p-ready"  # see scripts/_setup


def read_releases() -> dict[str, str]:
    """Return the commit of each release by its name, the oldest first."""
    lines = [line.split() for line in RELEASES_FILE.read_text(encoding="utf-8").splitlines()]
    return {words[0]: words[1] for words in lines if words and not words[0].startswith("#")}


def has_history() -> bool:
    """Return whether this checkout has all earlier commits."""
    return (ROOT / ".git").exists() and _git("rev-parse", "--is-shallow-repository") == "false"


def python_of(checkout: Path | str | None) -> str:
    """Return the path of the Python of a checkout, or of this process if `checkout` is None."""
    return sys.executable if checkout is None else str(Path(checkout, ".venv", "bin", "python"))


def checkout_of(name: str) -> Path:
    """Return the checkout of a folder, a release or a commit, ready to run. Raises CannotError."""
    if Path(name, "scripts", "cluster").is_file():
        checkout = Path(name).resolve()
        _set_up(checkout)
        return checkout
    commit = _find_commit(name)
    ready = (ROOT / _READY).read_text(encoding="utf-8")
    # After a change of this checkout's libraries, a commit that has shared them needs a new folder.
    libraries = hashlib.sha256(f"{sys.version}{ready}".encode()).hexdigest()
    checkout = COMMITS / f"{commit[:12]}-{libraries[:8]}"
    COMMITS.mkdir(parents=True, exist_ok=True)
    with (COMMITS / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (checkout / _READY).exists():
            _unpack(commit, checkout)
            _share_libraries(checkout, ready)
        _set_up(checkout)
    return checkout


def _git(*arguments: str) -> str:
    """Return the output of git, or "" if it fails or is not installed."""
    if shutil.which("git") is None:
        return ""
    command = ["git", *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    return "" if done.returncode else done.stdout.strip()


def _find_commit(name: str) -> str:
    releases = read_releases()
    revision = f"{releases.get(name, name)}^{{commit}}"
    if commit := _git("rev-parse", "--verify", "--end-of-options", revision):
        return commit
    problem = f"{name} is not a checkout of kvp2p, a release or a commit"
    if name in releases:
        problem = f"the commit {releases[name]} of release {name} is missing"
    if not has_history():
        raise CannotError(
            f"{problem}. This copy lacks the history: run `git fetch --unshallow`, or use a full "
            "clone"
        )
    raise CannotError(f"{problem}. The releases are: {', '.join(releases) or 'none'}")


def _unpack(commit: str, checkout: Path) -> None:
    shutil.rmtree(checkout, ignore_errors=True)
    checkout.mkdir()
    files = _run(ROOT, "git", "archive", commit)
    _run(checkout, "tar", "--extract", stdin=files)


def _share_libraries(checkout: Path, ready: str) -> None:
    """Make a `.venv` with the code of a checkout, and the libraries of this one.

    It gets the hashes of this checkout's requirements. So `scripts/_setup` replaces it if the other
    checkout has other requirements.
    """
    environment = checkout / ".venv"
    venv.create(environment, symlinks=True)
    packages = sysconfig.get_path("purelib", "venv", {"base": str(environment)})
    paths = f"{checkout}\n{sysconfig.get_path('purelib')}\n"
    Path(packages, "shared.pth").write_text(paths, encoding="utf-8")
    (checkout / _READY).write_text(ready.replace(str(ROOT), str(checkout)), encoding="utf-8")


def _set_up(checkout: Path) -> None:
    _run(checkout, "bash", "scripts/_setup")


def _run(folder: Path, *command: str, stdin: bytes = b"") -> bytes:
    done = subprocess.run(command, cwd=folder, input=stdin, stdout=subprocess.PIPE, check=False)
    if done.returncode:
        raise CannotError(f"`{' '.join(command)}` has failed in {folder}, see above")
    return done.stdout
