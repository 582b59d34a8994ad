"""Reads the system rows on which replication depends.

Decides: what a missing or invalid row means.
Keeps true: I9. A faulty member can write any number of system rows, so only some are read.
In and out: a transaction in; voters, settings, removed members, issuers and deleted namespaces
out. `core/data/system_rows.py` has the formats of the rows.
"""

from __future__ import annotations

from itertools import islice

from kvp2p.core.data import system_rows
from kvp2p.core.data.entry import decode_row, is_tombstone, is_value, row_version
from kvp2p.core.data.voters import Voters
from kvp2p.core.transaction.store_port import ReadTransaction, system_rows_under
from kvp2p.ids import SYSTEM_NAMESPACE, NamespaceId, NodeId
from kvp2p.limits import ISSUER_ROWS_MAX, REMOVED_MEMBERS_MAX


def is_namespace_deleted(txn: ReadTransaction, namespace: NamespaceId) -> bool:
    """Return whether a namespace is deleted."""
    if namespace == SYSTEM_NAMESPACE:
        return False
    row = txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace))
    return row is not None and is_tombstone(row)


def deleted_namespaces_with_rows(txn: ReadTransaction) -> tuple[NamespaceId, ...]:
    """Return the deleted namespaces that still have rows."""
    deleted = []
    for key, row in system_rows_under(txn, system_rows.NAMESPACE_PREFIX):
        namespace = system_rows.namespace_of_key(key)
        if (
            namespace is not None
            and is_tombstone(row)
            and next(txn.rows(namespace), None) is not None
        ):
            deleted.append(namespace)
    return tuple(deleted)


def voters_of(txn: ReadTransaction) -> Voters:
    """Return the voters of the cluster."""
    row = txn.row(SYSTEM_NAMESPACE, system_rows.VOTERS_KEY)
    if row is None:
        return Voters()
    value = decode_row(SYSTEM_NAMESPACE, system_rows.VOTERS_KEY, row).value
    return system_rows.decode_voters(value, row_version(row))


def settings_of(txn: ReadTransaction) -> system_rows.ClusterSettings:
    """Return the settings of the cluster."""
    row = txn.row(SYSTEM_NAMESPACE, system_rows.SETTINGS_KEY)
    if row is None or not is_value(row):
        return system_rows.ClusterSettings()
    return system_rows.decode_settings(
        decode_row(SYSTEM_NAMESPACE, system_rows.SETTINGS_KEY, row).value
    )


def removed_members_of(txn: ReadTransaction) -> frozenset[NodeId]:
    """Return the members that an operator has removed."""
    rows = islice(system_rows_under(txn, system_rows.REMOVED_PREFIX), REMOVED_MEMBERS_MAX)
    nodes = (system_rows.removed_node(key) for key, row in rows if is_value(row))
    return frozenset(node for node in nodes if node is not None)


def issuers_of(txn: ReadTransaction) -> tuple[system_rows.IssuerRow, ...]:
    """Return the system rows of issuers, in byte order.

    At most ISSUER_ROWS_MAX rows are returned, since a faulty member can write any number of them.
    An issuer whose row is not returned counts as open and delays purging.
    """
    rows = []
    for key, row in islice(system_rows_under(txn, system_rows.ISSUER_PREFIX), ISSUER_ROWS_MAX):
        if is_value(row):
            rows.append(
                system_rows.decode_issuer(key, decode_row(SYSTEM_NAMESPACE, key, row).value)
            )
    return tuple(row for row in rows if row is not None)
