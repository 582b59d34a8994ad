"""Reads keys and values from a backup file, without a node.

Decides: readers see the keys as of the time of the backup, even those that have expired since.
Keeps true:
* The file is checked like a file that is restored, and it is never changed.
* The unpacked copy has the keys of the node. Only this user can read it, and its files are removed
  as soon as they are open. So no copy remains if the program is killed while it reads values.
In and out: a backup file in, a `Replica` out.
"""

from __future__ import annotations

import tempfile
from datetime import datetime
from pathlib import Path

from kvp2p.errors import ConfigError, StoreError
from kvp2p.store.replica_reader import Replica
from kvp2p.supervisor.backup import OnProgress
from kvp2p.supervisor.backup_manifest import Manifest
from kvp2p.supervisor.restore import restore_backup


def open_backup(
    file: Path, *, master_key: str | None = None, on_progress: OnProgress | None = None
) -> tuple[Replica, Manifest]:
    """Return a reader of the store in a backup, and its manifest. The caller closes the reader.

    LMDB cannot read a store inside a tar file. So the backup is unpacked into the directory for
    temporary files. The arguments and errors are those of `restore_backup`.
    """
    with tempfile.TemporaryDirectory(prefix="kvp2p-backup-") as folder:
        try:
            restored = restore_backup(
                file, Path(folder, "node"), master_key=master_key, on_progress=on_progress
            )
        except ConfigError as error:
            if not isinstance(error.__cause__, OSError) or folder not in str(error):
                raise
            raise StoreError(
                f"{file} cannot be unpacked in {Path(folder).parent}: {error.__cause__.strerror}."
                f" Set TMPDIR to a directory with more than {file.stat().st_size} free bytes"
            ) from error
        made_at = datetime.fromisoformat(restored.manifest.made_at).timestamp()
        return Replica(restored.directory, now=lambda: made_at), restored.manifest
