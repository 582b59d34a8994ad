"""Asks git which files of a directory it ignores. Such files often have secrets, like `.env`.

Decides: a file in a checkout is ignored unless git lists it as tracked, or as new and not ignored.
A checkout inside the directory, such as a submodule, is asked about its own files. Nothing counts
as ignored in a directory that git ignores as a whole, such as the output of a build.
Keeps true: git runs only at the top of a checkout. In another folder, committed files could pose as
a repository, whose configuration would name programs to run.
In and out: real paths in; relative names out. Raises GitCannotAnswer and OSError.
"""

import os
import subprocess
import unicodedata
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from kvp2p.path_checks import exists

_TIMEOUT_S: Final = 120  # guess
# A directory is ignored as a whole if a file of any name would be, and git sees only placeholders.
_ANY_NAME: Final = "kvp2p-any-name"
_PLACEHOLDERS: Final = frozenset({".gitignore", ".gitkeep", ".keep"})


class GitCannotAnswer(Exception):
    """git is missing, hangs, or refuses a checkout."""


def ignored_among(directory: Path, files: Iterable[Path]) -> list[str]:
    """Return the sorted names of those files below a directory that git ignores.

    A folder in which git ignores all files has one name for them, which ends in `/`.
    """
    view = _GitView(directory)
    return sorted({name for file in files if (name := view.ignored_part(file))})


class _GitView:
    """What the checkouts around and inside a directory show of it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        around = (up for up in (directory, *directory.parents) if exists(up / ".git"))
        self._tops: dict[Path, Path | None] = {directory: next(around, None)}  # of each folder
        self._visible: dict[Path, set[str] | None] = {}  # by the top of the checkout
        self._ignored_folders: dict[Path, str] = {directory: ""}

    def ignored_part(self, path: Path, end: str = "") -> str:
        """Return the name of the first ignored folder above a path, or its own, or ""."""
        folder = path.parent
        if folder not in self._ignored_folders:
            self._ignored_folders[folder] = self.ignored_part(folder, "/")
            self._tops[folder] = folder if exists(folder / ".git") else self._tops[folder.parent]
        if above := self._ignored_folders[folder]:
            return above
        if (top := self._tops[folder]) is None:
            return ""
        if top not in self._visible:
            self._visible[top] = _visible_in(top, max(top, self._directory))
        if (visible := self._visible[top]) is None or _composed(path.as_posix()) in visible:
            return ""
        return path.relative_to(self._directory).as_posix() + end


def _visible_in(top: Path, folder: Path) -> set[str] | None:
    """Return the paths below a folder that git does not ignore, with the folders above them.

    Return None if it ignores the folder as a whole.
    """
    place = f"./{folder.relative_to(top).as_posix()}"
    listing = ("--literal-pathspecs", "ls-files", "-z", "--cached", "--others")
    printed = os.fsdecode(_git(top, *listing, "--exclude-standard", "--", place))
    names = [name.removesuffix("/") for name in printed.split("\0") if name]
    if all(name.rpartition("/")[2] in _PLACEHOLDERS for name in names) and _git(
        top, "check-ignore", "--no-index", "--", f"{place}/{_ANY_NAME}", statuses=(0, 1)
    ):
        return None
    visible: set[str] = set()
    start = top.as_posix().removesuffix("/")
    for name in names:
        path = _composed(f"{start}/{name}")
        while path and path not in visible:
            visible.add(path)
            path = path.rpartition("/")[0]
    return visible


def _composed(path: str) -> str:
    return unicodedata.normalize("NFC", path)  # as git does on macOS


def _git(top: Path, *arguments: str, statuses: tuple[int, ...] = (0,)) -> bytes:
    """Return the output of a command. The variables of a git hook would name another checkout."""
    variables = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("GIT_") or name.startswith("GIT_CONFIG")
    }
    try:
        done = subprocess.run(
            ["git", "-c", "core.fsmonitor=false", "-C", top, *arguments],  # noqa: S607  the user's
            env=variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_TIMEOUT_S,
            check=False,
        )
    except OSError as error:
        raise GitCannotAnswer(f"git cannot be started: {error.strerror}") from error
    except subprocess.TimeoutExpired as error:
        raise GitCannotAnswer(f"git has not answered within {_TIMEOUT_S} s") from error
    if done.returncode not in statuses:
        said = " ".join(done.stderr.decode(errors="replace").split())[:1_000]
        raise GitCannotAnswer(f"git has exited with {done.returncode}: {said}")
    return done.stdout
