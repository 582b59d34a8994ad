"""Whether this node's store is encrypted, and whether the node could start again.

Keeps true: the event loop never reads the master key or `kvp2p.toml`, because they may be on a slow
network disk. A thread reads them every CHECK_SECONDS.
In and out: the store in; the field `encryption` of the status document, and metrics, out.
"""

from __future__ import annotations

from typing import Any, Final

import trio

from kvp2p.core.errors import KvError
from kvp2p.store.encryption.master_key import restart_problem, setting_of
from kvp2p.store.encryption.whole_store import encryption_state, key_ring
from kvp2p.store.lmdb_store import LmdbStore

CHECK_SECONDS: Final = 1.0


class StoreEncryption:
    """The state of the encryption.

    `problem` says what is wrong with the setting `master_key` or with the key, or is "".
    """

    def __init__(self, store: LmdbStore) -> None:
        self._store = store
        self.problem = _master_key_problem(store)

    async def run(self) -> None:
        """Update `problem` until cancelled."""
        while True:
            await trio.sleep(CHECK_SECONDS)
            self.problem = await trio.to_thread.run_sync(
                _master_key_problem, self._store, abandon_on_cancel=True
            )

    def status(self) -> dict[str, Any]:
        """Return the field `encryption` of the status document."""
        with self._store.read() as reader:
            state = encryption_state(reader)
        return {
            "is_encrypted": state.is_encrypted,
            "bytes_left": state.bytes_left,
            "problem": self.problem,
        }

    def gauges(self) -> dict[str, int]:
        """Return the metrics about the encryption."""
        status = self.status()
        return {
            "kvp2p_node_store_encrypted": int(status["is_encrypted"]),
            "kvp2p_node_encryption_left_bytes": status["bytes_left"],
            "kvp2p_node_master_key_lost": int(status["is_encrypted"] and self.problem != ""),
        }


def _master_key_problem(store: LmdbStore) -> str:
    ring, directory = key_ring(store), store.directory.parent
    if ring is not None:
        reason = restart_problem(ring.fingerprints(), directory)
        return f"the node works, but could not start again: {reason}" if reason else ""
    try:
        is_set = setting_of(directory) is not None
    except KvError:
        return ""  # the settings were changed, and will be checked at the next start
    return (
        "kvp2p.toml has a master key, but the store is not encrypted; run `kvp2p encrypt`"
        if is_set
        else ""
    )
