"""The route /admin/v1/edges/{edge}/import: it sends writes from the export of an outbox.

Decides: how the JSON of an export becomes entries. `core/edges/outbox/importing.py` decides what is
sent, and the leader judges it with the rights of the edge's site.
Keeps true: the operations pass the checks of an atomic write, because the file may be forged.
"""

import re
from collections import Counter
from itertools import pairwise

from msgspec import structs
from starlette.requests import Request

from kvp2p.core.data.edges import NAME_PATTERN
from kvp2p.core.data.operations import Ending, IdempotencyKey, Outcome
from kvp2p.core.data.outbox import (
    NO_WRITE_ID,
    UNKNOWN_CODE,
    OutboxEntry,
    WriteId,
    key_from_id,
    split_write_id,
)
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.edges.outbox.importing import KNOWN_BY_TITLE, ExportedEdge, OutboxImport
from kvp2p.core.edges.publisher.directory import Directory
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import AccountId, NamespaceId, Version
from kvp2p.core.limits import ATOMIC_BODY_BYTES_MAX, COUNTER_MAX, OUTBOX_BATCH_WRITES_MAX
from kvp2p.http.api.admin.bodies import parse_request
from kvp2p.http.api.admin.permissions import ClusterPermissions
from kvp2p.http.api.guard import ApiGuard, guarded, submit_write
from kvp2p.http.api.json_responses import parse_object, read_body, require_acked
from kvp2p.http.json_operations import atomic_operations
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.schema.admin_requests import ExportedWriteRequest, OutboxImportRequest
from kvp2p.schema.error_statuses import ERROR_STATUSES
from kvp2p.schema.outbox_documents import ImportedWrite, OutboxImportResult, OutboxOrigin

_CODE_OF_STATE = {"rejected": "rejected", "unknown": UNKNOWN_CODE}


class AdminOutboxImport:
    """Checks and sends one part of an export."""

    def __init__(self, permissions: ClusterPermissions, node: NodeClient, guard: ApiGuard) -> None:
        self._permissions = permissions
        self._node = node
        self._guard = guard
        self._directory = Directory()

    async def send(self, request: Request) -> OutboxImportResult:
        """Send the writes that the cluster has not judged, and return what became of each."""
        name = request.path_params["edge"]
        if not re.match(NAME_PATTERN, name):
            raise RequestError("edge_not_found", f"no edge has the name {name[:80]!r}")
        guarded(request).subject = f"edge {name}, imported"
        body = await read_body(request, ATOMIC_BODY_BYTES_MAX)
        asked = parse_request(parse_object(body), OutboxImportRequest)
        if any(
            earlier >= later
            for earlier, later in pairwise(
                [asked.after or "", *(write.id for write in asked.writes)]
            )
        ):
            raise RequestError("bad_request", "the ids of the writes must rise; nothing was sent")
        require_acked(await self._node.read_index())
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            txn = view.transaction
            if asked.cluster_id not in (None, txn.identity.cluster.hex()):
                raise RequestError("bad_request", "the export is from another cluster")
            edge = ExportedEdge(
                name=name,
                public_key=bytes.fromhex(asked.public_key or ""),
                contact_ms=asked.contact_ms,
                site=asked.site or "",
            )
            entries = {
                WriteId(bytes.fromhex(write.id)): _entry(write, txn.identity.account)
                for write in asked.writes
            }
            after = WriteId(bytes.fromhex(asked.after)) if asked.after else NO_WRITE_ID
            work = OutboxImport(edge, entries, self._directory)
            if asked.by_title:
                work.follow_titles(txn)
            missing, problems = work.check(txn, int(self._permissions.replica.now() * 1_000), after)
            origin = OutboxOrigin(
                cluster_id=txn.identity.cluster.hex(),
                site=work.edge.site,
                public_key=work.edge.public_key.hex(),
                contact_ms=work.edge.contact_ms,
                store_format=asked.store_format,
            )
        if (missing or problems) and not (asked.force or asked.dry_run):
            problem = problems[0] if problems else "earlier writes of the edge are missing"
            raise RequestError("bad_request", f"{problem}; nothing was sent. Mend it, or use force")
        end = Outcome(Ending.ACKED) if asked.dry_run else await self._send_all(request, work)
        writes = [
            ImportedWrite(id=write.hex(), result=result, code=code, message=message)
            for write, (result, code, message) in work.results.items()
        ]
        results = Counter(write.result for write in writes)
        counts = ", ".join(f"{count} {result}" for result, count in results.items())
        guarded(request).subject = f"edge {name}, {'only checked' if asked.dry_run else counts}"
        return OutboxImportResult(
            writes=writes,
            missing=missing,
            problems=problems,
            caveats=work.caveats,
            origin=None if asked.public_key else origin,
            code=end.code,
            message=end.message,
        )

    async def _send_all(self, request: Request, work: OutboxImport) -> Outcome:
        """Send batches until none is left, or the leader refuses one. Return that refusal."""
        while True:
            with self._permissions.view(request, Permission.ADMIN) as (view, _):
                settled = work.settle(view.transaction)
            for write in settled:
                code = work.results[write].code
                refusal = ERROR_STATUSES.get(code, ERROR_STATUSES["unavailable"])
                status = refusal.status if code else 200
                self._guard.log_imported(request, work.entries[write].operations, status)
            if not (batch := work.next_batch()):
                return Outcome(Ending.ACKED)
            outcome = await submit_write(request, self._node, batch)
            if outcome.ending is Ending.REFUSED:
                return outcome
            require_acked(outcome)
            if not outcome.visible and (await self._node.read_index()).ending is not Ending.ACKED:
                return Outcome(Ending.REFUSED, "not_caught_up", "this member is behind the leader")


def _namespace_of(write: ExportedWriteRequest) -> tuple[NamespaceId, str]:
    """Return the id of the namespace, and its title if the caller has named that."""
    named = write.namespace or ""
    digits = write.namespace_id or (named if re.fullmatch("[0-9a-f]{32}", named) else None)
    if digits is None:
        return KNOWN_BY_TITLE, named
    return NamespaceId(bytes.fromhex(digits)), "" if named == digits else named


def _entry(write: ExportedWriteRequest, account: AccountId) -> OutboxEntry:
    """Return the entry that the edge had. A failed one is not sent, but it may have a copy."""
    code, queued = _CODE_OF_STATE.get(write.state, ""), WriteId(bytes.fromhex(write.id))
    try:
        if not 1 <= split_write_id(queued)[1] <= COUNTER_MAX - OUTBOX_BATCH_WRITES_MAX:
            raise RequestError("bad_request", "no edge gives such an id")
        if not (write.namespace_id or write.namespace) or not write.operations:
            raise RequestError("bad_request", "it needs a namespace and operations")
        namespace, title = _namespace_of(write)
        first, *others = atomic_operations(namespace, write.operations)
    except RequestError as error:
        if code:  # damage may have destroyed its operations
            return OutboxEntry((), account, "", code=code)
        message = f"the write {write.id} is invalid: {error.message}; nothing was sent"
        raise RequestError("bad_request", message) from error
    key = IdempotencyKey(
        write.idempotency_key.encode(), since_ms=write.since_ms, is_retry=write.is_retry
    )
    return OutboxEntry(
        (structs.replace(first, by_title=title), *others),
        account,
        "",
        code=code,
        idempotency_key=key if write.idempotency_key else key_from_id(queued),
        applied=Version(bytes.fromhex(write.min_version)) if write.min_version else None,
        lost_ms=write.lost_ms,
    )
