"""Finds the namespace that a caller of a `Replica` names.

Decides: which names a namespace has, and the error for a name that has none.
Keeps true: an id wins over a title. A node shows no namespace that it is still receiving. A
namespace with a critical unknown field cannot be read.
"""

from dataclasses import dataclass, field

from kvp2p.core.data.unknown_fields import require_supported
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.ids import ID_BYTES, LOOKS_LIKE_ID, AccountId, NamespaceId
from kvp2p.core.state.namespace_table import NamespaceTable
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.store.reads.listing import missing_namespace, still_loading, write_only_namespaces


@dataclass(frozen=True, slots=True)
class KnownNamespaces:
    """All namespaces of one state of the store. Threads can share this object.

    Only those of `account` can be found by their titles.
    """

    table: NamespaceTable = field(default_factory=NamespaceTable)
    account: AccountId = AccountId(bytes(ID_BYTES))  # noqa: RUF009 - bytes never change
    # of the namespaces that store values in the bucket
    thresholds: dict[NamespaceId, int] = field(default_factory=dict)
    is_edge: bool = False
    # The namespaces that an edge is still receiving, or None if the node has no whole copy yet.
    loading: frozenset[NamespaceId] | None = frozenset()
    ids: dict[str | bytes, NamespaceId] = field(default_factory=dict)  # what `find` has returned

    def following(self, transaction: ReadTransaction, account: AccountId) -> KnownNamespaces:
        """Return the namespaces of another transaction."""
        table = self.table.following(transaction)
        thresholds = {
            record.namespace: record.bucket_threshold
            for record in (*table.shown.values(), *write_only_namespaces(transaction))
            if record.bucket_threshold
        }
        if transaction.enrolment is None:
            none = frozenset[NamespaceId]() if transaction.bootstrapped else None
            return KnownNamespaces(table, account, thresholds, loading=none)
        loading = frozenset(transaction.edge_progress.loading) if transaction.bootstrapped else None
        return KnownNamespaces(table, account, thresholds, is_edge=True, loading=loading)

    def find(self, namespace: str | bytes) -> NamespaceId:
        """Return the id for 16 bytes, 32 hex digits or a title. Raises RequestError."""
        found = self.ids.get(namespace)
        if found is not None:
            return found
        shown = namespace if isinstance(namespace, str) else namespace.hex()
        record = None
        if LOOKS_LIKE_ID.fullmatch(shown.lower()):
            record = self.table.shown.get(NamespaceId(bytes.fromhex(shown)))
        if record is not None:
            found = record.namespace
        elif isinstance(namespace, str):
            found = self.table.titles.get((self.account, namespace))
        if self.loading is None or found in self.loading:
            raise still_loading(shown)
        if found is None:
            for key in self.table.invalid:  # it may be the requested one
                raise RemoteProtocolError(f"the system row {key[:80]!r} is not a namespace")
            raise missing_namespace(shown, is_edge=self.is_edge)
        require_supported(self.table.shown[found], f"the namespace {shown[:80]!r}")
        # Cache an id only in lower case, so that its other spellings cannot fill the cache.
        if record is None or shown == shown.lower():
            self.ids[namespace] = found
        return found
