"""Brings an open store to the format that its cluster version needs: a schema migration.

A store of any earlier release runs the steps that it lacks (`tables/upgrade_steps.py`). The first
transaction raises the record `format` and creates the tables. Later ones rewrite records, and store
their progress. So after a kill or a full disk, the same calls continue the work. A running node
needs no call to begin: the transaction that stores a higher version does that itself.

A member does not run on a cluster version that is newer than its release [I13]. An edge does, and
keeps the newest format of its release.
"""

from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY, stored_cluster_version
from kvp2p.core.errors import StoreVersionError
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.state.system_state import cluster_version_of
from kvp2p.store.lmdb_store import LmdbStore
from kvp2p.store.tables.store_format import (
    StoreFormat,
    begin_upgrade,
    continue_upgrade,
    format_for,
    format_in,
    too_new,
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


def is_outdated_member(store: LmdbStore) -> bool:
    """Return whether this is a member with a format on which this release does not run."""
    with store.read() as reader:
        is_old = format_in(reader.tables).version < CLUSTER_VERSIONS.oldest
        return is_old and reader.enrolment is None


def begin_due_upgrade(store: LmdbStore) -> None:
    """Begin the upgrade of a store that an older release has left. Raises StoreFull."""
    with store.read() as reader:
        version = cluster_version_of(reader.ignoring_losses())
        row = reader.ignoring_losses().row(SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY)
        # A member that has joined a migrated cluster, or was restored from its archive.
        has_old_row = row is not None and stored_cluster_version(row) < CLUSTER_VERSIONS.oldest
        is_member = reader.enrolment is None
    if is_outdated_member(store) or (is_member and has_old_row):
        # The release before would take its row `_version` literally, and so use other rules than
        # this one. The newest format keeps that release out.
        version = CLUSTER_VERSIONS.newest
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
