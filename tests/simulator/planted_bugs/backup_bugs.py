"""Planted bugs of `kvp2p backup`. Each accepts a store that is not the state at one position."""

from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.core.state.whole_state import why_rows_are_not_whole
from tests.simulator.features.copies.backups import BackupCommand


class CatchingUpIgnored(BackupCommand):
    """A store is copied in the middle of a snapshot or a pull [C9]."""

    def is_refused(self, txn: ReadTransaction) -> bool:
        return any(txn.pending_rows())


class MissingChunksIgnored(BackupCommand):
    """A store is copied before a large value has arrived [C9]."""

    def is_refused(self, txn: ReadTransaction) -> bool:
        return bool(why_rows_are_not_whole(txn))
