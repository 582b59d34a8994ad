"""The file `damaged` beside the data file: through it, any process reports damage to the node.

Decides: the file has 8 bytes, the number of the LMDB transaction that has met damage, or 0. With
the number, the node ignores a reader that is older than its last salvage.
Keeps true: only a node creates the file. So a report needs no room on the disk, and leaves nothing
in a backup. A report may be lost, because the next read of the record makes another one.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

DAMAGE_FILE: Final = "damaged"
_NUMBER_BYTES: Final = 8


def report_damage(directory: Path, transaction: int) -> None:
    """Ask the node of the store in a directory for a salvage, if this process may write there."""
    _write(directory, transaction, os.O_WRONLY | os.O_NOFOLLOW)


def clear_damage_flag(directory: Path) -> None:
    """Forget the last report, and accept new ones."""
    _write(directory, 0, os.O_WRONLY | os.O_CREAT)


def damaged_transaction(directory: Path) -> int:
    """Return the number of the transaction in the last report, or 0."""
    try:
        return int.from_bytes((directory / DAMAGE_FILE).read_bytes(), "big")
    except OSError:
        return 0


def _write(directory: Path, transaction: int, flags: int) -> None:
    with (
        suppress(OSError),
        os.fdopen(os.open(directory / DAMAGE_FILE, flags, 0o600), "wb", buffering=0) as file,
    ):
        file.write(transaction.to_bytes(_NUMBER_BYTES, "big"))
