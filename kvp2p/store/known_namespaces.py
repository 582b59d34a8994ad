"""The namespaces that a `Replica` knows between two reads.

Decides: which namespace a name means. An id wins over a title.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvp2p.core.data.entry import ROW_HEAD_BYTES, is_value
from kvp2p.core.data.system_rows import NAMESPACE_PREFIX, Namespace, decode_namespace
from kvp2p.core.transaction.store_port import ReadTransaction, system_rows_under
from kvp2p.errors import RequestError
from kvp2p.ids import AccountId, NamespaceId


@dataclass(frozen=True, slots=True)
class KnownNamespaces:
    """All namespaces, ordered by id. This object never changes, so threads can share it."""

    namespaces: tuple[Namespace, ...]
    ids: dict[str | bytes, NamespaceId]  # by 16 bytes, by 32 hex digits, by title

    @classmethod
    def read(cls, transaction: ReadTransaction, account: AccountId) -> KnownNamespaces:
        """Read the namespaces. Only those of `account` can be found by their titles."""
        namespaces = tuple(
            decode_namespace(key, row[ROW_HEAD_BYTES:])
            for key, row in system_rows_under(transaction, NAMESPACE_PREFIX)
            if is_value(row)
        )
        ids: dict[str | bytes, NamespaceId] = {
            one.title: one.namespace for one in namespaces if one.account == account
        }
        for one in namespaces:  # after the titles, so that an id wins over a title
            ids[one.namespace.hex()] = ids[bytes(one.namespace)] = one.namespace
        return cls(namespaces, ids)

    def find(self, namespace: str | bytes) -> NamespaceId:
        """Return the id of a namespace. Raises RequestError `namespace_not_found`."""
        found = self.ids.get(namespace)
        if found is None and isinstance(namespace, str) and len(namespace) == 32:
            # An id may be given with upper-case digits. A title cannot look like an id.
            found = self.ids.get(namespace.lower())
        if found is None:
            shown = namespace if isinstance(namespace, str) else namespace.hex()
            raise RequestError("namespace_not_found", f"there is no namespace {shown[:80]!r}")
        return found
