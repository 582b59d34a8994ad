"""Distinguishes a node of this machine from a foreign data directory, such as a returned till's.

Decides: whether a command follows the setting `master_key` and the symbolic links of a directory
that it only examines.
Keeps true
* For a foreign directory, a command ignores the setting `master_key`, and refuses links.
* The content of a disk alone cannot make a directory count as this machine's own.
In and out: `init`, `restore`, `encrypt` and `serve` call `mark_as_own`. `backup`, `scrub`,
`compact` and `outbox export` work within `examining`.

A directory is *own* if its owner runs a node in it, or if it has a valid mark. The mark has two
lines: an HMAC of the targets of the links, and one of the setting. Their key is the kernel's random
boot id, so a mark ends with the next boot. The owner of the files would prove nothing: an attacker
who prepares a disk can choose any owner.
"""

import hmac
import stat
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final

from kvp2p.core.errors import KvError, StoreAccessError
from kvp2p.store.checks.damage_flag import DAMAGE_FILE
from kvp2p.store.encryption.master_key import only_known_keys, read_master_key, setting_of
from kvp2p.store.file_locks import DATA_FILE, READERS_FILE, running_supervisor

MARK_FILE: Final = "own"
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_LOCK_FILE: Final = "lock"
_STORE: Final = "store"
# An own directory may keep these on another disk. A folder is listed before its files.
_MOVABLE: Final = ("kvp2p.toml", _STORE, f"{_STORE}/{DATA_FILE}")
_WRITTEN: Final = (f"{_STORE}/{READERS_FILE}", f"{_STORE}/{DAMAGE_FILE}")  # even by a reader
_MARK_BYTES_MAX: Final = 256


def mark_as_own(directory: Path) -> None:
    """Record that the caller has chosen the present links and the master key of a directory.

    Errors are ignored: without a mark, a command only asks for its master key.
    """
    with suppress(OSError, KvError):
        links, setting = _links(directory), setting_of(directory)
        if links or setting:
            (directory / MARK_FILE).unlink(missing_ok=True)  # root may have written the last one
            with (directory / MARK_FILE).open("xb") as file:
                file.write(_proof(directory, links) + b"\n" + _proof(directory, setting) + b"\n")


@contextmanager
def examining(directory: Path, master_key: str | None = None) -> Iterator[None]:
    """Within the block, ignore the setting `master_key` of a foreign directory.

    `master_key` is the caller's own value for that setting. Raises MasterKeyError if there is no
    such key, and StoreAccessError for a link or a special file that a command must not open.
    """
    _require_plain(directory, (_LOCK_FILE, MARK_FILE))
    is_running, mark = False, []
    with suppress(OSError):
        is_running = _is_run_by_its_owner(directory)
    with suppress(OSError), (directory / MARK_FILE).open("rb") as file:
        mark = file.read(_MARK_BYTES_MAX).split()
    is_marked = bool(mark) and _proof(directory, _links(directory)) in mark
    if not (is_running or is_marked):
        advice = " If this node is your own, try to start it once. Otherwise remove the file"
        _require_plain(directory, _MOVABLE, advice)
    _require_plain(directory, _WRITTEN)
    if master_key is not None:
        read_master_key(master_key, Path())
    is_own = is_running or (is_marked and _proof(directory, setting_of(directory)) in mark)
    with nullcontext() if is_own and master_key is None else only_known_keys():
        yield


def _is_run_by_its_owner(directory: Path) -> bool:
    lock = directory / _LOCK_FILE
    # Each user who can open the file could hold the lock.
    is_private = not directory.stat().st_mode & 0o077 and lock.stat().st_nlink == 1
    return is_private and running_supervisor(lock) is not None


def _require_plain(directory: Path, names: tuple[str, ...], advice: str = " Remove it") -> None:
    for path in (directory / name for name in names):
        try:
            mode = path.lstat().st_mode
        except OSError:
            continue  # the command reports a missing or forbidden file
        if not (stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
            kind = "a symbolic link" if stat.S_ISLNK(mode) else "a special file"
            raise StoreAccessError(
                f"{path} is {kind}, through which this command could reach other files.{advice}"
            )


def _links(directory: Path) -> dict[str, str]:
    paths = {name: directory / name for name in _MOVABLE}
    return {name: str(path.readlink()) for name, path in paths.items() if path.is_symlink()}


def _proof(directory: Path, fact: object) -> bytes:
    place = directory.stat()  # unlike its path, this survives a rename, and no copy has it
    message = ascii((place.st_dev, place.st_ino, fact)).encode()
    return hmac.digest(_BOOT_ID.read_bytes(), message, "sha256").hex().encode()
