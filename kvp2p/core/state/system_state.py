"""Reads the system rows on which replication depends: voters, settings, members and namespaces.

Each function also says what a missing or invalid row means. A faulty member can write any number of
system rows, so the sets of members are read only up to a limit [I9]. `core/data/system_rows.py` has
the formats of the rows.
"""

from itertools import islice

from kvp2p.core.data import system_rows
from kvp2p.core.data.admission import ADMITTED_PREFIX, AUTHORITY_KEY, admitted_node, has_no_vote
from kvp2p.core.data.bucket_row import BUCKET_KEY, BucketProgress, BucketRow, decode_bucket_row
from kvp2p.core.data.cluster_version import CLUSTER_VERSION_KEY, decode_cluster_version
from kvp2p.core.data.edges import SIGNING_KEY, SigningRow, decode_row_value, signing_occasion
from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import is_value, row_body, row_version
from kvp2p.core.data.voters import Voters
from kvp2p.core.ids import FIRST_EPOCH, RESERVED_NAMESPACES, SYSTEM_NAMESPACE, NamespaceId, NodeId
from kvp2p.core.limits import ADMISSIONS_MAX, KEY_BYTES_MAX, REMOVED_MEMBERS_MAX
from kvp2p.core.state.store_port import ReadTransaction, system_rows_under


def cluster_version_of(txn: ReadTransaction) -> int:
    """Return the cluster version that this store has applied."""
    return decode_cluster_version(txn.row(SYSTEM_NAMESPACE, CLUSTER_VERSION_KEY))


def is_namespace_deleted(txn: ReadTransaction, namespace: NamespaceId) -> bool:
    """Return whether a namespace is deleted, or does not exist yet. A hidden one is not."""
    if namespace in RESERVED_NAMESPACES:
        return False
    row = txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace))
    return row is None or not is_value(row)


def live_namespaces(txn: ReadTransaction) -> list[NamespaceId]:
    """Return the namespaces of clients that are not deleted."""
    rows = system_rows_under(txn, system_rows.NAMESPACE_PREFIX)
    named = (system_rows.namespace_of_key(key) for key, row in rows if is_value(row))
    return [namespace for namespace in named if namespace is not None]


def last_key_of(namespace: NamespaceId) -> RowKey:
    """Return the greatest key that a namespace can have."""
    return namespace, b"\xff" * KEY_BYTES_MAX


def deleted_namespaces_with_rows(txn: ReadTransaction) -> tuple[NamespaceId, ...]:
    """Return the deleted namespaces that still have rows."""
    deleted = []
    namespace = SYSTEM_NAMESPACE
    while (first := next(txn.all_rows(after=last_key_of(namespace)), None)) is not None:
        namespace = first[0]
        if is_namespace_deleted(txn, namespace):
            deleted.append(namespace)
    return tuple(deleted)


def voters_of(txn: ReadTransaction) -> Voters:
    """Return the voters of the cluster."""
    row = txn.row(SYSTEM_NAMESPACE, system_rows.VOTERS_KEY)
    return Voters() if row is None else voters_in(row)


def voters_in(row: bytes) -> Voters:
    """Return the voters that a row with the key `voters` names."""
    return system_rows.decode_voters(row_body(row), row_version(row))


def settings_of(txn: ReadTransaction) -> system_rows.ClusterSettings:
    """Return the settings of the cluster."""
    row = txn.row(SYSTEM_NAMESPACE, system_rows.SETTINGS_KEY)
    if row is None or not is_value(row):
        return system_rows.ClusterSettings()
    return system_rows.decode_settings(row_body(row))


def bucket_of(txn: ReadTransaction) -> BucketRow | None:
    """Return the bucket of the cluster, or None if it has none."""
    return decode_bucket_row(txn.row(SYSTEM_NAMESPACE, BUCKET_KEY))


def bucket_progress_of(txn: ReadTransaction, bucket: BucketRow) -> BucketProgress:
    """Return the recorded progress. A new epoch has none, and must copy what it has inherited."""
    if bucket.progress.epoch == txn.epoch.id.hex():
        return bucket.progress
    return BucketProgress(txn.epoch.id.hex(), is_copied=txn.epoch.id == FIRST_EPOCH)


def uses_bucket(txn: ReadTransaction) -> bool:
    """Return whether rows may name objects."""
    bucket = bucket_of(txn)
    return bucket is not None and bucket.is_used


def removed_members_of(txn: ReadTransaction) -> frozenset[NodeId]:
    """Return the members that an operator has removed."""
    rows = islice(system_rows_under(txn, system_rows.REMOVED_PREFIX), REMOVED_MEMBERS_MAX)
    nodes = (system_rows.removed_node(key) for key, row in rows if is_value(row))
    return frozenset(node for node in nodes if node is not None)


def occasion_for_new_signing_key(txn: ReadTransaction) -> bytes | None:
    """Return the occasion of the next signing key, or None if the present one must stay for now.

    A removed member gets all rows as long as it is a voter. So the new key waits for the voters.
    """
    present = decode_row_value(txn.row(SYSTEM_NAMESPACE, SIGNING_KEY), SigningRow)
    authority = txn.row(SYSTEM_NAMESPACE, AUTHORITY_KEY)
    removed = removed_members_of(txn)
    if present is None or authority is None:
        return None
    if removed & {txn.identity.node, *voters_of(txn).nodes()}:
        return None
    occasion = signing_occasion(row_body(authority), removed)
    return None if occasion == present.occasion else occasion


def no_vote_members_of(txn: ReadTransaction) -> frozenset[NodeId]:
    """Return the members that have joined with `--no-vote`, also the removed ones."""
    rows = islice(system_rows_under(txn, ADMITTED_PREFIX), ADMISSIONS_MAX)
    nodes = (admitted_node(key) for key, row in rows if has_no_vote(row))
    return frozenset(node for node in nodes if node is not None)
