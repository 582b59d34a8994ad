"""The file of `kvp2p run --state-file`: the last variables that were accepted, and their positions.

Keeps true
* The file is replaced in one step, and only its owner can read it.
* It counts only for the same namespaces and prefix, and only if no other user could have written
  it. Its variables decide what a program does.
In and out: variables in and out. A file that cannot be saved causes only a warning.
"""

import os
import stat
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from msgspec import field

from kvp2p.atomic_file import replace_atomically, sync_directory
from kvp2p.client.mirror import may_be_state_file
from kvp2p.core.formats import MapStruct
from kvp2p.tools.failures import usage
from kvp2p.tools.output import say
from kvp2p.tools.sync.followed_keys import StateRefused

FILE_FORMAT: Final = 1  # a later release may add fields without raising it


class _SavedState(MapStruct, frozen=True):
    format: int = field(name="format")
    namespaces: list[str] = field(name="namespaces")
    prefix: bytes = field(name="prefix")
    variables: dict[str, bytes] = field(name="variables")
    positions: dict[str, str] = field(name="positions", default_factory=dict)  # from 0.4.0 on


class SavedVariables:
    """The file at `path`, for one choice of keys."""

    def __init__(self, path: Path, namespaces: Sequence[str], prefix: str) -> None:
        self.path = path
        self._content = partial(_SavedState, FILE_FORMAT, list(namespaces), os.fsencode(prefix))
        self._in_file: _SavedState | None = None

    @property
    def positions(self) -> dict[str, str]:
        """The `KeyState.positions` of the variables that were loaded or saved last."""
        return self._in_file.positions if self._in_file else {}

    def load(self) -> dict[str, str] | None:
        """Return the variables, or None if there is no file. Raises StateRefused and Failure."""
        try:
            # Without O_NONBLOCK, a pipe in its place would keep the program from starting.
            with os.fdopen(os.open(self.path, os.O_RDONLY | os.O_NONBLOCK), "rb") as stream:
                status = os.fstat(stream.fileno())
                is_own = stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid()
                content = stream.read() if is_own else b""
                if not may_be_state_file(content):
                    usage(f"{self.path} is not a state file, and would be replaced; name a new one")
                if not is_own or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
                    raise StateRefused("it must be a file of this user that no other can write")
                found = msgspec.json.decode(content, type=_SavedState)
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            raise StateRefused(f"it cannot be read: {error}") from error
        if found.format != FILE_FORMAT:
            raise StateRefused(f"it has format {found.format}; this release reads {FILE_FORMAT}")
        if found != self._content(found.variables, found.positions):
            raise StateRefused("it is for other namespaces, or for another prefix")
        self._in_file = found
        return {name: os.fsdecode(value) for name, value in found.variables.items()}

    def save(self, variables: dict[str, str], positions: dict[str, str]) -> None:
        """Replace the file, unless it has this content."""
        encoded = {name: os.fsencode(value) for name, value in variables.items()}
        content = self._content(encoded, positions)
        if content == self._in_file:
            return
        try:
            self._require_no_other_kind()
            with replace_atomically(self.path, is_secret=True) as stream:
                stream.write(msgspec.json.encode(content))
            sync_directory(self.path.parent)
            self._in_file = content
        except OSError as error:
            say(f"kvp2p: {self.path} cannot be saved, and keeps its older state: {error}")

    def _require_no_other_kind(self) -> None:
        """Another user may have put a link or a pipe there, to get the variables."""
        if os.path.lexists(self.path) and not stat.S_ISREG(self.path.lstat().st_mode):
            raise OSError("it is not a regular file")
