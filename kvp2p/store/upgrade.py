"""Upgrades an open store to the cluster version that its row `_version` names.

Decides: whether a node may run on a store, and which transactions an upgrade takes.
Keeps true
* I13: a member does not run on a cluster version that its release lacks. An edge runs on a newer
  one, and keeps the newest format of its release.
* After a kill or a full disk, the same calls continue the work.
In and out: a store that is open for writing. `tables/store_format.py` has the record, and the write
transaction itself begins an upgrade when it stores a higher version.
"""

from kvp2p.core.errors import StoreVersionError
from kvp2p.core.state.system_state import cluster_version_of
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.store_format import (
    StoreFormat,
    begin_upgrade,
    continue_upgrade,
    format_for,
    format_in,
    too_new,
    too_old,
)
from kvp2p.version import CLUSTER_VERSIONS


def format_of(store: LmdbStore) -> StoreFormat:
    """Return the record `format` of a store."""
    with store.read() as reader:
        return format_in(reader.tables)


def require_runnable(store: LmdbStore) -> None:
    """Raise StoreVersionError unless a node of this release can run on a store."""
    with store.read() as reader:
        version = cluster_version_of(reader.ignoring_losses())
        what = f"the store in {store.directory}"
        # Reading these records raises the error if they have a critical field.
        _, enrolment, _ = reader.identity, reader.enrolment, reader.edge_progress
        if version > CLUSTER_VERSIONS.newest and enrolment is None:
            raise StoreVersionError(too_new(what, version))
        if version < CLUSTER_VERSIONS.oldest and reader.bootstrapped:
            raise StoreVersionError(too_old(what, version))


def begin_due_upgrade(store: LmdbStore) -> None:
    """Begin the upgrade for a cluster version that an older release has stored, as on an edge.

    Raises StoreFull.
    """
    with store.read() as reader:
        version = cluster_version_of(reader.ignoring_losses())
    if format_for(version) > format_of(store).version:
        with store.write(may_use_reserve=True) as writer:
            begin_upgrade(writer.tables, version)


def advance_upgrade(store: LmdbStore) -> None:
    """Do the next transaction of an upgrade. Raises StoreFull, and leaves the reserve alone."""
    with store.write(prepare=continue_upgrade):
        pass


def upgrade_store(store: LmdbStore) -> None:
    """Do all that is due, in a store that no node uses. Raises StoreFull."""
    begin_due_upgrade(store)
    while not format_of(store).is_finished:
        advance_upgrade(store)
