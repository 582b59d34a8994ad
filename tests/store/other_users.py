"""Files and folders that belong to another user."""

import os
from pathlib import Path

CALLER = os.geteuid()
USER = CALLER or 65534


def folder_of_user(path: Path) -> Path:
    path.mkdir(mode=0o700)
    os.chown(path, USER, -1)
    return path


def owners_in(directory: Path) -> set[int]:
    return {path.lstat().st_uid for path in (directory, *directory.rglob("*"))}


def file_of_root(path: Path) -> Path:
    path.write_text("of root")
    path.chmod(0o400)  # only root can write to it
    return path
