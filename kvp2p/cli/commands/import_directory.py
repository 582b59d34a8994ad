"""Reads a directory for `kvp2p import` and `rollout`: each path is a key.

Decides: a link within the directory counts as its target. Modes and empty folders are not kept.
Keeps true: `.git` and files outside the directory are never read, also not through a link. So a
pull request cannot publish the secrets of the machine that imports it.
In and out: a directory in; writes out, with their values in a spool. Raises Failure.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path
from typing import Final

from kvp2p.cli.bulk_writes import KeyWrite
from kvp2p.cli.commands.keys import guessed_type
from kvp2p.cli.failures import usage
from kvp2p.cli.output import count_progress, say, shown
from kvp2p.cli.reserved_keys import is_reserved
from kvp2p.cli.spool import Spool
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import VALUE_BYTES_MAX
from kvp2p.runtime.key_validation import require_key

# A few links to folders can make any number of paths [I9]. Guess.
PATHS_MAX: Final = 1_000_000


def read_directory(directory: Path, spool: Spool) -> list[KeyWrite]:
    """Return a put for each file, with the type that its name suggests."""
    writes = []
    try:
        directory.stat()  # `resolve` would raise another error for a loop of links
        require_inside_checkout(directory)
        with count_progress("reading", None) as advance:
            for count, (key, path) in enumerate(_paths([directory.resolve()], ""), start=1):
                if count > PATHS_MAX:
                    usage(f"{directory} has more than {PATHS_MAX} paths; import it in parts")
                if path.is_file():
                    writes.append(_read_file(key, path, spool))
                    advance()
    except OSError as error:
        usage(f"cannot read {error.filename or directory}: {error.strerror}")
    if not writes:  # such as a submodule that was not fetched
        usage(f"{directory} has no files; check the path")
    return writes


def require_inside_checkout(path: Path) -> None:
    """Refuse a path if a link in a git checkout leads it out of that checkout, or into `.git`."""
    if any(map(_is_git, path.resolve().parts)):
        usage(f"{path} leads into .git, which is never read")
    for link in filter(Path.is_symlink, (path.absolute(), *path.absolute().parents)):
        folders = (link.parent.resolve() / link.name).parents
        checkout = next((folder for folder in folders if (folder / ".git").exists()), None)
        if checkout is not None and not link.resolve().is_relative_to(checkout):
            usage(f"the link {link} leaves its git checkout; if you mean its target, name that")


def _paths(folders: list[Path], prefix: str) -> Iterator[tuple[str, Path]]:
    """Yield the key and the real path of all files and folders below the last of `folders`.

    `folders` are the real paths of all folders on the way, from the root on.
    """
    for entry in sorted(folders[-1].iterdir()):
        key = prefix + entry.name
        if _is_git(entry.name) or is_reserved(f"{key}/"):
            continue
        path = Path(os.path.realpath(entry)) if entry.is_symlink() else entry
        # `realpath` gives up at a loop, and may then return a path that still has links.
        why = _why_skipped(path, folders) if entry.exists() else "the link leads nowhere"
        if why:
            say(f"Skipped {shown(key)}: {why}.")
            continue
        try:
            require_key(os.fsencode(key))
        except RequestError as error:
            usage(f"the path {shown(key)} cannot be a key: {error.message}. Rename it")
        yield key, path
        if path.is_dir():
            yield from _paths([*folders, path], f"{key}/")


def _is_git(name: str) -> bool:
    return name.lower() == ".git"  # some file systems ignore the case


def _why_skipped(path: Path, folders: list[Path]) -> str:
    if not path.is_relative_to(folders[0]):
        return "the link leaves the directory"
    if any(map(_is_git, path.relative_to(folders[0]).parts)):
        return "the link leads into .git"
    if path in folders:
        return "the link leads to a folder that contains it"
    return "" if path.is_file() or path.is_dir() else "it is neither a file nor a folder"


def _read_file(key: str, path: Path, spool: Spool) -> KeyWrite:
    if (size := path.stat().st_size) > VALUE_BYTES_MAX:
        usage(f"{shown(key)} has {size} bytes; the limit is {VALUE_BYTES_MAX}. Split or remove it")
    value = path.read_bytes()
    # The slash keeps a name such as `data:x` from being read as a URL.
    media_type = guessed_type(Path("/", key), BytesIO(value), is_compressed=False)
    headers = {"content-type": media_type} if media_type else None
    return KeyWrite(key, spool.add(value), headers=headers)
