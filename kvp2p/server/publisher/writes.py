"""Passes the writes of edges from the publisher machine to the node process.

Decides: which of them a gateway would have refused. The machine has checked the permissions, and
the leader checks conditions, expiry and quotas. But a stolen edge skips its own gateway.
Keeps true
* Keys, metadata, headers and the sizes of large values are valid, whatever an edge sends.
* The address ranges and rates of a token hold, and the audit log names the edge.
* A write is sent once, and its deadline is never later than that of the edge. So it cannot enter
  the log after the edge has given up [I10].
* The chunks that edges have uploaded, and no write has used yet, are limited [I9].
In and out: `Submit`, `StageChunk` and `EndUpload` in; one `Reply` for each of the first two out.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, NamedTuple

import trio
from msgspec import structs

from kvp2p.core.data.idempotency import IdempotencyRecord, decode_record, record_key
from kvp2p.core.data.operations import (
    Delete,
    Ending,
    IdempotencyKey,
    Operation,
    OutboxHead,
    Outcome,
    Put,
    chunked_value_bytes,
    idempotency_keys,
    not_applied,
    queued_writes,
    write_bytes,
)
from kvp2p.core.data.row import (
    ChunkId,
    decode_chunk_list,
    decode_headers,
    join_metadata,
    row_version,
    split_metadata,
)
from kvp2p.core.edges.events import Submit
from kvp2p.core.edges.outbox.publisher import receipt_for
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import IDEMPOTENCY_NAMESPACE, Version, moved_version
from kvp2p.core.limits import (
    BUCKET_THRESHOLD_BYTES_MIN,
    CHUNK_BYTES,
    EDGE_UPLOAD_CHUNKS_MAX,
    UPLOAD_BYTES_WAITING_MAX,
    UPLOADS_MAX,
)
from kvp2p.core.member.events import EndUpload, Reply, StageChunk
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.runtime.audit.audit_log import DELETE_KEY, PUT_KEY
from kvp2p.runtime.child_process import REQUESTS_DRAIN_SECONDS
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.tokens.request_policy import GuardedRequest, RequestPolicy
from kvp2p.runtime.tokens.signed_in import signed_in_token
from kvp2p.schema.error_statuses import ERROR_STATUSES, failure_of
from kvp2p.schema.validation.json_text import compact_metadata, require_metadata_size
from kvp2p.schema.validation.key_validation import require_key
from kvp2p.schema.validation.value_headers import encode_headers
from kvp2p.store.lmdb_store import LmdbStore

PUBLISHER_CHUNKS_MAX: Final = 4 * EDGE_UPLOAD_CHUNKS_MAX  # of all edges at one member; guess
_DRAIN_SECONDS: Final = REQUESTS_DRAIN_SECONDS - 1.0  # the last second is for the audit log
_STATUS_DONE: Final = 204
_STATUS_UNKNOWN: Final = 504
_TOO_MANY_CHUNKS: Final = not_applied("overloaded", "edges upload too many large values at once")


@dataclass(slots=True)
class _PassedUpload:
    """An upload of an edge: its `number` in the node client, and the `sizes` of its sent chunks."""

    number: int
    sizes: dict[ChunkId, int] = field(default_factory=dict)


class PassedWrites:
    """The open writes and uploads of all edges. `count` is the number of writes so far."""

    def __init__(
        self,
        node: NodeClient,
        store: LmdbStore,
        policy: RequestPolicy,
        on_reply: Callable[[Reply], None],
    ) -> None:
        self.count = 0
        self._node = node
        self._store = store
        self._policy = policy
        self._on_reply = on_reply
        self._uploads: dict[int, _PassedUpload] = {}
        self._staging: dict[int, int] = {}  # the upload of each chunk without a reply
        self._unanswered = 0
        self._drained: trio.Event | None = None

    def perform(self, effect: Submit | StageChunk | EndUpload) -> None:
        """Perform an effect. The reply to a refused one may come before this call returns."""
        if isinstance(effect, Submit):
            (self._submit_queued if effect.claimed_tokens else self._submit)(effect)
        elif isinstance(effect, StageChunk):
            self._stage(effect)
        else:
            self._end_upload(effect.upload)

    async def drain(self) -> None:
        """Refuse further writes, and wait for the outcomes of the others."""
        self._drained = trio.Event()
        if self._unanswered:
            with trio.move_on_after(_DRAIN_SECONDS):
                await self._drained.wait()

    # --- writes

    def _submit(self, submit: Submit) -> None:
        token = submit.token
        operations = submit.operations
        upload = None
        request = GuardedRequest(submit.address, token=token, subject=f"edge {submit.edge}")
        # Keep no values in memory while the write is open [I9].
        keys = [
            structs.replace(operation, value=b"") if isinstance(operation, Put) else operation
            for operation in operations
            if isinstance(operation, Put | Delete)
        ]
        end = partial(self._end, submit.request, request, keys)
        self._unanswered += 1
        try:
            self._require_running()
            if token is not None:
                self.count += 1
                self._policy.admit(request, PUT_KEY)
                size = write_bytes(operations) + chunked_value_bytes(operations)
                self._policy.count_received(request, size)
                operations, upload = tuple(map(_checked, operations)), self._upload_of(operations)
        except RequestError as error:
            end(not_applied(error.code, error.message))
            return
        self._node.submit_nowait(
            operations,
            0,
            end,
            upload=upload,
            acknowledge=submit.acknowledge,
            tokens=() if token is None else (token.token_hash,),
            deadline_ns=submit.deadline_ns,
        )

    def _end(
        self, number: int, request: GuardedRequest, keys: list[Put | Delete], outcome: Outcome
    ) -> None:
        if request.operation is not None:
            is_acked = outcome.ending is Ending.ACKED
            status = _STATUS_DONE if is_acked else ERROR_STATUSES[failure_of(outcome).code].status
            request.outcome = "unchanged" if outcome.is_repetition else ""
            deletion = replace(request, operation=DELETE_KEY)
            for index, operation in enumerate(keys, 1):
                logged = deletion if isinstance(operation, Delete) else request
                logged.namespace = operation.namespace.hex()
                version = outcome.version if is_acked and not outcome.is_repetition else None
                if version is not None and not operation.is_atomic:  # they are consecutive
                    version = moved_version(version, index - len(keys))
                self._policy.record(logged, operation.key, status, version)
        self._reply(number, outcome)

    def _require_running(self) -> None:
        if self._drained is not None:
            raise RequestError("unavailable", "this member is stopping")

    def _reply(self, number: int, outcome: Outcome) -> None:
        self._unanswered -= 1
        self._on_reply(Reply(number, outcome))
        if self._drained is not None and not self._unanswered:
            self._drained.set()

    # --- queued writes

    def _submit_queued(self, submit: Submit) -> None:
        request = GuardedRequest(submit.address, is_unverified=True)
        end = partial(self._end_queued, submit, request)
        self._unanswered += 1
        try:
            self._require_running()
            self._policy.admit(request, PUT_KEY)
            operations = (submit.operations[0], *map(_checked, submit.operations[1:]))
        except RequestError as error:
            end(not_applied(error.code, error.message))
            return
        self.count += len(submit.claimed_tokens)
        self._node.submit_nowait(operations, 0, end, deadline_ns=submit.deadline_ns)

    def _end_queued(self, submit: Submit, request: GuardedRequest, outcome: Outcome) -> None:
        head = submit.operations[0]
        assert isinstance(head, OutboxHead), "only a batch has claimed tokens"
        if outcome.ending is not Ending.REFUSED:
            self._log_queued(submit, head, request, outcome)
        self._reply(submit.request, outcome)

    def _log_queued(
        self, submit: Submit, head: OutboxHead, request: GuardedRequest, outcome: Outcome
    ) -> None:
        with self._store.read() as txn:
            claimed = {name: signed_in_token(txn, name) for name in set(submit.claimed_tokens)}
            if request.operation is None and not any(claimed.values()):
                return
            writes = queued_writes(head, submit.operations)
            results = _logged_results(txn, head, writes, outcome)
        for write, token_id, result in zip(writes, submit.claimed_tokens, results, strict=False):
            request.subject = f"edge {submit.edge}, queued; it claims the token {token_id}"
            request.token = claimed[token_id]
            request.outcome = result.outcome
            request.namespace = write[0].namespace.hex()
            for operation in write:
                request.operation = DELETE_KEY if isinstance(operation, Delete) else PUT_KEY
                self._policy.record(request, operation.key, result.status, result.version)

    # --- large values

    def _stage(self, chunk: StageChunk) -> None:
        # Half of each limit of the node process stays for the member's own clients.
        if (
            sum(len(upload.sizes) for upload in self._uploads.values()) >= PUBLISHER_CHUNKS_MAX
            or len(self._uploads) + (chunk.upload not in self._uploads) > UPLOADS_MAX // 2
            or len(self._staging) * CHUNK_BYTES >= UPLOAD_BYTES_WAITING_MAX // 2
        ):
            self._on_reply(Reply(chunk.request, _TOO_MANY_CHUNKS))
            return
        if chunk.upload not in self._uploads:
            self._uploads[chunk.upload] = _PassedUpload(self._node.open_upload())
        upload = self._uploads[chunk.upload]
        upload.sizes[chunk.chunk] = len(chunk.content)
        self._staging[chunk.request] = chunk.upload
        staged = partial(self._end_staging, chunk.request)
        self._node.stage_nowait(upload.number, chunk.chunk, chunk.content, staged)

    def _end_staging(self, request: int, outcome: Outcome) -> None:
        if self._staging.pop(request, None) is not None:
            self._on_reply(Reply(request, outcome))

    def _end_upload(self, number: int) -> None:
        if number in self._uploads:
            self._node.end_upload(self._uploads.pop(number).number)
        # The node client answers no more chunks of this upload.
        for request in [request for request, upload in self._staging.items() if upload == number]:
            self._end_staging(request, not_applied("unavailable", "the upload has ended"))

    def _upload_of(self, operations: tuple[Operation, ...]) -> int | None:
        """Return the upload of a large value. Its chunks must have the sizes that the write claims.

        Otherwise readers would get a value of another length, and quotas would count too little.
        """
        large = [
            operation
            for operation in operations
            if isinstance(operation, Put) and operation.is_chunked
        ]
        if not large:
            return None
        if len(operations) > 1:
            raise RequestError("bad_request", "a large value must be alone in its write")
        value_bytes, chunk_bytes, ids = decode_chunk_list(large[0].value)
        claimed = [min(CHUNK_BYTES, value_bytes - at) for at in range(0, value_bytes, CHUNK_BYTES)]
        for upload in reversed(self._uploads.values()):
            if chunk_bytes == CHUNK_BYTES and [upload.sizes.get(chunk) for chunk in ids] == claimed:
                return upload.number
        raise RequestError("bad_request", "the chunks of the value do not have the listed sizes")


class _LoggedResult(NamedTuple):
    status: int
    version: Version | None = None
    outcome: str = ""  # as in a `GuardedRequest`


_UNCHANGED: Final = _LoggedResult(_STATUS_DONE, outcome="unchanged")


def _logged_results(
    txn: ReadTransaction, head: OutboxHead, writes: list[tuple[Put | Delete, ...]], outcome: Outcome
) -> list[_LoggedResult]:
    """Return what the audit log says about the writes of a batch, up to the last settled one.

    A repeated write is logged, because the member that first passed it on may have crashed. But it
    is `unchanged`: the leader has not read it, so a stolen edge can put any keys there.
    """
    receipt = receipt_for(txn, head, outcome)
    if receipt is None or outcome.version is None:
        return [_LoggedResult(_STATUS_UNKNOWN)] * len(writes)
    before, after = outcome.sums
    numbered = [*zip(range(head.first, after + 1), writes, idempotency_keys(head), strict=False)]
    results = []
    version = moved_version(outcome.version, -1)  # the last row has the progress of the session
    for number, write, key in reversed(numbered):
        row = txn.ignoring_losses().row(IDEMPOTENCY_NAMESPACE, record_key(write, key.text))
        record = (
            decode_record(row, IdempotencyRecord) if row and row_version(row) == version else None
        )
        rows = int(record is not None)  # the record has a position, too
        if number <= before:
            results.append(_UNCHANGED)
        elif (failure := receipt.failure_of(number)) is not None:
            error = ERROR_STATUSES.get(failure[0], ERROR_STATUSES["unavailable"])
            results.append(_LoggedResult(error.status))
        elif key.text and (record is None or record.version is not None):
            results.append(_UNCHANGED)  # another copy was applied
        else:
            results.append(_LoggedResult(_STATUS_DONE, version))
            rows += len(write)
        version = moved_version(version, -rows)
    return results[::-1]


def _checked(operation: Operation) -> Operation:
    """Return an operation as a gateway would have made it. Raises RequestError."""
    if isinstance(operation, IdempotencyKey):
        return operation
    assert isinstance(operation, Put | Delete), "the machine permits no others"
    require_key(operation.key)
    if (
        isinstance(operation, Put)
        and operation.to_bucket
        and not operation.is_chunked
        and len(operation.value) <= BUCKET_THRESHOLD_BYTES_MIN
    ):
        operation = structs.replace(operation, to_bucket=False)
    if isinstance(operation, Delete) or operation.metadata is None:
        return operation
    custom, header_lines = split_metadata(operation.metadata)
    try:
        compact = custom and compact_metadata(custom)
    except ValueError as error:
        raise RequestError("bad_metadata", "the metadata must be valid JSON in UTF-8") from error
    header_lines = encode_headers(decode_headers(header_lines))
    metadata = join_metadata(compact and require_metadata_size(compact), header_lines)
    return structs.replace(operation, metadata=metadata)
