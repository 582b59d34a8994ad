"""Asks what a path is, and raises OSError if the file system does not say.

The methods of `Path` with the same names return False after any error. A file that is unreadable
would then count as absent. All functions follow links.
"""

import errno
import stat
from pathlib import Path
from typing import Final

_ABSENT: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def exists(path: Path) -> bool:
    """Return whether a path leads to anything."""
    return _mode_of(path) is not None


def is_file(path: Path) -> bool:
    """Return whether a path leads to a regular file."""
    return stat.S_ISREG(_mode_of(path) or 0)


def is_dir(path: Path) -> bool:
    """Return whether a path leads to a directory."""
    return stat.S_ISDIR(_mode_of(path) or 0)


def _mode_of(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except ValueError:  # no name has a null byte
        return None
    except OSError as error:
        if error.errno in _ABSENT:
            return None
        raise
