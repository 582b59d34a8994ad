"""Namespaces: list the deleted ones, undelete them, delete them forever, or change their settings.

Decides: each token that may delete a namespace may also do all of this, except change its quota.
That needs an admin of the whole account.
Keeps true: a deleted namespace is listed until a Purge has removed it [I7].
"""

import heapq
import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

import trio
from msgspec import UNSET, structs
from starlette.requests import Request

from kvp2p.core.data import system_rows
from kvp2p.core.data.operations import (
    DeleteNamespace,
    Operation,
    RenameNamespace,
    UndeleteNamespace,
)
from kvp2p.core.data.row import is_value, row_body, row_expires_at, row_version
from kvp2p.core.data.system_rows import Permission, StoredNamespace, Token
from kvp2p.core.data.unknown_fields import with_values
from kvp2p.core.errors import RemoteProtocolError, RequestError
from kvp2p.core.flags import why_not_a_flag
from kvp2p.core.ids import ID_BYTES, SYSTEM_NAMESPACE, NamespaceId, Version, version_ms
from kvp2p.core.limits import LISTED_NAMESPACES_MAX
from kvp2p.core.state.quotas import usage_of_totals
from kvp2p.core.state.store_port import NO_TOTALS, ReadTransaction, system_rows_under
from kvp2p.http.api.admin.archive import write_rows
from kvp2p.http.api.admin.bodies import read_request
from kvp2p.http.api.admin.cluster import parse_hex
from kvp2p.http.api.admin.permissions import Handlers
from kvp2p.http.api.admin.write_prefixes import require_prefixes_kept
from kvp2p.http.api.cloudflare_rest.namespaces import checked_title
from kvp2p.http.api.guard import guarded, submit_write
from kvp2p.http.api.json_responses import require_acked
from kvp2p.schema.admin_documents import (
    DeletedNamespace,
    DeletedNamespaceList,
    NamespaceFlags,
    NamespaceQuota,
    NamespaceStatus,
)
from kvp2p.schema.admin_requests import (
    FlagsRequest,
    NamespaceQuotaRequest,
    RenameRequest,
    TitleRequest,
)
from kvp2p.schema.routes.native_json import NamespaceJson
from kvp2p.schema.status.quotas import fullness
from kvp2p.store.reads.listing import flag_rows, require_namespace
from kvp2p.store.reads.replica import View

_QUOTAS_LISTED_MAX: Final = 100  # guess


class AdminNamespaces(Handlers):
    """The routes /admin/v1/deleted-namespaces, and those under /admin/v1/namespaces."""

    async def list_deleted(
        self, request: Request
    ) -> DeletedNamespaceList:  # async is required by Endpoints
        """Return the deleted namespaces that the token may undelete, the last deleted first."""
        with self._permissions.view_for_any_token(request) as (view, token):
            found = sorted(_deleted(view, token), key=lambda deleted: deleted.version, reverse=True)
        return DeletedNamespaceList(namespaces=found)

    async def undelete(self, request: Request) -> NamespaceJson:
        """Restore a deleted namespace. The body may give it another `title`."""
        asked = await read_request(request, TitleRequest)
        new_title = None if asked.title is UNSET else checked_title(asked.title)
        found = await self._find(request)
        title = guarded(request).subject = new_title or found.title
        self._require_prefixes_kept(found, title)
        return await self._write(request, UndeleteNamespace(found.namespace, title), title)

    async def rename(self, request: Request) -> NamespaceJson:
        """Give a namespace another `title`. Its id stays."""
        title = checked_title((await read_request(request, RenameRequest)).title)
        found = await self._find(request)
        guarded(request).subject = title
        self._require_prefixes_kept(found, title)
        return await self._write(request, RenameNamespace(found.namespace, title), title)

    async def delete_forever(self, request: Request) -> NamespaceJson:
        """Remove a namespace with all its keys at once. It may be a deleted one."""
        found = await self._find(request)
        guarded(request).subject = found.title
        return await self._write(request, DeleteNamespace(found.namespace), found.title)

    async def change_flags(self, request: Request) -> NamespaceFlags:
        """Turn flags on or off for a namespace. To turn them on, all values must be valid flags."""
        has_flags = (await read_request(request, FlagsRequest)).has_flags
        namespace = (await self._find(request)).namespace
        replica = self._permissions.replica
        guarded(request).subject = "on" if has_flags else "off"

        def changed(txn: ReadTransaction) -> Operation:
            found, version = _stored(txn, namespace)
            if has_flags and (found.bucket_threshold or found.is_moving):
                message = "flags cannot be in the bucket; first set the storage to local"
                raise RequestError("bad_namespace", message)
            return system_rows.namespace_put(structs.replace(found, has_flags=has_flags), version)

        if has_flags:
            with replica.view() as view:
                rows = flag_rows(view.transaction, namespace, system_rows.ALL_KEYS, replica.now)
            for key, row in rows.items():
                if why := why_not_a_flag(key, row_body(row) if is_value(row) else None):
                    raise RequestError("bad_flag", f"{why}. First correct or delete it")
                await trio.lowlevel.checkpoint()
        await write_rows(request, replica, self._node, lambda txn: [changed(txn)])
        return NamespaceFlags(has_flags=has_flags)

    async def show_quota(self, request: Request) -> NamespaceQuota:
        """Return the usage and the quota of a namespace."""
        found = await self._find(request)
        with self._permissions.replica.view() as view:
            return _quota_of(view.transaction, found)

    async def change_quota(self, request: Request) -> NamespaceQuota:
        """Change the fields of a quota that the request contains, and return the namespace."""
        changes = (await read_request(request, NamespaceQuotaRequest)).changes()
        found = await self._find(request)
        fields = {f"quota_{name}": value for name, value in changes.items()}
        guarded(request).subject = " ".join(
            f"{name}={json.dumps(value)}" for name, value in changes.items()
        )

        def changed(txn: ReadTransaction) -> list[Operation]:
            stored, version = _stored(txn, found.namespace)
            return [system_rows.namespace_put(with_values(stored, **fields), version)]

        await write_rows(request, self._permissions.replica, self._node, changed)
        with self._permissions.replica.view() as view:
            return _quota_of(view.transaction, with_values(found, **fields))

    def _require_prefixes_kept(self, namespace: StoredNamespace, title: str) -> None:
        with self._permissions.replica.view() as view:
            require_prefixes_kept(view.transaction, namespace, title)

    async def _find(self, request: Request) -> StoredNamespace:
        """Return the namespace in the path, deleted or not. The leader checks its state later."""
        text = request.path_params["namespace_id"]
        namespace = NamespaceId(parse_hex(text, ID_BYTES, "namespace id"))
        guarded(request).namespace = namespace.hex()
        await self._node.read_index()  # this node may lack the namespace, or its latest title
        key = system_rows.namespace_key(namespace)
        with self._permissions.view_for_any_token(request) as (view, token):
            found = _administered(token, key, view.stored_row(SYSTEM_NAMESPACE, key) or b"")
        if found is None:
            message = f"there is no namespace {namespace.hex()}, also not among the deleted ones"
            raise RequestError("namespace_not_found", message)
        return found

    async def _write(self, request: Request, operation: Operation, title: str) -> NamespaceJson:
        outcome = await submit_write(request, self._node, [operation])
        require_acked(outcome)
        assert outcome.version is not None, "an acknowledged write has a version"
        guarded(request).version = outcome.version
        return NamespaceJson(operation.namespace.hex(), title, outcome.version.hex())


def _stored(txn: ReadTransaction, namespace: NamespaceId) -> tuple[StoredNamespace, Version]:
    """Return a namespace that is not deleted, and the version of its row."""
    require_namespace(txn, namespace)
    key = system_rows.namespace_key(namespace)
    row = txn.row(SYSTEM_NAMESPACE, key) or b""
    return system_rows.decode_namespace(key, row_body(row)), row_version(row)


def _quota_of(txn: ReadTransaction, namespace: StoredNamespace) -> NamespaceQuota:
    usage = usage_of_totals(txn.totals(namespace.namespace))
    return NamespaceQuota(
        id=namespace.namespace.hex(),
        title=namespace.title,
        usage={"bytes": usage.bytes, "keys": usage.keys},
        quota={"bytes": namespace.quota_bytes, "keys": namespace.quota_keys},
    )


def fullest_namespaces(
    txn: ReadTransaction, namespaces: Sequence[StoredNamespace]
) -> list[NamespaceQuota]:
    """Return the namespaces that use the most of their quotas, the fullest first."""
    limited = (_quota_of(txn, namespace) for namespace in namespaces if namespace.has_quota)
    return heapq.nlargest(_QUOTAS_LISTED_MAX, limited, key=fullness)


def namespace_statuses(
    txn: ReadTransaction, namespaces: Sequence[StoredNamespace]
) -> list[NamespaceStatus]:
    """Return the totals of each namespace for a status. If they are too many, return their sum."""
    totals = [txn.totals(record.namespace) or NO_TOTALS for record in namespaces]
    if len(namespaces) > LISTED_NAMESPACES_MAX:
        return [
            NamespaceStatus(
                title=f"all {len(namespaces)} namespaces",
                keys=sum(each.live for each in totals),
                rows=sum(each.rows for each in totals),
                state_hash=f"{sum(each.state_hash for each in totals) % 2**128:032x}",
            )
        ]
    return [
        NamespaceStatus(
            id=record.namespace.hex(),
            title=record.title,
            account=record.account.hex(),
            keys=own.live,
            rows=own.rows,
            state_hash=f"{own.state_hash:032x}",
        )
        for record, own in zip(namespaces, totals, strict=True)
    ]


def _administered(token: Token, key: bytes, row: bytes) -> StoredNamespace | None:
    """Return the namespace of a system row, if the row is valid and the token may delete it."""
    with suppress(RemoteProtocolError):
        found = system_rows.decode_namespace(key, row_body(row))
        if token.allows(Permission.ADMIN, found.namespace, found.account):
            return found
    return None


def _deleted(view: View, token: Token) -> Iterator[DeletedNamespace]:
    txn = view.transaction
    for key, row in system_rows_under(txn, system_rows.NAMESPACE_PREFIX):
        if system_rows.hides_namespace(row) and (found := _administered(token, key, row)):
            totals = txn.totals(found.namespace) or NO_TOTALS
            version = row_version(row)
            yield DeletedNamespace(
                id=found.namespace.hex(),
                title=found.title,
                keys=totals.live,
                bytes=totals.live_bytes,
                version=version.hex(),
                deleted_at=version_ms(version) // 1_000,
                kept_until=row_expires_at(row),
            )
